"""A heap of timers. Pure: it neither reads a clock nor sleeps; its owner does."""

from collections.abc import Callable, Iterator
from heapq import heapify, heappop, heappush
from math import inf

_COMPACT_AT = 64
"""Cancelled timers are removed once there are this many and they are the majority."""


class Timer:
    """One timer. The caller needs it only to cancel it."""

    __slots__ = ("callback", "deadline_s", "in_heap")

    def __init__(self, deadline_s: float, callback: Callable[[], object]) -> None:
        self.deadline_s = deadline_s
        self.callback: Callable[[], object] | None = callback
        self.in_heap = True


class TimerHeap:
    """The timers of one loop. One thread only; `arm` takes O(log n) and `cancel` O(1).

    Cancelled timers stay in the heap until they are the majority, so there are at most twice as
    many entries as armed timers, plus a small constant.

    Attributes:
        earliest_s: no timer is due before this instant; it may be that of a cancelled one.
    """

    __slots__ = ("_cancelled", "_heap", "_order", "earliest_s")

    def __init__(self) -> None:
        self.earliest_s = inf
        self._heap: list[tuple[float, int, Timer]] = []  # tuples are compared in C
        self._order = 0
        self._cancelled = 0

    def __len__(self) -> int:
        """Return the number of armed timers."""
        return len(self._heap) - self._cancelled

    def arm(self, deadline_s: float, callback: Callable[[], object]) -> Timer:
        """Add a timer for `callback`; timers with equal deadlines keep their order."""
        self._order += 1
        timer = Timer(deadline_s, callback)
        heappush(self._heap, (deadline_s, self._order, timer))
        self.earliest_s = min(self.earliest_s, deadline_s)
        return timer

    def cancel(self, timer: Timer) -> None:
        """Cancel a timer of this heap, unless it has fired or was cancelled already."""
        if timer.callback is None:
            return
        timer.callback = None
        if not timer.in_heap:
            return
        self._cancelled += 1
        if self._cancelled >= _COMPACT_AT and self._cancelled * 2 > len(self._heap):
            self._heap = [entry for entry in self._heap if entry[2].callback is not None]
            heapify(self._heap)
            self._cancelled = 0

    def next_deadline_s(self) -> float | None:
        """Return the earliest deadline; None if no timer is armed."""
        heap = self._heap
        while heap and heap[0][2].callback is None:
            heappop(heap)
            self._cancelled -= 1
        return heap[0][0] if heap else None

    def pop_due(self, now_s: float) -> Iterator[Callable[[], object]]:
        """Remove the timers that are due at `now_s`; yield their callbacks, earliest first.

        Run each callback before taking the next: it may cancel another timer that is due. A timer
        that a callback arms waits for the next call, however early its deadline, so that one that
        arms itself again cannot block the loop.
        """
        due: list[Timer] = []
        heap = self._heap
        while heap and heap[0][0] <= now_s:
            timer = heappop(heap)[2]
            timer.in_heap = False
            if timer.callback is None:
                self._cancelled -= 1
            else:
                due.append(timer)
        next_s = self.next_deadline_s()
        self.earliest_s = inf if next_s is None else next_s
        for timer in due:
            callback = timer.callback
            if callback is not None:
                timer.callback = None
                yield callback
