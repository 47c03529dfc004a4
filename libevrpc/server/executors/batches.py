"""The executor of batched methods: it collects their calls, and runs the handler once for several.

Each call takes the path of an async handler, in its own context. Where that path would call the
handler, the call adds its item here and is suspended until its result is there. For an async
handler, the calls are tasks. For a plain one, a worker drives their coroutines, without asyncio.
"""

from __future__ import annotations

import functools
import inspect
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Hashable, Sequence
from contextvars import Context
from dataclasses import dataclass
from itertools import islice
from types import TracebackType
from typing import TYPE_CHECKING, Any

from libevrpc.call.batched import ONE_PARAMETER, Batching, results_of
from libevrpc.call.interception import is_async
from libevrpc.clock import monotonic_s
from libevrpc.encoding.hints import BATCHED_MARK, is_batched, signature_of
from libevrpc.errors import RpcError, UsageError
from libevrpc.observe.failures import get_logger, log_failure
from libevrpc.observe.throttle import Throttle
from libevrpc.server.calls.call import ServerCall, running_call
from libevrpc.server.calls.withheld import withheld
from libevrpc.server.executors.workers import WorkerPool

if TYPE_CHECKING:
    import asyncio

log = get_logger(__name__)

_BATCHES_BEGUN_MAX = 8
"""Only a decoded item has a key. So calls are begun until the batch of one key is full, or they
would fill so many batches. Calls that have not begun can still move to another process."""
_STOP_CHECK_S = 0.1
"""How often a batch that waits for further calls looks whether the server stops."""


@dataclass(slots=True, eq=False)
class _Item:
    """The argument of a call that waits for its batch; `resume` gets its result or exception."""

    value: Any
    key: Hashable
    call: ServerCall
    resume: Callable[[Any], object] = bool
    traceback: TracebackType | None = None  # of its exception, before any call has raised that
    shares_error: bool = False  # the handler has raised that exception for several items

    def __await__(self) -> Generator[_Item, Any, Any]:
        return self.returned((yield self))

    def returned(self, result: Any) -> Any:
        """Return the result, or raise it without the frames of other calls that share it."""
        if not isinstance(result, BaseException):
            return result
        entry = self.call.entry
        if self.shares_error and not isinstance(result, (RpcError, *entry.declared_kinds)):
            log_failure(log, "handler failed method=%s", entry.label, error=result)
            raise withheld(result)
        raise result.with_traceback(self.traceback)


def _failed(batch: list[_Item], error: BaseException) -> list[Any]:
    """Return the results of a batch whose handler has raised an exception."""
    for item in batch:
        item.shares_error = len(batch) > 1
    return [error] * len(batch)


def _resume_all(batch: list[_Item], results: list[Any]) -> None:
    for item, result in zip(batch, results, strict=True):
        item.traceback = result.__traceback__ if isinstance(result, BaseException) else None
    for item, result in zip(batch, results, strict=True):
        item.resume(result)


