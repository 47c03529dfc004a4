"""The calls of a slow key wait without using up the workers, so that other keys go on."""

import contextlib
import threading
from collections.abc import Iterator

import pytest

import libevrpc
from libevrpc import PerKey, RpcClient, StatusCode, testing

pytestmark = pytest.mark.virtual


@libevrpc.service(key="user")
class Chores:
    def __init__(self):
        self.ran = []
        self._values = PerKey(lambda user, fence: None)

    def run(self, user: str, number: int = 0, span_s: float = 0) -> int:
        with self._values.hold(user):
            self.ran.append(number)
            threading.Event().wait(span_s)
        return number

    def watch(self, user: str) -> Iterator[int]:
        yield self.run(user)


class Site:
    def __init__(self, world, stack, **settings):
        self._world, self.work = world, Chores()
        settings = {"workers": 4, "threads": 1, "call_timeout_max_s": 1000} | settings
        self.server = stack.enter_context(testing.serve(self.work, **settings)).server
        self.client = stack.enter_context(RpcClient(self.server.address, retries_max=0))

    def begin(self, *arguments, timeout_s=500):
        future = self.client.future("Chores.run", *arguments, timeout_s=timeout_s)
        self._world.advance(0.01)
        return future

    def slow_with_line(self, count, **options):
        """Return a call that holds a key for 10 s, and those that wait for it."""
        first = self.begin("slow", 0, 10)
        return first, [self.begin("slow", each, **options) for each in range(1, count + 1)]

    def require_quick_call(self):
        with self._world.takes(0, within_s=0.05):
            assert self.client.call("Chores.run", "quick", -1, timeout_s=1) == -1


@pytest.fixture
def start(world):
    with contextlib.ExitStack() as stack:
        yield lambda **settings: Site(world, stack, **settings)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 3, 8])
def test_a_slow_key_leaves_a_worker_to_others_and_keeps_its_order(start, workers):
    site = start(workers=workers)
    first, waiting = site.slow_with_line(12)
    site.require_quick_call()
    assert [each.result() for each in (first, *waiting)] == [*range(13)]
    assert site.work.ran[:3] == [0, -1, 1]


def test_the_streams_of_a_slow_key_leave_a_worker_to_others(world, start):
    site = start()
    site.begin("slow", 0, 10)
    streams = [site.client.stream("Chores.watch", "slow", timeout_s=500) for _ in range(12)]
    world.advance(0.1)
    site.require_quick_call()
    assert [list(each) for each in streams] == [[0]] * 12


@pytest.mark.slow
@pytest.mark.parametrize("end", ["expire", "cancel"])
def test_calls_that_end_in_a_line_never_run_and_block_nobody(world, start, end):
    site = start(concurrency_max="*=4")
    first, waiting = site.slow_with_line(8, timeout_s=2 if end == "expire" else 500)
    last = site.begin("slow", 99)
    for each in waiting if end == "cancel" else ():
        each.cancel()
    world.advance(3)
    assert site.server.statistics().unfinished == 2
    assert (first.result(), last.result(), site.work.ran) == (0, 99, [0, 99])
    assert [each.result() for each in site.slow_with_line(8)[1]] == [*range(1, 9)]


@pytest.mark.slow
def test_a_line_is_limited_by_queue_max(start):
    site = start(queue_max=3)
    _, waiting = site.slow_with_line(10)
    assert waiting[-1].exception().code is StatusCode.RESOURCE_EXHAUSTED
    assert "wait for this key" in waiting[-1].exception().text
    site.require_quick_call()
    assert [each.result() for each in waiting[:4]] == [1, 2, 3, 4]


@pytest.mark.slow
def test_a_client_that_leaves_takes_its_calls_out_of_the_line(world, start):
    site = start()
    site.slow_with_line(8)
    site.client.close()
    world.advance(11)
    assert (site.work.ran, site.server.statistics().unfinished) == ([0], 0)


def test_a_stop_lets_a_line_finish(start):
    site = start()
    _, waiting = site.slow_with_line(8)
    site.server.stop(20)
    assert [each.result() for each in waiting] == [*range(1, 9)]


@pytest.mark.slow
def test_a_stop_after_drain_s_ends_a_line(world, start):
    site = start()
    _, waiting = site.slow_with_line(8)
    site.server.stop(1)
    world.advance(10)
    assert all(each.exception() for each in waiting)
    assert site.work.ran == [0]


@pytest.mark.slow
def test_one_way_calls_wait_in_a_line_and_run_once(world, start):
    site = start()
    site.begin("slow", 0, 2)
    for number in range(1, 9):
        site.client.oneway("Chores.run", "slow", number, timeout_s=100)
    world.advance(3)
    assert sorted(site.work.ran) == [*range(9)]


@pytest.mark.slow
def test_calls_that_expire_for_a_slow_key_cost_other_keys_no_call(world, start):
    site = start()
    site.begin("slow", 0, 20)
    for _ in range(60):
        for _ in range(3):
            site.begin("slow", timeout_s=0.5)
        site.require_quick_call()
    world.advance(20)
    assert site.work.ran.count(-1) == 60
