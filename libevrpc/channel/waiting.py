"""The calls that wait because their connection has reached its limit of calls, and their order.

Pure; `PendingCalls` holds a lock, reads the clock and sends the requests.
"""

from collections import OrderedDict
from collections.abc import Sized

WAITING_MAX = 100_000
"""Calls that may wait on one connection; further ones fail."""


class WaitingCalls[AnyCall]:
    """The queue of one connection. Its owner asks `decide` after each change.

    Attributes:
        calls: oldest first, each with its request, the start of its wait and its deadline. A plain
            dict would be slow to find its first key after many removals.
    """

    def __init__(self) -> None:
        self.calls: OrderedDict[AnyCall, tuple[Sized, float, float]] = OrderedDict()
        self._missed_s = 0.0  # the longest wait of a call that has then expired

    def is_full(self) -> bool:
        """Return True if no further call may wait."""
        return len(self.calls) >= WAITING_MAX

    def add(self, call: AnyCall, request: Sized, deadline_s: float, now_s: float) -> None:
        """Let a call wait. A queue that has emptied begins without overload."""
        if not self.calls:
            self._missed_s = 0.0
        self.calls[call] = (request, now_s, deadline_s)

    def end(self, call: AnyCall, deadline_s: float, waited_s: float, now_s: float) -> None:
        """Note the end of any call of the connection. If it has expired, its wait is remembered.

        Args:
            waited_s: how long it has waited, if it has left the queue before.
        """
        if call in self.calls:
            _, since_s, _ = self.calls.pop(call)
            waited_s = deadline_s - since_s
        if now_s >= deadline_s:
            self._missed_s = max(self._missed_s, waited_s)

    def decide(self, free: int, now_s: float) -> tuple[AnyCall, Sized | None, float] | None:
        """Remove the next call, and return it with the request to send and the time it has waited.

        1. No call waits, or the connection has no room: the result is None.
        2. Usually, the oldest call is next.
        3. Under overload the newest is next, since the oldest would always be sent just too late.
           Overload means that the oldest call has waited for more than half of its time-out, and
           that a call which has expired had waited for more than that half too.
        4. If the next call has expired, its request is None. Its timer or its thread will end it.

        Args:
            free: how many more calls the connection may have in flight.
        """
        if not self.calls or free <= 0:
            return None
        _, since_s, deadline_s = next(iter(self.calls.values()))
        is_overloaded = min(self._missed_s, now_s - since_s) > (deadline_s - since_s) / 2
        call, (request, since_s, deadline_s) = self.calls.popitem(last=is_overloaded)
        return call, request if now_s < deadline_s else None, now_s - since_s
