"""`Jobs`: the threads on which a service loads and saves its values."""

import threading
from collections import deque
from collections.abc import Callable
from contextvars import Context

from libevrpc.clock import monotonic_s
from libevrpc.observe.failures import get_logger
from libevrpc.observe.throttle import Throttle

log = get_logger(__name__)

_LINGER_S = 0.2
"""How long a thread waits for a further job before it ends."""


class Jobs:
    """Runs jobs that never raise, in their order, on up to `threads_max` threads. Thread-safe.

    Python's exit would wait for a `ThreadPoolExecutor` with a save that hangs.
    """

    def __init__(self, name: str, threads_max: int) -> None:
        self._name = name
        self._threads_max = threads_max
        self._changed = threading.Condition(threading.Lock())
        self._jobs: deque[Callable[[], object]] = deque()
        self._threads = 0
        self._idle = 0
        self._linger_s = _LINGER_S
        self._failures = Throttle()

    @property
    def backlog(self) -> int:
        """How many jobs have not begun."""
        return len(self._jobs)

    def run(self, job: Callable[[], object]) -> None:
        """Run a job soon, never on the calling thread."""
        with self._changed:
            self._jobs.append(job)
            self._changed.notify()
            if len(self._jobs) <= self._idle or self._threads >= self._threads_max:
                return
            # Without the GIL, the thread would start in the context of the caller's call.
            thread = threading.Thread(
                target=Context().run, args=(self._work,), name=self._name, daemon=True
            )
            try:
                thread.start()
            except RuntimeError as exc:  # The job waits for the thread of an earlier or later one.
                if count := self._failures.due(monotonic_s()):
                    log.error("thread %s cannot be started count=%d: %s", self._name, count, exc)
            else:
                self._threads += 1

    def run_if_threadless(self) -> None:
        """Run the waiting jobs here if no thread could be started."""
        while True:
            with self._changed:
                if self._threads or not self._jobs:
                    return
                job = self._jobs.popleft()
            job()

    def close(self) -> None:
        """End the idle threads now, and the others with their last job."""
        with self._changed:
            self._linger_s = 0.0
            self._changed.notify_all()

    def _work(self) -> None:
        while True:
            with self._changed:
                if not self._jobs:
                    self._idle += 1
                    self._changed.wait(self._linger_s)
                    self._idle -= 1
                if not self._jobs:
                    self._threads -= 1
                    return
                job = self._jobs.popleft()
            job()
            del job  # It refers to a value.
