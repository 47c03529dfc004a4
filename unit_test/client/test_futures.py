"""Futures of calls among other futures: `concurrent.futures`, and asyncio."""

import asyncio
import threading
from collections.abc import Callable
from concurrent import futures as standard
from pathlib import Path
from typing import Any

import pytest

from libevrpc import CallFuture, RpcClient, RpcError, StatusCode
from libevrpc.balancing.balancers import RoundRobinBalancer
from libevrpc.channel.connection import Connection
from libevrpc.client.attempts import Attempts, Wait
from libevrpc.client.drivers import LoopDriver
from unit_test.support.rpc import ECHO, WAIT_S, Serving, request, wait_until

pytestmark = pytest.mark.live


@pytest.fixture
def start(serving: Serving) -> Callable[..., CallFuture]:
    """Give a function that starts a call: "hold" until released, "raise", or any text."""
    echo = serving.echo()
    return lambda text, **more: echo.future(request(text), timeout_s=WAIT_S, **more)


Start = Callable[..., CallFuture]


def test_all_are_waited_for_whatever_their_ends(start: Start, serving: Serving) -> None:
    held, failing, done = start("hold"), start("raise"), start("done")
    done.result(WAIT_S)
    over, under_way = standard.wait([held, failing, done], return_when=standard.FIRST_EXCEPTION)
    assert failing in over
    assert held in under_way
    assert standard.wait([held, done], 0.0) == ({done}, {held})
    serving.handler.release.set()
    assert standard.wait([held, failing, done], WAIT_S) == ({held, failing, done}, set())
    assert held.result().response == "hold"


def test_they_come_as_they_are_completed(start: Start, serving: Serving) -> None:
    held = start("hold")
    texts = []
    for future in standard.as_completed([held, *(start(str(n)) for n in range(20))], WAIT_S):
        texts.append(future.result().response)
        if len(texts) == 20:
            serving.handler.release.set()
    assert texts[-1] == "hold"
    assert sorted(texts[:-1]) == sorted(str(n) for n in range(20))


def test_a_cancelled_one_counts_as_done(start: Start, serving: Serving) -> None:
    held = start("hold")
    assert serving.handler.entered.wait(WAIT_S)
    assert held.running()
    waited: list[Any] = []
    waits = threading.Thread(target=lambda: waited.append(standard.wait([held], WAIT_S)))
    waits.start()
    assert held.cancel()
    waits.join(WAIT_S)
    assert waited == [({held}, set())]
    assert held.cancelled()
    assert not held.running()
    assert "CANCELLED" in repr(held)


def test_threads_that_begin_to_wait_while_calls_end_miss_none(start: Start) -> None:
    """Many calls that end while many threads begin to wait for them."""
    rounds, failures = 30, []

    def wait_for(calls: list[CallFuture]) -> None:
        over, under_way = standard.wait(calls, WAIT_S)
        if under_way or len(over) != len(calls):
            failures.append(under_way)

    for _ in range(rounds):
        calls = [start("x") for _ in range(16)]
        threads = [threading.Thread(target=wait_for, args=(calls,)) for _ in range(4)]
        for thread in threads:
            thread.start()
        wait_for(calls)
        for thread in threads:
            thread.join()
    assert not failures


@pytest.mark.virtual
def test_waiting_has_a_limit_by_either_name(start: Start) -> None:
    held = start("hold")
    for given in ({"timeout_s": 0.01}, {"timeout": 0.01}):
        with pytest.raises(TimeoutError):
            held.result(**given)
        with pytest.raises(TimeoutError):
            held.exception(**given)
    with pytest.raises(TimeoutError):
        held.result(0.01)
    assert repr(held) == "<CallFuture pending>"


def test_waits_that_were_in_vain_leave_nothing(start: Start, serving: Serving) -> None:
    held = start("hold")
    held.add_done_callback(lambda _: serving.handler.entered.clear())
    for _ in range(10):
        with pytest.raises(TimeoutError):
            held.result(timeout_s=0.0)
    assert len(vars(held)["_callbacks"]) == 1
    serving.handler.release.set()
    assert held.result(WAIT_S).response == "hold"


def test_only_the_call_ends_its_future(start: Start) -> None:
    future = start("x")
    for end in (future.set_result, future.set_exception):
        with pytest.raises(standard.InvalidStateError):
            end(None)
    assert future.result(WAIT_S).response == "x"
    assert repr(future) == "<CallFuture finished>"


def test_coroutines_await_calls(start: Start) -> None:
    async def run() -> list[str]:
        first = await start("first")
        rest = await asyncio.gather(*(start(str(n)) for n in range(10)))
        wrapped = await asyncio.wrap_future(start("wrapped"))
        with pytest.raises(RpcError, match="as asked"):
            await start("raise")
        return [each.response for each in (first, *rest, wrapped)]

    assert asyncio.run(run()) == ["first", *(str(n) for n in range(10)), "wrapped"]


