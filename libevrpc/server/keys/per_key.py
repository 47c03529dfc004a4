"""`PerKey`: the state that a service keeps in memory for each of its keys."""

import contextlib
import threading
from collections.abc import Awaitable, Callable, Iterator
from threading import get_ident
from typing import Any, overload

from libevrpc.call.scope import current_scope
from libevrpc.encoding.hints import signature_of
from libevrpc.errors import RpcError, StatusCode, UsageError
from libevrpc.native import accelerated
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.keys.values import UNOWNED, Entry, Slots, Values

_OUTSIDE = (
    "hold() works only within a call, in the thread or task of its handler; in a test, call the"
    " service through libevrpc.testing.serve"
)


class PerKey[Key, Value]:
    """Keeps a value for each key of a service, at the one server that owns the key.

    Make it in the constructor of a service that declares its key, and use `hold` in the handlers.
    `load` and `save` may be plain or async, and run outside of any call. See docs/howto/keys.md.

    Args:
        load: takes a key and its fence, and returns the value. It runs once, however many calls
            wait. If it raises an exception, those calls fail with it, and the next one loads again.
        save: takes a key and its value, when the key moves, is evicted, or the server stops. If it
            raises an exception, the value is kept, and saved again later.
        size_max: how many values are kept. The least recently held ones are evicted.

    Raises:
        UsageError: an argument is invalid.
    """

    @overload
    def __init__(
        self,
        load: Callable[[Key, int], Awaitable[Value]],
        save: Callable[[Key, Value], object] | None = None,
        *,
        size_max: int = 10_000,
    ) -> None: ...
    @overload
    def __init__(
        self,
        load: Callable[[Key, int], Value],
        save: Callable[[Key, Value], object] | None = None,
        *,
        size_max: int = 10_000,
    ) -> None: ...
    def __init__(self, load: Any, save: Any = None, *, size_max: Any = 10_000) -> None:
        if not all(callable(e) and _takes_two(e) for e in (load, load if save is None else save)):
            raise UsageError("PerKey takes the functions load(key, fence) and save(key, value)")
        if type(size_max) is not int or size_max < 1:
            raise UsageError(f"size_max = {size_max!r}: must be a whole number from 1")
        self._load = load
        self._save = save
        self._size_max = size_max
        self._service = ""

    @accelerated
    def hold(self, key: Key, *, shared: bool = False) -> Hold[Value]:
        """Return a context manager that gives the key's value, for `with` or `async with`.

        It waits for the load and for earlier holders, until the call ends.

        Args:
            key: the key of the call that the handler serves.
            shared: whether other calls that pass True may hold the value at the same time.

        Raises:
            UsageError: on entering, if the caller is no such handler, the key is not its call's, or
                that call holds it already.
            RpcError: on entering, if the call has ended, or this server cannot own keys.
        """
        hold: Hold[Value] = Hold()
        hold.per_key = self
        hold.key = key
        hold.shared = shared
        return hold

    def _check_spill_(self, service: str, spill: bool) -> None:
        if spill and self._save is not None:
            text = f"{service} may spill, so several servers can have one key"
            raise UsageError(f"{text}: its PerKey cannot have a save")

    def _values_in_(self, slots: Slots) -> Values:
        """Make the values of a server at their first use. Under its lock."""
        self._check_spill_(slots.name, slots.spill)
        self._service = self._service or slots.name
        if self._service != slots.name:
            raise UsageError(
                f"{self._service} and {slots.name} have different owners for one key: give each"
                " service its own PerKey"
            )
        slots.values[self] = Values(slots, self._load, self._save, self._size_max)
        return slots.values[self]


class Hold[Value]:
    """One use of a value by one call. It is a `Holder` of `values.py`."""

    __slots__ = (
        "_error",
        "_wake",
        "call",
        "entry",
        "fence",
        "key",
        "per_key",
        "shared",
        "slots",
    )

    per_key: PerKey[Any, Value]
    key: Any
    shared: bool
    fence: int
    entry: Entry
    _wake: Callable[[], object]

    @accelerated
    def __enter__(self) -> Value:
        entry = self._take_if_free(True)
        if entry is None:
            woken = threading.Event()
            with self._waiting(woken.set):
                woken.wait()
            entry = self.entry
        return entry.value  # type: ignore[no-any-return]

    async def __aenter__(self) -> Value:
        entry = self._take_if_free(False)
        if entry is None:
            from libevrpc.net.asyncio_bridge import Waiter  # loads asyncio

            waiter = Waiter()
            with self._waiting(waiter.wake):
                await waiter
            entry = self.entry
        return entry.value  # type: ignore[no-any-return]

    @accelerated
    def __exit__(self, kind: object, error: object, trace: object) -> None:
        entry = self.entry
        values = entry.values
        with self.slots.lock:
            entry.holders.pop(self.call, None)
            if entry.waiters:
                entry.waiters.pop(self.call, None)
                values.admit(entry)
            if len(values.by_key) > values.kept_max:
                values.evict()
                self.slots.dispose()

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        self.__exit__(kind, error, trace)

    def wake(self, error: BaseException | None) -> None:
        """See `Holder`."""
        self._error = error
        self._wake()

    def _take_if_free(self, blocks: bool) -> Entry | None:
        """Check the call, and hold the value if it is in memory and nobody has it."""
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
        self.call = call
        self.slots = slots
        with slots.lock:
            values = slots.values.get(self.per_key) or self.per_key._values_in_(slots)
            entry: Entry | None = values.by_key.get(key)
            if entry is None or entry.holders or entry.busy or call.visit is None:
                return None
            entry.holders[call] = self
            values.by_key.move_to_end(key)
        self.entry = entry
        return entry

    @contextlib.contextmanager
    def _waiting(self, wake: Callable[[], object]) -> Iterator[None]:
        """Queue for the value while the block waits for `wake`; then hold it, or raise."""
        call: ServerCall = self.call
        slots = self.slots
        self._wake = wake
        self._error = None
        with slots.lock:
            if call.visit is None:
                raise _error_without_visit(call)
            _, key, slot, self.fence = call.visit
            if self.fence == UNOWNED and not slots.spill:
                raise RpcError(StatusCode.FAILED_PRECONDITION, slots.why_unowned)
            values = slots.values[self.per_key]
            known = values.by_key.get(key)
            if known is not None and (call in known.holders or call in known.waiters):
                raise UsageError("this call holds its key already, and would wait for itself")
            self.entry = values.enqueue(key, slot, call, self)
        call.scope.on_cancel(self.wake, sends=False)
        try:
            yield
            if self._error is not None:
                raise self._error.with_traceback(self.entry.trace)
        except BaseException:
            self.__exit__(None, None, None)
            raise
        finally:
            call.scope.forget(self.wake)
            self._error = None  # Its traceback refers to this object.


def _error_without_visit(call: ServerCall) -> Exception:
    if call.entry.gate is None:
        text = f"{call.entry.service} declares no key, so it cannot use hold()"
        return UsageError(f'{text}: name a parameter, as in @libevrpc.service(key="user")')
    if call.cancelled:
        return call.cancel_error()
    if call.returned_s or call.replied_early:
        return UsageError(_OUTSIDE)
    return RpcError(StatusCode.UNAVAILABLE, f"{call.entry.service} has lost the key")  # just now


def _takes_two(function: Any) -> bool:
    """Return whether it can be called with two arguments. A wrong `save` would lose all changes."""
    try:
        signature_of(function, follow_wrapped=False).bind(None, None)
    except TypeError:
        return False
    except ValueError:  # Some built-in functions have no signature.
        pass
    return True
