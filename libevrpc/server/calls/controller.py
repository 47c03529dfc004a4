"""The controller of a call on the server's side, and replies that are sent later."""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Callable, Mapping
from typing import Any, NoReturn, Protocol

from libevrpc.call.scope import CallScope
from libevrpc.call.stream import Stream
from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno, RpcError, StatusCode, UsageError
from libevrpc.protocols.engine import Outcome
from libevrpc.protocols.events import Request
from libevrpc.protocols.metadata import Pairs
from libevrpc.server.calls.grpcio_context import GrpcioContext, isolated
from libevrpc.server.calls.stream import ServerStream

_END_HOOKS_MAX = 64


class Controlled(Protocol):
    """What a controller uses of its `ServerCall`."""

    request: Request
    entry: Any
    owner: Any
    scope: CallScope
    stream: ServerStream | None
    deadline_s: float
    cancelled: bool

    def finish_deferred(self, result: Any, error: RpcError | None, controller: Any) -> bool:
        """Send a deferred result or error; return False if the call has ended."""


class ServerController(GrpcioContext):
    """Gives a handler access to its call: deadline, metadata, attachments and status.

    A handler receives it as its `controller` parameter or from `libevrpc.current_controller`. It
    also has the methods of grpcio's `ServicerContext`. Use it on the handler's thread, except for
    `cancelled` and the members that are described as thread-safe.
    """

    # While its `__dict__` is empty, the handler has set nothing that could change the reply.
    __slots__ = ("_call",)

    _call: Controlled
    _cancel_hooks: list[Callable[[], object]] | None = None
    _cancel_event: threading.Event | None = None  # made when needed: it is expensive
    _stop_event: threading.Event | None = None
    deferred = False  # not the `Deferred` itself, which would make a cycle
    encoded_reply: Outcome | None = None  # set if it was made for the interceptors
    response_attachment = b""
    """Raw bytes to send with the reply."""
    compress_type = 0
    """How to compress the reply, such as `CompressType.GZIP`."""

    def __init__(self, call: Controlled) -> None:
        self._call = call

    @property
    def response_fields(self) -> dict[str, str]:
        """String metadata to send with the reply or the error."""
        fields: dict[str, str] = vars(self).setdefault("response_fields", {})
        return fields

    @response_fields.setter
    def response_fields(self, fields: dict[str, str]) -> None:
        vars(self)["response_fields"] = fields

    # -- the request --------------------------------------------------------------------

    @property
    def service(self) -> str:
        """Full name of the service called."""
        return str(self._call.entry.service)

    @property
    def method(self) -> str:
        """Name of the method called."""
        return str(self._call.entry.method)

    @property
    def peer(self) -> str:
        """Address of the caller."""
        return str(self._call.owner.peer)

    @property
    def identity(self) -> str:
        """The name of the caller's token, else the first name in its certificate, else empty."""
        return next(iter(self.identities), "")

    @property
    def identities(self) -> tuple[str, ...]:
        """All names under which the caller is authenticated; see `identity`."""
        return tuple(self._call.owner.identities(self._call))

    @property
    def attachment(self) -> bytes:
        """Raw bytes that came with the request."""
        return self._call.request.attachment

    @property
    def metadata(self) -> Mapping[str, str]:
        """The metadata of the request. You can pass it on to another call."""
        return dict(self._call.request.user_fields or {})

    @property
    def log_id(self) -> int:
        """The caller's number for its logs; 0 if it sent none."""
        return self._call.request.log_id

    # -- deadline and cancellation ------------------------------------------------------

    @property
    def deadline_s(self) -> float:
        """The time at which the caller stops waiting, on the clock of `time.monotonic`."""
        return self._call.deadline_s

    def time_remaining_s(self) -> float:
        """Return the seconds until the deadline, never negative. It is thread-safe."""
        return max(0.0, self._call.deadline_s - monotonic_s())

    @property
    def cancelled(self) -> bool:
        """True once the caller no longer waits: cancelled, out of time, or disconnected."""
        return self._call.cancelled

    def wait_cancelled(self, timeout_s: float | None = None) -> bool:
        """Block until the call is cancelled or `timeout_s` is over; return `cancelled`.

        It is thread-safe.
        """
        event = self._cancel_event
        if event is None:
            event = self._cancel_event = threading.Event()
            self.on_cancel(event.set)
        event.wait(timeout_s)
        return self._call.cancelled

    def on_cancel(self, hook: Callable[[], object]) -> None:
        """Run `hook` once when the call is cancelled, at once if it is already.

        Hooks run in the order in which they were set, on a loop thread, and must not block.
        They see the handler's context variables, and their calls inherit no deadline.
        """
        vars(self).setdefault("_cancel_hooks", []).append(isolated(hook))  # atomic
        if self._call.cancelled:
            self.run_cancel_hooks()

    def run_cancel_hooks(self) -> None:
        """Run each hook once. For `ServerCall`, not for handlers. Not for users."""
        while self._cancel_hooks:
            try:
                hook = self._cancel_hooks.pop(0)  # atomic: two threads may be here
            except IndexError:
                return
            hook()

    def drop_cancel_hooks(self) -> None:
        """Forget the hooks of an answered call: they often refer to it. For `ServerCall`.

        Not for users.
        """
        vars(self).get("_cancel_hooks", []).clear()

    def on_disconnect(self, key: object, hook: Callable[[], object]) -> bool:
        """Run `hook` once when the caller's connection closes, even after this call has ended.

        The hook runs on a loop thread and must not block. It replaces an earlier hook of the
        connection with an equal `key`. This method is thread-safe.

        Returns:
            False if the hook was not added, because the connection has closed or has 64 hooks.
        """
        return bool(self._call.owner.end_hooks.add(key, isolated(hook)))

    # -- the server's stop --------------------------------------------------------------

    @property
    def stopping(self) -> bool:
        """True once the server takes no new calls; those that run have `drain_s` to end."""
        return bool(self._call.owner.stop_notice.is_set())

    def wait_stopping(self, timeout_s: float | None = None) -> bool:
        """Block until the server is `stopping` or the call is cancelled; then return True.

        Return False if `timeout_s` expires first.
        """
        event = self._stop_event
        if event is None:
            event = self._stop_event = threading.Event()
            self.on_cancel(event.set)
        with self._call.owner.stop_notice.waking(event.set):
            return event.wait(timeout_s)

    async def wait_stopping_async(self, timeout_s: float | None = None) -> bool:
        """Wait like `wait_stopping` in an async handler. Cancelling the call cancels the task."""
        import asyncio

        from libevrpc.net.asyncio_bridge import Waiter

        waiter = Waiter()
        with self._call.owner.stop_notice.waking(waiter.wake), contextlib.suppress(TimeoutError):
            await asyncio.wait_for(waiter, timeout_s)
        return self.stopping

    # -- the outcome --------------------------------------------------------------------

    def set_failed(self, text: str, code: StatusCode | int = StatusCode.UNKNOWN) -> None:
        """Fail the call with `text`; what the handler returns is then ignored."""
        if (failure := RpcError(code, text)).code is StatusCode.OK:
            raise UsageError("set_failed with OK: pass the code that says what went wrong")
        self._fail(failure)

    def abort(self, code: Any, details: str = "", trailing_metadata: Pairs = ()) -> NoReturn:
        """Fail the call by raising `RpcError`. The call fails even if the handler catches it.

        A deferred call fails immediately, since its handler may already have returned.
        """
        try:
            super().abort(code, details, trailing_metadata)
        except RpcError as error:
            if self.deferred:
                self.defer().fail(error)
            raise

    def failed(self) -> bool:
        """Return True once `set_failed` was called."""
        return self._failure is not None

    def error_text(self) -> str:
        """Return the text given to `set_failed`; empty if it was not called."""
        return "" if self._failure is None else self._failure.text

    @property
    def failure(self) -> RpcError | None:
        """The error that `set_failed` made, None without one."""
        return self._failure

    def defer(self) -> Deferred:
        """Defer the reply, and return an object with which any thread can send it later.

        The handler's return value is ignored, so it can return and free its worker. The deadline
        still applies.
        """
        self.deferred = True
        return Deferred(self._call, self)

    def accept_stream(self, *response: Any) -> Stream:
        """Accept the raw stream that the caller has offered. The stream outlives the call.

        The stream opens when the reply is sent. To use the stream in this handler, pass the reply
        as `response`. Otherwise, hand the stream to another thread or task and return the reply.

        Raises:
            RpcError: the caller has not offered a stream.
        """
        stream = self._call.stream
        if stream is None or any(stream.streams):
            raise RpcError.from_errno(Errno.BAD_REQUEST, "no stream is offered; use open_stream()")
        stream.accept()
        stream.on_caller_left(self._call.scope.cancel)
        if response and self.defer().reply(*response):
            self._call.deadline_s = math.inf  # a raw stream has no deadline
        return stream


