"""Compare the servers of a group by the cost of a successful call, and derive their weights.

A load alone misleads: a server that fails every call looks idle, and the owner of a popular key
looks slow. The load per call depends little on how many calls a server gets, so a weight that is
derived from it does not chase its own effect. Errors count as load, as in gRFC A58
("weighted_round_robin LB policy", `error_utilization_penalty`).

A changed weight moves keys and so empties caches. Weights therefore stay as they are configured
unless a server fails or is busy, and unless its difference from the others is beyond chance.
"""

import math
from bisect import bisect
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median_low

from center.core.evidence import WORK_MIN_S, Evidence

FACTOR_MIN, FACTOR_MAX = 0.1, 10.0
"""The limits of a weight, relative to the configured one. The calls that a failing server keeps
are the probes that show its recovery."""
DEAD_BAND = 1.3
"""Costs within this factor of the median count as equal."""
STEP_MIN = 1.15
"""A weight that is adjusted already changes by at least this factor, or not at all."""
RETURN_STEP = 2.0
"""The largest factor by which a weight returns towards the configured one in a round."""
FAULT_PENALTY = 10
"""A fault costs as much as this many successful calls: 3 % of faults leave the dead band."""
FAULT_FACTOR_MIN = 1.5
"""A server that fails less than this multiple of the usual share may only have reported first."""
CALLS_MIN, FAULTS_MIN = 10, 5
"""Fewer calls are no evidence of a cost, and fewer faults no evidence of a failure."""
DEVIATIONS = 4.0
"""A difference is beyond chance if it has this many standard deviations."""
BUSY_LOAD = 0.6
"""From this load on, calls begin to queue."""
FULL_LOAD = 0.9
"""Where a server is overloaded, failing servers lose no more calls than bring the others to this
load. Otherwise, the overload would pass from one server to the next."""
OVERLOAD_SHARE = 0.15
"""A full server is overloaded if it fails more of its calls. Fewer faults may be usual."""
SATURATED_LOAD = 0.98
"""From this load on, the load no longer shows how much is asked of a server."""
EVEN_LOADS = 1.07
"""A weight has moved too many calls if the servers that took them are busier by this factor."""
SETTLE_S, SETTLE_CALLS = 4.0, 200
"""How long, and how many calls, a new weight takes to show in the loads."""
CALM_LOAD, IDLE_LOAD, CALM_S = 0.4, 0.1, 15.0
"""A weight returns once, for CALM_S, the configured weights would have caused less than CALM_LOAD,
or the present load has been below IDLE_LOAD, where a server's background work distorts its cost."""
TRANSIT_S = 0.5
"""About how long a report takes to reach the leader through another center."""
PASSED_ON_S, RECOVERED_S, EXCUSED_S = 12.0, 30.0, 600.0
"""If a server recovers within RECOVERED_S of losing keys, and another one has got its trouble
within PASSED_ON_S, the keys are the cause. If the trouble also comes back with the keys, the first
server keeps its weight for EXCUSED_S."""
EXCUSED_SHARE_MAX = 0.8
"""A server that fails more of its calls is never excused."""


@dataclass(slots=True)
class Factor:
    """What one measure, cost or faults, does to the weight of a server.

    Attributes:
        value: the multiple of the configured weight that it calls for.
        reason: the measurement behind that value, for operators.
        differs: the measure differs from that of the other servers.
        noticed_s: when it last began to differ.
        lowered_s: when `value` last fell, to less than 1.
        excused_s: when its present excuse began; see EXCUSED_S.
    """

    value: float = 1.0
    reason: str = ""
    differs: bool = False
    noticed_s: float = -math.inf
    lowered_s: float = -math.inf
    excused_s: float | None = None

    @property
    def is_at_rest(self) -> bool:
        """Whether only a new difference can change the factor."""
        return self.value == 1.0 and not self.differs and self.excused_s is None

    def keeps_excuse(self, has_trouble: bool, now_s: float) -> bool:
        """Return whether the server is excused; end an excuse that is old or no longer needed."""
        longest_s = EXCUSED_S if has_trouble else PASSED_ON_S
        if self.excused_s is not None and now_s - self.excused_s > longest_s:
            self.excused_s = None
        return self.excused_s is not None

    def notice(self, now_s: float) -> None:
        """Note that the measure differs."""
        if not self.differs:
            self.differs = True
            self.noticed_s = now_s


