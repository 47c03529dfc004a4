"""Simulate traffic; exit with 1 if the defaults do worse than fixed weights at a usual load."""

import argparse
import gc
import json
import sys
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from itertools import product
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from traffic.results import CLIENTS, SERVERS, Comparison, Tally, compare, ideal_of
from traffic.scenarios import SCENARIOS, USUAL_SCENARIOS, Routing

POLICIES = "defaults", "baseline", "ideal"
COLLECT_AFTER = 200_000
"""Allocations between two garbage collections: the calls of a run are many lasting objects."""
EPILOG = (
    '"keys moved" adds up the virtual nodes that the leader has moved, also if no call has a key.\n'
    "\nscenarios:\n"
    + "\n".join(
        f"  {name:17}{each.title}, at {each.load:.0%} load" for name, each in SCENARIOS.items()
    )
)
HEADER = (
    f"{'':39}{'failed calls, %':>27}{'p99 of successes, ms':>27}\n"
    f"{'scenario':15} servers clients routing{' defaults baseline    ideal' * 2}  keys moved"
)


def _count(text: str) -> int:
    if not text.isdecimal() or not 0 < int(text) <= 10_000:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number from 1 to 10000")
    return int(text)


def _arguments(words: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python tools/traffic",
        description=__doc__,
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--seeds", type=_count, default=10, help="runs to pool for each line (default: 10)")
    add("--first-seed", type=int, default=0, help="default: 0")
    add("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS), metavar="NAME",
        help="default: all")  # fmt: skip
    add("--servers", nargs="+", type=_count, default=SERVERS, help="default: 2 4 100")
    add("--clients", nargs="+", type=_count, default=CLIENTS, help="default: 1 50")
    add("--routings", nargs="+", type=Routing, choices=list(Routing), default=list(Routing),
        help="without keys, with keys, or by weights alone (default: all)")  # fmt: skip
    add("--jobs", type=_count, help="processes (default: one for each processor)")
    add("--json", action="store_true", help="print one JSON object for each line")
    arguments = parser.parse_args(words)
    if min(arguments.servers) < 2:
        parser.error("argument --servers: balancing needs at least 2 servers")
    return arguments


def _row(name: str, result: Comparison, ideal: Tally) -> dict[str, Any]:
    tallies = dict(zip(POLICIES, (result.defaults, result.baseline, ideal), strict=True))
    return {
        "scenario": name,
        "servers": result.setup.servers,
        "clients": result.setup.clients,
        "routing": result.setup.routing,
        "calls": result.defaults.calls,
        "failed": {policy: each.failed for policy, each in tallies.items()},
        "p99_s": {policy: each.p99_s for policy, each in tallies.items()},
        "moved_keys": result.moved_keys,
        "holds": result.holds,
    }


def _line(row: dict[str, Any]) -> str:
    setup = "{scenario:15}{servers:8}{clients:8}{routing:>8}".format(**row)
    failed = "".join(f"{100 * each / row['calls']:9.3f}" for each in row["failed"].values())
    p99 = "".join(f"{1000 * each:9.0f}" for each in row["p99_s"].values())
    return f"{setup}{failed}{p99}{row['moved_keys']:12.1%}{'' if row['holds'] else '  WORSE'}"


def main(words: Sequence[str] | None = None) -> int:
    """Run the command; return its exit status."""
    given = _arguments(words)
    seeds = range(given.first_seed, given.first_seed + given.seeds)
    if not given.json:
        print(HEADER, flush=True)
    worse = 0
    with ProcessPoolExecutor(given.jobs, None, gc.set_threshold, (COLLECT_AFTER,)) as pool:
        runs = []
        for name, servers in product(given.scenarios, given.servers):
            case = SCENARIOS[name], servers, seeds
            run = pool.submit(compare, *case, given.clients, given.routings)
            runs.append((name, run, pool.submit(ideal_of, *case)))
        for name, run, ideal in runs:
            for result in run.result():
                row = _row(name, result, ideal.result())
                # Without spare capacity, saving calls makes others wait, so the p99 is often worse.
                worse += not result.holds and name in USUAL_SCENARIOS
                print(json.dumps(row) if given.json else _line(row), flush=True)
    print(f"at the usual loads, the defaults are worse in {worse} lines", file=sys.stderr)
    return 1 if worse else 0


if __name__ == "__main__":
    sys.exit(main())
