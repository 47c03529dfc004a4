"""Interceptors: functions that surround each call of a client or a server.

An interceptor takes a `Call` and yields once, where the call happens::

    def timed(call):
        began = time.monotonic()
        try:
            yield
        finally:
            print(call.method, time.monotonic() - began)

It does not make the call itself, so the same function fits blocking calls, futures, coroutines and
streams. One that does not yield only runs before; it may also return a context manager.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from typing import Any, Literal

from libevrpc.errors import UsageError

__all__ = ["Call", "Chain", "Interceptor", "is_async"]

Interceptor = Callable[["Call"], object]


class Call:
    """One call as its interceptors see it.

    Attributes:
        side: ``client`` or ``server``.
        service, method: full name of the service, and name of the method.
        streams_requests, streams_responses: which sides send a stream.
        metadata: may be changed before the `yield`.
        request: likewise. Of a plain object ``(arguments, keywords)``; None for a stream.
        deadline_s: in `time.monotonic` seconds; on a client it may be changed before the `yield`.
        controller: the `ClientController` or `ServerController`.
        answered: `response` is set.
        replaced: the server controller's failure when `response` was set last. Not for users.
        on_request, on_response: functions to call with each message of a stream; append yours.
    """

    __slots__ = (
        "_response",
        "answered",
        "controller",
        "deadline_s",
        "metadata",
        "method",
        "on_request",
        "on_response",
        "replaced",
        "request",
        "service",
        "side",
        "streams_requests",
        "streams_responses",
    )

    def __init__(
        self,
        side: Literal["client", "server"],
        names: tuple[str, str],
        streams: tuple[bool, bool],
        request: Any,
        metadata: dict[str, str],
        deadline_s: float,
        controller: Any,
    ) -> None:
        self.side = side
        self.service, self.method = names
        self.streams_requests, self.streams_responses = streams
        self.request = request
        self.metadata = metadata
        self.deadline_s = deadline_s
        self.controller = controller
        self.answered = False
        self.replaced: object = None
        self.on_request: list[Callable[[Any], object]] = []
        self.on_response: list[Callable[[Any], object]] = []
        self._response: Any = None

    @property
    def response(self) -> Any:
        """The result; None for a stream. Set before the `yield`, it replaces the whole call."""
        return self._response

    @response.setter
    def response(self, value: Any) -> None:
        self._response, self.answered = value, True
        self.replaced = getattr(self.controller, "failure", None)

    def passed(self, hooks: Iterable[Callable[[Any], object]], message: Any) -> Any:
        """Call the hooks with a message of a stream, and return it. Not for users."""
        for hook in hooks:
            hook(message)
        return message


def is_async(function: Callable[..., Any]) -> bool:
    """Return whether a function, the one that it wraps, or an object's `__call__` is async."""
    return any(
        inspect.iscoroutinefunction(each) or inspect.isasyncgenfunction(each)
        for each in (function, inspect.unwrap(function), type(function).__call__)
    )


_around = contextmanager(lambda generator: generator)
_around_async = asynccontextmanager(lambda generator: generator)


def _require_answer(call: Call, error: RuntimeError) -> None:
    """Raise unless `error` only says that a generator has answered and returned without a yield."""
    if str(error) != "generator didn't yield":  # contextlib has no class for it
        raise error
    if not call.answered:  # it may have meant to refuse the call
        raise UsageError(
            "an interceptor has returned without a yield: it must yield, raise or set call.response"
        ) from None


class Chain:
    """The interceptors of a client or a server; the first one is the outermost. Immutable.

    Raises:
        UsageError: they are not a list of functions.
    """

    def __init__(self, interceptors: Iterable[Interceptor]) -> None:
        given: Any = interceptors
        given = given if isinstance(given, Iterable) else [None]
        self.interceptors: tuple[Interceptor, ...] = tuple(given)
        if not all(map(callable, self.interceptors)):
            raise UsageError("argument interceptors: must be a list of functions that take a call")
        self.is_async = any(map(is_async, self.interceptors))

    def enter(self, call: Call, stack: ExitStack) -> None:
        """Run each interceptor up to its `yield`; closing `stack` runs the rest."""
        try:
            for interceptor in self.interceptors:
                if not call.answered:
                    _enter(interceptor(call), stack)
        except RuntimeError as exc:
            _require_answer(call, exc)

    async def enter_async(self, call: Call, stack: AsyncExitStack) -> None:
        """See `enter`."""
        try:
            for interceptor in self.interceptors:
                made: Any = None if call.answered else interceptor(call)
                if inspect.isasyncgen(made):
                    made = _around_async(made)
                if hasattr(made, "__aenter__"):
                    await stack.enter_async_context(made)
                else:
                    _enter(await made if inspect.isawaitable(made) else made, stack)
        except RuntimeError as exc:
            _require_answer(call, exc)


def _enter(made: Any, stack: ExitStack | AsyncExitStack) -> None:
    if inspect.isgenerator(made):
        made = _around(made)
    if hasattr(made, "__enter__"):
        stack.enter_context(made)
    elif made is not None:  # such as False, or a coroutine: a check that was meant to refuse
        if inspect.iscoroutine(made):
            made.close()
        raise UsageError(
            f"an interceptor has returned {type(made).__name__}: it must yield, raise or return"
            " None, and only async calls can have an async one"
        )
