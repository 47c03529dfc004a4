"""Measure how soon another center leads after the leader was killed.

Usage: python tools/measure/failover.py [--rounds N] [--centers N] [--stop] [--starts N] [--json]

Each time is from the signal until another center serves a map of a newer epoch; all are asked
every 5 ms. `--starts` measures start-up instead: from the launch of all
processes until the first of them serves a map.
"""

from __future__ import annotations

import argparse
import json
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from launch.centers import CenterCluster
from launch.process import keep_compiled

from center.core.patience import PATIENCE_MAX_S
from libevrpc.clock import monotonic_s


def failovers(folder: Path, rounds: int, centers: int, stop: bool) -> list[float]:
    """Kill (or freeze) the leader `rounds` times; returns the times in ms."""
    took_ms: list[float] = []
    with CenterCluster(folder, centers) as cluster:
        for _ in range(rounds):
            leader = cluster.leader()
            epoch = cluster.epoch(leader)
            survivors = [each for each in cluster.ids if each != leader]
            node = cluster.nodes[leader]
            since_s = node.freeze() if stop else node.signal(signal.SIGKILL)
            took_ms.append((cluster.newer_epoch(epoch, survivors) - since_s) * 1000.0)
            if stop:
                time.sleep(PATIENCE_MAX_S)  # an earlier return would raise the others' patience
                node.thaw()
            else:
                node.kill()
                cluster.restart(leader)
    return took_ms


def starts(folder: Path, rounds: int, centers: int) -> list[float]:
    """Start a fresh cluster `rounds` times; returns the times to its first map in ms."""
    took_ms: list[float] = []
    for number in range(rounds + 1):  # the first one compiles, and does not count
        nth = folder / str(number)
        nth.mkdir()
        cluster = CenterCluster(nth, centers)
        since_s = monotonic_s()
        with cluster:  # asking earlier would only take their processor time
            took_ms.append((cluster.newer_epoch(0, cluster.ids) - since_s) * 1000.0)
    return took_ms[1:]


def main() -> int:
    """Measure and print; returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=20, help="times the leader is killed")
    parser.add_argument("--centers", type=int, default=3)
    parser.add_argument("--stop", action="store_true", help="freeze (SIGSTOP) instead of kill")
    parser.add_argument("--starts", type=int, default=0, help="measure start-up so many times")
    parser.add_argument("--json", action="store_true", help="one JSON line")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        keep_compiled(folder / "compiled")
        if given.starts:
            what, took_ms = "start_to_first_map", starts(folder, given.starts, given.centers)
        else:
            what = "leader_frozen" if given.stop else "leader_killed"
            took_ms = failovers(folder, given.rounds, given.centers, given.stop)
    figures = {
        "what": what,
        "n": len(took_ms),
        "min_ms": round(min(took_ms), 1),
        "median_ms": round(statistics.median(took_ms), 1),
        "max_ms": round(max(took_ms), 1),
    }
    if given.json:
        print(json.dumps(figures))
    else:
        print(" ".join(f"{key}={value}" for key, value in figures.items()))
    return 0


if __name__ == "__main__":
    sys.exit(main())
