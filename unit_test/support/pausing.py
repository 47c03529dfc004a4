"""Run threads one at a time, and pause one of them at each line of the library in turn.

    for _ in race.schedules():
        event = InterruptibleEvent()
        assert race.run(event.wait, event.set)[0]

A thread runs until it waits or is paused. A paused thread goes on when no other can. Unlike in
other tests in virtual time, the clock never jumps by itself, so no time-out hides a lost wake-up:
a test that would wait for ever raises `Hang` at once. Use unix sockets, whose bytes have arrived
when `send` returns.

Lines are found by `sys.settrace`, which concerns only the threads that are started here. It
replaces coverage's tracer on those threads, and works beside `sys.monitoring`.
"""

import gc
import math
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from unit_test.support.virtual import waits
from unit_test.support.virtual.scheduler import Scheduler, Waiter, never

ROOT = f"{Path(__file__).resolve().parents[2]}/"
SOURCE_FOLDERS = (f"{ROOT}libevrpc/", f"{ROOT}center/")
SPIN_LINES = 2000
"""After so many lines, a thread lets the others run: it may spin until a paused one goes on."""
LINES_MAX = 50 * SPIN_LINES
"""A race that is longer counts as endless."""
ROUNDING_S = 0.002
"""What `advance` adds to its span, since a poll rounds its time-out up to a millisecond."""


