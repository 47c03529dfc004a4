"""Wait for SIGTERM and SIGINT without missing one."""

from __future__ import annotations

import os
import select
import signal
import threading
from collections.abc import Callable
from types import FrameType, TracebackType
from typing import Any

from libevrpc.errors import UsageError
from libevrpc.server.processes.forks import reset_signals_in_children

_CHECK_MS = 500


class StopSignals:
    """Handles SIGTERM and SIGINT within a `with` block. Main thread only.

    It waits on a pipe that the interpreter writes to. The kernel may deliver a signal to any
    thread, which does not wake a main thread that sleeps on a lock. A signal handler cannot set
    an event either: the main thread may hold its lock at that moment.

    Args:
        on_second: called for each signal after the first one.
        on_first: called for the first one.
        waits: `wait` is used. Otherwise the pipe is left to asyncio, which has one of its own.
    """

    def __init__(
        self,
        on_second: Callable[[], object],
        *,
        on_first: Callable[[], object] = bool,
        waits: bool = True,
    ) -> None:
        self._on_first, self._on_second, self._waits = on_first, on_second, waits
        self._count = 0
        self._before: dict[signal.Signals, Any] = {}
        self._wakeup_before = -1
        if threading.current_thread() is not threading.main_thread():
            raise UsageError(
                "signals can be handled on the main thread only: call run() there, or start(),"
                " wait() and stop()"
            )

    def __enter__(self) -> StopSignals:
        reset_signals_in_children(True)
        self._read_fd, self._write_fd = os.pipe()
        os.set_blocking(self._write_fd, False)
        if self._waits:
            self._wakeup_before = signal.set_wakeup_fd(self._write_fd, warn_on_full_buffer=False)
        for number in (signal.SIGTERM, signal.SIGINT):
            self._before[number] = signal.signal(number, self._on_signal)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)
        if self._waits:
            signal.set_wakeup_fd(self._wakeup_before)
        reset_signals_in_children(False)
        os.close(self._read_fd)
        os.close(self._write_fd)

    @property
    def received(self) -> bool:
        """True once one of the two signals has come."""
        return self._count > 0

    def wait(self, or_until: Callable[[], bool] = lambda: False) -> None:
        """Block until one of the two signals has come, or `or_until` returns True."""
        ready = select.poll()  # select() takes no descriptor from 1024 on
        ready.register(self._read_fd, select.POLLIN)
        while not (self._count or or_until()):
            if ready.poll(_CHECK_MS):
                os.read(self._read_fd, 64)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self._count += 1
        if self._count > 1:
            self._on_second()
        else:
            self._on_first()
