"""`CallFuture` in asyncio and `concurrent.futures`. It has no server, so every Python runs it."""

import asyncio
import inspect
from concurrent import futures as standard

import pytest

from libevrpc import CallFuture, RpcError, StatusCode, UsageError
from libevrpc.client.future import Completion, cancel_error
from libevrpc.net import background_loop
from unit_test.support.rpc import WAIT_S

ENDS = {
    "result": lambda future: future.settle(7, None),
    "error": lambda future: future.settle(None, RpcError(StatusCode.CANCELLED, "by the server")),
    "cancel": lambda future: future.cancel(),
}


@pytest.fixture
def future():
    made = CallFuture()
    made.on_cancel = lambda: made.settle(None, cancel_error()) or True
    return made


@pytest.mark.parametrize("wrap", [asyncio.ensure_future, asyncio.wrap_future])
@pytest.mark.parametrize("ends_first", [False, True])
@pytest.mark.parametrize("end", ENDS)
def test_a_coroutine_gets_the_outcome(future, end, ends_first, wrap):
    async def run():
        if ends_first:
            ENDS[end](future)
        waiting = wrap(future)
        await asyncio.to_thread(ENDS[end], future)
        _, pending = await asyncio.wait([waiting, future], timeout=WAIT_S)
        assert not pending
        return waiting

    waiting = asyncio.run(run())
    assert waiting.cancelled() == future.cancelled() == (end == "cancel")
    if end == "result":
        assert waiting.result() == 7
    elif end == "error":
        assert waiting.exception().text == "by the server"


def test_a_cancelled_task_cancels_the_call(future):
    async def run():
        asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
        await future

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(run())
    with pytest.raises(RpcError, match="by the caller"):
        future.result(0.0)


@pytest.mark.parametrize("end", ENDS)
def test_wait_agrees_with_the_callbacks(future, end):
    seen = []
    future.add_done_callback(lambda _: seen.append(standard.wait([future], 0.0).done))
    assert not standard.wait([future], 0.0).done
    ENDS[end](future)
    assert seen == [{future}]
    assert list(standard.as_completed([future], 0.0)) == [future]


@pytest.mark.parametrize("end", ENDS)
def test_wait_finds_an_outcome_that_comes_during_the_constructor(future, monkeypatch, end):
    construct = standard.Future.__init__

    def end_first(future):
        ENDS[end](future)
        construct(future)

    monkeypatch.setattr(standard.Future, "__init__", end_first)
    assert standard.wait([future], 0.0).done == {future}
    seen = []
    future.add_done_callback(seen.append)
    assert seen == [future]


def test_the_standard_future_keeps_all_its_state_in_the_object(future):
    """Otherwise Python could read that state without `CallFuture.__getattr__`."""
    for name, member in vars(standard.Future).items():
        assert name.startswith("__") or inspect.isfunction(member)
    assert not hasattr(future, "misspelled")
    assert vars(standard.Future()).keys() <= vars(future).keys()


def test_it_shares_no_private_name_with_the_standard_future(future):
    theirs = {name for name in dir(standard.Future()) if name[0] == "_" and name[-1] != "_"}
    assert theirs.isdisjoint([*vars(future), *vars(Completion), *vars(CallFuture)])


def test_a_forked_child_neither_waits_nor_cancels(future, monkeypatch):
    monkeypatch.setattr(background_loop, "process", 0)
    assert not future.cancel()
    with pytest.raises(UsageError, match="parent process"):
        future.result()
