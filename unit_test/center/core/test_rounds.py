"""When a leader makes a map for loads, and how a change of the servers overtakes a round."""

from unittest.mock import Mock

from center.core.election import Candidacy
from center.core.events import Plan, Timing
from center.core.leading import LeaderState
from center.core.messages import Departure, Report
from center.core.patience import Grace, Patience
from center.core.planning import SlotPlanner
from libevrpc.cluster.clustermap import ClusterMap


class Leader:
    """The only center; its disk takes no time."""

    def __init__(self):
        candidacy = Mock(Candidacy, epoch=1, newest=None, accepted={1})
        persistent = Mock(**{"newest.stamp": (9, 9)})
        self.state = LeaderState(
            1,
            (),
            candidacy,
            ClusterMap("", 0, 0),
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

    def plan(self, now_s, meanwhile=int):
        """Return what the plan that is due makes."""
        (plan,) = [each for each in self.state.tick(now_s) if isinstance(each, Plan)]
        meanwhile()
        made = plan.job.run()
        self.state.planned(plan.token, made, now_s)
        self.state.add_copy(1, self.state.publication.stamp, now_s)
        return made


def test_loads_alone_make_a_map_every_thirty_seconds_at_most():
    leader, loads = Leader(), {}
    for second in range(70):
        leader.report("a", second / 100, second)
        if made := leader.plan(second).map:
            loads[second] = made.servers[0].load
    assert loads == {0: 0.0, 30: 0.3, 60: 0.6}


def test_a_change_of_the_servers_ends_a_round_but_not_two_in_a_row():
    leader = Leader()
    for name in "abc":
        leader.report(name, 0.5, 0.0)
    leader.plan(0.0)

    def round_beside_goodbye(name, now_s):
        goodbye = Departure(f"{name}:1", goodbye=True)
        superseded = leader.plan(now_s, lambda: leader.state.depart(goodbye, now_s)).superseded
        assert f"{name}:1" not in [each.address for each in leader.plan(now_s).map.servers]
        return superseded

    assert [round_beside_goodbye(name, 1.0 + n) for n, name in enumerate("abc")] == [1, 0, 1]
