"""End a run with the tests that it left out, and with the commands that add them."""

from collections import Counter
from typing import Any

import pytest

from unit_test.support.services import NOT_INSTALLED

OWN_TARGETS = {
    "unit_test/faults": "sudo make test-faults",
    "unit_test/packages": "make test-dist",
}
"""Folders that `make test` ignores."""
SLOW = pytest.StashKey[int]()


def pytest_deselected(items: list[pytest.Item]) -> None:
    """Count the slow tests that are left out. Only the workers of a run collect tests."""
    if items and (config := items[0].config).getoption("markexpr") == "not slow":
        config.stash[SLOW] = getattr(config, "workeroutput", {})["slow"] = len(items)


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    if count := getattr(node, "workeroutput", {}).get("slow"):
        node.config.stash[SLOW] = count


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    skipped = terminalreporter.stats.get("skipped", [])
    reasons = Counter(report.longrepr[2].removeprefix("Skipped: ") for report in skipped)
    lines = [f"{count:4} skipped, {reason}" for reason, count in reasons.most_common()]
    if addable := sum(n for reason, n in reasons.items() if reason.startswith(NOT_INSTALLED)):
        lines.append(f"`sudo make services` installs the programs for {addable} of these tests.")
    if slow := config.stash.get(SLOW, 0):
        lines.append(f"`make test-full` adds {slow} slow tests.")
    ignored = config.getoption("ignore") or ()
    lines += [f"`{make}` runs {path}." for path, make in OWN_TARGETS.items() if path in ignored]
    if lines:
        terminalreporter.section("tests that did not run")
        terminalreporter.line("\n".join(lines))
