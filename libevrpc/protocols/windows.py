"""Receive windows that follow the bandwidth and the delay of a link, in all protocols. Pure.

A stream moves at most one window per round trip. So its receiver measures how much the program
consumes in a round trip, and offers the sender a multiple of that, as Linux does for TCP
(tcp_rcv_space_adjust). A stream that is never read keeps the window that it began with.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from math import inf
from typing import Final

STEP_BYTES: Final = 64 * 1024
"""A window is adapted whenever its reader has consumed this much."""
GAIN: Final = 4
"""A window aims at so many times the consumption of a round trip. While the window limits its
stream, it therefore grows by this factor in each round trip."""
LOSS_GAIN: Final = 16
LOSS_WINDOW_BYTES_MAX: Final = 4 * 2**20
"""Up to this size, a window aims at `LOSS_GAIN` times that consumption instead. On a link with loss
a window takes several round trips to arrive, and with `GAIN` alone a small one would never grow.
The size is Linux's largest send buffer by default (tcp_wmem in tcp(7))."""
PROBE_EVERY_S: Final = 1.0
"""How often the round trip is measured while a stream is read. Queues on the way change it."""
CONNECTION_FACTOR: Final = 2
SERVER_FACTOR: Final = 4
"""The budgets of a connection and of a server are so many times what one window may grow by."""
_UPDATE_BYTES_MAX: Final = 2**20


@dataclass(slots=True, eq=False, repr=False)
class ServerBudget:
    """By how much the windows of all connections of a server may still grow, under `lock`."""

    free_bytes: int
    lock: AbstractContextManager[object] = field(default_factory=nullcontext)


@dataclass(slots=True, eq=False, repr=False)
class Window:
    """The window of one stream that has taken one over, or whose reader has consumed `STEP_BYTES`.

    Attributes:
        wanted_bytes: the size that the measurements call for.
        inherited_bytes, proof_bytes: the connection's measurement at its start, which it gets once
            its reader has consumed this much more.
        since_s, span_bytes: when the current measurement began, and what was consumed since.
        grown_bytes: what it has beyond its protocol's first window, and holds of the budgets.
    """

    since_s: float
    inherited_bytes: int
    proof_bytes: int
    wanted_bytes: int = 0
    span_bytes: int = 0
    grown_bytes: int = 0


