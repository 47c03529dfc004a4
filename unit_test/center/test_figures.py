"""What a center keeps of the figures that servers report."""

import math
from typing import Any

import pytest

from center.monitoring import figures as module
from center.monitoring.figures import Figures
from libevrpc.cluster.usage import Usage
from libevrpc.gen import center_pb2

EXPIRY_S = 3.0
GIVEN: dict[str, Any] = {
    "cpu": 0.25,
    "memory_bytes": 1 << 40,
    "in_flight": 7,
    "qps": 12.5,
    "connections": 3,
    "host_load": 0.5,
    "unfinished": 9,
}


def report(address: str = "a:1", **figures: Any) -> center_pb2.ReportRequest:
    return center_pb2.ReportRequest(address=address, load=0.5, **figures)


def view_of(figures: Figures, address: str = "a:1") -> center_pb2.ServerView:
    status = center_pb2.StatusResponse()
    server = status.servers.add(address=address)
    figures.add_to(status)
    return server


def keep(figures, request):
    figures.keep(request.address, request)


def test_the_status_has_all_figures_of_the_newest_report() -> None:
    figures = Figures(EXPIRY_S)
    keep(figures, report(memory_bytes=1))
    keep(figures, report(**GIVEN))
    assert view_of(figures).figures == center_pb2.ServerFigures(**GIVEN, load=0.5)
    assert not view_of(figures, "b:1").HasField("figures")


def test_what_a_server_does_not_send_is_missing_and_not_zero() -> None:
    figures = Figures(EXPIRY_S)
    keep(figures, report())
    assert not view_of(figures).HasField("figures")
    keep(figures, report(cpu=0.25, memory_bytes=5))
    assert view_of(figures).figures == center_pb2.ServerFigures(cpu=0.25, memory_bytes=5, load=0.5)
    assert not view_of(figures).figures.HasField("host_load")


@pytest.mark.parametrize("bad", [{"cpu": math.nan}, {"qps": math.inf}, {"cpu": -math.inf}])
def test_figures_that_are_no_numbers_are_left_out(bad: dict[str, float]) -> None:
    figures = Figures(EXPIRY_S)
    keep(figures, report(**{**GIVEN, **bad}))
    assert not view_of(figures).HasField("figures")


def test_a_memory_beyond_all_machines_does_no_harm() -> None:
    figures = Figures(EXPIRY_S)
    keep(figures, report(memory_bytes=(1 << 64) - 1, in_flight=(1 << 32) - 1))
    assert view_of(figures).figures.memory_bytes == (1 << 64) - 1
    assert view_of(figures).figures.in_flight == (1 << 32) - 1


def test_figures_go_with_the_connection_and_with_time(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 100.0
    monkeypatch.setattr(module, "monotonic_s", lambda: now_s)
    figures = Figures(EXPIRY_S)
    keep(figures, report(**GIVEN))
    now_s += EXPIRY_S - 0.1
    assert view_of(figures).HasField("figures")
    now_s += 0.1
    assert not view_of(figures).HasField("figures"), "it reports to another center by now"
    keep(figures, report(**GIVEN))
    assert view_of(figures).HasField("figures")
    figures.remove("a:1")
    figures.remove("a:1")
    assert not view_of(figures).HasField("figures")


def test_figures_of_few_servers_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "SERVERS_MAX", 2)
    figures = Figures(EXPIRY_S)
    for address in ("a:1", "b:1", "c:1"):
        keep(figures, report(address, **GIVEN))
    keep(figures, report(memory_bytes=6))
    assert view_of(figures).figures.memory_bytes == 6
    assert view_of(figures, "b:1").HasField("figures")
    assert not view_of(figures, "c:1").HasField("figures")


def test_other_centers_get_the_figures_without_names(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 100.0
    monkeypatch.setattr(module, "monotonic_s", lambda: now_s)
    old, new, reader = (Figures(EXPIRY_S) for _ in range(3))
    keep(old, report(qps=1.0))
    now_s += 1.0
    keep(new, report(qps=2.0, services=["x" * 4000], service_rates=[2, 1], cluster_id="y" * 4000))
    keep(new, report("b:1", services=["x"], service_rates=[1] * 1000, recent_calls=[1] * 1000))
    assert new.own().ByteSize() < 100
    for answers in ([old.own(), new.own()], [new.own(), old.own()]):
        for center, answer in enumerate(answers):
            reader.take(center, answer)
        assert (reader.of("a:1").qps, reader.of("a:1").service_rates) == (2.0, [2, 1])
    assert not reader.own().addresses, "it passes on only what was reported to it"
    now_s += EXPIRY_S + 2 * module.EXCHANGE_S
    assert reader.of("a:1") is None
    reader.take(2, center_pb2.FiguresResponse(addresses=["a:1"], ages_s=[0], reports=[b"\xff"]))
    assert reader.of("a:1") is None


USED = {"span_s": 2.0, "successes": 7, "errors": 3, "faults": 2}


@pytest.mark.parametrize(
    ("sent", "usage"),
    [
        (USED, Usage(2.0, 0.5, 7, 3, 2)),
        ({**USED, "load": 7.0}, Usage(2.0, 1.0, 7, 3, 2)),
        ({}, None),  # as from `libevrpc register`
        ({**USED, "faults": 4}, None),
        *(({**USED, "span_s": each}, None) for each in (-1.0, 1e-300, 1e6, math.nan)),
        *(({**USED, "load": each}, None) for each in (-1.0, math.inf, math.nan)),
    ],
)
def test_the_usage_is_valid_and_the_same_at_every_center(sent, usage):
    own, other = Figures(EXPIRY_S), Figures(EXPIRY_S)
    own.keep("a:1", center_pb2.ReportRequest(**{"load": 0.5, **sent}))
    other.take(2, own.own())
    assert own.usage_of("a:1") == other.usage_of("a:1") == usage
    assert own.usage_of("b:1") is None


def test_the_newest_usage_counts_until_it_expires(monkeypatch):
    now_s = 100.0
    monkeypatch.setattr(module, "monotonic_s", lambda: now_s)
    leader, follower = Figures(EXPIRY_S), Figures(EXPIRY_S)
    keep(leader, report(span_s=1.0, successes=1))
    now_s += 1.0
    keep(follower, report(span_s=1.0, successes=2))
    leader.take(2, follower.own())
    leader.take(3, center_pb2.FiguresResponse())  # of a third center
    leader.expire()
    assert leader.usage_of("a:1").successes == 2
    now_s += 60.0
    assert leader.usage_of("a:1") is None
    leader.expire()
    assert not leader._of_others  # noqa: SLF001
