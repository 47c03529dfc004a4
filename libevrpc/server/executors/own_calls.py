"""`OwnCalls`: adds the calls that a server's handlers make of batched methods to their batches."""

from collections.abc import Callable, Iterable, Sequence
from contextvars import Context
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from libevrpc.call.batched import OWN_CALLS, Batching
from libevrpc.net.eventloop import running_asyncio_loop
from libevrpc.server.calls.call import ServerCall, running_call
from libevrpc.server.calls.escapes import Escapes
from libevrpc.server.calls.stop_notice import StopNotice
from libevrpc.server.executors.batches import WITHIN, Batcher, Item, TaskBatcher, WorkerBatcher
from libevrpc.server.executors.turns import Turns, turns_of
from libevrpc.server.services.methods import MethodEntry

if TYPE_CHECKING:
    import asyncio


class OwnCalls:
    """Finds the batcher for an own call, and waits for its result. One per server; thread-safe.

    A method that the server does not serve has a batcher only while calls wait for it.

    Attributes:
        loop: of the server's async handlers, if it has any.
        unfinished: returns the calls that the server has admitted and not finished.
    """

    def __init__(self, context: Context, stop_notice: StopNotice, escapes: Escapes) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        self.unfinished: Callable[[], Iterable[ServerCall]] = tuple
        self._context = context
        self._stop_notice = stop_notice
        self._escapes = escapes
        # By `Turns`, and by loop unless it is the server's. If two threads each make a batcher for
        # a key, these take turns, so no lock is needed.
        self._batchers: WeakValueDictionary[tuple[Turns, object], Any] = WeakValueDictionary()

    def add(self, entry: MethodEntry) -> None:
        """Connect the batcher of a new method with the server."""
        batcher: Batcher = entry.batcher
        batcher.label = entry.label
        self._keep(batcher, None)

    def start(self) -> None:
        """Let all calls find this object, as do the tasks and threads that get their contexts."""
        self._context.run(OWN_CALLS.set, self)
        if WITHIN in self._context:  # A batch of another server has started this one.
            self._context.run(WITHIN.set, None)

    def result_of(self, batching: Batching, owner: Sequence[object], value: Any) -> Any:
        """See `BatchJoiner`."""
        turns = turns_of(batching, owner)
        if (end_wait := _begin_wait(turns)) is None:
            return batching.run_alone(owner, value)
        try:
            batcher = self._batchers.get((turns, None)) or self._keep(WorkerBatcher(turns), None)
            item = _own_item(batcher, value, end_wait)
            return item.returned(batcher.outcome_of(item))
        finally:
            end_wait()

    async def result_of_async(self, batching: Batching, owner: Sequence[object], value: Any) -> Any:
        """See `BatchJoiner`."""
        import asyncio

        turns = turns_of(batching, owner)
        loop = running_asyncio_loop()
        if loop is None or (end_wait := _begin_wait(turns)) is None:
            return await batching.run_alone_async(owner, value)
        try:
            batcher, its_loop = self._task_batcher(turns, loop)
            item = _own_item(batcher, value, end_wait)
            if its_loop is loop:
                return item.returned(await batcher.outcome_of(item))
            outcome = asyncio.run_coroutine_threadsafe(batcher.outcome_of(item), its_loop)
            return item.returned(await asyncio.wrap_future(outcome))
        finally:
            end_wait()

    def _task_batcher(
        self, turns: Turns, loop: asyncio.AbstractEventLoop
    ) -> tuple[TaskBatcher, asyncio.AbstractEventLoop]:
        """Return the batcher for a caller on `loop`, and the loop on which it runs.

        A method that is not served may depend on the loop of its caller, so it stays there. So does
        any other once the server stops, because the server's loop may end before the caller.
        """
        served = self._batchers.get((turns, None))
        is_usable = loop is self.loop or not self._stop_notice.is_set()
        if served is not None and self.loop is not None and is_usable:
            return served, self.loop
        return self._batchers.get((turns, loop)) or self._keep(TaskBatcher(turns), loop), loop

    def _keep(self, batcher: Batcher, loop: object) -> Any:
        batcher.context = self._context
        batcher.escapes = self._escapes
        batcher.stop_notice = self._stop_notice
        batcher.unfinished = self.unfinished
        self._batchers[batcher.turns, loop] = batcher
        return batcher


def _begin_wait(turns: Turns) -> Callable[[], object] | None:
    """Return what ends the caller's wait for a method; None if it has to run the method itself."""
    within = WITHIN.get()
    return bool if within is None else within.begin_wait(turns)


def _own_item(batcher: Batcher, value: Any, end_wait: Callable[[], object]) -> Item:
    """Return the item of an own call."""
    item = batcher.new_item(None, value)
    item.end_wait = end_wait
    if (call := running_call()) is not None:
        item.scope = call.scope
    return item
