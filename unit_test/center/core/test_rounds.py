"""When a leader makes a map for loads, and how a change of the servers overtakes a round."""

from unittest.mock import Mock

import pytest

from center.core import planning
from center.core.election import Candidacy
from center.core.events import Plan, Timing
from center.core.leading import LeaderState
from center.core.map_state import MapState
from center.core.messages import Departure, Report
from center.core.patience import Grace, Patience
from center.core.peers import Peers
from center.core.planning import SlotPlanner
from center.core.schedule import PlanSchedule
from libevrpc.cluster import clustermap
from unit_test.center.core.pump import voters_of


class Leader:
    """The only center; its disk takes no time."""

    def __init__(self):
        candidacy = Mock(Candidacy, epoch=1, newest=None, accepted={1})
        persistent = Mock(**{"newest.stamp": (9, 9)})
        self.state = LeaderState(
            1,
            Peers(1, voters_of(1), 0.1, 0.0),
            candidacy,
            MapState(),
            {},
            cluster_id="c",
            version_min=0,
            persistent=persistent,
            planner=SlotPlanner(),
            timing=Timing(expire_s=1000.0),
            patience=Patience(Timing()),
            grace=Grace(Timing(), restarted=False),
            on_commit=lambda record, now_s: [],
            now_s=0.0,
        )

    def report(self, name, load, now_s):
        self.state.report(Report(f"{name}:1", (name,), load), now_s)

    def plan(self, now_s):
        """Return what the plan that is due makes."""
        (plan,) = [each for each in self.state.tick(now_s) if isinstance(each, Plan)]
        made = plan.job.run()
        self.state.planned(plan.token, made, now_s)
        self.state.add_copy(1, self.state.publication.stamp, now_s)
        return made


def test_loads_alone_make_a_map_every_thirty_seconds_at_most():
    leader, loads = Leader(), {}
    for second in range(70):
        leader.report("a", second / 100, second)
        if made := leader.plan(second).map:
            loads[second] = made.state().rows["a:1"].load
    assert loads == {0: 0.0, 30: 0.3, 60: 0.6}


def test_a_change_of_the_servers_is_published_between_the_steps_of_a_round(monkeypatch):
    leader = Leader()
    for name in "abc":
        leader.report(name, 0.5, 0.0)
    leader.plan(0.0)
    monkeypatch.setattr(planning, "STEP_WORK", 2)
    assert leader.plan(1.0).in_round
    leader.state.depart(Departure("c:1", goodbye=True), 1.001)
    assert list(leader.plan(1.001).map.state().rows) == ["a:1", "b:1"]
    assert leader.state.deadline_s() == 1.041
    assert not leader.plan(1.05).in_round


def test_a_step_gives_way_to_changes_but_not_for_ever():
    schedule, steps = PlanSchedule(Timing()), []
    for tick in range(30):
        schedule.note_change(tick / 20)
        if schedule.begin_plan(10, tick / 20):
            steps.append(tick / 20)
    assert steps == [0.0, 1.15]


@pytest.mark.slow
@pytest.mark.parametrize("step_work", [2, planning.STEP_WORK])
def test_slots_move_and_come_to_rest_while_a_full_map_refuses_a_server(step_work, monkeypatch):
    leader = Leader()
    for address in ("a:1", "b:1"):
        leader.state.report(Report(address, ("s",), 0.0), 0.0)
    monkeypatch.setattr(clustermap, "MAP_BYTES_MAX", len(leader.plan(0.0).map.encode()) + 10)
    monkeypatch.setattr(planning, "STEP_WORK", step_work)
    leader.state.report(Report("b:1", ("s",), 0.0, draining=True), 10.0)
    leader.state.report(Report("c:1", ("new",), 0.0, tags=("evrpc-share=5",)), 10.0)
    made = [leader.plan(second) for second in range(10, 150)]
    assert "without 1 new server:" in made[-1].error
    assert not any(leader.state.publication.newest.state().tables["s"].owners)
    assert not any(each.map for each in made[-10:])
