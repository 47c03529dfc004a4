"""`async def` handlers, and the client for asyncio."""

import asyncio
import contextlib
import queue
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import wrapt

from libevrpc import RpcError, RpcServer, StatusCode, UsageError, aio, testing
from unit_test.support.rpc import WAIT_S, wait_until
from unit_test.support.streams import KINDS, AsyncKinds, message

pytestmark = pytest.mark.live


class Waits:
    server = None

    def __init__(self, parties=1):
        self._barrier = asyncio.Barrier(parties)

    async def meet(self):
        await self._barrier.wait()
        return threading.current_thread().name

    async def leave(self):
        sys.exit(3)

    async def later(self, controller):
        threading.Thread(target=controller.defer().reply, args=[7]).start()

    async def stop(self):
        await self.server.stop_async(10 * WAIT_S)

    def plain(self):
        return threading.current_thread().name


def test_handlers_run_on_the_loop_of_async_with():
    async def main():
        async with (
            testing.serve(Waits(500), workers=1) as served,
            aio.RpcClient(served.address, timeout_s=WAIT_S) as client,
        ):
            assert set(await asyncio.gather(*(client.call("Waits.meet") for _ in range(500)))) == {
                threading.current_thread().name
            }
            assert await client.call("Waits.plain") == "libevrpc-work-0"
            assert await client.broadcast("Waits.later") == {served.address: 7}
            await client.oneway("Waits.plain")
            with pytest.raises(UsageError, match="stop_async"):
                served.server.stop()
        assert len(asyncio.all_tasks()) == 1

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("uvloop", [True, False])
def test_an_own_loop_serves_several_loops_and_survives_its_handlers(rpc_serve, monkeypatch, uvloop):
    if not uvloop:
        monkeypatch.setitem(sys.modules, "uvloop", None)
    served = rpc_serve()
    served.server.add_object(waits := Waits(4))
    with pytest.raises(RpcError, match="SystemExit"):
        served.client.call("Waits.leave")
    with ThreadPoolExecutor(4) as pool:
        assert set(
            pool.map(asyncio.run, [served.async_client.call("Waits.meet") for _ in range(4)])
        ) == {"libevrpc-asyncio"}
    waits.server = served.server
    served.client.future("Waits.stop")
    assert served.server.wait(WAIT_S)


@pytest.mark.virtual
@pytest.mark.parametrize("end", ["cancel", "expire", "stop"])
def test_the_end_of_a_call_cancels_its_task(rpc_serve, end, caplog):
    served = rpc_serve(handler := AsyncKinds())

    async def main():
        one = served.async_client.stub(KINDS).One
        await one.oneway(message())
        await one.broadcast(message())
        handler.entered.clear()
        task = asyncio.create_task(
            one(message(b"wait"), timeout_s=0.7 if end == "expire" else WAIT_S)
        )
        await asyncio.to_thread(handler.entered.wait, WAIT_S)
        {"cancel": task.cancel, "expire": int, "stop": served.server.stop}[end]()
        with pytest.raises(asyncio.CancelledError if end == "cancel" else RpcError):
            await task

    asyncio.run(main())
    assert handler.ended.get(timeout=WAIT_S) is True
    assert not caplog.records


def test_wrong_uses():
    with pytest.raises(UsageError, match="cannot be inline"):
        RpcServer().add_object(Waits(), inline=True)
    with pytest.raises(UsageError, match="processes"):
        asyncio.run(RpcServer(processes=2).__aenter__())
    with testing.serve(Waits()) as served:
        served.faults.delay(WAIT_S)
        assert served.client.future("Waits.meet", timeout_s=0.05).exception().errno == 1008
        wait_until(lambda: not served.server.statistics().in_flight)


def test_a_server_whose_loop_was_closed_refuses():
    served = asyncio.run(testing.serve(Waits()).__aenter__())
    error = served.client.future("Waits.meet").exception()
    served.__exit__()
    assert "loop is closed" in error.text


@pytest.mark.virtual
def test_a_stop_cancels_the_one_way_call_of_a_client_that_has_left(rpc_serve, caplog):
    served = rpc_serve(handler := AsyncKinds())
    served.client.timeout_s = 0.05
    served.client.stub(KINDS).One.oneway(message(b"wait"))
    assert handler.entered.wait(WAIT_S)
    served.client.close()
    wait_until(lambda: not served.server.statistics().connections)
    served.server.stop()
    assert handler.ended.get(timeout=WAIT_S) is True
    assert "handler failed" not in caplog.text


@pytest.mark.virtual
def test_a_one_way_call_keeps_its_deadline_after_its_client_has_left(rpc_serve):
    served = rpc_serve(handler := AsyncKinds())
    served.client.stub(KINDS).One(message())
    served.client.stub(KINDS).One.oneway(message(b"wait"), timeout_s=1.0)
    served.client.close()
    assert handler.ended.get(timeout=WAIT_S) is True


@pytest.mark.virtual
def test_an_interceptor_sees_the_cancellation_that_a_handler_has_swallowed(rpc_serve):
    class Stubborn:
        async def work(self):
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            return "too late"

    def interceptor(call):
        try:
            yield
        except RpcError as error:
            seen.put((error.code, call.answered))
            raise

    seen = queue.SimpleQueue()
    served = rpc_serve(Stubborn(), interceptors=[interceptor])
    with pytest.raises(RpcError):
        served.client.call("Stubborn.work", timeout_s=0.5)
    assert seen.get(timeout=WAIT_S) == (StatusCode.DEADLINE_EXCEEDED, False)


@pytest.mark.parametrize("made", [None, contextlib.nullcontext()])
def test_a_proxy_that_looks_like_a_generator_function_may_return_anything(rpc_serve, made):
    @wrapt.decorator
    def skipped(wrapped, instance, arguments, keywords):
        return made

    @skipped
    def interceptor(call):
        yield

    served = rpc_serve(Waits(), interceptors=[interceptor])
    assert served.client.call("Waits.later") == 7
    assert served.client.call("Waits.plain").startswith("libevrpc-work-")