def update_bytes(window_bytes: int) -> int:
    """Return the least amount of new room for which the sender gets a frame."""
    return min(window_bytes // 4, _UPDATE_BYTES_MAX)


class Windows:
    """Sizes the windows of one connection.

    A window takes at most three quarters of what the others leave of a budget. So some room is left
    for a new stream, and streams that all want more end up with equal parts.

    Args:
        bytes_max: by how much one window may grow. The connection's budget follows from it.
        clock: returns monotonic seconds.
        server_budget: a further budget, which the connection shares with others.

    Attributes:
        round_trip_s: the engine's latest measurement; infinite before the first one.
    """

    __slots__ = (
        "_bytes_max",
        "_grown_bytes",
        "_latest_wanted_bytes",
        "_left_bytes",
        "_probe_at_s",
        "_server_budget",
        "clock",
        "round_trip_s",
    )

    def __init__(
        self, bytes_max: int, clock: Callable[[], float], server_budget: ServerBudget | None = None
    ) -> None:
        self.clock = clock
        self.round_trip_s = inf
        self._bytes_max = bytes_max
        self._server_budget = server_budget
        self._grown_bytes = 0
        self._latest_wanted_bytes = 0
        self._left_bytes = 0  # the growth of a stream that has ended; see `take_over`
        self._probe_at_s = -inf

    def take_over(self, first_bytes: int) -> Window | None:
        """Return a larger first window for a stream that opens, if an ended stream has left one.

        TCP is at full speed by then, and each round trip of growth would be lost time. The new
        stream may never be read. So it gets at most `LOSS_WINDOW_BYTES_MAX`, and only while each
        budget has room for a largest window.
        """
        left_bytes = self._left_bytes
        if not left_bytes:
            return None
        self._left_bytes = 0
        budget = self._server_budget
        is_server_short = budget is not None and budget.free_bytes < self._bytes_max
        if is_server_short or self._free_bytes < self._bytes_max:
            return None
        window = Window(self.clock(), self._latest_wanted_bytes, first_bytes // 2)
        window.wanted_bytes = min(first_bytes + left_bytes, LOSS_WINDOW_BYTES_MAX)
        self._resize(window, 0, window.wanted_bytes - first_bytes)
        return window

    def adapt(self, window: Window | None, first_bytes: int, consumed_bytes: int) -> Window:
        """Count what a stream's reader has consumed since the last call, and return its window.

        A reader that has consumed half of its first window goes on with the connection's latest
        measurement. A window shrinks by at most `consumed_bytes`, since the sender may use all the
        room that it was given.
        """
        now_s = self.clock()
        if window is None:
            window = Window(now_s, self._latest_wanted_bytes, first_bytes // 2)
            # One long message is enough for growth. If the second one travelled alone too, TCP
            # would leave its slow start with too low a rate. Only a link that is known to have no
            # delay needs no growth.
            if self.round_trip_s > 0.0:
                window.wanted_bytes = min(GAIN * consumed_bytes, LOSS_WINDOW_BYTES_MAX)
        else:
            self._measure(window, now_s, consumed_bytes)
        window.proof_bytes -= consumed_bytes
        if window.inherited_bytes and window.proof_bytes <= 0:
            window.wanted_bytes = max(window.wanted_bytes, window.inherited_bytes)
            window.inherited_bytes = 0
        least_bytes = max(0, window.grown_bytes - consumed_bytes)
        self._resize(window, least_bytes, window.wanted_bytes - first_bytes)
        return window

    def _measure(self, window: Window, now_s: float, consumed_bytes: int) -> None:
        window.span_bytes += consumed_bytes
        span_s = now_s - window.since_s
        if span_s < self.round_trip_s:
            window.wanted_bytes = max(window.wanted_bytes, GAIN * window.span_bytes)
        else:
            per_trip_bytes = window.span_bytes * self.round_trip_s / span_s if span_s else 0
            lossy_bytes = min(LOSS_GAIN * per_trip_bytes, LOSS_WINDOW_BYTES_MAX)
            aim_bytes = int(max(GAIN * per_trip_bytes, lossy_bytes))
            # One pause of the stream only halves its window.
            window.wanted_bytes = max(window.wanted_bytes // 2, aim_bytes)
            window.since_s = now_s
            window.span_bytes = 0
        self._latest_wanted_bytes = min(window.wanted_bytes, self._bytes_max)

    def begin_probe(self) -> bool:
        """Return True if the engine is to measure the round trip now."""
        now_s = self.clock()
        if now_s < self._probe_at_s:
            return False
        self._probe_at_s = now_s + PROBE_EVERY_S
        return True

    def release(self, window: Window) -> None:
        """Give back the part of the budgets that an ended stream holds. Repeatable."""
        if window.proof_bytes <= 0:
            self._left_bytes = max(self._left_bytes, window.grown_bytes)
        self._resize(window, 0, 0)

    def close(self) -> None:
        """Give back all that the connection holds of its server's budget, and grow no more."""
        self._bytes_max = 0
        budget = self._server_budget
        self._server_budget = None
        if budget is not None:
            with budget.lock:
                budget.free_bytes += self._grown_bytes

    @property
    def _free_bytes(self) -> int:
        return CONNECTION_FACTOR * self._bytes_max - self._grown_bytes

    def _resize(self, window: Window, least_bytes: int, wanted_bytes: int) -> None:
        held_bytes = window.grown_bytes
        share_bytes = (held_bytes + self._free_bytes) * 3 // 4
        grown_bytes = max(least_bytes, min(wanted_bytes, share_bytes, self._bytes_max))
        if (budget := self._server_budget) is not None and (grown_bytes or held_bytes):
            with budget.lock:
                share_bytes = (held_bytes + budget.free_bytes) * 3 // 4
                grown_bytes = max(least_bytes, min(grown_bytes, share_bytes))
                budget.free_bytes -= grown_bytes - held_bytes
        self._grown_bytes += grown_bytes - held_bytes
        window.grown_bytes = grown_bytes
