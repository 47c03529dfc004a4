"""`HookOwner`: the hooks that start and stop together, and the context that they share."""

import contextlib
import contextvars
import inspect
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Any

from libevrpc.call.hooks import hook_kind
from libevrpc.call.variables import call_variable
from libevrpc.encoding.hints import signature_of
from libevrpc.errors import UsageError
from libevrpc.observe.failures import get_logger

if TYPE_CHECKING:
    import asyncio

    from libevrpc.server.hook_task import HookTask

log = get_logger("libevrpc.server.hooks")

Hook = Callable[[], object]
"""A function or a coroutine function without parameters."""
_Manager = AbstractContextManager[object] | AbstractAsyncContextManager[object]
Lifespan = _Manager | Callable[[], object]
"""A context manager, a function that returns one, or a generator function that yields once."""
_UNSET = object()

IN_STOP_HOOK: contextvars.ContextVar[object] = call_variable("libevrpc_hook")
"""The `Hooks` whose stop hook runs in this context."""


class HookOwner:
    """The start and stop hooks of the server or of a served object.

    One thread at a time uses it, and its task, which may be cancelled at any time, uses `call`.

    Attributes:
        key: equal for the owners of an object that is served under several names.
        shares_variables: handlers see the context variables that its async start hooks set, even if
            those run on another thread than the start.
        is_stopping: `begin_stop` was called.
        on_early_end: gets the name of a lifespan that has ended before its server.

    Raises:
        UsageError: a hook is no function without parameters.
    """

    shares_variables = False

    def __init__(self, key: object, starts: list[Hook], stops: list[Hook]) -> None:
        self.key = key
        self.starts = starts
        self.stops = stops
        self.is_stopping = False
        self.on_cancel: Callable[[BaseException], Awaitable[object]] | None = None
        self.on_early_end: Callable[[str], object] = bool
        self._context = contextvars.Context()
        # A context refuses a second thread. Without the GIL, even reading it needs the lock:
        # CPython 3.14 crashes if another thread sets a variable meanwhile (Python/context.c).
        self._context_lock = threading.RLock()
        self._stopped_by: object = None  # the value of `IN_STOP_HOOK` in its stop hooks
        self._task: HookTask | None = None
        self._inherited: dict[contextvars.ContextVar[Any], object] = {}
        for hook in (*starts, *stops):
            if inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(hook):
                raise _wrong_hook(hook, "it yields; make it a lifespan")
            _check_parameters(hook)

    def name_of(self, hook: Hook) -> str:
        """Return the name of one of its hooks, for the log."""
        return _name_of(hook)

    def call(self, function: Callable[[], object]) -> object:
        """Call a function in the context of the hooks. Thread-safe."""
        with self._context_lock:
            return self._context.run(function)

    def _copy_context(self) -> contextvars.Context:
        with self._context_lock:
            return self._context.copy()

    def inherit_variables(self) -> None:
        """Copy the caller's context variables, except those that a hook has set."""
        own = self._copy_context()
        for variable, value in contextvars.copy_context().items():
            if own.get(variable, _UNSET) is self._inherited.get(variable, _UNSET):
                self.call(partial(variable.set, value))
                self._inherited[variable] = value

    @contextlib.contextmanager
    def sharing_variables(self) -> Iterator[None]:
        """Pass the context variables that a hook sets within the block on to the caller."""
        before = self._copy_context()
        yield
        for variable, value in self._copy_context().items():
            if before.get(variable, _UNSET) is not value:
                variable.set(value)

    def begin_stop(self) -> None:
        """Note that the server begins to run its stop hooks, in the caller's context."""
        self.inherit_variables()
        self._stopped_by = IN_STOP_HOOK.get()
        self.is_stopping = True

    def is_caller_a_stop_hook(self) -> bool:
        """Return True in a stop hook of this server, and in the tasks that it starts."""
        return self.is_stopping and IN_STOP_HOOK.get() is self._stopped_by

    def task_on(self, loop: asyncio.AbstractEventLoop) -> HookTask:
        """Return the task of the async hooks."""
        from libevrpc.server.hook_task import HookTask  # loads asyncio

        self._task = self._task or HookTask(self, loop)
        return self._task

    def close(self) -> None:
        """End the task: no hook follows."""
        if self._task is not None:
            self._task.close()


