"""Which servers are ejected as outliers, when they are probed, and when they return."""

from math import inf

import pytest

from libevrpc.balancing.outliers import FAILED, Outliers, Results

USUAL_S = 0.01


class Server:
    def __init__(self):
        self._results_ = Results()


class Fleet:
    """Servers that have all had the same calls."""

    def __init__(self, count, usual=(USUAL_S,) * 32):
        self.now_s = 0.0
        self.servers = [Server() for _ in range(count)]
        self.outliers = Outliers()
        self.outliers.update(self.servers)
        for number in range(count):
            self.add(number, *usual)
        self.check()

    @property
    def ejected(self):
        return [n for n, each in enumerate(self.servers) if each._results_.probe_s < inf]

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


def results_with(failures):
    """Return 32 results that end with successes."""
    return [FAILED] * failures + [USUAL_S] * (32 - failures)


@pytest.mark.parametrize(("count", "usual", "enough"), [(3, 0, 8), (2, 0, 16), (3, 3, 12)])
def test_so_many_failures_in_32_calls_eject_a_server(count, usual, enough):
    for failures, ejected in ((enough - 1, []), (enough, [0])):
        fleet = Fleet(count, results_with(usual))
        fleet.add(0, *results_with(failures))
        fleet.check(times=2)
        assert fleet.ejected == ejected


@pytest.mark.parametrize(("usual", "in_a_row", "ejected"), [(0, 4, []), (0, 5, [0]), (1, 5, [])])
def test_five_failures_in_a_row_are_enough_where_failures_are_rare(usual, in_a_row, ejected):
    fleet = Fleet(3, results_with(usual))
    fleet.add(0, *[FAILED] * in_a_row)
    fleet.check(times=2)
    assert fleet.ejected == ejected


@pytest.mark.parametrize(("own", "other", "ejected"), [(5, 5, [0]), (4, 5, []), (5, 4, [])])
def test_a_comparison_needs_five_results_of_two_servers(own, other, ejected):
    fleet = Fleet(3, usual=())
    fleet.add(0, *[FAILED] * own)
    fleet.add(1, *[USUAL_S] * other)
    fleet.check(times=2)
    assert fleet.ejected == ejected


@pytest.mark.parametrize(
    ("count", "latency_s", "later_calls", "ejected"),
    [(3, 0.0531, 1, [0]), (3, 0.0529, 1, []), (3, 9.0, 0, []), (2, 9.0, 1, [])],
)
def test_a_server_that_stays_five_times_as_slow_is_ejected(count, latency_s, later_calls, ejected):
    fleet = Fleet(count, [0.001] * 24 + [USUAL_S] + [0.02] * 7)
    for calls in (5, later_calls):
        fleet.add(0, *[latency_s] * calls)
        fleet.check()
    assert fleet.ejected == ejected


def test_an_ejection_needs_two_checks_that_are_200_ms_apart():
    fleet = Fleet(3)
    fleet.add(0, *[FAILED] * 5)
    assert [fleet.outliers.check(now_s) for now_s in (1.0, 1.19, 1.2)] == [False, False, True]


def with_one_ejected(usual_failures=0):
    fleet = Fleet(3, results_with(usual_failures))
    fleet.add(0, *[FAILED] * 32)
    fleet.check(times=2)
    return fleet


@pytest.mark.parametrize("bad", [FAILED, 1.0])
def test_a_server_returns_after_twelve_good_probes_in_a_row(bad):
    fleet = with_one_ejected()
    assert not any(fleet.add(0, *[USUAL_S] * 11, bad))
    assert fleet.outliers.probe(fleet.now_s) is None
    for _ in range(11):
        assert fleet.add(0, USUAL_S) == [False]
        assert fleet.outliers.due_s <= fleet.now_s
        assert fleet.outliers.probe(fleet.now_s) is fleet.servers[0]
    assert fleet.add(0, USUAL_S) == [True]


@pytest.mark.parametrize(("failures", "ejected"), [(3, []), (4, [0])])
def test_probes_may_fail_four_times_as_often_as_usual_calls(failures, ejected):
    fleet = with_one_ejected(usual_failures=2)
    fleet.add(0, *results_with(failures)[:12])
    assert fleet.ejected == ejected


@pytest.mark.parametrize(
    ("calls", "pauses_s"), [(100, [1, 2, 4, 4]), (10, [1, 4, 16, 16]), (0, [1, 16])]
)
def test_the_pauses_between_probes_grow_most_for_a_quiet_client(calls, pauses_s):
    fleet = with_one_ejected()
    for pause_s in pauses_s:
        fleet.add(1, *[USUAL_S] * calls)
        fleet.now_s += pause_s
        assert fleet.outliers.probe(fleet.now_s - 0.01) is None
        assert fleet.outliers.probe(fleet.now_s) is fleet.servers[0]
        assert fleet.outliers.probe(fleet.now_s) is None
        fleet.add(0, FAILED)


def test_a_server_that_returns_is_not_judged_by_its_earlier_failures():
    fleet = Fleet(3)
    fleet.add(0, *[FAILED] * 16)
    fleet.check(times=2)
    assert fleet.ejected == [0]
    assert fleet.add(0, *[USUAL_S] * 12)[-1]
    fleet.check()
    fleet.add(0, *[USUAL_S] * 8, FAILED)
    fleet.check(times=2)
    assert fleet.ejected == []
