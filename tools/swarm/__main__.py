"""Play seeds of drawn features and faults against real servers, and check their histories.

python tools/swarm 0:100 --jobs 4           the seeds 0 to 99, four at a time
python tools/swarm 17 --set tls=false       one seed, with a change to what it has drawn

A seed fixes the setup, the order of the faults and each caller's calls, but not their timing, so a
violation may need several runs to return. A seed with a violation keeps its folder, which has the
history and the logs, and the exit status is 1. PYTHONPATH can name another checkout to test.
The swarm needs Linux and the program openssl.
"""

import argparse
import json
import shutil
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from launch.process import keep_compiled

from swarm.drawing import Setup, draw
from swarm.runs import TREE, Result, run

TEXT_SHOWN = 300


def parse_seeds(text: str) -> range:
    """Return the seeds that `N` or `FIRST:END` names."""
    first, _, end = text.partition(":")
    if not (seeds := range(int(first), int(end) if end else int(first) + 1)):
        raise argparse.ArgumentTypeError(f"{text} names no seed")
    return seeds


def parse_change(text: str) -> tuple[str, Any]:
    """Return the name and the value in `NAME=JSON`."""
    name, _, value = text.partition("=")
    return name, json.loads(value)


def play(setup: Setup) -> Result:
    """Play a setup, and keep its folder only if it has a violation."""
    result = run(setup, Path(tempfile.mkdtemp(prefix=f"swarm-{setup.seed}-")))
    if not result.violations:
        shutil.rmtree(result.folder)
    return result


def show(result: Result) -> None:
    """Print how a seed's calls have ended, and the first violation of each kind."""
    statuses = Counter(call.status for call in result.calls)
    counts = ", ".join(f"{count} {status}" for status, count in statuses.most_common())
    print(f"seed {result.setup.seed} took {result.took_s:.0f} s: {counts}")
    for kind, count in Counter(each.kind for each in result.violations).items():
        first = next(each for each in result.violations if each.kind == kind)
        print(f"    {count} x {kind}: {first.text[:TEXT_SHOWN]}")
    if result.violations:
        print(f"    {result.folder} {msgspec.json.encode(result.setup).decode()}")
    sys.stdout.flush()


def main() -> int:
    """Play the seeds that the command line names, and return the exit status."""
    parser = argparse.ArgumentParser(
        "tools/swarm", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("seeds", type=parse_seeds, help="one seed, or FIRST:END without END itself")
    parser.add_argument("--jobs", type=int, default=1, help="how many seeds to play at once")
    parser.add_argument(
        "--set",
        type=parse_change,
        action="extend",
        nargs="+",
        default=[],
        metavar="NAME=JSON",
        help="replace a drawn value; `Setup` in drawing.py has the names",
    )
    options = parser.parse_args()
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    try:
        setups = [draw(seed).changed(dict(options.set)) for seed in options.seeds]
    except msgspec.ValidationError as error:
        parser.error(f"--set: {error}")
    print(f"testing the libevrpc in {TREE}", flush=True)
    failed = []
    with tempfile.TemporaryDirectory() as compiled, ThreadPoolExecutor(options.jobs) as pool:
        keep_compiled(Path(compiled))
        for result in pool.map(play, setups):
            show(result)
            if result.violations:
                failed.append(result.setup.seed)
    print(f"{len(failed)} of {len(setups)} seeds have violations", *failed)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
