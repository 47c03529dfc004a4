"""`python tools/sim`: play scenarios from seeds; exit status 1 if an invariant was broken."""

import argparse
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import MISSING, Field, fields, is_dataclass, replace
from enum import Enum
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from libevrpc.clock import monotonic_s
from sim import mutations
from sim.generator import draw_keyed_scenario, draw_scenario
from sim.play import Outcome, play, play_keyed_seed, play_seed
from sim.scenario import AccessCut, ClientCrash, Fault, Scenario, ServerCrash, ServerLeave
from sim.world import Trace

__all__ = ["main", "outcomes", "shrink", "source", "verdict"]

CHUNK = 20
"""Seeds that a process plays before it reports their outcomes."""
SHOWN_MAX = 20
"""Most failing seeds that are printed."""


def main(arguments: list[str] | None = None) -> int:
    """Do what the arguments ask for; return 1 if an invariant was broken."""
    parser = argparse.ArgumentParser(prog="python tools/sim", description=__doc__)
    parser.add_argument("--seeds", type=int, default=200, metavar="N", help="how many (200)")
    parser.add_argument("--first", type=int, default=0, metavar="SEED", help="the first one (0)")
    parser.add_argument("--jobs", type=int, default=2, metavar="N", help="processes (2)")
    parser.add_argument("--seed", type=int, metavar="SEED", help="play only this one")
    parser.add_argument("--keys", action="store_true", help="scenarios in which servers own keys")
    parser.add_argument("--trace", action="store_true", help="with --seed: print what happens")
    parser.add_argument(
        "--shrink",
        action="store_true",
        help="with --seed: remove the faults without which it still fails, print the rest",
    )
    parser.add_argument(
        "--mutants",
        action="store_true",
        help="plant known bugs in the code, one at a time: a seed must find each",
    )
    given = parser.parse_args(arguments)
    seeds = range(given.first, given.first + given.seeds)
    if given.mutants:
        return find_mutations(seeds, given.jobs)
    if given.seed is None:
        return play_many(seeds, given.jobs, keyed=given.keys)
    scenario = (draw_keyed_scenario if given.keys else draw_scenario)(given.seed)
    return (shrink_one if given.shrink else play_one)(scenario, traced=given.trace)


# Playing seeds ------------------------------------------------------------------------------------


def play_one(scenario: Scenario, *, traced: bool) -> int:
    """Play one scenario, and print its trace if wanted; return 1 if it failed."""
    return 1 if played(scenario, traced=traced).violation is not None else 0


def played(scenario: Scenario, *, traced: bool) -> Outcome:
    """Play a scenario, and print its outcome."""
    trace = Trace() if traced else None
    outcome = play(scenario, trace)
    for line in trace.lines if trace is not None else ():
        print(line)
    print(verdict(outcome))
    return outcome


def play_many(seeds: range, jobs: int, *, keyed: bool) -> int:
    """Play seeds in several processes; return 1 if any failed."""
    began_s = monotonic_s()
    failed: list[Outcome] = []
    leader_after_s: list[float] = []
    for outcome in outcomes(seeds, jobs, keyed=keyed):
        if outcome.leader_after_s is not None:
            leader_after_s.append(outcome.leader_after_s)
        if outcome.violation is not None:
            failed.append(outcome)
            if len(failed) <= SHOWN_MAX:
                print(verdict(outcome), flush=True)
    rate = len(seeds) / (monotonic_s() - began_s)
    leader = ""
    if leader_after_s:
        leader = f", a leader {median(leader_after_s):.2f} s after the faults (median)"
    print(
        f"{len(seeds)} seeds from {seeds.start}: {len(failed)} violations,"
        f" {rate:.0f} scenarios/s{leader}"
    )
    if failed:
        chosen = f"{'--keys ' * keyed}--seed {failed[0].seed}"
        print(f"to make it smaller: python tools/sim {chosen} --shrink")
    return 1 if failed else 0


def outcomes(seeds: range, jobs: int, *, keyed: bool = False) -> Iterator[Outcome]:
    """Yield the outcome of every seed, in order."""
    play_each = play_keyed_seed if keyed else play_seed
    if jobs == 1:
        yield from map(play_each, seeds)
        return
    # The workers are not forks of this process, and lack this module.
    with ProcessPoolExecutor(jobs) as pool:
        yield from pool.map(play_each, seeds, chunksize=CHUNK)


def verdict(outcome: Outcome) -> str:
    """Return the outcome of a seed as one line."""
    if outcome.violation is None:
        return f"seed {outcome.seed}: every invariant holds"
    return f"seed {outcome.seed}: {outcome.violation}"


# Finding planted bugs -----------------------------------------------------------------------------


