"""`HookTask`: awaits the start and stop hooks of one owner in one asyncio task.

A task group or a cancel scope of anyio must be left by the task that has entered it. So the task
stays while a stop hook is pending, and the program finds it in `asyncio.all_tasks`. No other task
waits for a hook, because a hook that cancelled or awaited that task would wait for itself.
"""

import asyncio
import concurrent.futures
import contextlib
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextvars import Context, copy_context
from functools import partial
from typing import Any, NamedTuple, Protocol, Self

from libevrpc.errors import UsageError

_CHECK_S = 0.1
_CLEAN_UP_S = 1.0
"""How long a start waits for a hook that it has cancelled, before stop hooks run."""


class TaskOwner(Protocol):
    """What a task knows of its `HookOwner`.

    Attributes:
        on_cancel: awaited in the task if that is cancelled between two steps.
    """

    on_cancel: Callable[[BaseException], Awaitable[object]] | None

    def is_caller_a_stop_hook(self) -> bool:
        """Return True in a stop hook of the owner's server, and in the tasks that it starts."""

    def call(self, function: Callable[[], object]) -> object:
        """Call a function in the context of the hooks."""


class _Step(NamedTuple):
    """The result of an async hook, and the exception or None with which it ends."""

    awaitable: Awaitable[object]
    outcome: concurrent.futures.Future[BaseException | None]


class _Task(asyncio.Task[None]):
    """Keeps hooks from waiting for each other's tasks for ever.

    A task that waits for its stop hook cannot end before the running stop hook does. If that hook
    awaits it all the same, this counts as a cancellation.

    A lifespan is then left while that hook waits for it, so it must not wait for the hook in turn.

    Attributes:
        is_idle: it waits for a step.
        is_leaving: it runs `on_cancel`.
    """

    def __init__(
        self,
        coroutine: Coroutine[object, object, None],
        owner: TaskOwner,
        on_done: Callable[[object], None],
    ) -> None:
        super().__init__(coroutine)
        super().add_done_callback(on_done)
        self._owner = owner
        self.is_idle = False
        self.is_leaving = False

    def __await__(self) -> Generator[Any]:
        # asyncio adds its callback only afterwards, outside of the hook and of its context.
        self._note_waiter()
        return super().__await__()

    def add_done_callback(
        self, callback: Callable[[Self], object], /, *, context: Context | None = None
    ) -> None:
        """Add a callback, as `gather` and `wait` do."""
        self._note_waiter()
        super().add_done_callback(callback, context=copy_context() if context is None else context)

    def cancel(self, msg: object = None) -> bool:
        """Cancel the task, unless the caller is a lifespan for which it may be waiting."""
        return not self._may_wait_for_caller() and super().cancel(msg)

    def _note_waiter(self) -> None:
        if self._may_wait_for_caller():
            raise UsageError(
                "a lifespan whose task has been cancelled or awaited cannot await another hook's"
                " task, which may be waiting for it: await only the tasks that it has started"
            )
        if self.is_idle and self._owner.is_caller_a_stop_hook():
            self.cancel()

    def _may_wait_for_caller(self) -> bool:
        caller = asyncio.current_task(self.get_loop())
        is_busy = not (self.is_idle or self.done() or self is caller)
        return is_busy and isinstance(caller, _Task) and caller.is_leaving


