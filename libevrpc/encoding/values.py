"""Reads JSON and msgpack, and limits how many values a message may have.

One byte can be an empty list, which takes 64 bytes of memory: 16 MiB of them become a gigabyte. So
values are counted before they are created. Nearly every message is too short to have too many, and
is not counted.
"""

import json
import re
from collections.abc import Iterator
from functools import cache
from typing import Any, Final

import msgpack

from libevrpc.errors import RpcError

VALUES_MAX: Final = 4 * 1024 * 1024
"""Values in one message of any codec; each key and each container is one. Sixteen megabytes of
JSON as people send it, records or numbers, have up to three million. They take at most 100 bytes
each, slots in their containers included, so 400 MiB; text and bytes come on top, up to four times
as long as they were in the message."""


DEPTH_MAX: Final = 1024
"""Levels of values in a message of msgpack: the limit of its library's decoder."""


class BoundError(ValueError):
    """A message exceeds a limit; it may be well-formed."""


class TooManyError(BoundError):
    """A message has too many values."""


def load_json(data: bytes) -> Any:
    """Read a value of JSON.

    Raises:
        BoundError: it has too many values, or they are nested too deeply for Python's decoder,
            which the thread's stack limits.
        ValueError: it is no JSON.
    """
    check_json(data)
    try:
        return json.loads(data.decode())  # Given bytes, it would guess their encoding.
    except RecursionError:
        raise _too_deep() from None


def load_msgpack(data: bytes) -> Any:
    """Read a value of msgpack.

    Raises:
        BoundError: it has too many values, or they are nested more than `DEPTH_MAX` levels deep.
        ValueError, msgpack.UnpackException: it is no msgpack.
        TypeError: a key that no dict can have.
    """
    check_msgpack(data)
    try:
        return msgpack.unpackb(data, strict_map_key=False)
    except msgpack.StackError, RecursionError:
        raise _too_deep() from None


def check_json(data: bytes, values_max: int | None = None) -> None:
    """Count the values of JSON without decoding it. Text that is no JSON may pass.

    Raises:
        TooManyError: it has more than `values_max`, which is `VALUES_MAX` by default.
    """
    values_max = values_max or VALUES_MAX
    if len(data) > 2 * values_max:  # each value takes a byte, and a comma or a bracket
        count_json(data, values_max)


def count_json(data: bytes, values_max: int) -> int:
    """Return the most values that a text of JSON can have. Raises as `check_json`."""
    count = 1 + _marks(data)
    if count > values_max:
        count -= _hollow(data)
    if count > values_max and 0 not in data:  # The strings of UTF-16 could hide values.
        count = 1
        for piece in _outside_strings(data):
            bare = piece.translate(None, _BLANKS)
            count += _marks(bare) - _hollow(bare)
            if count > values_max:
                break
    if count > values_max:
        raise too_many(values_max)
    return count


def unsupported(content_type: int, errno: int) -> RpcError:
    """Return the error for a body that is neither msgpack nor JSON."""
    text = f"content_type {content_type} is not for plain objects; send 1001 (msgpack) or 1 (JSON)"
    return RpcError.from_errno(errno, text)


def too_many(values_max: int) -> TooManyError:
    """Return the error of a message with more than so many values."""
    return TooManyError(f"more than {values_max} values in one message")


def _too_deep() -> BoundError:
    return BoundError("values are nested too deeply")


# -- JSON -------------------------------------------------------------------------------

_MARKS = b",:[{"
"""Each value but the first comes behind one of these, so a text has at most one value more.
That holds for UTF-16 and UTF-32 too, which have the same bytes between zeroes."""
_BLANKS = b" \t\r\n"
_PIECE_BYTES = 64 * 1024
"""Counted at a time: other threads have to wait meanwhile."""


def _marks(text: bytes) -> int:
    return len(text) - len(text.translate(None, _MARKS))


def _hollow(text: bytes) -> int:
    """Count empty lists and maps: no value comes behind their brackets."""
    return text.count(b"[]") + text.count(b"{}")


