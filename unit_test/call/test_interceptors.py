"""Interceptors on both sides, what nested calls inherit, and `libevrpc.testing`."""

import asyncio
import contextvars
import logging
import queue

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry

from libevrpc import (
    ClientController,
    RpcClient,
    RpcError,
    RpcServer,
    StatusCode,
    UsageError,
    aio,
    testing,
)
from libevrpc.interceptors import Metrics, Tracing, log_call
from unit_test.support.rpc import WAIT_S, Foo, wait_until
from unit_test.support.streams import KINDS, AsyncKinds, Kinds, message

pytestmark = pytest.mark.live
USER = contextvars.ContextVar("user", default="")


class Recorder(list):
    def __call__(self, call):
        token, seen = USER.set(call.side), []
        call.on_request.append(seen.append)
        call.on_response.append(seen.append)
        try:
            yield
            self.append((call.method, len(seen)))
        except RpcError as error:
            self.append((call.method, error.code.name))
            raise
        finally:
            USER.reset(token)  # fails in another context


@pytest.mark.parametrize("kind", [Kinds, AsyncKinds])
def test_one_interceptor_fits_every_call(rpc_serve, kind):
    served = rpc_serve(handler := kind(), interceptors=[server := Recorder()])
    with RpcClient(served.address, interceptors=[own := Recorder()]) as client:
        stub, two = client.stub(KINDS), [message()] * 2
        stub.One.oneway(message())
        wait_until(lambda: server)
        stub.One(message())
        stub.One.broadcast(message())
        stub.One.future(message(b"fail")).exception()
        list(stub.Down(message(b"a b c")))
        stub.Up(two)
        list(stub.Both(two))
        handler.entered.clear()
        future = stub.One.future(message(b"wait"))
        assert handler.entered.wait(WAIT_S)
        assert future.cancel()
        wait_until(lambda: len(server) == len(own) == 8)
    assert (
        server
        == own
        == [
            *[("One", 0)] * 3,
            ("One", "NOT_FOUND"),
            ("Down", 3),
            ("Up", 2),
            ("Both", 4),
            ("One", "CANCELLED"),
        ]
    )


def changes(call):
    if call.metadata.get("do") == "refuse":
        raise RpcError(StatusCode.PERMISSION_DENIED, "no")
    if call.metadata.get("do") == "answer":
        call.response = message(b"cached")
    call.metadata["added"] = "yes"
    call.request = message(b"fail")
    try:
        yield
    except RpcError:
        call.response = message(b"instead")


@pytest.mark.parametrize("side", ["server", "client"])
def test_interceptors_change_refuse_and_answer(rpc_serve, side):
    inner = Recorder()
    served = rpc_serve(Kinds(), interceptors=[changes, inner] * (side == "server"))
    with RpcClient(served.address, interceptors=[changes, inner] * (side == "client")) as client:
        stub, controller = client.stub(KINDS), ClientController()
        for one in (
            stub.One,
            lambda *given, **options: stub.One.future(*given, **options).result(),
        ):
            assert one(message(), controller=controller).value == b"instead"
            assert controller.response_metadata["added"] == "yes"
            assert one(message(), metadata={"do": "answer"}).value == b"cached"
        assert list(stub.Down(message(), metadata={"do": "answer"})) == []
        for refused in (stub.Up, stub.Both):
            with pytest.raises(RpcError, match="PERMISSION_DENIED"):
                list(refused([message()], metadata={"do": "refuse"}))
    assert len(inner) == 2


def test_async_interceptors(rpc_serve):
    seen = []

    async def before(call):
        await asyncio.sleep(0)
        call.metadata[call.side] = "1"

    async def around(call):
        yield
        seen.append(sorted(call.metadata))

    async def main():
        async with aio.RpcClient(served.address, interceptors=[before, around]) as client:
            await client.stub(KINDS).One(message())
            assert len([each async for each in client.stub(KINDS).Down(message(b"a"))]) == 1

    served = rpc_serve(AsyncKinds(), interceptors=[before, around])
    asyncio.run(main())
    assert seen == [["client", "server"], ["client"]] * 2
    with pytest.raises(UsageError, match="async"):
        served.server.add_object(Foo())
    for wrong in ([before], [lambda call: False], before):
        with (
            pytest.raises(UsageError, match="interceptor"),
            RpcClient(served.address, interceptors=wrong) as client,
        ):
            client.future("Foo.add")


class Relay:
    client = None

    def __init__(self):
        self.kept = queue.SimpleQueue()

    def show(self, controller):
        return [controller.time_remaining_s(), dict(controller.metadata), USER.get()]

    def plain(self):
        self.kept.put(self.client.future("Relay.show"))

    inline = plain

    async def coroutine(self):
        await asyncio.to_thread(self.plain)

    def context(self):
        self.kept.put(contextvars.copy_context())

    def later(self, controller):
        self.kept.put(controller.defer())


