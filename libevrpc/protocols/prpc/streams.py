"""Streams on a PRPC connection, in brpc's STRM frames (stream.cpp, streaming_rpc_protocol.cpp).

A request offers a stream, and the first DATA frame from the server holds a reply that accepts it.
For a raw stream that is the reply of the call. A streaming method accepts at once with an empty
reply, and its call stays in flight until a CLOSE frame brings the real one.

A raw stream has no reply that would show that its last messages have arrived. So one that is closed
with unconfirmed bytes stays in `StreamTable.closing` until the peer confirms them.
"""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Callable
from typing import Any

from libevrpc.call.stream import UNARY, Stream, Streams
from libevrpc.errors import Errno, ProtocolError, RpcError, StatusCode
from libevrpc.gen.rpc_meta_pb2 import StreamFrameMeta, StreamSettings
from libevrpc.net.pieces import Frame
from libevrpc.net.transport import Transport
from libevrpc.protocols.events import Reply, StreamFrame
from libevrpc.protocols.prpc.codec import (
    META_ROOM_BYTES,
    decode_wrapped,
    encode_reply,
    encode_stream_frame,
    with_stream,
)

__all__ = ["ClientStream", "ServerStream", "StreamTable"]

log = logging.getLogger(__name__)

RST, CLOSE, DATA, FEEDBACK = range(1, 5)
NO_ID = -1
WINDOW_BYTES = 2**20
"""A sender waits while the peer has not consumed this much."""
UNCONSUMED_BYTES_MAX = 8 * 2**20
"""A stream that gets a message while it holds more is reset: the connection is always read.
Raw streams have `stream_buffer_bytes_max` instead, since each brpc sender chooses its window."""
MESSAGES_MAX = 2**21
"""Likewise, since empty messages of raw streams count nothing."""
MESSAGE_COST_BYTES = 64
"""Added to each message of a streaming method, for the memory that it takes beside its bytes."""
CROWDED_BYTES = 2**20
"""While more waits for the kernel, all streams of a connection wait, and calls get through."""
CROWDED_CHECK_S = 0.002
SPARE_BYTES = 2**30
"""Beyond `unsent_bytes_max`: each stream may add one message at the same moment."""
FIRST_FEEDBACK_S = 0.25
"""See `ClientStream._has_room`."""
HELD_END_S = 0.1
"""See `ServerStream._emit_end`."""
CLOSING_MAX = 64
"""Closed streams that a server keeps for a connection: not every client confirms them."""


class StreamTable:
    """The open streams of one connection. Thread-safe; one thread at a time calls `receive`.

    Attributes:
        buffer_bytes_max: how much each raw stream may hold unconsumed.
        closing: raw streams that this end has closed, whose last messages may be on their way.
    """

    transport: Transport
    """Set before the first frame is received or sent."""

    def __init__(
        self,
        buffer_bytes_max: int = UNCONSUMED_BYTES_MAX,
        on_lost: Callable[[RpcError], object] | None = None,
    ) -> None:
        self.buffer_bytes_max = buffer_bytes_max
        self.open: dict[int, _StrmStream] = {}
        self.closing: dict[int, _StrmStream] = {}
        self._on_lost = on_lost
        self._settle_lock = threading.Lock()
        self.ids = itertools.count()
        self._watching = False

    def receive(self, frame: StreamFrame) -> Reply | None:
        """Pass a frame to its stream; on a client, return the reply that ends a call."""
        meta = frame.meta
        stream = self.open.get(meta.stream_id) or self.closing.get(meta.stream_id)
        if stream is not None:
            return stream.on_frame(meta, frame.data)
        if meta.frame_type == DATA and meta.HasField("source_stream_id"):
            reset = StreamFrameMeta(stream_id=meta.source_stream_id, frame_type=RST)
            self.transport.send(encode_stream_frame(reset, b""))
        return None

    def is_crowded(self) -> bool:
        """Return True if senders must wait; they are notified when that is over."""
        if self.transport.unsent_bytes <= CROWDED_BYTES:
            return False
        if not self._watching:
            self._watching = True
            self.transport.loop.post(self._watch)
        return True

    def _watch(self) -> None:
        loop = self.transport.loop
        if self.transport.unsent_bytes > CROWDED_BYTES:
            loop.call_at(loop.now_s + CROWDED_CHECK_S, self._watch)
            return
        self._watching = False
        for stream in list(self.open.values()):
            stream.notify()

    def end_all(self, reason: str) -> None:
        """End the streams of a connection that has ended."""
        for stream in list(self.open.values()):
            stream.end(RpcError.from_errno(Errno.FAILED_SOCKET, reason))

    def leave_raw(self, reason: str) -> None:
        """End the raw streams that the program has left open; their messages must still arrive."""
        for stream in list(self.open.values()):
            if stream.connected and stream.streams == UNARY:
                stream.leave(RpcError.from_errno(Errno.FAILED_SOCKET, reason))

    def unconfirmed_bytes(self) -> int:
        """Count the bytes of closed streams that may not have arrived."""
        with self._settle_lock:  # a stream that has left `closing` must be reported by now
            return sum(stream.unconfirmed_bytes for stream in list(self.closing.values()))

    def settle(self, stream_id: int, failure: str | None = None) -> None:
        """Stop waiting for a closed stream; with a `failure`, report its messages as lost."""
        with self._settle_lock:
            if not (self.closing.pop(stream_id, None) and failure and self._on_lost):
                return
            text = f"the last messages of a stream to {self.transport.peer} may be lost: {failure}"
            self._on_lost(RpcError(StatusCode.DATA_LOSS, text))
        log.warning("%s", text)

    def settle_all(self, failure: str) -> None:
        """Report the messages of all closed streams as lost that the peer has not confirmed."""
        for stream_id in list(self.closing):
            self.settle(stream_id, failure)


