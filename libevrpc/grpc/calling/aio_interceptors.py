"""A call of a channel on its way through the interceptors of `grpc.aio`."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, NamedTuple, Self

import grpc
from grpc import aio

from libevrpc.client.future import cancel_error
from libevrpc.clock import monotonic_s
from libevrpc.grpc.calling.aio_calls import (
    ALL_WRITTEN,
    ENDED,
    ONE_STYLE,
    BaseCall,
    ManyRequests,
    ManyResponses,
)
from libevrpc.grpc.calling.calls import END
from libevrpc.net.asyncio_bridge import working_loop

Intercept = Callable[[Any, Any, Any], Awaitable[Any]]
"""The method of an interceptor; it gets the continuation, the details and the request."""
Start = Callable[[Any, Any], aio.Call]
"""Starts the call behind the last interceptor, with its details and its request."""

_WRITES_MAX = 1
"""Requests that `write` leaves for the interceptors' iterator before it waits."""


class _Returned(NamedTuple):
    """What an interceptor has returned: a call, an only response, or an iterator of responses.

    Attributes:
        call: has the status. Beside an iterator it is the latest one that the interceptor got.
    """

    value: Any
    call: aio.Call | None


class InterceptedCall(BaseCall):
    """What interceptors return, as a call; see `grpc.aio.Call` for the methods."""

    _responses: AsyncIterator[Any] | None = None
    _writes: asyncio.Queue[Any] | None = None
    _all_written = False

    def __init__(self, returned: asyncio.Future[_Returned], timeout_s: float | None) -> None:
        self._returned = returned
        self._deadline_s = None if timeout_s is None else monotonic_s() + timeout_s

    @classmethod
    def started(cls, chain: Sequence[Intercept], start: Start, details: Any, request: Any) -> Self:
        """Start a call. Where the program writes its requests, `chain` gets an iterator of them."""
        writes: asyncio.Queue[Any] | None = None
        if request is None and ManyRequests in cls.__mro__:
            writes = asyncio.Queue(_WRITES_MAX)
            request = _written(writes)
        task = working_loop().loop.create_task(cls._intercept(chain, start, details, request))
        # asyncio would log the error of a call that the program has left on purpose.
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        made = cls(task, details.timeout)
        made._writes = writes
        return made

    @classmethod
    async def _intercept(
        cls, chain: Sequence[Intercept], start: Start, details: Any, request: Any
    ) -> _Returned:
        """Run the first interceptor; its continuation runs the others."""
        latest: aio.Call | None = None

        async def continuation(details: Any, request: Any) -> aio.Call:
            nonlocal latest
            if not chain[1:]:
                latest = start(details, request)
                return latest
            returned = await cls._intercept(chain[1:], start, details, request)
            if isinstance(returned.value, aio.Call):
                latest = returned.value
            else:
                future = asyncio.get_running_loop().create_future()
                future.set_result(returned)
                latest = cls(future, details.timeout)
            return latest

        try:
            value = await chain[0](continuation, details, request)
        except BaseException:
            if latest is not None:
                latest.cancel()
            raise
        if isinstance(value, aio.Call):
            return _Returned(value, value)
        return _Returned(value, latest if ManyResponses in cls.__mro__ else None)

    def _status(self) -> aio.Call | aio.AioRpcError:
        """Return what has status and metadata, once the interceptors have returned or raised."""
        if self._returned.cancelled():
            return _bare_status(grpc.StatusCode.CANCELLED, cancel_error().text)
        if isinstance(error := self._returned.exception(), aio.AioRpcError):
            return error
        if error is not None:
            return _bare_status(grpc.StatusCode.UNKNOWN, f"an interceptor has raised {error!r}")
        return self._returned.result().call or _bare_status(grpc.StatusCode.OK, "")

    async def _ask(self, name: str) -> Any:
        """Return the result of a method that calls and errors both have."""
        if not self._returned.done():
            await asyncio.wait([self._returned])  # cancelling this wait leaves the call alone
        status = self._status()
        result = getattr(status, name)()
        return await result if isinstance(status, aio.Call) else result

    def cancelled(self) -> bool:
        """Return True if the call has ended as CANCELLED."""
        if not self._returned.done():
            return False
        if isinstance(status := self._status(), aio.Call):
            return status.cancelled()
        return status.code() is grpc.StatusCode.CANCELLED

    def done(self) -> bool:
        """Return True once the call has its status."""
        if not self._returned.done():
            return False
        return not isinstance(status := self._status(), aio.Call) or status.done()

    def cancel(self) -> bool:
        """Cancel the interceptors, or the call that they have returned."""
        if not self._returned.done():
            return self._returned.cancel()
        return isinstance(status := self._status(), aio.Call) and status.cancel()

    def __repr__(self) -> str:
        status = self._status() if self._returned.done() else "running"
        return f"<{type(self).__name__} {status!r}>"

    def time_remaining(self) -> float | None:
        """Return the seconds until the deadline that the program has set; None: there is none."""
        return None if self._deadline_s is None else max(0.0, self._deadline_s - monotonic_s())

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        """Call `callback` with this object at the end; at once if that is over."""
        if not self._returned.done():
            self._returned.add_done_callback(lambda _: self.add_done_callback(callback))
        elif isinstance(status := self._status(), aio.Call):
            status.add_done_callback(lambda _: callback(self))  # type: ignore[arg-type]
        else:
            callback(self)

    async def initial_metadata(self) -> aio.Metadata:
        """Wait for what the server sends before its first response."""
        return await self._ask("initial_metadata") or aio.Metadata()

    async def trailing_metadata(self) -> aio.Metadata:
        """Wait for what the server sends with the status."""
        return await self._ask("trailing_metadata") or aio.Metadata()

    async def code(self) -> grpc.StatusCode:
        """Wait for the status."""
        code: grpc.StatusCode = await self._ask("code")
        return code

    async def details(self) -> str:
        """Wait for the text of the status."""
        return await self._ask("details") or ""

    async def debug_error_string(self) -> str:
        """See `BaseCall`."""
        return await self._ask("debug_error_string") or ""

    async def wait_for_connection(self) -> None:
        """Wait for the interceptors, and for the connection of their call."""
        if (call := (await self._returned).call) is not None:
            await call.wait_for_connection()

    async def only_response(self) -> Any:
        """See `BaseCall`."""
        value = (await self._returned).value
        return await value if isinstance(value, aio.Call) else value  # type: ignore[misc]

    async def next_response(self) -> Any:
        """See `BaseCall`."""
        if self._responses is None:
            self._responses = aiter((await self._returned).value)
        return await anext(self._responses, aio.EOF)

    async def write_request(self, request: Any) -> None:
        """See `BaseCall`."""
        if self._writes is None:
            raise aio.UsageError(ONE_STYLE)
        if not (self.done() or self._all_written):
            self._all_written = request is END
            if await self._put(self._writes, request):
                return
        if request is END:
            return
        returned = self._returned
        error = returned.exception() if returned.done() and not returned.cancelled() else None
        if error is not None and not isinstance(error, aio.AioRpcError):
            raise error
        raise asyncio.InvalidStateError(ENDED if self.done() else ALL_WRITTEN)

    async def _put(self, writes: asyncio.Queue[Any], request: Any) -> bool:
        """Wait for room in the queue; return False if the call ends first."""
        if not writes.full():
            writes.put_nowait(request)
            return True
        put = asyncio.create_task(writes.put(request))
        ended = asyncio.create_task(self.code())
        try:
            await asyncio.wait([put, ended], return_when=asyncio.FIRST_COMPLETED)
            return put.done()
        finally:
            put.cancel()
            ended.cancel()


def _bare_status(code: grpc.StatusCode, details: str) -> aio.AioRpcError:
    return aio.AioRpcError(code, aio.Metadata(), aio.Metadata(), details)


async def _written(writes: asyncio.Queue[Any]) -> AsyncIterator[Any]:
    while (request := await writes.get()) is not END:
        yield request
