"""Calls through a channel for asyncio. Most tests also run with grpcio's, which is the model."""

import asyncio
import functools
import gc
import weakref

import grpc
import pytest
from grpc import aio

import libevrpc.grpc
from unit_test.support.grpcio_channels import (
    BOTH,
    DOWN,
    INITIAL,
    ONE,
    TRAILING,
    UP,
    fails_with,
    grpcio_server,
    run,
)
from unit_test.support.grpcio_channels import no_leak as no_leak
from unit_test.support.net import dead_address
from unit_test.support.rpc import WAIT_S

pytestmark = pytest.mark.live

KINDS = (
    aio.UnaryUnaryClientInterceptor,
    aio.UnaryStreamClientInterceptor,
    aio.StreamUnaryClientInterceptor,
    aio.StreamStreamClientInterceptor,
)
METHODS = [f"intercept_{a}_{b}" for a in ("unary", "stream") for b in ("unary", "stream")]


def interceptors(function):
    """Return an interceptor of each kind that calls `function`."""
    return [
        type("Made", (kind,), {name: staticmethod(function)})()
        for kind, name in zip(KINDS, METHODS, strict=True)
    ]


async def passing(continuation, details, request):
    return await continuation(details, request)


def on_a_loop(test):
    return functools.wraps(test)(lambda **fixtures: run(test(**fixtures)))


@pytest.fixture
def service():
    with grpcio_server() as served:
        yield served


@pytest.fixture(
    params=[aio.insecure_channel, libevrpc.grpc.aio.insecure_channel], ids=["grpcio", "ours"]
)
def bare(request):
    return request.param


@pytest.fixture(params=[0, 2], ids=["plain", "intercepted"])
def connect(bare, request):
    """Give a function that makes a channel; interceptors that do nothing must change nothing."""
    return functools.partial(bare, interceptors=interceptors(passing) * request.param)


async def produce(*values):
    for each in values:
        yield each


async def entered(service):
    await asyncio.sleep(0)  # starts new tasks: in Python 3.14, `to_thread` may not yield
    await asyncio.to_thread(service.waiting.get, timeout=WAIT_S)


async def ended(service):
    return await asyncio.to_thread(service.ended.get, timeout=WAIT_S)


@on_a_loop
async def test_four_kinds(connect, service):
    given = {"metadata": aio.Metadata(("a", "1")), "compression": grpc.Compression.Gzip}
    async with connect(service.address) as channel:
        calls = one, down, up, both = (
            channel.unary_unary(ONE)(b"a", **given),
            channel.unary_stream(DOWN)(b"a b", **given),
            channel.stream_unary(UP)([b"a", b"b"], **given),
            channel.stream_stream(BOTH)(produce(b"a", b"b"), **given),
        )
        assert isinstance(one, aio.UnaryUnaryCall)
        assert isinstance(both, aio.StreamStreamCall)
        assert (await one, await one, await up) == (b"a", b"a", b"ab")
        assert [each async for each in down] == [each async for each in both] == [b"a", b"b"]
        for call in calls:
            await call.wait_for_connection()
            assert tuple(await call.initial_metadata()) == INITIAL
            assert tuple(await call.trailing_metadata()) == TRAILING
            assert (await call.code(), await call.details()) == (grpc.StatusCode.OK, "")
            assert (call.done(), call.cancelled(), call.cancel()) == (True, False, False)
            call.add_done_callback((seen := []).append)
            assert seen == [call]
    assert [dict(each)["a"] for each in service.calls] == ["1"] * 4


@on_a_loop
async def test_read_and_write(connect, service):
    async with connect(service.address) as channel:
        call, up = channel.stream_stream(BOTH)(), channel.stream_unary(UP)()
        await call.wait_for_connection()
        for each in (b"a", b"b", b"c"):
            await up.write(each)
        for each in (b"a", b"b"):
            await call.write(each)
            assert await call.read() == each
        for each in (call, up, up):
            await each.done_writing()
        assert (await call.read(), await up) == (aio.EOF, b"abc")
        with pytest.raises(asyncio.InvalidStateError):
            await call.write(b"late")
        with pytest.raises(aio.UsageError):
            await channel.stream_unary(UP)([]).write(b"")


