"""Limits on the calls that a method has at once: fixed, or found from latency and throughput."""

from dataclasses import dataclass
from enum import Enum, auto
from math import ceil, inf, sqrt
from typing import NamedTuple

FIRST_LIMIT = 40
"""The limit before the first measurement, as in brpc."""
ALPHA = 0.3
"""Share by which the latency may exceed its value without load. It is brpc's default."""
SLACK_S = 0.005
"""Added to the latency without load, so that bursts of very short calls are not refused."""
WINDOW_S = 0.1
"""A window of measurement lasts at least this long."""
WINDOW_CALLS = 20
"""A window of measurement has at least this many calls, or fewer under a very low limit."""
WINDOW_CALLS_MIN = 8
_SLOWER = 0.7
"""A rate below this share of an earlier one has not fallen by chance."""
REMEASURE_S = 25.0
_PEAK_KEPT = 0.99
"""The share of the peak rate that is left after each window."""
_CALL_WEIGHT = 1 / 32


class Limiter:
    """A fixed limit. The caller holds a lock.

    Args:
        owner: what an error text calls it, if several methods share it.

    Attributes:
        has_refused: a call has found no place. A subclass resets it after each window.
    """

    def __init__(self, limit: int, owner: str = "") -> None:
        self.limit = limit
        self.owner = owner
        self.in_flight = 0
        self.has_refused = False

    def acquire(self, timeout_s: float = inf, now_s: float = 0.0) -> bool:
        """Take a place for a call with this time-out; return False if there is none."""
        if self.in_flight >= self.limit:
            self.has_refused = True
            return False
        self.in_flight += 1
        return True

    def release(
        self, admitted_s: float, now_s: float, measured: bool, missed: bool = False
    ) -> None:
        """Free a place.

        Args:
            measured: False for a failed call, which may have been very short.
            missed: the call has ended because of its deadline.
        """
        self.in_flight -= 1


class _Trial(Enum):
    """The change of the limit whose effect is being measured."""

    NONE = auto()
    DOUBLED = auto()
    HALVED = auto()


class _Measurement(NamedTuple):
    """What one window has shown.

    Both latencies agree in a steady state. While the number of calls in flight changes, the quick
    calls end first. The mean of those that have ended is then too low, and Little's law too high.

    Attributes:
        rate: of the calls that were not missed.
        are_missed: see `_Window`. The real latency is unknown then.
    """

    limit: int
    rate: float
    least_latency_s: float
    most_latency_s: float
    are_missed: bool

    @property
    def is_changing(self) -> bool:
        """True if the window has no steady state, as when it began before the load did."""
        return self.most_latency_s > self.least_latency_s * (1.0 + ALPHA)


@dataclass(slots=True)
class _Window:
    """The calls that have ended since `began_s`; `calls` were admitted under the present limit."""

    began_s: float
    ended: int = 0
    in_flight_sum: int = 0
    calls: int = 0
    sum_s: float = 0.0
    missed: int = 0
    missed_sum_s: float = 0.0
    succeeded_sum_s: float = 0.0

    @property
    def are_missed(self) -> bool:
        """True if most calls have missed their deadlines, and the others were nearly as slow.

        Quick calls beside those that hang, as at a dead shard, show that calls do not have to wait.
        """
        succeeded = self.ended - self.missed
        is_most = self.missed > succeeded
        return is_most and 2.0 * self.succeeded_sum_s * self.missed >= self.missed_sum_s * succeeded


