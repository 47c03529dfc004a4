"""Keep coverage tracing and garbage collection from slowing down code that is not under test.

Tracing makes all Python code two to four times as slow, also code whose coverage is not measured.
"""

from __future__ import annotations

import functools
import gc
import os
import sys
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import coverage
import pytest
from hypothesis import given, settings, strategies

from unit_test.support.parallel import TRACED

YOUNG_OBJECTS_MAX = 50_000
"""New objects between two garbage collections; Python's default is 700 or 2000."""


def with_tracer(trace: Any, function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `function` so that it runs under the trace function `trace`."""

    @functools.wraps(function)
    def traced(*args: Any, **kwargs: Any) -> Any:
        before = sys.gettrace()
        sys.settrace(trace)
        try:
            return function(*args, **kwargs)
        finally:
            sys.settrace(before)

    return traced


@contextmanager
def coverage_paused() -> Iterator[None]:
    """Pause a coverage that uses `sys.monitoring`, so that the same tests count on every Python."""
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


def freeze_survivors() -> None:
    """Collect garbage, and exclude the remaining objects from later garbage collections."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Collect no garbage while modules and test items are made: they stay until the end."""
    start_hypothesis()
    gc.disable()
    try:
        return (yield)
    finally:
        freeze_survivors()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    """Freeze the caches and reports that a file leaves, since many tests call `gc.collect`."""
    yield
    if nextitem is None or nextitem.path != item.path:
        freeze_survivors()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Run a test without tracing if it has the mark `sim` or `untraced`, or measures memory."""
    trace, of_threads = sys.gettrace(), threading.gettrace()
    is_marked = any(map(item.get_closest_marker, ("sim", "untraced")))
    if not is_marked and "memory_used" not in getattr(item, "fixturenames", ()):
        return (yield)
    if trace is None:
        with coverage_paused():
            return (yield)
    sys.settrace(None)
    threading.settrace(None)  # type: ignore[arg-type]
    try:
        return (yield)
    finally:
        threading.settrace(of_threads)  # type: ignore[arg-type]
        sys.settrace(trace)


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    """Trace only the body of a property test, not Hypothesis while it generates examples."""
    trace, handle = sys.gettrace(), getattr(pyfuncitem.obj, "hypothesis", None)
    if trace is None or handle is None:
        return (yield)
    body = handle.inner_test
    handle.inner_test = with_tracer(trace, body)
    sys.settrace(None)
    try:
        return (yield)
    finally:
        sys.settrace(trace)
        handle.inner_test = body
