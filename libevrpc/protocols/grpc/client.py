"""The client's end of gRPC."""

import math
from collections import OrderedDict
from collections.abc import Callable, Mapping
from functools import lru_cache
from urllib.parse import quote, unquote

from libevrpc.encoding.protobufs import ContentType
from libevrpc.errors import (
    ORIGIN_FIELD,
    STATUS_ERRNO_BASE,
    Errno,
    ProtocolError,
    RpcError,
    StatusCode,
)
from libevrpc.net.pieces import UNSENT, Frame
from libevrpc.observe.oneline import one_line
from libevrpc.protocols.engine import (
    NO_DEADLINE_S,
    NOT_SERVED_MARK,
    STOPPING,
    ClientEngine,
    RequestExtras,
    Sender,
)
from libevrpc.protocols.events import (
    UNARY,
    Awaiting,
    Broken,
    GoAway,
    Headers,
    MessageLimits,
    Reply,
    Returned,
    StreamOpened,
    Writable,
)
from libevrpc.protocols.grpc.headers import (
    ACCEPT_ENCODING,
    MEDIA_TYPES,
    STATUS_HEADER,
    USUAL,
    header_value,
    marks_not_served,
    read_metadata,
    read_status,
    write_metadata,
)
from libevrpc.protocols.grpc.messages import (
    ENCODINGS,
    USUAL_BLOCK_BYTES,
    Compressed,
    GrpcCall,
    GrpcEngine,
    marked,
)
from libevrpc.protocols.http.call_mapping import compression_of
from libevrpc.protocols.http2.fields import Section, malformation
from libevrpc.protocols.http2.frames import NUMBER_MAX, ErrorCode
from libevrpc.protocols.http2.hpack import Field, encode_fields
from libevrpc.protocols.prpc.codec import ONEWAY_ACK_FIELD, ONEWAY_FIELD
from libevrpc.protocols.prpc.extensions import OWN_PREFIX
from libevrpc.protocols.windows import Windows

_STATUS_OF_RESET: Mapping[int, tuple[StatusCode, int | None]] = {
    ErrorCode.REFUSED_STREAM: (StatusCode.UNAVAILABLE, Errno.LIMIT),  # not executed: RFC 9113, 8.7
    ErrorCode.CANCEL: (StatusCode.CANCELLED, None),
    ErrorCode.ENHANCE_YOUR_CALM: (
        StatusCode.RESOURCE_EXHAUSTED,
        STATUS_ERRNO_BASE + StatusCode.RESOURCE_EXHAUSTED,
    ),
    ErrorCode.INADEQUATE_SECURITY: (StatusCode.PERMISSION_DENIED, None),
}
"""Status and error number by the table in "PROTOCOL-HTTP2"; all others are INTERNAL."""
_EARLY_S = 0.005
"""A reset this near the deadline is due to it: grpcio's servers send no status then."""
_TIMEOUT_NAME = encode_fields([("grpc-timeout", "")])[:-1]


class _Request(GrpcCall):
    """One try of a call.

    Attributes:
        head, metadata: the parts of its header block before and behind the time-out.
        body: its only message until that is sent; None for a stream of requests.
        early: messages from an earlier try, until its stream is opened.
        begun: a message of its stream was sent or received, so there can be no other try.
        headers, fields: what has come of the response's headers and trailers; None: nothing.
    """

    sender: Sender
    head: bytes
    body: bytes | None
    metadata = b""
    sends_many = False
    early: tuple[bytes, ...] = ()
    begun = False
    reports_headers = False
    headers: dict[str, str] | None = None
    fields: list[Field] | None = None

    def __len__(self) -> int:
        return len(self.body or b"")

    def __bool__(self) -> bool:
        return True


class GrpcEncoder:
    """The `RequestEncoder` of gRPC."""

    def __init__(self, service: str, method: str, content_type: int) -> None:
        path = quote(f"/{service}/{method}")
        media_type = MEDIA_TYPES[content_type]
        head = [(":path", path), ("te", "trailers"), ("content-type", media_type), ACCEPT_ENCODING]
        self._head = encode_fields(head)
        self._is_msgpack = content_type == ContentType.MSGPACK

    def encode(
        self,
        correlation_id: int,
        payload: bytes,
        timeout_ms: int,
        fields: Mapping[str, str] | None,
        extras: RequestExtras | None,
        /,
    ) -> _Request:
        """See `RequestEncoder`. The time-out is written when the stream is opened."""
        request = _Request()
        request.head = self._head
        request.body = payload
        if self._is_msgpack:
            request.is_msgpack = True
        if fields:
            request.metadata = encode_fields(_checked(fields))
        if extras is None:
            return request
        if extras.compress_type not in ENCODINGS:
            raise RpcError.from_errno(Errno.BAD_REQUEST, "gRPC compresses with gzip or zlib")
        request.head += _further_headers(extras.compress_type, extras.user_agent, extras.oneway)
        request.sends_many, request.receives_many = extras.streams or UNARY
        request.body = None if request.sends_many else marked(payload, extras.compress_type)
        request.streams = extras.streams is not None
        request.sent_encoding = extras.compress_type
        request.reports_headers = extras.reports_headers
        return request


