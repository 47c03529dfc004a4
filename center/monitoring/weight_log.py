"""Log when the leader begins and ceases to adjust the weight of a server."""

import math
import re
from collections.abc import Callable, Mapping
from functools import lru_cache

from center.monitoring.pacing import paced
from libevrpc.observe.failures import get_logger

log = get_logger(__name__)

LINES_MAX, PERIOD_S = 100, 60.0
"""So many changes are logged in that time, since thousands of servers can change at once."""

_SLOW_START = re.compile(r"(; )?slow start, \d+ s left")
_NUMBER = re.compile(r"\d[\d.e+-]*")


@lru_cache(maxsize=1024)
def _reason_and_kind(text: str) -> tuple[str, str]:
    """Return a text without its slow start, and also without its numbers. Many texts are equal."""
    reason = _SLOW_START.sub("", text)
    return reason, _NUMBER.sub("", reason)


class WeightLog:
    """Logs each kind of reason once while a server's weight stays adjusted. For one thread."""

    def __init__(self) -> None:
        self._kinds: dict[str, set[str]] = {}  # by address, its reasons without their numbers
        self._lines = 0
        self._period_end_s = -math.inf

    def forget(self) -> None:
        """Drop the known reasons without logging, because this center does not lead."""
        self._kinds = {}

    def update(
        self, reasons: Mapping[str, str], has_server: Callable[[str], bool], now_s: float
    ) -> None:
        """Log how `SlotPlanner.reasons` has changed since the last call."""
        if now_s >= self._period_end_s:
            self._lines, self._period_end_s = 0, now_s + PERIOD_S
        earlier, self._kinds = self._kinds, {}
        for address, text in paced(reasons.items()):
            reason, kind = _reason_and_kind(text)
            if not reason:
                continue
            kinds = self._kinds[address] = earlier.pop(address, set())
            if kind not in kinds:
                kinds.add(kind)
                self._log("weight of %s is adjusted: %s", address, reason)
        for address in filter(has_server, earlier):
            self._log("weight of %s is no longer adjusted", address)

    def _log(self, text: str, *values: str) -> None:
        self._lines += 1
        if self._lines <= LINES_MAX:
            log.info(text, *values)
        elif self._lines == LINES_MAX + 1:
            log.info("weight changes are not logged for up to %g s; see /service", PERIOD_S)
