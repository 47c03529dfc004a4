"""Notice that a server has stood still for so long that the centers may have removed it.

After such a pause, the server's reports have a new tag. A map with that tag in the server's row was
planned after the wake, so it shows whether the server was removed. An answer that merely arrives
after the wake proves nothing: it may have waited in a socket, or come from a center that lags.
"""

import math
from collections.abc import Callable

from libevrpc.balancing.tags import WOKE
from libevrpc.cluster.reporting import ReportPolicy

PAUSE_SHARE = 0.75
"""This share of the shortest pause that can cost the registration counts, as reports take time."""
PAUSE_MIN_S = 0.1
BEATS_PER_PAUSE = 4


class Pauses:
    """Compares the beats of the thread that reports. Any thread may call `is_checked`.

    Args:
        report_s: the period of the reports.
        clock: returns seconds, which must include the sleep of the machine.

    Attributes:
        tags: for the reports; empty until the first long pause.
    """

    def __init__(self, report_s: float, clock: Callable[[], float]) -> None:
        self.tags: tuple[str, ...] = ()
        self._report_s = report_s
        self._clock = clock
        self._beat_s = clock()
        self.set_expiry(ReportPolicy().lost_after_s)

    def set_expiry(self, expiry_s: float) -> None:
        """Take the silence after which the centers remove a server."""
        self._long_s = max(PAUSE_MIN_S, PAUSE_SHARE * (expiry_s - self._report_s))

    def wait_s(self) -> float:
        """Return the time until the next `beat` is due."""
        return self._beat_s + self._long_s / BEATS_PER_PAUSE - self._clock()

    def beat(self) -> bool:
        """Note that the thread runs, and return whether it has just woken from a long pause."""
        now_s = self._clock()
        if has_woken := now_s - self._beat_s >= self._long_s:
            self.tags = (f"{WOKE}{now_s:.3f}",)
        self._beat_s = max(self._beat_s, now_s)  # last, since `is_checked` reads it first
        return has_woken

    def end(self) -> None:
        """Note that no beat follows. The time from now on is no pause."""
        self.beat()
        self._beat_s = math.inf

    def is_checked(self, row_tags: tuple[str, ...]) -> bool:
        """Return whether a map with these tags in the server's row is from after its last pause."""
        is_awake = self._beat_s + self._long_s > self._clock()
        return is_awake and all(tag in row_tags for tag in self.tags)
