"""The client's end of a gRPC connection, shared by any number of caller threads."""

from __future__ import annotations

import math
import socket
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from time import monotonic
from typing import Any
from urllib.parse import quote

from h2 import events
from h2.errors import ErrorCodes

from libevrpc.balancing.endpoints import Endpoint, format_address
from libevrpc.call.stream import Streams
from libevrpc.encoding.compress import CompressType
from libevrpc.errors import STATUS_ERRNO_BASE, Errno, RpcError, StatusCode
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.transport import HasOffset, Transport
from libevrpc.protocols.client_connection import CallFailure, ClientCall, ConnectionOptions
from libevrpc.protocols.events import Reply
from libevrpc.protocols.grpc.headers import (
    ACCEPT_ENCODING,
    MEDIA_TYPES,
    Headers,
    read_metadata,
    read_status,
    write_metadata,
)
from libevrpc.protocols.grpc.link import STREAM_ID_MAX, Compressed, GrpcCall, GrpcStream, Link
from libevrpc.protocols.http.call_mapping import compression_of
from libevrpc.protocols.prpc.closing import wait_while_sending
from libevrpc.protocols.prpc.connection import Connection
from libevrpc.protocols.prpc.extensions import GOAWAY_FIELD, IDLE, ONEWAY_FIELD, OWN_PREFIX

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
_NOT_TAKEN = "the server takes no more calls on this connection"
_EARLY_S = 0.005
"""A reset this near the deadline is due to it: grpcio's servers send no status then."""


class GrpcRequest(GrpcCall):
    """One try of a call.

    Raises:
        RpcError: 1003, gRPC cannot carry its metadata or its compression.
    """

    sender: HasOffset | None = None

    def __init__(
        self,
        name: str,
        content_type: int,
        call_id: int,
        body: bytes,
        timeout_ms: int,
        fields: Mapping[str, str],
        compress_type: int,
    ) -> None:
        super().__init__()
        self.call_id, self.deadline_s = call_id, monotonic() + timeout_ms / 1000.0
        self.body: bytes | None = Compressed(body) if compress_type else body
        self.ending = []
        if compress_type not in _ENCODINGS:
            raise RpcError.from_errno(Errno.BAD_REQUEST, "gRPC compresses with gzip or zlib")
        self.head: Headers = [
            (":path", quote(f"/{name}")),
            ("te", "trailers"),
            ("content-type", MEDIA_TYPES[content_type]),
            ("grpc-encoding", _ENCODINGS[compress_type]),
            ACCEPT_ENCODING,
        ]
        for key, value in fields.items():
            written = write_metadata({key: value})
            if ",".join(each for _, each in written) != value and not key.startswith(OWN_PREFIX):
                text = f"metadata {key!r}: gRPC takes keys of [0-9a-z_.-] that are not its own,"
                text += " and printable ASCII, or base64 where the key ends with -bin"
                raise RpcError.from_errno(Errno.BAD_REQUEST, text)
            self.head += [(key, value)] if key == ONEWAY_FIELD else written


class GrpcClientStream(GrpcStream):
    """The client's end; see `ClientStream`.

    Attributes:
        connected: a message was sent or the response has begun, so there is no other try.
    """

    def __init__(self, streams: Streams, message_bytes_max: int) -> None:
        super().__init__(streams, message_bytes_max, GrpcCall())
        self.connected = False

    def offer(self, table: object, call_id: int, request: GrpcRequest) -> GrpcRequest:
        """Move to a new try."""
        with self._changed:
            self._call, request.stream, request.receives_many = request, self, self.streams[1]
            if self.streams[0]:
                request.body, request.ending = None, [] if self._sent_all else None
        return request

    def half_close(self) -> None:
        """Send no more messages, and go on receiving."""
        with self._changed:
            if self.streams[0] and not self._sent_all:
                self._call.ending = []  # before `link` is read: `open` does the reverse
                if (link := self._call.link) is not None:
                    with link.locked():
                        link.pump(self._call)
            self._sent_all = True
            self._begin_peers_turn()
            self.notify()

    def settle(self, reply: Reply, code: StatusCode) -> None:
        """Keep a refusal from causing another try if messages of this one are lost."""
        with self._changed:
            self.connected |= not reply.error_code
            if self.connected and reply.error_code in (Errno.LIMIT, Errno.STOPPING):
                reply.error_code = STATUS_ERRNO_BASE + code

    def deliver(self, message: bytes | None) -> None:
        """See `GrpcStream.deliver`."""
        self.connected = True
        super().deliver(message)

    def _write(self, data: bytes) -> None:
        self.connected = True
        super()._write(data)


