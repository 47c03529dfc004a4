"""How much longer than configured a center waits: for other centers, and for silent servers."""

import math

from center.core.events import Action, Log, LogLevel, Timing
from libevrpc.cluster.centers import CENTER_BACKOFF
from libevrpc.observe.throttle import Throttle

PATIENCE_MAX_S = 2.5
"""Pauses raise the patience up to this. A longer silence is an outage, and raises nothing."""
PATIENCE_OVER_PAUSE = 2.0
HALF_LIFE_S = 120.0
"""A raised patience halves within this span."""
RAISE_LOG_S = 10.0
"""Shortest time between two log lines about a raised patience."""
ABSENCE_MIN_S = 0.3
"""After a shorter time without a leader, servers report again well within their usual expiry."""
RETURNS_PER_S = 1000
"""Servers for which a second is allowed after a center has failed. The other centers then accept
its servers and clients, and a new leader needs all registrations again."""
OVERLOAD_REPORTS = 300
"""So many new or late servers within one expiry are a sign that centers fall behind in reading."""
LATE_REPORTS_MIN = 30
"""A delay counts as a backlog of the centers only if so many reports have it."""
LATENESS_MAX_S = 10.0
"""Late reports lengthen the grace up to this, which equals the grace of the largest fleet."""


class Patience:
    """How long a follower waits for its leader, and a leader for its followers.

    A center that falls silent and returns as the same process was only paused, and may pause again.
    Waiting longer is always safe, because the lease does not grow.
    """

    def __init__(self, timing: Timing) -> None:
        self._timing = timing
        self._raised_to_s = 0.0
        self._raised_at_s = -math.inf
        self._expected: dict[int, tuple[int, float, bool]] = {}
        self._logged = Throttle(RAISE_LOG_S)

    def span_s(self, now_s: float) -> float:
        """Return the present patience, at least `patience_s`."""
        share = math.exp2((self._raised_at_s - now_s) / HALF_LIFE_S)
        return max(self._timing.patience_s, share * self._raised_to_s)

    def expect(self, peer: int, incarnation: int, now_s: float, *, pong: bool = False) -> None:
        """Note that this process of `peer` should send again within a heartbeat.

        Of a follower, only a `pong` counts. Its other messages are far apart if it gets no pings,
        which is no pause.
        """
        self._expected[peer] = (incarnation, now_s, pong)

    def note_message(
        self, peer: int, incarnation: int, now_s: float, *, is_pong: bool = False
    ) -> list[Action]:
        """Raise the patience if an expected message arrives after a pause, and log that."""
        expected, since_s, needs_pong = self._expected.get(peer, (None, now_s, False))
        if needs_pong and not is_pong:
            return []
        self._expected.pop(peer, None)
        pause_s = now_s - since_s
        if expected != incarnation or not self._timing.lease_s < pause_s <= PATIENCE_MAX_S:
            return []
        wanted_s = min(PATIENCE_OVER_PAUSE * pause_s, PATIENCE_MAX_S)
        if wanted_s <= self.span_s(now_s):
            return []
        self._raised_to_s, self._raised_at_s = wanted_s, now_s
        text = f"patience raised to {wanted_s:.1f} s after {pause_s:.1f} s without center {peer}"
        return [Log(LogLevel.INFO, text)] if self._logged.due(now_s) else []


class Grace:
    """The time that is added to the expiry of servers while centers may be why they are silent.

    Several reasons do not add up, so dead servers expire however often centers fail. Followers keep
    track too, since they may lead before all servers are back.
    """

    def __init__(self, timing: Timing, *, restarted: bool) -> None:
        """Begin; a center that has `restarted` with a map was away for an unknown time."""
        self._timing = timing
        self._led_s = -math.inf if restarted else math.inf
        self._span_s = 0.0
        self._until_s = -math.inf
        self._irregular = 0
        self._gaps_s: list[float] = []
        self._counts_until_s = -math.inf

    def span_s(self, now_s: float) -> float:
        """Return the present grace.

        It ends gradually, so that servers that fell silent together are still judged together.
        """
        return max(0.0, min(self._span_s, self._until_s - now_s))

    def follows_outage(self, now_s: float) -> bool:
        """Return whether the last leader is so long ago that servers back off as far as they do."""
        return now_s - self._led_s >= CENTER_BACKOFF.max_s

    def note_leader(self, now_s: float) -> None:
        """Note that the cluster has a working leader. Call it at each heartbeat.

        A server's back-off doubles, so it is about as long as the absence that caused it.
        """
        absent_s = now_s - self._led_s - self._timing.heartbeat_s
        self._led_s = now_s
        if absent_s >= ABSENCE_MIN_S:
            self.allow(min(absent_s, CENTER_BACKOFF.max_s), now_s)

    def note_irregular(self, reports: int, gaps_s: list[float], servers: int, now_s: float) -> None:
        """Count the reports of new and of late servers, and allow for a backlog if they are many.

        An overloaded center still answers pings while reports wait in its sockets for seconds.
        Such a backlog grows gradually, so the grace follows the `gaps_s` before the late reports.
        Dead servers send nothing, so they never cause this grace.
        """
        if now_s >= self._counts_until_s:
            self._irregular, self._gaps_s = 0, []
            self._counts_until_s = now_s + self._timing.expire_s
        self._irregular += reports
        self._gaps_s += gaps_s
        if self._irregular >= OVERLOAD_REPORTS:
            self.allow_backlog(servers, now_s)
            if len(self._gaps_s) >= LATE_REPORTS_MIN:
                lateness_s = sorted(self._gaps_s)[-LATE_REPORTS_MIN] - self._timing.round_s
                self.allow(min(lateness_s, LATENESS_MAX_S), now_s)
            self._irregular, self._gaps_s = 0, []

    def allow_backlog(self, servers: int, now_s: float) -> None:
        """Allow for the time that centers take to catch up with the reports of a large fleet."""
        if servers >= ABSENCE_MIN_S * RETURNS_PER_S:
            self.allow(servers / RETURNS_PER_S, now_s)

    def allow(self, delay_s: float, now_s: float) -> None:
        """Allow for reports that are late by `delay_s`, and for one more that a center has lost."""
        span_s = delay_s + self._timing.round_s
        self._span_s = max(span_s, self.span_s(now_s))
        fades_s = now_s + self._timing.expire_s + span_s
        self._until_s = max(self._until_s, fades_s + span_s)
