"""`Postponed`: the calls of a connection that start only once its peer has read more replies."""

from __future__ import annotations

import threading
from functools import partial

from libevrpc.server.calls.call import ServerCall


class Postponed:
    """Keeps calls without a thread. They stay in flight, with their deadlines. Thread-safe.

    Attributes:
        request_bytes: the size of their requests.
    """

    __slots__ = ("_calls", "_lock", "request_bytes")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._calls: dict[int, ServerCall] | None = {}  # None once they are taken
        self.request_bytes = 0

    def add(self, call: ServerCall) -> bool:
        """Keep a call that has not started; return False if it has to run now after all."""
        if not call.add_end_hook(partial(self._drop, call.number)):
            return False  # it has ended, and its run only releases it
        with self._lock:
            if self._calls is None:
                return False
            self._calls[call.number] = call
            self.request_bytes += _size_of(call)
        return True

    def take_all(self) -> list[ServerCall]:
        """Return the calls in the order of their requests, and keep no further ones."""
        with self._lock:
            calls = self._calls or {}
            self._calls = None
        return [calls[number] for number in sorted(calls)]

    def _drop(self, number: int) -> None:
        with self._lock:
            if not self._calls or (call := self._calls.pop(number, None)) is None:
                return
            self.request_bytes -= _size_of(call)
        call.after_run(None)


def _size_of(call: ServerCall) -> int:
    return len(call.request.payload) + len(call.request.attachment)
