"""The watcher's state machine: when it asks, and which list it takes."""

from random import Random

import pytest

from libevrpc.balancing.backoff import BackoffPolicy
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.net.addresses import Endpoint
from libevrpc.registry import watcher
from libevrpc.registry.watcher import WatchMachine, WatchPolicy, WatchStep

OPEN, FETCH, AWAIT_CHANGE, WAIT = (
    WatchStep.OPEN,
    WatchStep.FETCH,
    WatchStep.AWAIT_CHANGE,
    WatchStep.WAIT,
)
POLICY = WatchPolicy(
    refresh_s=30.0,
    window_s=0.1,
    settle_s=3.0,
    backoff=BackoffPolicy(first_s=1.0, max_s=8.0, jitter=0.0),
)
A, B, C = (Endpoint(name, 1) for name in "abc")


class Highest:
    """A random source that always returns 0."""

    def random(self) -> float:
        return 0.0


@pytest.fixture
def machine() -> WatchMachine:
    return WatchMachine(Highest(), POLICY)


def fetch(machine: WatchMachine, now_s: float, *found: Endpoint) -> EndpointSet | None:
    """Answer the fetch that the machine must ask for."""
    assert machine.next_step(now_s).step is FETCH
    machine.fetching(now_s)
    return machine.fetched(found, now_s)


def opened(machine: WatchMachine, now_s: float = 0.0) -> None:
    assert machine.next_step(now_s).step is OPEN
    machine.opened()


def listed(*found: Endpoint) -> EndpointSet:
    return EndpointSet(found)


def test_it_opens_fetches_and_waits_for_a_change(machine: WatchMachine) -> None:
    opened(machine)
    assert not machine.confirmed
    assert fetch(machine, 0.0, B, A) == listed(A, B)  # in an order that all clients share
    assert machine.confirmed
    plan = machine.next_step(0.0)
    assert (plan.step, plan.wait_s) == (AWAIT_CHANGE, 30.0)


def test_the_list_is_refreshed_without_a_change(machine: WatchMachine) -> None:
    opened(machine)
    fetch(machine, 0.0, A)
    assert machine.next_step(29.9).step is AWAIT_CHANGE
    assert fetch(machine, 30.0, A) is None  # nothing new
    early = WatchMachine(Random(2), POLICY)
    opened(early)
    fetch(early, 0.0, A)
    assert 27.0 < early.next_step(0.0).wait_s < 30.0


def test_a_burst_of_changes_causes_two_fetches(machine: WatchMachine) -> None:
    opened(machine)
    fetch(machine, 0.0, A)
    machine.changed()
    assert fetch(machine, 1.0, A, B) == listed(A, B)  # the first one at once
    for _ in range(1000):
        machine.changed()
        plan = machine.next_step(1.04)
        assert plan.step is WAIT
        assert plan.wait_s == pytest.approx(0.06)
    assert fetch(machine, 1.1, A, B, C) == listed(A, B, C)
    assert machine.next_step(1.1).step is AWAIT_CHANGE


def test_while_calls_fail_it_fetches_once_a_second(machine: WatchMachine) -> None:
    opened(machine)
    fetch(machine, 0.0, A)
    machine.refresh()
    machine.refresh()
    plan = machine.next_step(0.25)
    assert (plan.step, plan.wait_s) == (AWAIT_CHANGE, 0.75)
    assert fetch(machine, 1.0, B) == listed(B)
    assert machine.next_step(1.0).wait_s == 30.0  # one question, not one a second from now on
    machine.refresh()
    assert fetch(machine, 20.0, B) is None  # at once: the last question was long ago


def test_a_change_during_a_fetch_causes_another(machine: WatchMachine) -> None:
    opened(machine)
    machine.fetching(0.0)
    machine.changed()
    machine.fetched((A,), 0.05)
    assert machine.next_step(0.05).step is WAIT
    assert machine.next_step(0.1).step is FETCH


def test_a_failed_step_is_repeated_with_growing_delays(machine: WatchMachine) -> None:
    now_s = 0.0
    assert machine.failed("down", lost=True, now_s=now_s)
    for delay_s in (1.0, 2.0, 4.0, 8.0, 8.0):
        plan = machine.next_step(now_s)
        assert (plan.step, plan.wait_s) == (WAIT, delay_s)
        now_s += delay_s
        assert machine.next_step(now_s).step is OPEN
        assert not machine.failed("down", lost=True, now_s=now_s)  # it has begun before
    assert machine.error == "down"


