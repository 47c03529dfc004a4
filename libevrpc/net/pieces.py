"""A long message whose parts are sent without being joined. Pure: codecs make it."""

from __future__ import annotations

LONG_BYTES = 64 * 1024
"""From this length on, copying a message costs more than handling its parts one by one."""
UNSENT = 1 << 63
"""The `offset` of a message that no peer has got; see `HasOffset`."""


class Pieces:
    """The parts of one message, in order. Its length is that of all parts together. Immutable."""

    __slots__ = ("_length", "parts")

    def __init__(self, *parts: bytes) -> None:
        self.parts = parts
        self._length = sum(map(len, parts))

    def __len__(self) -> int:
        return self._length

    def __bytes__(self) -> bytes:
        return b"".join(self.parts)


Frame = bytes | Pieces
"""What a transport sends."""
