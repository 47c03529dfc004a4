"""What a server finds in given counts."""

from collections import Counter
from copy import deepcopy
from dataclasses import replace

import pytest

from libevrpc import StatusCode
from libevrpc.call.nested import Failure
from libevrpc.cluster.findings import DIGEST_BYTES_MAX
from libevrpc.gen.center_pb2 import Digest
from libevrpc.observe.metrics import Histogram
from libevrpc.server.calls.history import Cause, Errors
from libevrpc.server.monitoring.digest import Arrow, Counts, Digester
from libevrpc.server.monitoring.watch import Stuck


class Server:
    def __init__(self):
        self.counts = Counts(0.0)
        self.digester = Digester(0.0)
        self.latency = Histogram()
        self.stuck = Stuck()

    def run(self, seconds, good=0, bad=0, cause="UNKNOWN", took_s=0.001):
        """Have so many calls end in each second, and return the last digest."""
        for _ in range(seconds):
            self.counts.ended["S"] += good + bad
            self.counts.errors.update({Errors("S", "m", cause): bad} if bad else {})
            for _ in range(min(good, 30)):
                self.latency.add(took_s)
            self.counts.durations["S", "m"] = self.latency.counts
            self.counts = replace(self.counts, at_s=self.counts.at_s + 1)
            digest = Digest.FromString(self.digester.digest(deepcopy(self.counts), self.stuck))
        self.kinds = [each.kind for each in digest.findings]
        return digest


@pytest.fixture
def server():
    made = Server()
    made.run(75, good=1000)
    return made


def test_a_few_errors_among_many_calls_are_no_trouble(server):
    assert server.run(70, good=1000, bad=40).faults["S"] == pytest.approx(40 * 65, rel=0.1)
    assert server.kinds == []


def test_the_good_calls_before_an_incident_do_not_hide_it_and_it_is_gone_after_a_minute(server):
    server.run(21, good=8, bad=2)
    assert server.kinds == ["failing"]
    assert (server.run(71, good=10).faults, server.kinds) == ({}, [])


def test_an_ejected_server_is_named_as_long_as_its_trial_calls_fail(server):
    server.run(1, good=500, bad=5)
    server.run(3, bad=1)
    for _ in range(5):
        assert server.kinds == ["failing"]
        server.run(1, bad=1)
        server.run(45)
    server.run(1, good=1)
    assert server.kinds == []


@pytest.mark.parametrize(
    ("cause", "kinds", "is_fault"),
    [
        (Cause.OVERLOAD, ["overloaded"], True),
        ("DEADLINE_EXCEEDED", ["slow"], True),
        (Cause.TOKEN, ["refusing"], False),
        (Cause.NESTED, ["failing in nested calls"], True),
    ],
)
def test_the_kind_follows_the_cause(server, cause, kinds, is_fault):
    digest = server.run(21, good=1, bad=10, cause=cause)
    assert (server.kinds, "S" in digest.faults) == (kinds, is_fault)


@pytest.mark.parametrize(("cause", "others"), [("UNKNOWN", ["failing"]), (Cause.OVERLOAD, [])])
def test_stuck_work_explains_only_late_calls(server, cause, others):
    server.stuck = Stuck(1, "S", "m", 9.0)
    server.run(5, bad=10, cause=cause)
    assert server.kinds == ["stuck", *others]


def test_a_method_is_compared_with_its_past_by_its_latest_calls(server):
    [speed] = server.run(20, good=1, took_s=0.3).slow
    assert (speed.most_above_s, speed.earlier_below_s) == pytest.approx((0.25, 0.001))
    assert not server.run(40, good=3).slow


def test_long_and_broken_names_do_not_exceed_the_limit():
    counts = Counts(1.0)
    for number in range(64):
        pair = "S", f"\ud800{number}" + "ü" * 5000
        counts.arrows[pair] = Arrow(10, 10, 10, 1.0)
        failure = Failure("a" * 5000, StatusCode.UNKNOWN, False, "b" * 500)
        counts.failures[pair] = Counter({failure: 10})
    encoded = Digester(0.0).digest(counts, Stuck(1, "S", "m", 9.0))
    assert len(encoded) <= DIGEST_BYTES_MAX
    assert Digest.FromString(encoded).findings[0].kind == "stuck"


def test_a_slow_method_stays_so_although_some_of_its_calls_are_quick(server):
    server.run(70)
    for number in range(30):
        digest = server.run(1, good=1, took_s=0.3 if number % 3 else 0.001)
        assert digest.slow or number < 8
        server.run(3)
