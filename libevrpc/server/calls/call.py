"""One call of a client: decode its request, run the handler, encode and send the reply.

A call runs on a worker, or on its pool thread if its method is declared inline.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Mapping
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any

from libevrpc.call.scope import SCOPE, CallScope, current_scope
from libevrpc.encoding.compress import compress, decompress
from libevrpc.errors import (
    ERROR_TEXT_BYTES_MAX,
    STATUS_ERRNO_BASE,
    Errno,
    RpcError,
    StatusCode,
    status_of,
)
from libevrpc.net.pieces import Frame
from libevrpc.observe.failures import log_failure
from libevrpc.observe.tracebacks import escape_traceback
from libevrpc.protocols.adapter import EXPIRED, AdapterRequest
from libevrpc.protocols.events import Request, UsualRequest
from libevrpc.protocols.prpc.codec import (
    META_ROOM_BYTES,
    encode_error,
    encode_reply,
    encode_usual_reply,
    request_of,
)
from libevrpc.protocols.prpc.extensions import is_oneway
from libevrpc.server.calls.controller import ServerController
from libevrpc.server.calls.methods import FAST_HANDLER_S, Handling, MethodEntry
from libevrpc.server.processes.forks import end_child

if TYPE_CHECKING:
    from libevrpc.server.session import Session

__all__ = [
    "ServerCall",
    "dropped_frame",
    "note_duration",
    "observe_no_reply",
    "observe_reply",
    "run_direct",
    "running_call",
    "too_long",
    "warn_slow",
]

log = logging.getLogger(__name__)
log.addFilter(escape_traceback)

_REQUEST_ALONE = Handling.REQUEST
_WARN_EVERY_S = 10.0
_EARLY_S = 0.005
"""A cancel this near the deadline is due to the client's own, which is a little earlier."""
_ERRNO_MAX = 0x7FFFFFFF
"""Error numbers are positive int32 values."""
_SYSTEM_ERRNO_MAX = 133
_REPEATABLE_ERRNOS = frozenset(
    {
        Errno.STOPPING,
        Errno.LIMIT,
        Errno.OVERCROWDED,
        Errno.FAILED_SOCKET,
        Errno.EOF,
        Errno.CLOSED,
        Errno.TLS,
        1007,  # "send a backup request": brpc's Controller::OnVersionedRPCReturned sends another
        1017,  # no HTTP/2 stream left
        Errno.REJECTED,
    }
)
"""Numbers after which a client may repeat a call: it was not executed, or its connection was lost.
With the system's numbers they include all after which brpc's clients repeat a call by default
(RpcRetryPolicy::DoRetry)."""


