"""Run chosen tests in a forked process, which has pytest and the large libraries loaded already.

The calling process must import nothing of the project: each child then reads the current source.
"""

import itertools
import json
import os
import resource
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import FrameType
from typing import IO, Any, NamedTuple

import hypothesis.strategies  # noqa: F401
import pydantic.main  # noqa: F401
import pytest

OPTIONS = ["--assert=plain", "--tb=line", "-pno:cacheprovider"]
CHOSEN = "not (slow and (live or sim))"
"""The marks of the tests that take part. The others would take most of the time."""
SPARE_CPU_S = 10.0
"""A test may compute for so long, and thrice its usual time. A busy machine uses none of it up."""
QUICK_TIMEOUT_S = 60
"""Ends a test without the mark `slow` early, since many mutants block their test for ever."""
MEMORY_MAX = 4 << 30


class Test(NamedTuple):
    """A test, with its CPU time under tracing and the lines that it reaches in each source."""

    name: str
    cpu_s: float
    lines: dict[str, list[int]]


class Plugin:
    """Takes over the run of one test file, and reports to the parent in lines of JSON."""

    path: str
    report: IO[str]
    output = ""
    """What pytest has printed."""

    def tell(self, value: object) -> None:
        print(json.dumps(value), file=self.report, flush=True)

    def run_in_child(self) -> tuple[bool, list[Any]]:
        """Run pytest with this plugin; return whether all went well, and what it has told."""
        with tempfile.TemporaryFile("w+") as self.report, tempfile.TemporaryFile() as output:
            if (child := os.fork()) == 0:
                try:
                    for stream in (1, 2):
                        os.dup2(output.fileno(), stream)
                    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_MAX, MEMORY_MAX))
                    signal.setitimer(signal.ITIMER_PROF, 3 * SPARE_CPU_S)
                    status = pytest.main([self.path, *OPTIONS, "-m", CHOSEN], plugins=[self])
                    os._exit(status not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED))
                finally:
                    os._exit(1)
            has_passed = os.waitpid(child, 0)[1] == 0
            self.report.seek(0)
            output.seek(0)
            self.output = output.read().decode(errors="replace")
            return has_passed, [json.loads(line) for line in self.report]


def with_next(items: Sequence[pytest.Item]) -> Iterator[tuple[pytest.Item, pytest.Item | None]]:
    return zip(items, [*items[1:], None], strict=False)


class Recording(Plugin):
    """Tells the lines that each test of a file reaches, also if it has the mark `untraced`."""

    def __init__(self, path: str, sources: Sequence[str]) -> None:
        self.path = path
        self.reached: dict[str, set[int]] = {os.path.abspath(each): set() for each in sources}

    def trace(self, frame: FrameType, event: str, value: object) -> Any:
        if (lines := self.reached.get(frame.f_code.co_filename)) is None:
            return None
        lines.add(frame.f_lineno or 0)
        return self.trace

    @contextmanager
    def tracing(self) -> Iterator[None]:
        sys.settrace(self.trace)
        threading.settrace(self.trace)
        try:
            yield
        finally:
            sys.settrace(None)

    def take_lines(self) -> dict[str, list[int]]:
        reached, self.reached = self.reached, {each: set() for each in self.reached}
        return {os.path.relpath(path): list(lines) for path, lines in reached.items() if lines}

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self) -> Any:
        with self.tracing():
            return (yield)

    @pytest.hookimpl(wrapper=True, trylast=True)  # inside the pause of unit_test/support/speed.py
    def pytest_runtest_protocol(self, item: pytest.Item) -> Any:
        with self.tracing():
            return (yield)

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        signal.setitimer(signal.ITIMER_PROF, 0)
        import_errors = session.testsfailed
        shared = self.take_lines()  # by the import of the file
        for item, following in with_next(session.items):
            began_s, failures = time.process_time(), session.testsfailed
            item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
            cpu_s, own = time.process_time() - began_s, self.take_lines()
            lines = {each: shared.get(each, []) + own.get(each, []) for each in shared | own}
            self.tell((Test(item.nodeid, cpu_s, lines), session.testsfailed > failures))
        session.testsfailed = import_errors  # the parent checks the failed tests
        return True


class Trial(Plugin):
    """Runs tests of one file until one fails, and tells the number of each before it begins."""

    def __init__(self, path: str, tests: Sequence[Test]) -> None:
        self.path = path
        self.tests = tests

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        numbers = {test.name: number for number, test in enumerate(self.tests)}
        items = {item.nodeid: item for item in session.items}
        for item, following in with_next([items[name] for name in numbers if name in items]):
            self.tell(number := numbers[item.nodeid])
            signal.setitimer(signal.ITIMER_PROF, SPARE_CPU_S + 3 * self.tests[number].cpu_s)
            if item.get_closest_marker("slow") is None:
                item.add_marker(pytest.mark.timeout(QUICK_TIMEOUT_S))
            item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
            if session.testsfailed:
                break
        return True


def first_failure(tests: Sequence[Test]) -> Test | None:
    """Return the first of these tests that fails, crashes or does not end."""
    for path, group in itertools.groupby(tests, lambda each: each.name.partition("::")[0]):
        trial = Trial(path, list(group))
        has_passed, numbers = trial.run_in_child()
        if not has_passed:
            return trial.tests[int(numbers[-1]) if numbers else 0]
    return None


def record(path: str, sources: Sequence[str]) -> list[Test]:
    """Run the tests of a file, and note their lines in these sources; exit if one fails."""
    is_complete, told = (recording := Recording(path, sources)).run_in_child()
    if not is_complete:
        sys.exit(f"{recording.output}\n{path} cannot run, even without a mutant")
    # Tracing alone can fail a test that measures time or memory.
    doubtful = [Test(*test) for test, has_failed in told if has_failed]
    if doubtful and (failed := first_failure(doubtful)):
        sys.exit(f"{recording.output}\n{failed.name} fails even without a mutant")
    return [Test(*test) for test, _ in told]
