"""Compare `PerKey.stored` with FastAPI, asyncpg and a row lock, on the same PostgreSQL.

    make stored                                     # all rows, about four minutes
    make stored ARGS="spread hot --sides async,FastAPI --rounds 3 --seconds 1"

A call adds an item to a user's cart, and is answered once that is committed. PostgreSQL has its
default durability, and libevrpc its default settings. Each server is one process, and this process
is the client. The figures are medians of the rounds, in which the sides take turns. A ratio is the
median of the rounds' ratios. The exit status is 1 if a stored count is not that of the answers.
"""

import argparse
import asyncio
import math
import socket
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from itertools import cycle
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

import msgspec
import psutil
import psycopg
import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from launch.postgres import POSTGRES, Postgres
from launch.process import ServiceError, free_ports, keep_compiled, wait_until
from network import Figures, Rounds, print_head, print_row
from network_child import TIMEOUT_S, Child
from stored_peers import HOST, ITEMS_MAX, RIVAL, SERVICE, Cart, connect

from libevrpc.server.keys.values import SIZE_MAX

SIDES = {"async": "libevrpc, async", "plain": "libevrpc, plain", RIVAL: RIVAL}
CALLERS = 64
ITEM = "a bolt of 8 mm"
WARM = [f"warm-{each}" for each in range(1000)]
COLD = [f"cold-{each}" for each in range(2 * SIZE_MAX)]
"""They are called in turn, so each was evicted before its next call."""


class Load(NamedTuple):
    """Callers that each wait for their reply, and choose among some keys at random."""

    title: str
    callers: int
    keys: list[str]


LOADS = {
    "one": Load("One caller", 1, WARM),
    "spread": Load(f"{CALLERS} callers, 1,000 keys", CALLERS, WARM),
    "hot": Load(f"{CALLERS} callers, one key", CALLERS, WARM[:1]),
}
ROWS = [*LOADS, "cold", "stop"]


class Side:
    """A server with a database of its own, and its client. They end with `stack`.

    Args:
        keys: those whose rows exist from the start.
        options: for `PerKey.stored`.
    """

    def __init__(
        self, stack: ExitStack, postgres: Postgres, name: str, keys: list[str], **options: int
    ) -> None:
        self._postgres, self._name, self._url = postgres, name, postgres.new_database()
        self._answers: Counter[str] = Counter()
        self._cold = cycle(COLD)
        [port] = free_ports(1)
        self._server = Child(stack, "stored_peers.serve", name, port, self._url, options)
        wait_until(lambda: listens(port), what=self._server.process.log_tail)
        self._run = stack.enter_context(asyncio.Runner(loop_factory=uvloop.new_event_loop)).run
        self._clients = AsyncExitStack()
        stack.callback(lambda: self._run(self._clients.aclose()))
        self._add = self._run(connect(self._clients, name, port))
        if name != RIVAL:  # It listens before it has made its tables.
            self.call(1, iter(["0"]))
        self._insert(keys)

    def _insert(self, keys: list[str]) -> None:
        """Add full carts, so that their size stays the same during the rounds."""
        cart = msgspec.json.encode(Cart(0, [ITEM] * ITEMS_MAX))
        with psycopg.connect(self._url, autocommit=True) as database:
            if self._name == RIVAL:
                database.execute("CREATE TABLE carts (key text PRIMARY KEY, value bytea NOT NULL)")
                database.execute("INSERT INTO carts SELECT unnest(%s::text[]), %s", (keys, cart))
            else:
                insert = "INSERT INTO libevrpc_values (service, name, key, value)"
                insert += " SELECT %s, '', unnest(%s::bytea[]), %s::json"
                database.execute(insert, (SERVICE, list(map(str.encode, keys)), cart.decode()))
            database.execute("ANALYZE")

    def call(self, callers: int, keys: Iterator[str], seconds: float = math.inf) -> Figures:
        """Make calls until the keys or the time run out."""

        async def caller() -> None:
            for key in keys:
                await self._add(key, ITEM)
                answered.append(key)
                if time.monotonic() > began_s + seconds:
                    break

        async def call_all() -> None:
            await asyncio.gather(*(caller() for _ in range(callers)))

        answered: list[str] = []
        others_s, own_s, began_s = self._others_s(), time.process_time(), time.monotonic()
        self._run(call_all())
        took_s, own_s = time.monotonic() - began_s, time.process_time() - own_s
        cpu_s = self._others_s() - others_s + own_s
        self._answers.update(answered)
        return {"calls": len(answered) / took_s, "cpu": cpu_s * 1e6 / len(answered)}

    def _others_s(self) -> float:
        """Return the CPU time of the server and of PostgreSQL, with its ended processes."""
        total_s, postmaster = self._server.processor_s(), psutil.Process(self._postgres.pid)
        for each in (postmaster, *postmaster.children()):
            with suppress(psutil.NoSuchProcess):
                total_s += sum(each.cpu_times()[:4])
        return total_s

    def warm_turn(self, load: Load, seconds: float) -> Figures:
        """Measure calls whose keys are in memory."""
        self.call(CALLERS, iter(load.keys))
        return self.call(load.callers, cycle(Random(0).choices(load.keys, k=50_000)), seconds)

    def fill_memory(self) -> None:
        """Load so many keys that each further one evicts another, as on a long-running server."""
        self.call(CALLERS, (next(self._cold) for _ in range(SIZE_MAX)))

    def cold_turn(self, seconds: float) -> Figures:
        """Measure one caller whose keys have a row, but are not in memory."""
        return self.call(1, self._cold, seconds)

    def stop_s(self) -> float:
        """Return the time from SIGTERM to the end of the server's process."""
        self._run(self._clients.aclose())
        process, began_s = self._server.process, time.monotonic()
        process.ask_to_end()
        wait_until(lambda: process.ended, TIMEOUT_S, process.log_tail, timed=True)
        took_s = time.monotonic() - began_s
        if status := process.wait():
            raise ServiceError(f"the server has ended with status {status}\n{process.log_tail()}")
        return took_s

    def wrong_counts(self) -> int:
        """Return the number of keys whose stored count is not that of their answered calls."""
        select = "SELECT convert_from(key, 'UTF8'), value FROM libevrpc_values"
        if self._name == RIVAL:
            select = "SELECT key, convert_from(value, 'UTF8')::json FROM carts"
        with psycopg.connect(self._url) as database:
            stored = Counter({key: cart["count"] for key, cart in database.execute(select)})
        return sum(stored[key] != self._answers[key] for key in stored | self._answers)