class ServerCall:
    """A call in flight. The thread that takes it out of `Session.in_flight` answers it, once.

    Attributes:
        session: the connection that the request came on.
        decoded: its request; a usual one is replaced when `request` is first read.
        entry: the method that it calls.
        deadline_s: monotonic instant at which the caller stops waiting.
        arrived_s, started_s, returned_s: when its stages began; 0: not yet, or not measured.
        number: its position among its session's calls for the workers, from 1; 0: inline.
        started: a thread has begun to run it.
        cancelled: the caller no longer waits for the reply.
        controller: of the handler; None while there is none, and once the call is answered.
        scope: links the handler's own calls to this one.
        replied_early: a deferred reply was sent, so the handler may outlive its call.
    """

    __slots__ = (
        "arrived_s",
        "cancelled",
        "controller",
        "deadline_s",
        "decoded",
        "entry",
        "number",
        "replied_early",
        "returned_s",
        "scope",
        "session",
        "started",
        "started_s",
    )

    def __init__(
        self,
        session: Session,
        decoded: Request | UsualRequest,
        entry: MethodEntry,
        deadline_s: float,
        arrived_s: float = 0.0,
    ) -> None:
        self.session = session
        self.decoded = decoded
        self.entry = entry
        self.deadline_s = deadline_s
        self.arrived_s = arrived_s
        self.started_s = self.returned_s = 0.0
        self.number = 0
        self.started = self.cancelled = self.replied_early = False
        self.scope = CallScope()
        self.controller: ServerController | None = None

    @property
    def request(self) -> Request:
        """The request with all its fields. Thread-safe."""
        decoded = self.decoded
        if isinstance(decoded, tuple):
            decoded = self.decoded = request_of(decoded)
        return decoded

    @property
    def oneway(self) -> bool:
        """True if its caller reads no reply, although gRPC sends one. Thread-safe."""
        request = self.request
        return is_oneway(request) or (isinstance(request, AdapterRequest) and request.reply_unread)

    @property
    def awaited(self) -> bool:
        """True while a caller waits for the reply, or is on the raw stream that followed it."""
        return not (self.oneway or (self.replied_early and self.deadline_s < inf))

    def run(self) -> None:
        """Call the handler in a context of its own, and answer. Worker or pool thread.

        Never raises: an exception of the handler is logged and becomes an error reply.
        """
        self.session.context.copy().run(self._run_plain)

    def _run_plain(self) -> None:
        session, decoded, entry = self.session, self.decoded, self.entry
        self.started = True  # before `in_flight` is read: `Session.abort` pops first, then reads
        if self not in session.in_flight:  # its deadline passed before a worker took it
            return
        try:
            self.scope.call = self
            SCOPE.set(self.scope)
            self.started_s = started_s = monotonic()
            handler = entry.handler if started_s < entry.times.due_s else entry.times.run
            controller: ServerController | None = None
            if isinstance(decoded, tuple):
                arguments = entry.decode(decoded[2], decoded[0].content_type)
            else:
                arguments = self._arguments(decoded)
            if entry.handling is _REQUEST_ALONE:
                result = handler(arguments)
            elif entry.internal:
                result = handler(arguments, self)
            else:
                controller = self.controller = ServerController(self)
                result = handler(arguments, controller)
            self.returned_s = monotonic()  # before `in_flight` is read: see `settled`
            if controller is None or controller.deferred is None or self not in session.in_flight:
                self.scope.call = None
            if session.abandoned:
                end_child(None)
            if (took_s := self.returned_s - started_s) + 2.0 * entry.mean_s > FAST_HANDLER_S:
                entry.measured(took_s)  # otherwise it stays fast by a wide margin
            if controller is not None:
                if controller.failure is not None:
                    raise controller.failure
                if controller.deferred is None:
                    self.reply(result, controller)
            else:
                self.reply(result, None)
        except BaseException as exc:  # noqa: BLE001 - sys.exit() must not end the worker
            self.scope.call = None
            if session.abandoned:
                end_child(exc)
            self.fail_with(exc)

    def fail_with(self, exc: BaseException, *, in_reply: bool = False) -> bool:
        """Answer with an exception of the handler, or of encoding its reply; see `fail`."""
        failure = None if self.controller is None else self.controller.failure
        try:
            return self._fail_with(exc, in_reply)
        except BaseException:  # noqa: BLE001 - it is logged
            log_failure(log, "error cannot be sent method=%s", self.entry.label)
            self.controller = None  # its metadata may be the cause
            text = f"the handler has failed with {type(exc).__name__}, which cannot be sent"
            return self.fail(Errno.INTERNAL, text)
        finally:
            if failure is not None:  # its frames refer to the controller, which makes a cycle
                failure.__traceback__ = None

    def _fail_with(self, exc: BaseException, in_reply: bool) -> bool:
        if self.request.offer is not None:
            self.request.stream.on_handler_error()
        if isinstance(exc, RpcError):
            return self.fail(exc.errno, exc.text, exc.code, exc.details)
        failure = self.controller.failure if self.controller is not None else None
        if failure is not None and hasattr(self.controller, "code_is_set"):  # as grpcio's bases do
            return self.fail_with(failure)
        names = self.entry.service, self.entry.method
        if in_reply and isinstance(exc, Exception):
            log.error("reply cannot be sent method=%s.%s", *names, exc_info=exc)
            text = f"reply or its metadata cannot be sent: {_described(exc)}"
            return self.fail(Errno.BAD_RESPONSE, text, StatusCode.INTERNAL)
        log.error("handler failed method=%s.%s", *names, exc_info=exc)
        return self.fail(Errno.INTERNAL, _described(exc), StatusCode.UNKNOWN)

    def _arguments(self, request: Request) -> Any:
        """Decode the handler's arguments."""
        if isinstance(request, AdapterRequest):
            return request.writer.decode(self.entry, request)
        payload = request.payload
        if request.compress_type:
            limit_bytes = self.session.settings.inflated_bytes_max
            payload = decompress(request.compress_type, payload, limit_bytes)
        return self.entry.decode(payload, request.content_type)

    def reply(self, result: Any, controller: ServerController | None) -> bool:
        """Encode and send a result, with the metadata and attachment of the controller.

        Thread-safe. Return False if the call has ended. A result that cannot be sent becomes
        an error reply.
        """
        session, decoded = self.session, self.decoded
        try:
            extras = controller is not None and (
                controller.response_attachment
                or controller.response_fields
                or controller.compress_type
            )
            if isinstance(decoded, tuple) and not extras:
                payload = self.entry.encode(result, decoded[0].content_type)
                if len(payload) > session.reply_bytes_max:
                    raise too_long(session, len(payload))
                frame = encode_usual_reply(decoded[0], decoded[1], payload)
                answered = session.reply(self, frame, None)
            else:
                answered = self._reply_in_full(self.request, result, controller)
        except Exception as exc:  # noqa: BLE001 - it is logged
            return self.fail_with(exc, in_reply=True)
        if answered:
            self.controller = None  # breaks a reference cycle, which only the collector would free
            took_s = (self.returned_s if controller is None else monotonic()) - self.arrived_s
            if took_s > session.settings.slow_call_s:
                self.note_end(None)
            else:
                self.entry.latency.pending.append(took_s)
        return answered

    def note_end(self, error: RpcError | None) -> None:
        """Count its duration, and keep it for /rpcz if it has failed or was slow. Once."""
        entry, session, now_s = self.entry, self.session, monotonic()
        entry.latency.pending.append(took_s := now_s - self.arrived_s)
        entry.latency.fold()
        if error is not None or (took_s > session.settings.slow_call_s and not any(entry.streams)):
            started_s = self.started_s or (
                self.arrived_s if self.started or entry.inline else now_s
            )
            returned_s = self.returned_s or now_s
            stages_s = started_s - self.arrived_s, returned_s - started_s, now_s - returned_s
            session.history.add(entry, session.peer, error, stages_s)

    def _reply_in_full(
        self, request: Request, result: Any, controller: ServerController | None
    ) -> bool:
        """Send a result by the protocol of its request, with all that the controller adds."""
        session = self.session
        if isinstance(request, AdapterRequest):
            answer = request.writer.encode(self.entry, request, result, controller)
            if isinstance(answer, bytes):
                _check_length(session, len(answer))
            return session.reply_adapter(self, answer)
        payload = self.entry.encode(result, request.content_type)
        attachment, compress_type, fields = b"", 0, None
        if controller is not None:
            attachment, compress_type = controller.response_attachment, controller.compress_type
            fields = controller.response_fields
        if compress_type:
            payload = compress(compress_type, payload)
        reply_bytes = len(payload) + len(attachment)
        _check_length(session, reply_bytes)
        frame = encode_reply(
            request.correlation_id,
            payload,
            attachment=attachment,
            compress_type=compress_type,
            content_type=request.content_type,
            user_fields=fields,
        )
        if fields:  # they may need more than the room that is kept for them
            _check_length(session, len(frame) - META_ROOM_BYTES)
        return session.reply(self, frame, reply_bytes)

    def fail(
        self,
        errno: int,
        text: str,
        code: StatusCode | None = None,
        details: Mapping[Any, Any] | None = None,
    ) -> bool:
        """Answer with an error. Thread-safe; return False if the call has ended."""
        status = status_of(errno) if code is None else code
        fields = dict(details or {})
        controller, adapted = self.controller, isinstance(self.request, AdapterRequest)
        if controller is not None and (self.request.stream or not adapted):  # gRPC or PRPC
            with contextlib.suppress(TypeError, ValueError):  # the handler may have set anything
                fields.update(controller.response_fields)
        error = _sendable_error(errno, text, status, fields)
        if adapted:
            answered = self.session.reply_adapter(self, error)
        else:
            answered = self.session.reply(self, _error_frame(self.request, error), error)
        if answered:
            self.note_end(error)
        return answered

    def cancel(self) -> None:
        """Mark the call as cancelled and run the handler's hooks for that.

        For the thread that took the call out of `Session.in_flight`.
        """
        self.cancelled = True
        self.note_end(error := self.cancel_error())
        self.scope.cancel(error)
        controller = self.controller
        if controller is not None:
            controller.run_cancel_hooks()
        if self.request.stream is not None:
            self.request.stream.end(error, drop=True)
        self.settled(None, None)

    def cancel_error(self) -> RpcError:
        """Return why a cancelled call has ended."""
        if monotonic() >= self.deadline_s - _EARLY_S:
            return RpcError.from_errno(Errno.TIMED_OUT, EXPIRED)
        return RpcError(StatusCode.CANCELLED, "the call was cancelled, or its connection closed")

    def release(self) -> None:
        """Give back what the call holds beside its request; a plain one holds nothing."""

    def settled(self, result: Any, error: RpcError | None) -> None:
        """Note that a deferred reply was sent, or the call was cancelled. Thread-safe."""
        if self.returned_s:  # otherwise the handler's thread closes the scope
            self.scope.call = None


