"""`Postponed`: the calls of a connection that start only once its peer has read more replies."""

import threading
from collections.abc import Callable
from functools import partial
from typing import Final

from libevrpc.server.calls.call import ServerCall

CALL_BYTES: Final = 4096
"""What a call counts beside its request, so that the limit on bytes also bounds their number."""


class Postponed:
    """Keeps calls without a thread. They stay in flight, with their deadlines. Thread-safe.

    Attributes:
        methods: the names of the methods whose replies have filled the connection. The calls of
            other methods go on, so that a burst of long replies delays no short call.
        request_bytes: the size of the calls' requests.
        oneway_calls: how many of the calls are one-way.
    """

    __slots__ = ("_calls", "_has_inline", "_lock", "methods", "oneway_calls", "request_bytes")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._calls: dict[int, ServerCall] | None = {}  # None once they are taken
        self._has_inline = False
        self.methods: set[tuple[str, str]] = set()
        self.request_bytes = 0
        self.oneway_calls = 0

    def add(self, call: ServerCall, on_added: Callable[[ServerCall], object]) -> bool:
        """Keep a call that has not started, if it has to wait; return False if it is to run now.

        `on_added` gets the call before `take_all` can return it.
        """
        request = call.request
        # An inline call ends before any later request of its connection starts.
        waits = self._has_inline or (request.head.name in self.methods and not request.oneway)
        # Over gRPC, a client of 0.5.0 cancels a one-way call at its deadline, and logs nothing.
        if not waits or (request.oneway and not request.engine.features.heartbeats):
            return False
        if not call.add_end_hook(partial(self._drop, call.number)):
            return False  # it has ended, and its run only releases it
        with self._lock:
            if self._calls is None:
                return False
            self._calls[call.number] = call
            self._has_inline |= call.entry.inline
            self._count(call, 1)
            on_added(call)
        return True

    def keeps(self, call: ServerCall) -> bool:
        """Return True if a call waits here."""
        with self._lock:
            return call.number in (self._calls or ())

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
            self._count(call, -1)
        call.after_run(None)

    def _count(self, call: ServerCall, change: int) -> None:
        request = call.request
        self.request_bytes += change * (CALL_BYTES + len(request.payload) + len(request.attachment))
        self.oneway_calls += change * request.oneway