def find_mutations(seeds: range, jobs: int) -> int:
    """Print the first of `seeds` that finds each planted bug; return 1 if one is not found."""
    count = missed = 0
    print(f"{'mutation':36} {'seed':>5} {'by':>4}  planted bug", flush=True)
    for mutation, outcome in mutations.first_outcomes(seeds, jobs):
        count += 1
        missed += outcome is None
        seed, invariant = (outcome.seed, outcome.violation.invariant) if outcome else ("-", "-")
        print(f"{mutation.name:36} {seed:>5} {invariant:>4}  {mutation.what}", flush=True)
    print(f"{count} mutations, {missed} unseen by {len(seeds)} seeds from {seeds.start}")
    return 1 if missed else 0


# Making a scenario smaller ------------------------------------------------------------------------

PLAYS_MAX = 2000
"""Most scenarios played to make one smaller."""
REPLACEABLE = (
    "link_quality",
    "connection_events",
    "disk",
    "loss",
    "tail_s",
    "slots",
    "clocks",
    "planning_s",
    "leases_s",
    "cut_off",
    "join",
)
"""Attributes that are set to their default if the scenario still fails."""


def shrink_one(whole: Scenario, *, traced: bool) -> int:
    """Print the smallest scenario that fails like `whole`, as Python; return 1 if it fails."""
    small = shrink(whole)
    if played(small, traced=traced).violation is None:
        return 0
    print(f"{len(small.faults)} of {len(whole.faults)} faults are needed:\n{source(small)}")
    return 1


def shrink(scenario: Scenario, judge: Callable[[Scenario], Outcome] = play) -> Scenario:
    """Return a smaller scenario that breaks the same invariant; the same one if it breaks none."""
    found = judge(scenario).violation
    if found is None:
        return scenario
    shrinker = _Shrinker(scenario, found.invariant, judge)
    shrinker.run()
    return shrinker.smallest


class _Shrinker:
    """Plays smaller and smaller scenarios, and keeps those that break the same invariant."""

    def __init__(
        self, scenario: Scenario, invariant: str, judge: Callable[[Scenario], Outcome]
    ) -> None:
        self.smallest = scenario
        self._invariant = invariant
        self._judge = judge
        self._plays = 0

    def _try(self, smaller: Scenario) -> bool:
        """Keep `smaller` if it fails too."""
        if smaller == self.smallest or self._plays >= PLAYS_MAX:
            return False
        self._plays += 1
        found = self._judge(smaller).violation
        if found is None or found.invariant != self._invariant:
            return False
        self.smallest = smaller
        return True

    def run(self) -> None:
        """Try until nothing more can be removed."""
        before = None
        while before != self.smallest:
            before = self.smallest
            self._remove_faults()
            for change in _simplifications(self.smallest):
                self._try(replace(self.smallest, **change))

    def _remove_faults(self) -> None:
        """Remove halves of the faults, then quarters, at last single ones."""
        span = max(1, len(self.smallest.faults))
        while span:
            at = 0
            while at < len(self.smallest.faults):
                faults = self.smallest.faults
                if not self._try(replace(self.smallest, faults=faults[:at] + faults[at + span :])):
                    at += span
            span //= 2


def _simplifications(scenario: Scenario) -> Iterator[dict[str, Any]]:
    """Yield changes of single attributes that make a scenario simpler."""
    faults = scenario.faults
    yield {"clients": 0, "faults": _without(faults, ClientCrash, AccessCut)}
    if not scenario.keyed:
        yield {"servers": 0, "faults": _without(faults, ServerCrash, ServerLeave, AccessCut)}
    for each in fields(Scenario):
        if each.name in REPLACEABLE:
            yield {each.name: _default(each)}
    last_s = max((fault.at_s for fault in faults), default=0.0)
    yield {"safety_s": round(last_s + 0.5, 1)}


def _without(faults: tuple[Fault, ...], *kinds: type) -> tuple[Fault, ...]:
    return tuple(fault for fault in faults if not isinstance(fault, kinds))


def _default(each: Field[Any]) -> Any:
    return each.default if each.default_factory is MISSING else each.default_factory()


def source(value: Any) -> str:
    """Return a scenario as Python, to be kept as a test, without what is as by default."""
    match value:
        case Enum():
            return str(value)
        case tuple():
            inner = ", ".join(source(each) for each in value)
            return f"({inner},)" if len(value) == 1 else f"({inner})"
        case _ if is_dataclass(value):
            given = (
                f"{each.name}={source(getattr(value, each.name))}"
                for each in fields(value)
                if getattr(value, each.name) != _default(each)
            )
            return f"{type(value).__name__}({', '.join(given)})"
        case _:
            return repr(value)


if __name__ == "__main__":
    sys.exit(main())
