"""A hook that is added just as its event happens runs once."""

import concurrent.futures
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import pytest

from libevrpc import RpcError, StatusCode
from libevrpc.call.scope import CallScope
from libevrpc.client.future import CallFuture, cancel_error
from libevrpc.mprpc import MprpcController
from libevrpc.server.calls.controller import EndHooks
from libevrpc.server.calls.stop_notice import StopNotice

pytestmark = pytest.mark.untraced

CANCELLED = RpcError(StatusCode.CANCELLED, "cancelled")


def test_a_callback_of_a_future_runs_once(race):
    for _ in race.schedules(pauses=2):
        ran = []
        future = CallFuture()
        race.run(partial(future._settle_, 1, None), partial(future.add_done_callback, ran.append))
        assert ran == [future]


@pytest.mark.parametrize(
    "wait", [CallFuture.result, lambda future: concurrent.futures.wait([future])]
)
def test_a_waiter_sees_only_the_first_result_of_a_future(race, wait):
    def waited():
        wait(future)
        return future.result()

    for _ in race.schedules():
        future = CallFuture()
        seen, *_ = race.run(
            waited, partial(future._settle_, 1, None), partial(future._settle_, 2, None)
        )
        assert seen == future.result()


@pytest.mark.parametrize("error", [None, CANCELLED, cancel_error()])
def test_a_callback_finds_the_outcome_in_the_standard_future_too(race, error):
    """From Python 3.15 on, asyncio's callback reads it there."""

    def look(done):
        seen.append((concurrent.futures.Future.done(done), done.done(), done.exception(0.0)))

    for _ in race.schedules("client/future"):
        seen = []
        future = CallFuture()
        race.run(partial(future._settle_, None, error), partial(future.add_done_callback, look))
        assert seen == [(True, True, error)]


def test_a_call_that_a_handler_begins_is_cancelled_with_it(race):
    for _ in race.schedules(pauses=2):
        ran = []
        scope = CallScope()
        race.run(partial(scope.cancel, CANCELLED), partial(scope.on_cancel, ran.append, sends=True))
        assert ran == [CANCELLED]


def test_a_hook_for_a_disconnect_runs_exactly_if_it_was_accepted(race):
    for _ in race.schedules(pauses=2):
        ran = []
        hooks = EndHooks()
        _, accepted = race.run(hooks.run, partial(hooks.add, "key", partial(ran.append, 1)))
        assert len(ran) == accepted


def test_a_handler_that_begins_to_wait_learns_of_the_stop(race):
    for _ in race.schedules():
        ran = []
        notice = StopNotice()
        with ExitStack() as stack:
            race.run(
                notice.set, partial(stack.enter_context, notice.waking(partial(ran.append, 1)))
            )
        assert ran


def test_a_cancel_hook_of_mprpc_runs_once(race):
    for _ in race.schedules(pauses=2):
        ran = []
        controller = MprpcController()
        race.run(controller.StartCancel, partial(controller.NotifyOnCancel, partial(ran.append, 1)))
        assert ran == [1]


def test_a_cancel_of_mprpc_reaches_a_call_that_begins(race):
    for _ in race.schedules():
        ran = []
        controller = MprpcController()
        future = SimpleNamespace(cancel=partial(ran.append, 1))
        race.run(controller.StartCancel, partial(controller._set_call_, future))
        assert ran
