"""The durable record during its changes: what is on disk, what is being written, what waits."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from center.core.events import Action, Log, LogLevel, Persist
from center.core.record import MapRecord, Record, Stamp, Voters

WAITING_MAX = 64
"""Most changes that wait for one write. Further ones are refused; the messages that caused them
are sent again."""

PROBE_S = 1.0
"""After a failed write the disk is tested this often, even if nothing has changed."""

HUNG_MIN_S = 3.0
HUNG_MAX_S = 15.0
HUNG_OVER_LAST = 3.0
"""A write hangs once it takes this many times as long as the one before, within the limits above.
So a disk that is always slow does not count as hung."""
BEHIND_S = 1.0
"""A hung disk counts as failing once a quorum of other centers has been ahead for this long. Disks
that stall together do not return at quite the same moment."""

OnDurable = Callable[[float], list[Action]]
"""Called with the time once a change is durable; returns the actions that depend on it."""


@dataclass(slots=True)
class _Write:
    """Changes that are written together.

    Attributes:
        refused: more than WAITING_MAX were requested.
        began_s: when the write began.
        hangs: it takes far longer than usual.
        behind_s: since when it hangs although a quorum of other centers has written.
    """

    record: Record
    on_durable: list[OnDurable] = field(default_factory=list)
    refused: bool = False
    began_s: float = math.inf
    hangs: bool = False
    behind_s: float = math.inf


class PersistentState:
    """Change the durable record, one write at a time.

    Changes that are requested during a write are written together after it. If a write fails, its
    changes and those that wait are dropped: the messages that caused them are sent again.

    Attributes:
        durable: the record on disk. Only what is in it may be confirmed to others.
        error: why the last write failed, or that the present one hangs; else empty.
    """

    def __init__(self, record: Record | None, voters: Voters) -> None:
        """Start from the stored `record`, None on an empty disk."""
        self.durable = record or Record()
        self.error = ""
        self._has_committed = _shows_commit(self.durable)
        self._voters = voters
        self._writing: _Write | None = None
        self._waiting: _Write | None = None
        self._token = 0
        self._failures = 0
        self._failing_since_s = 0.0
        self._probe_s = 0.0
        self._hung_s = HUNG_MIN_S

    @property
    def newest(self) -> Record:
        """The record as it will be once all requested changes are written."""
        write = self._waiting or self._writing
        return self.durable if write is None else write.record

    @property
    def is_awaited(self) -> bool:
        """Whether a requested change is more than the mark of a commit."""
        write = self._waiting or self._writing
        return write is not None and (write is self._waiting or write.on_durable != [_after_mark])

    @property
    def writes_whole_map(self) -> bool:
        """Whether the newest map has arrived whole, and is not durable yet."""
        held = self.newest.map
        return held is not None and held is not self.durable.map and held.is_whole

    @property
    def promised_epoch(self) -> int:
        """The largest promised epoch, durable or not yet: a promise binds once it is requested."""
        return self.newest.accepted_epoch

    @property
    def cluster_id(self) -> str:
        """Name of the cluster; "" until one of its maps is known to be committed.

        The first leader draws the name. If it fails before its map is committed, the next one may
        draw another.
        """
        return self.durable.cluster_id if self._has_committed else ""

    def promise(
        self, epoch: int, on_durable: OnDurable, *, lost_state: bool = False
    ) -> list[Action]:
        """Promise `epoch`, or keep a larger promise.

        `lost_state`: this center may not vote, since it may have lost an earlier record. The record
        shows that until a map is stored, unless it already holds a map or an ordinary promise.
        """
        record = self.newest
        complete = record.map is not None or (record.accepted_epoch > 0 and not record.lost_state)
        promised = replace(
            record,
            accepted_epoch=max(epoch, record.accepted_epoch),
            lost_state=lost_state and not complete,
        )
        return self._change(promised, on_durable)

    def store_map(
        self, cluster_id: str, new: MapRecord, committed: bool, on_durable: OnDurable
    ) -> list[Action]:
        """Store `new`, which must be newer than the stored map."""
        record = replace(
            self.newest, cluster_id=cluster_id, map=new, committed=committed, lost_state=False
        )
        return self._change(record, on_durable)

    def mark_committed(self, stamp: Stamp) -> list[Action]:
        """Mark the stored map as committed, if it has `stamp` and is not marked yet."""
        record = self.newest
        if record.stamp != stamp or record.committed:
            return []
        return self._change(replace(record, committed=True), _after_mark)

    def _change(self, record: Record, on_durable: OnDurable) -> list[Action]:
        voters = self._voters
        record = replace(record, list_digest=voters.digest, list_generation=voters.generation)
        if self._writing is None:
            self._writing = _Write(record, [on_durable])
            return [self._persist(record)]
        if self._waiting is None:
            self._waiting = _Write(record)
        elif len(self._waiting.on_durable) >= WAITING_MAX:
            logged, self._waiting.refused = self._waiting.refused, True
            text = f"disk is slow: {WAITING_MAX} changes wait for it, further ones are refused"
            return [] if logged else [Log(LogLevel.WARNING, text)]
        self._waiting.record = record
        self._waiting.on_durable.append(on_durable)
        return []

    def _persist(self, record: Record) -> Persist:
        self._token += 1
        return Persist(self._token, record)

    def extend_write(self) -> Persist:
        """Add the waiting changes to the requested write, which must not have begun; return it."""
        write = self._writing
        assert write is not None
        if self._waiting is not None:
            write.record = self._waiting.record
            write.on_durable += self._waiting.on_durable
            self._waiting = None
        return Persist(self._token, write.record)

    def on_persisted(self, token: int, now_s: float) -> list[Action]:
        """Take over the written record, start the next write, and run what waited for this one."""
        done = self._writing
        if done is None or token != self._token:
            return []
        same_cluster = done.record.cluster_id == self.durable.cluster_id
        self._has_committed = (self._has_committed and same_cluster) or _shows_commit(done.record)
        self.durable = done.record
        took_s = now_s - done.began_s
        self._hung_s = min(max(HUNG_MIN_S, HUNG_OVER_LAST * took_s), HUNG_MAX_S)
        actions: list[Action] = []
        if self._failures:
            actions.append(Log(LogLevel.INFO, f"disk writes again failures={self._failures}"))
        elif done.hangs:
            actions.append(Log(LogLevel.INFO, f"disk writes again after {took_s:.1f} s"))
        self._failures = 0
        self.error = ""
        self._writing, self._waiting = self._waiting, None
        if self._writing is not None:
            actions.append(self._persist(self._writing.record))
        for on_durable in done.on_durable:
            actions += on_durable(now_s)
        return actions

    def on_failed(self, token: int, text: str, now_s: float) -> list[Action]:
        """Drop the changes of a failed write, and those that were based on them."""
        if self._writing is None or token != self._token:
            return []
        self._writing = self._waiting = None
        self._failures += 1
        self.error = text
        self._probe_s = now_s + PROBE_S
        if self._failures > 1:
            return []
        self._failing_since_s = now_s
        return [Log(LogLevel.ERROR, f"durable state not written: {text}")]

    def watch(self, now_s: float, others_are_ahead: Callable[[], bool]) -> list[Action]:
        """Time the present write, and log it if it hangs. Call it at the end of each step."""
        write = self._writing
        if write is None:
            return []
        write.began_s = min(write.began_s, now_s)
        if now_s - write.began_s < self._hung_s:
            return []
        if others_are_ahead():
            write.behind_s = min(write.behind_s, now_s)
        if write.hangs:
            return []
        write.hangs = True
        self.error = f"the disk hangs: a write has taken over {self._hung_s:.0f} s"
        return [Log(LogLevel.ERROR, self.error)]

    def postpone(self, lag_s: float) -> None:
        """Exclude the time that this process ran late from the duration of the present write."""
        if self._writing is not None and not self.hangs:
            self._writing.began_s += lag_s

    @property
    def hangs(self) -> bool:
        """Whether the present write takes far longer than usual."""
        return self._writing is not None and self._writing.hangs

    def failing(self, now_s: float, span_s: float) -> bool:
        """Return whether every write has failed for `span_s`, or one hangs while others succeed."""
        if self._writing is not None and now_s - self._writing.behind_s >= BEHIND_S:
            return True
        return self._failures > 0 and now_s - self._failing_since_s >= span_s

    def probe(self, now_s: float, *, damaged: bool) -> list[Action]:
        """Test a failing disk by writing the durable record again, every PROBE_S.

        `damaged`: the record on the disk was unreadable. If this write replaces it, the new one
        must still show that state was lost.
        """
        if not self._failures or self._writing is not None or now_s < self._probe_s:
            return []
        record = self.durable
        lost = record.lost_state or (damaged and not record.has_state)
        return self._change(replace(record, lost_state=lost), lambda done_s: [])


def _after_mark(now_s: float) -> list[Action]:
    return []


def _shows_commit(record: Record) -> bool:
    """Return whether `record` proves that a map of its cluster was committed.

    A leader makes its second map only after its first one is committed.
    """
    kept = record.map
    return record.committed or (kept is not None and kept.parent[0] == kept.epoch)
