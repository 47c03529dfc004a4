"""`Stalls`: measures when an asyncio loop is blocked, by how late its timers run."""

import contextlib
from collections import deque
from contextvars import Context
from math import inf
from typing import TYPE_CHECKING

from libevrpc.clock import monotonic_s

if TYPE_CHECKING:
    import asyncio

_TICK_S = 0.05
"""The time between two timers. A timer that is less late than this shows no stall."""
_WATCH_S = 5.0
_KEPT = 700
"""A loop that is blocked all the time has at most so many stalls in 70 s."""


class Stalls:
    """Runs short timers on a loop for a few seconds after each `watch`. Thread-safe.

    Attributes:
        watched_from_s: the start of the present series of timers.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.watched_from_s = self._due_s = self._until_s = inf
        self._has_stopped = False  # as between two `run_until_complete`, which is no stall
        self._ended: deque[tuple[float, float]] = deque(maxlen=_KEPT)

    def watch(self) -> None:
        """Measure for the next few seconds."""
        now_s = monotonic_s()
        self._until_s = now_s + _WATCH_S
        self._has_stopped |= not self.loop.is_running()
        if self._due_s == inf and not self._has_stopped:
            self.watched_from_s = self._due_s = now_s
            with contextlib.suppress(RuntimeError):  # The program has closed its loop.
                self.loop.call_soon_threadsafe(self._tick, context=Context())

    @property
    def is_blocked(self) -> bool:
        """Whether a stall lasts now."""
        return monotonic_s() - self._due_s >= _TICK_S and not self._has_stopped

    def between(self, start_s: float, end_s: float) -> list[float]:
        """Return the lengths of the stalls that overlap a span of time."""
        ended = () if self._has_stopped else self._ended.copy()
        stalls = [*ended, *[(self._due_s, monotonic_s())] * self.is_blocked]
        return [end - start for start, end in stalls if start < end_s and end > start_s]

    def _tick(self) -> None:
        due_s, now_s = self._due_s, monotonic_s()
        self._due_s = now_s + _TICK_S if now_s < self._until_s else inf
        if now_s - due_s >= _TICK_S:
            self._ended.append((due_s, now_s))
        if self._due_s < inf:
            self.loop.call_later(_TICK_S, self._tick)
