"""The server's end of gRPC: each HTTP/2 stream becomes a `Request`."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote

from google.protobuf.message import DecodeError
from h2 import events
from h2.errors import ErrorCodes

from libevrpc.encoding.compress import CompressType, compress, decompress
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.protocols.detection import AdapterContext
from libevrpc.protocols.engine import (
    ANY_METHOD,
    STOPPING,
    Callee,
    MissingMethod,
    Outcome,
    ReplyExtras,
    Response,
    ServerEngine,
)
from libevrpc.protocols.events import (
    Cancelled,
    Handshake,
    Head,
    Later,
    Rejected,
    Request,
    StreamClosed,
    StreamEnd,
)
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
from libevrpc.protocols.grpc.http2 import (
    STREAM_ID_MAX,
    WINDOW_BYTES,
    Compressed,
    GrpcCall,
    Http2Engine,
    exhausted,
)
from libevrpc.protocols.http.call_mapping import bearer_of, compression_of, timeout_ms_of
from libevrpc.protocols.prpc.codec import ONEWAY_FIELD

WATCH_EVERY_S = 0.5
"""How often the health of watched services is compared with what was sent."""
QUERIES_AT_ONCE_MAX = 1024
"""Most reflection queries in one read. One frame can hold 50,000, which would block the loop."""
_OK = ("grpc-status", "0")
_GOAWAY = 7


class _Call(GrpcCall):
    builtin = ""  # its path, if the engine itself answers
    passed_on = False  # its request was an event, and is not answered yet
    responded = False  # the headers are sent
    http_status = "200"
    gzip = False
    content_type = 0


class GrpcServer(Http2Engine[_Call], ServerEngine):
    """See `ServerEngine`.

    It answers the health and reflection services itself. As ordinary methods they would pass the
    program's interceptors and access rules, which a probe of Kubernetes cannot satisfy.
    """

    def __init__(self, context: AdapterContext) -> None:
        super().__init__(context.limits, context.calls_max)
        self._context = context
        self._arriving: dict[_Call, Request] = {}  # wait for their one message
        self._watches: dict[_Call, tuple[bytes, bytes]] = {}  # request and last response
        self._checks_health = self._goaway_sent = False
        self._queries = 0
        self._events.append(Handshake())

    # -- requests -----------------------------------------------------------------------

    @property
    def partial(self) -> bool:
        """See `Engine`."""
        return bool(self._arriving)

    def receive(self, data: bytes) -> None:
        """See `Engine`. Requests that their caller has reset within the same read are left out."""
        self._queries = 0
        super().receive(data)
        self._events = [e for e in self._events if type(e) is not Request or e.state.passed_on]

    def _on_event(self, event: Any, call: _Call | None) -> None:
        if isinstance(event, events.RequestReceived):
            call = self._calls[event.stream_id] = self._by_key[event.stream_id] = _Call()
            call.id = call.key = event.stream_id
            if len(self._calls) > self._context.calls_max:
                self._take_headers(call, event.headers)
                text = f"{self._context.calls_max} calls are in flight on this connection already"
                self._reject(call, RpcError.from_errno(Errno.LIMIT, text))
                self._drop(call, ErrorCodes.REFUSED_STREAM)
            elif error := self._take_headers(call, event.headers) or self._on_request(call):
                self._fail(call, error)
        elif isinstance(event, events.StreamReset) and call is not None:
            self._stop_receiving(call, RpcError(StatusCode.CANCELLED, "cancelled by the caller"))
            self._drop(call)
        elif isinstance(event, events.StreamEnded) and call is not None:
            self._on_end(call)
        elif isinstance(event, events.DataReceived) and call is not None and call.ending:
            super()._on_event(event, None)
        else:
            super()._on_event(event, call)

    def _new_request(self, call: _Call) -> Request:
        service, _, method = unquote(call.headers.get(":path", ""))[1:].rpartition("/")
        request = Request(self, Head(service, method, call.content_type), call.key)
        request.token, request.state = bearer_of(call.headers) or None, call
        return request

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
        request, path = self._new_request(call), headers.get(":path", "")
        entry = context.find_method(*request.head.name)
        allowed = context.token_fits(request.token or b"")
        # Kubernetes' probes cannot send a token.
        if isinstance(entry, MissingMethod) and path in (
            builtin.PATHS if allowed else [builtin.CHECK]
        ):
            call.builtin, call.message_bytes_max = path, builtin.REQUEST_BYTES_MAX
            call.receives_many = path not in (builtin.CHECK, builtin.WATCH)
            self._events.append(Handshake(request.token))
            return None
        request.user_fields = read_metadata(headers)
        if not context.token_fits(b""):  # handlers may log or pass on their metadata
            request.user_fields.pop("authorization", None)
        request.timeout_ms, request.oneway = timeout_ms, ONEWAY_FIELD in headers
        call.message_bytes_max = self.limits.body_bytes_max
        if isinstance(entry, MissingMethod) or not allowed:
            # A request to refuse is passed on at once, and its messages take no memory.
            call.streams = call.receives_many = True
            self._pass_on(request)
            return None
        # Proxies match their deny rules against the path, so another spelling would pass them.
        if (
            entry.shape is None
            and entry.method != ANY_METHOD
            and path != (exact := f"/{entry.service}/{entry.method}")
        ):
            text = f"over gRPC, the path of this method is exactly {exact}"
            return RpcError.from_errno(Errno.NO_METHOD, text)
        if any(entry.streams):
            request.streams, request.stream_id = entry.streams, call.key
            call.streams, call.receives_many = True, entry.streams[0]
        if call.receives_many:
            self._pass_on(request)
        else:
            self._arriving[call] = request
        return None

    def _pass_on(self, request: Request) -> None:
        request.state.passed_on = True
        self._events.append(request)

    def _on_end(self, call: _Call) -> None:
        if call.buffer:
            self._fail(call, RpcError(StatusCode.INTERNAL, "the last message is cut short"))
        elif call.receives_many and call.streams:
            self._events.append(StreamEnd(call.key))
        elif call.receives_many:
            self._finish(call, [_OK])
        elif call.message is None:
            self._fail(call, RpcError(StatusCode.UNIMPLEMENTED, "the request has no message"))
        elif call.builtin:
            self._answer_builtin(call, call.message)
        elif request := self._arriving.pop(call, None):
            request.payload = call.message
            request.compress_type = call.encoding if isinstance(call.message, Compressed) else 0
            self._pass_on(request)

    def _reject(self, call: _Call, error: RpcError) -> None:
        self._events.append(Rejected(self._new_request(call), error, answered=True))

    def _fail(self, call: _Call, error: RpcError) -> None:
        if call.passed_on:  # if that was within this read, the request must not become a call
            for index, event in enumerate(self._events):
                if type(event) is Request and event.state is call:
                    self._events[index] = Rejected(event, error, answered=True)
        elif not (call.ending or call.builtin):
            self._reject(call, error)
        self._finish(call, write_status(error), error)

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
        try:
            if call.builtin != builtin.CHECK and not self._context.token_fits(token):
                raise RpcError(StatusCode.UNAUTHENTICATED, "the token has been removed")
            if isinstance(message, Compressed):
                message = decompress(call.encoding, message, builtin.REQUEST_BYTES_MAX)
            response = builtin.respond(self._context, call.builtin, message)
            shared_bytes = self._context.unsent_bytes_max - self.unsent_bytes
            room_bytes = max(shared_bytes, WINDOW_BYTES - call.unsent_bytes)
            if self.unsent_bytes and len(response) > room_bytes:
                raise exhausted("too many responses wait (unsent_bytes_max)")
        except (RpcError, DecodeError) as exc:
            broken = RpcError(StatusCode.INTERNAL, "the request cannot be decoded")
            self._fail(call, exc if isinstance(exc, RpcError) else broken)
            return
        if call.builtin == builtin.WATCH:
            self._watches[call] = message, response
            if not self._checks_health:
                self._checks_health = True
                self._events.append(Later(WATCH_EVERY_S, self._check_health))
        if response != last:
            self._send_response(call, response)
        if call.builtin == builtin.CHECK:
            self._finish(call, [_OK])

    def _check_health(self) -> None:
        self._checks_health = False
        for call, watch in list(self._watches.items()):
            self._answer_builtin(call, *watch)

    def go_away(self, reason: str) -> bool:
        """End the health watches, and send a GOAWAY that lets all streams on their way run."""
        if not self._goaway_sent:
            self._goaway_sent = True
            self._check_health()
            for call in list(self._watches):
                self._fail(call, RpcError(StatusCode.UNAVAILABLE, "the connection is closing"))
            body = struct.pack(">II", STREAM_ID_MAX, 0)
            body += STOPPING.encode() if self._context.stopping() else b""
            # Written here, since h2 sends nothing after a GOAWAY of its own.
            self._output.append(struct.pack(">xHB5x", len(body), _GOAWAY) + body)
        return True

    # -- replies ------------------------------------------------------------------------

    def encode(
        self, entry: Callee, request: Request, result: Any, extras: ReplyExtras | None
    ) -> bytes | Response:
        """See `ServerEngine`."""
        body, call = entry.encode(result, request.head.content_type), request.state
        if extras is None:
            return body
        accepted = call.gzip or (
            not call.responded and "gzip" in call.headers.get("grpc-accept-encoding", "")
        )
        if accepted and extras.compress_type:
            body = Compressed(compress(CompressType.GZIP, body))
        return Response(len(body), (body, write_metadata(extras.response_fields)))

    def respond(self, request: Request, outcome: Outcome) -> None:
        """See `ServerEngine`."""
        call: _Call = request.state
        call.passed_on = False
        if isinstance(outcome, RpcError):
            self._finish(call, write_status(outcome), outcome)
            return
        body, trailers = outcome.data if isinstance(outcome, Response) else (outcome, [])
        if request.streams is None or not request.streams[1]:
            self._send_response(call, body)
        self._finish(call, [_OK, *trailers])

    def send_headers(self, request: Request, fields: Mapping[str, str], compress_type: int) -> bool:
        """See `ServerEngine`."""
        call = request.state
        if not call.responded:
            call.gzip = compress_type and "gzip" in call.headers.get("grpc-accept-encoding", "")
        encoding = [("grpc-encoding", "gzip")] if call.gzip else []
        self._begin_response(call, encoding + write_metadata(fields))
        return True

    def user_agent(self, request: Request) -> str:
        """See `ServerEngine`."""
        return str(request.state.headers.get("user-agent", ""))

    def deflated(self, stream_id: int, message: bytes, compress_type: int) -> bytes:
        """See `Engine`."""
        call = self._by_key.get(stream_id)
        if call and not call.responded:
            call.gzip = "gzip" in call.headers.get("grpc-accept-encoding", "")
        return Compressed(compress(CompressType.GZIP, message)) if call and call.gzip else message

    def send_message(self, stream_id: int, data: bytes) -> None:
        """See `Engine`."""
        if (call := self._by_key.get(stream_id)) is not None:
            self._send_response(call, data)

    def _begin_response(self, call: _Call, more: Headers) -> None:
        if not (call.responded or call.ending) and self._is_open(call):
            call.responded = True
            self._h2.send_headers(call.id, _head(call) + more)

    def _send_response(self, call: _Call, message: bytes) -> None:
        if self._is_open(call) and not call.ending:
            compressed = isinstance(message, Compressed)
            self._begin_response(call, [("grpc-encoding", "gzip")] if compressed else [])
            self._queue(call, message)

    def _finish(self, call: _Call, trailers: Headers, error: RpcError | None = None) -> None:
        if not call.ending:
            self._stop_receiving(call, error)
            call.ending = trailers if call.responded else _head(call) + trailers
            self._pump(call)

    def _stop_receiving(self, call: _Call, error: RpcError | None) -> None:
        self._arriving.pop(call, None)
        self._watches.pop(call, None)
        self._leave_long(call)
        call.buffer.clear()
        if call.streams:
            # After an early reply, the requests that are dropped must not look like their end.
            error = error or RpcError(StatusCode.CANCELLED, "the call has ended")
            self._events.append(StreamClosed(call.key, error, drop=True))
        elif call.passed_on:
            self._events.append(Cancelled(call.key))
        call.passed_on = False


def _head(call: _Call) -> Headers:
    media_type = MEDIA_TYPES[call.content_type]
    return [(":status", call.http_status), ("content-type", media_type), ACCEPT_ENCODING]
