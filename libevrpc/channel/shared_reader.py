"""The shared reader: the one thread at a time that reads a connection for all its calls.

Callers send their requests themselves, and they also do the reading, so that a call needs no other
thread.

- A caller that finds no reader becomes the reader. It reads until its own call is done, then it
  hands the reading over.
- A caller that finds a reader joins the waiters and sleeps. It is woken when its call is done, or
  when it is made the reader.
- The background loop is the reader while futures are pending: their `on_done` runs there. It is
  also the reader of an idle connection, so that a GOAWAY or the end is noticed.
- An asyncio loop watches the socket, and is the reader only for one read at a time. If that loop is
  blocked, the connection is idle, and the background loop reads it.

The code depends on these rules:

1. `lock` is locked while there is a reader, and also before there is a socket and after the
   connection has ended. A hand-over to a waiter or to the loop does not release it.
2. Only the reader reads the socket.
3. While a caller, a future or a coroutine waits, there is a reader or a watcher. A new call sets
   `wanted` before its thread tries the lock; a reader without a successor releases the lock before
   it reads `wanted` again. So at least one of the two threads notices the other.

An exception such as Ctrl-C may interrupt a caller anywhere; `ClientCall.stage` says where. If the
thread slept, its call is removed, and it hands over if it was the reader. If it ran, shared state
may be half changed, and the connection ends.
"""

from __future__ import annotations

import select
import threading
import weakref
from collections.abc import Callable, Sized
from typing import Any, Protocol

from libevrpc.channel.pending import CallFailure, CallStage, ClientCall, PendingCalls
from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno
from libevrpc.native import Lock, replaceable
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.transport import Transport
from libevrpc.protocols.engine import PlainFrames
from libevrpc.protocols.events import Reply

_FRESH_S = 0.001
"""A connection that was read this recently is not read again before a request is sent."""
_WAKE_S = 0.5
"""How often a reader or a waiter checks whether another thread has ended its call."""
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


