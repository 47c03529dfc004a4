"""Centers as processes, all restored from copies of their folders under running clients."""

import shutil
from pathlib import Path

import pytest

from libevrpc import RpcClient
from libevrpc.cluster.clustermap import ClusterMap
from unit_test.interop.clusters import CALM, Cluster, wait_until

pytestmark = [pytest.mark.live, pytest.mark.slow]

ACCEPTED_S = 10.0
"""Time limit for what takes a second on an idle machine."""
WARNING = "the disks of the centers are old"


def served(cluster: Cluster) -> ClusterMap:
    found = cluster.map(cluster.leader())
    assert found is not None
    return found


def copy_disks_and_go_on(cluster: Cluster) -> ClusterMap:
    """Copy the disks, change the epoch three times, start a server, and return the map with it."""
    cluster.leader()
    for center in cluster.ids:
        data, copy = cluster.folder / f"data-{center}", cluster.folder / f"copy-{center}"
        shutil.copytree(data, copy, ignore=shutil.ignore_patterns("*.new"))  # a write under way
    for _ in range(3):
        epoch, leader = served(cluster).epoch, cluster.leader()
        cluster.stop(leader)
        cluster.restart(leader)
        for center in cluster.ids:  # one that has just started still serves its old map
            cluster.newer_epoch(epoch, [center])
    cluster.await_servers(cluster.server()[1])
    return served(cluster)


def restore_disks(cluster: Cluster) -> None:
    for center in cluster.ids:
        cluster.stop(center)
    for center in cluster.ids:
        shutil.rmtree(cluster.folder / f"data-{center}")
        (cluster.folder / f"copy-{center}").rename(cluster.folder / f"data-{center}")
    cluster.start_all()


def test_clients_follow_centers_that_were_restored_from_old_disks(tmp_path: Path) -> None:
    with Cluster(tmp_path, settings=CALM) as cluster:
        held, first = copy_disks_and_go_on(cluster), cluster.servers[0]
        with RpcClient(cluster.target(), state_dir=str(tmp_path / "client")) as client:
            assert client.call("Echo.pid") == first.pid
            # It may know an earlier map than the client, and would cause a step of its own.
            first.kill()
            restore_disks(cluster)
            _, address = cluster.server()
            wait_until(
                lambda: address in [each.address for each in client.endpoints("Echo")],
                ACCEPTED_S,
                cluster.logs,
            )
        now = served(cluster)
        assert now.epoch > held.epoch
        assert now.version > held.version
        assert cluster.logs().count(WARNING) == 1


def test_a_server_moves_a_restored_center_above_the_epoch_that_it_knows(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, CALM) as cluster:
        held = copy_disks_and_go_on(cluster)
        restore_disks(cluster)
        wait_until(lambda: cluster.epoch(1) > held.epoch, what=cluster.logs)
        assert WARNING in cluster.logs()
