"""Simulated clusters with random faults: every invariant holds, and planted bugs are found."""

import subprocess
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest
from sim import __main__ as program
from sim import mutations
from sim.checker import Violation
from sim.mutations import MUTATIONS, Mutation, first_outcome, mutation_of
from sim.play import Outcome, play_seed
from sim.scenario import Scenario
from sim.world import Trace

pytestmark = pytest.mark.sim

ROOT = Path(__file__).resolve().parents[3]


def run_apart(*lines: str) -> str:
    """Run code in another process, because the fork server of a pool would outlive the test."""
    code = "\n".join(("from sim.__main__ import *", *lines))
    return subprocess.check_output([sys.executable, "-c", code], text=True, cwd=ROOT / "tools")


@pytest.mark.slow
def test_seeds_are_played_once_and_in_order_by_several_processes() -> None:
    printed = run_apart(
        "import sim.__main__ as program",
        "program.CHUNK = 2",
        "for each in outcomes(range(3), 2): print(verdict(each))",
    )
    wanted = [f"seed {seed}: every invariant holds" for seed in range(3)]
    assert printed.splitlines() == wanted


FAILED_ONCE = {
    # a silent server is dropped from a map, and reports 8 ms after that was planned
    "report while the map is planned": 2106,
    # a leader of four reaches one center until another returns 60 ms later, and keeps its lease
    "lease of two contacts": 20632,
    # a center joins a leader that it has not elected, and votes for it by its own map
    "vote of another map": 13207,
    # one center loses its state by a wrong list, and two by a wiped disk: one too many
    "wrong list and wiped disks": 15130,
    # while a map is planned one server's port refuses, then the other says goodbye
    "last goodbye": 16671,
    # a new leader inherits the weight of a slow start, whose return moves more slots than usual
    "inherited weight": 1123,
    # followers join a leader again whose last pings were lost, and which had stopped sending more
    "joined without a lease": 2487,
    # the leader dies while a follower freezes, whose servers need a time-out to move
    "frozen at the failover": 6291,
    # the simulator restarted a follower within its lease, by the timer of an earlier crash
    "timer of an earlier crash": 9923,
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", FAILED_ONCE.values(), ids=FAILED_ONCE)
def test_a_seed_that_once_failed(seed: int) -> None:
    assert play_seed(seed).violation is None


@pytest.mark.slow
def test_a_seed_always_gives_the_same_trace() -> None:
    traces = [Trace(), Trace()]
    for trace in traces:
        play_seed(7, trace)
    assert traces[0].lines == traces[1].lines
    assert len(traces[0].lines) > 100


@cache
def violation_without_a_bug(play: Callable[[int], Outcome], seed: int) -> Violation | None:
    """Play a seed once, although it finds several planted bugs."""
    return play(seed).violation


@pytest.mark.slow
@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_a_planted_bug_is_found(mutation: Mutation) -> None:
    outcome = first_outcome(mutation.name, [mutation.seed])
    assert outcome is not None, "look for another seed: python tools/sim --mutants"
    assert outcome.violation.invariant == mutation.invariant
    assert violation_without_a_bug(mutation.play, mutation.seed) is None


@pytest.mark.slow
@pytest.mark.parametrize("name", ["older epoch acknowledged", "clients take any map"])
def test_a_planted_bug_is_not_found_by_every_seed(name: str) -> None:
    assert first_outcome(name, range(3)) is None


@pytest.mark.slow
def test_the_program_looks_for_planted_bugs(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    # seed 0 finds the first, not the second
    both = [mutation_of("nothing durable"), mutation_of("no promises needed")]
    monkeypatch.setattr(mutations, "MUTATIONS", both)
    assert program.main(["--mutants", "--seeds", "1", "--jobs", "1"]) == 1
    head, *lines, verdict = capsys.readouterr().out.splitlines()
    assert head.split()[:3] == ["mutation", "seed", "by"]
    assert [line[37:47].split() for line in lines] == [["0", "I13"], ["-", "-"]]
    assert verdict == "2 mutations, 1 unseen by 1 seeds from 0"
    printed = run_apart(
        "from sim import mutations",
        "mutations.MUTATIONS = [mutations.mutation_of('nothing durable')]",
        "raise SystemExit(main(['--mutants', '--seeds', '1']))",
    )
    assert printed.endswith("1 mutations, 0 unseen by 1 seeds from 0\n")


@pytest.mark.slow
def test_the_program_plays_seeds_and_prints_the_outcome(capsys: pytest.CaptureFixture[str]) -> None:
    assert program.main(["--seeds", "2", "--jobs", "1"]) == 0
    assert "2 seeds from 0: 0 violations" in capsys.readouterr().out
    printed = run_apart("raise SystemExit(main(['--seeds', '3', '--first', '5', '--jobs', '2']))")
    assert "3 seeds from 5: 0 violations" in printed
    assert program.main(["--seed", "3"]) == 0
    assert capsys.readouterr().out == "seed 3: every invariant holds\n"
    assert program.main(["--seed", "3", "--trace"]) == 0
    assert len(capsys.readouterr().out.splitlines()) > 100


def test_the_program_names_the_seed_that_failed(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def failure(seed: int) -> Outcome:
        return Outcome(seed, Violation("I1", "two leaders"), None, 1.0)

    def fail(scenario: Scenario, trace: Trace | None = None) -> Outcome:
        return failure(scenario.seed)

    monkeypatch.setattr(program, "play_seed", failure)
    monkeypatch.setattr(program, "play", fail)
    assert program.main(["--seeds", "30", "--jobs", "1"]) == 1
    out = capsys.readouterr().out
    assert "seed 0: I1: two leaders" in out
    assert "30 seeds from 0: 30 violations" in out
    assert program.main(["--seed", "9"]) == 1