class _StrmStream(Stream):
    """What both ends have in common.

    Attributes:
        connected: the reply that accepts it was sent or received.
    """

    def __init__(self, streams: Streams, body_bytes_max: int) -> None:
        super().__init__(streams, body_bytes_max - META_ROOM_BYTES)
        self.connected = False
        self._table = StreamTable()
        self._id = NO_ID
        self._peer = StreamSettings()
        self._peer_ended = False
        self._cost = 0 if streams == UNARY else MESSAGE_COST_BYTES
        self._part = bytearray()  # of a message that goes on in the next frame
        self._window_bytes = WINDOW_BYTES
        self._left = False
        self._sent = self._confirmed = 0
        self._received = self._taken = self._reported = 0

    @property
    def unconfirmed_bytes(self) -> int:
        """Number of sent bytes for which there is no feedback."""
        return max(0, self._sent - self._confirmed)

    def leave(self, error: RpcError) -> None:
        """Reset the stream, and wait for the peer's confirmation as after `close`."""
        if self._sent:  # the program may take its upload for complete
            text = "stream reset peer=%s: close a stream before its client to mark it as complete"
            log.warning(text, self._table.transport.peer)
        self._left = self._error_known = True
        self.end(error)

    def on_frame(self, meta: StreamFrameMeta, data: bytes) -> Reply | None:
        """See `StreamTable.receive`."""
        if meta.frame_type == CLOSE and self.streams == UNARY:
            self._confirmed = self._sent  # the peer has all messages, or reads no more of them
            # A client answers with CLOSE, as brpc does (Stream::OnFailed). A server does not: the
            # client may have closed its socket, and a failed write would drop what is unread.
            self._peer_ended = isinstance(self, ServerStream)
            self.end(None)
            self._table.settle(self._id)
        elif meta.frame_type in (RST, CLOSE):
            self._peer_ended, text = True, "the peer has reset the stream"
            self.end(RpcError(StatusCode.ABORTED, text))
            self._table.settle(self._id, text)
        elif meta.frame_type == FEEDBACK:
            with self._changed:
                self._confirmed = max(self._confirmed, meta.feedback.consumed_size)
                self._window_bytes = WINDOW_BYTES
                self.notify()
            if self._ended and not self.unconfirmed_bytes:
                self._table.settle(self._id)
        elif meta.frame_type == DATA and (text := self._add(meta, data)):
            self.end(RpcError(StatusCode.RESOURCE_EXHAUSTED, text))
        return None

    def _add(self, meta: StreamFrameMeta, data: bytes) -> str:
        """Keep what a DATA frame brings; if that is too much, return the reason."""
        with self._changed:
            unread, limit = self._received - self._taken, self._table.buffer_bytes_max
            if meta.half_close or self._received_all or self._ended:
                self._received_all = True
            elif self._cost and unread > UNCONSUMED_BYTES_MAX:
                return "the peer ignores the stream's window"
            elif not self._cost and unread > limit:
                right = "stream_buffer_bytes_max must be at least the sender's window"
                return f"over {limit} bytes of the stream are not read: {right}"
            elif len(self._inbox) > MESSAGES_MAX:
                return f"over {MESSAGES_MAX} messages of the stream are not read"
            elif len(self._part) + len(data) > self._message_bytes_max:
                return f"message of over {self._message_bytes_max} bytes (body_bytes_max)"
            elif meta.has_continuation:
                self._part += data
            else:
                if self._part:
                    data, self._part = bytes(self._part) + data, bytearray()
                self._inbox.append(data)
                self._received += len(data) + self._cost
            self.notify()
        return ""

    def _join(self, table: StreamTable, own_id: int) -> None:
        self._table, self._id = table, own_id
        table.open[own_id] = self

    def _settings(self) -> StreamSettings:
        made = StreamSettings(stream_id=self._id, need_feedback=True, writable=True)
        if self.streams != UNARY:
            made.streams_requests, made.streams_responses = self.streams
        return made

    def _emit(self, frame_type: int, data: bytes = b"", **fields: Any) -> None:
        meta = StreamFrameMeta(
            stream_id=self._peer.stream_id,
            source_stream_id=self._id,
            frame_type=frame_type,
            **fields,
        )
        transport = self._table.transport
        if not transport.send(encode_stream_frame(meta, data), None, SPARE_BYTES):
            transport.close("too much waits for the peer to read")

    def _has_room(self) -> bool:
        return self._sent - self._confirmed < self._window_bytes and not self._table.is_crowded()

    def _write(self, data: bytes) -> None:
        self._sent += len(data) + self._cost
        self._emit(DATA, data)

    def _consumed(self, data: bytes) -> None:
        self._taken += len(data) + self._cost
        # The peer of a raw stream may have any window, so it gets feedback before this end waits.
        due = WINDOW_BYTES // 4 if self._cost or self._inbox else 1
        if self._taken - self._reported >= due and self._peer.need_feedback:
            self._reported = self._taken
            self._emit(FEEDBACK, feedback={"consumed_size": self._taken})

    def _release(self) -> None:
        must_arrive = self.streams == UNARY and (self._error is None or self._left)
        if self.connected and must_arrive and self.unconfirmed_bytes:
            self._table.closing[self._id] = self
        if self.connected and not self._peer_ended:
            self._emit_end()
        self._table.open.pop(self._id, None)

    def _emit_end(self) -> None:
        self._emit(CLOSE if self._error is None else RST)


