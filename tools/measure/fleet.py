"""Measure three centers under a fleet of servers and waiting clients, and etcd's watches beside.

Usage: python tools/measure/fleet.py [--services N] [--servers N] [--clients N] [--changes N]
                                   [--seconds S] [--drift S] [--systems center,etcd] [--json]

* cores, memory_mib: of each node, the leader first, while only the loads drift.
* change_ms: from the start or stop of a server until the last client of its service knows of it.
* restart_elections: while all servers of one service restart, one after the other.
* recovery_s, recovery_elections: from SIGKILL of the leader until every client is current again.
"""

from __future__ import annotations

import argparse
import json
import math
import random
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
from launch.process import closed_address, keep_compiled, wait_until

from measure.crowd import of_centers
from measure.crowd.process import Remote

CLIENTS_PER_PROCESS = 10_000
"""Each takes a descriptor."""
PAUSE_S = 0.25
"""Mean time between two changes."""


class Fleet:
    """A cluster with its servers and clients. The subclasses know one system each."""

    def __init__(self, given: argparse.Namespace, cluster: Cluster, stack: ExitStack) -> None:
        self.given, self.cluster, self._stack = given, cluster, stack
        self.nodes = [cluster.address(each) for each in cluster.ids]
        self.services = [f"fleet.Service{number}" for number in range(given.services)]
        # Centers dial a server whose connection has closed.
        self.servers = [
            (closed_address(number), self.services[number % given.services])
            for number in range(given.servers)
        ]
        self.clients: list[Remote] = []

    def start_servers(self, make: Any, *more: object) -> None:
        self.reporter = self._stack.enter_context(Remote(make, self.nodes, self.servers, *more))
        self.reporter.call("weights_moved")

    def start_clients(self, make: Any) -> None:
        wanted = [self.services[each % len(self.services)] for each in range(self.given.clients)]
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
        """Start or stop a server; return the time until the last client of its service knows."""
        self.ask_clients("expect_change", service, address, running)
        began_s: float = self.reporter.call("change", address, running)
        return self.last_client_s() - began_s

    def term(self) -> int:
        """Return the number of the present leadership."""
        raise AssertionError("for subclasses")

    def recovery_s(self, leader: int) -> float:
        """Kill the leader; return the time until every client is current again."""
        raise AssertionError("for subclasses")


class CenterFleet(Fleet):
    cluster: CenterCluster

    def start(self) -> None:
        self.start_servers(of_centers.Servers, self.given.drift)
        self.cluster.await_servers(*(address for address, _ in self.servers), within_s=60.0)
        self.start_clients(of_centers.Clients)

    def term(self) -> int:
        return max(map(self.cluster.epoch, self.cluster.running()))

    def recovery_s(self, leader: int) -> float:
        self.ask_clients("expect_new_leader", self.term())
        killed_s = self.cluster.kill(leader)
        took_s = self.last_client_s() - killed_s
        time.sleep(5.0)  # longer than `expiry_s`: no server may be lost over the election
        found = self.cluster.map(self.cluster.running()[0])
        if found is None or sum(each.weight > 0 for each in found.servers) != len(self.servers):
            sys.exit(f"servers were lost over the election\n{self.cluster.logs()[-4000:]}")
        return took_s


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
        self.reporter.call("change", self.servers[0][0], True)  # returns once there is a leader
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
    leader = fleet.cluster.leader()
    nodes = [fleet.cluster.nodes[each] for each in sorted(fleet.cluster.ids, key=leader.__ne__)]

    def counts() -> list[float]:
        moved, maps = fleet.reporter.call("weights_moved"), sum(fleet.ask_clients("maps"))
        return [moved, maps, *(each.processor_s() for each in nodes)]

    before = counts()
    time.sleep(seconds)
    moved, maps, *cores = ((new - old) / seconds for old, new in zip(before, counts(), strict=True))
    return {
        "weights_moved_per_s": round(moved),
        "answers_with_news_per_s": round(maps),
        "cores": [round(each, 2) for each in cores],
        "memory_mib": [round(each.memory_bytes() / 2**20) for each in nodes],
    }


def measured(fleet: Fleet) -> dict[str, Any]:
    """Measure everything."""
    given, first_term = fleet.given, fleet.term()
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
    figures["elections_so_far"] = (term := fleet.term()) - first_term
    for address, service in fleet.servers[:: given.services]:
        for running in (False, True):
            fleet.change_s(address, service, running)
    figures["restart_elections"] = fleet.term() - term
    term = fleet.term()
    figures["recovery_s"] = round(fleet.recovery_s(fleet.cluster.leader()), 2)
    figures["recovery_elections"] = fleet.term() - term
    return figures


def main() -> int:
    """Measure and print; return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--services", type=int, default=200)
    parser.add_argument("--servers", type=int, default=2000)
    parser.add_argument("--clients", type=int, default=20_000)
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
        for name, value in () if given.json else figures[system].items():
            print(f"{system:7} {name:24} {value}", flush=True)
    if given.json:
        print(json.dumps(figures))
    return 0


if __name__ == "__main__":
    sys.exit(main())
