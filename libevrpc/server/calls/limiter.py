"""Limits on the calls that a method has at once: fixed, or found from latency and throughput."""

from __future__ import annotations

from math import ceil, inf, sqrt

FIRST_LIMIT = 40
"""The limit before the first measurement, as in brpc."""
ALPHA = 0.3
"""Share by which the latency may exceed its value without load. It is brpc's default."""
SLACK_S = 0.005
"""Added to the latency without load, so that bursts of very short calls are not refused."""
WINDOW_S = 0.1
"""A window of measurement lasts at least this long."""
WINDOW_CALLS = 20
"""A window of measurement has at least this many calls."""
REMEASURE_S = 25.0
SMOOTHING = 0.1


class Limiter:
    """A fixed limit. The caller holds a lock.

    Args:
        owner: what an error text calls it, if several methods share it.
    """

    def __init__(self, limit: int, owner: str = "") -> None:
        self.limit = limit
        self.owner = owner
        self.in_flight = 0
        self._refused = False

    def acquire(self) -> bool:
        """Take a place; return False if there is none."""
        if self.in_flight >= self.limit:
            self._refused = True
            return False
        self.in_flight += 1
        return True

    def release(self, admitted_s: float, now_s: float, measured: bool) -> None:
        """Free a place. `measured` is False for a failed call, which may have been very short."""
        self.in_flight -= 1


class AutoLimiter(Limiter):
    """brpc's gradient: limit = peak rate * ((2 + ALPHA) * latency without load - latency).

    By Little's law, peak rate times latency without load is what the method can do at once. Unlike
    in brpc, the limit changes only while calls are refused or slow, so a quiet time does not
    lower it. To find the latency without load it is halved now and then, and again for as long as
    that shortens the calls.
    """

    def __init__(self) -> None:
        super().__init__(FIRST_LIMIT)
        self._no_load_s = inf
        self._peak_rate = 0.0
        self._remeasure_at_s = 0.0
        self._halved_s = -inf
        self._measuring = False
        self._began_s = 0.0
        self._sum_s = 0.0
        self._calls = 0

    def release(self, admitted_s: float, now_s: float, measured: bool) -> None:
        """Free a place, and set the limit at the end of a window."""
        super().release(admitted_s, now_s, measured)
        if not measured or admitted_s < self._halved_s:
            return
        if not self._calls:
            self._began_s = now_s
        self._calls += 1
        self._sum_s += now_s - admitted_s
        span_s = now_s - self._began_s
        latency_s = self._sum_s / self._calls
        if self._calls >= WINDOW_CALLS and span_s >= max(WINDOW_S, latency_s):
            self._adjust(latency_s, self._calls / span_s, now_s)
            self._calls = 0
            self._sum_s = 0.0
            self._refused = False

    def _adjust(self, latency_s: float, rate: float, now_s: float) -> None:
        self._peak_rate = max(rate, self._peak_rate + (rate - self._peak_rate) * SMOOTHING**2)
        if self._measuring or self._no_load_s == inf:
            shorter = (latency_s + SLACK_S) * (1 + ALPHA) < self._no_load_s
            self._remeasure_at_s = now_s if shorter else now_s + REMEASURE_S
            self._peak_rate = min(self._peak_rate, 2 * rate)
            self._no_load_s = latency_s
        elif latency_s < self._no_load_s:
            self._no_load_s += (latency_s - self._no_load_s) * SMOOTHING
        base_s = self._no_load_s + SLACK_S
        slow = latency_s > base_s * (1 + ALPHA)
        needed = self._peak_rate * max(base_s, (2 + ALPHA) * base_s - latency_s)
        target = ceil(needed + 2 * sqrt(needed) + 1)  # calls do not arrive evenly
        never_halved = self._halved_s == -inf  # the method may have been overloaded from the start
        unsure = slow or self._measuring or never_halved
        self._measuring = self._refused and unsure and now_s >= self._remeasure_at_s
        if self._measuring:
            self.limit = ceil(min(self.limit, self._peak_rate * base_s) / 2)
            self._halved_s = now_s
        elif slow and self._refused:
            self.limit = target
        elif slow:
            self.limit = max(target, min(self.limit, FIRST_LIMIT))
        elif self._refused:
            self.limit = max(target, ceil(self.limit * (1 + ALPHA)))
        else:
            self.limit = max(target, self.limit)
