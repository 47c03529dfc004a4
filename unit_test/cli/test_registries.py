"""`libevrpc` on targets that are registries."""

import json
import uuid
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from launch.etcd import EtcdCluster

from libevrpc import RpcClient, RpcServer
from libevrpc.server.http_registry import HttpRegistry
from unit_test.registry.etcd.plain import put
from unit_test.support.rpc import WAIT_S

pytestmark = pytest.mark.live


def test_servers_of_a_file_are_called_and_listed(run: Any, serving: Any, tmp_path: Path) -> None:
    path = tmp_path / "servers.json"
    path.write_text(json.dumps([{"address": serving.address, "services": ["Foo"]}]))
    called = run("call", f"file://{path}", "Foo.Sum", "-d", "[1, 2]")
    assert (called.status, called.out.strip()) == (0, "3")
    assert "Foo  (plain object)" in run("list", f"file://{path}").out.splitlines()


@pytest.mark.parametrize(
    ("target", "right"),
    [
        ("zk://127.0.0.1:1?root=/r", "zk://127.0.0.1:1/package.Service?root=/r"),
        ("zk://127.0.0.1:1?layout=mprpc", "zk://127.0.0.1:1/package.Service?layout=mprpc"),
        ("etcd://127.0.0.1:1", "etcd://127.0.0.1:1/package.Service"),
        (
            "etcd://127.0.0.1:1?layout=libevrpc",
            "etcd://127.0.0.1:1/package.Service?layout=libevrpc",
        ),
    ],
)
def test_a_registry_without_a_list_needs_a_service(run: Any, target: str, right: str) -> None:
    done = run("list", target)
    assert done.status == 2
    assert f"name a service to list, such as {right}" in done.err


def test_a_layout_without_services_is_listed_without_one(
    run: Any, serving: Any, etcd: EtcdCluster
) -> None:
    root = f"/{uuid.uuid4().hex}"
    target = f"etcd://{etcd.address(1)}?layout=tinyrpc&root={root}"
    put(etcd.address(1), f"{root}/tcp@{serving.address}", f"tcp@{serving.address}")
    done = run("list", target)
    assert (done.status, done.err) == (0, "")
    assert "Foo  (plain object)" in done.out.splitlines()


class Named:
    def __init__(self, name: str) -> None:
        self._name = name

    def name(self) -> str:
        return self._name


@pytest.fixture(params=["file", "http", "etcd", "zk"])
def shops(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """Give the target of a registry with three servers, each of another service."""
    path, root = tmp_path / "servers.json", uuid.uuid4().hex
    with ExitStack() as stack:
        registry = ""
        if request.param == "http":
            host = stack.enter_context(RpcServer("127.0.0.1:0", wires=["http"]))
            stack.enter_context(HttpRegistry(host))
            registry = f"http://{host.address}/_tinyrpc_/registry"
        elif request.param != "file":
            cluster = request.getfixturevalue("etcd" if request.param == "etcd" else "zookeeper")
            registry = f"{request.param}://{cluster.address(1)}?root=/{root}"
        records = []
        names = ("shop.Cart", "shop.Stock", "depot.Stock")
        for name in names:
            server = RpcServer("127.0.0.1:0", registry=registry, threads=1)
            server.add_object(Named(name), name=name)
            stack.enter_context(server)
            stack.callback(server.stop, 0.0)
            records.append({"address": server.address, "services": [name]})
        path.write_text(json.dumps(records))
        target = registry or f"file://{path}"
        with RpcClient(target, timeout_s=WAIT_S) as client:
            for name in names:  # waits until it is registered
                client.call(f"{name}.name")
        yield target


@pytest.mark.slow
def test_each_service_is_found_by_its_full_and_its_short_name(run: Any, shops: str) -> None:
    for name in ("shop.Cart", "shop.Stock", "depot.Stock") * 2:
        assert run("call", shops, f"{name}/name", "--json").json == name
    assert run("call", shops, "Cart.name", "--json").json == "shop.Cart"
    assert run("bench", shops, "Cart.name", "-n", "2", "--json").json["failed"] == 0


@pytest.mark.slow
def test_an_unknown_service_is_named_with_the_known_ones(run: Any, shops: str) -> None:
    for command in ("call", "bench"):
        error = run(command, shops, "shop.Card/name", "--json").json["error"]
        assert error["errno"] == 1001
        assert "service shop.Card " in error["text"]
        assert error["text"].endswith(": depot.Stock, shop.Cart, shop.Stock")
    assert run("call", shops, "Stock.name").err.endswith(": depot.Stock, shop.Stock")
    assert "is a service: name a method too" in run("call", shops, "shop.Cart").err
