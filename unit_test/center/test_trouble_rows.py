"""The sentence of a row of trouble, its link, and the rows that would be false."""

import pytest

from center.monitoring import figures
from center.monitoring.departures import Departure
from center.monitoring.headline import CHARS_MAX, headline, row_html
from libevrpc.clock import monotonic_s
from libevrpc.cluster.clustermap import ServerState
from libevrpc.cluster.findings import Kind
from libevrpc.gen.center_pb2 import Digest, FiguresResponse
from unit_test.center.test_trouble import ERRORS, EXPIRING, GONE, SLOW, cluster, of

__all__ = ["cluster"]

RAISED = ERRORS | {
    "calls": 40,
    "status": "UNKNOWN",
    "detail": "KeyError",
    "methods": ["of"],
    "place": "Prices.of (shop/shop.py:8)",
    "rate": 4,
    "mean_s": 0.0052,
}


@pytest.mark.parametrize("kind", list(Kind))
def test_no_name_makes_a_sentence_too_long(kind):
    for size in range(1, 300):
        text, has_gist = headline("\n" + "s" * size, ["[2001:db8::1]:9000"], kind, "g" * 40)
        assert len(text) <= CHARS_MAX
        assert (text.isprintable(), text.endswith(f"{'g' * 40}.")) == (True, has_gist)
        assert has_gist or size > 40


def test_a_long_clause_is_cut():
    assert headline("S", [], "down", "g" * 200) == (f"S is down: {'g' * 106}...", False)


def test_a_clause_without_room_is_the_first_fact(cluster):
    cluster.add("s" * 100, RAISED)
    [row] = cluster.rows()
    assert row.text == f"{'s' * 100} is failing."
    assert row.facts[0] == "9 of 40 calls failed, mostly with KeyError at shop/shop.py:8."


@pytest.mark.parametrize("reader", ["ops", "shop"])
def test_only_an_admin_gets_the_failing_line_and_a_link_to_its_stack(cluster, reader):
    server, is_admin = (
        cluster.add("Prices", RAISED, hides_stacks=True, admins=["ops"]),
        reader == "ops",
    )
    [row] = cluster.page(names=[reader])["trouble"]
    start = f"Prices at {server} is failing: 9 of 40 calls failed, mostly with KeyError"
    assert row["text"] == start + " at shop/shop.py:8" * is_admin + "."
    assert row["page"] == f"{server}/rpcz" + "#exceptions" * is_admin
    assert "Prices.of took 5.2 ms" in " ".join(row["facts"])
    html = cluster.page("text/html", names=[reader])
    assert ("shop.py" in html, ">Stack</a>" in html) == (is_admin, is_admin)


def test_the_link_of_a_host_that_is_named_like_a_page_stays():
    row = "S", "", "slow", "S is slow.", "cluster1:9000/rpcz", ()
    assert row_html({row[4]: f"//{row[4]}"}, row).endswith('"//cluster1:9000/rpcz">Calls</a>')


def test_a_row_counts_the_lost_servers(cluster):
    cluster.add("S")
    departures = [Departure("S", f"a:{age_s}", "LOST", age_s) for age_s in (5, 9)]
    [row] = cluster.rows(departures=departures)
    assert row.text == "S has lost 2 servers: a:5 was lost 5 s ago."


def test_a_server_that_has_only_just_started_ends_the_findings_of_its_callers(cluster):
    cluster.add("B", report={"digest": b"", "memory_bytes": 1})
    cluster.add("A", of("B", ERRORS), calls=["B"])
    assert (cluster.trouble(), "send no findings" in cluster.page("text/plain")) == ([], False)


def test_a_wait_is_placed_in_the_programs_own_line(cluster):
    place = "Lock.wait (lib/threading.py:6) < load (shop/db.py:7) < ... < Shop.buy (shop/api.py:9)"
    cluster.add("S", SLOW | {"place": place, "over_s": 0.25, "calls": 10})
    assert cluster.rows()[0].text.endswith("took over 250 ms, waiting at shop/db.py:7.")


def test_a_row_says_if_its_calls_are_past(cluster):
    cluster.add("Prices", RAISED | {"quiet_s": 40})
    assert cluster.rows()[0].text.endswith(", last 40 s ago.")


