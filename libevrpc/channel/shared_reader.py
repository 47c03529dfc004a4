"""The shared reader: the one thread at a time that reads a connection for all its calls.

Callers send their requests themselves, and they also do the reading, so that a call needs no other
thread.

- A caller that finds no reader becomes the reader. It reads until its own call is done, then it
  hands the reading over.
- A caller that finds a reader joins the waiters and sleeps. It is woken when its call is done, or
  when it is made the reader.
- A caller that has read for `_TURN_S` goes on with a *long read*, from which other threads can wake
  it. Meanwhile the background loop stops checking whether the connection is idle. The caller does
  not leave the reading to that loop, which a program's callback may block.
- The background loop is the reader while futures are pending: their `on_done` runs there. It is
  also the reader of an idle connection, so that a GOAWAY or the end is noticed.
- An asyncio loop watches the socket, and is the reader only for one read at a time. If that loop is
  blocked, the connection is idle, and the background loop reads it. On systems other than Linux,
  the background loop reads for coroutines as it does for futures.

The code depends on these rules:

1. `lock` is locked while there is a reader, and also before there is a socket and after the
   connection has ended. A hand-over to a waiter or to the loop does not release it.
2. Only the reader reads the socket.
3. While a caller, a future or a coroutine waits, there is a reader or a watcher. A new call sets
   `wanted` before its thread tries the lock; a reader without a successor releases the lock before
   it reads `wanted` again. So at least one of the two threads notices the other.

An exception such as Ctrl-C may interrupt a caller anywhere; `ClientCall.stage` says where. If the
thread slept, its call is removed, and it hands over if it was the reader. If it ran, shared state
may be half changed, so the connection ends and all sleeping callers are woken.
"""

import threading
import weakref
from collections.abc import Callable, Sized
from typing import Any, Protocol, cast

from libevrpc.channel.pending import (
    FINISHED,
    READING,
    RUNNING,
    WAITING,
    CallFailure,
    CallLoop,
    CallStage,
    ClientCall,
    PendingCalls,
)
from libevrpc.channel.sleeping import ReaderWakeup, next_step_s, sleep_until
from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno
from libevrpc.native import Lock, replaceable
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.transport import Transport
from libevrpc.net.wakeups import new_wakeup
from libevrpc.protocols.engine import PlainFrames
from libevrpc.protocols.events import Reply
from libevrpc.system import system
from libevrpc.system.polling import ReadPoll

_FRESH_S = 0.001
"""A connection that was read this recently is not read again before a request is sent."""
_TURN_S = 0.5
"""How long a caller reads before it spends a descriptor on a long read. Until then only the socket
wakes it, so a call that another thread ends returns at most this much later."""
_READS_MAX = 16
"""The socket is read at most this often before calls expire: the loop has other connections too."""
_INTERRUPTED = CallFailure(Errno.FAILED_SOCKET, "a caller or reader was interrupted", sent=True)


class ReaderOwner(Protocol):
    """The connection that is read."""

    down: CallFailure | None

    def receive(self, data: bytes) -> None:
        """Take the bytes that follow the plain replies of a read; there may be none."""

    def on_eof(self) -> None:
        """End the connection: the server has closed it."""

    def expire(self, call: ClientCall) -> None:
        """See `PendingOwner`."""

    def abandon(self, call: ClientCall) -> None:
        """Give up a call whose thread was interrupted by an exception."""

    def end(self, failure: CallFailure) -> None:
        """End the connection."""


class Watcher(CallLoop, Protocol):
    """An asyncio loop that watches sockets; see `AsyncioLoop`."""

    readers: dict[int, Any]

    def prepare(self) -> object:
        """Let any thread call `watch` from now on."""

    def watch(self, fd: int, reader: SharedReader) -> None:
        """Call `reader.on_readable` while `fd` is readable."""

    def unwatch(self, fd: int) -> None:
        """Stop watching `fd`."""


