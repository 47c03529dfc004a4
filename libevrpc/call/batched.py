"""`batched`: the mark of a handler that takes the items of several calls at once."""

import functools
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Mapping, Sequence, Set
from contextvars import ContextVar
from dataclasses import dataclass
from inspect import Signature
from typing import Any, Protocol, overload

from libevrpc.call.interception import is_async, is_generator
from libevrpc.call.variables import call_variable
from libevrpc.encoding.hints import BATCHED_MARK, signature_of
from libevrpc.errors import UsageError, with_article
from libevrpc.observe.oneline import counted
from libevrpc.system import system

_SIZE_MAX = 65_536
_WAIT_MAX_S = 60.0
ONE_PARAMETER = "put further arguments into a dataclass, and read the controller in an interceptor"


@dataclass(frozen=True, slots=True)
class Batching:
    """The arguments of `batched`, the `handler` of lists, and the `method` for one item."""

    size_max: int
    wait_s: float
    key: Callable[[Any], Hashable] | None
    idempotent: bool
    handler: Callable[..., Any]
    method: Callable[..., Any]

    def call(self, owner: Sequence[object], item: Any) -> Any:
        """Return a plain handler's result; `owner` has its `self` or `cls`, if it takes one."""
        if (joiner := OWN_CALLS.get()) is None:
            return self.run_alone(owner, item)
        return joiner.result_of(self, owner, item)

    async def call_async(self, owner: Sequence[object], item: Any) -> Any:
        """Do `call` for an async handler."""
        if (joiner := OWN_CALLS.get()) is None:
            return await self.run_alone_async(owner, item)
        return await joiner.result_of_async(self, owner, item)

    def run_alone(self, owner: Sequence[object], item: Any) -> Any:
        """Run a plain handler at once, for one item."""
        return _raised(results_of(self.handler(*owner, [item]), 1)[0])

    async def run_alone_async(self, owner: Sequence[object], item: Any) -> Any:
        """Do `run_alone` for an async handler."""
        return _raised(results_of(await self.handler(*owner, [item]), 1)[0])


class BatchJoiner(Protocol):
    """What a server does with its handlers' own calls of batched methods."""

    def result_of(self, batching: Batching, owner: Sequence[object], value: Any) -> Any:
        """Add an item to the batches of a plain handler, and return its result or raise it."""

    async def result_of_async(self, batching: Batching, owner: Sequence[object], value: Any) -> Any:
        """Do `result_of` for an async handler."""


OWN_CALLS: ContextVar[BatchJoiner | None] = call_variable("libevrpc_own_calls")
"""Set in the context of each call and each batch that a server runs."""
# A child that a handler forks would wait for batches that only its parent runs.
system.after_fork(lambda: OWN_CALLS.set(None))


class _Decorator(Protocol):
    @overload
    def __call__[Owner, Item, Result](
        self, handler: Callable[[Owner, list[Item]], Awaitable[Sequence[Result | Exception]]], /
    ) -> Callable[[Owner, Item], Coroutine[Any, Any, Result]]: ...
    @overload
    def __call__[Owner, Item, Result](
        self, handler: Callable[[Owner, list[Item]], Sequence[Result | Exception]], /
    ) -> Callable[[Owner, Item], Result]: ...
    @overload
    def __call__[Item, Result](
        self, handler: Callable[[list[Item]], Awaitable[Sequence[Result | Exception]]], /
    ) -> Callable[[Item], Coroutine[Any, Any, Result]]: ...
    @overload
    def __call__[Item, Result](
        self, handler: Callable[[list[Item]], Sequence[Result | Exception]], /
    ) -> Callable[[Item], Result]: ...


