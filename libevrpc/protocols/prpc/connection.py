"""The client's end of a PRPC connection, shared by any number of caller threads."""

from __future__ import annotations

import itertools
import select
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from libevrpc.balancing.endpoints import Endpoint
from libevrpc.errors import Errno, RpcError
from libevrpc.net.background_loop import watch_forks
from libevrpc.net.dialer import DialTimes, Outcome, dial_in_background
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.timers import Timer
from libevrpc.net.transport import Transport
from libevrpc.protocols.client_connection import (
    CallFailure,
    CallStage,
    ClientCall,
    ConnectionOptions,
    OnewayCall,
    RepeatableCall,
    dial_failure,
    send_failure,
)
from libevrpc.protocols.events import Broken, Reply, StreamFrame
from libevrpc.protocols.prpc import closing, plane
from libevrpc.protocols.prpc.codec import PrpcDecoder
from libevrpc.protocols.prpc.extensions import (
    GOAWAY_FIELD,
    IDLE,
    PING_ID,
    HeartbeatClient,
    HeartbeatStep,
    cancel_frame,
    ping_frame,
    read_hello,
    token_frame,
)
from libevrpc.protocols.prpc.streams import SPARE_BYTES, ClientStream, StreamTable

__all__ = ["Connection"]

ANSWER_S = 1.0
"""How long a server that left a call unanswered may take to answer a heartbeat."""
CANCELS_MAX = 64
"""Cancelled calls remembered until the server's hello, which shows that it supports cancels. The
server runs further ones to their end."""
_FRESH_S = 0.001
"""A connection that was read this recently is not read again before a request is sent."""
_WAKE_S = 0.5
"""How often a reader checks whether another thread has ended its call."""
_IDLE_S = 0.05
"""A connection without new calls for this long is read by the loop."""
_NEVER_S = float("inf")
# A global is read several times as fast as a member of an Enum.
_RUNNING, _READING, _FINISHED = CallStage.RUNNING, CallStage.READING, CallStage.FINISHED