def run_direct(
    session: Session, entry: MethodEntry, request: UsualRequest, started_s: float
) -> bytes | tuple[BaseException, bool]:
    """Run an inline handler without a `ServerCall`: no other thread can answer or cancel its call.

    Return the encoded result, or the exception and whether the handler had returned before it.
    The caller gives it a context of its own.
    """
    head, _, payload = request
    handler = entry.handler if started_s < entry.times.due_s else entry.times.run
    timeout_s, limit_s = head.timeout_ms / 1000.0, session.settings.call_timeout_max_s
    scope, returned = CallScope(), False
    scope.call = started_s + (timeout_s if 0.0 < timeout_s < limit_s else limit_s)
    SCOPE.set(scope)
    try:
        result = handler(entry.decode(payload, head.content_type))
        if session.abandoned:
            end_child(None)
        returned = True
        payload = entry.encode(result, head.content_type)
        if len(payload) > session.reply_bytes_max:
            raise too_long(session, len(payload))
    except BaseException as exc:  # noqa: BLE001 - sys.exit() must not end the thread
        if session.abandoned:
            end_child(exc)
        return exc, returned
    finally:
        scope.call = None
    return payload


def running_call() -> ServerCall | None:
    """Return the call whose handler is the caller of this function; None outside of handlers.

    Thread-safe.
    """
    scope = current_scope()
    call = None if scope is None else scope.call
    return call if isinstance(call, ServerCall) else None


