"""The client's end of gRPC."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import quote

from h2 import events
from h2.errors import ErrorCodes

from libevrpc.encoding.compress import CompressType, compress
from libevrpc.errors import STATUS_ERRNO_BASE, Errno, RpcError, StatusCode
from libevrpc.net.pieces import Frame
from libevrpc.protocols import events as own
from libevrpc.protocols.engine import NO_DEADLINE_S, STOPPING, ClientEngine, RequestExtras, Sender
from libevrpc.protocols.events import GoAway, MessageLimits, Reply, Returned, StreamOpened, Writable
from libevrpc.protocols.grpc.headers import (
    ACCEPT_ENCODING,
    MEDIA_TYPES,
    Headers,
    read_metadata,
    read_status,
    write_metadata,
)
from libevrpc.protocols.grpc.http2 import STREAM_ID_MAX, Compressed, GrpcCall, Http2Engine
from libevrpc.protocols.http.call_mapping import compression_of
from libevrpc.protocols.prpc.codec import ONEWAY_FIELD
from libevrpc.protocols.prpc.extensions import OWN_PREFIX

_ENCODINGS: Mapping[int, str] = {
    0: "identity",
    CompressType.GZIP: "gzip",
    CompressType.ZLIB: "deflate",
}
_ERRNO_OF_RESET: Mapping[int, int] = {
    ErrorCodes.REFUSED_STREAM: Errno.LIMIT,  # not executed (RFC 9113, 8.7)
    ErrorCodes.CANCEL: Errno.CANCELLED,
    ErrorCodes.ENHANCE_YOUR_CALM: STATUS_ERRNO_BASE + StatusCode.RESOURCE_EXHAUSTED,
    ErrorCodes.INADEQUATE_SECURITY: STATUS_ERRNO_BASE + StatusCode.PERMISSION_DENIED,
}
_EARLY_S = 0.005
"""A reset this near the deadline is due to it: grpcio's servers send no status then."""


class _Request(GrpcCall):
    """One try of a call.

    Attributes:
        body: its only message; None for a stream of requests.
        begun: a message of its stream was sent or received, so there can be no other try.
    """

    sender: Sender
    begun = reports_headers = False
    compress_type = 0

    def __init__(self, head: Headers, body: bytes | None) -> None:
        super().__init__()
        self.head, self.body = head, body
        self.ending = None if body is None else []

    def __len__(self) -> int:
        return len(self.body or b"")

    def __bool__(self) -> bool:
        return True


class GrpcEncoder:
    """The `RequestEncoder` of gRPC."""

    def __init__(self, service: str, method: str, content_type: int) -> None:
        self._path, self._content_type = quote(f"/{service}/{method}"), content_type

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
        extras = extras or RequestExtras()
        if extras.compress_type not in _ENCODINGS:
            raise RpcError.from_errno(Errno.BAD_REQUEST, "gRPC compresses with gzip or zlib")
        head = [
            (":path", self._path),
            ("te", "trailers"),
            ("content-type", MEDIA_TYPES[self._content_type]),
            ("grpc-encoding", _ENCODINGS[extras.compress_type]),
            ACCEPT_ENCODING,
        ]
        for key, value in (fields or {}).items():
            written = write_metadata({key: value})
            if ",".join(each for _, each in written) != value and not key.startswith(OWN_PREFIX):
                text = f"metadata {key!r}: gRPC takes keys of [0-9a-z_.-] that are not its own,"
                text += " and printable ASCII, or base64 where the key ends with -bin"
                raise RpcError.from_errno(Errno.BAD_REQUEST, text)
            head += written
        if extras.oneway:
            head.append((ONEWAY_FIELD, "1"))
        if extras.user_agent:
            head.append(("user-agent", extras.user_agent))
        sends_many, receives_many = extras.streams or own.UNARY
        body = Compressed(payload) if extras.compress_type else payload
        request = _Request(head, None if sends_many else body)
        request.streams, request.receives_many = extras.streams is not None, receives_many
        request.reports_headers, request.compress_type = (
            extras.reports_headers,
            extras.compress_type,
        )
        return request


