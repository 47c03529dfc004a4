"""The threads of `asyncio.to_thread` on a server's own loop, which a stop treats like workers."""

import asyncio
import concurrent.futures
import contextlib
import threading
from typing import Any

from libevrpc.clock import monotonic_s

END_MIN_S = 0.1
"""The least time that idle threads get to end, so that they are not taken for blocked ones."""


class LoopThreads:
    """Follows the default executor of a loop, since neither asyncio nor uvloop returns it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._own: list[Any] = []
        self._default: Any = None
        self._set_default = loop.set_default_executor
        loop.set_default_executor = self._use  # type: ignore[method-assign]
        self._use_new()

    def _use(self, executor: concurrent.futures.Executor) -> None:
        self._set_default(executor)
        self._default = executor

    def _use_new(self) -> None:
        with contextlib.suppress(RuntimeError):  # Pools cannot be imported once the exit has begun.
            self._use(concurrent.futures.ThreadPoolExecutor(thread_name_prefix="asyncio"))
            self._own.append(self._default)

    def make_room(self) -> None:
        """Keep the work of stop hooks from waiting behind blocked threads. On the loop."""
        pool = self._default
        if pool in self._own and len(pool._threads) == pool._max_workers:  # noqa: SLF001
            self._use_new()

    def stop(self, until_s: float) -> list[threading.Thread]:
        """Wait for the threads; return the busy ones, for which the exit will not wait either."""
        threads: set[threading.Thread] = set()
        for pool in {*self._own, self._default} - {None}:
            pool.shutdown(wait=False)
            # A thread that the loop has started is a daemon, as the loop's own thread is.
            threads.update(each for each in pool._threads if each.daemon)  # noqa: SLF001
        threads.discard(threading.current_thread())
        until_s = max(until_s, monotonic_s() + END_MIN_S)
        for thread in threads:
            thread.join(max(0.0, until_s - monotonic_s()))
            # Python's exit joins even a daemon that is listed here (`_python_exit` in that module).
            listed: Any = concurrent.futures.thread._threads_queues  # noqa: SLF001
            listed.pop(thread, None)
        return [each for each in threads if each.is_alive()]
