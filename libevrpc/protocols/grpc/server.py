"""The server's end of gRPC: each HTTP/2 stream becomes a `Request`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from io import BytesIO
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from libevrpc import compat
from libevrpc.clock import monotonic_s
from libevrpc.encoding.compress import CompressType, compress
from libevrpc.encoding.protobufs import ContentType
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.net.pieces import LONG_BYTES
from libevrpc.observe.lost_metadata import warn_of_lost_metadata
from libevrpc.protocols.detection import AdapterContext
from libevrpc.protocols.engine import (
    ANY_METHOD,
    STOPPING,
    Callee,
    MissingMethod,
    NoServiceError,
    Outcome,
    ReplyExtras,
    Response,
    ServerEngine,
)
from libevrpc.protocols.events import (
    Cancelled,
    Dropped,
    Event,
    Handshake,
    Head,
    Rejected,
    Request,
    StreamClosed,
    StreamEnd,
)
from libevrpc.protocols.grpc import builtin
from libevrpc.protocols.grpc.headers import (
    ACCEPT_ENCODING,
    ACCEPT_ENCODING_OF_OTHERS,
    CONTENT_TYPES,
    MEDIA_TYPES,
    NO_SERVICE_FIELD,
    USUAL,
    invalid_keys,
    read_metadata,
    write_metadata,
    write_status,
)
from libevrpc.protocols.grpc.messages import (
    ENCODINGS,
    Compressed,
    GrpcCall,
    GrpcEngine,
    exhausted,
    marked,
)
from libevrpc.protocols.http.call_mapping import (
    META_PREFIX,
    bearer_of,
    compression_of,
    timeout_ms_of,
)
from libevrpc.protocols.http2.fields import Section, malformation
from libevrpc.protocols.http2.frames import NUMBER_MAX, PING, ErrorCode, frame
from libevrpc.protocols.http2.hpack import Field, encode_fields
from libevrpc.protocols.metadata import joined
from libevrpc.protocols.prpc.codec import ONEWAY_FIELD

if TYPE_CHECKING:
    from libevrpc.protocols.http.http2_pages import Exchange, Http2Pages
    from libevrpc.protocols.http.routes import HttpRoutes

FIRST_CALL_S = 0.5
"""For so long, a new connection without a call is expected to bring one. A stop would not wait
longer than its `STOP_NOTICE_S`."""
_OK = encode_fields([("grpc-status", "0")])
_SPELLINGS = encode_fields([ACCEPT_ENCODING]), encode_fields([ACCEPT_ENCODING_OF_OTHERS])
_GOAWAY_PING = b"goaway\0\0"
_NO_TOKEN = MissingMethod(Errno.UNAUTHENTICATED, "the token is not one of this server's")


def _head(content_type: int, status: str = "200") -> bytes:
    media_type = MEDIA_TYPES[content_type]
    return encode_fields([(":status", status), ("content-type", media_type), ACCEPT_ENCODING])


_HEADS = {kind: _head(kind) for kind in MEDIA_TYPES}


def _is_from_grpc_library(headers: Mapping[str, str]) -> bool:
    """Recognise gRPC's libraries, which send "grpc-LANGUAGE/VERSION" ("PROTOCOL-HTTP2")."""
    agent = headers.get("user-agent", "")
    return "grpc-" in agent and "libevrpc" not in agent


def _path_instead(path: str, entry: Callee, name: tuple[str, str]) -> str:
    """Return the one path of a protobuf method if `path` is another spelling; else nothing.

    Proxies of gRPC match their deny rules against the path, so another spelling would pass them.
    """
    service, method = name if entry.method == ANY_METHOD else (entry.service, entry.method)
    exact = f"/{service}/{method}"
    return exact if entry.shape is None and path != exact else ""


class _Call(GrpcCall):
    """One stream of a client.

    Attributes:
        head: the first header block of the response.
        responded: that block is sent.
        passed_on: its request was an event, and is not answered yet.
        builtin: its path, if it is for health or reflection and the engine itself answers.
        exchange: set if it is no call of gRPC, but a page or a call of plain HTTP.
        reset_code: for a stream whose request is still open when the response ends (RFC 9113, 8.1);
            None: the rest of the request is read and discarded.
        progress: how far its response was at the last check, and since when.
    """

    headers: dict[str, str]
    head = _HEADS[0]
    responded = passed_on = False
    builtin = ""
    exchange: Exchange | None = None
    reset_code: ErrorCode | None = ErrorCode.NO_ERROR
    progress = (0, 0), 0.0