class Race(Scheduler):
    """Schedules the test's thread and those that it starts.

    Args:
        pauses_min: the least number of pauses in a schedule, whatever a test asks for.

    Attributes:
        history: the order and the pauses of the latest race, for the report of a failure.
    """

    def __init__(self, pauses_min: int = 1) -> None:
        super().__init__(float(math.ceil(time.monotonic())))
        self.history: list[str] = []
        self._pauses_min = pauses_min
        # The thread with the lowest rank runs first. The library's threads begin with rank 0, so a
        # loop reacts to one action before the next action begins.
        self._ranks: dict[threading.Thread, int] = {}
        self._paths = SOURCE_FOLDERS
        self._first_action = 0
        self._action_count = 1
        self._planned: list[int] = []  # For each pause, the earliest count of lines.
        self._taken: list[int] = []
        self._lines = 0
        self._racing = False

    def schedules(self, *within: str, pauses: int = 1) -> Iterator[None]:
        """Yield once for each schedule of the one `run` in the loop's body.

        Each action begins first in turn. A race of n lines has about n ** pauses schedules.

        Args:
            within: the beginnings of the paths under `libevrpc/` in which threads are paused.
                By default, they are paused in the whole source.
        """
        self._paths = tuple(f"{ROOT}libevrpc/{path}" for path in within) or SOURCE_FOLDERS
        pauses = max(pauses, self._pauses_min)
        has_paused = False
        self._first_action = 0
        while self._first_action < self._action_count:
            self._planned = [0] * pauses
            yield
            while self._taken:
                has_paused = True
                *earlier, last = self._taken
                self._planned = [*earlier, last + 1] + [0] * (pauses - len(self._taken))
                yield
            self._first_action += 1
        assert has_paused, f"no thread was paused in {self._paths}"

    def run(self, *actions: Callable[[], Any]) -> list[Any]:
        """Run each action on a thread until all threads wait; return the actions' results."""
        self.settle()
        self._action_count = len(actions)
        self._taken = []
        self.history = [f"action {self._first_action} began first"]
        results = {}
        self._ranks.clear()
        for offset in range(len(actions)):
            number = (self._first_action + offset) % len(actions)
            results[number] = self.begin(actions[number], f"action {number}")
            self._rank_last(self.waiters[-1].thread)
        self._racing = True
        try:
            self.settle()
        finally:
            self._racing = False
        return [results[number]() for number in range(len(actions))]

    def begin(self, action: Callable[[], Any], name: str = "action") -> Callable[[], Any]:
        """Start an action on a thread; return a function that waits for its result."""
        results: list[Any] = []
        errors: list[Exception] = []

        def act() -> None:
            try:
                results.append(action())
            except Exception as error:  # noqa: BLE001 - `result` raises it
                errors.append(error)

        def result() -> Any:
            if not results:
                self.wait(lambda: results or errors)
            if errors:
                raise errors[0]
            return results[0]

        threading.Thread(target=act, name=name, daemon=True).start()
        return result

    def advance(self, span_s: float) -> None:
        """Move the clock, which ends the waits whose time-out is over."""
        self.now_s += span_s + ROUNDING_S

    def settle(self) -> None:
        """Let the other threads run until all of them wait. For the test's thread."""
        self._lines = 0
        self.wait(never, 0.0)

    def next_waiter(self) -> Waiter:
        """Return the thread that runs next. The test's thread runs only if no other can."""
        for waiter in sorted(self.waiters, key=lambda each: self._ranks.get(each.thread, 0)):
            if waiter.thread is not self.test_thread and self._can_go_on(waiter):
                return waiter
        [waiter] = [each for each in self.waiters if each.thread is self.test_thread]
        waiter.hangs = not self._can_go_on(waiter)
        return waiter

    def trace_call(self, frame: FrameType, event: str, argument: object) -> Any:
        """See `sys.settrace`."""
        return self._trace_line if frame.f_code.co_filename.startswith(self._paths) else None

    def _trace_line(self, frame: FrameType, event: str, argument: object) -> Any:
        if self.closed:
            return None
        # A loop's frames may be older than the choice of paths.
        if event == "line" and frame.f_code.co_filename.startswith(self._paths):
            self._lines += 1
            assert self._lines < LINES_MAX, "a thread spins"
            if self._is_pause_due():
                self._taken.append(self._lines)
                place = f"{frame.f_code.co_filename.removeprefix(ROOT)}:{frame.f_lineno}"
                self.history.append(f"{threading.current_thread().name} was paused before {place}")
                self._pause()
            elif self._lines % SPIN_LINES == 0:
                self._pause()
        return self._trace_line

    def _is_pause_due(self) -> bool:
        if not self._racing or len(self._taken) == len(self._planned):
            return False
        if self._lines < self._planned[len(self._taken)]:
            return False
        others = [each for each in self.waiters if each.thread is not self.test_thread]
        return any(map(self._can_go_on, others))

    def _can_go_on(self, waiter: Waiter) -> bool:
        return waiter.until_s <= self.now_s or bool(waiter.is_ready())

    def _rank_last(self, thread: threading.Thread) -> None:
        self._ranks[thread] = max(self._ranks.values(), default=0) + 1

    def _pause(self) -> None:
        self._rank_last(threading.current_thread())
        self.wait(never, 0.0)


def _replace_other_locks(patch: pytest.MonkeyPatch) -> None:
    """Replace the locks that `waits` leaves: no thread waits in them, but one may be paused."""
    # This RLock is built on the lock that `waits` replaces (Lib/threading.py).
    patch.setattr(threading, "RLock", threading._PyRLock)  # noqa: SLF001
    lock_type = type(threading.Lock())
    for module_name, module in list(sys.modules.items()):
        if module_name.startswith("libevrpc."):
            for name, value in list(vars(module).items()):
                if value is threading.Lock:
                    patch.setattr(module, name, waits.Lock)
                elif type(value) is lock_type:
                    patch.setattr(module, name, waits.Lock())


@contextmanager
def racing(pauses_min: int = 1) -> Iterator[Race]:
    """Give a `Race` that schedules all threads that start in the block."""
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        race = Race(pauses_min)
        stack.callback(race.close)
        _replace_other_locks(patch)
        waits.install(patch, stack)
        stack.callback(threading.settrace, threading.gettrace())
        threading.settrace(race.trace_call)
        gc.disable()  # A finalizer would add lines at an arbitrary place.
        stack.callback(gc.enable)
        yield race