def test_a_failing_session_is_asked_again_and_a_lost_one_replaced(
    machine: WatchMachine,
) -> None:
    opened(machine)
    fetch(machine, 0.0, A)
    machine.failed("slow", lost=False, now_s=1.0)
    assert fetch(machine, 2.0, A) is None
    assert not machine.error
    machine.failed("gone", lost=True, now_s=3.0)
    opened(machine, 4.0)
    assert fetch(machine, 4.0, A, B) == listed(A, B)


def test_an_empty_list_without_an_error_is_taken(machine: WatchMachine) -> None:
    opened(machine)
    fetch(machine, 0.0, A)
    machine.changed()
    assert fetch(machine, 10.0) == listed()


def test_a_first_empty_list_is_taken(machine: WatchMachine) -> None:
    opened(machine)
    assert fetch(machine, 0.0) == listed()


def test_after_an_error_missing_servers_are_kept_at_first(machine: WatchMachine) -> None:
    opened(machine)
    fetch(machine, 0.0, A, B)
    machine.failed("restarted", lost=True, now_s=10.0)
    opened(machine, 11.0)
    assert fetch(machine, 11.0) is None  # no server has announced itself again yet
    heavy = Endpoint("b", 1, weight=2.0)
    machine.changed()
    assert fetch(machine, 12.0, heavy, C) == listed(A, heavy, C)  # present servers count
    assert machine.next_step(12.0).wait_s == pytest.approx(2.0)  # asked when all is settled
    assert fetch(machine, 14.0, heavy, C) == listed(heavy, C)
    assert machine.next_step(14.0).wait_s == 30.0


def test_each_error_restarts_the_settling_time(machine: WatchMachine) -> None:
    opened(machine)
    fetch(machine, 0.0, A)
    machine.failed("one", lost=False, now_s=10.0)
    assert fetch(machine, 11.0) is None
    machine.failed("two", lost=False, now_s=12.0)
    assert fetch(machine, 13.0) is None
    machine.changed()
    assert fetch(machine, 15.0) is None  # 11 + 3 would have been settled
    assert fetch(machine, 16.0) == listed()


def test_without_settling_time_the_first_list_is_taken() -> None:
    machine = WatchMachine(Highest(), WatchPolicy(settle_s=0.0))
    opened(machine)
    fetch(machine, 0.0, A)
    machine.failed("torn", lost=False, now_s=1.0)
    assert fetch(machine, 2.0, B) == listed(B)


def test_cached_endpoints_are_used_until_the_first_list() -> None:
    machine = WatchMachine(Highest(), POLICY, (A, B))
    assert machine.current is None
    assert machine.fall_back() == EndpointSet((A, B), remembered=True)
    assert not machine.confirmed
    opened(machine)
    assert fetch(machine, 0.0, B) == listed(B)  # A may be long gone
    assert machine.confirmed


def test_cached_endpoints_are_passed_on_again_when_confirmed() -> None:
    machine = WatchMachine(Highest(), POLICY, (A,))
    opened(machine)
    assert fetch(machine, 0.0, A) == listed(A)


def test_cached_endpoints_are_not_used_once_the_registry_has_answered() -> None:
    machine = WatchMachine(Highest(), POLICY, (A,))
    opened(machine)
    assert fetch(machine, 0.0) == listed()
    assert machine.fall_back() is None


def test_a_first_empty_list_replaces_cached_endpoints_in_use_only_later() -> None:
    machine = WatchMachine(Highest(), POLICY, (A,))
    machine.fall_back()
    opened(machine)
    assert fetch(machine, 0.0) is None  # the registry may have restarted with us
    assert machine.next_step(0.0).wait_s == pytest.approx(3.0)
    assert fetch(machine, 3.0) == listed()


def test_an_address_that_is_listed_twice_counts_once(machine: WatchMachine) -> None:
    opened(machine)
    assert fetch(machine, 0.0, Endpoint("a", 1, weight=2.0), A) == listed(
        Endpoint("a", 1, weight=2.0)
    )


def test_a_list_that_is_too_long_is_cut(
    machine: WatchMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watcher, "ENDPOINTS_MAX", 2)
    opened(machine)
    assert fetch(machine, 0.0, C, B, A) == listed(A, B)
    assert machine.excess == 1