def _check_length(session: Session, payload_bytes: int) -> None:
    """Refuse a reply that is longer than peers accept.

    Raises:
        RpcError: 2002, over the limit for bodies.
    """
    if payload_bytes > session.reply_bytes_max:
        raise too_long(session, payload_bytes)


def too_long(session: Session, payload_bytes: int) -> RpcError:
    """Return the error for a reply that is longer than peers accept."""
    text = f"reply of {payload_bytes} bytes, limit {session.reply_bytes_max} (body_bytes_max)"
    return RpcError.from_errno(Errno.BAD_RESPONSE, text)


def _described(exc: BaseException) -> str:
    """Return type and text of an exception; the type alone if it cannot be printed."""
    try:
        text = f"{type(exc).__name__}: {exc}"
    except Exception:
        log.exception("exception cannot be printed type=%s", type(exc).__name__)
        text = type(exc).__name__
    return text[:ERROR_TEXT_BYTES_MAX]


def _error_frame(request: Request, error: RpcError) -> Frame:
    user_fields = {**error.details, "grpc-status": str(int(error.code))}
    return encode_error(request.correlation_id, error.errno, error.text, user_fields)


def dropped_frame(request: Request, reason: str) -> Frame:
    """Return the error that replaces a reply for which there is no room.

    Its number is not 1011: brpc's servers send that before they call a method, so its clients
    repeat the call.
    """
    code = StatusCode.RESOURCE_EXHAUSTED
    text = f"the method was executed, its reply dropped: {reason} (unsent_bytes_max)"
    return _error_frame(request, RpcError(code, text, errno=STATUS_ERRNO_BASE + code))


