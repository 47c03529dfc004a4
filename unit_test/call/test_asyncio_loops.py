"""The client for asyncio reads on the loop of its caller, whichever and however many there are."""

import asyncio
import contextlib
import gc
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from libevrpc import RpcError, StatusCode
from libevrpc.channel import heartbeats
from libevrpc.channel.connection import Connection
from libevrpc.channel.shared_reader import SharedReader
from unit_test.support.fork import result_in_child
from unit_test.support.leak import leaked_files, open_files
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live
BOTH = pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])


class Desk:
    def __init__(self):
        self.entered, self.release = threading.Event(), threading.Event()

    def echo(self, value):
        return value

    def hold(self):
        self.entered.set()
        return self.release.wait(WAIT_S)

    def count(self, end):
        yield from range(end)


@pytest.fixture
def desk(site):
    site.serve(made := Desk())
    yield made
    made.release.set()


def connection_of(client):
    (channel,) = client._route_("Desk")[0]._channels.values()  # noqa: SLF001
    return channel.connection()


@contextlib.contextmanager
def background_loop_blocked(client):
    blocked, release = threading.Event(), threading.Event()
    client._route_("Desk")[1].loop.post(lambda: blocked.set() or release.wait(WAIT_S))
    assert blocked.wait(WAIT_S)
    try:
        yield
    finally:
        release.set()


@pytest.mark.slow
@BOTH
def test_calls_need_no_other_thread(site, desk, run, monkeypatch):
    async def main():
        while await client.call("Desk.echo", True) and connection_of(client)._reader.loop_reads:  # noqa: SLF001
            pass
        with background_loop_blocked(client):
            long = bytes(50_000)  # several reads, and several records of TLS
            assert await asyncio.wait_for(client.call("Desk.echo", long), WAIT_S / 2) == long
            calls = asyncio.gather(*(client.call("Desk.echo", each) for each in range(50)))
            assert await asyncio.wait_for(calls, WAIT_S / 2) == list(range(50))

    monkeypatch.setattr(heartbeats, "IDLE_S", 10 * WAIT_S)  # a slow machine must not look idle
    client = site.async_client()
    run(main())


@pytest.mark.slow
@BOTH
def test_long_messages_pass_in_both_directions(site, desk, run):
    async def main():
        # The replies are not returned, since `asyncio.run` can spend long on a result's `repr`.
        assert await asyncio.gather(*(client.call("Desk.echo", each) for each in values)) == values

    client, values = site.async_client(), [os.urandom(size) for size in (3 * 2**20, 1, 2**16)]
    run(main())


@pytest.mark.slow
@BOTH
def test_loops_and_streams_of_several_threads_share_one_connection(site, desk, run):
    async def calls(name):
        for number in range(15):
            assert await client.call("Desk.echo", [name, number]) == [name, number]

    async def main(name):
        await asyncio.gather(*(calls(f"{name}.{task}") for task in range(4)))
        assert [each async for each in client.stream("Desk.count", 3)] == [0, 1, 2]

    client = site.async_client()
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda name: run(main(name)), range(12)))  # loops also come and go
    assert site.served.server.statistics().accepted == 1


@pytest.mark.slow
def test_a_reply_that_is_in_time_counts_although_the_loop_is_blocked(site, desk, monkeypatch):
    async def blocked():
        await client.call("Desk.echo", 1)
        held = asyncio.ensure_future(client.call("Desk.hold", timeout_s=2.0))
        await asyncio.to_thread(desk.entered.wait, WAIT_S)
        desk.release.set()
        wait_until(lambda: not connection_of(client).pending.calls)
        return await held

    # Otherwise the background loop would begin to read the idle connection.
    monkeypatch.setattr(SharedReader, "read_on_loop_if_free", lambda _: None)
    client = site.async_client()
    assert asyncio.run(blocked())


@pytest.mark.slow
def test_a_failed_read_before_a_deadline_ends_the_connection(site, desk, monkeypatch, caplog):
    """Otherwise its timer would not be set again, and later calls would never expire."""

    def read(reader):
        raise MemoryError

    async def blocked():
        await client.call("Desk.echo", 1)
        connection = connection_of(client)
        held = asyncio.ensure_future(client.call("Desk.hold", timeout_s=0.5))
        await asyncio.sleep(0)
        with monkeypatch.context() as patch:
            patch.setattr(SharedReader, "read", read)
            wait_until(lambda: connection.down)
        with pytest.raises(RpcError):
            await held
        return await client.call("Desk.echo", 2)

    # pytest would keep the record, and its traceback the connection and the asyncio loop.
    caplog.set_level("CRITICAL", "libevrpc.net.eventloop")
    monkeypatch.setattr(SharedReader, "read_on_loop_if_free", lambda _: None)
    client = site.async_client()
    assert asyncio.run(blocked()) == 2


