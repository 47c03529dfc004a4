"""Measure, for each registry, how soon a client has a new, a killed and a restarted server.

Real registries with our defaults, servers as processes of their own (SIGKILL for the dead), one
watching client in this process. The clock starts in the server's process just before it
registers, or at the kill; it stops when the client's list has the change. A list in a file and
a name in DNS are changed by this program; many clients at random phases watch them.

    python tools/measure/registries.py [--trials N] [center zk etcd http file dns ...]
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from socket import AF_INET

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from launch import etcd as etcd_kind
from launch import zookeeper as zookeeper_kind
from launch.centers import CenterCluster
from launch.etcd import EtcdCluster
from launch.process import Process, free_ports, keep_compiled
from launch.zookeeper import ZooKeeperCluster

from libevrpc import RpcServer
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.config.settings import ClientSettings
from libevrpc.net import resolver as host_names
from libevrpc.registry.base import open_resolver
from libevrpc.registry.targets import parse_target

SERVICE = "Measured"
TRIALS = 11
CLIENTS = 41
"""Clients that watch a file or a name."""
WAIT_S = 120.0
DNS_EVERY_S = 30.0
HTTP_EXPIRY_S = 10.0
"""As ZooKeeper's and etcd's here. The default of an HTTP registry is five minutes."""


class Measured:
    """What the servers serve."""

    def hello(self) -> str:
        return "hello"


class View:
    """One client's list of servers, with the time of each server's last change."""

    def __init__(self, target: str, folder: Path) -> None:
        self._changed = threading.Condition()
        self._since: dict[str, tuple[tuple[str, ...] | None, float]] = {}
        parsed, settings = parse_target(target), ClientSettings(state_dir=str(folder))
        self._resolver = open_resolver(parsed, SERVICE, settings)
        self._resolver.start(self._take)

    def _take(self, endpoints: EndpointSet) -> None:
        now_s = time.monotonic()
        tags_by_address = {each.address: each.tags for each in endpoints.endpoints if each.weight}
        with self._changed:
            for address in tags_by_address.keys() | self._since.keys():
                if self._state_of(address)[0] != tags_by_address.get(address):
                    self._since[address] = tags_by_address.get(address), now_s
            self._changed.notify_all()

    def _state_of(self, address: str) -> tuple[tuple[str, ...] | None, float]:
        """Return a server's tags, None: it is not there, or takes no calls; and since when."""
        return self._since.get(address, (None, 0.0))

    def until(self, address: str, tags: tuple[str, ...] | None) -> float:
        """Wait until a server has these tags, or is absent if None; return since when."""
        with self._changed:
            if not self._changed.wait_for(lambda: self._state_of(address)[0] == tags, WAIT_S):
                raise SystemExit(f"not within {WAIT_S:g} s; {self._resolver.error_state()}")
            return self._state_of(address)[1]

    def close(self) -> None:
        self._resolver.close()


def started(target: str, address: str, tag: str, folder: Path) -> tuple[Process, float]:
    """Start a process that announces itself until it is killed; returns it and when it began."""
    words = [sys.executable, __file__, "serve", target, address, tag, str(folder)]
    process = Process(words, folder / "servers.log").start()
    return process, float(process.first_line())


def serve(target: str, address: str, tag: str, folder: str) -> None:
    """Run as one of the servers: print the start time, and serve until standard input ends."""
    server = RpcServer(address, threads=1, registry=target, tags=tag, state_dir=folder)
    server.add_object(Measured())
    print(time.monotonic(), flush=True)
    server.start()
    sys.stdin.read()
    server.stop(0.0)


def measure_announcing(target: str, trials: int, folder: Path) -> dict[str, list[float]]:
    """Measure a registry that servers announce themselves at. The servers' lives overlap."""
    view = View(target, folder / "view")
    spans: dict[str, list[float]] = {"new": [], "restarted": [], "dead": []}
    servers: dict[str, Process] = {}
    # Two servers stay, so that the list is never empty and one death is no mass failure.
    for port in free_ports(trials + 2):
        address = f"127.0.0.1:{port}"
        servers[address], started_s = started(target, address, "first", folder)
        seen_s = view.until(address, ("first",))
        spans["new"].append(seen_s - started_s)
    stay, leave = list(servers)[:2], list(servers)[2:]
    for address in leave:
        servers[address].kill()
        servers[address], started_s = started(target, address, "second", folder)
        seen_s = view.until(address, ("second",))
        spans["restarted"].append(seen_s - started_s)
    pause = threading.Event()
    for address in leave:
        pause.wait(random.random())  # start at a random phase of the periodic timers
        killed_s = servers.pop(address).kill()
        seen_s = view.until(address, None)
        spans["dead"].append(seen_s - killed_s)
    for address in stay:
        servers[address].kill()
    view.close()
    return spans


