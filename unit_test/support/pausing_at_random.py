"""Pause threads at random lines of the library, to widen the races of live tests.

`--pause-seed=N` turns it on. The seed, the test and a thread's name decide after how many lines
the thread pauses. The system still schedules the threads, so a seed makes a failure likely to
return, but not certain. It reaches neither C nor other processes, and replaces coverage's tracer.
"""

import sys
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from random import Random
from types import FrameType
from typing import Any

import pytest

from unit_test.support.pausing import SOURCE_FOLDERS

FIRST_VISIT_CHANCE = 0.05
"""The chance of a pause when a thread first reaches a line. At its nth visit, the chance is an nth
of this, so that rare paths get most pauses, and a busy loop still meets its deadlines."""
PAUSE_MAX_S = 0.005


def _sleep(span_s: float) -> None:
    threading.Event().wait(span_s)


class _Tracer(threading.local):
    """Pauses the calling thread. Each thread has its own attributes."""

    def __init__(self, seed: str, sleep: Callable[[float], object]) -> None:
        self._rng = Random(f"{seed} {threading.current_thread().name}")
        self._sleep = sleep
        self._visits: dict[tuple[str, int], int] = {}

    def trace_line(self, frame: FrameType, event: str, argument: object) -> Any:
        if event == "line":
            place = frame.f_code.co_filename, frame.f_lineno
            self._visits[place] = self._visits.get(place, 0) + 1
            if self._rng.random() * self._visits[place] < FIRST_VISIT_CHANCE:
                self._sleep(self._rng.random() * PAUSE_MAX_S)
        return self.trace_line


@contextmanager
def random_pauses(seed: str, sleep: Callable[[float], object] = _sleep) -> Iterator[None]:
    """Pause this thread during the block, and the threads that start in it until they end."""
    tracer = _Tracer(seed, sleep)

    def trace_call(frame: FrameType, event: str, argument: object) -> Any:
        return tracer.trace_line if frame.f_code.co_filename.startswith(SOURCE_FOLDERS) else None

    own_before = sys.gettrace()
    others_before = threading.gettrace()
    threading.settrace(trace_call)
    sys.settrace(trace_call)
    try:
        yield
    finally:
        sys.settrace(own_before)
        threading.settrace(others_before)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--pause-seed", type=int, help="pause the library's threads at random lines")
    parser.addoption(
        "--race-pauses", type=int, default=1, help="pauses in each schedule of unit_test/races"
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Run a test in real time and its fixtures with pauses, if there is a seed."""
    seed = item.config.getoption("pause_seed")
    in_virtual_time = not {"world", "race"}.isdisjoint(item.fixturenames)
    if seed is None or in_virtual_time:
        return (yield)
    with random_pauses(f"{seed} {item.nodeid}"):
        return (yield)
