"""A stopping server returns the calls that it may not finish, if their clients have another."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from libevrpc import Balancer, RpcClient, RpcError, RpcServer, StatusCode, aio
from libevrpc.gen.internal_pb2 import RecallRequest
from libevrpc.protocols.prpc import server as prpc_server
from libevrpc.protocols.prpc.extensions import ONEWAY_FIELD, late_field, read_late
from unit_test.support.rpc import WAIT_S, Raw, pool_of, wait_until

pytestmark = pytest.mark.virtual
DRAIN_S = 3.0


class Work:
    def __init__(self):
        self.ran, self.held, self.release = [], threading.Event(), threading.Event()

    def hold(self):
        self.held.set()
        self.release.wait()

    def run(self, number):
        self.ran.append(number)
        return number


class Node:
    """A server with one worker."""

    def __init__(self, **settings):
        self.work, self.server = Work(), RpcServer("127.0.0.1:0", workers=1, **settings)
        self.server.add_object(self.work)
        self.server.start()
        self.raw = Raw(self.server.address)
        self._stopper = threading.Thread(target=self.server.stop, args=(DRAIN_S,))

    def block(self):
        self.raw.call("Work.hold", b"[]", content_type=1, timeout_ms=60_000)
        assert self.work.held.wait(WAIT_S)
        return self

    def stop_with(self, waiting):
        wait_until(lambda: self.server.statistics().waiting == waiting)
        self._stopper.start()
        wait_until(lambda: all(each.calls.stopping for each in pool_of(self.server)))

    def close(self):
        self.work.release.set()
        self.raw.close()
        self.server.stop(0.0)
        wait_until(lambda: not self._stopper.is_alive())


@pytest.fixture
def node():
    """Give a function that starts servers, which end with the test."""
    nodes = []
    yield lambda **settings: nodes.append(Node(**settings)) or nodes[-1]
    for each in nodes:
        each.close()


def client_of(*nodes, kind=RpcClient, **settings):
    """Return a client that prefers the first server."""

    class First(Balancer):
        def choose(self, ready, now_s):
            return min(ready, key=lambda each: addresses.index(each.address))

    addresses = [each.server.address for each in nodes]
    return kind("list://" + ",".join(addresses), balancer=First, timeout_s=30.0, **settings)


def start(client, count):
    return [client.future("Work.run", number) for number in range(count)]


def succeed(futures):
    return [each.result(WAIT_S) for each in futures] == list(range(len(futures)))


def test_waiting_calls_run_once_on_another_server(node, monkeypatch):
    monkeypatch.setattr(prpc_server, "LATE_IDS_MAX", 7)
    first, second = node().block(), node()
    with client_of(first, second) as client, ThreadPoolExecutor() as callers:
        futures = [*start(client, 20), callers.submit(client.call, "Work.run", 20)]
        first.stop_with(21)
        assert succeed(futures)
    first.close()
    assert (first.work.ran, sorted(second.work.ran)) == ([], list(range(21)))


def test_a_coroutine_is_recalled(node):
    first, second = node().block(), node()

    async def main():
        async with client_of(first, second, kind=aio.RpcClient) as client:
            await asyncio.gather(client.call("Work.run", 7), asyncio.to_thread(first.stop_with, 1))

    asyncio.run(main())
    assert second.work.ran == [7]


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["alone", "no retries", "dead", "stopping", "grpc"])
def test_calls_stay_if_their_client_cannot_run_them_elsewhere(world, node, reason):
    first, second = node().block(), node()
    settings = {"no retries": {"retries_max": 0}, "grpc": {"wire": "grpc"}}.get(reason, {})
    with client_of(*[first] if reason == "alone" else [first, second], **settings) as client:
        futures = start(client, 3)
        if reason == "dead":
            second.close()
        elif reason == "stopping":  # its port is still open, so that it answers pings
            for thread in pool_of(second.server):
                assert thread.drain().wait(WAIT_S)
        first.stop_with(3)
        world.advance(DRAIN_S - 0.05)
        first.work.release.set()
        assert succeed(futures)
    assert first.work.ran == [0, 1, 2]


@pytest.mark.parametrize("reason", ["lacks the service", "fails"])
def test_calls_stay_if_the_other_server_is_known_to_be_unable(world, node, reason):
    first, second = node().block(), node()
    with client_of(first, second) as client:
        futures, router = start(client, 3), client._route_("Work")[0]
        other = next(each for each in router.endpoints() if each.address == second.server.address)
        if reason == "fails":
            router.failed(other, RpcError(StatusCode.UNKNOWN, "no database"), 0.0, 0.0, False)
        else:
            router.note_lacking(other, "Work", world.now_s)
        first.stop_with(3)
        world.advance(DRAIN_S - 0.05)
        first.work.release.set()
        assert succeed(futures)
    assert first.work.ran == [0, 1, 2]


def test_broadcasts_and_one_way_calls_stay(node):
    first, second = node().block(), node()
    with client_of(first, second) as client, ThreadPoolExecutor() as callers:
        futures = start(client, 1)
        client.oneway("Work.run", 1)
        everywhere = callers.submit(client.broadcast, "Work.run", 2)
        first.stop_with(3)
        assert succeed(futures)
        first.work.release.set()
        assert list(everywhere.result(WAIT_S).values()) == [2, 2]
    assert (first.work.ran, sorted(second.work.ran)) == ([1, 2], [0, 2])


def test_a_recall_needs_no_retry_left(node):
    dead, first, second = node(), node().block(), node()
    with client_of(dead, first, second, retries_max=1) as client:
        dead.close()
        futures = start(client, 1)
        first.stop_with(1)
        assert succeed(futures)


def test_recalled_calls_wait_for_room_on_a_full_server(node):
    first, second = node().block(), node(queue_max=1).block()
    with client_of(first, second, retries_max=1, retry_budget_percent=0) as client:
        futures = start(client, 3)
        first.stop_with(3)
        wait_until(lambda: second.server.statistics().refused >= 3)
        second.work.release.set()
        assert succeed(futures)


def test_only_a_stopping_server_returns_calls_and_only_those_that_wait(node):
    first = node().block()
    raw, recall = first.raw, RecallRequest(correlation_ids=[1, 2, 3, 99]).SerializeToString()
    raw.call("Work.run", b"[2]", 2, content_type=1)
    raw.call("Work.run", b"[3]", 3, content_type=1, user_fields={ONEWAY_FIELD: "1"})
    wait_until(lambda: first.server.statistics().waiting == 2)
    raw.call("evrpc.Internal.Recall", recall, 4)
    assert raw.next_reply().correlation_id == 4
    first.stop_with(2)
    raw.call("evrpc.Internal.Recall", recall, 5)
    replies = [raw.next_reply(), raw.next_reply()]
    first.work.release.set()
    replies.append(raw.next_reply())
    outcomes = [(each.correlation_id, each.error_code) for each in replies]
    assert outcomes == [(2, 2003), (5, 0), (1, 0)]
    wait_until(lambda: first.work.ran == [3])


def test_a_notice_is_read_unless_it_is_invalid():
    late = read_late(late_field([4, 9], 1.5))
    assert (late.correlation_ids, late.drain_s) == ((4, 9), 1.5)
    assert read_late(late_field([4], float("inf")))
    assert not any(map(read_late, ["", "5 x", "9" * 400]))