def measure_listed(
    target: str, change: Callable[[Sequence[str]], None], folder: Path, period_s: float
) -> dict[str, list[float]]:
    """Measure a list that this program changes, with many clients at random phases."""
    change(["127.0.0.1:7"])
    pause = threading.Event()
    views = []
    for number in range(CLIENTS):
        views.append(View(target, folder / f"view-{number}"))
        pause.wait(random.random() * period_s / CLIENTS * 2)
    spans: dict[str, list[float]] = {}
    for what, listed in (("new", ["127.0.0.1:7", "127.0.0.2:7"]), ("dead", ["127.0.0.1:7"])):
        changed_s = time.monotonic()
        change(listed)
        tags = () if what == "new" else None
        spans[what] = [view.until("127.0.0.2:7", tags) - changed_s for view in views]
    for view in views:
        view.close()
    return spans


@contextmanager
def http_registry(folder: Path) -> Iterator[str]:
    """Run our HTTP registry."""
    (port,) = free_ports(1)
    listen = f"127.0.0.1:{port}"
    words = [sys.executable, "-m", "libevrpc.cli", "registry", "--listen", listen]
    node = Process(words, folder / "registry.log").start()
    node.first_line()
    try:
        yield f"http://{listen}/_tinyrpc_/registry?expiry={HTTP_EXPIRY_S:g}"
    finally:
        node.end()


@contextmanager
def cluster(made: AbstractContextManager[object], scheme: str) -> Iterator[str]:
    """Run a cluster; give its target."""
    with made as running:
        yield f"{scheme}://{running.hosts()}"  # type: ignore[attr-defined]


def registry(scheme: str, folder: Path) -> AbstractContextManager[str]:
    """Return a registry that servers announce themselves at, three nodes where it has nodes."""
    folder.mkdir()
    if scheme == "center":
        return cluster(CenterCluster(folder), "center")
    if scheme == "zk":
        return cluster(ZooKeeperCluster(folder, 3, zookeeper_kind.SMALL), "zk")
    if scheme == "etcd":
        return cluster(EtcdCluster(folder, 3), "etcd")
    return http_registry(folder)


def measure(scheme: str, trials: int, folder: Path) -> dict[str, list[float]]:
    """Measure one kind of registry."""
    if scheme == "file":
        path = folder / "servers"

        def write(listed: Sequence[str]) -> None:
            scratch = folder / "servers.new"
            scratch.write_text("".join(f"{address}\n" for address in listed))
            scratch.replace(path)

        return measure_listed(f"file://{path}", write, folder, 1.0)
    if scheme == "dns":
        zone: list[str] = []
        host_names.ask_system = lambda host, port, family: [(AF_INET, (ip, port)) for ip in zone]

        def enter(listed: Sequence[str]) -> None:
            zone[:] = [address.partition(":")[0] for address in listed]

        return measure_listed(f"dns://x.test:7?every={DNS_EVERY_S:g}", enter, folder, DNS_EVERY_S)
    with ExitStack() as stack:
        target = stack.enter_context(registry(scheme, folder / scheme))
        return measure_announcing(target, trials, folder)


def missing(scheme: str) -> str:
    """Return what is not installed; empty if nothing is missing."""
    kinds = {"zk": zookeeper_kind.missing, "etcd": etcd_kind.missing}
    return kinds[scheme]() if scheme in kinds else ""


def report(scheme: str, trials: int) -> None:
    """Measure one kind of registry and print a line of JSON."""
    if lacking := missing(scheme):
        print(json.dumps({"registry": scheme, "left_out": f"not installed: {lacking}"}))
        return
    with tempfile.TemporaryDirectory() as folder:
        spans = measure(scheme, trials, Path(folder))
    line: dict[str, object] = {"registry": scheme}
    for what, each in spans.items():
        line[what] = {
            "median_s": round(statistics.median(each), 3),
            "worst_s": round(max(each), 3),
            "n": len(each),
        }
    print(json.dumps(line), flush=True)


def main() -> None:
    if sys.argv[1:2] == ["serve"]:
        target, address, tag, folder = sys.argv[2:]
        serve(target, address, tag, folder)
        return
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "schemes", nargs="*", default=["center", "zk", "etcd", "http", "file", "dns"]
    )
    parser.add_argument("--trials", type=int, default=TRIALS, help="servers of each kind of end")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        keep_compiled(Path(scratch))
        for scheme in given.schemes:
            report(scheme, given.trials)


if __name__ == "__main__":
    main()
