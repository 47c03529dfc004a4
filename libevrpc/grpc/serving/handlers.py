"""Run a `grpc.RpcMethodHandler` as the handler of a `MethodEntry`.

The entry's kind is that of the handler that was registered, or streams both ways for a method
without one. An interceptor may return a handler of another kind, so each side is adapted here.
"""

import asyncio
import inspect
import threading
from collections.abc import AsyncIterable, AsyncIterator, Callable
from concurrent.futures import FIRST_COMPLETED, Executor, Future, wait
from contextvars import copy_context
from functools import partial
from typing import Any

import grpc

from libevrpc.call.interception import is_async
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.grpc.serving.contexts import (
    AioServicerContext,
    Convert,
    MigrationContext,
    Requests,
    ServicerContext,
    unchanged,
)
from libevrpc.grpc.serving.options import CallOptions
from libevrpc.observe.failures import get_logger, log_failure
from libevrpc.protocols.events import BOTH_STREAMS, REQUEST_STREAM, RESPONSE_STREAM, UNARY, Streams
from libevrpc.server.calls.call import call_of
from libevrpc.server.calls.chain import (
    is_non_blocking,
    send_all,
    send_all_async,
    start_non_blocking,
)
from libevrpc.server.calls.controller import ServerController

log = get_logger(__name__)

Function = Callable[..., Any]

_FUNCTION_NAMES = {
    UNARY: "unary_unary",
    RESPONSE_STREAM: "unary_stream",
    REQUEST_STREAM: "stream_unary",
    BOTH_STREAMS: "stream_stream",
}
_NO_MESSAGE = object()


def streams_of(handler: grpc.RpcMethodHandler[Any, Any]) -> Streams:
    """Return the kind of a handler."""
    return Streams(bool(handler.request_streaming), bool(handler.response_streaming))


def deserialize(deserializer: Convert | None, data: bytes) -> Any:
    """Return a request as its handler takes it, or raise the error that gRPC prescribes."""
    try:
        return deserializer(data) if deserializer else data
    except Exception as exc:  # noqa: BLE001 - the caller gets it
        error = RpcError.from_errno(Errno.BAD_REQUEST, f"the request cannot be read: {exc}")
        raise error._over_grpc_(StatusCode.INTERNAL) from None


def serialize(serializer: Convert | None, message: Any) -> bytes:
    """Return the bytes of a response, or raise the error that gRPC prescribes."""
    try:
        data = serializer(message) if serializer else message
        if type(data) is bytes:
            return data
        # `grpc.aio` takes text too.
        return data.encode() if isinstance(data, str) else bytes(memoryview(data))
    except Exception:  # noqa: BLE001 - it is logged
        text = f"the handler has returned {type(message).__name__}, which cannot be serialized"
        log_failure(log, "%s", text)
        raise RpcError.from_errno(Errno.BAD_RESPONSE, text) from None


