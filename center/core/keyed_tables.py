"""Plan the tables of services with a declared key, and the grants of their servers.

Such a service has a table of its own, with KEY_SLOTS slots. Each move saves and loads state, so
slots follow the configured weights, the slow start and a lasting uneven load (`key_loads.py`), but
never errors. A server that is drained or gives up its slots loses all of them in one map. It or its
successor gets the same ones back (`succession.py`). `libevrpc/cluster/ownership.py` has the rules
of the hand-over.
"""

import struct
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain

from center.core.assignment import Assigned, AssignmentPolicy, assign
from center.core.events import PlanRequest
from center.core.key_loads import LoadWatch
from center.core.loans import Loans, updated_loans, without_repaid
from center.core.map_patch import Table
from center.core.map_state import MapState
from center.core.move_log import MoveLog
from center.core.succession import Succession
from center.core.weights import REST_MIN, ServerWeight, Weights
from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.balancing.tags import has_ownership, without_ownership
from libevrpc.cluster.clustermap import ServerEntry, ServerState
from libevrpc.cluster.ownership import (
    USUAL_FACTOR,
    Claim,
    Grant,
    grants_in,
    known_claims,
    next_grants,
    next_stamp,
)
from libevrpc.cluster.slot_loads import SlotLoads

_AT_ONCE = AssignmentPolicy(moved_share_max=1.0)
_ONLY_UNOWNED = AssignmentPolicy(moved_share_max=0.0)
_OWNERS = struct.Struct(f"<{KEY_SLOTS}H")


@dataclass(slots=True)
class _Service:
    """What the leader remembers of one service.

    Attributes:
        settled: the table that matches these weights.
        factors: of the last plan; see `Grant.factor`.
        configured: the weights of the servers that could own slots in that plan.
    """

    loads: LoadWatch
    succession: Succession = field(default_factory=Succession)
    settled: tuple[Table, dict[str, float]] | None = None
    factors: dict[str, int] = field(default_factory=dict)
    configured: dict[str, float] = field(default_factory=dict)

    def note_servers(self, servers: Iterable[ServerWeight]) -> None:
        """Give the server of a cooled slot its share again if the servers or weights change."""
        configured = {each.entry.address: each.rating.configured for each in servers}
        if configured != self.configured:
            for address in self.loads.cooled:
                self.factors.pop(address, None)
        self.configured = configured


