"""The disk of a simulated center: the production `Journal` over files that a crash can tear.

I15: a process finds the last record that was acknowledged, or one whose write has begun since.
"""

import errno
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random

from center import record_format
from center.core.events import Persist, Persisted, PersistFailed
from center.core.record import Record
from center.store import Journal, Loaded
from libevrpc.errors import ProtocolError
from sim.checker import Violation
from sim.scenario import DiskSpeed
from sim.world import Scheduler, brief

__all__ = ["Disk", "SimulatedFiles"]

REPLAYED_MAX = 3
"""Scenarios have few maps, and are to have compactions."""
CRASH_SHARE = 0.3
"""The chance that an interrupted write ends before its next step."""
OWNER = 1
"""The id in all records: no simulated disk moves to another center."""


@dataclass(slots=True)
class _File:
    """What a process reads, and how many of these bytes are durable."""

    content: bytes = b""
    synced: int = 0


class SimulatedFiles:
    """The `Files` of a data folder, in which only what was synced survives for certain.

    Attributes:
        fails_at: called with the name of each step that writes; returns whether that step fails.
    """

    def __init__(self, rng: Random, content: bytes | None = None) -> None:
        self.fails_at: Callable[[str], bool] = lambda step: False
        self._rng = rng
        self._open = _File()
        # Each file that has had the record's name since the folder was synced.
        self._named = [None if content is None else _File(content, len(content))]

    @property
    def content(self) -> bytes | None:
        """The bytes of the record; None if there is none."""
        named = self._named[-1]
        return None if named is None else named.content

    @property
    def is_durable(self) -> bool:
        """Whether a power loss would leave the record as it is."""
        named, *renamed = self._named
        return not renamed and (named is None or named.synced == len(named.content))

    def read(self) -> bytes | None:
        """See `Files`."""
        self._open = self._named[-1] or _File()
        return self.content

    def create(self) -> None:
        """See `Files`."""
        self._step("create")
        self._open = _File()

    def append(self, content: bytes) -> None:
        """See `Files`. If it fails, a part is written."""
        try:
            self._step("append")
        except OSError:
            self._open.content += content[: self._rng.randrange(len(content))]
            raise
        self._open.content += content

    def sync(self) -> None:
        """See `Files`."""
        self._step("sync record" if self._open is self._named[-1] else "sync scratch")
        self._open.synced = len(self._open.content)

    def rename(self) -> None:
        """See `Files`."""
        self._step("rename")
        self._named.append(self._open)

    def sync_folder(self) -> None:
        """See `Files`."""
        self._step("sync folder")
        del self._named[:-1]

    def is_record(self, length: int) -> bool:
        """Return True: no other program changes these files."""
        return True

    def lose_power(self) -> None:
        """Keep or undo the renames that were not synced, and tear the bytes that were not."""
        named = self._rng.choice(self._named)
        self._named = [named]
        if named is not None:
            rest = named.content[named.synced :]
            cut = self._rng.randint(0, len(rest))
            torn = (rest[:cut], rest[:cut].ljust(len(rest), b"\0"), bytes(cut) + rest[cut:])
            named.content = named.content[: named.synced] + self._rng.choice(torn)
            named.synced = len(named.content)

    def _step(self, name: str) -> None:
        if self.fails_at(name):
            raise OSError(errno.ENOSPC, name)


def _is_last_sync(step: str) -> bool:
    return step in ("sync record", "sync folder")


