"""The sending half of a connection: frames, and the peer's windows (RFC 9113, 5.2 and 6.9).

No step looks at all streams, except those that follow the peer's settings.
"""

from abc import abstractmethod
from collections import OrderedDict, deque
from typing import Any, Final

from libevrpc.native import accelerated
from libevrpc.net.pieces import Frame, Part, Pieces, frame_of, move_parts
from libevrpc.protocols.engine import STREAM_UNSENT_BYTES, TURN_BYTES, Engine
from libevrpc.protocols.events import MessageLimits
from libevrpc.protocols.http2.frames import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FIRST_FRAME_BYTES_MAX,
    FIRST_WINDOW_BYTES,
    HEADER,
    HEADERS,
    RST_STREAM,
    ErrorCode,
    frame,
)
from libevrpc.protocols.windows import Window

SHORT_BYTES: Final = 4096
"""A message up to this length is written at once if the windows allow it; others take turns."""


class Http2Stream:
    """The state of one stream. The defaults are those of the class, since most streams keep them.

    Attributes:
        id: 0 before it is opened, and after it is closed.
        credit: its window for sending, minus the initial one of the peer's settings.
        owed_bytes: received, and not yet given back to the peer's window; negative if given ahead.
        outbox, unsent_bytes: what waits for its turn or for a window.
        is_whole: the outbox has the whole body, which counts as `unsent_call_bytes`.
        ending: what follows that: a header block, or only the end if empty; None: not yet known.
        sent_all, received_all: the stream has ended in that direction.
        window: its window for receiving, once that follows its reader.
        body_bytes_left: by the peer's content-length; None without one.
    """

    id = 0
    credit = 0
    owed_bytes = 0
    unsent_bytes = 0
    is_whole = False
    sent_all = False
    received_all = False
    outbox: deque[Part] | None = None
    ending: bytes | None = None
    window: Window | None = None
    body_bytes_left: int | None = None


