"""`StopSignals`: handles the signals that stop a program."""

import signal
import sys
import threading
from collections.abc import Callable
from types import FrameType, TracebackType
from typing import Any

from libevrpc.errors import UsageError
from libevrpc.server.processes.forks import reset_signals_in_children
from libevrpc.server.waiting import InterruptibleEvent, wait_until
from libevrpc.system import system

_replaced: dict[StopSignals, dict[signal.Signals, Any]] = {}
"""The handlers that each open block has replaced, the oldest block first."""


def has_stop_signal() -> bool:
    """Return True if an open block of `StopSignals` has received a signal."""
    return any(each.received for each in list(_replaced))


def _on_hangup(*_: object) -> None:
    if not has_stop_signal():  # A terminal that closes may send it twice.
        signal.raise_signal(signal.SIGTERM)


def _in_child() -> None:
    if sys.platform != "win32" and signal.getsignal(signal.SIGHUP) is _on_hangup:
        signal.signal(signal.SIGHUP, signal.SIG_DFL)


system.after_fork(_in_child)


class StopSignals:
    """Handles SIGTERM, SIGINT and Windows' Ctrl-Break within a `with` block. Main thread only.

    SIGHUP counts as a first SIGTERM, unless the program handles or ignores it.

    Args:
        on_second: called for each signal after the first one.
        on_first: called for the first signal.

    Attributes:
        arrived: set by the first signal.
    """

    def __init__(
        self, on_second: Callable[[], object], *, on_first: Callable[[], object] = bool
    ) -> None:
        self.arrived = InterruptibleEvent()
        self._on_first = on_first
        self._on_second = on_second
        self._count = 0
        if threading.current_thread() is not threading.main_thread():
            raise UsageError(
                "signals can be handled on the main thread only: call run() there, or start(),"
                " wait() and stop()"
            )

    def __enter__(self) -> StopSignals:
        reset_signals_in_children(True)
        _replaced[self] = {}
        for number in system.stop_signals:
            _replaced[self][number] = signal.signal(number, self._on_signal)
        if sys.platform != "win32" and signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:
            _replaced[self][signal.SIGHUP] = signal.signal(signal.SIGHUP, _on_hangup)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        blocks = list(_replaced)
        later_blocks = blocks[blocks.index(self) + 1 :]
        handlers = _replaced.pop(self)
        if later_blocks:  # The servers of one asyncio loop may stop in any order.
            _replaced[later_blocks[0]] = handlers
            return
        for number, handler in handlers.items():
            signal.signal(number, handler)
        reset_signals_in_children(bool(_replaced))

    @property
    def received(self) -> bool:
        """True once one of these signals has come."""
        return self._count > 0

    def wait(self, *other_events: InterruptibleEvent) -> None:
        """Block until one of these signals has come, or one of the other events is set."""
        events = [self.arrived, *other_events]
        wait_until(lambda: any(event.is_set() for event in events), events)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self._count += 1
        if self._count > 1:
            self._on_second()
        else:
            self.arrived.set()
            self._on_first()
