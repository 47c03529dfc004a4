"""`CallFuture`: the result of a call that was started without waiting."""

# ruff: noqa: SLF001 - the functions of this file end a future, which its users must not
from __future__ import annotations

import contextlib
import sys
import threading
import typing
from collections.abc import Callable, Generator
from concurrent.futures import Future, InvalidStateError
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, NoReturn

from libevrpc.errors import EvrpcError, RpcError, StatusCode, UsageError
from libevrpc.net import background_loop
from libevrpc.net.eventloop import on_any_loop
from libevrpc.observe.failures import get_logger

if TYPE_CHECKING:  # with defaults, which Python 3.11 lacks, the types may be left out
    from typing_extensions import TypeVar

    Request = TypeVar("Request", default=Any)
    Response = TypeVar("Response", default=Any)
else:
    Request, Response = typing.TypeVar("Request"), typing.TypeVar("Response")

log = get_logger(__name__)

_BY_CALLER = "cancelled_by_caller"
"""An attribute of the errors of `cancel_error`: a server may send the status CANCELLED too."""


class CallFuture(Future[Response]):
    """Holds the eventual result of a call that has started. It is thread-safe.

    It is a `concurrent.futures.Future`, so it works with `concurrent.futures.wait` and
    `as_completed`. Coroutines can await it. Unlike other futures, it raises `RpcError` after it has
    been cancelled.

    Callbacks run on the client's loop thread, or immediately on the caller's thread if the call is
    already done. They must not block, but they may start further calls.
    """

    # The attributes of `Future` are made only where `concurrent.futures` reads them: its lock and
    # condition for each call would take six times the time and ten times the memory.
    # The client sets `on_cancel`, which cancels the call and returns the result of `cancel`.

    _done = False
    _error: EvrpcError | None = None
    _value: Any = None
    on_cancel: Callable[[], object] | None = None

    def __init__(self) -> None:
        self._callbacks: list[Callable[[CallFuture], object]] = []
        self._unsettled = [None]  # popping is atomic
        self._process = background_loop.process

    def done(self) -> bool:
        """Return True once there is a result or an error."""
        return self._done

    def running(self) -> bool:
        """Return True until there is a result or an error."""
        return not self._done

    def result(self, timeout: float | None = None, *, timeout_s: float | None = None) -> Response:
        """Wait for the response and return it.

        The call has a deadline of its own; `timeout_s` (or `timeout`, as in other futures) only
        limits this wait.

        Raises:
            RpcError: the call failed.
            TimeoutError: the wait timed out. The call continues.
            UsageError: the caller is a loop thread.
        """
        if not self._done:
            self._wait_done(timeout if timeout_s is None else timeout_s)
        if self._error is not None:
            raise self._error
        return self._value  # type: ignore[no-any-return]

    def exception(
        self, timeout: float | None = None, *, timeout_s: float | None = None
    ) -> EvrpcError | None:
        """Wait like `result`, and return the call's error, or None if it succeeded."""
        self._wait_done(timeout if timeout_s is None else timeout_s)
        return self._error

    def add_done_callback(self, fn: Callable[[CallFuture], object]) -> None:
        """Call `fn` with this future once it is done. Exceptions of `fn` are logged."""
        # asyncio.wait() accepts any future, and expects its callbacks on the loop that runs it
        if getattr(fn, "__module__", None) == "asyncio.tasks":
            fn = _AsyncioCallback(fn)
        self._callbacks.append(fn)
        if self._done:
            self._end()

    def remove_done_callback(self, fn: Callable[[CallFuture], object]) -> int:
        """Remove a callback that has not run, and return the number of entries removed."""
        found = [each for each in self._callbacks if each == fn]
        for each in found:
            with contextlib.suppress(ValueError):  # another thread has just taken it to run it
                self._callbacks.remove(each)
        return len(found)

    def cancel(self) -> bool:
        """Cancel the call. A libevrpc server is notified of the cancellation.

        Returns:
            True if the call ends as cancelled. False if it has ended or is just ending.
        """
        on_cancel = self.on_cancel
        return on_cancel is not None and not (self._done or is_orphaned(self)) and bool(on_cancel())

    def cancelled(self) -> bool:
        """Return True if the call ended by `cancel`."""
        return hasattr(self._error, _BY_CALLER)

    def __await__(self) -> Generator[Any, None, Response]:
        """Wait in a coroutine of asyncio; cancelling its task cancels the call."""
        import asyncio

        return asyncio.wrap_future(self).__await__()

    def __repr__(self) -> str:
        state = "pending" if not self._done else "finished"
        if self._error is not None:
            state = repr(self._error)
        return f"<{type(self).__name__} {state}>"

    def set_result(self, result: Any) -> NoReturn:
        """Raise: only the call itself sets its result. Not for users."""
        raise InvalidStateError("only the call itself ends its future")

    def set_exception(self, exception: BaseException | None) -> NoReturn:
        """Raise: only the call itself sets its error. Not for users."""
        raise InvalidStateError("only the call itself ends its future")

    def _end(self) -> None:
        """Run the callbacks of a future that is done. Any number of times."""
        # `_done` is set before the list is read here, and a callback is added before `_done` is
        # read there: one of the two threads takes each callback from the list.
        while self._callbacks:
            try:
                callback = self._callbacks.pop(0)
            except IndexError:
                return
            try:
                copy_context().run(callback, self)  # no variable passes to the next callback
            except BaseException:  # sys.exit() in a callback must not end the loop of all clients
                log.exception("callback of a call failed callback=%r", callback)

    def _wait_done(self, timeout_s: float | None) -> None:
        if self._done:
            return
        if is_orphaned(self):
            raise UsageError(
                "this call belongs to the parent process, or the interpreter is exiting"
            )
        if on_any_loop():
            raise UsageError(
                "waiting for a future on a loop thread would stop the loop that completes it;"
                " use add_done_callback"
            )
        gate = threading.Lock()
        gate.acquire()

        def open_gate(_: CallFuture) -> None:
            gate.release()

        self.add_done_callback(open_gate)
        if not gate.acquire(timeout=-1 if timeout_s is None else max(0.0, timeout_s)):
            with contextlib.suppress(ValueError):  # the call has just ended
                self._callbacks.remove(open_gate)
            raise TimeoutError(f"call is not done after {timeout_s:g} s")

    # -- what `concurrent.futures` reads ------------------------------------------------

    def _wait_state(self) -> _WaitState:
        """Return the state that `concurrent.futures` reads, made at the first look."""
        found: _WaitState | None = self.__dict__.get("_state_to_wait_for")
        if found is None:
            made = _WaitState()
            found = self.__dict__.setdefault("_state_to_wait_for", made)
            if found is made:
                self.add_done_callback(made.on_done)
        return found

    # These three are attributes that `Future.__init__` would set.

    @property
    def _condition(self) -> threading.Condition:  # type: ignore[override]
        return self._wait_state().condition

    @property
    def _state(self) -> str:  # type: ignore[override]
        return self._wait_state().state

    @property
    def _waiters(self) -> list[Any]:  # type: ignore[override]
        return self._wait_state().waiters


