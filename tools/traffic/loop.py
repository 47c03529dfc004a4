"""The virtual time in which simulated clients, servers and centers run."""

import heapq
from collections.abc import Callable
from itertools import count


class VirtualLoop:
    """Runs callbacks in the order of their times. It stands in for a router's `EventLoop`."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self._due: list[tuple[float, int, Callable[..., object], tuple[object, ...]]] = []
        self._numbers = count()

    def call_at(self, at_s: float, callback: Callable[..., object], *given: object) -> None:
        """Schedule a callback with its arguments; one for the past runs in the present."""
        due_s = at_s if at_s > self.now_s else self.now_s  # `max` is several times slower
        heapq.heappush(self._due, (due_s, next(self._numbers), callback, given))

    def post(self, callback: Callable[[], object]) -> None:
        """Schedule a callback for the present."""
        self.call_at(self.now_s, callback)

    def run_until(self, until_s: float) -> None:
        """Run all callbacks up to this time."""
        due = self._due
        while due and due[0][0] <= until_s:
            self.now_s, _, callback, given = heapq.heappop(due)
            callback(*given)
        self.now_s = until_s