class _Batcher:
    """Groups the items of one method, and runs its handler. One thread at a time."""

    def __init__(self, batching: Batching, handler: Callable[[list[Any]], Any]) -> None:
        self.batching = batching
        self._handler = handler
        self._is_async = is_async(batching.handler)
        self._groups: dict[Hashable, dict[_Item, None]] = {}  # by key; the first runs next
        self._count = 0
        self._warnings = Throttle()

    def new_item(self, value: Any) -> _Item:
        """Return the item of the current call. An error of the key fails only that call."""
        call = running_call()
        assert call is not None
        key = None if self.batching.key is None else self.batching.key(value)
        hash(key)
        return _Item(value, key, call)

    def _add(self, item: _Item) -> None:
        self._groups.setdefault(item.key, {})[item] = None
        self._count += 1

    def _remove(self, item: _Item) -> None:
        group = self._groups.get(item.key, {})
        if item in group:
            del group[item]
            self._count -= 1
            if not group:
                del self._groups[item.key]

    def _take(self) -> list[_Item] | float:
        """Remove and return the next batch, or return how long it still waits for calls."""
        size_max = self.batching.size_max
        key, group = next(iter(self._groups.items()))
        first = next(iter(group)).call
        left_s = first.arrived_s + self.batching.wait_s - monotonic_s()
        if self.batching.wait_s and left_s > 0.0 and not first.owner.stop_notice.is_set():
            full = [each for each in self._groups.items() if len(each[1]) >= size_max]
            if not full:
                return min(left_s, _STOP_CHECK_S)
            key, group = full[0]
        batch = list(islice(group, size_max))
        for item in batch:
            self._remove(item)
        if group:
            self._groups[key] = self._groups.pop(key)
        return batch

    async def _results(self, batch: list[_Item]) -> list[Any]:
        """Return the result or the exception of each item. A plain handler never suspends this."""
        try:
            returned = self._handler([item.value for item in batch])
            if self._is_async:
                returned = await returned
        except Exception as exc:  # noqa: BLE001 - the calls get it, or it is logged
            if len(batch) == 1 or not self.batching.idempotent:
                return _failed(batch, exc)
            if self._warnings.due(monotonic_s()):
                text = "batch failed, so its %d items run again alone method=%s: %r"
                log.warning(text, len(batch), batch[0].call.entry.label, exc)
        except BaseException as exc:  # noqa: BLE001 - sys.exit() must not end the thread
            return _failed(batch, exc)
        else:
            try:
                return results_of(returned, len(batch))
            except Exception as exc:  # noqa: BLE001 - the calls get it
                return _failed(batch, exc)
        # A call that has ended meanwhile drops its result.
        return [None if item.call.ended else (await self._results([item]))[0] for item in batch]


class WorkerBatcher(_Batcher):
    """Runs the batches of a plain handler. It is a `Job`, and `submit` is thread-safe."""

    fast = False
    may_block = True
    returned_s = 0.0

    def __init__(self, batching: Batching, handler: Callable[[list[Any]], Any]) -> None:
        super().__init__(batching, handler)
        self._calls: deque[ServerCall] = deque()  # These have not begun.
        self._arrived = threading.Condition()
        self._workers: WorkerPool | None = None
        self._is_submitted = False

    def submit(self, calls: Sequence[ServerCall], workers: WorkerPool) -> bool:
        """Queue calls; return False if the workers have stopped."""
        with self._arrived:
            if self._workers is None:
                self._workers = workers
                workers.add_side_queue(self._calls)
            if not (self._is_submitted or workers.submit([self])):
                return False
            self._is_submitted = True
            self._calls.extend(calls)
            self._arrived.notify()
        return True

    def run(self) -> None:
        """Run batches until no call is left, or the calls of other methods wait for a worker."""
        workers = self._workers
        assert workers is not None
        while True:
            with self._arrived:
                if not (self._calls or self._groups):
                    self._is_submitted = False
                    return
            try:
                self._run_next_batch()
            except BaseException:  # If this job ended here, no further batch would ever run.
                log.exception("batch failed outside of its handler")
            if workers.has_jobs and (self._calls or self._groups) and workers.submit([self]):
                return

    def _run_next_batch(self) -> None:
        size_max = self.batching.size_max
        begun_max = size_max * _BATCHES_BEGUN_MAX
        is_full = any(len(group) >= size_max for group in self._groups.values())
        while self._calls and self._count < begun_max and not is_full:
            try:
                call = self._calls.popleft()
            except IndexError:  # It was withdrawn just now.
                break
            is_full = self._begin(call) >= size_max
        for item in [item for group in self._groups.values() for item in group if item.call.ended]:
            self._remove(item)
            item.resume(item.call.cancel_error())
        if not self._groups:
            return
        batch = self._take()
        if isinstance(batch, float):
            with self._arrived:
                self._arrived.wait_for(lambda: self._calls and self._count < begun_max, batch)
            return
        results: list[Any] = []
        try:
            batch[0].call.owner.context.copy().run(self._results(batch).send, None)
        except StopIteration as stop:
            results = stop.value
        # The calls resume outside of that block, or `stop` would be the context of their errors.
        _resume_all(batch, results)

    def _begin(self, call: ServerCall) -> int:
        """Run a call up to its handler; return the number of items with its key, if it has one."""
        resume = functools.partial(_step, call, call.owner.context.copy(), call.run_async())
        if (item := resume(None)) is None:
            return 0
        item.resume = resume
        self._add(item)
        return len(self._groups[item.key])


