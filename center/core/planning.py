"""Compute the weights of the servers and the slot tables of their services for the next map.

A server's weight is the configured one, times the factor that its reports call for (`costs.py`),
times its progress in the slow start.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from statistics import median_high

from center.core.assignment import (
    USUAL_POLICY,
    Assigned,
    AssignmentKind,
    AssignmentPolicy,
    assign,
)
from center.core.costs import CALM_LOAD, Rating, rate_group
from center.core.events import FULL_PLAN, Occasion, SupersededError
from center.core.loans import Loans, updated_loans, without_repaid
from center.core.members import WEIGHT_MIN
from libevrpc.balancing.tags import FIXED_WEIGHT, share_of
from libevrpc.cluster.clustermap import (
    WEIGHT_MAX,
    ClusterMap,
    ServerEntry,
    ServerState,
    ServiceTable,
)
from libevrpc.cluster.usage import Usage

__all__ = ["ServerWeight", "SlotPlanner", "WeightPolicy", "ramped_weight"]

RELIEF_SHARE, RELIEF_S = 0.25, 2.0
"""For RELIEF_S after faults or costs have changed a weight, this share of the slots may move in a
round: calls fail or queue until their keys have moved."""
INHERITED = "taken over from the previous leader"
REST_MIN = 0.01
"""Share of the weight that is left to the other servers where shares add up to 100 % or more."""

_Kind = tuple[tuple[str, ...], tuple[str, ...]]
"""The services and the tags of a server."""
_Assignment = tuple[Assigned | None, tuple[tuple[str, float], ...]]
"""The last table of a service, and the address and weight of each of its servers."""


@dataclass(frozen=True, slots=True)
class WeightPolicy:
    """How new servers start, and when weights are published. Immutable.

    Attributes:
        slow_start_s: the weight of a new server increases over this time ...
        slow_start_share: ... from this share of it.
        together_s: servers that register within this time start together.
        change_min: the weights of a group are published once one has changed by this share ...
        collect_s: ... or this long after a smaller change.
        groups_per_round: those of further groups wait for the next rounds, unless one starts
            slowly ...
        rounds_max: ... or they would wait for more rounds than this.
    """

    slow_start_s: float = 30.0
    slow_start_share: float = 0.10
    together_s: float = 5.0
    change_min: float = 0.10
    collect_s: float = 10.0
    groups_per_round: int = 5
    rounds_max: int = 30


USUAL_WEIGHTS = WeightPolicy()


@dataclass(slots=True)
class ServerWeight:
    """The weight of one server, and what it depends on.

    Attributes:
        rating: its configured weight, and how it compares with the other servers.
        since_s: when its slow start began.
        joined_s: when it registered at this leader.
        used: the weight in the map, as of `used_s`.
        differs_s: since when a change of it is being collected.
        factor: that of its rating in the map, since `factor_s`.
        tags: as announced; `share` and `adapts` are read from them.
        share: 0..1 of the calls; 0: it has none.
        adapts: its weight follows its reports.
    """

    rating: Rating
    since_s: float
    joined_s: float = -math.inf
    used: float = 0.0
    used_s: float = -math.inf
    differs_s: float = math.inf
    factor: float = 1.0
    factor_s: float = -math.inf
    tags: tuple[str, ...] = ()
    share: float = 0.0
    adapts: bool = True

    @property
    def weight(self) -> float:
        """The present weight, > 0, before the reduction of the slow start."""
        return self.rating.configured * self.rating.factor


def ramped_weight(weight: float, age_s: float, policy: WeightPolicy = USUAL_WEIGHTS) -> float:
    """Return the weight to assign slots by; for a new server it increases linearly to `weight`."""
    if age_s >= policy.slow_start_s:
        return weight
    share = policy.slow_start_share
    return weight * (share + (1.0 - share) * max(0.0, age_s) / policy.slow_start_s)


class SlotPlanner:
    """The `Planner` of a leader.

    Services that are offered by the same servers share a table, to keep the map short. Services
    that had different tables keep them when their servers become the same: else many slots would
    move.

    A suspected server keeps its slots but is published with weight 0, for clients that balance by
    weight. A draining server loses its slots too, and gets the same ones back when it resumes.

    Each published weight wakes the clients of a service, so small changes are collected.

    Args:
        give_way: is called between two steps, and may pause.
        usage_of: returns the newest report of the server at an address, or None.

    Attributes:
        reasons: by address, why a weight is not the configured one. It is replaced, never changed,
            so any thread may read it.
    """

    def __init__(
        self,
        kind: AssignmentKind = AssignmentKind.SLOTS,
        policy: AssignmentPolicy = USUAL_POLICY,
        weights: WeightPolicy = USUAL_WEIGHTS,
        give_way: Callable[[], object] = lambda: None,
        usage_of: Callable[[str], Usage | None] = lambda address: None,
    ) -> None:
        self.reasons: Mapping[str, str] = {}
        self._usage_of = usage_of
        self._give_way = give_way
        self._kind = kind
        self._policy = policy
        self._weights = weights
        self._known: dict[str, ServerWeight] = {}
        self._occasion = FULL_PLAN  # of the present plan, or the last one
        self._settled: set[_Assignment] = set()  # those of the last round that moved no slot
        self._loans: dict[str, Loans] = {}  # by service

    def plan(
        self,
        previous: ClusterMap,
        servers: tuple[ServerEntry, ...],
        now_s: float,
        *,
        weigh: bool,
        occasion: Occasion = FULL_PLAN,
    ) -> tuple[tuple[ServerEntry, ...], tuple[ServiceTable, ...]]:
        """Return the servers with their weights and the tables over them (see `Planner`)."""
        # A server that is not ready has no services. It counts as new when it gets them.
        serving = tuple([entry for entry in servers if entry.services])
        inherited, self._occasion = self._occasion.unreported, occasion
        self._shorten_starts(previous, serving, now_s)
        self._update_known(previous, serving, inherited, now_s)
        if weigh or any(known.share for known in self._known.values()):
            self._weigh(serving, now_s, weigh)
        kept = {} if occasion.renews_loads else {entry.address: entry for entry in previous.servers}
        known = self._known.get
        planned = tuple([_weighted(e, known(e.address), kept.get(e.address)) for e in servers])
        return planned, tuple(self._tables(previous, planned, now_s, weigh))

    def _weigh(self, servers: tuple[ServerEntry, ...], now_s: float, by_load: bool) -> None:
        """Set the weights to publish, within groups of servers that can take over load."""
        group_of = _groups(servers)
        groups: dict[str, list[ServerWeight]] = {}
        for entry in servers:
            known = self._known[entry.address]
            if by_load and known.adapts:
                known.rating.evidence.add(self._usage_of(entry.address), now_s)
            if entry.state is ServerState.UP:
                groups.setdefault(group_of[entry.services], []).append(known)
        if by_load:
            adapting = ([each for each in group if each.adapts] for group in groups.values())
            self._adjust_weights([group for group in adapting if group], now_s)
            self._explain(now_s)
        if any(known.share for known in self._known.values()):
            self._approximate_shares([each for each in servers if each.state is ServerState.UP])

    def _explain(self, now_s: float) -> None:
        """Renew `reasons`."""
        reasons = {}
        for address, known in self._known.items():
            parts = [known.rating.reason]
            if self._is_starting(known, now_s):
                left_s = math.ceil(known.since_s + self._weights.slow_start_s - now_s)
                parts.append(f"slow start, {left_s} s left")
            if any(parts):
                reasons[address] = "; ".join(filter(None, parts))
        self.reasons = reasons

    def _is_starting(self, known: ServerWeight, now_s: float) -> bool:
        return now_s - known.since_s < self._weights.slow_start_s

    def _shorten_starts(
        self, previous: ClusterMap, servers: tuple[ServerEntry, ...], now_s: float
    ) -> None:
        """Pass the weight of loaded servers that leave to servers that are in their slow start.

        Otherwise, a rolling restart would leave the last old servers with most of the calls.
        """
        if not any(self._is_starting(known, now_s) for known in self._known.values()):
            return
        staying = {each.address: each for each in servers if each.state is ServerState.UP}
        freed: defaultdict[tuple[str, ...], float] = defaultdict(float)
        for entry in previous.servers:
            known = self._known.get(entry.address)
            if known and entry.address not in staying and known.rating.evidence.load >= CALM_LOAD:
                freed[entry.services] += entry.weight
        for services, weight in freed.items():
            successors = [
                known
                for address, known in self._known.items()
                if self._is_starting(known, now_s)
                and address in staying
                and set(services).issubset(staying[address].services)
            ]
            whole = sum(known.weight for known in successors)
            for known in successors:
                known.since_s -= self._weights.slow_start_s * weight / whole
                known.used = self._ramped(known, now_s)

    def _update_known(
        self,
        previous: ClusterMap,
        servers: tuple[ServerEntry, ...],
        inherited: Collection[str],
        now_s: float,
    ) -> None:
        """Add new servers, apply what servers announce anew, and forget removed servers."""
        for address in self._known.keys() - {entry.address for entry in servers}:
            del self._known[address]
        if new := [entry for entry in servers if entry.address not in self._known]:
            self._add_known(previous, servers, new, now_s)
        for entry in servers:
            known = self._known[entry.address]
            if known.rating.configured == entry.weight and known.tags == entry.tags:
                continue
            if entry.address in inherited and entry.state is ServerState.UP:
                # A new leader keeps what the last one has learnt, so that no key moves.
                known.rating.assume(known.used / entry.weight, INHERITED, now_s)
            known.rating.configured = entry.weight
            known.tags = entry.tags
            known.share = share_of(entry.tags)
            known.adapts = not known.share and FIXED_WEIGHT not in entry.tags
            if not known.adapts:
                known.rating = Rating(entry.weight)
                known.since_s = -math.inf
            known.used = self._ramped(known, now_s)

    def _add_known(
        self,
        previous: ClusterMap,
        servers: tuple[ServerEntry, ...],
        new: list[ServerEntry],
        now_s: float,
    ) -> None:
        """Give new servers their first weight.

        A server of the previous map keeps its weight. Any other one starts slowly, but only if each
        of its services has an older server to take the calls meanwhile. If the servers with the
        same services and tags have lost weight for being slow, it is taken to be slow too.
        """
        published = {each.address: each.weight for each in previous.servers if each.weight > 0}
        for entry in new:
            if weight := published.get(entry.address):
                rating = Rating(entry.weight)
                rating.assume(weight / entry.weight, INHERITED, now_s)
                self._known[entry.address] = ServerWeight(
                    rating, -math.inf, used=weight, factor=rating.factor
                )
        speeds = self._usual_speeds(servers, {(entry.services, entry.tags) for entry in new})
        older = {
            service
            for entry in servers
            if entry.state is ServerState.UP and (known := self._known.get(entry.address))
            if now_s - known.joined_s >= self._weights.together_s
            for service in entry.services
        }
        for entry in new:
            if entry.address not in published:
                since_s = now_s if older.issuperset(entry.services) else -math.inf
                rating = Rating(entry.weight)
                speed = min(1.0, speeds.get((entry.services, entry.tags), 1.0))
                rating.assume(speed, "taken from the servers with the same tags", now_s)
                known = ServerWeight(rating, since_s, joined_s=now_s)
                known.used = self._ramped(known, now_s)
                self._known[entry.address] = known

    def _usual_speeds(
        self, servers: tuple[ServerEntry, ...], kinds: Collection[_Kind]
    ) -> dict[_Kind, float]:
        """Return the median `Rating.speed` of the known servers of each of these kinds."""
        speeds: dict[_Kind, list[float]] = {}
        for entry in servers:
            kind = entry.services, entry.tags
            if kind in kinds and (known := self._known.get(entry.address)):
                speeds.setdefault(kind, []).append(known.rating.speed.value)
        return {kind: median_high(found) for kind, found in speeds.items()}

    def _adjust_weights(self, groups: list[list[ServerWeight]], now_s: float) -> None:
        """Adjust weights to the reports, and publish those of the groups whose turn it is."""
        policy, due = self._weights, []
        for group in groups:
            self._between_steps()
            rate_group([known.rating for known in group], now_s)
            if self._is_due(group, now_s):
                due.append(group)
        turns = max(policy.groups_per_round, math.ceil(len(groups) / policy.rounds_max))
        due.sort(key=lambda group: min(known.differs_s for known in group))
        for turn, group in enumerate(due):
            if turn < turns or any(
                each.used_s < each.since_s + policy.slow_start_s for each in group
            ):
                for known in group:
                    if known.factor != known.rating.factor:
                        known.factor = known.rating.factor
                        known.factor_s = now_s
                    known.used, known.used_s = self._ramped(known, now_s), now_s
                    known.differs_s = math.inf

    def _is_due(self, group: list[ServerWeight], now_s: float) -> bool:
        """Return whether a weight has changed enough, or long enough ago, to be published."""
        policy, due = self._weights, False
        for known in group:
            if known.weight == known.used and known.used_s >= known.since_s + policy.slow_start_s:
                continue
            ramp_end_s = known.since_s + policy.slow_start_s
            change = abs(self._ramped(known, now_s) - known.used)
            known.differs_s = min(known.differs_s, now_s) if change else math.inf
            due |= change >= policy.change_min * max(
                known.used, known.weight * (now_s < ramp_end_s)
            )
            due |= now_s - known.differs_s >= policy.collect_s
            due |= known.used_s < ramp_end_s <= now_s
        return due

    def _approximate_shares(self, servers: list[ServerEntry]) -> None:
        """Give servers with a share the weight that amounts to it, for keys and earlier clients.

        A server has one weight for all its services: the smallest that one of them calls for.
        """
        shares: defaultdict[str, float] = defaultdict(float)
        others: defaultdict[str, float] = defaultdict(float)
        for entry in servers:
            known = self._known[entry.address]
            for service in entry.services:
                shares[service] += known.share
                others[service] += 0.0 if known.share else known.used
        for entry in servers:
            if (known := self._known[entry.address]).share:
                wholes = (
                    others[each] / max(1.0 - shares[each], REST_MIN) / max(1.0, shares[each])
                    for each in entry.services
                    if others[each]
                )
                known.used = _in_range(known.share * min(wholes, default=1.0))

    def _between_steps(self) -> None:
        self._give_way()
        if self._occasion.superseded():
            raise SupersededError

    def _ramped(self, known: ServerWeight, now_s: float) -> float:
        return _in_range(ramped_weight(known.weight, now_s - known.since_s, self._weights))

    def _tables(
        self, previous: ClusterMap, servers: tuple[ServerEntry, ...], now_s: float, weigh: bool
    ) -> list[ServiceTable]:
        """Return one table for the services that have the same servers and had the same table.

        A new service joins one of the tables over its servers. Equal tables are merged. Between two
        rounds, a table is computed only if its servers or their states have changed.
        """
        table_of = {each: table for table in previous.tables for each in table.services}
        groups: dict[tuple[int, ...], dict[tuple[str, ...], list[str]]] = {}
        new_services: list[tuple[tuple[int, ...], str]] = []
        for service, indexes in sorted(_servers_by_service(servers).items()):
            members, old = tuple(indexes), table_of.get(service)
            if old is None:
                new_services.append((members, service))
            else:
                groups.setdefault(members, {}).setdefault(old.services, []).append(service)
        for members, service in new_services:
            tables = groups.setdefault(members, {})
            tables.setdefault(next(iter(tables), ()), []).append(service)
        merged: dict[tuple[tuple[int, ...], bytes], list[str]] = {}
        settled: set[_Assignment] = set()
        all_loans: dict[str, Loans] = {}
        for members, tables in groups.items():
            self._between_steps()
            for services in tables.values():
                old = next(filter(None, map(table_of.get, services)), None)
                loans = self._loans.get(services[0], {})
                if (
                    weigh
                    or old is None
                    or _at(members, servers) != _at(old.members, previous.servers)
                ):
                    entries = [servers[each] for each in members]
                    before = None if old is None else _assigned(previous, old)
                    owners, loans = self._owners(before, entries, loans, settled, now_s)
                else:
                    owners = old.owners
                merged.setdefault((members, owners), []).extend(services)
                if loans:
                    all_loans.update(dict.fromkeys(services, loans))
        self._loans = all_loans
        self._settled = settled if weigh else self._settled
        return [
            ServiceTable(tuple(sorted(services)), members, owners)
            for (members, owners), services in merged.items()
        ]

    def _owners(
        self,
        before: Assigned | None,
        members: list[ServerEntry],
        loans: Loans,
        settled: set[_Assignment],
        now_s: float,
    ) -> tuple[bytes, Loans]:
        """Return the next owners of a table over `members`, and its next loans.

        A table that the last plan left as it was is not computed again for the same weights.
        """
        known = {entry.address: self._known[entry.address] for entry in members}
        drained = {entry.address for entry in members if entry.state is ServerState.DRAINING}
        weights = {each: 0.0 if each in drained else known[each].used for each in known}
        assignment = before, tuple(weights.items())
        if before is not None and assignment in self._settled:
            settled.add(assignment)
            return before.owners, loans
        if before is not None:
            starting = {each for each in known if self._is_starting(known[each], now_s)}
            reduced = [each for each in known if each in drained or known[each].rating.factor < 1.0]
            loans = updated_loans(loans, before, known, dict.fromkeys(reduced), starting)
        policy = self._policy_for(list(known.values()), now_s)
        after = assign(before, weights, policy, self._kind, loans)
        if after == before:
            settled.add(assignment)
            loans = without_repaid(loans)
        return after.owners, loans

    def _policy_for(self, servers: list[ServerWeight], now_s: float) -> AssignmentPolicy:
        """Return how many slots of a table over these servers may move now."""
        if all(now_s - each.joined_s < self._weights.together_s for each in servers):
            return replace(self._policy, moved_share_max=1.0)  # no key has had its server for long
        if any(now_s - each.factor_s < RELIEF_S for each in servers):
            return replace(self._policy, moved_share_max=RELIEF_SHARE)
        return self._policy


def _assigned(holder: ClusterMap, table: ServiceTable) -> Assigned:
    return Assigned(tuple(holder.servers[each].address for each in table.members), table.owners)


def _at(
    members: tuple[int, ...], servers: tuple[ServerEntry, ...]
) -> list[tuple[str, ServerState]]:
    return [(servers[each].address, servers[each].state) for each in members]


def _in_range(weight: float) -> float:
    return min(WEIGHT_MAX, max(WEIGHT_MIN, weight))


def _weighted(
    entry: ServerEntry, known: ServerWeight | None, kept: ServerEntry | None
) -> ServerEntry:
    """Return the entry with the weight to publish; `kept` if only its load and age differ."""
    weight = known.used if known is not None and entry.state is ServerState.UP else 0.0
    if (
        kept is not None
        and abs(kept.weight - weight) <= WEIGHT_MIN / 2
        and (kept.state, kept.services, kept.tags) == (entry.state, entry.services, entry.tags)
    ):
        return kept
    if weight == entry.weight:
        return entry
    return ServerEntry(  # `dataclasses.replace` takes twice as long
        entry.address, entry.services, weight, entry.state, entry.age_s, entry.load, entry.tags
    )


def _groups(servers: tuple[ServerEntry, ...]) -> dict[tuple[str, ...], str]:
    """Return, for each set of services, the service whose servers are compared with each other.

    Load can move between the servers of one service only. So the group is the service with the
    fewest servers, but at least two. A service that all servers offer, such as a health check,
    would compare busy servers with idle ones that cannot take over their calls.
    """
    offered = Counter[str]()
    sets = Counter(entry.services for entry in servers)
    for services, count in sets.items():
        for service in services:
            offered[service] += count

    def rank(service: str) -> tuple[bool, int, str]:
        return (offered[service] < 2, offered[service], service)

    return {services: min(services, key=rank, default="") for services in sets}


def _servers_by_service(servers: tuple[ServerEntry, ...]) -> dict[str, list[int]]:
    found: dict[str, list[int]] = {}
    for index, entry in enumerate(servers):
        for service in entry.services:
            found.setdefault(service, []).append(index)
    return found
