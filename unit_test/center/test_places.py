"""The servers of a large fleet spare the leader."""

import random
from dataclasses import replace

import pytest

from center.core.messages import State
from center.core.record import MapRecord
from center.serving.served_snapshot import ServedSnapshot
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry
from libevrpc.cluster.reporting import Reporter, SendReport, report_answer
from libevrpc.gen.center_pb2 import PlacesResponse
from libevrpc.testing import Controller
from unit_test.center.reporting import ADDRESS, LoneService


@pytest.mark.parametrize(
    ("servers", "live", "share"),
    [(500, (1, 2, 3), 1 / 3), (750, (1, 2, 3), 1 / 6), (1000, (1, 2, 3), 0), (1000, (1, 2), 1 / 2)],
)
def test_the_leaders_share_of_the_reports(servers, live, share):
    addresses = [f"s{number}:80" for number in range(servers)]
    whole = ClusterMap("c", 1, 1, tuple(map(ServerEntry, addresses)), centers=live)
    snapshot = ServedSnapshot({1: "leader", 2: "b", 3: "c"}, State.FOLLOWING, 1)
    snapshot = snapshot.with_map(MapRecord(1, 1, (0, 0), whole.encode()))
    places = [snapshot.places(each, snapshot.spared_by(each)) for each in addresses]
    assert sum(each[0] == "leader" for each in places) / servers == pytest.approx(share, rel=0.25)
    assert all("leader" in each for each in places)


def test_a_reporter_follows_elections_and_keeps_its_pace_where_centers_disagree():
    center, caller = LoneService(), Controller()
    center.snapshot = replace(center.snapshot, addresses={1: "1", 2: "2", 3: "3"})
    others = (ServerEntry(f"s{number}:80") for number in range(1000))
    center.publish(ServerEntry(ADDRESS, ("Stock",)), *others, centers=(1, 2, 3))
    owner, second, _ = places = center.snapshot.places(ADDRESS)
    reporter = Reporter(places, random.Random(1))
    (asking,) = reporter.start(0.0)
    actions = reporter.answered(asking.number, report_answer(PlacesResponse(places=places)), 0.0)

    def next_centers(leader, behind=""):
        center.snapshot = replace(center.snapshot, leader=int(leader))
        for _ in range(3):
            (sent,) = (each for each in actions if isinstance(each, SendReport))
            answer = report_answer(center.report(caller))
            if sent.center == behind:
                answer = replace(answer, places=tuple(places))
            actions[:] = reporter.answered(sent.number, answer, center.now_s)
            center.now_s += 1.0
            actions.extend(reporter.tick(center.now_s))
            yield sent.center

    assert list(next_centers(leader=owner)) == [owner, second, second]
    assert list(next_centers(leader=second)) == [second, owner, owner]
    assert list(next_centers(leader=owner, behind=second)) == [owner, second, owner]
