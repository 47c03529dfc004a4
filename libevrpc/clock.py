"""The two clocks that decisions are based on, which never jump, and the wall clock."""

from __future__ import annotations

import time

__all__ = ["boottime_s", "monotonic_s", "unix_s"]

_BOOTTIME_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


monotonic_s = time.monotonic
"""Returns seconds that never go back and stand still while the machine sleeps. Any thread.

For deadlines and latencies inside one process; the zero point has no meaning.
"""


def boottime_s() -> float:
    """Return seconds that never go back and count the machine's sleep too. Any thread.

    For leases, which run out while a center sleeps. Systems other than Linux have no such clock
    (CLOCK_BOOTTIME); there this is the monotonic one.
    """
    return time.clock_gettime(_BOOTTIME_CLOCK)


def unix_s() -> int:
    """Return the wall clock in whole seconds: only to date stored records. Any thread."""
    return int(time.clock_gettime(time.CLOCK_REALTIME))
