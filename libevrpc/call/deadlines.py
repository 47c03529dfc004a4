"""The deadlines of the calls in flight on one connection. Pure."""

from collections.abc import Mapping
from heapq import heapify, heappop, heappush
from math import inf
from typing import NamedTuple

_STALE_MAX = 64
"""Entries of calls that have ended are removed once they outnumber the others by so many."""


class _Entry(NamedTuple):
    deadline_s: float
    key: int


class Deadlines[AnyCall]:
    """Finds the calls that have expired, in O(log n) each. One thread.

    Most calls end long before their deadline. So a connection keeps one timer for the earliest
    one, and `add`s only the calls that are still in flight when that timer fires.

    Args:
        in_flight: the calls by their keys; other threads may remove them.
    """

    __slots__ = ("_heap", "_in_flight")

    def __init__(self, in_flight: Mapping[int, AnyCall]) -> None:
        self._in_flight = in_flight
        self._heap: list[_Entry] = []

    def add(self, key: int, deadline_s: float) -> None:
        """Enter a call."""
        if len(self._heap) > 2 * len(self._in_flight) + _STALE_MAX:
            self._heap = [entry for entry in self._heap if entry.key in self._in_flight]
            heapify(self._heap)
        heappush(self._heap, _Entry(deadline_s, key))

    def pop_due(self, now_s: float) -> list[AnyCall]:
        """Remove the entries whose deadline has come; return their calls if still in flight."""
        due = []
        while self._heap and self._heap[0].deadline_s <= now_s:
            if (call := self._in_flight.get(heappop(self._heap).key)) is not None:
                due.append(call)
        return due

    def earliest_s(self) -> float:
        """Return the earliest deadline of the entered calls that are in flight."""
        while self._heap and self._heap[0].key not in self._in_flight:
            heappop(self._heap)
        return self._heap[0].deadline_s if self._heap else inf
