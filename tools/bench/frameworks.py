"""Compare echo servers: calls per second, latency, processor time per call, memory.

python tools/bench/frameworks.py [--cells LETTERS] [--peers NAME,...] [--seconds S] [--rounds N]
                              [--against FOLDER] [--brpc FOLDER] [--json] [--plot FILE]

Every round runs each peer in turn, the server on one processor and the client on another; what is
printed is the median of the rounds. On a shared machine only figures of one run compare, and
processor time per call is steadier than calls per second.

Servers that speak PRPC are loaded by a client in C, so that no client in Python limits them; the
others by their own clients. --against adds server and client of another checkout of libevrpc,
--brpc `echo_server` and `echo_client` of brpc's example multi_threaded_echo_c++, built there.
"""

import argparse
import contextlib
import json
import os
import re
import resource
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, astuple, dataclass, field, replace
from html import escape
from pathlib import Path
from statistics import mean, median
from typing import Any

import psutil

from libevrpc.gen.rpc_meta_pb2 import RpcMeta

BENCH = Path(__file__).resolve().parent
FIRST_ID = 1 << 21
"""As in load.c: the smallest correlation id whose varint has four bytes."""
START_S = 20.0
OTHER = " (other checkout)"
BRPC, OWN = "C++ brpc", ", its own client"
ROW, GAP, LEFT, WIDTH = 18, 34, 230, 420
"""Sizes in the picture, in pixels."""
OURS, OTHERS = "#2563eb", "#9ca3af"


@dataclass(frozen=True, slots=True)
class Cell:
    """One load. `idle`: connections are made and held, and only memory is measured."""

    about: str
    connections: int
    depth: int = 1
    characters: int = 32
    work: str = "echo"
    idle: bool = False
    seconds_min: float = 0.0


CELLS = {
    "a": Cell("1 connection, 1 call at a time, 32 bytes", 1),
    "b": Cell("1 connection, 64 calls in flight, 32 bytes", 1, 64),
    "c": Cell("10 connections, 1 call each, 32 bytes", 10),
    "d": Cell("100 connections, 1 call each, 32 bytes", 100),
    "e": Cell("1 connection, 1 call at a time, 1 MiB", 1, characters=1 << 20),
    "f": Cell("10 connections, handlers that compute for 100 us", 10, work="burn"),
    "g": Cell("100 connections, handlers that wait for 50 ms, 64 threads", 100, work="block"),
    "h": Cell("10,000 idle connections", 10_000, idle=True),
    "i": Cell("1 connection, 1 call at a time, 10 MiB", 1, characters=10 << 20),
    "j": Cell("1 connection, 1 call at a time, 60 MiB", 1, characters=60 << 20, seconds_min=6.0),
    "k": Cell("4 connections, 32 calls each, handlers that compute for 100 us", 4, 32, work="burn"),
}


@dataclass(frozen=True, slots=True)
class Peer:
    """A server, and what loads it: the program in C, a client of clients.py, or brpc's.

    Attributes:
        only: letters of its cells.
        path: another checkout of libevrpc.
        processes: how many serve; more than one share all processors with the client.
        variables: further environment variables of the server and the client.
    """

    server: Sequence[str]
    client: str = "C"
    service: str = "echo.EchoService"
    only: str = "abcdefgh"
    path: str = ""
    processes: int = 1
    variables: Mapping[str, str] = field(default_factory=dict)

    @property
    def environment(self) -> dict[str, str]:
        environment = {**os.environ, **self.variables}
        if self.path:
            environment["PYTHONPATH"] = self.path
        return environment


def python(name: str) -> tuple[str, ...]:
    """Return the command of a server in Python."""
    return sys.executable, str(BENCH / "servers.py"), name


def with_kept_memory(server: str, client: str) -> Peer:
    """Return libevrpc's server and client with these values of `keep_freed_bytes`."""
    variables = {
        "LIBEVRPC_SERVER_KEEP_FREED_BYTES": server,
        "LIBEVRPC_CLIENT_KEEP_FREED_BYTES": client,
    }
    return Peer(python("libevrpc-inline"), "libevrpc", only="ei", variables=variables)