@lru_cache(64)
def _further_headers(compress_type: int, user_agent: str, oneway: bool) -> bytes:
    fields = {
        "grpc-encoding": ENCODINGS[compress_type] if compress_type else "",
        "user-agent": header_value(user_agent),
        ONEWAY_FIELD: "1" if oneway else "",
        ONEWAY_ACK_FIELD: "1" if oneway else "",
    }
    return encode_fields([field for field in fields.items() if field[1]])


def _checked(fields: Mapping[str, str]) -> list[Field]:
    """Return metadata as headers; raise RpcError if gRPC cannot carry all of it unchanged."""
    headers = []
    for key, value in fields.items():
        written = write_metadata({key: value})
        if ",".join([each for _, each in written]) != value and not key.startswith(OWN_PREFIX):
            text = f"metadata {key!r}: gRPC takes keys of [0-9a-z_.-] that are not its own,"
            text += " and printable ASCII, or base64 where the key ends with -bin"
            raise RpcError.from_errno(Errno.BAD_REQUEST, text)
        headers += written
    return headers


class GrpcClient(GrpcEngine[_Request], ClientEngine):
    """Opens a stream for each request, and makes a `Reply` of its end; see `ClientEngine`.

    Args:
        origin: scheme and authority of the server.
        read_token: returns the token for a call, which the server checks each time; or nothing.
        clock: returns monotonic seconds.
        window_bytes_max: by how much the window of one stream may grow; see `Windows`.
    """

    __slots__ = ("_bytes_out", "_goaway", "_head", "_probes", "_read_token", "_waiting")

    silence_hint = "; it has sent nothing: check that the port has gRPC, and whether it needs TLS"

    def __init__(
        self,
        limits: MessageLimits,
        origin: tuple[str, str],
        read_token: Callable[[], bytes],
        clock: Callable[[], float],
        window_bytes_max: int = 2**26,
    ) -> None:
        super().__init__(limits, 0, Windows(window_bytes_max, clock))
        authority = quote(origin[1], ":[]%")
        head = [(":method", "POST"), (":scheme", origin[0]), (":authority", authority)]
        self._head = encode_fields(head)
        self._read_token = read_token
        # These requests are beyond the server's limit on streams.
        self._waiting: OrderedDict[_Request, None] = OrderedDict()
        self._probes: list[int] = []
        self._goaway: GoAway | None = None
        self._bytes_out = 0

    # -- requests -----------------------------------------------------------------------

    def request(self, call: Sender, prepared: _Request) -> Frame:
        """See `ClientEngine`. The request is sent when the server has room for it."""
        if self._goaway is None and self.last_stream_id > NUMBER_MAX // 2:  # the ids will run out
            self._goaway = GoAway(stale=True)
        if self._goaway is not None:  # The reader has not reported the GOAWAY yet.
            self.events += [self._goaway, Returned(call.correlation_id)]
            return b""
        prepared.sender = call
        prepared.key = call.correlation_id
        prepared.message_bytes_max = self.limits.body_bytes_max
        self.calls_by_key[prepared.key] = prepared
        # Whether the server takes long metadata is known only from its settings.
        needs_settings = not self.has_settings and len(prepared.metadata) > USUAL_BLOCK_BYTES
        is_full = len(self.open_streams) >= self.peer_streams_max
        if self._waiting or needs_settings or is_full or self.is_broken:
            self._waiting[prepared] = None
            self._count_waiting(len(prepared))
        else:
            self._open(prepared)
        return b""

    def _count_waiting(self, change_bytes: int) -> None:
        self.unsent_bytes += change_bytes
        self.unsent_call_bytes += change_bytes

    def data_to_send(self) -> list[Frame]:
        """See `Engine`."""
        if not (self.output_parts or self.sendable_streams):  # as after most reads
            return []
        output = super().data_to_send()
        if output:
            self._bytes_out += len(output[0])
        return output

    def _open_waiting(self) -> None:
        streams_max = self.peer_streams_max if self.has_settings and not self.is_broken else 0
        while self._waiting and len(self.open_streams) < streams_max:
            request, _ = self._waiting.popitem(last=False)
            self._count_waiting(-len(request))
            self._open(request)

    def _open(self, request: _Request) -> None:
        left_s = request.sender.deadline_s - self.clock()
        block = self._head + request.head
        if left_s <= 0:
            return  # `cancel` follows
        if left_s < NO_DEADLINE_S / 2:
            left_ms = math.ceil(left_s * 1000.0)
            timeout = b"%dm" % left_ms if left_ms < 10**8 else b"%dM" % (left_ms // 60_000)
            block += b"%b%c%b" % (_TIMEOUT_NAME, len(timeout), timeout)  # at most 8 digits
        if token := self._read_token():
            block += encode_fields([("authorization", f"Bearer {token.decode('latin-1')}")])
        block += request.metadata
        if error := self.unsendable_error(block):
            self._end(request, error)
            return
        if request.receives_many:
            self.lower_window()
        # The messages of a stream cannot be sent again, so it counts as sent.
        request.sender.offset = -1 if request.streams else self._bytes_out
        request.id = (self.last_stream_id + 1) | 1  # The streams of a client have odd ids.
        self.last_stream_id = request.id
        self.open_streams[request.id] = request
        self.send_header_block(request, block)
        if request.receives_many:
            self.take_over_window(request)
        body = request.body
        request.body = None
        if body is not None:
            self.send_prefixed(request, body, b"")
        else:
            self._send_early(request)
        if request.streams:
            self.events.append(Writable(request.key))

    def _send_early(self, request: _Request) -> None:
        """Send what a stream of requests was given before it was opened."""
        has_ended = request.ending is not None
        request.ending = None
        for data in request.early:
            self.send_message(request.key, data)
        request.early = ()
        if has_ended:
            self.end_stream(request.key)

    def ping(self, call: Sender | None) -> Frame:
        """See `ClientEngine` and `send_settings`."""
        if call is not None:
            self._probes.append(call.correlation_id)
        if not self.is_broken:
            self.send_settings({})
        return b""

    def cancel(self, correlation_id: int, expired: bool) -> None:
        """See `ClientEngine`."""
        if (request := self.calls_by_key.get(correlation_id)) is not None:
            self._drop(request)
            self._open_waiting()

    def send_message(self, stream_id: int, data: bytes) -> None:
        """See `Engine`."""
        request = self.calls_by_key.get(stream_id)
        if request is None or request.ending is not None:
            return
        if request.id:
            request.begun = True
            self.send_prefixed(request, data)
        else:
            request.early += (data,)

    def takes_early_messages(self, stream_id: int) -> bool:
        """See `ClientEngine`."""
        return stream_id not in self.calls_by_key

    def end_stream(self, stream_id: int) -> None:
        """See `ClientEngine`."""
        request = self.calls_by_key.get(stream_id)
        if request is not None and request.sends_many and request.ending is None:
            request.ending = b""
            if request.id:
                self.send_end(request, b"")

    def on_sent_all(self, call: _Request) -> None:
        """Do nothing, because the response ends the call."""

    # -- responses ----------------------------------------------------------------------

    def receive(self, data: bytes) -> None:
        """See `Engine`."""
        super().receive(data)
        if self._waiting:
            self._open_waiting()

    def on_headers(self, call: _Request, fields: list[Field]) -> None:
        """Take the headers or the trailers of a response."""
        section = Section.RESPONSE if call.headers is None else Section.TRAILERS
        if text := malformation(section, fields, self.header_decoder.decoded_bytes):
            self.fail_stream(call, ErrorCode.PROTOCOL_ERROR, text)
        elif error := self.headers_error(fields):
            self.fail_call(call, error)
        elif call.headers is None or call.fields is None:
            self._on_response(call, fields)
        elif call.received_all:
            call.headers.update(fields)
            call.fields += fields
        else:
            self.fail_stream(call, ErrorCode.PROTOCOL_ERROR, "trailers do not end the response")

    def _on_response(self, call: _Request, fields: list[Field]) -> None:
        headers = dict(fields)
        status = headers[":status"]
        if status.startswith("1") and not call.received_all:  # RFC 9113, 8.1: the response follows
            return
        call.headers = headers
        call.fields = fields
        if "grpc-encoding" in headers:
            call.encoding = compression_of(headers["grpc-encoding"]) or 0
        media_type = headers.get("content-type", "application/grpc")
        is_proxy_page = status != "200" or not media_type.startswith("application/grpc")
        if is_proxy_page and (error := read_status(headers)):
            self.fail_call(call, error)
        elif (call.streams or call.reports_headers) and not call.received_all:
            self.events.append(Headers(call.key, read_metadata(fields)))
            call.fields = [] if call.reports_headers else fields

    def on_data(self, call: _Request, data: bytes, start: int, end: int) -> None:
        """See `Http2Engine`."""
        if call.headers is None:
            self.fail_stream(
                call, ErrorCode.PROTOCOL_ERROR, "DATA comes before the response's headers"
            )
        else:
            super().on_data(call, data, start, end)

    def excuses(self, stream: _Request, size: int) -> bool:
        """See `Http2Engine`. The limit on its length bounds the only message of a response.

        brpc's servers send it whole, and heed only the connection's window (H2UnsentResponse in
        http2_rpc_protocol.cpp).
        """
        return not stream.receives_many or super().excuses(stream, size)

    def on_message(self, call: _Request, message: bytes) -> None:
        """See `GrpcEngine`."""
        call.begun |= call.receives_many
        super().on_message(call, message)

    def on_end(self, call: _Request) -> None:
        """End a call with the status in its trailers."""
        headers = call.headers or {}
        if call.reports_headers:
            headers.pop(STATUS_HEADER, None)
        error = read_status(headers)
        if error is None and (call.buffer is not None or call.prefix):
            error = RpcError.from_errno(Errno.BAD_RESPONSE, "the response is cut short")
        elif error is None and call.message is None and not call.receives_many:
            # "statuscodes": "cardinality violation"
            code = StatusCode.UNIMPLEMENTED
            text = "the response has no message"
            error = RpcError(code, text, errno=Errno.BAD_RESPONSE)
        self._end(call, error)

    def on_reset(self, call: _Request, code: int) -> None:
        """End a call with the status that belongs to the reset."""
        status, errno = _STATUS_OF_RESET.get(code, (StatusCode.INTERNAL, None))
        text = f"the server has reset the stream with HTTP/2 error {code}"
        if self.clock() >= call.sender.deadline_s - _EARLY_S:
            status = StatusCode.DEADLINE_EXCEEDED
            errno = None
            text = "deadline reached"
        self._end(call, RpcError(status, text, errno=errno))

    def on_fault(self, call: _Request, code: ErrorCode, text: str) -> None:
        """See `Http2Engine`."""
        self.reset_stream(call, code)
        self._end(call, RpcError.from_errno(Errno.BAD_RESPONSE, f"HTTP/2: {text}"))

    def on_awaiting(self, call: _Request, payload: bytes) -> None:
        """See `Http2Engine`."""
        self.events.append(Awaiting(call.key, payload.decode(errors="replace")))

    def on_settings_acknowledged(self, round_trip_s: float | None) -> None:
        """See `Http2Engine`."""
        super().on_settings_acknowledged(round_trip_s)
        self.events += [Reply(call_id, 0, "", b"") for call_id in self._probes]
        self._probes.clear()

    def on_goaway(self, last_id: int, code: int, debug_data: bytes) -> None:
        """Return the requests that the server will not serve, or end the connection."""
        unserved = [each for each in self.calls_by_key.values() if not 0 < each.id <= last_id]
        if code:  # RFC 9113, 5.4.1: the connection ends next, and all calls get the reason
            for request in unserved:
                if not request.begun:
                    request.sender.offset = UNSENT
            reason = one_line(debug_data[:200].decode(errors="replace"))
            text = f"the server ends the connection with HTTP/2 error {code}: {reason}"
            self.is_broken = True
            self.events.append(Broken(ProtocolError(text), by_peer=True))
            return
        self._goaway = GoAway(stale=debug_data != STOPPING.encode())
        self.events.append(self._goaway)
        for request in unserved:
            if request.begun:
                text = "the server takes no more calls on this connection"
                self._end(request, RpcError.from_errno(Errno.STOPPING, text))
            else:
                self.events.append(Returned(request.key))
                self._drop(request)

    def fail_call(self, call: _Request, error: RpcError) -> None:
        """See `GrpcEngine`."""
        self._end(call, error)

    def _end(self, call: _Request, error: RpcError | None) -> None:
        fields = {} if USUAL.issuperset(call.headers or ()) else read_metadata(call.fields or ())
        reply = Reply(call.key, 0, "", call.message or b"", b"", 0, 0, fields)
        if type(call.message) is Compressed:
            reply.compress_type = call.encoding
        if error is not None:
            reply.error_code = error.errno
            reply.error_text = error.text
            reply.payload = NOT_SERVED_MARK if marks_not_served(call.headers or {}) else b""
            fields["grpc-status"] = str(int(error.code))
            if origin := (call.headers or {}).get(ORIGIN_FIELD):
                fields[ORIGIN_FIELD] = unquote(origin)
            if call.begun and error.errno in (Errno.LIMIT, Errno.STOPPING):
                # These two numbers allow a retry, which could not repeat the stream's messages.
                reply.error_code = STATUS_ERRNO_BASE + error.code
        elif call.streams:
            self.events.append(StreamOpened(call.key))
        self.events.append(reply)
        self._drop(call)

    def _drop(self, call: _Request) -> None:
        """Forget a call, and reset its stream if that is open."""
        if self._waiting and self._waiting.pop(call, self) is None:
            self._count_waiting(-len(call))
        self.calls_by_key.pop(call.key, None)
        self.discard_messages(call)
        self.reset_stream(call, ErrorCode.CANCEL)
