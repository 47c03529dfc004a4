"""Real registries that require TLS, a client certificate and, where they can, a user or token."""

import json
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from launch import etcd, zookeeper
from launch.certificates import ServerFiles
from launch.consul import CONSUL, ConsulAgent

from libevrpc import HttpRegistry, RpcServer
from libevrpc.config.credentials import write_secret
from unit_test.registry.etcd.plain import spelled
from unit_test.registry.secured.issuer import with_options
from unit_test.support.services import require


@dataclass(frozen=True)
class Secured:
    """A running registry.

    Attributes:
        target: without options for TLS.
        address: of its TLS port, as in the target.
    """

    target: str
    address: str

    def naming(self, service: str) -> str:
        """Return the target with a service, if it can have one."""
        if self.target.startswith("http"):
            return self.target
        return self.target.replace(self.address, f"{self.address}/{service}")


def enable_users(cluster: etcd.EtcdCluster) -> None:
    """Turn authentication on. The user `app` has the password `pw`, and the keys of libevrpc."""

    def ask(path: str, **body: object) -> None:
        answer = cluster.ask(1, "POST", f"/v3/auth/{path}", json.dumps(body))
        assert "header" in answer, answer

    for name in ("root", "app"):
        ask("user/add", name=name, password="pw")
        ask("role/add", name=name)
        ask("user/grant", user=name, role=name)
    for root in ("/libevrpc", "/_tinyrpc_"):
        keys = {"key": spelled(f"{root}/"), "range_end": spelled(f"{root}0")}
        ask("role/grant", name="app", perm={"permType": "READWRITE", **keys})
    ask("enable")


class QuickEtcd(etcd.EtcdCluster):
    """Checks passwords with the least work, so that a busy machine answers in time."""

    def command(self, node: int) -> tuple[list[str], dict[str, str]]:
        return [*super().command(node)[0], "--bcrypt-cost", "4"], {}


@contextmanager
def _etcd(folder: Path, files: ServerFiles) -> Iterator[Secured]:
    require(etcd.missing())
    with QuickEtcd(folder, 1, etcd.FAST, files) as cluster:
        enable_users(cluster)
        write_secret(folder / "user", "etcd", "app:pw")
        address = cluster.hosts()
        yield Secured(with_options(f"etcd://{address}", auth_file=folder / "user"), address)


@contextmanager
def _consul(folder: Path, files: ServerFiles) -> Iterator[Secured]:
    if not CONSUL:  # also where other services are required: Debian has no package
        pytest.skip("not installed: consul (installing it needs micromamba)")
    agent = ConsulAgent(folder, files)
    write_secret(folder / "token", "Consul", agent.token)
    try:
        address = agent.start().address
        yield Secured(with_options(f"consul://{address}", auth_file=folder / "token"), address)
    finally:
        agent.kill()


@contextmanager
def _zookeeper(folder: Path, files: ServerFiles) -> Iterator[Secured]:
    require(zookeeper.missing())
    write_secret(folder / "user", "ZooKeeper", "app:pw")
    with zookeeper.ZooKeeperCluster(folder, 1, zookeeper.SMALL, files) as cluster:
        address = cluster.secure_address(1)
        yield Secured(with_options(f"zk://{address}", auth_file=folder / "user"), address)


@contextmanager
def _http(folder: Path, files: ServerFiles) -> Iterator[Secured]:
    own = {"tls_ca_file": files.ca, "tls_cert_file": files.cert, "tls_key_file": files.key}
    host = RpcServer("127.0.0.1:0", threads=1, drain_s=0.0, **own)
    with HttpRegistry(host), host:
        yield Secured(f"http://{host.address}/_tinyrpc_/registry", host.address)


START: dict[str, Callable[[Path, ServerFiles], AbstractContextManager[Secured]]] = {
    "etcd": _etcd,
    "consul": _consul,
    "zookeeper": _zookeeper,
    "http": _http,
}
