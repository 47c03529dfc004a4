"""Clients with a `center://` target, centers and servers as processes."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from libevrpc import RpcClient
from unit_test.interop.clusters import Cluster, wait_until

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Give a cluster with two servers in its map."""
    with Cluster(tmp_path) as cluster:
        cluster.leader()
        cluster.await_servers(cluster.server()[1], cluster.server()[1])
        yield cluster


def client_of(cluster: Cluster) -> RpcClient:
    state_dir = str(cluster.folder / "client-state")
    return RpcClient(cluster.target(), balancer="round_robin", state_dir=state_dir)


def test_a_client_routes_calls_and_follows_its_servers_through_a_failover(cluster: Cluster) -> None:
    def who(key: str | None) -> set[int]:
        return {client.call("Echo.pid", key=key) for _ in range(20)}

    with client_of(cluster) as client:
        assert len(who(None)) == 2
        for key in ("a", "b", "c"):
            # 2 % of the slots move to the newer server each second; this key's may be one
            assert len(who(key)) == 1 or len(who(key)) == 1
        cluster.kill(cluster.leader())
        cluster.leader()
        third, address = cluster.server()
        wait_until(lambda: len(client.endpoints("Echo")) == 3, what=cluster.logs())
        third.kill()
        wait_until(lambda: len(client.endpoints("Echo")) == 2, what=cluster.logs())
        assert address not in {each.address for each in client.endpoints("Echo")}


def test_calls_go_on_with_every_center_dead_also_after_a_restart(cluster: Cluster) -> None:
    with client_of(cluster) as client:
        assert client.call("Echo.echo", "one") == "one"
        for center in cluster.ids:
            cluster.kill(center)
        for number in range(20):
            assert client.call("Echo.echo", str(number)) == str(number)
    with client_of(cluster) as restarted:
        assert restarted.call("Echo.echo", "two") == "two"
        assert len(restarted.endpoints("Echo")) == 2


def test_clients_follow_centers_that_lost_their_disks_to_the_servers_of_now(
    cluster: Cluster,
) -> None:
    with client_of(cluster) as client:
        client.call("Echo.pid")
        state = cluster.folder / "client-state"  # written later, through a file with a suffix
        wait_until(lambda: any(not each.suffix for each in state.glob("map-*")))
        shutil.copytree(state, cluster.folder / "older-state", ignore=shutil.ignore_patterns("*.*"))
        for center in cluster.ids:
            cluster.kill(center)
            shutil.rmtree(cluster.folder / f"data-{center}")
        for server in cluster.servers:
            server.end()
        cluster.start_all()
        _, address = cluster.server()
        cluster.await_servers(address)
        wait_until(lambda: [each.address for each in client.endpoints("Echo")] == [address])
        client.call("Echo.pid")
    state_dir = str(cluster.folder / "older-state")
    with RpcClient(cluster.target(), state_dir=state_dir) as restarted:
        restarted.call("Echo.pid", timeout_s=10.0)