def test_a_blocked_loop_delays_no_other(site, desk, run):
    async def blocked():
        held = asyncio.ensure_future(client.call("Desk.hold"))
        await asyncio.to_thread(desk.entered.wait, WAIT_S)
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(run, client.call("Desk.echo", 1)).result(WAIT_S / 2) == 1
        desk.release.set()
        return await held

    client = site.async_client()
    assert run(blocked())


@pytest.mark.slow
@BOTH
def test_a_forked_child_has_loops_and_connections_of_its_own(site, desk):
    async def main():
        held = asyncio.ensure_future(client.call("Desk.hold"))
        await asyncio.to_thread(desk.entered.wait, WAIT_S)
        assert result_in_child(lambda: asyncio.run(client.call("Desk.echo", 7))) == 7
        desk.release.set()
        assert await held
        assert await client.call("Desk.echo", 8) == 8

    client = site.async_client()
    asyncio.run(main())
    assert site.served.server.statistics().accepted == 2


def test_a_forked_child_drops_the_parents_coroutine_without_its_locks(site, desk, monkeypatch):
    """A thread of the parent may have held them; the same goes for the interpreter's exit."""

    async def main():
        held = asyncio.ensure_future(client.call("Desk.hold"))
        await asyncio.to_thread(desk.entered.wait, WAIT_S)
        wait_until(lambda: connection_of(client).open)  # the first request leaves before that
        lock = connection_of(client)._binding._lock  # noqa: SLF001
        with ThreadPoolExecutor(1) as other:
            other.submit(lock.acquire).result()
            try:
                assert result_in_child(lambda: held.get_coro().close() or 1)
            finally:
                other.submit(lock.release)
        desk.release.set()
        assert await held

    monkeypatch.setattr("unit_test.support.fork.WAIT_S", WAIT_S / 2)
    client = site.async_client()
    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("in_flight", [False, True])
def test_closed_loops_leave_no_descriptor(site, desk, run, in_flight):
    async def main():
        assert await client.call("Desk.echo", 1) == 1
        if in_flight:
            tasks.append(asyncio.ensure_future(client.call("Desk.echo", 2)))
            await asyncio.sleep(0)
            tasks.clear()

    client, tasks = site.async_client(), []
    run(main())
    before = open_files()
    gc.disable()  # a program that rarely collects must not run out of descriptors either
    try:
        for _ in range(10):
            run(main())
        wait_until(lambda: len(open_files()) <= len(before), WAIT_S / 2)
    finally:
        gc.enable()
    assert not [each for each in leaked_files(before) if "socket" in each]


@pytest.mark.slow
def test_a_loop_goes_on_with_a_new_connection(site, desk, run):
    """The new socket may get the number of the old one, which the loop has watched."""

    async def main():
        for number in range(5):
            assert await client.call("Desk.echo", number) == number
            site.served.faults.drop(times=1)
            with pytest.raises(RpcError, match="UNAVAILABLE"):
                await client.call("Desk.echo", number)

    client = site.async_client()
    run(main())


def test_deadlines_and_cancels_end_awaited_calls(site, desk, run):
    async def main():
        with pytest.raises(RpcError) as caught:
            await client.call("Desk.hold", timeout_s=0.05)
        assert caught.value.code is StatusCode.DEADLINE_EXCEEDED
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.call("Desk.hold"), 0.05)
        pending = connection_of(client).pending
        assert pending.calls == pending.awaited == {}

    client = site.async_client()
    run(main())


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize("wire", ["prpc"])  # the only protocol with heartbeats
def test_heartbeats_go_on_while_the_loop_is_blocked(site, run, monkeypatch):
    def counted(self):
        pings.append(None)
        return ping(self)

    async def main():
        held = asyncio.ensure_future(client.call("Desk.hold"))
        await asyncio.to_thread(desk.entered.wait, WAIT_S)
        pings.clear()
        wait_until(lambda: len(pings) > 4)  # longer than either end lets the other be silent
        desk.release.set()
        return await held

    ping, pings = Connection.ping, []
    monkeypatch.setattr(Connection, "ping", counted)
    server = site.serve(desk := Desk(), client_timeout_s=0.9).server
    client = site.async_client(retries_max=0)
    assert run(main())
    assert (server.statistics().accepted, server.statistics().timed_out) == (1, 0)
