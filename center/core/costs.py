"""Compare the servers of a group by the cost of a successful call, and derive their weights.

A load alone misleads: a server that fails every call looks idle, and the owner of a popular key
looks slow. The load per call does not depend on how many calls a server gets, so a weight that is
derived from it does not chase its own effect. Errors count as load, as in gRFC A58
(https://github.com/grpc/proposal/blob/master/A58-client-side-weighted-round-robin-lb-policy.md).

A changed weight moves keys and so empties caches. Weights therefore stay as they are configured
unless a server fails or is busy, and unless its difference from the others is beyond chance.
"""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median_low

from center.core.evidence import Evidence

__all__ = ["CALM_LOAD", "Rating", "rate_group"]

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
"""A server that fails less than this multiple of the median share may only have reported first."""
CALLS_MIN, FAULTS_MIN = 10, 5
"""Fewer calls are no evidence of a cost, and fewer faults no evidence of a failure."""
DEVIATIONS = 4.0
"""A difference is beyond chance if it has this many standard deviations."""
BUSY_LOAD = 0.6
"""From this load on, calls begin to queue."""
FULL_LOAD = 0.9
"""A busy server that fails may only be overloaded. It loses no more calls than bring the others to
this load, or the overload would pass from one server to the next."""
CALM_LOAD, IDLE_LOAD, CALM_S = 0.4, 0.1, 15.0
"""A weight returns once, for CALM_S, the configured weights would have caused less than CALM_LOAD,
or the present load has been below IDLE_LOAD, where a server's background work distorts its cost."""
TRANSIT_S = 0.5
"""About how long a report takes to reach the leader through another center."""
PASSED_ON_S, RECOVERED_S, EXCUSED_S = 12.0, 30.0, 600.0
"""If a server recovers within RECOVERED_S of losing keys, and another one has got its trouble
within PASSED_ON_S, the keys are the cause. The first server then keeps its weight for EXCUSED_S,
unless all of its calls fail."""


@dataclass(slots=True)
class Factor:
    """What one measure, cost or faults, does to the weight of a server.

    Attributes:
        value: the multiple of the configured weight that it calls for.
        reason: the measurement behind that value, for operators.
        differs: the measure differs from that of the other servers.
        noticed_s: when it last began to differ.
        lowered_s: when `value` last fell, to less than 1.
        excused_until_s: see EXCUSED_S.
    """

    value: float = 1.0
    reason: str = ""
    differs: bool = False
    noticed_s: float = -math.inf
    lowered_s: float = -math.inf
    excused_until_s: float = -math.inf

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
    """

    configured: float
    evidence: Evidence = field(default_factory=Evidence)
    speed: Factor = field(default_factory=Factor)
    health: Factor = field(default_factory=Factor)
    needed_s: float = -math.inf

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

    def has_lasted(self, factor: Factor, now_s: float) -> bool:
        """Return whether the other servers have had the time to report the same difference."""
        waited_s = now_s - factor.noticed_s
        return factor.differs and waited_s >= self.evidence.last.span_s + TRANSIT_S


def rate_group(group: Sequence[Rating], now_s: float) -> None:
    """Update the factors of servers that can take over each other's calls; once in each round."""
    if any(each.evidence.faults >= FAULTS_MIN or each.health.differs for each in group):
        before = [each.health.value for each in group]
        faults = _GroupFaults(group)
        for server in group:
            _rate_health(server, faults, now_s)
        _excuse([each.health for each in group], before, now_s)
    if any(each.evidence.load >= CALM_LOAD or each.speed.value != 1.0 for each in group):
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
            factor.excused_until_s = now_s + EXCUSED_S


# Faults -------------------------------------------------------------------------------------------


class _GroupFaults:
    """The faults of a group, to compare each of its servers with.

    Attributes:
        bearable: the factor for all failing servers at which the others reach FULL_LOAD, up to 1.
    """

    def __init__(self, group: Sequence[Rating]) -> None:
        called = [each.evidence for each in group if each.evidence.calls >= 1.0]
        self._calls = math.fsum(each.calls for each in called)
        self._faults = math.fsum(each.faults for each in called)
        self._fault_share = median_low([each.faults / each.calls for each in called] or [0.0])
        self._error_share = median_low([each.errors / each.calls for each in called] or [0.0])
        self.bearable = self._bearable(group)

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
        usual = self.usual_share(own)
        # The share of the calls that fail here and would succeed at the median server.
        excess = (share - usual) / (1.0 - usual) if share > usual else 0.0
        health = (1.0 - excess) / (1.0 - excess + FAULT_PENALTY * excess)
        return 1.0 if health * DEAD_BAND > 1.0 else _limited(health)

    def usual_share(self, own: Evidence) -> float:
        """Return the share of the median server's calls that `own` would count as faults."""
        return self._fault_share if own.reports_faults else self._error_share

    def stands_out(self, own: Evidence) -> bool:
        """Return whether a server fails more calls than the others, beyond chance."""
        other_calls = self._calls - own.calls
        if own.faults < FAULTS_MIN or other_calls < CALLS_MIN:
            return False
        other_share = max((self._faults - own.faults) / other_calls, self.usual_share(own))
        if own.fault_share < FAULT_FACTOR_MIN * self.usual_share(own):
            return False
        # The arcsine of a share's root has the variance 1 / (4 n), whatever the share is.
        difference = _arcsine(own.faults / own.calls) - _arcsine(other_share)
        return 2 * difference > DEVIATIONS * math.sqrt(1 / own.calls + 1 / other_calls)


