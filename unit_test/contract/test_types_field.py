"""The field `evrpc-types` goes with every form of call, and no handler sees it.

It has two effects. A server refuses an unset field whose default is not the caller's, and names the
similar members of the unions in a result.
"""

import asyncio
import queue
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass

import pydantic
import pytest
from launch.process import ROOT

import libevrpc
from libevrpc import ClientController, CompressType, ContentType, RpcClient, RpcError
from unit_test.contract.test_typed_services import Awaiting
from unit_test.support.fleets import Fleet
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live
KINDS = (ContentType.MSGPACK, ContentType.JSON)
WIRES = pytest.mark.parametrize("wire", ["prpc", "grpc"])
FORMATS = pytest.mark.parametrize("kind", KINDS, ids=lambda each: each.name)
seen = queue.SimpleQueue()


class Celsius(pydantic.BaseModel):
    degrees: float


class Fahrenheit(pydantic.BaseModel):
    degrees: float


class Weather(pydantic.BaseModel):
    readings: list[Celsius | Fahrenheit]


WEATHER = Weather(readings=[Fahrenheit(degrees=90), Celsius(degrees=90)])


def query_with(**fields):
    return pydantic.create_model("Query", city=(str, ...), **fields)


Query = query_with(days=(int, 1), note=(str | None, None))
OtherDefault = query_with(days=(int, 7), note=(str | None, None))
Shorter = query_with(days=(int, 1))
Longer = query_with(days=(int, 1), note=(str | None, None), hourly=(bool, False))


def answer(*queries):
    for each in queries:
        seen.put((each.days, each.model_fields_set))
    return WEATHER


def forecasts_for(model, name="Forecasts", **options):
    """Return one version of a service that has a method of each kind."""

    @libevrpc.service(name=name, **options)
    class Forecasts:
        def plain(self, query: model) -> Weather:
            return answer(query)

        async def awaited(self, query: model) -> Weather:
            return answer(query)

        def deferred(self, query: model, controller) -> Weather:
            threading.Thread(target=controller.defer().reply, args=[answer(query)]).start()

        def download(self, query: model) -> Iterator[Weather]:
            yield answer(query)

        async def download_async(self, query: model) -> AsyncIterator[Weather]:
            yield answer(query)

    if options:  # A key must be in an argument of each method.
        return Forecasts

    @libevrpc.service(name=name)
    class AllForecasts(Forecasts):
        @libevrpc.inline
        def inline(self, query: model) -> Weather:
            return answer(query)

        @libevrpc.batched(size_max=4)
        def batched(self, query: list[model]) -> list[Weather]:
            return list(map(answer, query))

        def upload(self, queries: Iterator[model]) -> Weather:
            return answer(*queries)

        def upload_after(self, query: model, numbers: Iterator[int]) -> Weather:
            list(numbers)
            return answer(query)

        def chat(self, queries: Iterator[model]) -> Iterator[Weather]:
            yield from map(answer, queries)

        async def chat_async(self, queries: AsyncIterator[model]) -> AsyncIterator[Weather]:
            async for each in queries:
                yield answer(each)

    return AllForecasts


MODELS = Query, OtherDefault, Shorter, Longer
VERSIONS = {each: forecasts_for(each) for each in MODELS}
KEYED = {each: forecasts_for(each, "KeyedForecasts", key="query.city") for each in MODELS}
UNARY = ("plain", "awaited", "deferred", "inline", "batched")
STREAMS = ("download", "download_async", "upload", "upload_after", "chat", "chat_async")


def ask(proxy, method, query):
    """Call any kind of method with one query, and return its one result."""
    arguments = [[query]] if method in ("upload", "chat", "chat_async") else [query]
    arguments += [[1]] * (method == "upload_after")
    result = getattr(proxy, method)(*arguments)
    if method.startswith(("download", "chat")):
        [result] = result
    return result


def differing():
    text = r"INVALID_ARGUMENT.*quer(y|ies)\.days: this field is not set.*; set the field"
    return pytest.raises(RpcError, match=text)


def check_rules(call):
    """Require both effects of the field of a function that sends a query and returns the result."""
    for model in Query, Shorter, Longer:
        assert call(model(city="Oslo")) == WEATHER
        assert seen.get_nowait() == (1, {"city"})
    with differing():
        call(OtherDefault(city="Oslo"))
    assert seen.empty()
    assert call(OtherDefault(city="Oslo", days=7)) == WEATHER
    assert seen.get_nowait() == (7, {"city", "days"})


@dataclass
class Seen:
    """The metadata of a handler, and of the one that it has called."""

    own: dict[str, str]
    nested: dict[str, str]


