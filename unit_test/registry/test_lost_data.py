"""Running servers and clients follow a real ZooKeeper or etcd that returns without its data."""

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from launch import etcd
from launch import zookeeper as zookeeper_kind
from launch.cluster import Cluster

from libevrpc.registry.announcement import Announcement
from libevrpc.registry.backends.etcd import adapter as etcd_adapter
from libevrpc.registry.backends.etcd import gateway as etcd_gateway
from libevrpc.registry.backends.zookeeper import session as zookeeper_session
from libevrpc.registry.base import Registrar, open_registrar, open_resolver
from libevrpc.registry.targets import Target, parse_target
from libevrpc.settings import ClientSettings, ServerSettings
from unit_test.registry.contract.harness import Watched, load
from unit_test.registry.zookeeper.tree import announcing, beat_until, plain_client, target_of
from unit_test.support.services import require

pytestmark = [pytest.mark.live, pytest.mark.slow]

SERVICES = ("a.B", *(f"a.C{number}" for number in range(20)))
"""Many, so that the old registry has made more changes than the new one will."""
OLD, NEW = "127.0.0.1:1", "127.0.0.1:2"


def lose_data(cluster: Cluster) -> None:
    cluster.nodes[1].kill()
    shutil.rmtree(cluster.folder / f"{cluster.kind}-data-1")
    cluster.mend()


@contextmanager
def registered(target: Target, server: Announcement) -> Iterator[Registrar]:
    with closing(open_registrar(target, ServerSettings())) as registrar:
        registrar.start(server, load)
        yield registrar


def require_recovery(cluster: Cluster, target: Target) -> None:
    """Check that a server registers again, and that a client sees changes after the loss."""
    view = Watched(open_resolver(target, "a.B", ClientSettings()))
    with closing(view.resolver), registered(target, Announcement(OLD, SERVICES)) as server:
        view.until_addresses(OLD)
        lose_data(cluster)
        server.update(Announcement(OLD, SERVICES, weight=2.0))
        with registered(target, Announcement(NEW, ("a.B",))):
            view.until(lambda: [each.weight for each in view.now] == [2.0, 1.0], "both are listed")


def test_etcd_returns_as_another_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    require(etcd.missing())
    monkeypatch.setattr(etcd_gateway, "OTHER_CLUSTER_AFTER_S", 0.1)
    monkeypatch.setattr(etcd_adapter, "REOPEN_S", 0.1)
    with etcd.EtcdCluster(tmp_path, 1, etcd.FAST) as cluster:
        cluster.token = "restored"
        require_recovery(cluster, parse_target(f"etcd://{cluster.hosts()}"))


@pytest.fixture
def keeper(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    require(zookeeper_kind.missing())
    monkeypatch.setattr(zookeeper_session, "GRACE_MAX_S", 1.0)
    with zookeeper_kind.ZooKeeperCluster(tmp_path, 1, zookeeper_kind.SMALL) as cluster:
        yield cluster


def test_zookeeper_returns_empty(keeper: Cluster) -> None:
    require_recovery(keeper, target_of(keeper.hosts()))


def test_a_node_of_the_new_zookeeper_is_not_taken_for_a_predecessors(
    zookeeper: zookeeper_kind.ZooKeeperCluster,
) -> None:
    path = f"/anew/a.B/{OLD}"
    with (
        announcing(target_of(zookeeper.hosts(), root="/anew"), Announcement(OLD, ("a.B",))) as own,
        plain_client(zookeeper.hosts()) as other,
    ):
        other.delete(path)
        other.create(path, b"other", ephemeral=True)
        own._started_at = 1 << 60  # noqa: SLF001 - a transaction of the lost data
        own._session().renew()  # noqa: SLF001
        beat_until(own, own.standby_for)
        assert other.get(path)[0] == b"other"
