"""Calls that the background loop drives: futures, and one-way calls without a connection yet."""

from __future__ import annotations

import contextlib
import logging
import os
import sys
import threading
import typing
from collections.abc import Callable, Generator
from concurrent.futures import Future, InvalidStateError
from contextvars import copy_context
from time import monotonic
from typing import TYPE_CHECKING, Any, NoReturn

from libevrpc.balancing.retry import Retry
from libevrpc.client.invocation import Invocation, Outcome, WaitForRegistry, plain_reply
from libevrpc.client.options import CallOptions
from libevrpc.errors import EvrpcError, RpcError, StatusCode, UsageError
from libevrpc.net import background_loop
from libevrpc.net.eventloop import on_any_loop
from libevrpc.net.serial_thread import SerialThread
from libevrpc.observe.tracebacks import escape_traceback
from libevrpc.protocols.client_connection import ClientCall, ClientConnection, OnewayCall
from libevrpc.protocols.events import Reply
from libevrpc.protocols.prpc.extensions import ONEWAY_FIELD

if TYPE_CHECKING:  # with defaults, which Python 3.11 lacks, the types may be left out
    from typing_extensions import TypeVar

    Request = TypeVar("Request", default=Any)
    Response = TypeVar("Response", default=Any)
else:
    Request, Response = typing.TypeVar("Request"), typing.TypeVar("Response")

__all__ = ["CallFuture", "Request", "Response", "send_oneway"]

log = logging.getLogger(__name__)
log.addFilter(escape_traceback)

_DECODED_ON_LOOP_BYTES = 4096
"""A longer reply that must be decompressed, or converted from text, is decoded on a thread of its
own: the loop serves all clients of the process."""
_ONEWAY_FIELDS = {ONEWAY_FIELD: "1"}


