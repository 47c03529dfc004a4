"""`CallFuture` in asyncio and `concurrent.futures`. It has no server, so every Python runs it."""

import asyncio
import copy
import threading
import weakref
from concurrent import futures as standard

import pytest

from libevrpc import CallFuture, RpcError, StatusCode, UsageError
from libevrpc.client.future import Completion, cancel_error
from libevrpc.net import background_loop
from unit_test.support.rpc import WAIT_S

ENDS = {
    "result": lambda future: future._settle_(7, None),
    "error": lambda future: future._settle_(None, RpcError(StatusCode.CANCELLED, "by the server")),
    "cancel": lambda future: future.cancel(),
}


@pytest.fixture
def future():
    made = CallFuture()
    made._on_cancel_ = lambda: made._settle_(None, cancel_error()) or True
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


def test_it_is_done_as_soon_as_wait_returns_it(future, monkeypatch):
    """The thread that ends the call is paused just after it has woken the waiters."""
    set_result = standard.Future.set_result
    checked = threading.Event()
    monkeypatch.setattr(
        standard.Future, "set_result", lambda *given: set_result(*given) or checked.wait(WAIT_S)
    )
    with standard.ThreadPoolExecutor(1) as pool:
        pool.submit(future._settle_, 7, None)
        assert standard.wait([future], WAIT_S).done == {future}
        assert future.done()
        assert future.result(0.0) == 7
        future.add_done_callback(lambda _: checked.set())
        assert checked.is_set()


def test_it_shares_no_private_name_with_the_standard_future(future):
    theirs = {name for name in dir(standard.Future()) if name[0] == "_" and name[-1] != "_"}
    assert theirs <= set(dir(future))
    assert theirs.isdisjoint([*dir(Completion()), *vars(CallFuture)])


@pytest.mark.parametrize("clone", [copy.copy, copy.deepcopy])
@pytest.mark.parametrize("end", ["result", "error"])
def test_a_copy_has_the_outcome(future, clone, end):
    assert not standard.wait([clone(CallFuture())], 0.0).done
    ENDS[end](future)
    made = clone(future)
    assert standard.wait([made], 0.0).done == {made}
    assert repr(made) == repr(future)
    assert end == "error" or made.result() == 7


def test_a_subclass_may_skip_the_constructor():
    class Fake(CallFuture[int]):
        def __init__(self):
            pass

    fake = Fake()
    assert (fake.done(), fake.cancel(), fake.cancelled()) == (False, False, False)
    assert repr(fake) == "<Fake pending>"


def test_a_forked_child_neither_waits_nor_cancels(future, monkeypatch):
    monkeypatch.setattr(background_loop, "process", 0)
    assert not future.cancel()
    with pytest.raises(UsageError, match="parent process"):
        future.result()


def test_callbacks_run_in_order_unless_they_are_removed(future):
    seen = []
    for number in range(3):
        future.add_done_callback(lambda _, number=number: seen.append(number))
        future.add_done_callback(seen.append)
    assert future.remove_done_callback(seen.append) == 3
    assert future.running()
    future._settle_(7, None)
    assert (seen, future.running(), repr(future)) == ([0, 1, 2], False, "<CallFuture finished>")


def test_the_first_outcome_counts_and_frees_the_call(future):
    driver = weakref.ref(future._on_cancel_)
    future._settle_(7, None)
    future._settle_(None, cancel_error())
    assert (future.result(), driver()) == (7, None)


def test_asyncio_takes_its_callback_back_after_a_wait_in_vain(future):
    async def run():
        await asyncio.wait([future], timeout=0.0)
        return weakref.ref(asyncio.get_running_loop())

    assert asyncio.run(run())() is None


@pytest.mark.virtual
@pytest.mark.parametrize("method", ["result", "exception"])
@pytest.mark.parametrize("name", ["timeout", "timeout_s"])
def test_a_wait_takes_its_time_out_and_no_longer(future, world, method, name):
    for timeout_s in (-1.0, 0.25):
        with world.takes(max(0.0, timeout_s)), pytest.raises(TimeoutError):
            getattr(future, method)(**{name: timeout_s})
