"""The values that one service keeps by key: their holders, loads, saves and evictions."""

import inspect
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable
from contextvars import Context
from dataclasses import dataclass
from enum import Enum
from functools import partial
from itertools import islice
from types import TracebackType
from typing import Any, Protocol

from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.clock import monotonic_s
from libevrpc.errors import RpcError, StatusCode
from libevrpc.native import Lock
from libevrpc.observe.failures import get_logger, log_failure
from libevrpc.observe.throttle import Throttle
from libevrpc.server.keys.jobs import Jobs

log = get_logger(__name__)

UNOWNED = -1
"""In place of a fence: calls run here, but no rule makes this server the only one for the key."""

OWN_STATE = "own"
"""See `Slots.state_id`."""

SAVE_AGAIN_S = 0.5
"""The pause after a failed save."""

EXCESS_MIN = 1024
"""Values that are held or being saved may exceed `size_max` by itself, and at least by this."""

LOADS_MAX, SAVES_MAX = 128, 16
"""Most loads and saves of a service at once. A call waits for each load, whereas a hand-over has
thousands of saves, which must not take all connections of a database."""


class KeyCount(Enum):
    """What a service counts, as the name and description of its metric."""

    KEY_LOADS = "server_key_loads_total", "Runs of load"
    KEY_SAVES = "server_key_saves_total", "Runs of save that succeeded"
    KEY_FAILED_SAVES = "server_key_failed_saves_total", "Runs of save that raised an exception"
    KEYS_ABANDONED = "server_keys_abandoned_total", "Values dropped without their save"
    CALLS_FORWARDED = "server_calls_forwarded_total", "Calls passed to the owner of their key"


