"""A stop takes as long as the calls need, and loses none that is on its way over a slow link."""

import threading

import pytest

from libevrpc import RpcClient, StatusCode

pytestmark = [pytest.mark.virtual, pytest.mark.parametrize("wire", ["prpc", "grpc"])]


class Jobs:
    def __init__(self):
        self.ran = []

    def run(self, number, span_s, controller):
        self.ran.append(number)
        controller.wait_cancelled(span_s)
        return number

    def blob(self, size):
        return bytes(size)


def test_a_stop_ends_with_the_last_call(world, rpc_serve, wire):
    served = rpc_serve(Jobs())
    with RpcClient(served.address, wire=wire) as client:
        futures = [client.future("Jobs.run", each, each) for each in (2, 4)]
        world.advance(1)
        with world.takes(3, within_s=0.02):
            served.server.stop(60)
        assert [each.result() for each in futures] == [2, 4]


def test_the_end_of_the_drain_fails_only_the_calls_that_still_run(world, rpc_serve, wire):
    served = rpc_serve(jobs := Jobs())
    with RpcClient(served.address, wire=wire, timeout_s=60) as client:
        in_time, late = (client.future("Jobs.run", each, each) for each in (2.9, 3.1))
        world.settle()
        with world.takes(3):
            served.server.stop(3)
        assert in_time.result() == 2.9
        assert late.exception().code is StatusCode.UNAVAILABLE
    assert jobs.ran == [2.9, 3.1]


@pytest.mark.slow
def test_a_stop_waits_for_a_reply_that_leaves_slowly(world, rpc_serve, wire):
    served = rpc_serve(Jobs())
    world.link(served.address).bytes_per_s = 1e6
    with RpcClient(served.address, wire=wire) as client:
        future = client.future("Jobs.blob", 3_000_000)
        world.advance(0.1)
        served.server.stop(60)
        assert len(future.result()) == 3_000_000


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0.001, 0.04, 0.2])
def test_calls_that_cross_the_goaway_run_exactly_once(world, rpc_serve, wire, delay_s):
    jobs = Jobs()
    leaving, staying = rpc_serve(jobs), rpc_serve(jobs)
    world.link(leaving.address).delay_s = delay_s
    threading.Timer(1, leaving.server.stop, [10]).start()
    target = f"list://{leaving.address},{staying.address}"
    with RpcClient(target, wire=wire, balancer="round_robin") as client:
        futures = []
        for number in range(100):
            futures.append(client.future("Jobs.run", number, 0.05))
            world.advance(0.02)
        assert [each.result() for each in futures] == sorted(jobs.ran) == list(range(100))
    assert leaving.server.wait(0)
    assert leaving.server.statistics().calls >= 20
