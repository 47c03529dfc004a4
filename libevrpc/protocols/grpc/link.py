"""What both ends of an HTTP/2 connection do: cut and send messages, and control their flow.

A thread may take the lock of a `Link` while it has that of a stream, never the other way round.
So what a link does to streams waits in `Link.later` until its own lock is released.
"""

from __future__ import annotations

import struct
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Any, Generic, TypeVar

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import DenialOfServiceError, H2Error
from h2.settings import SettingCodes, Settings

from libevrpc.call.stream import Stream, Streams
from libevrpc.encoding.compress import decompress
from libevrpc.errors import STATUS_ERRNO_BASE, ProtocolError, RpcError, StatusCode
from libevrpc.net.transport import Transport
from libevrpc.observe.oneline import one_line
from libevrpc.protocols.events import Broken, Event, MessageLimits
from libevrpc.protocols.grpc.headers import Headers, joined

PREFIX = struct.Struct(">BI")
"""Before each message: whether it is compressed, and its length."""
STREAM_ID_MAX = 2**31 - 1
WINDOW_BYTES = 256 * 1024
"""What a stream holds for a slow reader, in each direction, beside one message."""
LONG_MESSAGES_MAX = 4
"""So many messages of a connection get a window for their whole length; further ones wait."""
CONNECTION_WINDOW_BYTES = 64 * 2**20
"""Given back on arrival, so that a slow stream does not stop the others."""
CROWDED_BYTES = 2**20
"""While more waits for the kernel, messages stay with their streams."""
CROWDED_CHECK_S = 0.005


def exhausted(text: str) -> RpcError:
    """Return RESOURCE_EXHAUSTED with a number after which no client repeats the call."""
    code = StatusCode.RESOURCE_EXHAUSTED
    return RpcError(code, text, errno=STATUS_ERRNO_BASE + code)


class Compressed(bytes):
    """A message in the `grpc-encoding` of its call."""


class _H2Connection(H2Connection):
    MAX_CLOSED_STREAMS = 4096  # h2's own 65,536 take megabytes for each connection

    def _receive_goaway_frame(self, frame: Any) -> tuple[list[Any], list[events.Event]]:
        """Report a GOAWAY. h2 would close, but open streams go on (RFC 9113, 6.8)."""
        event = events.ConnectionTerminated()
        event.last_stream_id, event.additional_data = frame.last_stream_id, frame.additional_data
        return [], [event]


class _HeaderDecoder:
    """Stands between h2 and its HPACK decoder."""

    def __init__(self, decoder: Any, bytes_max: int) -> None:
        self._decoder, decoder.max_header_list_size = decoder, bytes_max

    def decode(self, data: bytes, raw: bool) -> list[Any]:
        """Strip the values: grpcio sends outer spaces, for which h2 would end the connection."""
        if len(data) > self._decoder.max_header_list_size:  # its own check follows seconds of work
            raise DenialOfServiceError(f"header block of {len(data)} bytes")
        return [type(each)(each[0], each[1].strip()) for each in self._decoder.decode(data, raw)]


class GrpcCall:
    """One HTTP/2 stream. Under the lock of its link.

    Attributes:
        id: of the stream; 0 before it is opened and after it is dropped.
        stream: what the program reads and writes.
        receives_many: messages go to `stream`; otherwise there is one, `message`.
        encoding: how received messages may be compressed.
        ending: sent behind `outbox`: trailers, or only the end if empty; None: not yet.
        owed_bytes: of the window, not given back yet; negative while a long message arrives.
        unread: messages that the program has not taken.
    """

    id = encoding = owed_bytes = unread = unsent_bytes = message_bytes_max = 0
    receives_many = False
    link: Link[Any] | None = None
    stream: GrpcStream | None = None
    message: bytes | None = None
    ending: Headers | None = None

    def __init__(self) -> None:
        self.headers: dict[str, str] = {}
        self.buffer = bytearray()
        self.outbox: deque[memoryview] = deque()


CallT = TypeVar("CallT", bound=GrpcCall)


