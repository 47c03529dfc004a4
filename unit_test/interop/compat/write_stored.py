"""Write what our processes store: one sample of each format, by running them.

PYTHONPATH=tools python unit_test/interop/compat/write_stored.py FOLDER

`stored/` was written so by the packages of commit 6495a93, which had no Lars, and each
`stored_COMMIT/` by those of its commit (its checkout in `PYTHONPATH`); e0184ad had no steering, and
34c4a97c no rounds and no patches. From 93a85fa3 on, a record that is copied while its center runs
has format 3, and that of the stopped center in `other/` has format 2. From 29d18b33 on, there are
a saved description and the folders of `keygen`, without keys and certificates. Of e5bba454, only
these folders are kept. The addresses are part of what is stored; they are loopback addresses that
no other test uses.
"""

import contextlib
import json
import shutil
import sys
import tempfile
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fuzz.records import sample_records
from launch.process import wait_until

from center.embed import CenterNode
from center.store import Store
from libevrpc import HttpRegistry, RpcClient, RpcServer, lars, service, testing
from libevrpc.cli.main import main

HOSTS = ("127.64.95.93", "127.64.95.94")
CENTERS = [f"{host}:8899" for host in HOSTS]
CENTERS_TARGET = f"center://{CENTERS[0]}"
SERVER = f"{HOSTS[0]}:9998"
REGISTRY = f"{HOSTS[0]}:9999"
REGISTRY_TARGET = f"http://{REGISTRY}/_tinyrpc_/registry"
FILES = {
    "center-1/record": SERVER,
    "center-2/record": SERVER,
    "registry.state": SERVER,
    "state/list-*": SERVER,
    "state/map-*": SERVER,
    "state/places-*": CENTERS[1],
}
"""What is there in the end, and an address that each has then."""


class Foo:
    """The service that everything stored is about."""

    def add(self, one: int, two: int) -> int:
        return one + two


@dataclass(frozen=True)
class Source:
    host: str = "db"
    password: str = field(default="made-up-1", repr=False)


@dataclass
class Query:
    source: Source = Source(password="made-up-2")
    rows: int = 10


@service
class Reports:
    """The service of the saved description. Release 0.4.0 has saved its hidden defaults too."""

    def count(self, query: Query, sources: tuple[Source, ...] = (Source(),)) -> Query | Source:
        return query


def write_description(folder: Path) -> None:
    with (
        testing.serve(Reports()) as served,
        (folder / "description.json").open("w") as saved,
        contextlib.redirect_stdout(saved),
    ):
        assert main(["describe", served.address, "--json"]) == 0


def write_keys(folder: Path) -> None:
    """Make the folders of a cluster that has a member of each role."""
    for words in (
        ["cluster", folder, "--centers", ",".join(HOSTS), "--install-dir", "/etc/libevrpc"],
        ["identity", folder / "ops", "--admin"],
        ["identity", folder / "shop"],
        ["identity", folder / "foo", "--serves", "Foo", "--callers", "shop", "--hosts", "foo.test"],
    ):
        assert main(["keygen", *map(str, words)]) == 0


def write(folder: Path) -> dict[str, object]:
    """Run a cluster of two centers twice; return its status of the second run."""
    listed = folder / "centers_list"
    listed.write_text("".join(f"{id} {host} 8898 8899\n" for id, host in enumerate(HOSTS, 1)))
    for _ in range(2):
        with contextlib.ExitStack() as stack:
            nodes = [
                CenterNode(id, listed, data_dir=str(folder / f"center-{id}"), in_process=True)
                for id in (1, 2)
            ]
            for node in nodes:
                stack.enter_context(node)
            pages = stack.enter_context(RpcServer(REGISTRY, wires=["http"]))
            stack.enter_context(HttpRegistry(pages, state_file=folder / "registry.state"))
            server = RpcServer(
                SERVER,
                registry=[CENTERS_TARGET, REGISTRY_TARGET],
                state_dir=str(folder / "state"),
                weight=2.0,
                tags=("blue", "eu"),
                limit=8,
            )
            server.add_object(Foo())
            stack.enter_context(server)
            for target in (CENTERS_TARGET, REGISTRY_TARGET):
                with RpcClient(target, state_dir=str(folder / "state"), timeout_s=30.0) as client:
                    assert client.call("Foo.add", 1, 2) == 3
            wait_for_files(folder)
            status = nodes[0].status()
            kept = Path(tempfile.mkdtemp())
            shutil.copytree(folder, kept, dirs_exist_ok=True)  # before the servers withdraw
    shutil.copytree(kept, folder, dirs_exist_ok=True)
    return {"cluster_id": status.cluster_id, "epoch": status.epoch, "version": status.version}


@contextlib.contextmanager
def other_cluster(folder: Path) -> Iterator[CenterNode]:
    """Give another cluster at the first center's address, as after the loss of all disks."""
    (listed := folder / "other_list").write_text(f"1 {HOSTS[0]} 8898 8899\n")
    with CenterNode(1, listed, data_dir=str(folder / "other"), in_process=True) as node:
        wait_until(lambda: node.status().version)
        yield node


def write_patches(folder: Path) -> None:
    """Leave the record of an open store, with every kind of patch."""
    with tempfile.TemporaryDirectory() as data_dir, Store(Path(data_dir), 1) as store:
        store.load()
        for record in sample_records():
            store.write(record)
        shutil.copytree(data_dir, folder / "patched")


def steered_server(folder: Path, **settings: Any) -> RpcServer:
    """Return the server that keeps its drain, weight and share in the folder."""
    server = RpcServer(
        SERVER, registry=REGISTRY_TARGET, state_dir=str(folder / "steered"), **settings
    )
    server.add_object(Foo())
    return server


def write_steering(folder: Path) -> None:
    with (
        RpcServer(REGISTRY, wires=["http"]) as pages,
        HttpRegistry(pages),
        steered_server(folder) as server,
    ):
        server.set_weight(3.0)
        server.set_share(25.0)
        server.drain(force=True)


def call_through_lars(database: str) -> None:
    """Ask for a host of module 1.2, and wait until one successful call to it is stored."""
    free, pause = "127.0.0.1:0", threading.Event()
    with (
        lars.RouteService(free, database=database) as routes,
        lars.Reporter(free, database=database, flush_s=0.02) as reporter,
        lars.Agent(
            free, routes=routes.address, reporter=reporter.address, report_s=0.02, route_wait_s=30
        ) as agent,
        lars.LarsClient(agent.address, timeout_s=30) as client,
    ):
        client.report(1, 2, *client.get_host(1, 2), 0)
        while not reporter.statistics()["written_rows"]:
            pause.wait(0.02)


def wait_for_files(folder: Path) -> None:
    pause = threading.Event()
    for pattern, address in FILES.items():
        while not any(address.encode() in path.read_bytes() for path in folder.glob(pattern)):
            pause.wait(0.02)


if __name__ == "__main__":
    made = Path(sys.argv[1])
    made.mkdir()
    facts = write(made)
    write_patches(made)
    write_steering(made)
    write_description(made)
    write_keys(made / "keys")
    names = ["--mod-name", "Foo", "--cmd-name", "add", "--author", "ann"]
    assert main(["routes", "add", "1.2", SERVER, *names, "--database", str(made / "lars.db")]) == 0
    call_through_lars(str(made / "lars.db"))
    (made / "status.json").write_text(json.dumps(facts) + "\n")
    for path in made.rglob("*"):
        if path.name.endswith(("lock", ".new", ".key", ".pem", ".crt", ".gitignore")):
            path.unlink()