class GrpcServer(GrpcEngine[_Call], ServerEngine):
    """See `ServerEngine`; also the carrier of `Builtins` and `Http2Pages`.

    Args:
        routes: of HTTP, if the server has that protocol.
    """

    def __init__(
        self,
        context: AdapterContext,
        routes: HttpRoutes | None = None,
        clock: Callable[[], float] = monotonic_s,
    ) -> None:
        super().__init__(context.limits, context.calls_max, clock)
        self._context, self._routes = context, routes
        self._arriving: dict[_Call, Request | None] = {}  # wait for their one message
        self._withdrawn: dict[int, RpcError | None] = {}  # calls that have ended in this read
        self._builtins: builtin.Builtins | None = builtin.Builtins(context, self)
        self._pages: Http2Pages | None = None
        self._goaway_id: int | None = None  # of the last GOAWAY
        self._request_bytes_max = min(self.limits.body_bytes_max, context.grpc_request_bytes_max)
        self._first_call_due_s = clock() + FIRST_CALL_S
        self.events.append(Handshake())

    def on_closed(self) -> None:
        """See `ServerEngine`."""
        if self._builtins:
            self._builtins.forget(None)
        self._builtins = self._pages = None
        self._arriving.clear()

    # -- requests -----------------------------------------------------------------------

    def receive(self, data: bytes) -> None:
        """See `Engine`. A request that is reset or fails within its own read becomes no call."""
        super().receive(data)
        if self._withdrawn:
            events, self.events = self.events, []
            for event in events:
                if type(event) is not Request or event.correlation_id not in self._withdrawn:
                    self.events.append(event)
                elif (error := self._withdrawn[event.correlation_id]) is not None:
                    self.events.append(Rejected(event, error, answered=True))
            self._withdrawn.clear()

    def _on_new_stream(self, stream_id: int, fields: list[Field], ends: bool) -> _Call | None:
        call = self._streams[stream_id] = _Call()
        call.id = call.key = stream_id
        call.received_all, call.headers = ends, dict(fields)
        if len(call.headers) < len(fields):
            call.headers = joined(fields)
        headers, calls_max = call.headers, self._context.calls_max
        section = Section.CONNECT if headers.get(":method") == "CONNECT" else Section.REQUEST
        if self._goaway_id is not None and stream_id > self._goaway_id:
            self._resets.count(self._frames_sent)
            self._reset(call, ErrorCode.REFUSED_STREAM)
        elif len(self._streams) > calls_max:
            self._resets.count(self._frames_sent)
            text = f"{calls_max} calls are in flight on this connection already"
            self._reject(call, RpcError.from_errno(Errno.LIMIT, text))
            self._reset(call, ErrorCode.REFUSED_STREAM)
        elif text := malformation(section, fields, self._decoder.decoded_bytes):
            self._refuse_malformed(
                call, RpcError(StatusCode.INTERNAL, f"malformed request: {text}")
            )
        else:
            if "content-length" in headers:
                call.body_bytes_left = int(headers["content-length"])
            if error := self._on_request(call, fields):
                self._fail(call, error)
        return call

    def _refuse_malformed(self, call: _Call, error: RpcError) -> None:
        """Reset a stream (RFC 9113, 8.1.1); behind a response with the reason, if it stays open."""
        if call.received_all:
            self._reject(call, error)
            self._fault(call, ErrorCode.PROTOCOL_ERROR, error.text)
        else:
            call.head, call.reset_code = _head(0, "400"), ErrorCode.PROTOCOL_ERROR
            self._fail(call, error)

    def _new_request(self, call: _Call, content_type: int = 0) -> Request:
        path = call.headers.get(":path", "").removeprefix("/")
        service, _, method = (unquote(path) if "%" in path else path).rpartition("/")
        request = Request(self, Head(service, method, content_type), call.key)
        request.state = call
        if "authorization" in call.headers:
            request.token = bearer_of(call.headers) or None
        return request

    def _on_request(self, call: _Call, fields: list[Field]) -> RpcError | None:
        headers = call.headers
        media_type = headers.get("content-type", "")
        if (kind := CONTENT_TYPES.get(media_type)) is None:
            media_type = media_type.partition(";")[0].strip().lower()
            kind = CONTENT_TYPES.get(media_type)
        if self._routes is not None and not media_type.startswith("application/grpc"):
            self._on_http_request(call, fields, self._routes)
            return None
        if kind is None or headers[":method"] != "POST":
            call.head = _head(0, "415" if kind is None else "405")
            return RpcError(StatusCode.INTERNAL, "gRPC takes a POST of application/grpc")
        call.head = _HEADS[kind]
        if error := self._headers_error(fields):
            return error
        if "grpc-encoding" in headers:
            if (encoding := compression_of(headers["grpc-encoding"])) is None:
                return RpcError(StatusCode.UNIMPLEMENTED, "grpc-encoding must be gzip or deflate")
            call.encoding = encoding
        if (timeout_ms := timeout_ms_of(headers)) is None:
            return RpcError(StatusCode.INTERNAL, "grpc-timeout must be like 1500m")
        request = self._new_request(call, kind)
        request.timeout_ms, request.oneway = timeout_ms, ONEWAY_FIELD in headers
        return self._route(call, request, fields)

    def _route(self, call: _Call, request: Request, fields: list[Field]) -> RpcError | None:
        context, path = self._context, call.headers[":path"]
        entry = context.find_method(*request.head.name)
        allowed = context.token_fits(request.token or b"")
        missing = isinstance(entry, MissingMethod)
        # Kubernetes' probes cannot send a token.
        if missing and path in (builtin.PATHS if allowed else [builtin.CHECK]):
            call.builtin, call.message_bytes_max = path, builtin.REQUEST_BYTES_MAX
            call.receives_many = path not in (builtin.CHECK, builtin.WATCH)
            if not call.receives_many:
                self._arriving[call] = None
            self.events.append(Handshake(request.token))
            return None
        call.message_bytes_max = self._request_bytes_max
        if isinstance(entry, MissingMethod) or not (allowed or entry.admits_certificates):
            # The server answers it at once. It names a missing token before any other reason.
            call.discards = True
            reason = entry if isinstance(entry, MissingMethod) else _NO_TOKEN
            self.events.append(Rejected(request, reason.error()))
            return None
        if exact := _path_instead(path, entry, request.head.name):
            text = f"over gRPC, the path of this method is exactly {exact}"
            return RpcError.from_errno(Errno.NO_METHOD, text)
        if entry.shape is not None and "+" not in call.headers["content-type"].partition(";")[0]:
            # grpcio cannot name its format. The response keeps the request's content type.
            request.head = Head(*request.head.name, ContentType.JSON)
        if not USUAL.issuperset(call.headers):
            request.user_fields = read_metadata(fields)
            if binary := [each for each in fields if each[0].endswith("-bin")]:
                warn_of_lost_metadata("grpc", invalid_keys(binary))
            if not context.token_fits(b""):  # handlers may log or pass on their metadata
                request.user_fields.pop("authorization", None)
        if True in entry.streams:
            request.streams, request.stream_id = entry.streams, call.key
            call.streams, call.receives_many = True, entry.streams[0]
        if call.receives_many:
            self._pass_on(call, request)
        else:
            self._arriving[call] = request
        return None

    def _pass_on(self, call: _Call, request: Request) -> None:
        call.passed_on = True
        self.events.append(request)

    def _on_headers(self, call: _Call, fields: list[Field]) -> None:
        text = malformation(Section.TRAILERS, fields, self._decoder.decoded_bytes)
        if text or not call.received_all:
            self._fault(call, ErrorCode.PROTOCOL_ERROR, text or "trailers do not end the request")

    def _on_message(self, call: _Call, message: bytes) -> None:
        if call.exchange is not None:  # see `_on_http_request`
            raise exhausted(f"body of over {self.limits.body_bytes_max} bytes, the limit")
        if call.builtin and call.receives_many and self._builtins:
            self._builtins.answer(call.key, call.builtin, bearer_of(call.headers), message)
        else:
            super()._on_message(call, message)

    def _on_end(self, call: _Call) -> None:
        request, message = self._arriving.pop(call, None), call.message
        if call.discards:
            if call.sent_all:
                self._close(call)
            return
        if call in self._long:
            self._release(call)
        if call.exchange is not None and call.buffer is not None and self._pages:
            body = call.buffer.getvalue()
            self._discard(call)
            call.passed_on = self._pages.complete(call.exchange, body)
        elif call.buffer is not None or call.prefix:
            self._fail(call, RpcError(StatusCode.INTERNAL, "the last message is cut short"))
        elif call.receives_many and call.streams:
            self.events.append(StreamEnd(call.key))
        elif call.receives_many:
            self._finish(call, _OK)
        elif message is None:
            self._fail(call, RpcError(StatusCode.UNIMPLEMENTED, "the request has no message"))
        elif request is not None:
            request.payload = message
            if type(message) is Compressed:
                request.compress_type = message.encoding
            elif len(message) <= LONG_BYTES:
                self.decide_shortcuts(request)
            self._pass_on(call, request)
        elif self._builtins:
            self._builtins.answer(call.key, call.builtin, bearer_of(call.headers), message)

    def stream_counts(self) -> tuple[int, int]:
        """See `Engine`. These are the requests that are still arriving."""
        return len(self._arriving), 0

    def expire_streams(self, now_s: float, arrival_s: float, stall_s: float) -> None:
        """See `ServerEngine`. The time in which a request waits for our window does not count.

        The messages of a stream may take their time, unless others wait for their room.
        """
        late = []
        for call in self._arriving | (self._long if self._waiting_for_room else {}):
            if call.arriving_s is None or call in self._waiting_for_room:
                call.arriving_s = now_s
            elif now_s - call.arriving_s >= arrival_s:
                late.append(call)
        text = "the request took too long to arrive (half_request_timeout_s)"
        for call in late:  # only now: the end of one may open the window of another
            error = RpcError.from_errno(Errno.TIMED_OUT, text)
            if call.ending is not None:  # see `_on_sent_all`
                self._abandon(call, ErrorCode.NO_ERROR)
            elif call.passed_on:
                self._send_error(call, error)
            else:
                self._fail(call, error)
        # With open windows, only the socket holds responses back, and the connection times that.
        for call in [*self._blocked, *(self._sendable if self._window <= 0 else ())]:
            # A response that only waits for its turn is not stalled while the others move.
            mark = call.unsent_bytes, 0 if call in self._blocked else self._turns
            if call.progress[0] != mark:
                call.progress = mark, now_s
            elif (
                call.ending is not None and not call.streams and now_s - call.progress[1] >= stall_s
            ):
                self._abandon(call, ErrorCode.CANCEL)

    # -- the end of a call --------------------------------------------------------------

    def _reject(self, call: _Call, error: RpcError) -> None:
        self.events.append(Rejected(self._new_request(call), error, answered=True))

    def _fail(self, call: _Call, error: RpcError) -> None:
        if call.exchange is not None and self._pages:
            self._pages.fail(call.exchange, error)
            return
        if call.passed_on:
            self._resets.count(self._frames_sent)  # it costs as much as a call that is reset
            self._withdrawn[call.key] = error
        elif not call.builtin:
            self._reject(call, error)
        self._send_error(call, error)

    def _send_error(self, call: _Call, error: RpcError) -> None:
        trailers = encode_fields(write_status(error))
        if isinstance(error, NoServiceError) and not _is_from_grpc_library(call.headers):
            trailers += encode_fields([NO_SERVICE_FIELD])  # those would show it as metadata
        warn_of_lost_metadata("grpc", invalid_keys(error.details.items()))
        if too_long := self._unsendable(trailers):
            trailers = encode_fields(write_status(too_long))
        self._finish(call, trailers, error)

    def _on_fault(self, call: _Call, code: ErrorCode, text: str) -> None:
        if call in self._arriving and not (call.builtin or call.reset_code is None):
            self._reject(call, RpcError(StatusCode.INTERNAL, f"HTTP/2: {text}"))
        self._abandon(call, code)

    def _abandon(self, call: _Call, code: ErrorCode) -> None:
        self._reset(call, code)
        self._on_reset(call, code)

    def _on_reset(self, call: _Call, code: int) -> None:
        if call.passed_on:
            self._withdrawn.setdefault(call.key, None)
        if call.ending is None:
            self._stop_receiving(call, RpcError(StatusCode.CANCELLED, "cancelled by the caller"))
        else:
            self._arriving.pop(call, None)

    def _finish(self, call: _Call, trailers: bytes, error: RpcError | None = None) -> None:
        self._stop_receiving(call, error)
        if error is not None and _is_from_grpc_library(call.headers):
            call.head = call.head.replace(*_SPELLINGS)
        self._end_stream(call, trailers if call.responded else call.head + trailers)

    def _stop_receiving(self, call: _Call, error: RpcError | None) -> None:
        self._arriving.pop(call, None)
        self._discard(call)
        if call.streams:
            # After an early reply, the requests that are dropped must not look like their end.
            error = error or RpcError(StatusCode.CANCELLED, "the call has ended")
            self.events.append(StreamClosed(call.key, error, drop=True))
        elif call.passed_on:
            self.events.append(Cancelled(call.key))
        elif call.builtin and self._builtins:
            self._builtins.forget(call.key)
        call.passed_on = False

    def _on_sent_all(self, call: _Call) -> None:
        if call.received_all:
            self._close(call)
        elif call.reset_code is None:  # curl 7.88 loses a response behind which a reset follows
            self._arriving[call] = None
        else:
            self._reset(call, call.reset_code)

    # -- replies ------------------------------------------------------------------------

    def encode(
        self, entry: Callee, request: Request, result: Any, extras: ReplyExtras | None
    ) -> bytes | Response:
        """See `ServerEngine`."""
        body = entry.encode(result, request.head.content_type)
        if extras is None:
            return body
        if extras.compress_type and not entry.streams[1]:
            encoding = self._encoding_for(request.state, extras.compress_type)
            body = marked(compress(encoding, body), encoding)
        trailers = _OK + encode_fields(write_metadata(extras.response_fields))
        warn_of_lost_metadata("grpc", invalid_keys(extras.response_fields.items()))
        if error := self._unsendable(trailers):
            raise error
        return Response(len(body), (body, trailers))

    def respond(self, request: Request, outcome: Outcome) -> None:
        """See `ServerEngine`."""
        call: _Call = request.state
        call.passed_on = False
        if not call.id or call.ending is not None:
            return
        if isinstance(outcome, RpcError):
            self._send_error(call, outcome)
            return
        body, trailers = outcome.data if isinstance(outcome, Response) else (outcome, _OK)
        if request.streams is not None and request.streams[1]:
            self._finish(call, trailers)
            return
        if call.streams:
            self._stop_receiving(call, None)
        self._send_response(call, body, trailers)

    def send_headers(self, request: Request, fields: Mapping[str, str], compress_type: int) -> bool:
        """See `ServerEngine`."""
        call, block = request.state, encode_fields(write_metadata(fields))
        warn_of_lost_metadata("grpc", invalid_keys(fields.items()))
        if call.id and call.ending is None and not call.responded:
            if error := self._unsendable(block):
                self._send_error(call, error)
            else:
                self._begin_response(call, self._encoding_for(call, compress_type), block)
        return True

    def user_agent(self, request: Request) -> str:
        """See `ServerEngine`."""
        return str(request.state.headers.get("user-agent", ""))

    def send_message(self, stream_id: int, data: bytes) -> None:
        """See `Engine`."""
        if (call := self._streams.get(stream_id)) is not None and call.ending is None:
            self._send_response(call, data, None)

    def _encoding_for(self, call: _Call, compress_type: int) -> int:
        if call.responded or not compress_type:
            return call.sent_encoding
        accepted = call.headers.get("grpc-accept-encoding", "")
        if compress_type == CompressType.ZLIB and "deflate" in accepted:
            return CompressType.ZLIB
        return CompressType.GZIP if "gzip" in accepted else 0

    def _begin_response(self, call: _Call, encoding: int, block: bytes) -> None:
        if encoding:
            call.sent_encoding = encoding
            block = encode_fields([("grpc-encoding", ENCODINGS[encoding])]) + block
        call.responded = True
        self._send_headers(call, call.head + block)

    def _send_response(self, call: _Call, message: bytes, trailers: bytes | None) -> None:
        encoding = message.encoding if type(message) is Compressed else 0
        if not (call.responded or encoding):
            call.responded = True
            self._send_headers(call, call.head)
        elif not call.responded:
            self._begin_response(call, encoding, b"")
        elif encoding and encoding != call.sent_encoding:  # another thread has sent the headers
            message = self.inflated(message)
        self._send_message(call, message, trailers)

    # -- the end of the connection ------------------------------------------------------

    @property
    def _last_accepted_id(self) -> int:
        return min(self._last_id, NUMBER_MAX if self._goaway_id is None else self._goaway_id)

    def go_away(self, reason: str) -> bool:
        """End the health watches, and send the first of two GOAWAY frames (RFC 9113, 6.8).

        It lets all streams run that are on their way. The peer has sent the last of them when it
        answers the PING, and the second frame names that one.
        """
        # HAProxy connects for a call, and sends it only after our settings; a GOAWAY before would
        # fail it (h2s_wake_one_stream in mux_h2.c). A stop repeats this step until it closes.
        if reason == STOPPING and not self._last_id and self._clock() < self._first_call_due_s:
            return True
        if self._goaway_id is None and not self._broken:
            if self._builtins:
                self._builtins.end_watches()
            self._send_notice(NUMBER_MAX)
            self._parts.append(frame(PING, 0, 0, _GOAWAY_PING))
        return True

    def _on_pong(self, payload: bytes) -> None:
        if payload == _GOAWAY_PING and self._goaway_id is not None:
            self.announce_close()

    def announce_close(self) -> None:
        """See `ServerEngine`."""
        if self._goaway_id in (None, NUMBER_MAX) and not self._broken:
            self._send_notice(self._last_id)

    def _send_notice(self, last_id: int) -> None:
        self._goaway_id = last_id
        self._send_goaway(last_id, ErrorCode.NO_ERROR, STOPPING if self._context.stopping() else "")

    # -- for `Builtins` and `Http2Pages` ------------------------------------------------

    def report(self, event: Event) -> None:
        """Add an event."""
        self.events.append(event)

    def has_room_for(self, stream_id: int, size: int, own_bytes: int) -> bool:
        """Return whether a response of this size may wait; see `Binding.has_room_for`."""
        own_bytes -= self._streams[stream_id].unsent_bytes if stream_id in self._streams else 0
        room_bytes = self._context.unsent_bytes_max - self.unsent_bytes
        return not self.unsent_bytes or size <= max(room_bytes, own_bytes)

    def end_call(self, stream_id: int, error: RpcError | None) -> None:
        """Send the status of a call to health or reflection."""
        trailers = _OK if error is None else encode_fields(write_status(error))
        if (call := self._streams.get(stream_id)) is not None:  # else the connection is broken
            self._finish(call, trailers, error)

    def send_reply(self, stream_id: int, fields: list[Field], body: bytes) -> None:
        """Send the whole answer to a request of plain HTTP, unless its stream has ended."""
        if (call := self._streams.get(stream_id)) is not None and call.ending is None:
            call.passed_on = False
            self._stop_receiving(call, None)
            if body:
                self._send_headers(call, encode_fields(fields))
                self._send_data(call, b"", body, b"")
            else:
                self._end_stream(call, encode_fields(fields))

    def _on_http_request(self, call: _Call, fields: list[Field], routes: HttpRoutes) -> None:
        if self._pages is None:
            from libevrpc.protocols.http.http2_pages import Http2Pages

            self._pages = Http2Pages(self._context, routes, self)
        length, limit = call.body_bytes_left, self.limits.body_bytes_max
        call.reset_code = None
        exchange = self._pages.begin(call.key, fields, self._headers_error(fields), length)
        if exchange is None:
            call.discards = True
            return
        if exchange.method_name and self._evades_proxies(call.headers, exchange.method_name):
            # curl and browsers repeat the request over HTTP/1.1; proxies of gRPC do not.
            self._resets.count(self._frames_sent)
            self._reset(call, ErrorCode.HTTP_1_1_REQUIRED)
            text = "a call of plain HTTP with a short name or x-meta- headers needs HTTP/1.1 here"
            self.events.append(Dropped(text))
            return
        if exchange.head.waits and not call.received_all:
            self._send_headers(call, encode_fields([(":status", "100")]))
        # The body is read as a message that is whole only if it is too long.
        call.exchange, call.buffer, call.missing_bytes = exchange, BytesIO(), limit + 1
        call.size, self._arriving[call] = limit if length is None else length, None

    def _evades_proxies(self, headers: dict[str, str], name: tuple[str, str]) -> bool:
        """Return True for a call of plain HTTP that could pass the rules of a proxy for gRPC.

        It could do so by another spelling of its path, and by metadata that stands for a header
        which the proxy sets or removes, such as the caller's name.
        """
        keys = [each.removeprefix(META_PREFIX) for each in headers if each.startswith(META_PREFIX)]
        if keys and not (self._context.takes_http2_metadata and headers.keys().isdisjoint(keys)):
            return True
        entry, path = self._context.find_method(*name), headers[":path"].partition("?")[0]
        if isinstance(entry, MissingMethod) or not _path_instead(path, entry, name):
            return False
        # 0.1.0 chose HTTP/1.1 for clients that offer both versions, so their short names worked.
        # It had no servers in place of grpcio's, which are the ones that take no metadata here.
        is_short = path == f"/{entry.service.rpartition('.')[2]}/{entry.method}"
        return not (is_short and self._context.takes_http2_metadata and compat.like_0_1())
