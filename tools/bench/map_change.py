"""Measure the CPU time that a client needs when one server of its service leaves or joins.

python tools/bench/map_change.py [--servers 1000] [--balancer NAME ...]

The center, and the reports of the made-up servers, run in another process. All threads of this one
are counted. To measure another version of the library, put it on PYTHONPATH.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import multiprocessing
import os
import statistics
import tempfile
import threading
import time
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from center.embed import CenterNode
from libevrpc import RpcClient, RpcError
from libevrpc.gen import center_pb2

SERVICE = "bench.Large"
PEER_PORT, CLIENT_PORT, FIRST_PORT = 19_998, 19_999, 20_000
SETTLE_S = 0.1
"""Time for the client to take a change and write its state file."""
pause = threading.Event().wait


def run_cluster(host: str, folder: str, servers: int, orders: Connection) -> None:
    """Run a center. Each order is the number of a server that leaves, or joins if it has left."""
    Path(folder, "list").write_text(f"1 {host} {PEER_PORT} {CLIENT_PORT}\n")
    settings: dict[str, Any] = {"expiry_s": 600.0, "suspect_max_s": 700.0}  # one report is enough
    settings["log_level"] = "warning"  # each registration would be logged
    node = CenterNode(1, f"{folder}/list", data_dir=f"{folder}/center", **settings)
    with node, RpcClient(f"{host}:{CLIENT_PORT}") as client:
        center = client.stub(center_pb2.DESCRIPTOR.services_by_name["Center"])
        sessions: dict[str, str] = {}

        def toggle(number: int) -> None:
            address = f"{host}:{FIRST_PORT + number}"
            if session := sessions.pop(address, ""):
                center.Goodbye(center_pb2.GoodbyeRequest(address=address, session=session))
                return
            session = sessions[address] = os.urandom(8).hex()
            report = center_pb2.ReportRequest(address=address, services=[SERVICE], session=session)
            report.load = 0.2 + number % 100 / 1000
            while center.Report(report).not_ready:
                pause(SETTLE_S)

        for number in range(servers):
            toggle(number)
        orders.send("ready")
        for number in iter(orders.recv, None):
            toggle(number)


def wait_for(client: RpcClient, servers: int) -> None:
    """Return once the client knows so many servers and has come to rest."""
    while len(client.endpoints(SERVICE)) != servers:
        pause(SETTLE_S)
    pause(SETTLE_S / 2)


def measure(client: RpcClient, servers: int, changes: int, orders: Connection) -> list[float]:
    """Return the CPU time of each change, in milliseconds."""
    with contextlib.suppress(RpcError):  # the first call makes the client watch the service
        client.call(f"{SERVICE}.Any", timeout_s=SETTLE_S)
    wait_for(client, servers)
    costs_ms = []
    for turn in range(changes // 2):
        for expected in (servers - 1, servers):
            before_s = time.process_time()
            orders.send(turn * 37 % servers)
            wait_for(client, expected)
            costs_ms.append((time.process_time() - before_s) * 1000.0)
    return costs_ms


def main() -> None:
    """Print a line for each balancer."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--servers", type=int, default=1000)
    parser.add_argument("--changes", type=int, default=40)
    parser.add_argument("--balancer", nargs="+", default=["p2c"])
    given = parser.parse_args()
    logging.disable()
    host = f"127.{os.getpid() % 200 + 20}.{os.getpid() // 200 % 250}.9"
    orders, far_end = multiprocessing.Pipe()
    with tempfile.TemporaryDirectory() as folder:
        arguments = host, folder, given.servers, far_end
        cluster = multiprocessing.Process(target=run_cluster, args=arguments, daemon=True)
        cluster.start()
        far_end.close()
        orders.recv()
        for balancer in given.balancer:
            target = f"center://{host}:{CLIENT_PORT}"
            with RpcClient(target, balancer=balancer, state_dir=f"{folder}/{balancer}") as client:
                costs_ms = measure(client, given.servers, given.changes, orders)
            mean, median = statistics.mean(costs_ms), statistics.median(costs_ms)
            print(f"{balancer}: mean {mean:.2f}, median {median:.2f}, most {max(costs_ms):.2f} ms")
        orders.send(None)
        cluster.join()


if __name__ == "__main__":
    main()
