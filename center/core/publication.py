"""The maps of a leader, from their making to their commit."""

import math

from center.core.election import Outcome, tally
from center.core.messages import Put, PutPatches
from center.core.record import NO_STAMP, MapRecord, Stamp


class Publication:
    """Publish one map after the other; a map is committed once a quorum has stored it.

    The next map is made only after the last one is committed, so a stamp identifies one map.

    Attributes:
        newest: the newest map: at first the adopted one, then those of this leader.
        cluster_id: name of the cluster.
        committed: stamp of the newest committed map of this leader.
    """

    def __init__(
        self,
        me: int,
        epoch: int,
        voters: int,
        adopted: MapRecord | None,
        *,
        cluster_id: str = "",
        version_min: int = 0,
    ) -> None:
        """Continue from the newest map of the quorum that promised `epoch`.

        Versions of the next maps are over `version_min`, which clients may hold.
        """
        self._me = me
        self._epoch = epoch
        self._voters = voters
        self._version_min = version_min
        self._holders: set[int] = set()
        self._sent_s: dict[int, float] = {}  # when a center was last sent the newest map
        self._repaired_s: dict[int, float] = {}  # when it was last sent more than one patch
        self.newest = adopted
        self.cluster_id = cluster_id
        self.committed: Stamp = NO_STAMP

    @property
    def is_own(self) -> bool:
        """Whether the newest map was made by this leader."""
        return self.newest is not None and self.newest.epoch == self._epoch

    @property
    def is_pending(self) -> bool:
        """Whether the newest map was made by this leader and is not committed yet."""
        return self.is_own and self.stamp != self.committed

    @property
    def stamp(self) -> Stamp:
        """Stamp of the newest map."""
        return NO_STAMP if self.newest is None else self.newest.stamp

    @property
    def next_version(self) -> int:
        """The version of the next map: versions count on over epochs."""
        return max(self.stamp[1], self._version_min) + 1

    def publish(self, record: MapRecord) -> None:
        """Make `record` the next map. Only while none is pending."""
        self.newest = record
        self._holders.clear()
        self._sent_s.clear()

    def add_copy(self, holder: int, stamp: Stamp) -> MapRecord | None:
        """Count a durable copy; return the map if it is committed by this copy.

        The leader's own copy must be among them: it serves the map, and must have it after a
        restart.
        """
        if not self.is_pending or stamp != self.stamp:
            return None
        self._holders.add(holder)
        won = tally(len(self._holders), 0, self._voters) is Outcome.WON
        if not won or self._me not in self._holders:
            return None
        self.committed = stamp
        return self.newest

    def put_for(
        self, peer: int, held: Stamp, now_s: float, again_s: float, *, patches: bool
    ) -> Put | PutPatches | None:
        """Return the message for a center that has the map of `held`, and may read `patches`.

        None: it has the newest map, or was sent it less than `again_s` ago.
        """
        if not self.is_own or self.newest is None or held >= self.stamp:
            return None
        # A center that is further behind may have lost a patch, which made the newest one useless.
        sent_s = self._sent_s if held == self.newest.parent else self._repaired_s
        if now_s - sent_s.get(peer, -math.inf) < again_s:
            return None
        self._sent_s[peer] = sent_s[peer] = now_s
        way = self.newest.patches_since(held) if patches else None
        if way is not None:
            return PutPatches(self._epoch, way)
        self._repaired_s[peer] = now_s
        return Put(self._epoch, self.cluster_id, self.newest)
