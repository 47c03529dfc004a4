"""What both ends of an HTTP/2 connection do: cut and send messages, and control their flow."""

from __future__ import annotations

import struct
from abc import abstractmethod
from collections import deque
from itertools import islice
from typing import Any, Generic, TypeVar

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import DenialOfServiceError, H2Error
from h2.settings import SettingCodes, Settings

from libevrpc.encoding.compress import decompress
from libevrpc.errors import STATUS_ERRNO_BASE, ProtocolError, RpcError, StatusCode
from libevrpc.net.pieces import Frame
from libevrpc.observe.oneline import one_line
from libevrpc.protocols.engine import Engine, Features, Oneway
from libevrpc.protocols.events import Broken, Message, MessageLimits, Writable
from libevrpc.protocols.grpc.headers import Headers, joined

PREFIX = struct.Struct(">BI")
"""Before each message: whether it is compressed, and its length."""
STREAM_ID_MAX = 2**31 - 1
WINDOW_BYTES = 256 * 1024
"""What a stream holds for a slow reader, in each direction, beside one message."""
LONG_MESSAGES_MAX = 4
"""How many long messages of a connection get a window for their whole length; further ones wait."""
CONNECTION_WINDOW_BYTES = 64 * 2**20
"""This window is refilled as bytes arrive, so that a slow stream does not stop the others."""
FEATURES = Features(
    metadata=True,
    compression=True,
    streams=True,
    pings=True,
    oneway=Oneway.AWAITED_REPLY,
    call_buffer_bytes=WINDOW_BYTES,  # each call has its own buffer, apart from slow streams
)


def exhausted(text: str) -> RpcError:
    """Return RESOURCE_EXHAUSTED with a number after which no client repeats the call."""
    code = StatusCode.RESOURCE_EXHAUSTED
    return RpcError(code, text, errno=STATUS_ERRNO_BASE + code)


class Compressed(bytes):
    """A message in the `grpc-encoding` of its call."""

    encoding = 0


class _H2Connection(H2Connection):
    MAX_CLOSED_STREAMS = 4096  # h2's own 65,536 take megabytes for each connection

    def _receive_goaway_frame(self, frame: Any) -> tuple[list[Any], list[events.Event]]:
        """Report a GOAWAY. h2 would close, but open streams go on (RFC 9113, 6.8)."""
        event = events.ConnectionTerminated()
        event.last_stream_id, event.additional_data = frame.last_stream_id, frame.additional_data
        return [], [event]


class _HeaderDecoder:
    """Wraps the HPACK decoder of h2, to limit its input and to correct its output."""

    def __init__(self, decoder: Any, bytes_max: int) -> None:
        self._decoder, decoder.max_header_list_size = decoder, bytes_max

    def decode(self, data: bytes, raw: bool) -> list[Any]:
        """Strip the values: grpcio sends outer spaces, for which h2 would end the connection."""
        if len(data) > self._decoder.max_header_list_size:  # its own check follows seconds of work
            raise DenialOfServiceError(f"header block of {len(data)} bytes")
        return [type(each)(each[0], each[1].strip()) for each in self._decoder.decode(data, raw)]


class GrpcCall:
    """One HTTP/2 stream.

    Attributes:
        id: of the stream; 0 before it is opened and after it is dropped.
        key: its id in events and steps.
        streams: the program has a stream for its messages.
        receives_many: each message is an event; otherwise there is one, `message`.
        encoding: how received messages may be compressed.
        ending: sent behind `outbox`: trailers, or only the end if empty; None: not yet.
        owed_bytes: of the window, not given back yet; negative while a long message arrives.
        unread: messages that the program has not taken.
    """

    id = key = encoding = owed_bytes = unread = unsent_bytes = message_bytes_max = 0
    streams = receives_many = False
    message: bytes | None = None
    ending: Headers | None = None

    def __init__(self) -> None:
        self.headers: dict[str, str] = {}
        self.buffer = bytearray()
        self.outbox: deque[memoryview] = deque()


CallT = TypeVar("CallT", bound=GrpcCall)


