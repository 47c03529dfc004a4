"""How several processes share a run (`pytest -n`): what stays together, and what comes first.

A file's tests stay in one process, so that its fixtures are made once. Files that use the same
real service stay together too: each process would start a ZooKeeper of its own. The longest
come first, so that no process is left with one of them at the end. For the same reason, tests with
the mark `spread` stay with no others.

Programs that tests start keep compiled files, also where the environment forbids that, and are not
traced for coverage: both would double the time that each of them takes.
"""

import json
import os
import tempfile
from collections.abc import Generator, Mapping
from pathlib import Path
from typing import Any

import pytest
from _pytest.runner import runtestprotocol
from coverage.config import CoverageConfig
from launch.process import ROOT, keep_compiled

TOGETHER = {
    "zookeeper": ("zookeeper_kept", "zookeeper_cluster_kept"),
    "etcd": ("etcd_kept",),
    "mariadb": ("mariadb_kept",),
    "mypy": ("mypy",),
}
"""Group -> fixtures whose service or cache the session keeps."""

FOLDER = "LIBEVRPC_TEST_RUN"
"""Environment variable with the folder that the processes of a run share."""
TRACED = "COVERAGE_PROCESS_CONFIG"
"""Environment variable by which coverage traces the programs that are started."""
_TRACED_WITH = os.environ.get(TRACED)
"""The settings of coverage, read before `pytest_configure` removes the variable."""
GROUPS = "groups"
"""File in that folder: test -> group."""


def tracing(*folders: str, ends_abruptly: bool = False) -> dict[str, str]:
    """Return the variables by which a run with coverage also measures `folders` in a program.

    Coverage parses each measured module, so measuring all would double the time of a short program.
    A program that `ends_abruptly`, by `os._exit`, would otherwise not save its data.
    """
    if _TRACED_WITH is None:
        return {}
    config = CoverageConfig.deserialize(_TRACED_WITH)
    config.source = [str(ROOT / each) for each in folders]
    config.patch = [*config.patch, *["_exit"] * ends_abruptly]
    return {TRACED: config.serialize()}


def group_of(item: pytest.Item) -> str:
    """Return the name of the tests that `item` stays with."""
    fixtures = set(getattr(item, "fixturenames", ()))
    for group, names in TOGETHER.items():
        if not fixtures.isdisjoint(names):
            return group
    if item.get_closest_marker("spread"):
        return item.nodeid
    return str(item.path)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Put the groups with slow tests first, and note the groups."""
    slow: dict[str, int] = {}
    for item in items:
        group = group_of(item)
        slow[group] = slow.get(group, 0) + (item.get_closest_marker("slow") is not None)
    items.sort(key=lambda item: -slow[group_of(item)])
    if hasattr(config, "workerinput"):
        folder = Path(os.environ[FOLDER])
        made = folder / f"{GROUPS}-{config.workerinput['workerid']}"
        made.write_text(json.dumps({item.nodeid: group_of(item) for item in items}))
        made.replace(folder / GROUPS)  # atomic; every worker writes the same content


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """Share the tests out by their groups, whatever their names are."""
    from xdist.scheduler import LoadScopeScheduling

    class GroupScheduling(LoadScopeScheduling):
        """Gives a group to one process, as a whole."""

        groups: Mapping[str, str] | None = None

        def _split_scope(self, nodeid: str) -> str:
            if self.groups is None:  # first asked when every process has collected
                self.groups = json.loads(Path(os.environ[FOLDER], GROUPS).read_text())
            return self.groups[nodeid]

    return GroupScheduling(config, log)


def pytest_configure(config: pytest.Config) -> None:
    """Make the folder that the processes of one run share, or use it."""
    if hasattr(config, "workerinput"):
        folder = Path(os.environ[FOLDER])
    else:
        made = tempfile.TemporaryDirectory(prefix="libevrpc-run-", ignore_cleanup_errors=True)
        config.add_cleanup(made.cleanup)
        folder = Path(made.name)
        if config.getoption("numprocesses", None):
            os.environ[FOLDER] = made.name  # the other processes inherit it, and start the programs
            return
    keep_compiled(folder / "compiled")
    os.environ.pop(TRACED, None)


def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    """Have a worker send one report for a test that passes, unless an option shows more.

    The usual five messages cost more than most tests.
    """
    options = item.config.option
    shows_more = options.verbose > 0 or options.durations is not None or options.xmlpath
    if shows_more or not hasattr(item.config, "workerinput"):
        return None
    reports = runtestprotocol(item, log=False, nextitem=nextitem)
    has_passed = all(report.passed for report in reports)
    for report in reports:
        if report.when == "call" or not has_passed:
            item.ihook.pytest_runtest_logreport(report=report)
    return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Escape lone surrogates in captured text, which a worker could not send to pytest."""
    report = yield
    report.sections = [
        (name, text.encode(errors="backslashreplace").decode()) for name, text in report.sections
    ]
    return report
