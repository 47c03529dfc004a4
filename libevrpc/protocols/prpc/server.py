"""The server's end of PRPC. Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from libevrpc.encoding.compress import compress
from libevrpc.errors import ORIGIN_FIELD, Errno, ProtocolError, RpcError, StatusCode
from libevrpc.net.pieces import Frame
from libevrpc.protocols.arrival import Arrival, ArrivalLimit
from libevrpc.protocols.detection import AdapterContext, Probe, ProtocolAdapter
from libevrpc.protocols.engine import (
    CONDITION_FIELDS,
    NOT_SERVED_MARK,
    STOPPING,
    Callee,
    NotServedError,
    Outcome,
    ReplyExtras,
    Response,
    ServerEngine,
)
from libevrpc.protocols.events import (
    UNARY,
    Broken,
    Event,
    Hello,
    IdleProcess,
    Later,
    Rejected,
    Request,
    Streams,
)
from libevrpc.protocols.prpc.codec import (
    MAGICS,
    META_BYTES_MAX,
    STATUS_FIELD,
    encode_error,
    encode_reply,
    stream_settings,
    with_fields,
    write_fields,
)
from libevrpc.protocols.prpc.extensions import (
    AWAITING_FIELD,
    GOAWAY_FIELD,
    HELLO_FIELD,
    IDLE_FIELD,
    INTERNAL_SERVICE,
    LATE_FIELD,
    LATE_IDS_MAX,
    NOTICE_ID,
    OWN_PREFIX,
    PING_ID,
    Forwarded,
    awaiting_field,
    hello_field,
    idle_field,
    is_from_our_client,
    late_field,
    read_fragments_id,
    read_hello,
    read_oneway,
)
from libevrpc.protocols.prpc.meta import RpcMeta, StreamFrameMeta
from libevrpc.protocols.prpc.streams import CLOSE, FEEDBACK, RST, PrpcEngine, StreamState
from libevrpc.protocols.windows import Windows

HELD_END_S = 0.1
"""See `PrpcServer.emit_end`."""
CLOSING_MAX = 64
"""Closed streams that a server keeps for a connection: not every client confirms them."""
_FIELD_PREFIX_BYTES = 4
"""Room for the tag and the length of a field of metadata."""
_STREAM_META_BYTES = 64
"""Room for the ids and the type in the meta of a stream's frame."""
_FOR_COMMANDS = frozenset((INTERNAL_SERVICE, method) for method in ("Ping", "Cancel", "Steer"))
"""The methods that the client of `libevrpc drain` calls."""


def prpc_adapter(context: AdapterContext) -> ProtocolAdapter:
    """Return the adapter of one server."""

    def probe(head: bytes) -> Probe:
        return Probe.YES if head.startswith(MAGICS) else Probe.NO

    engine = PrpcServer if context.takes_prpc_calls else _CommandServer
    return ProtocolAdapter("prpc", False, probe, partial(engine, context))


def connection_refusal(first_bytes: bytes, text: str) -> bytes:
    """Return what fails all calls of a client, as a wrong token does; nothing if it is no PRPC."""
    is_prpc = first_bytes.startswith(MAGICS)
    return encode_error(PING_ID, Errno.UNAUTHENTICATED, text) if is_prpc else b""


@dataclass(slots=True, eq=False)
class _Stream(StreamState):
    """A stream from its offer on; the `state` of its request.

    Attributes:
        accepted: the handler has accepted it. A raw stream is connected only with the call's reply.
        may_end, end_held: see `PrpcServer.emit_end`.
    """

    accepted: bool = False
    may_end: bool = False
    end_held: bool = False


