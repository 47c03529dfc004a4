"""Compare our HTTP/2 with h2 and hpack on random input.

python tools/fuzz/http2.py [--seconds 600] [--seed N] [--rounds N]

Each round has a seed of its own, and runs each trial of tools/fuzz/oracle once. A fault is printed
with the command that repeats it, and the exit status is 1. The last line is JSON.
"""

import argparse
import json
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from fuzz.oracle.conversations import converse_with_our_client, converse_with_our_server
from fuzz.oracle.faulty_frames import compare_verdicts
from fuzz.oracle.header_blocks import compare_header_blocks

TRIALS: dict[str, Callable[[Random], int]] = {
    "header_blocks": compare_header_blocks,
    "calls_to_our_server": converse_with_our_server,
    "calls_by_our_client": converse_with_our_client,
    "faulty_frames": lambda rng: sum(compare_verdicts(rng) for _ in range(20)),
}
"""By what they count."""


def main() -> int:
    parser = argparse.ArgumentParser(description="compare our HTTP/2 with h2 and hpack")
    parser.add_argument("--seconds", type=float, default=600.0, help="duration (default: 600)")
    parser.add_argument("--seed", type=int, help="of the first round (default: a new one)")
    parser.add_argument("--rounds", type=int, default=sys.maxsize, help="most rounds")
    given = parser.parse_args()
    first = Random().randrange(2**32) if given.seed is None else given.seed
    counts, until_s = Counter({"rounds": 0, "faults": 0}), time.monotonic() + given.seconds
    while counts["rounds"] < given.rounds and time.monotonic() < until_s and not counts["faults"]:
        seed = first + counts["rounds"]
        counts["rounds"] += 1
        try:
            counts.update({name: trial(Random(seed)) for name, trial in TRIALS.items()})
        except Exception:  # noqa: BLE001 - it is printed
            traceback.print_exc()
            print(f"repeat: python tools/fuzz/http2.py --seed {seed} --rounds 1", file=sys.stderr)
            counts["faults"] += 1
    print(json.dumps({"seed": first, **counts}))
    return counts["faults"]


if __name__ == "__main__":
    sys.exit(main())
