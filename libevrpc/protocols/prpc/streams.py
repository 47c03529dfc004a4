"""Streams in brpc's STRM frames (stream.cpp, streaming_rpc_protocol.cpp), for both ends. Pure.

A request offers a stream, and the first DATA frame from the server holds a reply that accepts it.
For a raw stream that is the reply of the call. A streaming method accepts at once with an empty
reply, and its call stays in flight until a CLOSE frame brings the real one.

A raw stream has no reply that would show that its last messages have arrived. So one that is closed
with unconfirmed bytes stays in `_closing` until the peer confirms them.
"""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass, field
from typing import Any, Literal

from libevrpc.errors import RpcError, StatusCode
from libevrpc.gen.rpc_meta_pb2 import StreamFrameMeta, StreamSettings
from libevrpc.protocols.engine import Engine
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
)
from libevrpc.protocols.prpc.extensions import FEATURES

RST, CLOSE, DATA, FEEDBACK = range(1, 5)
WINDOW_BYTES = 2**20
"""A sender waits while the peer has not consumed this much."""
UNCONSUMED_BYTES_MAX = 8 * 2**20
"""A stream that gets a message while it holds more is reset, because its connection never pauses.
Raw streams have `stream_buffer_bytes_max` instead, since each brpc sender chooses its window."""
MESSAGES_MAX = 2**21
"""Most unread messages of a stream. The limits in bytes do not bound empty messages of raw ones."""
MESSAGE_COST_BYTES = 64
"""Added to each message of a streaming method, for the memory that it takes beside its bytes."""


