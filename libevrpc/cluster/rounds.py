"""The count of the rounds that found only another cluster, as processes hand it on. Pure.

It has a file of its own, since the format of a stored map has no room for a further field.
"""

from dataclasses import dataclass

import msgpack

from libevrpc.cluster.clustermap import ClusterMap

FORMAT = 1


@dataclass(frozen=True, slots=True)
class Rounds:
    """The rounds in a row that asked every center and did not find the client's cluster.

    Attributes:
        other_id: the cluster that they found.
        count: how many they are.
        counted_s: when the last one was counted, by the monotonic clock.
    """

    other_id: str = ""
    count: int = 0
    counted_s: float = float("-inf")

    def encode(self, held: ClusterMap, unix_s: int) -> bytes:
        """Return the record of a count that has just changed while the client had `held`."""
        fields = [FORMAT, held.cluster_id, *held.stamp, self.other_id, self.count, unix_s]
        record: bytes = msgpack.packb(fields)
        return record

    @classmethod
    def decode(cls, record: bytes, held: ClusterMap, now_s: float, unix_s: int) -> Rounds:
        """Return a stored count, or an empty one if it does not apply.

        It does not if some process has stored another map since, or if the clock was set back.
        """
        try:
            fields = msgpack.unpackb(record)
        except ValueError, TypeError:
            return cls()
        match fields:
            case [*origin, str(other_id), int(count), int(stored_s)]:
                applies = origin == [FORMAT, held.cluster_id, *held.stamp] and stored_s <= unix_s
                if applies and count > 0:
                    age_s = unix_s - stored_s - 1  # at least: both times are rounded down
                    return cls(other_id, count, now_s - max(0, age_s))
        return cls()