class CallFuture(Invocation, Future[Response]):
    """A started call and its result. All public methods: any thread.

    It is a `concurrent.futures.Future`, for `concurrent.futures.wait` and `as_completed`, and can
    be awaited by asyncio. Unlike other futures it raises `RpcError` after a cancel.

    Callbacks run on the background loop thread, or at once on the caller's thread where the call
    is done already; they must not block. They may start further calls.

    The attributes of `Future` are made only where `concurrent.futures` reads them: its lock and
    condition for each call would take six times the time and ten times the memory.
    """

    _pausing = False  # between two tries, or before there is an endpoint

    def __init__(self, options: CallOptions, payload: bytes) -> None:
        self._callbacks: list[Callable[[CallFuture], object]] = []
        self._done = self._cancel_requested = False
        self._error: EvrpcError | None = None
        self._value: Any = None
        self._process = background_loop.process
        self._connection: ClientConnection | None = None
        self._call: ClientCall | None = None
        try:
            Invocation.__init__(self, options, payload)
        except RpcError as exc:
            self._end_with_error(exc)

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
            TimeoutError: it was not done within `timeout_s`; it goes on.
            UsageError: called on a loop thread, which the reply would need.
        """
        self._wait_done(timeout if timeout_s is None else timeout_s)
        if self._error is not None:
            raise self._error
        return self._value  # type: ignore[no-any-return]

    def exception(
        self, timeout: float | None = None, *, timeout_s: float | None = None
    ) -> EvrpcError | None:
        """Wait for the end and return the error, None after a success. Raises as `result`."""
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
        """Remove a callback that has not run; return how often it was there."""
        found = [each for each in self._callbacks if each == fn]
        for each in found:
            with contextlib.suppress(ValueError):  # another thread has just taken it to run it
                self._callbacks.remove(each)
        return len(found)

    def cancel(self) -> bool:
        """Cancel the call, on a server of libevrpc too.

        Returns:
            True: it ends as cancelled. False: it is done, or is just ending, and may end either
            way.
        """
        if self._done or self.orphaned():
            return False
        self._cancel_requested = True
        if self._pausing:
            return self._options.settings.loop.post(self._retry)
        connection, call = self._connection, self._call
        return connection is not None and call is not None and connection.cancel(call)

    def orphaned(self) -> bool:
        """Return True in a forked child and at the interpreter's exit. Not for users.

        No thread drives the call there, and those that did may have left its locks held.
        """
        return self._process != background_loop.process or sys.is_finalizing()

    def cancelled(self) -> bool:
        """Return True if the call ended by `cancel`."""
        error = self._error
        return isinstance(error, RpcError) and error.code is StatusCode.CANCELLED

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
        """Raise: only the call itself sets its result."""
        raise InvalidStateError("only the call itself ends its future")

    def set_exception(self, exception: BaseException | None) -> NoReturn:
        """Raise: only the call itself sets its error."""
        raise InvalidStateError("only the call itself ends its future")

    # -- tries --------------------------------------------------------------------------

    def start(self) -> CallFuture:
        """Start a try and return this future. The first: by the client; later ones: loop thread."""
        if self._done:
            return self
        try:
            if self._cancel_requested:
                raise self._fail(RpcError(StatusCode.CANCELLED, "cancelled by the caller"))
            connection = self._next_connection()
            if connection is None:
                self._retry_after(self._options.router.has_endpoints)
            else:
                self._send_on(connection)
        except RpcError as exc:
            self._end_with_error(exc)
        return self

    def _send_on(self, connection: ClientConnection) -> None:
        call_id = connection.next_id()
        frame = self._frame(connection, call_id)
        call_class = self._options.call_class if self._usual else self._call_class()
        self._connection = connection
        self._call = call = call_class(call_id, self._deadline_s, self._on_done)
        connection.start(call, frame)
        if self._cancel_requested:  # `cancel` may have come before there was anything to cancel
            connection.cancel(call)

    def _on_done(self, call: ClientCall) -> None:
        """Take the end of a try. Loop thread."""
        self._call = None  # breaks a reference cycle
        options = self._options
        if self._usual and options.router.only is not None:  # one server: no balancer to update
            reply = plain_reply(call, options.spec)
            if reply is not None:
                self._proceed(call, reply)
                return
        reply = call.reply
        if (
            reply is not None
            and (
                reply.compress_type
                or (reply.content_type and self._options.spec.convert_reply is not None)
            )
            and len(reply.payload) > _DECODED_ON_LOOP_BYTES  # TinyRPC's payloads have no length
        ):
            _decoding.run(lambda: self._decode_aside(call))
        else:
            self._proceed(call)

    def _decode_aside(self, call: ClientCall) -> None:
        """Evaluate a try on the decoding thread; the rest follows on the loop thread."""
        try:
            outcome = self._evaluate(call)
        except Exception as exc:  # noqa: BLE001 - it is logged
            outcome = self._fail(self._unexpected(exc))
        if not self._options.settings.loop.post(lambda: self._proceed(call, outcome)):
            self._proceed(call, outcome)  # the loop has ended

    def _proceed(self, call: ClientCall, outcome: Outcome | None = None) -> None:
        """End the call, or start its next try. Loop thread.

        Args:
            call: the try that is done.
            outcome: what follows from it; None: still to be found out.
        """
        try:
            if outcome is None:
                outcome = self._evaluate(call)
            if type(outcome) is Reply:
                try:
                    value = self._options.spec.parse(outcome.payload)
                except RpcError as exc:
                    self._end_with_error(exc)
                    return
                self._value = value
                self._end()
            elif isinstance(outcome, RpcError):
                self._end_with_error(outcome)
            elif isinstance(outcome, Retry) and outcome.delay_s:
                self._begin_pause()
                self._options.settings.loop.call_at(monotonic() + outcome.delay_s, self._retry)
            elif isinstance(outcome, WaitForRegistry):
                self._retry_after(self._options.router.registry_answered, outcome.error)
            else:
                self.start()
        except Exception as exc:  # noqa: BLE001 - it is logged
            self._end_unexpectedly(exc)

    def _begin_pause(self) -> None:
        """Let `cancel` end the pause that begins now; a cancel just before ends it too."""
        self._pausing = True
        if self._cancel_requested:
            self._options.settings.loop.post(self._retry)

    def _retry(self) -> None:
        """Start the next try after a pause; after a cancel, end the call. Loop thread."""
        self._pausing = False  # before `_cancel_requested` is read: `cancel` writes, then reads
        try:
            self.start()
        except Exception as exc:  # noqa: BLE001 - it is logged
            self._end_unexpectedly(exc)

    def _retry_after(self, event: threading.Event, error: RpcError | None = None) -> None:
        """Start the next try once `event` of the router is set; fail at the deadline.

        `error` is that of the last try, if there was one.
        """
        loop = self._options.settings.loop
        self._waited, self._usual = True, False
        pending = [self._retry]  # emptied by the event or by the deadline, whichever is first
        self._begin_pause()

        def on_event() -> None:
            loop.post(lambda: pending.pop()() if pending else None)

        def on_deadline() -> None:
            if not pending:
                return
            pending.clear()
            self._options.router.forget_callback(on_event)
            if not self._done:
                self._end_with_error(self._fail(self._wait_error(error)))

        loop.post(lambda: loop.call_at(self._deadline_s, on_deadline))
        self._options.router.call_when(event, on_event)

    # -- the end ------------------------------------------------------------------------

    def _unexpected(self, exc: Exception) -> RpcError:
        """Log an exception that is no `RpcError`, such as one of a program's own balancer."""
        log.error("call failed in the client method=%s", self._options.spec.label, exc_info=exc)
        text = f"failed in the client: {type(exc).__name__}: {exc}"
        return RpcError(StatusCode.INTERNAL, text)

    def _end_unexpectedly(self, exc: Exception) -> None:
        error = self._unexpected(exc)
        if not self._done:
            self._end_with_error(self._fail(error))

    def _end_with_error(self, error: EvrpcError) -> None:
        self._error = error
        self._end()

    def _end(self) -> None:
        """Mark the future as done and run its callbacks. Any number of times."""
        self._done = True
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
        if self.orphaned():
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