def _sendable_error(errno: int, text: str, code: StatusCode, fields: Mapping[Any, Any]) -> RpcError:
    """Return the error without what cannot be sent: the caller waits for an answer.

    The handler was executed. If it failed with a number that means the contrary, as when it passes
    on the error of another server, the number is replaced: the client would repeat the call.
    """
    if code is StatusCode.OK or not 0 < errno <= _ERRNO_MAX:
        errno, code = Errno.INTERNAL, StatusCode.INTERNAL
    cancelled = errno == Errno.CANCELLED and code is StatusCode.CANCELLED
    if (errno in _REPEATABLE_ERRNOS or errno <= _SYSTEM_ERRNO_MAX) and not cancelled:
        errno = STATUS_ERRNO_BASE + code
    details = {
        key: value
        for key, value in fields.items()
        if isinstance(key, str) and isinstance(value, str)
    }
    return RpcError(code, str(text), errno=errno, details=details)


def observe_reply(request: Request, outcome: RpcError | int | None) -> None:
    """Report the end of a call to its observer, if it has one. The thread that answers it."""
    observer, request.observer = request.observer, None
    if observer is not None:
        observer.on_reply(outcome)


def observe_no_reply(calls: list[ServerCall], reason: str) -> None:
    """Report the end of those calls to their observers that were not answered."""
    for call in calls:
        observer, call.request.observer = call.request.observer, None
        if observer is not None:
            observer.on_no_reply(reason)


def note_duration(session: Session, entry: MethodEntry, started_s: float) -> None:
    """Count a call over `QUICK_S` that has succeeded without a `ServerCall`."""
    entry.latency.pending.append(took_s := monotonic() - started_s)
    if took_s > session.settings.slow_call_s:
        session.history.add(entry, session.peer, None, (0.0, took_s, 0.0))
    if took_s > session.settings.inline_warn_s and entry.inline:
        warn_slow(entry, started_s)


def warn_slow(entry: MethodEntry, started_s: float) -> None:
    """Log an inline handler that blocked its pool thread, not more often than every 10 s."""
    now_s = monotonic()
    # Internal methods, such as the heartbeat, are no handlers of the program: users cannot act on
    # a warning about them. They seem slow whenever the pool thread waits for the interpreter.
    if now_s >= entry.warn_again_s and not entry.internal:
        entry.warn_again_s = now_s + _WARN_EVERY_S
        log.warning(
            "inline handler blocked its pool thread method=%s.%s ms=%.1f",
            entry.service,
            entry.method,
            (now_s - started_s) * 1000.0,
        )