class AutoLimiter(Limiter):
    """Finds the limit at which further calls at once would only wait for each other.

    By Little's law, that is the peak rate times the latency without load, as in brpc's limiter. But
    a long latency alone shows no overload: the method may be slow by nature, or have become so.
    So the limit is doubled or halved on trial, and again only if the latency shows that it helps.
    No trial begins unless calls are refused, so a quiet time does not lower the limit.
    """

    def __init__(self) -> None:
        super().__init__(FIRST_LIMIT)
        self._trial = _Trial.NONE
        self._before = _Measurement(FIRST_LIMIT, 0.0, inf, inf, False)  # the trial, or the last one
        self._no_load_s = inf
        self._peak_rate = 0.0
        self._remeasure_at_s = -inf
        self._changed_s = -inf
        self._refused_s = -inf
        self._is_filling = False
        self._measures_again = False
        self._mean_s = 0.0  # of the latest latencies
        self._mean_square = 0.0
        self._window: _Window | None = None

    def release(
        self, admitted_s: float, now_s: float, measured: bool, missed: bool = False
    ) -> None:
        """Free a place, and set the limit at the end of a window."""
        super().release(admitted_s, now_s, measured)
        if self.has_refused and self._is_filling:  # only now do calls feel the doubled limit
            self._is_filling = False
            self._changed_s = now_s
            self._window = None
        if measured:
            latency_s = now_s - admitted_s
            if not missed and latency_s < self._no_load_s * (1.0 + ALPHA) < inf:
                self._end_outage(now_s)
            self._mean_s += (latency_s - self._mean_s) * _CALL_WEIGHT
            self._mean_square += (latency_s**2 - self._mean_square) * _CALL_WEIGHT
        is_current = admitted_s >= self._changed_s
        if not measured or (self._window is None and not is_current):
            return
        window = self._window = self._window or _Window(now_s)
        window.ended += 1
        if missed:
            window.missed += 1
            window.missed_sum_s += now_s - admitted_s
        else:
            window.succeeded_sum_s += now_s - admitted_s
        window.in_flight_sum += self.in_flight + 1
        if not is_current:
            return
        window.calls += 1
        window.sum_s += now_s - admitted_s
        span_s = now_s - window.began_s
        mean_s = window.sum_s / window.calls
        calls_min = max(WINDOW_CALLS_MIN, min(WINDOW_CALLS, 2 * self.limit))
        # If a few long calls hold most places, the window has to last as long as they do.
        long_s = self._mean_square / self._mean_s if self._mean_s else 0.0
        if window.calls < calls_min or span_s < max(WINDOW_S, mean_s, long_s):
            return
        rate = (window.ended - window.missed) / span_s
        by_little_s = window.in_flight_sum / window.ended**2 * span_s
        latencies_s = mean_s, max(mean_s, by_little_s)
        limit = self.limit
        self._adjust(_Measurement(limit, rate, *latencies_s, window.are_missed), now_s)
        if self.limit != limit:
            self._changed_s = now_s
        if self.has_refused:
            self._refused_s = now_s
        self._window = None
        self.has_refused = False

    def _end_outage(self, now_s: float) -> None:
        """Go back to the earlier limit if no call has succeeded lately: one is as quick as ever."""
        if self._trial is _Trial.HALVED and not self._before.rate:
            self._trial = _Trial.NONE
            self.limit = self._needed()
            self._changed_s = now_s
            self._window = None

    def _adjust(self, found: _Measurement, now_s: float) -> None:
        before = self._before
        self._peak_rate = max(found.rate, self._peak_rate * _PEAK_KEPT)
        # Waiting can at most double the latency under a doubled limit.
        has_changed = found.least_latency_s > 2.0 * before.most_latency_s * (1.0 + ALPHA)
        if self._trial is _Trial.HALVED:
            is_quicker = _calls_wait(found, before) and found.rate > _SLOWER * before.rate
            if (is_quicker or found.rate > before.rate or found.are_missed) and self.limit > 1:
                self._try(_Trial.HALVED, found, self.limit / 2)
            elif found.are_missed:  # Not even a single call succeeds, so nothing can be measured.
                return
            else:
                self._settle(found, max(found.rate, before.rate), now_s)
        elif not self.has_refused:
            if self._trial is _Trial.NONE:
                self._no_load_s = min(self._no_load_s, found.most_latency_s)
                self.limit = max(self.limit, self._needed())
            if now_s - self._refused_s > REMEASURE_S:  # what the trials have shown is outdated
                self._trial = _Trial.NONE
                self._remeasure_at_s = -inf
        elif self._trial is _Trial.NONE:
            self._check_refusals(found, now_s)
        elif found.are_missed or (_calls_wait(before, found) and not has_changed):
            best = found._replace(rate=max(found.rate, before.rate))
            self._try(_Trial.HALVED, best, before.limit / 2)
        else:
            self._try(_Trial.DOUBLED, found, self.limit * 2)

    def _check_refusals(self, found: _Measurement, now_s: float) -> None:
        """Begin a trial, unless the last one still explains why calls are refused."""
        has_room = found.most_latency_s < self._no_load_s * (1.0 + ALPHA)
        is_slower = found.rate < _SLOWER * self._peak_rate
        # A method that has had no trial lately may have become slower without any overload.
        may_be_healthy = is_slower and self._remeasure_at_s == -inf
        self._measures_again = found.is_changing and not self._measures_again
        if self._measures_again:  # a trial cannot be compared with a window in which much changed
            return
        if (has_room or may_be_healthy) and not found.are_missed:
            self._try(_Trial.DOUBLED, found, self.limit * 2)
        elif is_slower or found.are_missed:
            self._try(_Trial.HALVED, found, self.limit / 2)
        elif now_s >= self._remeasure_at_s:
            known_s = self._no_load_s
            limit = min(self.limit, ceil(self._peak_rate * known_s))
            if limit > self.limit / 2:  # the trial can start from the limit that needs no waiting
                found = _Measurement(limit, found.rate, known_s, known_s, are_missed=False)
            self._try(_Trial.HALVED, found, found.limit / 2)

    def _try(self, trial: _Trial, before: _Measurement, limit: float) -> None:
        self._trial = trial
        self._is_filling = trial is _Trial.DOUBLED
        self._before = before
        self.limit = ceil(limit)

    def _settle(self, unloaded: _Measurement, peak_rate: float, now_s: float) -> None:
        self._trial = _Trial.NONE
        self._no_load_s = unloaded.most_latency_s
        self._peak_rate = peak_rate
        self._remeasure_at_s = now_s + REMEASURE_S
        self.limit = self._needed()

    def _needed(self) -> int:
        needed = self._peak_rate * (self._no_load_s + SLACK_S) * (1.0 + ALPHA)
        return ceil(needed + 2 * sqrt(needed) + 1)  # calls do not arrive evenly


def _calls_wait(lower: _Measurement, higher: _Measurement) -> bool:
    """Return True if the calls under the higher of two limits wait for each other.

    Their latency then grows like the limit, and otherwise not at all. The square root lies between.
    """
    growth = sqrt(higher.limit / lower.limit)
    return higher.least_latency_s > lower.most_latency_s * growth