def test_a_task_that_is_cancelled_cancels_its_call(start: Start, serving: Serving) -> None:
    async def run() -> CallFuture:
        future = start("until cancelled")
        task = asyncio.ensure_future(asyncio.wrap_future(future))
        await asyncio.to_thread(serving.handler.entered.wait, WAIT_S)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        return future

    future = asyncio.run(run())
    error = future.exception(WAIT_S)
    assert isinstance(error, RpcError)
    assert error.code is StatusCode.CANCELLED
    assert serving.handler.cancelled.wait(WAIT_S)


def test_cancelling_a_call_ends_the_coroutine_that_awaits_it(
    start: Start, serving: Serving
) -> None:
    async def run() -> None:
        future = start("hold")
        waiting = asyncio.wrap_future(future)
        await asyncio.to_thread(serving.handler.entered.wait, WAIT_S)
        assert future.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting

    asyncio.run(run())


def cancel_after(monkeypatch: pytest.MonkeyPatch, name: str) -> list[Any]:
    """Cancel each call just after this method of `Attempts`; return a list for its results."""
    method, start, drivers, results = getattr(Attempts, name), LoopDriver.start, [], []

    def cancelling(*given: Any) -> Any:
        results.append(method(*given))
        assert drivers[-1].cancel()
        return results[-1]

    monkeypatch.setattr(LoopDriver, "start", lambda self: drivers.append(self) or start(self))
    monkeypatch.setattr(Attempts, name, cancelling)
    return results


def test_one_that_is_cancelled_while_it_starts_is_cancelled(
    start: Start, serving: Serving, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another thread cancels a call whose request is just about to be sent."""
    send = Connection.start

    def cancel_and_send(connection: Connection, call: Any, frame: Any) -> None:
        assert call.on_done.__self__.cancel()
        send(connection, call, frame)

    monkeypatch.setattr(Connection, "start", cancel_and_send)
    error = start("hold").exception(WAIT_S / 2)
    assert isinstance(error, RpcError)
    assert error.code is StatusCode.CANCELLED
    assert not serving.handler.release.is_set()


def test_one_that_is_cancelled_as_it_begins_to_wait_is_cancelled(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Another thread cancels a call that has just found that no server is known."""
    steps = cancel_after(monkeypatch, "route")
    with RpcClient(f"file://{tmp_path}/none", state_dir=str(tmp_path)) as client:
        error = client.future("Foo.Sum", [1], timeout_s=WAIT_S).exception(WAIT_S / 2)
    assert isinstance(error, RpcError)
    assert error.code is StatusCode.CANCELLED
    assert [type(each) for each in steps] == [Wait]


def test_the_status_cancelled_from_a_server_is_an_error_like_any_other(rpc_serve) -> None:
    """It must not end the awaiting task as cancelled, which a TaskGroup would ignore."""

    class Jobs:
        def result(self) -> None:
            raise RpcError(StatusCode.CANCELLED, "the operator has cancelled this job")

    async def run() -> None:
        for awaitable in (future, asyncio.wrap_future(future), served.async_client.call(name)):
            with pytest.raises(RpcError, match="the operator"):
                await awaitable

    served, name = rpc_serve(Jobs()), "Jobs.result"
    future = served.client.future(name)
    asyncio.run(run())
    assert future.exception().code is StatusCode.CANCELLED
    assert not future.cancelled()
    assert standard.wait([future], 0.0, standard.FIRST_EXCEPTION).done == {future}


def test_the_balancer_learns_how_long_a_cancelled_call_has_waited(
    serve: Callable[..., Serving],
) -> None:
    """Otherwise a slow server whose calls are all cancelled, or lose to a hedge, looks fast."""

    class Noting(RoundRobinBalancer):
        def _finished_(self, endpoint: Any, now_s: float, latency_s: float, ok: Any) -> None:
            ends.append((latency_s > 0.0, ok))

    ends: list[tuple[bool, bool | None]] = []
    servings = [serve(), serve()]
    target = "list://" + ",".join(each.address for each in servings)
    future = servings[0].client(target, balancer=Noting).stub(ECHO).Echo.future(request("hold"))
    wait_until(lambda: any(each.handler.entered.is_set() for each in servings))
    assert future.cancel()
    wait_until(lambda: ends)
    assert ends == [(True, None)]


def test_asyncio_waits_for_several_calls(start: Start, serving: Serving) -> None:
    async def several() -> list[str]:
        begun = [start("a"), start("b")]
        done, pending = await asyncio.wait(begun, timeout=WAIT_S)
        assert not pending
        held = start("hold")
        assert await asyncio.wait([held], timeout=0.01) == (set(), {held})
        serving.handler.release.set()
        assert await asyncio.wait([held], timeout=WAIT_S) == ({held}, set())
        assert await asyncio.wait(begun) == (done, set())  # they were done before
        return sorted(each.result().response for each in done)

    assert asyncio.run(asyncio.wait_for(several(), WAIT_S)) == ["a", "b"]
