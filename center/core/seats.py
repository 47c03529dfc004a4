"""Assign the slots of a large table, with work in proportion to the slots that move.

A service that every server offers changes whenever any server does, and `assign` would look at all
its members and slots each time. Here the members keep their seats, and slots are apportioned by
the Sainte-Laguë method: a free slot goes to the server with the smallest (slots + 1/2) / weight.
That figure does not depend on the other servers, so it can be kept in a heap.
"""

import heapq
from array import array
from bisect import insort
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from center.core.assignment import AssignmentPolicy
from center.core.loans import ABSENT_MAX
from center.core.map_patch import OWNER, Table, TableEdit

DRAINED_WEIGHT = 1e-12
"""Stands in for 0, so that drained servers share the slots equally if there are no others."""
LENT_MAX = 256
"""Most slots that a server gets back: four times its share in the smallest of these tables."""


class Claim(NamedTuple):
    """The weight of a server, and whether it should get back the slots that it loses now."""

    weight: float
    lends: bool = False


@dataclass(slots=True)
class _Member:
    seat: int
    slots: array[int] = field(default_factory=lambda: array("H"))  # ascending
    weight: float = 1.0
    lends: bool = False


def _rank_as_taker(member: _Member) -> float:
    return (len(member.slots) + 0.5) / member.weight


def _rank_as_donor(member: _Member) -> float:
    return -(len(member.slots) - 0.5) / member.weight


class _Ranking:
    """Finds the member with the smallest rank. Outdated entries are dropped when they come up."""

    def __init__(self, members: Mapping[str, _Member], rank: Callable[[_Member], float]) -> None:
        self._members = members
        self._rank = rank
        self._heap: list[tuple[float, str]] = []

    def note(self, address: str) -> None:
        heapq.heappush(self._heap, (self._rank(self._members[address]), address))
        if len(self._heap) > 1.5 * len(self._members):
            self._heap = [(self._rank(member), key) for key, member in self._members.items()]
            heapq.heapify(self._heap)

    def first(self) -> str:
        while True:
            rank, address = self._heap[0]
            if address in self._members and self._rank(self._members[address]) == rank:
                return address
            heapq.heappop(self._heap)


class SeatedTable:
    """A copy of a large table that follows its servers, and returns what it has changed."""

    def __init__(self, table: Table) -> None:
        """Copy the table. The first `update` must name all of its members."""
        self._addresses = list(table.members)
        self._owners = bytearray(table.owners)
        self._members = {key: _Member(seat) for seat, key in enumerate(table.members)}
        for slot, (seat,) in enumerate(OWNER.iter_unpack(table.owners)):
            self._members[table.members[seat]].slots.append(slot)
        self._takers = _Ranking(self._members, _rank_as_taker)
        self._donors = _Ranking(self._members, _rank_as_donor)
        self._lent: dict[str, list[int]] = {}
        self._absent_lenders: dict[str, None] = {}
        self._seats: dict[int, str] = {}  # the changes since the last edit
        self._moves: dict[int, int] = {}

    def update(self, claims: Mapping[str, Claim | None]) -> None:
        """Add servers, change their weights, or remove them (None). One must remain."""
        leaving = []
        for address, claim in claims.items():
            if claim is not None:
                self._set_claim(address, claim)
            elif address in self._members:
                leaving.append(self._members.pop(address))
                self._note_absent(address)
        for member in sorted(leaving, key=lambda each: each.seat, reverse=True):
            self._vacate(member)

    def _set_claim(self, address: str, claim: Claim) -> None:
        member = self._members.get(address)
        if member is None:
            member = self._members[address] = _Member(len(self._addresses))
            self._addresses.append(address)
            self._seats[member.seat] = address
            self._absent_lenders.pop(address, None)
        member.weight = claim.weight or DRAINED_WEIGHT
        member.lends = claim.lends
        self._rank(address)

    def _note_absent(self, address: str) -> None:
        """Keep the loan of a server that leaves: a drained one often restarts before it resumes."""
        if address in self._lent:
            self._absent_lenders[address] = None
        if len(self._absent_lenders) > ABSENT_MAX:
            oldest = next(iter(self._absent_lenders))
            del self._absent_lenders[oldest], self._lent[oldest]

    def _vacate(self, leaving: _Member) -> None:
        """Pass on the slots of a member, and give its seat to the last member."""
        seat = leaving.seat
        for slot in leaving.slots:
            self._give(slot, self._takers.first())
        address = self._addresses.pop()
        last = len(self._addresses)
        self._seats.pop(last, None)
        if seat != last:
            self._addresses[seat] = self._seats[seat] = address
            self._members[address].seat = seat
            for slot in self._members[address].slots:
                self._set_owner(slot, seat)

    def rebalance(self, policy: AssignmentPolicy) -> None:
        """Move slots from the servers with too many to those with too few."""
        for _ in range(int(len(self._owners) // OWNER.size * policy.moved_share_max)):
            address = self._takers.first()
            taker = self._members[address]
            donor = self._members[self._donors.first()]
            band = 0.0 if donor.weight == taker.weight else policy.band
            if -_rank_as_donor(donor) <= _rank_as_taker(taker) * (1.0 + band):
                return
            lent = self._lent.get(address)
            if lent:
                slot = lent.pop()
            else:
                slot = donor.slots[0]
                if donor.lends:
                    self._lend(self._addresses[donor.seat], slot)
            self._release(slot)
            self._give(slot, address)

    def _lend(self, address: str, slot: int) -> None:
        lent = self._lent.setdefault(address, [])
        lent.append(slot)
        del lent[:-LENT_MAX]

    def _release(self, slot: int) -> None:
        (seat,) = OWNER.unpack_from(self._owners, slot * OWNER.size)
        address = self._addresses[seat]
        self._members[address].slots.remove(slot)
        self._rank(address)

    def _give(self, slot: int, address: str) -> None:
        member = self._members[address]
        self._set_owner(slot, member.seat)
        insort(member.slots, slot)
        self._rank(address)

    def _set_owner(self, slot: int, seat: int) -> None:
        OWNER.pack_into(self._owners, slot * OWNER.size, seat)
        self._moves[slot] = seat

    def _rank(self, address: str) -> None:
        self._takers.note(address)
        self._donors.note(address)

    def take_edit(self, services: tuple[str, ...]) -> TableEdit:
        """Return the changes since the last call, for these services of the table."""
        seats, moves = tuple(self._seats.items()), tuple(self._moves.items())
        self._seats = {}
        self._moves = {}
        return TableEdit(services, services[0], len(self._addresses), seats, moves)
