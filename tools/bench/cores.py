"""One server without the GIL, beside one and two processes with it.

    .venv/bin/python tools/bench/cores.py "$(tools/checks/venv_for.sh 3.14)" \\
        "$(tools/checks/venv_for.sh 3.14t)"

Each caller is a process of this interpreter, and makes one call at a time. The servers take turns,
and the figures are medians. Memory is the proportional set size of all processes of a server.
"""

import argparse
import random
import statistics
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple

import psutil

import libevrpc

SPAN_S = 0.5
CALLERS_MAX = 4
LOADS = (("echo", 1), ("metadata", 1), ("echo", 4), ("compute", 1), ("compute", 4))
"""The kind of calls and the number of callers in each row."""


@libevrpc.service
class Squares:
    """The service under test."""

    def echo(self, count: int) -> int:
        """Return the argument."""
        return count

    def compute(self, count: int) -> int:
        """Add up squares in Python, which takes a millisecond or two."""
        return sum(each * each for each in range(count))


class Server(NamedTuple):
    """A running server."""

    address: str
    process: psutil.Process

    def processes(self) -> list[psutil.Process]:
        """Return its parent and its children."""
        return [self.process, *self.process.children(recursive=True)]

    def cpu_s(self) -> float:
        """Return its CPU time; Linux derives a process's clock from its id (posix-timers.h)."""
        return sum(time.clock_gettime(~each.pid << 3 | 2) for each in self.processes())


@contextmanager
def serving(python: str, processes: int) -> Iterator[Server]:
    """Run `Squares` with an interpreter."""
    command = [python, "-m", "libevrpc", "serve", "cores:Squares", "--listen", "127.0.0.1:0"]
    command += ["--processes", str(processes), "--log-level", "error"]
    with subprocess.Popen(command, cwd=Path(__file__).parent, stdout=subprocess.PIPE) as child:
        try:
            assert child.stdout is not None
            yield Server(child.stdout.readline().split()[-1].decode(), psutil.Process(child.pid))
        finally:
            child.terminate()


def add_trace(call: libevrpc.Call) -> None:
    """Send a `traceparent` that differs in each call."""
    call.metadata["traceparent"] = f"00-{random.getrandbits(128):032x}-{1:016x}-01"


@cache
def proxy_of(address: str, is_traced: bool) -> Squares:
    """Return this caller's proxy."""
    return libevrpc.RpcClient(address, interceptors=[add_trace] * is_traced).proxy(Squares)


def keep_calling(address: str, kind: str) -> int:
    """Call for `SPAN_S`, and return how often."""
    proxy = proxy_of(address, kind == "metadata")
    method = proxy.compute if kind == "compute" else proxy.echo
    calls = 0
    until_s = time.monotonic() + SPAN_S
    while time.monotonic() < until_s:
        method(20_000)
        calls += 1
    return calls


def measure(server: Server, callers: list[ProcessPoolExecutor], kind: str) -> tuple[float, ...]:
    """Return calls per second, the server's microseconds per call, and its MiB."""
    before_s = server.cpu_s()
    counts = [each.submit(keep_calling, server.address, kind) for each in callers]
    calls = sum(each.result() for each in counts)
    cost_us = (server.cpu_s() - before_s) / calls * 1e6
    memory_bytes = sum(each.memory_full_info().pss for each in server.processes())
    return calls / SPAN_S, cost_us, memory_bytes / 2**20


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("with_gil", help="an interpreter that has libevrpc")
    parser.add_argument("without_gil", help="a free-threaded one of the same version")
    parser.add_argument("--rounds", type=int, default=7)
    given = parser.parse_args()
    with ExitStack() as stack:
        kinds = (given.with_gil, 1), (given.with_gil, 2), (given.without_gil, 1)
        servers = [stack.enter_context(serving(*each)) for each in kinds]
        callers = [stack.enter_context(ProcessPoolExecutor(1)) for _ in range(CALLERS_MAX)]
        print("Each cell: calls per second / CPU microseconds of a call / MiB")
        print("calls, callers | GIL | GIL, two processes | no GIL")
        for kind, count in LOADS:
            _, *rounds = (  # The first round warms up.
                [measure(server, callers[:count], kind) for server in servers]
                for _ in range(given.rounds + 1)
            )
            cells = (
                " / ".join(f"{statistics.median(each):.0f}" for each in zip(*runs, strict=True))
                for runs in zip(*rounds, strict=True)
            )
            print(f"{kind}, {count}", *cells, sep=" | ", flush=True)


if __name__ == "__main__":
    main()
