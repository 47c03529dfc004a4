"""Repeated reports, the log of registrations, and what a center keeps of its servers."""

import logging
import math
from dataclasses import replace

import pytest

from center.core.events import ServerConnectionClosed, ServerReport
from center.core.messages import Report
from center.serving import reports
from libevrpc import RpcError
from libevrpc.cluster.clustermap import ServerEntry, ServerState
from libevrpc.cluster.ownership import Claim, Grant
from libevrpc.gen.center_pb2 import GoodbyeRequest
from libevrpc.testing import Controller
from unit_test.center.reporting import ADDRESS, LoneService

ROW = ServerEntry(ADDRESS, ("Stock",))


@pytest.fixture
def caller():
    return Controller()


@pytest.fixture
def center(caller):
    made = LoneService()
    assert not made.report(caller).in_map
    made.publish(ROW)
    return made


def test_a_repeated_report_only_passes_on_its_figures(center, caller, monkeypatch):
    first = center.report(caller)
    monkeypatch.delattr(reports, "error_in")
    center.reporters.clear()
    assert center.report(caller, load=0.5, qps=7) is first
    assert center.events[-1] == ServerReport(Report(ADDRESS, ("Stock",), 0.5, session="s"), True)
    assert center.figures.of(ADDRESS).qps == 7
    assert not center.reporters


@pytest.mark.parametrize(
    ("name", "value"),
    [("services", ("A",)), ("tags", ("a",)), ("weight", 2), ("draining", True), ("session", "t")],
)
def test_a_change_is_passed_on_even_after_a_full_mailbox(center, caller, name, value):
    center.has_room = False
    with pytest.raises(RpcError, match="too many"):
        center.report(caller, **{name: value})
    center.has_room = True
    center.report(caller, **{name: value})
    assert getattr(center.events[-1].report, name) == value
    assert not center.events[-1].repeated


@pytest.mark.parametrize(
    "other",
    [{"address": "a:1"}, {"services": ()}, {"tags": ("a",)}, {"state": ServerState.SUSPECT}],
)
def test_a_report_is_not_repeated_while_the_map_disagrees(center, caller, other):
    center.report(caller)
    center.publish(replace(ROW, **other))
    center.report(caller)
    assert not center.events[-1].repeated


@pytest.mark.parametrize(
    ("published", "outdated"),
    [
        (("red", Grant("k", True, 1, 2, 3, 0b1).tag("Stock")), False),
        (("red", Grant("k", False, 1, 1).tag("Stock")), True),
        (("red", Grant("earlier", True, 1, 1).tag("Stock")), True),
        (("blue", Grant("k", True, 1, 1).tag("Stock")), True),
        (("red",), True),
    ],
)
def test_a_claim_counts_as_published_once_the_map_has_its_grant(
    center, caller, published, outdated
):
    center.publish(replace(ROW, tags=published))
    for _ in range(2):
        assert center.report(caller, tags=("red", Claim("k").tag("Stock"))).outdated is outdated
    assert center.events[-1].repeated is not outdated


def test_a_server_that_waits_for_its_first_map_is_registered_once(center, caller):
    for repeated in (False, True, True):
        center.report(caller, address="127.7.7.8:1")
        assert center.events[-1].repeated == repeated


def test_a_report_after_a_gap_is_not_repeated(center, caller):
    center.now_s += 5
    center.report(caller)
    assert not center.events[-1].repeated


@pytest.mark.parametrize("load", [-1, math.nan, math.inf])
def test_the_load_is_checked_each_time(center, caller, load):
    with pytest.raises(RpcError, match="load"):
        center.report(caller, load=load)


def test_the_answer_shows_that_the_map_lacks_a_reported_change(center, caller):
    assert not center.report(caller).outdated
    assert [center.report(caller, services=["x.New"]).outdated for _ in range(2)] == [True, True]


def test_the_answer_follows_the_map(center, caller):
    answer = center.report(caller)
    assert (answer.in_map, answer.version, answer.places) == (True, 2, ["one:1"])
    center.publish(centers=(2,))
    answer = center.report(caller)
    assert (answer.in_map, answer.version, answer.places) == (False, 3, ["two:1"])


def test_each_connection_is_watched_and_the_last_one_has_the_figures(center, caller):
    second, from_same_port = Controller(peer="127.0.0.1:2"), Controller(peer="127.0.0.1:2")
    center.report(second)
    caller.disconnect()
    assert center.figures.of(ADDRESS) is not None
    second.disconnect()
    assert center.figures.of(ADDRESS) is None
    center.report(from_same_port)
    from_same_port.disconnect()
    assert center.events.count(ServerConnectionClosed(ADDRESS, "s")) == 3


def test_a_registration_is_logged_once_on_one_line(caplog):
    caplog.set_level(logging.INFO)
    center = LoneService()
    for weight, identity in enumerate(["a", "a", "a", "b\n%s"], 1):
        caller = Controller(identity=identity, peer=f"127.0.0.1:{weight}")
        center.report(caller, weight=weight, services=["x\x1b"])
        caller.disconnect()
    assert caplog.messages == [
        rf"server registers address={ADDRESS} identity='a' peer=127.0.0.1:1 services=['x\x1b']",
        rf"server registers address={ADDRESS} identity='b\n%s' peer=127.0.0.1:4 services=['x\x1b']",
    ]


def test_servers_that_left_an_open_connection_are_forgotten(center, caller, monkeypatch):
    monkeypatch.setattr(reports, "SERVERS_MAX", 10)
    for port in range(1, 200):
        center.now_s += 0.001
        center.report(caller, address=f"127.7.7.8:{port}", services=[f"S{port}"])
        center.report(caller)
        assert center.events[-1].repeated
        assert len(center.figures.own().addresses) <= 20
    center.now_s += 60
    center.reporters.clear()
    center.report(caller)
    assert list(center.figures.own().addresses) == list(center.reporters) == [ADDRESS]
    center.service.goodbye(GoodbyeRequest(address=ADDRESS, session="s"), caller)
    assert not center.figures.own().addresses
