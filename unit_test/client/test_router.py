"""`Router`: how calls count for their servers, and its lists, callbacks, probes and end."""

import weakref
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from libevrpc import RpcError, StatusCode
from libevrpc.balancing.balancers import RandomBalancer
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.outliers import FAILED
from libevrpc.balancing.retry import RetryBudget
from libevrpc.client.router import Router
from unit_test.client.fakes import (
    ONE,
    RAISED,
    SERVERS,
    SEVEN,
    STOPPING,
    THREE,
    TWO,
    UNSENT,
    Rig,
    spy,
)

TIMED_OUT = RpcError(StatusCode.DEADLINE_EXCEEDED, "late")
CANCELLED = RpcError(StatusCode.CANCELLED, "not wanted")
GONE = RpcError(StatusCode.UNAVAILABLE, "connection lost")


@pytest.fixture
def balancer() -> RandomBalancer:
    return RandomBalancer(Random(1))


@pytest.fixture
def router(balancer: RandomBalancer) -> Router:
    loop: Any = SimpleNamespace(post=lambda job: None)  # nothing is probed
    channels: Any = SimpleNamespace
    made = Router("x.Y", balancer, RetryBudget(), 3, Random(1), loop, channels)
    made.update(EndpointSet((ONE, TWO)))
    return made


def test_the_registry_is_asked_once_a_second_while_every_server_fails(router: Router) -> None:
    asked: list[float] = []
    for now_s, endpoint in ((10.0, ONE), (10.1, ONE), (10.2, TWO), (10.9, ONE), (11.3, TWO)):
        router.refresh = lambda now_s=now_s: asked.append(now_s)
        router.failed(endpoint, TIMED_OUT, now_s, 0.1, broken=False)
    assert asked == [10.2, 11.3]


def test_a_cancelled_call_counts_for_neither_side(router: Router, balancer: RandomBalancer) -> None:
    for _ in range(20):
        router.failed(ONE, CANCELLED, 10.0, 0.1, broken=False)
        router.failed(TWO, TIMED_OUT, 10.0, 0.1, broken=False)
        router.failed(TWO, CANCELLED, 10.0, 0.1, broken=False)
    one, two = balancer._states_()
    assert (one.failures, one._breaker_.failing) == (0, False)
    assert not two._breaker_.closed  # its failures came in a row


def test_a_connection_that_breaks_late_does_not_look_slow(
    router: Router, balancer: RandomBalancer
) -> None:
    router.succeeded(ONE, 10.0, 0.01, "", 0.0)
    router.failed(ONE, GONE, 40.0, 30.0, broken=True)
    assert balancer._states_()[0].latency_s(40.0, balancer.mean_s) == pytest.approx(0.01)


def test_only_a_first_try_that_gets_a_server_earns_retries(router: Router) -> None:
    router.update(EndpointSet(()))
    assert router.pick(None, (), 0.1) is None
    assert router.uncredited == 0


def earned(rig):
    """Return how many calls the retry budget has counted."""
    return sum((*each.args, 1)[1] for each in rig.budget.called.call_args_list)


def test_the_budget_gets_each_first_try_once_within_a_second():
    rig = Rig()
    spy(rig.budget, "called")
    seen = []
    for now_s in (10.0, 10.5, 11.0, 11.5, 12.0):
        rig.router.pick(None, (), now_s)
        rig.router.pick(None, (ONE,), now_s)
        seen.append(earned(rig))
    assert seen == [0, 0, 2, 2, 4]
    rig.router.take_credit(12.0)
    assert earned(rig) == 5


def test_broadcasts_and_redirected_calls_count_like_others():
    rig = Rig()
    spy(rig.budget, "called")
    rig.router.note_lacking(ONE, "Foo", 10.0)
    rig.router.pick_only(ONE, 10.0)
    rig.router.pick_for("Foo", "bar", None, (), 10.0)
    assert (earned(rig), rig.in_flight) == (2, 2)
    assert rig.router.pick_for("Foo", "bar", None, (TWO,), 10.0)[0] == THREE
    assert (earned(rig), rig.in_flight) == (2, 3)


def test_no_call_is_hedged_without_a_budget(router):
    router.count_hedged(10.0)
    assert not router.may_hedge((ONE,), 10.0)


