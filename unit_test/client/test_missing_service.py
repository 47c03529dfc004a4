"""A call goes elsewhere if a listed server lacks its service, but never after it has run."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack
from time import monotonic

import pytest

import libevrpc
from libevrpc import ClientController, RpcClient, RpcError, StatusCode, aio
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.client.missing_service import AVOID_S, reports_missing
from libevrpc.testing import serve


@libevrpc.service(name="missing.Shop")
class Shop:
    def __init__(self, backend=None):
        self._backend, self.runs = backend, 0

    def buy(self) -> int:
        self.runs += 1
        return self._backend.call(BUY) if self._backend else 7

    def items(self) -> Iterator[int]:
        yield 7


class Other:
    def hello(self):
        return 1


BUY = "missing.Shop.buy"


@pytest.fixture
def keep():
    with ExitStack() as stack:
        yield stack.enter_context


@pytest.fixture
def servers(keep):
    return keep(serve(Other())), keep(serve(Shop()))


@pytest.fixture(params=["prpc", "grpc"])
def connect(request, keep):
    """Return a function that makes a client whose first call goes to the first server."""

    def make(*served, kind=RpcClient, **settings):
        target = "list://" + ",".join(each.address for each in served)
        client = kind(target, wire=request.param, balancer="round_robin", **settings)
        return keep(client) if kind is RpcClient else client

    return make


def calls(client, method=BUY, keys=(None,) * 10):
    """Make calls, and return the number of their retries and the servers that have answered."""
    controllers = [ClientController() for _ in keys]
    for key, controller in zip(keys, controllers, strict=True):
        client.call(method, key=key, controller=controller)
    return sum(each.retries for each in controllers), {each.peer for each in controllers}


@pytest.mark.parametrize("keys", [[None] * 10, [str(each) for each in range(60)]])
def test_one_call_is_retried_and_later_ones_avoid_the_server(connect, servers, keys):
    client, asked = connect(*servers), []
    client.route("missing.Shop")[0].refresh = lambda: asked.append(True)
    assert calls(client, keys=keys) == (1, {servers[1].address})
    assert asked


def test_the_server_keeps_the_calls_of_its_own_service(connect, servers):
    client = connect(*servers)
    calls(client)
    assert calls(client, "Other.hello") == (1, {servers[0].address})
    assert calls(client) == (0, {servers[1].address})


@pytest.mark.parametrize("hedged", [False, True])
def test_futures(connect, servers, hedged):
    client = connect(*servers, hedge_after_s=0.001)
    futures = [client.future(BUY, idempotent=hedged) for _ in range(40)]
    assert {each.result() for each in futures} == {7}


def test_coroutines(connect, servers):
    async def main():
        async with connect(*servers, kind=aio.RpcClient) as client:
            return [await client.call(BUY) for _ in range(2)]

    assert asyncio.run(main()) == [7, 7]


def test_streams(connect, servers):
    shop = connect(*servers).proxy(Shop)
    assert [*shop.items(), *shop.items()] == [7, 7]


def test_a_handler_that_passes_the_error_on_is_not_repeated(connect, servers, keep):
    shops = [Shop(servers[0].client) for _ in range(2)]
    client = connect(*(keep(serve(each)) for each in shops))
    for _ in range(4):
        with pytest.raises(RpcError, match=r"no service 'missing\.Shop' here"):
            client.call(BUY)
    assert sum(each.runs for each in shops) == 4


@pytest.mark.parametrize("idempotent", [False, True])
def test_an_error_without_the_mark_repeats_only_idempotent_calls(
    connect, servers, keep, idempotent
):
    client = connect(keep(serve(Shop(connect(servers[0])))), servers[1])
    assert (client.future(BUY, idempotent=idempotent).exception() is None) is idempotent
    assert calls(client) == (0, {servers[1].address})


def test_the_caller_does_not_see_the_mark(connect, servers):
    error = connect(servers[0]).future(BUY).exception()
    assert (type(error), error.details) == (RpcError, {"grpc-status": "12"})


def test_refusals_cost_no_retries(connect, servers, keep):
    client = connect(*(keep(serve(Other())) for _ in range(4)), servers[1], retries_max=1)
    assert calls(client)[1] == {servers[1].address}


@pytest.mark.parametrize("gained", [False, True])
def test_an_avoided_server_is_tried_when_the_others_are_down(connect, servers, gained):
    client = connect(*servers)
    calls(client)
    servers[1].server.stop()
    if gained:
        servers[0].server.add_object(Shop())
    error = client.future(BUY, idempotent=True).exception()
    assert error is None if gained else error.code is StatusCode.UNAVAILABLE


@pytest.mark.parametrize(("method", "retries"), [(BUY, 1), ("Other.absent", 0)])
def test_what_no_server_has_is_unimplemented(connect, keep, method, retries):
    client, controller = connect(keep(serve(Other())), keep(serve(Other()))), ClientController()
    error = client.future(method, controller=controller).exception()
    assert (error.code, controller.retries) == (StatusCode.UNIMPLEMENTED, retries)
    assert client.future(method).exception().code is StatusCode.UNIMPLEMENTED
    assert len(calls(client, "Other.hello")[1]) == 2


def test_a_broadcast_is_not_redirected(connect, servers):
    client = connect(*servers)
    calls(client)
    with pytest.raises(RpcError, match="no service"):
        client.broadcast(BUY)


def test_a_server_that_gains_the_service_is_called_again(connect, servers):
    client = connect(*servers)
    calls(client)
    servers[0].server.add_object(Shop())
    router, later_s = client.route("missing.Shop")[0], monotonic() + AVOID_S
    router.released(router.pick_for("missing.Shop", None, (), later_s)[0], later_s)
    assert len(calls(client)[1]) == 2
    assert not router.redirects


def test_a_server_that_leaves_the_list_during_the_call(connect, servers):
    client = connect(*servers)
    router = client.route("missing.Shop")[0]
    rest = tuple(each for each in router.endpoints() if each.address == servers[1].address)
    router.refresh = lambda: router.update(EndpointSet(rest))
    assert calls(client) == (1, {servers[1].address})


@pytest.mark.parametrize("text", ["[E1001]Fail to find service=Shop", "unknown service Shop"])
def test_the_reports_of_other_projects(text):
    assert reports_missing("Shop", 1001, text)
    assert not reports_missing("Sho", 1001, text)
    assert not reports_missing("Shop", 2001, text)
