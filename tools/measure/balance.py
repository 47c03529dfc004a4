"""Measure with real processes how calls avoid a server that fails or is slow.

Usage: python tools/measure/balance.py fails|hangs|slow|equal [--servers N] [--routing R] [--fixed]

Three centers and the servers run with their default settings, except that a server has 4 workers.
Calls take 50 ms and arrive at random. The first server's trouble lasts for --seconds, of which the
first ten are not counted. With --fixed, the servers have `adapt_weight = false`.
"""

from __future__ import annotations

import argparse
import json
import operator
import os
import random
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # the samples

from launch.centers import CenterCluster, ask
from launch.process import Process, wait_until
from launch.xds.clients import bootstrap, echo_pb2

from libevrpc import RpcClient, RpcError, RpcServer, StatusCode
from libevrpc.cluster.clustermap import ClusterMap
from libevrpc.gen import center_pb2

ECHO = echo_pb2.DESCRIPTOR.services_by_name["EchoService"]
WORKERS, CALL_S, TIMEOUT_S = 4, 0.05, 3.0
WARM_UP_S, SETTLE_S, RECOVERY_S = 5, 10, 35
WINDOW_S, BACK = 3, 0.85
"""A server has its share back once it has answered BACK of that share during WINDOW_S."""
_pause = threading.Event().wait


def serve(target: str, name: str, fixed: bool) -> None:
    """Run a server whose trouble is the last line of its standard input."""
    trouble = ""

    def echo(request: object) -> object:
        if trouble == "fails":
            raise RpcError(StatusCode.INTERNAL, "no database")
        while trouble == "hangs":
            _pause(CALL_S)
        _pause(3 * CALL_S if trouble == "slow" else CALL_S)
        return echo_pb2.EchoResponse(response=name)

    server = RpcServer("127.0.0.1:0", registry=target, workers=WORKERS, adapt_weight=not fixed)
    server.add_service({"Echo": echo}, ECHO)
    print("loaded", flush=True)
    sys.stdin.readline()  # servers that register together get no slow start
    with server:
        for line in sys.stdin:
            trouble = line.strip()


@dataclass
class Result:
    """One call; `server` is empty if it has failed."""

    at_s: float
    took_s: float = TIMEOUT_S
    server: str = ""


class Traffic:
    """Starts calls at random times, and watches the slots of the map meanwhile."""

    def __init__(self, start_call: Callable[[], Any], rate: float, center: str) -> None:
        self.moved_keys = 0.0
        self._start_call = start_call
        self._rate = rate
        self._center = center
        self._owners: list[int] = []

    def run(self, seconds: int) -> list[Result]:
        """Make calls; their results are complete TIMEOUT_S later."""
        results: list[Result] = []
        began_s = time.monotonic()
        at_s = 0.0
        while (at_s := at_s + random.expovariate(self._rate)) < seconds:
            if not results or int(at_s) > results[-1].at_s:
                self._count_moves()
            _pause(began_s + at_s - time.monotonic())
            results.append(Result(at_s))
            self._start_call().add_done_callback(partial(_finish, results[-1], time.monotonic()))
        return results

    def _count_moves(self) -> None:
        owners = list(memoryview(_map_at(self._center).tables[0].owners).cast("H"))
        self.moved_keys += sum(map(operator.ne, self._owners, owners)) / len(owners)
        self._owners = owners


def _finish(result: Result, started_s: float, future: Any) -> None:
    result.took_s = time.monotonic() - started_s
    if future.exception() is None:
        result.server = future.result().response


def _map_at(center: str) -> ClusterMap:
    answer = ask(center, "Pull", center_pb2.PullRequest(), center_pb2.PullResponse, 10.0)
    return ClusterMap.decode(answer.map) if answer.map else ClusterMap("", 0, 0)


def _send(server: Process, line: str) -> None:
    server.stdin.write(f"{line}\n".encode())
    server.stdin.flush()


def _caller(stack: ExitStack, centers: CenterCluster, routing: str) -> Callable[[], Any]:
    """Return a function that starts a call and returns its future."""
    if routing != "xds":
        client = stack.enter_context(RpcClient(centers.target(), timeout_s=TIMEOUT_S))
        future = partial(client.stub(ECHO).Echo.future, echo_pb2.EchoRequest())
        return future if routing == "plain" else lambda: future(key=str(random.random()))
    os.environ["GRPC_XDS_BOOTSTRAP"] = str(bootstrap(centers.folder / "xds", centers.target()))
    import grpc

    options = [("grpc.enable_http_proxy", 0)]
    channel = stack.enter_context(grpc.insecure_channel(f"xds:///{ECHO.full_name}", options))
    method: Any = channel.unary_unary(
        f"/{ECHO.full_name}/Echo", None, echo_pb2.EchoResponse.FromString
    )
    return partial(method.future, b"", timeout=TIMEOUT_S)


def _back_after_s(results: list[Result], servers: int) -> int | None:
    for end_s in range(WINDOW_S, RECOVERY_S + 1):
        names = [each.server for each in results if end_s - WINDOW_S <= each.at_s < end_s]
        if names.count("0") >= BACK * len(names) / servers:
            return end_s
    return None


def measure(stack: ExitStack, given: argparse.Namespace) -> dict[str, Any]:
    """Start the cluster, make the calls, and return the figures."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    os.environ["XDG_STATE_HOME"] = str(folder / "state")
    centers = stack.enter_context(CenterCluster(folder, settings="xds = true\n"))
    servers = []
    for name in map(str, range(given.servers)):
        words = [sys.executable, *sys.argv, "--serve", centers.target(), name]
        servers.append(Process(words, folder / f"server-{name}.log").start())
        stack.callback(servers[-1].kill)
        servers[-1].first_line()
    for server in servers:
        _send(server, "start")
    center = centers.address(1)
    wait_until(lambda: len(_map_at(center).servers) == len(servers), 30.0, lambda: "the servers")
    rate = given.load * len(servers) * WORKERS / CALL_S
    traffic = Traffic(_caller(stack, centers, given.routing), rate, center)
    traffic.run(WARM_UP_S)
    _send(servers[0], given.trouble)
    during = [each for each in traffic.run(given.seconds) if each.at_s >= SETTLE_S]
    moved_keys = traffic.moved_keys
    _send(servers[0], "")
    after = traffic.run(RECOVERY_S)
    return {
        "calls": len(during),
        "failed_percent": round(100 * statistics.fmean(not each.server for each in during), 1),
        "p99_ms": round(1000 * statistics.quantiles([each.took_s for each in during], n=100)[-1]),
        "moved_keys_percent": round(100 * moved_keys, 1),
        "share_back_after_s": _back_after_s(after, len(servers)),
    }


def main() -> None:
    """Print the figures of one run as JSON."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("trouble", choices=("fails", "hangs", "slow", "equal"))
    parser.add_argument("--servers", type=int, default=4)
    parser.add_argument("--routing", choices=("plain", "keys", "xds"), default="keys")
    parser.add_argument("--load", type=float, default=0.4, help="of a healthy server's workers")
    parser.add_argument("--seconds", type=int, default=40)
    parser.add_argument("--fixed", action="store_true")
    parser.add_argument("--serve", nargs=2, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.seconds <= SETTLE_S or given.servers < 2 or given.load <= 0:
        parser.error(f"a run needs more than {SETTLE_S} seconds, two servers and a load")
    if given.serve:
        serve(given.serve[0], given.serve[1], given.fixed)
        return
    with ExitStack() as stack:
        print(json.dumps(measure(stack, given)))


if __name__ == "__main__":
    main()
