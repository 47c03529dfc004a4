"""Measure whether the work and the memory of three centers grow with the fleet and its past.

Usage: python tools/measure/growth.py change [--servers N,N] [--changes N]
       python tools/measure/growth.py churn [--names N] [--steps N] [--seconds S]

* change: the CPU time and the written bytes of all centers for one start or stop in a service of
  ten, without and with a service that is on every server. Their use at rest is subtracted.
* churn: each center's memory and idle CPU, while servers come and go that each have a new address
  and a new service.

Servers report only to register, and never expire. Each measurement is printed as a line of JSON.
"""

import argparse
import json
import math
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import wait
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from launch.centers import CENTER, CenterCluster
from launch.process import closed_address, keep_compiled

from center.monitoring.figures import EXCHANGE_S
from libevrpc import RpcClient
from libevrpc.gen.center_pb2 import GoodbyeRequest, PullRequest, ReportRequest
from measure.crowd.of_centers import part_of
from measure.crowd.roster import EVERYWHERE

SETTINGS = "report_s = 1000\nexpiry_s = 3000\nsuspect_max_s = 3600\nslow_start_s = 0\n"
SERVICE_SIZE = 10
BATCH = 250
"""Servers that register or leave at once."""
TRIES_MAX, TRY_MS = 300, 100
PAUSE_S = 0.05
"""Between two changes, so that each gets a version of its own."""


@contextmanager
def centers() -> Iterator[CenterCluster]:
    """Start three centers, and wait for their leader."""
    with tempfile.TemporaryDirectory() as folder:
        keep_compiled(Path(folder, "compiled"))
        with CenterCluster(Path(folder), settings=SETTINGS) as cluster:
            cluster.leader()
            yield cluster


def server_of(number: int, *services: str) -> ReportRequest:
    """Return the report of a made-up server."""
    address = closed_address(number)
    return ReportRequest(address=address, services=sorted(services), weight=1, session="first")


def unserved(stub: Any, servers: Sequence[ReportRequest], running: bool) -> Sequence[ReportRequest]:
    """Return the servers whose start or stop a center lacks after TRY_MS without a new map."""
    service = servers[0].services[-1] if len(servers) == 1 else ""
    request = PullRequest(service=service, wait_ms=TRY_MS)
    while servers and (encoded := stub.Pull(request).map):
        part = part_of(encoded)
        listed = set(part.addresses)
        servers = [each for each in servers if (each.address in listed) != running]
        request.cluster_id, request.epoch, request.version = part.cluster_id, *part.stamp
    return servers


def change(stub: Any, servers: Sequence[ReportRequest], running: bool) -> None:
    """Start or stop servers until the center serves that. It may drop some of a burst."""
    for _ in range(TRIES_MAX):
        calls = [
            stub.Report.future(each)
            if running
            else stub.Goodbye.future(GoodbyeRequest(address=each.address, session=each.session))
            for each in servers
        ]
        wait(calls)
        if not (servers := unserved(stub, servers, running)):
            return
    sys.exit("the centers do not serve a change")


def used(cluster: CenterCluster) -> tuple[float, int]:
    """Return the CPU time of all centers, and the bytes that they have passed to write(2)."""
    nodes = cluster.nodes.values()
    written = sum(psutil.Process(each.pid).io_counters().write_chars for each in nodes)
    return sum(each.processor_s() for each in nodes), written


def cost_of_change(size: int, shared: Sequence[str], changes: int) -> tuple[float, float]:
    """Return the CPU time and the bytes of one change; all servers offer the `shared` services."""
    servers = [server_of(n, f"fleet.Service{n // SERVICE_SIZE}", *shared) for n in range(size)]
    with centers() as cluster, RpcClient(cluster.address(cluster.leader()), timeout_s=30) as client:
        stub = client.stub(CENTER)
        for first in range(0, size, BATCH):
            change(stub, servers[first : first + BATCH], True)
        time.sleep(EXCHANGE_S)
        began_s, before = time.monotonic(), used(cluster)
        for number in range(changes):
            server, running = servers[number // 2 % SERVICE_SIZE], number % 2 == 1
            if running:
                server.session = str(number)
            change(stub, [server], running)
            time.sleep(PAUSE_S)
        took_s = time.monotonic() - began_s
        span_s = EXCHANGE_S * math.ceil(took_s / EXCHANGE_S)  # whole rounds of periodic work
        time.sleep(span_s - took_s)
        after = used(cluster)
        time.sleep(span_s)
        cpu_s, written = (
            ((middle - start) - (end - middle)) / changes
            for start, middle, end in zip(before, after, used(cluster), strict=True)
        )
    return cpu_s, written


def measure_changes(given: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """Yield the cost of a change at each size, also as a multiple of that at the first size."""
    for shared in ((), (EVERYWHERE,)):
        first_s = 0.0
        for size in map(int, given.servers.split(",")):
            cpu_s, written = cost_of_change(size, shared, given.changes)
            first_s = first_s or cpu_s
            yield {
                "servers": size,
                "service_on_all": bool(shared),
                "cpu_ms": round(1000 * cpu_s, 1),
                "written_kb": round(written / 1000, 1),
                "cpu_ratio": round(cpu_s / first_s, 2) if first_s else None,
            }


def measure_churn(given: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """Yield the memory and the idle CPU at the start and after each step, the leader's first."""
    with centers() as cluster:
        ids = sorted(cluster.ids, key=cluster.leader().__ne__)
        nodes, done = [cluster.nodes[each] for each in ids], 0
        for step in range(given.steps + 1):
            goal = given.names * step // given.steps
            for turn, first in enumerate(range(done, goal, BATCH)):
                numbers = range(first, min(goal, first + BATCH))
                servers = [server_of(each, f"fleet.Service{each}") for each in numbers]
                with RpcClient(cluster.address(ids[turn % len(ids)]), timeout_s=30) as client:
                    for running in (True, False):
                        change(client.stub(CENTER), servers, running)
            done = goal
            time.sleep(given.seconds)  # the centers exchange the last departures
            before = {each: each.processor_s() for each in nodes}
            time.sleep(given.seconds)
            cores = [(each.processor_s() - before[each]) / given.seconds for each in nodes]
            yield {
                "names": done,
                "memory_mib": [round(each.memory_bytes() / 2**20, 1) for each in nodes],
                "idle_cores": [round(each, 3) for each in cores],
            }


def main() -> int:
    """Measure and print; return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    kinds = parser.add_subparsers(required=True)
    changes = kinds.add_parser("change", help="the cost of one change, by the size of the fleet")
    changes.add_argument("--servers", default="200,10000", help="default: %(default)s")
    changes.add_argument("--changes", type=int, default=200)
    changes.set_defaults(measure=measure_changes)
    churn = kinds.add_parser("churn", help="memory and idle CPU while names come and go")
    churn.add_argument("--names", type=int, default=100_000)
    churn.add_argument("--steps", type=int, default=5)
    churn.add_argument("--seconds", type=float, default=8.0, help="of a rest, and of `idle_cores`")
    churn.set_defaults(measure=measure_churn)
    given = parser.parse_args()
    for figures in given.measure(given):
        print(json.dumps(figures), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
