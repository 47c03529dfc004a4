"""Streams in brpc's STRM frames (stream.cpp, streaming_rpc_protocol.cpp), for both ends. Pure.

A request offers a stream, and the first DATA frame from the server holds a reply that accepts it.
For a raw stream that is the reply of the call. A streaming method accepts at once with an empty
reply, and its call stays in flight until a CLOSE frame brings the real one.

A raw stream has no reply that would show that its last messages have arrived. So one that is closed
with unconfirmed bytes stays in `closing_streams` until the peer confirms them.
"""

from abc import abstractmethod
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Any, Literal

from libevrpc.errors import RpcError, StatusCode
from libevrpc.protocols.engine import STREAM_UNSENT_BYTES
from libevrpc.protocols.events import (
    UNARY,
    Event,
    Message,
    MessageLimits,
    MessagesLost,
    StreamClosed,
    StreamEnd,
    Streams,
    Writable,
)
from libevrpc.protocols.prpc.codec import (
    META_ROOM_BYTES,
    PrpcDecoder,
    StreamFrame,
    encode_stream_frame,
    stream_frame_of,
)
from libevrpc.protocols.prpc.extensions import FEATURES
from libevrpc.protocols.prpc.meta import StreamFrameMeta, StreamSettings
from libevrpc.protocols.prpc.sending import PrpcSender
from libevrpc.protocols.windows import STEP_BYTES, Window, Windows, update_bytes

RST = 1
CLOSE = 2
DATA = 3
FEEDBACK = 4
WINDOW_BYTES = 2**20
"""The first window: a sender waits while the peer has not consumed this much."""
UNCONSUMED_BYTES_MAX = 8 * 2**20
"""A stream that gets a message while it holds more, and more than its window, is reset: its
connection never pauses. Raw streams have `stream_buffer_bytes_max` instead, since each brpc sender
chooses its window."""
MESSAGES_MAX = 2**21
"""Most unread messages of a stream. The limits in bytes do not bound empty messages of raw ones."""
MESSAGE_COST_BYTES = 64
"""Added to each message of a streaming method, for the memory that it takes beside its bytes."""
RAW_KEY = "raw streams"
"""All raw streams share one queue, with the pings whose replies confirm their last messages."""


@dataclass(slots=True, eq=False, repr=False)
class StreamState:
    """One stream as its engine has it.

    Attributes:
        peer: the peer's settings, from the offer or the acceptance.
        connected: the reply that accepts it was sent or received.
        ended, error: it has ended here, and why.
        peer_ended: the peer needs no frame about that.
        must_arrive: its messages are waited for after its end.
        part: the start of a message that goes on in the next frame.
        early: messages that wait until it is connected.
        window_bytes, sent, confirmed: the flow control of what this end sends, in bytes.
        window, received, taken, adapted, reported: that of what it receives; the last two are the
            values of `taken` at the window's latest change, and in the latest feedback.
        offered: up to which count of `received` any feedback has let the peer send.
        report_bytes: how much `taken` grows between two feedbacks.
        unread: messages that the program has not taken.
        cost_bytes: what each message counts beside its length; 0 in a raw stream.
        data_meta: the serialized meta of its messages; empty until the first.
    """

    id: int
    streams: Streams
    peer: StreamSettings = field(default_factory=StreamSettings)
    connected: bool = False
    ended: bool = False
    error: RpcError | None = None
    peer_ended: bool = False
    must_arrive: bool = False
    received_all: bool = False
    part: bytearray = field(default_factory=bytearray)
    early: list[bytes] = field(default_factory=list)
    window: Window | None = None
    window_bytes: int = WINDOW_BYTES
    sent: int = 0
    confirmed: int = 0
    received: int = 0
    taken: int = 0
    adapted: int = 0
    reported: int = 0
    offered: int = 0
    report_bytes: int = update_bytes(WINDOW_BYTES)
    unread: int = 0
    cost_bytes: int = field(init=False)
    data_meta: bytes = b""

    def __post_init__(self) -> None:
        self.cost_bytes = 0 if self.streams == UNARY else MESSAGE_COST_BYTES

    def take_settings(self, peer: StreamSettings) -> None:
        """Take the settings of the peer's offer or acceptance."""
        self.peer, self.data_meta = peer, b""
        self.window_bytes = max(self.window_bytes, peer.window_bytes)

    def meta(self, kind: int, **fields: Any) -> bytes:
        """Return the serialized meta of a frame that this end sends."""
        return StreamFrameMeta(
            stream_id=self.peer.stream_id, source_stream_id=self.id, frame_type=kind, **fields
        ).SerializeToString()

    @property
    def own_window_bytes(self) -> int:
        """The window that this end gives to the peer."""
        return WINDOW_BYTES if self.window is None else WINDOW_BYTES + self.window.grown_bytes

    @property
    def queue_key(self) -> Hashable:
        """The key of its frames in `PrpcSender`."""
        return self if self.cost_bytes else RAW_KEY

    @property
    def unconfirmed_bytes(self) -> int:
        """Number of sent bytes for which there is no feedback."""
        return max(0, self.sent - self.confirmed)


