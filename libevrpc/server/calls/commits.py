"""`Commit`: what a reply or a message waits for, if its call has seen a value that is not stored.

Durable Objects call this rule the output gate. `libevrpc/server/keys` makes and ends the commits.
"""

import contextlib
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

from libevrpc.call.scope import CallScope
from libevrpc.errors import RpcError, StatusCode, UsageError
from libevrpc.net.eventloop import EventLoop, running_asyncio_loop

CHANGING: ContextVar[Any] = ContextVar("libevrpc_changing", default=None)
"""The innermost exclusive hold of this thread or task whose change is committed after its block."""

Failure = tuple[StatusCode, str]


class Commit:
    """The next write of one value, or the next check of its fence.

    Args:
        lock: `Slots.lock` of its service.

    Attributes:
        failure: the error of the calls that have seen the value, once the commit has failed.
    """

    __slots__ = ("_lock", "_waiting", "failure")

    def __init__(self, lock: contextlib.AbstractContextManager[object]) -> None:
        self._lock = lock
        self._waiting: list[Callable[[], object]] | None = []
        self.failure: Failure | None = None

    def end(self, failure: Failure | None) -> None:
        """Note the outcome, and wake those who wait. Under the lock."""
        self.failure = failure  # first: `is_over` is read without the lock
        waiting, self._waiting = self._waiting, None
        for wake in waiting or ():
            wake()

    @property
    def is_over(self) -> bool:
        """Whether it has succeeded or failed."""
        return self._waiting is None

    @property
    def has_succeeded(self) -> bool:
        """Whether nothing has to wait for it or fail with it."""
        return self._waiting is None and self.failure is None

    def call_when_over(self, wake: Callable[[], object]) -> None:
        """Call a function that does not block, perhaps at once and perhaps under the lock."""
        with self._lock:
            if self._waiting is not None:
                self._waiting.append(wake)
                return
        wake()

    def wait(self, scope: CallScope) -> None:
        """Block until it is over or the call is cancelled; raise RpcError if it has failed."""
        if running_asyncio_loop() is not None:
            raise UsageError("send() would block the asyncio loop for a commit: await send_async()")
        woken = threading.Event()
        with self._waking(scope, woken.set):
            woken.wait()

    async def wait_async(self, scope: CallScope) -> None:
        """See `wait`."""
        from libevrpc.net.asyncio_bridge import Waiter  # loads asyncio

        waiter = Waiter()
        with self._waking(scope, waiter.wake):
            await waiter

    @contextlib.contextmanager
    def _waking(self, scope: CallScope, wake: Callable[[], object]) -> Iterator[None]:
        def on_cancel(reason: RpcError) -> None:
            reasons.append(reason)
            wake()

        reasons: list[RpcError] = []
        self.call_when_over(wake)
        scope.on_cancel(on_cancel, sends=False)
        try:
            yield
        finally:
            scope.forget(on_cancel)
        if reasons:
            raise reasons.pop()
        if self.failure is not None:
            raise RpcError(*self.failure)


class DueReplies:
    """Answers the calls of a pool thread whose commits are over, in as few sends as possible."""

    def __init__(self, loop: EventLoop) -> None:
        self._loop = loop
        self._due: deque[tuple[Any, object]] = deque()
        self._is_posted = False

    def add(self, call: Any, outcome: object) -> None:
        """Have `ServerCall.answer` called on the loop. Thread-safe."""
        self._due.append((call, outcome))
        if not self._is_posted:
            self._is_posted = True
            self._loop.post(self._answer)

    def _answer(self) -> None:
        self._is_posted = False  # first: a later call posts another job
        due = [self._due.popleft() for _ in range(len(self._due))]
        transports = {call.owner.owner.transport for call, _ in due} if len(due) > 1 else ()
        for each in transports:
            each.cork()
        try:
            for call, outcome in due:
                call.answer(outcome)
        finally:
            for each in transports:
                each.uncork()


def check_not_changing(what: str) -> None:
    """Raise UsageError within the block of a hold that `CHANGING` stands for."""
    if (hold := CHANGING.get()) is not None and hold.is_open:
        text = f"{what} within an exclusive hold would leave before the change is stored"
        raise UsageError(f"{text}: move it behind the block")
