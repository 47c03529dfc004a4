"""`Scheduler`: runs one thread at a time, and advances the clock when all threads wait."""

import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from queue import SimpleQueue

STEP_S = 1e-6
"""What each wait adds to the clock, because code may rely on a later time after a wait."""
DURATION_MAX_S = 3600.0
"""A test hangs if it runs for longer. Heartbeats would otherwise keep the clock going for ever."""

_start_thread = threading.Thread.start
_join_thread = threading.Thread.join
_local = threading.local()


class Hang(BaseException):
    """Raised in the test's thread if it would wait for ever. The library does not catch it."""


def current() -> Scheduler | None:
    """Return the scheduler of the calling thread; None for a thread in real time."""
    scheduler = getattr(_local, "scheduler", None)
    return None if scheduler is None or scheduler.closed else scheduler


def never() -> bool:
    return False


@dataclass(eq=False)
class Waiter:
    """A thread that waits for a condition. `turn` gets an item when the thread may run.

    A lock would do, but without the GIL it yields the core 40 times before its thread sleeps.
    Beside busy processes, that makes a race thirty times as slow; see `libevrpc.net.wakeups`.
    """

    thread: threading.Thread
    is_ready: Callable[[], object]
    until_s: float
    runs_last: bool = False
    hangs: bool = False
    turn: SimpleQueue[None] = field(default_factory=SimpleQueue)


class Scheduler:
    """Schedules the thread that creates it, and all threads that descend from that one.

    A thread runs until it waits. Then the thread runs that has waited longest and can go on, so
    the order does not depend on the machine or its load.

    Attributes:
        now_s: the virtual clock.
        move_bytes: called when no thread can run. It returns when to be called again at the latest.
        wakeups: how often the other threads of each name have continued after a wait.
    """

    def __init__(self, now_s: float) -> None:
        self.now_s = now_s
        self.move_bytes: Callable[[], float] = lambda: inf
        self.wakeups: Counter[str] = Counter()
        self.threads: set[threading.Thread] = set()
        self.closed = False
        self._limit_s = now_s + DURATION_MAX_S
        self.test_thread = threading.current_thread()
        self.waiters: list[Waiter] = []
        self._ending: threading.Thread | None = None
        _local.scheduler = self

    def wait(
        self, is_ready: Callable[[], object], timeout_s: float = inf, *, runs_last: bool = False
    ) -> bool:
        """Let other threads run until `is_ready()`; return False if the time is over before.

        With `runs_last`, return only once no other thread can run at that time.
        """
        self.now_s += STEP_S
        waiter = Waiter(threading.current_thread(), is_ready, self.now_s + timeout_s, runs_last)
        self.waiters.append(waiter)
        try:
            self._pass_turn()
            self._take_turn(waiter)
        except BaseException:  # Ctrl-C or pytest's time-out: another thread may still run
            self.close()
            raise
        if waiter.hangs:
            raise Hang(f"the test waits for ever, beside {[each.name for each in self.threads]}")
        return bool(is_ready())

    def start(self, thread: threading.Thread) -> None:
        """Start a thread, which first runs when the calling thread waits."""
        waiter = Waiter(thread, never, self.now_s)

        def run() -> None:
            del thread.run
            self._take_turn(waiter)
            _local.scheduler = self
            try:
                thread.run()
            finally:
                _local.scheduler = None
                self.threads.remove(thread)
                if not self.closed:
                    self._ending = thread
                    self._pass_turn()

        thread.run = run
        _local.scheduler = None  # `Thread.start` waits for the new thread in real time
        try:
            _start_thread(thread)
        finally:
            _local.scheduler = self
        self.threads.add(thread)
        self.waiters.append(waiter)

    def close(self) -> None:
        """Return the remaining threads to real time. Their waits end as if they had timed out."""
        self.closed = True
        while self.waiters:
            self.waiters.pop().turn.put(None)

    def _take_turn(self, waiter: Waiter) -> None:
        waiter.turn.get()
        if waiter.thread is not self.test_thread:
            self.wakeups[waiter.thread.name] += 1
        if (ending := self._ending) is not None:  # its last steps must not run beside this thread
            self._ending = None
            _join_thread(ending)

    def _pass_turn(self) -> None:
        waiter = self.next_waiter()
        self.waiters.remove(waiter)
        waiter.turn.put(None)

    def next_waiter(self) -> Waiter:
        """Return the thread that runs next, after advancing the clock as far as it needs."""
        while True:
            if waiter := self._first_ready(runs_last=False):
                return waiter
            network_s = self.move_bytes()
            if network_s <= self.now_s:
                continue
            if waiter := self._first_ready(runs_last=True):
                return waiter
            next_s = min(network_s, *(each.until_s for each in self.waiters))
            if next_s > self._limit_s:
                self._limit_s += DURATION_MAX_S  # the test's fixtures still have to end
                [waiter] = [each for each in self.waiters if each.thread is self.test_thread]
                waiter.hangs = True
                return waiter
            self.now_s = next_s

    def _first_ready(self, runs_last: bool) -> Waiter | None:
        for each in self.waiters:
            if each.runs_last == runs_last and (each.until_s <= self.now_s or each.is_ready()):
                return each
        return None
