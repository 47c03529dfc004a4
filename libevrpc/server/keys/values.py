"""`Values`: the values of one `PerKey` in memory. It decides when each is held, loaded and saved.

A subclass does the loads and saves: own_values.py by the program's functions, and stored.py in a
database. It reports their outcomes to `end_load` and `end_save`.
"""

from collections import OrderedDict
from dataclasses import dataclass
from itertools import islice
from math import inf
from types import TracebackType
from typing import Any, Protocol

from libevrpc.clock import monotonic_s
from libevrpc.errors import RpcError, StatusCode
from libevrpc.server.calls.commits import Commit, Failure
from libevrpc.server.keys.slots import SAVES_MAX, KeyCount, Slots

SIZE_MAX = 10_000
"""How many values are kept if the program has not said so."""

_MARGIN_SHARE = 10
"""Loads go on while fewer values than this part of `size_max` are beyond it, or none is."""

_TICKS_MIN, _TICK_S_MIN = 4, 0.001
"""`Values.look` runs so often within `save_within_s` and `idle_s`, but at most every 1 ms."""

DROP_COST = 1 / 64
"""The work to drop a value or to commit it with others, as a part of one run of a `save`."""

DROPPED: Failure = StatusCode.UNAVAILABLE, "a change that the call has made or seen is not stored"


class Holder(Protocol):
    """A wish to hold a value: that of a call (see `Hold`), or of a save."""

    shared: bool

    def wake(self, error: BaseException | None) -> None:
        """End its wait: it has become a holder, or fails with `error`."""


@dataclass(slots=True, eq=False, repr=False)
class Entry:
    """The value of one key.

    Attributes:
        holders, waiters: by their `Hold.user`, the oldest first.
        is_shared: whether its holders are shared ones, if it has any.
        watchers: the holds that wait for its next change. That turns them into waiters.
        has_news: it was changed, and its watchers are woken after the commit.
        used_s: when its last hold has ended, if its values have an `idle_s`.
        is_deleted: its holder has deleted it, which takes effect at the end of the block.
        busy: it waits for its load, and so do its calls.
        loads: how often it was `reset`. What a holder has seen before that is void.
        saving: its save is running, or waits for that.
        leaving: it is forgotten after that save.
        save_began_s: when that save has begun; 0: not yet.
        failed_s: when its last save has failed; 0: it has not.
        commit: what a call that sees the value now has to wait for, if anything.
        data, stored: of a stored value: its newest JSON, and that of its row. Empty: it is deleted.
        timers, stored_timers: the same for its timers. Empty: it is unknown what the row has.
        needs_row: False while it was only read, which needs no timely save.
        is_kept: False once it is forgotten. A load or save that still runs then has no effect.
        trace: that of the error with which it was forgotten. Each `raise` would lengthen it.
    """

    values: Values
    key: Any
    slot: int
    fence: int
    holders: dict[object, Holder]
    waiters: OrderedDict[object, Holder]
    watchers: dict[object, Holder]
    value: Any = None
    is_shared: bool = False
    has_news: bool = False
    used_s: float = 0.0
    is_deleted: bool = False
    busy: bool = True
    loads: int = 0
    saving: bool = False
    leaving: bool = False
    save_began_s: float = 0.0
    failed_s: float = 0.0
    commit: Commit | None = None
    data: bytes | None = None
    stored: bytes | None = None
    timers: bytes | None = None
    stored_timers: bytes | None = None
    needs_row: bool = False
    is_kept: bool = True
    trace: TracebackType | None = None

    @property
    def is_free(self) -> bool:
        """Whether no call uses it, and nothing else keeps it in memory."""
        is_used = self.holders or self.waiters or self.watchers
        return not (is_used or self.busy or self.leaving or self.failed_s)


