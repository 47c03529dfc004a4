"""How the thread of a blocking call sleeps for a long time.

Python runs signal handlers only on the main thread. It does not wake that thread for
`_thread.interrupt_main`, nor for a signal that the kernel delivers to another thread (signal(7)).
So the main thread sleeps in steps. `signal.set_wakeup_fd` would avoid them, but a process has only
one such descriptor, and a call must not take it from the program.
"""

import sys
import threading
from collections.abc import Callable

from libevrpc.clock import monotonic_s
from libevrpc.system import system

_MAIN_THREAD_STEP_S = 0.5
"""The longest time for which a sleeping caller delays a signal handler."""
_STEP_MAX_S = 86_400.0
"""Longer sleeps are divided, because poll(2) takes its milliseconds in 31 bits."""
_ONE = (1).to_bytes(8, sys.byteorder)


def next_step_s(until_s: float) -> float:
    """Return how long this thread may sleep at once, if it waits for the instant `until_s`."""
    left_s = max(0.0, until_s - monotonic_s())
    if threading.get_ident() == threading.main_thread().ident:
        return min(left_s, _MAIN_THREAD_STEP_S)
    return min(left_s, _STEP_MAX_S)


def sleep_until(wait: Callable[..., bool], until_s: float) -> bool:
    """Call `wait` with a `timeout` until it returns True; return False if `until_s` comes first."""
    while not wait(timeout=next_step_s(until_s)):
        if monotonic_s() >= until_s:
            return False
    return True


class ReaderWakeup:
    """Wakes a thread that polls a socket and `fd`, and so cannot wait for a lock. Thread-safe.

    Raises:
        OSError: the process has no descriptor left.
    """

    def __init__(self) -> None:
        # No thread may write to a closed descriptor, whose number could be in use again. The lock
        # is reentrant because a signal handler may end the call during `close`.
        self._lock = threading.RLock()
        self._closed = False
        self.fd, self._write_fd = system.open_flag()

    def release(self) -> None:
        """Make `fd` readable from now on. Do nothing after `close`."""
        with self._lock:
            if not self._closed:
                system.write_pipe(self._write_fd, _ONE)

    def close(self) -> None:
        """Close `fd`. Once."""
        with self._lock:
            self._closed = True
            for fd in {self.fd, self._write_fd}:
                system.close_pipe(fd)
