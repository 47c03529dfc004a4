"""gRPC on a server's port: each HTTP/2 stream becomes an `AdapterRequest`."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from functools import partial
from typing import Any
from urllib.parse import unquote

from google.protobuf.message import DecodeError
from h2 import events
from h2.errors import ErrorCodes

from libevrpc.call.stream import UNARY
from libevrpc.encoding.compress import CompressType, compress, decompress
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.net.transport import Transport
from libevrpc.protocols.adapter import AdapterRequest, BodyWriter, Callee, MissingMethod, Out
from libevrpc.protocols.adapter_context import AdapterContext
from libevrpc.protocols.events import Event, Multiplexed, SendNow
from libevrpc.protocols.grpc import builtin
from libevrpc.protocols.grpc.headers import (
    ACCEPT_ENCODING,
    CONTENT_TYPES,
    MEDIA_TYPES,
    Headers,
    read_metadata,
    write_metadata,
    write_status,
)
from libevrpc.protocols.grpc.link import (
    STREAM_ID_MAX,
    WINDOW_BYTES,
    Compressed,
    GrpcCall,
    GrpcStream,
    Link,
    exhausted,
)
from libevrpc.protocols.http.call_mapping import bearer_of, compression_of, timeout_ms_of
from libevrpc.protocols.prpc.extensions import ONEWAY_FIELD

WATCH_EVERY_S = 0.5
"""How often the health of watched services is compared with what was sent."""
QUERIES_AT_ONCE_MAX = 1024
"""Of reflection, in one read: the loop answers them, and a frame has room for 50,000."""
_OK = ("grpc-status", "0")
_GOAWAY = 7


class _Call(GrpcCall):
    builtin = ""  # its path, if the link itself answers
    responded = False  # the headers are sent
    http_status = "200"
    content_type = 0


class _ServerStream(GrpcStream):
    def send_headers(self, fields: Mapping[str, str]) -> None:
        """Send the headers of the response with this metadata, unless they are sent."""
        call, link = self._call, self._call.link
        assert isinstance(link, ServerLink)
        assert isinstance(call, _Call)
        if not call.responded:
            headers = write_metadata(fields)
            with link.locked():
                link.begin_response(call, headers)

    def _write(self, data: bytes) -> None:
        self.send_headers({})
        super()._write(data)


class ServerLink(Link[_Call], BodyWriter):
    """The `RequestReader` and `ReplyWriter` of one connection. It sends its bytes itself."""

    buffered_bytes = 0  # reads are not sized by a message

    def __init__(self, context: AdapterContext) -> None:
        super().__init__(context.limits, context.calls_max)
        self._context = context
        self._arriving: dict[_Call, AdapterRequest] = {}  # wait for their one message
        self._watches: dict[_Call, tuple[bytes, bytes]] = {}  # request and last response
        self._checks_health = False
        self._queries = 0
        self._found += [Multiplexed(self), SendNow(b"")]

    # -- requests -----------------------------------------------------------------------

    @property
    def partial(self) -> bool:
        """True in the middle of a request."""
        return bool(self._arriving)

    def receive(self, data: bytes) -> tuple[list[Event], None]:
        """See `RequestReader`. Requests that have ended within the same read are left out."""
        self._queries = 0
        found = self.receive_data(data)
        return [e for e in found if not (isinstance(e, AdapterRequest) and e.stream.closed)], None

    def _on_event(self, event: Any, call: _Call | None) -> None:
        if isinstance(event, events.RequestReceived):
            call = self.calls[event.stream_id] = _Call()
            call.id, call.link = event.stream_id, self
            if len(self.calls) > self._context.calls_max:
                self.drop(call, ErrorCodes.REFUSED_STREAM)
            elif error := self._take_headers(call, event.headers) or self._on_request(call):
                self.fail(call, error)
        elif isinstance(event, events.StreamReset) and call is not None:
            self._stop_receiving(call, RpcError(StatusCode.CANCELLED, "cancelled by the caller"))
            self.drop(call)
        elif isinstance(event, events.StreamEnded) and call is not None:
            self._on_end(call)
        elif isinstance(event, events.DataReceived) and call is not None and call.ending:
            super()._on_event(event, None)
        else:
            super()._on_event(event, call)

    def _on_request(self, call: _Call) -> RpcError | None:
        headers, context = call.headers, self._context
        kind = CONTENT_TYPES.get(headers.get("content-type", "").partition(";")[0].lower())
        encoding, timeout_ms = compression_of(headers.get("grpc-encoding")), timeout_ms_of(headers)
        if kind is None or headers.get(":method") != "POST":
            call.http_status = "415" if kind is None else "405"
            return RpcError(StatusCode.INTERNAL, "HTTP/2 is for gRPC here; use HTTP/1.1")
        if encoding is None:
            return RpcError(StatusCode.UNIMPLEMENTED, "grpc-encoding must be gzip or deflate")
        if timeout_ms is None:
            return RpcError(StatusCode.INTERNAL, "grpc-timeout must be like 1500m")
        call.content_type, call.encoding = kind, encoding
        path, token = headers.get(":path", ""), bearer_of(headers) or b""
        service, _, method = unquote(path)[1:].rpartition("/")
        entry, allowed = context.find_method(service, method), context.token_fits(token)
        # Kubernetes' probes cannot send a token.
        if isinstance(entry, MissingMethod) and path in (
            builtin.PATHS if allowed else [builtin.CHECK]
        ):
            call.builtin, call.message_bytes_max = path, builtin.REQUEST_BYTES_MAX
            call.receives_many = path not in (builtin.CHECK, builtin.WATCH)
            self._found.append(SendNow(b"", token=token))
            return None
        fields = read_metadata(headers)
        if not context.token_fits(b""):
            fields.pop("authorization", None)  # handlers may log or pass on their metadata
        request = AdapterRequest(self, service, method, b"", token=token, extra=call)
        request.content_type, request.timeout_ms, request.user_fields = kind, timeout_ms, fields
        request.grpc_path, request.reply_unread = path, ONEWAY_FIELD in headers
        streams = UNARY if isinstance(entry, MissingMethod) else entry.streams
        call.message_bytes_max = self.limits.body_bytes_max
        request.stream = call.stream = _ServerStream(streams, call.message_bytes_max, call)
        # A request to refuse is passed on at once, so that its messages take no memory.
        call.receives_many = streams[0] or not allowed or isinstance(entry, MissingMethod)
        if call.receives_many:
            self._found.append(request)
        else:
            self._arriving[call] = request
        return None

    def _on_end(self, call: _Call) -> None:
        if call.buffer:
            self.fail(call, RpcError(StatusCode.INTERNAL, "the last message is cut short"))
        elif call.receives_many and call.stream is not None:
            self.later.append(partial(call.stream.deliver, None))
        elif call.receives_many:
            self._finish(call, [_OK])
        elif call.message is None:
            self.fail(call, RpcError(StatusCode.UNIMPLEMENTED, "the request has no message"))
        elif call.builtin:
            self._answer_builtin(call, call.message)
        elif request := self._arriving.pop(call, None):
            request.payload = call.message
            request.compress_type = call.encoding * isinstance(call.message, Compressed)
            self._found.append(request)

    # -- health and reflection ----------------------------------------------------------

    def _on_message(self, call: _Call, message: bytes) -> None:
        if call.builtin and call.receives_many:
            self._queries += 1
            if max(self._queries, len(call.outbox)) > QUERIES_AT_ONCE_MAX:
                raise exhausted(f"more than {QUERIES_AT_ONCE_MAX} queries at once")
            self._answer_builtin(call, message)
        else:
            super()._on_message(call, message)

    def _answer_builtin(self, call: _Call, message: bytes, last: bytes | None = None) -> None:
        token = bearer_of(call.headers) or b""
        if call.builtin != builtin.CHECK and not self._context.token_fits(token):
            self.fail(call, RpcError(StatusCode.UNAUTHENTICATED, "the token has been removed"))
            return
        try:
            if isinstance(message, Compressed):
                message = decompress(call.encoding, message, builtin.REQUEST_BYTES_MAX)
            response = builtin.respond(self._context, call.builtin, message)
        except (RpcError, DecodeError) as exc:
            broken = RpcError(StatusCode.INTERNAL, "the request cannot be decoded")
            self.fail(call, exc if isinstance(exc, RpcError) else broken)
            return
        if call.builtin == builtin.WATCH:
            self._watches[call] = message, response
            self._plan_health_check()
        if response != last:
            self._respond(call, response)
        if call.builtin == builtin.CHECK:
            self._finish(call, [_OK])

    def attach(self, transport: Transport) -> None:
        """See `Link.attach`. Loop thread."""
        super().attach(transport)
        self._plan_health_check()

    def _plan_health_check(self) -> None:
        transport = self._transport
        if self._watches and transport and not (transport.closed or self._checks_health):
            self._checks_health = True
            transport.loop.call_at(transport.loop.now_s + WATCH_EVERY_S, self._check_health)

    def _check_health(self) -> None:
        with self.locked():
            self._checks_health = False
            for call, watch in list(self._watches.items()):
                self._answer_builtin(call, *watch)

    def goaway_message(self) -> bytes:
        """End the health watches, and return a GOAWAY that lets all streams on their way run."""
        self._check_health()
        with self.locked():
            for call in list(self._watches):
                self.fail(call, RpcError(StatusCode.UNAVAILABLE, "the connection is closing"))
        body = struct.pack(">II", STREAM_ID_MAX, 0) + b"stopping" * self._context.stopping()
        # Written here, since h2 sends nothing after a GOAWAY of its own.
        return struct.pack(">xHB5x", len(body), _GOAWAY) + body

    # -- replies; see `ReplyWriter`, also for the threads -------------------------------

    def decode(self, entry: Callee, request: AdapterRequest) -> Any:
        """Return the handler's arguments."""
        payload = decompress(request.compress_type, request.payload, self.limits.inflated_bytes_max)
        return entry.decode(payload, request.content_type)

    def encode(
        self, entry: Callee, request: AdapterRequest, result: Any, controller: Any
    ) -> tuple[bytes | None, Headers]:
        """Return the response, unless they were streamed, and the trailers."""
        body = super().encode(entry, request, result, controller)
        assert isinstance(body, bytes)
        call: _Call = request.extra
        accepted = not call.responded and "gzip" in call.headers.get("grpc-accept-encoding", "")
        if accepted and controller is not None and controller.compress_type:
            body = Compressed(compress(CompressType.GZIP, body))
        if len(body) > self.limits.body_bytes_max:
            text = (
                f"reply of {len(body)} bytes, limit {self.limits.body_bytes_max} (body_bytes_max)"
            )
            raise RpcError.from_errno(Errno.BAD_RESPONSE, text)
        fields = {} if controller is None else controller.response_fields
        return None if entry.streams[1] else body, [_OK, *write_metadata(fields)]

    def reply(self, request: AdapterRequest, encoded: Any) -> Out:
        """Send what `encode` has made."""
        body, trailers = encoded
        with self.locked():
            if body is not None:
                self._respond(request.extra, body)
            self._finish(request.extra, trailers)
        return Out(b"")

    def error(self, request: AdapterRequest, error: RpcError) -> Out:
        """Send an error."""
        with self.locked():
            self.fail(request.extra, error)
        return Out(b"")

    def fail(self, call: _Call, error: RpcError) -> None:
        """See `Link.fail`."""
        self._finish(call, write_status(error), error)

    def begin_response(self, call: _Call, more: Headers) -> None:
        """Send the headers, unless they are sent."""
        if not (call.responded or call.ending) and self._is_open(call):
            call.responded = True
            self._h2.send_headers(call.id, _head(call) + more)

    def _respond(self, call: _Call, message: bytes) -> None:
        # Each call has its own buffer, however many slow streams have filled theirs.
        shared = self._context.unsent_bytes_max - self.unsent_bytes
        if self.unsent_bytes and len(message) > max(shared, WINDOW_BYTES - call.unsent_bytes):
            text = "the method was executed, its reply dropped: too many wait (unsent_bytes_max)"
            self.fail(call, exhausted(text))
        elif self._is_open(call) and not call.ending:
            self.begin_response(call, [("grpc-encoding", "gzip")] * isinstance(message, Compressed))
            self.queue(call, message)
            self.pump(call)

    def _finish(self, call: _Call, trailers: Headers, error: RpcError | None = None) -> None:
        if not call.ending:
            self._stop_receiving(call, error)
            call.ending = trailers if call.responded else _head(call) + trailers
            self.pump(call)

    def _stop_receiving(self, call: _Call, error: RpcError | None) -> None:
        self._arriving.pop(call, None)
        self._watches.pop(call, None)
        self._leave_long(call)
        call.buffer.clear()
        if call.stream is not None:  # its end cancels a handler that still runs
            # After an early reply, the requests that are dropped must not look like their end.
            error = error or RpcError(StatusCode.CANCELLED, "the call has ended")
            self.later.append(partial(call.stream.end, error, drop=True))


def _head(call: _Call) -> Headers:
    media_type = MEDIA_TYPES[call.content_type]
    return [(":status", call.http_status), ("content-type", media_type), ACCEPT_ENCODING]
