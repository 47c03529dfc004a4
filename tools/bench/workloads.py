"""Compare the CPU time of typical calls with the framework that a program would use otherwise.

    make workloads                                  # all rows, about three minutes
    make workloads ARGS="bytes bytes-tls --rounds 21"

libevrpc has its default settings. Each server and each client is a process, and all
share one core. The figures are medians of the rounds, in which the two frameworks take turns. The
ratio is the median of the rounds' ratios, for server and client together. Below 1, libevrpc wins.
"""

import argparse
import os
import resource
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from launch.process import keep_compiled
from network import Figures, Rounds, print_head, print_row
from network_child import Child

IDLE_S = 10
"""One interval of libevrpc's heartbeats."""


class Row(NamedTuple):
    """How to measure one of `workload_values.CALLS`. Without `calls`, the clients are idle."""

    title: str
    rival: str
    calls: int = 20
    clients: int = 1
    uses_tls: bool = False


ROWS = {
    "model": Row("A Pydantic argument of 200 lines", "FastAPI"),
    "model-unset": Row("The same with unset fields", "FastAPI"),
    "model-validator": Row("The same with unset fields and a validator", "FastAPI"),
    "model-dicts": Row("200 dicts as an argument of models", "FastAPI"),
    "model-floats": Row("A model with 6,144 floats as an argument", "FastAPI"),
    "model-reply": Row("A Pydantic reply of 200 lines", "FastAPI"),
    "model-reply-dicts": Row("200 dicts as a reply of models", "FastAPI"),
    "dataclass": Row("A dataclass argument of 200 lines", "Litestar", calls=40),
    "dataclass-reply": Row("A dataclass reply of 200 lines", "Litestar", calls=40),
    "small-model": Row("One model each way, with unset fields", "FastAPI", calls=400),
    "small-dataclass": Row("One dataclass each way", "Litestar", calls=400),
    "bytes": Row("1 MiB of bytes each way", "grpcio", calls=10),
    "bytes-tls": Row("1 MiB of bytes each way, with TLS", "grpcio", calls=10, uses_tls=True),
    "idle": Row("2,000 idle clients, in ms a second", "grpcio", calls=0, clients=2000),
}


class Pair:
    """The server and the client of one peer, after their warm-up."""

    def __init__(self, stack: ExitStack, peer: str, name: str) -> None:
        row = ROWS[name]
        pem_file, ca_file = certificate_files(stack) if row.uses_tls else ("", "")
        self._calls = row.calls
        self._server = Child(stack, "workload_peers.serve", peer, name, pem_file)
        address = self._server.address
        self._client = Child(stack, "workload_peers.call", peer, name, address, ca_file)
        self._client.ask("connect", row.clients)
        self._client.ask("repeat", 2 * row.calls)

    def turn(self) -> Figures:
        """Return the microseconds of one call, or the milliseconds of one idle second."""
        server_s, client_s = self._server.processor_s(), self._client.processor_s()
        if self._calls:
            self._client.ask("repeat", self._calls)
        else:
            time.sleep(IDLE_S)
        scale = 1e6 / self._calls if self._calls else 1e3 / IDLE_S
        server = (self._server.processor_s() - server_s) * scale
        client = (self._client.processor_s() - client_s) * scale
        return {"server": server, "client": client, "both": server + client}


def certificate_files(stack: ExitStack) -> tuple[str, str]:
    """Return the file with a server's key and certificate, and the file of their issuer."""
    import trustme

    issuer = trustme.CA()
    own = issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem
    return stack.enter_context(own.tempfile()), stack.enter_context(issuer.cert_pem.tempfile())


def measure(name: str, count: int) -> None:
    """Print one row from so many rounds. Idle clients get one, which is long enough."""
    row = ROWS[name]
    with ExitStack() as stack:
        pairs = {peer: Pair(stack, peer, name) for peer in ("libevrpc", row.rival)}
        rounds = Rounds(count if row.calls else 1, pairs, lambda peer: pairs[peer].turn())
    figures = [rounds.median(peer, side) for peer in pairs for side in ("server", "client")]
    print_row(row.title, row.rival, *figures, f"{rounds.ratio('libevrpc', row.rival, 'both'):.2f}")


def main() -> None:
    """Measure the chosen rows."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("rows", nargs="*", help=f"default: all, which are {', '.join(ROWS)}")
    parser.add_argument("--rounds", type=int, default=15, help="turns of each framework (15)")
    given = parser.parse_args()
    if unknown := set(given.rows) - ROWS.keys():
        parser.error(f"no row {', '.join(sorted(unknown))}; see --help")
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # for the idle clients
    print_head(
        "The CPU time of one call in microseconds.",
        ["Call", "Rival"],
        ["Our server", "Our client", "Its server", "Its client", "Ratio"],
    )
    with TemporaryDirectory() as folder:
        keep_compiled(Path(folder))
        for name in given.rows or ROWS:
            measure(name, given.rounds)


if __name__ == "__main__":
    main()
