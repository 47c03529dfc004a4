"""What the history and the page of a center make of given maps."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from center.core.events import CenterStatus, NodeStatus
from center.core.map_state import MapState
from center.core.messages import State
from center.monitoring import history
from center.monitoring.departures import Departures
from center.monitoring.exchange import Exchange
from center.monitoring.figures import Figures
from center.monitoring.monitor import ClusterView
from center.monitoring.overview import Overview
from center.serving.long_polls import WaitingClients
from center.serving.served_snapshot import ServedSnapshot
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServerState, ServiceTable
from libevrpc.gen.center_pb2 import FiguresResponse, ReportRequest
from libevrpc.protocols.http.report import render


def map_of(count, moved=0, **fields):
    servers = tuple(ServerEntry(f"127.7.7.7:{n + 1}", ("S",), **fields) for n in range(count))
    table = ServiceTable(("S",), tuple(range(count)), b"\1\0" * moved + b"\0\0" * (4096 - moved))
    return ClusterMap("c", 1, 1, servers, (table,), (1, 2))


@pytest.fixture
def changes(monkeypatch):
    def after(*maps, goodbyes=None):
        departures = Departures()
        kept = history.History(lambda found: departures.note(found, 10.0))
        for each in maps:
            kept.add_map(MapState.of(each))
        if goodbyes is not None:
            departures.settle(goodbyes, 11.0)
        return [(moved, history.worded(why)) for *_, moved, why in kept.maps]

    monkeypatch.setattr(history.SerialThread, "run", lambda _, job: job())
    return after


def text_of(served, center=1, state=State.LEADING, accept=""):
    centers = tuple(CenterStatus(n, f"c{n}", State.FOLLOWING, 1, 0.0) for n in (2, 3))
    status = NodeStatus(
        center, state, 1, 1, 1, 1, (1, 1), 0, "c", True, centers, served.servers, ""
    )
    snapshot = ServedSnapshot({}, map=served and MapState.of(served))
    overview = Overview(lambda: snapshot, Figures(3.0), {}, {})
    view = ClusterView(status, snapshot, WaitingClients(lambda: snapshot), overview)
    report = view.report(history.History(print), "k")
    head = SimpleNamespace(path="/cluster", query="", headers={"accept": accept})
    return render(SimpleNamespace(head=head), report, []).body.decode()


def test_a_slow_start_is_one_entry(changes):
    steps = [map_of(3, 8 * n, weight=n / 128) for n in range(1, 129)]
    balanced, joined, _ = changes(map_of(2), map_of(3), *steps)
    assert (balanced[0], joined[1]) == (("S 25%",), ("127.7.7.7:3 joined",))


def test_weights_do_not_hide_a_lost_server(changes):
    assert "127.7.7.7:9 left" in changes(map_of(9), map_of(8, weight=0.5))[0][1][0]


def test_the_history_tells_a_stop_from_a_loss(changes):
    why = changes(map_of(4), map_of(2), goodbyes={"127.7.7.7:3": 9.9})[0][1]
    assert sorted(why) == ["127.7.7.7:3 stopped", "127.7.7.7:4 was lost"]


def test_a_server_that_withholds_its_services_one_by_one_is_not_ready_once(changes):
    def with_server(*services):
        tags = tuple(f"evrpc-not-ready={each}" for each in "ST" if each not in services)
        served = map_of(2)
        changed = replace(served.servers[0], services=services, tags=tags)
        return replace(served, servers=(changed, served.servers[1]))

    found = changes(with_server("S", "T"), with_server("S"), with_server())
    assert [why for _, why in found[:-1]] == [("127.7.7.7:1 is not ready",)]


def test_a_small_move_is_not_zero(changes):
    assert changes(map_of(2), map_of(3, 1))[0][0] == ("S 0.0244%",)


def test_the_leader_shows_a_follower_that_is_connected_but_silent():
    assert "c2 2 FOLLOWING - c3 3 UNREACHABLE" in " ".join(text_of(map_of(1)).split())


def test_a_follower_says_that_it_estimates():
    assert "upper bounds" in text_of(map_of(1), 2, State.FOLLOWING)
    assert "upper bounds" not in text_of(map_of(1))


def test_a_server_links_to_its_docs_and_a_service_always_to_its_own_page():
    served = map_of(2)
    local = replace(served.servers[1], address="unix:///run/s")
    served = replace(served, servers=(served.servers[0], local))
    page = text_of(served, accept="text/html")
    assert page.count('/docs">') == page.count('<a href="//127.7.7.7:1/docs">docs</a>') == 1
    assert page.count(">S</a>") == page.count('<a href="service?name=S">S</a>') == 3
    assert text_of(served, accept="application/json").count('"services":["S"]') == 2


def test_weight_limit_and_a_suspected_owner():
    tags = "evrpc-limit=8", "evrpc-key=str:S"
    text = text_of(map_of(1, weight=12.5, tags=tags, state=ServerState.SUSPECT))
    assert "SUSPECT 0 12.5 8 0 S -" in " ".join(text.split())
    assert "SUSPECT" in text.partition("[key_owners]")[2]


def test_one_long_cell_does_not_widen_every_row():
    served = map_of(100)
    wide = replace(served.servers[0], services=("x" * 1000,))
    assert len(text_of(replace(served, servers=(wide, *served.servers[1:])))) < 25_000


@pytest.mark.parametrize(
    ("tags", "services", "why"),
    [
        (("evrpc-share=5",), ("S",), "has a share of 5%"),
        (("evrpc-not-ready=S",), (), "is not ready"),
        (("red",), ("S",), "has other services or tags"),
    ],
)
def test_the_history_names_what_a_server_has_changed(changes, tags, services, why):
    before = map_of(2)
    changed = replace(before.servers[0], tags=tags, services=services)
    after = replace(before, servers=(changed, before.servers[1]))
    assert changes(before, after)[0][1] == (f"127.7.7.7:1 {why}",)


ADDRESS = "127.7.7.7:1"
NO_REASONS = {1: FiguresResponse(reasons={})}
FAILING = FiguresResponse(reasons={"addresses": [ADDRESS], "texts": ["failing"]})


@pytest.fixture
def service_page(monkeypatch):
    """Give a function that returns a server's rows at a follower of center 1."""

    def rows(fields, answers=NO_REASONS, **reported):
        monkeypatch.setattr(Exchange, "ask", lambda *_: answers.items())
        served = map_of(1)
        served = replace(served, servers=(replace(served.servers[0], **fields),))
        snapshot = ServedSnapshot(
            {}, state=State.FOLLOWING, leader=1, map=served and MapState.of(served)
        )
        status = NodeStatus(2, State.FOLLOWING, 1, 1, 1, 1, (1, 1), 0, "c", True, (), (), "")
        overview = Overview(lambda: snapshot, Figures(600.0), {}, {})
        overview.figures.keep(ADDRESS, ReportRequest(**reported))
        overview._collect()  # noqa: SLF001
        view = ClusterView(status, snapshot, WaitingClients(lambda: snapshot), overview)
        head = SimpleNamespace(
            path="/service", query="name=S", headers={"accept": "application/json"}
        )
        page = json.loads(view.page(SimpleNamespace(head=head, _names_=()), None, []).body)
        return page["servers"][0] | page["recent_calls"][0]

    return rows


