"""The servers of a large fleet spare the leader."""

import pytest

from center.core.messages import State
from center.core.record import MapRecord
from center.serving.served_snapshot import ServedSnapshot
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry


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
