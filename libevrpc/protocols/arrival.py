"""How long a server waits for a message that is still arriving. Pure."""

from dataclasses import dataclass
from math import inf
from typing import Final

PROGRESS_BYTES: Final = 64 * 1024
"""The least amount that counts as progress. With the default span, that is 2.2 KiB a second."""


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class ArrivalLimit:
    """A message must be whole within `span_s`; each `progress_bytes` of it begin a new span.

    If `progress_bytes` is infinite, the span limits the total time.
    """

    span_s: float
    progress_bytes: float = inf


@dataclass(slots=True, eq=False, repr=False)
class Arrival:
    """The current span of one incomplete message: its start, and a count of bytes at that time."""

    since_s: float
    counted_bytes: int

    def is_late(self, limit: ArrivalLimit, now_s: float, counted_bytes: int) -> bool:
        """Return True if the span is over without progress; after progress, begin a new one."""
        if counted_bytes - self.counted_bytes >= limit.progress_bytes:
            self.since_s = now_s
            self.counted_bytes = counted_bytes
        return now_s - self.since_s >= limit.span_s
