"""Simulate uneven keys; exit with 1 if fixed slots fail fewer calls, or slots keep moving."""

import argparse
import json
import math
import sys
from bisect import bisect
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from itertools import accumulate, repeat
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from zlib import crc32

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.config.textfile import read_text
from libevrpc.errors import ConfigError
from traffic.keyed import WORKERS, KeyedCall, KeyedCluster, KeyedRun

SERVERS_MIN, SERVERS_MAX = 4, 100
CALL_S_MIN, RATE_MAX = 0.1, 300.0
"""Many servers get longer and fewer calls, which keeps their runs short."""
SPREAD = 0.5
"""The sigma of the log-normal distribution of the handlers' times."""
CHANGES, PHASE_S = 2, (60, 240)
"""How often the keys change, and the shortest and longest time before each change."""
STEADY_S, WATCHED_S = 300, 300
"""After the last change, slots may move for the first time, and must then stay for the second."""
KINDS = "zipf", "tenants", "hot keys"
TRACE_LOAD = 0.65


class Skew(NamedTuple):
    """A cluster and its load, as a share of all workers."""

    servers: int
    load: float

    @property
    def call_s(self) -> float:
        """The mean time of a call."""
        return max(CALL_S_MIN, self.servers * WORKERS * self.load / RATE_MAX)

    def calls(self, slots: Iterable[int], rng: Random, from_s: float = 0.0) -> Iterator[KeyedCall]:
        """Yield a call for each slot. They arrive at random, whether or not others are answered."""
        rate = self.servers * WORKERS * self.load / self.call_s
        mu, at_s = math.log(self.call_s) - SPREAD**2 / 2, from_s
        for slot in slots:
            at_s += rng.expovariate(rate)
            yield at_s, slot, rng.lognormvariate(mu, SPREAD)

    def phase(self, kind: str, from_s: float, to_s: float, rng: Random) -> Iterator[KeyedCall]:
        """Yield the calls of one time, with new keys that are "even" or of one of the KINDS."""
        popularity = self._popularity(kind, rng)
        slots = [rng.randrange(KEY_SLOTS) for _ in popularity]
        borders = list(accumulate(popularity))
        total = borders.pop()
        drawn = (slots[bisect(borders, total * rng.random())] for _ in repeat(None))
        for call in self.calls(drawn, rng, from_s):
            if call[0] >= to_s:
                return
            yield call

    def _popularity(self, kind: str, rng: Random) -> list[float]:
        if kind == "zipf":
            exponent = rng.uniform(0.8, 1.0)
            return [rank**-exponent for rank in range(1, 250 * self.servers)]
        if kind == "tenants":
            return [1.0] * (5 * self.servers)
        count = rng.randint(1, self.servers // 4) if kind == "hot keys" else 0
        hot = [rng.uniform(0.2, 1.0) for _ in range(count)]  # as a share of one server
        return hot + [(self.servers * self.load - sum(hot)) / 100_000] * 100_000

    def play(self, calls: Sequence[KeyedCall], seed: int) -> tuple[KeyedRun, KeyedRun]:
        """Make the same calls with the defaults, and with fixed slots."""
        clusters = (KeyedCluster(self.servers, self.call_s, seed, fixed=e) for e in (False, True))
        defaults, fixed = (each.play(calls) for each in clusters)
        return defaults, fixed


def play_seed(seed: int) -> dict[str, Any]:
    """Draw a cluster whose hot keys change, and return its row."""
    rng = Random(f"skew {seed}")
    servers = round(SERVERS_MIN * (SERVERS_MAX / SERVERS_MIN) ** rng.random())
    skew, kind = Skew(servers, rng.uniform(0.5, 0.8)), KINDS[seed % len(KINDS)]
    starts_s = [0, *accumulate(rng.randint(*PHASE_S) for _ in range(CHANGES))]
    ends_s = [*starts_s[1:], starts_s[-1] + STEADY_S + WATCHED_S]
    kinds = [kind] * CHANGES + [rng.choice((kind, kind, "even"))]  # The keys may cool for good.
    phases = zip(kinds, starts_s, ends_s, strict=True)
    calls = [call for phase in phases for call in skew.phase(*phase, rng)]
    return {"seed": seed, "keys": kind} | _row(
        skew, *skew.play(calls, seed), starts_s[-1] + STEADY_S
    )


def play_trace(keys: Sequence[str], servers: int, seed: int) -> dict[str, Any]:
    """Call these keys in their order, and return the row."""
    skew = Skew(servers, TRACE_LOAD)
    slots = (crc32(each.encode()) % KEY_SLOTS for each in keys)
    calls = list(skew.calls(slots, Random(f"trace {seed}")))
    return {"seed": seed, "keys": "trace"} | _row(skew, *skew.play(calls, seed), math.inf)


def _row(skew: Skew, defaults: KeyedRun, fixed: KeyedRun, steady_s: float) -> dict[str, Any]:
    """Return the figures. `busiest` is the mean of the ratios of all minutes."""
    minutes = range(0, len(fixed.offered), 60)
    runs = {"defaults": defaults, "fixed": fixed}
    late = sum(len(each.slots) for each in defaults.moves if each.at_s > steady_s)
    return {
        "servers": skew.servers,
        "load": round(skew.load, 2),
        "calls": fixed.calls,
        "failed": {name: each.failed for name, each in runs.items()},
        "busiest": {
            name: round(sum(each.busiest_to_mean(at, at + 60) for at in minutes) / len(minutes), 2)
            for name, each in runs.items()
        },
        "moved_slots": sum(len(each.slots) for each in defaults.moves),
        "late_moves": late,
        "holds": not late and defaults.failed <= fixed.failed,
    }


def main(words: Sequence[str] | None = None) -> int:
    """Print one JSON object for each seed; return the exit status."""
    parser = argparse.ArgumentParser("python tools/traffic/skew.py", description=__doc__)
    add = parser.add_argument
    add("--seeds", type=int, default=10, help="default: 10")
    add("--first-seed", type=int, default=0, help="default: 0")
    add("--trace", metavar="FILE", help="call the keys in this file, one on each line")
    add("--servers", type=int, default=8, help="for --trace (default: 8)")
    given = parser.parse_args(words)
    seeds = range(given.first_seed, given.first_seed + given.seeds)
    try:
        keys = read_text(given.trace).split() if given.trace else []
    except ConfigError as exc:
        parser.error(str(exc))
    if given.servers < 2 or (given.trace and len(keys) < 10 * RATE_MAX):
        parser.error(f"a trace needs at least {10 * RATE_MAX:.0f} keys and 2 servers")
    worse = 0
    with ProcessPoolExecutor() as pool:
        trace = repeat(keys), repeat(given.servers), seeds
        for row in pool.map(play_trace, *trace) if keys else pool.map(play_seed, seeds):
            worse += not row["holds"]
            print(json.dumps(row), flush=True)
    print(f"{worse} of {len(seeds)} seeds do not hold", file=sys.stderr)
    return 1 if worse else 0


if __name__ == "__main__":
    sys.exit(main())