class GrpcClient(Http2Engine[_Request], ClientEngine):
    """Opens a stream for each request, and makes a `Reply` of its end; see `ClientEngine`.

    Args:
        origin: scheme and authority of the server.
        read_token: returns the token for a call, which the server checks each time; or nothing.
        clock: returns monotonic seconds.
    """

    def __init__(
        self,
        limits: MessageLimits,
        origin: tuple[str, str],
        read_token: Callable[[], bytes],
        clock: Callable[[], float],
    ) -> None:
        super().__init__(limits, 0)
        self._head = [(":method", "POST"), (":scheme", origin[0]), (":authority", origin[1])]
        self._read_token, self._clock = read_token, clock
        self._waiting: dict[_Request, None] = {}  # beyond the server's limit
        self._probes: list[int] = []
        self._streams_max = 1  # until the server's settings are known
        self._goaway: GoAway | None = None
        self._bytes_out = 0

    def request(self, call: Sender, prepared: _Request) -> Frame:
        """See `ClientEngine`. The request is sent when the server has room for it."""
        if self._goaway is not None:  # the reader has not reported that yet
            self._events += [self._goaway, Returned(call.correlation_id)]
            return b""
        prepared.sender, prepared.key = call, call.correlation_id
        prepared.message_bytes_max = self.limits.body_bytes_max
        if prepared.body is not None:
            self._queue(prepared, prepared.body)
        self._by_key[prepared.key], self._waiting[prepared] = prepared, None
        self._open_waiting()
        return b""

    def data_to_send(self, crowded: bool = False) -> list[Frame]:
        """See `Engine`."""
        output = super().data_to_send(crowded)
        self._bytes_out += sum(map(len, output))
        return output

    def _open_waiting(self) -> None:
        while self._waiting and len(self._calls) < self._streams_max and not self._broken:
            del self._waiting[request := next(iter(self._waiting))]
            left_ms = math.ceil((request.sender.deadline_s - self._clock()) * 1000.0)
            if left_ms <= 0:
                continue  # `cancel` follows
            timeout = f"{left_ms}m" if left_ms < 10**8 else f"{left_ms // 60_000}M"  # 8 digits
            head = [*self._head, *request.head]
            if left_ms < NO_DEADLINE_S * 500:
                head.append(("grpc-timeout", timeout))
            if token := self._read_token():
                head.append(("authorization", f"Bearer {token.decode()}"))
            # The messages of a stream cannot be sent again, so it counts as sent.
            request.sender.offset = -1 if request.streams else self._bytes_out
            request.id = self._h2.get_next_available_stream_id()
            self._calls[request.id] = request
            self._h2.send_headers(request.id, head)
            self._pump(request)
            if request.streams:
                self._events.append(Writable(request.key))

    def ping(self, call: Sender | None) -> Frame:
        """See `ClientEngine`. By empty SETTINGS: gRPC's servers close after a few PINGs."""
        if call is not None:
            self._probes.append(call.correlation_id)
        if not self._broken:
            self._h2.update_settings({})
        return b""

    def cancel(self, correlation_id: int, expired: bool) -> None:
        """See `ClientEngine`."""
        if (request := self._by_key.get(correlation_id)) is not None:
            self._drop(request)
            self._open_waiting()

    def send_message(self, stream_id: int, data: bytes) -> None:
        """See `Engine`."""
        if (request := self._by_key.get(stream_id)) is not None:
            request.begun = True
            self._queue(request, data)

    def deflated(self, stream_id: int, message: bytes, compress_type: int) -> bytes:
        """See `Engine`."""
        kind = getattr(self._by_key.get(stream_id), "compress_type", 0)
        return Compressed(compress(kind, message)) if kind else message

    def end_stream(self, stream_id: int) -> None:
        """See `ClientEngine`."""
        if (request := self._by_key.get(stream_id)) is not None and request.body is None:
            request.ending = []
            self._pump(request)

    def _on_event(self, event: Any, call: _Request | None) -> None:
        super()._on_event(event, call)
        if isinstance(event, events.RemoteSettingsChanged):
            self._streams_max = self._h2.remote_settings.max_concurrent_streams
        elif isinstance(event, events.SettingsAcknowledged):
            self._events += [Reply(call_id, 0, "", b"") for call_id in self._probes]
            self._probes.clear()
        elif isinstance(event, events.ConnectionTerminated):
            self._go_away(event.last_stream_id or 0, event.additional_data == STOPPING.encode())
        elif call is not None and call.id:
            self._on_response(event, call)
        if self._h2.highest_outbound_stream_id > STREAM_ID_MAX // 2 and self._goaway is None:
            self._go_away(STREAM_ID_MAX, False)
        # h2 may have applied a lower limit whose event is still to come.
        self._streams_max = min(self._streams_max, self._h2.remote_settings.max_concurrent_streams)
        self._open_waiting()

    def _on_message(self, call: _Request, message: bytes) -> None:
        call.begun |= call.receives_many
        super()._on_message(call, message)

    def _on_response(self, event: Any, call: _Request) -> None:
        if isinstance(event, events.ResponseReceived | events.TrailersReceived):
            error = self._take_headers(call, event.headers)
            call.encoding = compression_of(call.headers.get("grpc-encoding")) or 0
            if call.headers.get(":status") != "200":  # the body is a proxy's page
                error = error or read_status(call.headers)
            if error:
                self._fail(call, error)
            elif (call.streams or call.reports_headers) and "grpc-status" not in call.headers:
                self._events.append(own.Headers(call.key, fields := read_metadata(call.headers)))
                for key in fields if call.reports_headers else ():
                    del call.headers[key]
        elif isinstance(event, events.StreamEnded):
            error = read_status(call.headers)
            if error is None and (call.buffer or (call.message is None and not call.receives_many)):
                error = RpcError.from_errno(Errno.BAD_RESPONSE, "the response is cut short")
            self._end(call, error)
        elif isinstance(event, events.StreamReset):
            errno = _ERRNO_OF_RESET.get(event.error_code, Errno.INTERNAL)
            text = f"the server has reset the stream with HTTP/2 error {event.error_code}"
            if self._clock() >= call.sender.deadline_s - _EARLY_S:
                errno, text = Errno.TIMED_OUT, "deadline reached"
            self._fail(call, RpcError.from_errno(errno, text))

    def _go_away(self, last_id: int, stopping: bool) -> None:
        self._goaway = GoAway(stale=not stopping)
        self._events.append(self._goaway)
        for request in [each for each in self._by_key.values() if not 0 < each.id <= last_id]:
            if request.begun:
                text = "the server takes no more calls on this connection"
                self._fail(request, RpcError.from_errno(Errno.STOPPING, text))
            else:
                self._events.append(Returned(request.key))
                self._drop(request)

    def _fail(self, call: _Request, error: RpcError) -> None:
        self._end(call, error)

    def _end(self, call: _Request, error: RpcError | None) -> None:
        fields = read_metadata(call.headers)
        reply = Reply(call.key, 0, "", call.message or b"", user_fields=fields)
        reply.compress_type = call.encoding if isinstance(call.message, Compressed) else 0
        if error is not None:
            reply.error_code, reply.error_text = error.errno, error.text
            fields["grpc-status"] = str(int(error.code))
            if call.begun and error.errno in (Errno.LIMIT, Errno.STOPPING):
                # These two numbers allow a retry, which could not repeat the stream's messages.
                reply.error_code = STATUS_ERRNO_BASE + error.code
        elif call.streams:
            self._events.append(StreamOpened(call.key))
        self._events.append(reply)
        self._drop(call)

    def _drop(self, call: _Request, code: ErrorCodes = ErrorCodes.CANCEL) -> None:
        self._waiting.pop(call, None)
        super()._drop(call, code)
