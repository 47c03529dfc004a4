"""The two clocks that decisions are based on, which never jump, and the wall clock."""

import time

from libevrpc.system import system

monotonic_s = time.monotonic
"""Returns seconds that never go back and stand still while the machine sleeps. Any thread.

For deadlines and latencies inside one process; the zero point has no meaning.
"""

IMPORTED_S = monotonic_s()
"""When the program has imported libevrpc, which stands for its start."""


def boottime_s() -> float:
    """Return seconds that never go back and count the machine's sleep too. Any thread.

    For leases, which run out while a center sleeps.
    """
    return system.boottime_s()


def unix_s() -> int:
    """Return the wall clock in whole seconds: only for records and certificates. Any thread."""
    return time.time_ns() // 1_000_000_000


def unix_us() -> int:
    """Return the wall clock in microseconds: only for the fences of keys. Any thread."""
    return time.time_ns() // 1000