@replaceable
class ReaderCore:
    """What a caller or an asyncio loop does that finds no other reader.

    Args:
        fresh_s, turn_s: see `_FRESH_S` and `_TURN_S`.

    Attributes:
        transport, fd: set before `lock` is first released.
        frames: of the engine, if the next bytes begin a frame.
        reader: the call whose thread reads.
        last_read_s: when a byte last arrived.
        wanted: another call may need a reader, or the connection has ended.
    """

    __slots__ = (
        "_fresh_s",
        "_poll",
        "_turn_s",
        "fd",
        "frames",
        "last_read_s",
        "lock",
        "owner",
        "pending",
        "reader",
        "transport",
        "wanted",
    )

    owner: ReaderOwner
    transport: Transport

    # What the subclass does for the other cases:
    run_as_waiter: Callable[[ClientCall, Sized], None]
    read_long: Callable[[ClientCall], None]
    hand_over: Callable[[], None]
    expire: Callable[[ClientCall], None]
    read_for: Callable[[ClientCall], None]
    pause_watcher: Callable[[Watcher], None]
    end_after_interrupt: Callable[[], None]

    def __init__(
        self, pending: PendingCalls, lock: threading.Lock, fresh_s: float, turn_s: float
    ) -> None:
        self.pending = pending
        self.lock = lock
        self._fresh_s = fresh_s
        self._turn_s = turn_s
        self.frames: PlainFrames | None = None
        self.reader: ClientCall | None = None
        self.last_read_s = 0.0
        self.fd = -1
        self.wanted = False
        self._poll: ReadPoll | None = None

    def run(self, call: ClientCall, frame: Sized, /) -> None:
        """Send `frame` and wait until `call` is done, at the latest at its deadline."""
        try:
            if not self.lock.acquire(False):
                self.run_as_waiter(call, frame)
                return
            self.reader = call
            # What has arrived since the last call may be a GOAWAY, or the end.
            was_idle = monotonic_s() - self.last_read_s > self._fresh_s
            if was_idle and self._is_readable(0.0):
                self.read()
            if not self.pending.launch(call, frame):
                self.hand_over()
            elif not self.read_until_done(call):
                self.read_long(call)
        except BaseException:  # Ctrl-C, or another exception of a signal handler
            self.owner.abandon(call)
            raise

    def start(self, call: ClientCall, frame: Sized | None, /) -> bool:
        """Do `PendingCalls.start`, and make sure that the reply is read."""
        try:
            started = self.pending.start(call, frame)
            loop: Any = call.loop
            if started and (loop is None or loop.readers.get(self.fd) is not self):
                self.read_for(call)
        except BaseException:
            self.pending.forget(call)
            self.owner.abandon(call)
            raise
        return started

    def on_readable(self, loop: Watcher, /) -> None:
        """Read once for an asyncio loop that watches the socket, unless there is a reader."""
        if not self.lock.acquire(False):
            self.pause_watcher(loop)
            return
        try:
            self.read()
        except BaseException:  # such as Ctrl-C
            self.end_after_interrupt()
            raise
        finally:
            self.release()

    def read_until_done(self, call: ClientCall, /) -> bool:
        """Read until `call` is done or its deadline has come, then hand the reading over.

        Returns:
            False if the caller's turn has ended first. Its thread is still the reader then.
        """
        self.reader = call
        turn_ends_s = 0.0
        while not call.done:
            now_s = monotonic_s()
            if now_s >= call.deadline_s:
                self.expire(call)
                break
            if not turn_ends_s:
                turn_ends_s = now_s + self._turn_s
            elif now_s >= turn_ends_s:
                return False
            call.stage = READING
            ready = self._is_readable(min(call.deadline_s, turn_ends_s) - now_s)
            call.stage = RUNNING
            if ready:
                self.read()
        self.release()
        call.stage = FINISHED
        return True

    def release(self) -> None:
        """Stop being the reader; see rule 3."""
        if not self.wanted:
            reader = self.reader
            self.reader = None
            self.lock.release()
            if not (self.wanted and self.lock.acquire(False)):  # type: ignore[unreachable]
                return
            self.reader = reader  # type: ignore[unreachable]
        self.hand_over()

    def read(self) -> None:
        """Read once, and complete the calls whose replies have arrived. The reader."""
        data = self.transport.receive()
        if data:
            self.take(data)
        elif data is not None:
            self.owner.on_eof()

    def take(self, data: bytes, /) -> None:
        """Complete the calls whose replies are in `data`. The reader."""
        self.last_read_s = monotonic_s()
        replies: list[Reply] = []
        end = 0
        if self.frames is not None:
            end = self.frames.cut(data, 0, replies)
        for reply in replies:
            self.pending.answer(reply)
        if end < len(data) or self.pending.transport is None:
            self.owner.receive(data[end:])

    def _is_readable(self, wait_s: float) -> bool:
        if self._poll is None:
            self._poll = system.poll_readable(self.fd)
        return bool(self._poll.poll(wait_s * 1000.0))