class ClientStream(_StrmStream):
    """The client's end. It exists before a server is chosen; senders wait until one accepts."""

    on_connect: Callable[[], object] | None = None
    extended = True
    """The server has sent its hello; otherwise it may be brpc's."""
    _feedback_wait_s = FIRST_FEEDBACK_S
    _widening = _end_was_reset = False

    @property
    def id(self) -> int:
        """The stream's key in its table."""
        return self._id

    def close(self) -> None:
        """See `Stream.close`."""
        super().close()
        if not self._error_known and self._sent and (self.unconfirmed_bytes or self._peer_ended):
            self._raise_error()

    def offer(self, table: StreamTable, call_id: int, request: Frame) -> bytes:
        """Move to the connection of a new try; return its request with the offer."""
        with self._changed:
            self._table.open.pop(self._id, None)
            if not self._ended:
                self._join(table, call_id)
            return with_stream(request, self._settings())

    def half_close(self) -> None:
        """Send no more messages, and go on receiving."""
        with self._changed:
            if self.connected and not (self._sent_all or self._ended):
                self._emit(DATA, half_close=True)
            self._sent_all = True
            self._begin_peers_turn()
            self.notify()

    def on_frame(self, meta: StreamFrameMeta, data: bytes) -> Reply | None:
        """See `StreamTable.receive`."""
        if meta.frame_type == RST and self._ended and not (self.extended or self._end_was_reset):
            # brpc answers each frame for a stream that it has closed with RST, our CLOSE too
            # (ParseStreamingMessage). So only a second RST shows that a message was dropped.
            self._end_was_reset = True
            return None
        if not meta.has_reply and (self.connected or meta.frame_type != DATA):
            return super().on_frame(meta, data)
        try:
            reply, accepted = decode_wrapped(data)
        except ProtocolError as exc:
            return Reply(self._id, Errno.BAD_RESPONSE, str(exc), b"")
        with self._changed:
            if self.connected:
                self._peer_ended = True
                self._table.open.pop(self._id, None)  # a reset may follow, for late messages
            elif accepted is not None and not reply.error_code:
                if (accepted.streams_requests, accepted.streams_responses) != self.streams:
                    return reply
                self._connect(accepted)
                return reply if self.streams == UNARY else None
        return reply

    def _connect(self, accepted: StreamSettings) -> None:
        self._peer, self.connected = accepted, True
        if self._ended:
            self._emit(RST)
        elif self._sent_all:
            self._emit(DATA, half_close=True)
        elif self.on_connect is not None:
            self.on_connect()
        self._sent_all |= not accepted.writable
        self.notify()

    def _has_room(self) -> bool:
        # A brpc server sends no feedback for what it consumes between its reply and
        # Stream::SetConnected, until more bytes arrive (Stream::Consume). So one more message may
        # pass after a wait. The wait doubles, so a server that does not read gets only a few.
        full = not self._confirmed and self._sent >= self._window_bytes
        if full and not (self.extended or self._widening):
            self._widening, loop = True, self._table.transport.loop
            loop.post(lambda: loop.call_at(loop.now_s + self._feedback_wait_s, self._widen))
        return self.connected and super()._has_room()

    def _widen(self) -> None:
        with self._changed:
            if not self._confirmed:
                self._window_bytes, self._widening = self._sent + 1, False
                self._feedback_wait_s *= 2
                self.notify()


