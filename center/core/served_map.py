"""The map that a center serves, and the newer maps that clients and servers hold."""

import math
from dataclasses import replace

from center.core.events import Action, Log, LogLevel, MapCommitted
from center.core.map_state import MapState
from center.core.record import LEAP_MAX, NO_STAMP, MapRecord, Stamp, dotted
from libevrpc.cluster.clustermap import ServerEntry
from libevrpc.errors import ProtocolError
from libevrpc.observe.throttle import Throttle

COLLECT_S = 0.5
"""Stamps are collected for this long. A follower that was only late has the map by then, and of
many clients the one with the newest map has asked."""
AGAIN_S = 5.0
"""A leader raises its epoch for clients at most this often: each time the cluster has no leader for
one exchange of messages and two writes."""
AGAIN_MAX_S = 300.0
"""After each raise the pause doubles, up to this. Restored disks need one or two raises; more of
them are caused by invented stamps. After this long without one, the pause is AGAIN_S again."""
HELD_LEAP_MAX = 1 << 26
"""A stamp is ignored if it is this far beyond the center's own: two years of one map a second."""
HELD_MAX = LEAP_MAX >> 1
"""Larger stamps are ignored too: a center with an empty disk ignores messages from LEAP_MAX on."""
IGNORED_LOG_S = 60.0
"""How often an ignored stamp is logged."""


class ServedMap:
    """The newest map that the center has stored and knows to be committed."""

    def __init__(self, record: MapRecord | None, now_s: float) -> None:
        """Start with the map that was known to be committed before the start."""
        self.record = record
        self._since_s = now_s

    @property
    def stamp(self) -> Stamp:
        """Stamp of the served map, (0, 0) without one."""
        return NO_STAMP if self.record is None else self.record.stamp

    def serve(self, record: MapRecord, now_s: float) -> list[Action]:
        """Serve `record` if it is newer than the served map."""
        if record.stamp <= self.stamp:
            return []
        self.record = record
        self._since_s = now_s
        return [MapCommitted(record)]

    def state(self) -> MapState:
        """Return the decoded map; an empty one if there is none, or if it is unreadable."""
        try:
            return MapState() if self.record is None else self.record.state()
        except ProtocolError:
            return MapState()

    def entries(self, ages_s: dict[str, float], now_s: float) -> tuple[ServerEntry, ...]:
        """Return the servers of the map with their present ages.

        Args:
            ages_s: ages by address; a server that is missing has aged since the map was served.
            now_s: the node's clock.
        """
        since_s = now_s - self._since_s
        return tuple(
            replace(entry, age_s=ages_s.get(entry.address, entry.age_s + since_s))
            for entry in self.state().servers()
        )


class NewerMaps:
    """Collect the stamps of maps that clients and servers hold and this center does not.

    Clients take no map that is older than theirs. After all centers were restored from old disks,
    they would ignore every new map, so the leader raises epoch and version above their stamps. Any
    program that reaches the port for clients can send invented stamps; the limits above bound their
    effect.

    Attributes:
        due_s: when to handle the collected stamps; infinity without any.
    """

    def __init__(self) -> None:
        self._held = NO_STAMP
        self._raised_s = -math.inf
        self._again_s = AGAIN_S
        self._ignored = Throttle(IGNORED_LOG_S)
        self.due_s = math.inf

    def add(self, held: Stamp, largest: int, now_s: float) -> list[Action]:
        """Collect a stamp; ignore it if it is too far beyond `largest`, the largest own number."""
        if max(held) > min(largest + HELD_LEAP_MAX, HELD_MAX):
            if not self._ignored.due(now_s):
                return []
            text = f"a client reports map {dotted(held)}, which is too far ahead: it is ignored"
            return [Log(LogLevel.WARNING, text)]
        self._held = (max(held[0], self._held[0]), max(held[1], self._held[1]))
        if self.due_s == math.inf:
            self.due_s = max(now_s + COLLECT_S, self._raised_s + self._again_s)
        return []

    def take(self, now_s: float) -> Stamp:
        """Return the largest epoch and version once `due_s` has come; (0, 0) before."""
        if now_s < self.due_s:
            return NO_STAMP
        held, self._held, self.due_s = self._held, NO_STAMP, math.inf
        return held

    def note_raise(self, now_s: float) -> None:
        """Note that the leader raises its epoch now, and set the pause until the next time."""
        recent = now_s < self._raised_s + self._again_s + AGAIN_MAX_S
        self._again_s = min(2 * self._again_s, AGAIN_MAX_S) if recent else AGAIN_S
        self._raised_s = now_s