def _arcsine(share: float) -> float:
    return math.asin(math.sqrt(min(1.0, share)))


def _rate_health(server: Rating, group: _GroupFaults, now_s: float) -> None:
    own = server.evidence
    wanted = group.health_of(own)
    if own.load >= BUSY_LOAD:
        wanted = max(wanted, group.bearable)
    excused = now_s < server.health.excused_until_s and own.last.successes > 0
    if excused or wanted * DEAD_BAND > 1.0:
        wanted = 1.0
    if wanted < 1.0 and group.stands_out(own):
        server.health.notice(now_s)
        still_fails = own.last.errors > 0 and server.has_lasted(server.health, now_s)
        if still_fails and wanted * STEP_MIN < server.health.value:
            server.health.value = wanted
    elif server.health.value == 1.0:
        server.health.differs = False
    if server.health.value == 1.0:
        return
    server.health.reason = (
        f"fails {own.fault_share:.0%} of its calls,"
        f" and the median server {group.usual_share(own):.0%}"
    )
    if wanted == 1.0:
        server.health.reason = "its weight is returning after failed calls"
    if wanted >= min(1.0, server.health.value * RETURN_STEP):
        server.health.value = min(1.0, server.health.value * RETURN_STEP)
    if own.last.errors > own.last.successes:
        own.forget_cost()  # the load of hanging calls would delay the return after a recovery


# Costs --------------------------------------------------------------------------------------------


class _GroupCosts:
    """The costs of a group, to compare each of its servers with.

    A cost is multiplied by the configured weight, so that a faster machine that is configured as
    such does not count twice.

    Attributes:
        median: the server with the median cost; None if fewer than two costs are known.
        mean_factor: the group's weight, as a multiple of its configured weight.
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
    return server.evidence.successes >= CALLS_MIN and server.evidence.work_s > 1e-9


def _cost(server: Rating) -> float:
    return server.configured * server.evidence.work_s / server.evidence.successes


def _success_share(server: Rating) -> float:
    return server.evidence.successes / server.evidence.ended


def _rate_speed(server: Rating, group: _GroupCosts, now_s: float) -> None:
    median = group.median
    if median is not None and _is_measured(server) and now_s >= server.speed.excused_until_s:
        _follow_cost(server, median, group, now_s)
    if (
        server.speed.value != 1.0
        and now_s - server.needed_s >= CALM_S
        and server.health.value == 1.0
    ):
        server.speed.value = _returned(server.speed.value, 1.0)
        server.speed.reason = "the load is low, so its weight is returning"


def _follow_cost(server: Rating, median: Rating, group: _GroupCosts, now_s: float) -> None:
    speed = group.speed_of(server, median)
    chance = group.chance(server, median)
    wanted = _limited(speed)
    # Calls move away from a slow server for its own sake, and to a fast one for the others' sake.
    relieved = server if wanted < 1.0 else median
    load = relieved.evidence.load
    if _ratio(speed, 1.0) < STEP_MIN or (wanted - 1.0) * (server.speed.value - 1.0) < 0.0:
        wanted = 1.0
    elif load >= IDLE_LOAD and load * group.mean_factor / relieved.factor >= CALM_LOAD:
        server.needed_s = now_s
    # A server of an earlier version may be fast because it fails.
    is_credible = wanted < 1.0 or server.evidence.reports_faults
    if is_credible and load >= BUSY_LOAD and _ratio(speed, 1.0) > max(DEAD_BAND, chance):
        server.speed.notice(now_s)
    else:
        server.speed.differs = False
    step = _ratio(wanted, server.speed.value)
    if _ratio(wanted, 1.0) > _ratio(server.speed.value, 1.0):
        if step > STEP_MIN and server.has_lasted(server.speed, now_s):
            server.speed.value = wanted
    elif wanted == 1.0 or step > max(STEP_MIN, math.sqrt(chance)):
        server.speed.value = _returned(server.speed.value, wanted)
    if server.speed.value != 1.0:
        cost = median.configured / server.configured / speed
        server.speed.reason = f"a call causes {cost:.2g} times the load of the median server's"


def _returned(factor: float, wanted: float) -> float:
    """Return a factor after one step towards `wanted`."""
    return min(factor * RETURN_STEP, max(factor / RETURN_STEP, wanted))


def _ratio(one: float, other: float) -> float:
    """Return the larger number divided by the smaller one."""
    return max(one / other, other / one)


def _limited(factor: float) -> float:
    return min(FACTOR_MAX, max(FACTOR_MIN, factor))
