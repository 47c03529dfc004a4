"""Make gRPC calls with as little of HTTP/2 (RFC 9113) as etcd needs.

Response headers are not decoded: a call has failed if it ends while a message is still expected.
The windows for sending are not tracked, since a peer sends a few bytes a second.
"""

import struct
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Any

from measure.crowd.loop import Loop, Peer

_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _PING, _GOAWAY, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
_END_STREAM, _ACK, _END_HEADERS = 1, 1, 4
_INITIAL_WINDOW_SIZE = 4
_WINDOW_BYTES = 1 << 30
"""No run receives so much on one connection."""
_HEAD = struct.Struct(">IBI")  # the length with the type, the flags, the stream
_PREFIX = struct.Struct(">xI")


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return _HEAD.pack(len(payload) << 8 | kind, flags, stream) + payload


_PREFACE = (
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
    + _frame(_SETTINGS, 0, 0, struct.pack(">HI", _INITIAL_WINDOW_SIZE, _WINDOW_BYTES))
    + _frame(_WINDOW_UPDATE, 0, 0, struct.pack(">I", _WINDOW_BYTES))
)


@cache
def _headers_of(path: str) -> bytes:
    """Return literal fields without indexing; see RFC 7541, section 6.2.2."""
    fields = {
        ":method": "POST",
        ":scheme": "http",
        ":path": path,
        ":authority": "localhost",
        "content-type": "application/grpc",
        "te": "trailers",
    }
    literals = (f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in fields.items())
    return "".join(literals).encode()


def message_frame(stream: int, message: Any, last: bool = False) -> bytes:
    """Return the frame that carries a small message."""
    body = message.SerializeToString()
    return _frame(_DATA, _END_STREAM if last else 0, stream, _PREFIX.pack(len(body)) + body)


@dataclass(slots=True)
class _Call:
    on_message: Callable[[bytes], object]
    unary: bool
    unread: bytes = b""


class GrpcPeer(Peer):
    """A gRPC connection, which moves to another node when a call fails."""

    def __init__(self, loop: Loop, number: int) -> None:
        super().__init__(loop, number)
        self._calls: dict[int, _Call] = {}
        self._stream = -1

    def resume(self) -> None:
        """See `Peer.resume`."""
        self._calls, self._stream = {}, -1
        self.write(_PREFACE)

    def call(
        self, path: str, request: Any, on_message: Callable[[bytes], object], unary: bool = True
    ) -> int:
        """Begin a call; return its stream."""
        stream = self._stream = self._stream + 2
        self._calls[stream] = _Call(on_message, unary)
        headers = _frame(_HEADERS, _END_HEADERS, stream, _headers_of(path))
        self.write(headers + message_frame(stream, request, unary))
        return stream

    def take_frame(self, data: bytes) -> int:
        """See `Peer.take_frame`."""
        if len(data) < _HEAD.size:
            return 0
        first, flags, stream = _HEAD.unpack_from(data)
        end, kind = _HEAD.size + (first >> 8), first & 0xFF
        if len(data) < end:
            return 0
        ends_call = kind == _RST_STREAM or (kind == _HEADERS and flags & _END_STREAM)
        if kind == _DATA:
            self._take_data(stream, data[_HEAD.size : end])
        elif kind == _PING:
            self.write(_frame(_PING, _ACK, 0, data[_HEAD.size : end]))
        elif kind == _SETTINGS and not flags & _ACK:
            self.write(_frame(_SETTINGS, _ACK, 0))
        elif kind == _GOAWAY or (ends_call and stream in self._calls):
            self.move_on()
        return int(end)

    def _take_data(self, stream: int, data: bytes) -> None:
        call = self._calls[stream]
        data = call.unread + data
        while len(data) >= _PREFIX.size and self.sock is not None:
            end = _PREFIX.size + _PREFIX.unpack_from(data)[0]
            if len(data) < end:
                break
            if call.unary:
                del self._calls[stream]
            self.backoff.succeeded()
            call.on_message(data[_PREFIX.size : end])
            data = data[end:]
        call.unread = data