@libevrpc.service
class Relay:
    client = None

    def metadata(self, query: Query, controller) -> Seen:
        own = dict(controller.metadata) | dict(controller.invocation_metadata())
        return Seen(own, self.client.call("Relay.inner"))

    def inner(self, controller) -> dict[str, str]:
        return dict(controller.metadata)

    def weather(self, query: OtherDefault) -> Weather:
        # With the table of its own caller, this call would fail; with its wishes, get an envelope.
        plain = self.client.call("Unimported.plain", {"city": query.city})
        assert plain == WEATHER.model_dump()
        return WEATHER


@pytest.fixture(scope="module", autouse=True)
def _services(shared_site):
    shared_site.server.add_object(VERSIONS[Query]())
    shared_site.server.add_object(VERSIONS[Query](), "Unimported")  # No class has this name.
    shared_site.server.add_object(Relay())


@pytest.fixture(autouse=True)
def _nothing_seen():
    while not seen.empty():
        seen.get()


# -- proxies ----------------------------------------------------------------------------------


@WIRES
@FORMATS
@pytest.mark.parametrize("method", [*UNARY, *STREAMS])
def test_each_kind_of_method_follows_the_rules(site, wire, kind, method):
    proxy = site.client(wire).proxy
    check_rules(lambda query: ask(proxy(VERSIONS[type(query)], content_type=kind), method, query))


@WIRES
@FORMATS
def test_a_client_for_asyncio_follows_the_rules(site, wire, kind):
    with asyncio.Runner() as runner:
        client = site.async_client(wire)
        proxies = {
            m: Awaiting(client.proxy(VERSIONS[m], content_type=kind), runner) for m in MODELS
        }

        async def by_name(query):
            return await client.call("Unimported.plain", query, content_type=kind, result=Weather)

        try:
            for method in "plain", "download", "upload", "chat":
                check_rules(lambda query, method=method: ask(proxies[type(query)], method, query))
            check_rules(lambda query: runner.run(by_name(query)))
        finally:
            runner.run(client.close())


@WIRES
@pytest.mark.parametrize("form", ["future", "broadcast"])
def test_futures_and_broadcasts_follow_the_rules(site, wire, form):
    client = site.client(wire)

    def call(*arguments, **options):
        if form == "future":
            return client.future(*arguments, **options).result()
        [result] = client.broadcast(*arguments, **options).values()
        return result

    check_rules(lambda query: call(client.proxy(VERSIONS[type(query)]).plain, query))
    check_rules(lambda query: call("Unimported.plain", query, result=Weather))


@WIRES
@pytest.mark.parametrize("by_name", [False, True])
def test_a_one_way_call_with_another_default_does_not_run(site, wire, by_name):
    def send(query):
        with site.new_client(wire) as client:  # Closing it waits for the call.
            proxy = client.proxy(VERSIONS[type(query)])
            client.oneway("Unimported.plain" if by_name else proxy.plain, query)

    with site.counting(calls=1, failed=1):
        send(OtherDefault(city="Oslo"))
    send(Longer(city="Oslo", note="a"))
    assert seen.get(timeout=WAIT_S) == (1, {"city", "note"})


@WIRES
def test_compressed_calls_with_metadata_follow_the_rules(site, wire):
    client = site.client(wire)

    def options():
        controller = ClientController(metadata={"tenant": "a"})
        controller.compress_type = CompressType.GZIP
        return {"controller": controller}

    check_rules(lambda query: client.proxy(VERSIONS[type(query)], **options()).plain(query))
    check_rules(lambda query: client.call("Unimported.plain", query, result=Weather, **options()))


@WIRES
def test_a_later_item_of_a_stream_is_checked_too(site, wire):
    queries = [OtherDefault(city="Oslo", days=2), OtherDefault(city="Rome")]
    with differing():
        site.client(wire).proxy(VERSIONS[OtherDefault]).upload(queries)


@WIRES
def test_each_call_of_a_batch_has_its_own_table_and_wishes(site, wire):
    client = site.client(wire)
    futures = [
        client.future(client.proxy(VERSIONS[Query]).batched, Query(city="Oslo")),
        client.future(client.proxy(VERSIONS[OtherDefault]).batched, OtherDefault(city="Oslo")),
        client.future("Unimported.batched", {"city": "Oslo"}),
        client.future("Unimported.batched", {"city": "Oslo"}, result=Weather),
    ]
    with differing():
        futures.pop(1).result()
    assert [each.result() for each in futures] == [WEATHER, WEATHER.model_dump(), WEATHER]


