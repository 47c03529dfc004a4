"""Hooks and handlers that cancel or await all other tasks of their loop, including the server's."""

import asyncio
import contextlib
import gc
import itertools
import subprocess
import sys
import threading

import anyio
import pytest
import uvloop

import libevrpc.grpc.aio
from libevrpc import RpcClient, RpcServer, lifespan, on_start, on_stop
from libevrpc.server.server import parts_of
from unit_test.support.rpc import WAIT_S

pytestmark = pytest.mark.live
spared = set()
"""The tasks of a test that run the server. A hook that awaited them would wait for itself."""


def others():
    return asyncio.all_tasks() - {asyncio.current_task(), *spared}


async def nothing():
    pass


async def cancel():
    for task in others():
        task.cancel()


async def cancel_and_gather():
    await cancel()
    await asyncio.gather(*others())  # No task of the server may raise here.


async def gather():
    await asyncio.gather(*others())


async def wait():
    if others():
        await asyncio.wait(others())


async def await_each():
    for task in others():
        await task


class Owner:
    """Notes its events, and does `work` when it stops."""

    def __init__(self, events, work=nothing):
        self.events = events
        self._work = work

    async def cancel_others(self):
        await cancel_and_gather()

    async def _close(self):
        await self._work()
        await asyncio.to_thread(self.events.append, type(self).__name__)  # It takes several turns.


class StartOnly(Owner):
    @on_start
    async def open(self):
        pass


class StopOnly(Owner):
    @on_stop
    async def close(self):
        await self._close()


class Pair(StartOnly, StopOnly):
    pass


class Lifespan(Owner):
    @lifespan
    async def live(self):
        async with anyio.create_task_group():  # It must stay in one task.
            yield
        await self._close()


@contextlib.contextmanager
def never_hanging(server):
    """End a stop that hangs, so that the test fails by what is missing."""
    (timer := threading.Timer(WAIT_S, parts_of(server).lifecycle.abort)).start()
    try:
        yield server
    finally:
        timer.cancel()
        timer.join()
        spared.clear()


def server_of(objects, server=None):
    server = server or RpcServer("127.0.0.1:0")
    for number, each in enumerate(objects):
        server.add_object(each, f"Owner{number}")
    return never_hanging(server)


def on_its_own_loop(objects):
    with server_of(objects) as server, server:
        pass


def without_uvloop(objects):
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "uvloop", None)
        on_its_own_loop(objects)


def by_async_with(objects, run=asyncio.run):
    async def main():
        spared.add(asyncio.current_task())
        async with server:
            pass

    with server_of(objects) as server:
        run(main())


def by_async_with_on_uvloop(objects):
    by_async_with(objects, uvloop.run)


def by_run_async(objects):
    def stop_once_serving():
        if server.addresses:
            stop.start()
        else:
            asyncio.get_running_loop().call_soon(stop_once_serving)

    async def main():
        spared.add(asyncio.current_task())
        stop_once_serving()
        await server.run_async()

    with server_of(objects) as server:
        stop = threading.Thread(target=server.stop)
        asyncio.run(main())
        stop.join()


def as_grpc_aio(objects):
    async def main():
        spared.add(asyncio.current_task())
        server = libevrpc.grpc.aio.server()
        server.add_insecure_port("127.0.0.1:0")
        with server_of(objects, server.rpc_server):
            await server.start()
            await server.stop(0)

    asyncio.run(main())


WAYS = [
    on_its_own_loop,
    without_uvloop,
    by_async_with,
    by_async_with_on_uvloop,
    by_run_async,
    as_grpc_aio,
]
WORKS = [cancel, cancel_and_gather, gather, wait, await_each]


@pytest.mark.slow
@pytest.mark.parametrize("serve", WAYS)
@pytest.mark.parametrize("kind", [StopOnly, Pair, Lifespan])
def test_the_last_hook_sees_no_task_of_the_server(kind, serve):
    async def look():
        events.append(others())

    events = []
    serve([kind(events, look), StartOnly([]), Pair([]), Lifespan([])])
    assert events == [set(), kind.__name__]


@pytest.mark.slow
@pytest.mark.parametrize("serve", WAYS)
@pytest.mark.parametrize("work", WORKS)
@pytest.mark.parametrize("kind", [Pair, Lifespan])
def test_all_owners_stop_when_one_ends_the_other_tasks(kind, work, serve, caplog):
    events = []
    serve([Lifespan(events), Pair(events), StartOnly(events), kind(events, work)])
    assert (sorted(events), caplog.text) == (sorted(["Lifespan", "Pair", kind.__name__]), "")


@pytest.mark.slow
@pytest.mark.parametrize("work", [cancel_and_gather, gather])
def test_the_owners_stop_in_any_order_of_their_kinds(work, caplog):
    for kinds in itertools.permutations([StartOnly, StopOnly, Pair, Lifespan]):
        events = []
        on_its_own_loop([kind(events, nothing if kind is Lifespan else work) for kind in kinds])
        hooks = [kind.__name__ for kind in reversed(kinds) if kind in (StopOnly, Pair)]
        assert events.count("Lifespan") == 1
        assert ([each for each in events if each != "Lifespan"], caplog.text) == (hooks, "")