class _LifespanOwner(HookOwner):
    """Enters a context manager as its start hook, and leaves it as its stop hook."""

    shares_variables = True

    def __init__(self, key: object, lifespan: Any) -> None:
        super().__init__(key, [self._enter], [self._leave])
        self.on_cancel = self._leave_at_once
        self._name = _name_of(lifespan)
        self._entered: Any = None
        if inspect.isgeneratorfunction(lifespan):
            lifespan = contextlib.contextmanager(lifespan)
        elif inspect.isasyncgenfunction(lifespan):
            lifespan = contextlib.asynccontextmanager(lifespan)
        elif inspect.iscoroutinefunction(lifespan):
            raise UsageError(f"the lifespan {self._name} must yield once, between start and stop")
        if not _is_manager(lifespan):
            _check_parameters(lifespan)
        self._lifespan = lifespan

    def name_of(self, hook: Hook) -> str:
        """See `HookOwner`."""
        return self._name

    def _enter(self) -> object:
        made = self._lifespan if _is_manager(self._lifespan) else self._lifespan()
        if not _is_manager(made):
            text = "must yield once, or return a context manager"
            raise UsageError(f"the lifespan {self._name} {text}, not {type(made).__name__}")
        self._entered = made
        if _is_async(made):
            return made.__aenter__()
        made.__enter__()
        return None

    def _leave(self) -> object:
        entered = self._entered
        if entered is None:
            return None
        if _is_async(entered):
            return self._leave_async()
        self._entered = None
        return entered.__exit__(None, None, None)

    async def _leave_async(self) -> None:
        # `_entered` stays until the end, so that the stop waits for an exit that `on_cancel` began.
        try:
            if self._entered is not None:
                await self._entered.__aexit__(None, None, None)
        finally:
            self._entered = None

    async def _leave_at_once(self, cancellation: BaseException) -> None:
        """Leave the lifespan before its cancelled task ends, because no other task can.

        During a stop it is left without an exception, so that the code after a bare `yield` runs.
        """
        if not self.is_stopping:
            await self._leave_early(cancellation)
            return
        try:
            await self._leave_async()
        except BaseException:  # as for any stop hook
            log.exception("stop hook failed hook=%s", self._name)

    async def _leave_early(self, cancellation: BaseException) -> None:
        """Leave as `async with` would. A task group cancels its host if one of its tasks fails."""
        entered = self._entered
        self._entered = None
        if entered is None:
            return
        failure = None
        try:
            await entered.__aexit__(type(cancellation), cancellation, cancellation.__traceback__)
        except Exception as exc:  # noqa: BLE001 - it is logged
            failure = exc
        log.error("lifespan has ended before its server hook=%s", self._name, exc_info=failure)
        self.on_early_end(self._name)


def owners_of_server(
    lifespan: Lifespan | None, on_start: Hook | None, on_stop: Hook | None
) -> list[HookOwner]:
    """Return the owners of the server's own hooks, in the order of their start."""
    owners: list[HookOwner] = [] if lifespan is None else [_LifespanOwner("lifespan", lifespan)]
    starts, stops = ([each] if each is not None else [] for each in (on_start, on_stop))
    return [*owners, HookOwner("hooks", starts, stops)] if starts or stops else owners


def owners_of(target: object) -> list[HookOwner]:
    """Return the owners of an object's hooks: one for each lifespan, then one for the others."""
    classes = reversed(type(target).__mro__)
    spaces = [getattr(each, "__dict__", {}) for each in (*classes, target)]
    names = dict.fromkeys(name for each in spaces for name in each)
    kinds = {name: kind for name in names if (kind := hook_kind(target, name))}

    def hooks(wanted: str) -> list[Hook]:
        return [getattr(target, name) for name, kind in kinds.items() if kind == wanted]

    # The key holds the object, so that no later object has its id.
    owners: list[HookOwner] = [
        _LifespanOwner((_Identity(target), number), each)
        for number, each in enumerate(hooks("lifespan"))
    ]
    starts, stops = hooks("start"), hooks("stop")
    return [*owners, HookOwner(_Identity(target), starts, stops)] if starts or stops else owners


class _Identity:
    """Compares by the identity of an object, whose own `__eq__` may do anything."""

    def __init__(self, target: object) -> None:
        self._target = target

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and other._target is self._target

    def __hash__(self) -> int:
        return id(self._target)


def _is_manager(found: object) -> bool:
    return isinstance(found, AbstractContextManager | AbstractAsyncContextManager)


def _is_async(manager: object) -> bool:
    return isinstance(manager, AbstractAsyncContextManager)


def _check_parameters(hook: Hook) -> None:
    try:
        signature_of(hook).bind()
    except TypeError as exc:
        raise _wrong_hook(hook, str(exc)) from None
    except ValueError:  # A builtin hides its signature.
        return


def _wrong_hook(hook: Hook, reason: str) -> UsageError:
    return UsageError(f"the hook {_name_of(hook)} must be a function without parameters: {reason}")


def _name_of(hook: object) -> str:
    return str(getattr(hook, "__qualname__", hook))
