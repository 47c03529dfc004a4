"""One call as its caller sees it: a deadline, and one or more tries on the servers of a service.

`invoke` makes the call in the caller's thread; `future` drives the same steps from the
background loop.
"""

from __future__ import annotations

import math
import threading
from dataclasses import dataclass
from time import monotonic
from typing import Any

from libevrpc.balancing.endpoints import Endpoint
from libevrpc.balancing.retry import GiveUp, Retry
from libevrpc.client.controller import (
    ClientController,
)
from libevrpc.client.method import MethodSpec
from libevrpc.client.options import CallOptions
from libevrpc.encoding.compress import compress, decompress
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.observe.observer import CallObserver
from libevrpc.protocols.client_connection import (
    CallFailure,
    ClientCall,
    ClientConnection,
)
from libevrpc.protocols.events import Reply
from libevrpc.protocols.prpc.codec import encode_request
from libevrpc.protocols.prpc.extensions import HELLO_FIELD

__all__ = ["Invocation", "Outcome", "WaitForRegistry", "invoke", "no_server_error", "plain_reply"]

_EARLY_S = 0.01
"""A call that ends this near its deadline ends because of it: peers round time-outs down."""
_INHERITED = (
    "; the deadline was inherited from the call that the handler serves (see libevrpc.detached)"
)


@dataclass(frozen=True, slots=True)
class WaitForRegistry:
    """No cached endpoint could be reached: try again once the registry has answered.

    `error` is what the call fails with if that does not happen before its deadline.
    """

    error: RpcError


Outcome = Reply | RpcError | Retry | WaitForRegistry
"""What follows from a try: the reply, the error to raise, another try, or a wait before it."""


def invoke(options: CallOptions, payload: bytes) -> Any:
    """Make a call in the caller's thread and return the response.

    A usual call to the only server needs an `Invocation` only if its first try fails.

    Raises:
        RpcError: the call failed.
    """
    only = options.router.only
    if (
        only is None
        or not options.usual
        or len(payload) > options.settings.request_bytes_max
        or (connection := only[1].ready_connection()) is None
    ):
        return Invocation(options, payload).run()
    spec, call_id, now_s = options.spec, connection.next_id(), monotonic()
    options.router.count_call(now_s)
    call = options.call_class(call_id, now_s + options.timeout_s)
    connection.run(call, spec.encoder.encode(call_id, payload, options.timeout_ms))
    reply = plain_reply(call, spec)
    if reply is None:
        return Invocation(options, payload).run_after(call, only[0])
    return spec.parse(reply.payload)


def plain_reply(call: ClientCall, spec: MethodSpec) -> Reply | None:
    """Return the reply of a finished try if it is a success that `spec.parse` takes as it is."""
    reply = call.reply
    if reply is None or call.failure is not None or reply.error_code or reply.compress_type:
        return None
    return reply if reply.content_type == spec.content_type else None


