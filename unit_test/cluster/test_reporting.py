"""Where and when a server reports, and what happens if a center fails."""

import random
from collections import Counter

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from uhashring import HashRing

from center.serving.served_snapshot import places_of
from libevrpc.cluster.centers import Failed, Note, NotReady, PersistRecord
from libevrpc.cluster.reporting import (
    Accepted,
    AskPlaces,
    GoodbyeDone,
    Registered,
    ReportAction,
    ReportAnswer,
    Reporter,
    SendGoodbye,
    SendReport,
    Unregistered,
)

CENTERS = ["c1:1", "c2:1", "c3:1"]
PLACES = Accepted(("c2:1", "c3:1", "c1:1"))
GONE = Failed("refused")


def reporter_of(record: bytes | None = None, centers: list[str] | None = None) -> Reporter:
    return Reporter(CENTERS if centers is None else centers, random.Random(1), record=record)


def asked(actions: list[ReportAction]) -> list[AskPlaces | SendReport | SendGoodbye]:
    return [a for a in actions if isinstance(a, AskPlaces | SendReport | SendGoodbye)]


def changes(actions: list[ReportAction]) -> list[Registered | Unregistered]:
    return [a for a in actions if isinstance(a, Registered | Unregistered)]


def sent(actions: list[ReportAction]) -> AskPlaces | SendReport | SendGoodbye:
    (action,) = asked(actions)
    return action


def registered() -> tuple[Reporter, float]:
    """Give a reporter whose first report, at 0 s, was accepted by its owner c2."""
    reporter = reporter_of()
    reporter.start(0.0)
    report = sent(reporter.answered(1, PLACES, 0.0))
    assert report == SendReport(2, "c2:1")
    assert reporter.answered(2, PLACES, 0.1) == [Registered("c2:1", 0)]
    return reporter, reporter.next_deadline_s()


def test_a_new_server_asks_where_to_report_and_stores_the_answer() -> None:
    reporter = reporter_of()
    assert reporter.next_deadline_s() == float("inf")
    assert reporter.start(0.0) == [AskPlaces(1, "c1:1")]
    record, report = reporter.answered(1, PLACES, 0.1)
    assert isinstance(record, PersistRecord)
    assert report == SendReport(2, "c2:1")
    assert reporter_of(record.record, ["new:1"]).centers.addresses == ("new:1", *PLACES.places)


@pytest.mark.parametrize("answer", [Accepted(("staging:1",)), NotReady(("staging:1",))])
def test_a_restarted_server_joins_the_cluster_that_its_target_leads_to(answer) -> None:
    reporter = reporter_of(msgpack.packb([1, ["production:1"]]), ["tunnel:1"])
    assert reporter.start(0.0) == [AskPlaces(1, "tunnel:1")]
    assert sent(reporter.answered(1, answer, 0.0)).center == "staging:1"
    assert "production:1" not in reporter.centers.addresses


def test_report_goes_to_the_owner_each_second() -> None:
    reporter, due_s = registered()
    for second in range(1, 5):
        assert due_s == second
        report = sent(reporter.tick(due_s))
        assert report.center == "c2:1"
        reporter.answered(report.number, Accepted(), due_s + 0.2)
        due_s = reporter.next_deadline_s()


def test_a_slow_answer_delays_the_next_report() -> None:
    reporter, due_s = registered()
    report = sent(reporter.tick(due_s))
    assert reporter.tick(due_s + 0.9) == []
    assert reporter.answered(report.number, Accepted(), due_s + 0.95) == []
    assert reporter.next_deadline_s() == due_s + 1.0


def test_a_stored_center_alone_is_enough() -> None:
    record = msgpack.packb([1, ["old:1"]])
    reporter = reporter_of(record, [])
    assert reporter.start(0.0) == [AskPlaces(1, "old:1")]
    reporter = reporter_of(record, ["c1:1"])
    reporter.start(0.0)
    assert reporter.answered(1, GONE, 0.0) == [AskPlaces(2, "old:1")]


def test_dead_owner_costs_one_failed_try_and_gets_its_reports_back() -> None:
    reporter, due_s = registered()
    report = sent(reporter.tick(due_s))
    report = sent(reporter.answered(report.number, GONE, due_s))
    assert report == SendReport(4, "c3:1")
    owners = []
    for _ in range(15):
        reporter.answered(report.number, PLACES, reporter.next_deadline_s() - 1.0)
        report = sent(reporter.tick(reporter.next_deadline_s()))
        owners.append(report.center)
    assert owners.index("c2:1") == 10
    assert set(owners[:10]) == {"c3:1"}
    assert set(owners[10:]) == {"c2:1"}


