"""How a center tells a crashed server from a stopped one."""

from center.core.map_state import MapState
from center.monitoring.departures import DEPARTED_S, ORPHANED_S, Departed, Departures
from center.monitoring.rows import LEFT, LOST, STOPPED, changed_rows
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServerState


def map_of(*services):
    """Return a map with the server "a:1" for these services; without any, an empty one."""
    server = ServerEntry("a:1", services, state=ServerState.UP, weight=1.0, load=0.0, age_s=0.0)
    return MapState.of(ClusterMap("cluster", 1, 1, servers=(server,) * bool(services)))


def states(departures):
    return {service: each.state for (service, _), each in departures.copy().items()}


def left_at(now_s):
    departures = Departures()
    departures.note(changed_rows(map_of("S"), map_of()), now_s)
    return departures


def test_a_server_is_lost_only_once_all_centers_were_asked_for_its_goodbye():
    departures = left_at(10.0)
    departures.settle({}, 9.0)
    assert states(departures) == {"S": LEFT}
    departures.settle({"other:1": 9.9}, 11.0)
    assert states(departures) == {"S": LOST}
    departures.settle({"a:1": 9.9}, 12.0)
    assert states(departures) == {"S": STOPPED}


def test_a_goodbye_before_a_restart_does_not_explain_the_next_crash():
    departures = left_at(10.0)
    departures.note(changed_rows(map_of(), map_of("S")), 11.0)
    departures.add("S", "a:1", Departed(STOPPED, 10.0))
    assert states(departures) == {}
    departures.note(changed_rows(map_of("S"), map_of()), 12.0)
    departures.settle({"a:1": 9.9}, 13.0)
    assert states(departures) == {"S": LOST}


def test_a_removed_service_was_stopped():
    departures = Departures()
    departures.note(changed_rows(map_of("S", "T"), map_of("T")), 1.0)
    assert states(departures) == {"S": STOPPED}


def test_a_service_without_servers_is_remembered_for_longer():
    departures = Departures()
    departures.note(changed_rows(map_of("S", "T"), map_of()), 0.0)
    departures.expire("S".__eq__, DEPARTED_S + 1)
    assert set(states(departures)) == {"T"}
    departures.expire("S".__eq__, ORPHANED_S + 1)
    assert states(departures) == {}


def test_a_goodbye_that_was_sent_once_explains_a_later_departure():
    departures = Departures()
    departures.settle({"a:1": 1.0}, 2.0)
    departures.note(changed_rows(map_of("S"), map_of()), 20.0)
    departures.settle({}, 21.0)
    assert states(departures) == {"S": STOPPED}


def test_a_center_gets_the_departures_since_its_last_answer():
    departures = left_at(500.0)
    departures.add("T", "a:1", Departed(LOST, 1.0))
    assert list(departures.within(5.0, 502.0)) == [("S", "a:1")]
    assert not departures.within(5.0, 506.0)
    departures.expire(bool, 800.0)
    assert len(departures.within(float("inf"), 800.0)) == 2


def test_the_history_keeps_the_reason_of_a_server_that_has_returned():
    for goodbyes, state in (({}, LOST), ({"a:1": 9.9}, STOPPED)):
        departures = left_at(10.0)
        departures.note(changed_rows(map_of(), map_of("S")), 10.5)
        assert departures.history(11.0) == []
        departures.settle(goodbyes, 11.0)
        assert departures.history(12.0) == [("S", "a:1", state, 2.0, True)]
        assert departures.history(10.0 + DEPARTED_S) == []
