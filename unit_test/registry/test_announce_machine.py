"""The announcer's state machine: its next step, also after failures."""

from random import Random

import pytest

from libevrpc.balancing.backoff import BackoffPolicy
from libevrpc.registry.announcer import AnnounceMachine, AnnounceStep, Change

OPEN, PUT, HEARTBEAT = AnnounceStep.OPEN, AnnounceStep.PUT, AnnounceStep.HEARTBEAT
REMOVE, WAIT, END = AnnounceStep.REMOVE, AnnounceStep.WAIT, AnnounceStep.END
POLICY = BackoffPolicy(first_s=1.0, max_s=8.0, jitter=0.0)


@pytest.fixture
def machine() -> AnnounceMachine:
    return AnnounceMachine(Random(1), POLICY)


def do(machine: AnnounceMachine, *steps: AnnounceStep, now_s: float = 0.0) -> list[Change]:
    """Take steps that the machine must ask for; return their changes."""
    changes = []
    for step in steps:
        current = step is not PUT
        assert machine.next_step(now_s, current).step is step
        machine.started(step)
        changes.append(machine.succeeded(step))
    return changes


def test_it_opens_puts_and_sends_heartbeats(machine: AnnounceMachine) -> None:
    changes = do(machine, OPEN, PUT, HEARTBEAT, HEARTBEAT)
    assert changes == [Change.NONE, Change.ANNOUNCED, Change.NONE, Change.NONE]


def test_a_changed_announcement_is_put_before_the_next_heartbeat(machine: AnnounceMachine) -> None:
    do(machine, OPEN, PUT, HEARTBEAT)
    assert machine.next_step(0.0, current=False).step is PUT
    assert machine.next_step(0.0, current=True).step is HEARTBEAT


def test_a_failed_open_is_repeated_with_growing_delays(machine: AnnounceMachine) -> None:
    now_s = 0.0
    for delay_s in (1.0, 2.0, 4.0, 8.0, 8.0):
        assert machine.next_step(now_s, current=False).step is OPEN
        machine.failed(lost=True, now_s=now_s)
        plan = machine.next_step(now_s, current=False)
        assert (plan.step, plan.wait_s) == (WAIT, delay_s)
        now_s += delay_s


def test_a_failure_and_its_end_are_reported_once(machine: AnnounceMachine) -> None:
    assert machine.failed(lost=True, now_s=0.0) is Change.FAILING
    assert machine.failed(lost=True, now_s=1.0) is Change.NONE
    assert do(machine, OPEN, PUT, now_s=9.0) == [Change.NONE, Change.ANNOUNCED]
    assert machine.failed(lost=False, now_s=10.0) is Change.FAILING
    assert do(machine, HEARTBEAT, now_s=20.0) == [Change.ANNOUNCED]


def test_a_session_that_dies_after_each_put_is_one_failure(machine: AnnounceMachine) -> None:
    do(machine, OPEN, PUT)
    assert machine.failed(lost=True, now_s=0.0) is Change.FAILING
    assert do(machine, OPEN, PUT, now_s=10.0) == [Change.NONE, Change.NONE]
    assert machine.failed(lost=True, now_s=10.0) is Change.NONE
    assert do(machine, OPEN, PUT, HEARTBEAT, now_s=20.0)[-1] is Change.ANNOUNCED


def test_a_failing_session_is_kept_and_a_lost_one_replaced(machine: AnnounceMachine) -> None:
    do(machine, OPEN, PUT)
    machine.failed(lost=False, now_s=0.0)
    assert machine.next_step(1.0, current=True).step is HEARTBEAT
    machine.failed(lost=True, now_s=1.0)
    assert not machine.may_have_entries
    do(machine, OPEN, PUT, HEARTBEAT, now_s=3.0)


def test_a_session_that_dies_after_each_put_is_opened_with_growing_delays(
    machine: AnnounceMachine,
) -> None:
    now_s = 0.0
    for delay_s in (1.0, 2.0, 4.0):
        do(machine, OPEN, PUT, now_s=now_s)
        machine.failed(lost=True, now_s=now_s)
        assert machine.next_step(now_s, current=True).wait_s == delay_s
        now_s += delay_s
    do(machine, OPEN, PUT, HEARTBEAT, now_s=now_s)
    machine.failed(lost=True, now_s=now_s)
    assert machine.next_step(now_s, current=True).wait_s == 1.0  # a beat went well


def test_leaving_removes_the_entries(machine: AnnounceMachine) -> None:
    do(machine, OPEN, PUT, HEARTBEAT)
    machine.leave(by_s=5.0)
    do(machine, REMOVE)
    assert machine.next_step(0.0, current=False).step is END


def test_a_server_that_was_never_announced_leaves_at_once(machine: AnnounceMachine) -> None:
    do(machine, OPEN)
    machine.leave(by_s=5.0)
    assert machine.next_step(0.0, current=False).step is END


def test_entries_of_a_failed_put_are_removed(machine: AnnounceMachine) -> None:
    do(machine, OPEN)
    machine.started(PUT)
    machine.failed(lost=False, now_s=0.0)
    machine.leave(by_s=5.0)
    assert machine.next_step(0.0, current=False).step is REMOVE


def test_a_removal_is_repeated_until_its_deadline(
    machine: AnnounceMachine,
) -> None:
    do(machine, OPEN, PUT)
    machine.failed(lost=False, now_s=0.0)
    machine.leave(by_s=4.5)
    machine.leave(by_s=99.0)  # only the first call counts
    assert machine.next_step(0.0, current=True).step is REMOVE  # no back-off of the beat's
    machine.failed(lost=False, now_s=0.0)
    plan = machine.next_step(0.0, current=True)
    assert (plan.step, plan.wait_s) == (WAIT, 2.0)
    machine.failed(lost=False, now_s=2.0)
    plan = machine.next_step(2.0, current=True)
    assert (plan.step, plan.wait_s) == (WAIT, 2.5)
    assert machine.next_step(4.5, current=True).step is END
    assert machine.may_have_entries


def test_a_session_lost_while_leaving_has_no_entries(machine: AnnounceMachine) -> None:
    do(machine, OPEN, PUT)
    machine.leave(by_s=5.0)
    machine.failed(lost=True, now_s=0.0)
    assert machine.next_step(0.0, current=True).step is END