def test_if_all_owners_failed_lately_the_center_that_answers_stays_in_use() -> None:
    reporter = reporter_of()
    reporter.start(0.0)
    report = sent(reporter.answered(1, Accepted(("n1:1",)), 0.0))
    report = sent(reporter.answered(report.number, GONE, 0.0))
    assert report.center == "c1:1"
    reporter.answered(report.number, Accepted(), 0.0)
    assert sent(reporter.tick(1.0)).center == "c1:1"


def test_a_timeout_counts_as_failure_and_late_answers_are_ignored() -> None:
    reporter, due_s = registered()
    report = sent(reporter.tick(due_s))
    assert reporter.next_deadline_s() == due_s + 1.0
    assert sent(reporter.tick(due_s + 1.0)).center == "c3:1"
    assert reporter.answered(report.number, PLACES, due_s + 1.1) == []


def test_after_a_whole_round_it_waits_and_starts_again() -> None:
    reporter, now_s = registered()
    action, waits = sent(reporter.tick(now_s)), []
    for _ in range(60):
        actions = reporter.answered(action.number, GONE, now_s)
        if not asked(actions):
            waits.append(reporter.next_deadline_s() - now_s)
            now_s = reporter.next_deadline_s()
            actions = reporter.tick(now_s)
        action = sent(actions)
        assert isinstance(action, AskPlaces) == bool(waits)
    assert 0.05 <= waits[0] <= 0.1
    assert all(1.0 <= wait <= 2.0 for wait in waits[6:])
    report = sent(reporter.answered(action.number, PLACES, now_s))
    assert isinstance(report, SendReport)


def test_a_center_without_a_leader_names_the_others_and_is_not_avoided() -> None:
    reporter = reporter_of(centers=["c1:1"])
    reporter.start(0.0)
    record, action = reporter.answered(1, NotReady(("c1:1", "c2:1")), 0.0)
    assert isinstance(record, PersistRecord)
    assert action == AskPlaces(2, "c2:1")
    (outcomes,) = reporter.answered(2, NotReady(("x:1",)), 0.0)
    assert outcomes == Unregistered(
        False, ("c1:1", "c2:1"), "c1:1: it has no leader; c2:1: it has no leader"
    )
    assert 0.0 < reporter.next_deadline_s() <= 0.1


def test_goodbye_ends_the_reports() -> None:
    reporter, _ = registered()
    (goodbye,) = reporter.goodbye(0.5)
    assert goodbye == SendGoodbye(3, "c2:1")
    assert reporter.goodbye(0.5) == []
    assert reporter.answered(3, Accepted(), 0.6) == [GoodbyeDone(True)]
    assert reporter.next_deadline_s() == float("inf")


def test_a_goodbye_replaces_a_pending_report_and_tries_three_centers_at_most() -> None:
    reporter, due_s = registered()
    report = sent(reporter.tick(due_s))
    goodbye = sent(reporter.goodbye(due_s))
    assert reporter.answered(report.number, PLACES, due_s) == []
    outcomes = [goodbye.center]
    for _ in range(2):
        goodbye = sent(reporter.answered(goodbye.number, GONE, due_s))
        outcomes.append(goodbye.center)
    assert outcomes == ["c2:1", "c3:1", "c1:1"]
    assert reporter.answered(goodbye.number, GONE, due_s) == [GoodbyeDone(False)]


@pytest.mark.parametrize(
    "record", [b"", b"x", msgpack.packb([9, []]), msgpack.packb([1, [5]]), msgpack.packb(1)]
)
def test_an_unreadable_record_is_logged_and_ignored(record: bytes) -> None:
    note, ask = reporter_of(record).start(0.0)
    assert isinstance(note, Note)
    assert isinstance(ask, AskPlaces)