class HookTask:
    """Runs the steps of one owner, one at a time. On the loop, except for `wait_for` and `close`.

    If the task is cancelled between two steps, it ends without an exception, and the next step gets
    a new one.
    """

    def __init__(self, owner: TaskOwner, loop: asyncio.AbstractEventLoop) -> None:
        self._owner = owner
        self._loop = loop
        self._next: _Step | None = None
        self._is_closed = False
        self._changed = asyncio.Event()
        self._task: _Task | None = None

    async def run(self, awaitable: Awaitable[object]) -> None:
        """Await a hook in the task, and raise what it raises.

        The first cancellation is passed on, and the hook decides whether that ends it. A second one
        ends the wait, because the hook may be waiting for the caller's task.
        """
        step = _Step(awaitable, concurrent.futures.Future())
        ended = asyncio.wrap_future(step.outcome)
        self._add(step)
        try:
            error = await asyncio.shield(ended)
        except asyncio.CancelledError:
            if step.outcome.done():
                raise
            self._cancel(step)
            error = await asyncio.shield(ended)
        if error is not None:
            raise error

    def wait_for(self, awaitable: Awaitable[object], check: Callable[[], object]) -> None:
        """Do `run` for any other thread.

        `check` is called now and then; an exception of it cancels the hook.

        Raises:
            UsageError: the program has closed its loop.
        """
        step = _Step(awaitable, concurrent.futures.Future())
        self._post(partial(self._add, step))
        try:
            while not concurrent.futures.wait([step.outcome], _CHECK_S).done:
                check()
                if self._loop.is_closed() and not step.outcome.done():
                    raise UsageError("the asyncio loop was closed before the hook had ended")
        except BaseException:
            if self._post(partial(self._cancel, step)):
                concurrent.futures.wait([step.outcome], _CLEAN_UP_S)
            raise
        error = step.outcome.result()
        if isinstance(error, asyncio.CancelledError):  # The caller itself is not cancelled.
            raise concurrent.futures.CancelledError from error
        if error is not None:
            raise error

    def close(self) -> None:
        """End the task after its steps. Any thread."""
        self._post(self._close)

    def _post(self, work: Callable[[], None]) -> bool:
        """Have the loop do work; return False if the loop is closed."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(work)
            return True
        return False

    def _close(self) -> None:
        self._is_closed = True
        self._changed.set()

    def _add(self, step: _Step) -> None:
        self._next = step
        self._changed.set()
        self._start_task_if_needed()

    def _start_task_if_needed(self, _ended: object = None) -> None:
        if self._next is not None and (self._task is None or self._task.done()):
            self._task = _Task(self._serve(), self._owner, self._start_task_if_needed)

    def _cancel(self, step: _Step) -> None:
        if self._next is step:
            self._next = None
            step.outcome.set_result(asyncio.CancelledError())
        elif self._task is not None and not step.outcome.done():
            self._task.cancel()

    async def _serve(self) -> None:
        while (step := await self._next_step()) is not None:
            try:
                await self._in_context(step.awaitable)
            except BaseException as exc:  # noqa: BLE001 - `run` or `wait_for` raises it
                step.outcome.set_result(exc)
            else:
                step.outcome.set_result(None)

    async def _next_step(self) -> _Step | None:
        """Wait for a step; return None if the task must end."""
        task = self._task
        assert task is not None
        try:
            while self._next is None and not self._is_closed:
                self._changed.clear()
                task.is_idle = True
                await self._changed.wait()
                task.is_idle = False
        except asyncio.CancelledError as exc:
            task.is_idle = False
            task.is_leaving = True
            if self._owner.on_cancel is not None:
                await self._in_context(self._owner.on_cancel(exc))
            return None
        step = self._next
        self._next = None
        return step

    @types.coroutine
    def _in_context(self, awaitable: Awaitable[object]) -> Generator[object, object]:
        """Await something, with each of its turns in the owner's context.

        The task itself cannot have that context. Only one thread can be in a context, so a task
        that was cancelled during a plain hook would never wake.
        """

        async def run() -> None:
            await awaitable

        coroutine = run()
        turn: Callable[[], Any] = partial(coroutine.send, None)
        while True:
            try:
                awaited = self._owner.call(turn)
            except StopIteration:
                return
            try:
                turn = partial(coroutine.send, (yield awaited))
            except BaseException as exc:  # noqa: BLE001 - the hook gets it
                turn = partial(coroutine.throw, exc)