class ServerStream(_StrmStream):
    """The server's end, from the offer on. It sends the reply of its call.

    Args:
        extended: the client has sent its hello; otherwise it may be brpc's.
    """

    def __init__(
        self,
        table: StreamTable,
        offer: StreamSettings,
        call_id: int,
        body_bytes_max: int,
        extended: bool,
    ) -> None:
        super().__init__((offer.streams_requests, offer.streams_responses), body_bytes_max)
        self._table, self._peer, self._call_id = table, offer, call_id
        self._sent_all = not offer.writable
        self._early: list[bytes] = []  # sent by a handler before its reply
        self._may_end, self._end_held = extended, False

    def accept(self) -> None:
        """See `Stream.accept`. A raw stream is connected with the reply of its call."""
        with self._changed:
            if self._ended or self._id != NO_ID:
                return
            self._join(self._table, next(self._table.ids))
            if self.streams != UNARY:
                self._connect(encode_reply(self._call_id, b""))

    def on_frame(self, meta: StreamFrameMeta, data: bytes) -> Reply | None:
        """See `StreamTable.receive`."""
        if not self._may_end:
            self._allow_end()
        return super().on_frame(meta, data)

    def on_caller_left(self, hook: Callable[[RpcError, bool], object]) -> None:
        """Call `hook` when the client or its connection ends a raw stream; with True if it failed.

        The orderly end of an upload does not count: the handler may still be working on it.
        """

        def on_end(error: RpcError | None) -> None:
            with self._changed:
                if error is None:
                    left = self._peer_ended and not (self.first_read_s or self._inbox)
                else:  # ABORTED without a frame from the peer is the handler's own exception
                    left = self._peer_ended or error.code is not StatusCode.ABORTED
            if left:
                reason = RpcError(StatusCode.CANCELLED, "the caller has left its stream")
                hook(reason, error is not None)

        self.on_end.append(on_end)

    def on_handler_error(self) -> None:
        """Reset a raw stream: the reply, which would carry the error, may have been sent."""
        if self.streams == UNARY:
            self._reset()

    def reply(self, frame: Frame, failed: bool) -> None:
        """Send the reply of the call; end the stream unless it is a raw one that begins now."""
        with self._changed:
            if self.connected:
                self._emit(CLOSE, bytes(frame), has_reply=True)
            elif failed or self._id == NO_ID:
                self._emit(DATA, bytes(frame))
            else:
                self._connect(frame)
                return
            self._peer_ended = True
        self.end(RpcError(StatusCode.CANCELLED, "the call has ended"), drop=True)

    def _connect(self, reply: Frame) -> None:
        self._emit(DATA, with_stream(reply, self._settings()))
        self.connected = True
        for data in self._early:
            self._emit(DATA, data)
        self._early.clear()
        if self._ended:
            self._release()

    def _write(self, data: bytes) -> None:
        if self.connected:
            super()._write(data)
        else:
            self._sent += len(data)
            self._early.append(data)

    def _emit_end(self) -> None:
        # A brpc client queues a reply, but takes CLOSE and RST at once. It fails the call if they
        # overtake the reply (HandleStreamConnection). Its first frame shows that it has the reply.
        if self._may_end:
            super()._emit_end()
            return
        self._table.closing[self._id], self._end_held = self, True
        loop = self._table.transport.loop
        loop.post(lambda: loop.call_at(loop.now_s + HELD_END_S, self._allow_end))

    def _allow_end(self) -> None:
        with self._changed:
            held, self._end_held, self._may_end = self._end_held, False, True
            if held:
                self._emit_end()
        if held and (self._error is not None or not self.unconfirmed_bytes):
            self._table.settle(self._id)

    def _release(self) -> None:
        # The end of a call is its reply, or is known to the client: a reset would hide the status.
        overflowed = self._error is not None and self._error.code is StatusCode.RESOURCE_EXHAUSTED
        self._peer_ended |= self.streams != UNARY and not overflowed
        super()._release()
        for stream_id in list(self._table.closing)[:-CLOSING_MAX]:
            self._table.settle(stream_id)