@pytest.mark.parametrize("interceptors", [[], [Recorder()]], ids=["usual", "intercepted"])
def test_nested_calls_inherit_the_deadline_and_chosen_metadata(interceptors):
    server, relay = RpcServer("127.0.0.1:0", interceptors=interceptors), Relay()
    server.add_object(relay, inline=["inline"])
    with server, RpcClient(server.address, timeout_s=900, pass_metadata="a") as relay.client:
        for method in ("plain", "inline", "coroutine"):
            for metadata in ({"a": "1", "b": "2"}, {}, {}, {}):
                relay.client.call(
                    f"Relay.{method}", timeout_s=50, controller=ClientController(metadata=metadata)
                )
                left_s, passed, user = relay.kept.get().result()
                assert (left_s < 50, passed) == (True, metadata and {"a": "1"})
                assert user == "server" * len(interceptors)
        relay.client.call("Relay.context", timeout_s=50)
        assert relay.kept.get().run(relay.client.call, "Relay.show")[0] > 50
        with RpcClient(server.address, timeout_s=900, pass_deadline=False) as relay.client:
            relay.client.call("Relay.plain", timeout_s=50)
            assert relay.kept.get().result()[0] > 50


def test_a_deferred_reply_keeps_interceptors_and_limit_until_it_is_sent(rpc_serve):
    served = rpc_serve(
        relay := Relay(), interceptors=[seen := Recorder()], concurrency_max={"Relay.later": 1}
    )
    for end, outcome in (("reply", 0), ("fail", "ABORTED"), ("cancel", "CANCELLED")):
        future = served.client.future("Relay.later")
        deferred = relay.kept.get(timeout=WAIT_S)
        assert "limit of 1" in served.client.future("Relay.later").exception().text
        assert not seen
        if end == "cancel":
            future.cancel()
        else:
            getattr(deferred, end)(outcome and RpcError(StatusCode.ABORTED, "no"))
        wait_until(lambda: seen)
        assert seen.pop() == ("later", outcome)


def test_log_metrics_and_spans(rpc_serve, caplog):
    caplog.set_level(logging.INFO, "libevrpc.calls")
    registry, provider, spans = CollectorRegistry(), TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    served = rpc_serve(
        relay := Relay(), interceptors=[log_call, Metrics(registry), Tracing(provider)]
    )
    with RpcClient(
        served.address, interceptors=[Metrics(registry), Tracing(provider)]
    ) as relay.client:
        relay.client.call("Relay.coroutine")
        relay.kept.get().result()
        chain = sorted(spans.get_finished_spans(), key=lambda each: each.start_time)
        relay.client.future("Relay.show", "one too many").exception()
    assert [each.kind.name for each in chain] == ["CLIENT", "SERVER"] * 2
    assert [each.parent.span_id for each in chain[1:]] == [
        each.context.span_id for each in chain[:-1]
    ]
    assert [each.status.is_ok for each in spans.get_finished_spans()[4:]] == [True, False]
    named = {"rpc.system.name": "libevrpc", "rpc.method": "Relay/show"}
    named |= {"rpc.status_code": "INVALID_ARGUMENT", "error.type": "INVALID_ARGUMENT"}
    assert named.items() <= dict(spans.get_finished_spans()[-1].attributes).items()
    for side in ("client", "server"):
        labels = {"side": side, "service": "Relay", "method": "show"}
        assert registry.get_sample_value("libevrpc_call_seconds_count", labels) == 2
        assert registry.get_sample_value("libevrpc_calls_total", labels | {"code": "OK"}) == 1
    assert [each.split()[-1] for each in caplog.messages] == ["OK", "OK", "INVALID_ARGUMENT"]


def test_chosen_faults(rpc_serve, monkeypatch):
    monkeypatch.setenv("LIBEVRPC_SERVER_REGISTRY", "not used")
    served = rpc_serve(Foo())
    served.faults.drop("Foo.add", times=1)
    served.faults.refuse("Foo", StatusCode.UNKNOWN, times=1)
    served.faults.delay(WAIT_S)
    codes = [
        served.client.future("Foo.add", timeout_s=each).exception().code.name
        for each in (5, 5, 0.05)
    ]
    assert codes == ["UNAVAILABLE", "UNKNOWN", "DEADLINE_EXCEEDED"]
    served.faults.clear()
    assert served.client.call("Foo.add", 1) == 1
    for wrong in (("Foo.ad",), ("Foo", StatusCode.OK)):
        with pytest.raises(UsageError):
            served.faults.refuse(*wrong)


def test_a_controller_by_hand():
    controller, hooks = testing.Controller(metadata={"a": "1"}, identity="shop", timeout_s=0), []
    assert (Relay().show(controller), controller.identity) == ([0, {"a": "1"}, ""], "shop")
    assert [controller.defer().reply(each) for each in (1, 2)] == [True, False]
    controller.on_cancel(lambda: hooks.append(1))
    controller.on_disconnect("key", lambda: hooks.append(2))
    controller.disconnect()
    assert (controller.replies, controller.cancelled, hooks) == ([1], True, [1, 2])


def test_an_interceptor_may_return_before_its_yield(rpc_serve):
    def cached(call):
        if call.request.value == b"known":
            call.response = message(b"cached")
        elif not call.request.value:
            yield

    async def cached_async(call):
        for _ in cached(call):
            yield

    for handler, interceptor in ((Kinds(), cached), (AsyncKinds(), cached_async)):
        one = rpc_serve(handler, interceptors=[interceptor]).client.stub(KINDS).One
        assert one(message(b"known")).value == b"cached"
        with pytest.raises(RpcError, match="without a yield"):
            one(message(b"other"))
