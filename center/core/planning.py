"""Compute the weights of the servers and the slot tables of their services for the next map.

Weights follow the reported loads by small corrections (`next_weights`). A load is never a weight by
itself: the slots that it moves would change the next load, and the assignment would oscillate.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from center.core.assignment import (
    USUAL_POLICY,
    Assigned,
    AssignmentKind,
    AssignmentPolicy,
    assign,
)
from center.core.events import FULL_PLAN, Occasion, SupersededError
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

__all__ = [
    "ServerWeight",
    "SlotPlanner",
    "WeightPolicy",
    "next_weights",
    "ramped_weight",
    "smoothed_utilisation",
]

SMOOTHING = 1 / 3
"""Share of the newest report in the smoothed utilisation: about three reports count."""
EQUAL_SUMS = 0.001
"""Sums of weights that differ by this share count as equal: maps keep weights to a thousandth."""
REST_MIN = 0.01
"""Share of the weight that is left to the other servers where shares add up to 100 % or more."""
QUEUED_ROUNDS = 5
"""A group that waits for its turns moves the slots of this many rounds in one, so that its clients
are woken once."""

_Assignment = tuple[Assigned | None, tuple[tuple[str, float], ...]]
"""The last table of a service, and the address and weight of each of its servers."""


@dataclass(frozen=True, slots=True)
class WeightPolicy:
    """How weights follow utilisation. Immutable.

    Attributes:
        gain: share of the relative error that one round corrects.
        step_min, step_max: limits of the factor by which a weight changes in one round.
        band: 0..1; a server whose utilisation is this close to the mean of its group keeps its
            weight.
        span: a weight stays between configured / span and configured * span.
        utilisation_min: in a group with a smaller mean, loads are too small to compare.
        slow_start_s: the weight of a new server increases over this time ...
        slow_start_share: ... from this share of it.
        together_s: servers that register within this time start together.
        change_min: the weights of a group are published once one has changed by this share ...
        collect_s: ... or this long after a smaller change.
        groups_per_round: those of further groups wait for the next rounds, unless one starts
            slowly ...
        rounds_max: ... or they would wait for more rounds than this.
    """

    gain: float = 0.3
    step_min: float = 0.8
    step_max: float = 1.25
    band: float = 0.10
    span: float = 10.0
    utilisation_min: float = 0.02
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
        configured: the weight that its operator configured, > 0.
        weight: the present one, > 0, before the reduction of the slow start.
        since_s: when its slow start began.
        utilisation: smoothed load, 0..1 and above; None before the first weight round.
        joined_s: when it registered at this leader.
        used: the weight in the map, as of `used_s`.
        differs_s: since when a change of it is being collected.
        queued: its group had to share that round with others that waited.
        tags: as announced; `share` and `adapts` are read from them.
        share: 0..1 of the calls; 0: it has none.
        adapts: its weight follows its load.
    """

    configured: float
    weight: float
    since_s: float
    utilisation: float | None = None
    joined_s: float = -math.inf
    used: float = 0.0
    used_s: float = -math.inf
    differs_s: float = math.inf
    queued: bool = False
    tags: tuple[str, ...] = ()
    share: float = 0.0
    adapts: bool = True


def smoothed_utilisation(previous: float | None, reported: float) -> float:
    """Return the utilisation after one more report; `previous` is None for the first one."""
    return reported if previous is None else previous + (reported - previous) * SMOOTHING


