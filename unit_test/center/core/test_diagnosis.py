"""The log lines about missing leaders and silent centers."""

from dataclasses import replace

import pytest

from center.core.events import Action, LinkDown, LinkUp, ListAnswer, Log, Message
from center.core.messages import Announcement, Inquiry, Introduction, State
from unit_test.center.core.bench import Bench, introduction, sent
from unit_test.center.core.pump import Pump, voters_of

HELLO = Announcement(None, 0, State.LOOKING)


def lines(actions: list[Action]) -> list[str]:
    return [each.text for each in actions if isinstance(each, Log)]


def waits(pump: Pump, center: int) -> list[str]:
    return [line for line in pump.hosts[center].logs if "state is" in line]


@pytest.mark.slow
def test_an_empty_center_logs_the_missing_centers_now_and_then() -> None:
    pump = Pump(3)
    pump.voters = replace(pump.voters, peer_addresses=((3, "127.0.0.1:8798"),))
    pump.start(1, 2)
    pump.run(2.9)
    assert waits(pump, 1) == []
    text = pump.node(1).snapshot(pump.now_s).waiting
    assert text == (
        "state is empty: 2 of 3 centers reached, waiting for center 3 (127.0.0.1:8798);"
        " start all, or this one with --new-cluster if the cluster is new"
    )
    pump.run(0.2)
    assert waits(pump, 1) == waits(pump, 2) == [text]
    pump.run(59)
    assert waits(pump, 1) == [text]
    pump.run(1.1)
    assert waits(pump, 1) == [text, text]
    pump.start(3)
    pump.settle()
    assert {pump.node(each).snapshot(pump.now_s).waiting for each in pump.voters.ids} == {""}
    pump.run(70)
    assert len(waits(pump, 1)) == 2


def test_a_single_empty_center_lists_all_others() -> None:
    pump = Pump(3)
    pump.start(1)
    text = pump.node(1).snapshot(pump.now_s).waiting
    assert "1 of 3 centers reached, waiting for center 2 (127.0.0.1:9002), center 3" in text


def test_the_warning_is_a_deadline() -> None:
    bench = Bench(None)
    bench.advance(2.95)
    assert bench.node.next_deadline_s() == 3.0


def test_an_empty_center_among_others_with_maps_waits_for_a_leader() -> None:
    bench = Bench(None)
    bench.receive(2, introduction(bench, empty=False))
    waiting = bench.node.snapshot(0.0).waiting
    assert waiting == (
        "state is empty, that of center 2 is not: waiting for a leader;"
        " no answer from center 3 (127.0.0.1:9003)"
    )
    bench.receive(3, introduction(bench))
    waiting = bench.node.snapshot(0.0).waiting
    assert waiting == "state is empty, that of center 2 is not: waiting for a leader"


def test_a_single_damaged_center_needs_its_operator() -> None:
    pump = Pump(1)
    pump.start(1, damaged=True)
    pump.run(3.1)
    assert waits(pump, 1) == [
        "state is damaged: start this center with --new-cluster to begin anew"
    ]


def test_a_damaged_center_waits_for_the_others() -> None:
    pump = Pump(3)
    pump.start(1, damaged=True)
    pump.run(3.1)
    assert "state is damaged: waiting for a leader among the other centers" in waits(pump, 1)


def test_a_center_whose_promise_is_being_written_is_not_waiting() -> None:
    bench = Bench(None, disk=False)
    for peer in (2, 3):
        bench.receive(peer, introduction(bench, accepted_epoch=4))
    status = bench.node.snapshot(0.0)
    assert (status.votes, status.state, status.waiting) == (False, State.LOOKING, "")


def test_an_address_for_centers_wins_over_that_for_clients() -> None:
    voters = replace(voters_of(2), peer_addresses=((2, "h:1"),))
    assert [voters.peer_address(each) for each in (1, 2)] == ["127.0.0.1:9001", "h:1"]


# Strangers


def test_a_question_from_another_list_is_named_and_answered() -> None:
    bench = Bench(None)
    asked = Message(2, 20, Inquiry(0, "other", 0), "127.0.0.5")
    actions = bench.feed(asked)
    assert sent(actions, Introduction, to=2)
    assert lines(actions) == [
        "center 2 at 127.0.0.5 has another centers list: its messages are ignored"
    ]
    bench.advance(59)
    assert not any("another" in line for line in lines(bench.feed(asked)))
    bench.advance(1.1)
    assert any("another" in line for line in lines(bench.feed(asked)))


def test_a_center_that_is_not_listed_is_named_at_times() -> None:
    bench = Bench()
    text = "message of center 4 at 127.0.0.9, which is not in the list"
    extra = Message(4, 40, HELLO, "127.0.0.9")
    assert lines(bench.feed(extra)) == [text]
    assert lines(bench.feed(extra)) == []
    bench.advance(60)
    assert text in lines(bench.feed(extra))
    assert lines(bench.receive(5, HELLO)) == ["message of center 5, which is not in the list"]