class SharedReader(ReaderCore):
    """See the module. Thread-safe, unless marked otherwise.

    Attributes:
        loop_reads: the background loop is the reader.
        reads_long: a caller is in a long read.
        after_long_read: runs on the background loop after each long read.
    """

    after_long_read: Callable[[], None]

    def __init__(self, owner: ReaderOwner, loop: EventLoop, pending: PendingCalls) -> None:
        super().__init__(pending, Lock(), _FRESH_S, _TURN_S)
        self.lock.acquire()
        self.loop_reads = False
        self.reads_long = False
        self.owner = owner
        self._loop = loop
        self._reading_over = False  # no thread will read again
        self._shut = False  # the transport has shut the socket
        # Unlike in `waiters`, a call stays here until its own thread is awake again.
        self._sleepers: dict[ClientCall, None] = {}
        self._choice_lock = threading.RLock()  # reentrant for signal handlers that make calls
        self._watch_lock = threading.Lock()  # guards the watchers, `fd` and `_shut`
        self._watchers: weakref.WeakSet[Watcher] = weakref.WeakSet()
        self._paused_watchers: weakref.WeakSet[Watcher] = weakref.WeakSet()  # they found a reader

    def expire(self, call: ClientCall) -> None:
        """Fail the call of this thread at its deadline."""
        with self.pending.keeping_place():
            self.pending.take(call)
            self.owner.expire(call)
        call.done = True

    def hand_over(self) -> None:
        """Make a waiter the reader, or the loop if futures are pending; else release the lock."""
        pending = self.pending
        while True:
            self.wanted = False  # before the reasons are read
            if self.owner.down is not None:
                self._reading_over = True
                self.wanted = True
                if not self._loop.post(self._close_descriptor):  # the last client has closed
                    self._close_descriptor()
                return
            if pending.waiters:
                self.wanted = True
                if self._make_waiter_read():
                    return
                continue
            reader = self.reader
            self.reader = None
            if pending.futures and self._loop.post(self._read_on_loop):
                return
            self.lock.release()
            if self._paused_watchers:
                self._resume_watchers()
            if not (self.wanted and self.lock.acquire(False)):
                return
            self.reader = reader  # this thread is the reader again

    def _make_waiter_read(self) -> bool:
        """Make the newest waiter the reader; return False if it has left meanwhile."""
        try:
            with self._choice_lock:  # a waiter that leaves meanwhile must find `made_reader`
                waiter, _ = self.pending.waiters.popitem()
                self.reader = None
                waiter.made_reader = True
            waiter.wake()
        except KeyError:
            return False
        except BaseException:  # such as Ctrl-C
            self.end_after_interrupt()
            raise
        return waiter.stage is not CallStage.INTERRUPTED

    # -- long reads ---------------------------------------------------------------------

    def read_long(self, call: ClientCall) -> None:
        """Go on with `read_until_done` after the caller's first turn."""
        while True:
            self._read_with_wakeup(call)
            if self.read_until_done(call):
                return

    def _read_with_wakeup(self, call: ClientCall) -> None:
        """Read until `call` is done or its deadline has come, if a descriptor is available."""
        try:
            wakeup = ReaderWakeup()
        except OSError:
            return
        try:
            self.reads_long = True
            call.wakeup = wakeup  # before `done` is read; a thread that ends it does the reverse
            poll = system.poll_readable(self.fd, wakeup.fd)
            while not call.done and monotonic_s() < call.deadline_s:
                call.stage = READING
                ready = poll.poll(next_step_s(call.deadline_s) * 1000.0)
                call.stage = RUNNING
                if ready and not call.done:
                    self.read()
        finally:
            self.reads_long = False
            wakeup.close()
            self._loop.post(self.after_long_read)

    # -- callers that wait --------------------------------------------------------------

    def run_as_waiter(self, call: ClientCall, frame: Sized) -> None:
        """Do `run` while another thread is the reader."""
        wakeup = self._join_waiters(call)
        if not self.pending.launch(call, frame):
            self._leave_waiters(call)
            if call.made_reader:
                self.hand_over()
            return
        if self.lock.acquire(False):  # the last reader had not seen this waiter
            self.reader = call
            self._leave_waiters(call)
        elif not self._sleep(call, wakeup):
            return
        if not self.read_until_done(call):
            self.read_long(call)

    def _join_waiters(self, call: ClientCall) -> threading.Lock:
        """Add the call to the waiters, and return the lock on which its thread sleeps."""
        wakeup = new_wakeup()
        call.wakeup = wakeup
        self._sleepers[call] = None
        self.pending.waiters[call] = None
        self.wanted = True
        return wakeup

    def _sleep(self, call: ClientCall, wakeup: threading.Lock) -> bool:
        """Sleep until `call` is done; return True if this thread was made the reader first."""
        call.stage = WAITING
        woken = sleep_until(wakeup.acquire, call.deadline_s)
        call.stage = RUNNING
        if woken:
            del self._sleepers[call]
        else:
            self._leave_waiters(call)
        if call.made_reader:
            self.reader = call
            call.made_reader = False
            return True
        if not call.done:
            self.expire(call)
        call.stage = FINISHED
        return False

    def _leave_waiters(self, call: ClientCall) -> None:
        """Remove the call from the waiters. Afterwards no thread changes its `made_reader`."""
        self._sleepers.pop(call, None)
        # Outside of the lock: a signal handler that makes a call here would block the reader.
        if self.pending.waiters.pop(call, self) is None:
            return
        with self._choice_lock:  # a thread that has chosen the call holds it until `made_reader`
            return

    def clean_up(self, call: ClientCall) -> None:
        """Remove a call whose thread was interrupted by an exception, wherever that was."""
        self.pending.take(call)
        self._sleepers.pop(call, None)
        if call.stage is FINISHED:
            return
        if call.stage is RUNNING:
            self.end_after_interrupt()
            # The call may be a waiter or not. If another thread makes it the reader now, that
            # thread finds INTERRUPTED and hands over itself. This thread may do so as
            # well: on a connection that has ended, a second hand-over changes nothing.
            call.stage = CallStage.INTERRUPTED
            self.pending.waiters.pop(call, None)
        elif call.stage is WAITING:
            self._leave_waiters(call)
        if self.reader is call or call.made_reader:
            self.hand_over()

    def end_after_interrupt(self) -> None:
        """End the connection: data may be read and not decoded, or a hand-over be done in part."""
        self.owner.end(_INTERRUPTED)
        # This thread may have taken a call from `calls` or `waiters` without waking its caller.
        with self._choice_lock:
            for call in list(self._sleepers):
                if call.reply is None and call.failure is None:
                    call.failure = _INTERRUPTED
                call.done = True
                self.pending.waiters.pop(call, None)
                call.wake()

    # -- calls that no thread waits for -------------------------------------------------

    def read_for(self, call: ClientCall) -> None:
        """Make sure that the reply to a call with `on_done` is read. On its loop, if it has one."""
        if call.loop is not None and system.is_linux:
            self._watch(cast("Watcher", call.loop))
        elif not self.loop_reads:
            self.wanted = True
            if self.lock.acquire(False):
                self.hand_over()

    def pause_watcher(self, loop: Watcher) -> None:
        """Stop a loop from watching until the reader hands over: it would spin meanwhile."""
        with self._watch_lock:
            self._unwatch(loop)
            self._paused_watchers.add(loop)
        self.wanted = True
        if self.lock.acquire(False):
            self.hand_over()

    def _watch(self, loop: Watcher) -> None:
        with self._watch_lock:
            if self.fd < 0:  # there is no socket yet: the first hand-over resumes it
                loop.prepare()
                self._paused_watchers.add(loop)
            elif not self._shut and loop not in self._watchers:
                self._paused_watchers.discard(loop)
                self._watchers.add(loop)
                loop.watch(self.fd, self)

    def _unwatch(self, loop: Watcher) -> None:
        if loop in self._watchers:
            self._watchers.discard(loop)
            loop.unwatch(self.fd)

    def _resume_watchers(self) -> None:
        with self._watch_lock:
            loops = list(self._paused_watchers)
            self._paused_watchers.clear()
        if self.pending.awaited:
            for loop in loops:
                self._watch(loop)

    # -- the background loop: loop thread -----------------------------------------------

    def begin(self, transport: Transport) -> None:
        """Take the socket; `hand_over` follows."""
        self.transport = transport
        self.last_read_s = monotonic_s()
        with self._watch_lock:
            self.fd = transport.sock.fileno()

    def read_on_loop_if_free(self) -> None:
        """Make the loop the reader, unless there is one."""
        if not self.loop_reads and self.lock.acquire(False):
            self._read_on_loop()

    def read_arrived(self) -> None:
        """Read what is in the socket already, unless there is a reader."""
        if self.lock.acquire(False):
            try:
                for _ in range(_READS_MAX):
                    before_s = self.last_read_s
                    self.read()
                    if self.last_read_s == before_s or self.owner.down is not None:
                        break
            except BaseException:  # such as Ctrl-C
                self.end_after_interrupt()
                raise
            finally:
                self.release()

    def let_callers_read(self) -> bool:
        """Hand the reading over from the loop; return False if the loop is not the reader."""
        if not self.loop_reads or self.owner.down is not None:
            return False
        self.loop_reads = False
        self.transport.pause_reading()
        self.hand_over()
        return True

    def on_shut(self) -> None:
        """Close the descriptor as soon as no thread reads it any more."""
        with self._watch_lock:
            self._shut = True
            self.wanted = True
            for loop in list(self._watchers):
                self._unwatch(loop)
        if self.loop_reads or self.lock.acquire(False):
            self.loop_reads = False
            self._reading_over = True
        self._close_descriptor()

    def _read_on_loop(self) -> None:
        if self.owner.down is not None:
            self.hand_over()
        else:
            self.loop_reads = True
            self.transport.resume_reading()

    def _close_descriptor(self) -> None:
        if self._shut and self._reading_over:
            self.transport.release()
