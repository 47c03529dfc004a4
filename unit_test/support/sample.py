"""Choose a sample of the tests that reaches the same lines and branches as all of them.

One run records, for each test, what it is the first in its file to reach. A later run keeps a cheap
set of its tests that reaches all of that. It also keeps each test without a record, such as one
that was skipped, and the tests of the interpreter and of the data plane themselves.

Recording what each test reaches would cost more than the samples save. The quick tests of a file
run first, so that a sample of the quick tests alone is complete too. Only the process of pytest is
watched. Without a record, a sample has all tests.

Both kinds of run have only every third case of a test with the mark `thinned`.
"""

import heapq
import json
import os
import sys
import time
import zlib
from collections import defaultdict
from collections.abc import Generator, Mapping
from functools import cache
from itertools import count
from pathlib import Path
from types import CodeType

import pytest
from launch.process import ROOT

RECORD = "LIBEVRPC_TEST_RECORD"
"""Environment variable with the folder in which a run writes its records."""
SAMPLE = "LIBEVRPC_TEST_SAMPLE"
"""Environment variable with the folder of the records from which a run takes its sample."""
PRODUCT = (f"{ROOT}/libevrpc/", f"{ROOT}/center/")
WHOLE_FOLDERS = ("unit_test/native/", "unit_test/parallel/")
"""Their tests are about C and about threads without the GIL, of which the records know nothing."""
TOOL = 4
"""An id of `sys.monitoring` that Python reserves for no kind of tool."""
OVERHEAD_S = 0.002
"""What pytest itself spends on a test."""

Record = tuple[float, list[int]]
"""The seconds that a test took, and the lines and branches that it reached first."""


IS_RECORDING = RECORD in os.environ
repeats_a_suite = pytest.mark.skipif(IS_RECORDING, reason="it repeats a suite, as samples do")
"""Leaves a test to the sampled runs, in which the suite that it starts is a sample too."""


def covering(records: Mapping[str, Record]) -> set[str]:
    """Return tests that reach all that the records have, by the greedy rule for a set cover."""
    chosen, reached = set(), set()
    heap = [(0.0, name) for name in sorted(records)]
    while heap:
        _, name = heapq.heappop(heap)
        seconds, points = records[name]
        if not (new := set(points) - reached):
            continue
        entry = ((seconds + OVERHEAD_S) / len(new), name)
        if heap and entry > heap[0]:  # A price only rises, so the others' are lower bounds.
            heapq.heappush(heap, entry)
        else:
            chosen.add(name)
            reached |= new
    return chosen


@cache
def number_of(path: str) -> int | None:
    """Return the same number for a file of the product in each process; None for other files."""
    return zlib.crc32(path.encode()) if path.startswith(PRODUCT) else None


class Recorder:
    """A plugin that writes the records of one process."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._records: dict[str, Record] = {}
        self._points: list[int] = []
        self._path: Path | None = None
        self._skipped: set[str] = set()
        events = sys.monitoring.events
        self._events = events.LINE, events.BRANCH_LEFT, events.BRANCH_RIGHT
        sys.monitoring.use_tool_id(TOOL, "sample")
        sys.monitoring.register_callback(TOOL, events.PY_START, self._watch)
        sys.monitoring.set_events(TOOL, events.PY_START)

    def _watch(self, code: CodeType, _: int) -> object:
        if number_of(code.co_filename) is not None:
            sys.monitoring.set_local_events(TOOL, code, sum(self._events))
        return sys.monitoring.DISABLE

    def _note(self, code: CodeType, *where: int) -> object:
        self._points.append(hash((number_of(code.co_filename), code.co_firstlineno, *where)))
        return sys.monitoring.DISABLE

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        # The callback allocates memory, so a test that measures memory gets no record.
        is_watched = "memory_used" not in getattr(item, "fixturenames", ())
        for event in self._events:
            sys.monitoring.register_callback(TOOL, event, self._note if is_watched else None)
        if item.path != self._path:
            self._path = item.path
            sys.monitoring.restart_events()
        self._points, began_s = [], time.perf_counter()
        result = yield
        if is_watched and item.nodeid not in self._skipped:
            self._records[item.nodeid] = time.perf_counter() - began_s, [*{*self._points}]
        return result

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.skipped:
            self._skipped.add(report.nodeid)

    def pytest_sessionfinish(self) -> None:
        sys.monitoring.clear_tool_id(TOOL)
        self._folder.mkdir(exist_ok=True)
        (self._folder / f"{os.getpid()}.json").write_text(json.dumps(self._records))


def pytest_configure(config: pytest.Config) -> None:
    if IS_RECORDING:
        config.pluginmanager.register(Recorder(Path(os.environ[RECORD])))
        if not config.getoption("numprocesses", None):  # Workers inherit it, and tests must not.
            del os.environ[RECORD]


def records_in(folder: str) -> dict[str, Record]:
    """Return the records of all processes of a run."""
    found: dict[str, Record] = {}
    for path in sorted(Path(folder).glob("*.json")):
        found |= json.loads(path.read_text())
    return found


def thin(items: list[pytest.Item]) -> None:
    """Skip two of each three cases of the tests with the mark `thinned`."""
    cases = defaultdict(count)
    for item in items:
        if item.get_closest_marker("thinned") and next(cases[item.nodeid.partition("[")[0]]) % 3:
            item.add_marker(pytest.mark.skip("`make test-full` runs all cases of these long tests"))


@pytest.hookimpl(wrapper=True)  # around the selection by marks and names
def pytest_collection_modifyitems(items: list[pytest.Item]) -> Generator[None]:
    records = records_in(os.environ[SAMPLE]) if SAMPLE in os.environ else {}
    if IS_RECORDING or records:
        thin(items)
    for item in items if records else ():
        if item.nodeid not in records or item.nodeid.startswith(WHOLE_FOLDERS):
            item.add_marker("each_python")
    yield
    if IS_RECORDING:
        files = {path: index for index, path in enumerate(dict.fromkeys(i.path for i in items))}
        items.sort(key=lambda item: (files[item.path], bool(item.get_closest_marker("slow"))))
    elif records:
        names = [item.nodeid for item in items if not item.get_closest_marker("each_python")]
        left_out = {*names} - covering({name: records[name] for name in names})
        items[:] = [item for item in items if item.nodeid not in left_out]
