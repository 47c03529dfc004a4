"""The calls of a connection that start only once its peer has read more replies."""

from __future__ import annotations

import threading
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import Final

from libevrpc.net.eventloop import EventLoop
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.policy import CallPolicy
from libevrpc.server.executors.executors import Executors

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
        adds_a_reply = call.request.head.name in self.methods and not call.request.oneway
        # An inline call ends before any later request of its connection starts.
        if call.must_run or not (adds_a_reply or self._has_inline):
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

    def take_all(self) -> list[ServerCall]:
        """Return the calls, and keep no further ones."""
        with self._lock:
            calls = self._calls or {}
            self._calls = None
        return list(calls.values())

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


class Resumed:
    """Starts the calls that have waited, in the order of their requests. Loop thread.

    They did not arrive at once, so they do not crowd each other out of a limiter: a call waits for
    the places of the others. It is refused only if other calls have all places.
    """

    __slots__ = ("_calls", "_executors", "_loop", "_places", "_policy")

    def __init__(self, policy: CallPolicy, executors: Executors, loop: EventLoop) -> None:
        self._policy = policy
        self._executors = executors
        self._loop = loop
        self._calls: deque[ServerCall] = deque()
        self._places: Counter[object] = Counter()  # how many the started calls have of each limiter

    def add(self, calls: list[ServerCall]) -> None:
        """Start these calls, each as soon as it has a place."""
        self._calls = deque(sorted([*self._calls, *calls], key=attrgetter("number")))
        self._start()

    def _start(self) -> None:
        while self._calls:
            call = self._calls[0]
            limiter = call.entry.limiter
            error = None if limiter is None else self._policy.acquire(call.entry)
            if error and self._places[limiter]:
                return
            self._calls.popleft()
            if error:
                call.owner.finish(call, error)
                call.after_run(None)
                continue
            if limiter is not None:
                self._places[limiter] += 1
                call.on_release = self._release
            self._executors.start(call)

    def _release(self, call: ServerCall) -> None:
        """Give back the place of a call. Any thread."""
        self._policy.release(call)
        self._loop.post(partial(self._after_release, call.entry.limiter))

    def _after_release(self, limiter: object) -> None:
        self._places[limiter] -= 1
        self._start()
