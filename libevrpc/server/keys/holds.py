"""The holds of calls: `Hold`, and its variants for values whose changes are committed."""

import contextlib
import sys
import threading
from collections.abc import Callable, Iterator
from math import inf
from threading import get_ident
from types import CoroutineType
from typing import TYPE_CHECKING, Any

from libevrpc.call.scope import current_scope
from libevrpc.clock import monotonic_s
from libevrpc.errors import RpcError, StatusCode, UsageError
from libevrpc.native import accelerated
from libevrpc.net.eventloop import running_asyncio_loop, waiter_class
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.commits import CHANGING, Commit
from libevrpc.server.keys.slots import UNOWNED, Slots
from libevrpc.server.keys.timer_column import with_timer
from libevrpc.server.keys.values import DROPPED, Entry

if TYPE_CHECKING:
    from libevrpc.net.asyncio_bridge import Waiter

_OUTSIDE = (
    "() works only within a call, in the thread or task of its handler; in a test, call the"
    " service through libevrpc.testing.serve"
)
_CHANGED_WHILE_SHARED = (
    "the value was changed under a shared hold, or by an earlier call after its block; the change"
    " is undone. Change a value only within a block without shared=True"
)

_ended: dict[object, list[Hold[Any]]] = {}
"""By asyncio loop, the holds whose blocks have ended in this turn. They share one callback."""


