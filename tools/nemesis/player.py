"""Play episodes in one world: `player.py FOLDER PLANT`.

It reads a seed and the name of a fault from each line of its input, and prints a `Result` as a line
of JSON. Each world needs its own process, since all have the same addresses.
"""

import asyncio
import itertools
import sys
import time
from collections import defaultdict
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from random import Random

import msgspec
from msgspec import Struct

from libevrpc.cluster.ownership import owners_of
from nemesis.callers import SERVED_WITHIN_S, Callers
from nemesis.faults import FAULTS, LOSSLESS, Scene
from nemesis.history import Call, Violation, check
from nemesis.saved import create_table
from nemesis.services import STORED
from nemesis.table import Table
from nemesis.world import DATABASE, SERVERS, World

KEYS_EACH, KEYS_TRIED = 2, 48
"""Of each service: how many keys each process gets, and among how many they are chosen."""
CALM_S = 0.7
"""How long the callers work before the fault, and after the healing."""
LOOK_S = 0.1
"""How often the table is read."""


class Result(Struct):
    """What an episode has shown.

    Attributes:
        failed: calls without an answer, except those that abort or are hasty.
        reads: those that a server has answered.
        to_former_owners: calls that were sent directly to a removed server.
        streams: those that have brought a subscriber a message.
    """

    seed: int
    fault: str
    took_s: float
    calls: int
    failed: int
    reads: int
    to_former_owners: int
    streams: int
    timers_run: int
    violations: list[Violation]


class Player:
    """Plays one episode after another. Each has new keys, and looks again at those of the last."""

    def __init__(self, world: World, table: Table) -> None:
        self._world = world
        self._table = table
        self._earlier: list[Call] = []

    def play(self, seed: int, fault: str) -> Result:
        began_s, stored = time.monotonic(), self._keys(seed, STORED)
        unsaved = self._keys(seed, ["Saved"] if fault in LOSSLESS else [])
        calls, rows, violations = self._disturb(seed, fault, stored, unsaved)
        keys = {each.key for each in calls} - {*unsaved}
        # A statement that was stuck somewhere may have changed an earlier row only now.
        last_rows = self._await_timers([*{each.key for each in self._earlier}, *keys])
        history = [*self._earlier, *calls, *rows, *last_rows]
        violations += check(history)
        if violations:
            lines = msgspec.json.Encoder().encode_lines(history)
            (self._world.folder / f"history-{seed}.jsonl").write_bytes(lines)
        self._earlier = [] if violations else [each for each in calls if each.key in keys]
        streams = sum(each.way == "subscriber" and each.seen is not None for each in calls)
        calls = [each for each in calls if each.way != "subscriber"]
        patient = [each for each in calls if each.method != "abort" and each.way != "hasty"]
        return Result(
            seed,
            fault,
            time.monotonic() - began_s,
            calls=len(calls),
            failed=sum(each.seen is None for each in patient),
            reads=sum(each.method == "read" and each.seen is not None for each in calls),
            to_former_owners=sum(each.way == "former owner" for each in calls),
            streams=streams,
            timers_run=sum(
                what == "run" for e in last_rows if e.key in keys for what, _ in e.marks
            ),
            violations=violations,
        )

    def _await_timers(self, keys: list[str]) -> list[Call]:
        """Return the rows once their timers have run, or the time is up. No server is called."""
        until_s = time.monotonic() + SERVED_WITHIN_S
        while rows := self._table.read(keys):
            if time.monotonic() > until_s or not any(each.awaits_timer() for each in rows):
                return rows
            time.sleep(LOOK_S)
        raise ConnectionError("the healed database does not answer")

    def _keys(self, seed: int, services: Iterable[str]) -> list[str]:
        """Return new keys, of which each process has some. They begin with their service's name."""
        cluster = self._world.map(self._world.leader())
        assert cluster is not None
        by_owner = defaultdict[tuple[str, str], list[str]](list)
        for service, number in itertools.product(services, range(KEYS_TRIED)):
            key = f"{service}-{seed}-{number}"
            owners = {each.service: each.owner for each in owners_of(cluster, key)}
            by_owner[service, owners[service]].append(key)
        return [key for keys in by_owner.values() for key in keys[:KEYS_EACH]]

    def _disturb(
        self, seed: int, fault: str, stored: list[str], unsaved: list[str]
    ) -> tuple[list[Call], list[Call], list[Violation]]:
        """Return the calls and the reads of the table during a fault, and what stays broken."""
        world, keys = self._world, [*stored, *unsaved]
        callers = Callers(world.target(), world.addresses(*SERVERS), str(world.folder / "callers"))

        def watch_table() -> list[Call]:
            rows = []
            while not callers.over.wait(LOOK_S):
                rows += self._table.read(stored)
            return rows

        # These threads inherit the network of this one.
        with ThreadPoolExecutor(2) as pool:
            calling = pool.submit(asyncio.run, callers.run(keys, Random(f"calls {seed}")))
            watching = pool.submit(watch_table)
            try:
                time.sleep(CALM_S)
                FAULTS[fault](Scene(world, callers, Random(seed)))
                world.heal()
                callers.suspects = callers.former_owners = ()
                time.sleep(CALM_S)
            finally:
                callers.over.set()
                world.revive(DATABASE)  # The table's reader may wait for it.
        calls, violations = calling.result()
        return calls, watching.result(), violations


def main() -> None:
    folder, plant = sys.argv[1:]
    with World(Path(folder), plant) as world, closing(Table(world.database_url)) as table:
        create_table(world.database_url)
        player = Player(world, table)
        for seed, fault in map(str.split, sys.stdin):
            print(msgspec.json.encode(player.play(int(seed), fault)).decode(), flush=True)


if __name__ == "__main__":
    main()