class Http2Engine(Engine, Generic[CallT]):
    """One HTTP/2 connection; see `Engine`."""

    features = FEATURES

    def __init__(self, limits: MessageLimits, streams_max: int) -> None:
        """Begin with the preface; `streams_max` is what the peer may open: 0 on a client."""
        super().__init__(limits)
        self._calls: dict[int, CallT] = {}  # by the id of their stream
        self._by_key: dict[int, CallT] = {}
        self._owed_bytes = 0
        self._sendable: dict[CallT, None] = {}  # have something to send, in turn
        self._blocked: dict[CallT, None] = {}  # wait for a window
        self._long: dict[CallT, None] = {}
        self._broken = False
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

    # -- receiving ----------------------------------------------------------------------

    def receive(self, data: bytes) -> None:
        """See `Engine`."""
        try:
            for event in () if self._broken else self._h2.receive_data(data):
                self._on_event(event, self._calls.get(getattr(event, "stream_id", 0)))
        except H2Error as exc:
            self._broken = True
            self._events.append(Broken(ProtocolError(f"HTTP/2: {one_line(str(exc)[:200])}")))

    def consumed(self, stream_id: int, size: int) -> None:
        """See `Engine`."""
        if (call := self._by_key.get(stream_id)) is not None:
            call.unread -= 1
            self._grant(call)

    def inflated(self, message: bytes) -> bytes:
        """See `Engine`."""
        encoding = message.encoding if isinstance(message, Compressed) else 0
        return decompress(encoding, message, self.limits.inflated_bytes_max)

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
                    self._fail(call, exc.with_traceback(None))
        elif isinstance(event, events.WindowUpdated | events.RemoteSettingsChanged):
            for each in [call] if call else list(self._blocked):
                self._pump(each)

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
            if isinstance(message, Compressed):
                message.encoding = call.encoding
            del buffer[:end]
            self._leave_long(call)
            self._on_message(call, message)
        self._grant(call)

    def _on_message(self, call: CallT, message: bytes) -> None:
        if call.receives_many and call.streams:
            call.unread += 1
            self._events.append(Message(call.key, message))
        elif call.message is None:
            call.message = message
        else:  # "statuscodes": "cardinality violation"
            raise RpcError(StatusCode.UNIMPLEMENTED, "a second message where the method has one")

    def _grant(self, call: CallT) -> None:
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
                self._grant(each)

    # -- sending ------------------------------------------------------------------------

    def has_room(self, stream_id: int) -> bool:
        """See `Engine`."""
        call = self._by_key.get(stream_id)
        return call is not None and bool(call.id) and call.unsent_bytes < WINDOW_BYTES

    def data_to_send(self, crowded: bool = False) -> list[Frame]:
        """See `Engine`. Each time, the calls send about `WINDOW_BYTES` together, in turn."""
        room_bytes = 0 if crowded else WINDOW_BYTES
        while self._sendable and room_bytes > 0:
            del self._sendable[call := next(iter(self._sendable))]
            room_bytes -= self._send_some(call)
        data = self._h2.data_to_send()
        output = super().data_to_send()
        return [data, *output] if data else output

    def _queue(self, call: CallT, message: bytes) -> None:
        data = PREFIX.pack(isinstance(message, Compressed), len(message)) + message
        call.outbox.append(memoryview(data))
        call.unsent_bytes += len(data)
        self.unsent_bytes += len(data)
        self._pump(call)

    def _pump(self, call: CallT) -> None:
        """Give the messages of a call a turn, or send its end if there are none."""
        if not self._is_open(call):
            return
        self._blocked.pop(call, None)
        if call.outbox:
            self._sendable[call] = None
        elif call.ending:
            self._h2.send_headers(call.id, call.ending, end_stream=True)
            self._drop(call, ErrorCodes.NO_ERROR)  # RFC 9113, 8.1: the request is no longer needed
        elif call.ending is not None:
            call.ending = None
            self._h2.end_stream(call.id)

    def _send_some(self, call: CallT) -> int:
        """Send as much of a call's next message as the peer has room for; return its length."""
        if not self._is_open(call):
            return 0
        if (room := self._h2.local_flow_control_window(call.id)) <= 0:
            self._blocked[call] = None
            return 0
        whole, waited = call.outbox.popleft(), call.unsent_bytes >= WINDOW_BYTES
        piece, step = whole[: min(room, WINDOW_BYTES)], self._h2.max_outbound_frame_size
        for start in range(0, len(piece), step):
            self._h2.send_data(call.id, piece[start : start + step])
        call.unsent_bytes -= len(piece)
        self.unsent_bytes -= len(piece)
        if len(piece) < len(whole):
            call.outbox.appendleft(whole[len(piece) :])
        if waited and call.unsent_bytes < WINDOW_BYTES and call.streams:
            self._events.append(Writable(call.key))
        self._pump(call)
        return len(piece)

    # -- the end of a call --------------------------------------------------------------

    def _is_open(self, call: CallT) -> bool:
        """Ask h2: it has processed a whole read before the first of its events is handled."""
        stream = self._h2.streams.get(call.id)
        return stream is not None and not stream.closed and not self._broken

    def _drop(self, call: CallT, code: ErrorCodes = ErrorCodes.CANCEL) -> None:
        """Forget a call, and reset its stream if that is open."""
        if self._is_open(call):
            self._h2.reset_stream(call.id, code)
        self._calls.pop(call.id, None)
        self._by_key.pop(call.key, None)
        self._sendable.pop(call, None)
        self._blocked.pop(call, None)
        self._leave_long(call)
        self.unsent_bytes -= call.unsent_bytes
        call.id = call.unsent_bytes = 0
        call.message = None
        call.outbox.clear()
        call.buffer.clear()

    @abstractmethod
    def _fail(self, call: CallT, error: RpcError) -> None:
        """End a call with an error."""
