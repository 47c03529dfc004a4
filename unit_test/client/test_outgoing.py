"""A future on its way through interceptors that change or repeat its call."""

from contextlib import suppress

import pytest

from libevrpc import RpcError, UsageError
from libevrpc.client import drivers, outgoing
from unit_test.client.fakes import RAISED, SEVEN, Rig

REQUEST = ((), {})


@pytest.fixture
def rig(monkeypatch, clock):
    for module in (drivers, outgoing):
        monkeypatch.setattr(module, "monotonic_s", clock)
    return Rig(clock=clock)


def start(rig, interceptor, request=REQUEST):
    return outgoing.start(rig.new_options(interceptors=[interceptor]), request)


def repeat(call):
    with suppress(RpcError):
        yield
    yield


@pytest.mark.parametrize(("added_s", "own_timeout_s"), [(0.0, 30.0), (-2.0, 0.0)])
def test_a_deadline_that_an_interceptor_sets_is_not_inherited(rig, added_s, own_timeout_s):
    def move_deadline(call):
        rig.clock.advance(1.0)
        call.deadline_s += added_s
        yield

    options = rig.new_options(interceptors=[move_deadline])
    options.own_timeout_s = 30.0
    outgoing.start(options, REQUEST)
    assert (options.timeout_s, options.own_timeout_s) == (9.0 + added_s, own_timeout_s)


@pytest.mark.parametrize("name", ["metadata", "log_id"])
def test_what_an_interceptor_sets_is_checked(rig, name):
    def set_wrongly(call):
        setattr(call if name == "metadata" else call.controller, name, {"a": 1})
        yield

    with pytest.raises(UsageError, match=f"{name}.* is of type"):
        start(rig, set_wrongly)


def test_an_interceptor_cannot_repeat_a_cancelled_call(rig):
    future = start(rig, repeat)
    assert future.cancel()
    rig.loop.run()
    assert (future.cancelled(), len(rig.calls)) == (True, 1)


def test_a_cancellation_reaches_a_repetition_that_is_just_starting(rig):
    future = start(rig, repeat)
    pick = rig.balancer._pick_

    def cancel_and_pick(*given):
        future.cancel()
        return pick(*given)

    rig.balancer._pick_ = cancel_and_pick
    rig.answer(RAISED)
    assert future.cancelled()
    assert rig.cancelled == rig.calls != []


@pytest.mark.parametrize("kind", [ValueError, UsageError, SystemExit])
def test_only_mistakes_and_interrupts_before_the_call_bypass_the_future(rig, kind):
    def before(call):
        raise kind("early")
        yield

    def after(call):
        yield
        raise kind("late")

    if kind is ValueError:
        assert type(start(rig, before).exception(0.0)) is kind
    else:
        with pytest.raises(kind):
            start(rig, before)
    future = start(rig, after)
    rig.answer(SEVEN)
    assert type(future.exception(0.0)) is kind


def test_a_request_that_cannot_be_encoded_raises_but_a_failed_start_does_not(rig):
    with pytest.raises(TypeError):
        start(rig, repeat, request=None)
    rig.balancer._pick_ = lambda *_: 1 / 0
    assert type(start(rig, repeat).exception(0.0)) is ZeroDivisionError
