"""Heartbeats: how a client keeps a connection alive, and finds a server that is silent."""

from collections.abc import Callable
from enum import Enum
from math import inf
from typing import Protocol

from libevrpc.channel.pending import CallFailure, PendingCalls
from libevrpc.channel.shared_reader import SharedReader
from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.timers import Timer
from libevrpc.net.transport import TCP_TIMEOUT_S, Transport, wait_for_closed_window

ANSWER_S = 1.0
"""How long a server that left a call unanswered may take to answer a heartbeat."""
IDLE_S = 0.05
"""A connection without new calls for this long is read by the loop."""
_PINGS_PER_TIMEOUT = 3
"""With three, a server that misses two pings in a row still counts as alive."""


class HeartbeatStep(Enum):
    """What a client has to do now."""

    WAIT = "wait"
    PING = "ping"
    DEAD = "the server is dead"


class HeartbeatClient:
    """Decides when a client pings a server, and when the server counts as dead.

    The pings are a third of the time-out apart. A server that sends nothing for the whole time-out
    is dead. The first ping is due at once: a server expects heartbeats only from a client that has
    sent one.

    Args:
        timeout_s: how long the server may be silent; the `client_timeout_ms` of its hello.
        now_s: when its hello arrived.
    """

    __slots__ = ("_interval_s", "_ping_at_s", "_silent_from_s", "_timeout_s")

    def __init__(self, timeout_s: float, now_s: float) -> None:
        self._timeout_s = timeout_s
        self._interval_s = timeout_s / _PINGS_PER_TIMEOUT
        self._ping_at_s = now_s
        self._silent_from_s = now_s  # silence before this instant does not count

    def step(self, now_s: float, last_read_s: float) -> HeartbeatStep:
        """Return what to do at `now_s`, given the server's last sign of life.

        A client that is late with its own ping gives the server another two thirds of the
        time-out: during a pause of the client or of the whole machine the server had no ping to
        answer.
        """
        if now_s < self._ping_at_s:
            return HeartbeatStep.WAIT
        if now_s - self._ping_at_s > self._interval_s:
            self._silent_from_s = now_s - self._interval_s
        if now_s - max(last_read_s, self._silent_from_s) >= self._timeout_s:
            return HeartbeatStep.DEAD
        self._ping_at_s = now_s + self._interval_s
        return HeartbeatStep.PING

    def due_s(self) -> float:
        """Return when the next ping is due."""
        return self._ping_at_s


class Watched(Protocol):
    """The connection whose server is checked."""

    peer: str

    def ping(self) -> bool:
        """Send a heartbeat; return False if the protocol has none."""

    def report_silence(self) -> None:
        """Report that the server has answered neither a call nor a heartbeat."""

    def fail_repeatable_calls(self) -> None:
        """Fail the calls that can be repeated on another server."""

    def end(self, failure: CallFailure) -> None:
        """End the connection."""


