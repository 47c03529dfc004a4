"""`HookTask`: awaits the start and stop hooks of one owner in one asyncio task.

A task group or a cancel scope of anyio must be left by the task that has entered it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from contextvars import Context

_Step = tuple[Awaitable[object], "asyncio.Future[BaseException | None]"]


class HookTask:
    """Runs the steps of one owner, one at a time. On the running loop, except for `close`.

    Args:
        context: the task runs in this very context, and not in a copy.
        on_cancel: awaited in the task if it is cancelled between two steps. The task then ends, and
            the next step gets a new one.
    """

    def __init__(
        self, context: Context, on_cancel: Callable[[BaseException], Awaitable[object]] | None
    ) -> None:
        self._context = context
        self._on_cancel = on_cancel
        self._steps: asyncio.Queue[_Step | None] = asyncio.Queue()
        self._task: asyncio.Task[None] | None = None

    async def run(self, awaitable: Awaitable[object]) -> None:
        """Await a hook in the task, and raise what it raises. A cancellation is passed on."""
        loop = asyncio.get_running_loop()
        outcome: asyncio.Future[BaseException | None] = loop.create_future()
        self._steps.put_nowait((awaitable, outcome))
        while not outcome.done():
            if self._task is None or self._task.done():
                self._task = loop.create_task(self._serve(), context=self._context)
            awaited: list[asyncio.Future[object]] = [outcome, self._task]  # type: ignore[list-item]
            try:
                await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
            except asyncio.CancelledError:
                if outcome.done():
                    raise
                self._task.cancel()  # The hook decides whether that ends it.
        if (error := outcome.result()) is not None:
            raise error

    def close(self) -> None:
        """End the task after its steps. Any thread."""
        if self._task is not None:
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                self._task.get_loop().call_soon_threadsafe(self._steps.put_nowait, None)

    async def _serve(self) -> None:
        while (step := await self._next_step()) is not None:
            awaitable, outcome = step
            try:
                await awaitable
            except BaseException as exc:  # noqa: BLE001 - `run` raises it
                outcome.set_result(exc)
            else:
                outcome.set_result(None)

    async def _next_step(self) -> _Step | None:
        try:
            return await self._steps.get()
        except asyncio.CancelledError as exc:
            if self._on_cancel is not None:
                await self._on_cancel(exc)
            raise