class Runner:
    """Runs the function of one handler.

    Args:
        converts: the entry has the messages as bytes, so the handler's serializers are used here.

    Attributes:
        is_async: the function runs on the asyncio loop.
    """

    def __init__(
        self, handler: grpc.RpcMethodHandler[Any, Any], options: CallOptions, converts: bool
    ) -> None:
        self._streams = streams_of(handler)
        self._compression = options.compression
        self._is_installed = options.is_installed
        self._handlers_left = options.handlers_left
        self._function: Function = getattr(handler, _FUNCTION_NAMES[self._streams])
        self.is_async = options.on_loop and is_async(self._function)
        self._plain_context = MigrationContext if options.on_loop else ServicerContext
        own_pool = getattr(self._function, "experimental_thread_pool", None)
        self._pool = own_pool if isinstance(own_pool, Executor) else options.pool
        self._pool_for_loop = self._pool or options.given_pool
        self._load: Convert = unchanged
        self._dump: Convert = unchanged
        if converts:
            self._load = partial(deserialize, handler.request_deserializer)
            self._dump = partial(serialize, handler.response_serializer)

    def as_handler(self) -> Function:
        """Return the handler of an entry that has this handler's kind and serializers."""
        function = self._function
        in_pool = self._pool is not None and not self.is_async
        if self._streams != UNARY or self._compression or in_pool:
            return self.run_async if self.is_async else self.run
        context = AioServicerContext if self.is_async else self._plain_context
        return lambda request, controller: function(request, context(controller))

    # -- plain functions ----------------------------------------------------------------

    def run(self, request: Any, controller: ServerController) -> Any:
        """Run a plain function from a worker; see `MethodEntry.handler`."""
        if self._pool is None:
            return self._run(request, controller)
        done = threading.Event()
        call = call_of(controller)
        future = _submit(self._pool, partial(self._run, request, controller))
        future.add_done_callback(lambda _: done.set())
        if call.add_end_hook(done.set):  # a pool that is shut down may drop the job
            done.wait()
        if not (future.cancel() or future.done()):  # The call has ended before its handler.
            wait([future, self._handlers_left], return_when=FIRST_COMPLETED)
        if future.cancelled() or not future.done():
            raise call.cancel_error()
        try:
            return future.result()
        finally:
            del future  # its exception refers to this frame, which makes a cycle

    def _run(self, request: Any, controller: ServerController) -> Any:
        call = call_of(controller)
        context = self._plain_context(controller)
        if self._compression:
            controller.set_compression(self._compression)
        if call.entry.streams.requests:
            requests = Requests(call, self._load, self._is_installed)
            argument = requests if self._streams.requests else _present(next(requests, _NO_MESSAGE))
        else:
            argument = (
                iter([self._load(request)]) if self._streams.requests else self._load(request)
            )
        streams = self._streams.responses and call.entry.streams.responses
        if streams and is_non_blocking(self._function):
            start_non_blocking(partial(self._function, argument, context), controller, self._dump)
            return None
        result = self._function(argument, context)
        if streams:
            send_all(call, result, self._dump)
            return ()
        response = next(iter(result), None) if self._streams.responses else result
        if controller.failure is not None:  # then the response may be anything
            raise controller.failure
        if not call.entry.streams.responses:
            return self._dump(response)
        send_all(call, [response], self._dump)
        return ()

    # -- on the asyncio loop ------------------------------------------------------------

    def _run_for_loop(self, request: Any, controller: ServerController) -> Any:
        try:
            return self._run(request, controller)
        except StopIteration as exc:  # asyncio's futures refuse it, and would never be done
            raise RuntimeError("the handler has raised StopIteration") from exc

    async def run_async(self, request: Any, controller: ServerController) -> Any:
        """Run an async function, or else a plain one in the pool; see `MethodEntry.handler`."""
        call = call_of(controller)
        if not self.is_async:
            job = partial(copy_context().run, self._run_for_loop, request, controller)
            result = await asyncio.get_running_loop().run_in_executor(self._pool_for_loop, job)
            return None if call.entry.streams.responses else result
        context = AioServicerContext(controller)
        context._load_ = self._load
        context._dump_ = self._dump
        if self._compression:
            controller.set_compression(self._compression)
        if call.entry.streams.requests:
            requests = Requests(call, self._load)
            argument = (
                requests if self._streams.requests else _present(await anext(requests, _NO_MESSAGE))
            )
        else:
            argument = _only(self._load(request)) if self._streams.requests else self._load(request)
        result = self._function(argument, context)
        if inspect.isawaitable(result):
            result = await result
        if self._streams.responses and call.entry.streams.responses:
            if isinstance(result, AsyncIterable):  # else it has used `context.write`
                await send_all_async(call, result, self._dump)
            return None
        response = await anext(aiter(result), None) if self._streams.responses else result
        if controller.failure is not None:
            raise controller.failure
        return (
            await context.write(response) if call.entry.streams.responses else self._dump(response)
        )


def _present(request: Any) -> Any:
    if request is _NO_MESSAGE:  # gRPC's status for a "request cardinality violation"
        raise RpcError(StatusCode.UNIMPLEMENTED, "the request has no message")
    return request


async def _only(message: Any) -> AsyncIterator[Any]:
    yield message


def _submit(pool: Executor, job: Callable[[], Any]) -> Future[Any]:
    """Run a job in a copy of the present context. grpcio takes pools that return no future."""
    future: Future[Any] = Future()

    def run(given: list[Future[Any]]) -> None:
        if given[0].set_running_or_notify_cancel():
            try:
                given[0].set_result(job())
            except BaseException as exc:  # noqa: BLE001 - the worker raises it again
                given.pop().set_exception(exc)  # the exception's frames must not keep the future

    pool.submit(copy_context().run, run, [future])
    return future