@pytest.mark.parametrize(
    ("error", "broken", "latency_s", "verdict", "is_compared"),
    [
        (GONE, True, 0.0, False, False),
        (TIMED_OUT, False, 2.0, False, True),
        (RpcError(StatusCode.INTERNAL, "raised"), False, 2.0, None, True),
        (CANCELLED, False, 2.0, None, False),
        (RpcError(StatusCode.RESOURCE_EXHAUSTED, "reply of 9 bytes"), False, 0.0, None, False),
    ],
)
def test_what_the_balancer_learns_of_an_error(error, broken, latency_s, verdict, is_compared):
    rig = Rig()
    finished = spy(rig.balancer, "_finished_")
    compare = spy(rig.balancer, "_compare_")
    rig.router.failed(ONE, error, 10.0, 2.0, broken)
    finished.assert_called_once_with(ONE, 10.0, latency_s, verdict)
    assert [each.args for each in compare.call_args_list] == [(ONE, 10.0, FAILED)] * is_compared


def test_what_the_balancer_learns_of_other_ends():
    rig = Rig()
    finished = spy(rig.balancer, "_finished_")
    compare = spy(rig.balancer, "_compare_")
    rig.router.succeeded(ONE, 10.0, 2.0, "x", 3.0)
    rig.router.released(ONE, 10.0)
    rig.router.cut_short(ONE, "x", 10.0, 1.0, 30.0)
    compare.assert_called_once_with(ONE, 10.0, 2.0)
    rig.router.cut_short(ONE, "x", 40.0, 29.0, 30.0)
    verdicts = [each.args[2:] for each in finished.call_args_list]
    assert verdicts == [(2.0, True), (0.0, None), (1.0, None), (29.0, False)]


@pytest.mark.parametrize("between", ["CANCELLED", "OK", "INTERNAL", "NOT_FOUND", "unlisted"])
def test_any_answer_or_a_new_listing_ends_the_silence_of_a_server(between):
    rig = Rig()
    rig.router.cut_short(ONE, "x", 10.0, 6.0, 30.0)
    if between == "OK":
        rig.router.succeeded(ONE, 10.0, 0.0, "x", 0.0)
    elif between == "unlisted":
        rig.list(TWO, THREE)
        rig.list(*SERVERS)
    else:
        rig.router.failed(ONE, RpcError(StatusCode[between], ""), 10.0, 0.1, False)
    failed = spy(rig.router, "failed")
    rig.router.cut_short(ONE, "x", 20.0, 6.0, 30.0)
    assert failed.called == (between == "CANCELLED")


def test_only_faults_of_a_single_server_ask_the_registry():
    router = Rig((ONE,)).router
    asked = []
    for now_s, error in ((0.0, GONE), (0.5, GONE), (1.0, GONE), (3.0, CANCELLED)):
        router.refresh = lambda now_s=now_s: asked.append(now_s)
        router.failed(ONE, error, now_s, 0.1, False)
    assert asked == [0.0, 1.0]


# -- lists and callbacks ----------------------------------------------------------------


def test_a_single_server_bypasses_the_balancer_until_another_comes():
    rig = Rig((ONE,))
    assert rig.router.pick(None, (), 10.0) == rig.router.choose(None, (), 10.0)
    rig.router.pick_only(ONE, 10.0)
    assert rig.in_flight == 0
    rig.list(ONE, TWO)
    assert {rig.router.pick(None, (), 10.0)[0] for _ in range(2)} == {ONE, TWO}


def test_an_address_has_its_first_transport_and_a_new_channel_when_that_changes(caplog):
    rig = Rig((ONE,))
    tunnel = replace(ONE, transport="http")
    rig.list(tunnel, ONE)
    assert "second transport (none)" in caplog.text
    assert rig.router.endpoints() == (tunnel,)
    assert rig.channels[ONE].retired
    assert rig.router.channels() == [rig.channels[tunnel]]


def test_a_retired_channel_is_kept_for_the_close_until_it_ends(monkeypatch):
    monkeypatch.setattr("libevrpc.client.router.monotonic_s", lambda: 10.0)
    rig = Rig()
    ended, busy, listed = map(rig.channel, SERVERS)
    rig.list(THREE)
    ended.ended = True
    rig.list(THREE)
    rig.router.drain_oneway(12.0)
    rig.router.close("bye")
    rig.router.close("again")
    assert (ended.ends, busy.ends, listed.ends) == ([], [2.0, "bye"], [2.0, "bye"])