@on_a_loop
async def test_reading_and_iterating_do_not_mix(bare, service):
    async with bare(service.address) as channel:
        first, second = (channel.unary_stream(DOWN)(b"a wait") for _ in range(2))
        assert await first.read() == await anext(aiter(second))
        with pytest.raises(aio.UsageError):
            aiter(first)
        with pytest.raises(aio.UsageError):
            await second.read()


@on_a_loop
async def test_errors(connect, service):
    async with connect(service.address) as channel:
        call = channel.unary_unary(ONE)(b"fail")
        with fails_with("NOT_FOUND", "as asked") as caught:
            await call
        assert isinstance(error := caught.value, aio.AioRpcError)
        assert (error.initial_metadata(), error.trailing_metadata()) == (INITIAL, TRAILING)
        assert "as asked" in await call.debug_error_string()
        stream = channel.unary_stream(DOWN)(b"a fail")
        assert await stream.read() == b"a"
        with fails_with("NOT_FOUND"):
            await stream.read()
        with fails_with("DEADLINE_EXCEEDED"):
            await channel.unary_unary(ONE)(b"wait", timeout=0.02)
    async with connect(dead_address()) as channel:
        with fails_with("UNAVAILABLE"):
            await channel.unary_stream(DOWN)(b"").read()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["call", "task", "reader", "close"])
@on_a_loop
async def test_cancel(bare, connect, service, how):
    async with connect(service.address) as channel:
        call = (channel.unary_stream(DOWN) if how == "reader" else channel.unary_unary(ONE))(
            b"wait"
        )
        call.add_done_callback((ends := asyncio.Queue()).put_nowait)
        if how == "reader" and bare is aio.insecure_channel:
            # grpcio leaves the call running if its reader is cancelled just as the headers arrive:
            # `_read` in grpc/aio/_call.py waits for them outside its `try`.
            await call.initial_metadata()
        task = asyncio.ensure_future(call.read() if how == "reader" else call)
        await entered(service)
        assert (call.done(), call.cancelled()) == (False, False)
        if how == "close":
            await channel.close(0.01)
        else:
            assert (call if how == "call" else task).cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert (await call.code(), call.cancelled()) == (grpc.StatusCode.CANCELLED, True)
        assert await ends.get() is call
        assert await ended(service)