class Link(ABC, Generic[CallT]):
    """One HTTP/2 connection. Methods are for use within `locked`, unless they are thread-safe."""

    def __init__(self, limits: MessageLimits, streams_max: int) -> None:
        """Begin with the preface; `streams_max` is what the peer may open: 0 on a client."""
        self.limits = limits
        self.calls: dict[int, CallT] = {}
        self.later: list[Callable[[], object]] = []
        self.unsent_bytes = self._owed_bytes = 0
        self._transport: Transport | None = None
        self._lock = threading.Lock()
        self._found: list[Event] = []
        self._blocked: dict[CallT, None] = {}
        self._long: dict[CallT, None] = {}
        self._broken = self._watching = False
        config = H2Configuration(not streams_max, "latin-1", validate_outbound_headers=False)
        config.normalize_outbound_headers = config.normalize_inbound_headers = False
        self._h2 = _H2Connection(config)
        decoder: Any = _HeaderDecoder(self._h2.decoder, 4 * limits.header_bytes_max)
        self._h2.decoder = decoder  # up to its limit only the call fails: see `_take_headers`
        self._h2.max_inbound_frame_size = WINDOW_BYTES
        values = {
            SettingCodes.ENABLE_PUSH: 0,
            SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
            SettingCodes.MAX_FRAME_SIZE: WINDOW_BYTES,
            SettingCodes.MAX_HEADER_LIST_SIZE: limits.header_bytes_max,
            SettingCodes.MAX_CONCURRENT_STREAMS: streams_max,
        }
        self._h2.local_settings = Settings(not streams_max, values)
        self._h2.initiate_connection()
        # h2 ends the connection at its limit, which a client may pass before it has read it.
        values[SettingCodes.MAX_CONCURRENT_STREAMS] += 2048
        self._h2.local_settings = Settings(not streams_max, values)
        self._h2.increment_flow_control_window(CONNECTION_WINDOW_BYTES)

    def attach(self, transport: Transport) -> None:
        """Send on `transport` from now on. Thread-safe."""
        with self.locked():
            self._transport = transport

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the lock; then send the frames and do what has to wait for its release."""
        with self._lock:
            yield
            self._flush()
            later, self.later = self.later, []
        for step in later:
            step()

    def _flush(self) -> None:
        transport = self._transport
        data = b"" if transport is None else self._h2.data_to_send()
        # Not by a subclass's `send`, which takes calls.
        if transport and data and not Transport.send(transport, data, None, 8 * CROWDED_BYTES):
            transport.close("too much waits for the peer to read")

    # -- receiving ----------------------------------------------------------------------

    def receive_data(self, data: bytes) -> list[Event]:
        """Take what has arrived; return what is complete. The reader, without the lock."""
        with self.locked():
            try:
                for event in () if self._broken else self._h2.receive_data(data):
                    self._on_event(event, self.calls.get(getattr(event, "stream_id", 0)))
            except H2Error as exc:
                self._broken = True
                self._found.append(Broken(ProtocolError(f"HTTP/2: {one_line(str(exc)[:200])}")))
        found, self._found = self._found, []
        return found

    def _on_event(self, event: events.Event, call: CallT | None) -> None:
        if isinstance(event, events.DataReceived):
            self._owed_bytes += event.flow_controlled_length
            if self._owed_bytes >= CONNECTION_WINDOW_BYTES // 4:
                self._h2.increment_flow_control_window(self._owed_bytes)
                self._owed_bytes = 0
            if call is not None:
                call.owed_bytes += event.flow_controlled_length
                call.buffer += event.data
                try:
                    self._cut(call)
                except RpcError as exc:
                    self.fail(call, exc.with_traceback(None))
        elif isinstance(event, events.WindowUpdated | events.RemoteSettingsChanged):
            for each in [call] if call else list(self._blocked):
                self.pump(each)

    def _take_headers(self, call: CallT, headers: Any) -> RpcError | None:
        size = sum(len(name) + len(value) + 32 for name, value in headers)  # RFC 9113, 6.5.2
        if size > self.limits.header_bytes_max:
            return exhausted(f"metadata of {size} bytes, limit {self.limits.header_bytes_max}")
        call.headers |= joined(headers)
        return None

    def _cut(self, call: CallT) -> None:
        buffer = call.buffer
        while len(buffer) >= PREFIX.size:
            flag, size = PREFIX.unpack_from(buffer)
            if flag > bool(call.encoding):
                raise RpcError(StatusCode.INTERNAL, f"message flag {flag} fits no grpc-encoding")
            if size > call.message_bytes_max:
                raise exhausted(f"message of {size} bytes, limit {call.message_bytes_max}")
            if len(buffer) < (end := PREFIX.size + size):
                break
            message = (Compressed if flag else bytes)(memoryview(buffer)[PREFIX.size : end])
            del buffer[:end]
            self._leave_long(call)
            self._on_message(call, message)
        self.grant(call)

    def _on_message(self, call: CallT, message: bytes) -> None:
        if call.receives_many and call.stream is not None:
            call.unread += 1
            self.later.append(partial(call.stream.deliver, message))
        elif call.message is None:
            call.message = message
        else:  # "statuscodes": "cardinality violation"
            raise RpcError(StatusCode.UNIMPLEMENTED, "a second message where the method has one")

    def grant(self, call: CallT) -> None:
        """Open the window of a call if the program has taken its messages."""
        if call.unread or not self._is_open(call):
            return
        size = PREFIX.unpack_from(call.buffer)[1] if len(call.buffer) >= PREFIX.size else 0
        granted = call.owed_bytes
        if size > WINDOW_BYTES // 2:
            self._long[call] = None
            if call not in islice(self._long, LONG_MESSAGES_MAX):
                return
            granted += min(size - len(call.buffer), CONNECTION_WINDOW_BYTES)
        if granted >= WINDOW_BYTES // 4:
            self._h2.increment_flow_control_window(granted, call.id)
            call.owed_bytes -= granted

    def _leave_long(self, call: CallT) -> None:
        if call in self._long:
            del self._long[call]
            for each in list(islice(self._long, LONG_MESSAGES_MAX)):
                self.grant(each)

    # -- sending ------------------------------------------------------------------------

    def queue(self, call: CallT, message: bytes) -> None:
        """Add a message for the next `pump`."""
        data = PREFIX.pack(isinstance(message, Compressed), len(message)) + message
        call.outbox.append(memoryview(data))
        call.unsent_bytes += len(data)
        self.unsent_bytes += len(data)

    def pump(self, call: CallT) -> None:
        """Send as much of a call's messages and its end as the peer has room for."""
        if not self._is_open(call):
            return
        h2, outbox, waited = self._h2, call.outbox, call.unsent_bytes >= WINDOW_BYTES
        while outbox and (room := h2.local_flow_control_window(call.id)) > 0 and self._has_room():
            self._blocked.pop(call, None)  # it has had its turn; the others keep their places
            whole = outbox.popleft()
            piece, step = whole[: min(room, WINDOW_BYTES)], h2.max_outbound_frame_size
            for start in range(0, len(piece), step):
                h2.send_data(call.id, piece[start : start + step])
            call.unsent_bytes -= len(piece)
            self.unsent_bytes -= len(piece)
            if len(piece) < len(whole):
                outbox.appendleft(whole[len(piece) :])
            if outbox or len(piece) > step:
                self._flush()
        if waited and call.unsent_bytes < WINDOW_BYTES and call.stream is not None:
            self.later.append(call.stream.notify)
        if outbox:
            self._blocked[call] = None
        elif call.ending:
            h2.send_headers(call.id, call.ending, end_stream=True)
            self.drop(call, ErrorCodes.NO_ERROR)  # RFC 9113, 8.1: the request is no longer needed
        elif call.ending is not None:
            call.ending = None
            h2.end_stream(call.id)

    def _has_room(self) -> bool:
        transport = self._transport
        if transport is None or transport.unsent_bytes <= CROWDED_BYTES:
            return True
        if not (self._watching or transport.closed):
            self._watching, loop = True, transport.loop
            loop.post(lambda: loop.call_at(loop.now_s + CROWDED_CHECK_S, self._resume))
        return False

    def _resume(self) -> None:
        with self.locked():
            self._watching = False
            for call in list(self._blocked):
                if not self._has_room():
                    break
                self.pump(call)

    # -- the end of a call --------------------------------------------------------------

    def _is_open(self, call: CallT) -> bool:
        """Ask h2, which is ahead of its events by the rest of a read."""
        stream = self._h2.streams.get(call.id)
        return stream is not None and not stream.closed and not self._broken

    def drop(self, call: CallT, code: ErrorCodes = ErrorCodes.CANCEL) -> None:
        """Forget a call, and reset its stream if that is open."""
        if self._is_open(call):
            self._h2.reset_stream(call.id, code)
        self.calls.pop(call.id, None)
        self._blocked.pop(call, None)
        self._leave_long(call)
        self.unsent_bytes -= call.unsent_bytes
        call.id = call.unsent_bytes = 0
        call.stream = call.message = None
        call.outbox.clear()
        call.buffer.clear()

    @abstractmethod
    def fail(self, call: CallT, error: RpcError) -> None:
        """End a call with an error."""