class PrpcServer(PrpcEngine[_Stream], ServerEngine):
    """See `ServerEngine`."""

    __slots__ = ("_fragments_id", "_greeted", "_last_stream_id", "_offered")

    def __init__(self, context: AdapterContext) -> None:
        bytes_max = context.stream_buffer_bytes_max
        windows = Windows(bytes_max, context.clock, context.window_budget)
        super().__init__("server", context.limits, bytes_max, windows)
        self._fragments_id = 0  # of the client's hello; see `hello_field`
        self._offered: dict[int, None] = {}  # the open streams that no handler has accepted yet
        self._greeted = False
        self._last_stream_id = -1

    # -- requests -----------------------------------------------------------------------

    def on_event(self, event: Event) -> None:
        """See `PrpcEngine`."""
        if type(event) is Request:
            event = self._read(event)
        self.events.append(event)

    def _read(self, request: Request) -> Request | Rejected:
        """Complete a request by our extensions, and by its offer of a stream."""
        if request.allows_shortcuts:
            return request
        if fields := request.user_fields:
            if not self._greeted and (timeout_s := read_hello(fields)) is not None:
                self.events.append(Hello(timeout_s, request.token))
                is_own = read_fragments_id(fields) == request.correlation_id
                if is_own and is_from_our_client(request):
                    self._fragments_id = request.correlation_id
            read_oneway(request, fields)
            for key in {key for key in fields if key.startswith(OWN_PREFIX)} - CONDITION_FIELDS:
                del fields[key]
        if (offer := request.state) is None:
            self.decide_shortcuts(request)
            return request
        is_early = offer.sends_early and self.peer_reads_fragments and offer.stream_id > 0
        if is_early and -offer.stream_id not in self.open_streams:
            request.stream_id = -offer.stream_id
        else:
            self._last_stream_id += 1
            request.stream_id = self._last_stream_id
        request.streams = Streams(offer.streams_requests, offer.streams_responses)
        request.state = _Stream(request.stream_id, request.streams)
        request.state.take_settings(offer)
        if offer.extra_stream_ids:
            # brpc reads an id for each from the reply, unchecked (HandleStreamConnection).
            text = "several streams are offered; offer one"
            return Rejected(request, RpcError.from_errno(Errno.BAD_REQUEST, text))
        if request.stream_id < 0:
            self.open_streams[request.stream_id] = request.state
            self._offered[request.stream_id] = None
        return request

    def stream_counts(self) -> tuple[int, int]:
        """See `Engine`. A request that is arriving in fragments counts as an open stream."""
        arriving = len(self.decoder.fragmented or ())
        return len(self.open_streams) - len(self._offered) + arriving, len(self.closing_streams)

    def expire_streams(self, now_s: float, arrival: ArrivalLimit | None, stall_s: float) -> None:
        """See `ServerEngine`. Like a whole frame, a late one in fragments ends the connection."""
        long_bytes = self.decoder.long_bytes  # frames share the link, so any of them is progress
        for frame in (self.decoder.fragmented or {}).values():
            if frame.arrival is None or arrival is None:
                frame.arrival = Arrival(now_s, long_bytes)
            elif frame.arrival.is_late(arrival, now_s, long_bytes):
                self.events.append(Broken(ProtocolError("half a request")))
                return

    def on_shut(self) -> None:
        """See `ServerEngine`."""
        self.windows.close()

    @property
    def greeted(self) -> bool:
        """See `ServerEngine`."""
        return self._greeted

    def greet(self, client_timeout_s: float, stopping: bool) -> None:
        """See `ServerEngine`."""
        if not self._greeted:
            self._greeted = True
            fields = {HELLO_FIELD: hello_field(client_timeout_s, self._fragments_id)}
            if self._fragments_id:
                self.peer_reads_fragments = True
                self.decoder.fragmented = {}
            if stopping:
                fields[GOAWAY_FIELD] = STOPPING
            self._notify(fields)

    def go_away(self, reason: str) -> bool:
        """See `ServerEngine`."""
        if self._greeted:
            self._notify({GOAWAY_FIELD: reason})
        return self._greeted

    def offer_back(self, correlation_ids: Sequence[int], drain_s: float) -> None:
        """See `ServerEngine`."""
        for first in range(0, len(correlation_ids), LATE_IDS_MAX):
            some = correlation_ids[first : first + LATE_IDS_MAX]
            self._notify({LATE_FIELD: late_field(some, drain_s)})

    def offer_move(self, offer: IdleProcess) -> None:
        """See `ServerEngine`."""
        self._notify({IDLE_FIELD: idle_field(offer)})

    def report_awaiting(self, request: Request, origin: str) -> None:
        """See `ServerEngine`."""
        if self._greeted:
            self._notify({AWAITING_FIELD: awaiting_field(request.correlation_id, origin)})

    def keep_alive(self) -> None:
        """See `ServerEngine`. brpc ignores a reply to no call too (ProcessRpcResponse)."""
        self._notify({})

    def _notify(self, fields: dict[str, str]) -> None:
        self.output.append(encode_reply(NOTICE_ID, b"", user_fields=fields))

    # -- replies ------------------------------------------------------------------------

    def encode(
        self, entry: Callee, request: Request, result: object, extras: ReplyExtras | None
    ) -> bytes | Response:
        """See `ServerEngine`."""
        head = request.head
        is_other = type(head) is Forwarded and head.reply_type != head.content_type
        body = entry.encode(result, head.reply_type if is_other else head.content_type)  # type: ignore[attr-defined]
        if extras is None:
            return body
        if extras.compress_type:
            body = compress(extras.compress_type, body)
        frame = encode_reply(
            request.correlation_id,
            body,
            attachment=extras.response_attachment,
            compress_type=extras.compress_type,
            content_type=request.head.content_type,
            user_fields=extras.response_fields,
        )
        # The size is compared with a limit that leaves some room for the meta. If long metadata
        # makes the whole frame too long for the peer, the frame's size is reported instead.
        size = len(frame)
        if size <= self.limits.body_bytes_max:
            size = len(body) + len(extras.response_attachment)
        return Response(size, frame)

    def respond(self, request: Request, outcome: Outcome) -> None:
        """See `ServerEngine`."""
        call_id = request.correlation_id
        frame: Frame
        if request.oneway and request.state is None:
            if not request.needs_ack:
                return
            outcome = outcome if isinstance(outcome, RpcError) else b""
        if isinstance(outcome, RpcError):
            fields = {**outcome.details, STATUS_FIELD: str(int(outcome.code))}
            if outcome.origin:
                fields[ORIGIN_FIELD] = outcome.origin
            mark = b""
            if self._greeted and isinstance(outcome, NotServedError):
                mark = NOT_SERVED_MARK
            frame = encode_error(call_id, outcome.errno, outcome.text, fields, mark)
        elif isinstance(outcome, Response):
            frame = outcome.data
        else:
            frame = encode_reply(call_id, outcome, content_type=request.head.content_type)
        if (stream := request.state) is None:
            # A client may use one id for several calls.
            key = object() if self.queued_bytes(call_id) else call_id
            if not self.send_call(key, frame):
                self.output.append(frame)
            return
        if stream.connected:
            self.emit(stream, CLOSE, bytes(frame), has_reply=True)
        elif isinstance(outcome, RpcError) or not stream.accepted:
            self.emit_data(stream, bytes(frame))
        else:  # a raw stream begins with the reply
            self._connect(stream, frame)
            return
        stream.peer_ended = True
        self.end_and_report(stream, RpcError(StatusCode.CANCELLED, "the call has ended"), drop=True)

    def drop_reply(self, correlation_id: int) -> None:
        """See `ServerEngine`."""
        self.drop_queue(correlation_id)

    # -- streams ------------------------------------------------------------------------

    def accept_stream(self, request: Request) -> None:
        """See `ServerEngine`."""
        stream: _Stream = request.state
        if not (stream.accepted or stream.ended):
            stream.accepted = True
            stream.may_end = self._greeted
            self.open_streams[stream.id] = stream
            self._offered.pop(stream.id, None)
            if stream.streams != UNARY:
                self._connect(stream, encode_reply(request.correlation_id, b""))

    def accepts_messages(self, request: Request) -> bool:
        """See `ServerEngine`."""
        return bool(request.state.peer.writable)

    def send_headers(self, request: Request, fields: Mapping[str, str], compress_type: int) -> bool:
        """See `ServerEngine`. The reply repeats the metadata, since this frame may be left out."""
        stream: _Stream | None = request.state
        if stream is not None and stream.connected and not stream.ended and any(stream.streams):
            written = write_fields(fields)
            sizes = (len(each.SerializeToString()) + _FIELD_PREFIX_BYTES for each in written)
            if sum(sizes) + _STREAM_META_BYTES < META_BYTES_MAX:
                self.emit(stream, FEEDBACK, initial_fields=written)
        return False

    def _connect(self, stream: _Stream, reply: Frame) -> None:
        settings = stream_settings(stream.id, stream.streams)
        if stream.streams.requests:
            self.take_over_window(stream, settings)
        self.emit_data(stream, bytes(with_fields(reply, RpcMeta(stream_settings=settings))))
        stream.connected = True
        self.send_held(stream)
        if stream.ended:
            self.release(stream)

    def send_data(self, stream: _Stream, data: bytes) -> None:
        """See `PrpcEngine`."""
        if stream.connected:
            self.emit_data(stream, data)
        else:
            stream.early.append(data)

    def on_frame(self, stream: _Stream, meta: StreamFrameMeta, data: bytes) -> None:
        """See `PrpcEngine`."""
        if not stream.may_end:
            self._allow_end(stream)
        # A client answers CLOSE with CLOSE, as brpc does (Stream::OnFailed). A server does not: the
        # client may have closed its socket, and a failed write would drop what is unread.
        stream.peer_ended |= meta.frame_type == CLOSE
        if meta.frame_type == RST:
            self.drop_queue(stream)
        super().on_frame(stream, meta, data)

    def emit_end(self, stream: _Stream) -> None:
        """See `PrpcEngine`."""
        # A brpc client queues a reply, but takes CLOSE and RST at once. It fails the call if they
        # overtake the reply (HandleStreamConnection). Its first frame shows that it has the reply.
        if stream.may_end:
            super().emit_end(stream)
        else:
            self.closing_streams[stream.id] = stream
            stream.end_held = True
            self.events.append(Later(HELD_END_S, partial(self._allow_end, stream)))

    def _allow_end(self, stream: _Stream) -> None:
        held = stream.end_held
        stream.end_held = False
        stream.may_end = True
        if held:
            self.emit_end(stream)
            if stream.error is not None or not stream.unconfirmed_bytes:
                self.settle(stream.id, None)

    def release(self, stream: _Stream) -> None:
        """See `PrpcEngine`."""
        # The end of a call is its reply, or is known to the client: a reset would hide the status.
        overflowed = stream.error is not None and stream.error.code is StatusCode.RESOURCE_EXHAUSTED
        stream.peer_ended |= stream.streams != UNARY and not overflowed
        super().release(stream)
        self._offered.pop(stream.id, None)
        for stream_id in list(self.closing_streams)[:-CLOSING_MAX]:
            self.settle(stream_id, None)


class _CommandServer(PrpcServer):
    """Refuses all requests but those that the commands of operators need."""

    __slots__ = ()

    def __init__(self, context: AdapterContext) -> None:
        super().__init__(context)
        self.frames = None  # The session would cut plain requests itself, and skip `_read`.

    def _read(self, request: Request) -> Request | Rejected:
        read = super()._read(request)
        if request.head.name in _FOR_COMMANDS:
            return read
        text = "this server takes only commands over PRPC: add prpc to its setting wires"
        return Rejected(request, RpcError(StatusCode.PERMISSION_DENIED, text))
