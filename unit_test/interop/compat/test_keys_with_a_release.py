"""Services with a key beside the clients and centers of 0.4.0, which know no keys."""

import contextlib
import re

import pytest

from libevrpc import RpcClient, RpcError, RpcServer
from unit_test.interop.compat.test_rolling_upgrade import MixedCluster
from unit_test.support.fleets import KEYS, Counter, Store, fails, owners_among
from unit_test.support.rpc import WAIT_S, Foo, wait_until

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.timeout(240)]

RELEASE = "29d18b33"
CLIENT = """
import sys, libevrpc
@libevrpc.service
class Counter:
    def add(self, user: str) -> int: ...
clients = [libevrpc.RpcClient(sys.argv[1], timeout_s=20.0, wire=each) for each in ("prpc", "grpc")]
print(libevrpc.__file__, flush=True)
for _ in sys.stdin:
    counts = set()
    for key in sys.argv[2:]:
        clients[0].call("Counter.add", key, key=key)
        clients[0].proxy(Counter).add(key)
        counts.add(clients[1].proxy(Counter).add(key))
    print(*counts, flush=True)
"""


@pytest.fixture
def stack():
    with contextlib.ExitStack() as made:
        yield made


def serve(stack, cluster, store):
    """Start a server with the counter and a service without a key."""
    service = Counter(store)
    service.server = RpcServer("127.0.0.1:0", registry=cluster.target(), report_s=0.1)
    service.server.add_object(service)
    service.server.add_object(Foo())
    service.server.start()
    stack.callback(service.server.stop, 0.0)
    service.address = service.server.address
    return service


def change_version(cluster):
    cluster.stop(1)
    cluster.old ^= {1}
    cluster.restart(1)


def test_an_old_client_counts_right_through_a_rolling_restart(tmp_path, stack):
    def counts():
        client.stdin.write(b"\n")
        client.stdin.flush()
        return client.first_line()

    cluster, store = MixedCluster(tmp_path, RELEASE, size=1), Store()
    cluster.old.clear()
    stack.enter_context(cluster)
    services = [serve(stack, cluster, store) for _ in range(2)]
    cluster.await_servers(*(each.address for each in services))
    client = cluster.run(True, "-c", CLIENT, cluster.target(), *KEYS)
    assert client.said.startswith(str(cluster.packages))
    assert counts() == "3"
    for expected in ("6", "9"):
        services.append(serve(stack, cluster, store))
        services.pop(0).server.stop()
        assert counts() == expected
    assert not store.faults


def test_hold_refuses_under_old_centers_and_works_while_they_are_upgraded(tmp_path, stack, caplog):
    def outcome(proxy):
        try:
            return proxy.read("ada")
        except RpcError as error:
            return error.code.name

    def all_get(expected):
        wait_until(lambda: {*map(outcome, direct)} == {expected}, what=cluster.logs)

    cluster, store = stack.enter_context(MixedCluster(tmp_path, RELEASE, size=1)), Store()
    services = [serve(stack, cluster, store) for _ in range(2)]
    addresses = [each.address for each in services]
    cluster.await_servers(*addresses)
    cluster_id = cluster.map(1).cluster_id
    client, *others = (
        stack.enter_context(RpcClient(each, timeout_s=WAIT_S))
        for each in (cluster.target(), *addresses)
    )
    counter, direct = client.proxy(Counter), [each.proxy(Counter) for each in others]
    with fails("FAILED_PRECONDITION", "0.4.0 or earlier; upgrade all centers"):
        counter.add("ada")
    wait_until(lambda: "upgrade all centers" in caplog.text)
    assert len({counter.where("ada") for _ in range(10)}) == 1
    assert not store.fences

    change_version(cluster)
    all_get(0)
    owners_among(counter.where, *services)
    assert [each.add("ada") for each in (counter, *direct)] == [1, 2, 3]

    change_version(cluster)  # a rollback, with the data folder
    store.loaded.clear()
    all_get("FAILED_PRECONDITION")
    cluster.await_servers(*addresses)
    assert cluster.map(1).cluster_id == cluster_id
    services.append(serve(stack, cluster, store))
    cluster.await_servers(*(each.address for each in services))
    assert client.call("Foo.add", 1, 2) == 3

    change_version(cluster)
    wait_until(lambda: all(outcome(each) in (0, 3) for each in direct))
    owners_among(counter.where, *services)
    assert not store.faults
    assert not re.findall(".*(?:junk|damaged|Traceback).*", cluster.logs())
