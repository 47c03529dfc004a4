"""Measure three centers under a fleet of servers and waiting clients, and etcd under the same.

Usage: python tools/measure/fleet.py [--services N] [--servers N] [--clients N] [--changes N]
           [--everywhere-clients N] [--seconds S] [--drift S] [--keyed N]
           [--systems center,etcd] [--json]

Each server offers its own service and one that is on every server. It reports, or renews its lease,
once a second. Each server and each client has its own connection.

* cores, memory_mib: of each node, the leader first, while only the loads drift.
* generator_cores: of the made-up servers and of the made-up clients, in the same time.
* change_ms: from the start or stop of a server until the last client of its services knows of it.
* elections, false_removals, false_suspicions: from the first registration until the leader is
  killed. That includes a restart of all servers of one service, one after the other.
* full_size_s: for how much of that time all servers and clients were there.
* recovery_s, recovery_elections, ...: from SIGKILL of the leader until every client is current.
* ratio: the centers' figure divided by etcd's.
"""

import argparse
import json
import math
import random
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from launch.centers import CenterCluster
from launch.cluster import Cluster
from launch.etcd import EtcdCluster, missing
from launch.process import CLOSED_HOST, keep_compiled, wait_until

from measure.crowd import of_centers
from measure.crowd.process import Remote
from measure.crowd.roster import EVERYWHERE

CLIENTS_PER_PROCESS = 10_000
"""Each takes a descriptor."""
PAUSE_S = 0.25
"""Mean time between two changes."""
REGISTER_S = 120.0
AFTERMATH_S = 8.0
"""After an election, a server whose reports no longer count is removed within this time."""


def open_port(stack: ExitStack) -> int:
    """Return a port that listens at all loopback addresses, and at no others.

    A center dials a server that is silent or has closed its connection. A refusal would prove that
    the server has ended, and its removal would be no mistake.
    """
    listener = stack.enter_context(socket.socket())
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
    listener.bind(("", 0))
    listener.listen(socket.SOMAXCONN)
    return int(listener.getsockname()[1])


class Fleet:
    """A cluster with its servers and clients. The subclasses know one system each."""

    def __init__(self, given: argparse.Namespace, cluster: Cluster, stack: ExitStack) -> None:
        self.given, self.cluster, self._stack = given, cluster, stack
        self.nodes = [cluster.address(each) for each in cluster.ids]
        self.services = [f"fleet.Service{number}" for number in range(given.services)]
        port = open_port(stack)
        self.servers = [
            (f"{CLOSED_HOST + number}:{port}", self.services[number % given.services])
            for number in range(given.servers)
        ]
        self.clients: list[Remote] = []
        self._first_leader = cluster.leader()
        self.first_term = self.term()

    def start_servers(self, make: Any, *more: object) -> None:
        self.reporter = self._stack.enter_context(Remote(make, self.nodes, self.servers, *more))
        self._await_listed(len(self.servers))

    def _await_listed(self, count: int) -> None:
        wait_until(
            lambda: self.reporter.call("counts")["listed"] == count,
            REGISTER_S,
            lambda: f"{count} servers\n{self.cluster.logs()[-4000:]}",
        )

    def start_clients(self, make: Any) -> None:
        wanted = [self.services[each % len(self.services)] for each in range(self.given.clients)]
        wanted += [EVERYWHERE] * self.given.everywhere_clients
        for first in range(0, len(wanted), CLIENTS_PER_PROCESS):
            part = wanted[first : first + CLIENTS_PER_PROCESS]
            self.clients.append(self._stack.enter_context(Remote(make, self.nodes, part)))
            self.last_client_s()

    def ask_clients(self, method: str, *arguments: object) -> list[Any]:
        for each in self.clients:
            each.begin(method, *arguments)
        return [each.result() for each in self.clients]

    def last_client_s(self) -> float:
        """Return when the last client had the expected news; exit if one never has."""
        last_s: float = max(self.ask_clients("wait"))
        if last_s == math.inf:
            sys.exit(f"a client has missed a change\n{self.cluster.logs()[-4000:]}")
        return last_s

    def change_s(self, address: str, service: str, running: bool) -> float:
        """Start or stop a server; return the time until the last client of its services knows."""
        self.ask_clients("expect_change", (service, EVERYWHERE), address, running)
        began_s: float = self.reporter.call("change", address, running)
        took_s = self.last_client_s() - began_s
        # The roster must see each change, or it could not tell planned removals from mistakes.
        self._await_listed(len(self.servers) - (not running))
        return took_s

    def leader(self) -> int:
        """Return the leader. Ask only after an election, since a status lists all servers."""
        return self._first_leader if self.term() == self.first_term else self.cluster.leader()

    def mishaps(self) -> dict[str, int]:
        """Return the elections so far, and how often a running server was removed or suspected."""
        counts = self.reporter.call("counts")
        mistakes = {name: counts[name] for name in ("false_removals", "false_suspicions")}
        return {"elections": self.term() - self.first_term, **mistakes}

    def term(self) -> int:
        """Return the number of the present leadership."""
        raise AssertionError("for subclasses")

    def recovery_s(self, leader: int) -> float:
        """Kill the leader; return the time until every client is current again."""
        raise AssertionError("for subclasses")


