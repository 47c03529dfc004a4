"""What one thread sleeps on until another thread wakes it."""

import queue
import threading
from functools import partial
from typing import cast

from libevrpc.gil import IS_FREE_THREADED


class _QueueAsLock:
    """Sleeps at once, whereas a lock of free-threaded Python first yields the processor 40 times.

    On busy cores, each of these is a thread switch (MAX_SPIN_COUNT in Python/lock.c).
    """

    __slots__ = ("_releases", "locked", "release")

    def __init__(self) -> None:
        self._releases: queue.SimpleQueue[None] = queue.SimpleQueue()
        self.locked = self._releases.empty
        self.release = partial(self._releases.put, None)

    def acquire(self, timeout: float = -1) -> bool:
        try:
            self._releases.get(True, None if timeout < 0 else timeout)
        except queue.Empty:
            return False
        return True


def new_wakeup() -> threading.Lock:
    """Return a lock that is held: `acquire` sleeps until another thread calls `release`."""
    if IS_FREE_THREADED:
        return cast(threading.Lock, _QueueAsLock())
    lock = threading.Lock()
    lock.acquire()
    return lock
