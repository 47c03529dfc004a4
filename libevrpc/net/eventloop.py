"""The event loop: one thread, one epoll set, one wake-up pipe, one timer heap.

Other threads reach a loop by `post` alone. The methods marked "Loop thread only" must be called on
the loop's own thread.
"""

from __future__ import annotations

import logging
import os
import select
import threading
import time
from collections import deque
from collections.abc import Callable
from contextvars import Context
from typing import Protocol

from libevrpc.net.timers import Timer, TimerHeap
from libevrpc.observe.failures import log_failure
from libevrpc.observe.tracebacks import escape_traceback

__all__ = ["READ", "WRITE", "EventLoop", "Watched", "on_any_loop"]

log = logging.getLogger(__name__)
log.addFilter(escape_traceback)

READ = select.EPOLLIN
WRITE = select.EPOLLOUT

_JOBS_PER_TURN_MAX = 10_000
"""Posted jobs run in one turn; the others run in the next, after the sockets had their turn."""
_LAST_ROUNDS_MAX = 100
"""Rounds of posted jobs that a stopping loop still runs, each posted by the one before."""
_EVENTS_MAX = 1024
"""Ready descriptors taken in one turn; the others are still ready in the next."""
_FAILED_TURN_S = 0.1
"""Pause after a failure of the loop itself, so that a lasting one does not fill the log."""
_DRAIN_BYTES = 4096
_SLEEP_S_MAX = 86_400.0
"""epoll takes its time-out as milliseconds in 32 bits."""

_loop_threads: dict[int, EventLoop] = {}
# A forked child has no loop threads, and the system may give their numbers to its own threads.
os.register_at_fork(after_in_child=_loop_threads.clear)


def on_any_loop() -> bool:
    """Return True on the thread of any loop, which must not block. Ask before blocking."""
    thread = threading.get_ident()
    return thread in _loop_threads and not _loop_threads[thread].give_up_role()


class Watched(Protocol):
    """The owner of a descriptor that a loop watches. Called on the loop thread."""

    def on_readable(self) -> None:
        """Read without blocking; errors and hang-ups are reported here, too."""

    def on_writable(self) -> None:
        """Write without blocking."""