@on_a_loop
async def test_an_iterator_that_fails_cancels_its_call(connect, service):
    async with connect(service.address) as channel:
        with pytest.raises(asyncio.CancelledError):
            await channel.stream_unary(UP)(b"%d" % (1 // each) for each in (1, 0))


@on_a_loop
async def test_closing_with_grace_lets_calls_end(connect, service):
    channel = connect(service.address)
    method = channel.unary_unary(ONE)
    call = method(b"a")
    await call.initial_metadata()
    with pytest.raises(ValueError, match="negative"):
        await channel.close(-1)
    await channel.close(WAIT_S)
    assert await call == b"a"
    with pytest.raises(aio.UsageError):
        await method(b"")


@on_a_loop
async def test_closing_with_grace_waits_for_a_call_that_was_dropped(service):
    channel = libevrpc.grpc.aio.channel(service.address)
    channel.unary_unary(ONE)(b"a")
    gc.collect()
    await channel.close(WAIT_S)
    assert len(service.calls) == 1


@on_a_loop
async def test_an_awaited_call_is_freed_without_the_collector(service):
    async with libevrpc.grpc.aio.channel(service.address) as channel:
        gc.disable()
        try:
            await (call := channel.unary_unary(ONE)(b"a"))
            call = weakref.ref(call)
            await channel.unary_unary(ONE)(b"b")
            assert call() is None
        finally:
            gc.enable()


@on_a_loop
async def test_interceptors_change_details_and_messages(bare, service):
    async def retry(continuation, details, request):
        assert details.method == ONE.encode()
        if await (await continuation(details, request)).code() is grpc.StatusCode.NOT_FOUND:
            details.metadata.add("again", "yes")
        return await (await continuation(details, b"mended"))

    async def upper(continuation, details, requests):
        call = await continuation(details, (each + b"!" async for each in requests))
        return (each.upper() async for each in call)

    chain = [interceptors(passing)[0], interceptors(retry)[0], *interceptors(upper)[3:] * 2]
    async with bare(service.address, interceptors=chain) as channel:
        call = channel.unary_unary(ONE)(b"fail")
        assert (await call, await call.code()) == (b"mended", grpc.StatusCode.OK)
        await call.wait_for_connection()
        assert [dict(each).get("again") for each in service.calls] == [None, "yes"]
        stream = channel.stream_stream(BOTH)(produce(b"a"))
        assert [each async for each in stream] == [b"A!!"]
        assert tuple(await stream.trailing_metadata()) == TRAILING


@on_a_loop
async def test_interceptors_that_raise_or_wait(bare):
    async def refuse(continuation, details, request):
        if details.timeout:
            await asyncio.Event().wait()
        if request == b"":
            raise aio.AioRpcError(grpc.StatusCode.ABORTED, aio.Metadata(), aio.Metadata(), "no")
        raise KeyError

    with pytest.raises(ValueError, match="object"):
        bare(dead_address(), interceptors=[object()])
    async with bare(dead_address(), interceptors=interceptors(refuse)) as channel:
        call = channel.unary_unary(ONE)(b"")
        assert (await call.code(), await call.details()) == (grpc.StatusCode.ABORTED, "no")
        assert (call.done(), call.cancelled(), call.cancel()) == (True, False, False)
        call = channel.stream_unary(UP)()
        with pytest.raises(KeyError):
            await asyncio.gather(call.write(b""), call.write(b""))
        call = channel.unary_unary(ONE)(b"", timeout=100)
        call.add_done_callback((ends := asyncio.Queue()).put_nowait)
        assert (call.done(), call.cancelled(), call.cancel()) == (False, False, True)
        assert (await ends.get(), await call.code()) == (call, grpc.StatusCode.CANCELLED)


@on_a_loop
async def test_an_interceptor_that_raises_cancels_its_call(service):
    async def give_up(continuation, details, request):
        await continuation(details, request)
        await entered(service)
        raise KeyError

    chain = interceptors(give_up)
    async with libevrpc.grpc.aio.channel(service.address, interceptors=chain) as channel:
        call = channel.unary_unary(ONE)(b"wait", timeout=100)
        assert 90 < call.time_remaining() <= 100
        assert await call.code() is grpc.StatusCode.UNKNOWN
        assert await ended(service)


@on_a_loop
async def test_errors_in_the_client_have_the_statuses_of_grpc(service):
    async with libevrpc.grpc.aio.channel(service.address) as channel:
        with fails_with("INTERNAL", "serialize"):
            await channel.unary_unary(ONE)("text")
        with fails_with("INTERNAL", "serialize"):
            await channel.unary_stream(DOWN)("text").read()
        with fails_with("INTERNAL", "serialize"):
            await channel.stream_unary(UP)().write("text")
        with fails_with("INTERNAL", "parse"):
            await channel.unary_unary(ONE, None, int)(b"a")
        with pytest.raises(aio.UsageError, match="credentials"):
            channel.unary_unary(ONE)(b"", credentials=libevrpc.grpc.composite_call_credentials())


@on_a_loop
async def test_leaving_a_stream_cancels_it(service):
    async with libevrpc.grpc.aio.channel(service.address) as channel:
        async for _ in channel.unary_stream(DOWN)(b"a wait"):
            await entered(service)
            break
        assert await ended(service)
