"""How both ends of gRPC give their peer room to send. Pure.

* A stream of messages has a window that follows its reader; see `Windows`.
* A long message needs more than its stream's window. It reserves a part of the connection's room
  for long messages.
* The only message of a call would wait a round trip for that. So after a long one the initial
  window of all streams is raised, until a stream of messages opens or the room gets short.
"""

from collections import OrderedDict
from typing import Final

from libevrpc.encoding.buffers import MessageBuffer
from libevrpc.protocols.events import MessageLimits
from libevrpc.protocols.http2.connection import CONNECTION_WINDOW_BYTES, WINDOW_BYTES, Http2Engine
from libevrpc.protocols.http2.sending import Http2Stream
from libevrpc.protocols.windows import STEP_BYTES, Window, Windows, update_bytes

LONG_MESSAGES_MAX: Final = 4
"""The long messages that arrive on a connection at a time may have `body_bytes_max` so many times
together, beside one more; further ones wait for their window."""
GRANT_BYTES: Final = update_bytes(WINDOW_BYTES)
"""No stream gets less new room at a time."""
_FIRST_ROOM_BYTES: Final = 2**20
_RAISED_WINDOW_BYTES_MAX: Final = CONNECTION_WINDOW_BYTES // 2


class FlowCall(Http2Stream):
    """One HTTP/2 stream, as its receiver's flow control has it.

    Attributes:
        streams: the program has a stream for its messages.
        receives_many: each message is an event; otherwise there is only one.
        unread_bytes: of the messages that the program has not taken.
        taken_bytes: of those that it has taken since `window` was adapted.
        buffer, size: of a message that is not whole.
        reserved_bytes: of the connection's room for long messages.
    """

    streams = False
    receives_many = False
    unread_bytes = 0
    taken_bytes = 0
    size = 0
    reserved_bytes = 0
    buffer: MessageBuffer | None = None


