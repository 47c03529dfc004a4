"""`OwnValues`: values that the program's own functions load and save."""

import threading
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any

from libevrpc.clock import monotonic_s
from libevrpc.errors import StatusCode
from libevrpc.observe.failures import get_logger, log_failure
from libevrpc.observe.throttle import Throttle
from libevrpc.server.keys.slots import SAVES_MAX, KeyCount, Slots
from libevrpc.server.keys.values import Entry, Values

log = get_logger(__name__)

CANCEL_S = 30.0
"""An async load or save is cancelled after this time. The time doubles with each cancellation, so
a function that is only slow succeeds in the end."""

_ASK_AGAIN_S = 0.01
_FAILED = StatusCode.UNAVAILABLE, "the save has failed, so the change may or may not be stored"


@dataclass(slots=True, eq=False)
class _SaveTurn:
    """The hold of a save. So no call changes a value during its save, and saves never overlap.

    Attributes:
        loads: those of its entry. The save is void once they differ, as after a `delete`.
    """

    shared: bool
    loads: int
    begin: Callable[[_SaveTurn], object]

    def wake(self, error: BaseException | None) -> None:
        if error is None:
            self.begin(self)


class OwnValues(Values):
    """Runs each load and save on a thread of its own.

    With `save_within_s=math.inf`, each loaded value is saved exactly once, since its `save` may
    close it. It is not used afterwards.
    """

    def __init__(
        self,
        slots: Slots,
        load: Callable[[Any, int], Any],
        save: Callable[[Any, Any], Any] | None,
        size_max: int | None,
        within_s: float,
        idle_s: float,
    ) -> None:
        super().__init__(slots, size_max, within_s, idle_s)
        self._load = load
        self._save: Any = save
        self._closes = save is not None and within_s == inf
        self.saves_when_read = 0 < within_s < inf
        self._cancel_s = {"load": CANCEL_S, "save": CANCEL_S}
        self._due: OrderedDict[Entry, None] = OrderedDict()
        self._failures = Throttle()

    def begin_load(self, entry: Entry) -> None:
        """See `Values`."""
        self.slots.loads.run(partial(self._run_load, entry))

    def begin_save(self, entry: Entry) -> bool:
        """See `Values`."""
        if self._closes and entry.holders:
            return False
        if self.within_s:  # It takes no turn until it has a thread: other saves may call its key.
            self.slots.saves.run(partial(self._save_if_free, entry, entry.loads))
        else:
            self._wait_for_turn(entry)
        return True

    def save_changed(self) -> None:
        """See `Values`."""
        self._due.update((each, None) for each in self.changed if each.needs_row)
        self._save_due()

    def _save_due(self) -> None:
        """Keep the threads busy with timely saves, but let those of a move wait only for a few."""
        while self._due and self.slots.saves.backlog < SAVES_MAX:
            entry, _ = self._due.popitem(last=False)
            if entry in self.changed and not entry.failed_s:
                self.save(entry)

    def look(self, now_s: float) -> bool:
        """See `Values`. The threads may have been busy with other values."""
        self._save_due()
        return super().look(now_s)

    def _wait_for_turn(self, entry: Entry) -> None:
        """Let the save follow the calls that wait for the value now."""

        def begin(turn: _SaveTurn) -> None:
            self.slots.loads.run(partial(self._run_save, entry, turn))

        turn = _SaveTurn(True, entry.loads, begin)
        # A stream may wait for this save within a shared hold, and so keep the others waiting.
        has_readers = any(each.shared for each in entry.waiters.values())
        entry.waiters[turn] = turn
        entry.waiters.move_to_end(turn, last=not has_readers)
        self.admit(entry)

    # -- jobs: not under the lock -------------------------------------------------------

    def _run(self, what: str, function: Any, entry: Entry, argument: object) -> Any:
        for_s, began_s = self._cancel_s[what], monotonic_s()
        try:
            return self.slots.run(what, function, entry.key, argument, for_s=for_s)
        except TimeoutError:
            if monotonic_s() >= began_s + for_s - _ASK_AGAIN_S:
                self._cancel_s[what] = 2 * for_s
            raise

    def _run_load(self, entry: Entry) -> None:
        self.slots.discarded.clear()  # first, since the values may be large
        if self.by_key.get(entry.key) is not entry:
            return
        value, error = None, None
        try:
            value = self._run("load", self._load, entry, max(entry.fence, 0))
        except BaseException as exc:  # noqa: BLE001 - it is raised in the calls that wait
            error = exc
        with self.slots.lock:
            if self._closes and entry.is_kept and error is None:
                self.changed[entry] = None
            self.end_load(entry, value, error)

    def _save_if_free(self, entry: Entry, loads: int) -> None:
        turn = _SaveTurn(not self._closes, loads, bool)
        with self.slots.lock:
            if entry.loads != loads:
                return
            if entry.holders:
                if self._closes:  # A call has come meanwhile.
                    self.stop_saving(entry)
                else:
                    self._wait_for_turn(entry)
                return
            entry.holders[turn], entry.is_shared = turn, turn.shared
        self._run_save(entry, turn)

    def _run_save(self, entry: Entry, turn: _SaveTurn) -> None:
        slots, failure = self.slots, None
        entry.save_began_s = monotonic_s()
        while entry.is_kept and not slots.may_save():
            threading.Event().wait(_ASK_AGAIN_S)
        try:
            if entry.loads == turn.loads:
                self._run("save", self._save, entry, entry.value)
        except BaseException:  # noqa: BLE001 - it is logged
            failure = _FAILED
            if count := self._failures.due(monotonic_s()):
                text = "save failed, so %s service=%s key=%.200r count=%d"
                effect = "the value is kept" if self.within_s else "its calls fail"
                log_failure(log, text, effect, slots.name, entry.key, count)
        with slots.lock:
            del entry.holders[turn]
            if entry.loads == turn.loads:
                self._end(entry, failure)
            self.admit(entry)
        slots.replies.send()
        slots.discarded.clear()

    def _end(self, entry: Entry, failure: Any) -> None:
        self.slots.counts[KeyCount.KEY_FAILED_SAVES if failure else KeyCount.KEY_SAVES] += 1
        if entry.commit is not None:
            entry.commit.end(failure)
            entry.commit = None
        entry.needs_row = failure is not None
        self.end_save(entry, failure)
        if self._closes and failure is None and entry.is_kept:
            self.reset(entry)
        self._save_due()
