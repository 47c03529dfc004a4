"""A call on its way through the interceptors of a client.

An *action* makes a call from its options and its encoded request. It runs again whenever an
interceptor of a unary call yields again.
"""

import contextvars
from collections.abc import Awaitable, Callable
from typing import Any

from libevrpc.call.interception import Call
from libevrpc.call.nested import Hop
from libevrpc.client.controller import check_controller, check_metadata
from libevrpc.client.drivers import run_blocking, start_future
from libevrpc.client.future import CallFuture, Completion, cancel_error
from libevrpc.client.options import CallOptions
from libevrpc.clock import monotonic_s
from libevrpc.errors import RpcError, UsageError

Action = Callable[[CallOptions, Any], Any]
Start = Callable[[CallOptions, Any], Completion[Any]]
"""An action that does not wait."""


def new_call(options: CallOptions, request: Any, repeatable: bool = False) -> Call:
    """Return a call as its interceptors see it."""
    deadline_s = monotonic_s() + options.timeout_s
    options.deadline_s = deadline_s
    metadata = options.metadata or {}
    return Call("client", options.spec, request, metadata, deadline_s, options, repeatable)


def encoded(options: CallOptions, request: Any) -> bytes:
    """Encode a request. Its error is one of a nested call, which no handler's caller may read."""
    try:
        payload: bytes = options.spec.encode(request)
    except RpcError as error:
        error._hop_ = Hop(options.spec.service, options.spec.method, "", monotonic_s())
        raise
    return payload


def _prepare(options: CallOptions, call: Call) -> Any:
    """Take over what the interceptors have changed, and return the encoded request."""
    if options.settings.intercepted:
        options.metadata = call.metadata or None
        if call.metadata:
            check_metadata(call.metadata)
        if options.controller is not None:
            check_controller(options.controller, options.spec.features)
            options.choose_path()
        if call.deadline_s != options.deadline_s:  # the deadline is no longer the inherited one
            options.own_timeout_s = 0.0
            options.has_own_timeout = True
        options.set_timeout(call.deadline_s - monotonic_s())
    if call.streams_requests:
        return b""
    return encoded(options, call.request)


def run(options: CallOptions, request: Any, action: Action = run_blocking) -> Any:
    """Make a call in this thread, and return its response."""
    if not options.settings.intercepted:
        return action(options, encoded(options, request))
    call = new_call(options, request, action is run_blocking)
    chain = options.settings.chain
    while True:
        try:
            if chain.enter(call):
                call.response = action(options, _prepare(options, call))
        except BaseException as exc:  # noqa: BLE001 - raised again, unless it is caught there
            again = chain.leave(call, exc)
        else:
            again = chain.leave(call, None)
        if not again:
            return call._stored_response_  # The property would cost a call.


async def run_async(
    options: CallOptions, call: Call, action: Callable[[CallOptions, Any], Awaitable[Any]]
) -> Any:
    """Make a call in this task, and return its response."""
    chain = options.settings.chain
    waits = not chain.never_waits
    while True:
        try:
            if await chain.enter_async(call) if waits else chain.enter(call):
                call.response = await action(options, _prepare(options, call))
        except BaseException as exc:  # noqa: BLE001 - raised again, unless it is caught there
            again = await chain.leave_async(call, exc) if waits else chain.leave(call, exc)
        else:
            again = await chain.leave_async(call, None) if waits else chain.leave(call, None)
        if not again:
            return call._stored_response_


def start(options: CallOptions, request: Any, future: CallFuture | None = None) -> CallFuture:
    """Start a unary call, and return its future, which is `future` if that is given."""
    future = future or CallFuture()
    if options.settings.intercepted:
        start_intercepted(options, new_call(options, request, True), start_future, future)
    else:
        start_future(options, encoded(options, request), None, None, future)
    return future


def start_intercepted(
    options: CallOptions, call: Call, action: Start, outcome: Completion[Any]
) -> None:
    """Start a call that ends `outcome`. Its interceptors end on that thread, in their context.

    Raises:
        Exception: the request cannot be encoded, as without interceptors; or a `UsageError`.
    """
    _Started(options, call, action, outcome).go_on(None)


class _Started:
    """A call whose action returns a future."""

    def __init__(
        self, options: CallOptions, call: Call, action: Start, outcome: Completion[Any]
    ) -> None:
        self._outcome = outcome
        self._options = options
        self._call = call
        self._action = action
        self._context = contextvars.copy_context()
        self._cancelled = False
        self._preparing = False

    def go_on(self, done: Completion[Any] | None) -> None:
        """Begin, or go on after the try that is `done`."""
        try:
            inner = self._context.run(self._advance, done)
        except BaseException as exc:
            is_callers_mistake = isinstance(exc, UsageError) or self._preparing
            is_interrupt = not isinstance(exc, Exception)
            if done is None and (is_callers_mistake or is_interrupt):
                raise
            self._outcome._settle_(None, exc)
            return
        if inner is None:
            self._outcome._settle_(self._call.response, None)
            return
        self._inner = inner
        self._outcome._on_cancel_ = self._cancel
        if self._cancelled:
            inner.cancel()
        inner.add_done_callback(self.go_on)

    def _cancel(self) -> bool:
        self._cancelled = True  # a call that an interceptor repeats meanwhile reads this
        return self._inner.cancel()

    def _advance(self, done: Completion[Any] | None) -> Completion[Any] | None:
        """Return the next try, or None at the end."""
        call = self._call
        chain = self._options.settings.chain
        again = True
        while again:
            try:
                if done is not None:
                    ended = done
                    done = None
                    call.response = ended.result()
                elif chain.enter(call):
                    if self._cancelled:
                        raise cancel_error()
                    self._preparing = True
                    payload = _prepare(self._options, call)
                    self._preparing = False
                    return self._action(self._options, payload)
            except BaseException as exc:  # noqa: BLE001 - raised again, unless it is caught there
                again = chain.leave(call, exc)
            else:
                again = chain.leave(call, None)
        return None