def _outside_strings(data: bytes) -> Iterator[bytes]:
    """Yield a text of UTF-8 in pieces, with one quote in the place of each string."""
    bare = data.replace(b"\\\\", b"").replace(b'\\"', b"")
    inside = 0
    for start in range(0, len(bare), _PIECE_BYTES):
        parts = bare[start : start + _PIECE_BYTES].split(b'"')
        yield b'"'.join(parts[inside::2])
        inside ^= ~len(parts) & 1


# -- msgpack ----------------------------------------------------------------------------

_GROUP_VALUES = 128
_NUMBERS = {
    1: b"",  # what is not named here
    9: b"\xcb\xcf\xd3",
    5: b"\xca\xce\xd2\xdd\xdf",
    3: b"\xcd\xd1\xdc\xde",
    2: b"\xcc\xd0",
}
"""First bytes of numbers, and of containers without their parts, by the size of the whole."""
_WIDTHS = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4}
"""Bytes of the length behind the first byte of a bin or a str."""
_EXT_WIDTHS = {0xC7: 1, 0xC8: 2, 0xC9: 4}
_EXT_LENGTHS = {0xD4: 1, 0xD5: 2, 0xD6: 4, 0xD7: 8, 0xD8: 16}


def _sizes() -> bytes:
    """Return how many bytes a value takes, by its first one; 0: its length follows."""
    sizes = bytearray(b"\1" * 256)
    for first in range(0xA0, 0xC0):
        sizes[first] = 1 + (first & 0x1F)
    for size, firsts in ((0, (*_WIDTHS, *_EXT_WIDTHS, *_EXT_LENGTHS)), *_NUMBERS.items()):
        for first in firsts:
            sizes[first] = size
    return bytes(sizes)


_SIZES = _sizes()


@cache
def _group() -> re.Pattern[bytes]:
    """Return the pattern of `_GROUP_VALUES` values of fixed sizes: it skips them at C's speed."""
    firsts = dict.fromkeys((*_NUMBERS, *range(1, 33)), b"")  # in the order of trying
    for first, size in enumerate(_SIZES):
        if size:
            firsts[size] += re.escape(bytes((first,)))
    parts = (b"[%b].{%d}" % (firsts[size], size - 1) for size in firsts)
    return re.compile(b"(?:%b){%d}" % (b"|".join(parts), _GROUP_VALUES), re.DOTALL)


def check_msgpack(data: bytes, values_max: int | None = None) -> None:
    """Count values by stepping from one to the next; the decoder finds what is wrong with them.

    Raises:
        TooManyError: as `check_json`.
    """
    values_max = values_max or VALUES_MAX
    if len(data) > values_max:  # each value takes a byte or more
        count_msgpack(data, values_max)


def count_msgpack(data: bytes, values_max: int) -> int:
    """Return how many values a message of msgpack has. Raises as `check_msgpack`."""
    match = _group().match
    pos = count = 0
    while pos < len(data):
        found = match(data, pos)
        if found is not None:
            pos = found.end()
            count += _GROUP_VALUES
        else:
            pos, counted = _step(data, pos)
            count += counted
        if count > values_max:
            raise too_many(values_max)
    return count


def check_msgpack_depth(data: bytes) -> None:
    """Raise BoundError for more than `DEPTH_MAX` levels; msgspec's limit depends on the Python."""
    unpacker = msgpack.Unpacker(max_buffer_size=0)
    unpacker.feed(data)
    try:
        unpacker.skip()
    except msgpack.StackError:
        raise _too_deep() from None
    except ValueError, msgpack.UnpackException:  # the decoder reports what is wrong
        return


def _step(data: bytes, pos: int) -> tuple[int, int]:
    """Step over up to `_GROUP_VALUES` values; returns the next position and their number."""
    end, sizes = len(data), _SIZES
    count = 0
    while pos < end and count < _GROUP_VALUES:
        first = data[pos]
        count += 1
        if size := sizes[first]:
            pos += size
            continue
        pos += 1
        width = _WIDTHS.get(first)
        rest = 0
        if width is None:  # an ext, a pair of its type and its bytes
            count += 1
            width = _EXT_WIDTHS.get(first, 0)
            rest = 1 + _EXT_LENGTHS.get(first, 0)
        pos += width + int.from_bytes(data[pos : pos + width], "big") + rest
    return pos, count
