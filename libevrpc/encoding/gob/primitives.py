"""gob's basic values in bytes, the limits of a stream, and the ids of gob's own types.

An unsigned number below 128 is one byte; others are a byte of 256 - n, then n bytes, the most
significant first. A signed one is shifted left by one, and complemented if negative. A float
is its eight bytes in reverse, as an unsigned number, so small whole numbers are short.
"""

import reprlib
import struct
from typing import Final

from libevrpc.encoding.values import VALUES_MAX
from libevrpc.errors import ProtocolError

MESSAGE_BYTES_MAX: Final = 64 * 1024 * 1024
"""Longest message: a definition or a value."""
DEFINITIONS_MAX: Final = 1000
"""Types that one stream may define."""
DEFINITIONS_BYTES_MAX: Final = 1024 * 1024
"""Bytes of all definitions of one stream."""
DEPTH_MAX: Final = 100
"""Values inside values, pointers not counted."""
NAME_BYTES_MAX: Final = 1024
"""Longest name of an interface's type; Go has the same limit."""
OPEN_BYTES_MAX: Final = 4 * 1024 * 1024
"""Longest value that may hold interface values. The thread that reads the stream steps through it,
in pieces as it arrives; that takes about a second in all at worst."""
TYPES_MAX: Final = 10_000
"""Types that this process may define for all its streams."""

BOOL: Final = 1
INT: Final = 2
UINT: Final = 3
FLOAT: Final = 4
BYTES: Final = 5
STRING: Final = 6
COMPLEX: Final = 7
INTERFACE: Final = 8
WIRE_TYPE: Final = 16
"""Id of the type of definitions: gob defines types by values of this one."""
FIRST_USER_ID: Final = 64
"""Lower ids are gob's own."""


class GobError(ProtocolError):
    """Reports invalid gob data, an exceeded limit, or a value that does not fit its type."""


class GobTooLongError(GobError):
    """Reports a message that is longer than the reader allows."""


_DOUBLE = struct.Struct("<d")
_UINT64_MAX = 0xFFFFFFFFFFFFFFFF
_INT64_MAX = 0x7FFFFFFFFFFFFFFF
_LONG_AT = 128
_UINT_BYTES_MAX = 8
_SHOWN_BITS_MAX = 2048
"""Python may refuse to convert an integer of more than 640 digits: `sys.set_int_max_str_digits`."""


class _ShortRepr(reprlib.Repr):
    def repr_int(self, x: int, level: int) -> str:
        return "a long int" if x.bit_length() > _SHOWN_BITS_MAX else super().repr_int(x, level)


def short_repr(value: object) -> str:
    """Return a value's repr for an error text, shortened."""
    return f"{_ShortRepr().repr(value):.60}"


def put_uint(out: bytearray, value: int) -> None:
    """Append an unsigned number.

    Raises:
        GobError: it does not fit 64 bits.
    """
    if 0 <= value < _LONG_AT:
        out.append(value)
        return
    if not 0 <= value <= _UINT64_MAX:
        raise GobError(f"{short_repr(value)} is no unsigned number of 64 bits")
    size = (value.bit_length() + 7) >> 3
    out.append(256 - size)
    out += value.to_bytes(size, "big")


def put_int(out: bytearray, value: int) -> None:
    """Append a signed number.

    Raises:
        GobError: it does not fit 64 bits.
    """
    if not -_INT64_MAX - 1 <= value <= _INT64_MAX:
        raise GobError(f"{short_repr(value)} is no signed number of 64 bits")
    put_uint(out, value << 1 if value >= 0 else (~value << 1) | 1)


def put_float(out: bytearray, value: float) -> None:
    """Append a float."""
    put_uint(out, int.from_bytes(_DOUBLE.pack(value), "big"))


def uint_at(data: bytes | bytearray, pos: int) -> tuple[int, int] | None:
    """Return the unsigned number at `pos` and the position behind it; None: bytes are missing.

    Raises:
        GobError: it is longer than 64 bits.
    """
    if pos >= len(data):
        return None
    first = data[pos]
    pos += 1
    if first < _LONG_AT:
        return first, pos
    size = 256 - first
    if size > _UINT_BYTES_MAX:
        raise GobError(f"number of {size} bytes, limit {_UINT_BYTES_MAX}")
    end = pos + size
    if end > len(data):
        return None
    return int.from_bytes(data[pos:end], "big"), end


class Cursor:
    """Reads the content of one message from front to end.

    Attributes:
        pos: the next byte.
        room: how many more values may be created.
        depth: how many more levels of nested values are allowed.
    """

    __slots__ = ("data", "depth", "pos", "room")

    def __init__(self, data: bytes, pos: int = 0) -> None:
        self.data = data
        self.pos = pos
        self.room = VALUES_MAX
        self.depth = DEPTH_MAX

    def uint(self) -> int:
        """Read an unsigned number."""
        found = uint_at(self.data, self.pos)
        if found is None:
            raise self.end_error()
        self.pos = found[1]
        return found[0]

    def signed(self) -> int:
        """Read a signed number."""
        value = self.uint()
        return ~(value >> 1) if value & 1 else value >> 1

    def double(self) -> float:
        """Read a float."""
        bits: float = _DOUBLE.unpack(self.uint().to_bytes(8, "big"))[0]
        return bits

    def raw(self) -> bytes:
        """Read counted bytes."""
        size = self.uint()
        start = self.pos
        if size > len(self.data) - start:
            raise self.end_error(size)
        self.pos = start + size
        return self.data[start : self.pos]

    def count(self, each: int = 1) -> int:
        """Read how many elements follow, each of `each` bytes or more."""
        count = self.uint()
        left = len(self.data) - self.pos
        if count * each > left:
            raise GobError(f"{count} elements in the {left} bytes that are left of the message")
        self.take(count * each)
        return count

    def take(self, values: int) -> None:
        """Count values before they are created.

        Raises:
            GobError: the message has too many.
        """
        self.room -= values
        if self.room < 0:
            raise GobError(f"more than {VALUES_MAX} values in one message")

    def enter(self) -> None:
        """Go one level deeper; the caller adds 1 to `depth` at the end of that level."""
        self.depth -= 1
        if self.depth < 0:
            raise GobError(f"values are nested more than {DEPTH_MAX} deep")

    def end_error(self, wanted: int = 1) -> GobError:
        """Return the error for a message that ends too early."""
        left = len(self.data) - self.pos
        return GobError(f"{wanted} bytes expected, {max(left, 0)} are left of the message")
