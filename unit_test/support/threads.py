"""Run work on several threads at once, and act when a thread has reached a function."""

import contextlib
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor

from unit_test.support.rpc import WAIT_S, wait_until

THREADS = 4


def on_threads(step, times=1):
    """Call `step(number of the thread)` so many times on each of `THREADS`; return all results."""
    barrier = threading.Barrier(THREADS)

    def work(number):
        barrier.wait(WAIT_S)
        return [step(number) for _ in range(times)]

    with ThreadPoolExecutor(THREADS) as pool:
        return [each for results in pool.map(work, range(THREADS)) for each in results]


def is_inside(thread, function):
    """Return whether a thread runs a function of this qualified name. It needs the GIL."""
    frame = sys._current_frames().get(thread.ident)  # noqa: SLF001 - no public way
    frames = traceback.walk_stack(frame) if frame else ()
    return any(each.f_code.co_qualname == function for each, _ in frames)


@contextlib.contextmanager
def once_inside(function, action):
    """Run an action on another thread, once the block is inside a function of this name."""
    waiter = threading.current_thread()

    def act():
        try:
            wait_until(lambda: is_inside(waiter, function), what=f"a call of {function}")
        finally:
            action()  # The block may be waiting for it elsewhere.

    with ThreadPoolExecutor(1) as pool:
        acted = pool.submit(act)
        yield
        acted.result()