@dataclass(slots=True)
class Rating:
    """How one server compares with the others of its group.

    Attributes:
        configured: the weight that its operator has configured, > 0.
        evidence: its recent reports.
        speed: the factor for the cost of its calls.
        health: the factor for its faults, at most 1.
        needed_s: when `speed` last protected a server from a high load.
        balanced_s: when `speed` last did not move too many calls, or was corrected for doing so.
        assumed_s: when `speed` was set without a measurement.
        spares_others: `health` is limited by the room that the others have; see FULL_LOAD.
    """

    configured: float
    evidence: Evidence = field(default_factory=Evidence)
    speed: Factor = field(default_factory=Factor)
    health: Factor = field(default_factory=Factor)
    needed_s: float = -math.inf
    balanced_s: float = -math.inf
    assumed_s: float = -math.inf
    spares_others: bool = False

    @property
    def factor(self) -> float:
        """The server's weight, as a multiple of the configured one."""
        health = self.health.value
        return self.speed.value if health == 1.0 else min(self.speed.value, health)

    @property
    def reason(self) -> str:
        """Why `factor` is not 1; empty if it is."""
        if self.health.value < 1.0:
            return self.health.reason
        return "" if self.speed.value == 1.0 else self.speed.reason

    def assume(self, factor: float, reason: str, now_s: float) -> None:
        """Use a factor that was not measured here, until reports or a calm time correct it."""
        self.speed = Factor(_limited(factor), reason)
        self.needed_s = now_s
        if factor != 1.0:
            self.assumed_s = now_s

    def has_lasted(self, factor: Factor, now_s: float) -> bool:
        """Return whether the other servers have had the time to report the same difference."""
        waited_s = now_s - factor.noticed_s
        return factor.differs and waited_s >= self.evidence.last.span_s + TRANSIT_S


def rate_group(group: Sequence[Rating], now_s: float) -> None:
    """Update the factors of servers that can take over each other's calls; once in each round."""
    if any(each.evidence.faults >= FAULTS_MIN or not each.health.is_at_rest for each in group):
        before = [each.health.value for each in group]
        faults = _GroupFaults(group)
        for server in group:
            _rate_health(server, faults, now_s)
        _excuse([each.health for each in group], before, now_s)
    if any(each.evidence.load >= BUSY_LOAD or not each.speed.is_at_rest for each in group):
        before = [each.speed.value for each in group]
        costs = _GroupCosts(group)
        for server in group:
            _rate_speed(server, costs, now_s)
        _excuse([each.speed for each in group], before, now_s)


def _excuse(factors: Sequence[Factor], before: Sequence[float], now_s: float) -> None:
    """Excuse the servers that have just recovered because their trouble went with their keys."""
    recovered = []
    for factor, value in zip(factors, before, strict=True):
        recovers = value < 1.0 and factor.value >= _returned(value, 1.0)
        if factor.value < min(1.0, value):
            factor.lowered_s = now_s
        elif recovers and now_s - factor.lowered_s < RECOVERED_S:
            recovered.append(factor)
    if not recovered:
        return
    onsets_s = sorted([math.inf, *(each.noticed_s for each in factors)])
    for factor in recovered:
        next_s = onsets_s[bisect(onsets_s, max(factor.lowered_s, factor.noticed_s))]
        if next_s - factor.lowered_s <= PASSED_ON_S:
            factor.excused_s = now_s


# Faults -------------------------------------------------------------------------------------------


