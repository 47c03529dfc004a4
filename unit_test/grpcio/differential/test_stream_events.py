"""The order of a call's events, for seeded scripts of a handler and each way to read them."""

import asyncio
import copy
import queue
import random
import re
import threading

import grpc
import pytest

import libevrpc.grpc
from unit_test.grpcio.differential.oracle import connect, pairs, run, same, serving
from unit_test.support.grpcio_servers import KINDS, handler
from unit_test.support.rpc import WAIT_S

pytestmark = pytest.mark.live

SCRIPTS = 25
ENDINGS = "return", "abort", "set_code", "raise"


def scripts(kind):
    """Return the scripts of a kind of call: the steps of a handler, and how it ends."""
    rng = random.Random(kind)
    choices = ["trailers"] + ["send", "send"] * kind.endswith("stream")
    choices += ["read"] * kind.startswith("stream")
    found = []
    for number in range(SCRIPTS):
        steps = ["headers"] * rng.randrange(2) + rng.choices(choices, k=rng.randrange(5))
        found.append(" ".join([*steps, ENDINGS[number % len(ENDINGS)]]))
    return found


def script_of(context):
    return dict(context.invocation_metadata())["script"].split()


def act(step, context):
    """Do a step that is the same for plain and for async handlers."""
    if step == "trailers":
        context.set_trailing_metadata((("last", "1"), ("last", "2"), ("last-bin", b"\0\xff")))
    elif step == "set_code":
        context.set_code(grpc.StatusCode.NOT_FOUND)
        context.set_details("as set")
    elif step == "raise":
        raise KeyError("as asked")


def plain_handler(kind):
    def responses(requests, context):
        last = b"none"
        for step in script_of(context):
            if step == "headers":
                context.send_initial_metadata((("first", "1"),))
            elif step == "read":
                last = next(requests, b"end")
            elif step == "send":
                yield last
            elif step == "abort":
                context.abort(grpc.StatusCode.ABORTED, "as asked")
            act(step, context)
        if kind.endswith("unary"):
            yield last

    def only(requests, context):
        return next(responses(requests, context))

    return handler(kind, responses if kind.endswith("stream") else only)


def async_handler(kind):
    async def serve(_, context):
        last = b"none"
        for step in script_of(context):
            if step == "headers":
                await context.send_initial_metadata((("first", "1"),))
            elif step == "read":
                last = await context.read() or b"end"
            elif step == "send":
                await context.write(last)
            elif step == "abort":
                await context.abort(grpc.StatusCode.ABORTED, "as asked")
            act(step, context)
        return last if kind.endswith("unary") else None

    return handler(kind, serve)


def status(code, details, trailers):
    return code.name, details if code.name != "UNKNOWN" else "", pairs(trailers)


def request_of(kind):
    return iter([b"a", b"b"]) if kind.startswith("stream") else b"a"


def blocking_events(channel, kind, script, asks_first):
    callee = getattr(channel, kind)("/t.T/M")
    start = callee if kind.endswith("stream") else callee.future
    call = start(request_of(kind), timeout=WAIT_S, metadata=[("script", script)])
    seen = [pairs(call.initial_metadata())] if asks_first else []
    try:
        seen.extend(call if kind.endswith("stream") else [call.result()])
    except grpc.RpcError as error:
        seen.append(("raised", error.code().name))
    ending = status(call.code(), call.details(), call.trailing_metadata())
    return [*seen, pairs(call.initial_metadata()), ending, call.done(), call.cancel()]


async def async_events(channel, kind, script, first_step):
    metadata = (("script", script),)
    call = getattr(channel, kind)("/t.T/M")(request_of(kind), timeout=WAIT_S, metadata=metadata)
    seen = []
    try:
        if first_step == "headers":
            seen.append(pairs(await call.initial_metadata()))
        elif first_step == "connection":
            # The loop is late, so that the whole response has arrived before the wait ends.
            asyncio.get_running_loop().call_soon(threading.Event().wait, 0.01)
            await call.wait_for_connection()
        if kind.endswith("unary"):
            seen.append(await call)
        else:
            async for each in call:
                seen.append(each)
    except grpc.RpcError as error:
        seen.append(("raised", error.code().name))
    ending = status(await call.code(), await call.details(), await call.trailing_metadata())
    return [*seen, pairs(await call.initial_metadata()), ending, call.done(), call.cancel()]


@pytest.mark.slow
@pytest.mark.parametrize("aio", [False, True], ids=["plain", "async"])
@pytest.mark.parametrize("kind", KINDS)
def test_what_a_server_sends(kind, aio):
    def program(library):
        with serving(library, aio, M=(async_handler if aio else plain_handler)(kind)) as site:
            return {each: blocking_events(site.channel, kind, each, True) for each in scripts(kind)}

    codes = {events[-3][0] for events in same(program).values()}
    assert codes == {"OK", "ABORTED", "NOT_FOUND", "UNKNOWN"}


