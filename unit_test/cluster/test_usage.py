"""The usage of a server, computed from its running totals."""

import pytest

from libevrpc.cluster.usage import Usage, UsageMeter


def test_each_measurement_covers_the_time_since_the_previous_one() -> None:
    meter = UsageMeter(4, 100.0)
    assert meter.measure(101.0, 2.0, 10, 3, 1) == Usage(1.0, 0.5, 10, 3, 1)
    assert meter.measure(103.0, 4.0, 15, 5, 3) == Usage(2.0, 0.25, 5, 2, 2)
    assert meter.measure(104.0, 4.0, 15, 5, 3) == Usage(1.0, 0.0, 0, 0, 0)


@pytest.mark.parametrize(
    ("busy_s", "cpu", "host_load", "load"),
    [(1.0, 0.1, 0.0, 0.25), (1.0, 0.5, 0.0, 0.5), (9.0, 0.0, 0.0, 1.0), (1.0, 0.0, 1.0, 0.4)],
)
def test_the_load_is_that_of_the_scarcest_resource(
    busy_s: float, cpu: float, host_load: float, load: float
) -> None:
    assert UsageMeter(4, 0.0).measure(1.0, busy_s, 0, 0, 0, cpu, host_load).load == load


def test_totals_that_are_read_out_of_step_count_each_call_once() -> None:
    meter = UsageMeter(1, 0.0)
    assert meter.measure(1.0, 0.5, 5, 0, 1) == Usage(1.0, 0.5, 5, 0, 0)
    assert meter.measure(2.0, 0.4, 4, 1, 1) == Usage(1.0, 0.0, 0, 1, 1)
    assert meter.measure(3.0, 0.4, 6, 1, 1) == Usage(1.0, 0.0, 1, 0, 0)
