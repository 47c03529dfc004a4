"""The concurrency limit and outlier ejection, in simulated time."""

import heapq
import random
from collections import Counter

import pytest

from libevrpc import Endpoint
from libevrpc.balancing.balancers import balancer_named
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.outliers import FAILED
from libevrpc.server.calls.limiter import AutoLimiter, Limiter


def goodput(limiter, workers, work_s, loads):
    """Return for each (load, slowdown) the share of the possible calls that end in time."""
    rng, now_s, free, running, shares = random.Random(1), 0.0, [0.0] * workers, [], []
    for load, slowdown in loads:
        mean_s, good = work_s * slowdown, 0
        for number in range(calls := 12_000):
            now_s += rng.expovariate(load * workers / mean_s)
            while running and running[0][0] <= now_s:
                ended_s, admitted_s = heapq.heappop(running)
                limiter.release(admitted_s, ended_s, True)
            if limiter.acquire():
                end_s = max(now_s, free[0]) + mean_s * rng.uniform(0.5, 1.5)
                heapq.heapreplace(free, end_s)
                heapq.heappush(running, (end_s, now_s))
                good += number >= calls / 2 and end_s - now_s < 12 * mean_s
        shares.append(good / (calls / 2) * max(1, load))
    return shares


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "work_s"), [(1, 0.01), (4, 0.02), (8, 0.002), (100, 0.1)])
@pytest.mark.parametrize("first", [0.3, 3])
def test_auto_keeps_the_goodput_at_three_times_the_capacity(workers, work_s, first):
    loads = [(first, 1), (3, 1), (3, 5), (3, 5), (0.3, 1)]
    assert min(goodput(AutoLimiter(), workers, work_s, loads)) > 0.9


def test_without_a_limit_it_collapses():
    assert goodput(Limiter(1024), 4, 0.02, [(3, 1)])[0] < 0.1


class Cluster:
    def __init__(self, name, size=5):
        self.rng, self.now_s = random.Random(1), 0.0
        self.balancer = balancer_named(name, self.rng)
        self.balancer.eject_outliers()
        self.balancer._update_(
            EndpointSet(tuple(Endpoint("h", port + 1, limit=1) for port in range(size)))
        )

    def shares(self, seconds, slow=(), failing=()):
        calls = Counter()
        for _ in range(count := seconds * 300):
            self.now_s += 1 / 300
            endpoint = self.balancer._pick_(self.now_s)
            calls[endpoint.port] += 1 / count
            latency_s = self.rng.uniform(0.0005, 0.0015) * (50 if endpoint.port in slow else 1)
            failed = endpoint.port in failing and self.rng.random() < 0.5
            self.balancer._finished_(endpoint, self.now_s, latency_s, True)
            self.balancer._compare_(endpoint, self.now_s, FAILED if failed else latency_s)
        return calls


@pytest.mark.parametrize("name", ["p2c", "round_robin", "weighted"])
def test_outliers_lose_their_share_within_2_s_and_regain_it_within_10(name):
    cluster = Cluster(name)
    cluster.shares(1)
    cluster.shares(2, [1], [2])
    during = cluster.shares(20, [1], [2])
    assert during[1] + during[2] < 0.02
    cluster.shares(8)
    after = cluster.shares(2)
    assert min(after[1], after[2]) > 0.15


def test_what_most_servers_do_is_normal():
    for size, slow, failing in ((5, [1, 2, 3], []), (5, [], range(6)), (2, [1], [])):
        assert min(Cluster("round_robin", size).shares(5, slow, failing).values()) > 0.19


def test_keys_stay_with_an_outlier_and_a_full_one_gets_no_probe():
    cluster = Cluster("round_robin")
    owner = cluster.balancer._pick_(0.0, b"key")
    cluster.shares(2, [owner.port])
    assert cluster.balancer._pick_(2.0, b"key") == owner
    cluster.balancer._started_(owner, 2.0)
    assert owner.port not in cluster.shares(5)