@pytest.mark.parametrize(
    ("fields", "answers", "reason"),
    [
        ({}, NO_REASONS, "as configured"),
        ({"weight": 0.1}, {1: FAILING}, "failing"),
        ({"weight": 1.2}, NO_REASONS, "adjusted"),
        ({"weight": 0.1}, {3: FAILING}, "unknown: no answer from a leader"),
        ({"tags": ("evrpc-fixed-weight",)}, {}, "fixed"),
        ({"tags": ("evrpc-share=5",)}, {}, "set for 5 %"),
        ({"state": ServerState.DRAINING}, {1: FAILING}, "drained"),
        ({"state": ServerState.SUSPECT}, {}, "suspect"),
        ({"services": (), "tags": ("evrpc-not-ready=S",)}, {}, "not ready"),
    ],
)
def test_each_weight_is_explained(service_page, fields, answers, reason):
    assert service_page(fields, answers, span_s=1.0)["weight_reason"].startswith(reason)


def test_the_recent_calls_mark_a_canary(service_page):
    assert service_page({"tags": ("evrpc-share=5",)})["canary"] == "share 5 %"
    assert service_page({})["canary"] is None


def test_the_recent_calls_are_those_of_the_service_or_unknown(service_page):
    names = "calls", "errors_percent", "mean_ms", "p99_below_ms", "waiting"
    both = {"services": ("A", "S")}
    row = service_page(both, **both, waiting=3, recent_calls=[1] * 4 + [8, 2, 1234, 2500])
    assert [row[each] for each in names] == [8, 25.0, 1.23, 2.5, 3]
    row = service_page(both)
    assert {row[each] for each in names} == {None}
    assert row["weight_reason"] == "no figures from this server"
