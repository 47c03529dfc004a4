"""What a short call costs server and client in the configurations that people run.

    make ladder                             # processor time, under three minutes
    make ladder ARGS="--rungs tls,async"    # these, beside `bare` and their grpcio rungs
    make ladder ARGS="--in-flight 32"       # batches of 32 calls instead of one at a time
    make ladder ARGS="--rungs grpc"         # gRPC: ours, the drop-ins, grpcio, grpc.aio, grpclib
    make ladder ARGS="--rungs typed"        # a typed service beside FastAPI with httpx
    make ladder ARGS="--rungs rows-interceptor"    # a long reply, with and without an interceptor
    make ladder ARGS="--bytes 1048576"      # messages of 1 MiB
    make ladder ARGS="--rungs streams"      # a gRPC stream among 500 and among 5,000 open ones
    make ladder ARGS="--rungs channels"     # a new channel for each call, beside grpcio's
    make ladder ARGS="--rungs rust"         # gRPC beside pygrpc-native; needs h2load
    make ladder ARGS="--rungs web"          # JSON calls and events beside FastAPI and Litestar
    make ladder ARGS=--instructions         # by callgrind; about 20 s for each rung
    make ladder ARGS=--list

A rung is the echo of 32 bytes with one thing changed. Its servers and its client are processes of
their own, on loopback; each reply is checked. The figures of `stream` and of events are for one
message; those of open streams are for the whole life of one, with two echoes.

The servers keep freed memory as under `run`. LIBEVRPC_SERVER_KEEP_FREED_BYTES=0 and
LIBEVRPC_CLIENT_KEEP_FREED_BYTES=0 leave malloc untuned.
Other settings come from the environment too, such as LIBEVRPC_SERVER_THREADS=1.
To measure another checkout, build its C extension, and put its absolute path on PYTHONPATH.

Processor time is user and system time of all threads. The rungs take turns, and a ratio is the
median of the ratios within each round. All processes share one core unless `--apart` is given.
Instructions are those of user space in the cheapest of four windows after a warm-up; they leave
out what system calls and thread switches cost, and are less exact for rungs with a center.

The last line is JSON: {"rungs": {NAME: {SIDE: {"cost", "to_bare", "to_grpcio"}}}, ...}, where SIDE
is "server", "client" or "both". Ratios are of costs: lower is better. "to_grpcio" compares with
the rung's rival, which the table names; for most rungs that is grpcio.
"""

import argparse
import json
import os
import re
import secrets
import select
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from rungs import PROTO, RUNGS, SETS
from web_rungs import events_at_once

ANSWER_S = 300.0
"""Longest wait for a line of a child."""
BARE_CLIENTS = "http", "h2load", "web"
"""They belong to no framework, so their cost is not shown."""


class Child:
    """A process of a rung. It ends with `stack`, or when its input does."""

    def __init__(self, stack: ExitStack, given: Any, side: str, name: str, target: str) -> None:
        self.label, self._counts = f"{side} of {name}", given.instructions
        self._folder, self._last_s = given.folder, 0.0
        cores = sorted(os.sched_getaffinity(0))
        command = ["taskset", "-c", str(cores[0 if given.apart and side == "client" else -1])]
        if self._counts:
            command = ["valgrind", "-q", "--tool=callgrind", "--instr-atstart=no"]
            command += ["--dump-before=getpgrp", "--callgrind-out-file=count.%p"]
            command += [f"--vgdb-prefix={given.folder}/vgdb"]
        command += [
            sys.executable,
            str(Path(__file__).resolve().with_name("rungs.py")),
            side,
            name,
            target,
        ]
        command += [
            str(given.in_flight),
            str(given.bytes),
            "instructions" if self._counts else "time",
        ]
        pipe = subprocess.PIPE
        self._process = stack.enter_context(
            subprocess.Popen(command, cwd=given.folder, stdin=pipe, stdout=pipe, text=True)
        )
        stack.callback(self._process.kill)
        self.address = self._line()

    def _line(self) -> str:
        output = self._process.stdout
        assert output is not None
        if not (select.select([output], [], [], ANSWER_S)[0] and (line := output.readline())):
            raise SystemExit(f"the {self.label} has failed")
        return str(line).strip()

    def instrument(self) -> None:
        """Have callgrind count from now on."""
        command = ["vgdb", f"--vgdb-prefix={self._folder}/vgdb", f"--pid={self._process.pid}"]
        command += ["instrumentation", "on"]
        subprocess.run(command, check=True, capture_output=True, timeout=ANSWER_S)

    def spent(self, calls: int = 0) -> float:
        """Make calls; return the microseconds or instructions since this was last called."""
        print(calls, file=self._process.stdin, flush=True)
        before_s, self._last_s = self._last_s, float(self._line())
        if not self._counts:
            return (self._last_s - before_s) * 1e6
        total = 0
        for path in self._folder.glob(f"count.{self._process.pid}.*"):
            total += int(re.findall(r"^totals: (\d+)", path.read_text(), re.MULTILINE)[0])
            path.unlink()
        return total


