"""A long message whose parts are sent without being joined. Pure: codecs make it."""

from __future__ import annotations

from collections import deque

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


def is_borrowed(part: Part) -> bool:
    """Return True for a part whose memory the program may change after its call."""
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
            view = memoryview(part)
            part = view[:size]
            source.appendleft(view[size:])
        target.append(part)
        size -= len(part)