class Http2Sender[StreamT: Http2Stream](Engine):
    """Writes the frames of one connection; see `Engine`.

    Attributes:
        open_streams: the streams that are open, by their ids.
        output_parts: the pieces of the next output.
        connection_window: how many bytes of DATA all streams together may still send.
        initial_window, frame_bytes_max: the peer's settings for each stream and each frame.
        block_start: the bytes with which the next header block must begin.
        frames_sent: counts HEADERS and DATA frames; a long frame counts for each 16 KiB.
        turns_taken: counts the turns in which a stream has sent.
        sendable_streams: the streams that have data, in the order of their turns.
        blocked_streams: the streams that wait for their own window.
    """

    # Python is slower to find the attributes and methods of an object with over 30 in its dict.
    __slots__ = (
        "__weakref__",
        "block_start",
        "blocked_streams",
        "connection_window",
        "frame_bytes_max",
        "frames_sent",
        "initial_window",
        "open_streams",
        "output_parts",
        "sendable_streams",
        "turns_taken",
    )

    def __init__(self, limits: MessageLimits) -> None:
        super().__init__(limits)
        self.open_streams: dict[int, StreamT] = {}
        self.output_parts: list[Any] = []
        self.connection_window = FIRST_WINDOW_BYTES
        self.initial_window = FIRST_WINDOW_BYTES
        self.frame_bytes_max = FIRST_FRAME_BYTES_MAX
        self.block_start = b""
        self.frames_sent = 0
        self.turns_taken = 0
        self.sendable_streams: OrderedDict[StreamT, None] = OrderedDict()
        self.blocked_streams: dict[StreamT, None] = {}

    def data_to_send(self) -> list[Frame]:
        """See `Engine`. The streams send in turn, about `round_bytes` together."""
        taken_bytes = self._take_turns() if self.sendable_streams else 0
        if not (parts := self.output_parts):
            return []
        self.output_parts = []
        return [frame_of(parts, taken_bytes) if taken_bytes else b"".join(parts)]

    @accelerated
    def send_header_block(self, stream: StreamT, block: bytes, flags: int = 0) -> None:
        """Send a header block, in several frames if it is long."""
        if self.block_start:
            block = self.block_start + block
            self.block_start = b""
        self.frames_sent += 1
        kind = HEADERS
        step = self.frame_bytes_max
        while len(block) > step:
            self.output_parts.append(frame(kind, flags, stream.id, block[:step]))
            kind = CONTINUATION
            flags = 0
            block = block[step:]
        self.output_parts += (
            HEADER.pack(len(block) << 8 | kind, flags | END_HEADERS, stream.id),
            block,
        )

    def send_data(
        self, stream: StreamT, prefix: bytes, body: Frame, ending: bytes | None = None
    ) -> None:
        """Send `prefix` and `body` on an open stream when the windows allow it, then `ending`."""
        size = len(prefix) + len(body)
        if (
            size <= SHORT_BYTES
            and size <= self.connection_window
            and size <= self.initial_window + stream.credit
            and not stream.unsent_bytes
            and (ending is not None or self.round_bytes)  # streams must not fill the transport
        ):
            self.connection_window -= size
            stream.credit -= size
            self.frames_sent += 1
            self.output_parts += HEADER.pack(size << 8, ending == b"", stream.id), prefix, body
            if ending is not None:
                stream.ending = ending
                self._send_ending(stream)
            return
        if stream.outbox is None:
            stream.outbox = deque()
        if isinstance(body, Pieces):
            stream.outbox += (prefix, *body.parts)
        else:
            stream.outbox += (prefix + body,) if size <= SHORT_BYTES else (prefix, body)
        stream.is_whole = ending is not None and not stream.unsent_bytes
        self._count(stream, size)
        stream.ending = ending
        if stream not in self.blocked_streams:
            self.sendable_streams[stream] = None

    def send_end(self, stream: StreamT, ending: bytes) -> None:
        """End an open stream behind its data, with a header block unless that is empty."""
        stream.ending = ending
        if not stream.unsent_bytes:
            if not ending:
                # Smaller settings can make a window negative. Then not even an empty DATA frame
                # may be sent (6.9.2); h2 would end the connection.
                if self.initial_window + stream.credit < 0:
                    self.blocked_streams[stream] = None
                    return
                self.output_parts.append(frame(DATA, END_STREAM, stream.id))
            self._send_ending(stream)

    def _send_ending(self, stream: StreamT) -> None:
        if stream.ending:  # otherwise the last DATA frame has had the flag
            self.send_header_block(stream, stream.ending, END_STREAM)
        stream.sent_all = True
        self.on_sent_all(stream)

    def unblock(self, stream: StreamT) -> None:
        """Give a stream a turn if it has waited for its window."""
        if stream in self.blocked_streams:
            del self.blocked_streams[stream]
            if stream.unsent_bytes:
                self.sendable_streams[stream] = None
            else:
                self.send_end(stream, b"")

    def _take_turns(self) -> int:
        sendable = self.sendable_streams
        round_bytes = self.round_bytes
        taken_bytes = 0
        while sendable and self.connection_window > 0 and taken_bytes < round_bytes:
            stream, _ = sendable.popitem(last=False)
            turn_bytes = min(TURN_BYTES, round_bytes - taken_bytes) if sendable else round_bytes
            own_window = self.initial_window + stream.credit
            if own_window <= 0:
                self.blocked_streams[stream] = None
                continue
            size = min(stream.unsent_bytes, own_window, self.connection_window, turn_bytes)
            was_full = stream.unsent_bytes >= STREAM_UNSENT_BYTES
            self._write_data(stream, size)
            taken_bytes += size
            self.turns_taken += 1
            if was_full and stream.unsent_bytes < STREAM_UNSENT_BYTES:
                self.on_room(stream)
            if stream.unsent_bytes:
                sendable[stream] = None
            elif stream.ending is not None:
                self._send_ending(stream)
        return taken_bytes

    def _write_data(self, stream: StreamT, size: int) -> None:
        """Move so many bytes from the outbox of a stream into DATA frames, without a copy."""
        outbox = stream.outbox
        parts = self.output_parts
        assert outbox is not None
        self.connection_window -= size
        stream.credit -= size
        self._count(stream, -size)
        self.frames_sent += 1 + size // FIRST_FRAME_BYTES_MAX
        ends = stream.ending == b"" and not stream.unsent_bytes
        while size:
            size -= (left := min(size, self.frame_bytes_max))
            parts.append(HEADER.pack(left << 8, ends and not size, stream.id))
            move_parts(outbox, left, parts)

    def _count(self, stream: StreamT, change_bytes: int) -> None:
        stream.unsent_bytes += change_bytes
        self.unsent_bytes += change_bytes
        if stream.is_whole:
            self.unsent_call_bytes += change_bytes

    def reset_stream(self, stream: StreamT, code: ErrorCode) -> None:
        """Close a stream, and send RST_STREAM unless it is closed already (5.1)."""
        if stream.id and not (stream.sent_all and stream.received_all):
            self.output_parts.append(frame(RST_STREAM, 0, stream.id, code.to_bytes(4)))
        self.forget_stream(stream)

    def forget_stream(self, stream: StreamT) -> None:
        """Forget a stream; what still arrives for it is discarded (5.1, "closed")."""
        self.open_streams.pop(stream.id, None)
        stream.id = 0
        if stream.window is not None:
            self.release_window(stream.window)
        self.blocked_streams.pop(stream, None)
        if stream.unsent_bytes:
            self.sendable_streams.pop(stream, None)
            self._count(stream, -stream.unsent_bytes)
            stream.outbox = None

    def release_window(self, window: Window) -> None:
        """Give back what the window of a forgotten stream holds of its budgets."""

    @abstractmethod
    def on_room(self, stream: StreamT) -> None:
        """Note that less than `STREAM_UNSENT_BYTES` of a stream wait now."""

    @abstractmethod
    def on_sent_all(self, stream: StreamT) -> None:
        """Note that the end of a stream is written."""
