"""Compare centers with ZooKeeper and etcd under the same crashes, freezes and loads.

python tools/measure/coordination.py [--systems NAMES] [--trials N] [--json] [--quick]

Each trial starts a new cluster of three processes; the systems take turns. A cell has minimum,
median and maximum. A latency during which the machine stood still is discarded and counted.
ZooKeeper and etcd are Debian's (`make services`); their clients are kazoo and grpcio.
"""

import argparse
import json
import signal
import statistics
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from launch.centers import CenterCluster
from launch.process import ServiceError, keep_compiled

from measure.compare.center_subject import CenterSubject
from measure.compare.subject import Subject
from measure.compare.trials import ROWS, Figures, Scale, run_trial

TERMINATED = 143
QUICK = Scale(pairs=2, registrations=200, updates=400)


def _centers(scratch: Path) -> Callable[[Path], Subject]:
    with CenterCluster(scratch, 1):
        pass  # it has compiled what the measured ones run
    return CenterSubject


def _zookeeper(profile: str, owner_timeout_s: float) -> Callable[[Path], Subject]:
    from launch import zookeeper

    from measure.compare.zookeeper_subject import ZooKeeperSubject

    require(zookeeper.missing())
    chosen = zookeeper.FAST if profile == "fast" else zookeeper.DEFAULT
    return lambda folder: ZooKeeperSubject(folder, chosen, owner_timeout_s)


def _etcd(profile: str, owner_timeout_s: float) -> Callable[[Path], Subject]:
    from launch import etcd

    from measure.compare.etcd_subject import EtcdSubject

    require(etcd.missing())
    chosen = etcd.FAST if profile == "fast" else etcd.DEFAULT
    return lambda folder: EtcdSubject(folder, chosen, owner_timeout_s)


SYSTEMS: dict[str, Callable[[Path], Callable[[Path], Subject]]] = {
    "centers": _centers,
    "etcd": lambda _: _etcd("default", 5.0),
    "etcd-fast": lambda _: _etcd("fast", 1.0),
    "zookeeper": lambda _: _zookeeper("default", 4.0),
    "zookeeper-fast": lambda _: _zookeeper("fast", 0.5),
}
"""By name; how long an owner may be silent is the least that the profile allows, and 5 s for
etcd's default, where 2 s would be granted."""


def require(lacking: str) -> None:
    """End the program if a system is not installed."""
    if lacking:
        sys.exit(f"not installed: {lacking}; `make services` brings it")


def chosen_systems(names: str, scratch: Path) -> dict[str, Callable[[Path], Subject]]:
    """Return a factory for each system by name; end the program for an unknown name."""
    wanted = names.split(",") if names else list(SYSTEMS)
    for name in wanted:
        if name not in SYSTEMS:
            sys.exit(f"no such system: {name!r}; there are {', '.join(SYSTEMS)}")
    return {name: SYSTEMS[name](scratch) for name in wanted}


def figures_json(figures: dict[str, Figures]) -> dict[str, Any]:
    """Return a summary of each row of each system, for JSON."""
    return {
        name: {
            "stalls": each.stalls,
            **{row: summary(values) for row, values in each.rows.items() if values},
        }
        for name, each in figures.items()
    }


def summary(values: list[float]) -> dict[str, float]:
    """Return number, minimum, median and maximum."""
    return {
        "n": len(values),
        "min": round(min(values), 2),
        "median": round(statistics.median(values), 2),
        "max": round(max(values), 2),
    }


def table(figures: dict[str, Figures]) -> str:
    """Return the figures as a Markdown table."""
    lines = [
        "| min / **median** / max | " + " | ".join(figures) + " |",
        "| --- |" + " --- |" * len(figures),
    ]
    for row, title in ROWS.items():
        cells = [cell(each.rows[row]) for each in figures.values()]
        if any(cells):
            lines.append(f"| {title} | " + " | ".join(cells) + " |")
    stalls = {name: each.stalls for name, each in figures.items() if each.stalls}
    if stalls:
        counts = ", ".join(f"{name} {count}" for name, count in stalls.items())
        lines.append(f"\nDiscarded because the machine stood still: {counts}.")
    return "\n".join(lines)


def cell(values: list[float]) -> str:
    """Return one cell: minimum, median and maximum with three digits, and the number of figures."""
    if not values:
        return ""
    low, middle, high = (
        _short(each) for each in (min(values), statistics.median(values), max(values))
    )
    return f"{low} / **{middle}** / {high} ({len(values)})"


def _short(value: float) -> str:
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"


def main() -> int:
    """Measure and print; returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--systems", default="", help=f"some of {','.join(SYSTEMS)}")
    parser.add_argument("--trials", type=int, default=5, help="fresh clusters of each system")
    parser.add_argument("--quick", action="store_true", help="a tenth of the load")
    parser.add_argument("--json", action="store_true", help="one JSON line")
    given = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(TERMINATED))  # so that all is cleaned up
    with tempfile.TemporaryDirectory(prefix="libevrpc-compare-") as scratch:
        keep_compiled(Path(scratch, "compiled"))
        systems = chosen_systems(given.systems, Path(scratch))
        figures = {name: Figures() for name in systems}
        try:
            good = measure(systems, figures, given.trials, QUICK if given.quick else Scale())
        finally:  # print partial results after an interrupt too
            print(json.dumps(figures_json(figures)) if given.json else table(figures), flush=True)
    return 0 if good else 1


def measure(
    systems: dict[str, Callable[[Path], Subject]],
    figures: dict[str, Figures],
    trials: int,
    scale: Scale,
) -> bool:
    """Run the trials, the systems in turn; returns whether all went well."""
    good = True
    for number in range(1, trials + 1):
        for name, make in systems.items():
            print(f"trial {number} of {trials}: {name}", file=sys.stderr, flush=True)
            try:
                run_trial(make, figures[name], scale)
            except ServiceError as error:
                good = False
                print(f"{name}: {error}", file=sys.stderr)
    return good


if __name__ == "__main__":
    sys.exit(main())