@replaceable
class ReaderCore:
    """What a caller does that finds no other reader.

    Args:
        stages: RUNNING, READING and FINISHED.
        times_s: `_FRESH_S` and `_WAKE_S`.

    Attributes:
        transport, fd: set before `lock` is first released.
        frames: of the engine, if the next bytes begin a frame.
        reader: the call whose thread reads.
        last_read_s: when a byte last arrived.
        wanted: another call may need a reader, or the connection has ended.
    """

    __slots__ = (
        "_poll",
        "_stages",
        "_times_s",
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
    hand_over: Callable[[], None]
    expire: Callable[[ClientCall], None]

    def __init__(
        self,
        pending: PendingCalls,
        lock: threading.Lock,
        stages: tuple[CallStage, CallStage, CallStage],
        times_s: tuple[float, float],
    ) -> None:
        self.pending, self.lock, self._stages, self._times_s = pending, lock, stages, times_s
        self.frames: PlainFrames | None = None
        self.reader: ClientCall | None = None
        self.last_read_s, self.fd, self.wanted = 0.0, -1, False
        self._poll: select.poll | None = None

    def run(self, call: ClientCall, frame: Sized, /) -> None:
        """Send `frame` and wait until `call` is done, at the latest at its deadline."""
        try:
            if not self.lock.acquire(False):
                self.run_as_waiter(call, frame)
                return
            self.reader = call
            # What has arrived since the last call may be a GOAWAY, or the end.
            if monotonic_s() - self.last_read_s > self._times_s[0] and self._is_readable(0.0):
                self.read()
            if self.pending.launch(call, frame):
                self.read_until_done(call)
            else:
                self.hand_over()
        except BaseException:  # Ctrl-C, or another exception of a signal handler
            self.owner.abandon(call)
            raise

    def read_until_done(self, call: ClientCall, /) -> None:
        """Read until `call` is done or its deadline has come, then hand the reading over."""
        running, reading, finished = self._stages
        self.reader = call
        while not call.done:
            wait_s = call.deadline_s - monotonic_s()
            if wait_s <= 0.0:
                self.expire(call)
                break
            call.stage = reading
            ready = self._is_readable(min(wait_s, self._times_s[1]))
            call.stage = running
            if ready:
                self.read()
        self.release()
        call.stage = finished

    def release(self) -> None:
        """Stop being the reader; see rule 3."""
        if not self.wanted:
            reader, self.reader = self.reader, None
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
        end = 0 if self.frames is None else self.frames.cut(data, 0, replies)
        for reply in replies:
            self.pending.answer(reply)
        if end < len(data) or self.pending.transport is None:
            self.owner.receive(data[end:])

    def _is_readable(self, wait_s: float) -> bool:
        if self._poll is None:
            self._poll = select.poll()
            self._poll.register(self.fd, select.POLLIN)
        return bool(self._poll.poll(wait_s * 1000.0))


class SharedReader(ReaderCore):
    """See the module. Thread-safe, unless marked otherwise.

    Attributes:
        loop_reads: the background loop is the reader.
    """

    def __init__(self, owner: ReaderOwner, loop: EventLoop, pending: PendingCalls) -> None:
        stages = CallStage.RUNNING, CallStage.READING, CallStage.FINISHED
        super().__init__(pending, Lock(), stages, (_FRESH_S, _WAKE_S))
        self.lock.acquire()
        self.loop_reads = False
        self.owner, self._loop = owner, loop
        self._reading_over = False  # no thread will read again
        self._shut = False  # the transport has shut the socket
        self._choice_lock = threading.RLock()  # reentrant for signal handlers that make calls
        self._watch_lock = threading.Lock()  # of the next two, and of closing the descriptor
        self._watchers: weakref.WeakSet[Any] = weakref.WeakSet()  # asyncio loops
        self._paused_watchers: weakref.WeakSet[Any] = weakref.WeakSet()  # they found a reader

    def expire(self, call: ClientCall) -> None:
        """Fail the call of this thread at its deadline."""
        self.pending.take(call)
        self.owner.expire(call)
        call.done = True

    def hand_over(self) -> None:
        """Make a waiter the reader, or the loop if futures are pending; else release the lock."""
        pending = self.pending
        while True:
            self.wanted = False  # before the reasons are read
            if self.owner.down is not None:
                self._reading_over = self.wanted = True
                if not self._loop.post(self._close_descriptor):  # the last client has closed
                    self._close_descriptor()
                return
            if pending.waiters:
                self.wanted = True
                with self._choice_lock:  # a waiter that leaves meanwhile must find `made_reader`
                    try:
                        waiter, _ = pending.waiters.popitem()
                    except KeyError:  # the last one has just left
                        continue
                    self.reader, waiter.made_reader = None, True
                assert waiter.wakeup is not None
                waiter.wakeup.release()
                if waiter.stage is CallStage.INTERRUPTED:
                    continue
                return
            reader, self.reader = self.reader, None
            if pending.futures and self._loop.post(self._read_on_loop):
                return
            self.lock.release()
            if self._paused_watchers:
                self._resume_watchers()
            if not (self.wanted and self.lock.acquire(False)):
                return
            self.reader = reader  # this thread is the reader again

    # -- callers that wait --------------------------------------------------------------

    def run_as_waiter(self, call: ClientCall, frame: Sized) -> None:
        """Do `run` while another thread is the reader."""
        call.wakeup = wakeup = threading.Lock()
        wakeup.acquire()
        self.pending.waiters[call] = None
        self.wanted = True
        if not self.pending.launch(call, frame):
            if not self._leave_waiters(call) and call.made_reader:
                self.hand_over()
        elif self.lock.acquire(False):  # the last reader had not seen this waiter
            if self._leave_waiters(call):
                self.read_until_done(call)
            else:  # its call is done; no other thread can have made it the reader
                self.hand_over()
        else:
            call.stage = CallStage.WAITING
            while True:  # in steps: the thread that has to wake this one may be interrupted
                left_s = max(0.0, call.deadline_s - monotonic_s())
                woken = wakeup.acquire(timeout=min(left_s, _WAKE_S))
                if woken or call.done or left_s <= _WAKE_S:
                    break
            call.stage = CallStage.RUNNING
            if not woken and self._leave_waiters(call) and not call.done:
                self.expire(call)
            elif call.made_reader:
                self.reader, call.made_reader = call, False
                self.read_until_done(call)
            call.stage = CallStage.FINISHED

    def _leave_waiters(self, call: ClientCall) -> bool:
        """Remove the call from the waiters; return False if another thread already did.

        Then `done` or `made_reader` is set when this returns. To wait for `wakeup` alone would not
        do: the other thread may be interrupted before it releases it. In that case the connection
        ends, which sets `done`.
        """
        # Outside of the lock: a signal handler that makes a call here would block the reader.
        if self.pending.waiters.pop(call, self) is None:
            return True
        with self._choice_lock:  # wait until a thread that has chosen it has set `made_reader`
            assert call.wakeup is not None
        while not (call.done or call.made_reader):
            call.wakeup.acquire(timeout=0.001)
        return False

    def clean_up(self, call: ClientCall) -> None:
        """Remove a call whose thread was interrupted by an exception, wherever that was."""
        self.pending.take(call)
        if call.stage is CallStage.FINISHED:
            return
        if call.stage is CallStage.RUNNING:
            # Data may be read and not decoded, or a hand-over be done in part.
            self.owner.end(_INTERRUPTED)
            # The call may be a waiter or not. If another thread makes it the reader now, that
            # thread finds INTERRUPTED and hands over itself. This thread may do so as
            # well: on a connection that has ended, a second hand-over changes nothing.
            call.stage = CallStage.INTERRUPTED
            self.pending.waiters.pop(call, None)
            if self.reader is call or call.made_reader:
                self.hand_over()
        elif self.reader is call or (
            call.wakeup is not None and not self._leave_waiters(call) and call.made_reader
        ):
            self.hand_over()

    # -- calls that no thread waits for -------------------------------------------------

    def read_for(self, call: ClientCall) -> None:
        """Make sure that the reply to a call with `on_done` is read. On its loop, if it has one."""
        if call.loop is not None:
            if call.loop not in self._watchers:
                self._watch(call.loop)
        elif not self.loop_reads:
            self.wanted = True
            if self.lock.acquire(False):
                self.hand_over()

    def on_readable(self, loop: Any) -> None:
        """Read once for an asyncio loop that watches the socket, unless there is a reader."""
        if not self.lock.acquire(False):
            with self._watch_lock:  # while it watches, the loop would spin until the reader reads
                self._unwatch(loop)
                self._paused_watchers.add(loop)
            self.wanted = True
            if self.lock.acquire(False):
                self.hand_over()
            return
        try:
            self.read()
        except BaseException:  # see `clean_up`
            self.owner.end(_INTERRUPTED)
            raise
        finally:
            self.release()

    def _watch(self, loop: Any) -> None:
        with self._watch_lock:
            if self.fd < 0:  # there is no socket yet: the first hand-over resumes it
                loop.prepare()
                self._paused_watchers.add(loop)
            elif not self._shut and loop not in self._watchers:
                self._paused_watchers.discard(loop)
                self._watchers.add(loop)
                loop.watch(self.fd, self)

    def _unwatch(self, loop: Any) -> None:
        if loop in self._watchers:
            self._watchers.discard(loop)
            loop.unwatch(self.fd)

    def _resume_watchers(self) -> None:
        with self._watch_lock:
            loops = list(self._paused_watchers)
            self._paused_watchers.clear()
        for loop in loops if self.pending.awaited else ():
            self._watch(loop)

    # -- the background loop: loop thread -----------------------------------------------

    def begin(self, transport: Transport) -> None:
        """Take the socket; `hand_over` follows."""
        self.transport, self.last_read_s = transport, monotonic_s()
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
            except BaseException:  # see `clean_up`
                self.owner.end(_INTERRUPTED)
                raise
            finally:
                self.release()

    def let_callers_read(self) -> bool:
        """Hand the reading over from the loop; return False if that is not the reader."""
        if not self.loop_reads or self.owner.down is not None:
            return False
        self.loop_reads = False
        self.transport.pause_reading()
        self.hand_over()
        return True

    def on_shut(self) -> None:
        """Close the descriptor as soon as no thread reads it any more."""
        with self._watch_lock:
            self._shut = self.wanted = True
            for loop in list(self._watchers):
                self._unwatch(loop)
        if self.loop_reads or self.lock.acquire(False):
            self.loop_reads, self._reading_over = False, True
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
