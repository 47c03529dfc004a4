"""Compute the weights of the servers.

A server's weight is the configured one, times the factor that its reports call for (`costs.py`),
times its progress in the slow start.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Mapping
from dataclasses import dataclass, field
from statistics import fmean, median_high

from center.core.costs import CALM_LOAD, Rating, rate_group
from center.core.events import PlanRequest
from center.core.map_state import MapState
from center.core.members import WEIGHT_MIN
from libevrpc.balancing.tags import FIXED_WEIGHT, share_of
from libevrpc.cluster.clustermap import WEIGHT_MAX, ServerEntry, ServerState
from libevrpc.cluster.usage import Usage

INHERITED = "taken over from the previous leader"
REST_MIN = 0.01
"""Share of the weight that is left to the other servers where shares add up to 100 % or more."""
UNIT = 1 << 40
"""Sums of weights count in 1 / UNIT, since running sums of floats would drift."""
CROWDED_LOAD = 0.85
"""A slow start ends if the older servers have this load. It takes seconds to show, so it is less
than FULL_LOAD."""
SLOTS_WAIT = 1 / 3
"""The part of its slow start in which a server gets no slots of a declared key."""
RATING_WORK, REASON_WORK = 0.5, 0.2
"""The work to rate a server and to explain its weight, where reading its report is 1."""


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
        entry: as the server has announced itself.
        rating: its configured weight, and how it compares with the other servers.
        since_s: when its slow start began.
        joined_s: when it registered at this leader.
        used: the weight in the map, as of `used_s`.
        differs_s: since when a change of it is being collected.
        factor: that of its rating in the map, since `factor_s`.
        tags: as announced; `share` and `adapts` are read from them.
        share: 0..1 of the calls; 0: it has none.
        adapts: its weight follows its reports.
        lends, starts: in the last round, its weight was lowered, or it was in its slow start.
    """

    entry: ServerEntry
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
    lends: bool = False
    starts: bool = False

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


@dataclass(slots=True)
class _Service:
    """The servers of one service.

    Attributes:
        shares: the sum of the shares of those that are up, in 1 / UNIT.
        others: the sum of the weights of those that are up and have no share, likewise.
    """

    servers: dict[str, ServerWeight] = field(default_factory=dict)
    shares: int = 0
    others: int = 0


