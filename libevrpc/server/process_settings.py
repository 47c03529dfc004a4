"""The settings of the whole process that running servers change, and the last one restores."""

import logging
import sys
import threading
from collections.abc import Callable

from libevrpc.net.switch_interval import usual_interval
from libevrpc.observe.failures import escape_traceback
from libevrpc.system import system

_DEFAULT_SWITCH_INTERVAL_S = 0.005
"""CPython's default. A program that has set another interval keeps it."""

_Undo = Callable[[], None]


class _SharedChange:
    """A change that lasts while any server holds it. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # A signal handler may stop a server.
        self._holders: set[object] = set()
        self._undo: _Undo | None = None
        system.after_fork(self._after_fork)

    def hold(self, holder: object, change: Callable[[], _Undo | None]) -> None:
        """Call `change`, which returns None if it has found nothing to change."""
        with self._lock:
            self._holders.add(holder)
            self._undo = change() or self._undo

    def release(self, holder: object) -> None:
        """Undo the change if no other server holds it."""
        with self._lock:
            self._holders.discard(holder)
            if self._undo is not None and not self._holders:
                self._undo()
                self._undo = None

    def _after_fork(self) -> None:
        """Undo the change in a forked child, where the parent's servers count as stopped."""
        self._lock = threading.RLock()
        for holder in list(self._holders):
            self.release(holder)


_switch_interval = _SharedChange()
_asyncio_filter = _SharedChange()


def lower_switch_interval(holder: object, interval_s: float) -> None:
    """Set the interpreter's switch interval until `restore`, unless it has been set already."""

    def change() -> _Undo | None:
        with usual_interval():
            if sys.getswitchinterval() != _DEFAULT_SWITCH_INTERVAL_S:
                return None
            sys.setswitchinterval(interval_s)
            rounded_s = sys.getswitchinterval()  # CPython stores whole microseconds.

        def undo() -> None:
            with usual_interval():
                if sys.getswitchinterval() == rounded_s:  # Otherwise the program has set its own.
                    sys.setswitchinterval(_DEFAULT_SWITCH_INTERVAL_S)

        return undo

    _switch_interval.hold(holder, change)


def escape_asyncio_log(holder: object) -> None:
    """Escape the tracebacks in asyncio's log until `restore`.

    asyncio logs the exceptions of tasks that handlers start, and these may hold a caller's text.
    """

    def change() -> _Undo:
        log = logging.getLogger("asyncio")
        log.addFilter(escape_traceback)  # A logger keeps each filter only once.
        return lambda: log.removeFilter(escape_traceback)

    _asyncio_filter.hold(holder, change)


def restore(holder: object) -> None:
    """Undo the changes that only this holder still needs. Repeated calls are harmless."""
    _switch_interval.release(holder)
    _asyncio_filter.release(holder)
