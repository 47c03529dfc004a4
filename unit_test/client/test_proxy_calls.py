"""Futures, one-way calls and broadcasts of a proxy's methods, in both clients."""

import asyncio
import contextlib
import functools
import queue
from collections.abc import Iterator

import pytest

import libevrpc
from libevrpc import RpcClient, RpcError, RpcServer, StatusCode, UsageError, aio
from libevrpc.client.proxy import prepared
from unit_test.support.net import dead_address
from unit_test.support.rpc import WAIT_S

pytestmark = pytest.mark.live


class AbsentError(Exception):
    def __init__(self, key: str) -> None:
        self.key = key


@libevrpc.service(errors=[AbsentError])
class Shelf:
    def __init__(self):
        self.seen = queue.SimpleQueue()

    def take(self, key: str = "all", *, mode: str = "") -> tuple[str, ...]:
        self.seen.put((key, libevrpc.current_controller().metadata))
        if key == "none":
            raise AbsentError(key)
        return key, mode

    async def later(self, key: str) -> tuple[str, ...]:
        return (key,)

    @libevrpc.batched()
    def each(self, key: list[str]) -> list[tuple[str, ...]]:
        return [(each,) for each in key]

    def items(self) -> Iterator[int]:
        yield 1


@libevrpc.service(key="user")
class Baskets:
    def add(self, user: str) -> str:
        return user


class Waiting:
    """Gives the client for asyncio the interface of the blocking one."""

    def __init__(self, client):
        self.proxy = client.proxy
        self._client = client

    def __getattr__(self, name):
        async def run(*arguments, **keywords):
            return await getattr(self._client, name)(*arguments, **keywords)

        return lambda *arguments, **keywords: asyncio.run(run(*arguments, **keywords))

    def result(self, *arguments, **keywords):
        return self.future(*arguments, **keywords)


class Blocking(RpcClient):
    def result(self, *arguments, **keywords):
        return self.future(*arguments, **keywords).result()


@pytest.fixture
def servers():
    with contextlib.ExitStack() as stack:
        made = {}
        for _ in range(2):
            server = RpcServer("127.0.0.1:0", threads=1, drain_s=0)
            server.add_object(shelf := Shelf())
            server.add_object(Baskets())
            made[stack.enter_context(server).address] = shelf
        yield made


@pytest.fixture(params=["blocking-prpc", "blocking-grpc", "asyncio-prpc"])
def connect(request, servers):
    kind, wire = request.param.split("-")

    def make(*addresses, **settings):
        target = "list://" + ",".join(addresses or servers)
        settings |= {"wire": wire, "timeout_s": WAIT_S}
        client = Blocking(target, **settings)
        if kind == "asyncio":
            client = Waiting(aio.RpcClient(target, **settings))
        return stack.enter_context(contextlib.closing(client))

    with contextlib.ExitStack() as stack:
        yield make


def test_every_keyword_goes_to_the_method_and_results_are_converted(connect, servers):
    client = connect()
    shelf = client.proxy(Shelf)
    assert client.result(shelf.take, key="a", mode="all") == ("a", "all")
    for method in shelf.later, shelf.each:
        assert client.result(method, "b") == ("b",)
        assert client.broadcast(method, key="b") == dict.fromkeys(servers, ("b",))
    assert client.broadcast(shelf.take, mode="all") == dict.fromkeys(servers, ("all", "all"))


@pytest.mark.parametrize("form", ["result", "oneway", "broadcast", "broadcast_all"])
def test_options_and_interceptors_are_those_of_an_ordinary_call(connect, servers, form):
    requests = []

    def note(call):
        requests.append((call.request, dict(call.metadata)))
        yield

    address = next(iter(servers))
    client = connect(address, interceptors=[note])
    getattr(client, form)(client.proxy(Shelf, metadata={"tenant": "blue"}).take, "a")
    assert servers[address].seen.get(timeout=WAIT_S) == ("a", {"tenant": "blue"})
    assert requests == [(((), {"key": "a"}), {"tenant": "blue"})]


def test_declared_exceptions_arrive(connect, servers):
    client = connect()
    for form in client.result, client.broadcast:
        with pytest.raises(AbsentError) as raised:
            form(client.proxy(Shelf).take, "none")
        assert raised.value.key == "none"
    client = connect(*servers, dead_address(), retries_max=0)
    found = client.broadcast_all(client.proxy(Shelf).take, "none")
    assert [type(each) for each in found.values()] == [AbsentError, AbsentError, RpcError]
    with pytest.raises(RpcError) as failed:
        client.broadcast(client.proxy(Shelf).later, "a")
    assert failed.value.code is StatusCode.UNAVAILABLE


def test_a_declared_key_routes_the_call(connect, servers):
    client = connect(next(iter(servers)))
    assert client.result(client.proxy(Baskets).add, "ada") == "ada"
    with RpcClient(next(iter(servers))) as client:
        assert prepared(client, client.proxy(Baskets).add, ("ada",), {})[0].key == b"ada"


@pytest.mark.parametrize("form", ["result", "oneway", "broadcast", "broadcast_all"])
def test_wrong_use_is_refused_at_the_call(connect, form):
    client = connect()
    shelf, call = client.proxy(Shelf), getattr(client, form)
    with pytest.raises(UsageError, match=r"Shelf\.items streams"):
        call(shelf.items)
    wrapper = functools.wraps(shelf.take)(lambda: None)
    for foreign in Shelf().take, connect().proxy(Shelf).take, wrapper:
        with pytest.raises(UsageError, match="no method of a proxy that this client"):
            call(foreign)
    with pytest.raises(TypeError, match=r"pass timeout_s to client\.proxy"):
        call(shelf.later, "a", timeout_s=1)
    with pytest.raises(TypeError, match="broadcast_all"):
        call(shelf.later, "a", mode="all")


@pytest.mark.parametrize("form", ["future", "oneway", "broadcast"])
def test_the_spelling_of_a_stub_shows_the_right_one(form):
    with RpcClient(dead_address()) as client, pytest.raises(UsageError, match=rf"client\.{form}\("):
        getattr(client.proxy(Shelf).take, form)("a")