PEERS = {
    "C epoll echo": Peer(("load", "serve"), only="abcdehij"),
    "asyncio streams, no RPC": Peer(python("asyncio"), only="abcdefh"),
    "libevrpc inline": Peer(python("libevrpc-inline"), only="abcdefhijk"),
    "libevrpc workers": Peer(python("libevrpc-workers"), only="abcdefghk"),
    "libevrpc inline, 2 processes": Peer(python("libevrpc-inline-2"), only="fk", processes=2),
    "libevrpc workers, 2 processes": Peer(python("libevrpc-workers-2"), only="fk", processes=2),
    "libevrpc, its own client": Peer(python("libevrpc-inline"), "libevrpc", only="abcde"),
    "malloc tuned at both ends": with_kept_memory(server="64 MiB", client="64 MiB"),
    "malloc tuned at the server": with_kept_memory(server="64 MiB", client="0"),
    "malloc tuned at neither end": with_kept_memory(server="0", client="0"),
    "thriftpy2": Peer(python("thriftpy2"), "thriftpy2", only="acdefg"),
    "grpcio": Peer(python("grpcio"), "grpcio", only="abcdefg"),
    "grpc.aio": Peer(python("grpc.aio"), "grpc.aio", only="abcdefg"),
}


@dataclass(frozen=True, slots=True)
class Figures:
    """What one peer did in one cell; processor time per call in microseconds."""

    calls_per_s: float
    p50_us: float
    p99_us: float
    server_us: float
    client_us: float
    server_mib: float


def pin(peer: Peer, index: int) -> None:
    """Keep this process on one processor, where there are several."""
    allowed = sorted(os.sched_getaffinity(0))
    if len(allowed) > 1 and peer.processes == 1:
        os.sched_setaffinity(0, {allowed[index]})


def compile_load(folder: Path) -> str:
    """Return the load generator, compiled."""
    program = folder / "load"
    subprocess.run(["cc", "-O2", "-o", str(program), str(BENCH / "load.c")], check=True)
    return str(program)


def write_frame(path: Path, service: str, characters: int) -> int:
    """Write a request of `service`.Echo to `path`; return where its correlation id begins."""
    meta = RpcMeta(correlation_id=FIRST_ID)
    meta.request.service_name = service.encode()
    meta.request.method_name = b"Echo"
    encoded = meta.SerializeToString()
    text = b"x" * characters
    size = len(text)
    payload = b"\x0a"  # field 1, a string: both services have it so
    while size > 127:
        payload += bytes([size & 127 | 128])
        size >>= 7
    payload += bytes([size]) + text
    path.write_bytes(
        struct.pack(">4sII", b"PRPC", len(encoded) + len(payload), len(encoded)) + encoded + payload
    )
    return 12 + encoded.index(b"\x20\x80\x80\x80\x01") + 1


@contextlib.contextmanager
def serving(peer: Peer, cell: Cell, load: str) -> Iterator[tuple[psutil.Process, int]]:
    """Start a server; yield its process and its port, and end it."""
    command = [load if part == "load" else part for part in peer.server]
    port = 0
    if "servers.py" in str(command[1:2]):
        command += ["--work", cell.work]
    elif "-port" in command:  # brpc prints no address
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        command += [str(port)]
    with subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL if port else None,
        text=True,
        env=peer.environment,
        cwd=Path(command[0]).parent if port else None,  # brpc's example reads cert.pem there
        preexec_fn=lambda: pin(peer, 0),
    ) as server:
        try:
            if port:
                await_port(port)
            else:
                assert server.stdout is not None
                port = int(server.stdout.readline().rsplit(":", 1)[-1] or 0)
            if not port:
                raise SystemExit(f"{' '.join(command)} did not start")
            yield psutil.Process(server.pid), port
        finally:
            server.kill()


def await_port(port: int) -> None:
    """Wait until something accepts connections on `port`."""
    until_s = time.monotonic() + START_S
    while time.monotonic() < until_s:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return
        time.sleep(0.05)
    raise SystemExit(f"nothing listens on port {port}")


def cpu_s(processes: list[psutil.Process]) -> float:
    """Return the user and system time of processes so far."""
    return sum(sum(each.cpu_times()[:2]) for each in processes)


def measure(peer: Peer, cell: Cell, seconds: float, folder: Path) -> Figures:
    """Run one peer in one cell."""
    load = str(folder / "load")
    frame = folder / "frame"
    id_at = write_frame(frame, peer.service, cell.characters)
    with serving(peer, cell, load) as (server, port):
        if cell.idle:
            return measure_idle(
                [load, "hold", str(port), str(cell.connections)], server, frame, id_at
            )
        if peer.client.endswith("echo_client"):
            return measure_brpc(peer, cell, seconds, server, port)
        numbers = [str(cell.connections), str(cell.depth), str(max(seconds, cell.seconds_min))]
        if peer.client == "C":
            command = [load, "call", str(port), *numbers, str(frame), str(id_at)]
        else:
            command = [sys.executable, str(BENCH / "clients.py"), peer.client, f"127.0.0.1:{port}"]
            command += [*numbers, str(cell.characters)]
        processes = [server, *server.children(recursive=True)]
        before_s = cpu_s(processes)
        client = subprocess.run(
            command,
            check=True,
            stdout=subprocess.PIPE,
            text=True,
            preexec_fn=lambda: pin(peer, 1),
            env=peer.environment,
        )
        server_s = cpu_s(processes) - before_s
        result = json.loads(client.stdout)
        if result["errors"]:
            raise SystemExit(f"{result['errors']} of {result['total']} calls failed")
        return Figures(
            result["calls"] / result["seconds"],
            result["p50_us"],
            result["p99_us"],
            server_s / result["total"] * 1e6,
            result["cpu_s"] / result["total"] * 1e6,
            sum(each.memory_info().rss for each in processes) / 2**20,
        )


