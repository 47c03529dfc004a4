"""What a running server reports of its calls: successes, errors, faults, load and latency."""

import asyncio
import threading
from unittest import mock

import pytest

from center.monitoring.overview import Survey
from libevrpc import RpcClient, RpcError, StatusCode
from libevrpc.cluster.clustermap import ServerEntry
from libevrpc.cluster.usage import RECENT_S, RecentCalls
from libevrpc.gen import internal_pb2
from libevrpc.gen.center_pb2 import Digest, ReportRequest
from libevrpc.server.calls import endings
from libevrpc.server.membership import registration
from libevrpc.server.monitoring import digest, statistics
from libevrpc.server.monitoring.totals import read_totals
from unit_test.support.rpc import WAIT_S, pool_of, wait_until

CENTER = "center://127.7.7.7:9"
"""Nothing connects to it."""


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
    """A server, and the function that gives each of its registries the figures of a report."""

    def __init__(self, served, shop, samples):
        self.server, self.client, self.shop = served.server, served.client, shop
        self.samples, self.sample = samples, samples[0]

    def pretend(self, *latencies_s, method="work"):
        """Count calls that have taken these times."""
        entry = pool_of(self.server)[0].calls.methods.by_name["Shop", method]
        entry.calls += len(latencies_s)
        for each in latencies_s:
            entry.latency.add(each)

    def totals(self):
        pool = pool_of(self.server)
        return read_totals(pool, pool[0].calls.methods)

    def hold(self, method="Shop.hold", **options):
        future = self.client.future(method, **options)
        assert self.shop.entered.wait(WAIT_S)
        return future

    def counts(self, errors):
        """Return successes, errors and faults, once there have been so many errors."""
        counters = [thread.calls.history.errors for thread in pool_of(self.server)]
        wait_until(lambda: sum(each.copy().total() for each in counters) == errors)
        return self.sample().usage[2:]


@pytest.fixture
def start(rpc_serve, monkeypatch):
    monkeypatch.setattr(statistics, "SPAN_MIN_S", 0.0)
    monkeypatch.setattr(statistics, "_cpu_seconds", lambda: 0.0)
    monkeypatch.setattr(statistics, "_host_seconds", lambda: (0.0, 0.0))
    monkeypatch.setattr(statistics, "_folders", lambda *_: [])
    shop, registrar = Shop(), mock.Mock()
    monkeypatch.setattr(registration, "open_registrar", lambda *_: registrar)

    def start(registry=CENTER, **settings):
        served = rpc_serve(shop, registry=registry, **settings)
        return Site(served, shop, [each.args[1] for each in registrar.start.call_args_list])

    yield start
    shop.release.set()


@pytest.fixture
def clock(start, monkeypatch):
    """The clock of the reports. It begins at 0 and moves only when a test sets `now_s`."""
    monkeypatch.setattr(statistics, "SPAN_MIN_S", 0.1)
    clock = mock.Mock(now_s=0.0)
    for module in (statistics, digest):
        monkeypatch.setattr(module, "monotonic_s", lambda: clock.now_s)
    return clock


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


@pytest.mark.slow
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


def test_recent_calls_are_those_of_the_last_minute(start, clock):
    site = start()
    site.pretend(*[0.002] * 98, 0.7, 0.7)
    for second in range(1, int(RECENT_S)):
        clock.now_s = second
        assert site.sample().recent_calls["Shop"] == RecentCalls(100, 0, 15_960, 1_000_000)
    site.pretend(100.0)
    clock.now_s = RECENT_S + 10.0
    assert site.sample().recent_calls["Shop"] == RecentCalls(1, 0, 100_000_000, 0)


@pytest.mark.parametrize("ms", [101, 202, 250])
def test_the_mean_is_exact_and_p99_is_the_bound_of_its_bucket(start, clock, ms):
    site = start()
    site.pretend(*[ms / 1000] * 10)
    clock.now_s = 1.0
    assert site.sample().recent_calls["Shop"] == RecentCalls(10, 0, ms * 1000, 250_000)


def test_the_latency_is_that_of_all_methods_but_the_streams(start, clock):
    site = start()
    site.pretend(0.002)
    site.pretend(0.2, method="hold")
    site.pretend(30.0, method="watch")
    clock.now_s = 1.0
    assert site.sample().recent_calls["Shop"] == RecentCalls(3, 0, 101_000, 250_000)


def test_the_service_map_shows_a_steady_rate_as_it_is(start, clock):
    site, rates = start(), set()
    for second in range(1, 2 * int(RECENT_S)):
        clock.now_s = second
        site.pretend(*[0.002] * 100)
        sample, survey = site.sample(), Survey(mock.Mock(), list)
        report = ReportRequest(digest=sample.digest, recent_calls=sample.recent_calls["Shop"])
        figures = mock.Mock(**{"of.return_value": report})
        survey.add_server(ServerEntry(site.server.address, ("Shop",)), figures)
        rates.add(round(survey.services["Shop"].recent.calls_per_s))
    assert rates == {100}


def test_a_service_that_is_added_again_begins_anew(start, clock):
    site = start()
    site.pretend(*[1.0] * 9)
    assert site.client.future("Shop.fail", "INTERNAL").exception()
    for thread in pool_of(site.server):
        thread.calls.stopping = True
    with RpcClient(site.server.address, retries_max=0) as client:
        assert "stopping" in client.future("Shop.work").exception().text
    for thread in pool_of(site.server):
        thread.calls.stopping = False
    clock.now_s = 100.0
    site.counts(2)
    assert site.sample().recent_calls["Shop"][:2] == (11, 2)
    site.server.remove_service("Shop")
    clock.now_s = 200.0
    site.sample()
    site.server.add_object(site.shop)
    site.pretend(0.002)
    clock.now_s = 201.0
    sample = site.sample()
    assert sample.service_rates["Shop"] == (1.0, 0.0)
    assert sample.recent_calls["Shop"][:3] == (1, 0, 2000)


def test_internal_requests_are_no_calls(start):
    site = start()
    site.client.call("Shop.work")
    internal = site.client.stub(internal_pb2.DESCRIPTOR.services_by_name["Internal"])
    internal.Ping(internal_pb2.PingRequest())
    assert site.client.future("evrpc.Internal.Ping", "no protobuf").exception()
    assert site.counts(1) == (1, 1, 0)
    recent = site.sample().recent_calls
    assert {name: each.calls for name, each in recent.items() if any(each)} == {"Shop": 1}


def test_each_registry_gets_the_rates_since_its_own_last_report(start, clock):
    site = start([CENTER, "zk://127.7.7.7:9"])
    for_center, for_other = site.samples
    site.pretend(*[0.002] * 5)
    assert site.client.future("Shop.fail", "INTERNAL").exception()
    clock.now_s = 1.0
    site.counts(1)
    clock.now_s = 2.0
    assert for_center().service_rates["Shop"] == (0.0, 0.0)
    sample = for_other()
    assert (sample.service_rates["Shop"], sample.qps, sample.digest) == ((3.0, 0.5), 0.5, b"")


def test_each_of_several_clusters_learns_of_all_calls(start, clock):
    site = start([CENTER, "center://127.7.7.8:9"])
    assert len(site.samples) == 2
    for rounds in range(1, 4):
        assert site.client.future("Shop.fail", "INTERNAL").exception()
        site.pretend(0.002)
        for sample in site.samples:
            clock.now_s += 4.0
            made = sample()
            assert made.recent_calls["Shop"][:2] == (2 * rounds, rounds)
            assert Digest.FromString(made.digest).faults == {"Shop": rounds}
