"""What the leader logs about the weights that it adjusts."""

import logging
from types import SimpleNamespace

import pytest

from center.core.messages import State
from center.monitoring import overview, weight_log
from center.monitoring.figures import Figures
from center.monitoring.weight_log import LINES_MAX, PERIOD_S
from libevrpc.cluster.clustermap import ServerEntry
from unit_test.center.core.whole import WholePlanner
from unit_test.center.test_cluster_view import map_of


@pytest.fixture
def lines(caplog, monkeypatch):
    """Give a function that returns what a center logs in a round with these reasons."""
    caplog.set_level(logging.INFO, weight_log.log.name)
    now = SimpleNamespace(has_server=lambda address: address != "gone")
    center = overview.Overview(lambda: now, Figures(1.0), {}, {}, planner=lambda: now)

    def after(reasons, state=State.LEADING, now_s=0.0):
        now.reasons, now.state = reasons, state
        monkeypatch.setattr(overview, "monotonic_s", lambda: now_s)
        caplog.clear()
        center._log_weights()  # noqa: SLF001
        return [each.message for each in caplog.records if each.name == weight_log.log.name]

    return after


def test_each_kind_of_reason_is_logged_once_and_so_is_the_end(lines):
    for _ in range(2):
        assert lines({"a": "costs 2; slow start, 9 s left"}) == ["weight of a is adjusted: costs 2"]
        assert lines({"a": "costs 1.2e+02"}) == []
        assert lines({"a": "fails 50%"}) == ["weight of a is adjusted: fails 50%"]
        assert lines({"a": "costs 3"}) == []
        assert lines({}) == ["weight of a is no longer adjusted"]


def test_the_planners_slow_start_is_not_logged(lines):
    planner, before = WholePlanner(), map_of(1)
    planner.next_map(before, (*before.servers, ServerEntry("127.7.7.8:1", ("S",))), 0.0, weigh=True)
    assert planner.reasons
    assert lines(planner.reasons) == lines({}) == []


def test_neither_a_departure_nor_a_lost_leadership_restores_a_weight(lines):
    lines({"a": "fails", "gone": "fails"})
    assert lines({"a": "fails"}) == []
    assert lines({"b": "fails"}, State.FOLLOWING) == lines({}) == []


def test_thousands_of_changes_take_few_lines(lines):
    *logged, last = lines(dict.fromkeys(map(str, range(5000)), "fails"))
    assert len(logged) == LINES_MAX
    assert "not logged" in last
    assert lines({}, now_s=1.0) == []
    assert len(lines({"a": "fails"}, now_s=PERIOD_S)) == 1
