"""No thread and no file descriptor may outlive the test that made it.

What a wider fixture (module, session) opened is older than the test and does not count.
"""

import gc
import os
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from libevrpc.clock import monotonic_s

JOIN_WITHIN_S = 20.0
"""Longest wait for all threads of a finished test. It is generous for busy machines; only a failing
test waits so long."""

CLOSE_WITHIN_S = 5.0
"""Longest wait for descriptors that a native thread closes, as grpcio does with its pollers."""
POLL_S = 0.01

FD_FOLDER = Path("/proc/self/fd")


def open_files() -> dict[int, str]:
    """Return what every open descriptor leads to; empty where there is no /proc."""
    found: dict[int, str] = {}
    if not FD_FOLDER.is_dir():
        return found
    for name in os.listdir(FD_FOLDER):
        with suppress(OSError):  # the descriptor that listed the folder is closed by now
            found[int(name)] = os.readlink(f"{FD_FOLDER}/{name}")
    return found


def leaked_files(before: dict[int, str]) -> list[str]:
    """Name the descriptors that are new, or lead elsewhere than before."""
    return [
        f"descriptor {number} -> {target}"
        for number, target in sorted(open_files().items())
        if before.get(number) != target
    ]


def files_left_open(before: dict[int, str], within_s: float) -> list[str]:
    """Wait for the new descriptors to close; name those that are still open after `within_s`."""
    deadline_s = monotonic_s() + within_s
    while (leaks := leaked_files(before)) and monotonic_s() < deadline_s:
        gc.collect()  # closes what is only unreachable; an unclosed socket still warns, and fails
        threading.Event().wait(POLL_S)
    return leaks


def leaked_threads(before: set[threading.Thread], within_s: float) -> list[str]:
    """Join the new threads; name those that still run after `within_s`."""
    deadline_s = monotonic_s() + within_s
    new = [thread for thread in threading.enumerate() if thread not in before]
    new = [each for each in new if not each.name.startswith("pytest_timeout")]  # as on Windows
    for thread in new:
        thread.join(max(0.0, deadline_s - monotonic_s()))
    return [f"thread {thread.name}" for thread in new if thread.is_alive()]


@pytest.fixture(autouse=True)
def no_leak() -> Iterator[None]:
    """Fail the test that leaves a thread or a descriptor behind."""
    threads, files = set(threading.enumerate()), open_files()
    yield
    leaks = leaked_threads(threads, JOIN_WITHIN_S)
    leaks += files_left_open(files, CLOSE_WITHIN_S)
    if leaks:
        pytest.fail("left behind: " + "; ".join(leaks), pytrace=False)
