"""A thread for occasional work that would block a loop."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

from libevrpc.observe.failures import get_logger, log_failure

log = get_logger(__name__)


class SerialThread:
    """Runs jobs one after the other, on a thread that ends with the last of them. Any thread."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = threading.Lock()
        self._jobs: deque[Callable[[], object]] = deque()
        self._running = False

    @property
    def waiting(self) -> int:
        """Jobs that have not begun."""
        return len(self._jobs)

    def run(self, job: Callable[[], object]) -> None:
        """Run `job` soon. An exception of it is logged."""
        with self._lock:
            self._jobs.append(job)
            if self._running:
                return
            self._running = True
        try:
            threading.Thread(target=self._work, name=self._name, daemon=True).start()
        except RuntimeError:  # the system has no more threads: run the jobs here
            self._work()

    def _work(self) -> None:
        while True:
            with self._lock:
                if not self._jobs:
                    self._running = False
                    return
                job = self._jobs.popleft()
            try:
                job()
            except BaseException:  # noqa: BLE001 - it is logged
                log_failure(log, "job failed thread=%s", self._name)
