"""The addresses and errors in the spans of `Tracing`."""

import asyncio
import contextlib
from collections.abc import Iterator

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import libevrpc
from libevrpc import RpcClient, RpcError, RpcServer, StatusCode, aio, testing
from libevrpc.interceptors import Tracing, _target_attributes
from libevrpc.registry.targets import parse_target
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live


class SoldOutError(Exception):
    pass


class BrokenError(Exception):
    pass


ERRORS = {
    "declared": SoldOutError,
    "own": BrokenError,
    "builtin": KeyError,
    "status": lambda: RpcError(StatusCode.DATA_LOSS, "gone"),
}


@libevrpc.service(errors=[SoldOutError])
class Shop:
    def one(self) -> int:
        return 1

    def many(self) -> Iterator[int]:
        yield 1

    def fail(self, kind: str) -> None:
        raise ERRORS[kind]()


class Spans:
    def __init__(self):
        self._exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
        provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.options = {"interceptors": [Tracing(provider)]}

    def take(self, count=2):
        """Return the spans of one call: the client's, and then those of servers."""
        wait_until(lambda: len(self._exporter.get_finished_spans()) == count)
        spans = sorted(self._exporter.get_finished_spans(), key=lambda each: each.kind.name)
        self._exporter.clear()
        return spans


def addresses_of(span):
    return {key: v for key, v in span.attributes.items() if key.endswith((".address", ".port"))}


@pytest.mark.parametrize(
    ("target", "address", "port"),
    [
        ("shop.example:80", "shop.example", 80),
        ("[::1]:80", "::1", 80),
        ("etcd://a:1/Shop?auth_file=/secret", "etcd://a:1/Shop", None),
        ("dns://shop.example:80?every=5", "shop.example", 80),
        ("unix:///run/shop.sock", "/run/shop.sock", None),
        ("list://one:80,other:80", "list://one:80,other:80", None),
        ("center://one:80,other:80", "center://one:80,other:80/Shop", None),
    ],
)
def test_a_target_names_the_group_of_servers(target, address, port):
    found = _target_attributes(parse_target(target), "Shop")
    assert (found["server.address"], found.get("server.port")) == (address, port)


@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_each_kind_of_call_has_its_target_and_its_peer(wire):
    async def call_async(streams):
        async with aio.RpcClient(target, **options) as client:
            if streams:
                return [each async for each in client.stream("Shop.many")]
            return await client.call("Shop.one")

    options = (spans := Spans()).options | {"wire": wire, "timeout_s": WAIT_S}
    with testing.serve(Shop(), **spans.options) as served:
        host, _, port = served.address.rpartition(":")
        peer = {"network.peer.address": host, "network.peer.port": int(port)}
        with RpcClient(target := f"list://{served.address}", **options) as client:
            for call in (
                lambda: client.call("Shop.one"),
                lambda: client.future("Shop.one").result(),
                lambda: list(client.stream("Shop.many")),
                lambda: asyncio.run(call_async(False)),
                lambda: asyncio.run(call_async(True)),
            ):
                assert call() in (1, [1])
                calling, serving = map(addresses_of, spans.take())
                assert calling == peer | {"server.address": target}
                assert serving.keys() == peer.keys()
                assert serving["network.peer.port"] != int(port)


def test_a_tests_client_without_a_target_is_traced():
    spans = Spans()
    with testing.serve(Shop()), RpcClient(timeout_s=WAIT_S, **spans.options) as client:
        assert client.call("Shop.one") == 1
    assert "network.peer.port" in spans.take(1)[0].attributes


def test_a_unix_socket_appears_by_its_path(tmp_path_factory):
    spans, path = Spans(), str(tmp_path_factory.mktemp("s") / "s")
    server = RpcServer(f"unix://{path}", drain_s=0, **spans.options)
    server.add_object(Shop())
    with server, RpcClient(server.address, timeout_s=WAIT_S, **spans.options) as client:
        client.call("Shop.one")
    peer = {"network.peer.address": path}
    assert [*map(addresses_of, spans.take())] == [peer | {"server.address": path}, peer]


def test_a_retried_call_has_one_span_with_the_last_server_and_no_error():
    spans = Spans()
    with testing.serve(Shop()) as full, testing.serve(Shop()) as free:
        full.faults.refuse("Shop.one")
        target, controller = f"list://{full.address},{free.address}", libevrpc.ClientController()
        with RpcClient(target, timeout_s=WAIT_S, balancer="round_robin", **spans.options) as client:
            while not controller.retries:
                client.call("Shop.one", controller=controller)
                [span] = spans.take(1)
    assert free.address.endswith(f":{span.attributes['network.peer.port']}")
    assert (span.status.is_unset, "error.type" in span.attributes) == (True, False)


@pytest.mark.parametrize(
    ("kind", "status", "at_server"),
    [
        ("declared", "FAILED_PRECONDITION", None),
        ("own", "UNKNOWN", f"{__name__}.BrokenError"),
        ("builtin", "UNKNOWN", "KeyError"),
        ("status", "DATA_LOSS", "DATA_LOSS"),
    ],
)
def test_an_error_has_its_status_or_else_its_class(kind, status, at_server):
    spans = Spans()
    with (
        testing.serve(Shop(), **spans.options) as served,
        RpcClient(served.address, timeout_s=WAIT_S, **spans.options) as client,
        contextlib.suppress(RpcError, SoldOutError),
    ):
        client.proxy(Shop).fail(kind)
    for span, error_type in zip(spans.take(), (status, at_server), strict=True):
        assert span.attributes["rpc.status_code"] == status
        assert span.attributes.get("error.type") == error_type
        assert span.status.is_unset is (error_type is None)
        assert status not in (span.status.description or "")
