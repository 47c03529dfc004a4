"""A running asyncio loop as this library uses it: other threads wake it, and it reads sockets."""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import weakref
from collections import deque
from collections.abc import Callable, Generator
from contextvars import Context
from functools import partial
from typing import Any, Protocol

from libevrpc.clock import monotonic_s

_READY_MAX = 64
"""Sockets read at a time; the others are still readable in the next turn of the loop."""


class Reader(Protocol):
    """The owner of a socket that an asyncio loop watches."""

    def on_readable(self, loop: AsyncioLoop) -> None:
        """Read without blocking, or `unwatch` the socket."""


class AsyncioLoop:
    """A `CallLoop` on asyncio.

    The sockets are in an epoll set of their own, and asyncio watches only that. So any thread can
    remove a socket before it closes it, which `remove_reader` does not allow. The asyncio loop and
    the calls on it keep this object alive; with it, the set is closed.
    """

    __slots__ = ("__weakref__", "_epoll", "_jobs", "_readers", "_scheduled", "loop")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._jobs: deque[Callable[[], object]] = deque()
        self._scheduled = False
        self._epoll: select.epoll | None = None
        self._readers: dict[int, Reader] = {}

    def on_loop(self) -> bool:
        """See `CallLoop`."""
        try:
            return asyncio.get_running_loop() is self.loop
        except RuntimeError:  # this thread runs no loop
            return False

    def post(self, job: Callable[[], object]) -> bool:
        """See `CallLoop`. The jobs that are due together cost one system call."""
        if self.loop.is_closed():
            return False
        self._jobs.append(job)
        if not self._scheduled:
            self._scheduled = True
            with contextlib.suppress(RuntimeError):  # it has just been closed
                self.loop.call_soon_threadsafe(self._run_jobs, context=Context())
        return True

    def call_at(self, deadline_s: float, callback: Callable[[], object]) -> object:
        """See `CallLoop`. uvloop has a clock of its own."""
        return self.loop.call_later(deadline_s - monotonic_s(), callback)

    def cancel(self, timer: asyncio.TimerHandle) -> None:
        """See `CallLoop`."""
        timer.cancel()

    def prepare(self) -> select.epoll:
        """Make the epoll set, after which any thread may `watch`. On the loop."""
        if self._epoll is None:
            self._epoll = select.epoll()
            # The callback keeps a copy of the context, which must not be that of a call.
            Context().run(self.loop.add_reader, self._epoll.fileno(), self._read)
        return self._epoll

    def watch(self, fd: int, reader: Reader) -> None:
        """Call `reader` on the loop while `fd` is readable."""
        self._readers[fd] = reader
        self.prepare().register(fd, select.EPOLLIN)

    def unwatch(self, fd: int) -> None:
        """Stop watching `fd`, before it is closed. Any thread."""
        self.prepare().unregister(fd)
        del self._readers[fd]

    def _read(self) -> None:
        assert self._epoll is not None
        ready = [*self._readers]
        if len(ready) > 1:  # else it is known which socket is readable
            ready = [fd for fd, _ in self._epoll.poll(0.0, _READY_MAX)]
        for fd in ready:
            if (reader := self._readers.get(fd)) is not None:
                reader.on_readable(self)

    def _run_jobs(self) -> None:
        self._scheduled = False  # first: a job that is added later schedules another run
        for _ in range(len(self._jobs)):
            self._jobs.popleft()()


_loops: dict[int, weakref.ref[AsyncioLoop]] = {}
"""By the id of the asyncio loop."""
os.register_at_fork(after_in_child=_loops.clear)  # an epoll set would be shared with the parent


def running_loop() -> AsyncioLoop:
    """Return the loop of the running coroutine."""
    return _bridge_of(asyncio.get_running_loop())


def working_loop() -> AsyncioLoop:
    """Return the running loop, or else this thread's, as for `run_until_complete(stub.Get())`."""
    return _bridge_of(asyncio.get_event_loop())


def _bridge_of(loop: asyncio.AbstractEventLoop) -> AsyncioLoop:
    key = id(loop)
    known = _loops.get(key)
    if known is not None and (found := known()) is not None:
        return found
    made = AsyncioLoop(loop)
    _loops[key] = weakref.ref(made, partial(_forget_loop, key))
    return made


def _forget_loop(key: int, dead: weakref.ref[AsyncioLoop]) -> None:
    if _loops.get(key) is dead:  # a newer loop may have the same id
        del _loops[key]


class Waiter:
    """Made and awaited by a coroutine; any thread may `wake` it, also before the wait."""

    __slots__ = ("_future", "_loop")

    def __init__(self) -> None:
        self._loop = running_loop()
        self._future: asyncio.Future[None] = self._loop.loop.create_future()

    def wake(self, _: object = None) -> None:
        """End the wait. Any number of times; it can be the callback of a future."""
        self._loop.post(self._end)

    def _end(self) -> None:
        if not self._future.done():
            self._future.set_result(None)

    def __await__(self) -> Generator[Any, None, None]:
        return self._future.__await__()
