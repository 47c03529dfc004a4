"""Processor and waiting time of handlers, and the workers that they advise."""

import threading
import time
from dataclasses import replace
from http.client import HTTPConnection

import pytest

from libevrpc import MethodStatistics
from libevrpc.server.monitoring.statistics import summed, totals_of
from libevrpc.server.services.handler_times import HandlerTimes, advised_workers

QUERY = MethodStatistics("S/query", False, 100, cpu_s=0.001, wait_s=0.049)
COMPUTE = MethodStatistics("S/compute", False, 300, cpu_s=0.002, wait_s=0.0)


def test_advice_is_wait_and_cpu_over_cpu_for_the_mix_of_calls():
    assert (QUERY.advised_workers, COMPUTE.advised_workers) == (50, 1)
    assert advised_workers([QUERY, COMPUTE]) == 8
    assert advised_workers([QUERY, replace(COMPUTE, inline=True)]) == 50
    assert replace(QUERY, wait_s=None).advised_workers is None
    assert replace(QUERY, wait_s=60.0).advised_workers == 4096


def test_waiting_for_the_interpreter_advises_no_workers():
    times = HandlerTimes(print)
    times.add(took_s=0.032, cpu_s=0.001, others_cpu_s=0.031, load=0.0)
    assert (times.cpu_s, times.wait_s) == (0.001, None)
    times.add(took_s=0.013, cpu_s=0.003, others_cpu_s=0.001, load=0.1)
    assert (times.cpu_s, times.wait_s) == pytest.approx((0.002, 0.010))


@pytest.mark.parametrize(("load", "wait_s"), [(0.2, 0.01), (0.75, 0.01), (0.9, None)])
def test_runs_that_wait_count_as_much_as_those_that_do_not(load, wait_s):
    times = HandlerTimes(print)
    for _ in range(10):
        times.add(0.001, 0.001, 0.0, load)
        times.add(0.021, 0.001, 0.020 * load, load)
    assert times.wait_s == pytest.approx(wait_s)


def test_the_means_follow_a_handler_that_changes():
    times = HandlerTimes(print)
    for cpu_s in [1.0] * 5000 + [2.0] * 1000:
        times.add(cpu_s, cpu_s, 0.0, 0.0)
    assert times.cpu_s > 1.95


def test_processes_count_by_their_calls_and_ended_ones_by_their_totals():
    one = replace(summed([]), calls=100, in_flight=2, connections=1, methods=(QUERY,))
    other = replace(one, calls=300, methods=(replace(QUERY, calls=300, cpu_s=0.005, wait_s=None),))
    both = summed([totals_of(one), other])
    assert (both.calls, both.in_flight, both.cancelled, both.connections) == (400, 2, 2, 1)
    [method] = both.methods
    assert (method.calls, method.cpu_s, method.wait_s) == pytest.approx((400, 0.004, 0.049))


class Work:
    def waits(self):
        threading.Event().wait(0.2)

    def computes(self):
        until_s = time.thread_time() + 0.02
        while time.thread_time() < until_s:
            pass


@pytest.mark.live
def test_a_server_measures_its_handlers_and_shows_the_advice(serving):
    serving.server.add_object(Work(), inline=["computes"])
    assert serving.server.statistics().advised_workers is None
    client = serving.client()
    for name in ("computes", "waits", "waits"):
        client.call(f"Work.{name}")
    statistics = serving.server.statistics()
    computes, waits = statistics.methods
    assert (computes.name, computes.calls, computes.advised_workers) == ("Work/computes", 1, None)
    assert computes.cpu_s >= 0.02
    assert waits.wait_s > 0.1 > waits.cpu_s
    assert statistics.advised_workers == waits.advised_workers > 1
    http = HTTPConnection(serving.address)
    http.request("GET", "/debug/services")
    page = http.getresponse().read().decode()
    http.close()
    assert f"workers: 32, advised: {waits.advised_workers}\n" in page
    assert f"wait {waits.wait_s * 1000:.3f} ms, workers {waits.advised_workers}\n" in page
