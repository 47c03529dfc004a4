"""Wait on the main thread without missing a signal.

The kernel may deliver a signal to any thread (signal(7)), and Python runs the handler only on the
main thread. A main thread that sleeps on a lock is not woken then, so the handler waits too. This
does happen when SIGCONT follows SIGTERM at once, as systemd sends them (systemd.kill(5)).
"""

from __future__ import annotations

import contextlib
import math
import os
import queue
import select
import signal
import threading
from collections.abc import Callable
from types import FrameType, TracebackType
from typing import Any

from libevrpc.clock import monotonic_s
from libevrpc.errors import UsageError
from libevrpc.net.inbox import Inbox
from libevrpc.server.processes.forks import reset_signals_in_children

_CHECK_MS = 500
_HANDLER_DELAY_S = 0.1
"""How long a signal handler may be delayed by a wait; grpcio's waits have the same bound."""


class InterruptibleEvent(threading.Event):
    """An event for the main thread. A signal handler can run during `wait`, and may call `set`."""

    def __init__(self) -> None:
        super().__init__()
        self._waiters: list[Inbox[None]] = []

    def set(self) -> None:
        """Set the flag, and wake the threads that wait."""
        super().set()
        for waiter in self._waiters.copy():
            waiter.put(None)

    def wait(self, timeout: float | None = None) -> bool:
        """Block until the flag is set; return False if `timeout` is over before."""
        until_s = math.inf if timeout is None else monotonic_s() + timeout
        waiter: Inbox[None] = Inbox()
        self._waiters.append(waiter)
        try:
            while not self.is_set() and (left_s := until_s - monotonic_s()) > 0:
                with contextlib.suppress(queue.Empty):
                    waiter.get(timeout=min(left_s, _HANDLER_DELAY_S))
        finally:
            self._waiters.remove(waiter)
        return self.is_set()


class StopSignals:
    """Handles SIGTERM and SIGINT within a `with` block. Main thread only.

    It waits on a pipe that the interpreter writes to, whichever thread gets the signal. Its handler
    cannot set a plain event: the main thread may hold the event's lock at that moment.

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
