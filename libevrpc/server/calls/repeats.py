"""`Repeats`: logs the first failures and refusals of a kind in full, and then their number."""

import contextlib
import logging
import threading
from collections import Counter
from functools import partial
from traceback import walk_tb

from libevrpc.clock import monotonic_s
from libevrpc.net.eventloop import EventLoop
from libevrpc.observe.failures import REPEAT_MARK, is_no_repeat

_FULL_MAX = 5
"""So many events of a kind are logged in full. The further ones are repeats."""
_PERIOD_S = 10.0
"""Repeats are reported this long after the first one. A kind is forgotten after such a pause."""
_KINDS_MAX = 100
"""Most kinds that are told apart. The further ones are counted together."""


class Repeats:
    """Counts the events that a log would otherwise repeat. One per server; thread-safe.

    Before `start` and after `stop` no event is a repeat, since nothing would report its count.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget everything. In a forked child, whose parent reports and may hold the lock."""
        self._lock = threading.Lock()
        self._loop: EventLoop | None = None
        self._kinds: dict[str, tuple[int, float]] = {}  # how often each has come, and when last
        self._unreported: Counter[tuple[logging.Logger, str]] = Counter()

    def start(self, loop: EventLoop) -> None:
        """Report the counts on this loop, which gets a timer only while there are any."""
        self._loop = loop

    def stop(self) -> None:
        """Report the last counts."""
        self._loop = None
        self._report()

    def log_failure(self, log: logging.Logger, what: str, label: str, error: BaseException) -> None:
        """Log the exception of a method. The program's filters and handlers may raise anything.

        A repeat is logged too, so that the program's handlers get every failure. Its record has a
        mark, for which its traceback is not formatted and libevrpc's own outputs drop it.
        """
        details = f"method={label} exception={type(error).__qualname__}"
        for frame, line in list(walk_tb(error.__traceback__))[-1:]:
            details += f" at={frame.f_code.co_filename}:{line}"
        mark = {REPEAT_MARK: True} if self.count(log, what, details) else None
        # Python writes to this handler if there is no other. A program may have set its own.
        if mark and logging.lastResort and type(logging.lastResort).__module__ == "logging":
            logging.lastResort.addFilter(is_no_repeat)  # A handler keeps each filter only once.
        text = f"{what} method=%s"
        log.error(text, label, exc_info=error, extra=mark, stacklevel=2)

    def count(self, log: logging.Logger, what: str, details: str) -> bool:
        """Count an event; return True if it is a repeat, whose number `log` will get."""
        kind = f"{what} {details}"
        with self._lock:
            if (loop := self._loop) is None:
                return False
            now_s = monotonic_s()
            if kind not in self._kinds and not self._make_room(now_s):
                kind = f"{what} (further kinds)"
            times, last_s = self._kinds.get(kind, (0, now_s))
            times = times + 1 if now_s - last_s < _PERIOD_S else 1
            self._kinds[kind] = times, now_s
            if times <= _FULL_MAX:
                return False
            if not self._unreported:
                loop.post(partial(loop.call_at, now_s + _PERIOD_S, self._report))
            self._unreported[log, kind] += 1
        return True

    def _make_room(self, now_s: float) -> bool:
        """Return whether one more kind fits, if necessary without those that have paused."""
        if len(self._kinds) >= _KINDS_MAX:
            kinds = self._kinds.items()
            self._kinds = {kind: each for kind, each in kinds if now_s - each[1] < _PERIOD_S}
        return len(self._kinds) < _KINDS_MAX

    def _report(self) -> None:
        with self._lock:
            unreported = self._unreported
            self._unreported = Counter()
        for (log, kind), count in unreported.items():
            with contextlib.suppress(Exception):  # logging runs the program's filters
                log.warning("repeated count=%d: %s", count, kind)