def test_a_broadcast_skips_a_server_that_has_left():
    with pytest.raises(RpcError, match="not listed any more"):
        Rig((ONE, TWO)).router.pick_only(THREE, 10.0)


def test_a_callback_runs_once_when_its_own_event_is_set():
    rig = Rig((), cached=True)
    router = rig.router
    seen = []
    for name in ("has_endpoints", "registry_answered", "connect_ended"):
        router.call_when(getattr(router, name), lambda name=name: seen.append(name))
    rig.list(ONE, cached=True)
    assert (seen, router.waiting) == (["has_endpoints"], 2)
    router.end_connect_wait()
    rig.list()
    assert seen == ["has_endpoints", "connect_ended", "registry_answered"]
    assert not router.has_endpoints.is_set()
    assert not router.connect_ended.is_set()
    router.call_when(router.registry_answered, seen.clear)
    assert (seen, router.waiting) == ([], 0)


@pytest.mark.parametrize(
    "event", ["has_endpoints", "registry_answered", "connect_ended", "client_closed"]
)
def test_closing_ends_each_wait_for_good(event):
    rig = Rig((), cached=True)
    wake = Mock()
    rig.router.call_when(getattr(rig.router, event), wake)
    rig.router.close("bye")
    wake.assert_called_once()
    rig.list()
    rig.router.end_connect_wait()
    assert getattr(rig.router, event).is_set()


def test_a_closed_router_has_no_servers():
    router = Rig((ONE,), cached=True).router
    router.close("bye")
    assert router.endpoints() == ()
    assert router.is_listed(ONE)  # so that no call waits for the registry
    with pytest.raises(RpcError, match="client is closed"):
        router.pick(None, (), 10.0)
    with pytest.raises(RpcError, match="client is closed"):
        router.pick_only(ONE, 10.0)


@pytest.mark.parametrize("hook", ["registry_error", "refresh", "on_change"])
def test_a_closed_router_keeps_no_hook_alive(router, hook):
    assert getattr(router, hook)() is None
    setattr(router, hook, lambda: None)
    reference = weakref.ref(getattr(router, hook))
    router.close("bye")
    assert reference() is None


def test_missing_tags_are_not_judged_by_a_cached_or_empty_list(caplog):
    rig = Rig()
    rig.balancer._prefer_tags_ = ("east",)
    rig.list(ONE, cached=True)
    rig.list()
    assert not caplog.messages
    rig.list(ONE)
    rig.list(TWO)
    (message,) = caplog.messages
    assert message.endswith("servers have: none")


# -- servers that lack a service --------------------------------------------------------


def test_a_server_that_lacks_a_service_is_avoided_for_five_seconds():
    router = Rig((ONE, TWO)).router
    assert not router.redirects
    assert router.note_lacking(ONE, "Foo", 10.0)
    assert {router.pick_for("Foo", "bar", None, (TWO,), 14.9)[0] for _ in range(2)} == {TWO}
    assert router.redirects
    assert router.pick_for("Foo", "bar", None, (TWO,), 15.0)[0] == ONE
    assert not router.redirects


def test_each_call_asks_an_avoided_server_once_while_the_others_are_down():
    router = Rig((ONE, TWO)).router
    router.note_lacking(ONE, "Foo", 10.0)
    router.failed(TWO, GONE, 10.0, 0.0, True)
    assert router.pick_for("Foo", "bar", None, (), 10.0)[0] == ONE
    assert router.pick_for("Foo", "bar", None, (ONE, TWO), 10.0)[0] == TWO


def test_a_retry_prefers_a_server_that_has_never_refused_the_method():
    router = Rig((ONE, TWO, THREE)).router
    router.note_lacking(ONE, "Foo", 10.0, "bar")
    router.note_lacking(TWO, "Foo", 20.0, "bar")

    def picked(tried):
        return {router.pick_for("Foo", "bar", None, tried, 20.0)[0] for _ in range(6)}

    assert picked(()) == {ONE, THREE}
    assert picked((TWO,)) == {THREE}
    assert picked((TWO, THREE)) == {ONE}


