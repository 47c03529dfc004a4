"""What a running server reports of its calls: successes, errors, faults, load and latency."""

import asyncio
import threading
from copy import copy
from dataclasses import replace

import pytest

from libevrpc import RpcClient, RpcError, StatusCode
from libevrpc.cluster.usage import RECENT_S, RecentCalls
from libevrpc.server.calls import endings
from libevrpc.server.monitoring import statistics
from libevrpc.server.monitoring.totals import ServiceMeter, ServiceTotals, read_totals
from unit_test.support.rpc import WAIT_S, pool_of, wait_until


class Shop:
    def __init__(self):
        self.entered, self.release = threading.Event(), threading.Event()

    def work(self):
        return 1

    def fail(self, code):
        raise RpcError(StatusCode[code], "as asked")

    def hold(self):
        self.entered.set()
        self.release.wait(WAIT_S)

    async def hold_async(self):
        await asyncio.Event().wait()

    def watch(self):
        yield 1
        self.hold()


class Inline:
    def __init__(self, shop):
        self._shop = shop

    def hold(self):
        self._shop.hold()


class Site:
    def __init__(self, served, shop):
        self.server, self.client, self.shop = served.server, served.client, shop
        workers = self.server.settings.workers
        self.sample = statistics.LoadSampler(self.server.statistics, workers, self.totals).sample

    def totals(self):
        pool = pool_of(self.server)
        return read_totals(pool, pool[0].calls.methods)

    def hold(self, method="Shop.hold", **options):
        future = self.client.future(method, **options)
        assert self.shop.entered.wait(WAIT_S)
        return future

    def counts(self, errors):
        """Return successes, errors and faults, once there have been so many errors."""
        wait_until(lambda: sum(e.errors for e in self.totals().services.values()) == errors)
        return self.sample().usage[2:]


@pytest.fixture
def start(rpc_serve, monkeypatch):
    monkeypatch.setattr(statistics, "SPAN_MIN_S", 0.0)
    monkeypatch.setattr(statistics, "_cpu_seconds", lambda: 0.0)
    monkeypatch.setattr(statistics, "_host_seconds", lambda: (0.0, 0.0))
    monkeypatch.setattr(statistics, "_folders", lambda *_: [])
    shop = Shop()
    yield lambda **settings: Site(rpc_serve(shop, **settings), shop)
    shop.release.set()


@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_mistakes_of_callers_are_errors_but_no_faults(start, wire):
    site = start()
    with RpcClient(site.server.address, wire=wire) as client:
        client.call("Shop.work")
        for words in (["fail", "INTERNAL"], ["fail", "NOT_FOUND"], ["work", 1], ["unknown"]):
            assert client.future(f"Shop.{words[0]}", *words[1:]).exception()
    assert site.counts(4) == (1, 4, 1)
    assert site.counts(4) == (0, 0, 0)


def test_a_call_counts_when_it_ends(start):
    site = start(workers=1)
    futures = site.hold(), site.client.future("Shop.hold")
    wait_until(lambda: site.server.statistics().waiting)
    sample = site.sample()
    assert (sample.usage.successes, sample.waiting, sample.recent_calls["Shop"].calls) == (0, 1, 0)
    site.shop.release.set()
    assert [each.result() for each in futures] == [None, None]
    assert site.counts(0) == (2, 0, 0)


def test_a_refusal_is_a_fault_at_a_limit_but_not_at_a_stop(start):
    site = start(concurrency_max="Shop.hold=1")
    site.hold()
    with RpcClient(site.server.address, retries_max=0) as client:
        assert "limit" in client.future("Shop.hold").exception().text
        assert site.counts(1) == (0, 1, 1)
        assert site.sample().recent_calls["Shop"] == RecentCalls(1, 1)
        for thread in pool_of(site.server):
            thread.calls.stopping = True
        assert "stopping" in client.future("Shop.hold").exception().text
    usage = site.sample().usage
    assert usage.errors > usage.faults == 0


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["prpc", "grpc"])
@pytest.mark.parametrize("method", ["hold", "hold_async"])
def test_a_call_that_times_out_is_a_fault(start, wire, method):
    site = start()
    with RpcClient(site.server.address, wire=wire) as client:
        client.call("Shop.work")
        assert client.future(f"Shop.{method}", timeout_s=1.0).exception()
        assert site.counts(1) == (1, 1, 1)


