"""A short switch interval for batches of steps that each release the GIL.

`ssl` releases the GIL for each record that it decrypts. Beside a thread that computes in Python,
getting it back takes a whole switch interval, hundreds of times as long as the work on the record.

An interval that the program sets meanwhile stays in effect, but `sys.getswitchinterval` can return
the short one.
"""

import contextlib
import sys
import threading
from collections.abc import Callable, Iterator
from itertools import compress, starmap

from libevrpc.clock import monotonic_s
from libevrpc.gil import IS_FREE_THREADED
from libevrpc.system import system

SHORT_US = 23
"""An odd value, because it also shows that a batch has set the interval, and not the program.
Less gains little: Linux adds 50 microseconds to each wait (PR_SET_TIMERSLACK in prctl(2))."""
_SHORT_S = SHORT_US * 1e-6


_count_waits = system.count_thread_waits
"""A thread gives up its processor to wait for the GIL."""
_lock = threading.RLock()  # A signal handler may make a call, or stop a server.
_usual_s = 0.0
"""The interval that was last shortened; 0 if none was."""


class Batch:
    """Shortens the interval once a step has waited for a whole one. Made by `run_batch`."""

    __slots__ = ("_stepped_s", "_waits")

    def __init__(self) -> None:
        self._stepped_s = monotonic_s()
        self._waits = _count_waits()

    def step(self) -> None:
        """Note that another step follows."""
        now_s = monotonic_s()
        is_slow = _SHORT_S < sys.getswitchinterval() <= now_s - self._stepped_s
        if is_slow and _count_waits() > self._waits:  # A busy machine also makes steps slow.
            self.shorten()
        self._stepped_s = now_s

    def shorten(self) -> None:
        """Shorten the interval until the batch ends."""
        global _usual_s
        with _lock:
            if not IS_FREE_THREADED and (found_s := sys.getswitchinterval()) > _SHORT_S:
                _usual_s = found_s
                _replace(found_s, _SHORT_S)

    def is_contended(self) -> bool:
        """Return True if the interval is short, and this batch has had to wait."""
        return sys.getswitchinterval() == _SHORT_S and _count_waits() > self._waits


def run_batch[Data, Result](work: Callable[[Data, Batch], Result], data: Data) -> Result:
    """Call `work`, then restore the interval unless the program has set another. Any thread.

    Batches are not counted. If another thread's batch restores the interval early, this one waits
    once more and shortens it again.
    """
    try:
        try:
            return work(data, Batch())
        finally:
            _restore()
    except BaseException:  # A KeyboardInterrupt may have cut `_restore` itself short.
        _restore()
        raise


@contextlib.contextmanager
def usual_interval() -> Iterator[None]:
    """Restore the interval, and let no other thread shorten it within the block."""
    with _lock:
        _restore()
        yield


def _restore() -> None:
    if _usual_s:
        with _lock:
            _replace(_SHORT_S, _usual_s)


def _replace(old_s: float, new_s: float) -> None:
    """Set the interval to `new_s` if it is `old_s`."""
    # The program takes no lock to set its own. These iterators compare and set without running
    # bytecode, so neither another thread nor a signal handler can come between the two.
    is_old = map(old_s.__eq__, starmap(sys.getswitchinterval, [()]))
    # CPython truncates to microseconds, so some values that it returns would come back shorter.
    list(map(sys.setswitchinterval, compress([new_s + 0.5e-6], is_old)))


def _after_fork() -> None:
    """Restore the interval in a forked child, which lacks the threads that would do so."""
    global _lock
    _lock = threading.RLock()
    _restore()


system.after_fork(_after_fork)
