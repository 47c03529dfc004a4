"""While calls only wait, no thread of the client wakes, except for heartbeats."""

import asyncio
import errno
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

import libevrpc.grpc
from libevrpc import RpcError, StatusCode, aio
from libevrpc.balancing.balancers import RoundRobinBalancer
from unit_test.support.net import dead_address

pytestmark = pytest.mark.virtual

HOLD_S = 100.0
WATCHED_S = 60.0
HEARTBEATS = 6
"""Within `WATCHED_S`. The loop wakes to send each one, and the reader to read its answer."""
CROWD = 5
RARE_DIALS = [("grpc.initial_reconnect_backoff_ms", 86_400_000)]
"""The pause after a failed dial is a random part of this time."""


class Slow:
    async def wait(self, span_s=HOLD_S):
        await asyncio.sleep(span_s)
        return 7

    async def items(self):
        yield await self.wait()


WAYS = {
    "blocking": lambda client: client.call("Slow.wait"),
    "future": lambda client: client.future("Slow.wait").result(),
    "stream": lambda client: sum(client.stream("Slow.items")),
    "broadcast": lambda client: sum(client.broadcast("Slow.wait").values()),
}


@pytest.fixture
def slow(serve):
    serving = serve(client_timeout_s=3 * WATCHED_S / HEARTBEATS)
    serving.server.add_object(Slow())
    return serving


@pytest.fixture
def callers():
    with ThreadPoolExecutor(CROWD, "caller") as pool:
        yield pool


def assert_asleep(world, heartbeats=HEARTBEATS):
    world.advance(6.0 + WATCHED_S / HEARTBEATS)  # the next answer may change who reads
    wakeups = world.wakeups_within(WATCHED_S)
    of_callers = sum(count for name, count in wakeups.items() if name.startswith("caller"))
    assert of_callers + wakeups.get("libevrpc-client", 0) <= 2 * heartbeats


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, CROWD])
@pytest.mark.parametrize("way", WAYS)
def test_threads_sleep_until_their_replies_arrive(world, slow, callers, way, count):
    client = slow.client(timeout_s=2 * HOLD_S)
    with world.takes(HOLD_S, within_s=0.05):
        calls = [callers.submit(WAYS[way], client) for _ in range(count)]
        assert_asleep(world)
        assert [each.result() for each in calls] == [7] * count


@pytest.mark.parametrize("count", [1, CROWD])
def test_an_asyncio_loop_sleeps_until_its_replies_arrive(world, slow, callers, count):
    async def run():
        async with aio.RpcClient(slow.address, timeout_s=2 * HOLD_S) as client:
            return await asyncio.gather(*(client.call("Slow.wait") for _ in range(count)))

    calls = callers.submit(asyncio.run, run())
    assert_asleep(world)
    assert calls.result() == [7] * count


def test_a_long_call_sleeps_again_after_short_calls_beside_it(world, slow, callers):
    client = slow.client(timeout_s=2 * HOLD_S)
    long_call = callers.submit(client.call, "Slow.wait")
    for span_s in (0.0, 0.3, 0.5, 0.7, 0.0, 2.0):
        with world.takes(span_s):
            client.call("Slow.wait", span_s)
        world.advance(span_s)
    assert_asleep(world)
    assert long_call.result() == 7


@pytest.fixture
def block_loop(world, slow):
    """Give a function after which another client's callback blocks the background loop."""
    released = threading.Event()
    other = slow.client()

    def block():
        other.future("Slow.wait", 0.0).add_done_callback(lambda _: released.wait(HOLD_S))
        world.settle()

    yield block
    released.set()


def no_descriptor(_):
    raise OSError(errno.EMFILE, "too many open files")


@pytest.mark.parametrize("eventfd", [os.eventfd, no_descriptor])
def test_long_calls_need_no_loop(world, slow, callers, block_loop, monkeypatch, eventfd):
    monkeypatch.setattr(os, "eventfd", eventfd)
    client = slow.client(timeout_s=8.0)
    client.call("Slow.wait", 0.0)
    block_loop()
    with world.takes(6.0):
        calls = [callers.submit(client.call, "Slow.wait", span_s) for span_s in (2.0, 6.0, 4.0)]
        assert [each.result() for each in calls] == [7, 7, 7]


