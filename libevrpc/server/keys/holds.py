"""The holds of calls: `Hold`, and its variants for values whose changes are committed."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from threading import get_ident
from typing import Any

from libevrpc.call.scope import current_scope
from libevrpc.errors import RpcError, StatusCode, UsageError
from libevrpc.native import accelerated
from libevrpc.net.eventloop import running_asyncio_loop
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.commits import CHANGING, Commit
from libevrpc.server.keys.slots import UNOWNED, Slots
from libevrpc.server.keys.values import DROPPED, Entry

_OUTSIDE = (
    "hold() works only within a call, in the thread or task of its handler; in a test, call the"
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
    """

    __slots__ = (
        "_errors",
        "_wake",
        "call",
        "earlier",
        "entry",
        "is_used",
        "key",
        "per_key",
        "shared",
        "slots",
    )

    per_key: Any
    key: Any
    shared: bool
    is_used: bool
    entry: Entry
    slots: Slots
    call: ServerCall
    earlier: Hold[Any] | None
    _errors: list[BaseException]
    _wake: Callable[[], object]

    @accelerated
    def __enter__(self) -> Value:
        if not self._take_if_free(True):
            woken = threading.Event()
            with self._waiting(woken.set):
                woken.wait()
        return self._begin()

    async def __aenter__(self) -> Value:
        if not self._take_if_free(False):
            from libevrpc.net.asyncio_bridge import Waiter  # loads asyncio

            waiter = Waiter()
            with self._waiting(waiter.wake):
                await waiter
        return self._begin()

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

    def _begin(self) -> Value:
        """Return the value, which the call holds now."""
        return self.entry.value  # type: ignore[no-any-return]

    def _end(self, has_failed: bool) -> None:
        """End the block, and keep the turn."""
        entry = self.entry
        with self.slots.lock:
            self.earlier, self.call.turn = self.call.turn, self
            if not (entry.is_kept or self.shared or has_failed):  # Its call is about to be ended.
                raise RpcError(*DROPPED)
            if entry.values.tracks_changes and entry.is_kept and not self.shared:
                entry.values.note_change(entry)

    @accelerated
    def release(self) -> None:
        """Let the next calls have the value. Repeatable and thread-safe."""
        call, entry = self.call, self.entry
        with self.slots.lock:
            earlier, self.earlier = self.earlier, None
            if call.turn is self:
                call.turn = None
            if entry.holders.get(call) is self:
                entry.values.leave(entry, call)
        if earlier is not None:
            earlier.release()

    def wake(self, error: BaseException | None) -> None:
        """See `Holder`."""
        if error is not None:
            self._errors.append(error)
        self._wake()

    def _take_if_free(self, blocks: bool) -> bool:
        """Check the call, and hold the value if it is in memory and has no other holder."""
        scope = current_scope()
        if scope is None or (call := scope.call) is None:
            raise UsageError(_OUTSIDE)
        if (visit := call.visit) is None:
            raise _error_without_visit(call)
        slots, key, _, _ = visit
        if key != self.key:
            raise UsageError(f"hold({self.key!r:.100}): the key of this call is {key!r:.100}")
        if blocks and call.entry.is_async and call.thread == get_ident():
            raise UsageError("`with hold()` would block the asyncio loop: write `async with`")
        if self.is_used:  # The release of its last block would end the next one.
            raise UsageError("each `with` needs a hold() of its own")
        if (turn := call.turn) is not None:
            turn.release()
        self.is_used = True
        self.call = call
        self.slots = slots
        with slots.lock:
            values = slots.values.get(self.per_key) or self.per_key._values_in_(slots)
            entry: Entry | None = values.by_key.get(key)
            if entry is None or entry.holders or entry.busy or call.visit is None:
                return False
            entry.holders[call] = self
            values.by_key.move_to_end(key)
        self.entry = entry
        return True

    @contextlib.contextmanager
    def _waiting(self, wake: Callable[[], object]) -> Iterator[None]:
        """Queue for the value while the block waits for `wake`; then hold it, or raise."""
        call, slots = self.call, self.slots
        self._wake = wake
        errors: list[BaseException] = []
        self._errors = errors
        with slots.lock:
            if call.visit is None:
                raise _error_without_visit(call)
            _, key, slot, fence = call.visit
            if fence == UNOWNED and not slots.spill:
                raise RpcError(StatusCode.FAILED_PRECONDITION, slots.why_unowned)
            values = slots.values[self.per_key]
            known = values.by_key.get(key)
            if known is not None and (call in known.holders or call in known.waiters):
                raise UsageError("this call holds its key already, and holds do not nest")
            self.entry = values.enqueue(key, slot, fence, call, self)
        call.scope.on_cancel(self.wake, sends=False)
        try:
            yield
            if errors:
                raise errors.pop(0).with_traceback(self.entry.trace)
        except BaseException:
            with slots.lock:
                values.leave(self.entry, call)
            raise
        finally:
            call.scope.forget(self.wake)
            errors.clear()  # Their tracebacks refer to this object.


