"""Async handlers, and their context. Most claims hold for the server of `grpc.aio` too."""

import asyncio
import queue
from collections import UserString
from types import SimpleNamespace

import grpc
import pytest

import libevrpc.grpc
from libevrpc import UsageError
from unit_test.support.grpcio_servers import (
    KINDS,
    TEXTS,
    both,
    fixed,
    handler,
    library,  # noqa: F401 - a fixture, as the next two
    no_leak,  # noqa: F401
    site,  # noqa: F401
    ways,
)
from unit_test.support.rpc import WAIT_S

# ruff: noqa: F811 - parameters name the imported fixtures
pytestmark = pytest.mark.live

NOT_FOUND = grpc.StatusCode.NOT_FOUND


async def unary_unary(request, context):
    return request + "!"


async def unary_stream(request, context):
    for each in request:
        yield each


async def stream_unary(requests, context):
    return UserString("+".join([each.data async for each in requests]))


async def stream_stream(requests, context):
    async for each in requests:
        yield each + "!"


HANDLERS = {kind: handler(kind, globals()[kind], **TEXTS) for kind in KINDS}


class Replacing(grpc.aio.ServerInterceptor):
    """Replaces the handler by the kind that the metadata names."""

    async def intercept_service(self, continuation, handler_call_details):
        kind = dict(handler_call_details.invocation_metadata).get("kind")
        return HANDLERS[kind] if kind else await continuation(handler_call_details)


@both
@ways
def test_all_four_kinds_are_served_with_their_serializers(site, way):
    site.serve(way(**HANDLERS), aio=True)
    found = [site.call(kind, [b"ab", b"c"], f"/t.T/{kind}")[0] for kind in KINDS]
    assert found == [[b"ab!"], [b"a", b"b"], [b"ab+c"], [b"ab!", b"c!"]]
    assert site.status(method="/t.T/Other")[0] == "UNIMPLEMENTED"


@both
def test_an_interceptor_passes_a_call_on_or_answers_with_any_kind(site):
    site.serve(fixed(**HANDLERS), aio=True, interceptors=[Replacing()])
    assert site.call(requests=[b"a"], method="/t.T/unary_unary")[0] == [b"a!"]
    for other in KINDS:
        found = [site.call(k, [b"a"], f"/t.T/{k}", metadata=[("kind", other)])[0] for k in KINDS]
        assert found == [[b"a" if other in KINDS[1:3] else b"a!"]] * 4
    with pytest.raises(ValueError, match="ServerInterceptor"):
        site.make(aio=True, interceptors=[object()])


@both
@ways
def test_a_handler_may_read_and_write(site, way):
    async def answer(requests, context):
        context.set_compression(grpc.Compression.Gzip)
        await context.send_initial_metadata([("first", "1")])
        while (request := await context.read()) is not grpc.aio.EOF:
            await context.write(request + "!")
        with pytest.raises(grpc.aio.UsageError):
            await context.send_initial_metadata([])
        with pytest.raises(RuntimeError):
            context.set_compression(grpc.Compression.Gzip)
        with pytest.raises(TypeError):
            context.set_trailing_metadata({"last": "2"})
        assert not context.trailing_metadata()
        context.set_trailing_metadata([("last", "2")])

    site.serve(way(M=handler("stream_stream", answer, **TEXTS)), aio=True)
    responses, call = site.call("stream_stream", [b"a", b"b"])
    assert (responses, call.code().name) == ([b"a!", b"b!"], "OK")
    assert (call.initial_metadata(), call.trailing_metadata()) == (
        (("first", "1"),),
        (("last", "2"),),
    )


@both
@ways
def test_the_first_abort_holds_even_if_it_is_caught(site, way):
    async def answer(request, context):
        if request == b"set":
            return context.set_code(NOT_FOUND)
        if request == b"text":
            return "ü"
        if request == b"status":
            status = SimpleNamespace(code=NOT_FOUND, details="s", trailing_metadata=(("k", "v"),))
            await context.abort_with_status(status)
        context.set_details("earlier")
        with pytest.raises(grpc.aio.AbortError):
            await context.abort(NOT_FOUND)
        with pytest.raises(grpc.aio.UsageError):
            await context.abort(grpc.StatusCode.INTERNAL, "second")
        return b"ignored"

    site.serve(way(M=handler("unary_unary", answer)), aio=True)
    assert site.status() == ("NOT_FOUND", "earlier")
    assert site.call(requests=[b"text"])[0] == ["ü".encode()]
    assert site.status(requests=[b"set"]) == ("NOT_FOUND", "")
    assert site.call(requests=[b"status"])[1].trailing_metadata() == (("k", "v"),)


@both
def test_a_cancel_reaches_the_task_and_its_callbacks(site):
    seen = queue.SimpleQueue()

    async def answer(request, context):
        context.add_done_callback(lambda each: seen.put(bool(asyncio.get_running_loop() and each)))
        seen.put((context.time_remaining(), context.done(), context.cancelled()))
        try:
            await asyncio.sleep(WAIT_S)
        except asyncio.CancelledError:
            seen.put(True)
            raise

    site.serve(fixed(M=handler("unary_unary", answer)), aio=True)
    call = site.begin(timeout=None)
    assert seen.get(timeout=WAIT_S) == (None, False, False)
    call.cancel()
    assert [seen.get(timeout=WAIT_S), seen.get(timeout=WAIT_S)] == [True, True]


@both
def test_a_stop_waits_for_calls_until_the_shortest_grace_is_over(site):
    held = queue.SimpleQueue()

    async def answer(request, context):
        held.put(go := asyncio.Event())
        await go.wait()
        return b"done"

    site.serve(fixed(M=handler("unary_unary", answer)), aio=True)
    (first, go), (second, _) = ((site.begin(), held.get(timeout=WAIT_S)) for _ in range(2))
    stopping = site.submit(site.server.stop, 600)
    assert site.run(site.server.wait_for_termination, 0.01) is True
    site.submit(go.set)
    assert (first.result(), stopping.done()) == (b"done", False)
    site.run(site.server.stop, None)
    assert second.code().name == "UNAVAILABLE"
    stopping.result(WAIT_S)
    assert site.run(site.server.wait_for_termination) is False


def test_a_second_start_does_nothing_and_processes_are_refused():
    async def main():
        server = libevrpc.grpc.aio.server()
        await server.start()
        await server.start()
        await server.stop(None)
        server = libevrpc.grpc.aio.server(processes=2)
        with pytest.raises(UsageError, match="cannot be forked"):
            await server.start()
        await server.stop(None)

    asyncio.run(main())