def batched(
    size_max: int = 32,
    wait_s: float = 0.0,
    key: Callable[[Any], Hashable] | None = None,
    *,
    idempotent: bool = False,
) -> _Decorator:
    """Let a handler take a list of items, one of each call, and return a list of their results.

    Callers see a method for one item, with the item types of the two lists. Each process runs one
    batch of the method at a time. The handler may be plain or async, and has no controller.

    A handler's own calls of the method join its batches. Outside a served call, or within its own
    batch, the method runs directly.

    An exception in the place of a result fails only that call. One that the handler raises fails
    all calls of its batch, unless the handler is `idempotent`. If there are several, only the log
    gets it, even if it is an `RpcError` or declared, and the calls fail with UNKNOWN.

    An async or inline handler that calls a plain batched method blocks its loop until the batch has
    run.

    Args:
        size_max: the most items in a batch, up to 65,536.
        wait_s: how long a call waits for further ones, up to 60 s. With 0, a batch has the calls
            that arrived while the previous one ran. On an idle server, own calls barely wait.
        key: a function of an item. Only items with equal keys share a batch.
        idempotent: it is safe to run the handler twice for an item. If it raises for several items,
            each of them then runs again alone, so that a bad one fails no other call.

    Raises:
        UsageError: an argument is out of range, or the handler does not take exactly one list.
    """
    if callable(size_max):
        raise UsageError("write @libevrpc.batched(), with parentheses")
    if type(size_max) is not int or not 1 <= size_max <= _SIZE_MAX:
        raise UsageError(f"size_max = {size_max!r}: must be a whole number from 1 to {_SIZE_MAX}")
    if type(wait_s) not in (int, float) or not 0.0 <= wait_s <= _WAIT_MAX_S:
        raise UsageError(f"wait_s = {wait_s!r}: must be from 0 to {_WAIT_MAX_S:g} seconds")
    if key is not None and not callable(key):
        raise UsageError(f"key = {key!r}: pass a function of one item")

    def decorate(handler: Callable[..., Any]) -> Any:
        signature = _checked_signature(handler)

        # cloudpickle copies the globals that these functions name, and cannot copy `OWN_CALLS`.
        def plain(*arguments: Any, **keywords: Any) -> Any:
            *owner, item = signature.bind(*arguments, **keywords).args
            return batching.call(owner, item)

        async def awaited(*arguments: Any, **keywords: Any) -> Any:
            *owner, item = signature.bind(*arguments, **keywords).args
            return await batching.call_async(owner, item)

        method = functools.wraps(handler)(awaited if is_async(handler) else plain)
        batching = Batching(size_max, wait_s, key, idempotent, handler, method)
        setattr(method, BATCHED_MARK, batching)
        return method

    return decorate


def _checked_signature(handler: Callable[..., Any]) -> Signature:
    """Return the signature of a handler; raise UsageError if it cannot be batched."""
    name = getattr(handler, "__qualname__", handler)
    if isinstance(handler, staticmethod | classmethod):
        raise UsageError(f"{name}: write @{type(handler).__name__} above @libevrpc.batched()")
    signature = signature_of(handler)
    parameters = signature.parameters.values()
    are_plain = all(
        each.kind <= each.POSITIONAL_OR_KEYWORD and each.default is each.empty
        for each in parameters
    )
    if not (are_plain and len(parameters) in (1, 2)) or "controller" in signature.parameters:
        raise UsageError(f"{name} is batched, so it takes one list; {ONE_PARAMETER}")
    if is_generator(handler):
        raise UsageError(f"{name} is batched, so it returns a list and cannot be a generator")
    return signature


def results_of(returned: Any, count: int) -> list[Any]:
    """Return a handler's results as a list; a TypeError for each item unless they are so many."""
    if isinstance(returned, str | bytes | Mapping | Set) or not hasattr(returned, "__len__"):
        kind = with_article(type(returned).__name__)
        return [TypeError(f"a batched handler returns a list, not {kind}")] * count
    results = list(returned)
    if len(results) != count:
        counts = f"{counted(len(results), 'result')} for {counted(count, 'item')}"
        return [TypeError(f"the handler has returned {counts}")] * count
    return results


def _raised(result: Any) -> Any:
    """Return the result of one item, or raise it if it is an exception."""
    if isinstance(result, BaseException):
        raise result
    return result
