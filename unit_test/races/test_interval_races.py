"""Batches of TLS records and servers change the switch interval at the same time."""

import itertools
import sys
import threading
from functools import partial

import pytest

from libevrpc.net import switch_interval
from libevrpc.server import process_settings

pytestmark = pytest.mark.untraced

run_batch = partial(switch_interval.run_batch, lambda _, batch: batch.step(), None)


@pytest.fixture(autouse=True)
def _slow_steps(race):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(switch_interval, "monotonic_s", itertools.count().__next__)
        patch.setattr(switch_interval, "_count_waits", itertools.count().__next__)
        patch.setattr(switch_interval, "_lock", threading.RLock())  # One that the race can see.
        yield
    sys.setswitchinterval(0.005)


def test_two_batches_leave_the_programs_latest_interval(race):
    def set_and_run():
        sys.setswitchinterval(0.002)
        run_batch()

    for _ in race.schedules("net/switch_interval", pauses=2):
        sys.setswitchinterval(0.005)
        race.run(run_batch, set_and_run)
        assert sys.getswitchinterval() == 0.002


def test_a_server_does_not_take_a_batchs_interval_for_the_programs(race):
    start = partial(process_settings.lower_switch_interval, race, 0.0005)
    for _ in race.schedules("net/switch_interval", "server/process_settings", pauses=2):
        race.run(run_batch, start)
        running_s = sys.getswitchinterval()
        process_settings.restore(race)
        assert (running_s, sys.getswitchinterval()) == (0.0005, 0.005)
