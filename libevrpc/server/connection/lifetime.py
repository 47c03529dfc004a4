"""`Lifetime`: when and how a server ends a connection: by its timers, or because it stops."""

import logging
import random
from collections.abc import Callable, Container
from math import inf
from typing import TYPE_CHECKING

from libevrpc.errors import STATUS_ERRNO_BASE, Errno, StatusCode
from libevrpc.net.timers import Timer
from libevrpc.net.transport import Transport
from libevrpc.protocols import engine
from libevrpc.protocols.engine import IDLE
from libevrpc.protocols.events import Handshake
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.endings import Interruption
from libevrpc.server.calls.table import STOPPING, CallTable
from libevrpc.server.connection.engines import Engines
from libevrpc.server.connection_timers import TIMEOUT_NOTICE_S, ConnectionTimers, TimerLimits
from libevrpc.system import system

if TYPE_CHECKING:
    from libevrpc.net.tls import AcceptedSocket

log = logging.getLogger(__name__)

STOP_NOTICE_S = 0.5
"""How long a peer may take to close its connection after the notice that the server stops."""
_NEVER_S = -inf
_NOTICE_BYTES_MAX = 512
"""So much may be the notice of a stop alone. A peer that has vanished never acknowledges it, and
must not delay the stop."""
_NEXT_BYTES_S = 0.1
"""How long the rest of a message is waited for before the connection counts as idle."""
_ROUND_TRIP_S = 1.5
"""How long a peer in a handshake may take for its next step, which may need the server's answer."""


