"""What a center keeps as a follower: the state of its leader."""

from collections.abc import Iterable

from center.core.events import RandomSource, Timing
from center.core.members import SILENT_AFTER_S
from center.core.messages import SilentServer
from center.core.patience import Patience
from center.core.record import NO_STAMP, Stamp

PATIENCE_OVER_LEASE = 1.25
"""A follower waits for its leader at least this many times the leader's lease. Each center has its
own settings, and a leader with a longer lease must have stopped before it is replaced."""


class FollowerState:
    """What a center knows about the leader that it follows or is about to follow.

    Attributes:
        patience: how long to wait for it.
        committed: stamp of the newest map that the leader has committed.
        silent: the silent servers of the leader's last ping.
        pinged: whether the leader has pinged since this center promised its epoch.
        lease_s: the lease of the leader; 0: unknown.
        timeout_s: when to start an election, if no ping arrives before.
        promised_to: (epoch, center, incarnation) of the last promise.
        promising: (epoch, center) of a promise that is being written.
    """

    def __init__(self, timing: Timing, rng: RandomSource, now_s: float) -> None:
        self._timing = timing
        self._rng = rng
        self._waits_since_s = now_s
        self.patience = Patience(timing)
        self.committed: Stamp = NO_STAMP
        self.silent: tuple[SilentServer, ...] = ()
        self.pinged = False
        self.lease_s = 0.0
        self.timeout_s = now_s
        self.promised_to: tuple[int, int, int] | None = None
        self.promising: tuple[int, int] | None = None

    @property
    def lease_is_longer(self) -> bool:
        """Whether the leader's lease is longer than that of this center.

        If the connection to it was cut, this center closes it by its own settings. The leader may
        still claim to lead then.
        """
        return self.lease_s > self._timing.lease_s

    def restart_timeout(self, now_s: float) -> None:
        """Wait again for the next ping, for longer than the leader's lease."""
        timing = self._timing
        jitter = 1 + timing.patience_jitter * self._rng.random()
        patience_s = self.patience.span_s(now_s)
        self.timeout_s = now_s + jitter * max(patience_s, PATIENCE_OVER_LEASE * self.lease_s)
        self._waits_since_s = now_s

    def postpone(self, lag_s: float) -> None:
        """Exclude the time that this process ran late from the silence of the leader."""
        self.timeout_s += lag_s
        self._waits_since_s += lag_s

    def is_overdue(self, now_s: float) -> bool:
        """Return whether the leader has been silent for longer than the configured patience."""
        timing = self._timing
        return now_s - self._waits_since_s > timing.patience_s * (1 + timing.patience_jitter)

    def note_ping(self, committed: Stamp, silent: tuple[SilentServer, ...]) -> None:
        """Keep what a ping says about the map and the servers."""
        self.committed = max(committed, self.committed)
        self.silent = silent
        self.pinged = True

    def ages_s(self, addresses: Iterable[str]) -> dict[str, float]:
        """Return how long each server has been silent, as the last ping shows.

        Servers that it does not list had reported within the last SILENT_AFTER_S.
        """
        listed = {each.address: each.age_s for each in self.silent}
        return {address: listed.get(address, SILENT_AFTER_S) for address in addresses}