def test_few_of_many_unlisted_ids_are_named() -> None:
    bench = Bench()
    named = [lines(bench.receive(each, HELLO)) for each in range(4, 104)]
    assert sum(map(len, named)) == 16


def test_two_processes_with_one_id_are_named() -> None:
    bench = Bench()
    said_lines: list[str] = []
    for turn in range(8):
        host = f"127.0.0.{turn % 2 + 1}"
        said_lines += lines(bench.feed(Message(2, turn % 2, HELLO, host)))
    assert said_lines == ["center 2 at 127.0.0.2 is two processes: give each its own id"]


def test_two_processes_are_logged_while_both_send() -> None:
    bench = Bench()
    text = "center 2 is two processes: give each its own id"
    for turn in range(8):
        bench.receive(2, HELLO, incarnation=turn % 2)
    bench.advance(61)
    assert text not in lines(bench.receive(2, HELLO, incarnation=1))
    said_lines = [lines(bench.receive(2, HELLO, incarnation=turn % 2)) for turn in range(8)]
    assert said_lines.count([text]) == 1


def test_late_messages_of_many_restarts_are_no_second_process() -> None:
    bench = Bench()
    for restart in range(1, 5):
        bench.advance(11)
        for incarnation in (restart, restart - 1, restart):
            assert not lines(bench.receive(2, HELLO, incarnation=incarnation))


def test_a_center_that_restarts_often_is_one_process() -> None:
    bench = Bench()
    assert not any(lines(bench.receive(2, HELLO, incarnation=each)) for each in range(20))


# Silence


def silent(bench: Bench, span_s: float) -> list[str]:
    return [line for line in lines(bench.advance(span_s)) if "does not answer" in line]


def test_a_center_that_never_answered_is_logged_once() -> None:
    bench = Bench()
    bench.receive(3, HELLO)
    assert silent(bench, 9.95) == []
    assert bench.node.next_deadline_s() == 10.0
    assert silent(bench, 0.1) == ["center 2 at 127.0.0.1:9002 does not answer"]
    assert silent(bench, 100) == []


def test_a_center_that_went_away_is_named_each_time_that_it_does() -> None:
    bench = Bench()
    for peer in (2, 3):
        bench.receive(peer, HELLO)
    for _ in range(2):
        bench.feed(LinkDown(2))
        bench.receive(2, HELLO)  # it was under way
        bench.feed(LinkDown(2))
        assert silent(bench, 20) == ["center 2 at 127.0.0.1:9002 does not answer"]
        bench.feed(LinkUp(2))
        bench.receive(2, HELLO)
        assert silent(bench, 20) == []


def test_a_center_that_was_removed_from_the_list_logs_it_once() -> None:
    bench = Bench()
    bench.listed = ((2, "a:1"), (3, "b:1"))
    told = [
        line for line in lines(bench.advance(50)) if "does not answer" in line or "list" in line
    ]
    assert told == [
        "center 2 has another centers list, without this center: 2 a:1, 3 b:1; stop this center"
        " if it was removed, else give all centers the same list and list_generation"
    ]
    status = bench.node.snapshot(bench.now_s)
    assert status.waiting == told[0]
    assert [each.trouble for each in status.centers] == ["", *2 * ["another centers list"]]
    bench.follow()
    bench.advance(0.1)
    assert bench.node.snapshot(bench.now_s).waiting == ""
    bench.advance(3.0)  # its leader is silent
    assert bench.node.snapshot(bench.now_s).waiting == ""


def test_a_corrected_list_is_no_reason_to_wait() -> None:
    bench = Bench(None)
    bench.listed = ((2, "a:1"), (3, "b:1"))
    bench.advance(5)
    assert "center 2 has another centers list" in bench.node.snapshot(bench.now_s).waiting
    bench.receive(2, introduction(bench), incarnation=9)
    waiting = bench.node.snapshot(bench.now_s).waiting
    assert waiting.startswith("state is empty: 2 of 3 centers reached, waiting for center 3")


def test_a_center_that_only_clients_can_reach_is_named_as_such() -> None:
    bench = Bench()
    bench.receive(3, HELLO)
    bench.listed = voters_of(3).members
    assert silent(bench, 20) == [
        "center 2 at 127.0.0.1:9002 does not answer there, but at its port for clients:"
        " is its port for centers blocked?"
    ]


def test_the_list_of_a_center_that_answers_again_is_ignored() -> None:
    bench = Bench()
    for peer in (2, 3):
        bench.receive(peer, HELLO)
    assert lines(bench.feed(ListAnswer(2, ((2, "a:1"),)))) == []
    assert {each.trouble for each in bench.node.snapshot(bench.now_s).centers} == {""}
