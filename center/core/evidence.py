"""Sum up a server's recent reports: what its calls cost, and how many of them fail.

Old reports fade by the number of newer calls. A server with many calls is therefore judged by its
last seconds, and one with few calls by a longer time.
"""

import math
from dataclasses import dataclass

from libevrpc.cluster.usage import Usage


@dataclass(frozen=True, slots=True)
class _Memory:
    """How many calls a sum covers, and the limits of the time that it covers."""

    calls: float
    min_s: float
    max_s: float

    def kept(self, new_calls: float, elapsed_s: float) -> float:
        """Return the share of a sum that is left after more calls and more time."""
        # Comparisons take a fifth of the time of `min` and `max`, for each server in each second.
        faded = new_calls / self.calls
        if faded > elapsed_s / self.min_s:
            faded = elapsed_s / self.min_s
        elif faded < elapsed_s / self.max_s:
            faded = elapsed_s / self.max_s
        return math.exp(-faded)


COST_MEMORY = _Memory(100, 2.0, 30.0)
FAULT_MEMORY = _Memory(50, 1.5, 10.0)
LOAD_MEMORY_S = 2.0
NO_USAGE = Usage(0.0, 0.0, 0.0, 0.0, 0.0)
"""Stands in for a missing report, so that the sums fade like those of an idle server."""
REPEATED_SPANS = 3
"""A report that equals the last one counts as a new one after this multiple of its span."""
MISSING_FAULTS = 5
"""A server has recovered once this many of the faults that were to be expected have not come.
Without a recovery, that happens once in 150 faults."""
SILENCE_S = 60.0
"""Faults are also forgotten after this time without one. A shorter silence may only mean that
clients avoid the server."""
BATCHES, BATCH_CALLS = 4, 8
"""The cost is also kept for this many batches of at least so many calls. A slow server is slow in
each of them, whereas a few long calls are not."""
WORK_MIN_S = 1e-9
"""Less work is no measure of a cost."""
VARIANCE_WEIGHT = 1 / 16
"""Weight of the newest report in `Evidence.variance`."""
VARIANCE_STEP_MAX = 16
"""One report counts as at most this multiple of the variance, since the cost may have changed."""


@dataclass(slots=True)
class Evidence:
    """The fading sums of one server's reports.

    Attributes:
        last: the newest report.
        last_s: when it was added.
        load, rate: the smoothed load, and the smoothed number of calls that end in a second.
        work_s: load times seconds, over COST_MEMORY.
        successes, ended: the calls that succeeded, and all calls, over COST_MEMORY.
        batch_costs: the work per call in the latest BATCHES.
        batch_work_s, batch_calls: the sums of the next batch.
        variance: the variance of a call's cost, relative to the square of the mean cost.
        calls, faults: the sums of `Usage` over FAULT_MEMORY.
        calls_to_recover: after this many more calls without a fault, the faults are forgotten.
        fault_s: when the last report with a fault was added.
    """

    last: Usage = NO_USAGE
    last_s: float = -math.inf
    load: float = 0.0
    rate: float = 0.0
    work_s: float = 0.0
    successes: float = 0.0
    ended: float = 0.0
    batch_costs: tuple[float, ...] = (0.0,) * BATCHES
    batch_work_s: float = 0.0
    batch_calls: float = 0.0
    variance: float = 1.0
    calls: float = 0.0
    faults: float = 0.0
    calls_to_recover: float = 0.0
    fault_s: float = -math.inf

    def add(self, usage: Usage | None, now_s: float) -> None:
        """Add the server's newest report, unless it was added before; None if there is none."""
        elapsed_s = now_s - self.last_s
        usage = usage or NO_USAGE
        if usage == self.last and elapsed_s < REPEATED_SPANS * usage.span_s:
            return
        self.last = usage
        self.last_s = now_s
        kept = math.exp(-elapsed_s / LOAD_MEMORY_S)
        rate = (usage.successes + usage.errors) / (usage.span_s or 1.0)
        self.load = usage.load + (self.load - usage.load) * kept
        self.rate = rate + (self.rate - rate) * kept
        self._add_cost(usage, elapsed_s)
        self._add_faults(usage, elapsed_s)

    def _add_cost(self, usage: Usage, elapsed_s: float) -> None:
        ended = usage.successes + usage.errors
        work_s = usage.load * usage.span_s
        if self.work_s > WORK_MIN_S and self.ended >= 1.0:
            # The work of this report would have paid for `expected` calls of the usual cost.
            expected = work_s * self.ended / self.work_s
            fewer = expected if expected < ended else ended
            variance = (expected - ended) ** 2 / (fewer if fewer > 1.0 else 1.0)
            if variance > 1.0 or self.variance > 1.0:
                self._add_variance(variance)
        kept = COST_MEMORY.kept(ended, elapsed_s)
        self.work_s = self.work_s * kept + work_s
        self.successes = self.successes * kept + usage.successes
        self.ended = self.ended * kept + ended
        self.batch_work_s += work_s
        self.batch_calls += ended
        if self.batch_calls >= BATCH_CALLS:
            self.batch_costs = (*self.batch_costs[1:], self.batch_work_s / self.batch_calls)
            self.batch_work_s = self.batch_calls = 0.0

    def _add_variance(self, variance: float) -> None:
        variance = min(variance, VARIANCE_STEP_MAX * self.variance)
        # Calls that outlast a report hide their variance, so assume at least that of an
        # exponential distribution.
        self.variance = max(1.0, self.variance + (variance - self.variance) * VARIANCE_WEIGHT)

    def _add_faults(self, usage: Usage, elapsed_s: float) -> None:
        ended = usage.successes + usage.errors
        kept = FAULT_MEMORY.kept(ended, elapsed_s)
        self.calls = self.calls * kept + ended
        self.faults = self.faults * kept + usage.faults
        if usage.faults:
            self.fault_s = self.last_s
            self.calls_to_recover = MISSING_FAULTS * self.calls / self.faults
        else:
            self.calls_to_recover -= ended
            if self.calls_to_recover <= 0.0 or self.last_s - self.fault_s >= SILENCE_S:
                self.faults = 0.0

    def forget_cost(self) -> None:
        """Drop the cost, which was measured under conditions that have ended."""
        self.work_s = self.successes = self.ended = 0.0

    @property
    def fault_share(self) -> float:
        """The share of the calls that were faults."""
        return self.faults / self.calls if self.faults else 0.0
