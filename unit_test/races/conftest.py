"""The fixtures of races; `unit_test/support/pausing.py` explains how they run."""

import asyncio
import logging

import pytest

from libevrpc.net.eventloop import EventLoop
from unit_test.support.data_plane import IS_ALL_C
from unit_test.support.pausing import racing

# C has no lines to pause at, so test_without_c.py runs the races in a process of their own.
collect_ignore_glob = ["test_*_races.py"] if IS_ALL_C else ["test_without_c.py"]


@pytest.fixture
def race(request, caplog):
    """Give a `Race` in which the library waits. An error in the log fails the test."""
    if IS_ALL_C:
        pytest.skip("C has no lines to pause at: set LIBEVRPC_PURE=1")
    with racing(request.config.getoption("race_pauses")) as made:
        yield made
    request.node.add_report_section("teardown", "schedule", "\n".join(made.history))
    records = caplog.get_records("call")
    assert not [each.getMessage() for each in records if each.levelno >= logging.ERROR]


@pytest.fixture
def loop(race):
    started = EventLoop("loop")
    started.start()
    yield started
    started.stop()


@pytest.fixture
def asyncio_loop(race):
    made = asyncio.SelectorEventLoop()
    ended = race.begin(made.run_forever, "asyncio")
    yield made
    made.call_soon_threadsafe(made.stop)
    ended()
    made.close()
