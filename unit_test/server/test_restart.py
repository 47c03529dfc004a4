"""The order in which a restart replaces the children."""

from libevrpc.server.processes.restart import ChildState, RollingRestart


def child(pid, listens_s=9.0, is_ready=True):
    return ChildState(pid, listens_s, is_ready)


def begun(children):
    restart = RollingRestart()
    restart.begin(children)
    return restart


def test_the_next_child_stops_only_after_the_replacement_has_settled_and_is_ready():
    restart = begun(children := {1: child(10), 2: child(20)})
    assert restart.next_to_stop(children) == 1
    assert restart.next_to_stop({2: child(20)}) is None
    for first in (child(10), child(11, None), child(11, 0.5), child(11, is_ready=False)):
        assert restart.next_to_stop({1: first, 2: child(20)}) is None
    assert restart.next_to_stop({1: child(11), 2: child(20)}) == 2
    assert (restart.next_to_stop({1: child(11), 2: child(21)}), restart.is_running) == (None, False)


def test_a_server_that_was_not_ready_is_replaced_too():
    restart = begun(children := {1: child(10, is_ready=False), 2: child(20, is_ready=False)})
    assert restart.next_to_stop(children) == 1
    assert restart.next_to_stop(children | {1: child(11, is_ready=False)}) == 2


def test_the_last_child_that_listens_is_not_stopped_and_a_crashed_one_is_not_replaced_twice():
    restart = begun({1: child(10), 2: child(20)})
    assert restart.next_to_stop({1: child(10), 2: child(21, None)}) is None
    assert restart.next_to_stop({1: child(10), 2: child(21)}) == 1
    assert (restart.next_to_stop({1: child(11), 2: child(21)}), restart.is_running) == (None, False)


def test_a_child_that_is_stuck_in_its_start_needs_no_other_one_to_stand_in():
    restart = begun(children := {1: child(10), 2: child(20, None, is_ready=False)})
    assert restart.next_to_stop(children) == 2
    assert restart.next_to_stop(children | {2: child(21)}) == 1


def test_the_only_ready_child_is_replaced_last():
    restart = begun(children := {1: child(10), 2: child(20, is_ready=False)})
    assert restart.next_to_stop(children) == 2
    assert restart.next_to_stop(children | {2: child(21, is_ready=False)}) is None
    assert restart.next_to_stop(children | {2: child(21)}) == 1


def test_a_second_restart_replaces_a_child_that_never_becomes_ready():
    restart = begun(children := {1: child(10), 2: child(20)})
    restart.next_to_stop(children)
    restart.begin(children := children | {1: child(11, is_ready=False)})
    assert restart.next_to_stop(children) == 1
    assert restart.next_to_stop(children | {1: child(12, is_ready=False)}) is None
    assert restart.next_to_stop(children | {1: child(12)}) == 2