def send_oneway(options: CallOptions, payload: Any) -> None:
    """See `OnewayInvocation.send`."""
    OnewayInvocation(options, payload).send()


class OnewayInvocation(CallFuture):
    """A one-way call. Until it is sent it moves from server to server like any other."""

    _left_to_loop = False

    def send(self) -> None:
        """Send the request, or leave it to the loop where there is no connection yet.

        The caller's thread, once.

        Raises:
            RpcError: it could not be sent, after retries; or no server is known.
        """
        if self._error is not None:  # no caller has the future
            raise self._error
        while True:
            connection = self._next_connection()
            if connection is None:
                self._wait_until(self._options.router.has_endpoints)
                continue
            if not connection.open or self._may_come_back(connection):
                self._left_to_loop = True
                self._send_on(connection)
                return
            frame = self._frame(connection, connection.next_id(), _ONEWAY_FIELDS)
            failure = connection.send_oneway(frame)
            if failure is None:
                self._sent()
                return
            outcome = self._after_failure(failure, self._try_s)
            if isinstance(outcome, RpcError):
                raise outcome
            self._wait_before_retry(outcome)

    def _may_come_back(self, connection: Any) -> bool:
        """Return True if a gRPC connection will queue the call: a GOAWAY then gives it back."""
        return self._options.spec.make_grpc is not None and connection.takes(len(self._payload))

    def _send_on(self, connection: ClientConnection) -> None:
        call = OnewayCall(connection.next_id(), self._deadline_s, self._on_done)
        frame = self._frame(connection, call.correlation_id, _ONEWAY_FIELDS)
        connection.start_oneway(call, frame)

    def _on_done(self, call: ClientCall) -> None:
        """Take the end of a try: the request was sent, or could not be. Loop thread."""
        if call.failure is None:
            self._sent()
        else:
            self._proceed(call)

    def _evaluate(self, call: ClientCall) -> Outcome:
        assert call.failure is not None
        return self._after_failure(call.failure, self._try_s)  # without a reply, no latency

    def _sent(self) -> None:
        assert self._endpoint is not None
        self._options.router.released(self._endpoint, self._try_s)
        if self._observer is not None:
            self._observer.on_no_reply("")

    def _end_with_error(self, error: EvrpcError) -> None:
        """End a call that was not sent; log it if `send` has returned and cannot raise."""
        self._done, self._error = True, error
        lost = self._options.router.count_lost_oneway() if self._left_to_loop else 0
        if lost:
            text = error.text if isinstance(error, RpcError) else str(error)
            log.warning(
                "one-way calls lost count=%d last=%s: %s", lost, self._options.spec.label, text
            )


# Calls in flight bound its jobs. A second thread would only compete for the interpreter.
_decoding = SerialThread("libevrpc-inflate")


def _renew_in_child() -> None:
    """Replace the decoding thread in a forked child, which has none of its parent's threads."""
    global _decoding
    _decoding = SerialThread("libevrpc-inflate")


os.register_at_fork(after_in_child=_renew_in_child)
