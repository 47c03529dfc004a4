"""Connection timers: when a server closes a connection for its silence or slowness.

Each connection has one `ConnectionTimers`, where its session notes when data arrive. That sets no
timer of the loop: the session checks the limits four times in the shortest of them. Pure: the
caller passes the time.
"""

from dataclasses import dataclass
from math import floor, log2

from libevrpc.protocols.arrival import ArrivalLimit
from libevrpc.protocols.engine import IDLE

TIMEOUT_NOTICE_S = 2.0
"""How long a peer may take to read why its connection ends, and to close it."""
_CHECKS_PER_LIMIT = 4
_INSTANTS_PER_INTERVAL_MIN = 16
"""Checks gather at this many instants of an interval, or up to twice as many, since waking a loop
costs several times as much as a check. With fewer instants, the checks at one would delay calls."""
_CHECK_DEFAULT_S = 60.0
_NEVER_S = float("inf")


@dataclass(frozen=True, slots=True)
class TimerLimits:
    """How long a server waits, in seconds; 0 switches a limit off.

    Attributes:
        handshake_s: from accept to the first whole message.
        half_request_s: from the first to the last byte of one message.
        idle_s: no traffic and no call in flight.
        silence_s: no byte at all from a peer that sends heartbeats, calls or not.
        stalled_write_s: replies wait, and the peer takes none of them.
        age_s: from accept until the connection is replaced.
        ping_s: nothing is sent; then the peer gets a ping, and stays connected.
        progress_bytes: so much of an authenticated peer's message restarts `half_request_s` and
            `handshake_s`.
        ping_timeout_s: from a ping that the peer has to answer until any byte arrives.
        age_grace_s: from the end of `age_s` until the connection is closed.
    """

    handshake_s: float
    half_request_s: float
    idle_s: float
    silence_s: float
    stalled_write_s: float
    age_s: float = 0.0
    ping_s: float = 0.0
    progress_bytes: float = _NEVER_S
    ping_timeout_s: float = 0.0
    age_grace_s: float = 0.0

    def arrival(self, is_authenticated: bool) -> ArrivalLimit:
        """Return the limit for the messages that an engine times itself."""
        progress_bytes = self.progress_bytes if is_authenticated else _NEVER_S
        return ArrivalLimit(self.half_request_s or _NEVER_S, progress_bytes)

    @property
    def interval_s(self) -> float:
        """How long a connection may go without a check."""
        spans = (
            self.handshake_s,
            self.half_request_s,
            self.idle_s,
            self.silence_s,
            self.stalled_write_s,
            self.age_s,
            self.ping_s,
        )
        shortest_s = min((span_s for span_s in spans if span_s), default=_CHECK_DEFAULT_S)
        return shortest_s / _CHECKS_PER_LIMIT