class GrpcStream(Stream):
    """The messages of a `GrpcCall` for the program."""

    def __init__(self, streams: Streams, message_bytes_max: int, call: GrpcCall) -> None:
        super().__init__(streams, message_bytes_max)
        self._call = call

    def deliver(self, message: bytes | None) -> None:
        """Add a message that has arrived; None: there are no more."""
        with self._changed:
            if message is None:
                self._received_all = True
            elif not self._ended:
                self._inbox.append(message)
            self.notify()

    def _take(self) -> bytes | None:
        message, call = super()._take(), self._call
        if isinstance(message, Compressed) and call.link is not None:
            return decompress(call.encoding, message, call.link.limits.inflated_bytes_max)
        return message

    def _has_room(self) -> bool:
        return bool(self._call.id) and self._call.unsent_bytes < WINDOW_BYTES

    def _write(self, data: bytes) -> None:
        call, link = self._call, self._call.link
        assert link is not None
        with link.locked():
            if call.id:
                link.queue(call, data)
                link.pump(call)

    def _consumed(self, data: bytes) -> None:
        call, link = self._call, self._call.link
        assert link is not None
        with link.locked():
            call.unread -= 1
            link.grant(call)

    def _release(self) -> None:
        """Do nothing: the reply or the cancel of the call ends its HTTP/2 stream."""