class GrpcFlow[FlowT: FlowCall](Http2Engine[FlowT]):
    """Opens the windows of one gRPC connection; see `Http2Engine`.

    Attributes:
        long_calls: the calls that are receiving a long message.
        waiting_for_room: those of them whose window stays closed until there is room, oldest first.
    """

    __slots__ = (
        "_ample_bytes",
        "_overdrawing",
        "_room_bytes",
        "long_calls",
        "waiting_for_room",
        "windows",
    )

    def __init__(self, limits: MessageLimits, streams_max: int, windows: Windows) -> None:
        super().__init__(limits, streams_max, windows.clock)
        self.windows = windows
        self.long_calls: dict[FlowT, None] = {}
        self.waiting_for_room: OrderedDict[FlowT, None] = OrderedDict()
        self._room_bytes = LONG_MESSAGES_MAX * limits.body_bytes_max
        self._ample_bytes = self._room_bytes // 2
        self._overdrawing: FlowT | None = None

    def on_settings_acknowledged(self, round_trip_s: float | None) -> None:
        """See `Http2Engine`."""
        if round_trip_s is not None:
            self.windows.round_trip_s = round_trip_s

    def release_window(self, window: Window) -> None:
        """See `Http2Sender`."""
        self.windows.release(window)

    def on_shut(self) -> None:
        """See `ServerEngine`."""
        self.windows.close()

    def hold_requests(self, held: bool) -> bool:
        """See `ServerEngine`."""
        self.holds_window = held
        self.refill_window()
        return True

    def take_over_window(self, call: FlowT) -> None:
        """Give a stream of messages that has just opened the window of an ended one, if any."""
        call.window = self.windows.take_over(WINDOW_BYTES)
        if call.window is not None:
            self.grant(call)

    def note_taken(self, call: FlowT, size: int) -> None:
        """Give the peer room for so many bytes of a stream, which the program has taken."""
        call.unread_bytes -= size
        call.taken_bytes += size
        if call.taken_bytes >= STEP_BYTES and not call.received_all:
            call.window = self.windows.adapt(call.window, WINDOW_BYTES, call.taken_bytes)
            call.taken_bytes = 0
            if self.windows.begin_probe():
                self.send_settings({})
        elif call.owed_bytes < GRANT_BYTES and call.buffer is None:
            return
        self.grant(call)

    def grant(self, call: FlowT) -> None:
        """Open the window of a call as far as its reader and the room for long messages allow."""
        if call.received_all or not call.id:
            return
        window_bytes = WINDOW_BYTES + (call.window.grown_bytes if call.window else 0)
        arrived_bytes = 0 if call.buffer is None else call.buffer.tell()
        wanted_bytes = window_bytes
        if call.unread_bytes:
            wanted_bytes -= call.unread_bytes + arrived_bytes
        elif call.buffer is not None and call.size > window_bytes // 2:
            needs_room = call.reserved_bytes <= arrived_bytes < call.size
            if needs_room and not self._extend_room(call, arrived_bytes):
                return
            wanted_bytes += max(0, call.reserved_bytes - arrived_bytes)
        granted_bytes = wanted_bytes - (self.own_window - call.owed_bytes)
        if granted_bytes >= update_bytes(window_bytes):
            self.open_window(call.id, granted_bytes)
            call.owed_bytes -= granted_bytes

    # -- the initial window -------------------------------------------------------------

    def lower_window(self) -> None:
        """Undo a raise of the initial window."""
        if self.own_window > WINDOW_BYTES:
            self.set_own_window(WINDOW_BYTES)
            for call in list(self.open_streams.values()):
                self.grant(call)

    def _raise_window(self, message_bytes: int) -> None:
        size = min(2 * message_bytes, _RAISED_WINDOW_BYTES_MAX)
        if self.own_window < min(message_bytes + GRANT_BYTES, size):
            calls = self.open_streams.values()
            if not any(each.receives_many and each.streams for each in calls):
                self.set_own_window(size)

    # -- room for long messages ---------------------------------------------------------

    def gets_room_at_once(self, call: FlowT, size: int) -> bool:
        """Return True if the window of a call will cover all of a message that begins now."""
        if size <= WINDOW_BYTES + (call.window.grown_bytes if call.window else 0):
            return True
        return not call.unread_bytes and self._is_ample(size)

    def _is_ample(self, size: int) -> bool:
        return self._room_bytes - size >= self._ample_bytes and not self.waiting_for_room

    def _extend_room(self, call: FlowT, arrived_bytes: int) -> bool:
        """Reserve room for more of a long message; return False if it has to wait for that."""
        missing_bytes = call.size - call.reserved_bytes
        if self._is_ample(missing_bytes):
            self._raise_window(call.size)
            return self._reserve(call, missing_bytes)
        if self.own_window > WINDOW_BYTES:
            self.lower_window()  # which comes here again
            return False
        if arrived_bytes < GRANT_BYTES:
            return True
        # Room for twice what has arrived: an upload that stalls keeps little from others.
        wanted_bytes = min(call.size, arrived_bytes + max(arrived_bytes, _FIRST_ROOM_BYTES))
        return self._reserve(call, wanted_bytes - call.reserved_bytes)

    def _reserve(self, call: FlowT, size: int) -> bool:
        """Take more room for the long message of a call, or queue the call for it.

        The first message that finds no room may overdraw it until its end. Otherwise all of them
        could wait for each other.
        """
        waiting = self.waiting_for_room
        self.long_calls[call] = None
        is_first = next(iter(waiting), call) is call
        if is_first and size > self._room_bytes and self._overdrawing is None:
            self._overdrawing = call
        fits = is_first and size <= self._room_bytes
        if not fits and call is not self._overdrawing:
            waiting[call] = None
            return False
        waiting.pop(call, None)
        call.reserved_bytes += size
        self._room_bytes -= size
        return True

    def release_room(self, call: FlowT) -> None:
        """Give the room of a call's long message to those that wait."""
        waiting = self.waiting_for_room
        waiting.pop(call, None)
        del self.long_calls[call]
        self._room_bytes += call.reserved_bytes
        call.reserved_bytes = 0
        if call is self._overdrawing:
            self._overdrawing = None
        while waiting:
            self.grant(first := next(iter(waiting)))
            if first in waiting:
                break