def _step(
    call: ServerCall, context: Context, run: Coroutine[Any, Any, bool], sent: Any
) -> _Item | None:
    """Run a call up to its item or its end. Never raises."""
    try:
        item = context.run(run.send, sent)
        while not isinstance(item, _Item):
            item = context.run(run.throw, UsageError("a batched call has no asyncio loop"))
    except StopIteration:
        return None
    except BaseException as exc:  # noqa: BLE001 - it is logged
        call.owner.fail_connection(exc)
        call.after_run(None)
        return None
    return item


class _TaskBatcher(_Batcher):
    """Runs the batches of an async handler, each as a task. On the loop of the handlers."""

    def __init__(self, batching: Batching, handler: Callable[[list[Any]], Any]) -> None:
        super().__init__(batching, handler)
        self._running: asyncio.Task[list[Any]] | None = None
        self._awaited: set[_Item] = set()  # the items of that batch whose calls still wait
        self._start: asyncio.Handle | None = None

    async def result_of(self, value: Any) -> Any:
        """Add the item of the current call, and wait for its result."""
        import asyncio

        item = self.new_item(value)
        result = asyncio.get_running_loop().create_future()
        item.resume = lambda outcome: None if result.done() else result.set_result(outcome)
        self._add(item)
        if self._running is None and (
            self._start is None or len(self._groups[item.key]) == self.batching.size_max
        ):
            self._plan(0.0)
        try:
            return item.returned(await result)
        finally:
            self._remove(item)
            if item in self._awaited:
                self._awaited.remove(item)
                if self._running is not None and not self._awaited:
                    self._running.cancel()

    def _plan(self, delay_s: float) -> None:
        """Start a batch after the calls that are ready have added their items."""
        import asyncio

        if self._start is not None:
            self._start.cancel()
        loop = asyncio.get_running_loop()
        later = functools.partial(loop.call_later, delay_s) if delay_s else loop.call_soon
        self._start = later(self._run_next_batch, context=Context())

    def _run_next_batch(self) -> None:
        import asyncio

        self._start = None
        if not self._groups:
            return
        batch = self._take()
        if isinstance(batch, float):
            self._plan(batch)
            return
        context = batch[0].call.owner.context.copy()
        self._awaited = set(batch)
        self._running = asyncio.create_task(self._results(batch), context=context)
        self._running.add_done_callback(functools.partial(self._deliver, batch))

    def _deliver(self, batch: list[_Item], task: asyncio.Task[list[Any]]) -> None:
        self._running = None
        self._awaited = set()
        cancelled = [item.call.cancel_error() for item in batch if task.cancelled()]
        _resume_all(batch, cancelled or task.result())
        self._plan(0.0)


def with_batcher(
    function: Callable[..., Any], by_place: bool = False
) -> tuple[Callable[..., Any], WorkerBatcher | None]:
    """Return what a call invokes in place of a method, and the executor if it needs its own.

    Args:
        by_place: its parameter may have another name than callers use.

    Raises:
        UsageError: the method is batched, and cannot be served.
    """
    if not is_batched(function):
        return function, None
    batching: Batching = getattr(function, BATCHED_MARK)
    name = batching.method.__qualname__
    if getattr(function, "__func__", function) is not batching.method:
        raise UsageError(f"{name}: write @libevrpc.batched() above its other decorators")
    signature = signature_of(function)
    if len(signature.parameters) != 1:
        raise UsageError(f"{name} is batched, so it takes one list; {ONE_PARAMETER}")
    owner = [function.__self__] if inspect.ismethod(function) else []
    handler = functools.partial(batching.handler, *owner)
    batcher = None if is_async(batching.handler) else WorkerBatcher(batching, handler)
    add = _TaskBatcher(batching, handler).result_of if batcher is None else batcher.new_item

    @functools.wraps(function)
    def invoked(*arguments: Any, **keywords: Any) -> Any:
        return add(*arguments, *keywords.values())

    if by_place:
        [parameter] = signature.parameters.values()
        parameters = [parameter.replace(kind=parameter.POSITIONAL_ONLY)]
        vars(invoked)["__signature__"] = signature.replace(parameters=parameters)
    return invoked, batcher