def next_weights(
    servers: Sequence[ServerWeight], now_s: float, policy: WeightPolicy = USUAL_WEIGHTS
) -> list[float]:
    """Return the next weight of each server in a group that shares its load.

    A server that is busier than the mean loses weight, a less busy one gains; within the band
    nothing changes. Servers in their slow start keep their weight. The other weights add up to the
    configured ones, except at the limits of the span. So the configured weights hold between
    groups, and a server that is left alone returns to its own.
    """
    settled = [i for i, each in enumerate(servers) if now_s - each.since_s >= policy.slow_start_s]
    weights = [server.weight for server in servers]
    loads = [server.utilisation or 0.0 for server in servers]
    mean = math.fsum(loads[i] for i in settled) / max(1, len(settled))
    idle = mean < policy.utilisation_min
    errors = [(i, 0.0 if idle else (loads[i] - mean) / mean) for i in settled]
    wanted = math.fsum(servers[i].configured for i in settled)
    level = math.isclose(math.fsum(weights[i] for i in settled), wanted, rel_tol=EQUAL_SUMS)
    if level and all(abs(error) <= policy.band for _, error in errors):
        return weights

    def bounded(factor: float) -> float:
        return min(policy.step_max, max(policy.step_min, factor))

    for i, error in errors:
        if abs(error) > policy.band:
            weights[i] *= bounded(1.0 - policy.gain * error)
    scale = bounded(wanted / math.fsum(weights[i] for i in settled))
    for i in settled:
        configured = servers[i].configured
        scaled = weights[i] * scale
        weights[i] = min(configured * policy.span, max(configured / policy.span, scaled))
    return weights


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
    weight. A draining server loses its slots too.

    Each published weight wakes the clients of a service, so small changes are collected.
    """

    def __init__(
        self,
        kind: AssignmentKind = AssignmentKind.SLOTS,
        policy: AssignmentPolicy = USUAL_POLICY,
        weights: WeightPolicy = USUAL_WEIGHTS,
        give_way: Callable[[], object] = lambda: None,
        usage_of: Callable[[str], Usage | None] = lambda address: None,
    ) -> None:
        """Begin without a server; `give_way` is called between two steps, and may pause."""
        self.reasons: Mapping[str, str] = {}
        self._usage_of = usage_of
        self._give_way = give_way
        self._kind = kind
        self._policy = policy
        self._weights = weights
        self._known: dict[str, ServerWeight] = {}
        self._occasion = FULL_PLAN  # of the present plan, or the last one
        self._settled: set[_Assignment] = set()  # those of the last round that moved no slot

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
            if by_load:
                known.utilisation = smoothed_utilisation(
                    known.utilisation, self._occasion.loads.get(entry.address, entry.load)
                )
            if entry.state is ServerState.UP:
                groups.setdefault(group_of[entry.services], []).append(known)
        if by_load:
            adapting = ([each for each in group if each.adapts] for group in groups.values())
            self._adjust_weights([group for group in adapting if group], now_s)
        if any(known.share for known in self._known.values()):
            self._approximate_shares([each for each in servers if each.state is ServerState.UP])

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
            if known.configured == entry.weight and known.tags == entry.tags:
                continue
            # A new leader keeps what the last one has learnt from a load, so that no key moves.
            learnt = entry.address in inherited and entry.load >= self._weights.utilisation_min
            known.weight *= 1.0 if learnt else entry.weight / known.configured
            known.configured, known.tags = entry.weight, entry.tags
            known.share = share_of(entry.tags)
            known.adapts = not known.share and FIXED_WEIGHT not in entry.tags
            if not known.adapts:
                known.weight, known.since_s = entry.weight, -math.inf
            if not (learnt and known.adapts):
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
        of its services has an older server to take the calls meanwhile.
        """
        published = {each.address: each.weight for each in previous.servers if each.weight > 0}
        for entry in new:
            if weight := published.get(entry.address):
                self._known[entry.address] = ServerWeight(
                    entry.weight, weight, -math.inf, used=weight
                )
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
                known = ServerWeight(entry.weight, entry.weight, since_s, joined_s=now_s)
                known.used = self._ramped(known, now_s)
                self._known[entry.address] = known

    def _adjust_weights(self, groups: list[list[ServerWeight]], now_s: float) -> None:
        """Adjust weights to the loads, and publish those of the groups whose turn it is."""
        policy, due = self._weights, []
        for group in groups:
            self._between_steps()
            # Loads do not follow a weight that waits for its turn: more steps would overshoot.
            if not self._is_due(group, now_s):
                for known, weight in zip(group, next_weights(group, now_s, policy), strict=True):
                    known.weight = weight
            if self._is_due(group, now_s):
                due.append(group)
        turns = max(policy.groups_per_round, math.ceil(len(groups) / policy.rounds_max))
        due.sort(key=lambda group: min(known.differs_s for known in group))
        for turn, group in enumerate(due):
            if turn < turns or any(
                each.used_s < each.since_s + policy.slow_start_s for each in group
            ):
                for known in group:
                    known.used, known.used_s = self._ramped(known, now_s), now_s
                    known.differs_s, known.queued = math.inf, len(due) > turns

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
        for members, tables in groups.items():
            self._between_steps()
            for services in tables.values():
                old = next(filter(None, map(table_of.get, services)), None)
                if (
                    weigh
                    or old is None
                    or _at(members, servers) != _at(old.members, previous.servers)
                ):
                    owners = self._owners(previous, servers, members, old, settled, now_s)
                else:
                    owners = old.owners
                merged.setdefault((members, owners), []).extend(services)
        self._settled = settled if weigh else self._settled
        return [
            ServiceTable(tuple(sorted(services)), members, owners)
            for (members, owners), services in merged.items()
        ]

    def _owners(
        self,
        previous: ClusterMap,
        servers: tuple[ServerEntry, ...],
        members: tuple[int, ...],
        old: ServiceTable | None,
        settled: set[_Assignment],
        now_s: float,
    ) -> bytes:
        """Return the owners of a table over `members`, which are positions in `servers`.

        A table that the last plan left as it was is not computed again for the same weights.
        """
        weights = {
            entry.address: 0.0
            if entry.state is ServerState.DRAINING
            else self._known[entry.address].used
            for entry in map(servers.__getitem__, members)
        }
        before = None
        if old is not None:
            before = Assigned(
                tuple(previous.servers[index].address for index in old.members), old.owners
            )
        assignment = before, tuple(weights.items())
        if before is None or assignment not in self._settled:
            policy = self._policy_for([self._known[address] for address in weights], now_s)
            after = assign(before, weights, policy, self._kind)
            if before is None or after != before:
                return after.owners
        settled.add(assignment)
        return before.owners

    def _policy_for(self, servers: list[ServerWeight], now_s: float) -> AssignmentPolicy:
        """Return how many slots of a table over these servers may move now."""
        if all(now_s - each.joined_s < self._weights.together_s for each in servers):
            return replace(self._policy, moved_share_max=1.0)  # no key has had its server for long
        if any(each.queued and each.used_s == now_s for each in servers):
            share = QUEUED_ROUNDS * self._policy.moved_share_max
            return replace(self._policy, moved_share_max=share)
        return self._policy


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