class _GroupFaults:
    """The faults of a group, to compare each of its servers with.

    Attributes:
        usual_share: the share of a healthy server's calls that are faults.
        bearable: the factor for all failing servers at which the others reach FULL_LOAD, up to 1.
        overloaded: a server that has its whole weight is full and fails calls.
    """

    def __init__(self, group: Sequence[Rating]) -> None:
        called = [each.evidence for each in group if each.evidence.calls >= 1.0]
        self._calls = math.fsum(each.calls for each in called)
        self._faults = math.fsum(each.faults for each in called)
        self.usual_share = _lower_quartile([each.fault_share for each in called])
        self.bearable = self._bearable(group)
        trusted = (each.evidence for each in group if each.health.value == 1.0)
        self.overloaded = any(
            each.load >= FULL_LOAD and each.last.faults and each.fault_share > OVERLOAD_SHARE
            for each in trusted
        )

    def _bearable(self, group: Sequence[Rating]) -> float:
        capacity = sound_weight = failing_weight = 0.0
        for server in group:
            if self.health_of(server.evidence) < 1.0:
                failing_weight += server.configured
            else:
                sound_weight += server.configured * server.factor
                capacity += FULL_LOAD * server.evidence.rate / max(server.evidence.load, 0.001)
        surplus = math.fsum(each.evidence.rate for each in group) - capacity
        return min(1.0, surplus * sound_weight / max(capacity * failing_weight, 1e-9))

    def health_of(self, own: Evidence) -> float:
        """Return the factor that a server's faults call for, whether or not they are chance."""
        share = own.fault_share
        usual = self.usual_share
        # The share of the calls that fail here and would succeed at a healthy server.
        excess = (share - usual) / (1.0 - usual) if share > usual else 0.0
        health = (1.0 - excess) / (1.0 - excess + FAULT_PENALTY * excess)
        return 1.0 if health * DEAD_BAND > 1.0 else _limited(health)

    def stands_out(self, own: Evidence) -> bool:
        """Return whether a server fails more calls than the others, beyond chance."""
        other_calls = self._calls - own.calls
        if own.faults < FAULTS_MIN or other_calls < CALLS_MIN:
            return False
        other_share = max((self._faults - own.faults) / other_calls, self.usual_share)
        if own.fault_share < FAULT_FACTOR_MIN * self.usual_share:
            return False
        # The arcsine of a share's root has the variance 1 / (4 n), whatever the share is.
        difference = _arcsine(own.faults / own.calls) - _arcsine(other_share)
        return 2 * difference > DEVIATIONS * math.sqrt(1 / own.calls + 1 / other_calls)


