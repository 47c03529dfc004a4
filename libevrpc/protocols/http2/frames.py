"""The numbers of HTTP/2: frames (RFC 9113, 6), settings (6.5.2) and error codes (7)."""

import struct
from enum import IntEnum
from typing import Final

from libevrpc.errors import ProtocolError

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HEADER: Final = struct.Struct(">IBI")
"""Before each payload: its length times 256 plus its type, its flags, and its stream."""
HEADER_BYTES: Final = HEADER.size
NUMBER_MAX: Final = 2**31 - 1
"""The highest stream id, and the largest window."""

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS = range(5)
PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(5, 10)
END_STREAM = ACK = 0x1
END_HEADERS, PADDED, HAS_PRIORITY = 0x4, 0x8, 0x20

SETTING: Final = struct.Struct(">HI")
HEADER_TABLE_SIZE, ENABLE_PUSH, MAX_CONCURRENT_STREAMS = 1, 2, 3
INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE, MAX_HEADER_LIST_SIZE = 4, 5, 6
AWAITING, READS_AWAITING = 0xF7, 0xF0E7
"""Our extension (5.5): a frame whose payload is the origin of an `Awaiting`, and the setting by
which a client asks for it. RFC 7540, 11.2 and 11.3, kept these numbers for experiments."""
FIRST_WINDOW_BYTES: Final = 2**16 - 1
FIRST_FRAME_BYTES_MAX: Final = 2**14
"""These two hold until the peer's settings arrive."""


class ErrorCode(IntEnum):
    """Why a stream is reset, or a connection ends."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    FLOW_CONTROL_ERROR = 3
    SETTINGS_TIMEOUT = 4
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    CANCEL = 8
    COMPRESSION_ERROR = 9
    CONNECT_ERROR = 10
    ENHANCE_YOUR_CALM = 11
    INADEQUATE_SECURITY = 12
    HTTP_1_1_REQUIRED = 13


class Http2Error(ProtocolError):
    """A connection error (5.4.1): the peer gets a GOAWAY with this code and text."""

    def __init__(self, text: str, code: ErrorCode = ErrorCode.PROTOCOL_ERROR) -> None:
        super().__init__(text)
        self.code = code


def frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    """Return a whole frame."""
    return HEADER.pack(len(payload) << 8 | kind, flags, stream_id) + payload
