"""Measure what xDS clients get from three centers.

Usage: python tools/measure/xds.py push [--streams N] [--services N] [--rounds N]
       python tools/measure/xds.py failover [--rounds N] [--within S]

push: all streams are at the leader, each on a connection of its own, and acknowledge at once. A
time is from `set_ready` in a server until the new list is at the socket of its service's last
subscriber, so it includes the report and the commit. The kernel notes that moment: this one process
takes longer to read and acknowledge thousands of responses than the center takes to send them.

failover: the center of a running client is killed or frozen, and a server starts. A time is from
the signal until that server has answered a call of the client.
"""

import argparse
import json
import logging
import select
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import product
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # the samples

from launch.centers import CenterCluster
from launch.process import ServiceError, free_ports, keep_compiled, wait_until
from launch.proxies import is_listening
from launch.xds.clients import KINDS, XdsClient, bootstrap, center_of, named_server, sidecar
from launch.xds.stream import AdsStream

from center.__main__ import DESCRIPTORS_MAX
from center.xds.catalog import REMOVED_S
from libevrpc import RpcServer
from libevrpc.system import system

SERVERS = 10
"""Of each service."""
SO_TIMESTAMPNS = 35
"""Of <asm-generic/socket.h>; see socket(7)."""


class _Idle:
    def nothing(self) -> None:
        """Do nothing."""


def _servers(stack: ExitStack, target: str, services: list[str]) -> RpcServer:
    """Start the servers of all services; return a further one that has only the first."""
    for offered in [services] * (SERVERS - 1) + [services[:1]]:
        server = RpcServer("127.0.0.1:0", registry=target, adapt_weight=False, threads=1)
        for name in offered:
            server.add_object(_Idle(), name)
        stack.enter_context(server)
    return server


def _read_all(streams: dict[int, tuple[AdsStream, str]], ready: select.epoll, count: int) -> float:
    """Read and acknowledge this many responses; return when the last one arrived."""
    arrived_s = 0.0
    while count:
        events = ready.poll(10.0)
        if not events:
            raise ServiceError(f"{count} subscribers have got no response")
        for number, _ in events:
            stream, service = streams[number]
            data, notes, _, _ = stream.sock.recvmsg(1 << 16, 64)
            if not data:
                raise ServiceError("the center has closed a connection")
            stream.take(data)
            while stream.responses:
                seconds, nanoseconds = memoryview(notes[0][2]).cast("q")
                count, arrived_s = count - 1, max(arrived_s, seconds + nanoseconds / 1e9)
                stream.acknowledge(stream.receive(), [service])
    return arrived_s


def push(folder: Path, count: int, services: int, rounds: int) -> dict[str, object]:
    """Return the figures of `count` streams, which are divided among so many services."""
    names = [f"shop.Service{each}" for each in range(services)]
    with ExitStack() as stack:
        cluster = stack.enter_context(CenterCluster(folder, 3, "xds = true\n"))
        leader, ready = cluster.leader(), stack.enter_context(select.epoll())
        changing = _servers(stack, cluster.target(), names)
        wait_until(lambda: len(cluster.servers_at(leader)) == SERVERS)
        epoch, node = cluster.epoch(leader), cluster.nodes[leader]
        with AdsStream(cluster.address(leader)) as first:
            first.subscribe(names[0])
        before_bytes, streams = node.memory_bytes(), {}
        for number in range(count):
            stream = stack.enter_context(AdsStream(cluster.address(leader)))
            stream.subscribe(service := names[number % services])
            streams[stream.sock.fileno()] = stream, service
            stream.sock.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
            ready.register(stream.sock, select.EPOLLIN)
        subscribers, took_ms = len(range(0, count, services)), []
        for number in range(rounds):
            time.sleep(0.5)
            since_s = time.time()  # the kernel's time stamps are of the wall clock
            changing.set_ready(is_back := bool(number % 2))
            took_ms.append((_read_all(streams, ready, subscribers) - since_s) * 1000.0)
            if not is_back:
                time.sleep(REMOVED_S - 0.5)
                _read_all(streams, ready, subscribers)  # the list without the server's mark
        return {
            "streams": count,
            "subscribers": subscribers,
            "median_ms": round(statistics.median(took_ms), 1),
            "max_ms": round(max(took_ms), 1),
            "center_mib": round(before_bytes / 2**20, 1),
            "kib_per_stream": round((node.memory_bytes() - before_bytes) / count / 1024, 1),
            "elections": cluster.epoch(leader) - epoch,
        }


def fail_over(
    folder: Path, kind: str, frozen: bool, proxied: bool, within_s: float
) -> float | None:
    """Return the seconds until a client follows a change after the end of its center."""
    with ExitStack() as stack:
        cluster = stack.enter_context(CenterCluster(folder, 3, "xds = true\n"))
        cluster.leader()
        target = cluster.target()
        if proxied:
            (port,) = free_ports(1)
            proxy = sidecar(folder, port, [cluster.address(each) for each in cluster.ids])
            stack.callback(proxy.start().kill)
            wait_until(lambda: is_listening("127.0.0.1", port))
            target = f"127.0.0.1:{port}"
        stack.callback(named_server("old", cluster.target()).stop)
        client = XdsClient(kind, bootstrap(folder / "bootstrap.json", target)).start()
        stack.callback(client.kill)
        client.await_servers("old")
        time.sleep(1.5)  # gRPC paces its connections and streams: one in the first second
        own = center_of(cluster)
        since_s = cluster.nodes[own].freeze() if frozen else cluster.kill(own)
        others = cluster.target(*(each for each in cluster.ids if each != own))
        stack.callback(named_server("new", others).stop)
        try:
            return round(client.await_servers("new", within_s=within_s, timed=True) - since_s, 2)
        except ServiceError:
            return None
        finally:
            if client.failed:
                print(f"failed calls: {len(client.failed)}: {client.failed[0]}", file=sys.stderr)


def failovers(folder: Path, rounds: int, within_s: float) -> Iterator[dict[str, object]]:
    """Yield the times of each case; null: not within `within_s`, after which a case ends."""
    for kind, frozen, proxied in product(KINDS, (False, True), (False, True)):
        took_s: list[float | None] = []
        while len(took_s) < rounds and None not in took_s:
            with tempfile.TemporaryDirectory(dir=folder) as own:
                took_s.append(fail_over(Path(own), kind, frozen, proxied, within_s))
        center = "frozen" if frozen else "killed"
        yield {"client": kind, "center": center, "haproxy": proxied, "seconds": took_s}


def main() -> None:
    """Measure, and print each result as a line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("what", choices=("push", "failover"))
    parser.add_argument("--streams", type=int, default=2000)
    parser.add_argument("--services", type=int, default=1, help="among which they are divided")
    parser.add_argument("--rounds", type=int, default=0, help="default: 20 changes, 5 failovers")
    parser.add_argument("--within", type=float, default=15.0, help="longest wait for a failover")
    given = parser.parse_args()
    system.raise_descriptors(DESCRIPTORS_MAX)
    logging.disable(logging.WARNING)  # of the servers in this process
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        keep_compiled(folder / "compiled")
        if given.what == "push":
            print(json.dumps(push(folder, given.streams, given.services, given.rounds or 20)))
            return
        for each in failovers(folder, given.rounds or 5, given.within):
            print(json.dumps(each), flush=True)


if __name__ == "__main__":
    main()