def _lower_quartile(shares: list[float]) -> float:
    """Return the share of a healthy server, even if most servers fail."""
    return sorted(shares)[(len(shares) - 1) // 4] if shares else 0.0


def _arcsine(share: float) -> float:
    return math.asin(math.sqrt(min(1.0, share)))


def _wanted_health(server: Rating, group: _GroupFaults, now_s: float) -> float:
    own = server.evidence
    wanted = group.health_of(own)
    if server.health.keeps_excuse(wanted < 1.0, now_s) and own.fault_share <= EXCUSED_SHARE_MAX:
        return 1.0
    # Full servers alone are no overload: callers that wait for each reply always keep them full.
    is_overload = server.spares_others or (group.overloaded and server.health.value < 1.0)
    server.spares_others = is_overload and group.bearable > wanted
    # The server's own load counts only while it lasts, because it may predate the faults.
    if server.spares_others or (own.load >= BUSY_LOAD and group.bearable > wanted):
        return 1.0 if group.bearable * DEAD_BAND > 1.0 else group.bearable
    return wanted


def _rate_health(server: Rating, group: _GroupFaults, now_s: float) -> None:
    own, health = server.evidence, server.health
    wanted = _wanted_health(server, group, now_s)
    if wanted < 1.0 and group.stands_out(own):
        health.notice(now_s)
        still_fails = own.last.errors > 0 and server.has_lasted(health, now_s)
        if still_fails and wanted * STEP_MIN < health.value:
            health.value = wanted
    elif health.value == 1.0:
        health.differs = False
    if health.value == 1.0:
        return
    health.reason = "its weight is returning after failed calls"
    if wanted < 1.0:
        health.reason = (
            f"has failed {own.fault_share:.0%} of its recent calls,"
            f" and healthy servers {group.usual_share:.0%}"
        )
    if own.last.errors >= own.last.successes or health.value == FACTOR_MIN:
        own.forget_cost()  # the load of hanging calls would delay the return after a recovery
    # The few calls of a small weight give a rough share of faults, so only a large rise counts.
    rise_min = STEP_MIN if server.spares_others else RETURN_STEP
    if wanted >= min(1.0, health.value * rise_min):
        health.value = _returned(health.value, wanted)
        if own.last.faults:
            health.lowered_s = -math.inf  # it has not recovered, so its keys were not the cause


# Costs --------------------------------------------------------------------------------------------


class _GroupCosts:
    """The costs of a group, to compare each of its servers with.

    A cost is multiplied by the configured weight, so that a faster machine that is configured as
    such does not count twice.

    Attributes:
        median: the server with the median cost; None if fewer than two costs are known.
        mean_factor: the group's weight, as a multiple of its configured weight.
        others: how many servers a cost is compared with.
    """

    def __init__(self, group: Sequence[Rating]) -> None:
        measured = sorted(filter(_is_measured, group), key=_cost)
        self.median = measured[(len(measured) - 1) // 2] if len(measured) > 1 else None
        weight = math.fsum(each.configured * each.factor for each in group)
        self.mean_factor = weight / math.fsum(each.configured for each in group)
        self._variance = median_low([each.evidence.variance for each in measured] or [1.0])
        self._others = len(measured) - 1

    def speed_of(self, server: Rating, median: Rating) -> float:
        """Return the median cost divided by the server's.

        An error may have cost nothing, or as much as a success. The result is what holds in both
        cases, so that a server neither gains by quick errors nor loses by its callers' mistakes.
        """
        by_successes = _cost(median) / _cost(server)
        by_calls = by_successes * _success_share(median) / _success_share(server)
        return sorted((by_successes, by_calls, 1.0))[1]

    def chance(self, server: Rating, median: Rating) -> float:
        """Return the factor by which `speed_of` may differ from 1 for equal servers."""
        variance = 1 / server.evidence.ended + 1 / (median.evidence.ended * self._others)
        return math.exp(min(10.0, DEVIATIONS * math.sqrt(self._variance * variance)))


def _is_measured(server: Rating) -> bool:
    return server.evidence.successes >= CALLS_MIN and server.evidence.work_s > WORK_MIN_S


def _cost(server: Rating) -> float:
    return server.configured * server.evidence.work_s / server.evidence.successes


def _success_share(server: Rating) -> float:
    return server.evidence.successes / server.evidence.ended


def _rate_speed(server: Rating, group: _GroupCosts, now_s: float) -> None:
    factor, median = server.speed, group.median
    if now_s - server.assumed_s < SETTLE_S:  # the cause may be faults, which take time to confirm
        return
    if median is not None and _is_measured(server):
        if factor.is_at_rest and not _may_differ(server, median):
            return
        speed = group.speed_of(server, median)
        excused = factor.keeps_excuse(speed * DEAD_BAND < 1.0, now_s)
        _follow_cost(server, median, 1.0 if excused else speed, group, now_s)
    else:
        factor.differs = False
        factor.keeps_excuse(False, now_s)
    is_calm = now_s - server.needed_s >= CALM_S and server.health.value == 1.0
    if is_calm and factor.value != 1.0:
        factor.value = _returned(factor.value, 1.0)
        factor.reason = "the load is low, so its weight is returning"


def _may_differ(server: Rating, median: Rating) -> bool:
    """Return False where the loads alone show that `_follow_cost` would notice no difference."""
    return _is_busier(server, median, DEAD_BAND) or _is_busier(median, server, DEAD_BAND)


def _follow_cost(
    server: Rating, median: Rating, speed: float, group: _GroupCosts, now_s: float
) -> None:
    factor = server.speed
    wanted = _limited(speed)
    if _ratio(speed, 1.0) < STEP_MIN or (wanted - 1.0) * (factor.value - 1.0) < 0.0:
        factor.differs = False
        factor.value = _returned(factor.value, 1.0)
        return
    # Calls move away from a slow server for its own sake, and to a fast one for the others' sake.
    giver, taker = (server, median) if wanted < 1.0 else (median, server)
    load = giver.evidence.load
    if load >= IDLE_LOAD and load * group.mean_factor / giver.factor >= CALM_LOAD:
        server.needed_s = now_s
    if factor.value == 1.0 or load * EVEN_LOADS >= taker.evidence.load:
        server.balanced_s = now_s
    chance = group.chance(server, median)
    threshold = max(DEAD_BAND, chance)
    is_busier = _is_busier(giver, taker, threshold if factor.value == 1.0 else DEAD_BAND)
    if is_busier and _ratio(speed, 1.0) > threshold:
        factor.notice(now_s)
    else:
        factor.differs = False
    step = _ratio(wanted, factor.value)
    goes_further = _ratio(wanted, 1.0) > _ratio(factor.value, 1.0)
    is_confirmed = server.has_lasted(factor, now_s) and _is_always_slower(giver, taker)
    if goes_further and step > STEP_MIN and is_confirmed:
        evens_loads = factor.value * median.evidence.load / max(server.evidence.load, 0.001)
        factor.value = sorted((factor.value, wanted, evens_loads))[1]
    elif not goes_further and step > max(STEP_MIN, math.sqrt(chance)):
        factor.value = _returned(factor.value, wanted)
    elif _has_given_too_much(server, now_s):
        # The cost has misled, as it does for a server with much load beside its calls.
        step = min(RETURN_STEP, max(STEP_MIN, taker.evidence.load / max(load, 0.001)))
        factor.value = _returned(factor.value, 1.0, step)
        server.balanced_s = now_s
    if factor.value != 1.0:
        factor.reason = _cost_reason(server, median, speed)


def _has_given_too_much(server: Rating, now_s: float) -> bool:
    lasted_s = now_s - server.balanced_s
    is_evident = lasted_s >= SETTLE_S and lasted_s * server.evidence.rate >= SETTLE_CALLS
    return is_evident and server.health.value == 1.0


def _is_busier(giver: Rating, taker: Rating, factor: float) -> bool:
    """Return whether the loads confirm a difference in cost.

    Many cheap calls, such as those of a popular key, lower a server's cost but give it no room.
    """
    load, other = giver.evidence.load, taker.evidence.load
    if load >= SATURATED_LOAD and other < FULL_LOAD:
        return True
    return load >= BUSY_LOAD and load > factor * other


def _is_always_slower(giver: Rating, taker: Rating) -> bool:
    least = giver.configured * min(giver.evidence.batch_costs)
    return least > DEAD_BAND * _cost(taker) * _success_share(taker)


def _cost_reason(server: Rating, median: Rating, speed: float) -> str:
    configured = server.configured / median.configured
    text = f"a call causes {1 / speed / configured:.2f} times the load of the median server's"
    if configured != 1.0:
        text += f", and it is configured with {configured:.2f} times that server's weight"
    return text


def _returned(factor: float, wanted: float, step: float = RETURN_STEP) -> float:
    """Return a factor after one step towards `wanted`."""
    return min(factor * step, max(factor / step, wanted))


def _ratio(one: float, other: float) -> float:
    """Return the larger number divided by the smaller one."""
    return max(one / other, other / one)


def _limited(factor: float) -> float:
    return min(FACTOR_MAX, max(FACTOR_MIN, factor))
