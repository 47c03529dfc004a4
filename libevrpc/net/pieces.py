"""A long message whose parts are sent without being joined. Pure: codecs make it."""

from collections import deque
from typing import Any, cast

from libevrpc.gil import IS_FREE_THREADED

LONG_BYTES = 64 * 1024
"""From this length on, copying a message costs more than handling its parts one by one."""
UNSENT = 1 << 63
"""The `offset` of a message that no peer has got; see `HasOffset`."""
PARTS_MAX = 1000
"""The most parts for one system call, which takes 1,024 (IOV_MAX)."""

Part = bytes | memoryview


class Pieces:
    """The parts of one message, in order. Its length is that of all parts together. Immutable.

    A part of a request may be *borrowed*: a view of an array whose caller waits for the call.
    """

    __slots__ = ("_length", "parts")

    def __init__(self, *parts: Part) -> None:
        self.parts = parts
        self._length = sum(map(len, parts))

    def __len__(self) -> int:
        return self._length

    def __bytes__(self) -> bytes:
        return b"".join(self.parts)


Frame = bytes | Pieces
"""What a transport sends."""


class _Span:
    """A range of some bytes, which takes the place of a `memoryview` without the GIL. Immutable.

    A view and all its slices share a counter that CPython changes without a lock (`exports` of the
    managed buffer in Objects/memoryobject.c). If one thread makes a slice while another frees one,
    all of them may be released. So each use of a span gets a view with a counter of its own.
    """

    __slots__ = ("indexes", "whole")

    def __init__(self, whole: Any, indexes: range) -> None:
        self.whole = whole
        self.indexes = indexes

    def __len__(self) -> int:
        return len(self.indexes)

    def __buffer__(self, flags: int, /) -> memoryview:
        view: memoryview = self.whole.__buffer__(flags)  # `memoryview(view)` would be a slice
        return view[self.indexes.start : self.indexes.stop]


def slice_of(part: Part, start: int, stop: int | None = None) -> Part:
    """Return a slice without a copy. Any thread may send it, and pass it to this function again."""
    if not IS_FREE_THREADED:
        return memoryview(part)[start:stop]
    span: object = part
    if not isinstance(span, _Span):
        span = _Span(part, range(len(part)))
    return cast(Part, _Span(span.whole, span.indexes[start:stop]))


def is_borrowed(part: Part | _Span) -> bool:
    """Return True for a part whose memory the program may change after its call."""
    if isinstance(part, _Span):
        return is_borrowed(part.whole)
    return not (isinstance(part, bytes) or isinstance(part.obj, bytes))


def frame_of(parts: list[Part], size: int) -> Frame:
    """Return parts of about `size` bytes as one frame; join them only where that is cheaper."""
    if size >= LONG_BYTES and len(parts) <= PARTS_MAX:
        return Pieces(*parts)
    return b"".join(parts)


def move_parts(source: deque[Part], size: int, target: list[Part]) -> None:
    """Move the first `size` bytes of `source` to the end of `target`, without a copy."""
    while size:
        part = source.popleft()
        if len(part) > size:
            source.appendleft(slice_of(part, size))
            part = slice_of(part, 0, size)
        target.append(part)
        size -= len(part)
