"""A thread for occasional work that would block a loop."""

import threading
from collections import deque
from collections.abc import Callable
from contextvars import Context

from libevrpc.observe.failures import get_logger, log_failure

log = get_logger(__name__)


class SerialThread:
    """Runs jobs one after the other, on a thread that ends with the last of them. Any thread.

    Args:
        linger_s: how long the thread waits for a further job before it ends; None: until `finish`.
    """

    def __init__(self, name: str, linger_s: float | None = 0.0) -> None:
        self._name = name
        self._linger_s = linger_s
        self._lock = threading.Condition(threading.Lock())
        self._jobs: deque[Callable[[], object]] = deque()
        self._running = False
        self._excused = False
        self._last_started: threading.Thread | None = None
        self._worker: threading.Thread | None = None  # runs the jobs now

    @property
    def waiting(self) -> int:
        """Jobs that have not begun."""
        return len(self._jobs)

    def run(self, job: Callable[[], object], waiting_max: int | None = None) -> bool:
        """Run `job` soon, or return False if `waiting_max` jobs wait. Its exception is logged."""
        with self._lock:
            if waiting_max is not None and len(self._jobs) >= waiting_max:
                return False
            self._jobs.append(job)
            if self._running:
                self._lock.notify_all()
                return True
            self._running = True
        # Without the GIL, the thread would run all jobs in the context of the first one's caller.
        thread = threading.Thread(
            target=Context().run, args=(self._work,), name=self._name, daemon=True
        )
        try:
            thread.start()
        except RuntimeError:  # the system has no more threads: run the jobs here
            self._work(lingers=False)
        else:
            self._last_started = thread
        return True

    def is_current(self) -> bool:
        """Return True within a job."""
        return threading.current_thread() is self._worker

    def excuse_caller(self) -> None:
        """Let `finish` return while the calling job runs, if any: the job may wait for that."""
        if self.is_current():
            with self._lock:
                self._excused = True
                self._lock.notify_all()

    def finish(self, timeout_s: float) -> None:
        """Wait until all jobs are done, unless one of them asks; the thread lingers no more."""
        self.excuse_caller()
        with self._lock:
            self._linger_s = 0.0
            self._lock.notify_all()
            self._lock.wait_for(lambda: self._excused or not self._running, timeout_s)

    def join(self, timeout_s: float) -> bool:
        """Wait for the last job and the end of the thread; return whether all jobs are done.

        Unlike `finish`, this must not be called by a job.
        """
        self.finish(0.0)
        if self._last_started is not None:
            self._last_started.join(timeout_s)
        return not self._running

    def _work(self, lingers: bool = True) -> None:
        self._worker = threading.current_thread()
        while True:
            with self._lock:
                self._excused = False
                if lingers and self._linger_s != 0.0 and not self._jobs:
                    self._lock.wait(self._linger_s)
                if not self._jobs:
                    self._running = False
                    self._worker = None
                    self._lock.notify_all()
                    return
                job = self._jobs.popleft()
            try:
                job()
            except BaseException:  # noqa: BLE001 - it is logged
                log_failure(log, "job failed thread=%s", self._name)
            del job  # it may hold a call and its messages
