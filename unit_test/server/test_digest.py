"""What a server or a client finds in given counts."""

import random

import pytest

from libevrpc import StatusCode
from libevrpc.call.nested import TARGETS_MAX, Dependencies, Hop
from libevrpc.cluster.findings import DIGEST_BYTES_MAX
from libevrpc.gen.center_pb2 import Digest
from libevrpc.observe.failure_counts import KINDS_MAX, Cause, Failure, FailureCounts
from libevrpc.observe.metrics import Histogram
from libevrpc.registry.backends.center.digest import Counts, Digester, encode
from libevrpc.registry.backends.center.symptoms import Reading


class Process:
    """Serves the methods of S, or calls them if it has a `caller`."""

    def __init__(self, caller=""):
        self.caller, self.now_s = caller, 0.0
        self.digester = Digester(0.0)
        self.latencies = {}

    def run(
        self, seconds, good=0, bad=0, cause=Cause.ERROR, took_s=0.001, method="m", status="UNKNOWN"
    ):
        """Have so many calls end in each second, and return the last digest."""
        latency = self.latencies.setdefault(method, Histogram())
        is_fault = cause not in (Cause.REFUSED, Cause.MISFIT, Cause.MISTAKE)
        for _ in range(seconds):
            self.now_s += 1
            counts = Counts(self.now_s)
            for _ in range(good + bad):
                latency.add(took_s() if callable(took_s) else took_s)
            for name, each in self.latencies.items():
                calls = sum(each.counts)
                reading = Reading(calls, calls, calls, each.sum_s, list(each.counts))
                counts[self.caller, "S"].readings[name] = reading
            failure = Failure("S", method, cause, status, is_fault, "KeyError", "shop")
            counts.add_failures(self.caller, {failure: bad} if bad else {})
            digest = self.digester.digest(counts)
        self.kinds = [each.kind for each in digest.findings]
        return digest


@pytest.fixture
def server():
    made = Process()
    made.run(75, good=100)
    return made


def test_a_few_errors_among_many_calls_are_left_to_the_center(server):
    digest = server.run(70, good=100, bad=1)
    assert digest.faults["S"] == pytest.approx(65, rel=0.1)
    assert (server.kinds, [each.kind for each in digest.minor]) == ([], ["failing"])


def test_the_good_calls_before_an_incident_do_not_hide_it_and_it_is_gone_after_a_minute(server):
    [found] = server.run(5, good=8, bad=2).findings
    assert (found.kind, found.count, found.calls, found.detail) == ("failing", 10, 50, "KeyError")
    assert (found.rate, found.rate_before, found.caller, found.methods) == (10, 100, "shop", ["m"])
    assert found.since_s == pytest.approx(4, abs=0.1)
    assert (server.run(71, good=10).faults, server.kinds) == ({}, [])


def test_a_rare_method_that_fails_is_not_hidden_by_a_busy_one(server):
    for _ in range(4):
        server.run(3, good=100)
        digest = server.run(1, bad=1, method="rare")
    assert [list(each.methods) for each in digest.findings] == [["rare"]]


def test_an_ejected_server_is_named_as_long_as_its_trial_calls_fail(server):
    server.run(3, bad=2)
    for _ in range(5):
        assert server.kinds == ["failing"]
        server.run(1, bad=1)
        server.run(45)
    server.run(20, good=10)
    assert server.kinds == []


@pytest.mark.parametrize(
    ("cause", "calls", "kind"),
    [
        (Cause.WAITING, 100, "slow"),
        (Cause.WAITING, 200, "overloaded"),
        (Cause.DEADLINE, 200, "slow"),
        (Cause.REFUSED, 100, "refusing"),
        (Cause.NESTED, 100, "failing in nested calls"),
    ],
)
def test_the_kind_follows_the_cause_and_overload_needs_more_calls(server, cause, calls, kind):
    digest = server.run(10, good=calls - 20, bad=20, cause=cause)
    assert (server.kinds, "S" in digest.faults) == ([kind], cause is not Cause.REFUSED)