class KeyedTables:
    """The part of a `SlotPlanner` for the services that a server has claimed.

    Args:
        unix_us: returns the wall clock in microseconds.
        loads_of: returns the newest loads of a service at an address, or None.

    Attributes:
        claims: by service and address.
        log: the recent moves.
    """

    def __init__(
        self,
        weights: Weights,
        unix_us: Callable[[], int],
        loads_of: Callable[[str, str], SlotLoads | None],
    ) -> None:
        self.claims: dict[str, dict[str, Claim]] = {}
        self.log = MoveLog()
        self._weights = weights
        self._unix_us = unix_us
        self._loads_of = loads_of
        self._claimed: dict[str, list[str]] = {}  # the services of each server
        self._unreported: set[str] = set()
        self._services: dict[str, _Service] = {}
        self._stamp = 0  # the highest of all services, so it outlasts the last server of one

    def take_claims(self, previous: MapState, request: PlanRequest) -> PlanRequest:
        """Keep the claims of the changed servers; return the request without these tags."""
        plain: dict[str, ServerEntry | None] = {}
        for address, entry in request.changes.items():
            if (row := previous.rows.get(address)) and has_ownership(row.tags):
                for grant in grants_in(row.tags).values():
                    self._stamp = max(self._stamp, grant.fence, grant.hold)
            for service in self._claimed.pop(address, ()):
                del self.claims[service][address]
                if not self.claims[service]:
                    del self.claims[service]
            if entry is None or not has_ownership(entry.tags):
                continue
            plain[address] = replace(entry, tags=without_ownership(entry.tags))
            claims = known_claims(entry.tags)
            self._claimed[address] = [name for name in entry.services if name in claims]
            for service in self._claimed[address]:
                self.claims.setdefault(service, {})[address] = claims[service]
        if self._unreported or plain:
            self._unreported.difference_update(request.changes)
            self._unreported.update(plain.keys() & request.unreported)
        return replace(request, changes={**request.changes, **plain}) if plain else request

    def watch(self, due: set[str]) -> Iterator[float]:
        """Read the loads, and add the services whose slots may move to `due`; yield the work."""
        for name, service in list(self._services.items()):
            if service.settled is not None and self._weights.now_s >= service.loads.look_s:
                known = self._weights.servers_of(name)
                servers = {each: known[each] for each in service.settled[1] if each in known}
                alone = [each for each in servers if not service.factors[each]]
                service.loads.look(
                    servers, alone, partial(self._loads_of, name), self._weights.now_s
                )
                if service.loads.uneven:
                    due.add(name)
                yield float(len(servers))

    def plan(self, previous: MapState, name: str) -> tuple[Table, dict[str, Grant], bool]:
        """Return the next table of a service, its grants, and whether they stay as they are."""
        if name not in self._services:
            self._services[name] = _Service(LoadWatch(self._weights.now_s))
        service = self._services[name]
        old = previous.tables.get(name)
        if old is not None and len(old.owners) > _OWNERS.size:  # from before the key was declared
            old = None
        rows = map(previous.rows.__getitem__, old.members if old else ())
        before = {row.address: grant for row in rows if (grant := grants_in(row.tags).get(name))}
        self._stamp = next_stamp(self._stamp, self._unix_us())
        service.factors = {address: grant.factor for address, grant in before.items()}
        table, is_settled = self._table(old, name, before)
        reasons: Mapping[str, str] = {}
        if service.loads.uneven and service.settled and not any(e.held for e in before.values()):
            table, reasons = self._evened(table, service)
        moves = _moves(old, table) if old is not None and before and old is not table else {}
        if moves:
            service.loads.restart(chain(*moves), bool(reasons), self._weights.now_s)
            self.log.add(name, moves, partial(self._reason, name, reasons), self._weights.now_s)
        grants = next_grants(before, self.claims[name], moves, self._stamp)
        for address, grant in grants.items():
            grants[address] = replace(grant, factor=service.factors[address])
        return table, grants, is_settled and not moves

    def forget_unclaimed(self) -> set[str]:
        """Drop what is kept for the services that have lost their last claim, and return them."""
        unclaimed = self._services.keys() - self.claims.keys()
        for name in unclaimed:
            del self._services[name]
        return unclaimed

    def _table(
        self, old: Table | None, name: str, grants: Mapping[str, Grant]
    ) -> tuple[Table, bool]:
        """Return the next table by the weights, and whether it matches the final ones."""
        service, claims = self._services[name], self.claims[name]
        servers, succession = self._weights.servers_of(name), service.succession
        members = tuple(sorted(servers))
        wanting = [servers[each] for each in members if each in claims and claims[each].wanted]
        up = [each for each in wanting if each.entry.state is ServerState.UP]
        active = up or [each for each in wanting if each.entry.state is ServerState.DRAINING]
        suspects = [
            each.entry.address for each in wanting if each.entry.state is ServerState.SUSPECT
        ]
        service.note_servers([*active, *map(servers.__getitem__, suspects)])
        before = None if old is None else Assigned(old.members, old.owners)
        if before is not None and grants:
            staying = {*suspects, *(each.entry.address for each in active)} or members
            joining = [e for e in up if self._weights.has_joined_lately(e) and not e.share]
            joining.sort(key=lambda each: each.joined_s)
            before = succession.apply(
                before,
                service.factors,
                staying,
                [each.entry.address for each in joining],
                [each for each, grant in grants.items() if grant.wanted and each not in servers],
                self._weights.now_s,
            )
        _complete_factors(service.factors, active, claims)
        starting = {  # with the part of their slots that they may have
            address: ramp
            for each in up
            if (address := each.entry.address) not in succession.at_once
            and (ramp := self._weights.ramp_of_slots(each, address in succession.predecessors)) < 1
        }
        weights = self._weights_of(active, starting, service.factors) | dict.fromkeys(suspects, 0.0)
        # A suspect could not hand over its slots, and a new leader lacks the configured weights.
        is_known = self._unreported.isdisjoint(members)
        waits = _has_unseen_hold(grants, claims) or bool(suspects) or not up or not is_known
        is_steady = not (waits or starting) and service.settled == (old, weights)
        if old is not None and old.members == members and is_steady:
            return old, True
        service.settled, service.loads.uneven = None, []
        weights = weights or dict.fromkeys(members, 1.0)  # nobody can take the slots
        loans: Loans = succession.loans
        if before is not None:
            loans = updated_loans(loans, before, weights, (), starting)
        policy = _ONLY_UNOWNED if waits else _AT_ONCE
        after = assign(before, weights, policy, loans=loans, slots=KEY_SLOTS)
        succession.loans = left = dict(without_repaid(loans) if after.repaid else loans)
        seat_of = {address: seat for seat, address in enumerate(members)}
        seats = [seat_of[address] for address in after.addresses]
        owners = _OWNERS.pack(*map(seats.__getitem__, _OWNERS.unpack(after.owners)))
        table = Table((name,), members, owners)
        if old is None or table != old or starting or len(left) < len(loans):
            return table, False
        if not waits:
            service.settled = old, weights
        return old, is_known

    def _weights_of(
        self, servers: list[ServerWeight], ramps: Mapping[str, float], factors: Mapping[str, int]
    ) -> dict[str, float]:
        """Return the weights that give each server its number of slots."""
        weights = {}
        for each in servers:
            address = each.entry.address
            if not each.share:
                factor = ramps.get(address, 1.0) * factors[address] / USUAL_FACTOR
                weights[address] = each.rating.configured * factor
        shares = {each.entry.address: each.share for each in servers if each.share}
        whole = (sum(weights.values()) or 1.0) / max(1.0 - sum(shares.values()), REST_MIN)
        weights |= {address: share * whole for address, share in shares.items()}
        alone = [address for address in weights if not factors[address]]
        one_slot = (sum(weights.values()) or 1.0) / max(1, KEY_SLOTS - len(alone))
        return weights | dict.fromkeys(alone, one_slot)

    def _evened(self, table: Table, service: _Service) -> tuple[Table, dict[str, str]]:
        """Return the table after the moves that the load calls for, and why each server gives."""
        assert service.settled is not None
        known, weights = self._weights.known, service.settled[1]
        owned = Assigned(table.members, table.owners).slots_by_owner()
        moves, ratios = service.loads.moves(owned, self._weights.now_s)
        if not moves:
            return table, {}
        seat_of = {address: seat for seat, address in enumerate(table.members)}
        owners = list(_OWNERS.unpack(table.owners))
        for move in moves:
            owners[move.slot] = seat_of[move.taker]
        counts = Counter(owners)
        per_slot = USUAL_FACTOR * sum(weights.values()) / KEY_SLOTS
        for address in ratios:
            count = counts[seat_of[address]]
            factor = round(count * per_slot / known[address].rating.configured)
            service.factors[address] = 0 if count == 1 else max(1, factor)
        reasons = {}
        for address, ratio in ratios.items():
            reason = f"had {ratio:.2f} times its share of the load"
            reasons[address] = (
                f"{address} {reason if ratio > 1.0 else 'makes room for a busy slot'}"
            )
            if not service.factors[address]:
                reasons[address] += f", and keeps only slot {owners.index(seat_of[address])}"
        service.settled = None
        return replace(table, owners=_OWNERS.pack(*owners)), reasons

    def _reason(self, name: str, of_load: Mapping[str, str], giver: str, taker: str) -> str:
        """Return why slots move from one server to another."""
        servers, claim = self._weights.servers_of(name), self.claims[name].get(giver)
        predecessor = self._services[name].succession.predecessors.get(taker)
        if giver in of_load:
            return of_load[giver]
        if giver != predecessor:
            if claim is None:
                return f"{giver} has left"
            if not claim.wanted:
                return f"{giver} stops, or is not ready"
            if servers[giver].entry.state is ServerState.DRAINING:
                return f"{giver} is drained"
        if predecessor not in (None, taker):
            return f"{taker} replaces {predecessor}"
        if self._weights.has_joined_lately(servers[taker]):
            return f"{taker} has {'returned' if predecessor else 'joined'}"
        return "the servers or their weights have changed"