def measure_brpc(
    peer: Peer, cell: Cell, seconds: float, server: psutil.Process, port: int
) -> Figures:
    """Run brpc's example client. It logs its rate each second, and knows no percentiles."""
    command = [peer.client, f"-server=127.0.0.1:{port}", "-use_bthread", "-timeout_ms=30000"]
    command += [f"-thread_num={cell.connections * cell.depth}", f"-request_size={cell.characters}"]
    command += ["-connection_type=" + ("pooled" if cell.connections > 1 else "single")]
    with subprocess.Popen(
        command, stderr=subprocess.PIPE, text=True, preexec_fn=lambda: pin(peer, 1)
    ) as client:
        assert client.stderr is not None
        rates = (
            int(found[1]) for line in client.stderr if (found := re.search(r"qps=(\d+)", line))
        )
        try:
            next(rates), next(rates)  # the warm-up
            both = server, psutil.Process(client.pid)
            before_s = [cpu_s([each]) for each in both]
            counts = [next(rates) for _ in range(max(1, round(seconds)))]
            spent_s = [cpu_s([each]) - then for each, then in zip(both, before_s, strict=True)]
        finally:
            client.kill()
    server_us, client_us = (each / sum(counts) * 1e6 for each in spent_s)
    return Figures(mean(counts), 0.0, 0.0, server_us, client_us, server.memory_info().rss / 2**20)


