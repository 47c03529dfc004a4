"""Hedging: an idempotent call that is late gets a second try on another server."""

import asyncio
import gc
from contextlib import ExitStack

import pytest

from libevrpc import Balancer, ClientController, RpcClient, RpcError, StatusCode, aio
from libevrpc.client.attempts import Attempts
from unit_test.support.rpc import wait_until

pytestmark = pytest.mark.virtual


class Replica:
    """Answers after `takes_s`, and notes how and when each of its calls has ended."""

    def __init__(self, world, takes_s, fails=False):
        self._world = world
        self._began_s = world.now_s
        self._takes_s = takes_s
        self._fails = fails
        self.ends = []

    def ask(self, controller):
        end = "cancelled" if controller.wait_cancelled(self._takes_s) else "answered"
        self.ends.append((end, round(self._world.now_s - self._began_s, 2)))
        if self._fails:
            raise RpcError(StatusCode.NOT_FOUND, f"failed after {self._takes_s} s")
        return self._takes_s


@pytest.fixture
def client_of(rpc_serve, wire):
    """Give a function that returns a client which tries replicas in order, and hedges after 1 s."""

    def make(*replicas, kind=RpcClient):
        class InOrder(Balancer):
            def choose(self, ready, now_s):
                return min(ready, key=lambda each: addresses.index(each.address))

        for each in replicas:
            each.address = rpc_serve(each, workers=60).address
        addresses = [each.address for each in replicas]
        target = "list://" + ",".join(addresses)
        return kind(target, wire=wire, balancer=InOrder, hedge_after_s=1, timeout_s=8)

    return make


@pytest.fixture(params=["blocking", "future", "awaited"])
def ask(request, world, client_of):
    """Give a function that makes one call. Its client stays open, since a close cancels too."""

    def call(*replicas, **options):
        options.setdefault("idempotent", True)
        if request.param == "awaited":
            client = client_of(*replicas, kind=aio.RpcClient)
            stack.callback(lambda: asyncio.run(client.close()))
            return asyncio.run(client.call("Replica.ask", **options))
        client = stack.enter_context(client_of(*replicas))
        if request.param == "future":
            return client.future("Replica.ask", **options).result()
        return client.call("Replica.ask", **options)

    with ExitStack() as stack:
        yield call


@pytest.mark.slow
@pytest.mark.parametrize(("times_s", "winner"), [((6, 2), 1), ((3, 6), 0)])
def test_the_first_answer_wins_and_the_other_try_is_cancelled(world, ask, times_s, winner):
    replicas = [Replica(world, each) for each in (*times_s, 0)]
    controller = ClientController()
    with world.takes(3):
        assert ask(*replicas, controller=controller) == times_s[winner]
    world.advance(10)
    assert controller.peer == replicas[winner].address
    assert replicas[1 - winner].ends == [("cancelled", 3)]
    assert replicas[2].ends == []


@pytest.mark.slow
@pytest.mark.parametrize(("first_fails", "answer_s"), [(True, 5), (False, 4)])
def test_a_failed_try_leaves_the_call_to_the_other(world, ask, first_fails, answer_s):
    replicas = [Replica(world, 4), Replica(world, 2, fails=True)]
    if first_fails:
        replicas.reverse()
    with world.takes(answer_s):
        assert ask(*replicas) == 4


@pytest.mark.slow
def test_the_call_fails_with_the_last_of_its_tries(world, ask):
    with world.takes(4), pytest.raises(RpcError, match="failed after 4 s"):
        ask(Replica(world, 4, fails=True), Replica(world, 1, fails=True))


@pytest.mark.slow
def test_both_tries_have_the_deadline_of_the_call(world, ask):
    replicas = [Replica(world, 60), Replica(world, 60)]
    with world.takes(8), pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
        ask(*replicas)
    world.advance(1)
    assert [each.ends for each in replicas] == [[("cancelled", 8)]] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("times_s", "idempotent"),
    [((0.9, 0), True), ((3, 0), False), ((3,), True)],
    ids=["in time", "not idempotent", "no other server"],
)
def test_some_calls_get_no_second_try(world, ask, times_s, idempotent):
    replicas = [Replica(world, each) for each in times_s]
    assert ask(*replicas, idempotent=idempotent) == times_s[0]
    world.advance(10)
    assert sum(len(each.ends) for each in replicas) == 1


def test_a_cancellation_ends_both_tries(world, client_of):
    replicas = [Replica(world, 6), Replica(world, 6)]
    with client_of(*replicas) as client:
        future = client.future("Replica.ask", idempotent=True)
        world.advance(2)
        assert future.cancel()
        world.advance(10)
    assert [each.ends for each in replicas] == [[("cancelled", 2)]] * 2


@pytest.mark.slow
def test_a_tenth_of_the_calls_and_one_more_may_be_hedged(world, client_of):
    with client_of(Replica(world, 3), Replica(world, 0)) as client:
        futures = [client.future("Replica.ask", idempotent=True) for _ in range(55)]
        assert [each.result() for each in futures].count(0) == 6


class Desk:
    def echo(self, value):
        return value

    def open(self, controller):
        controller.accept_stream("welcome").close()


def test_an_answered_request_is_freed_before_its_time_to_hedge(rpc_serve):
    def is_kept():
        calls = (each for each in gc.get_objects() if type(each) is Attempts)
        return any(each.options.settings.hedge_after_s == 600 for each in calls)

    with RpcClient(rpc_serve(Desk()).address, hedge_after_s=600) as client:
        assert client.call("Desk.echo", 1, idempotent=True) == 1
        wait_until(lambda: not is_kept())


def test_an_interceptor_sees_the_server_of_an_idempotent_raw_stream(rpc_serve):
    def note_peer(call):
        yield
        peers.append(call.controller.peer)

    peers, address = [], rpc_serve(Desk()).address
    with RpcClient(address, hedge_after_s=600, interceptors=[note_peer]) as client:
        client.open_stream("Desk.open", idempotent=True).close()
    assert peers == [address]
