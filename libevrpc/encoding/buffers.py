"""Buffers in which a long message is collected while it arrives. Pure.

They hand their own memory over, and the socket can write into it. Their size follows what has
arrived: a header alone must not make its receiver allocate what it announces.
"""

import re
import weakref
from io import BytesIO
from typing import Final, Protocol, cast

from libevrpc.native import accelerated

ALIGNMENT_BYTES: Final = 16
"""What malloc guarantees on 64-bit systems, and what any type of NumPy needs at most."""
SHARED_BYTES_MIN: Final = 256 * 1024
"""A shorter array is copied into and out of its message, and a shorter message from the socket."""
WHOLE_FROM_PART: Final = 64
"""The memory of a message is allocated in one piece once this part of it has arrived. A buffer that
went on growing would be moved several times."""
_SEARCHED_BYTES: Final = 4096
"""How far into a message an array is searched for. An array behind longer values is copied."""
_find_array = re.compile(rb"\xa4data\xc9(....)\x01", re.DOTALL).search
"""See `array_head`."""


def array_head(size: int) -> bytes:
    """Return what precedes the data of a long array: the head of an ext 32 of the type 1."""
    return b"\xc9%b\x01" % size.to_bytes(4)


def may_share(array_bytes: int, message_bytes: int) -> bool:
    """Return True if an array may keep its whole message alive instead of being copied."""
    return array_bytes >= SHARED_BYTES_MIN and 2 * array_bytes > message_bytes


class MessageBuffer(Protocol):
    """The part of `BytesIO` that collects a message."""

    def write(self, data: bytes | memoryview, /) -> int:
        """Add the next bytes, and return their number."""

    def tell(self) -> int:
        """Return how many bytes were added."""

    def getvalue(self) -> bytes:
        """Return the whole message. Once."""


def new_buffer(size: int, is_msgpack: bool) -> MessageBuffer:
    """Return the buffer for a message of this size.

    If most of a message of msgpack is one NumPy array, it becomes a `bytearray` in which the data
    of the array are aligned. The array can then use that memory; see `read_extension`.
    """
    return BytesIO() if size <= SHARED_BYTES_MIN else _LongBuffer(size, is_msgpack)


def place_in(buffer: MessageBuffer | None, size: int) -> memoryview | None:
    """Return the memory for up to `size` next bytes; `write` copies nothing of that view."""
    return buffer.place(size) if isinstance(buffer, _LongBuffer) else None


@accelerated
def allocate(size: int, is_mutable: bool) -> bytes | bytearray:
    """Return memory that is about to be overwritten. C saves the time of clearing it."""
    return bytearray(size) if is_mutable else bytes(size)


class _ViewedBytes(BytesIO):
    def __del__(self) -> None:
        """Do not close: a view of it may be in the same garbage, as that of a closed transport is.

        Closing would then fail, and Python reports that BufferError.
        """


class _LongBuffer:
    __slots__ = ("__weakref__", "_is_msgpack", "_position", "_size", "_start", "_view", "_whole")

    def __init__(self, size: int, is_msgpack: bool) -> None:
        self._size = size
        self._is_msgpack = is_msgpack
        self._position = 0
        self._start = bytearray()  # what has arrived before `_whole` is allocated
        self._whole: bytearray | BytesIO | None = None
        self._view = memoryview(b"")  # without the GIL, two threads must not slice one view

    def write(self, data: bytes | memoryview, /) -> int:
        position = self._position
        self._position += len(data)
        if self._whole is None:
            if self._position * WHOLE_FROM_PART < self._size:
                self._start += data
                return len(data)
            self._allocate(self._start + data[:_SEARCHED_BYTES])
            self._view[:position] = self._start
            self._start = bytearray()
        if not (isinstance(data, memoryview) and data.obj is self._view.obj):
            self._view[position : self._position] = data
        return len(data)

    def place(self, size: int) -> memoryview | None:
        # Never the last byte: no view may be left when the message is whole; see `getvalue`.
        return self._view[self._position : min(self._position + size, self._size - 1)] or None

    def _allocate(self, first_bytes: bytearray) -> None:
        found = _find_array(first_bytes, 0, _SEARCHED_BYTES) if self._is_msgpack else None
        if found is not None and may_share(int.from_bytes(found[1]), self._size):
            padding_bytes = -found.end() % ALIGNMENT_BYTES
            self._whole = cast(bytearray, allocate(padding_bytes + self._size, True))
            del self._whole[:padding_bytes]  # CPython only moves its pointer to the start
            self._view = memoryview(self._whole)
        else:
            self._whole = _ViewedBytes(allocate(self._size, False))
            self._view = self._whole.getbuffer()
            # This keeps both out of a garbage cycle, whose collector takes them in any order.
            weakref.finalize(self, self._view.release).atexit = False

    def tell(self) -> int:
        return self._position

    def getvalue(self) -> bytes:
        self._view.release()  # else BytesIO would return a copy
        if isinstance(self._whole, BytesIO):
            return self._whole.getvalue()
        return cast(bytes, self._whole)  # the readers of msgpack take a bytearray too
