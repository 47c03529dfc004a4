"""`Forecast`: which of the calls that wait for a worker a stopping server will not finish."""

import heapq
from collections import defaultdict
from collections.abc import Sequence
from statistics import fmean

from libevrpc.server.calls.call import ServerCall
from libevrpc.server.services.methods import MethodEntry

_SLOW_RUN = 1.5
"""A call stays if the rest of the drain allows for a run of this many times the mean."""
_LAST_CHANCE_S = 0.3
"""The time that it takes to offer a call and have it recalled, with some to spare."""


class Forecast:
    """Simulates the workers' queue during one stop. One thread.

    Args:
        workers: how many there are.
        until_s: the end of the drain.
    """

    def __init__(self, workers: int, until_s: float) -> None:
        self._workers = workers
        self._until_s = until_s
        self._watched: set[ServerCall] = set()  # seen waiting, and not measured yet
        self._runs_s: defaultdict[MethodEntry, list[float]] = defaultdict(list)

    def late_calls(
        self, running: Sequence[ServerCall], waiting: Sequence[ServerCall], now_s: float
    ) -> list[ServerCall]:
        """Return the waiting calls that would outlast their deadline or the drain.

        The estimate has no margin until the drain is nearly over: a call that would succeed here
        may fare worse on another server.
        """
        self._measure(waiting)
        running = [call for call in running if call.started_s and not call.returned_s]
        entries = {call.entry for call in (*running, *waiting)}
        duration_s = {entry: self._duration_s(entry) for entry in entries}
        # A handler that is overdue is expected to stay so for as long again.
        free_s = [now_s + abs(call.started_s + duration_s[call.entry] - now_s) for call in running]
        free_s += [now_s] * (self._workers - len(running))
        heapq.heapify(free_s)
        late = []
        for call in waiting:
            if call.ended:
                continue
            start_s = free_s[0]
            takes_s = duration_s[call.entry]
            may_be_cut_off = now_s + _SLOW_RUN * takes_s + _LAST_CHANCE_S > self._until_s
            if may_be_cut_off or start_s + takes_s > min(call.deadline_s, self._until_s):
                late.append(call)
            if start_s < call.deadline_s:  # a late call runs too, unless its client recalls it
                heapq.heapreplace(free_s, start_s + takes_s)
        return late

    def _measure(self, waiting: Sequence[ServerCall]) -> None:
        for call in [call for call in self._watched if call.returned_s]:
            self._watched.remove(call)
            if call.started_s and not call.cancelled:
                self._runs_s[call.entry].append(call.returned_s - call.started_s)
        self._watched.update(waiting)

    def _duration_s(self, entry: MethodEntry) -> float:
        """Estimate a run of a method, by its runs since the stop began if there are any.

        Its long-term mean is often too low: a queue forms when a handler has become slow.
        """
        if runs_s := self._runs_s[entry]:
            return fmean(runs_s)
        return (entry.times.cpu_s or 0.0) + (entry.times.wait_s or 0.0)