class Weights:
    """The weights of a leader's servers. A change costs work only for the services that it touches.

    Each published weight wakes the clients of a service, so small changes are collected.

    Args:
        usage_of: returns the newest report of the server at an address, or None.

    Attributes:
        known: by address. A server that is not ready has no services and is missing here, so it
            counts as new when it gets them.
        touched: the servers whose rows may be outdated; None if removed. The caller clears it.
        now_s: the time of the last request.
        reasons: see `SlotPlanner`.
    """

    def __init__(self, policy: WeightPolicy, usage_of: Callable[[str], Usage | None]) -> None:
        self.known: dict[str, ServerWeight] = {}
        self.touched: dict[str, ServerEntry | None] = {}
        self.now_s = 0.0
        self.reasons: Mapping[str, str] = {}
        self._policy = policy
        self._usage_of = usage_of
        self._services: dict[str, _Service] = {}
        self._with_share: dict[str, ServerWeight] = {}
        self._reweighted: set[str] = set()
        self._unreported: set[str] = set()

    def servers_of(self, service: str) -> Mapping[str, ServerWeight]:
        """Return the servers of a service by address."""
        found = self._services.get(service)
        return {} if found is None else found.servers

    def is_starting(self, known: ServerWeight) -> bool:
        """Return whether a server is in its slow start."""
        return self.now_s - known.since_s < self._policy.slow_start_s

    def has_joined_lately(self, known: ServerWeight) -> bool:
        """Return whether a server has joined within about the time of a slow start."""
        return self.now_s - known.joined_s < self._policy.slow_start_s + self._policy.together_s

    def ramp_of_slots(self, known: ServerWeight, is_successor: bool) -> float:
        """Return the part of its slots of a declared key that a server's slow start allows.

        It has none at first: if it replaces a server, it should get only the slots of that one.
        It grows once a second. Otherwise the plan that ends a hand-over would begin the next one.
        """
        wait_s = SLOTS_WAIT * self._policy.slow_start_s
        if self.now_s - known.joined_s < wait_s and known.since_s > -math.inf and not is_successor:
            return 0.0  # also if the slow start has been shortened
        if not self.is_starting(known):
            return 1.0
        age_s = math.floor(self.now_s - known.since_s)
        return max(0.0, age_s - wait_s) / (self._policy.slow_start_s - wait_s)

    def is_newcomer(self, known: ServerWeight) -> bool:
        """Return whether a server counts as starting together with one that registers now."""
        return self.now_s - known.joined_s < self._policy.together_s

    # Changes of the servers -----------------------------------------------------------------

    def update(self, previous: MapState, request: PlanRequest) -> None:
        """Add new servers, apply what servers announce anew, and forget removed servers."""
        self.now_s = request.now_s
        changes = request.changes
        self.touched.update(changes)
        freed = self._freed_weights(previous, changes)
        for address, entry in changes.items():
            if known := self.known.get(address):
                self._remove(known)
                if entry is not None and entry.services:
                    known.entry = entry
                    self._add(known)
        self._shorten_starts(freed)
        serving = [entry for entry in changes.values() if entry is not None and entry.services]
        if new := [entry for entry in serving if entry.address not in self.known]:
            self._add_new(previous, new)
        for entry in serving:
            self._apply_announcement(self.known[entry.address])
        for services in dict.fromkeys(entry.services for entry in new):
            self._end_starts_if_needed(self._adapting(list(self._of_smallest(services))))
        self._unreported.difference_update(changes)
        self._unreported.update(request.unreported)

    def _add(self, known: ServerWeight) -> None:
        address = known.entry.address
        self.known[address] = known
        if known.share:
            self._with_share[address] = known
        for name in known.entry.services:
            self._services.setdefault(name, _Service()).servers[address] = known
        self._count(known, 1)

    def _remove(self, known: ServerWeight) -> None:
        address = known.entry.address
        self._count(known, -1)
        del self.known[address]
        self._with_share.pop(address, None)
        for name in known.entry.services:
            del self._services[name].servers[address]
            if not self._services[name].servers:
                del self._services[name]

    def _count(self, known: ServerWeight, sign: int) -> None:
        """Add a server to the sums of its services, or subtract it."""
        if known.entry.state is not ServerState.UP:
            return
        for name in known.entry.services:
            if known.share:
                self._services[name].shares += sign * round(known.share * UNIT)
            else:
                self._services[name].others += sign * round(known.used * UNIT)

    def _use(self, known: ServerWeight, weight: float) -> None:
        """Set the weight for the next map."""
        if weight != known.used:
            self._count(known, -1)
            known.used = weight
            self._count(known, 1)
            self.touched[known.entry.address] = known.entry
            self._reweighted.update(known.entry.services)

    def take_reweighted(self) -> set[str]:
        """Return the services in which a weight has changed since the last call."""
        services = self._reweighted
        self._reweighted = set()
        return services

    def _freed_weights(
        self, previous: MapState, changes: Mapping[str, ServerEntry | None]
    ) -> dict[tuple[str, ...], float]:
        """Return the weight of the loaded servers that take no more calls, by their services."""
        freed: defaultdict[tuple[str, ...], float] = defaultdict(float)
        for address, entry in changes.items():
            if entry is not None and entry.services and entry.state is ServerState.UP:
                continue
            known, row = self.known.get(address), previous.rows.get(address)
            if known and row and row.weight and known.rating.evidence.load >= CALM_LOAD:
                freed[row.services] += row.weight
        return freed

    def _shorten_starts(self, freed: Mapping[tuple[str, ...], float]) -> None:
        """Pass the weight of loaded servers that leave to servers that are in their slow start.

        Otherwise, a rolling restart would leave the last old servers with most of the calls.
        """
        for services, weight in freed.items():
            successors = [
                known
                for known in self._of_smallest(services)
                if self.is_starting(known)
                and known.entry.state is ServerState.UP
                and set(services).issubset(known.entry.services)
            ]
            whole = math.fsum(known.weight for known in successors)
            for known in successors:
                known.since_s -= self._policy.slow_start_s * weight / whole
                self._use(known, self._ramped(known))

    def _end_starts_if_needed(self, group: list[ServerWeight]) -> None:
        """End the slow starts in a group whose older servers have too little room for the calls."""
        started_s = self.now_s - self._policy.slow_start_s
        starting = [known for known in group if known.since_s > started_s]
        if not 0 < len(starting) < len(group):
            return
        if fmean(e.rating.evidence.load for e in group if e.since_s <= started_s) >= CROWDED_LOAD:
            for known in starting:
                known.since_s = started_s - 1.0  # The second guards against rounding.
                known.factor_s = self.now_s  # Its slots follow quickly.
                self._use(known, self._ramped(known))

    def _of_smallest(self, services: tuple[str, ...]) -> Iterable[ServerWeight]:
        """Return the servers of the smallest service, which include those that offer all."""
        return min(map(self.servers_of, services), key=len).values()

    def _add_new(self, previous: MapState, new: list[ServerEntry]) -> None:
        """Give new servers their first weight.

        A server of the previous map keeps its weight. Any other one starts slowly, but only if each
        of its services has an older server to take the calls meanwhile. If the servers with the
        same services and tags have lost weight for being slow, it is taken to be slow too.
        """
        now_s = self.now_s
        joining = []
        for entry in new:
            row = previous.rows.get(entry.address)
            if row is None or not row.weight:
                joining.append(entry)
                continue
            rating = Rating(entry.weight)
            rating.assume(row.weight / entry.weight, INHERITED, now_s)
            self._add(ServerWeight(entry, rating, -math.inf, used=row.weight, factor=rating.factor))
        older = set(filter(self._has_older, {name for entry in joining for name in entry.services}))
        speeds = {each: self._usual_speeds(each) for each in {entry.services for entry in joining}}
        for entry in joining:
            since_s = now_s if older.issuperset(entry.services) else -math.inf
            rating = Rating(entry.weight)
            speed = min(1.0, speeds[entry.services].get(entry.tags, 1.0))
            rating.assume(speed, "taken from the servers with the same tags", now_s)
            known = ServerWeight(entry, rating, since_s, joined_s=now_s)
            known.used = self._ramped(known)
            self._add(known)

    def _has_older(self, service: str) -> bool:
        return any(
            known.entry.state is ServerState.UP and not self.is_newcomer(known)
            for known in self.servers_of(service).values()
        )

    def _usual_speeds(self, services: tuple[str, ...]) -> dict[tuple[str, ...], float]:
        """Return the median `Rating.speed` of the servers with these services, by their tags."""
        speeds: dict[tuple[str, ...], list[float]] = {}
        for known in self._of_smallest(services):
            if known.entry.services == services:
                speeds.setdefault(known.entry.tags, []).append(known.rating.speed.value)
        return {tags: median_high(found) for tags, found in speeds.items()}

    def _apply_announcement(self, known: ServerWeight) -> None:
        """Follow a change of the configured weight or of the tags."""
        entry = known.entry
        if known.rating.configured == entry.weight and known.tags == entry.tags:
            return
        self._remove(known)
        if entry.address in self._unreported and entry.state is ServerState.UP:
            # A new leader keeps what the last one has learnt, so that no key moves.
            known.rating.assume(known.used / entry.weight, INHERITED, self.now_s)
        known.rating.configured = entry.weight
        known.tags = entry.tags
        known.share = share_of(entry.tags)
        known.adapts = not known.share and FIXED_WEIGHT not in entry.tags
        if not known.adapts:
            known.rating = Rating(entry.weight)
            known.since_s = -math.inf
        self._add(known)
        self._use(known, self._ramped(known))

    def approximate_shares(self) -> None:
        """Give servers with a share the weight that amounts to it, which calls with keys follow.

        A server has one weight for all its services: the smallest that one of them calls for.
        """
        for known in self._with_share.values():
            if known.entry.state is not ServerState.UP:
                continue
            wholes = []
            for service in map(self._services.__getitem__, known.entry.services):
                others, shares = service.others / UNIT, service.shares / UNIT
                if others:
                    wholes.append(others / max(1.0 - shares, REST_MIN) / max(1.0, shares))
            self._use(known, _in_range(known.share * min(wholes, default=1.0)))

    # Rounds ---------------------------------------------------------------------------------

    def rate(self) -> Generator[float, None, list[list[ServerWeight]]]:
        """Adjust the ratings to the reports, and return the groups whose turn it is to `publish`.

        It yields the work that it has done. Servers may change while it is suspended.
        """
        groups: dict[str, list[ServerWeight]] = {}
        group_of: dict[tuple[str, ...], str] = {}
        for address in sorted(self.known):
            known = self.known.get(address)
            if known is not None and known.adapts:
                known.rating.evidence.add(self._usage_of(address), self.now_s)
                services = known.entry.services
                if services not in group_of:
                    group_of[services] = min(services, key=self._rank_as_group)
                groups.setdefault(group_of[services], []).append(known)
                yield 1.0
        due = []
        rated = 0
        for group in filter(None, map(self._adapting, groups.values())):
            rated += 1
            self._end_starts_if_needed(group)
            rate_group([known.rating for known in group], self.now_s)
            if self._is_due(group):
                due.append(group)
            yield RATING_WORK * len(group)
        return self._in_turn(due, rated)

    def _rank_as_group(self, service: str) -> tuple[bool, int, str]:
        """Rank the services of a server. It is compared with the servers of the first one.

        Load can move between the servers of one service only. So the group is the service with the
        fewest servers, but at least two. A service that all servers offer, such as a health check,
        would compare busy servers with idle ones that cannot take over their calls.
        """
        count = len(self.servers_of(service))
        return count < 2, count, service

    def _adapting(self, group: list[ServerWeight]) -> list[ServerWeight]:
        """Return the servers that are still registered and up, and whose weights may change."""
        up = ServerState.UP
        return [
            known
            for known in group
            if known.adapts
            and known.entry.state is up
            and self.known.get(known.entry.address) is known
        ]

    def _is_due(self, group: list[ServerWeight]) -> bool:
        """Return whether a weight has changed enough, or long enough ago, to be published."""
        policy = self._policy
        now_s = self.now_s
        due = False
        for known in group:
            if known.weight == known.used and known.used_s >= known.since_s + policy.slow_start_s:
                continue
            ramp_end_s = known.since_s + policy.slow_start_s
            change = abs(self._ramped(known) - known.used)
            known.differs_s = min(known.differs_s, now_s) if change else math.inf
            due |= change >= policy.change_min * max(
                known.used, known.weight * (now_s < ramp_end_s)
            )
            due |= now_s - known.differs_s >= policy.collect_s
            due |= known.used_s < ramp_end_s <= now_s
        return due

    def _in_turn(self, due: list[list[ServerWeight]], groups: int) -> list[list[ServerWeight]]:
        """Return those of the due groups that have waited longest, or that have a slow start."""
        policy = self._policy
        turns = max(policy.groups_per_round, math.ceil(groups / policy.rounds_max))
        due.sort(key=lambda group: (min(each.differs_s for each in group), group[0].entry.address))
        return [
            group
            for turn, group in enumerate(due)
            if turn < turns
            or any(each.used_s < each.since_s + policy.slow_start_s for each in group)
        ]

    def publish(self, group: list[ServerWeight]) -> None:
        """Use the present weights of a group for the next map."""
        for known in self._adapting(group):
            if known.factor != known.rating.factor:
                known.factor = known.rating.factor
                known.factor_s = self.now_s
            self._use(known, self._ramped(known))
            known.used_s = self.now_s
            known.differs_s = math.inf

    def explain(self) -> Generator[float, None, set[str]]:
        """Renew `reasons` and the flags on which loans of slots depend; yield the work.

        It returns the services in which a flag has changed.
        """
        reasons = {}
        flagged: set[str] = set()
        for known in filter(None, map(self.known.get, self._unusual())):
            flags = known.rating.factor < 1.0, self.is_starting(known)
            if flags != (known.lends, known.starts):
                known.lends, known.starts = flags
                self.touched[known.entry.address] = known.entry
                flagged.update(known.entry.services)
            reason = known.rating.reason
            if known.starts:
                left_s = math.ceil(known.since_s + self._policy.slow_start_s - self.now_s)
                reason = "; ".join(filter(None, (reason, f"slow start, {left_s} s left")))
            if reason:
                reasons[known.entry.address] = reason
            yield REASON_WORK
        self.reasons = reasons
        return flagged

    def _unusual(self) -> list[str]:
        """Return the servers that have a reason now, or that had a flag in the last round."""
        started_s = self.now_s - self._policy.slow_start_s
        return [
            address
            for address, known in self.known.items()
            if known.lends
            or known.starts
            or known.since_s >= started_s
            or known.rating.speed.value != 1.0
            or known.rating.health.value != 1.0
        ]

    def _ramped(self, known: ServerWeight) -> float:
        return _in_range(ramped_weight(known.weight, self.now_s - known.since_s, self._policy))


def _in_range(weight: float) -> float:
    return min(WEIGHT_MAX, max(WEIGHT_MIN, weight))
