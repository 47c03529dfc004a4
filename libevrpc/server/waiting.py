"""Wait for events without polling, and on the main thread without delaying a signal handler.

The kernel may deliver a signal to any thread (signal(7)), and Python runs the handler only on the
main thread. A main thread that sleeps on a lock is not woken then, so the handler waits too. This
does happen when SIGCONT follows SIGTERM at once, as systemd sends them (systemd.kill(5)). For a
long wait, the main thread therefore sleeps on a pipe that Python writes to for each signal.
"""

import contextlib
import math
import queue
import signal
import threading
from collections.abc import Callable, Iterator, Sequence

from libevrpc.clock import monotonic_s
from libevrpc.server.calls.stop_notice import StopNotice
from libevrpc.system import system

_HANDLER_DELAY_S = 0.1
"""How long a wait without the pipe may delay a signal handler; grpcio has the same bound."""
_SLEEP_MAX_S = 86_400.0
"""Longer waits are divided, because poll(2) takes its milliseconds in 31 bits."""
_NO_WAKEUP_FD = -1
_NO_SIGNAL = b"\0"
"""Python writes the number of each signal as one byte, and no signal has the number 0."""

_open_pipes: dict[int, SignalPipe] = {}
"""The signal pipes by their write ends. A signal handler can wait within another wait."""


def _close_pipes_in_child() -> None:
    for pipe in reversed(list(_open_pipes.values())):
        pipe.after_fork()


system.after_fork(_close_pipes_in_child)


class InterruptibleEvent(StopNotice):
    """An event during whose `wait` a signal handler can run. The handler may call `set`."""

    def wait(self, timeout: float | None = None) -> bool:
        """Block until the flag is set; return False if `timeout` expires first."""
        until_s = math.inf if timeout is None else monotonic_s() + timeout
        return wait_until(self.is_set, [self], until_s)


class SignalPipe:
    """A pipe that becomes readable at `wake`, and at each signal. Main thread only."""

    def __init__(self) -> None:
        self.read_fd, self._write_fd = system.open_pipe()
        self._receives_signals = False
        self._outer_fd = _NO_WAKEUP_FD
        self._closed = False
        _open_pipes[self._write_fd] = self
        # No thread may write to a closed descriptor, whose number could be in use again. The lock
        # is reentrant because a signal handler may call `wake` during `close`.
        self._lock = threading.RLock()

    def receive_signals(self) -> bool:
        """Become the process's one wakeup descriptor; return False if the program has its own."""
        self._receives_signals = True
        # Python cannot report the descriptor without replacing it.
        earlier_fd = signal.set_wakeup_fd(self._write_fd, warn_on_full_buffer=False)
        if earlier_fd in _open_pipes:
            self._outer_fd = earlier_fd
        elif earlier_fd != _NO_WAKEUP_FD:
            self._give_back(earlier_fd)
        return self._receives_signals

    def _give_back(self, programs_fd: int) -> None:
        """Restore the program's descriptor, and pass it the signals that it has just missed."""
        with contextlib.suppress(OSError, ValueError):  # The program may have closed it.
            signal.set_wakeup_fd(programs_fd)
            self._receives_signals = False
            if missed := self.clear().replace(_NO_SIGNAL, b""):
                system.write_pipe(programs_fd, missed)

    def wake(self) -> None:
        """Make the pipe readable. Any thread or signal handler may call it, even after `close`."""
        with self._lock, contextlib.suppress(BlockingIOError):
            if not self._closed:
                system.write_pipe(self._write_fd, _NO_SIGNAL)

    def clear(self) -> bytes:
        """Empty the pipe, and return what it held."""
        if self._closed:
            return b""
        try:
            return system.read_pipe(self.read_fd, 65536)
        except BlockingIOError:
            return b""

    def sleep(self, timeout_s: float) -> None:
        """Block until the pipe is readable or the time is over, and empty the pipe."""
        # A child that a signal handler has forked can return to this wait.
        descriptors = () if self._closed else (self.read_fd,)
        system.poll_readable(*descriptors).poll(timeout_s * 1000.0)
        self.clear()

    def after_fork(self) -> None:
        """Close the pipe in a forked child, without reading what is meant for the parent."""
        self._lock = threading.RLock()  # Its holder may be in the parent.
        self._closed = True
        self.close()

    def close(self) -> None:
        """Stop receiving signals, and close the pipe. Repeatable."""
        if _open_pipes.get(self._write_fd) is not self:
            return
        if self._receives_signals:
            self.clear()
            current_fd = signal.set_wakeup_fd(self._write_fd)
            if current_fd not in (self._write_fd, _NO_WAKEUP_FD):  # The program has set it since.
                self._give_back(current_fd)
        if self._receives_signals:
            signal.set_wakeup_fd(self._outer_fd, warn_on_full_buffer=False)
        del _open_pipes[self._write_fd]
        with self._lock:
            self._closed = True
            system.close_pipe(self.read_fd)
            system.close_pipe(self._write_fd)


def wait_until(
    condition: Callable[[], bool], events: Sequence[StopNotice], until_s: float = math.inf
) -> bool:
    """Block until `condition` holds; return False if the instant `until_s` comes first.

    The condition is checked again whenever one of `events` is set.
    """
    if threading.current_thread() is not threading.main_thread():
        return _wait_on_lock(condition, events, until_s, _SLEEP_MAX_S)
    # Most waits are short, and end without touching the wakeup descriptor.
    short_until_s = min(until_s, monotonic_s() + _HANDLER_DELAY_S)
    if _wait_on_lock(condition, events, short_until_s, _HANDLER_DELAY_S):
        return True
    if monotonic_s() >= until_s:
        return False
    try:
        pipe = SignalPipe()
    except OSError:  # A server that has run out of descriptors must still be able to stop.
        return _wait_on_lock(condition, events, until_s, _HANDLER_DELAY_S)
    with contextlib.closing(pipe), waking(events, pipe.wake):
        step_s = _SLEEP_MAX_S if pipe.receive_signals() else _HANDLER_DELAY_S
        pipe.sleep(0.0)  # After this system call, Python handles a signal that preceded the pipe.
        return _sleep_until(condition, pipe.sleep, until_s, step_s)


@contextlib.contextmanager
def waking(events: Sequence[StopNotice], wake: Callable[[], object]) -> Iterator[None]:
    """Call `wake` whenever one of `events` is set, until the `with` block ends."""
    with contextlib.ExitStack() as stack:
        for event in events:
            stack.enter_context(event.waking(wake))
        yield


def _wait_on_lock(
    condition: Callable[[], bool], events: Sequence[StopNotice], until_s: float, step_s: float
) -> bool:
    wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()

    def sleep(timeout_s: float) -> None:
        with contextlib.suppress(queue.Empty):
            wakeups.get(timeout=timeout_s)

    with waking(events, lambda: wakeups.put(None)):
        return _sleep_until(condition, sleep, until_s, step_s)


def _sleep_until(
    condition: Callable[[], bool], sleep: Callable[[float], None], until_s: float, step_s: float
) -> bool:
    while not condition():
        left_s = until_s - monotonic_s()
        if left_s <= 0.0:
            return False
        sleep(min(left_s, step_s))
    return True
