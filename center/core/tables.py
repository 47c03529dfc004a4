"""Plan the tables that changed servers touch.

Services that are offered by the same servers share a table, to keep the map short. Services that
had different tables keep them when their servers become the same: else many slots would move.

A suspected server keeps its slots. A draining server loses them, and gets the same ones back when
it resumes.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from center.core.assignment import MEMBERS_OF_USUAL_SLOTS, Assigned, AssignmentPolicy, assign
from center.core.loans import Loans, updated_loans, without_repaid
from center.core.map_patch import Table, TableEdit
from center.core.map_state import MapState
from center.core.seats import Claim, SeatedTable
from center.core.weights import ServerWeight, Weights
from libevrpc.cluster.clustermap import ServerState

RELIEF_SHARE, RELIEF_S = 0.25, 2.0
"""For RELIEF_S after faults or costs have changed a weight, this share of the slots may move in a
round: calls fail or queue until their keys have moved."""

_Names = tuple[str, ...]


@dataclass(slots=True)
class _Large:
    """A large table, and the latest `ServerWeight.factor_s` of its servers."""

    seated: SeatedTable
    factor_s: float = -math.inf


class TablePlanner:
    """Plans small tables whole (`assignment.py`), and large ones by their changes (`seats.py`).

    Args:
        keyed: the services that are left to `KeyedTables`, at any moment.

    Attributes:
        unsettled: the services whose slots may not match their weights yet.
    """

    def __init__(
        self, weights: Weights, policy: AssignmentPolicy, keyed: Collection[str] = ()
    ) -> None:
        self._keyed = keyed
        self.unsettled: set[str] = set()
        self._weights = weights
        self._policy = policy
        self._loans: dict[str, Loans] = {}  # of small tables, by service
        self._large: dict[_Names, _Large] = {}  # by the table's services
        self._last_in_turn = ""

    def unsettled_in_turn(self, skipped: Collection[str]) -> Iterator[str]:
        """Yield the unsettled services, beginning after the one that was yielded last."""
        for service in sorted(self.unsettled, key=lambda name: (name <= self._last_in_turn, name)):
            if service in self.unsettled and service not in skipped:
                self._last_in_turn = service
                yield service

    def forget_edits(self) -> None:
        """Drop the copies of large tables, because their last edits were not published."""
        self._large.clear()

    def plan(
        self, previous: MapState, touched: Mapping[str, list[str]], due: Collection[str]
    ) -> tuple[list[Table], list[TableEdit]]:
        """Return the tables that differ from the previous ones.

        Args:
            previous: the newest map.
            touched: by service, its changed servers, including those that have left it.
            due: the services whose slots may move. They include all whose servers differ.
        """
        new = {service for service in due if service not in previous.tables}
        small = set(filter(self._weights.servers_of, new))
        self.unsettled -= new - small  # a full map has refused their servers
        for service in filter(self._keyed.__contains__, due):
            self._loans.pop(service, None)
        edits = []
        for old in previous.tables_of(sorted({*touched, *due})):
            large = [service for service in old.services if self._stays_large(service, old)]
            edits += self._edits(old, large, touched, due)
            if any(service in due for service in old.services):
                small.update(set(old.services).difference(large))
        return self._whole_tables(previous, small, due), edits

    # Large tables ---------------------------------------------------------------------------

    def _stays_large(self, service: str, old: Table) -> bool:
        members = min(len(old.members), len(self._weights.servers_of(service)))
        return members > MEMBERS_OF_USUAL_SLOTS and service not in self._keyed

    def _edits(
        self,
        old: Table,
        services: list[str],
        touched: Mapping[str, list[str]],
        due: Collection[str],
    ) -> list[TableEdit]:
        """Return the edits of one table: several if its services now differ in their servers."""
        kept = self._large.pop(old.services, None)
        by_servers: dict[_Names, list[str]] = {}
        for service in services:
            servers = self._weights.servers_of(service)
            present = tuple([each for each in touched.get(service, ()) if each in servers])
            by_servers.setdefault(present, []).append(service)
        edits = []
        for names in map(tuple, by_servers.values()):
            changed = touched.get(names[0], [])
            large = self._large[names] = kept or _Large(SeatedTable(old))
            self._update(large, names[0], changed if kept else [*old.members, *changed])
            kept = None
            is_due = any(service in due for service in names)
            if is_due:
                servers = self._weights.servers_of(names[0])
                large.seated.rebalance(self._policy_for(servers.values(), large.factor_s))
            edit = large.seated.take_edit(names)
            if edit != TableEdit(old.services, names[0], len(old.members)):
                edits.append(edit)
                self.unsettled.update(names)
            elif is_due:
                self.unsettled.difference_update(names)
        return edits

    def _update(self, large: _Large, service: str, addresses: list[str]) -> None:
        servers = self._weights.servers_of(service)
        claims: dict[str, Claim | None] = dict.fromkeys(addresses)
        for address in addresses:
            if known := servers.get(address):
                claims[address] = _claim_of(known)
                large.factor_s = max(large.factor_s, known.factor_s)
        large.seated.update(claims)

    # Small tables ---------------------------------------------------------------------------

    def _whole_tables(
        self, previous: MapState, services: set[str], due: Collection[str]
    ) -> list[Table]:
        """Return the changed tables of these services. Equal tables are merged."""
        merged: dict[tuple[_Names, bytes], list[str]] = {}
        for members, names in self._groups(previous, services):
            old = previous.tables.get(names[0])
            is_due = any(each in due and each in previous.tables for each in names)
            if old is None or old.members != members or is_due:
                owners = self._owners(old, names)
            else:
                owners = old.owners
                self._remember(names, self._loans.get(names[0], {}), names[0] not in self.unsettled)
            merged.setdefault((members, owners), []).extend(names)
        tables = [Table(tuple(sorted(names)), *key) for key, names in merged.items()]
        return [table for table in tables if table != previous.tables.get(table.services[0])]

    def _groups(self, previous: MapState, services: set[str]) -> list[tuple[_Names, list[str]]]:
        """Return the members and the names of the services that share a table.

        Those are services that have the same servers and had the same table. A new service joins
        one of the tables over its servers, so unchanged tables over the same servers are included.
        """
        by_members: dict[_Names, set[str]] = {}
        for service in sorted(services):
            members = tuple(sorted(self._weights.servers_of(service)))
            by_members.setdefault(members, set()).add(service)
        groups: list[tuple[_Names, list[str]]] = []
        for members, names in by_members.items():
            if 0 < len(members) <= MEMBERS_OF_USUAL_SLOTS:
                offered = self._weights.known[members[0]].entry.services
                for table in previous.tables_of(set(offered) - services):
                    if table.members == members:
                        names.update(table.services)
            by_table: dict[str, list[str]] = {}
            plain = (name for name in names if name not in self._keyed)
            for service in sorted(plain, key=lambda name: (name not in previous.tables, name)):
                old = previous.tables.get(service)
                key = next(iter(by_table), "") if old is None else old.services[0]
                by_table.setdefault(key, []).append(service)
            groups += [(members, each) for each in by_table.values()]
        return groups

    def _owners(self, old: Table | None, services: list[str]) -> bytes:
        """Return the next owners of the table of these services."""
        servers = self._weights.servers_of(services[0])
        if not servers:
            self._remember(services, {}, True)
            return b""
        claims = {address: _claim_of(servers[address]) for address in sorted(servers)}
        before = None if old is None else Assigned(old.members, old.owners)
        loans = self._loans.get(services[0], {})
        if before is not None:
            starting = {key for key, known in servers.items() if self._weights.is_starting(known)}
            reduced = {address: None for address, claim in claims.items() if claim.lends}
            loans = updated_loans(loans, before, servers, reduced, starting)
        policy = self._policy_for(servers.values(), max(each.factor_s for each in servers.values()))
        weights = {address: claim.weight for address, claim in claims.items()}
        after = assign(before, weights, policy, loans)
        left = without_repaid(loans) if after.repaid else loans
        # Slots that a loan has held in place may move once it is repaid.
        settled = after.settled or (after == before and len(left) == len(loans))
        self._remember(services, left, settled)
        return after.owners

    def _remember(self, services: list[str], loans: Loans, settled: bool) -> None:
        for service in services:
            if loans:
                self._loans[service] = loans
            else:
                self._loans.pop(service, None)
        if settled:
            self.unsettled.difference_update(services)
        else:
            self.unsettled.update(services)

    def _policy_for(self, servers: Iterable[ServerWeight], factor_s: float) -> AssignmentPolicy:
        """Return how many slots of a table over these servers may move now."""
        if all(map(self._weights.is_newcomer, servers)):
            return replace(self._policy, moved_share_max=1.0)  # no key has had its server for long
        if self._weights.now_s - factor_s < RELIEF_S:
            return replace(self._policy, moved_share_max=RELIEF_SHARE)
        return self._policy


def _claim_of(known: ServerWeight) -> Claim:
    if known.entry.state is ServerState.DRAINING:
        return Claim(0.0, lends=True)
    return Claim(known.used, lends=known.rating.factor < 1.0)
