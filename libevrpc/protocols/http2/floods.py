"""Limits the frames that cost their receiver work, and of which no use needs many (RFC 9113, 10.5).

Frames that answer ours are free: gRPC's clients send a PING for each response to measure the link,
and a WINDOW_UPDATE for each message that their program takes.
"""

from collections.abc import Callable
from typing import Final

from libevrpc.protocols.http2.frames import ErrorCode, Http2Error

SPAN_S = 1.0
FRAMES_PER_SECOND_MAX: Final = 1000
"""Of PING, of SETTINGS, and of frames without content."""


class FloodLimit:
    """Counts the frames of one kind on one connection.

    Args:
        kind: what they are, for the GOAWAY.
        count_max: so many may come within a second.
        price: beyond these, one more may come for so many frames of calls that this end has sent.
    """

    __slots__ = ("_clock", "_count_max", "_kind", "_left", "_paid", "_price", "_since_s")

    def __init__(self, kind: str, count_max: int, price: float, clock: Callable[[], float]) -> None:
        self._kind, self._count_max, self._price, self._clock = kind, count_max, price, clock
        self._left, self._paid, self._since_s = 0, 0.0, -float("inf")

    def count(self, frames_sent: int) -> None:
        """Count one frame.

        Raises:
            Http2Error: there are too many.
        """
        if not self._left:
            now_s = self._clock()
            if now_s - self._since_s >= SPAN_S:
                self._since_s, self._left = now_s, self._count_max
            elif (earned := int((frames_sent - self._paid) / self._price)) > 0:
                self._left = min(earned, self._count_max)
                self._paid += self._left * self._price
            else:
                text = f"over {self._count_max} {self._kind} within a second"
                raise Http2Error(text, ErrorCode.ENHANCE_YOUR_CALM)
        self._left -= 1
