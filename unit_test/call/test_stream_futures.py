"""Calls with streams: the future of an upload, initial metadata, and a cancel before the start."""

import asyncio
import contextvars
import queue
import threading
from math import inf
from types import SimpleNamespace

import pytest

from libevrpc import ClientController, RpcClient, RpcError, StatusCode
from libevrpc.call.nested import Dependencies
from libevrpc.call.scope import SCOPE, CallScope
from libevrpc.protocols.prpc.codec import encode_reply
from unit_test.support.rpc import WAIT_S, wait_until
from unit_test.support.streams import BLOCK, KINDS, AsyncKinds, Kinds, message

pytestmark = pytest.mark.live
BOTH = pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])


@pytest.fixture
def source():
    """Give a queue whose messages a call reads, up to None."""
    yield (made := queue.SimpleQueue())
    made.put(None)


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize("kind", [Kinds, AsyncKinds])
def test_the_future_of_an_upload_is_returned_before_its_requests(site, kind, source):
    site.serve(kind())
    stub = site.client().stub(KINDS)
    future = stub.Up.future(iter(source.get, None))
    for _ in range(40):  # more than any window
        source.put(message(BLOCK))
    assert stub.One(message(b"beside")).value == b"beside"
    assert future.running()
    source.put(None)
    assert future.result(WAIT_S).value == b"%d" % (40 * len(BLOCK))
    assert not future.cancel()


def test_uploads_can_be_awaited_together(site):
    async def main():
        return await asyncio.gather(*(up.future([message(b"x")] * count) for count in range(5)))

    site.serve(AsyncKinds())
    up = site.client().stub(KINDS).Up
    assert [each.value for each in asyncio.run(main())] == [b"0", b"1", b"2", b"3", b"4"]


def test_the_future_of_an_upload_has_the_errors_of_both_ends(site):
    site.serve(Kinds())
    up = site.client().stub(KINDS).Up
    error = up.future([message(b"fail")]).exception(WAIT_S)
    assert (error.code, error.details["why"]) == (StatusCode.NOT_FOUND, "asked")
    with pytest.raises(ZeroDivisionError):
        up.future(1 / each for each in [0]).result(WAIT_S)


@pytest.mark.parametrize("end", ["cancel", "deadline"])
def test_an_upload_ends_although_its_source_blocks(site, source, end):
    server = site.serve(Kinds()).server
    timeout_s = 0.3 if end == "deadline" else WAIT_S
    future = site.client().stub(KINDS).Up.future(iter(source.get, None), timeout_s=timeout_s)
    if end == "cancel":
        wait_until(lambda: server.statistics().in_flight)
        assert future.cancel()
    code = StatusCode.CANCELLED if end == "cancel" else StatusCode.DEADLINE_EXCEEDED
    assert future.exception(WAIT_S).code is code
    assert future.cancelled() == (end == "cancel")
    wait_until(lambda: not server.statistics().in_flight, WAIT_S / 2)


def test_the_source_of_an_upload_sees_the_callers_context_and_passes_interceptors(site):
    def requests():
        yield message(name.get())

    def noting(call):
        call.on_request.append(seen.append)
        yield
        seen.append(call.response)

    name, seen = contextvars.ContextVar("name"), []
    name.set(b"caller")
    site.serve(Kinds())
    site.client(interceptors=[noting]).stub(KINDS).Up.future(requests()).result(WAIT_S)
    assert [each.value for each in seen] == [b"caller", b"6"]


class Greeter:
    """A servicer as grpcio has them. It does what the words of its request say."""

    DESCRIPTOR = KINDS

    def __init__(self):
        self.release = threading.Event()

    def Down(self, request, context):  # noqa: N802 - as in the service
        for word in request.value.split():
            if word == b"greet":
                context.send_initial_metadata([("hello", "early")])
            elif word == b"again":
                context.send_initial_metadata([("bye", "late")])
            elif word == b"sign":
                context.set_trailing_metadata({"bye": "late"})
            elif word == b"wait":
                self.release.wait(WAIT_S)
            elif word == b"fail":
                raise RpcError(StatusCode.NOT_FOUND, "as asked")
            else:
                yield message(word)

    def Both(self, requests, context):  # noqa: N802
        context.send_initial_metadata([("hello", "early")])
        yield from requests

    def One(self, request, context):  # noqa: N802
        return request

    Up = One