@pytest.mark.parametrize("work", [cancel_and_gather, gather])
def test_a_plain_stop_hook_may_end_the_tasks_from_its_thread(work, caplog):
    class Mixed(Owner):
        @on_start
        async def open(self):
            self._loop = asyncio.get_running_loop()

        @on_stop
        def close(self):
            asyncio.run_coroutine_threadsafe(self._close(), self._loop).result(WAIT_S)

    on_its_own_loop([Mixed(events := [], work)])
    assert (events, caplog.text) == (["Mixed"], "")


def test_the_stop_waits_for_a_lifespan_that_a_stop_hook_has_cancelled():
    async def take_many_turns():
        for _ in range(100):
            await asyncio.to_thread(bool)

    events = []
    on_its_own_loop([StopOnly(events), Lifespan(events, take_many_turns), Pair([], cancel)])
    assert events == ["Lifespan", "StopOnly"]


def test_a_lifespan_that_fails_after_a_stop_hook_has_cancelled_it_is_logged(caplog):
    async def fail():
        raise OSError("no database")

    on_its_own_loop([Lifespan(events := [], fail), Pair(events, cancel_and_gather)])
    assert events == ["Pair"]
    assert "stop hook failed hook=Lifespan.live" in caplog.text
    assert "no database" in caplog.text


@pytest.mark.parametrize("work", [cancel_and_gather, gather, wait, await_each])
def test_a_lifespan_that_is_left_early_cannot_await_the_hook_that_awaits_it(work, caplog):
    on_its_own_loop([Lifespan(outer := [], work), Lifespan(inner := [], work)])
    assert (outer, inner) == ([], ["Lifespan"])
    assert "UsageError: a lifespan whose task has been cancelled" in caplog.text


def test_a_lifespan_that_is_left_early_does_not_cancel_the_running_hook(caplog):
    on_its_own_loop([Lifespan(events := [], cancel), Pair(events, gather)])
    assert (events, caplog.text) == (["Lifespan", "Pair"], "")


def test_a_done_callback_from_outside_of_the_stop_hooks_ends_no_lifespan():
    class Watched(Owner):
        @lifespan
        async def live(self):
            watching = asyncio.create_task(self._watch(asyncio.current_task()))
            yield
            await watching
            await self._close()

        async def _watch(self, host):
            await stopping.wait()
            host.add_done_callback(bool)  # anyio does this to end its workers.
            await asyncio.sleep(0)
            events.append(host.cancelling())
            watched.set()

    async def let_it_watch():
        stopping.set()
        await watched.wait()

    events, stopping, watched = [], asyncio.Event(), asyncio.Event()
    on_its_own_loop([Watched(events), Pair(events, let_it_watch)])
    assert events == [0, "Pair", "Watched"]


@pytest.mark.parametrize("who", ["handler", "start hook"])
def test_the_server_stops_in_order_after_all_tasks_were_cancelled(who, caplog):
    class Late(Owner):
        @on_start
        async def open(self):
            await cancel_and_gather()

    events = []
    with server_of([Pair(events), Lifespan(events)]) as server, server:
        if who == "start hook":
            with contextlib.suppress(libevrpc.UsageError):  # The stop may have begun already.
                server.add_object(Late(events))
        else:
            with RpcClient(server.address) as client:
                client.call("Owner0.cancel_others")
        assert server.wait(WAIT_S)
        assert "lifespan has ended before its server" in caplog.text
    assert events == ["Pair"]


def test_run_async_has_no_further_task():
    async def main():
        running = asyncio.create_task(server.run_async())
        while not server.addresses:
            await asyncio.sleep(0)
        seen = others() - {running}
        await server.stop_async()
        await running
        return seen

    server = RpcServer("127.0.0.1:0")
    assert asyncio.run(main()) == set()


def test_a_start_hook_that_cancels_the_task_that_starts_fails_the_start():
    async def main():
        await server.__aenter__()

    server = RpcServer("127.0.0.1:0", on_start=cancel_and_gather)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())
    assert server.wait(WAIT_S)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_a_stop_ends_although_its_hook_has_ended_the_programs_loop(run, caplog):
    async def main():
        async with server:
            pass

    caplog.set_level("CRITICAL", "libevrpc")  # A logged failure would keep the hook's task alive.
    events = []
    server = RpcServer("127.0.0.1:0", on_stop=lambda: events.append("plain"))
    with server_of([Pair([]), Pair([], cancel_and_gather)], server):
        with pytest.raises(asyncio.CancelledError):
            run(main())
        server.wait()
        assert events == ["plain"]
    # The loop may have been closed under a new task. asyncio must not log that in a later test.
    server = None
    gc.collect()


PROGRAM = """
import asyncio, os, signal, libevrpc

async def begin():
    tasks.append(asyncio.create_task(asyncio.Event().wait()))

async def end():
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)
    os.write(1, b"closed " if others == set(tasks) else b"strangers ")

tasks = []
server = libevrpc.RpcServer("127.0.0.1:0", processes=2, on_start=begin, on_stop=end)
server.run(started=lambda: signal.raise_signal(signal.SIGTERM))
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="several processes need Linux")
def test_the_stop_hook_of_each_process_may_cancel_its_other_tasks():
    run = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True)
    assert (run.returncode, run.stdout.split()) == (0, [b"closed"] * 2), run.stderr
