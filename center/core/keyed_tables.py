"""Plan the tables of services with a declared key, and the grants of their servers.

Such a service has a table of its own, with KEY_SLOTS slots. Each move saves and loads state, so
slots follow only the configured weights and the slow start, never errors or speed. A server that
is drained or gives up its slots loses all of them in one map, and gets the same ones back.
`libevrpc/cluster/ownership.py` has the rules of the hand-over.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import replace

from center.core.assignment import Assigned, AssignmentPolicy, assign
from center.core.events import PlanRequest
from center.core.loans import Loans, updated_loans, without_repaid
from center.core.map_patch import Table
from center.core.map_state import MapState
from center.core.weights import REST_MIN, ServerWeight, Weights
from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.balancing.tags import has_ownership, without_ownership
from libevrpc.cluster.clustermap import ServerEntry, ServerState
from libevrpc.cluster.ownership import Claim, Grant, claims_in, grants_in, next_grants, next_stamp

__all__ = ["KeyedTables"]

_AT_ONCE = AssignmentPolicy(moved_share_max=1.0)
_ONLY_UNOWNED = AssignmentPolicy(moved_share_max=0.0)
_OWNERS = struct.Struct(f"<{KEY_SLOTS}H")


class KeyedTables:
    """The part of a `SlotPlanner` for the services that a server has claimed.

    Args:
        unix_us: returns the wall clock in microseconds.

    Attributes:
        claims: by service and address.
    """

    def __init__(self, weights: Weights, unix_us: Callable[[], int]) -> None:
        self.claims: dict[str, dict[str, Claim]] = {}
        self._weights = weights
        self._unix_us = unix_us
        self._claimed: dict[str, list[str]] = {}  # the services of each server
        self._unreported: set[str] = set()
        self._loans: dict[str, Loans] = {}
        self._settled: dict[str, tuple[Table, dict[str, float]]] = {}  # with the weights for it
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
            # Until a server reports to a new leader, it is known only by its row of the map.
            adopted = grants_in(entry.tags).items()
            claims = {name: Claim(each.session, each.wanted) for name, each in adopted}
            claims |= claims_in(entry.tags)
            self._claimed[address] = [name for name in entry.services if name in claims]
            for service in self._claimed[address]:
                self.claims.setdefault(service, {})[address] = claims[service]
        if self._unreported or plain:
            self._unreported.difference_update(request.changes)
            self._unreported.update(plain.keys() & request.unreported)
        return replace(request, changes={**request.changes, **plain}) if plain else request

    def plan(self, previous: MapState, service: str) -> tuple[Table, dict[str, Grant], bool]:
        """Return the next table of a service, its grants, and whether they stay as they are."""
        old = previous.tables.get(service)
        if old is not None and len(old.owners) > _OWNERS.size:  # from before the key was declared
            old = None
        rows = map(previous.rows.__getitem__, old.members if old else ())
        before = {row.address: grant for row in rows if (grant := grants_in(row.tags).get(service))}
        self._stamp = next_stamp(self._stamp, self._unix_us())
        table, is_settled = self._table(
            old, service, _has_unseen_hold(before, self.claims[service])
        )
        moves = _moves(old, table) if old is not None and before and old is not table else {}
        return table, next_grants(before, self.claims[service], moves, self._stamp), is_settled

    def forget_unclaimed(self) -> set[str]:
        """Drop what is kept for the services that have lost their last claim, and return them."""
        unclaimed = self._loans.keys() - self.claims.keys()
        for service in unclaimed:
            del self._loans[service]
            self._settled.pop(service, None)
        return unclaimed

    def _table(self, old: Table | None, service: str, pauses: bool) -> tuple[Table, bool]:
        """Return the next table, and whether it matches the final weights."""
        servers, claims = self._weights.servers_of(service), self.claims[service]
        members = tuple(sorted(servers))
        wanting = [servers[each] for each in members if each in claims and claims[each].wanted]
        up = [each for each in wanting if each.entry.state is ServerState.UP]
        drained = [each for each in wanting if each.entry.state is ServerState.DRAINING]
        suspects = [
            each.entry.address for each in wanting if each.entry.state is ServerState.SUSPECT
        ]
        weights = self._weights_of(up or drained) | dict.fromkeys(suspects, 0.0)
        # A suspect could not hand over its slots, and a new leader lacks the configured weights.
        waits = pauses or bool(suspects) or not up or not self._unreported.isdisjoint(members)
        starting = {each.entry.address for each in up if self._weights.is_starting(each)}
        is_steady = not (waits or starting) and self._settled.get(service) == (old, weights)
        if old is not None and old.members == members and is_steady:
            return old, True
        weights = weights or dict.fromkeys(members, 1.0)  # nobody can take the slots
        before = None if old is None else Assigned(old.members, old.owners)
        loans = self._loans.get(service, {})
        if before is not None:
            loans = updated_loans(loans, before, weights, (), starting)
        policy = _ONLY_UNOWNED if waits else _AT_ONCE
        after = assign(before, weights, policy, loans=loans, slots=KEY_SLOTS)
        self._loans[service] = left = without_repaid(loans) if after.repaid else loans
        seat_of = {address: seat for seat, address in enumerate(members)}
        seats = [seat_of[address] for address in after.addresses]
        owners = _OWNERS.pack(*map(seats.__getitem__, _OWNERS.unpack(after.owners)))
        table = Table((service,), members, owners)
        if old is None or table != old or starting or len(left) < len(loans):
            self._settled.pop(service, None)
            return table, False
        if not waits:
            self._settled[service] = old, weights
        return old, self._unreported.isdisjoint(members)

    def _weights_of(self, servers: list[ServerWeight]) -> dict[str, float]:
        """Return the configured weights during the slow start, and those that give the shares."""
        weights = {
            each.entry.address: self._weights.configured_now(each)
            for each in servers
            if not each.share
        }
        shares = {each.entry.address: each.share for each in servers if each.share}
        whole = (sum(weights.values()) or 1.0) / max(1.0 - sum(shares.values()), REST_MIN)
        return weights | {address: share * whole for address, share in shares.items()}


def _has_unseen_hold(grants: Mapping[str, Grant], claims: Mapping[str, Claim]) -> bool:
    """Return whether a holder has yet to answer. A further hold would outdate that answer."""
    return any(
        grant.held and (claim := claims.get(address)) and claim.hold != grant.hold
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