class Running:
    """The processes of a rung."""

    def __init__(self, stack: ExitStack, given: Any, name: str) -> None:
        registry = start_center(stack, given.folder) if "center" in RUNGS[name] else ""
        count = 3 if registry else 1
        self.servers = [Child(stack, given, "server", name, registry) for _ in range(count)]
        self.client = Child(stack, given, "client", name, registry or self.servers[0].address)
        self._batch = RUNGS[name].streams or events_at_once(RUNGS[name]) or given.in_flight

    def window(self, calls: float) -> dict[str, float]:
        """Make about so many calls; return the cost of one for each side."""
        calls = max(1, round(calls / self._batch)) * self._batch
        for each in (*self.servers, self.client):
            each.spent()
        client = self.client.spent(calls) / calls
        server = sum(each.spent() for each in self.servers) / calls
        return {"server": server, "client": client, "both": server + client}


def start_center(stack: ExitStack, folder: Path) -> str:
    """Start a cluster of one center; return its target."""
    from center.embed import CenterNode

    home, ports = Path(tempfile.mkdtemp(dir=folder)), []
    for _ in range(2):  # reserved until the end; the center can bind them too
        sock = stack.enter_context(socket.socket())
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(("127.0.0.1", 0))
        ports.append(sock.getsockname()[1])
    (home / "list").write_text(f"1 127.0.0.1 {ports[0]} {ports[1]}\n")
    calm: dict[str, Any] = {"report_s": 15, "expiry_s": 50}  # reports are no cost of a call
    node = CenterNode(1, home / "list", data_dir=str(home / "data"), in_process=True, **calm)
    return f"center://{stack.enter_context(node).address}"


def prepare(folder: Path) -> None:
    """Write the stubs, the certificates and the token."""
    import trustme

    (folder / "rung.proto").write_text(PROTO)
    for words in ("libevrpc.cli gen", "grpc_tools.protoc -I. --grpc_python_out=."):
        command = [sys.executable, "-m", *words.split(), "rung.proto"]
        subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
    issuer = trustme.CA()
    own = issuer.issue_cert("127.0.0.1")
    for name, data in {
        "ca.pem": issuer.cert_pem.bytes(),
        "cert.pem": own.cert_chain_pems[0].bytes(),
        "key.pem": own.private_key_pem.bytes(),
        "token": secrets.token_urlsafe(24).encode(),
    }.items():
        (folder / name).touch(0o600)
        (folder / name).write_bytes(data)


Round = dict[str, dict[str, float]]
"""Cost by rung and side."""


def by_time(names: list[str], given: Any) -> list[Round]:
    """Let the rungs take turns, forwards and backwards, until rounds or time run out."""
    until_s, rounds = time.monotonic() + given.seconds, list[Round]()
    with ExitStack() as stack:
        with ThreadPoolExecutor(2) as pool:
            started = pool.map(lambda name: Running(stack, given, name), names)
            running, calls = dict(zip(names, started, strict=True)), {}
        for name, each in running.items():
            each.window(200)
            calls[name] = given.window * 1e6 / each.window(100)["both"]
        while len(rounds) < given.rounds and (not rounds or time.monotonic() < until_s):
            order = reversed(names) if len(rounds) % 2 else names
            rounds.append({name: running[name].window(calls[name]) for name in order})
    return rounds