@pytest.mark.slow
@pytest.mark.parametrize("asks_first", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_what_a_blocking_caller_sees(kind, asks_first):
    def program(library, address):
        with connect(library, address) as channel:
            return {s: blocking_events(channel, kind, s, asks_first) for s in scripts(kind)}

    with serving(grpc, M=plain_handler(kind)) as site:
        same(program, site.address)


@pytest.mark.slow
@pytest.mark.parametrize("first_step", ["responses", "headers", "connection"])
@pytest.mark.parametrize("kind", KINDS)
def test_what_a_coroutine_sees(kind, first_step):
    """The oracle is the blocking channel. grpc.aio loses metadata, and some statuses, in races."""

    async def coroutine(address):
        async with connect(libevrpc.grpc.aio, address) as channel:
            return {s: await async_events(channel, kind, s, first_step) for s in scripts(kind)}

    def program(library, site):
        if library is libevrpc.grpc:
            return run(coroutine(site.address))
        asks_first = first_step == "headers"
        return {s: blocking_events(site.channel, kind, s, asks_first) for s in scripts(kind)}

    with serving(grpc, M=plain_handler(kind)) as site:
        same(program, site)


def fail_soon(requests, context):
    context.abort(grpc.StatusCode.NOT_FOUND, next(requests).decode())


def test_the_callbacks_of_a_stream_run_before_its_reader_gets_the_error(monkeypatch):
    """Pub/Sub's client takes the error from its callback. grpcio usually keeps this order."""
    monkeypatch.setattr("libevrpc.grpc.calling.futures._CALLBACKS_FIRST_S", WAIT_S)

    def requests():
        assert added.wait(WAIT_S)
        yield b"gone"

    failing = handler("stream_stream", fail_soon)
    with serving(grpc, M=failing) as site, connect(libevrpc.grpc, site.address) as channel:
        for _ in range(30):
            order, added = [], threading.Event()
            call = channel.stream_stream("/t.T/M")(requests())
            call.add_done_callback(order.append)
            added.set()
            with pytest.raises(grpc.RpcError):
                next(call)
            assert order == [call]


@pytest.mark.parametrize("kind", ["unary_unary", "stream_stream"])
def test_a_call_that_fails_at_once_runs_its_callback_later_unless_its_end_was_seen(
    monkeypatch, kind
):
    """Google's `ResumableBidiRpc` would lose a stream if its callback ran within `open`."""
    monkeypatch.setattr("libevrpc.grpc.calling.futures._FAILURE_HIDDEN_S", WAIT_S)
    threads = queue.SimpleQueue()
    with connect(libevrpc.grpc, "127.0.0.1:1") as channel:
        method = getattr(channel, kind)("/t.T/M")
        call = getattr(method, "future", method)(request_of(kind), timeout=-1)
        call.add_done_callback(lambda _: threads.put(threading.current_thread()))
        assert threads.get(timeout=WAIT_S) is not threading.current_thread()
        assert call.code() is grpc.StatusCode.DEADLINE_EXCEEDED
        call.add_done_callback(lambda _: threads.put(threading.current_thread()))
        assert threads.get_nowait() is threading.current_thread()


def test_an_early_error_of_an_open_stream_is_raised_by_its_read():
    async def program(address):
        async with connect(libevrpc.grpc.aio, address) as channel:
            call = channel.stream_stream("/t.T/M")(iter([b"gone"]))
            asyncio.get_running_loop().call_soon(threading.Event().wait, 0.2)
            await call.wait_for_connection()
            with pytest.raises(grpc.RpcError, match="gone"):
                await call.read()

    with serving(grpc, M=handler("stream_stream", fail_soon)) as site:
        run(program(site.address))


def test_datadog_finds_the_status_in_the_repr_of_an_asyncio_call():
    async def status_in_repr(library, address):
        async with connect(library.aio, address) as channel:
            call = channel.stream_stream("/t.T/M")(iter([b"gone"]))
            await call.code()
            return re.findall(r'status\s*=\s*StatusCode\.(\w+)|details\s*=\s*"([^"]*)"', repr(call))

    with serving(grpc, M=handler("stream_stream", fail_soon)) as site:
        found = same(lambda library: run(status_in_repr(library, site.address)))
    assert found == [("NOT_FOUND", ""), ("", "gone")]


def test_the_error_of_a_blocking_call_runs_a_callback_at_once():
    def program(library):
        seen = []
        with connect(library, "127.0.0.1:1") as channel:
            try:
                channel.unary_unary("/t.T/M")(b"", timeout=-1)
            except grpc.RpcError as error:
                error.add_done_callback(lambda _: seen.append(threading.current_thread()))
        return seen

    assert same(program) == [threading.current_thread()]


def test_the_error_of_a_blocking_call_can_be_copied():
    def program(library):
        with connect(library, "127.0.0.1:1") as channel, pytest.raises(grpc.RpcError) as caught:
            channel.unary_unary("/t.T/M")(b"", timeout=-1)
        return copy.copy(caught.value).code()

    assert same(program) is grpc.StatusCode.DEADLINE_EXCEEDED


def test_a_deserializer_that_fails_runs_once():
    def program(library, address):
        runs = []
        with connect(library, address) as channel:
            method = channel.unary_unary("/t.T/M", None, lambda data: runs.append(data) or 1 // 0)
            for blocking in (method, method.with_call):
                with pytest.raises(grpc.RpcError) as caught:
                    blocking(b"b", timeout=WAIT_S)
                assert caught.value.code() is grpc.StatusCode.INTERNAL
            return method.future(b"x", timeout=WAIT_S).code(), runs

    with serving(grpc, M=handler("unary_unary", lambda request, _: request)) as site:
        assert same(program, site.address) == (grpc.StatusCode.INTERNAL, [b"b", b"b", b"x"])