class Connection:
    """One connection to one server, from the dial to its end; it never reconnects.

    Any number of caller threads share it. They send their requests themselves, under the
    transport's send lock, and they also do the reading, so that a call needs no other thread.

    **The shared reader.** At most one thread reads the socket: the *reader*. It completes the
    calls of all threads as their replies arrive.

    - A caller that finds no reader becomes the reader. It reads until its own call is done, then
      it hands the role over.
    - A caller that finds a reader joins `_waiters` and sleeps. It is woken when its call is done,
      or when it is made the reader.
    - The background loop is the reader while futures are pending: their `on_done` runs there. It is
      also the reader of an idle connection, so that a GOAWAY or the end is noticed.

    The code depends on these rules:

    1. `_reader_lock` is locked while there is a reader, and also before there is a socket and after
       the connection has ended. A hand-over to a waiter or to the loop does not release it.
    2. Only the reader reads the socket and uses `_decoder`.
    3. Removing an entry from a dict is atomic, so exactly one thread succeeds. The thread that
       removes a call from `_pending` completes it. A thread that removes another thread's call from
       `_waiters` sets `done` or `made_reader` and wakes that thread.
    4. While a caller or a future waits, there is a reader. A new call is added to `_waiters` or
       `_futures` before its thread tries the lock; a reader without a successor releases the lock
       before it looks into both again. So at least one of the two threads notices the other.
    5. The `on_done` functions of futures run on the loop, whichever thread reads.

    An exception such as Ctrl-C may interrupt a caller anywhere; `ClientCall.stage` tells where. If
    the thread slept, its call is removed, and the role handed over if it had it. If it ran, shared
    state may be half changed, and the connection ends.

    Args:
        endpoint: the server.
        loop: the background loop.
        options: limits.
        on_down: called with this connection, on any thread, when the server takes no more calls,
            when it has answered neither a call nor a heartbeat, and when the connection has ended.

    Attributes:
        down: why the connection ended; None while it lives.
        going_away: the connection takes no more calls; those in flight are still answered.
        stale: it goes away only because it was idle; the server takes calls on a new connection.
        open: there is a socket; earlier requests wait for it.
        needs_hello: the next request should carry the hello.
        extended: the server has sent its hello, so it supports our extensions.
    """

    __slots__ = (
        "__weakref__",
        "_cancelled",
        "_checks_server",
        "_decoder",
        "_endpoint",
        "_expirer",
        "_expires_s",
        "_futures",
        "_heartbeats",
        "_ids",
        "_last_id",
        "_last_read_s",
        "_loop",
        "_loop_reads",
        "_made_oneway_call",
        "_maintained_id",
        "_maintenance",
        "_on_down",
        "_opened",
        "_options",
        "_pending",
        "_plane",
        "_poll",
        "_queued",
        "_reader",
        "_reader_lock",
        "_reading_over",
        "_sent_oneway",
        "_shut",
        "_state_lock",
        "_transport",
        "_waiters",
        "down",
        "extended",
        "going_away",
        "needs_hello",
        "open",
        "peer",
        "stale",
        "streams",
    )

    def __init__(
        self,
        endpoint: Endpoint,
        loop: EventLoop,
        options: ConnectionOptions,
        on_down: Callable[[Connection], object],
    ) -> None:
        self.peer = endpoint.address
        self.down: CallFailure | None = None
        self.open = self.going_away = self.stale = False
        self.needs_hello = True
        self.extended = False
        self.streams = StreamTable(options.stream_buffer_bytes_max, options.on_stream_lost)
        self._endpoint = endpoint
        self._loop = loop
        self._options = options
        self._on_down = on_down
        self._ids = itertools.count(1)
        self._last_id = 0
        self._decoder = PrpcDecoder("client", options.limits)
        self._transport: Transport | None = None
        self._state_lock = threading.Lock()  # of `_transport`, `down` and `_queued`
        self._queued: list[tuple[ClientCall | None, Any]] = []  # sent once there is a socket
        self._opened = threading.Event()
        self._pending: dict[int, ClientCall] = {}
        self._futures: dict[int, ClientCall] = {}  # those of `_pending` with `on_done`
        self._cancelled: list[int] = []
        self._sent_oneway = False  # or opened a raw stream
        self._made_oneway_call = False
        # the shared reader
        self._reader_lock = threading.Lock()
        self._reader_lock.acquire()
        self._reader: ClientCall | None = None  # the call whose thread reads
        self._loop_reads = False
        self._waiters: dict[ClientCall, None] = {}
        self._poll = select.poll()
        self._plane: Any = None  # does the usual cases of `run` and `_take` in C
        self._last_read_s = 0.0
        self._reading_over = False  # no thread will read again
        self._shut = False  # the transport has shut the socket
        # loop thread only
        self._maintenance: Timer | None = None
        self._maintained_id = 0
        self._heartbeats: HeartbeatClient | None = None
        self._checks_server = False
        self._expirer: Timer | None = None
        self._expires_s = _NEVER_S

    # -- calls: any thread --------------------------------------------------------------

    @property
    def in_flight(self) -> int:
        """Number of calls without a reply."""
        return len(self._pending)

    def next_id(self) -> int:
        """Return a correlation id that no other call of this connection has."""
        self._last_id = call_id = next(self._ids)
        return call_id

    def start(self, call: ClientCall, frame: Any) -> None:
        """Send `frame`; `call.on_done` is called on the loop thread."""
        self._futures[call.correlation_id] = call
        try:
            if not self._launch(call, frame):
                self._futures.pop(call.correlation_id, None)
                self._post_done(call)
                return
            if call.deadline_s < self._expires_s:
                self._loop.post(self._arm_expirer)
            if not self._loop_reads and self._reader_lock.acquire(False):
                self._hand_over()
        except BaseException:
            self._futures.pop(call.correlation_id, None)
            self._clean_up_interrupted(call)
            raise

    def start_oneway(self, call: ClientCall, frame: Any) -> None:
        """Send `frame` once there is a socket; see `ClientConnection`.

        Until then it is a call like any other: it fails with the dial, or at its deadline.
        """
        self._sent_oneway = self._made_oneway_call = True
        self._futures[call.correlation_id] = self._pending[call.correlation_id] = call
        with self._state_lock:
            queued = self._transport is None and self.down is None
            queued = queued and len(self._queued) < self._options.calls_max
            if queued:
                self._queued.append((call, frame))
        if queued:
            if call.deadline_s < self._expires_s:
                self._loop.post(self._arm_expirer)
        elif self._pending.pop(call.correlation_id, None) is not None:
            call.failure = self.send_oneway(frame)
            if call.failure is not None:
                self._hello_not_sent()
            self._complete(call)

    def send_oneway(self, frame: Any) -> CallFailure | None:
        """Send `frame`, which has no reply; return the failure if it was not sent."""
        self._sent_oneway = self._made_oneway_call = True
        return None if self._send(None, frame) else self._send_failure()

    def keep_open_for(self, stream: ClientStream) -> None:
        """Count a raw stream as a future in flight, so that it is read and drained. The reader."""

        def on_done(call: ClientCall) -> None:
            text = "unexpected reply" if call.failure is None else call.failure.text
            stream.end(RpcError.from_errno(Errno.FAILED_SOCKET, text))
            self.streams.settle(stream.id, None if call.failure is None else text)

        def release(_: object) -> None:
            if stream.id in self.streams.closing:  # any reply shows that the server has read it all
                self.streams.transport.send(ping_frame(call_id), None, SPARE_BYTES)
                return
            self._pending.pop(call_id, None)
            self._futures.pop(call_id, None)
            self._close_if_drained()

        call_id, self._sent_oneway = self.next_id(), True  # its messages have no replies either
        self._futures[call_id] = self._pending[call_id] = OnewayCall(call_id, _NEVER_S, on_done)
        stream.extended = self.extended
        stream.on_end.append(release)

    def probe(self, call: ClientCall) -> None:
        """Send a heartbeat whose reply completes `call`; see `ClientConnection`."""
        self.start(call, ping_frame(call.correlation_id))

    def cancel(self, call: ClientCall) -> bool:
        """Fail `call` and ask the server to cancel it; return False if it is done already."""
        if self._pending.pop(call.correlation_id, None) is None:
            return False
        call.failure = CallFailure(Errno.CANCELLED, "cancelled by the caller", sent=True)
        self._complete(call)
        self._close_if_drained()
        self._check_server()  # callers with a time-out of their own cancel instead of expiring
        if len(self._cancelled) < CANCELS_MAX:
            self._cancelled.append(call.correlation_id)
        if self.extended:
            self._send_cancels()
        return True

    def _send_cancels(self) -> None:
        """Ask the server to cancel the calls that were given up. Any thread."""
        cancelled = self._cancelled
        while cancelled:
            try:
                call_id = cancelled.pop(0)
            except IndexError:  # another thread has sent the last one
                return
            self._send(None, cancel_frame(self.next_id(), call_id))

    def drain_oneway(self, timeout_s: float) -> None:
        """Wait until the server has read all one-way requests; see `ClientConnection`."""
        until_s = time.monotonic() + timeout_s
        if any(call is None or type(call) is OnewayCall for call, _ in list(self._queued)):
            self._opened.wait(max(0.0, timeout_s))
        transport = self._transport
        if transport is None or not self._sent_oneway:
            return
        began_s = time.monotonic()
        self.streams.leave_raw("client is closed")
        if closing.deliver(transport, self.streams, began_s - until_s):
            # The slower the delivery was, the longer the server needs for what its machine holds.
            took_s = time.monotonic() - began_s
            last = ClientCall(self.next_id(), _NEVER_S, lambda _: None)
            if any(type(call) is not OnewayCall for call in list(self._pending.values())):
                self.probe(last)  # if the connection ended now, these calls could be repeated
            else:  # the server closes the connection behind the last byte
                self._loop.post(lambda: transport.finish("client is closed", took_s))
            wait_s = max(until_s - began_s, _IDLE_S) + took_s
            read = closing.wait_for(lambda: last.done or self.down is not None, wait_s)
            if read or not self._made_oneway_call:  # streams have been confirmed by now
                return
        if self.down is None or self.down.errno != Errno.STOPPING:  # see `_close_if_drained`
            closing.warn_unread(self.peer)

    def close(self, text: str) -> None:
        """End the connection; calls in flight fail with `text`. Any number of times."""
        self.end(CallFailure(Errno.CLOSED, text, sent=True))

    def retire(self) -> None:
        """Take no further calls, and end with the last one in flight."""
        self.going_away = True
        self._close_if_drained()
        self._loop.post(self._check_retired_server)

    # -- the shared reader --------------------------------------------------------------

    def run(self, call: ClientCall, frame: Any) -> None:
        """Send `frame` and wait until `call` is done, at the latest at its deadline. Any thread."""
        try:
            if self._plane is not None and self._plane.run(self, call, frame):
                return
            reads = self._reader_lock.acquire(False)
            if reads:
                self._reader = call
                if time.monotonic() - self._last_read_s > _FRESH_S:
                    self._read_available()
            else:
                call.wakeup = threading.Lock()
                call.wakeup.acquire()
                self._waiters[call] = None
            if not self._launch(call, frame):
                if reads or (not self._leave_waiters(call) and call.made_reader):
                    self._hand_over()
            elif reads:
                self._read_until_done(call)
            elif self._reader_lock.acquire(False):  # the last reader had not seen this waiter
                if self._leave_waiters(call):
                    self._read_until_done(call)
                else:  # its call is done; no other thread can have made it the reader
                    self._hand_over()
            else:
                self._wait_until_done(call)
        except BaseException:  # Ctrl-C, or another exception of a signal handler
            self._clean_up_interrupted(call)
            raise

    def _read_until_done(self, call: ClientCall) -> None:
        """Read until `call` is done or its deadline has come, then hand the role over. Reader."""
        transport = self._transport
        assert transport is not None
        self._reader = call
        call.made_reader = False
        while not call.done:
            wait_s = call.deadline_s - time.monotonic()
            if wait_s <= 0.0:
                self._expire(call)
                break
            call.stage = _READING
            ready = self._poll.poll((wait_s if wait_s < _WAKE_S else _WAKE_S) * 1000.0)
            call.stage = _RUNNING
            if ready:
                self._read(transport)
        self._hand_over()
        call.stage = _FINISHED

    def _wait_until_done(self, call: ClientCall) -> None:
        """Sleep until `call` is done, is made the reader, or its deadline has come. Waiter."""
        wakeup = call.wakeup
        assert wakeup is not None
        call.stage = CallStage.WAITING
        in_time = wakeup.acquire(timeout=max(0.0, call.deadline_s - time.monotonic()))
        call.stage = _RUNNING
        if not in_time and self._leave_waiters(call):
            self._expire(call)
        elif call.made_reader:
            self._read_until_done(call)
        call.stage = _FINISHED

    def _leave_waiters(self, call: ClientCall) -> bool:
        """Remove the call from the waiters; return False if another thread already did.

        Then `done` or `made_reader` is set when this returns. To wait for `wakeup` alone would not
        do: the other thread may be interrupted before it releases it. In that case the connection
        ends, which sets `done`.
        """
        if self._waiters.pop(call, self) is None:
            return True
        assert call.wakeup is not None
        while not (call.done or call.made_reader):
            call.wakeup.acquire(timeout=0.001)
        return False

    def _hand_over(self) -> None:
        """Make a waiter the reader, or the loop if futures are pending; else release the lock."""
        while True:
            if self.down is not None:
                self._reading_over = True
                self._loop.post(self._release)
                return
            if self._waiters:
                try:
                    waiter, _ = self._waiters.popitem()
                except KeyError:  # the last one has just left
                    continue
                self._reader = None
                waiter.made_reader = True
                assert waiter.wakeup is not None
                waiter.wakeup.release()
                if waiter.stage is CallStage.INTERRUPTED:
                    continue
                return
            reader, self._reader = self._reader, None
            if self._futures and self._loop.post(self._read_on_loop):
                return
            self._reader_lock.release()
            if not (self._waiters or self._futures or self.down is not None):
                return
            if not self._reader_lock.acquire(False):
                return
            self._reader = reader  # this thread is the reader again

    def _clean_up_interrupted(self, call: ClientCall) -> None:
        """Remove a call whose thread was interrupted by an exception, wherever that was."""
        self._pending.pop(call.correlation_id, None)
        if call.stage is _FINISHED:
            return
        if call.stage is _RUNNING:
            # Data may be read and not decoded, or the role be handed over in part.
            self.end(CallFailure(Errno.FAILED_SOCKET, "a caller was interrupted", sent=True))
            # The call may be a waiter or not. If another thread makes it the reader now, that
            # thread finds INTERRUPTED and hands the role over itself. This thread may do so as
            # well: on a connection that has ended, a second hand-over changes nothing.
            call.stage = CallStage.INTERRUPTED
            self._waiters.pop(call, None)
            if self._reader is call or call.made_reader:
                self._hand_over()
        elif self._reader is call or (
            call.wakeup is not None and not self._leave_waiters(call) and call.made_reader
        ):
            self._hand_over()

    # -- sending ------------------------------------------------------------------------

    def _launch(self, call: ClientCall, frame: Any) -> bool:
        """Register the call and send its request; return False if it failed, and is done."""
        if len(self._pending) >= self._options.calls_max:
            text = f"{self._options.calls_max} calls are in flight to {self.peer} already"
            call.failure = CallFailure(Errno.LIMIT, text, sent=False)
        else:
            # Register the call first, then check. A thread that ends or retires the connection sets
            # `down` or `going_away` first, then looks for calls. So one of the two notices the
            # other.
            self._pending[call.correlation_id] = call
            if self.down is None and not self.going_away:
                transport = self._transport
                if self._send(call, frame) if transport is None else transport.send(frame, call):
                    return True
            if self._pending.pop(call.correlation_id, None) is None:
                return True  # the connection ended meanwhile: the thread that ended it fails this
            call.failure = self._send_failure()
            self._close_if_drained()
        self._hello_not_sent()
        call.done = True
        return False

    def _send(self, call: ClientCall | None, frame: Any) -> bool:
        """Send `frame`, or queue it until there is a socket; return False if it was refused."""
        transport = self._transport
        if transport is None:
            with self._state_lock:
                if self._transport is None:
                    if self.down is not None or len(self._queued) >= self._options.calls_max:
                        return False
                    self._queued.append((call, frame))
                    return True
                transport = self._transport
        return transport.send(frame, call)

    def _send_failure(self) -> CallFailure:
        """Return why `_send` refused a request just now."""
        transport = self._transport
        broken = transport is not None and transport.closed
        if broken:  # the loop may notice that later, and a retry must not get this connection again
            text = f"connection to {self.peer} is broken"
            self.end(CallFailure(Errno.FAILED_SOCKET, text, sent=True))
        away, stale = self.going_away, self.stale
        return send_failure(self.peer, self.down, going_away=away, broken=broken, stale=stale)

    def _hello_not_sent(self) -> None:
        """Have another request carry the hello: the one that was not sent may have had it."""
        self.needs_hello = not self.extended

    # -- reading: the reader's thread ---------------------------------------------------

    def _read_available(self) -> None:
        """Read what has arrived since the last call: perhaps a GOAWAY, or the end."""
        transport = self._transport
        if transport is not None and self._poll.poll(0):
            self._read(transport)

    def _read(self, transport: Transport) -> None:
        data = transport.receive()
        if data:
            self._take(transport, data, time.monotonic(), False)
        elif data is not None:
            self.on_eof()

    def _take(self, transport: Transport, data: bytes, now_s: float, on_loop: bool) -> None:
        """Complete the calls whose replies are in `data`."""
        self._last_read_s = now_s
        decoder = self._decoder
        corked = on_loop and len(self._futures) > 1  # what `on_done` sends leaves in one piece
        if corked:
            transport.cork()
        try:
            if on_loop and self._plane is not None and not decoder.mid_message:
                data = self._plane.deliver(self, data)
            events = decoder.receive_data(data) if data else ()
            if decoder.mid_message:
                transport.expect(decoder.missing_bytes, decoder.buffered_bytes)
            for event in events:
                if type(event) is Reply:
                    call = self._pending.pop(event.correlation_id, None)
                    if call is None:
                        self._take_notice(event, now_s)
                        continue
                    call.reply = event
                    self._complete(call, on_loop)
                elif type(event) is StreamFrame:  # a stream has the id of its call
                    reply = self.streams.receive(event)
                    if reply and (call := self._pending.pop(event.meta.stream_id, None)):
                        call.reply = reply
                        self._complete(call, on_loop)
                elif type(event) is Broken:
                    text = f"{self.peer}: {event.error}"
                    self.end(CallFailure(Errno.BAD_RESPONSE, text, sent=True))
        finally:
            if corked:
                transport.uncork()
        if self.going_away:
            self._close_if_drained()

    def _take_notice(self, reply: Reply, now_s: float) -> None:
        """Take a reply to no pending call: a notice, a heartbeat's, or one that came too late."""
        if reply.error_code == Errno.UNAUTHENTICATED and reply.correlation_id == PING_ID:
            text = f"{self.peer}: {reply.error_text}"
            self.end(CallFailure(Errno.UNAUTHENTICATED, text, sent=False))
            return
        fields = reply.user_fields
        if fields is None:
            return
        hello = read_hello(fields)
        if hello is not None:
            if self._heartbeats is None:
                self._heartbeats = HeartbeatClient(hello.client_timeout_ms / 1000.0, now_s)
                self.extended = True
                self._loop.post(self._maintain_soon)
            self._send_cancels()
        if GOAWAY_FIELD in fields and not self.going_away:
            self.stale = fields[GOAWAY_FIELD] == IDLE
            self.going_away = True
            self._on_down(self)

    # -- the end of a call: the thread that removed it from `_pending` ------------------

    def _complete(self, call: ClientCall, on_loop: bool = False) -> None:
        """Mark `call` as done and wake its thread, or call `on_done` on the loop."""
        call.done = True
        if call.on_done is not None:
            self._futures.pop(call.correlation_id, None)
            if on_loop or self._loop.on_loop():
                call.on_done(call)
            else:
                self._post_done(call)
        elif call.wakeup is not None and self._waiters.pop(call, self) is None:
            call.wakeup.release()

    def _post_done(self, call: ClientCall) -> None:
        """Call `on_done` in a later turn of the loop."""
        on_done = call.on_done
        assert on_done is not None
        if not self._loop.post(lambda: on_done(call)):
            on_done(call)  # the loop has ended, so this thread has to do it

    def _expire(self, call: ClientCall) -> None:
        """Mark a call as failed at its deadline. Its thread is running, or `_complete` follows."""
        self._pending.pop(call.correlation_id, None)
        text = f"deadline reached, no reply from {self.peer}"
        call.failure = CallFailure(Errno.TIMED_OUT, text, sent=True)
        call.done = True
        self._close_if_drained()
        self._check_server()

    # -- the end of the connection: any thread ------------------------------------------

    def _close_if_drained(self) -> None:
        """End a connection that takes no more calls and has none in flight."""
        if self.going_away and not self._pending:
            transport = self._transport
            if self._sent_oneway and transport is not None and transport.is_delivering():
                loop = self._loop  # closing now would drop one-way requests
                loop.post(lambda: loop.call_at(loop.now_s + _IDLE_S, self._close_if_drained))
                return
            text = f"{self.peer} is not used any more"
            self.end(CallFailure(Errno.STOPPING, text, sent=False, stale=self.stale))

    def end(self, failure: CallFailure) -> None:
        """End the connection and fail its calls. Any number of times; the first reason counts."""
        with self._state_lock:
            if self.down is not None:
                return
            self.down = failure
            transport = self._transport
            self._queued.clear()
        self._opened.set()
        if transport is not None:
            transport.close(failure.text)  # first: what has not been sent by now never will be
        self.streams.settle_all(failure.text)
        while self._pending:
            try:
                _, call = self._pending.popitem()
            except KeyError:  # another thread took the last one
                break
            sent = transport is not None and transport.took_from(call.offset)
            call.failure = failure if sent else replace(failure, sent=False)
            self._complete(call)
        self._on_down(self)

    # -- connecting ---------------------------------------------------------------------

    def dial(self, times: DialTimes) -> None:
        """Begin to connect; see `ClientConnection`. Any thread, once."""
        dial_in_background(self._endpoint, times, self._dialled)

    def _dialled(self, outcome: Outcome) -> None:
        if isinstance(outcome, OSError):
            self.end(dial_failure(self.peer, outcome))
        else:
            self.connected(outcome)

    def connected(self, sock: socket.socket) -> None:
        """Use `sock` (connected and tuned) from now on. Any thread, once."""
        if not self._loop.post(lambda: self._begin(sock)):
            sock.close()
            self.end(CallFailure(Errno.CLOSED, "client is closed", sent=False))

    def _begin(self, sock: socket.socket) -> None:
        """Send what is queued, then let callers send and read. Loop thread."""
        transport = self.streams.transport = self._new_transport(sock)
        watch_forks(transport)
        transport.start(self, reading=False)
        self._poll.register(sock.fileno(), select.POLLIN)
        if type(transport) is Transport:  # a subclass has another protocol
            self._plane = plane.open_reader(sock, self._options)
        self._last_read_s = time.monotonic()
        with self._state_lock:
            refused, sent = self._send_queued(transport)
            self._transport = transport  # callers send from here on: behind the token
            self.open = True
        self._opened.set()
        for call in refused:
            if self._pending.pop(call.correlation_id, None) is not None:
                call.failure = self._send_failure()
                self._complete(call)
        for call in sent:
            if self._pending.pop(call.correlation_id, None) is not None:
                self._complete(call)
        if self.down is not None:
            transport.close("closed while connecting")
        else:
            self._maintain_soon()
        self._hand_over()

    def _new_transport(self, sock: socket.socket) -> Transport:
        unsent_bytes_max = self._options.unsent_bytes_max
        return Transport(
            sock,
            self._loop,
            peer=self.peer,
            unsent_bytes_max=unsent_bytes_max,
            unsent_pause_bytes=unsent_bytes_max,
            keep_freed_bytes=self._options.keep_freed_bytes,
        )

    def _send_queued(self, transport: Transport) -> tuple[list[ClientCall], list[ClientCall]]:
        """Send the token and the queue; return the refused calls and the sent one-way calls."""
        queued, self._queued = self._queued, []
        refused: list[ClientCall] = []
        sent: list[ClientCall] = []
        transport.cork()
        if self._options.token:
            transport.send(token_frame(self._options.token))
        for call, frame in queued:
            if call is None:
                transport.send(frame)
            elif call.correlation_id not in self._pending:  # expired or cancelled
                self._hello_not_sent()
            elif not transport.send(frame, call):
                refused.append(call)
            elif type(call) is OnewayCall:
                sent.append(call)
        transport.uncork()
        if transport.closed:  # it broke, and may have sent nothing
            refused += [call for call in sent if not transport.took_from(call.offset)]
            sent = [call for call in sent if transport.took_from(call.offset)]
        return refused, sent

    # -- the loop as the reader: loop thread --------------------------------------------

    def _read_on_loop(self) -> None:
        """Let the loop read: it was made the reader."""
        transport = self._transport
        if self.down is not None or transport is None:
            self._hand_over()
            return
        self._loop_reads = True
        transport.resume_reading()

    def on_bytes(self, data: bytes) -> None:
        """Take what arrived."""
        assert self._transport is not None
        self._take(self._transport, data, self._loop.now_s, True)
        if not self._futures and (self._waiters or self._last_id != self._maintained_id):
            self._let_callers_read()

    def on_eof(self) -> None:
        """End the connection: the server has closed it. The reader's thread."""
        error = None if self._transport is None else self._transport.read_error
        if error is not None and error.errno == Errno.TLS:
            self.end(CallFailure(Errno.TLS, f"{self.peer}: {error.strerror}", sent=True))
        self.end(CallFailure(Errno.EOF, f"{self.peer} closed the connection", sent=True))

    def on_shut(self, reason: str) -> None:
        """End the connection, whose socket is shut; see `TransportOwner`."""
        self.end(CallFailure(Errno.FAILED_SOCKET, f"{self.peer}: {reason}", sent=True))
        self._shut = True
        if self._maintenance is not None:
            self._loop.cancel(self._maintenance)
        if self._loop_reads or self._reader_lock.acquire(False):
            self._loop_reads = False
            self._reading_over = True
        self._release()

    def _let_callers_read(self) -> None:
        """Hand the role over: no future is pending, and there are new calls."""
        transport = self._transport
        if not self._loop_reads or transport is None or self.down is not None:
            return
        self._loop_reads = False
        transport.pause_reading()
        self._hand_over()
        self._maintain_soon()

    def _release(self) -> None:
        """Close the descriptor once the socket is shut and no thread reads it any more."""
        if self._shut and self._reading_over and self._transport is not None:
            self._transport.release()

    # -- deadlines, heartbeats, silent servers: loop thread -----------------------------

    def _arm_expirer(self) -> None:
        """Set the one timer of all futures to the earliest of their deadlines."""
        if self._expirer is not None:
            self._loop.cancel(self._expirer)
        # Reset before the deadlines are read: a future that is added meanwhile then arms the timer.
        self._expires_s = _NEVER_S
        deadlines = (call.deadline_s for call in list(self._futures.values()))
        earliest_s = min(deadlines, default=_NEVER_S)
        if earliest_s < _NEVER_S:
            self._expires_s = earliest_s
            self._expirer = self._loop.call_at(earliest_s, self._expire_futures)

    def _expire_futures(self) -> None:
        now_s = time.monotonic()
        for call in list(self._futures.values()):
            if call.deadline_s > now_s:
                continue
            if self._pending.pop(call.correlation_id, None) is not None:
                self._expire(call)
                self._complete(call)
        self._arm_expirer()

    def _maintain_soon(self) -> None:
        """Run `_maintain` shortly: the connection has just been used."""
        self._maintain_at(self._loop.now_s + _IDLE_S)

    def _maintain_at(self, at_s: float) -> None:
        """Run `_maintain` at `at_s`, and not earlier."""
        if self._maintenance is not None:
            self._loop.cancel(self._maintenance)
        if not self._shut:
            self._maintenance = self._loop.call_at(at_s, self._maintain)

    def _maintain(self) -> None:
        """Make the loop the reader if the connection is idle; send a heartbeat if one is due."""
        idle = self._last_id == self._maintained_id
        # One-way callers never read, so they would miss a GOAWAY and the answers to heartbeats.
        idle |= self._sent_oneway and self._loop.now_s - self._last_read_s >= _IDLE_S
        if idle and not self._loop_reads and self._reader_lock.acquire(False):
            self._read_on_loop()
        self._maintained_id = self._last_id
        heartbeats = self._heartbeats
        if heartbeats is not None:
            match heartbeats.step(self._loop.now_s, self._last_read_s):
                case HeartbeatStep.PING:
                    self._send(None, ping_frame())
                case HeartbeatStep.DEAD:
                    text = f"{self.peer} stopped answering heartbeats"
                    self.end(CallFailure(Errno.FAILED_SOCKET, text, sent=True))
                    return
                case HeartbeatStep.WAIT:
                    pass
        if not self._loop_reads:
            self._maintain_soon()
        elif heartbeats is not None:
            self._maintain_at(heartbeats.due_s())

    def _ping_server(self, judge: Callable[[bool], object]) -> None:
        """Ping the server; after `ANSWER_S`, call `judge` with True if it has been silent."""
        asked_s = time.monotonic()
        self._send(None, ping_frame())
        self._loop.call_at(asked_s + ANSWER_S, lambda: judge(self._last_read_s < asked_s))

    def _check_server(self) -> None:
        """Have the loop check a server that left a call unanswered. Any thread."""
        if self._transport is not None and not self._checks_server:
            self._checks_server = True
            self._loop.post(self._check_silent_server)

    def _check_silent_server(self) -> None:
        """Find out whether the server is only slow; call `on_down` if it is silent."""

        def judge(silent: bool) -> None:
            self._checks_server = False
            if silent and self.down is None and not self.going_away:
                self._on_down(self)

        self._ping_server(judge)

    def _check_retired_server(self) -> None:
        """Ping a retired server while calls wait there that could be repeated on another one."""
        if not any(type(call) is RepeatableCall for call in list(self._pending.values())):
            return

        def judge(silent: bool) -> None:
            if silent:
                self._fail_repeatable_calls()
            self._check_retired_server()

        self._ping_server(judge)

    def _fail_repeatable_calls(self) -> None:
        """Fail the calls that can be repeated on another server; others may still be answered."""
        text = f"{self.peer} is not used any more and does not answer"
        transport = self._transport
        for call in list(self._pending.values()):
            if type(call) is not RepeatableCall:
                continue
            if self._pending.pop(call.correlation_id, None) is not None:
                sent = transport is not None and transport.took_from(call.offset)
                call.failure = CallFailure(Errno.FAILED_SOCKET, text, sent)
                self._complete(call)
        self._close_if_drained()