class Invocation:
    """A call with its deadline, its tries and the servers that they went to. One thread at a time.

    Args:
        options: method, route and what the caller has set.
        payload: the encoded request.

    Raises:
        RpcError: 1003, the request is too long; 1008, no time is left.
    """

    # The defaults are attributes of the class: most calls set few of them.
    _retries = 0
    _free_retries = 0  # after tries on unlisted endpoints; `retries_max` does not count them
    _waited = False
    _waits_for_dial = False
    _idle_connection_met = False
    _tried: tuple[Endpoint, ...] = ()
    _observer: CallObserver | None = None

    def __init__(self, options: CallOptions, payload: bytes) -> None:
        self._options = options
        self._payload = payload
        self._started_s = self._try_s = now_s = monotonic()
        self._deadline_s = now_s + options.timeout_s
        self._endpoint: Endpoint | None = None
        self._usual = options.usual  # until the call has waited or failed: then less time is left
        if not options.usual or len(payload) > options.settings.request_bytes_max:
            self._prepare()

    def _prepare(self) -> None:
        """Observe, compress and check a request that is not a usual one."""
        options = self._options
        settings, controller = options.settings, options.controller
        if settings.observe is not None:
            self._observer = settings.observe(options.spec.service, options.spec.method)
        compress_type = settings.compress_type
        if controller is not None:
            controller.reset()
            compress_type = controller.compress_type or compress_type
        if options.timeout_s <= 0.0:  # what is left of a deadline that has passed
            text = "the deadline had passed before the call was made"
            raise self._fail(RpcError.from_errno(Errno.TIMED_OUT, text))
        if compress_type:
            self._payload = compress(compress_type, self._payload)
        size = len(self._payload) + (0 if controller is None else len(controller.attachment))
        if size > settings.request_bytes_max:
            text = f"request of {size} bytes, limit {settings.request_bytes_max} (body_bytes_max)"
            raise self._fail(RpcError.from_errno(Errno.BAD_REQUEST, text))

    def servers(self) -> tuple[Endpoint, ...]:
        """Return where the call has gone so far. Not for users."""
        return self._tried if self._endpoint is None else (*self._tried, self._endpoint)

    def avoid_servers_of(self, other: Invocation) -> None:
        """Go elsewhere than `other`, if possible. Not for users."""
        self._tried = other.servers()

    # -- in the caller's thread ---------------------------------------------------------

    def run(self, call: ClientCall | None = None) -> Any:
        """Make the call, with retries, and return the response; `call` is a try that is done.

        Raises:
            RpcError: the call failed.
        """
        while True:
            outcome = self._evaluate(call or self._run_try())
            if isinstance(outcome, Reply):
                return self._options.spec.parse(outcome.payload)
            if isinstance(outcome, RpcError):
                raise outcome
            self._wait_before_retry(outcome)
            call = None

    def run_after(self, call: ClientCall, endpoint: Endpoint) -> Any:
        """Go on with a call whose first try `invoke` has made on `endpoint`; see `run`."""
        self._endpoint, self._deadline_s = endpoint, call.deadline_s
        self._started_s = self._try_s = call.deadline_s - self._options.timeout_s
        return self.run(call)

    def _run_try(self) -> ClientCall:
        """Send the request to a server, and wait until that try is done."""
        while (connection := self._next_connection()) is None:
            self._wait_until(self._options.router.has_endpoints)
        call_class = self._options.call_class if self._usual else self._call_class()
        call = call_class(connection.next_id(), self._deadline_s)
        frame = self._frame(connection, call.correlation_id)
        try:
            connection.run(call, frame)
        except BaseException:  # Ctrl-C, or what another signal handler raises
            assert self._endpoint is not None
            self._options.router.released(self._endpoint, self._try_s)
            raise
        return call

    def _wait_before_retry(self, step: Retry | WaitForRegistry) -> None:
        if isinstance(step, WaitForRegistry):
            self._wait_until(self._options.router.registry_answered, step.error)
        elif step.delay_s:
            self._options.router.client_closed.wait(step.delay_s)

    def _wait_until(self, event: threading.Event, error: RpcError | None = None) -> None:
        """Block until `event` of the router is set.

        Raises:
            RpcError: it was not set before the deadline. `error` is that of the last try, if any.
        """
        self._waited, self._usual = True, False
        left_s = self._deadline_s - monotonic()
        if left_s <= 0.0 or not event.wait(left_s):
            raise self._fail(self._wait_error(error))

    def _wait_error(self, error: RpcError | None) -> RpcError:
        """Return the error of a call that waited for endpoints until its deadline."""
        registry_error = self._options.router.registry_error()
        if error is None:
            return registry_error or no_server_error(self._options.spec)
        return error if registry_error is None else _joined(error, registry_error)

    # -- one try ------------------------------------------------------------------------

    def _next_connection(self) -> ClientConnection | None:
        """Choose a server; return its connection, or None where no server is known.

        Raises:
            RpcError: the client is closed, or every server is at its limit.
        """
        router = self._options.router
        if not self._usual and self._retries:
            self._try_s = monotonic()
        elif router.only is not None:
            router.count_call(self._try_s)
        try:
            picked = router.only or router.pick(self._options.key, self._tried, self._try_s)
        except RpcError as exc:
            raise self._fail(exc) from None
        if picked is None:
            return None
        self._endpoint, channel = picked
        return channel.connection()

    def _call_class(self) -> type[ClientCall]:
        """Return the class for a try.

        A `RepeatableCall` leaves a server that is silent; the last try stays where it is.
        """
        retries_left = self._retries - self._free_retries < self._options.router.retries_max
        return self._options.call_class if retries_left else ClientCall

    def _frame(
        self, connection: ClientConnection, call_id: int, fields: dict[str, str] | None = None
    ) -> Any:
        """Return the request as it is sent on `connection`; `fields` are added to the metadata.

        Raises:
            RpcError: it cannot be encoded, or is too long.
        """
        options = self._options
        if self._usual and fields is None and connection.open and not connection.needs_hello:
            return options.spec.encoder.encode(call_id, self._payload, options.timeout_ms)
        self._waits_for_dial = not connection.open
        sends_hello = connection.needs_hello
        if sends_hello:
            fields = {**(fields or {}), HELLO_FIELD: options.settings.hello_field}
        try:
            frame = self._any_frame(call_id, fields)
        except RpcError as exc:
            # The server is not at fault, and has no call in flight for this request.
            assert self._endpoint is not None
            self._options.router.released(self._endpoint, self._try_s)
            raise self._fail(exc) from None
        if sends_hello:
            connection.needs_hello = False
        return frame

    def _any_frame(self, call_id: int, fields: dict[str, str] | None) -> Any:
        """Encode the request of a try in any protocol, with all that is sent beside it."""
        options = self._options
        spec, settings, controller = options.spec, options.settings, options.controller
        timeout_ms = options.timeout_ms
        if self._retries or self._waited:
            timeout_ms = max(1, math.ceil((self._deadline_s - monotonic()) * 1000.0))
        attachment, compress_type, log_id = b"", settings.compress_type, 0
        if controller is not None:
            attachment, log_id = controller.attachment, controller.log_id
            compress_type = controller.compress_type or compress_type
        if options.metadata:
            fields = {**options.metadata, **(fields or {})}
        if self._observer is not None:
            assert self._endpoint is not None
            request_bytes = len(self._payload) + len(attachment)
            self._observer.on_request(self._endpoint.address, request_bytes, log_id, timeout_ms)
        if spec.make_frame is not None:
            return spec.make_frame(call_id, self._payload)
        if spec.make_grpc is not None:
            return spec.make_grpc(call_id, self._payload, timeout_ms, fields or {}, compress_type)
        if not (attachment or compress_type or fields or log_id or settings.checksum):
            return spec.encoder.encode(call_id, self._payload, timeout_ms)
        frame = encode_request(
            spec.service,
            spec.method,
            call_id,
            self._payload,
            timeout_ms=timeout_ms,
            content_type=spec.content_type,
            attachment=attachment,
            compress_type=compress_type,
            user_fields=fields,
            log_id=log_id,
            checksum=settings.checksum,
        )
        if len(frame) > settings.frame_bytes_max:
            text = f"request of {len(frame)} bytes, limit {settings.frame_bytes_max}"
            raise RpcError.from_errno(Errno.BAD_REQUEST, text)
        return frame

    def _evaluate(self, call: ClientCall) -> Outcome:
        """Return what follows from a finished try."""
        failure = call.failure
        reply = call.reply
        router = self._options.router
        now_s = monotonic()
        if failure is not None:
            return self._after_failure(failure, now_s)
        assert reply is not None
        assert self._endpoint is not None
        if reply.error_code:
            error = RpcError.from_errno(reply.error_code, reply.error_text, reply.user_fields)
            return self._after_error(error, True, now_s, error.errno == Errno.STOPPING)
        # The time of a dial does not predict how long the next call takes.
        latency_s = 0.0 if self._waits_for_dial else now_s - self._try_s
        router.succeeded(
            self._endpoint, now_s, latency_s, self._options.spec.label, self._waited_s(now_s)
        )
        if reply.compress_type or reply.content_type:
            try:
                self._decode_payload(reply)
            except RpcError as exc:
                return self._fail(RpcError.from_errno(Errno.BAD_RESPONSE, exc.text))
        controller = self._options.controller
        if controller is not None:
            self._note_end(controller, now_s)
            controller.note_reply(reply)
        if self._observer is not None:
            sized = isinstance(reply.payload, bytes)  # TinyRPC's payloads have no length
            self._observer.on_reply(len(reply.payload) + len(reply.attachment) if sized else None)
        return reply

    def _decode_payload(self, reply: Reply) -> None:
        """Decompress the payload and convert it to the content type that `spec.parse` takes.

        Raises:
            RpcError: the payload is not what the reply's header says.
        """
        if reply.compress_type:
            limit = self._options.settings.inflated_bytes_max
            reply.payload = decompress(reply.compress_type, reply.payload, limit)
        convert_reply = self._options.spec.convert_reply
        if reply.content_type and convert_reply is not None:
            reply.payload = convert_reply(reply.payload, reply.content_type)

    def _after_failure(
        self, failure: CallFailure, now_s: float
    ) -> RpcError | Retry | WaitForRegistry:
        """Return what follows from a try that got no reply."""
        if failure.stale and not failure.sent and not self._idle_connection_met:
            # The server has just ended this connection because it was idle: that is no fault of
            # the server, and costs the call none of its retries.
            self._idle_connection_met = True
            assert self._endpoint is not None
            self._options.router.released(self._endpoint, now_s)
            return Retry(0.0)
        error = RpcError.from_errno(failure.errno, failure.text)
        broken = error.code is StatusCode.UNAVAILABLE
        return self._after_error(error, failure.sent, now_s, broken)

    def _after_error(
        self, error: RpcError, sent: bool, now_s: float, broken: bool
    ) -> RpcError | Retry | WaitForRegistry:
        """Return what follows from a failed try.

        Args:
            error: what it failed with.
            sent: the request may have reached the server.
            now_s: the present.
            broken: the connection failed, or the server is stopping.
        """
        router = self._options.router
        endpoint = self._endpoint
        assert endpoint is not None
        waited_s, options = self._waited_s(now_s), self._options
        if self._is_cut_short(error, now_s):
            router.cut_short(endpoint, options.spec.label, now_s, waited_s, options.own_timeout_s)
        else:
            router.failed(endpoint, error, now_s, now_s - self._try_s, broken)
        if broken and not sent and not router.is_listed(endpoint):
            # The endpoint comes from the cache, or has left the list meanwhile: the server is
            # probably gone. This try costs the call none of its retries.
            self._free_retries += 1
            self._note_try(endpoint, error)
            return Retry(0.0) if router.has_untried(self._tried) else WaitForRegistry(error)
        step = router.next_step(
            error,
            sent=sent,
            idempotent=self._options.idempotent,
            retries=self._retries - self._free_retries,
            now_s=now_s,
            deadline_s=self._deadline_s,
        )
        match step:
            case Retry():
                self._note_try(endpoint, error)
                return step
            case GiveUp():
                registry_error = router.registry_error() if broken and not sent else None
                return self._fail(
                    error if registry_error is None else _joined(error, registry_error)
                )

    def _waited_s(self, now_s: float) -> float:
        """Return how long the server has left this try unanswered; 0: that is not known."""
        return now_s - self._try_s

    def _is_cut_short(self, error: RpcError, now_s: float) -> bool:
        """Return True if an inherited deadline has ended the call, or cancelled its handler."""
        expired = self._options.own_timeout_s > 0.0 and now_s >= self._deadline_s - _EARLY_S
        return expired and error.code in (StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED)

    def _note_try(self, endpoint: Endpoint, error: RpcError) -> None:
        if self._observer is not None:
            self._observer.on_retry(error)
        self._usual = False
        self._retries += 1
        if endpoint not in self._tried:
            self._tried = (*self._tried, endpoint)

    def _fail(self, error: RpcError) -> RpcError:
        """Give the error that ends the call to observer and controller; return the error."""
        if self._is_cut_short(error, monotonic()) and _INHERITED not in error.text:
            text = error.text + _INHERITED
            error = RpcError(error.code, text, errno=error.errno, details=error.details)
        if self._observer is not None:
            self._observer.on_reply(error)
        controller = self._options.controller
        if controller is not None:
            self._note_end(controller, monotonic())
            controller.note_error(error)
        return error

    def _note_end(self, controller: ClientController, now_s: float) -> None:
        controller.peer = self._endpoint.address if self._endpoint is not None else ""
        controller.retries = self._retries
        controller.latency_s = now_s - self._started_s


def _joined(error: RpcError, registry_error: RpcError) -> RpcError:
    """Return the error of a call's last try with the text of the registry's error."""
    text = f"{error.text}; {registry_error.text}"
    return RpcError(error.code, text, errno=error.errno, details=error.details)


def no_server_error(spec: MethodSpec) -> RpcError:
    """Return the error of a call for which no server is known."""
    text = f"no server of {spec.service} is known"
    return RpcError(StatusCode.UNAVAILABLE, text, errno=Errno.FAILED_SOCKET)
