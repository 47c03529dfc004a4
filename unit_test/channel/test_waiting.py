"""The order of the calls that wait at a connection's limit, with the boundary of each rule."""

from math import inf

import pytest

from libevrpc.channel.waiting import WaitingCalls

START_S = 100.0
TICK_S = 1 / 1024
"""Sums with it are exact, so a test can stand on a boundary and beside it."""


def queue_of(**timeouts_s):
    """Return a queue of calls that all began to wait at `START_S`."""
    queue = WaitingCalls()
    for call, timeout_s in timeouts_s.items():
        queue.add(call, call.encode(), START_S + timeout_s, START_S)
    return queue


def expire_after_sending(queue, waited_s):
    queue.end("sent", START_S, waited_s, START_S)


def next_call(queue, after_s):
    return queue.decide(1, START_S + after_s)[0]


def test_an_empty_queue_has_no_call_to_send():
    assert WaitingCalls().decide(1, START_S) is None


@pytest.mark.parametrize("free", [-1, 0])
def test_calls_stay_while_the_connection_has_no_room(free):
    queue = queue_of(a=8)
    assert queue.decide(free, START_S) is None
    assert list(queue.calls) == ["a"]


@pytest.mark.parametrize("free", [1, 2])
def test_calls_leave_one_by_one_and_oldest_first(free):
    queue = queue_of(a=8)
    queue.add("b", b"", inf, START_S + 1)
    decisions = [queue.decide(free, START_S + 7) for _ in range(3)]
    assert decisions == [("a", b"a", 7), ("b", b"", 6), None]


@pytest.mark.parametrize(("after_s", "sent"), [(8 - TICK_S, b"a"), (8, None), (8 + TICK_S, None)])
def test_a_request_is_sent_only_before_its_deadline(after_s, sent):
    queue = queue_of(a=8, b=16)
    assert queue.decide(1, START_S + after_s) == ("a", sent, after_s)
    assert list(queue.calls) == ["b"]


def test_a_call_that_has_ended_leaves_the_queue():
    queue = queue_of(a=8, b=8, c=8)
    queue.end("b", START_S + 8, 0.0, START_S)
    assert list(queue.calls) == ["a", "c"]


def test_the_queue_is_full_with_100_000_calls():
    queue = WaitingCalls()
    for call in range(99_999):
        queue.add(call, b"", inf, START_S)
    assert not queue.is_full()
    for call in "last", "one more":
        queue.add(call, b"", inf, START_S)
        assert queue.is_full()


@pytest.mark.parametrize(
    ("missed_s", "after_s", "chosen"),
    [(4 + TICK_S, 4 + TICK_S, "new"), (4, 7, "old"), (7, 4, "old")],
)
def test_overload_needs_two_waits_of_more_than_half_the_oldest_time_out(missed_s, after_s, chosen):
    queue = queue_of(old=8, middle=64, new=64)
    expire_after_sending(queue, missed_s)
    assert next_call(queue, after_s) == chosen


@pytest.mark.parametrize(("timeout_s", "sent"), [(3 + TICK_S, b"new"), (3, None)])
def test_under_overload_the_newest_call_has_its_own_wait_and_deadline(timeout_s, sent):
    queue = queue_of(old=8)
    expire_after_sending(queue, 5)
    queue.add("new", b"new", START_S + 2 + timeout_s, START_S + 2)
    assert queue.decide(1, START_S + 5) == ("new", sent, 3)


@pytest.mark.parametrize(
    ("timeout_s", "ended_s", "chosen"),
    [(5, 5 - TICK_S, "old"), (5, 5, "new"), (4 + TICK_S, 6, "new"), (4, 6, "old")],
)
def test_a_call_that_expires_in_the_queue_has_waited_until_its_deadline(timeout_s, ended_s, chosen):
    queue = queue_of(old=8, ending=timeout_s, new=8)
    queue.end("ending", START_S + timeout_s, 0.0, START_S + ended_s)
    assert next_call(queue, 6) == chosen


@pytest.mark.parametrize("waits_s", [(5, 1), (1, 5)])
def test_the_longest_wait_of_an_expired_call_counts(waits_s):
    queue = queue_of(old=8, new=8)
    for waited_s in waits_s:
        expire_after_sending(queue, waited_s)
    assert next_call(queue, 6) == "new"


def test_a_call_without_a_deadline_is_never_passed():
    queue = queue_of(old=inf, new=8)
    expire_after_sending(queue, 1000)
    assert next_call(queue, 1000) == "old"


@pytest.mark.parametrize("leaves_by", ["decide", "end"])
def test_an_overload_ends_with_the_last_waiting_call(leaves_by):
    queue = queue_of(last=8)
    expire_after_sending(queue, 5)
    if leaves_by == "decide":
        queue.decide(1, START_S)
    else:
        queue.end("last", START_S + 8, 0.0, START_S)
    for call in "old", "new":
        queue.add(call, b"", START_S + 2 * TICK_S, START_S)
    assert next_call(queue, 1.5 * TICK_S) == "old"