class Lifetime:
    """Ends one connection. Loop thread only, except for `close`.

    Args:
        on_timed_out: counts a connection that its timers end.

    Attributes:
        tls: the socket, if its port has TLS.
    """

    __slots__ = (
        "_acknowledged_bytes",
        "_call_due_s",
        "_calls",
        "_delivered_s",
        "_engines",
        "_goaway_sent_s",
        "_handshake_s",
        "_last_number",
        "_on_timed_out",
        "_timer",
        "_transport",
        "timers",
        "tls",
    )

    def __init__(
        self,
        transport: Transport,
        engines: Engines,
        calls: CallTable,
        limits: TimerLimits,
        on_timed_out: Callable[[], object],
    ) -> None:
        self._transport = transport
        self._engines = engines
        self._calls = calls
        self._on_timed_out = on_timed_out
        self.timers = ConnectionTimers(limits, transport.loop.now_s, random.random())
        self.tls: AcceptedSocket | None = None
        self._handshake_s = _NEVER_S  # when the peer last sent a message that is no call
        self._call_due_s = _NEVER_S  # until when a call is expected to follow that message
        self._last_number = 0  # of the newest call before that message
        self._goaway_sent_s: float | None = None
        self._timer: Timer | None = None
        self._acknowledged_bytes = 0  # at the last check
        self._delivered_s = _NEVER_S  # see `_notes_delivery`

    @property
    def is_authenticated(self) -> bool:
        """True if the peer has shown a valid token, or needs none."""
        return self.timers.message_received or self._calls.credentials.accepts(None)

    # -- timers -------------------------------------------------------------------------

    def check_timers(self) -> None:
        """Close the connection if one of its time limits is over; else check again later."""
        timers = self.timers
        transport = self._transport
        now_s = self._transport.loop.now_s
        settings = self._calls.settings
        self._calls.free_memory()
        # After SIGCONT, this check can run before the loop has read the bytes that have arrived.
        may_close = timers.may_close(now_s)
        delivers = self._notes_delivery(now_s)
        if transport.paused:
            timers.skip_pause(now_s)
        self._expire_streams(now_s, delivers)
        # A peer is only asked to replace an old connection. Closing it could cut off a request, and
        # brpc's clients then fail all calls until their health check (Socket::OnFailed).
        if now_s >= timers.old_at_s:
            if timers.heartbeats or self._engines.lack_heartbeats:
                self.send_goaway(IDLE)
            elif may_close and not timers.message_received and self.is_idle():
                transport.finish("it is too old")
        # A client that never confirms the end of a stream must become idle all the same.
        busy = self._unanswered(closed_streams=False) or (
            self._unanswered(closed_streams=True) and transport.is_delivering()
        )
        if now_s - timers.last_read_s < (settings.call_timeout_max_s or inf):
            busy = busy or self._engines.unsent_bytes  # the peer may take its time to open a window
        self._ping_if_due(now_s, busy > 0, delivers)
        stalled_s = transport.stalled_since_s
        if stalled_s is not None:
            stalled_s = max(stalled_s, self._delivered_s)
        due_s, reason = timers.due(busy or delivers, stalled_s)
        if may_close and due_s <= now_s:
            if not self._send_timeout_notice(reason):
                self._announce_close()
                self.close(reason)
                return
            due_s = now_s + TIMEOUT_NOTICE_S
        self._timer = transport.loop.call_at(timers.check_at_s(due_s, now_s), self.check_timers)

    def _ping_if_due(self, now_s: float, busy: bool, delivers: bool) -> None:
        transport = self._transport
        binding = self._engines.current
        is_quiet = self.timers.needs_ping(now_s, transport.bytes_out, busy)
        if binding is None:
            return
        is_silent = binding.engine.features.pongs and self.timers.needs_answer(
            now_s, busy, delivers
        )
        if is_silent or (is_quiet and not transport.unsent_bytes):
            binding.act(binding.engine.keep_alive)

    def _expire_streams(self, now_s: float, delivers: bool) -> None:
        if (binding := self._engines.current) is None:
            return
        limits = self.timers.limits
        is_paused = self._transport.paused
        arrival = None if is_paused else limits.arrival(self.is_authenticated)
        # A peer that is still getting earlier bytes has no reason to open a window yet.
        stall_s = inf if delivers or is_paused else limits.stalled_write_s or inf
        binding.act(binding.engine.expire_streams, now_s, arrival, stall_s)

    def _notes_delivery(self, now_s: float) -> bool:
        """Return True if replies are on their way, and some have arrived since the last check.

        On a slow link, the kernel can take minutes until it has room for more of them.
        """
        transport = self._transport
        before_bytes = self._acknowledged_bytes
        if transport.bytes_out == before_bytes:
            return False
        self._acknowledged_bytes = transport.acknowledged_bytes()
        travelling_bytes = transport.bytes_out - self._acknowledged_bytes
        if self._acknowledged_bytes <= before_bytes or travelling_bytes <= _NOTICE_BYTES_MAX:
            return False
        self._delivered_s = now_s
        return True

    def stop_timers(self) -> None:
        """Check no more: the connection has ended."""
        if self._timer is not None:
            self._transport.loop.cancel(self._timer)

    def _send_timeout_notice(self, reason: str) -> bool:
        """Notify a peer that its time is over; return False if it was notified before or cannot be.

        An idle peer that supports it closes the connection itself. If the server closed first,
        a request could be on its way, which the client must not repeat.
        """
        if self._transport.closed or self.timers.goaway_sent_s is not None:
            return False
        log.info("closing peer=%s: %s", self._transport.peer, reason)
        self._on_timed_out()
        if reason == IDLE and self.send_goaway(IDLE):
            self.timers.goaway_sent_s = self._transport.loop.now_s
            return True
        binding = self._engines.current
        return binding is not None and binding.act(binding.engine.time_out)

    # -- idleness -----------------------------------------------------------------------

    def note_handshake(self, handshake: Handshake) -> None:
        """Note a message that is no call. It is the first message, unless a token is missing."""
        now_s = self._transport.loop.now_s
        self._call_due_s = now_s + _ROUND_TRIP_S if handshake.precedes_call else _NEVER_S
        self._last_number = self._calls.last_number
        if self._calls.credentials.accepts(handshake.token):
            self.timers.message_received = True
            self._handshake_s = now_s

    def is_idle(self, except_call: ServerCall | None = None) -> bool:
        """Return True if no call but `except_call` is in flight, no reply waits, and no request
        is arriving.

        A request may be arriving if part of a message is there, and for a round trip after the
        connect and after each step of a handshake.
        """
        excepted = except_call is not None and except_call in self._calls.in_flight.copy().values()
        unsent = self._transport.unsent_bytes or self._engines.unsent_bytes
        if self._unanswered(closed_streams=True) > excepted or unsent or self._replies_travel():
            return False
        timers = self.timers
        now_s = self._transport.loop.now_s
        if self._is_in_handshake(now_s):
            return False
        if self._awaits_last_request() and now_s - timers.last_read_s < STOP_NOTICE_S:
            return False
        begun = timers.message_received and now_s - self._handshake_s >= _NEXT_BYTES_S
        if begun and not self._engines.partial:
            return True
        return now_s - timers.last_read_s >= _NEXT_BYTES_S

    def _is_in_handshake(self, now_s: float) -> bool:
        """Return True if the peer has just connected or taken a step, and has not called yet.

        A client's first bytes need no answer, but a busy client or a proxy may send them late.
        """
        if now_s < self._call_due_s:
            return self._calls.last_number == self._last_number
        tls = self.tls
        if self.timers.message_received or (tls is not None and tls.has_failed):
            return False
        step_s = max(self.timers.last_read_s, _NEVER_S if tls is None else tls.handshake_s)
        return now_s < step_s + _ROUND_TRIP_S

    def _awaits_last_request(self) -> bool:
        """Return True if a child stops whose peer can learn of that only from a further reply.

        The other children go on serving, so a busy client should lose no request to the close.
        """
        host = self._calls.host
        is_told_by_reply = any(e.engine.features.closes_by_reply for e in self._engines.bindings)
        return host.stopping and host.processes is not None and is_told_by_reply

    def _replies_travel(self) -> bool:
        """Return True while the kernel still has replies for a slow link.

        Any byte that the peer sends to a closed socket, such as a WINDOW_UPDATE of HTTP/2, resets
        the connection, and they are lost. A Unix socket keeps them.
        """
        transport = self._transport
        if transport.sock.family == system.unix_family or not transport.is_delivering():
            return False
        return transport.bytes_out - transport.acknowledged_bytes() > _NOTICE_BYTES_MAX

    def _unanswered(self, closed_streams: bool) -> int:
        """Count the calls, pages and streams that the connection still has to serve."""
        count = self._calls.count_unanswered()  # first: a binding gets busy before its call is done
        streams = 0
        for binding in self._engines.bindings:
            opened, closed = binding.engine.stream_counts()
            streams += opened
            if closed_streams:
                streams += closed
            count += binding.is_busy
        return max(count, streams)

    # -- the end ------------------------------------------------------------------------

    @property
    def notified(self) -> bool:
        """True if the peer closes the connection itself after a GOAWAY, or has been sent one."""
        return self._goaway_sent_s is not None or self._engines.greeted

    def send_goaway(self, reason: str = engine.STOPPING) -> bool:
        """Ask the peer to close the connection and to call elsewhere; return False if it cannot."""
        sent = [binding.act(binding.engine.go_away, reason) for binding in self._engines.bindings]
        if any(sent) and self._goaway_sent_s is None:
            self._goaway_sent_s = self._transport.loop.now_s
        return any(sent)

    def offer_back(self, late: Container[ServerCall], drain_s: float) -> None:
        """Offer a client its calls that are `late`. Only it knows if it has another server."""
        # Heartbeats identify our clients. Offers are repeated, and must not fill the send buffer.
        if not self.timers.heartbeats or self._transport.unsent_bytes:
            return
        calls = [call for call in list(self._calls.in_flight.values()) if call in late]
        for binding in self._engines.bindings:
            requests = (call.request for call in calls if call.returnable)
            if ids := [each.correlation_id for each in requests if each.engine is binding.engine]:
                binding.act(binding.engine.offer_back, ids, drain_s)

    @property
    def closes_between_calls(self) -> bool:
        """True if `close_between_calls` applies to the protocol of this connection."""
        return self._engines.lack_heartbeats and not self._engines.greeted

    def close_between_calls(self) -> None:
        """Close the idle connection of a stopping server if its protocol has no hello.

        brpc's servers do the same (StopAccept in acceptor.cpp). Where there is a GOAWAY, our
        clients close the connection, and others ignore it: they have `STOP_NOTICE_S`.
        """
        if not self.closes_between_calls:
            return
        self.send_goaway()  # that may not have been possible before, since a handshake was not over
        sent_s = self._goaway_sent_s
        now_s = self._transport.loop.now_s
        waits = sent_s is not None and now_s - sent_s < STOP_NOTICE_S
        if not waits and self.is_idle() and not self._engines.partial:
            self._announce_close()
            self._transport.finish("its protocol closes here")

    def _announce_close(self) -> None:
        for binding in self._engines.bindings:
            binding.act(binding.engine.announce_close)

    def abort(self) -> None:
        """Answer all calls with an error and close the connection: the server stops.

        Calls that no worker has started are refused. The others are answered with a number that
        no client repeats: brpc's clients repeat a call whose connection broke. Our clients find
        the connection broken, and repeat what is idempotent.
        """
        unknown_peer = not self.notified or (self._engines.greeted and not self.timers.heartbeats)

        def reason_for(call: ServerCall) -> Interruption:
            return _Stop(call, answers_started=unknown_peer)

        self._calls.interrupt(reason_for)
        self._announce_close()
        self.close(STOPPING)

    def close(self, reason: str, *, reset: bool = False) -> None:
        """Close the connection, by a `reset` if that loses no reply. Thread-safe."""
        if self._engines.end_may_be_answer or (reset and not self._transport.is_delivering()):
            self._transport.reset_at_end()
        self._transport.close(reason)


class _Stop(Interruption):
    """Ends a call at a stop. Whether it had started is certain only once it has ended."""

    def __init__(self, call: ServerCall, answers_started: bool) -> None:
        super().__init__(StatusCode.UNAVAILABLE, STOPPING, errno=Errno.STOPPING)
        self._call = call
        self._answers_started = answers_started

    def on_ended(self) -> None:
        """See `Interruption`."""
        if self._call.started_s and self._answers_started:
            self.errno = STATUS_ERRNO_BASE + StatusCode.UNAVAILABLE
            self.text = "the server stopped while the method was executed"
        elif self._call.started_s:
            self.answered = False