class Slots:
    """What the calls and the hand-over of one service share. `lock` guards all of it.

    Args:
        name: of the service.
        spill: as declared.
        context: the context variables at the server's start.
        wait_for: returns the result of an awaitable, which it runs on the server's asyncio loop.

    Attributes:
        fences: by slot; 0 unless calls for the slot may start.
        visits: by slot, how many calls have started and are not done.
        entries: by slot, those of all `values`.
        values: by the `PerKey` that declares them.
        discarded: values whose last reference is dropped without the lock, since a destructor is
            code of the program, and may be slow.
        why_unowned: why the fences are `UNOWNED`, if the service may not spill.
        state_id: where its values are kept: the id of a database, `OWN_STATE` for any other
            `PerKey`, and empty if it shows none or may spill. It is set before the start.
        fence_min: the lowest fence that its database accepts at the start.
        may_save: returns False while a pause may have got this server removed.
        counts: of each `KeyCount`, since the start.
    """

    __slots__ = ("__dict__", "fences", "lock", "values", "visits")  # C reads only slots

    def __init__(
        self,
        name: str,
        spill: bool,
        context: Context,
        wait_for: Callable[[Awaitable[object]], object],
    ) -> None:
        self.name = name
        self.spill = spill
        self.lock = Lock()
        self.fences = [0] * KEY_SLOTS
        self.visits = [0] * KEY_SLOTS
        self.entries: dict[int, dict[Entry, None]] = {}
        self.values: dict[object, Values] = {}
        self.discarded: list[object] = []
        self.why_unowned = ""
        self.state_id = ""
        self.fence_min = 1
        self.may_save: Callable[[], bool] = lambda: True
        self.counts = Counter[KeyCount]()
        self.loads = Jobs("libevrpc-load", LOADS_MAX)
        self.saves = Jobs("libevrpc-save", SAVES_MAX)
        self._context = context
        self._wait_for = wait_for

    def run(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Call a plain or async function of the program, outside of any call. Not under `lock`."""

        def run() -> Any:
            result = function(*arguments)
            return self._wait_for(result) if inspect.isawaitable(result) else result

        return self._context.copy().run(run)

    def dispose(self) -> None:
        """Let a thread of the saves drop the `discarded` values."""
        if self.discarded:
            self.saves.run(self.discarded.clear)

    def close(self) -> None:
        """End the threads. Not under `lock`."""
        self.loads.close()
        self.saves.close()


class Holder(Protocol):
    """A call's wish to hold a value; see `Hold`."""

    shared: bool
    fence: int

    def wake(self, error: BaseException | None) -> None:
        """End its wait: it has become a holder, or fails with `error`."""


@dataclass(slots=True, eq=False, repr=False)
class Entry:
    """The value of one key.

    Attributes:
        holders, waiters: by their calls, the oldest first.
        busy: it is being loaded or saved. Nobody holds it then, and calls wait.
        saving: it is `busy` for a save.
        save_began_s: when that save has left its queue; 0: not yet.
        failed_s: when its last save has failed; 0: it has not.
        is_kept: False once it is forgotten. A load or save that still runs then has no effect.
        trace: that of the error with which it was forgotten. Each `raise` would lengthen it.
    """

    values: Values
    key: Any
    slot: int
    holders: dict[object, Holder]
    waiters: OrderedDict[object, Holder]
    value: Any = None
    busy: bool = False
    saving: bool = False
    save_began_s: float = 0.0
    failed_s: float = 0.0
    is_kept: bool = True
    trace: TracebackType | None = None


class Values:
    """The entries of one `PerKey` in one server. All methods: under `Slots.lock`.

    Attributes:
        by_key: the least recently held one first.
        kept_max: beyond this length of `by_key`, there is something to evict.
    """

    __slots__ = ("__dict__", "by_key", "kept_max")  # C reads only slots

    def __init__(
        self,
        slots: Slots,
        load: Callable[[Any, int], Any],
        save: Callable[[Any, Any], Any] | None,
        size_max: int,
    ) -> None:
        self.by_key: OrderedDict[Any, Entry] = OrderedDict()
        self.kept_max = size_max  # grows by one for each save that has not ended
        self.has_save = save is not None
        self._slots = slots
        self._load = load
        self._save = save
        self._entries_max = size_max + max(size_max, EXCESS_MIN)
        self._failed_s = -SAVE_AGAIN_S
        self._failures = Throttle()

    def enqueue(self, key: Any, slot: int, call: object, holder: Holder) -> Entry:
        """Let a call wait for a value, which is loaded if necessary. It may be woken at once.

        Raises:
            RpcError: too many values are held, or wait for their save.
        """
        entry = self.by_key.get(key)
        if entry is None:
            if len(self.by_key) >= self._entries_max:
                self.evict()  # The saves may work again, and no holder is left to begin them.
            if len(self.by_key) >= self._entries_max:
                text = f"{self._slots.name} has {len(self.by_key)} keys in memory, and cannot evict"
                raise RpcError(StatusCode.RESOURCE_EXHAUSTED, f"{text} them as fast as others come")
            entry = self.by_key[key] = Entry(self, key, slot, {}, OrderedDict(), busy=True)
            self._slots.entries.setdefault(slot, {})[entry] = None
            self.evict()
            self._slots.loads.run(partial(self._run_load, entry, holder.fence))
        entry.waiters[call] = holder
        self.admit(entry)
        return entry

    def admit(self, entry: Entry) -> None:
        """Turn the oldest waiters into holders, as far as they can share the value."""
        while entry.waiters and not entry.busy:
            call, waiter = next(iter(entry.waiters.items()))
            if entry.holders and not (waiter.shared and next(iter(entry.holders.values())).shared):
                return
            entry.holders[call] = entry.waiters.pop(call)
            self.by_key.move_to_end(entry.key)
            waiter.wake(None)

    def evict(self) -> None:
        """Save the least recently held values beyond `size_max`, unless a save has just failed."""
        excess = len(self.by_key) - self.kept_max
        if excess > 0 and monotonic_s() >= self._failed_s + SAVE_AGAIN_S:
            free = (each for each in self.by_key.values() if not (each.holders or each.busy))
            for entry in list(islice(free, excess)):
                self.save(entry)

    def save(self, entry: Entry) -> None:
        """Save a value that nobody holds, and forget it if that succeeds."""
        if self._save is None:
            self.forget(entry, None)
            return
        entry.busy = entry.saving = True
        entry.save_began_s = 0.0
        self.kept_max += 1
        self.by_key.move_to_end(entry.key)  # so that `evict` need not skip it
        self._slots.saves.run(partial(self._run_save, entry, self._save))

    def forget(self, entry: Entry, error: BaseException | None) -> None:
        """Drop a value without saving it; its waiters fail with `error`."""
        entry.is_kept = False
        entry.trace = None if error is None else error.__traceback__
        if not (entry.holders or entry.saving):
            self._discard(entry)
        self.kept_max -= entry.saving
        del self.by_key[entry.key]
        of_slot = self._slots.entries[entry.slot]
        del of_slot[entry]
        if not of_slot:
            del self._slots.entries[entry.slot]
        while entry.waiters:
            _, waiter = entry.waiters.popitem(last=False)
            waiter.wake(error)

    def _discard(self, entry: Entry) -> None:
        self._slots.discarded.append(entry.value)
        entry.value = None

    # -- jobs: not under the lock -------------------------------------------------------

    def _run_load(self, entry: Entry, fence: int) -> None:
        value, error = None, None
        self._slots.discarded.clear()  # first, since the values may be large
        runs = entry.is_kept
        try:
            if runs:
                value = self._slots.run(self._load, entry.key, max(fence, 0))
        except BaseException as exc:  # noqa: BLE001 - it is raised in the calls that wait
            error = exc
        with self._slots.lock:
            self._slots.counts[KeyCount.KEY_LOADS] += runs
            if entry.is_kept and error is not None:
                self.forget(entry, error)
            elif entry.is_kept:
                entry.value = value
                entry.busy = False
                self.admit(entry)

    def _run_save(self, entry: Entry, save: Callable[[Any, Any], Any]) -> None:
        entry.save_began_s = monotonic_s()
        failed_s = 0.0
        try:
            if entry.is_kept:
                self._slots.run(save, entry.key, entry.value)
        except BaseException:  # noqa: BLE001 - it is logged
            failed_s = monotonic_s()
            if count := self._failures.due(failed_s):
                text = "save failed, so the value is kept service=%s key=%.200r count=%d"
                log_failure(log, text, self._slots.name, entry.key, count)
        with self._slots.lock:
            if entry.is_kept:
                self._end_save(entry, failed_s)
        self._slots.discarded.clear()

    def _end_save(self, entry: Entry, failed_s: float) -> None:
        entry.saving = False
        entry.failed_s = failed_s
        self.kept_max -= 1
        self._slots.counts[KeyCount.KEY_FAILED_SAVES if failed_s else KeyCount.KEY_SAVES] += 1
        if failed_s:
            self._failed_s = failed_s
            entry.busy = False
            self.admit(entry)
        elif entry.waiters:  # `save` may have closed the value, so it is not used again.
            self._discard(entry)
            fence = next(iter(entry.waiters.values())).fence
            self._slots.loads.run(partial(self._run_load, entry, fence))
        else:
            self.forget(entry, None)
