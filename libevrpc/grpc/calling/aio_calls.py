"""What a coroutine holds of a call of a channel."""

import asyncio
from abc import abstractmethod
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Callable,
    Generator,
    Iterable,
)
from contextlib import aclosing
from functools import partial
from typing import Any

import grpc
from grpc import aio

from libevrpc.aio import send_all
from libevrpc.client.future import Completion, cancel_error
from libevrpc.client.streaming import Exchange, StreamHandle
from libevrpc.errors import RpcError
from libevrpc.grpc import private
from libevrpc.grpc.calling.calls import END, NO_CALL_CREDENTIALS, Arguments, CallState, Method
from libevrpc.grpc.calling.metadata import received_pairs
from libevrpc.net.asyncio_bridge import AsyncioLoop, working_loop
from libevrpc.observe.failures import get_logger

log = get_logger(__name__)

Requests = Iterable[Any] | AsyncIterable[Any]

ENDED = "the call has ended"
ALL_WRITTEN = "done_writing has been called"
ONE_STYLE = "use either an iterator, or read and write, for one direction of a call"


class BaseCall(aio.Call):
    """What the four kinds of calls need, with interceptors and without. On its loop."""

    @abstractmethod
    async def only_response(self) -> Any:
        """Return the only response."""

    @abstractmethod
    async def next_response(self) -> Any:
        """Return the next response, or `aio.EOF` if the call has ended well."""

    @abstractmethod
    async def write_request(self, request: Any) -> None:
        """Send a request; `END` is the end of the requests."""

    @abstractmethod
    async def debug_error_string(self) -> str:
        """Return the error with its number, and the server that was called last."""


class OneResponse(BaseCall):
    """A call that is awaited."""

    def __await__(self) -> Generator[Any, None, Any]:
        return self.only_response().__await__()


class ManyResponses(BaseCall):
    """A call that is read."""

    _iterates = False
    _reads = False

    def __aiter__(self) -> AsyncIterator[Any]:
        if self._reads:
            raise aio.UsageError(ONE_STYLE)
        self._iterates = True
        return _Responses(self.next_response)

    async def read(self) -> Any:
        """Return the next response; `grpc.aio.EOF` after the last one."""
        if self._iterates and not self.done():
            raise aio.UsageError(ONE_STYLE)
        self._reads = True
        return await self.next_response()


class _Responses:
    """Iterates a call. A generator would outlive a loop that is left, and so delay the cancel."""

    def __init__(self, read: Callable[[], Any]) -> None:
        self._read = read

    def __aiter__(self) -> _Responses:
        return self

    async def __anext__(self) -> Any:
        if (response := await self._read()) is aio.EOF:
            raise StopAsyncIteration
        return response


class ManyRequests(BaseCall):
    """A call that is written, unless it has an iterator of requests."""

    async def write(self, request: Any) -> None:
        """Send a request; wait while the server has not consumed enough of the earlier ones."""
        await self.write_request(request)

    async def done_writing(self) -> None:
        """End the stream of requests. Any number of times."""
        await self.write_request(END)