@WIRES
def test_a_busy_connection_keeps_the_calls_with_and_without_the_field_apart(site, wire):
    client = site.client(wire)
    for _ in range(10):  # The data plane shares one head among the requests for a method.
        check_rules(lambda query: client.proxy(VERSIONS[type(query)]).plain(query))
        assert client.call("Forecasts.plain", {"city": "Oslo"}) == WEATHER.model_dump()
        seen.get_nowait()


# -- calls by name ----------------------------------------------------------------------------


@WIRES
@FORMATS
@pytest.mark.parametrize("service", ["Forecasts", "Unimported"])
def test_calls_by_name_follow_the_rules(site, wire, kind, service):
    client, options = site.client(wire), {"content_type": kind, "result": Weather}
    check_rules(lambda query: client.call(f"{service}.plain", query, **options))
    check_rules(lambda query: client.call(f"{service}.batched", query=query, **options))
    check_rules(lambda query: [*client.stream(f"{service}.download", query, **options)].pop())


@WIRES
@FORMATS
def test_a_call_by_name_without_a_class_for_its_result_gets_no_envelope(site, wire, kind):
    call = site.client(wire).call
    assert call("Unimported.plain", Query(city="Oslo"), content_type=kind) == WEATHER.model_dump()
    with differing():
        call("Unimported.plain", OtherDefault(city="Oslo"), content_type=kind)


# -- what handlers see ------------------------------------------------------------------------


@WIRES
@pytest.mark.parametrize("metadata", [{}, {"tenant": "a"}], ids=["alone", "beside others"])
def test_no_handler_sees_the_field(site, wire, metadata, monkeypatch):
    monkeypatch.setattr(Relay, "client", client := site.client(wire))
    query, controller = Query(city="Oslo"), ClientController(metadata=metadata)
    for found in (
        client.proxy(Relay, metadata=metadata).metadata(query),
        client.call("Relay.metadata", query, controller=controller, result=Seen),
    ):
        assert found.own.items() >= metadata.items()
        assert not [key for key in found.own | found.nested if "evrpc" in key]


@WIRES
def test_a_nested_call_does_not_inherit_the_field(site, wire, monkeypatch):
    monkeypatch.setattr(Relay, "client", client := site.client(wire))
    assert client.proxy(Relay).weather(OtherDefault(city="Oslo")) == WEATHER
    assert seen.get_nowait() == (1, {"city"})


# -- other servers ----------------------------------------------------------------------------


@pytest.fixture(scope="module")
def forwarder(tmp_path_factory):
    """Give the address of a server that owns no key."""
    with Fleet(tmp_path_factory.mktemp("fleet")) as fleet:
        owner, other = fleet.server(), fleet.server()
        other.set_ready(False)
        for server in owner, other:
            server.add_object(KEYED[Query]())
            server.start()
        with RpcClient(other.address, timeout_s=WAIT_S) as client:
            client.call("KeyedForecasts.plain", {"city": "Oslo"})
        wait_until(lambda: owner.statistics().calls == 1)
        yield other.address


@WIRES
@FORMATS
def test_a_call_that_is_forwarded_to_the_owner_of_its_key_follows_the_rules(forwarder, wire, kind):
    with RpcClient(forwarder, wire=wire, timeout_s=WAIT_S) as client:
        proxies = {each: client.proxy(KEYED[each], content_type=kind) for each in MODELS}
        for method in "plain", "awaited", "deferred":
            check_rules(lambda query, method=method: ask(proxies[type(query)], method, query))
        options = {"content_type": kind, "result": Weather}
        check_rules(lambda query: client.call("KeyedForecasts.plain", query, **options))
        plain = client.call("KeyedForecasts.plain", {"city": "Oslo"}, content_type=kind)
    assert plain == WEATHER.model_dump()


PROCESSES = """
import sys
from unit_test.contract.test_types_field import VERSIONS, Query, libevrpc

server = libevrpc.RpcServer("127.0.0.1:0", processes=2, drain_s=0)
server.add_object(VERSIONS[Query]())
with server:
    print(*server.process_addresses, flush=True)
    sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="several processes need Linux")
def test_each_process_of_a_server_follows_the_rules():
    command = [sys.executable, "-c", f"import sys; sys.path.append('tools')\n{PROCESSES}"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=ROOT, **pipes) as server:
        addresses = server.stdout.readline().split()
        with RpcClient(f"list://{','.join(addresses)}", timeout_s=WAIT_S) as client:
            same, other = (client.proxy(VERSIONS[each]).plain for each in (Longer, OtherDefault))
            assert list(client.broadcast(same, Longer(city="Oslo")).values()) == [WEATHER] * 2
            errors = client.broadcast_all(other, OtherDefault(city="Oslo")).values()
    assert [each.text.partition(":")[0] for each in errors] == ["query.days"] * 2