@pytest.mark.parametrize(("waited_s", "faults"), [(0.0, 0), (57.0, 1)])
def test_a_cancel_is_a_fault_only_near_the_deadline(start, monkeypatch, waited_s, faults):
    site, clock = start(), endings.monotonic_s
    site.client.call("Shop.work")
    future = site.hold(timeout_s=60.0)
    monkeypatch.setattr(endings, "monotonic_s", lambda: clock() + waited_s)
    future.cancel()
    assert site.counts(1) == (1, 1, faults)


def test_a_stream_that_runs_to_its_deadline_is_no_fault_and_has_no_latency(start):
    site = start()
    with pytest.raises(RpcError):
        list(site.client.stream("Shop.watch", timeout_s=1.0))
    assert site.counts(1) == (0, 1, 0)
    assert site.sample().recent_calls["Shop"] == RecentCalls(1, 1)


@pytest.mark.parametrize(
    ("service", "fast_calls", "load"), [("Shop", 0, 0.25), ("Shop", 300, 0.25), ("Inline", 0, 1.0)]
)
def test_a_handler_that_waits_is_load_wherever_it_runs(start, service, fast_calls, load):
    """After fast calls, the handler runs on a worker that the loop was handed over to."""
    site = start(workers=4, threads=2, inline_warn_s=WAIT_S)
    site.server.add_object(Inline(site.shop), inline=True)
    site.shop.release.set()
    for _ in range(fast_calls):
        site.client.call("Shop.hold")
    site.shop.release.clear()
    site.shop.entered.clear()
    future = site.hold(f"{service}.hold")
    wait_until(lambda: site.sample().utilisation == pytest.approx(load, rel=0.05))
    blocked_s = sum(site.totals().inline_s)
    site.shop.release.set()
    future.result()
    wait_until(lambda: site.sample().utilisation == 0.0)
    assert sum(site.totals().inline_s) >= blocked_s


def after(totals, *latencies_s):
    latency = copy(totals.latency)
    latency.counts = latency.counts.copy()
    totals = replace(totals, latency=latency)
    for each in latencies_s:
        totals.admitted += 1
        totals.ended += 1
        totals.latency.add(each)
    return totals


def test_recent_calls_are_those_of_the_last_minute():
    meter, totals = ServiceMeter(0.0), after(ServiceTotals(), *[0.002] * 98, 0.7, 0.7)
    for second in range(1, int(RECENT_S)):
        meter.measure(second, {"S": totals})
        assert meter.recent["S"] == RecentCalls(100, 0, 15_960, 1_000_000)
    totals = after(totals, 100.0)
    meter.measure(RECENT_S + 10.0, {"S": totals})
    assert meter.recent["S"] == RecentCalls(1, 0, 100_000_000, 0)


@pytest.mark.parametrize("ms", [101, 202, 250])
def test_the_mean_is_exact_and_p99_is_the_bound_of_its_bucket(ms):
    meter = ServiceMeter(0.0)
    meter.measure(1.0, {"S": after(ServiceTotals(), *[ms / 1000] * 10)})
    assert meter.recent["S"] == RecentCalls(10, 0, ms * 1000, 250_000)


def test_a_service_that_is_added_again_begins_anew():
    meter = ServiceMeter(0.0)
    meter.measure(100.0, {"S": after(ServiceTotals(), *[1.0] * 9)})
    meter.measure(200.0, {})
    meter.measure(201.0, {"S": after(ServiceTotals(), 0.002)})
    assert (meter.rates["S"], meter.recent["S"][:3]) == ((1.0, 0.0), (1, 0, 2000))