def by_instructions(names: list[str], given: Any) -> list[Round]:
    """Count two rungs at a time. Timers only add to a count, so the least one is taken."""

    def count(name: str) -> dict[str, float]:
        with ExitStack() as stack:
            running = Running(stack, given, name)
            running.window(130 * len(running.servers))  # ids of one byte take another path
            for each in (*running.servers, running.client):
                each.instrument()
            windows = [running.window(1024 if "stream" in RUNGS[name] else 64) for _ in range(4)]
        shown = " ".join(f"{each['server']:.0f}/{each['client']:.0f}" for each in windows)
        print(f"{name} {shown}", file=sys.stderr, flush=True)
        return {side: min(each[side] for each in windows) for side in windows[0]}

    with ThreadPoolExecutor(2) as pool:
        return [dict(zip(names, pool.map(count, names), strict=True))]


def report(names: list[str], rounds: list[Round], given: Any) -> None:
    """Print a table, then the same as JSON."""

    def figures(name: str, side: str) -> dict[str, float]:
        def ratio(other: str) -> float:
            return round(statistics.median(r[name][side] / r[other][side] for r in rounds), 3)

        cost = round(statistics.median(each[name][side] for each in rounds), 1)
        return {"cost": cost, "to_bare": ratio("bare"), "to_grpcio": ratio(RUNGS[name].rival)}

    unit, rungs = "instructions" if given.instructions else "us", {}
    print(f"| {unit} per call | rival | server | x bare | x rival | client | x bare | x rival |")
    print("| --- | --- |" + " ---: |" * 6)
    for name in names:
        sides = ["server"] if RUNGS[name].client in BARE_CLIENTS else ["server", "client", "both"]
        rungs[name] = {side: figures(name, side) for side in sides}
        cell = "{cost:,.0f} | {to_bare:.1f} | {to_grpcio:.2f} |"
        cells = (cell.format_map(rungs[name][side]) for side in sides[:2])
        print(f"| {name} | {RUNGS[name].rival} |", *cells)
    about = {
        "unit": unit,
        "in_flight": given.in_flight,
        "bytes": given.bytes,
        "rounds": len(rounds),
    }
    print(json.dumps(about | {"rungs": rungs}))


def main() -> None:
    """Measure the chosen rungs."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--rungs", default="features", help=f"names, separated by commas; sets: {', '.join(SETS)}"
    )
    parser.add_argument("--list", action="store_true", help="show the rungs")
    parser.add_argument("--instructions", action="store_true", help="count with callgrind")
    parser.add_argument("--in-flight", type=int, default=1, help="calls at a time (1)")
    parser.add_argument("--bytes", type=int, default=32, help="of the text each way (32)")
    parser.add_argument("--rounds", type=int, default=25, help="most rounds (25)")
    parser.add_argument("--window", type=float, default=0.06, help="seconds of a turn (0.06)")
    parser.add_argument("--seconds", type=float, default=150, help="no round begins later (150)")
    parser.add_argument("--apart", action="store_true", help="the client on another core")
    given = parser.parse_args()
    if given.list:
        return print("\n".join(f"{name:25} {rung.about}" for name, rung in RUNGS.items()))
    chosen = {"bare", *(name for word in given.rungs.split(",") for name in SETS.get(word, [word]))}
    if unknown := chosen - RUNGS.keys():
        parser.error(f"no rung {', '.join(sorted(unknown))}; see --list")
    chosen |= {RUNGS[name].rival for name in chosen}
    names = [name for name in RUNGS if name in chosen]
    os.environ |= {"PYTHONHASHSEED": "0"}
    # The servers stand for programs that call `run`, where this value is the default.
    os.environ.setdefault("LIBEVRPC_SERVER_KEEP_FREED_BYTES", "64 MiB")
    with tempfile.TemporaryDirectory() as folder:
        given.folder = Path(folder)
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or each child would compile it all
        os.environ.setdefault("PYTHONPYCACHEPREFIX", f"{folder}/compiled")
        prepare(given.folder)
        rounds = (by_instructions if given.instructions else by_time)(names, given)
    return report(names, rounds, given)


if __name__ == "__main__":
    main()