class PrpcEngine[StateT: StreamState](PrpcSender):
    """What both ends of PRPC have in common: the decoder, and the streams.

    Args:
        buffer_bytes_max: how much each raw stream may hold unconsumed.
        windows: sizes the windows of the streams, if the peer reads fragments.

    Attributes:
        open_streams, closing_streams: the states of the streams, by their ids.
    """

    __slots__ = ("_buffer_bytes_max", "closing_streams", "decoder", "open_streams", "windows")

    features = FEATURES

    def __init__(
        self,
        side: Literal["server", "client"],
        limits: MessageLimits,
        buffer_bytes_max: int,
        windows: Windows,
    ) -> None:
        super().__init__(limits)
        self.decoder = PrpcDecoder(side, limits, self if side == "server" else None)
        self.frames = self.decoder
        self._buffer_bytes_max = buffer_bytes_max
        self.windows = windows
        self.open_streams: dict[int, StateT] = {}
        self.closing_streams: dict[int, StateT] = {}

    def on_closed(self) -> None:
        """See `ServerEngine`: a server's decoder refers to its engine."""
        self.decoder = PrpcDecoder("server", self.limits)
        self.frames = self.decoder

    def receive(self, data: bytes) -> None:
        """See `Engine`."""
        for event in self.decoder.receive_data(data):
            if not isinstance(event, StreamFrame):
                self.on_event(event)
                continue
            meta = event.meta
            stream = self.open_streams.get(meta.stream_id) or self.closing_streams.get(
                meta.stream_id
            )
            if stream:
                self.on_frame(stream, meta, event.data)
            # The early messages of a refused stream get no reset, which would hide the refusal.
            elif (
                meta.frame_type == DATA
                and meta.HasField("source_stream_id")
                and meta.stream_id >= 0
            ):
                reset = StreamFrameMeta(stream_id=meta.source_stream_id, frame_type=RST)
                self.output.append(encode_stream_frame(reset, b""))

    @property
    def partial(self) -> bool:
        """See `Engine`."""
        return self.decoder.mid_message

    def expected_bytes(self) -> tuple[int, int]:
        """See `Engine`."""
        return self.decoder.missing_bytes, self.decoder.buffered_bytes

    def expected_place(self) -> memoryview | None:
        """See `Engine`."""
        return self.decoder.expected_place()

    def stream_counts(self) -> tuple[int, int]:
        """See `Engine`."""
        return len(self.open_streams), len(self.closing_streams)

    def has_room(self, stream_id: int) -> bool:
        """See `Engine`."""
        stream = self.open_streams.get(stream_id)
        if stream is None or stream.sent - stream.confirmed >= stream.window_bytes:
            return False
        return not self.unsent_bytes or self.queued_bytes(stream.queue_key) < STREAM_UNSENT_BYTES

    def on_room(self, key: Hashable) -> None:
        """See `PrpcSender`."""
        if isinstance(key, StreamState):
            self.events.append(Writable(key.id))
        else:
            raw = (each for each in self.open_streams.values() if each.streams == UNARY)
            self.events += [Writable(each.id) for each in raw]

    def send_message(self, stream_id: int, data: bytes) -> None:
        """See `Engine`."""
        if stream := self.open_streams.get(stream_id):
            stream.sent += len(data) + stream.cost_bytes
            self.send_data(stream, data)

    def consumed(self, stream_id: int, size: int) -> None:
        """See `Engine`."""
        if (stream := self.open_streams.get(stream_id)) is None:
            return
        cost_bytes = stream.cost_bytes
        stream.taken += size + cost_bytes
        stream.unread -= 1
        if not stream.peer.need_feedback:
            return
        grown_bytes = 0
        if self.peer_reads_fragments and stream.taken - stream.adapted >= STEP_BYTES:
            grown_bytes = self._adapt_window(stream)
        # The peer of a raw stream may have any window, so it gets feedback before this end waits.
        due_bytes = stream.report_bytes if cost_bytes or stream.unread else 1
        if stream.taken - stream.reported >= due_bytes or grown_bytes > 0:
            stream.reported = stream.taken
            window_bytes = None
            if stream.window is not None:
                window_bytes = stream.own_window_bytes
                stream.offered = max(stream.offered, stream.taken + window_bytes)
            feedback = {"consumed_size": stream.taken}
            self.emit(stream, FEEDBACK, feedback=feedback, window_bytes=window_bytes)

    def take_over_window(self, stream: StateT, settings: StreamSettings) -> None:
        """Give a new stream the window of an ended one, if any, and state it in `settings`."""
        stream.window = self.windows.take_over(WINDOW_BYTES)
        if stream.window is not None:
            settings.window_bytes = stream.own_window_bytes

    def _adapt_window(self, stream: StateT) -> int:
        """Adapt a stream's window to what its reader has consumed; return by how much it grew."""
        windows = self.windows
        before_bytes = stream.own_window_bytes
        stream.window = windows.adapt(stream.window, WINDOW_BYTES, stream.taken - stream.adapted)
        stream.adapted = stream.taken
        stream.report_bytes = update_bytes(stream.own_window_bytes)
        if windows.begin_probe():
            self.emit(stream, FEEDBACK, probe=windows.clock())
        return stream.own_window_bytes - before_bytes

    def close_stream(self, stream_id: int, error: RpcError | None, must_arrive: bool) -> bool:
        """See `Engine`."""
        if (stream := self.open_streams.get(stream_id)) is None:
            return False
        stream.ended = True
        stream.error = error
        stream.must_arrive = must_arrive
        self.release(stream)
        return bool(stream.unconfirmed_bytes)

    def settle(self, stream_id: int | None, failure: str | None) -> None:
        """See `ClientEngine`."""
        for each in list(self.closing_streams) if stream_id is None else [stream_id]:
            if self.closing_streams.pop(each, None) and failure:
                self.events.append(MessagesLost(failure))

    # -- for the subclasses of the two ends ---------------------------------------------

    @abstractmethod
    def on_event(self, event: Event) -> None:
        """Take what the decoder has found beside the frames of streams."""

    @abstractmethod
    def send_data(self, stream: StateT, data: bytes) -> None:
        """Send a message that is counted already."""

    def on_frame(self, stream: StateT, meta: StreamFrameMeta, data: bytes) -> None:
        """Take a frame of an open or closing stream."""
        if meta.frame_type == CLOSE and stream.streams == UNARY:
            stream.confirmed = stream.sent  # the peer has all messages, or reads no more of them
            self.end_and_report(stream, None)
            self.settle(stream.id, None)
        elif meta.frame_type in (RST, CLOSE):
            stream.peer_ended = True
            text = "the peer has reset the stream"
            self.end_and_report(stream, RpcError(StatusCode.ABORTED, text))
            self.settle(stream.id, text)
        elif meta.frame_type == FEEDBACK:
            self._take_feedback(stream, meta)
        elif meta.frame_type == DATA and (text := self._add(stream, meta, data)):
            self.end_and_report(stream, RpcError(StatusCode.RESOURCE_EXHAUSTED, text))

    def _take_feedback(self, stream: StateT, meta: StreamFrameMeta) -> None:
        if meta.HasField("probe"):
            self.emit(stream, FEEDBACK, probe_answer=meta.probe)
        elif meta.HasField("probe_answer"):
            round_trip_s = self.windows.clock() - meta.probe_answer
            self.windows.round_trip_s = round_trip_s if round_trip_s > 0.0 else 0.0  # or NaN
        else:
            stream.confirmed = max(stream.confirmed, meta.feedback.consumed_size)
            stream.window_bytes = meta.window_bytes or WINDOW_BYTES
            self.events.append(Writable(stream.id))
            if stream.ended and not stream.unconfirmed_bytes:
                self.settle(stream.id, None)

    def _add(self, stream: StreamState, meta: StreamFrameMeta, data: bytes) -> str:
        """Pass on what a DATA frame brings; if that is too much, return the reason."""
        unread_bytes = stream.received - stream.taken
        if stream.received < stream.offered:
            unread_bytes = 0
        cost_bytes = stream.cost_bytes
        message_bytes_max = self.limits.body_bytes_max - META_ROOM_BYTES
        if meta.half_close or stream.received_all or stream.ended:
            stream.received_all = True
            self.events.append(StreamEnd(stream.id))
        elif cost_bytes and unread_bytes > UNCONSUMED_BYTES_MAX:
            return "the peer ignores the stream's window"
        elif not cost_bytes and unread_bytes > self._buffer_bytes_max:
            right = "stream_buffer_bytes_max must be at least the sender's window"
            return f"over {self._buffer_bytes_max} bytes of the stream are not read: {right}"
        elif stream.unread > MESSAGES_MAX:
            return f"over {MESSAGES_MAX} messages of the stream are not read"
        elif len(stream.part) + len(data) > message_bytes_max:
            return f"message of over {message_bytes_max} bytes (body_bytes_max)"
        elif meta.has_continuation:
            stream.part += data
        else:
            if stream.part:
                data = bytes(stream.part) + data
                stream.part = bytearray()
            stream.received += len(data) + cost_bytes
            stream.unread += 1
            self.events.append(Message(stream.id, data))
        return ""

    def end_and_report(self, stream: StateT, error: RpcError | None, drop: bool = False) -> None:
        """End a stream for a reason of the protocol's own, and report that."""
        if not stream.ended:
            by_peer = stream.peer_ended
            stream.ended = True
            stream.error = error
            stream.must_arrive = error is None
            self.release(stream)
            unconfirmed = by_peer or bool(stream.unconfirmed_bytes)
            self.events.append(StreamClosed(stream.id, error, by_peer, unconfirmed, drop))

    def release(self, stream: StateT) -> None:
        """Remove a stream that has ended, and notify the peer if it has not ended it itself."""
        awaited = stream.streams == UNARY and stream.must_arrive and stream.unconfirmed_bytes
        if stream.connected and awaited:
            self.closing_streams[stream.id] = stream
        if stream.connected and not stream.peer_ended:
            self.emit_end(stream)
        self.forget_stream(stream)

    def forget_stream(self, stream: StateT) -> None:
        """Remove a stream from the open ones, and free its window."""
        self.open_streams.pop(stream.id, None)
        if stream.window is not None:
            self.windows.release(stream.window)

    def send_held(self, stream: StateT) -> None:
        """Send the messages that have waited until the stream was connected."""
        for data in stream.early:
            self.emit_data(stream, data)
        stream.early.clear()

    def emit_end(self, stream: StateT) -> None:
        """Send the frame that ends a stream."""
        self.emit(stream, CLOSE if stream.error is None else RST)

    def emit_data(self, stream: StreamState, data: bytes) -> None:
        """Send a plain DATA frame."""
        meta = stream.data_meta = stream.data_meta or stream.meta(DATA)
        self.send_in_order(stream.queue_key, stream_frame_of(meta, data), stream.sent > 0)

    def emit(self, stream: StreamState, kind: int, data: bytes = b"", **fields: Any) -> None:
        """Send any other frame of a stream, with further `fields` in its meta."""
        frame = stream_frame_of(stream.meta(kind, **fields), data)
        if kind == FEEDBACK and "initial_fields" not in fields:  # it concerns the other direction
            self.output.append(frame)
        else:
            self.send_in_order(stream.queue_key, frame, False)
