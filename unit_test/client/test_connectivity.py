"""`Connectivity`: the state of a service's connections, and the rounds in which it dials."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from libevrpc.balancing.backoff import BackoffPolicy
from libevrpc.channel.pending import CallFailure
from libevrpc.client.connectivity import Connectivity, State
from libevrpc.errors import Errno
from unit_test.client.fakes import ONE, SERVERS, SEVEN, TWO, UNSENT, Rig, spy


@pytest.fixture
def rig(monkeypatch, clock):
    monkeypatch.setattr("libevrpc.client.connectivity.monotonic_s", clock)
    return Rig((ONE,), clock=clock)


def watch(rig, connects=True):
    rig.on_change = Mock()
    made = Connectivity(rig.router, rig.loop, BackoffPolicy(1.0, 60.0, 0.0), rig.on_change)
    if connects:
        made.connect()
    rig.loop.run()
    return made


def set_ready(rig, ready):
    rig.channels[ONE].ready = ready
    rig.channels[ONE].on_change()
    rig.loop.run()


def test_the_state_is_that_of_the_best_connection(rig):
    rig.list()
    rig.list(ONE, TWO)
    assert not rig.router.ready
    watched = watch(rig, connects=False)
    assert (watched.state(), rig.on_change.call_count, rig.calls) == (State.IDLE, 1, [])
    one, two = map(rig.channel, (ONE, TWO))
    states = []
    for channel, name in ((one, "failure"), (two, "failure"), (one, "current"), (two, "ready")):
        setattr(channel, name, True)
        states.append(watched.state())
    rig.router.close("bye")
    names = [each.name for each in sorted([*states, watched.state()])]
    assert states == [State.IDLE, State.TRANSIENT_FAILURE, State.CONNECTING, State.READY]
    assert names == ["READY", "CONNECTING", "IDLE", "TRANSIENT_FAILURE", "SHUTDOWN"]


def test_a_round_dials_one_server_after_the_other(rig):
    rig.list(*SERVERS)
    failed = spy(rig.router, "failed")
    watched = watch(rig)
    dialled = set()
    for _ in SERVERS:
        rig.list(*SERVERS)
        rig.loop.run()
        assert (watched.state(), len(rig.calls)) == (State.CONNECTING, 1)
        ping = rig.answer(UNSENT)
        assert ping.deadline_s == rig.clock() + 5.0
        failed.assert_called_with(ping.endpoint, watched.last_error(), rig.clock(), 0.0, True)
        dialled.add(ping.endpoint)
    assert (dialled, rig.calls, rig.in_flight) == (set(SERVERS), [], 0)
    assert watched.state() is State.TRANSIENT_FAILURE


def test_pauses_double_however_many_calls_wait(rig):
    watched = watch(rig)
    for pause_s in (1.0, 2.0, 4.0):
        rig.answer(UNSENT)
        watched.connect()
        rig.list(ONE)
        assert (rig.loop.delays_s(), rig.calls) == ([pause_s], [])
        rig.loop.run(pause_s)


def test_a_ready_server_wakes_the_calls_once_and_clears_the_failures(rig):
    watched = watch(rig)
    rig.answer(UNSENT)
    wake = spy(rig.router, "end_connect_wait")
    set_ready(rig, True)
    set_ready(rig, True)
    assert (rig.router.ready, wake.call_count, rig.loop.timers) == (True, 1, [])
    set_ready(rig, False)
    assert (rig.router.ready, watched.state(), rig.calls) == (False, State.IDLE, [])
    assert watched.last_error().text == "no server has answered yet"
    watched.connect()
    rig.loop.run()
    rig.answer(UNSENT)
    assert rig.loop.delays_s() == [1.0]


def test_a_server_that_was_ready_is_dialled_again_without_a_pause(rig):
    rig.list(replace(ONE, limit=1))
    watched = watch(rig)
    rig.channels[ONE].ready = True
    rig.answer(SEVEN)
    set_ready(rig, False)
    watched.connect()
    assert (rig.loop.delays_s(), len(rig.calls)) == ([], 1)


def test_a_new_list_ends_the_pause(rig):
    watch(rig)
    rig.answer(UNSENT)
    rig.list(TWO)
    assert rig.loop.delays_s() == []
    assert [each.endpoint for each in rig.calls] == [TWO]


def test_no_round_fails_before_the_registry_has_answered(rig):
    rig = Rig((), cached=True, clock=rig.clock)
    watched = watch(rig)
    assert (watched.state(), rig.loop.timers) == (State.CONNECTING, [])
    rig.list()
    assert rig.loop.delays_s() == [1.0]
    assert (watched.state(), watched.last_error()) == (State.TRANSIENT_FAILURE, None)


def test_a_round_ends_when_the_balancer_repeats_a_server(rig):
    rig.list(ONE, TWO)
    rig.balancer._pick_ = lambda *_: ONE
    watched = watch(rig)
    rig.answer(UNSENT)
    assert (watched.state(), rig.calls, rig.in_flight) == (State.TRANSIENT_FAILURE, [], 0)


@pytest.mark.parametrize("errno", [Errno.UNAUTHENTICATED, Errno.FAILED_SOCKET])
def test_only_a_refused_token_wakes_the_calls_after_a_round(rig, errno):
    watched = watch(rig)
    ended = rig.router.connect_ended
    rig.answer(CallFailure(errno, "no", sent=False))
    assert ended.is_set() == (watched.auth_error() is not None) == (errno == Errno.UNAUTHENTICATED)
