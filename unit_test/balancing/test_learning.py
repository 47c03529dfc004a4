"""What the default balancer concludes from errors, idle servers and long calls."""

from collections import Counter
from random import Random

import pytest

from libevrpc import Endpoint
from libevrpc.balancing import outliers
from libevrpc.balancing.balancers import balancer_named
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.outliers import FAILED


class Client:
    def __init__(self, count, name="p2c", first_weight=1.0, seed=0, ejects=True):
        self.servers = [
            Endpoint("h", n + 1, weight=1.0 if n else first_weight) for n in range(count)
        ]
        self.balancer, self.now_s = balancer_named(name, Random(seed)), 0.0
        if ejects:
            self.balancer.eject_outliers()
        self.balancer._update_(EndpointSet(tuple(self.servers)))

    def start(self, server=None, tried=()):
        server = server or self.balancer._pick_(self.now_s, None, tried)
        self.balancer._started_(server, self.now_s)
        return server

    def end(self, server, latency_s):
        self.balancer._compare_(server, self.now_s, latency_s)
        self.balancer._finished_(server, self.now_s, max(0, latency_s), latency_s > 0 or None)

    def share_of_first(self, seconds, rate, fails):
        calls = Counter()
        for _ in range(seconds * rate):
            self.now_s += 1 / rate
            calls[server := self.start()] += 1
            self.end(server, FAILED if fails(server) else 0.01)
        return calls[self.servers[0]] / calls.total()


@pytest.mark.parametrize("count", [4, 100])
@pytest.mark.parametrize("seed", range(5))
def test_no_server_gets_a_second_call_while_one_has_none(count, seed):
    client = Client(count, seed=seed)
    for each in client.servers:
        client.end(client.start(each), 0.01)
    assert len({client.start() for _ in range(count)}) == count
    client.end(client.servers[1], 10.0)
    assert client.start() == client.servers[1], "one long call does not make it slow"


def test_a_retry_finds_an_idle_server_but_not_the_one_that_it_has_tried():
    client = Client(20)
    for each in client.servers[1:-1]:
        client.start(each)
    for tried, other in ((0, -1), (-1, 0)):
        picks = {client.balancer._pick_(0.0, None, [client.servers[tried]]) for _ in range(30)}
        assert picks == {client.servers[other]}


def test_an_idle_server_that_is_always_slow_loses_to_a_busy_one():
    client = Client(2)
    slow, quick = client.servers
    for _ in range(3):
        client.end(client.start(quick), 0.01)
        client.end(client.start(slow), 1.0)
    assert {client.start() for _ in range(10)} == {quick}


def test_being_idle_brings_a_server_of_small_weight_no_further_calls():
    client = Client(2, first_weight=0.1)
    client.start(client.servers[1])
    assert client.share_of_first(1, 2000, lambda server: False) == pytest.approx(1 / 11, abs=0.02)


def test_quick_errors_of_any_kind_neither_attract_calls_nor_repel_them_without_ejection():
    for ejects in (False, True):
        client = Client(2, ejects=ejects)
        wrong, busy = client.servers
        client.start(busy)
        calls = 0
        for _ in range(1000):
            client.now_s += 0.01
            if (server := client.start()) == wrong and ejects:
                client.balancer._finished_as_declined_(server, client.now_s, 0.0001)
            else:
                client.end(server, FAILED if server == wrong else 0.1)
            calls += server == wrong
        assert 450 < calls < 550


@pytest.mark.slow
@pytest.mark.parametrize("name", ["p2c", "round_robin"])
@pytest.mark.parametrize("rate", [3, 300])
def test_of_two_servers_a_failing_one_is_ejected_and_returns(name, rate):
    client = Client(2, name)
    client.share_of_first(20, rate, lambda server: False)
    client.share_of_first(10, rate, lambda server: server.port == 1)
    assert client.share_of_first(60, rate, lambda server: server.port == 1) < 0.04
    client.share_of_first(25, rate, lambda server: False)
    assert client.share_of_first(30, rate, lambda server: False) > 0.35


def test_a_few_failed_calls_eject_no_server():
    client = Client(3)
    for server in client.servers[1:] * 10:
        client.end(client.start(server), 0.01)
    for _ in range(4):
        client.end(client.start(client.servers[0]), FAILED)
        client.now_s += 1
        client.balancer._pick_(client.now_s)
    assert client.share_of_first(1, 300, lambda server: False) > 0.25


def test_an_ejected_server_returns_once_the_other_one_fails_too():
    client = Client(2, "round_robin")
    assert client.share_of_first(10, 100, lambda server: server.port == 1) < 0.05
    client.share_of_first(5, 100, lambda server: True)
    assert client.share_of_first(5, 100, lambda server: True) == 0.5


@pytest.mark.parametrize("share", [0.05, 0.2, 0.5])
def test_two_servers_that_fail_alike_share_the_calls(share):
    client, rng = Client(2, "round_robin"), Random(1)
    found = client.share_of_first(60, 100, lambda server: rng.random() < share)
    assert found == pytest.approx(0.5, abs=0.02)


def test_the_search_for_outliers_reads_few_of_many_servers(monkeypatch):
    sizes, median = [], vars(outliers)["_median"]
    monkeypatch.setattr(outliers, "_median", lambda each: sizes.append(len(each)) or median(each))
    client = Client(1000, "round_robin")
    client.share_of_first(7, 1000, lambda server: server.port == 1)
    assert client.balancer._states_()[0]._results_.probe_s < float("inf")
    assert max(sizes) <= outliers.SAMPLE_MAX


def test_servers_that_fail_alike_are_not_set_aside_unlike_one_that_fails_far_more():
    client, rng = Client(4), Random(1)

    def aside_after(shares):
        for _ in range(500):
            for server, share in zip(client.servers, shares, strict=True):
                client.balancer._finished_(server, 0.0, 0.01, rng.random() >= share)
        return [
            each.endpoint.port for each in client.balancer._states_() if not each._breaker_.closed
        ]

    assert aside_after([0.6] * 4) == aside_after([1] * 4) == []
    assert aside_after([1, 0.45, 0.45, 0.45]) == [1]


@pytest.mark.parametrize(
    ("faults", "ago_s", "is_set_aside"),
    [(20, 0.0, False), (20, outliers.PAUSE_MAX_S, False), (20, 10.0, True), (3, 0.0, True)],
)
def test_an_overloaded_server_stays_while_the_handlers_of_the_other_always_fail(
    faults, ago_s, is_set_aside
):
    client = Client(2)
    failing, overloaded = client.servers
    for _ in range(faults):
        client.end(client.start(failing), FAILED)
    for _ in range(50):
        client.balancer._finished_(overloaded, ago_s, 0.01, False)
    assert client.balancer._states_()[1]._breaker_.closed is not is_set_aside


def test_the_error_of_a_server_that_has_left_is_ignored():
    balancer = Client(2).balancer
    mean_s = balancer.mean_s
    balancer._finished_as_declined_(Endpoint("gone", 1), 0.0, 9.0)
    assert balancer.mean_s == mean_s
