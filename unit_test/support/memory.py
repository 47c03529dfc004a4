"""Measure the memory that a block of a test allocates."""

import tracemalloc  # noqa: TID251 - other tests use the fixture below
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

import pytest


@dataclass
class MemoryUse:
    """What a block allocated; both numbers are set when the block ends."""

    kept_bytes: int | None = None
    peak_bytes: int | None = None


@contextmanager
def _measured() -> Iterator[MemoryUse]:
    memory = MemoryUse()
    tracemalloc.start()
    try:
        yield memory
        memory.kept_bytes, memory.peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()


@pytest.fixture
def memory_used() -> Callable[[], AbstractContextManager[MemoryUse]]:
    """Return a context manager that measures its block.

    `speed.py` turns coverage off for tests that use this fixture. Coverage allocates while the
    code runs, and how much depends on the earlier tests: its set of a file's arcs allocates
    128 KiB at the 1,229th arc.
    """
    return _measured
