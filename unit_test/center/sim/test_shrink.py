"""A failing scenario is made smaller, and printed as Python that can be kept as a test."""

from dataclasses import replace

import pytest
from sim import __main__ as program
from sim import scenario as scenarios
from sim.__main__ import shrink, source
from sim.checker import Violation
from sim.generator import draw_scenario
from sim.mutations import applied, mutation_of
from sim.play import Outcome, play
from sim.scenario import (
    Cut,
    Fault,
    Moment,
    Pause,
    Scenario,
    ServerCrash,
    StepCrash,
    Target,
)

pytestmark = pytest.mark.sim

CUT = Cut(0.5, 1.0, ((1, 2),))
PAUSE = Pause(1.0, Target(2, leader=True), 0.3)
CRASH = StepCrash(0.2, Target(3), Moment.DURABLE, 1, 0.5, 0.4)


def read(text: str) -> Scenario:
    found = eval(text, dict(vars(scenarios)))  # the program's own output, which must be Python
    assert isinstance(found, Scenario)
    return found


def test_only_unneeded_faults_are_removed() -> None:
    many: tuple[Fault, ...] = tuple(replace(CUT, at_s=at / 10) for at in range(20))
    whole = draw_scenario(3)
    whole = replace(whole, servers=2, faults=(*many, PAUSE, ServerCrash(0.1, 1, 1.0), CRASH))
    played = 0

    def judge(given: Scenario) -> Outcome:
        nonlocal played
        played += 1
        bad = (
            PAUSE in given.faults
            and CRASH in given.faults
            and given.link_quality == whole.link_quality
        )
        other = Violation("I2", "another one") if not given.faults else None
        return Outcome(0, Violation("I1", "it") if bad else other, None, 1.0)

    small = shrink(whole, judge)
    assert small.faults == (PAUSE, CRASH)
    assert (small.link_quality, small.servers, small.clients) == (whole.link_quality, 0, 0)
    assert (small.seed, small.centers) == (whole.seed, whole.centers)
    assert played < 200


def test_a_scenario_that_does_not_fail_stays_as_it_is() -> None:
    whole = draw_scenario(3)
    assert shrink(whole, lambda given: Outcome(0, None, None, 1.0)) is whole


def test_the_printed_scenario_is_the_same_when_read_as_python() -> None:
    for seed in range(30):
        assert read(source(draw_scenario(seed))) == draw_scenario(seed)
    assert source(Scenario(3, faults=(PAUSE,))) == (
        "Scenario(seed=3, faults=("
        "Pause(at_s=1.0, target=Target(center=2, leader=True), span_s=0.3),))"
    )


@pytest.mark.slow
def test_the_program_makes_the_seed_of_a_planted_bug_smaller(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with applied(mutation_of("failed write counts")):
        assert program.main(["--seed", "47", "--shrink"]) == 1
        verdict, needed, text = capsys.readouterr().out.splitlines()
        kept = read(text)
        assert len(kept.faults) < len(draw_scenario(47).faults)
        found = play(kept).violation
        assert found is not None
        assert f"seed 47: {found}" == verdict
        assert needed == f"{len(kept.faults)} of {len(draw_scenario(47).faults)} faults are needed:"
        for index in range(len(kept.faults)):
            rest = kept.faults[:index] + kept.faults[index + 1 :]
            without = play(replace(kept, faults=rest)).violation
            assert without is None or without.invariant != found.invariant
    assert play(kept).violation is None
    assert program.main(["--seed", "47", "--shrink", "--trace"]) == 0
