"""`CallIndex`: finds the calls of a connection by their deadlines and their ids."""

from collections.abc import Collection

from libevrpc.call.deadlines import Deadlines
from libevrpc.server.calls.call import ServerCall

_STALE_ENTRIES_MAX = 64
"""An index is built anew once its ended calls outnumber the others by so many."""
_NOTICE_SHARE, _NOTICE_S_MAX = 0.25, 0.1
"""How long before its deadline a call is first looked at. An `Awaiting` must arrive before the
caller's own deadline, which is earlier by the delay of the request."""


def notice_s(arrived_s: float, deadline_s: float) -> float:
    """Return when to look which call a handler is waiting for."""
    return deadline_s - min(_NOTICE_S_MAX, _NOTICE_SHARE * (deadline_s - arrived_s))


class CallIndex:
    """Enters a call only if it is in flight at a search, so most calls cost it nothing."""

    __slots__ = ("_by_id", "_entries", "_in_flight", "_last_number", "deadlines")

    def __init__(self, in_flight: dict[int, ServerCall]) -> None:
        self._in_flight = in_flight
        self.deadlines = Deadlines(in_flight)
        self._by_id: dict[int, list[int]] = {}
        self._entries = 0
        self._last_number = 0

    def update(self, last_number: int) -> None:
        """Enter the calls that have come since the last update."""
        in_flight = self._in_flight
        first = self._last_number + 1
        if self._entries > 2 * len(in_flight) + _STALE_ENTRIES_MAX:
            self._by_id = {}
            self._entries = 0
            self.deadlines = Deadlines(in_flight)
            first = 1
        numbers: Collection[int] = range(first, last_number + 1)
        if len(numbers) > len(in_flight):  # the shorter of the two is searched
            numbers = list(in_flight)
        for number in numbers:
            if number >= first and (call := in_flight.get(number)) is not None:
                self.deadlines.add(number, notice_s(call.arrived_s, call.deadline_s))
                self._by_id.setdefault(call.request.correlation_id, []).append(number)
                self._entries += 1
        self._last_number = last_number

    def find_id(self, correlation_id: int, pop: bool = False) -> list[ServerCall]:
        """Return the calls with this id; with `pop`, for the last time."""
        numbers = (self._by_id.pop if pop else self._by_id.get)(correlation_id, ())
        return [call for number in numbers if (call := self._in_flight.get(number)) is not None]