@pytest.mark.parametrize(
    ("uptimes_s", "quiet_s", "kinds"),
    [
        ([10], 12, []),
        ([10, 20], 12, ["B failing dependency"]),
        ([10], 1, ["B failing dependency"]),
        ([500], 61, []),
    ],
)
def test_the_findings_of_callers_end_with_those_of_the_servers(cluster, uptimes_s, quiet_s, kinds):
    for each in uptimes_s:
        cluster.add("B", uptime_s=each)
    failed = ERRORS | {"status": "UNKNOWN", "quiet_s": quiet_s}
    nested = failed | {"kind": Kind.NESTED, "cause": "nested", "deeper": "B.get"}
    cluster.add("A", nested, of("B", failed), calls=["B"], uptime_s=500)
    cluster.add("Front", of("A", failed), calls=["A"])
    assert cluster.kinds() == kinds


@pytest.mark.parametrize(
    ("ages_s", "is_up", "kind"),
    [
        ([5, 20], False, "lost"),
        ([5, 20], True, "restarting"),
        ([5, 20, 30], False, "restarting"),
        ([20, 30, 40], False, "lost"),
    ],
)
def test_a_server_that_stays_dead_is_not_restarting(cluster, ages_s, is_up, kind):
    other = cluster.add("S", uptime_s=1)
    address = other if is_up else GONE
    departures = [Departure("S", address, "LOST", e, is_up or e > ages_s[0]) for e in ages_s]
    assert cluster.kinds(departures=departures) == [f"S {kind}"]


def test_a_suspect_is_not_counted_as_a_server_without_findings(cluster):
    cluster.figures.remove(cluster.add("S", state=ServerState.SUSPECT))
    assert "send no findings" not in cluster.page("text/plain")


@pytest.mark.parametrize(("span_s", "is_silent"), [(1, True), (20, False)])
def test_a_silent_server_has_a_row_and_neither_rates_nor_links(
    cluster, monkeypatch, span_s, is_silent
):
    server = cluster.add("S", report={"span_s": span_s})
    monkeypatch.setattr(figures, "SILENT_S", 5.0)
    later_s = monotonic_s() + 30
    monkeypatch.setattr(figures, "monotonic_s", lambda: later_s)
    page = cluster.page()
    assert cluster.trouble() == [("S", server, "silent")] * is_silent
    assert page["services"][0]["calls_per_s"] == (not is_silent)
    assert page["services"][0]["state"] == page["servers"][0]["state"]
    assert (page["servers"][0]["state"] == "SILENT") == is_silent
    assert (f"//{server}" in cluster.page("text/html")) != is_silent
    assert len(cluster.figures.sum_up(cluster.view()._map)[0].services) == (not is_silent)  # noqa: SLF001


@pytest.mark.parametrize(("age_s", "kinds"), [(1, []), (9, ["silent"])])
def test_a_center_that_does_not_answer_makes_no_server_silent(cluster, monkeypatch, age_s, kinds):
    server = cluster.add("S")
    reports = cluster.figures.own().reports
    cluster.figures.remove(server)
    cluster.figures.take(2, FiguresResponse(addresses=[server], ages_s=[age_s], reports=reports))
    monkeypatch.setattr(figures, "SILENT_S", 5.0)
    later_s = monotonic_s() + 30
    monkeypatch.setattr(figures, "monotonic_s", lambda: later_s)
    assert [kind for *_, kind in cluster.trouble()] == kinds


BLOCKED = {"blocked_s": 0.4, "over_s": 0.1, "calls": 9}


@pytest.mark.parametrize("late", [SLOW, EXPIRING])
@pytest.mark.parametrize(("own", "kind"), [([], "blocked"), ([SLOW | BLOCKED], "slow")])
def test_a_caller_with_a_blocked_loop_is_listed_in_place_of_its_callee(cluster, late, own, kind):
    cluster.add("Limiter")
    cluster.add("Rooms", *own, of("Limiter", late | BLOCKED), calls=["Limiter"])
    [row] = cluster.rows()
    assert (row.service, row.kind) == ("Rooms", kind)
    assert row.text.endswith(": its asyncio loop was blocked for 400 ms.")


def test_a_client_with_a_blocked_loop_is_listed_in_place_of_its_callee(cluster):
    cluster.add("Limiter")
    digest = Digest(span_s=5, program="web", findings=[of("Limiter", SLOW | BLOCKED)])
    cluster.figures.clients.keep("a:1", "1", "", digest.SerializeToString())
    assert cluster.trouble() == [("web (client)", "", "blocked")]


def test_the_service_that_blocks_a_loop_comes_before_those_that_share_it(cluster):
    cluster.add("Audit", SLOW | BLOCKED | {"deeper": "Rooms.post"})
    cluster.add("Rooms", SLOW | BLOCKED)
    first, second = cluster.rows()
    assert (first.service, second.text.endswith(" by Rooms.post.")) == ("Rooms", True)