class ConnectionTimers:
    """The last activity of one connection, and the time limits that follow from it.

    Attributes:
        last_read_s: when a byte last arrived.
        partial_since_s: when the message being received began, or last made progress; None
            between messages.
        message_received: a whole message has arrived.
        heartbeats: the peer sends heartbeats, so its silence means that it is gone.
        goaway_sent_s: when the peer was asked to close the idle connection; None before.
        old_at_s: when to replace it; `chance`, 0..1, keeps clients from reconnecting together.
    """

    __slots__ = (
        "_late",
        "_next_check_s",
        "_opened_s",
        "_partial_bytes",
        "_pinged_s",
        "_sent_bytes",
        "_sent_s",
        "_too_old_at_s",
        "goaway_sent_s",
        "heartbeats",
        "last_read_s",
        "limits",
        "message_received",
        "old_at_s",
        "partial_since_s",
    )

    def __init__(self, limits: TimerLimits, now_s: float, chance: float = 0.5) -> None:
        self.old_at_s = now_s + limits.age_s * (0.9 + 0.2 * chance) if limits.age_s else _NEVER_S
        self._too_old_at_s = self.old_at_s + (limits.age_grace_s or _NEVER_S)
        self._pinged_s: float | None = None  # see `needs_answer`
        self.limits = limits
        self._next_check_s = _NEVER_S
        self._late = False
        self._opened_s = now_s
        self.last_read_s = now_s
        self.partial_since_s: float | None = None
        self._partial_bytes = 0
        self._sent_bytes = 0
        self._sent_s = now_s
        self.message_received = False
        self.heartbeats = False
        self.goaway_sent_s: float | None = None

    def begin_partial(self, now_s: float) -> None:
        """Note that a message has begun to arrive."""
        self.partial_since_s = now_s
        self._partial_bytes = 0

    def count_progress(self, now_s: float, size: int) -> None:
        """Count further bytes of an authenticated peer's message."""
        self._partial_bytes += size
        if self._partial_bytes >= self.limits.progress_bytes:
            self.begin_partial(now_s)
            self._opened_s = now_s

    def needs_ping(self, now_s: float, sent_bytes: int, busy: bool) -> bool:
        """Return True if the peer should get a sign of life. Call once at every check.

        Args:
            sent_bytes: all that was sent so far.
            busy: calls are in flight.
        """
        limits = self.limits
        if sent_bytes != self._sent_bytes:
            self._sent_bytes = sent_bytes
            self._sent_s = now_s - limits.interval_s  # at the earliest
        quiet_s = _NEVER_S
        if limits.ping_s and self.message_received and (busy or not limits.idle_s):
            quiet_s = limits.ping_s  # an idle peer's answer would keep it from timing out
        if self.heartbeats and self.partial_since_s is not None:
            # The peer's heartbeats are behind its message, perhaps in the buffers of a proxy.
            quiet_s = min(quiet_s, limits.silence_s * 3 / 4)
        return now_s + limits.interval_s - self._sent_s > quiet_s  # by the next check

    def needs_answer(self, now_s: float, busy: bool, delivers: bool) -> bool:
        """Return True if a silent peer is to get a ping now, which it has to answer in time.

        Call once at every check, for a protocol whose peers answer pings.

        Args:
            busy: calls are in flight.
            delivers: replies are still arriving at the peer, and a ping would wait behind them.
        """
        limits = self.limits
        if self._pinged_s is not None and (delivers or self.last_read_s >= self._pinged_s):
            self._pinged_s = None
        is_watched = limits.ping_timeout_s and limits.ping_s and (busy or not limits.idle_s)
        if not is_watched or self._pinged_s is not None or now_s - self.last_read_s < limits.ping_s:
            return False
        self._pinged_s = now_s
        return True

    def due(self, in_flight: int, unsent_since_s: float | None) -> tuple[float, str]:
        """Return the instant at which the connection is to be closed, and the reason.

        Args:
            in_flight: calls without a reply.
            unsent_since_s: when the peer last took any of the waiting replies, None when none wait.

        Traffic only moves the instant later, so it is enough to check again then. It is infinite
        when no limit applies.
        """
        limits = self.limits
        due_s = _NEVER_S
        reason = ""
        if not self.message_received:
            if limits.handshake_s:
                due_s = self._opened_s + limits.handshake_s
                reason = "no request in time"
        elif not in_flight and unsent_since_s is None and limits.idle_s:
            due_s = self._idle_until_s()
            reason = IDLE
        if self.partial_since_s is not None and limits.half_request_s:
            at_s = self.partial_since_s + limits.half_request_s
            if at_s < due_s:
                due_s = at_s
                reason = "half a request"
        if self.heartbeats and limits.silence_s:
            at_s = self.last_read_s + limits.silence_s
            if at_s < due_s:
                due_s = at_s
                reason = "heartbeats stopped"
        if unsent_since_s is not None and limits.stalled_write_s:
            at_s = unsent_since_s + limits.stalled_write_s
            if at_s < due_s:
                due_s = at_s
                reason = "peer does not read"
        if self._pinged_s is not None and self._pinged_s + limits.ping_timeout_s < due_s:
            due_s = self._pinged_s + limits.ping_timeout_s
            reason = "no answer to a ping"
        if self._too_old_at_s < due_s:
            due_s = self._too_old_at_s
            reason = "its calls have outlasted connection_age_grace_s"
        return due_s, reason

    def _idle_until_s(self) -> float:
        """Return when the idle connection is to be closed.

        A peer that was asked to close it and sends something instead starts a new idle time. That
        never shortens the notice: a heartbeat may have been sent before the peer read it.
        """
        asked_s = self.goaway_sent_s
        idle_until_s = self.last_read_s + self.limits.idle_s
        if asked_s is None:
            return idle_until_s
        if asked_s >= self.last_read_s:
            return asked_s + TIMEOUT_NOTICE_S
        return max(idle_until_s, asked_s + TIMEOUT_NOTICE_S)

    def limit_age(self, at_s: float) -> float:
        """Have the connection replaced at this instant or before; return when it will be."""
        self.old_at_s = min(self.old_at_s, at_s)
        return self.old_at_s

    def skip_pause(self, now_s: float) -> None:
        """Leave out the time up to now: reading was paused, so silence is no fault of the peer.

        `stalled_write_s` limits the time of a peer that takes no replies. Called at every check
        during a pause, this leaves three quarters of each limit when reading goes on.
        """
        self.last_read_s = now_s
        if self.partial_since_s is not None:
            self.partial_since_s = now_s

    def may_close(self, now_s: float) -> bool:
        """Return True if this check may close the connection. Call once at every check.

        A check that comes much too late does not count: the loop has read nothing meanwhile, or
        the whole machine stood still with the peer on it. The peer has until the next check.
        Two late checks in a row do count, or a loop that is always late would keep dead peers.
        """
        late = now_s - self._next_check_s > self.limits.interval_s
        self._late = late and not self._late
        return not self._late

    def check_at_s(self, due_s: float, now_s: float) -> float:
        """Return when to check again, given the instant that `due` returned.

        Half a request or an unsent reply sets no timer; four checks per shortest limit find it
        soon enough. Such a check comes a little early, at an instant that other connections share.
        """
        interval_s = self.limits.interval_s
        # The multiples of a power of two are exact, so all connections compute the same instants.
        step_s = 2.0 ** floor(log2(interval_s / _INSTANTS_PER_INTERVAL_MIN))
        soon_s = floor((now_s + interval_s) / step_s) * step_s
        if now_s < self.old_at_s:
            soon_s = min(soon_s, self.old_at_s)
        self._next_check_s = soon_s if self._late else min(due_s, soon_s)
        return self._next_check_s