def test_places_are_an_owner_and_two_successors_whatever_the_order() -> None:
    assert places_of("s:1", []) == ()
    assert places_of("s:1", [4]) == (4,)
    ring = HashRing([f"center {center}" for center in (1, 2, 3, 4, 5)])
    for number in range(200):
        found = ring.range(f"s:{number}", size=3)
        ids = tuple(int(node["nodename"].removeprefix("center ")) for node in found)
        assert places_of(f"s:{number}", (1, 2, 3, 4, 5)) == ids
    owners: Counter[int] = Counter()
    for number in range(500):
        places = places_of(f"10.0.0.{number}:1", [1, 2, 3, 4, 5])
        assert places == places_of(f"10.0.0.{number}:1", (5, 4, 3, 2, 1, 1))
        assert len(set(places)) == 3
        owners[places[0]] += 1
        without = places_of(f"10.0.0.{number}:1", {1, 2, 3, 4, 5} - {places[0]})
        assert without[:2] == places[1:]
    assert min(owners.values()) > 50


@pytest.mark.slow
@settings(max_examples=100)
@given(
    st.lists(
        st.sampled_from([Accepted(), PLACES, Accepted(("n1:1",)), NotReady(("n2:1",)), GONE]),
        max_size=60,
    )
)
def test_after_any_answers_there_is_a_next_report(answers: list[ReportAnswer]) -> None:
    reporter, now_s = reporter_of(), 0.0
    actions = reporter.start(now_s)
    for answer in answers:
        while not asked(actions):
            assert now_s <= reporter.next_deadline_s() <= now_s + 2.0
            now_s = reporter.next_deadline_s()
            actions = reporter.tick(now_s)
        actions = reporter.answered(sent(actions).number, answer, now_s)


def test_a_broken_connection_to_the_owner_causes_a_report_at_once() -> None:
    reporter, due_s = registered()
    report = sent(reporter.lost("c2:1", due_s - 0.5))
    assert report == SendReport(3, "c2:1")
    assert sent(reporter.answered(3, GONE, due_s - 0.5)) == SendReport(4, "c3:1")


def test_a_broken_connection_to_another_center_changes_nothing() -> None:
    reporter, due_s = registered()
    assert reporter.lost("c1:1", due_s - 0.5) == []
    reporter.tick(due_s)
    assert reporter.lost("c2:1", due_s) == []
    reporter.goodbye(due_s)
    assert reporter.lost("c2:1", due_s) == []


def drive(reporter: Reporter, until_s: float, answer: ReportAnswer) -> list[ReportAction]:
    """Give every request the same answer until then; return the outcomes of the registration."""
    outcomes: list[ReportAction] = []
    now_s = reporter.next_deadline_s()
    while now_s < until_s:
        actions = reporter.tick(now_s)
        while asked(actions):
            actions = reporter.answered(sent(actions).number, answer, now_s)
            outcomes += changes(actions)
        now_s = reporter.next_deadline_s()
    return outcomes


def test_a_failed_registration_is_logged_once_per_kind_of_reason() -> None:
    reporter = reporter_of()
    failures: list[ReportAction] = []
    action = sent(reporter.start(0.0))
    for text in ("c1:1: refused", "refused", "refused"):
        actions = reporter.answered(action.number, Failed(text), 0.0)
        failures += changes(actions)
        action = asked(actions)[0] if asked(actions) else action
    everybody = tuple(CENTERS)
    assert failures == [
        Unregistered(False, everybody, "c1:1: refused; c2:1: refused; c3:1: refused")
    ]
    assert drive(reporter, 100.0, GONE) == []
    leaderless = "; ".join(f"{center}: it has no leader" for center in CENTERS)
    assert drive(reporter, 200.0, NotReady()) == [Unregistered(False, everybody, leaderless)]
    assert drive(reporter, 300.0, GONE) == []
    assert drive(reporter, 400.0, Accepted((), 7)) == [Registered("c1:1", 7)]


def test_a_registration_is_lost_after_seconds_not_with_the_first_refusal() -> None:
    reporter, due_s = registered()
    outcomes = drive(reporter, due_s + 1.0, NotReady())
    assert outcomes == [], "an election takes less"
    assert drive(reporter, due_s + 2.0, Accepted()) == []
    (lost,) = drive(reporter, due_s + 60.0, GONE)
    assert isinstance(lost, Unregistered)
    assert lost.lost
    assert set(lost.centers) == set(CENTERS)
    (again,) = drive(reporter, due_s + 100.0, PLACES)
    assert isinstance(again, Registered)


UNSEEN = Accepted(in_map=False)