@pytest.fixture
def greeter(site):
    site.serve(made := Greeter())
    yield made
    made.release.set()


@BOTH
def test_initial_metadata_arrives_before_the_first_response(site, greeter):
    controller = ClientController()
    call = site.client().stub(KINDS).Down(message(b"greet wait a"), controller=controller)
    assert call.initial_metadata(WAIT_S / 2)["hello"] == "early"
    assert controller.response_metadata["hello"] == "early"
    greeter.release.set()
    assert [each.value for each in call] == [b"a"]
    assert call.initial_metadata(0.0)["hello"] == "early"


@pytest.mark.parametrize("words", [b"greet a sign", b"greet again a sign"])
def test_later_metadata_does_not_change_the_initial_metadata(site, greeter, words):
    controller = ClientController()
    call = site.client().stub(KINDS).Down(message(words), controller=controller)
    assert [each.value for each in call] == [b"a"]
    assert controller.response_metadata["bye"] == "late"
    assert call.initial_metadata(0.0).keys() & {"hello", "bye"} == {"hello"}


@pytest.mark.slow
@BOTH
def test_initial_metadata_can_be_awaited_before_the_first_request(site, greeter, run):
    async def main():
        async with site.async_client().stub(KINDS).Both() as call:
            assert (await call.initial_metadata())["hello"] == "early"
            await call.send(message(b"a"))
            assert (await anext(call)).value == b"a"

    run(main())


def test_a_wait_for_initial_metadata_may_time_out_and_the_call_goes_on(site, greeter):
    call = site.client().stub(KINDS).Down(message(b"wait greet a"))
    with pytest.raises(TimeoutError):
        call.initial_metadata(0.05)
    greeter.release.set()
    assert call.initial_metadata(WAIT_S)["hello"] == "early"
    assert [each.value for each in call] == [b"a"]


@pytest.mark.slow
@pytest.mark.parametrize("words", [b"a wait", b"fail", b""])
def test_without_initial_metadata_a_response_or_the_end_ends_the_wait(site, greeter, words):
    async def main():
        async with site.async_client().stub(KINDS).Down(message(words)) as call:
            return await asyncio.wait_for(call.initial_metadata(), WAIT_S / 2)

    with site.client().stub(KINDS).Down(message(words)) as call:
        assert call.initial_metadata(WAIT_S / 2) == {}
    assert asyncio.run(main()) == {}


def test_initial_metadata_is_kept_when_the_call_fails_later(site, greeter):
    call = site.client().stub(KINDS).Down(message(b"greet fail"))
    with pytest.raises(RpcError, match="NOT_FOUND"):
        next(call)
    assert call.initial_metadata(0.0)["hello"] == "early"


@pytest.mark.parametrize("way", ["stream", "open_stream"])
def test_a_handler_whose_call_is_cancelled_offers_no_further_stream(fake, way):
    def in_handler():
        SCOPE.set(scope := CallScope())
        request = SimpleNamespace(user_fields=None)
        scope.call = SimpleNamespace(
            entry=SimpleNamespace(dependencies=Dependencies()),
            awaited=True,
            deadline_s=inf,
            end_turn=bool,
            expired_at_caller=False,
            request=request,
        )
        scope.cancel(RpcError(StatusCode.CANCELLED, "the caller has left"))
        list(getattr(client, way)("Foo.late"))

    server = fake(lambda sock, each: sock.sendall(encode_reply(each.correlation_id, b"\1")))
    with RpcClient(server.address, timeout_s=WAIT_S) as client:
        client.call("Foo.before")
        with pytest.raises(RpcError, match="CANCELLED"):
            contextvars.copy_context().run(in_handler)
        client.call("Foo.after")
    assert [each.method for each in server.requests if each.service == "Foo"] == ["before", "after"]
