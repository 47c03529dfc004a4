"""Choose the few slots of a service with a declared key whose moves even out its servers' loads.

First, a server whose large slots alone exceed its share passes some of them on. Then each server
above its share gives away its busiest slots for which another one has room. A slot that is too hot
for any server goes to one that is nearly empty. Without such a server it stays, and all other slots
leave.
"""

import heapq
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

TOLERANCE = 1.1
"""A load up to this multiple of a server's share is even enough."""
SLACK = 0.04
"""Moves bring a server this near to its share. So it takes a real change to exceed TOLERANCE."""
LARGE = 0.1
"""A slot with this part of an average share may be too large for the room that others have."""
IDLE = 0.1
"""A slot with less than this part of an average one's load is not worth a move."""
TOO_HOT = 0.75
"""A slot with this part of the largest share gets a server to itself, if the others can bear the
rest. It is less than 1, since a key gets only half of the workers of a server with other slots."""


class Move(NamedTuple):
    """A slot's change of owner."""

    slot: int
    giver: str
    taker: str


@dataclass(slots=True, eq=False)
class ServerLoad:
    """One server during the choice. Loads have any common unit.

    Attributes:
        slots: the load of each slot that it owns.
        margin: an excess up to this load may be chance.
        gives, takes: whether it is busy enough to give slots away, and well enough to take any.
        load, large_load: the sums of all `slots`, and of the large ones.
    """

    address: str
    weight: float
    slots: dict[int, float]
    margin: float = 0.0
    gives: bool = True
    takes: bool = True
    load: float = field(init=False)
    large_load: float = 0.0

    def __post_init__(self) -> None:
        self.load = sum(self.slots.values())


def balancing_moves(servers: Sequence[ServerLoad], fixed: Collection[int]) -> list[Move]:
    """Return the moves, the most useful first, and make them in `servers`.

    Args:
        servers: at least one, each with a slot.
        fixed: the slots that have moved lately.
    """
    plan = _Plan(servers, fixed)
    plan.use_empty_servers()
    plan.spread_large_slots()
    plan.shed_excess()
    return plan.moves


class _Plan:
    """The moves so far. `_level` is the even load of a weight of 1, without the too hot slots."""

    def __init__(self, servers: Sequence[ServerLoad], fixed: Collection[int]) -> None:
        self.moves: list[Move] = []
        self._servers = servers
        self._fixed = fixed
        self._moved: set[int] = set()
        self._too_hot: dict[int, ServerLoad] = {}  # with their first owners
        load, weights = sum(e.load for e in servers), sorted(each.weight for each in servers)
        owners = {slot: each for each in servers if each.gives for slot in each.slots}
        offered = ((each.slots[slot], slot) for slot, each in owners.items())
        self._level = lowest = load / sum(weights)
        for slot_load, slot in heapq.nlargest(len(servers) - 1, offered):
            level = (load - slot_load) / sum(weights[:-1])
            if slot_load < TOO_HOT * weights[-1] * self._level or level > (1.0 + SLACK) * lowest:
                break
            self._too_hot[slot] = owners[slot]
            load -= slot_load
            weights.pop()
            self._level, lowest = level, min(level, lowest)
        self._large = LARGE * load / len(weights)
        self._idle = IDLE * load / sum(len(each.slots) for each in servers)
        for each in servers:
            each.large_load = sum(it for it in each.slots.values() if it > self._large)

    def use_empty_servers(self) -> None:
        """Move too hot slots to servers with few slots, as those whose own hot key has cooled."""
        for slot, owner in self._too_hot.items():
            free = (
                e
                for e in self._servers
                if e.takes and e.weight >= owner.weight and not self._is_alone(e)
            )
            host = min(free, key=lambda each: len(each.slots), default=owner)
            if 2 * len(host.slots) < len(owner.slots):
                self._move(slot, owner, host)

    def _is_alone(self, server: ServerLoad) -> bool:
        return any(slot in server.slots for slot in self._too_hot)

    def spread_large_slots(self) -> None:
        """Move large slots that no shedding of small ones makes room for, even to full servers."""
        takers = [each for each in self._servers if each.takes]
        givers = sorted((e for e in self._servers if e.gives), key=lambda e: e.load / e.weight)
        while givers and takers:
            giver = givers.pop()
            large = sorted((it, slot) for slot, it in giver.slots.items() if it > self._large)
            for load, slot in large:
                if giver.large_load <= (1.0 + SLACK) * self._level * giver.weight:
                    break
                taker = min(takers, key=lambda each: self._rank_as_taker(each, load))
                after = TOLERANCE * (taker.large_load + load) / taker.weight
                helps = after < (giver.large_load - giver.margin) / giver.weight
                if helps and self._move(slot, giver, taker):
                    taker.gives = True
                    givers.append(taker)

    def _rank_as_taker(self, server: ServerLoad, load: float) -> tuple[float, float]:
        """Rank first the servers that can make room for a slot, and among them the least loaded."""
        large_load = (server.large_load + load) / server.weight
        return max(large_load, self._level), server.load / server.weight

    def shed_excess(self) -> None:
        """Bring each server down to its share, or to what its large slots need."""
        alone = set(filter(self._is_alone, self._servers))
        takers = [
            (each.load / each.weight, each.address, each)
            for each in self._servers
            if each.takes and each not in alone
        ]
        heapq.heapify(takers)
        for giver in sorted(self._servers, key=lambda e: (e not in alone, -e.load / e.weight)):
            goal = max(self._level * giver.weight, giver.large_load)
            has_excess = giver.load > max((1.0 + SLACK) * goal, goal + giver.margin)
            if takers and (giver in alone or (giver.gives and has_excess)):
                self._shed(giver, goal, giver in alone, takers)

    def _shed(
        self,
        giver: ServerLoad,
        goal: float,
        is_alone: bool,
        takers: list[tuple[float, str, ServerLoad]],
    ) -> None:
        # A hot key lacks workers until its last neighbour has left, so even fixed slots go. But a
        # nearly empty taker is the server that they have come from.
        is_urgent = is_alone and takers[0][0] > self._level / 2.0
        for slot, load in sorted(giver.slots.items(), key=lambda each: -each[1]):
            taker = takers[0][2]
            if is_alone:
                is_due = slot not in self._too_hot
                if load <= self._idle:  # It may be busy later, so no server should have many.
                    taker = min((e for *_, e in takers), key=lambda e: len(e.slots) / e.weight)
            else:
                excess, slack = giver.load - goal, SLACK * goal
                room = (1.0 + SLACK) * self._level * taker.weight - taker.load
                is_due = excess > slack / 2.0 and self._idle < load <= min(excess + slack, room)
            if is_due and self._move(slot, giver, taker, is_urgent) and load > self._idle:
                heapq.heapreplace(takers, (taker.load / taker.weight, taker.address, taker))

    def _move(
        self, slot: int, giver: ServerLoad, taker: ServerLoad, is_urgent: bool = False
    ) -> bool:
        """Move a slot, unless it must stay or is the giver's last one."""
        if slot in self._moved or (slot in self._fixed and not is_urgent) or len(giver.slots) == 1:
            return False
        self._moved.add(slot)
        load = taker.slots[slot] = giver.slots.pop(slot)
        for server, change in ((giver, -load), (taker, load)):
            server.load += change
            server.large_load += change * (load > self._large)
        self.moves.append(Move(slot, giver.address, taker.address))
        return True
