"""A queue for one reading thread, whose wait ends at its time-out."""

from __future__ import annotations

import contextlib
from collections import deque
from queue import Empty
from typing import Generic, TypeVar

from libevrpc.clock import monotonic_s
from libevrpc.net.wakeups import new_wakeup

_T = TypeVar("_T")


class Inbox(Generic[_T]):
    """Items in the order of their arrival. Any thread and any signal handler may put one.

    Before Python 3.13, `SimpleQueue.get` waits without a limit if its time-out ends while the
    thread is preempted or runs a signal handler: it takes a negative remainder for none
    (Modules/_queuemodule.c). `queue.Queue` holds a lock that a signal handler could wait for.
    """

    def __init__(self) -> None:
        self._items: deque[_T] = deque()
        self._wakeup = new_wakeup()  # released when an item may have arrived

    def put(self, item: _T) -> None:
        """Add an item; never blocks."""
        self._items.append(item)
        if self._wakeup.locked():
            with contextlib.suppress(RuntimeError):  # another thread has just released it
                self._wakeup.release()

    def get(self, timeout: float | None = None) -> _T:
        """Remove and return the oldest item; raise `queue.Empty` if none comes in time."""
        until_s = None if timeout is None else monotonic_s() + timeout
        while not self._items:
            left_s = -1.0 if until_s is None else max(0.0, until_s - monotonic_s())
            if not self._wakeup.acquire(timeout=left_s):
                raise Empty
        return self._items.popleft()