class CommittedHold[Value](Hold[Value]):
    """A hold whose call sends nothing until what it has seen is saved, as with `save_within_s=0`.

    Attributes:
        is_open: the block of an exclusive hold is running. A task from within it may outlive it.
        loads: those of its entry when the block began.
    """

    __slots__ = ("_outer", "is_open", "loads")

    def _begin(self) -> Value:
        entry = self.entry
        try:
            with self.slots.lock:
                if entry.busy or not entry.is_kept:  # A commit has failed since its turn came.
                    raise RpcError(*DROPPED)
                self.loads = entry.loads
            value = self._read()
        except BaseException:
            with self.slots.lock:
                entry.values.leave(entry, self.call)
            raise
        if self.shared:  # It may send messages within its block.
            with self.slots.lock:
                self._wait_for_commit(False)
        else:
            outer = CHANGING.get()
            self.is_open, self._outer = True, outer if outer and outer.is_open else None
            CHANGING.set(self)
        return value

    def _read(self) -> Value:
        return self.entry.value  # type: ignore[no-any-return]

    def _end(self, has_failed: bool) -> None:
        with self.slots.lock:
            self._keep_turn(True)

    def _keep_turn(self, is_changed: bool) -> None:
        """Do `_end` under the lock."""
        self.earlier, self.call.turn = self.call.turn, self
        if not self.shared:
            self.is_open = False
            if self._outer is not None:
                CHANGING.set(self._outer)
            self._wait_for_commit(is_changed)

    def _wait_for_commit(self, is_changed: bool) -> None:
        """Let all that the call sends from now on wait for the value's commit. Under the lock."""
        call, entry = self.call, self.entry
        values = entry.values
        if entry.loads != self.loads:
            commit = Commit(self.slots.replies)
            commit.end(DROPPED)
        else:
            # A stored value that was only read needs the check of its fence.
            if is_changed or (values.name is not None and not values.within_s):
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

    __slots__ = ("_decoded", "_was_cancelled")

    def _read(self) -> Value:
        entry: Any = self.entry
        self._was_cancelled = self.call.cancelled
        self._decoded = entry.value or entry.values.decoded(entry, self.loads)
        return self._decoded.value  # type: ignore[no-any-return]

    def _end(self, has_failed: bool) -> None:
        entry: Any = self.entry
        decoded, data = self._decoded, None
        try:
            if not has_failed:
                if self.call.cancelled and not self._was_cancelled:  # It may have stopped half-way.
                    raise self.call.cancel_error()
                after = entry.values.written(decoded.value, decoded.unknown)
                if self.shared and after != decoded.data:
                    raise UsageError(_CHANGED_WHILE_SHARED)
                data = after
        finally:
            with self.slots.lock:
                is_changed = data is not None and data != decoded.data
                if entry.value is decoded and entry.loads == self.loads:
                    if data is None:
                        entry.value = None
                    elif is_changed or not (entry.needs_row or self.shared):
                        entry.data = decoded.data = data
                        entry.needs_row = is_changed = True
                self._keep_turn(is_changed)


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
        return UsageError(_OUTSIDE)
    return RpcError(StatusCode.UNAVAILABLE, f"{call.entry.service} has lost the key")  # just now
