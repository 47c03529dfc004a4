"""The running totals behind a server's reports, and the recent calls of each of its services."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate

from libevrpc.clock import monotonic_s
from libevrpc.cluster.usage import RECENT_S, RecentCalls
from libevrpc.net.eventloop import LOOP_THREADS
from libevrpc.observe.metrics import BUCKETS_S, Histogram
from libevrpc.server.services.methods import MethodTable
from libevrpc.server.thread_pool import PoolThread

STEP_S = 10.0
"""Old calls leave the recent ones in steps of this length, so that few totals are kept."""


@dataclass(slots=True)
class ServiceTotals:
    """The calls of one service so far.

    Attributes:
        admitted: those that were not refused.
        ended: those that have ended or were refused.
        errors: those of the ended ones that had no result.
        latency: of the admitted ones, except for streams, which last as long as their callers want.
    """

    admitted: int = 0
    ended: int = 0
    errors: int = 0
    latency: Histogram = field(default_factory=Histogram)


@dataclass(frozen=True, slots=True)
class Totals:
    """What a report needs beside `ServerStatistics`.

    Attributes:
        services: those that have had a request.
        faults: see `Usage`.
        inline_s: the time that each loop has spent in slow inline handlers.
        loop_threads: the Python ids of the threads that run its loops now, asyncio's included.
    """

    services: Mapping[str, ServiceTotals] = field(default_factory=dict)
    faults: int = 0
    inline_s: Sequence[float] = ()
    loop_threads: Sequence[int] = ()


def read_totals(
    pool: Sequence[PoolThread], methods: MethodTable, asyncio_thread: int | None = None
) -> Totals:
    """Return the totals of a running server. Thread-safe."""
    services: defaultdict[str, ServiceTotals] = defaultdict(ServiceTotals)
    histories = [thread.calls.history for thread in pool]
    for history in histories:
        for (service, _, _), count in dict(history.errors).items():
            services[service].errors += count
        for (service, _), count in dict(history.refusals).items():
            services[service].ended += count
    for entry in methods.by_name.values():
        if not entry.calls:
            continue
        totals = services[entry.service]
        totals.admitted += entry.calls
        totals.ended += sum(entry.latency.counts)
        if not any(entry.streams):
            totals.latency.sum_s += entry.latency.sum_s
            for bucket, count in enumerate(entry.latency.counts):
                totals.latency.counts[bucket] += count
    faults = sum(each.faults for each in histories)
    pollers = [thread.loop.poller for thread in pool]
    loop_threads = [thread for thread, poller in LOOP_THREADS.copy().items() if poller in pollers]
    if asyncio_thread is not None:
        loop_threads.append(asyncio_thread)
    return Totals(dict(services), faults, [_inline_s(thread) for thread in pool], loop_threads)


def _inline_s(thread: PoolThread) -> float:
    """Return a loop's time in inline handlers, including the running one, which may hang."""
    spent_s = thread.calls.inline_s
    if not thread.loop.poller.sleeping:
        for session in list(thread.sessions):
            if started_s := session.calls.inline_since_s():
                return spent_s + monotonic_s() - started_s
    return spent_s


class ServiceMeter:
    """Turns the totals of services, which are zero at `now_s`, into figures. One thread at a time.

    Attributes:
        rates: calls and errors a second between the last two measurements.
        recent: the calls of about the last `RECENT_S`.
    """

    def __init__(self, now_s: float) -> None:
        self.rates: Mapping[str, tuple[float, float]] = {}
        self.recent: Mapping[str, RecentCalls] = {}
        self._then_s = now_s
        self._last: Mapping[str, ServiceTotals] = {}
        self._steps: deque[tuple[float, dict[str, ServiceTotals]]] = deque([(now_s, {})])

    def measure(self, now_s: float, services: Mapping[str, ServiceTotals]) -> None:
        """Replace `rates` and `recent`."""
        steps, nothing = self._steps, ServiceTotals()
        for name, last in self._last.items():
            if (totals := services.get(name, nothing)).admitted < last.admitted:
                for _, earlier in steps:  # the service was removed, and its counters with it
                    earlier[name] = totals
        while len(steps) > 1 and now_s - steps[1][0] >= RECENT_S:
            steps.popleft()
        span_s, oldest = now_s - self._then_s, steps[0][1]
        rates, recent = {}, {}
        for name, totals in services.items():
            last = self._last.get(name, nothing)
            calls = max(0, totals.admitted - last.admitted)
            rates[name] = calls / span_s, (totals.errors - last.errors) / span_s
            recent[name] = _calls_between(oldest.get(name, nothing), totals)
        if now_s - steps[-1][0] >= STEP_S:
            steps.append((now_s, dict(services)))
        self.rates, self.recent = rates, recent
        self._then_s, self._last = now_s, services


def _calls_between(old: ServiceTotals, new: ServiceTotals) -> RecentCalls:
    calls = max(0, new.ended - old.ended)
    errors = min(calls, max(0, new.errors - old.errors))
    pairs = zip(old.latency.counts, new.latency.counts, strict=True)
    counts = [max(0, after - before) for before, after in pairs]
    if not any(counts):
        return RecentCalls(calls, errors)
    mean_s = (new.latency.sum_s - old.latency.sum_s) / sum(counts)
    p99_below_s = bucket_bound_s(list(accumulate(counts)), 0.99) or 0.0
    return RecentCalls(calls, errors, max(1, round(mean_s * 1e6)), round(p99_below_s * 1e6))


def bucket_bound_s(cumulative: Sequence[int], share: float) -> float | None:
    """Return the upper bound of the bucket that holds a quantile; the last bucket has none."""
    return (*BUCKETS_S, None)[bisect_left(cumulative, share * cumulative[-1])]
