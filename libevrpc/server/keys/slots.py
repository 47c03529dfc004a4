"""`Slots`: what the calls, the values and the hand-over of one service share."""

import inspect
import threading
from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import Context
from enum import Enum
from typing import Any

from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.clock import monotonic_s
from libevrpc.errors import StatusCode
from libevrpc.gen.center_pb2 import KeyFigures
from libevrpc.native import Lock
from libevrpc.observe.failures import get_logger
from libevrpc.server.calls.commits import DueReplies
from libevrpc.server.calls.endings import Interruption
from libevrpc.server.keys.jobs import Jobs

log = get_logger(__name__)

UNOWNED = -1
"""In place of a fence: calls run here, but no rule makes this server the only one for the key."""

LOADS_MAX, SAVES_MAX = 128, 16
"""Most loads and saves of a service at once. A call waits for each load, whereas a hand-over has
thousands of saves, which must not take all connections of a database. A save for which calls wait
counts as a load."""

HUNG_S = 10.0
"""A load or save that takes longer is logged, and a statement of the database is interrupted."""

TICK_S = 0.5
"""How often the values are looked after at least. So it is the pause after a failed save."""


class KeyCount(Enum):
    """What a service counts, as the name and description of its metric."""

    KEY_LOADS = "server_key_loads_total", "Loads of values"
    KEY_SAVES = "server_key_saves_total", "Saves of values that succeeded"
    KEY_FAILED_SAVES = "server_key_failed_saves_total", "Saves of values that failed"
    KEYS_ABANDONED = "server_keys_abandoned_total", "Values dropped with answered, unsaved changes"
    CALLS_FORWARDED = "server_calls_forwarded_total", "Calls passed to the owner of their key"
    FAILED_TIMERS = "server_key_failed_timers_total", "Runs of timers that are to be repeated"


class Slots:
    """Has the state of one service, and the threads that work on it. `lock` guards the state.

    Args:
        name: of the service.
        spill: as declared.
        context: the context variables at the server's start.
        wait_for: returns the result of an awaitable, which it runs on the server's asyncio loop.

    Attributes:
        fences: by slot; 0 unless calls for the slot may start.
        visits: by slot, how many calls have started and are not done.
        closed: the slots that start no call, and are not released yet. True: a call waits for one.
        followers: by slot, the key of each open stream, and of each call that waits for a change.
        ending: the slots whose followers were ended for a move, and that start no further stream.
            They serve other calls until they are `closed`, and stay here until they are released.
        is_stopping: no call may wait for a change anymore.
        entries: by slot, each `Entry` of all `values`.
        values: the `Values` of each `PerKey`.
        replies: those whose commits are over.
        store: the `Store` of its stored values, if it has any.
        discarded: values whose last reference is dropped without the lock, since a destructor is
            code of the program, and may be slow.
        why_unowned: why the fences are `UNOWNED`, if the service may not spill.
        state_id: where its values are kept: the id of a database, `OWN_STATE` for any other
            `PerKey`, and empty if it shows none or may spill. It is set before the start.
        fence_min: the lowest fence that its database accepts at the start.
        may_save: returns False while a pause may have got this server removed.
        trying_since_s: when the first save after the last successful one was asked for, or 0.
        tick_s: how often `Values.look` is called.
        counts: of each `KeyCount`, since the start.
        timers: the figures of its timers. It is replaced, so it can be read without the lock.
    """

    __slots__ = (
        "__dict__",
        "fences",
        "followers",
        "lock",
        "values",
        "visits",
    )  # C reads only slots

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
        self.replies = DueReplies(self.lock)
        self.fences = [0] * KEY_SLOTS
        self.visits = [0] * KEY_SLOTS
        self.closed: dict[int, bool] = {}
        self.followers: dict[int, dict[Any, Any]] = {}
        self.ending: set[int] = set()
        self.is_stopping = False
        self.entries: dict[int, dict[Any, None]] = {}
        self.values: dict[object, Any] = {}
        self.store: Any = None
        self.discarded: list[object] = []
        self.why_unowned = ""
        self.state_id = ""
        self.fence_min = 1
        self.may_save: Callable[[], bool] = lambda: True
        self.trying_since_s = 0.0
        self.tick_s = TICK_S
        self.counts = Counter[KeyCount]()
        self.timers = KeyFigures()
        self.loads = Jobs("libevrpc-load", LOADS_MAX)
        self.saves = Jobs("libevrpc-save", SAVES_MAX)
        self._context = context
        self._wait_for = wait_for
        self._running: dict[object, tuple[float, str, object]] = {}
        self._watcher = Jobs("libevrpc-values", 1)
        self._is_watched = False
        self._has_ended = threading.Event()

    def follow(self, call: Any) -> bool:
        """Add a call to the `followers`; return False if its slot is leaving. Under `lock`."""
        if call.visit is None:
            return False
        _, key, slot, _ = call.visit
        if slot in self.ending or not self.fences[slot]:
            return False
        self.followers.setdefault(slot, {})[call] = key
        return True

    def unfollow(self, call: Any, slot: int) -> None:
        """Take a call out of the `followers`, if it is among them. Under `lock`."""
        of_slot = self.followers.get(slot, {})
        if (key := of_slot.pop(call, None)) is not None:
            if not of_slot:
                del self.followers[slot]
            for values in self.values.values():
                values.unpin(key)

    def end_follower(self, call: Any) -> None:
        """End a call so that its caller goes to the key's next owner. Not under `lock`."""
        text = f"this server gives up the key of {self.name}; call again"
        error = Interruption(StatusCode.UNAVAILABLE, text)
        if not call.owner.finish(call, error) and call.replied_early:  # It has a raw stream.
            call.cancel(error)

    def run(self, what: str, function: Callable[..., Any], *arguments: object, for_s: float) -> Any:
        """Call the program's load or save of a key, outside of any call. Not under `lock`.

        Raises:
            TimeoutError: an async one was cancelled after `for_s`, and has ended.
        """

        def run() -> Any:
            result = function(*arguments)
            if not inspect.isawaitable(result):
                return result
            import asyncio

            return self._wait_for(asyncio.wait_for(result, for_s))

        with self.lock:
            self._running[run] = monotonic_s() + HUNG_S, what, arguments[0]
            self.watch()
        try:
            return self._context.copy().run(run)
        finally:
            with self.lock:
                self._running.pop(run, None)

    def dispose(self) -> None:
        """Let a thread of the saves drop the `discarded` values."""
        if self.discarded:
            self.saves.run(self.discarded.clear)

    def watch(self) -> None:
        """Make sure that a thread calls `Values.look` until nothing is left to do. Under `lock`."""
        if not self._is_watched:
            self._is_watched = True
            self._watcher.run(self._watch)

    def _watch(self) -> None:
        goes_on = True
        while goes_on and not self._has_ended.wait(self.tick_s):
            with self.lock:
                now_s = monotonic_s()
                have_work = [each.look(now_s) for each in self.values.values()]
                late = [run for run, (until_s, _, _) in self._running.items() if now_s >= until_s]
                hung = [self._running.pop(run) for run in late]
                goes_on = self._is_watched = any(have_work) or bool(self._running)
                self.dispose()
            if hung:
                text = "%s has not returned within %.0f s service=%s key=%.200r count=%d"
                log.warning(text, hung[0][1], HUNG_S, self.name, hung[0][2], len(hung))

    def close(self) -> None:
        """End the threads, and the connection to the database. Not under `lock`."""
        self._has_ended.set()
        if self.store is not None:
            self.store.close()
        for each in (self.loads, self.saves, self._watcher):
            each.close()
