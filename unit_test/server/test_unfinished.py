"""A call is work until it has ended and its handler has returned, and a stop waits for all work."""

import asyncio
import logging
import threading

import pytest

import libevrpc
from libevrpc import RpcClient, StatusCode
from unit_test.support.pages import report, samples
from unit_test.support.rpc import WAIT_S, Foo

pytestmark = pytest.mark.virtual


class Jobs:
    def __init__(self):
        self.done = []
        self._one_at_a_time = asyncio.Lock()

    def plain(self, span_s):
        threading.Event().wait(span_s)
        self.done.append(span_s)

    @libevrpc.batched(size_max=1)
    def batched(self, spans_s):
        return [self.plain(each) for each in spans_s]

    async def awaited(self, span_s):
        async with self._one_at_a_time:
            await asyncio.sleep(span_s)
        self.done.append(span_s)

    async def slow_to_cancel(self, span_s):
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(span_s - 1)
            self.done.append(span_s)

    def early(self, span_s, controller):
        controller.defer().reply(None)
        self.plain(span_s)

    def forgets(self, controller):
        self.done.append(controller.defer())

    def stop(self):
        self.server.stop(60)


@pytest.fixture
def jobs(rpc_serve):
    made = Jobs()
    made.server = rpc_serve(made, workers=1).server
    with RpcClient(made.server.address, timeout_s=60) as made.client:
        yield made


def counts_of(server):
    counts = server.statistics()
    return counts.in_flight, counts.unfinished


@pytest.mark.slow
@pytest.mark.parametrize("method", ["plain", "batched", "awaited"])
@pytest.mark.parametrize("closes", [False, True])
def test_a_stop_runs_every_one_way_call(world, jobs, caplog, method, closes):
    jobs.client.timeout_s = 1
    for _ in range(10):
        jobs.client.oneway(f"Jobs.{method}", 2)
    if closes:
        jobs.client.close()  # It waits for 1 s.
        caplog.clear()
    else:
        world.advance(1)
    with world.takes(20 - 1, within_s=0.05):
        jobs.server.stop(30)
    assert (jobs.done, caplog.text) == ([2] * 10, "")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["plain", "batched", "slow_to_cancel", "early"])
def test_a_stop_waits_for_a_handler_whose_call_has_ended(world, jobs, caplog, method):
    jobs.client.future(f"Jobs.{method}", 12, timeout_s=1)
    world.advance(2)
    assert counts_of(jobs.server) == (0, 1)
    assert report(jobs.server.address, "/status")["unfinished"] == 1
    assert samples(jobs.server.address)["server_calls_unfinished",] == 1
    with world.takes(12 - 2, within_s=0.05):
        jobs.server.stop(40)
    assert (jobs.done, counts_of(jobs.server), caplog.text) == ([12], (0, 0), "")


def test_a_stop_sleeps_while_it_waits(world, jobs):
    jobs.client.future("Jobs.plain", 30, timeout_s=1)
    world.advance(2)
    jobs.client.close()
    threading.Thread(target=jobs.server.stop, args=[40]).start()
    world.advance(2)
    assert sum(world.wakeups_within(20).values()) <= 1  # the timer of the closed connection


def test_a_stop_does_not_wait_a_second_time_for_a_handler_whose_caller_has_left(
    world, jobs, caplog
):
    jobs.client.future("Jobs.plain", 60, timeout_s=1)
    world.advance(2)
    with world.takes(10 + 1, within_s=0.05):
        jobs.server.stop(10)
    assert caplog.messages[0].endswith("calls=1: 1 of Jobs.plain (started)")


def test_a_deferred_one_way_call_expires_although_its_connection_has_closed(world, jobs):
    jobs.client.oneway("Jobs.plain", 3, timeout_s=1)
    jobs.client.oneway("Jobs.forgets", timeout_s=1)
    jobs.client.timeout_s = 0.01  # for which the close waits
    jobs.client.oneway("Jobs.plain", 0)
    jobs.client.close()
    world.advance(4)
    assert (len(jobs.done), counts_of(jobs.server)) == (3, (0, 1))
    world.advance(3)
    assert counts_of(jobs.server) == (0, 0)