class Deferred:
    """Answers a call after its handler has returned; see `ServerController.defer`.

    It is thread-safe. Only the first answer is sent.
    """

    __slots__ = ("_call", "_controller")

    def __init__(self, call: Controlled, controller: ServerController) -> None:
        self._call = call
        self._controller = controller

    def reply(self, response: Any) -> bool:
        """Send `response`; return False if the call was answered or has ended before.

        After `set_failed`, `set_code` or `abort` of the controller, that failure is sent instead.
        """
        return self._call.finish_deferred(response, self._controller.failure, self._controller)

    def fail(self, error: RpcError) -> bool:
        """Send an error; return False if the call was answered or has ended before."""
        return self._call.finish_deferred(None, error, self._controller)


class EndHooks:
    """What to run when a connection ends. Thread-safe."""

    __slots__ = ("_hooks",)

    def __init__(self) -> None:
        self._hooks: dict[object, Callable[[], object]] | None = {}

    def add(self, key: object, hook: Callable[[], object]) -> bool:
        """See `ServerController.on_disconnect`."""
        hooks = self._hooks
        if hooks is None or (key not in hooks and len(hooks) >= _END_HOOKS_MAX):
            return False
        hooks[key] = hook
        # If the connection has ended meanwhile, either `run` takes the hook or it is removed.
        return self._hooks is not None or hooks.pop(key, None) is None

    def run(self) -> None:
        """Run the hooks, and take no more."""
        hooks, self._hooks = self._hooks, None
        for key in list(hooks or ()):
            if hooks and (hook := hooks.pop(key, None)) is not None:
                hook()
