"""Measure the CPU time of short programs, from their start to their exit, beside grpcio's.

    python tools/bench/startup.py [--runs 15] [--against ../other-checkout]

The programs take turns, and each figure is a median. Both first calls go to the same server.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import libevrpc

ROOT = Path(__file__).resolve().parents[2]
PEER = "grpcio: first call"
_SERVICE = """
import libevrpc

@libevrpc.service
class Echo:
    def echo(self, text: str) -> str:
        return text
"""
_TYPED_CALL = """
with libevrpc.RpcClient({address!r}) as client:
    client.proxy(Echo).echo("a")
"""
_SERVER = """
with libevrpc.RpcServer("127.0.0.1:0") as server:
    server.add_object(Echo())
"""
_GRPCIO_CALL = """
import grpc
from google.protobuf import wrappers_pb2  # Generated code imports the same runtime.

grpc.insecure_channel({address!r}).unary_unary("/grpc.health.v1.Health/Check")(b"")
"""


@libevrpc.service
class Echo:
    """The service that the programs call."""

    def echo(self, text: str) -> str:
        """Return the text."""
        return text


def programs(address: str) -> dict[str, list[str]]:
    """Return the arguments of Python for each row."""
    return {
        "Python alone": ["-c", "pass"],
        PEER: ["-c", _GRPCIO_CALL.format(address=address)],
        "first typed call": ["-c", _SERVICE + _TYPED_CALL.format(address=address)],
        "server: start and stop": ["-c", _SERVICE + _SERVER],
        "libevrpc --help": ["-m", "libevrpc", "--help"],
        "libevrpc call": ["-m", "libevrpc", "call", address, "Echo.echo", "-d", '["a"]'],
        "libevrpc health": ["-m", "libevrpc", "health", address],
    }


def cpu_ms(arguments: Sequence[str], checkout: Path, folder: str) -> float:
    """Run Python in an empty folder, with the library of a checkout; return its CPU time."""
    environ = os.environ | {"PYTHONPATH": str(checkout)}
    environ.pop("PYTHONDONTWRITEBYTECODE", None)  # An installed library has its bytecode.
    command = [sys.executable, *arguments]
    with subprocess.Popen(command, cwd=folder, env=environ, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return (usage.ru_utime + usage.ru_stime) * 1000


def measure(checkouts: Sequence[Path], runs: int) -> dict[str, list[float]]:
    """Return the milliseconds of each program, for each checkout."""
    with libevrpc.RpcServer("127.0.0.1:0") as server, tempfile.TemporaryDirectory() as folder:
        server.add_object(Echo())
        rows = programs(server.address)
        _, *rounds = (  # The first round writes the bytecode.
            {name: [cpu_ms(row, each, folder) for each in checkouts] for name, row in rows.items()}
            for _ in range(runs + 1)
        )
    return {
        name: list(map(statistics.median, zip(*(each[name] for each in rounds), strict=True)))
        for name in rows
    }


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description="measure how quickly programs start")
    parser.add_argument("--runs", type=int, default=15, help="of each program (default: 15)")
    parser.add_argument("--against", type=Path, metavar="CHECKOUT", help="adds a column for it")
    given = parser.parse_args()
    checkouts = [ROOT, *([given.against.resolve()] if given.against else [])]
    table = measure(checkouts, given.runs)
    peer_ms = statistics.mean(table[PEER])
    print(f"{'CPU ms (times grpcio)':24}", *(f"{each.name:>14}" for each in checkouts))
    for name, figures in table.items():
        print(f"{name:24}", *(f"{each:7.0f} ({each / peer_ms:.2f})" for each in figures))


if __name__ == "__main__":
    main()