class CenterFleet(Fleet):
    cluster: CenterCluster

    def start(self) -> None:
        self.start_servers(of_centers.Servers, self.given.drift, self.services[: self.given.keyed])
        self.start_clients(of_centers.Clients)

    def term(self) -> int:
        parts = [self.cluster.map(each, self.services[0]) for each in self.cluster.running()]
        return max(each.epoch for each in parts if each is not None)

    def recovery_s(self, leader: int) -> float:
        self.ask_clients("expect_new_leader", self.term())
        killed_s = self.cluster.kill(leader)
        return self.last_client_s() - killed_s


class EtcdFleet(Fleet):
    cluster: EtcdCluster

    def start(self) -> None:
        from measure.crowd import of_etcd  # needs grpcio

        self.start_servers(of_etcd.Servers)
        self.start_clients(of_etcd.Clients)

    def term(self) -> int:
        return max(map(self.cluster.term, self.cluster.running()))

    def recovery_s(self, leader: int) -> float:
        self.ask_clients("expect_loss_of", self.cluster.address(leader))
        killed_s = self.cluster.nodes[leader].kill()
        self.reporter.call("await_commit")
        return max(time.monotonic(), self.last_client_s()) - killed_s


@contextmanager
def fleet_of(system: str, given: argparse.Namespace, folder: Path) -> Iterator[Fleet]:
    """Start a cluster, its servers and its clients."""
    with ExitStack() as stack:
        fleet: CenterFleet | EtcdFleet
        if system == "center":
            fleet = CenterFleet(given, stack.enter_context(CenterCluster(folder)), stack)
        else:
            etcd = stack.enter_context(EtcdCluster(folder, 3))
            wait_until(lambda: all(map(etcd.healthy, etcd.ids)), what="a leader of etcd")
            fleet = EtcdFleet(given, etcd, stack)
        fleet.start()
        yield fleet


def steady(fleet: Fleet, seconds: float) -> dict[str, Any]:
    """Measure the nodes while no server starts or stops."""
    leader = fleet.leader()
    nodes = [fleet.cluster.nodes[each] for each in sorted(fleet.cluster.ids, key=leader.__ne__)]

    def counts() -> list[float]:
        moved, maps = fleet.reporter.call("counts")["weights_moved"], sum(fleet.ask_clients("maps"))
        generators = fleet.reporter.processor_s(), sum(each.processor_s() for each in fleet.clients)
        return [moved, maps, *generators, *(each.processor_s() for each in nodes)]

    before = counts()
    time.sleep(seconds)
    moved, maps, servers, clients, *cores = (
        (new - old) / seconds for old, new in zip(before, counts(), strict=True)
    )
    return {
        "weights_moved_per_s": round(moved),
        "answers_with_news_per_s": round(maps),
        "cores": [round(each, 3) for each in cores],
        "generator_cores": {"servers": round(servers, 3), "clients": round(clients, 3)},
        "memory_mib": [round(each.memory_bytes() / 2**20) for each in nodes],
    }


