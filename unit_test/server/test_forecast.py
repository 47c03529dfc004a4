"""Which waiting calls a stopping server expects to be late."""

from dataclasses import dataclass
from math import inf
from types import SimpleNamespace

from libevrpc.server.executors.forecast import Forecast


class Method:
    def __init__(self, wait_s):
        self.times = SimpleNamespace(cpu_s=None, wait_s=wait_s)


@dataclass(eq=False)
class Call:
    entry: Method
    deadline_s: float = inf
    started_s: float = 0.0
    returned_s: float = 0.0
    ended: bool = False
    cancelled: bool = False


SECOND = Method(1.0)


def test_only_the_calls_beyond_the_drain_are_late():
    waiting = [Call(SECOND) for _ in range(12)]
    running = [Call(SECOND, started_s=99.5)]
    assert Forecast(2, 105.0).late_calls(running, waiting, 100.0) == waiting[9:]


def test_calls_that_have_ended_or_expire_in_the_queue_take_no_time():
    waiting = [Call(SECOND), Call(SECOND, 100.5), Call(SECOND, ended=True), Call(SECOND, 102.0)]
    assert Forecast(1, 110.0).late_calls([], waiting, 100.0) == [waiting[1]]


def test_runs_during_the_stop_replace_the_mean():
    forecast, waiting = Forecast(1, 110.0), [Call(SECOND) for _ in range(8)]
    assert not forecast.late_calls([], waiting, 100.0)
    waiting[0].started_s, waiting[0].returned_s = 100.0, 102.0
    assert forecast.late_calls([], waiting[1:], 102.0) == waiting[5:]


def test_a_call_behind_a_hanging_handler_is_late_while_it_has_time_left():
    forecast, unknown = Forecast(1, 110.0), Method(None)
    running, waiting = [Call(unknown, started_s=100.0)], [Call(unknown, 104.0)]
    assert not forecast.late_calls(running, waiting, 101.9)
    assert forecast.late_calls(running, waiting, 102.1) == waiting


def test_a_call_that_a_slow_run_would_take_beyond_the_drain_is_late():
    waiting = [Call(SECOND)]
    assert Forecast(1, 101.5).late_calls([], waiting, 100.0) == waiting


def test_a_call_with_a_whole_run_to_spare_stays():
    assert not Forecast(1, 102.0).late_calls([], [Call(SECOND)], 100.0)