def test_a_drain_waits_for_all_work(world, jobs):
    jobs.client.future("Jobs.plain", 12, timeout_s=1)
    world.advance(2)
    assert not jobs.server.drain(force=True, wait_s=5)
    with world.takes(12 - 7, within_s=0.3):
        assert jobs.server.drain(force=True, wait_s=60)


def test_a_handler_that_stops_its_server_waits_only_for_the_other_work(world, rpc_serve):
    jobs = Jobs()
    jobs.server = rpc_serve(jobs).server
    with RpcClient(jobs.server.address, timeout_s=0.01) as client:
        client.future("Jobs.plain", 8, timeout_s=1)
        world.advance(2)
        client.oneway("Jobs.stop")
    with world.takes(8 - 2, within_s=0.05):
        jobs.server.wait()


def test_a_stop_logs_exactly_the_work_that_it_cuts_off_and_starts_none_of_it_later(
    world, jobs, caplog
):
    jobs.client.timeout_s = 0.01
    for _ in range(10):
        jobs.client.oneway("Jobs.plain", 2)
    jobs.client.oneway("Jobs.awaited", 30)
    jobs.client.close()
    caplog.clear()
    with world.takes(2 + 5 + 1, within_s=0.05):
        jobs.server.stop(2)
    world.advance(30)
    [record] = caplog.records
    assert record.levelname == "WARNING"
    when, kinds = record.message.split(": ")
    assert when.endswith("after drain_s = 2 calls=7")
    assert kinds.startswith("5 of Jobs.plain (not started, one-way), ")
    assert "1 of Jobs.awaited (started, one-way)" in kinds
    assert len(jobs.done) == 5


def test_a_one_way_call_that_expires_is_logged(world, jobs, caplog):
    jobs.client.oneway("Jobs.awaited", 3, timeout_s=1)
    world.advance(2)
    assert "one-way calls were given up at their deadline method=Jobs.awaited" in caplog.text


@pytest.mark.parametrize(("style", "level"), [("future", "INFO"), ("oneway", "WARNING")])
def test_a_stop_without_a_drain_warns_only_of_calls_that_no_caller_misses(
    world, jobs, caplog, style, level
):
    caplog.set_level(logging.INFO, "libevrpc.server.threads")
    getattr(jobs.client, style)("Jobs.plain", 9)
    world.settle()
    jobs.server.stop(0)
    assert [each.levelname for each in caplog.records if "cuts off" in each.message] == [level]


@pytest.mark.parametrize("method", ["plain", "batched", "awaited"])
def test_every_end_of_a_call_leaves_no_work(world, jobs, method):
    name = f"Jobs.{method}"
    running = jobs.client.future(name, 3)
    expired = jobs.client.future(name, 0, timeout_s=1)
    cancelled = jobs.client.future(name, 0)
    failed = jobs.client.future(name, "no number")
    with RpcClient(jobs.server.address) as leaving:
        leaving.future(name, 0)
        world.advance(0.5)
    cancelled.cancel()
    world.advance(1)
    assert counts_of(jobs.server) == (2, 2)
    assert running.result() is None
    assert expired.exception().code is StatusCode.DEADLINE_EXCEEDED
    assert failed.exception().code is StatusCode.UNKNOWN
    assert (jobs.done, counts_of(jobs.server)) == ([3], (0, 0))


def test_a_handler_inherits_no_time_once_its_caller_has_reported_the_expiry(world, rpc_serve):
    backend, nested = rpc_serve(Foo()), []

    class Front:
        def work(self, controller):
            controller.wait_cancelled(WAIT_S)
            nested.append(backend.client.future("Foo.add", 1))

    front = rpc_serve(Front())
    link = world.link(front.address)
    link.delay_s = 0.2  # So the server's own deadline is later than that of its caller.
    call = front.client.future("Front.work", timeout_s=2)
    world.advance(1.5)
    link.delay_s = 0.0
    assert call.exception().code is StatusCode.DEADLINE_EXCEEDED
    world.advance(1)
    assert "inherited" in nested[0].exception().text