def test_a_single_server_is_never_avoided():
    router = Rig((ONE,)).router
    assert not router.note_lacking(ONE, "Foo", 10.0)
    assert not router.redirects


def test_calls_do_not_overflow_to_a_server_that_lacks_the_service():
    router = Rig((ONE, replace(TWO, limit=1))).router
    router.note_lacking(ONE, "Foo", 10.0)
    router.pick_for("Foo", "bar", None, (), 10.0)
    with pytest.raises(RpcError, match="all servers of Foo have as many calls"):
        router.pick_for("Foo", "bar", None, (), 10.0)


# -- probes -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("outcome", "alive"), [(SEVEN, True), (RAISED, True), (STOPPING, False), (UNSENT, False)]
)
def test_a_server_is_pinged_until_it_answers_and_is_not_stopping(outcome, alive, caplog):
    caplog.set_level("DEBUG", "libevrpc.client.router")
    rig = Rig()
    rig.router.failed(ONE, GONE, rig.clock(), 0.0, True)
    rig.clock.advance(0.1)
    assert ONE not in {rig.router.pick(None, (), rig.clock())[0] for _ in SERVERS}
    rig.loop.run()
    ping = rig.answer(outcome)
    assert (ping.endpoint, ping.deadline_s) == (ONE, rig.clock() + 1.0)
    assert f"probe peer={ONE.address} alive={alive}" in caplog.messages
    assert rig.balancer._states_()[0]._breaker_.closed is alive
    rig.loop.run(0.2)
    assert len(rig.calls) == (0 if alive else 1)


def test_all_probes_share_a_timer_that_ends_with_the_client():
    rig = Rig()
    for endpoint in (ONE, TWO):
        rig.router.failed(endpoint, GONE, rig.clock(), 0.0, True)
    assert rig.loop.delays_s() == pytest.approx([0.1])
    rig.router.failed(ONE, GONE, rig.clock(), 0.0, True)
    assert not rig.loop.jobs
    rig.loop.run(0.1)
    assert (len(rig.calls), len(rig.loop.timers)) == (2, 1)
    rig.router.close("bye")
    rig.loop.run(60.0)
    assert (len(rig.calls), len(rig.loop.timers)) == (2, 0)


@pytest.mark.parametrize("outcome", [SEVEN, STOPPING, UNSENT])
@pytest.mark.parametrize("going_away", [False, True])
def test_calls_are_recalled_only_for_a_server_that_answers_and_stays(
    outcome, going_away, monkeypatch
):
    monkeypatch.setattr("libevrpc.client.router.monotonic_s", lambda: 10.0)
    rig = Rig((ONE, TWO))
    recall = Mock()
    rig.channel(ONE).on_late(recall)
    rig.channels[TWO].going_away = going_away
    assert rig.answer(outcome).deadline_s == 11.0
    assert recall.called == (outcome is SEVEN and not going_away)


def test_a_server_that_lacks_one_method_is_still_a_substitute():
    rig = Rig((ONE, TWO))
    rig.router.note_lacking(TWO, "Foo", rig.clock(), "misspelt")
    rig.channel(ONE).on_late(Mock())
    assert len(rig.calls) == 1


@pytest.mark.parametrize("reason", ["no retries", "lacking", "closed"])
def test_no_substitute_is_pinged_for_calls_that_could_not_move(reason):
    rig = Rig((ONE, TWO), retries_max=0 if reason == "no retries" else 2)
    channel = rig.channel(ONE)
    if reason == "lacking":
        rig.router.note_lacking(TWO, "Foo", rig.clock())
    elif reason == "closed":
        rig.router.close("bye")
    channel.on_late(Mock())
    assert not rig.calls


def test_a_cached_server_counts_as_listed_once_the_registry_confirms_it() -> None:
    rig = Rig(cached=True)
    assert not rig.router.is_listed(ONE)
    rig.list(ONE)
    assert rig.router.is_listed(ONE)


def test_the_reason_to_fail_at_once_ends_with_its_list() -> None:
    rig = Rig()
    rig.router.update(EndpointSet((), unusable="no server is healthy"))
    with pytest.raises(RpcError, match="no server is healthy"):
        rig.router.pick(None, (), 0.0)
    rig.list()
    assert rig.router.pick(None, (), 0.0) is None