def listens(port: int) -> bool:
    """Return whether a server accepts connections."""
    with socket.socket() as probe:
        return not probe.connect_ex((HOST, port))


def compare_loads(sides: dict[str, Side], loads: Sequence[Load], count: int, s: float) -> None:
    """Print a row for each load and side, from so many rounds of `s` seconds."""
    caption = "Calls a second, and the CPU time of all processes for one call in microseconds."
    print_head(caption, ["Load", "Side"], ["Calls", "CPU time", f"Calls, as multiple of {RIVAL}"])
    for load in loads:
        rounds = Rounds(count, sides, lambda name: sides[name].warm_turn(load, s))  # noqa: B023
        for name in sides:
            figures = rounds.median(name, "calls"), rounds.median(name, "cpu")
            ratio = f"{rounds.ratio(name, RIVAL, 'calls'):.2f}" if RIVAL in sides else "-"
            print_row(load.title, SIDES[name], *figures, ratio)


def compare_cold(name: str, side: Side, count: int, seconds: float) -> None:
    """Print what a cold key costs, from so many rounds."""
    side.fill_memory()
    turns = {
        "warm": lambda: side.warm_turn(LOADS["one"], seconds),
        "cold": lambda: side.cold_turn(seconds),
    }
    rounds = Rounds(count, turns, lambda kind: turns[kind]())
    figures = [rounds.median(kind, figure) for kind in turns for figure in ("calls", "cpu")]
    ratios = rounds.ratio("warm", "cold", "calls"), rounds.ratio("cold", "warm", "cpu")
    print_row(SIDES[name], *figures, *(f"{each:.2f}" for each in ratios))


def measure(stack: ExitStack, postgres: Postgres, given: argparse.Namespace) -> int:
    """Print the chosen rows; return the number of wrong counts."""
    rows, ours = given.rows or ROWS, [each for each in given.sides if each != RIVAL]
    sides = {name: Side(stack, postgres, name, WARM + COLD) for name in given.sides}
    for side in sides.values():
        side.warm_turn(LOADS["spread"], given.seconds)
    if loads := [LOADS[each] for each in rows if each in LOADS]:
        compare_loads(sides, loads, given.rounds, given.seconds)
    if "cold" in rows and ours:
        figures = ["Warm calls", "Their CPU time", "Cold calls", "Their CPU time"]
        caption = "One caller, with warm and with cold keys. A ratio is a cold call in warm ones."
        print_head(caption, ["Side"], [*figures, "Ratio of time", "Ratio of CPU time"])
        for name in ours:
            compare_cold(name, sides[name], given.rounds, given.seconds)
    wrong = sum(side.wrong_counts() for side in sides.values())
    if "stop" in rows and ours:
        print_head(f"One stop with {given.values:,} saved values in memory.", ["Side"], ["Seconds"])
        for name in ours:
            side = Side(stack, postgres, name, [], size_max=given.values)
            side.call(CALLERS, map(str, range(given.values)))
            print_row(SIDES[name], f"{side.stop_s():.2f}")
            wrong += side.wrong_counts()
    return wrong


def main() -> int:
    """Measure the chosen rows; return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("rows", nargs="*", help=f"default: all, which are {', '.join(ROWS)}")
    parser.add_argument(
        "--sides", type=lambda text: text.split(","), default=[*SIDES], help=",".join(SIDES)
    )
    parser.add_argument("--rounds", type=int, default=5, help="turns of each side (5)")
    parser.add_argument("--seconds", type=float, default=2.0, help="of one turn (2)")
    parser.add_argument("--values", type=int, default=100_000, help="at the stop (100000)")
    given = parser.parse_args()
    if unknown := {*given.rows} - {*ROWS} | {*given.sides} - {*SIDES}:
        parser.error(f"no row or side {', '.join(sorted(unknown))}; see --help")
    if POSTGRES is None:
        parser.error("PostgreSQL is missing: run `sudo make services`")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))
        keep_compiled(folder)
        postgres = stack.enter_context(Postgres(folder / "postgres.log", fsync=True))
        wrong = measure(stack, postgres, given)
    print(f"\nStored counts that differ from the answered calls: {wrong}")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
