"""Calls with more than a plain handler: interceptors, limits, streams, coroutines."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any

from libevrpc.call.interception import Call
from libevrpc.call.scope import SCOPE
from libevrpc.call.stream import UNARY, Stream
from libevrpc.errors import RpcError
from libevrpc.protocols.events import Request, UsualRequest
from libevrpc.protocols.prpc.extensions import OWN_PREFIX
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.controller import ServerController
from libevrpc.server.calls.methods import END_OF_STREAM, Handling, MethodEntry
from libevrpc.server.processes.forks import end_child

if TYPE_CHECKING:
    from libevrpc.server.calls.policy import CallPolicy
    from libevrpc.server.session import Session

__all__ = ["ChainedCall"]


class _AsyncRequests(AsyncIterator[Any]):
    """The requests of an async handler.

    An async generator would end at its first exception. After a time-out of `asyncio.wait_for`,
    the rest of the stream would then seem to be empty.
    """

    def __init__(self, stream: Stream, decode: Callable[[bytes], Any]) -> None:
        self._stream, self._decode = stream, decode

    async def __anext__(self) -> Any:
        return self._decode(await anext(self._stream))


class ChainedCall(ServerCall):
    """A call that runs within the server's interceptors.

    It has a place in its method's limiter until `release`.
    """

    __slots__ = ("_admitted_s", "_on_outcome", "_outcome", "_policy", "context")

    def __init__(
        self,
        session: Session,
        request: Request | UsualRequest,
        entry: MethodEntry,
        deadline_s: float,
        arrived_s: float,
        policy: CallPolicy,
    ) -> None:
        super().__init__(session, request, entry, deadline_s, arrived_s)
        self.context = policy.context.copy()
        self._policy = policy
        self._admitted_s = monotonic()
        self._outcome: tuple[Any, RpcError | None] | None = None
        self._on_outcome: list[Callable[[], object]] = []

    def release(self, measured: bool = False) -> None:
        """See `ServerCall.release`; `measured`: its duration shows how busy the method is."""
        self.scope.call = self.controller = None
        if self.entry.limiter is not None:
            with self._policy.limiter_lock:
                self.entry.limiter.release(
                    self._admitted_s, monotonic(), measured or self.cancelled
                )

    # -- plain handlers -----------------------------------------------------------------

    def run(self) -> None:
        """See `ServerCall.run`."""
        rest = self.context.run(self._run)
        if rest is not None:  # outside of the context, which only one thread at a time can enter
            self._after_outcome(partial(self.context.run, rest))

    def _run(self) -> Callable[[], None] | None:
        """Run the call; return what is left to do once a deferred reply is sent."""
        entry, began_s = self.entry, monotonic()
        try:
            call = self._begin()
            with ExitStack() as stack:
                self._policy.chain.enter(call, stack)
                if self._goes_on(call):
                    handler = entry.handler if began_s < entry.times.due_s else entry.times.run
                    if call.streams_requests:
                        call.request = map(partial(self._decode, call), self._stream)
                    result = self._handle(handler, call)
                    if call.streams_responses:
                        self._send_all(call, result)
                    elif self._waits_for_reply(call):
                        return partial(self._end_deferred, call, stack.pop_all())
                    self._take_result(call, result)
        except BaseException as exc:  # noqa: BLE001 - sys.exit() must not end the worker
            self._end(None, exc)
        else:
            self._end(call, None)
        finally:
            entry.measured(monotonic() - began_s)
        return None

    def _send_all(self, call: Call, messages: Any) -> None:
        with contextlib.closing(messages) if inspect.isgenerator(messages) else ExitStack():
            for message in messages:
                self._stream.send(self._encode(call, message))

    def _end_deferred(self, call: Call, stack: ExitStack) -> None:
        try:
            with stack:
                self._take_result(call, self._deferred_result())
        except BaseException as exc:  # noqa: BLE001 - it is logged
            self._end(None, exc)
        else:
            self.release(measured=True)

    # -- coroutines ---------------------------------------------------------------------

    async def run_async(self) -> None:
        """Run the call as a task with `context`. Never raises."""
        chain = self._policy.chain
        try:
            call = self._begin()
            if not chain.interceptors:
                await self._handle_async(call)
            else:
                async with AsyncExitStack() as stack:
                    await chain.enter_async(call, stack)
                    if self._goes_on(call):
                        await self._handle_async(call)
        except BaseException as exc:  # noqa: BLE001 - sys.exit() must not end the loop
            self._end(None, self._in_place_of(exc))
        else:
            self._end(call, None)

    async def _handle_async(self, call: Call) -> None:
        try:
            if call.streams_requests:
                call.request = _AsyncRequests(self._stream, partial(self._decode, call))
            result = self._handle(self.entry.handler, call)
            if inspect.isawaitable(result):
                result = await result
            if call.streams_responses:
                async with (
                    contextlib.aclosing(result) if inspect.isasyncgen(result) else AsyncExitStack()
                ):
                    async for message in result:
                        await self._stream.send_async(self._encode(call, message))
            elif self._waits_for_reply(call):
                from libevrpc.net.asyncio_bridge import Waiter

                self._after_outcome((waiter := Waiter()).wake)
                await waiter
                result = self._deferred_result()
        except Exception:
            raise
        except BaseException as exc:  # noqa: BLE001 - it is raised again
            raise self._in_place_of(exc) from None
        self._take_result(call, result)

    def end_unstarted(self, cause: BaseException) -> None:
        """End a call whose task was cancelled before its first step."""
        self._end(None, self._in_place_of(cause))

    def _in_place_of(self, exc: BaseException) -> BaseException:
        """Return why the task was cancelled instead of asyncio's CancelledError."""
        return self.cancel_error() if self.cancelled and not isinstance(exc, Exception) else exc

    # -- both ---------------------------------------------------------------------------

    @property
    def _stream(self) -> Stream:
        stream: Stream = self.request.stream
        return stream

    def _begin(self) -> Call:
        self.started = True  # before `in_flight` is read: `Session.abort` pops first, then reads
        if self not in self.session.in_flight:
            raise self.cancel_error()
        self.scope.call, self.started_s = self, monotonic()
        self.entry.latency.fold()
        SCOPE.set(self.scope)
        entry = self.entry
        controller = self.controller = ServerController(self)
        request = None if entry.streams[0] else self._arguments(self.request)
        names, metadata = (entry.service, entry.method), dict(controller.metadata)
        return Call("server", names, entry.streams, request, metadata, self.deadline_s, controller)

    def _goes_on(self, call: Call) -> bool:
        """Take over what the interceptors have changed; return False if one has answered."""
        if call.controller.failure is not None:
            raise call.controller.failure
        fields = self.request.user_fields or {}
        own = {key: value for key, value in fields.items() if key.startswith(OWN_PREFIX)}
        self.request.user_fields = call.metadata | own
        return not call.answered

    def _handle(self, handler: Callable[..., Any], call: Call) -> Any:
        if self.cancelled:
            raise self.cancel_error()
        if self.entry.streams != UNARY:
            self._stream.accept()  # only now: a call that is refused before can be tried elsewhere
        if self.entry.handling is Handling.REQUEST:
            return handler(call.request)
        return handler(call.request, call.controller)

    def _decode(self, call: Call, data: bytes) -> Any:
        return call.passed(call.on_request, self.entry.decode(data, self.request.content_type))

    def _encode(self, call: Call, message: Any) -> bytes:
        if call.controller.aborted:  # the handler has caught the exception
            raise call.controller.failure
        return self.entry.encode(call.passed(call.on_response, message), self.request.content_type)

    def _waits_for_reply(self, call: Call) -> bool:
        """Return True if the handler, which has returned, has deferred its reply."""
        controller = call.controller
        return not (controller.deferred is None or controller.failed() or self.session.abandoned)

    def _take_result(self, call: Call, result: Any) -> None:
        if self.cancelled:
            raise self.cancel_error()
        if call.controller.failure is not None:
            raise call.controller.failure
        call.response = None if call.streams_responses else result

    def _end(self, call: Call | None, error: BaseException | None) -> None:
        """Answer, after the release: the caller's next request must find the place free."""
        if self.session.abandoned:
            end_child(error)
        controller, self.returned_s = self.controller, monotonic()
        failure = None if controller is None else controller.failure
        # An interceptor may replace a failure that it has caught, but only by a new response.
        if (
            call is not None
            and failure
            and not (call.replaced is failure and failure.__traceback__)
        ):
            error = failure
        self.release(measured=error is None)
        self.controller = controller
        if error is not None:
            self.fail_with(error)
        elif call is not None and self._outcome is None:
            try:
                if self.entry.streams != UNARY:
                    self._stream.accept()  # if an interceptor has answered
                self.reply(END_OF_STREAM if call.streams_responses else call.response, controller)
            except BaseException as exc:  # noqa: BLE001 - it is logged
                self.fail_with(exc)
        self.controller = None

    # -- deferred replies: interceptors see them after they are sent --------------------

    def settled(self, result: Any, error: RpcError | None) -> None:
        """See `ServerCall.settled`."""
        self._outcome = result, error
        self._run_on_outcome()

    def _after_outcome(self, step: Callable[[], object]) -> None:
        self._on_outcome.append(step)
        if self._outcome is not None:
            self._run_on_outcome()

    def _run_on_outcome(self) -> None:
        try:
            step = self._on_outcome.pop()  # atomic: two threads may be here
        except IndexError:
            return
        step()

    def _deferred_result(self) -> Any:
        assert self._outcome is not None
        result, error = self._outcome
        if error is not None:
            raise error
        return result

    def cancel(self) -> None:
        """Cancel the call and its task."""
        self.cancelled = True
        if self.entry.is_async:
            self._policy.runner.cancel(self)
        super().cancel()
