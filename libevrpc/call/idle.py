"""Wait until a server has no more calls, in its own process or from another one."""

import threading
from collections.abc import Callable

from libevrpc.clock import monotonic_s

QUIET_S = 1.0
"""A drained server counts as idle once it has had no call for this long."""
_CHECK_S = 0.05


def wait_until_idle(
    read: Callable[[], tuple[int, int]], within_s: float, quiet_s: float = QUIET_S
) -> bool:
    """Wait until no call runs and none has come for `quiet_s`; return False after `within_s`.

    Args:
        read: returns the unfinished calls, and all calls so far.
        within_s: longest wait.
        quiet_s: enough for clients to learn of a change from a registry that notifies them.
    """
    until_s = monotonic_s() + within_s
    seen = -1
    seen_s = 0.0
    while True:
        unfinished, calls = read()
        now_s = monotonic_s()
        if calls != seen:
            seen = calls
            seen_s = now_s
        if not unfinished and now_s - seen_s >= min(quiet_s, within_s / 2):
            return True
        if now_s >= until_s:
            return False
        threading.Event().wait(_CHECK_S)
