"""A broadcast runs once in every process of a server, or fails."""

import contextlib

import pytest

import libevrpc
from libevrpc import RpcClient, RpcError, RpcServer, StatusCode
from libevrpc.balancing.endpoints import EndpointSet
from unit_test.server.test_moves import Processes, Work
from unit_test.support.net import dead_address
from unit_test.support.rpc import WAIT_S

pytestmark = pytest.mark.live
wires = pytest.mark.parametrize("wire", ["prpc", "grpc"])


@pytest.fixture
def processes():
    with Processes() as made:
        yield made


def runs(processes):
    return [len(each.ran) for each in processes.works]


@wires
def test_the_shared_port_refuses_it_with_the_remedy(processes, wire):
    client = processes.client(processes.address, wire=wire)
    with pytest.raises(RpcError, match="spread_processes=True") as raised:
        client.broadcast("Work.who")
    assert raised.value.code is StatusCode.FAILED_PRECONDITION
    assert runs(processes) == [0, 0]
    client = processes.client(f"list://{processes.address},{','.join(processes.own)}", wire=wire)
    found = client.broadcast("Work.who", mode="all")
    assert isinstance(found.pop(processes.address), RpcError)
    assert (list(found.values()), runs(processes)) == ([1, 2], [1, 1])


def test_the_first_call_of_a_client_that_spreads_reaches_all(processes, monkeypatch):
    monkeypatch.setattr("libevrpc.client.processes._PATIENCE_S", WAIT_S)
    client = processes.client(processes.address, spread_processes=True)
    assert client.broadcast(client.proxy(Work).who) == dict(zip(processes.own, [1, 2], strict=True))
    assert runs(processes) == [1, 1]


@wires
def test_a_process_that_is_not_listed_is_an_error(processes, wire):
    first = processes.own[0]
    client = processes.client(first, wire=wire)
    with pytest.raises(RpcError, match=f"process 2 beside {first} was not called"):
        client.broadcast("Work.who")
    result, error = client.broadcast_all(client.proxy(Work).each, False).values()
    assert (result, error.code) == (1, StatusCode.UNAVAILABLE)
    processes.servers[1].stop()
    assert client.broadcast("Work.who") == {first: 1}


def test_a_process_that_cannot_be_reached_has_one_error(processes):
    client = processes.client(f"list://{processes.own[0]},{dead_address()}")
    result, error = client.broadcast("Work.who", mode="all").values()
    assert (result, error.code) == (1, StatusCode.UNAVAILABLE)


def test_a_stored_list_yields_to_the_registry(processes, monkeypatch):
    monkeypatch.setattr("libevrpc.client.broadcast._REGISTRY_WAIT_S", WAIT_S)
    client = processes.client()
    router = client._route_("Work").router
    listed = router.endpoints()
    router.registry_answered.clear()
    router.update(EndpointSet(listed[:1], remembered=True))
    wait = router.registry_answered.wait
    router.registry_answered.wait = lambda s: router.update(EndpointSet(listed)) or wait(s)
    assert list(client.broadcast("Work.who").values()) == [1, 2]


def test_servers_refuse_it_for_a_key_whose_class_the_client_lacks():
    @libevrpc.service(key="user")
    class Baskets:
        def add(self, user: str) -> None: ...

    with contextlib.ExitStack() as stack:
        addresses = []
        for _ in range(2):
            server = RpcServer("127.0.0.1:0", threads=1, drain_s=0)
            server.add_object(Baskets(), name="Unimported")
            addresses.append(stack.enter_context(server).address)
        client = stack.enter_context(RpcClient("list://" + ",".join(addresses)))
        with pytest.raises(RpcError, match="declares a key"):
            client.broadcast("Unimported.add", "ada")
