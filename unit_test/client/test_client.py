"""`RpcClient`: what it keeps, what it passes to its calls, and what it closes."""

from functools import partial
from unittest.mock import Mock

import pytest

from libevrpc import RpcClient, UsageError
from libevrpc.client import client as module
from unit_test.support.rpc import ECHO, request

pytestmark = pytest.mark.virtual
TARGET = "list://127.0.0.1:1,127.0.0.1:2"
"""No test here sends a call."""


@pytest.fixture
def client():
    with RpcClient(TARGET) as made:
        yield made


@pytest.fixture
def of_one_server():
    """A client that keeps the options of a method before any call has succeeded."""
    with RpcClient("127.0.0.1:1") as made:
        yield made


def options_of(client, method="Foo.x"):
    return client._options_and_request_(method, (), {})[0]


def on_loop(client, world, action):
    """Run `action` on the client's loop, and return the text of its `UsageError`, if any."""
    errors = []

    def job():
        try:
            action()
        except UsageError as error:
            errors.append(str(error))

    client._route_("Foo").settings.loop.post(job)
    world.settle()
    return "".join(errors)


def test_calls_share_their_options_until_the_time_out_changes(of_one_server):
    client = of_one_server
    assert options_of(client) is options_of(client)
    client.timeout_s = 0.5
    assert options_of(client).timeout_s == 0.5


def test_only_so_many_methods_are_kept(of_one_server, monkeypatch):
    client = of_one_server
    monkeypatch.setattr(module, "_SPECS_KEPT_MAX", 2)
    first = options_of(client)
    options_of(client, "Foo.y")
    assert options_of(client) is first
    options_of(client, "Foo.z")
    assert len(client._default_options_) == 1
    assert options_of(client).spec is not first.spec


def test_the_services_of_a_fixed_list_share_their_servers(client):
    assert client.endpoints() == ()
    assert client._route_("Foo") is client._route_("Bar")
    assert client.endpoints() == client.endpoints("Foo") == client.endpoints("Bar") != ()
    assert client.endpoints("Other") == ()
    client.close()
    with pytest.raises(UsageError, match="closed"):
        client._route_("Foo")


@pytest.mark.parametrize("way", ["call", "future", "broadcast"])
@pytest.mark.parametrize("given", [{}, {"idempotent": True}])
def test_a_call_is_idempotent_only_on_request(client, way, given, monkeypatch):
    monkeypatch.setattr(module.outgoing, "run", lambda options, *_: options)
    monkeypatch.setattr(module.outgoing, "start", lambda options, *_: options)
    assert getattr(client, way)("Foo.x", **given).idempotent == bool(given)


def test_a_loop_may_only_make_calls_that_do_not_wait(client, world):
    client.timeout_s = 0.0
    echo = client.stub(ECHO).Echo
    calls = [partial(each, "Foo.x") for each in (client.call, client.oneway, client.broadcast)]
    calls += [partial(each, request("")) for each in (echo, echo.oneway, echo.broadcast)]
    for call in (*calls, partial(client._route_, "Foo", waits=True)):
        assert "would stop the loop" in on_loop(client, world, call)
    futures = (partial(client.future, "Foo.x"), partial(echo.future, request("")))
    for call in (*futures, echo._options_, partial(client._route_, "Foo")):
        assert not on_loop(client, world, call)


@pytest.mark.parametrize("requests", [(), (request(""), request(""))])
def test_a_raw_stream_is_opened_with_one_request(client, requests):
    with pytest.raises(UsageError, match="one request"):
        client.open_stream(client.stub(ECHO).Echo, *requests)


def test_hedges_are_a_percentage_of_the_calls_and_one_more():
    with RpcClient(TARGET, hedge_percent=25) as client:
        router = client._route_("Foo").router
        for _ in range(8):
            router.count_hedged(10.0)
        assert sum(router.may_hedge((), 10.0) for _ in range(20)) == 3


def test_retries_are_a_percentage_of_the_calls_and_a_hundred_more():
    with RpcClient(TARGET, retry_budget_percent=25) as client:
        router = client._route_("Foo").router
        for _ in range(8):
            router.pick(None, (), 10.0)
        assert sum(router.take_credit(10.0) for _ in range(120)) == 102


def test_the_router_reaches_its_registry_until_the_close(client, monkeypatch):
    resolver = Mock(spec=["start", "refresh", "error_state", "close"])
    monkeypatch.setattr(module, "open_resolver", lambda *_: resolver)
    router = client._route_("Foo").router
    router.ask_registry(10.0)
    router.registry_error()
    client.close()
    client.close()
    assert [each[0] for each in resolver.method_calls] == [
        "start",
        "refresh",
        "error_state",
        "close",
    ]


@pytest.mark.parametrize("is_on_loop", [False, True])
def test_closing_gives_one_way_calls_a_second_except_on_a_loop(client, world, is_on_loop):
    waits_s = []
    client._route_("Foo").router.drain_oneway = lambda until_s: waits_s.append(
        until_s - world.now_s
    )
    if is_on_loop:
        on_loop(client, world, client.close)
    else:
        client.close()
    assert waits_s == pytest.approx([0.0 if is_on_loop else 1.0], abs=0.005)