class _ClientLink(Link[GrpcRequest]):
    """Opens a stream for each request, and makes a `Reply` of its end."""

    mid_message = False  # reads are not sized by a message

    def __init__(self, authority: str, options: ConnectionOptions) -> None:
        super().__init__(options.limits, 0)
        self.scheme = "http"
        self._authority, self._options = authority, options
        self._requests: dict[int, GrpcRequest] = {}  # by the id of their call
        self._waiting: dict[GrpcRequest, None] = {}  # beyond the server's limit
        self._probes: list[int] = []
        self._streams_max = 1  # until the server's settings are known
        self.going_away = self.stale = False

    def open(self, request: GrpcRequest, sender: HasOffset | None) -> bool:
        """Send a request when the server has room; return False if it is refused. Thread-safe."""
        with self.locked():
            room = self._options.unsent_bytes_max - self.unsent_bytes
            if self.going_away or (self.unsent_bytes and len(request.body or b"") > room):
                return False
            request.link, request.sender = self, sender
            request.message_bytes_max = self.limits.body_bytes_max
            if request.body is not None:
                self.queue(request, request.body)
            self._requests[request.call_id], self._waiting[request] = request, None
            self._open_waiting()
            return True

    def _open_waiting(self) -> None:
        while self._waiting and len(self.calls) < self._streams_max and not self._broken:
            del self._waiting[request := next(iter(self._waiting))]
            left_ms = math.ceil((request.deadline_s - monotonic()) * 1000.0)
            if left_ms <= 0:
                continue  # `cancel` follows
            head = [(":method", "POST"), (":scheme", self.scheme), (":authority", self._authority)]
            timeout = f"{left_ms}m" if left_ms < 10**8 else f"{left_ms // 60_000}M"  # 8 digits
            head += [*request.head, ("grpc-timeout", timeout)]
            if token := self._options.renewed().token:  # the server checks it for each call
                head.append(("authorization", f"Bearer {token.decode()}"))
            if request.sender is not None and (transport := self._transport) is not None:
                # The messages of a stream cannot be sent again, so it counts as sent.
                request.sender.offset = -1 if request.stream else transport.bytes_out
            request.id = self._h2.get_next_available_stream_id()
            self.calls[request.id] = request
            self._h2.send_headers(request.id, head)
            self.pump(request)
            if request.stream is not None:
                self.later.append(request.stream.notify)

    def ping(self, call_id: int | None) -> None:
        """Ask for a sign of life, which is the reply to `call_id`. Thread-safe.

        By empty SETTINGS: gRPC's servers close a connection after a few PINGs ("keepalive").
        """
        with self.locked():
            self._probes += [call_id] if call_id else []
            if not self._broken:
                self._h2.update_settings({})

    def cancel(self, call_id: int) -> None:
        """Reset the stream of a call. Thread-safe."""
        with self.locked():
            if (request := self._requests.pop(call_id, None)) is not None:
                self._waiting.pop(request, None)
                self.drop(request)
                self._open_waiting()

    def _on_event(self, event: Any, call: GrpcRequest | None) -> None:
        super()._on_event(event, call)
        if isinstance(event, events.RemoteSettingsChanged):
            self._streams_max = self._h2.remote_settings.max_concurrent_streams
        elif isinstance(event, events.SettingsAcknowledged):
            self._found += [Reply(call_id, 0, "", b"") for call_id in self._probes]
            self._probes.clear()
        elif isinstance(event, events.ConnectionTerminated):
            self._go_away(event.last_stream_id or 0, event.additional_data == b"stopping")
        elif call is not None:
            self._on_response(event, call)
        if self._h2.highest_outbound_stream_id > STREAM_ID_MAX // 2 and not self.going_away:
            self._go_away(STREAM_ID_MAX, False)
        self._streams_max = min(self._streams_max, self._h2.remote_settings.max_concurrent_streams)
        self._open_waiting()

    def _on_response(self, event: Any, call: GrpcRequest) -> None:
        if isinstance(event, events.ResponseReceived | events.TrailersReceived):
            error = self._take_headers(call, event.headers)
            call.encoding = compression_of(call.headers.get("grpc-encoding")) or 0
            if call.headers.get(":status") != "200":  # the body is a proxy's page
                error = error or read_status(call.headers)
            if error:
                self.fail(call, error)
        elif isinstance(event, events.StreamEnded):
            error = read_status(call.headers)
            if error is None and (call.buffer or (call.message is None and not call.receives_many)):
                error = RpcError.from_errno(Errno.BAD_RESPONSE, "the response is cut short")
            self._end(call, error)
        elif isinstance(event, events.StreamReset):
            errno = _ERRNO_OF_RESET.get(event.error_code, Errno.INTERNAL)
            text = f"the server has reset the stream with HTTP/2 error {event.error_code}"
            if monotonic() >= call.deadline_s - _EARLY_S:
                errno, text = Errno.TIMED_OUT, "deadline reached"
            self.fail(call, RpcError.from_errno(errno, text))

    def _go_away(self, last_id: int, stopping: bool) -> None:
        self.stale, self.going_away = not stopping, True
        reason = "stopping" if stopping else IDLE
        self._found.append(Reply(0, 0, "", b"", user_fields={GOAWAY_FIELD: reason}))
        self._waiting.clear()
        for request in list(self._requests.values()):
            if not 0 < request.id <= last_id:
                self.fail(request, RpcError.from_errno(Errno.STOPPING, _NOT_TAKEN))

    def fail(self, call: GrpcRequest, error: RpcError) -> None:
        """See `Link.fail`."""
        self._end(call, error)

    def _end(self, call: GrpcRequest, error: RpcError | None) -> None:
        fields = read_metadata(call.headers)
        reply = Reply(call.call_id, 0, "", call.message or b"", user_fields=fields)
        reply.compress_type = call.encoding * isinstance(call.message, Compressed)
        code = StatusCode.OK if error is None else error.code
        if error is not None:
            reply.error_code, reply.error_text = error.errno, error.text
            fields["grpc-status"] = str(int(code))
        if isinstance(call.stream, GrpcClientStream):
            self.later.append(partial(call.stream.settle, reply, code))
        self._found.append(reply)
        self._requests.pop(call.call_id, None)
        self.drop(call)


