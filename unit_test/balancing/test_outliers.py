"""Which servers are ejected as outliers, when they are probed, and when they return."""

from math import inf

import pytest

from libevrpc.balancing.outliers import FAILED, Outliers, Results

USUAL_S = 0.01


class Server:
    def __init__(self):
        self.results = Results()


class Fleet:
    """Servers that have each answered 32 calls in the usual time."""

    def __init__(self, count):
        self.now_s = 0.0
        self.servers = [Server() for _ in range(count)]
        self.outliers = Outliers()
        self.outliers.update(self.servers)
        for number in range(count):
            self.add(number, *[USUAL_S] * 32)
        self.check()

    @property
    def ejected(self):
        return [n for n, each in enumerate(self.servers) if each.results.probe_s < inf]

    def add(self, number, *latencies_s):
        return [self.outliers.add(self.servers[number], each, self.now_s) for each in latencies_s]

    def check(self, times=1):
        for _ in range(times):
            self.now_s += 0.25
            before = self.ejected
            assert self.outliers.check(self.now_s) == (self.ejected != before)
            self.outliers.update(self.servers)


@pytest.mark.parametrize("count", [4, 5, 6, 7])
def test_of_servers_that_fail_one_after_another_at_most_half_are_ejected(count):
    fleet = Fleet(count)
    for number in range(count):
        fleet.add(number, *[FAILED] * 5)
        fleet.check(times=2)
    assert fleet.ejected == list(range(count // 2))


@pytest.mark.parametrize("count", [4, 5])
def test_of_servers_that_become_slow_together_at_most_half_are_ejected(count):
    fleet = Fleet(count)
    for calls in (5, 1):  # So few calls leave the third quartiles as they are.
        for number in range(count):
            fleet.add(number, *[1.0] * calls)
        fleet.check()
    assert fleet.ejected == [0, 1]
