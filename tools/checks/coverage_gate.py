"""A pytest plugin: fail a whole run under `coverage run` if a package has too little coverage.

As a plugin it can set pytest's exit status, and pytest's summary stays the last line.
"""

import configparser
import io
import json
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any

import coverage
import pytest


def pure_paths() -> tuple[str, ...]:
    """Return the packages and modules that setup.cfg lists as pure."""
    config = configparser.ConfigParser()
    config.read(Path(__file__).resolve().parents[2] / "setup.cfg", encoding="utf-8")
    names = config["importlinter:contract:pure"]["source_modules"].split()
    return tuple(name.replace(".", "/") for name in names)


PURE = pure_paths()
PURE_PERCENT = 100.0
OTHER_PERCENT = 90.0

LINES = pytest.StashKey[list[str]]()


@dataclass(frozen=True, slots=True)
class Shortfall:
    """A package or pure file with too little coverage."""

    path: str
    what: str
    percent: float
    wanted: float

    def __str__(self) -> str:
        return f"{self.path}: {self.percent:.1f} % of {self.what}, wanted {self.wanted:.0f} %"


def shortfalls(report: Mapping[str, Any]) -> Iterator[Shortfall]:
    """Compare a coverage JSON report with the gates: pure files one by one, others by package."""
    groups: defaultdict[str, list[Mapping[str, int]]] = defaultdict(list)
    for name, entry in report["files"].items():
        path = PurePosixPath(name)
        package = str(path.parent)
        pure = any(name == f"{each}.py" or name.startswith(f"{each}/") for each in PURE)
        groups[str(path) if pure else package].append(entry["summary"])
    for group, summaries in sorted(groups.items()):
        wanted = PURE_PERCENT if group.endswith(".py") else OTHER_PERCENT
        for what, covered, total in (
            ("lines", "covered_lines", "num_statements"),
            ("branches", "covered_branches", "num_branches"),
        ):
            all_of_it = sum(summary[total] for summary in summaries)
            percent = 100.0 * sum(summary[covered] for summary in summaries) / (all_of_it or 1)
            if all_of_it and percent < wanted:
                yield Shortfall(group, what, percent, wanted)


def measure(running: coverage.Coverage) -> dict[str, Any]:
    """Combine the coverage of all processes of the run, and return the JSON report."""
    running.stop()
    running.save()
    whole = coverage.Coverage()
    whole.combine()
    whole.save()
    with tempfile.TemporaryDirectory() as folder:
        outfile = Path(folder, "coverage.json")
        whole.json_report(outfile=str(outfile))
        report: dict[str, Any] = json.loads(outfile.read_text())
    return report


def missing_lines(missed: Iterable[Shortfall]) -> list[str]:
    """Return a table of the lines that these files and packages miss.

    A table of all files would analyse each of them again, which takes long.
    """
    whole = coverage.Coverage()
    whole.load()
    table = io.StringIO()
    paths = {each.path if each.path.endswith(".py") else f"{each.path}/*" for each in missed}
    whole.report(file=table, include=sorted(paths))
    return table.getvalue().splitlines()


@pytest.hookimpl(trylast=True)  # after pytest's workers have ended
def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    running = coverage.Coverage.current()
    if running is not None and hasattr(session.config, "workerinput"):
        running.stop()  # a worker: the main process combines its data
        running.save()
        return
    if running is None or exitstatus not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
        return
    report = measure(running)
    percent = report["totals"]["percent_covered"]
    lines = [f"{percent:.1f} % of lines and branches; `coverage report` lists the rest"]
    session.config.stash[LINES] = lines
    if missed := list(shortfalls(report)):
        lines += [*missing_lines(missed), *(f"below its gate: {each}" for each in missed)]
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    lines = config.stash.get(LINES, [])
    if lines:
        terminalreporter.section("coverage")
        for line in lines:
            terminalreporter.line(line)