class _LinkTransport(Transport):
    """Gives what a `Connection` sends to the link."""

    link: _ClientLink

    def send(self, data: Any, sender: HasOffset | None = None, spare_bytes: int = 0) -> bool:
        """Send a request; all else is a heartbeat. Any thread."""
        if self.closed:
            return False
        if isinstance(data, GrpcRequest):
            if isinstance(sender, ClientCall):
                data.deadline_s = sender.deadline_s
            return self.link.open(data, sender)
        self.link.ping(sender.correlation_id if isinstance(sender, ClientCall) else None)
        return True


class GrpcConnection(Connection):
    """A `Connection` whose calls are HTTP/2 streams. One-way calls are futures without a caller."""

    def __init__(
        self,
        endpoint: Endpoint,
        loop: EventLoop,
        options: ConnectionOptions,
        on_down: Callable[[Connection], object],
    ) -> None:
        super().__init__(endpoint, loop, replace(options, token=b""), on_down)
        self.needs_hello = False
        authority = format_address(endpoint.dns_name or endpoint.host, endpoint.port)
        self._link = _ClientLink("localhost" if endpoint.path else authority, options)
        self._decoder = self._link  # type: ignore[assignment]
        self._oneway: set[int] = set()

    def _new_transport(self, sock: socket.socket) -> Transport:
        # The link limits what is unsent. It must go on reading, to learn of open windows.
        transport = _LinkTransport(
            sock, self._loop, peer=self.peer, unsent_bytes_max=2**26, unsent_pause_bytes=2**27
        )
        transport.link = self._link
        self._link.scheme = "http" if type(sock) is socket.socket else "https"
        self._link.attach(transport)
        return transport

    def _hello_not_sent(self) -> None:
        """Do nothing: there is no hello."""

    def _send_failure(self) -> CallFailure:
        if self._link.going_away and not self.going_away:  # the reader has not reported it yet
            self.stale, self.going_away = self._link.stale, True  # a retry must not come here
            self._on_down(self)
        return super()._send_failure()

    def _complete(self, call: ClientCall, on_loop: bool = False) -> None:
        reply = call.reply
        if reply and (reply.error_code, reply.error_text) == (Errno.STOPPING, _NOT_TAKEN):
            call.failure = CallFailure(Errno.STOPPING, _NOT_TAKEN, sent=False, stale=self.stale)
        super()._complete(call, on_loop)

    def cancel(self, call: ClientCall) -> bool:
        """See `ClientConnection`."""
        self._link.cancel(call.correlation_id)
        return super().cancel(call)

    def _clean_up_interrupted(self, call: ClientCall) -> None:
        super()._clean_up_interrupted(call)
        if self.down is None:
            self._link.cancel(call.correlation_id)

    def _expire(self, call: ClientCall) -> None:
        self._link.cancel(call.correlation_id)
        super()._expire(call)

    def takes(self, request_bytes: int) -> bool:
        """Return True if there is room for another call."""
        room = self._options.unsent_bytes_max - self._link.unsent_bytes
        return self.in_flight < self._options.calls_max and request_bytes <= room

    def start_oneway(self, call: ClientCall, frame: GrpcRequest) -> None:
        """See `ClientConnection`; `on_done` waits for the reply."""

        def report(failure: CallFailure | None) -> None:
            call.failure = None if failure is None or failure.sent else failure
            self._complete(call)

        self._start_unattended(frame, report)

    def send_oneway(self, frame: GrpcRequest) -> CallFailure | None:
        """See `ClientConnection`."""
        failure = self._start_unattended(frame, lambda _: None).failure
        return None if failure is None or failure.sent else failure

    def _start_unattended(
        self, request: GrpcRequest, report: Callable[[CallFailure | None], None]
    ) -> ClientCall:
        def on_done(call: ClientCall) -> None:
            if call.reply and call.reply.error_code == Errno.STOPPING and not call.failure:
                call.failure = CallFailure(Errno.STOPPING, call.reply.error_text, sent=False)
            report(call.failure)
            self._oneway.discard(request.call_id)

        self._oneway.add(request.call_id)
        self.start(call := ClientCall(request.call_id, request.deadline_s, on_done), request)
        return call

    def drain_oneway(self, timeout_s: float) -> None:
        """Wait for the replies: the end of the connection would cancel these calls."""
        wait_while_sending(lambda: len(self._oneway), lambda: [self._transport], timeout_s)