class Hold[Value]:
    """One use of a value by one call. It is a `Holder` of `values.py`.

    After its block it becomes the call's `turn`, so that no other call changes the value while the
    result is encoded. The call releases it then, or before it waits for anything.

    Attributes:
        earlier: the call's turn before this one, as after a block within its own.
        user: its key among the holders: its call, or its task if that call is a stream or may
            wait for a change. So one task of such a call can wait while another changes the value.
        loads: those of its entry when it has become a holder.
        has_watched: it has waited for a change.
    """

    __slots__ = (
        "_error",
        "_is_last",
        "_wake",
        "call",
        "earlier",
        "entry",
        "has_watched",
        "is_used",
        "key",
        "loads",
        "per_key",
        "shared",
        "slots",
        "until",
        "user",
    )

    per_key: Any
    key: Any
    shared: bool
    until: Callable[[Value], object] | None
    is_used: bool
    has_watched: bool
    loads: int
    entry: Entry
    slots: Slots
    call: ServerCall
    earlier: Hold[Any] | None
    user: object
    _error: BaseException | None
    _is_last: bool  # No other hold waited when it was woken.
    _wake: Callable[[], object]

    @accelerated
    def __enter__(self) -> Value:
        if self.until is not None:
            raise UsageError("hold(until=...) would keep a thread: write `async with`")
        if not self.take_if_free(True):
            woken = threading.Event()
            with self._waiting(woken.set, self._may_clean_up):
                woken.wait()
        try:
            return self._begin(self._read())
        except BaseException:
            self._leave()
            raise

    async def __aenter__(self) -> Value:
        if not self.take_if_free(False):
            await self._wait()
        try:
            value, until = self._read(), self.until
            while until is not None and not (answer := until(value)):
                await self._watch()
                if self._error is not None:
                    raise self._error.with_traceback(self.entry.trace)
                value = self._read()
            if until is not None and type(answer) is CoroutineType:
                answer.close()
                raise UsageError("until takes a plain function of the value, not an async one")
            return self._begin(value)
        except BaseException:
            self._error = None
            self._leave()
            raise
        finally:
            if self.has_watched and self.call.stream is None:  # It goes on as a short call.
                self.call.started_s = monotonic_s()  # Its wait was no load.
                with self.slots.lock:
                    self.slots.unfollow(self.call, self.entry.slot)

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        call = self.call
        try:
            self._end(kind is not None)
        finally:
            if call.thread != get_ident() or call.returned_s:  # No result is encoded here next.
                self.release()

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        try:
            self._end(kind is not None)
        finally:
            loop: Any = running_asyncio_loop()
            if loop not in _ended:  # The callback runs as soon as the tasks await anything.
                _ended[loop] = []
                loop.call_soon(_release_ended, loop)
            _ended[loop].append(self)

    def _read(self) -> Value:
        """Return the value, which the call holds now."""
        return self.entry.value  # type: ignore[no-any-return]

    def _begin(self, value: Value) -> Value:
        """Begin the block."""
        return value

    def _end(self, has_failed: bool) -> None:
        """End the block, and keep the turn."""
        entry = self.entry
        with self.slots.lock:
            self._keep_turn()
            if not entry.is_kept:
                if not (self.shared or has_failed):  # Its call is about to be ended.
                    raise RpcError(*DROPPED)
            elif not self.shared:
                if entry.watchers:
                    entry.values.wake_watchers(entry)
                if entry.is_deleted:
                    entry.values.reset(entry)
                elif entry.values.tracks_changes:
                    entry.needs_row = True
                    entry.values.note_change(entry)
            elif entry.values.saves_when_read:
                entry.values.changed[entry] = None

    def _keep_turn(self) -> None:
        """Do what each end of a block needs. Under the lock."""
        call, entry = self.call, self.entry
        self.earlier, call.turn = call.turn, self
        if call.stream is not None:
            call.has_held = True
        if entry.values.idle_s < inf and entry.is_kept:
            entry.values.touch(entry)

    def _leave(self) -> None:
        with self.slots.lock:
            self.entry.values.leave(self.entry, self.user)

    @accelerated
    def release(self) -> None:
        """Let the next calls have the value. Repeatable and thread-safe."""
        call, entry = self.call, self.entry
        with self.slots.lock:
            earlier, self.earlier = self.earlier, None
            if call.turn is self:
                call.turn = None
            if entry.holders.get(self.user) is self:
                entry.values.leave(entry, self.user)
        if earlier is not None:
            earlier.release()

    def wake(self, error: BaseException | None) -> None:
        """See `Holder`."""
        if error is None:
            self.loads, self._is_last = self.entry.loads, not self.entry.waiters
        elif self._error is None:
            self._error = error
        self._wake()

    @accelerated
    def take_if_free(self, blocks: bool) -> bool:
        """Check the call, and hold the value if it is in memory and needs no wait."""
        call, slots, key = _call_of(self.key, "hold")
        if blocks and call.entry.is_async and call.thread == get_ident():
            raise UsageError("`with hold()` would block the asyncio loop: write `async with`")
        if self.is_used:  # The release of its last block would end the next one.
            raise UsageError("each `with` needs a hold() of its own")
        if (turn := call.turn) is not None:
            turn.release()
        self.is_used, self.has_watched = True, False
        self.call = call
        self.slots = slots
        has_tasks = not blocks and (call.stream is not None or self.until is not None)
        self.user = sys.modules["asyncio"].current_task() if has_tasks else call
        with slots.lock:
            values = slots.values.get(self.per_key) or self.per_key._values_in_(slots)
            entry: Entry | None = values.by_key.get(key)
            if entry is None or entry.busy or call.visit is None:
                return False
            may_join = self.shared and entry.is_shared and not entry.waiters
            if entry.holders and (not may_join or self._nests(entry)):
                return False
            entry.holders[self.user], entry.is_shared = self, self.shared
            self.entry, self.loads = entry, entry.loads
            values.by_key.move_to_end(key)
        return True

    def _nests(self, entry: Entry) -> bool:
        task = _running_task() if self.user is self.call else self.user
        return self.call in entry.holders or task in entry.holders

    @property
    def _may_clean_up(self) -> bool:
        """Whether this may be the hold in a stream's `finally`, whose wait outlasts its call."""
        call = self.call
        return self.until is None and (call.has_held or bool(call.stream and call.cancelled))

    async def _wait(self) -> None:
        import asyncio

        waiter, may_clean_up = waiter_class()(), self._may_clean_up
        with self._waiting(waiter.wake, may_clean_up):
            try:
                await (asyncio.shield(waiter) if may_clean_up else waiter)
            except asyncio.CancelledError:
                if not (may_clean_up and self.call.cancelled and (task := asyncio.current_task())):
                    raise
                await waiter
                task.uncancel()
                task.cancel()  # again, for its next wait

    @contextlib.contextmanager
    def _waiting(self, wake: Callable[[], object], may_clean_up: bool) -> Iterator[None]:
        """Queue for the value while the block waits for `wake`; then hold it, or raise."""
        call = self.call
        self._wake, self._error = wake, None
        with self.slots.lock:
            self._enqueue()
        if not may_clean_up:
            call.scope.on_cancel(self.wake, sends=False)
        try:
            yield
            if self._error is not None:
                raise self._error.with_traceback(self.entry.trace)
            if may_clean_up and call.visit is None:
                raise _error_without_visit(call)
        except BaseException:
            self._leave()
            raise
        finally:
            call.scope.forget(self.wake)
            self._error = None  # Its traceback refers to this object.

    def _enqueue(self) -> None:
        call, slots = self.call, self.slots
        if call.visit is None:
            raise _error_without_visit(call)
        _, key, slot, fence = call.visit
        if fence == UNOWNED and not slots.spill:
            raise RpcError(StatusCode.FAILED_PRECONDITION, slots.why_unowned)
        values = slots.values[self.per_key]
        if (known := values.by_key.get(key)) is not None:
            if self._nests(known) or self.user in known.waiters:
                raise UsageError("this call holds its key already, and holds do not nest")
            self.entry = known  # for `wake`, which may be called at once
        self.entry = values.enqueue(key, slot, fence, self.user, self)

    def _watch(self) -> Waiter:
        """Give up the value; return what waits until it is held again, after its next change."""
        call, slots, entry = self.call, self.slots, self.entry
        if not (call.is_waiter or call.timer):
            call.is_waiter = True
            call.owner.note_waiter(call)
        waiter = waiter_class()()
        self._wake, self._error, self.has_watched = waiter.wake, None, True
        with slots.lock:
            # A stream has followed its key since its start.
            follows = slots.follow(call) if call.stream is None else call.visit is not None
            may_wait = follows and not slots.is_stopping
            entry.values.leave(entry, self.user)
            if entry.loads == self.loads:
                entry.watchers[self.user] = self
            else:  # The value that it has seen is gone.
                self._enqueue()
        if call.cancelled or not may_wait:
            slots.end_follower(call)
            self.wake(call.cancel_error())
        return waiter


