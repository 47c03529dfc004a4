"""Measure Lars: the agent and the TCP echo beside C, pushes, large tables, receive buffers."""

import argparse
import os
import socket
import subprocess
import sys
import tempfile
import time
import timeit
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from launch.lars import MARIADB, MariaDb, Subscriber, program, run_sql
from launch.process import ROOT, Process, closed_address

from libevrpc.lars import LarsClient, RouteService
from libevrpc.lars.database import Database

FREE = "127.0.0.1:0"
LOCAL = 0x7F000001
ROUNDS = 5
CORES = sorted(os.sched_getaffinity(0))


class Bench(ExitStack):
    """A folder and the processes of one part."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.database = str(self.folder / "lars.db")
        self.generator = str(self.folder / "lars_load")
        subprocess.run(
            ["cc", "-O2", "-o", self.generator, ROOT / "tools/bench/lars_load.c"], check=True
        )

    def serve(self, *words: str) -> tuple[Process, str]:
        """Start a server of Lars."""
        process, address = program(self.folder / "log", *words, "--listen", FREE)
        self.callback(process.kill)
        return process, address

    def pinned(self, *words: str) -> str:
        """Start a server on the first core; return its address."""
        process = Process(["taskset", "-c", str(CORES[0]), *words], self.folder / "log").start()
        self.callback(process.kill)
        return process.first_line().split()[-1]

    def compare(self, kind: str, address: str, connections: int) -> str:
        """Load a server and the C echo in turns, from the last core; return the medians."""
        echo = self.pinned(self.generator, "serve", kind)

        def load(server: str) -> list[float]:
            words = [self.generator, "load", kind, server.split(":")[1], str(connections), "1"]
            return list(
                map(
                    float,
                    subprocess.check_output(["taskset", "-c", str(CORES[-1]), *words]).split(),
                )
            )

        pairs = [load(address) + load(echo) for _ in range(ROUNDS)]
        text = "{:,.0f}/s, p50 {:.0f} us, p99 {:.0f} us;"
        text += " C {:,.0f}/s, {:.0f} us, {:.0f} us; ratio {:.2f}"
        return text.format(
            *map(median, zip(*pairs, strict=True)), median(each[0] / each[3] for each in pairs)
        )


def fill(database: str, modules: int, hosts: int) -> None:
    """Make modules 1.2, 2.2, ... with hosts 127.0.0.1:1, :2, ..."""
    with closing(Database(database)) as made:
        made.stamp()
    rows = [
        {"m": module + 1, "c": 2, "i": LOCAL, "p": host + 1}
        for host in range(hosts)
        for module in range(modules)
    ]
    run_sql(
        database,
        "INSERT INTO RouteData (modid, cmdid, serverip, serverport) VALUES (:m, :c, :i, :p)",
        rows,
    )


def agent(bench: Bench) -> None:
    fill(bench.database, 1, 3)
    _, routes = bench.serve("routes", "serve", "--database", bench.database)
    _, reporter = bench.serve("reporter", "--database", bench.database)
    words = ["agent", "--listen", FREE, "--routes", routes, "--reporter", reporter]
    address = bench.pinned(sys.executable, "-m", "libevrpc.cli", *words)
    with LarsClient(address) as client:
        took_s = timeit.timeit(
            lambda: client.report(1, 2, *client.get_host(1, 2), 0), number=20_000
        )
    print(f"get_host + report, LarsClient: {20_000 / took_s:,.0f}/s")
    for callers in (1, 10):
        print(
            f"get_host + report, {callers} callers in C: {bench.compare('udp', address, callers)}"
        )
    assert "unknown_host" not in (bench.folder / "log").read_text(), "the reports were not counted"


def echo(bench: Bench) -> None:
    for threads in "1248":
        address = bench.pinned(
            sys.executable, "samples/lars_echo/echo.py", "--listen", FREE, "--threads", threads
        )
        for connections in (10, 40):
            print(
                f"TCP echo, {threads} threads x {connections}:",
                bench.compare("tcp", address, connections),
            )


def push(bench: Bench) -> None:
    """Time from the poll that finds a new version until the last subscriber has the route."""
    for modules in (10, 10_000):
        location = f"{bench.database}{modules}"
        fill(location, modules, 20)
        seen: dict[object, float] = {}

        def stamp(
            self: Database, seen: dict[object, float] = seen, real: Any = Database.stamp
        ) -> object:
            seen.setdefault(found := real(self), time.monotonic())
            return found

        with ExitStack() as stack, mock.patch.object(Database, "stamp", stamp):
            service = stack.enter_context(RouteService(FREE, database=location))
            database = stack.enter_context(closing(Database(location)))
            peers = [stack.enter_context(closing(Subscriber(service.address))) for _ in range(100)]
            assert all(each.ask(1, 2) for each in peers)
            took_ms = []
            for port in range(100, 110):
                database.change((1, 2), "bench", add=[LOCAL << 16 | port])
                assert all(port in each.next_ports() for each in peers)
                took_ms.append((time.monotonic() - max(seen.values())) * 1000)
        print(
            f"push to 100, {modules} modules:",
            f"median {median(took_ms):.1f} ms, most {max(took_ms):.1f} ms",
        )


def scale(bench: Bench) -> None:
    databases = {"SQLite": bench.database}
    if MARIADB:
        server = MariaDb(bench.folder).start()
        bench.callback(server.kill)
        databases["MariaDB"] = server.new_database()
    for name, location in databases.items():
        fill(location, 10_000, 20)
        with closing(Database(location)) as database:
            load_s = median(timeit.repeat(database.load_routes, number=1, repeat=ROUNDS))
        print(f"10,000 x 20 from {name}: reload {load_s:.2f} s")
        for label, every_s in (("no reload", 3600), ("reloads without a pause", 0.01)):
            config = bench.folder / "routes.ini"
            config.write_text(f"[routes]\npoll_s = {every_s}\nreload_s = {every_s}\n")
            process, address = bench.serve(
                "routes", "serve", "--database", location, "--config", str(config)
            )
            with closing(Subscriber(address)) as peer:
                took = sorted(timeit.repeat(partial(peer.ask, 1, 2), number=1, repeat=20_000))
            process.kill()
            print(
                f"  look-ups, {label}:",
                f"p99 {took[-200] * 1000:.2f} ms, most {took[-1] * 1000:.1f} ms",
            )
    _, routes = bench.serve("routes", "serve", "--database", bench.database)
    process, address = bench.serve("agent", "--routes", routes, "--reporter", closed_address(0))
    with LarsClient(address) as client:
        for module in range(200_000):
            client.report(module // 20 + 1, 2, *client.get_host(module // 20 + 1, 2), 0)
    print(f"agent, all hosts in use, no reporter: {process.memory_bytes() / 2**20:.0f} MiB")


def buffers(bench: Bench) -> None:
    one, two = map(bench.enter_context, socket.socketpair(type=socket.SOCK_DGRAM))
    for size in (20, 4096):
        names = {"one": one, "two": two, "data": bytes(size), "kept": memoryview(bytearray(65535))}
        reads = "two.recv(65535)[8:]", "bytes(kept[8 : two.recv_into(kept)])"
        times = [
            [
                timeit.timeit(f"one.send(data); {each}", number=10_000, globals=names) * 100
                for each in reads
            ]
            for _ in range(25)
        ]
        new, reused = map(median, zip(*times, strict=True))
        print(f"send and receive {size} bytes: new buffer {new:.2f} us, reused {reused:.2f} us")


def main() -> None:
    parts = {each.__name__: each for each in (agent, echo, push, scale, buffers)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", nargs="?", choices=parts, help="default: all, about three minutes")
    chosen = parser.parse_args().part
    for name in [chosen] if chosen else parts:
        with Bench() as bench:
            parts[name](bench)


if __name__ == "__main__":
    main()