def measure_idle(command: list[str], server: psutil.Process, frame: Path, id_at: int) -> Figures:
    """Return the server's memory with many connections that have made one call each."""
    with subprocess.Popen(
        [*command, str(frame), str(id_at)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as client:
        assert client.stdout is not None
        if client.stdout.readline() != "holding\n":
            raise SystemExit("connections cannot be held: the limit of open files may be too low")
        return Figures(0.0, 0.0, 0.0, 0.0, 0.0, server.memory_info().rss / 2**20)


def middle(rounds: list[Figures]) -> Figures:
    """Return the median of each column."""
    return Figures(*(median(column) for column in zip(*map(astuple, rounds), strict=True)))


def shares(rounds: dict[str, list[Figures]]) -> Iterator[str]:
    """Yield our processor time per call as a share of the other checkout's, else of the C echo's.

    It is the median of the rounds' ratios: the speed of a shared machine changes within seconds.
    """
    for name, ours in rounds.items():
        base = name + OTHER if name + OTHER in rounds else "C epoll echo"
        if name.startswith("libevrpc") and name in PEERS and base in rounds and ours[0].calls_per_s:
            column = "server_us" if PEERS[name].client == "C" else "client_us"
            pairs = zip(ours, rounds[base], strict=True)
            ratios = [getattr(a, column) / getattr(b, column) for a, b in pairs]
            spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
            yield f"share of {column} of {base}, {name}: {median(ratios):.2f} ({spread})"
    for name, rival in (("libevrpc inline", BRPC), ("libevrpc" + OWN, BRPC + OWN)):
        if name in rounds and rival in rounds and rounds[rival][0].calls_per_s:
            pairs = zip(rounds[name], rounds[rival], strict=True)
            share = median(ours.calls_per_s / theirs.calls_per_s for ours, theirs in pairs)
            yield f"share of calls/s of {rival}, {name}: {share:.2f}"


def row(name: str, figures: Figures) -> str:
    """Return one line of the table."""
    if not figures.calls_per_s:
        return f"| {name} | | | | | | {figures.server_mib:.0f} |"
    latencies = f"{figures.p50_us:,.0f} | {figures.p99_us:,.0f}" if figures.p50_us else "|"
    return (
        f"| {name} | {figures.calls_per_s:,.0f} | {latencies}"
        f" | {figures.server_us:.1f} | {figures.client_us:.1f} | {figures.server_mib:.0f} |"
    )


def picture(results: list[dict[str, Any]]) -> str:
    """Return an SVG picture of bars for the cells a to e, each with its own scale."""
    cells: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
    for result in results:
        if result["cell"] in "abcde":
            cells[result["about"]].append(result)
    parts = []
    y = 0
    for about, peers in cells.items():
        y += GAP
        parts.append(f'<text x="4" y="{y - 8}" font-weight="bold">{escape(about)}: calls/s</text>')
        most = max(peer["calls_per_s"] for peer in peers)
        for peer in sorted(peers, key=lambda peer: -float(peer["calls_per_s"])):
            width = max(1, round(WIDTH * peer["calls_per_s"] / most))
            color = OURS if peer["peer"].startswith("libevrpc") else OTHERS
            parts.append(
                f'<text x="{LEFT - 6}" y="{y + 13}" text-anchor="end">{escape(peer["peer"])}</text>'
                f'<rect x="{LEFT}" y="{y + 2}" width="{width}" height="{ROW - 4}" fill="{color}"/>'
                f'<text x="{LEFT + width + 5}" y="{y + 13}">{peer["calls_per_s"]:,.0f}</text>'
            )
            y += ROW
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{LEFT + WIDTH + 90}" height="{y + 8}"'
        ' font-family="sans-serif" font-size="12">'
        '<rect width="100%" height="100%" fill="white"/>' + "".join(parts) + "</svg>\n"
    )


def chosen_peers(arguments: argparse.Namespace) -> dict[str, Peer]:
    """Return the peers to compare."""
    peers = dict(PEERS)
    if arguments.against:
        path = str(Path(arguments.against).resolve())
        peers = {}
        for name, peer in PEERS.items():  # each pair runs back to back: see `shares`
            peers[name] = peer
            if name.startswith("libevrpc") and peer.processes == 1:
                peers[name + OTHER] = replace(peer, path=path)
    if arguments.brpc:
        folder = Path(arguments.brpc).resolve()
        brpc = Peer((str(folder / "echo_server"), "-port"), "C", "example.EchoService", "abcdeh")
        peers[BRPC] = brpc
        peers[BRPC + OWN] = replace(brpc, client=str(folder / "echo_client"), only="abcd")
    if not arguments.peers:
        return peers
    wanted = [name.strip() for name in arguments.peers.split(",")]
    found = {name: peer for name, peer in peers.items() if any(name.startswith(w) for w in wanted)}
    if not found:
        raise SystemExit(f"--peers: none of these: {', '.join(peers)}")
    return found


def main() -> int:
    """Measure and print; returns 0 whatever the figures are."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--cells", default="".join(CELLS), help="letters; default: all")
    parser.add_argument("--peers", help="names, or how they begin, with commas between them")
    parser.add_argument("--seconds", type=float, default=2.0, help="for each peer and cell")
    parser.add_argument("--rounds", type=int, default=3, help="their median is printed")
    parser.add_argument("--against", metavar="FOLDER", help="another checkout of libevrpc")
    parser.add_argument("--brpc", metavar="FOLDER", help="where brpc's echo_server was built")
    parser.add_argument("--json", action="store_true", help="one line of JSON instead of tables")
    parser.add_argument("--plot", metavar="FILE", type=Path, help="also draw calls/s, as SVG")
    arguments = parser.parse_args()
    if not set(arguments.cells) <= set(CELLS):
        parser.error(f"--cells takes letters of {''.join(CELLS)}")
    _, descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors_max, descriptors_max))
    peers = chosen_peers(arguments)
    results = []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        compile_load(folder)
        for letter in arguments.cells:
            cell = CELLS[letter]
            rounds: dict[str, list[Figures]] = {
                name: [] for name, peer in peers.items() if letter in peer.only
            }
            for _ in range(1 if cell.idle else arguments.rounds):
                for name, measured in rounds.items():
                    measured.append(measure(peers[name], cell, arguments.seconds, folder))
            medians = {name: middle(measured) for name, measured in rounds.items()}
            results += [
                {"cell": letter, "about": cell.about, "peer": name, **asdict(figures)}
                for name, figures in medians.items()
            ]
            if not arguments.json:
                print(f"\n**{letter}: {cell.about}**\n")
                print(
                    "| peer | calls/s | p50 us | p99 us | server us/call | client us/call | MiB |"
                )
                print("| --- | ---: | ---: | ---: | ---: | ---: | ---: |")
                for name, figures in medians.items():
                    print(row(name, figures))
                print("".join(f"\n{line}" for line in shares(rounds)), flush=True)
    if arguments.plot:
        arguments.plot.write_text(picture(results))
    if arguments.json:
        print(json.dumps(results))
    return 0


if __name__ == "__main__":
    sys.exit(main())
