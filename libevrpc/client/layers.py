"""What a client may put around a call: its interceptors, and a hedged second try."""

from __future__ import annotations

import contextvars
import threading
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack
from copy import copy
from time import monotonic
from typing import Any

from libevrpc.call.interception import Call
from libevrpc.client.controller import ClientController
from libevrpc.client.future import CallFuture
from libevrpc.client.invocation import invoke
from libevrpc.client.options import CallOptions
from libevrpc.errors import RpcError, StatusCode, UsageError
from libevrpc.net import background_loop

__all__ = ["OuterFuture", "Outgoing", "cancel_error", "start_call", "wait_for_call", "waited"]

Encode = Callable[[Any], Any]
Start = Callable[[CallOptions, Any], CallFuture[Any]]


def cancel_error() -> RpcError:
    """Return the error of a call that its caller has cancelled."""
    return RpcError(StatusCode.CANCELLED, "cancelled by the caller")


class OuterFuture(CallFuture[Any]):
    """The future of a call whose tries other futures make.

    Attributes:
        on_cancel: does what `cancel` asks for.
    """

    def __init__(self) -> None:
        self.on_cancel: Callable[[], object] | None = None
        self._callbacks, self._process = [], background_loop.process
        self._done = False
        self._value = self._error = None
        self._unsettled = threading.Lock()

    def settle(self, value: Any, error: Any) -> None:
        """Set the result or the error; the first call counts. Any thread."""
        if self._unsettled.acquire(blocking=False):
            self._value, self._error, self.on_cancel = value, error, None
            self._end()

    def settle_as(self, other: CallFuture[Any]) -> None:
        """Take the outcome of a future that is done."""
        error = other.exception()
        self.settle(other.result() if error is None else None, error)

    def cancel(self) -> bool:
        """See `CallFuture.cancel`."""
        on_cancel = self.on_cancel
        return on_cancel is not None and not self.orphaned() and bool(on_cancel())


class Outgoing:
    """One call on its way through the interceptors. Use one of its three ways, once.

    Each takes the action that makes the call from its options and its encoded request.
    """

    def __init__(self, options: CallOptions, request: Any, encode: Encode) -> None:
        spec, deadline_s = options.spec, monotonic() + options.timeout_s
        names, controller = (spec.service, spec.method), options.controller or ClientController()
        self.call = Call(
            "client", names, spec.streams, request, dict(options.metadata), deadline_s, controller
        )
        self._options = options
        self._encode, self._deadline_s = encode, deadline_s
        self._chain = options.settings.chain

    def _arguments(self) -> tuple[CallOptions, Any]:
        call = self.call
        options = self._options.changed(
            call.deadline_s - monotonic(), call.controller, call.metadata
        )
        if call.deadline_s != self._deadline_s:  # an interceptor has replaced the inherited one
            options.own_timeout_s = 0.0
        return options, b"" if call.streams_requests else self._encode(call.request)

    def run(self, action: Callable[[CallOptions, Any], Any]) -> Any:
        """Make the call in this thread."""
        with ExitStack() as stack:
            self._chain.enter(self.call, stack)
            if not self.call.answered:
                self.call.response = action(*self._arguments())
        return self.call.response

    async def run_async(self, action: Callable[[CallOptions, Any], Awaitable[Any]]) -> Any:
        """Make the call in this task."""
        async with AsyncExitStack() as stack:
            await self._chain.enter_async(self.call, stack)
            if not self.call.answered:
                self.call.response = await action(*self._arguments())
        return self.call.response

    def start(self, action: Start) -> CallFuture[Any]:
        """Start the call. The interceptors end on the thread that ends it, in their context."""
        outer, context = OuterFuture(), contextvars.copy_context()
        try:
            started = context.run(self._begin, action)
        except UsageError:
            raise
        except Exception as exc:  # noqa: BLE001 - the future raises it
            outer.settle(None, exc)
            return outer
        if started is None:
            outer.settle(self.call.response, None)
        else:
            inner, stack = started
            outer.on_cancel = inner.cancel
            inner.add_done_callback(lambda done: outer.settle(*context.run(self._end, stack, done)))
        return outer

    def _begin(self, action: Start) -> tuple[CallFuture[Any], ExitStack] | None:
        with ExitStack() as stack:
            self._chain.enter(self.call, stack)
            if not self.call.answered:
                return action(*self._arguments()), stack.pop_all()
        return None

    def _end(self, stack: ExitStack, done: CallFuture[Any]) -> tuple[Any, BaseException | None]:
        try:
            with stack:
                self.call.response = done.result()
        except BaseException as exc:  # noqa: BLE001 - the future raises it
            return None, exc
        return self.call.response, None


def start_call(options: CallOptions, payload: Any) -> CallFuture[Any]:
    """Start a call, hedged if its options allow that."""
    return _HedgedCall(options, payload) if options.hedged else CallFuture(options, payload).start()


def wait_for_call(options: CallOptions, payload: Any) -> Any:
    """Make a call, hedged if its options allow that, and return the response."""
    return waited(_HedgedCall(options, payload)) if options.hedged else invoke(options, payload)


def waited(future: CallFuture[Any]) -> Any:
    """Return the result of a call; cancel it if the wait is interrupted."""
    try:
        return future.result()
    finally:
        future.cancel()


class _HedgedCall(OuterFuture):
    """A call that also goes to a second server if the first is slow. The first success counts.

    Loop thread, after the constructor.
    """

    def __init__(self, options: CallOptions, payload: Any) -> None:
        super().__init__()
        self._options, self._payload = options, payload
        self._started_s, loop = monotonic(), options.settings.loop
        self._tries: dict[CallFuture[Any], ClientController | None] = {}
        self._first = self._new_try()
        self.on_cancel = self._cancel
        if not loop.post(self._watch):
            self._first.add_done_callback(self.settle_as)

    def _new_try(self, beside: CallFuture[Any] | None = None) -> CallFuture[Any]:
        options, controller = self._options, copy(self._options.controller)
        left_s = self._started_s + options.timeout_s - monotonic()
        made: CallFuture[Any] = CallFuture(
            options.changed(left_s, controller, options.metadata), self._payload
        )
        if beside is not None:
            made.avoid_servers_of(beside)
        self._tries[made] = controller
        return made.start()

    def _watch(self) -> None:
        settings = self._options.settings
        settings.hedge_budget.called(settings.loop.now_s)
        self._timer = settings.loop.call_at(self._started_s + settings.hedge_after_s, self._hedge)
        self._first.add_done_callback(self._on_try)

    def _hedge(self) -> None:
        settings, tried = self._options.settings, self._first.servers()
        possible = not self._done and tried and self._options.router.has_untried(tried)
        if possible and settings.hedge_budget.try_draw(settings.loop.now_s):
            self._new_try(self._first).add_done_callback(self._on_try)

    def _on_try(self, done: CallFuture[Any]) -> None:
        own, controller = self._tries.pop(done), self._options.controller
        self._options.settings.loop.cancel(self._timer)
        if self._done or (self._tries and done.exception() is not None):
            return
        if own is not None and controller is not None:
            controller.take_outcome(own, monotonic() - self._started_s)
        self.settle_as(done)
        self._cancel_tries()

    def _cancel(self) -> bool:
        self.settle(None, cancel_error())
        self._options.settings.loop.post(self._cancel_tries)
        return self.cancelled()

    def _cancel_tries(self) -> None:
        for each in list(self._tries):
            each.cancel()
