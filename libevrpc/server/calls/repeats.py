"""`Repeats`: logs the first failures and refusals of a kind in full, and then their number."""

import contextlib
import logging
import os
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
_ID_BYTES = 6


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
        # How often each has come, when last, and the id of its last event that was logged in full.
        self._kinds: dict[str, tuple[int, float, str]] = {}
        self._unreported: Counter[tuple[logging.Logger, str]] = Counter()

    def start(self, loop: EventLoop) -> None:
        """Report the counts on this loop, which gets a timer only while there are any."""
        self._loop = loop

    def stop(self) -> None:
        """Report the last counts."""
        self._loop = None
        self._report()

    def log_failure(self, log: logging.Logger, what: str, label: str, error: BaseException) -> str:
        """Log the exception of a method, and return the id of a record with its traceback.

        A repeat is logged too, so that the program's handlers get every failure. Its record has a
        mark, for which its traceback is not formatted and libevrpc's own outputs drop it. So it has
        the id of the last failure of its kind that was logged in full.
        """
        details = f"method={label} exception={type(error).__qualname__}"
        for frame, line in list(walk_tb(error.__traceback__))[-1:]:
            details += f" at={frame.f_code.co_filename}:{line}"
        error_id = os.urandom(_ID_BYTES).hex()
        earlier_id = self._count(log, what, details, error_id)
        mark = None if earlier_id is None else {REPEAT_MARK: True}
        # Python writes to this handler if there is no other. A program may have set its own.
        if mark and logging.lastResort and type(logging.lastResort).__module__ == "logging":
            logging.lastResort.addFilter(is_no_repeat)  # A handler keeps each filter only once.
        error_id = earlier_id or error_id
        text = f"{what} method=%s id=%s"
        with contextlib.suppress(BaseException):  # logging runs the program's filters
            log.error(text, label, error_id, exc_info=error, extra=mark)
        return error_id

    def count(self, log: logging.Logger, what: str, details: str) -> bool:
        """Count an event; return True if it is a repeat, whose number `log` will get."""
        return self._count(log, what, details, "") is not None

    def _count(self, log: logging.Logger, what: str, details: str, event_id: str) -> str | None:
        """Do `count`, but return the id of the event that this one repeats, if any."""
        kind = f"{what} {details}"
        with self._lock:
            if (loop := self._loop) is None:
                return None
            now_s = monotonic_s()
            if kind not in self._kinds and not self._make_room(now_s):
                kind = f"{what} (further kinds)"
            times, last_s, earlier_id = self._kinds.get(kind, (0, now_s, ""))
            times = times + 1 if now_s - last_s < _PERIOD_S else 1
            if times <= _FULL_MAX:
                self._kinds[kind] = times, now_s, event_id
                return None
            self._kinds[kind] = times, now_s, earlier_id
            if not self._unreported:
                loop.post(partial(loop.call_at, now_s + _PERIOD_S, self._report))
            self._unreported[log, f"{kind} id={earlier_id}" if earlier_id else kind] += 1
        return earlier_id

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