class CommittedHold[Value](Hold[Value]):
    """A hold whose call sends nothing until what it has seen is saved, as with `save_within_s=0`.

    Attributes:
        is_open: the block of an exclusive hold is running. A task from within it may outlive it.
    """

    __slots__ = ("_outer", "is_open")

    def _begin(self, value: Value) -> Value:
        entry = self.entry
        # The commit that has woken a hold has checked the fence during its wait. This is read
        # before `loads`, since a failed commit raises that first.
        is_committed = self.has_watched and entry not in entry.values.changed
        if entry.loads != self.loads:  # A commit has failed since its turn came.
            raise RpcError(*DROPPED)
        if not self.shared:
            outer = CHANGING.get()
            self.is_open, self._outer = True, outer if outer and outer.is_open else None
            CHANGING.set(self)
        elif not is_committed:  # It may send messages within its block.
            with self.slots.lock:
                self._wait_for_commit(False)
        return value

    def _end(self, has_failed: bool) -> None:
        with self.slots.lock:
            self._keep_turn()
            if not self.shared:
                self._close(True)

    def _close(self, is_changed: bool) -> None:
        """End the block of an exclusive hold. Under the lock."""
        entry = self.entry
        self.is_open = False
        if self._outer is not None:
            CHANGING.set(self._outer)
        if entry.is_deleted:
            entry.values.reset(entry)
            return
        if entry.values.checks_fences:
            entry.has_news |= is_changed
        elif is_changed and entry.watchers:
            entry.values.wake_watchers(entry)
        self._wait_for_commit(is_changed)

    def _wait_for_commit(self, is_changed: bool) -> None:
        """Let all that the call sends from now on wait for the value's commit. Under the lock."""
        call, entry = self.call, self.entry
        values = entry.values
        if entry.loads != self.loads:
            commit = Commit(self.slots.replies)
            commit.end(DROPPED)
        else:
            if is_changed or values.checks_fences:
                values.note_change(entry)
            if entry.commit is None:
                return
            commit = entry.commit
        if call.commits is None:
            call.commits = {values: commit}
        elif values not in call.commits or call.commits[values].failure is None:
            call.commits[values] = commit  # It fails too if the earlier one does.


