"""Planted bugs in how centers bear pauses, outages and slow disks. The simulator finds each."""

from random import Random

import pytest

from center.core.election import Candidacy
from center.core.leading import LeaderState
from center.core.lease import Lease
from center.core.patience import Grace, Patience
from center.core.role import Role
from center.sim.play import play
from center.sim.scenario import Scenario
from center.sim.stalls import draw_stalls

pytestmark = pytest.mark.sim


def nothing(*given):
    return None


BUGS = {
    "patience never grows": (10, "L4", Patience, "note_message", nothing),
    "a leader blames others for its pause": (6, "L4", Lease, "postpone", nothing),
    "a leader claims until it resigns": (2, "I6", Role, "may_claim", lambda *given: True),
    "no grace after an outage": (30, "L5", Grace, "note_leader", nothing),
    "a leader keeps a hung disk": (1, "L6", LeaderState, "centers_ahead", lambda self: set()),
    "a candidate awaits no slow disk": (20, "L6", Candidacy, "awaits_disks", nothing),
}
"""The seed that finds each, the broken invariant, and what is replaced by what."""


def violation_of(seed):
    return play(draw_stalls(Random(seed), Scenario(seed))).violation


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name, monkeypatch):
    seed, invariant, *replaced = BUGS[name]
    assert violation_of(seed) is None
    monkeypatch.setattr(*replaced)
    assert violation_of(seed).invariant == invariant
