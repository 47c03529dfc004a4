"""`Handover`: closes the slots that a server gives up, empties them, and then releases them."""

import threading
from collections import deque
from collections.abc import Callable, Collection, Iterable
from logging import ERROR, WARNING

from libevrpc.clock import monotonic_s
from libevrpc.errors import RpcError, StatusCode
from libevrpc.net.serial_thread import SerialThread
from libevrpc.observe.failures import get_logger
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.endings import Interruption
from libevrpc.server.keys.gate import end_visit
from libevrpc.server.keys.values import SAVE_AGAIN_S, SAVES_MAX, Entry, KeyCount, Slots

log = get_logger(__name__)

LOOK_S = 0.005
"""How often closed slots are looked at. So no call has to announce its end."""

SAVE_PATIENCE_S = 5.0
"""A save gets this long even after `drain_s`, since it may only begin then."""

BACKLOG_MAX = 2 * SAVES_MAX
"""No further slot is closed while so many saves wait for a thread. A call for a closed slot waits
for them, and all saves of a server together can take longer than its time-out."""

_KEYS_LOGGED = 5


class Handover:
    """Closes slots as fast as they can be saved, waits for their calls, and saves their values.

    `drain_s` after closing a slot, it ends the remaining calls, and abandons the values that are
    held or cannot be saved. Values that only wait for a thread are still saved, as long as the
    saves make progress.

    Args:
        drain_s: the setting, which a stop replaces by its own.
        unfinished: returns all calls of the server.
        on_closed: runs when slots have been closed, under the lock.
        release: takes the set of slots that are done, under the lock.
    """

    def __init__(
        self,
        slots: Slots,
        drain_s: float,
        unfinished: Callable[[], Iterable[ServerCall]],
        on_closed: Callable[[], object],
        release: Callable[[int], object],
    ) -> None:
        self.drain_s = drain_s
        self._open: deque[int] = deque()  # the slots that are served until their turn
        self._closed: dict[int, float] = {}  # when each of the others was closed
        self._on_closed = on_closed
        self._slots = slots
        self._unfinished = unfinished
        self._release = release
        self._thread = SerialThread("libevrpc-handover")

    @property
    def is_busy(self) -> bool:
        """Whether a slot is not released yet. Not under the lock."""
        with self._slots.lock:
            return bool(self._open or self._closed)

    def begin(self, slots: Iterable[int]) -> None:
        """Take over slots that the server gives up. Under the lock."""
        self._open.extend(slots)

    def go_on(self) -> None:
        """Make sure that the thread works on these slots. Not under the lock."""
        if self.is_busy:
            self._thread.run(self._work, waiting_max=1)

    def drop_all(self, reason: str) -> Callable[[], None]:
        """Forget all values unsaved, under the lock; return what ends the calls, outside of it."""
        self._close(len(self._open))
        self._closed.clear()
        calls = self._cut_off(range(len(self._slots.visits)))
        entries = [entry for each in self._slots.entries.values() for entry in each]
        self._forget(entries, reason)
        return lambda: self._report(calls, entries, reason)

    def _work(self) -> None:
        reason = "a call or a save has not succeeded within drain_s of the hand-over"
        while self.is_busy:
            with self._slots.lock:
                now_s = monotonic_s()
                self._close(self._count_due(now_s))
                late = {slot for slot, at_s in self._closed.items() if now_s >= at_s + self.drain_s}
                calls = self._cut_off({slot for slot in late if self._slots.visits[slot]})
                lost = self._save_idle(late, now_s)
                self._forget(lost, reason)
            self._report(calls, lost, reason)  # first: a stop ends as soon as all is released
            self._slots.saves.run_if_threadless()
            with self._slots.lock:
                self._release_empty()
            if self.is_busy:
                threading.Event().wait(LOOK_S)

    def _count_due(self, now_s: float) -> int:
        """Return how many of the open slots have their turn now. It is all if the saves hang."""
        saves = self._slots.saves
        if saves.backlog and now_s >= saves.moved_s + SAVE_PATIENCE_S:
            return len(self._open)
        room = BACKLOG_MAX - saves.backlog
        for count, slot in enumerate(self._open):
            if room <= 0:
                return count
            room -= len(self._slots.entries.get(slot, ()))
        return len(self._open)

    def _close(self, count: int) -> None:
        now_s = monotonic_s()
        for _ in range(count):
            slot = self._open.popleft()
            self._slots.fences[slot] = 0
            self._closed[slot] = now_s
        self._on_closed()

    def _release_empty(self) -> None:
        entries, visits = self._slots.entries, self._slots.visits
        if done := [slot for slot in self._closed if not (slot in entries or visits[slot])]:
            for slot in done:
                del self._closed[slot]
            self._release(sum(1 << slot for slot in done))

    def _save_idle(self, late: Collection[int], now_s: float) -> list[Entry]:
        """Begin the saves of the slots without calls; return the values to abandon."""
        lost = []
        for slot, closed_s in self._closed.items():
            for entry in (
                () if self._slots.visits[slot] else list(self._slots.entries.get(slot, ()))
            ):
                if entry.saving:
                    since_s = entry.save_began_s or self._slots.saves.moved_s
                    is_stuck = now_s >= since_s + SAVE_PATIENCE_S
                elif entry.holders or entry.busy:
                    is_stuck = True
                else:
                    is_stuck = entry.failed_s > closed_s
                    may_try = slot not in late and now_s >= entry.failed_s + SAVE_AGAIN_S
                    if may_try or not is_stuck:
                        entry.values.save(entry)
                if is_stuck and slot in late:
                    lost.append(entry)
        return lost

    def _cut_off(self, slots: Collection[int]) -> list[ServerCall]:
        """End the visits of these slots, and return their calls."""
        calls = [
            call
            for call in (self._unfinished() if slots else ())
            if (visit := call.visit) is not None and visit[0] is self._slots and visit[2] in slots
        ]
        for call in calls:
            end_visit(call)
        return calls

    def _error(self, kind: type[RpcError], reason: str) -> RpcError:
        return kind(StatusCode.UNAVAILABLE, f"{self._slots.name} has lost the key: {reason}")

    def _forget(self, entries: list[Entry], reason: str) -> None:
        self._slots.counts[KeyCount.KEYS_ABANDONED] += sum(e.values.has_save for e in entries)
        for entry in entries:
            entry.values.forget(entry, self._error(RpcError, reason))

    def _report(self, calls: list[ServerCall], entries: list[Entry], reason: str) -> None:
        """End the calls that were cut off, and log what is lost."""
        self._slots.dispose()
        for call in calls:
            call.owner.finish(call, self._error(Interruption, reason))
        if calls or entries:
            keys = ", ".join(f"{each.key!r:.100}" for each in entries[:_KEYS_LOGGED])
            text = "keys are abandoned without a save service=%s keys=%d calls=%d: %s%s"
            shown = f"; among them: {keys}" if keys else ""
            loaded = (each for each in entries if each.saving or not each.busy)
            level = ERROR if any(each.values.has_save for each in loaded) else WARNING
            log.log(level, text, self._slots.name, len(entries), len(calls), reason, shown)