def test_a_server_is_registered_once_it_is_in_the_map() -> None:
    reporter = reporter_of()
    now_s, waits = 0.0, []
    reporter.start(now_s)
    report = sent(reporter.answered(1, Accepted(("c1:1",)), now_s))
    for _ in range(5):
        assert changes(reporter.answered(report.number, UNSEEN, now_s)) == []
        waits.append(round(reporter.next_deadline_s() - now_s, 3))
        now_s = reporter.next_deadline_s()
        report = sent(reporter.tick(now_s))
    assert waits == [0.1, 0.2, 0.4, 0.8, 1.0]
    seen = reporter.answered(report.number, Accepted((), 4), now_s)
    assert changes(seen) == [Registered("c1:1", 4)]
    assert reporter.next_deadline_s() == now_s + 1.0


def test_accepted_reports_without_a_place_in_the_map_are_logged_once() -> None:
    reporter, due_s = registered()
    assert drive(reporter, due_s + 2.0, UNSEEN) == [], "the next map may have it"
    why = "c2:1: it accepts the reports, but its map lacks this server"
    assert drive(reporter, due_s + 60.0, UNSEEN) == [Unregistered(True, ("c2:1",), why)]
    (refused,) = drive(reporter, due_s + 120.0, GONE)
    assert isinstance(refused, Unregistered)
    assert not refused.lost
    assert drive(reporter, due_s + 180.0, UNSEEN) == []
    (again,) = drive(reporter, due_s + 240.0, Accepted((), 5))
    assert isinstance(again, Registered)
    assert drive(reporter, due_s + 240.0 + 4.0, UNSEEN)


def test_a_center_that_answers_places_but_refuses_reports_is_logged() -> None:
    reporter = reporter_of(centers=["c1:1"])
    asks = sent(reporter.start(0.0))
    report = sent(reporter.answered(asks.number, Accepted(), 0.0))
    actions = reporter.answered(report.number, Failed("no such address"), 0.0)
    assert changes(actions) == [Unregistered(False, ("c1:1",), "c1:1: no such address")]
    assert drive(reporter, 100.0, NotReady())
    assert drive(reporter, 101.0, Accepted()) == [Registered("c1:1", 0)]


def test_a_reporter_keeps_the_newest_stamp_of_its_cluster() -> None:
    reporter, due_s = registered()
    assert (reporter.cluster_id, reporter.stamp) == ("", (0, 0))
    for answer, cluster_id, stamp in (
        (Accepted((), 4, True, 9, "a"), "a", (4, 9)),
        (Accepted((), 3, True, 12, "a"), "a", (4, 9)),
        (Accepted((), 1, True, 2, "b"), "b", (1, 2)),
    ):
        report = sent(reporter.tick(due_s))
        reporter.answered(report.number, answer, due_s)
        assert (reporter.cluster_id, reporter.stamp) == (cluster_id, stamp)
        due_s = reporter.next_deadline_s()


def test_a_denial_is_announced_after_an_outage_and_retried_ever_later() -> None:
    reporter = reporter_of(centers=["c1:1"])
    announced = changes(reporter.answered(sent(reporter.start(0.0)).number, GONE, 0.0))
    reports = 0
    while (now_s := reporter.next_deadline_s()) < 20.0:
        request = sent(reporter.tick(now_s))
        if isinstance(request, AskPlaces):
            request = sent(reporter.answered(request.number, Accepted(), now_s))
        announced += changes(reporter.answered(request.number, Failed("denied", True), now_s))
        reports += 1
    assert [each.reason for each in announced] == ["c1:1: refused", "c1:1: denied"]
    assert reports < 40


def centers_after(reporter: Reporter, *answers: ReportAnswer) -> list[str]:
    """Give the next requests these answers; return the centers of these and of one more."""
    centers = []
    actions: list[ReportAction] = []
    for answer in (*answers, None):
        if not asked(actions):
            actions = reporter.tick(now_s := reporter.next_deadline_s())
        request = sent(actions)
        centers.append(request.center)
        if answer is not None:
            actions = reporter.answered(request.number, answer, now_s)
    return centers


def test_an_owner_that_has_failed_is_not_avoided_once_it_answers() -> None:
    reporter, _ = registered()
    centers = centers_after(reporter, GONE, NotReady(), NotReady(), PLACES)
    assert centers == ["c2:1", "c3:1", "c1:1", "c2:1", "c2:1"]


def test_a_failed_round_forgets_the_failures_of_centers_that_have_left() -> None:
    reporter, _ = registered()
    named = Accepted(("new:1", "c1:1"))
    centers = centers_after(reporter, named, GONE, PLACES, *[NotReady()] * 3, named)
    assert (centers[1], centers[-1]) == ("new:1", "new:1")