class Disk:
    """The disk of a center: holds one record, and carries out one write at a time.

    Attributes:
        record: what was last acknowledged, or found after a crash; None: nothing.
        speed: how long a write takes.
        delay_s: added to each write by a fault.
        fails: writes fail.
        lands: they fail only at their last sync, so the next process may find them.
        torn: there is an unreadable record.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        speed: DiskSpeed,
        rng: Random,
        on_written: Callable[[Record], object],
        damage_rng: Random,
    ) -> None:
        """Begin empty; `on_written` is called with each record that a center can find here."""
        self.record: Record | None = None
        self.speed = speed
        self.delay_s = 0.0
        self.fails = self.lands = False
        self.torn = False
        self._scheduler = scheduler
        self._rng = rng
        self._damage_rng = damage_rng
        self._on_written = on_written
        self._writing: Persist | None = None
        self._unacknowledged: list[Record] = []
        self._wiped = False
        self._files = SimulatedFiles(damage_rng)
        self.start_process()

    # The process ----------------------------------------------------------------------------

    def start_process(self) -> Loaded:
        """Load the record for a new process."""
        self._journal = Journal(self._files, Path(), OWNER, REPLAYED_MAX)
        loaded = self._journal.load()
        if not self._files.is_durable:
            raise Violation("I15", "a center starts from a record that a power loss would undo")
        return loaded

    def write(self, persist: Persist, done: Callable[[Persisted | PersistFailed], object]) -> None:
        """Start a write; call `done` with the result unless the process ends before."""
        speed = self.speed
        span_s = speed.delay_s * (1.0 + self._rng.random()) + self.delay_s
        if speed.tail and self._rng.random() < speed.tail:
            span_s += speed.tail_s * self._rng.random()
        self._writing = persist
        self._unacknowledged.append(persist.record)
        self._scheduler.after(span_s, self._end, persist, done)

    def _end(self, persist: Persist, done: Callable[[Persisted | PersistFailed], object]) -> None:
        if self._writing is not persist:
            return
        self._writing = None
        self._files.fails_at = self._fails_at
        try:
            self._journal.write(persist.record)
        except OSError:
            done(PersistFailed(persist.token, "no space left"))
            return
        follows_failure = len(self._unacknowledged) > 1
        self._store(persist.record)
        if follows_failure:  # a snapshot would soon hide what the failed write has left
            self._check_found()
        done(Persisted(persist.token))

    def _fails_at(self, step: str) -> bool:
        return self.fails and (_is_last_sync(step) if self.lands else step == "append")

    def _store(self, record: Record) -> None:
        self.record, self.torn = record, False
        self._unacknowledged.clear()
        self._on_written(record)

    def end_process(self, lands: bool, *, stopping: bool = False) -> None:
        """End the process that writes, and check what the next one finds.

        Args:
            lands: only the process ends, and its write lacks at most the last sync. Otherwise the
                machine loses power at any step.
            stopping: the process was asked to stop, so with `lands` its write is completed.

        Raises:
            Violation: of I15.
        """

        def ends_at(step: str) -> bool:
            if lands:
                return not stopping and _is_last_sync(step)
            return self._damage_rng.random() < CRASH_SHARE

        writing, self._writing = self._writing, None
        self._files.fails_at = lambda step: self._fails_at(step) or ends_at(step)
        if writing is not None:
            with suppress(OSError):
                self._journal.write(writing.record)
        self._files.fails_at = lambda step: False
        if not lands:
            self._files.lose_power()
        self._check_found()

    def _check_found(self) -> None:
        content = self._files.content
        try:
            found = None if content is None else record_format.decode(content)[1]
        except ProtocolError as exc:
            if not self.torn:
                raise Violation("I15", f"the record is damaged: {exc}") from exc
            found = None
        if found != self.record:
            if found is None or found not in self._unacknowledged:
                raise Violation("I15", f"{brief(found)} is found after {brief(self.record)}")
            self._store(found)
        self._unacknowledged.clear()

    # The operator ---------------------------------------------------------------------------

    @property
    def lost_state(self) -> bool:
        """Whether the center may have promised or stored something that is not here."""
        record = self.record
        if record is None or not record.has_state:
            return True
        return record.map is None and (self._wiped or record.lost_state)

    def restore(self, record: Record | None) -> None:
        """Replace the record by that of an earlier copy. Not while a process runs."""
        content = None if record is None else record_format.encode_journal(OWNER, record)
        self._files = SimulatedFiles(self._damage_rng, content)
        self.record, self.torn = record, False

    def wipe(self, *, torn: bool = False) -> None:
        """Remove the record; leave an unreadable one if `torn`. Not while a process runs."""
        self._files = SimulatedFiles(self._damage_rng, b"torn" if torn else None)
        self.record, self.torn = None, torn
        self._wiped = True