class _WaitState:
    """State of a future for `concurrent.futures.wait` and `as_completed`. Under `condition`.

    They read `state` and add themselves to `waiters` while they hold the condition of every future.
    """

    __slots__ = ("condition", "state", "waiters")

    def __init__(self) -> None:
        self.condition = threading.Condition()
        self.state = "RUNNING"
        self.waiters: list[Any] = []

    def on_done(self, future: CallFuture) -> None:
        """Set the final state and notify the waiters. A callback of the future."""
        error = future.exception()
        with self.condition:
            cancelled = future.cancelled()
            self.state = "CANCELLED_AND_NOTIFIED" if cancelled else "FINISHED"
            for waiter in self.waiters:
                if cancelled:
                    waiter.add_cancelled(future)
                elif error is not None:
                    waiter.add_exception(future)
                else:
                    waiter.add_result(future)
            self.condition.notify_all()


class _AsyncioCallback:
    """Runs a callback on the asyncio loop that ran where it was added. Equals its callback."""

    def __init__(self, callback: Callable[[CallFuture], object]) -> None:
        import asyncio

        self._callback = callback
        self._loop = asyncio.get_running_loop()

    def __call__(self, future: CallFuture) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed: nothing waits any more
            self._loop.call_soon_threadsafe(self._callback, future)

    def __eq__(self, other: object) -> bool:
        return self._callback is other

    __hash__ = None  # type: ignore[assignment]


def settle(future: CallFuture[Any], value: Any, error: Any) -> None:
    """Set the result or the error of a future; the first call counts. Any thread."""
    try:
        future._unsettled.pop()
    except IndexError:
        return
    future._value, future._error, future.on_cancel, future._done = value, error, None, True
    if future._callbacks:
        future._end()


def is_orphaned(future: CallFuture[Any]) -> bool:
    """Return True in a forked child and at the interpreter's exit.

    No thread drives the call there, and those that did may have left its locks held.
    """
    return future._process != background_loop.process or sys.is_finalizing()


def cancel_error() -> RpcError:
    """Return the error of a call that its caller has cancelled."""
    error = RpcError(StatusCode.CANCELLED, "cancelled by the caller")
    setattr(error, _BY_CALLER, True)
    return error


def waited(future: CallFuture[Any]) -> Any:
    """Return the result of a call; cancel it if the wait is interrupted."""
    try:
        return future.result()
    finally:
        future.cancel()