class StoredHold[Value](CommittedHold[Value]):
    """A hold of a stored value, which is all or nothing."""

    __slots__ = ("_decoded", "_timers", "_was_cancelled")

    _timers: bytes | None

    def set_timer(self, method: str, due_us: int | None) -> None:
        """Change a timer when the block ends; None removes it."""
        if self.entry.is_deleted and due_us is not None:
            raise UsageError("call_later() after delete(): a deleted key has no timers")
        self._timers = with_timer(self._timers, self.key, method, due_us)

    def _read(self) -> Value:
        entry: Any = self.entry
        if (run := self.call.timer) is not None and run.per_key is self.per_key:
            run.check(self.call, entry)
        if (decoded := entry.value) is None or not (self.shared or decoded.is_checked):
            decoded = entry.values.decoded(entry, self.loads)
        self._decoded = decoded
        return decoded.value  # type: ignore[no-any-return]

    def _begin(self, value: Value) -> Value:
        self._was_cancelled = self.call.cancelled
        if not self.shared:
            self._timers, run = self.entry.timers, self.call.timer
            if run is not None and run.per_key is self.per_key and not run.is_taken:
                self.set_timer(run.method, None)
        return super()._begin(value)

    def _end(self, has_failed: bool) -> None:
        data = None
        try:
            if not has_failed:
                data = self._written()
        finally:
            with self.slots.lock:
                self._keep_turn()
                if data is None or not self.shared:
                    entry = self.entry
                    is_current = entry.value is self._decoded and entry.loads == self.loads
                    if is_current and data is None:
                        entry.value = None
                    if not self.shared:
                        entry.is_deleted = False
                        self._close(is_current and data is not None and self._apply(data))

    def _written(self) -> bytes:
        """Return the JSON after the block; raise if the block has to be undone."""
        entry: Any = self.entry
        decoded = self._decoded
        if self.call.cancelled and not self._was_cancelled:  # It may have stopped half-way.
            raise self.call.cancel_error()
        # Of the many holds that one change wakes, only the last writes the whole value.
        if self.has_watched and self.shared and not self._is_last:
            decoded.is_checked = False
            return decoded.data  # type: ignore[no-any-return]
        data = b"" if entry.is_deleted else entry.values.written(decoded.value, decoded.unknown)
        if self.shared and data != decoded.data:
            raise UsageError(_CHANGED_WHILE_SHARED)
        decoded.is_checked = True
        return data

    def _apply(self, data: bytes) -> bool:
        """Keep the result of an exclusive hold; return whether it is a change. Under the lock."""
        entry: Any = self.entry
        if (run := self.call.timer) is not None and run.per_key is self.per_key:
            run.is_taken = True
        if not data:
            entry.values.delete(entry)
        elif data != self._decoded.data or self._timers != entry.timers or not entry.needs_row:
            entry.data = self._decoded.data = data
            entry.timers, entry.needs_row = self._timers, True
        else:
            return False
        return True


def open_hold(per_key: object, key: object, what: str) -> Hold[Any]:
    """Return the exclusive hold within whose block the handler calls the method `what`."""
    call, slots, key = _call_of(key, what)
    call.end_turn()
    with slots.lock:
        entry = slots.values[per_key].by_key.get(key) if per_key in slots.values else None
        hold: Hold[Any] | None = entry and (
            entry.holders.get(_running_task()) or entry.holders.get(call)
        )
    if hold is not None and not hold.shared:
        return hold
    if (changing := CHANGING.get()) and changing.is_open and changing.per_key is per_key:
        raise RpcError(*DROPPED)  # A failed commit has taken its entry.
    raise UsageError(f"{what}() works only within the block of a hold() without shared=True")


def _call_of(key: object, what: str) -> tuple[ServerCall, Slots, Any]:
    """Return the handler's call with its slots and key; raise unless it may use this key."""
    scope = current_scope()
    if scope is None or (call := scope.call) is None:
        raise UsageError(what + _OUTSIDE)
    if (visit := call.visit) is None:
        raise _error_without_visit(call)
    if visit[1] != key:
        raise UsageError(f"{what}({key!r:.100}): the key of this call is {visit[1]!r:.100}")
    return call, visit[0], visit[1]


def _running_task() -> object:
    loop = running_asyncio_loop()
    return loop and sys.modules["asyncio"].current_task(loop)


def _release_ended(loop: object) -> None:
    for hold in _ended.pop(loop):
        if hold.call.turn is not None:  # Most calls have been answered.
            hold.release()


def _error_without_visit(call: ServerCall) -> Exception:
    if call.entry.gate is None:
        text = f"{call.entry.service} declares no key, so it cannot use hold()"
        return UsageError(f'{text}: name a parameter, as in @libevrpc.service(key="user")')
    if call.cancelled:
        return call.cancel_error()
    if call.returned_s or call.replied_early:
        return UsageError("hold" + _OUTSIDE)
    return RpcError(StatusCode.UNAVAILABLE, f"{call.entry.service} has lost the key")  # just now