def measured(fleet: Fleet) -> dict[str, Any]:
    """Measure everything."""
    given, began_s = fleet.given, time.monotonic()
    time.sleep(given.seconds)  # until the slots of the servers that came last have moved
    figures = steady(fleet, given.seconds)
    took_ms = []
    for address, service in random.choices(fleet.servers, k=given.changes // 2):
        for running in (False, True):
            time.sleep(random.uniform(0.0, 2 * PAUSE_S))
            took_ms.append(1000.0 * fleet.change_s(address, service, running))
    took_ms.sort()
    ranks = {"median": 0.5, "p90": 0.9, "p99": 0.99, "max": 1.0}
    figures["change_ms"] = {
        name: round(took_ms[math.ceil(share * len(took_ms)) - 1], 1)
        for name, share in ranks.items()
    }
    for address, service in fleet.servers[:: given.services]:
        for running in (False, True):
            fleet.change_s(address, service, running)
    figures["full_size_s"] = round(time.monotonic() - began_s)
    figures |= fleet.mishaps()
    figures["recovery_s"] = round(fleet.recovery_s(fleet.leader()), 2)
    time.sleep(min(AFTERMATH_S, given.seconds))
    for name, count in fleet.mishaps().items():
        figures[f"recovery_{name}"] = count - figures[name]
    return figures


def ratios(center: dict[str, Any], etcd: dict[str, Any]) -> dict[str, float | None]:
    """Divide the figures of the centers by those of etcd."""
    pairs = {
        "change_median": [each["change_ms"]["median"] for each in (center, etcd)],
        "change_p99": [each["change_ms"]["p99"] for each in (center, etcd)],
        "leader_cores": [each["cores"][0] for each in (center, etcd)],
        "all_cores": [sum(each["cores"]) for each in (center, etcd)],
    }
    return {name: round(own / other, 2) if other else None for name, (own, other) in pairs.items()}


def show(title: str, figures: dict[str, Any]) -> None:
    """Print a line for each figure."""
    for name, value in figures.items():
        print(f"{title:7} {name:26} {value}", flush=True)


def main() -> int:
    """Measure and print; return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--services", type=int, default=200)
    parser.add_argument("--servers", type=int, default=2000)
    parser.add_argument("--clients", type=int, default=20_000)
    parser.add_argument(
        "--everywhere-clients", type=int, default=0, help="of the service on every server"
    )
    parser.add_argument("--keyed", type=int, default=0, help="services that declare a key")
    parser.add_argument("--changes", type=int, default=400, help="starts and stops that are timed")
    parser.add_argument(
        "--seconds", type=float, default=30.0, help="of the warm-up, and of `cores`"
    )
    parser.add_argument("--drift", type=float, default=300.0, help="period of the loads, seconds")
    parser.add_argument("--systems", default="center,etcd", help="default: %(default)s")
    parser.add_argument("--json", action="store_true", help="one JSON line")
    given = parser.parse_args()
    systems, figures = given.systems.split(","), {}
    if not set(systems) <= {"center", "etcd"} or given.servers < 2 * given.services:
        parser.error("--systems are center and etcd; a service needs two servers")
    if "etcd" in systems and missing():
        parser.error("etcd is missing: run make services, or pass --systems center")
    for system in systems:
        with tempfile.TemporaryDirectory() as folder:
            keep_compiled(Path(folder, "compiled"))
            with fleet_of(system, given, Path(folder)) as fleet:
                figures[system] = measured(fleet)
        if not given.json:
            show(system, figures[system])
    if figures.keys() == {"center", "etcd"}:
        figures["ratio"] = ratios(figures["center"], figures["etcd"])
    if given.json:
        print(json.dumps(figures))
    else:
        show("ratio", figures.get("ratio", {}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