@dataclass(slots=True, eq=False)
class StreamState:
    """One stream as its engine has it.

    Attributes:
        peer: the peer's settings, from the offer or the acceptance.
        connected: the reply that accepts it was sent or received.
        ended, error: it has ended here, and why.
        peer_ended: the peer needs no frame about that.
        must_arrive: its messages are waited for after its end.
        part: of a message that goes on in the next frame.
        sent, confirmed, received, taken, reported: bytes, for flow control.
        unread: messages that the program has not taken.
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
    window_bytes: int = WINDOW_BYTES
    sent: int = 0
    confirmed: int = 0
    received: int = 0
    taken: int = 0
    reported: int = 0
    unread: int = 0

    @property
    def cost_bytes(self) -> int:
        """What each message counts beside its length."""
        return 0 if self.streams == UNARY else MESSAGE_COST_BYTES

    @property
    def unconfirmed_bytes(self) -> int:
        """Number of sent bytes for which there is no feedback."""
        return max(0, self.sent - self.confirmed)


class PrpcEngine(Engine):
    """What both ends of PRPC have in common: the decoder, and the streams.

    Args:
        buffer_bytes_max: how much each raw stream may hold unconsumed.
    """

    __slots__ = ("_buffer_bytes_max", "_closing", "_decoder", "_open")

    features = FEATURES

    def __init__(
        self, side: Literal["server", "client"], limits: MessageLimits, buffer_bytes_max: int
    ) -> None:
        super().__init__(limits)
        self.frames = self._decoder = PrpcDecoder(side, limits, self if side == "server" else None)
        self._buffer_bytes_max = buffer_bytes_max
        self._open: dict[int, Any] = {}
        self._closing: dict[int, Any] = {}

    def on_closed(self) -> None:
        """See `ServerEngine`: a server's decoder refers to its engine."""
        self.frames = self._decoder = PrpcDecoder("server", self.limits)

    def receive(self, data: bytes) -> None:
        """See `Engine`."""
        for event in self._decoder.receive_data(data):
            if not isinstance(event, StreamFrame):
                self._on_event(event)
                continue
            meta = event.meta
            if stream := self._open.get(meta.stream_id) or self._closing.get(meta.stream_id):
                self._on_frame(stream, meta, event.data)
            elif meta.frame_type == DATA and meta.HasField("source_stream_id"):
                reset = StreamFrameMeta(stream_id=meta.source_stream_id, frame_type=RST)
                self.output.append(encode_stream_frame(reset, b""))

    @property
    def partial(self) -> bool:
        """See `Engine`."""
        return self._decoder.mid_message

    def expected_bytes(self) -> tuple[int, int]:
        """See `Engine`."""
        return self._decoder.missing_bytes, self._decoder.buffered_bytes

    def stream_counts(self) -> tuple[int, int]:
        """See `Engine`."""
        return len(self._open), len(self._closing)

    def has_room(self, stream_id: int) -> bool:
        """See `Engine`."""
        stream: StreamState | None = self._open.get(stream_id)
        return stream is not None and stream.sent - stream.confirmed < stream.window_bytes

    def send_message(self, stream_id: int, data: bytes) -> None:
        """See `Engine`."""
        if stream := self._open.get(stream_id):
            stream.sent += len(data) + stream.cost_bytes
            self._send_data(stream, data)

    def consumed(self, stream_id: int, size: int) -> None:
        """See `Engine`."""
        if (stream := self._open.get(stream_id)) is None:
            return
        stream.taken += size + (cost_bytes := stream.cost_bytes)
        stream.unread -= 1
        # The peer of a raw stream may have any window, so it gets feedback before this end waits.
        due = WINDOW_BYTES // 4 if cost_bytes or stream.unread else 1
        if stream.taken - stream.reported >= due and stream.peer.need_feedback:
            stream.reported = stream.taken
            self._emit(stream, FEEDBACK, feedback={"consumed_size": stream.taken})

    def close_stream(self, stream_id: int, error: RpcError | None, must_arrive: bool) -> bool:
        """See `Engine`."""
        if (stream := self._open.get(stream_id)) is None:
            return False
        stream.ended, stream.error, stream.must_arrive = True, error, must_arrive
        self._release(stream)
        return bool(stream.unconfirmed_bytes)

    def settle(self, stream_id: int | None, failure: str | None) -> None:
        """See `ClientEngine`."""
        for each in list(self._closing) if stream_id is None else [stream_id]:
            if self._closing.pop(each, None) and failure:
                self.events.append(MessagesLost(failure))

    @abstractmethod
    def _on_event(self, event: Event) -> None:
        """Take what the decoder has found beside the frames of streams."""

    @abstractmethod
    def _send_data(self, stream: Any, data: bytes) -> None:
        """Send a message that is counted already."""

    def _on_frame(self, stream: Any, meta: StreamFrameMeta, data: bytes) -> None:
        if meta.frame_type == CLOSE and stream.streams == UNARY:
            stream.confirmed = stream.sent  # the peer has all messages, or reads no more of them
            self._end(stream, None)
            self.settle(stream.id, None)
        elif meta.frame_type in (RST, CLOSE):
            stream.peer_ended, text = True, "the peer has reset the stream"
            self._end(stream, RpcError(StatusCode.ABORTED, text))
            self.settle(stream.id, text)
        elif meta.frame_type == FEEDBACK:
            stream.confirmed = max(stream.confirmed, meta.feedback.consumed_size)
            stream.window_bytes = WINDOW_BYTES
            self.events.append(Writable(stream.id))
            if stream.ended and not stream.unconfirmed_bytes:
                self.settle(stream.id, None)
        elif meta.frame_type == DATA and (text := self._add(stream, meta, data)):
            self._end(stream, RpcError(StatusCode.RESOURCE_EXHAUSTED, text))

    def _add(self, stream: StreamState, meta: StreamFrameMeta, data: bytes) -> str:
        """Pass on what a DATA frame brings; if that is too much, return the reason."""
        unread_bytes, cost_bytes = stream.received - stream.taken, stream.cost_bytes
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
                data, stream.part = bytes(stream.part) + data, bytearray()
            stream.received += len(data) + cost_bytes
            stream.unread += 1
            self.events.append(Message(stream.id, data))
        return ""

    def _end(self, stream: StreamState, error: RpcError | None, drop: bool = False) -> None:
        """End a stream for a reason of the protocol's own, and report that."""
        if not stream.ended:
            by_peer = stream.peer_ended
            stream.ended, stream.error, stream.must_arrive = True, error, error is None
            self._release(stream)
            unconfirmed = by_peer or bool(stream.unconfirmed_bytes)
            self.events.append(StreamClosed(stream.id, error, by_peer, unconfirmed, drop))

    def _release(self, stream: Any) -> None:
        """Remove a stream that has ended, and notify the peer if it has not ended it itself."""
        awaited = stream.streams == UNARY and stream.must_arrive and stream.unconfirmed_bytes
        if stream.connected and awaited:
            self._closing[stream.id] = stream
        if stream.connected and not stream.peer_ended:
            self._emit_end(stream)
        self._open.pop(stream.id, None)

    def _emit_end(self, stream: Any) -> None:
        self._emit(stream, CLOSE if stream.error is None else RST)

    def _emit(self, stream: StreamState, kind: int, data: bytes = b"", **fields: Any) -> None:
        meta = StreamFrameMeta(
            stream_id=stream.peer.stream_id, source_stream_id=stream.id, frame_type=kind, **fields
        )
        self.output.append(encode_stream_frame(meta, data))
