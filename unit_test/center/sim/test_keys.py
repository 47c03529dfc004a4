"""Simulated servers that own keys. `test_seeds.py` looks for the bugs that are planted in them."""

import pytest
from sim import __main__ as program
from sim.checker import Violation
from sim.generator import draw_keyed_scenario
from sim.play import Outcome, play, play_keyed_seed
from sim.scenario import Restore, Scenario, ServerSpell, Spell
from sim.world import Trace

from libevrpc.cluster.ownership import Owner

pytestmark = [pytest.mark.sim, pytest.mark.untraced]


@pytest.mark.parametrize("seed", [0, 8])
def test_every_invariant_holds(seed: int) -> None:
    assert play_keyed_seed(seed).violation is None


@pytest.mark.slow
def test_the_program_plays_keyed_seeds(capsys: pytest.CaptureFixture[str]) -> None:
    assert program.main(["--keys", "--first", "40", "--seeds", "15", "--jobs", "1"]) == 0
    assert "15 seeds from 40: 0 violations" in capsys.readouterr().out
    assert program.main(["--keys", "--seed", "0", "--trace"]) == 0
    assert "opens 4096" in capsys.readouterr().out


def test_the_program_names_the_kind_of_the_seed_that_failed(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    failure = Outcome(0, Violation("K1", "two owners"), None, 1.0)
    monkeypatch.setattr(program, "play_keyed_seed", lambda seed: failure)
    assert program.main(["--keys", "--seeds", "1", "--jobs", "1"]) == 1
    assert "--keys --seed 0 --shrink" in capsys.readouterr().out


@pytest.mark.slow
def test_a_keyed_seed_always_gives_the_same_trace() -> None:
    traces = [Trace(), Trace()]
    for trace in traces:
        play_keyed_seed(3, trace)
    assert traces[0].lines == traces[1].lines


def test_the_seeds_have_every_spell_and_lost_and_old_disks() -> None:
    scenarios = [draw_keyed_scenario(seed) for seed in range(50)]
    faults = [fault for each in scenarios for fault in each.faults]
    assert {each.spell for each in faults if isinstance(each, ServerSpell)} == set(Spell)
    assert {bool(each.saved_s) for each in faults if isinstance(each, Restore)} == {False, True}
    assert {each.is_planned for each in scenarios} == {False, True}


@pytest.mark.slow
def test_servers_notice_a_restore_of_the_centers(monkeypatch: pytest.MonkeyPatch) -> None:
    faults = ServerSpell(3.2, 1, 1.0, Spell.NOT_READY), Restore(4.0, 3.0, 0.4)
    scenario = Scenario(4, centers=1, servers=2, safety_s=4.5, faults=faults, keyed=True)
    assert play(scenario).violation is None
    monkeypatch.setattr(Owner, "_follows", lambda self, old, new, _: old.joined == new.joined)
    assert str(play(scenario).violation).startswith(("K1", "K2"))