def _complete_factors(
    factors: dict[str, int], active: list[ServerWeight], claimants: Iterable[str]
) -> None:
    """Give the mean factor to new servers, and to those whose slots do not follow the load."""
    adapting = [each for each in active if each.adapts and each.entry.address in factors]
    slots = sum(each.rating.configured * factors[each.entry.address] for each in adapting)
    weight = sum(each.rating.configured for each in adapting)
    mean = round(slots / (weight or 1.0)) or USUAL_FACTOR
    if not slots and any(each.entry.address not in factors for each in active):
        # Only servers of hot slots are left. With their factor 0, a new one would get all slots.
        factors.update((each.entry.address, mean) for each in adapting)
    for address in claimants:
        factors.setdefault(address, mean)
    factors.update((each.entry.address, mean) for each in active if not each.adapts)


def _has_unseen_hold(grants: Mapping[str, Grant], claims: Mapping[str, Claim]) -> bool:
    """Return whether a holder has yet to answer. A further hold would outdate that answer.

    A holder with a new session never answers, so nothing would start the plan that ends the wait.
    """
    return any(
        grant.held
        and (claim := claims.get(address))
        and claim.session == grant.session
        and claim.hold != grant.hold
        for address, grant in grants.items()
    )


def _moves(old: Table, new: Table) -> Mapping[tuple[str, str], int]:
    """Return the slots that change their owner, by the former owner and the next one."""
    moves: defaultdict[tuple[str, str], int] = defaultdict(int)
    owners = old.owners * (_OWNERS.size // len(old.owners))  # as `assign` lets a table grow
    pairs = zip(_OWNERS.unpack(owners), _OWNERS.unpack(new.owners), strict=True)
    for slot, (giver, taker) in enumerate(pairs):
        if old.members[giver] != new.members[taker]:
            moves[old.members[giver], new.members[taker]] |= 1 << slot
    return moves
