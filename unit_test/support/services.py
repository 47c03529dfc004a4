"""Real MariaDB, ZooKeeper and etcd on free loopback ports; the latter also as clusters of three.

The processes are started when first asked for and kept for the session, because a JVM takes
its time; each test gets them mended: the dead started again, the frozen continued, a leader
found. Data of earlier tests are still there: use names of your own. Their logs stand below a
failed test's report. The etcd cluster is kept only for one file.
"""

import os
from collections.abc import Generator, Iterator
from typing import Any

import pytest
from launch import etcd as etcd_kind
from launch import zookeeper as zookeeper_kind
from launch.cluster import Cluster
from launch.etcd import EtcdCluster
from launch.lars import MARIADB, MariaDb
from launch.zookeeper import ZooKeeperCluster

REQUIRED = "LIBEVRPC_TEST_SERVICES"
"""Set to `required` where a missing service is a failure, as in CI."""
NOT_INSTALLED = "not installed: "
"""Begins the reason of each test that `make services` would add."""


def require(lacking: str) -> None:
    """Skip the test if a program is missing; fail it where services are required."""
    if lacking:
        text = f"{NOT_INSTALLED}{lacking}"
        if os.environ.get(REQUIRED) == "required":
            pytest.fail(f"{text}; run `make services`", pytrace=False)
        pytest.skip(text)


@pytest.fixture(scope="session")
def zookeeper_kept(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ZooKeeperCluster]:
    """Give one standalone server for the session."""
    require(zookeeper_kind.missing())
    folder = tmp_path_factory.mktemp("zookeeper")
    with ZooKeeperCluster(folder, 1, zookeeper_kind.SMALL) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def zookeeper_cluster_kept(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ZooKeeperCluster]:
    """Give an ensemble of three for the session."""
    require(zookeeper_kind.missing())
    folder = tmp_path_factory.mktemp("zookeeper-cluster")
    with ZooKeeperCluster(folder, 3, zookeeper_kind.SMALL) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def etcd_kept(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """Give one server for the session."""
    require(etcd_kind.missing())
    with EtcdCluster(tmp_path_factory.mktemp("etcd"), 1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def etcd_cluster_kept(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """Give a cluster of three for one file: its quick heartbeats take CPU time while it idles."""
    require(etcd_kind.missing())
    with EtcdCluster(tmp_path_factory.mktemp("etcd-cluster"), 3) as cluster:
        yield cluster


@pytest.fixture
def zookeeper(zookeeper_kept: ZooKeeperCluster) -> ZooKeeperCluster:
    """Give one ZooKeeper server that answers. `hosts()` is its address."""
    zookeeper_kept.mend()
    return zookeeper_kept


@pytest.fixture
def zookeeper_cluster(zookeeper_cluster_kept: ZooKeeperCluster) -> ZooKeeperCluster:
    """Give three ZooKeeper servers with a leader, to be killed and frozen."""
    zookeeper_cluster_kept.mend()
    return zookeeper_cluster_kept


@pytest.fixture
def etcd(etcd_kept: EtcdCluster) -> EtcdCluster:
    """Give one etcd server that answers. `hosts()` is its address."""
    etcd_kept.mend()
    return etcd_kept


@pytest.fixture
def etcd_cluster(etcd_cluster_kept: EtcdCluster) -> EtcdCluster:
    """Give three etcd servers with a leader, to be killed and frozen."""
    etcd_cluster_kept.mend()
    return etcd_cluster_kept


@pytest.fixture(scope="session")
def mariadb_kept(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MariaDb]:
    """Give one server for the session."""
    require("" if MARIADB else "mariadbd")
    server = MariaDb(tmp_path_factory.mktemp("mariadb"))
    yield server
    server.kill()


@pytest.fixture
def mariadb(mariadb_kept: MariaDb) -> MariaDb:
    """Give a MariaDB server that answers."""
    return mariadb_kept if mariadb_kept.alive else mariadb_kept.start()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Put the services' logs under the report of a test that failed with them."""
    report = yield
    if report.failed:
        given: dict[str, Any] = getattr(item, "funcargs", {})
        for name, each in given.items():
            if isinstance(each, Cluster):
                report.sections.append((f"logs of {name}", each.logs()))
    return report