class Heartbeats:
    """The timers of one connection. Loop thread only, unless marked otherwise.

    Attributes:
        transport: set once there is a socket.
    """

    def __init__(
        self, connection: Watched, loop: EventLoop, pending: PendingCalls, reader: SharedReader
    ) -> None:
        self._connection = connection
        self._loop = loop
        self._pending = pending
        self._reader = reader
        self._schedule: HeartbeatClient | None = None
        self._timer: Timer | None = None
        self._stopped = False
        self._checking = False
        self._launched = 0  # calls at the last check
        self._read_before_s = 0.0
        self.transport: Transport | None = None
        # The oldest unanswered ping: when it was sent, and where it is in the connection's bytes.
        self._pinged_s = -inf
        self._ping_offset = 0
        self._acknowledged_bytes = 0
        self._upload_moved_s = -inf

    @property
    def has_new_calls(self) -> bool:
        """True if calls were begun since the last check."""
        return self._pending.launched != self._launched

    def begin(self, timeout_s: float) -> None:
        """Send heartbeats from now on: the server has sent its hello. Any thread."""
        self._schedule = HeartbeatClient(timeout_s, monotonic_s())
        self._loop.post(self.check_soon)
        # A server stops reading while its replies wait. Heartbeats find a dead one sooner than TCP.
        if timeout_s <= TCP_TIMEOUT_S and self.transport is not None:
            wait_for_closed_window(self.transport.sock)

    def check_soon(self) -> None:
        """Check shortly whether the connection is idle: it has just been used."""
        self._check_at(self._loop.now_s + IDLE_S)

    def stop(self) -> None:
        """Check no more."""
        self._stopped = True
        self._check_at(0.0)

    def _check_at(self, at_s: float) -> None:
        if self._timer is not None:
            self._loop.cancel(self._timer)
            self._timer = None
        if not self._stopped:
            self._timer = self._loop.call_at(at_s, self._check)

    def _check(self) -> None:
        """Make the loop the reader if the connection is idle; send a heartbeat if one is due."""
        reader = self._reader
        schedule = self._schedule
        now_s = self._loop.now_s
        # The asyncio loop of an awaited call may be blocked.
        is_neglected = self._pending.awaited and now_s - reader.last_read_s >= IDLE_S
        if is_neglected or not self.has_new_calls:
            reader.read_on_loop_if_free()
        self._launched = self._pending.launched
        step = HeartbeatStep.WAIT
        if schedule is not None:
            step = schedule.step(now_s, self._last_life_s())
        if step is HeartbeatStep.DEAD:
            text = f"{self._connection.peer} stopped answering heartbeats"
            self._connection.end(CallFailure(Errno.FAILED_SOCKET, text, sent=True))
            return
        if step is HeartbeatStep.PING:
            self._ping()
        # Both of these readers cause a `check_soon` when they stop reading.
        has_lasting_reader = reader.loop_reads or reader.reads_long
        if not has_lasting_reader:
            self.check_soon()
        elif schedule is not None:
            self._check_at(schedule.due_s())

    def _ping(self) -> bool:
        transport = self.transport
        if transport is not None and self._reader.last_read_s >= self._pinged_s:
            self._pinged_s = monotonic_s()
            self._ping_offset = transport.accepted_bytes()
            self._acknowledged_bytes = transport.acknowledged_bytes()
        return self._connection.ping()

    def _last_life_s(self) -> float:
        """Return when a byte last arrived, or the requests ahead of an unanswered ping last moved.

        Later bytes prove nothing: the kernel of a frozen server acknowledges them too.
        """
        if self.transport is not None and self._reader.last_read_s < self._pinged_s:
            acknowledged_bytes = self.transport.acknowledged_bytes()
            if self._acknowledged_bytes < acknowledged_bytes < self._ping_offset:
                self._acknowledged_bytes = acknowledged_bytes
                self._upload_moved_s = monotonic_s()
        return max(self._reader.last_read_s, self._upload_moved_s)

    def check_server(self) -> None:
        """Find out whether a server that left a call unanswered is only slow. Any thread."""
        if not self._checking:
            self._checking = True
            self._loop.post(self._check_silence)

    def _check_silence(self) -> None:
        def judge(silent: bool) -> None:
            self._checking = False
            if silent:
                self._connection.report_silence()

        if not self._ask(judge):
            # Without pings, a server is silent if no byte has come since the last unanswered call.
            before_s = self._read_before_s
            self._read_before_s = self._reader.last_read_s
            judge(self._read_before_s == before_s)

    def check_retired_server(self) -> None:
        """Ping a retired server while calls wait there that could be repeated on another one.

        Without a ping they all stay, since a frozen server looks like a busy one.
        """

        def judge(silent: bool) -> None:
            if silent:
                self._connection.fail_repeatable_calls()
            self.check_retired_server()

        if any(call.repeatable for call in list(self._pending.calls.values())):
            self._ask(judge)

    def _ask(self, judge: Callable[[bool], object]) -> bool:
        """Ping the server if possible; after `ANSWER_S`, call `judge` with True if it is silent."""
        asked_s = monotonic_s()
        if asked := self._ping():
            self._loop.call_at(asked_s + ANSWER_S, lambda: judge(self._last_life_s() < asked_s))
        return asked