def test_the_pause_of_a_coroutine_needs_no_other_loop(world, slow, block_loop):
    class Choosy(RoundRobinBalancer):
        def _pick_(self, *given):
            return None

    async def run():
        target = f"list://{slow.address},{dead_address()}"
        async with aio.RpcClient(target, balancer=Choosy) as client:
            with world.takes(0.1), pytest.raises(RpcError, match="no server"):
                await client.call("Slow.wait", timeout_s=0.1)

    block_loop()
    asyncio.run(run())


def test_the_loop_reads_again_after_a_long_read(world, slow):
    with libevrpc.grpc.channel(slow.address, wire="prpc") as channel:
        states = []
        channel.subscribe(states.append)
        world.link(slow.address).delay_s = 1.0
        with pytest.raises(grpc.RpcError, match="UNIMPLEMENTED"):
            channel.unary_unary("/Slow/missing")(b"")
        world.settle()
        assert states[-1] is grpc.ChannelConnectivity.READY
        world.link(slow.address).disconnect()
        world.advance(0.2)
        assert states[-1] is not grpc.ChannelConnectivity.READY


def test_a_long_read_keeps_its_deadline(world, slow):
    client = slow.client()
    client.call("Slow.wait", 0.0)
    world.link(slow.address).cut()
    with world.takes(3.0), pytest.raises(RpcError, match="no reply") as caught:
        client.call("Slow.wait", timeout_s=3.0)
    assert caught.value.code is StatusCode.DEADLINE_EXCEEDED


@pytest.mark.parametrize("count", [1, CROWD])
def test_calls_sleep_until_a_server_is_ready(world, callers, count):
    with libevrpc.grpc.channel(dead_address(), options=RARE_DIALS) as channel:
        method = channel.unary_unary("/Slow/wait")
        calls = [callers.submit(method, b"", wait_for_ready=True) for _ in range(count)]
        calls += [method.future(b"", wait_for_ready=True) for _ in range(count)]
        assert_asleep(world, heartbeats=0)
        assert not any(each.done() for each in calls)
    with world.takes(0.0):
        assert {each.exception().code() for each in calls} == {grpc.StatusCode.CANCELLED}


@pytest.mark.slow
def test_a_token_that_is_refused_late_ends_the_wait(world, serve, tmp_path):
    token = tmp_path / "token"
    token.touch(0o600)
    token.write_text("a" * 20)
    address = serve(token_file=str(token)).address
    wrong = tmp_path / "wrong"
    wrong.touch(0o600)
    wrong.write_text("b" * 20)
    world.link(address).cut()
    with libevrpc.grpc.channel(address, wire="prpc", token_file=wrong) as channel:
        call = channel.unary_unary("/Foo/Sum").future(b"", wait_for_ready=True)
        world.advance(30.0)
        assert not call.done()
        world.link(address).mend()
        assert call.exception(60.0).code() is grpc.StatusCode.UNAUTHENTICATED


def test_a_cancelled_wait_frees_its_request_at_once(world):
    freed = threading.Event()

    class Request(bytes):
        def __del__(self):
            freed.set()

    with libevrpc.grpc.channel(dead_address(), options=RARE_DIALS) as channel:
        call = channel.unary_unary("/Slow/wait").future(Request(), wait_for_ready=True)
        world.advance(10.0)
        assert not freed.is_set()
        assert call.cancel()
        world.settle()
        assert freed.is_set()


def test_a_call_pauses_while_its_balancer_chooses_no_server(world, serve):
    asked = []

    class Choosy(RoundRobinBalancer):
        def _pick_(self, *given):
            asked.append(given)
            assert len(asked) < 20

    one = serve()
    client = one.client(f"list://{one.address},{serve().address}", balancer=Choosy)
    with world.takes(0.1), pytest.raises(RpcError, match="no server"):
        client.call("Foo.Sum", 1, timeout_s=0.1)