class Call(BaseCall):
    """A call that has started when it is made; see `grpc.aio.Call` for the methods.

    Cancelling a task that waits for a response, or that writes, cancels the call.

    Args:
        request: the only one, or an iterator of them; None: the program calls `write`.
    """

    _all_written = False

    def __init__(self, method: Method, request: Any, arguments: Arguments) -> None:
        if arguments.credentials is not None and not method.client.secure:
            raise aio.UsageError(NO_CALL_CREDENTIALS)
        self._loop = working_loop()
        self._state = CallState(method)
        state = self._state
        streams = method.streams
        self._has_iterator = streams.requests and request is not None
        # With one request, grpcio counts a call as connected only once the server has answered.
        # Google's clients rely on that to retry. Other programs may rely on the earlier return.
        self._waits_for_headers = method.client.is_installed and not streams.requests
        try:
            state.start(request, arguments, self._loop)
        except RpcError as error:
            state.end(None, error)
        if not streams.responses and request is not None:
            # It goes on if the program drops it, and `Channel.close` has to find it then.
            state.outcome.add_done_callback(lambda _: self)
        if (exchange := state.exchange) is None:
            return
        if streams.responses or request is None:
            self._handle = StreamHandle(exchange, request)
        if self._has_iterator:
            # The callback keeps the task alive: its loop has only a weak reference.
            sending = self._loop.loop.create_task(_send(exchange, request))
            loop = self._loop
            state.outcome.add_done_callback(lambda _: loop.post(sending.cancel))

    def cancelled(self) -> bool:
        """Return True if the call has ended as CANCELLED, by either side."""
        return self.done() and self._state.code() is grpc.StatusCode.CANCELLED

    def done(self) -> bool:
        """Return True once the call has its status."""
        return self._state.outcome.done()

    def cancel(self) -> bool:
        """Cancel the call, at the server too; return False if it is done already."""
        return self._state.cancel()

    def time_remaining(self) -> float | None:
        """Return the seconds until the deadline; None: there is none."""
        return self._state.time_remaining()

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        """Call `callback` with this object on its loop at the end; at once if that is over."""
        if self.done():
            callback(self)
        else:
            loop = self._loop
            job = partial(self._loop.loop.call_soon, callback, self)
            self._state.outcome.add_done_callback(
                lambda _: job() if loop.on_loop() else loop.post(job)
            )

    async def initial_metadata(self) -> aio.Metadata:
        """Wait for what the server sends before its first response."""
        if (exchange := self._state.exchange) is not None:
            fields = await exchange.stream.initial_metadata_async()
        else:
            await self._wait(self._state.headers)
            fields = self._state.headers.result()
        return aio.Metadata(*received_pairs(fields))

    async def trailing_metadata(self) -> aio.Metadata:
        """Wait for what the server sends with the status."""
        return aio.Metadata(*(await self._ended()).trailers())

    async def code(self) -> grpc.StatusCode:
        """Wait for the status."""
        return (await self._ended()).code()

    async def details(self) -> str:
        """Wait for the text of the status."""
        return (await self._ended()).details()

    async def debug_error_string(self) -> str:
        """See `BaseCall`."""
        return (await self._ended()).debug_text()

    async def wait_for_connection(self) -> None:
        """Wait until the stream is open, or a unary call is done; raise if the call has failed."""
        exchange = self._state.exchange
        if exchange is None:
            await self._ended()
        elif not self.done():
            stream = exchange.stream
            if self._waits_for_headers:
                await stream.initial_metadata_async()
            is_open = await stream.opened_async()
            # grpcio returns before it sends the first request, and so before any answer to it.
            if stream._streams_.requests and (is_open or stream.connected):
                return
            # An error behind unread responses is raised when the program has read those.
            if not is_open and stream.drained:
                await self._ended()
        if self.done():
            await self._raise_error()

    async def only_response(self) -> Any:
        """See `BaseCall`."""
        try:
            await self._wait(self._state.outcome)
        except asyncio.CancelledError:
            self.cancel()
            raise
        await self._raise_error()
        return self._state.outcome.result()

    async def next_response(self) -> Any:
        """See `BaseCall`."""
        try:
            response = END if self._state.exchange is None else await self._state.read_async()
        except asyncio.CancelledError:
            self.cancel()
            raise
        if response is not END:
            return response
        await self._raise_error()
        return aio.EOF

    async def write_request(self, request: Any) -> None:
        """See `BaseCall`."""
        exchange = self._state.exchange
        if self._has_iterator:
            raise aio.UsageError(ONE_STYLE)
        if request is END:
            self._all_written = True
            if exchange is not None:
                exchange.stream.half_close()
            return
        if exchange is None or self.done() or self._all_written:
            raise asyncio.InvalidStateError(ENDED if self.done() else ALL_WRITTEN)
        try:
            await exchange.stream.send_async(exchange.encode(request))
        except asyncio.CancelledError:
            self.cancel()
            raise
        except RpcError as error:
            exchange.sending_failed(error)
            await self._ended()
            await self._raise_error()
            raise asyncio.InvalidStateError(ENDED) from None

    async def _raise_error(self) -> None:
        """Raise how a call that is done has failed, if it has."""
        state = self._state
        if state.outcome.cancelled():
            raise asyncio.CancelledError
        if state.error is not None:
            error = aio.AioRpcError(
                state.code(),
                await self.initial_metadata(),
                aio.Metadata(*state.trailers()),
                state.details(),
                state.debug_text(),
            )
            vars(error)["_hop_"] = state.error._hop_  # for the origin, if it escapes from a handler
            try:
                raise error from state.error.__cause__
            finally:
                del error  # its traceback refers to this frame, which makes a cycle

    async def _ended(self) -> CallState:
        self._state.expect_no_reader()
        await self._wait(self._state.outcome)
        return self._state

    async def _wait(self, future: Completion[Any]) -> None:
        if future.done():
            return
        woken = self._loop.loop.create_future()
        future.add_done_callback(wake := partial(_wake, self._loop, woken))
        try:
            await woken
        finally:
            future.remove_done_callback(wake)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._state!r}{private.status_lines(self._state)}>"


def _wake(loop: AsyncioLoop, woken: asyncio.Future[None], _: object = None) -> None:
    if not loop.on_loop():
        loop.post(partial(_wake, loop, woken))
    elif not woken.done():
        woken.set_result(None)


async def _send(exchange: Exchange, requests: Requests) -> None:
    """Send the program's requests. An error of their iterator cancels the call, as with grpcio."""

    async def guarded() -> AsyncGenerator[Any]:
        try:
            if isinstance(requests, AsyncIterable):
                async for request in requests:
                    yield request
            else:
                for request in requests:
                    yield request
        except Exception:
            log.exception("iterator of a call's requests failed")
            raise cancel_error() from None

    async with aclosing(guarded()) as each:
        await send_all(exchange, each)
