"""Wake coroutines from other threads, with one system call for all that are due together."""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections import deque
from collections.abc import Generator
from typing import Any

__all__ = ["Waiter"]


class _Due:
    """The waiters of one asyncio loop that are to be woken."""

    def __init__(self) -> None:
        self.futures: deque[asyncio.Future[None]] = deque()
        self.scheduled = False

    def run(self) -> None:
        self.scheduled = False  # first: a waiter that is added later schedules another run
        while self.futures:
            future = self.futures.popleft()
            if not future.done():
                future.set_result(None)


_due: weakref.WeakValueDictionary[int, _Due] = weakref.WeakValueDictionary()
"""By the id of the loop, which the waiters keep alive."""


class Waiter:
    """Made and awaited by a coroutine; any thread may `wake` it, also before the wait."""

    __slots__ = ("_due", "_future")

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self._future: asyncio.Future[None] = loop.create_future()
        self._due = _due.get(id(loop)) or _due.setdefault(id(loop), _Due())

    def wake(self, _: object = None) -> None:
        """End the wait. Any number of times; it can be the callback of a future."""
        due = self._due
        due.futures.append(self._future)
        if not due.scheduled:
            due.scheduled = True
            with contextlib.suppress(RuntimeError):  # the loop is closed: nothing waits any more
                self._future.get_loop().call_soon_threadsafe(due.run)

    def __await__(self) -> Generator[Any, None, None]:
        return self._future.__await__()
