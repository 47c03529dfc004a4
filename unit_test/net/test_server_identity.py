"""A caller refuses a server of `keygen` that has another identity than the registered one."""

import queue
from contextlib import ExitStack
from dataclasses import replace

import pytest
import trustme

from libevrpc import RpcClient, RpcError, RpcServer
from libevrpc.net.addresses import IDENTITY, SERVER_NAME
from libevrpc.net.certificates import identity_of_file
from unit_test.registry.fake_center import FakeCenter, map_of
from unit_test.support.fleets import KEYS, Counter, Fleet, Store
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live
AUTHORITY = trustme.CA()


class Stock:
    def __init__(self):
        self.calls = 0

    def count(self):
        self.calls += 1
        return self.calls


@pytest.fixture
def files(tmp_path):
    """Give a function that returns the TLS settings for a certificate with some names."""

    def write(*names):
        issued, path = AUTHORITY.issue_cert(*names), str(tmp_path / "holder-") + str(hash(names))
        issued.private_key_and_cert_chain_pem.write_to_path(path)
        AUTHORITY.cert_pem.write_to_path(ca_path := str(tmp_path / "ca.pem"))
        return {"tls_cert_file": path, "tls_ca_file": ca_path}

    return write


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


def serve(stack, service, **settings):
    server = RpcServer("127.0.0.1:0", drain_s=0, **settings)
    server.add_object(service)
    return stack.enter_context(server).address


def stock_map(version, address, *tags):
    found = map_of(1, version, address, service="Stock")
    return replace(found, servers=(replace(found.servers[0], tags=tags),))


@pytest.fixture
def shop(stack, files, tmp_path):
    """Give a center, and a function that makes a client of it."""
    center = FakeCenter(queue.SimpleQueue())
    host = stack.enter_context(RpcServer("127.0.0.1:0", drain_s=0))
    host.add_service(center)

    def client(**settings):
        usual = {"tls_server_name": SERVER_NAME, "registry_tls": "off", "retries_max": 0}
        given = usual | files("shop") | {"state_dir": str(tmp_path)} | settings
        return RpcClient(f"center://{host.address}", timeout_s=WAIT_S, **given)

    return center, client


@pytest.mark.parametrize(
    ("names", "identity"),
    [
        (["stock", SERVER_NAME, "host.test"], "stock"),
        ([SERVER_NAME, "127.0.0.1", "*.shop.test", "stock"], "stock"),
        ([SERVER_NAME], ""),
        (["stock"], ""),
    ],
)
def test_the_identity_is_the_first_host_name_beside_the_shared_one(files, names, identity):
    assert identity_of_file(files(*names)["tls_cert_file"]) == identity


def test_a_file_without_alternative_names_has_no_identity(files, tmp_path):
    assert identity_of_file(files("stock")["tls_ca_file"]) == ""
    assert identity_of_file(str(tmp_path / "missing")) == ""


@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_another_identity_gets_no_request_also_from_a_stored_map(stack, files, shop, wire):
    center, client = shop
    address = serve(stack, posing := Stock(), **files("orders", SERVER_NAME))
    for center.map, center.ready in (
        (stock_map(1, address, f"{IDENTITY}stock"), True),
        (None, False),
    ):
        with client(wire=wire) as caller, pytest.raises(RpcError) as failed:
            caller.call("Stock.count", timeout_s=WAIT_S if center.ready else 0.7)
        assert "identity orders, but stock has registered" in failed.value.text
    assert posing.calls == 0


def test_a_connection_is_checked_again_when_its_address_gets_another_identity(stack, files, shop):
    center, client = shop
    address = serve(stack, Stock(), **files("orders", SERVER_NAME))
    center.map = stock_map(1, address)  # A server of 0.5.0 announces no identity.
    with client() as caller:

        def publish(version, identity):
            center.map = stock_map(version, address, IDENTITY + identity)
            center.polls.get(timeout=WAIT_S).reply(center.answer())
            wait_until(lambda: caller.endpoints("Stock")[0].tags == (IDENTITY + identity,))

        assert caller.call("Stock.count") == 1
        publish(2, "orders")
        assert caller.call("Stock.count") == 2
        publish(3, "stock")
        with pytest.raises(RpcError, match="identity orders"):
            caller.call("Stock.count")


def test_a_proxy_with_a_certificate_of_its_own_is_accepted(stack, files, shop):
    center, client = shop
    center.map = stock_map(1, serve(stack, Stock(), **files("proxy.test")), f"{IDENTITY}stock")
    with client(tls_server_name="proxy.test") as caller:
        assert caller.call("Stock.count") == 1


@pytest.mark.slow
def test_a_server_announces_its_identity(tmp_path, files):
    with Fleet(tmp_path) as fleet:
        fleet.serve(Stock(), **files("stock", SERVER_NAME))
        client = fleet.client(tls_server_name=SERVER_NAME, registry_tls="off", **files("shop"))
        assert client.call("Stock.count") == 1
        assert {each.tags for each in client.endpoints("Stock")} == {(f"{IDENTITY}stock",)}


@pytest.mark.slow
def test_no_call_is_forwarded_to_another_identity_on_a_shared_host(
    stack, files, tmp_path, monkeypatch
):
    monkeypatch.setattr("libevrpc.server.keys.detours.UNREACHABLE_S", 0.1)
    stock = files("stock", SERVER_NAME, "127.0.0.1")
    address = serve(stack, Counter(Store()), **files("orders", SERVER_NAME, "127.0.0.1"))
    with Fleet(tmp_path) as fleet:
        first = fleet.serve(Counter(Store()), **stock)
        fleet.serve(Counter(Store()), advertise=address, **stock)
        counter = fleet.client(first.address, **files("shop")).proxy(Counter)

        def call_all():
            return not all(map(counter.where, KEYS))

        with pytest.raises(RpcError, match="its owner takes no calls"):
            wait_until(call_all)
