"""The drivers: when they try, what they cancel, and that an ended call leaves nothing behind."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from libevrpc import RpcError, StatusCode, native
from libevrpc.client import drivers
from libevrpc.client.drivers import send_oneway, start_future, start_oneway, when_over
from libevrpc.client.future import Completion
from libevrpc.errors import Errno
from libevrpc.net.addresses import Endpoint
from unit_test.client.fakes import BUSY, ONE, RAISED, SEVEN, UNSENT, Rig


@pytest.fixture
def rig(monkeypatch, clock):
    monkeypatch.setattr(drivers, "monotonic_s", clock)
    native.replace_time(clock, None)
    yield Rig(clock=clock)
    native.replace_time(None, None)


def start(rig, **changes):
    options = rig.new_options()
    options.spec = replace(options.spec, **changes)
    return start_future(options, b"[]")


def start_hedged(rig):
    options = rig.new_options(hedge_after_s=0.5)
    options.idempotent = True
    options.hedged = True
    options.choose_path()
    return start_future(options, b"[]")


def assert_nothing_waits(rig):
    assert (rig.loop.delays_s(), rig.router.waiting, rig.calls) == ([], 0, [])


def test_a_retry_waits_for_its_delay(rig):
    future = start(rig)
    rig.answer(BUSY)
    (delay_s,) = rig.loop.delays_s()
    assert not rig.calls
    rig.loop.run(delay_s)
    rig.answer(SEVEN)
    assert (future.result(0.0), rig.cancelled) == (7, [])
    assert_nothing_waits(rig)


@pytest.mark.parametrize("has_timer", [False, True])
@pytest.mark.parametrize("end", ["listed", "cancelled", "closed", "no server"])
def test_each_end_of_a_wait_removes_its_timer_and_its_callback(rig, end, has_timer):
    rig.list()
    future = start(rig)
    if has_timer:
        assert rig.loop.delays_s() == [10.0]
    if end == "listed":
        rig.list(ONE)
        rig.loop.run()
        rig.answer(replace(RAISED, error_text="listed"))
    elif end == "cancelled":
        assert future.cancel()
    elif end == "closed":
        rig.router.close("bye")
    else:
        rig.loop.run(10.0)
    assert_nothing_waits(rig)
    assert end in future.exception(0.0).text


@pytest.mark.parametrize("outcome", [SEVEN, BUSY, RAISED])
def test_a_cancelled_call_ends_once_on_its_loop_whatever_its_try_brings(rig, outcome, caplog):
    future = start(rig)
    assert (future.cancel(), future.cancel(), future.done()) == (True, False, False)
    assert rig.cancelled == [rig.answer(outcome)]
    assert (future.cancelled(), rig.in_flight, caplog.messages) == (True, 0, [])
    assert_nothing_waits(rig)


def test_a_call_is_cancelled_although_its_loop_has_ended(rig):
    future = start(rig)
    rig.loop.closed = True
    assert future.cancel()
    assert future.cancelled()


def test_a_stream_that_is_closed_already_is_not_offered(rig):
    future = start_future(rig.new_options(), b"[]", Mock(closed=True))
    assert_nothing_waits(rig)
    assert future.cancelled()


def test_a_request_that_cannot_be_encoded_ends_the_call(rig):
    error = RpcError.from_errno(Errno.BAD_REQUEST, "no")
    assert start(rig, encoder=Mock(encode=Mock(side_effect=error))).exception(0.0) is error
    assert_nothing_waits(rig)


@pytest.mark.parametrize("last", [SEVEN, RAISED])
def test_the_end_of_a_hedged_call_ends_the_pause_of_its_other_try(rig, last):
    future = start_hedged(rig)
    assert rig.loop.delays_s() == [0.5]
    rig.loop.run(0.5)
    rig.answer(BUSY)
    rig.answer(last)
    assert future.done()
    assert_nothing_waits(rig)


def test_cancelling_ends_both_pauses_of_a_hedged_call(rig):
    future = start_hedged(rig)
    rig.loop.run(0.5)
    rig.answer(BUSY)
    rig.answer(BUSY)
    assert len(rig.loop.timers) == 2
    future.cancel()
    assert_nothing_waits(rig)


def test_a_call_is_not_hedged_while_it_pauses(rig):
    start_hedged(rig)
    rig.loop.run(0.499)
    rig.answer(BUSY)
    rig.loop.run(0.002)
    assert (rig.calls, len(rig.loop.timers)) == ([], 1)


@pytest.mark.parametrize("method", ["_pick_", "_finished_"])
def test_a_balancer_that_raises_ends_all_tries_and_is_logged(rig, method, caplog):
    future = start_hedged(rig)
    rig.loop.run(0.5)
    setattr(rig.balancer, method, Mock(side_effect=ValueError("broken")))
    rig.answer(UNSENT)
    assert future.exception(0.0).text == "failed in the client: ValueError: broken"
    assert rig.cancelled == rig.calls != []
    assert caplog.messages == ["call failed in the client method=Foo.x"]


@pytest.mark.parametrize("raised", [ValueError("odd"), RpcError(StatusCode.INTERNAL, "odd")])
def test_a_parser_that_raises_fails_the_call(rig, raised):
    future = start(rig, parse=Mock(side_effect=raised))
    rig.answer(SEVEN)
    assert future.exception(0.0).text.endswith("odd")


@pytest.mark.parametrize("loop_closed", [False, True])
@pytest.mark.parametrize(
    ("size", "content_type", "aside"), [(4096, 1, False), (4097, 1, True), (4097, 0, False)]
)
def test_only_long_conversions_leave_the_loop(
    rig, size, content_type, aside, loop_closed, monkeypatch
):
    jobs = []
    monkeypatch.setattr(drivers.SerialThread, "run", lambda _, job: jobs.append(job))
    future = start(rig, parse=len, convert_reply=lambda body, _: body)
    rig.answer(replace(SEVEN, payload=bytes(size), content_type=content_type))
    assert future.done() is not aside
    rig.loop.closed = loop_closed
    for job in jobs:
        job()
        assert future.done() is loop_closed
    rig.loop.run()
    assert future.result(0.0) == size


def test_a_one_way_call_waits_while_its_server_has_all_that_the_registry_allows(rig):
    rig.list(Endpoint("127.0.0.1", 1, limit=1))
    first, second = (start_oneway(rig.new_options(), b"[]") for _ in range(2))
    assert (first.done(), second.done()) == (True, False)
    rig.answer(SEVEN)
    assert second.result(0.0) is None
    rig.answer(SEVEN)


def test_a_one_way_call_is_retried_in_the_background(rig, caplog):
    send_oneway(rig.new_options(), b"[]")
    assert rig.answer(UNSENT).oneway
    assert rig.in_flight == 1
    rig.answer(SEVEN)
    assert (rig.calls, rig.in_flight, caplog.messages) == ([], 0, [])


def test_an_action_runs_at_the_deadline_and_at_the_close(rig):
    reasons = []
    when_over(rig.new_options(), rig.clock() + 3.0, Completion(), reasons.append)
    assert rig.loop.delays_s() == [3.0]
    rig.loop.run(3.0)
    rig.router.close("bye")
    assert reasons == [Errno.TIMED_OUT, Errno.CLOSED]


def test_an_action_is_dropped_once_its_call_is_done(rig):
    future = Completion()
    when_over(rig.new_options(), rig.clock() + 3.0, future, Mock())
    future._settle_(7, None)
    assert_nothing_waits(rig)


def test_a_call_that_is_cancelled_just_before_an_inherited_deadline_counts_as_cancelled(rig):
    options = rig.new_options()
    options.own_timeout_s = 30.0
    future = start_future(options, b"[]")
    rig.clock.advance(9.995)
    assert future.cancel()
    rig.loop.run()
    assert future.cancelled()
