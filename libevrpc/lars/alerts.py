"""The reporter's thresholds: one alert for each episode in which a module is above one. Pure."""

import re
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass

from libevrpc.config.lars_settings import ReporterSettings
from libevrpc.errors import ConfigError
from libevrpc.observe.oneline import counted
from libevrpc.protocols.lars.codec import CallCounts, Module, parse_module

MODULES_MAX = 100_000
"""Modules of one window, and episodes; further modules raise no alert."""
TOTALS_MAX = 100_000
"""Most running totals that are remembered; the least recently reported one is forgotten first."""
_THRESHOLDS = re.compile(r"([0-9.]+):(0?\.[0-9]+|0|1(?:\.0*)?):([0-9]{1,9})")


@dataclass(slots=True)
class _Window:
    calls: int = 0
    errors: int = 0
    overloaded: int = 0
    """Most overloaded hosts in one report."""


class Alerts:
    """Sums the reports of each module over a window. One thread.

    Raises:
        ConfigError: an entry of `alert_modules` is wrong.
    """

    def __init__(self, settings: ReporterSettings) -> None:
        self._calls_min = settings.alert_calls_min
        self._usual = settings.alert_err_rate, settings.alert_overloaded
        self._own = dict(map(_parse_thresholds, settings.alert_modules))
        self._windows: dict[Module, _Window] = {}
        self._episodes: set[tuple[Module, str]] = set()
        self._totals: OrderedDict[tuple[int, ...], tuple[int, int]] = OrderedDict()

    def add_report(self, module: Module, rows: Sequence[CallCounts]) -> None:
        """Count the calls of a report that no earlier report has included."""
        new = [self._new_calls(row) for row in rows]
        successes = sum(each[0] for each in new)
        errors = sum(each[1] for each in new)
        self.add(module, successes, errors, sum(row.overload for row in rows))

    def _new_calls(self, row: CallCounts) -> tuple[int, int]:
        counts = row.succ_cnt, row.err_cnt
        if row.incremental:
            return counts
        successes, errors = self._totals.pop(row.key, (0, 0))
        self._totals[row.key] = counts
        if len(self._totals) > TOTALS_MAX:
            self._totals.popitem(last=False)
        growth = row.succ_cnt - successes, row.err_cnt - errors
        return growth if min(growth) >= 0 else counts  # a total that fell has started again at 0

    def add(self, module: Module, successes: int, errors: int, overloaded: int) -> None:
        """Count new calls, and the overloaded hosts of one report."""
        if module in self._windows or len(self._windows) < MODULES_MAX:
            window = self._windows.setdefault(module, _Window())
            window.calls += successes + errors
            window.errors += errors
            window.overloaded = max(window.overloaded, overloaded)

    def end_window(self) -> list[str]:
        """Return a line for each episode that has begun; one ends with a window that is below."""
        lines = []
        windows, self._windows = self._windows, {}
        for module, each in windows.items():
            rate, hosts = self._own.get(module, self._usual)
            name = f"module {module[0]}.{module[1]}"
            enough = each.calls >= self._calls_min
            if enough and self._begins((module, "errors"), each.errors / each.calls > rate):
                calls = counted(each.calls, "call")
                lines.append(f"{name}: {each.errors} of {calls} failed, over {rate:.1%}")
            if self._begins((module, "overload"), 0 < hosts <= each.overloaded):
                lines.append(f"{name}: overloaded hosts: {each.overloaded}")
        return lines

    def _begins(self, episode: tuple[Module, str], above: bool) -> bool:
        if not above:
            self._episodes.discard(episode)
        elif episode not in self._episodes and len(self._episodes) < MODULES_MAX:
            self._episodes.add(episode)
            return True
        return False


def _parse_thresholds(text: str) -> tuple[Module, tuple[float, int]]:
    found = _THRESHOLDS.fullmatch("".join(text.split()))
    if found is None or (module := parse_module(found[1])) is None:
        raise ConfigError(
            f"alert_modules = {text}: write MODID.CMDID:ERR_RATE:OVERLOADED, such as 1.1:0.05:2"
        )
    return module, (float(found[2]), int(found[3]))