class Values:
    """The entries of one `PerKey` in one server. All methods: under `Slots.lock`.

    Args:
        size_max: None: no value is evicted, and keys beyond `SIZE_MAX` are refused.

    Attributes:
        by_key: the least recently held one first.
        kept_max: beyond this length of `by_key`, there is something to evict.
        within_s, idle_s: the arguments `save_within_s` and `idle_s`.
        changed: the entries that need a save before they are forgotten.
        name: of stored values, among those of their service; None for any others.
        saves_when_read: a value that was only read is saved when it leaves, since nothing shows
            whether its reader has changed it.
        checks_fences: even a call that only reads waits for a commit, which checks its fence.
        save_cost: see `DROP_COST`.
    """

    __slots__ = ("__dict__", "by_key", "kept_max")  # C reads only slots
    name: str | None = None
    saves_when_read = checks_fences = False
    save_cost = 1.0

    def __init__(self, slots: Slots, size_max: int | None, within_s: float, idle_s: float) -> None:
        self.by_key: OrderedDict[Any, Entry] = OrderedDict()
        self.kept_max = size_max or SIZE_MAX  # grows with each entry that is leaving or pinned
        self.within_s = within_s
        self.idle_s = idle_s
        self.tracks_changes = within_s < inf
        self.changed: dict[Entry, None] = {}
        self.slots = slots
        self._evicts = size_max is not None
        self._loaded_max = self.kept_max + max(1, self.kept_max // _MARGIN_SHARE)
        self._pinned: set[Entry] = set()  # They would have been evicted, but have followers.
        self._without_room: OrderedDict[Entry, None] = OrderedDict()
        self._failed: OrderedDict[Entry, None] = OrderedDict()
        self._new_failures = 0  # since the last save that has succeeded
        shortest_s = min(within_s or inf, idle_s)
        slots.tick_s = min(slots.tick_s, max(shortest_s / _TICKS_MIN, _TICK_S_MIN))
        # A look may come one tick late, and leaves a further one for the saves.
        self._period_s = within_s - 2 * slots.tick_s
        self._due_s = monotonic_s() + self._period_s

    # -- for the subclass ---------------------------------------------------------------

    def begin_load(self, entry: Entry) -> None:
        """Have a value loaded."""
        raise NotImplementedError

    def begin_save(self, entry: Entry) -> bool:
        """Have a value saved; return False if that cannot be done while it is held."""
        raise NotImplementedError

    def save_changed(self) -> None:
        """Begin the saves that `save_within_s` calls for."""
        raise NotImplementedError

    # -- holding ------------------------------------------------------------------------

    def enqueue(self, key: Any, slot: int, fence: int, call: object, holder: Holder) -> Entry:
        """Let a call wait for a value, which is loaded if necessary. It may be woken at once.

        Raises:
            RpcError: the key is new, and no value may be evicted for it.
        """
        entry = self.by_key.get(key)
        if entry is None:
            if not self._evicts and len(self.by_key) >= SIZE_MAX:
                text = f"{self.slots.name} has {SIZE_MAX} keys, and would lose one for a further"
                advice = "use PerKey.stored, or give size_max if values may be dropped"
                raise RpcError(StatusCode.RESOURCE_EXHAUSTED, f"{text} key: {advice}")
            entry = self.by_key[key] = Entry(self, key, slot, fence, {}, OrderedDict(), {})
            self.touch(entry)
            self.slots.entries.setdefault(slot, {})[entry] = None
            self._without_room[entry] = None
            self.evict()
            self._use_room()
        entry.waiters[call] = holder
        self.admit(entry)
        return entry

    def admit(self, entry: Entry) -> None:
        """Turn the oldest waiters into holders, as far as they can share the value."""
        holders, waiters = entry.holders, entry.waiters
        while waiters and not entry.busy:
            waiter = waiters[user := next(iter(waiters))]
            if holders and not (waiter.shared and entry.is_shared):
                return
            holders[user], entry.is_shared = waiters.pop(user), waiter.shared
            self.by_key.move_to_end(entry.key)
            waiter.wake(None)

    def leave(self, entry: Entry, call: object) -> None:
        """End a call's hold of a value, or its wait for that."""
        entry.holders.pop(call, None)
        entry.watchers.pop(call, None)
        if entry.waiters:
            entry.waiters.pop(call, None)
            self.admit(entry)
            if entry in self._without_room and not entry.waiters:
                self.forget(entry, None)
        if len(self.by_key) > self.kept_max:
            self.evict()
            self.slots.dispose()

    def wake_watchers(self, entry: Entry) -> None:
        """Let the holds that wait for a change have their turns after the present waiters."""
        entry.waiters.update(entry.watchers)
        entry.watchers.clear()

    def touch(self, entry: Entry) -> None:
        """Let the idle time of a value begin anew."""
        entry.used_s = monotonic_s()
        self.by_key.move_to_end(entry.key)
        if self.idle_s < inf:
            self.slots.watch()

    # -- loading and evicting -----------------------------------------------------------

    def _use_room(self) -> None:
        loaded_max = self._loaded_max + len(self._pinned)
        while self._without_room and len(self.by_key) - len(self._without_room) < loaded_max:
            self.begin_load(self._without_room.popitem(last=False)[0])

    def end_load(self, entry: Entry, value: object, error: BaseException | None) -> None:
        """Give a value to its calls, or fail them."""
        self.slots.counts[KeyCount.KEY_LOADS] += 1
        if entry.is_kept and error is not None:
            self.forget(entry, error)
        elif entry.is_kept:
            if entry.value is not None:  # It was held when it was reset.
                self.slots.discarded.append(entry.value)
            entry.value = value
            entry.busy = False
            self.admit(entry)
            self.evict()

    def evict(self, despite_failures: bool = False) -> None:
        """Let the least recently held values beyond `size_max` leave, unless all saves fail."""
        excess = len(self.by_key) - self.kept_max
        if excess <= 0 or not (despite_failures or self._new_failures < SAVES_MAX):
            return
        free, followed = [], []
        for entry in self.by_key.values():
            if not (entry.holders or entry.leaving) and self._is_followed(entry):
                followed.append(entry)
                excess -= entry not in self._pinned
            elif entry.is_free:
                free.append(entry)
                excess -= 1
            if not excess:
                break
        for entry in followed:  # Their streams may never end, so they take no other value's room.
            self.kept_max += entry not in self._pinned
            self._pinned.add(entry)
            self.touch(entry)
        for entry in free:
            self.retire(entry)
        self._use_room()

    def _is_followed(self, entry: Entry) -> bool:
        followers = self.slots.followers.get(entry.slot)
        return not entry.busy and followers is not None and entry.key in followers.values()

    def unpin(self, key: Any) -> None:
        """Note that a follower of a key has gone."""
        if (entry := self.by_key.get(key)) is not None:
            self.touch(entry)
            if entry in self._pinned:
                self._pinned.remove(entry)
                self.kept_max -= 1
                self.slots.watch()

    def _drop_idle(self, now_s: float) -> None:
        """Let the values leave that have been idle for `idle_s`, or that were deleted."""
        while self.by_key:
            entry = next(iter(self.by_key.values()))
            if entry.used_s > now_s - self.idle_s:
                return
            self.touch(entry)
            if entry.is_free and not self._is_followed(entry):
                self.retire(entry)

    def retire(self, entry: Entry) -> None:
        """Forget a value; if it is changed, then after its save."""
        if entry not in self.changed:
            self.forget(entry, None)
            return
        self.save(entry)
        if entry.saving and not entry.leaving:
            entry.leaving = True
            self.kept_max += 1
            self.by_key.move_to_end(entry.key)  # so that `evict` need not skip it

    def reset(self, entry: Entry, failure: Failure = DROPPED) -> None:
        """Give up a value and its `commit`. It is loaded again if calls wait for it."""
        self._give_up(entry, failure)
        if not entry.waiters:
            self.forget(entry, None)
        elif not entry.busy:
            entry.busy = True
            self.begin_load(entry)

    def forget(self, entry: Entry, error: BaseException | None) -> None:
        """Drop a value without saving it; its waiters fail with `error`."""
        self._give_up(entry, DROPPED)
        entry.is_kept = False
        entry.trace = None if error is None else error.__traceback__
        self.unpin(entry.key)
        del self.by_key[entry.key]
        of_slot = self.slots.entries[entry.slot]
        del of_slot[entry]
        if not of_slot:
            del self.slots.entries[entry.slot]
        while entry.waiters:
            entry.waiters.popitem(last=False)[1].wake(error)
        if self._without_room:
            self._without_room.pop(entry, None)
            self._use_room()

    def _give_up(self, entry: Entry, failure: Failure) -> None:
        entry.loads += 1
        entry.is_deleted = False
        self.wake_watchers(entry)
        if entry.commit is not None:
            entry.commit.end(failure)
            entry.commit = None
            self.slots.loads.run(self.slots.replies.send)
        if entry in self.changed:
            del self.changed[entry]
            self._failed.pop(entry, None)
            entry.failed_s = 0.0
            self.stop_saving(entry)
        if not entry.holders and entry.value is not None:
            self.slots.discarded.append(entry.value)
            entry.value = None

    # -- saving -------------------------------------------------------------------------

    def note_change(self, entry: Entry) -> None:
        """Note that a value needs a save. With `save_within_s=0`, give it a `commit`."""
        self.changed[entry] = None
        if self.within_s:
            self.slots.watch()
            if entry.timers != entry.stored_timers:  # A timer is found in the database.
                self.save(entry)
        elif entry.commit is None:
            entry.commit = Commit(self.slots.replies)
            self.save(entry)

    def has_answered_change(self, entry: Entry) -> bool:
        """Return whether forgetting a value would lose a change that a caller relies on."""
        return bool(self.within_s) and entry in self.changed

    def save(self, entry: Entry) -> None:
        """Begin the save of a changed value, unless it has one."""
        if not entry.saving:
            entry.save_began_s = 0.0
            entry.saving = self.begin_save(entry)
            if entry.saving and not self.slots.trying_since_s:
                self.slots.trying_since_s = monotonic_s()

    def stop_saving(self, entry: Entry) -> None:
        """Note that a value has no save anymore."""
        self.kept_max -= entry.leaving
        entry.saving = entry.leaving = False

    def end_save(self, entry: Entry, failure: Failure | None, is_current: bool = True) -> None:
        """Take the outcome of a save; `is_current` unless the value has been changed since."""
        was_leaving = entry.leaving
        self.stop_saving(entry)
        if failure is None:
            self._new_failures = 0
            self.slots.trying_since_s = 0.0
            if entry.failed_s:
                entry.failed_s = 0.0
                del self._failed[entry]
            if is_current:
                del self.changed[entry]
                if was_leaving and entry.is_free and not self._is_followed(entry):
                    self.forget(entry, None)
            elif entry.commit is not None or entry.timers != entry.stored_timers:
                self.save(entry)
        elif self.within_s:
            self._new_failures += entry not in self._failed
            entry.failed_s = monotonic_s()
            self._failed[entry] = None
            self._failed.move_to_end(entry)
            self.by_key.move_to_end(entry.key)
            self.slots.watch()
        else:
            self.reset(entry, failure)
        if len(self.by_key) > self.kept_max:
            self.evict()

    def look(self, now_s: float) -> bool:
        """Begin the saves that are due; return False if none will be until the next change."""
        has_period = 0 < self.within_s < inf
        if has_period and now_s >= self._due_s:
            self._due_s = now_s + self._period_s
            self.save_changed()
        # While all saves fail, a few of them find out when that is over.
        count = SAVES_MAX if self._new_failures >= SAVES_MAX else None
        for entry in list(islice((each for each in self._failed if not each.saving), count)):
            self.save(entry)
        self._drop_idle(now_s)
        self.evict(despite_failures=True)
        may_idle = self.idle_s < inf and self.by_key
        return bool(self._failed or may_idle or (has_period and self.changed))