@pytest.mark.parametrize(("before", "now", "kinds"), [(0, 4, []), (0, 8, ["refused"]), (8, 8, [])])
def test_mistakes_count_only_if_they_are_suddenly_most_calls(before, now, kinds):
    client = Process("client")
    client.run(30, good=10 - before, bad=before, cause=Cause.MISTAKE)
    client.run(10, good=10 - now, bad=now, cause=Cause.MISTAKE)
    assert client.kinds == kinds


@pytest.mark.slow
def test_a_method_is_slow_until_that_is_its_usual_time(server):
    [found] = server.run(8, good=100, took_s=0.3).findings
    assert (found.kind, found.over_s) == ("slow", pytest.approx(0.1))
    assert (found.mean_s, found.mean_before_s) == pytest.approx((0.3, 0.001))
    server.run(300, good=10, took_s=0.3)
    assert server.kinds == ["slow"]
    server.run(400, good=10, took_s=0.3)
    assert server.kinds == []


def test_a_pause_is_not_slowness(server):
    server.run(1, good=100, took_s=0.9)
    for _ in range(10):
        assert not server.run(1, good=100).findings


@pytest.mark.parametrize("seed", range(5))
def test_calls_whose_durations_vary_widely_are_not_slow(seed):
    server, draw = Process(), random.Random(seed)
    for _ in range(120):
        assert not server.run(1, good=3, took_s=lambda: draw.lognormvariate(-3, 1.5)).findings


def test_a_service_that_is_added_again_begins_anew(server):
    server.run(5, bad=10)
    server.latencies.clear()
    assert not server.run(1, good=10).findings


def test_long_and_broken_names_cost_rows_that_are_counted():
    counts = Counts(1.0)
    for number in range(64):
        name = f"\ud800{number}" + "ü" * 5000
        counts["S", name].readings["m"] = Reading(10, 10)
        counts.add_failures("S", {Failure(name, "m", Cause.ERROR, "UNKNOWN", peer="a" * 5000): 10})
    encoded = encode(Digester(0.0).digest(counts), DIGEST_BYTES_MAX)
    digest = Digest.FromString(encoded)
    assert len(encoded) <= DIGEST_BYTES_MAX
    assert 0 < len(digest.findings) == 128 - digest.left_out - len(digest.dependencies)


def test_peers_cannot_fill_the_counts_of_failures():
    counts = FailureCounts()
    for number in range(1000):
        counts.add(Failure("S", "m", Cause.ERROR, "UNKNOWN", peer=str(number)))
    taken = counts.take()
    assert (len(taken), taken.total(), counts.take()) == (KINDS_MAX + 1, 1000, {})


def test_calls_beyond_the_counted_methods_accuse_no_service():
    calls, counts = Dependencies(), Counts(5.0)
    for number in range(TARGETS_MAX + 10):
        counted = calls[f"S.m{number}"]
        counted.add_untimed()
        counted.add_failure(Hop("S", "m", "", 0.0), Cause.ERROR, StatusCode.UNKNOWN)
    counts.add_calls("client", calls)
    assert [each.target for each in Digester(0.0).digest(counts).findings] == ["S"]


def test_the_calls_after_the_last_failure_count_too(server):
    server.run(2, good=5, bad=5)
    [found] = server.run(3, good=10).findings
    assert (found.count, found.calls) == (10, 50)


@pytest.mark.parametrize(("refusals", "kinds"), [(19, []), (20, ["refusing"])])
def test_a_burst_of_refusals_counts_if_it_is_long(server, refusals, kinds):
    server.run(1, good=100, bad=refusals, cause=Cause.REFUSED)
    assert server.kinds == kinds


@pytest.mark.parametrize(("attempts", "kind"), [(400, "slow"), (800, "overloaded")])
def test_the_retries_of_refused_calls_are_no_rise_of_the_rate(server, attempts, kind):
    server.run(5, bad=attempts, cause=Cause.WAITING, status="RESOURCE_EXHAUSTED")
    assert server.kinds == [kind]