class EventLoop:
    """A thread that waits for descriptors, timers and posted jobs, and handles them in turn.

    An exception in a job or callback is logged and affects nothing else.

    Attributes:
        now_s: the loop's clock, read once a turn (monotonic seconds). Loop thread only.
        end_turn: called after the descriptors, jobs and timers of each turn while it is set. It
            returns the seconds after which it is called at the latest, or None to be unset.
            Loop thread only.
    """

    __slots__ = (
        "_closed",
        "_inbox_lock",
        "_jobs",
        "_poll",
        "_poller",
        "_sleeping",
        "_stopping",
        "_thread",
        "_timers",
        "_wakeup",
        "_watched",
        "end_turn",
        "name",
        "now_s",
    )

    def __init__(self, name: str) -> None:
        self.name = name
        self.now_s = time.monotonic()
        self.end_turn: Callable[[], float | None] | None = None
        self._poller = select.epoll()  # level-triggered; `selectors` would double a turn's cost
        self._poll: Callable[[float, int], list[tuple[int, int]]] = self._poller.poll
        self._wakeup = WakeupPipe()
        self._poller.register(self._wakeup.fileno(), READ)
        self._watched: dict[int, Watched] = {}
        self._timers = TimerHeap()
        self._inbox_lock = threading.Lock()
        self._jobs: deque[Callable[[], object]] = deque()
        self._sleeping = False
        self._closed = False
        self._stopping = False
        # From Python 3.14 on, a thread may inherit the context of the handler that starts it.
        self._thread = threading.Thread(
            target=Context().run, args=(self._run,), name=name, daemon=True
        )

    # -- any thread ---------------------------------------------------------------------

    def start(self) -> None:
        """Start the thread. Once."""
        self._thread.start()

    def post(self, job: Callable[[], object]) -> bool:
        """Queue `job` for the loop thread; return False if the loop is closed. Any thread.

        A job that was accepted always runs, even if the loop is stopped meanwhile. The queue is
        bounded by what posts to it: connections, calls and timers all have limits.
        """
        with self._inbox_lock:  # `_close_inbox` takes it, too: no byte goes to a closed pipe
            if self._closed:
                return False
            self._jobs.append(job)
            if self._sleeping:
                self._sleeping = False
                self._wakeup.wake()
        return True

    def on_loop(self) -> bool:
        """Return True on this loop's thread. Any thread."""
        return threading.get_ident() == self._thread.ident

    def give_up_role(self) -> bool:
        """Let another thread run the loop from now on; return False if that is not possible."""
        return False

    def stop(self, timeout_s: float | None = None) -> bool:
        """Run the queued jobs, close the loop, join its thread. Any other thread; repeatable.

        Returns False if the thread was still running after `timeout_s`. The loop does not close
        the descriptors that it still watches: their owners do that before.
        """
        if self._thread.ident is None:
            if not self._closed:
                self._close_inbox()
                self._poller.close()
            return True
        self.post(self._begin_stop)
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def stop_soon(self) -> None:
        """Stop the loop after this turn; return at once. Any thread, the loop's own included."""
        self.post(self._begin_stop)

    def abandon(self) -> None:
        """Close the descriptors and drop the rest. In a forked child, which has no loop thread."""
        self._inbox_lock = threading.Lock()  # a thread of the parent may hold the old one
        self._jobs.clear()
        self._watched.clear()
        if not self._closed:
            self._closed = True
            self._wakeup.close()
        self._poller.close()

    # -- loop thread --------------------------------------------------------------------

    def call_at(self, deadline_s: float, callback: Callable[[], object]) -> Timer:
        """Run `callback` when the loop's clock reaches `deadline_s`. Loop thread only."""
        self.assert_on_loop()
        return self._timers.arm(deadline_s, callback)

    def cancel(self, timer: Timer) -> None:
        """Cancel a timer of this loop. Loop thread only."""
        self._timers.cancel(timer)

    def watch(self, fd: int, wanted: int, owner: Watched) -> None:
        """Call `owner` when `fd` is ready for READ or WRITE, as `wanted`. Loop thread only."""
        self.assert_on_loop()
        self._poller.register(fd, wanted)
        self._watched[fd] = owner

    def rewatch(self, fd: int, wanted: int) -> None:
        """Change what `fd` is watched for. Loop thread only."""
        self._poller.modify(fd, wanted)

    def unwatch(self, fd: int) -> None:
        """Stop watching `fd`, before it is closed. Loop thread only."""
        self.assert_on_loop()
        if self._watched.pop(fd, None) is not None:
            self._poller.unregister(fd)

    def assert_on_loop(self) -> None:
        """Fail on any other thread: that is a mistake in this library, never the user's."""
        assert threading.get_ident() == self._thread.ident, f"not on loop {self.name}"

    # -- the thread ---------------------------------------------------------------------

    def _run(self) -> None:
        self._enter_thread()
        try:
            while not self._stopping:
                try:
                    self._turn_until_stopped()
                except Exception:  # noqa: BLE001 - it is logged
                    if self._closed:  # a callback has forked, and this is the child
                        return
                    log_failure(log, "turn of the loop failed loop=%s", self.name)
                    threading.Event().wait(_FAILED_TURN_S)
            self._close()
        finally:
            _loop_threads.pop(threading.get_ident(), None)

    def _enter_thread(self) -> None:
        _loop_threads[threading.get_ident()] = self

    def _close(self) -> None:
        for _ in range(_LAST_ROUNDS_MAX):  # jobs that end connections post further ones
            if not self._jobs:
                break
            self._run_jobs(len(self._jobs))
        self._close_inbox()
        self._run_jobs(len(self._jobs))  # accepted before the inbox closed
        self._poller.close()

    def _turn_until_stopped(self) -> None:
        poll, monotonic = self._poll, time.monotonic
        jobs, timers, watched = self._jobs, self._timers, self._watched
        longest_s = _SLEEP_S_MAX
        # Not `while not self._stopping`: CPython 3.11 specializes a running function only at
        # unconditional jumps.
        while True:
            # Set before `jobs` is read, and `post` reads it after it has added its job: one of the
            # two threads notices the other.
            self._sleeping = True
            sleep_s = timers.earliest_s - monotonic()
            if jobs or sleep_s < 0.0:
                sleep_s = 0.0
            # CPython rounds up to whole milliseconds, so a timer that is almost due causes no spin.
            ready = poll(sleep_s if sleep_s < longest_s else longest_s, _EVENTS_MAX)
            self._sleeping = False
            self.now_s = now_s = monotonic()
            for fd, mask in ready:
                owner = watched.get(fd)
                if owner is None:  # the pipe, or unwatched by an earlier callback of this turn
                    if fd == self._wakeup.fileno():
                        self._wakeup.drain()
                    continue
                try:
                    if mask != WRITE:  # errors and hang-ups are reported as both
                        owner.on_readable()
                    if mask != READ and watched.get(fd) is owner:
                        owner.on_writable()
                except BaseException:  # noqa: BLE001 - sys.exit() must not end the loop
                    log_failure(log, "loop callback failed loop=%s owner=%r", self.name, owner)
            if jobs:
                self._run_jobs(min(len(jobs), _JOBS_PER_TURN_MAX))
            if timers.earliest_s <= now_s:
                for callback in timers.pop_due(now_s):
                    self._guarded(callback)
            if self.end_turn is not None:
                try:
                    again_s = self.end_turn()
                except BaseException:  # noqa: BLE001 - it is logged
                    log_failure(log, "loop hook failed loop=%s hook=%r", self.name, self.end_turn)
                else:
                    if again_s is None:
                        self.end_turn, again_s = None, _SLEEP_S_MAX
                    longest_s = again_s
            if self._stopping:
                return

    def _run_jobs(self, count: int) -> None:
        for _ in range(count):
            self._guarded(self._jobs.popleft())

    def _guarded(self, callback: Callable[[], object]) -> None:
        try:
            callback()
        except BaseException:  # noqa: BLE001 - it is logged
            log_failure(log, "loop callback failed loop=%s callback=%r", self.name, callback)

    def _begin_stop(self) -> None:
        self._stopping = True

    def _close_inbox(self) -> None:
        with self._inbox_lock:
            self._closed = True
            self._sleeping = False
            self._wakeup.close()


class WakeupPipe:
    """A pipe that wakes a loop: its read end is among the descriptors that the loop polls.

    One byte or many mean the same: there are jobs. So nothing is lost if the pipe is full.
    """

    __slots__ = ("_read_fd", "_write_fd")

    def __init__(self) -> None:
        self._read_fd, self._write_fd = os.pipe()
        os.set_blocking(self._read_fd, False)
        os.set_blocking(self._write_fd, False)

    def fileno(self) -> int:
        """Return the read end, for the poller."""
        return self._read_fd

    def wake(self) -> None:
        """Wake the loop. Any thread, before `close`."""
        try:
            os.write(self._write_fd, b"!")
        except BlockingIOError:
            return  # the pipe is full, so the loop will wake anyway

    def drain(self) -> None:
        """Empty the pipe. Loop thread only."""
        try:
            while len(os.read(self._read_fd, _DRAIN_BYTES)) == _DRAIN_BYTES:
                continue
        except BlockingIOError:
            return  # it was empty, or held exactly a multiple of `_DRAIN_BYTES`

    def close(self) -> None:
        """Close both ends. Once."""
        os.close(self._read_fd)
        os.close(self._write_fd)
