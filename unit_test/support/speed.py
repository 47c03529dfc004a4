"""Keep coverage and garbage collection from slowing down code that is not under test."""

import gc
import os
from collections.abc import Generator, Iterator
from contextlib import ExitStack, contextmanager

import coverage
import pytest
from hypothesis import given, settings, strategies

from unit_test.support.parallel import TRACED

YOUNG_OBJECTS_MAX = 50_000
"""New objects between two garbage collections; Python's default is 2000."""


@contextmanager
def coverage_paused() -> Iterator[None]:
    """Pause coverage, if it runs."""
    running = coverage.Coverage.current()
    with ExitStack() as stack:
        if running is not None:
            running.stop()
            stack.callback(os.environ.pop, TRACED, None)  # each start sets the variable again
            stack.callback(running.start)
        yield


def pytest_configure() -> None:
    """Collect garbage less often; `leak.py` collects by itself where a descriptor is left."""
    gc.set_threshold(YOUNG_OBJECTS_MAX)


@settings(derandomize=True, database=None, max_examples=1)
@given(strategies.none())
def start_hypothesis(_: None) -> None:
    """Make Hypothesis register its generator of random numbers.

    It warns if `gc.get_referrers` finds no owner of the generator, and that skips frozen objects.
    """


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Collect no garbage while modules and test items are made: they stay until the end."""
    start_hypothesis()
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    """Freeze the caches and reports that a file leaves, since many tests call `gc.collect`."""
    yield
    if nextitem is None or nextitem.path != item.path:
        gc.collect()
        gc.freeze()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Run a test without tracing if it has the mark `sim` or `untraced`, or measures memory."""
    is_marked = any(map(item.get_closest_marker, ("sim", "untraced")))
    if not is_marked and "memory_used" not in getattr(item, "fixturenames", ()):
        return (yield)
    with coverage_paused():
        return (yield)
