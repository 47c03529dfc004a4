"""The workers: threads that run handlers which may block, for all pool threads.

Waking a sleeping thread costs more than most handlers, so few are woken:

* a batch of calls wakes one worker, and none while another one is about to take a call: it was
  woken before, or runs a handler known to be fast;
* a worker that takes a call known to be slow wakes another one first if more calls wait;
* if no call was taken within a millisecond and some wait, one more is woken (`wake_if_stalled`).
"""

from __future__ import annotations

import logging
import sys
import threading
from collections import deque
from collections.abc import Callable, Sequence
from time import monotonic

from libevrpc.observe.failures import log_failure
from libevrpc.observe.tracebacks import escape_traceback
from libevrpc.server.calls.call import ServerCall

__all__ = ["WorkerPool"]

log = logging.getLogger(__name__)
log.addFilter(escape_traceback)

_HAS_GIL = getattr(sys, "_is_gil_enabled", lambda: True)()


class WorkerPool:
    """Threads that run calls in the order in which they came. Thread-safe.

    Args:
        size: most threads; each is started when needed and then stays.
        queue_max: most calls that may wait.

    Attributes:
        lent: handlers that threads of the data plane run in place of a worker; it writes this.
        lent_clocks: one for each loop; it returns the seconds spent in such handlers.
    """

    __slots__ = (
        "_busy",
        "_busy_s",
        "_gates",
        "_idle",
        "_jobs",
        "_lock",
        "_others",
        "_progressed",
        "_queue_max",
        "_running_fast",
        "_searching",
        "_size",
        "_stopping",
        "_threads",
        "lent",
        "lent_clocks",
    )

    def __init__(self, size: int, queue_max: int) -> None:
        self.lent = 0
        self.lent_clocks: list[Callable[[], float]] = []
        self._size = size
        self._queue_max = queue_max
        self._lock = threading.Lock()
        self._jobs: deque[ServerCall] = deque()
        self._idle: list[threading.Lock] = []
        self._gates: set[threading.Lock] = set()  # of the threads in `wait_for_fast_calls`
        self._threads: list[threading.Thread] = []
        self._others: list[threading.Thread] = []
        self._searching = False  # a worker was woken and has not looked at the queue yet
        self._running_fast = 0  # busy workers without a slow handler: they take a call soon
        self._busy = 0  # workers that are not waiting for calls
        self._busy_s = 0.0  # a worker subtracts the clock when it wakes, and adds it when it sleeps
        self._progressed = True  # a call was taken since the last `wake_if_stalled`
        self._stopping = False

    @property
    def backlog(self) -> int:
        """Calls that wait for a worker."""
        return len(self._jobs)

    @property
    def threads(self) -> int:
        """Threads started so far."""
        return len(self._threads)

    @property
    def busy_s(self) -> float:
        """Seconds that all workers together have spent on calls, up to now."""
        lent_s = sum(clock() for clock in self.lent_clocks)
        with self._lock:
            return lent_s + self._busy_s + self._busy * monotonic()

    def submit(self, calls: Sequence[ServerCall]) -> Sequence[ServerCall]:
        """Queue `calls`; return those that the queue has no room for (all, once stopped)."""
        with self._lock:
            if self._stopping:
                return calls
            room = self._queue_max - len(self._jobs)
            if room >= len(calls):
                self._jobs.extend(calls)
                refused: Sequence[ServerCall] = ()
            else:
                self._jobs.extend(calls[: max(0, room)])
                refused = calls[max(0, room) :]
            wakeup = None if self._running_fast else self._next_wakeup()
        if wakeup is not None:
            wakeup.release()
        return refused

    def wait_for_fast_calls(self, timeout_s: float) -> bool:
        """Sleep while a worker runs a queue of fast calls; return False if the time ran out.

        For a pool thread. If it polled instead, it would take the interpreter at each reply that
        the worker sends: with 100 connections these switches cost a quarter of the processor time.
        """
        gate = threading.Lock()
        gate.acquire()
        with self._lock:
            if not (_HAS_GIL and self._jobs and (self._running_fast or self._searching)):
                return True
            self._gates.add(gate)
        if gate.acquire(timeout=timeout_s):
            return True
        with self._lock:
            self._gates.discard(gate)
        return False

    def may_stall(self) -> bool:
        """Return True if calls wait other than the one that a woken worker is about to take."""
        return len(self._jobs) > self._searching

    def wake_if_stalled(self) -> None:
        """Wake one more worker if calls wait and none was taken since this was last called."""
        wakeup = None
        with self._lock:
            if self._jobs and not self._progressed:
                self._searching = False  # the worker that was woken gets no processor
                wakeup = self._next_wakeup()
            self._progressed = False
        if wakeup is not None:
            wakeup.release()

    def join_at_stop(self, thread: threading.Thread) -> None:
        """Have `stop` wait for another thread that may run a handler."""
        with self._lock:
            self._others.append(thread)

    def stop(self, timeout_s: float | None = None) -> None:
        """Run what is queued, then end the threads. May be called again.

        Return after `timeout_s` at the latest: a handler that does not return keeps its
        thread, which ends with the process.
        """
        with self._lock:
            self._stopping = True
            idle, self._idle = self._idle, []
            threads = self._threads + self._others
        for wakeup in idle:
            wakeup.release()
        until_s = None if timeout_s is None else monotonic() + timeout_s
        for thread in threads:
            if thread is threading.current_thread():
                continue  # the caller is a handler of this server
            thread.join(None if until_s is None else max(0.0, until_s - monotonic()))

    def abandon(self) -> None:
        """Leave the queue to the parent process. In a forked child, which has none of the threads,
        except perhaps the one that forked.
        """
        self._lock = threading.Lock()  # its holder may be in the parent
        self._jobs.clear()
        self._stopping = True

    def _next_wakeup(self) -> threading.Lock | None:
        """Return the lock to release for waking a worker; None if none is to be woken.

        Under the lock. Start a worker instead if all are busy and there may be more.
        """
        if (
            self._searching
            or not self._jobs
            or (self.lent and len(self._threads) - len(self._idle) + self.lent >= self._size)
        ):
            return None
        if self._idle:
            self._searching = True
            return self._idle.pop()
        if len(self._threads) < self._size:
            self._start_thread()
        return None

    def _start_thread(self) -> None:
        number = len(self._threads)
        thread = threading.Thread(target=self._work, name=f"libevrpc-work-{number}", daemon=True)
        self._searching = True
        try:
            thread.start()
        except RuntimeError as exc:  # the system has no more; `wake_if_stalled` tries again
            self._searching = False
            log.error("worker %d cannot be started: %s", number, exc)
            return
        self._threads.append(thread)

    def _work(self) -> None:
        """Run calls until the pool stops. A worker sleeps on a lock of its own."""
        sleep = threading.Lock()
        sleep.acquire()
        while True:
            with self._lock:
                self._searching = False
                self._running_fast += 1
                self._busy += 1
                self._busy_s -= monotonic()
            while True:
                try:
                    self._run_queued()
                except BaseException:  # noqa: BLE001 - it is logged
                    log_failure(log, "worker failed outside of a handler")
                with self._lock:
                    if self._jobs:
                        continue
                    self._running_fast -= 1
                    self._busy -= 1
                    self._busy_s += monotonic()
                    while self._gates:
                        self._gates.pop().release()
                    if self._stopping:
                        return
                    self._idle.append(sleep)
                    break
            sleep.acquire()

    def _run_queued(self) -> None:
        """Run calls until the queue is empty; fast ones without the lock."""
        jobs = self._jobs
        while jobs:
            try:
                call = jobs.popleft()
            except IndexError:  # another worker has taken the last one
                return
            self._progressed = True
            if call.number > call.session.last_started:
                call.session.last_started = call.number
            if call.entry.fast:
                call.run()
                continue
            with self._lock:
                self._running_fast -= 1
                wakeup = self._next_wakeup()
                while self._gates:
                    self._gates.pop().release()
            if wakeup is not None:
                wakeup.release()
            try:
                call.run()
            finally:
                with self._lock:
                    self._running_fast += 1
