"""Heartbeats keep a quiet connection alive, and end one whose other side has vanished."""

import pytest

from libevrpc import RpcError

pytestmark = pytest.mark.virtual


class Sleeper:
    def __init__(self):
        self.cancelled = []

    def sleep(self, span_s, controller):
        self.cancelled.append(controller.wait_cancelled(span_s))
        return span_s


@pytest.fixture(params=["blocking", "future"])
def sleep(request):
    def call(served, span_s):
        if request.param == "future":
            return served.client.future("Sleeper.sleep", span_s, timeout_s=600).result()
        return served.client.call("Sleeper.sleep", span_s, timeout_s=600)

    return call


def test_a_connection_outlives_a_long_call_and_a_long_pause(world, rpc_serve, sleep):
    served = rpc_serve(Sleeper())
    assert sleep(served, 70) == 70
    world.advance(100)
    assert sleep(served, 0) == 0
    assert world.link(served.address).connections == 1


@pytest.mark.parametrize("timeout_s", [3, 30])
def test_a_client_gives_up_a_silent_server_after_that_servers_time_out(
    world, rpc_serve, sleep, timeout_s
):
    served = rpc_serve(Sleeper(), client_timeout_s=timeout_s)
    sleep(served, 0)
    world.link(served.address).cut()
    silence = pytest.raises(RpcError, match="UNAVAILABLE.*stopped answering heartbeats")
    with world.takes(timeout_s, within_s=0.3), silence:
        sleep(served, 0)
    world.link(served.address).mend()
    assert sleep(served, 1) == 1


def test_a_server_cancels_the_call_of_a_silent_client(world, rpc_serve):
    served = rpc_serve(sleeper := Sleeper())
    served.client.future("Sleeper.sleep", 500, timeout_s=600)
    world.advance(41)  # one second after a heartbeat
    world.link(served.address).cut()
    world.advance(28.5)
    assert sleeper.cancelled == []
    world.advance(1)
    assert sleeper.cancelled == [True]
    assert served.server.statistics().timed_out == 1


def test_a_cut_that_delays_two_heartbeats_ends_nothing(world, rpc_serve):
    served = rpc_serve(Sleeper())
    future = served.client.future("Sleeper.sleep", 100, timeout_s=600)
    world.advance(11)
    world.link(served.address).cut()
    world.advance(28)
    world.link(served.address).mend()
    assert future.result() == 100


def test_heartbeats_survive_a_round_trip_that_is_longer_than_their_interval(
    world, rpc_serve, sleep
):
    served = rpc_serve(Sleeper())
    sleep(served, 1)
    world.link(served.address).delay_s = 7
    with world.takes(74):
        assert sleep(served, 60) == 60
