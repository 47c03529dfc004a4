"""What a server measures of its slots, and how a report carries it."""

from random import Random

import pytest

from libevrpc.cluster.slot_loads import (
    CALL_S,
    CALL_S_MAX,
    LISTED_IN_ALL_MAX,
    LISTED_MAX,
    PERIOD_S,
    HotKey,
    SlotLoads,
    SlotMeter,
)


def measured(*calls):
    meter = SlotMeter(0.0)
    for slot, key, took_s in calls:
        meter.count(slot, key, took_s - CALL_S)
    return meter


def test_a_report_describes_the_last_whole_period():
    meter = measured((1, "a", 0.3), (2, "b", 0.4), (1, "a", 0.3))
    assert meter.last_period(PERIOD_S - 0.1) == SlotLoads()
    loads = meter.last_period(PERIOD_S)
    assert (loads.number, loads.calls, loads.load) == (1, 3, 1.0 / PERIOD_S)
    assert loads.noise_us == round(1e6 * 0.34**0.5)
    assert list(loads.busiest()) == [(1, 2, 600_000), (2, 1, 400_000)]
    meter.count(3, "c", 1.0)
    assert meter.last_period(2 * PERIOD_S - 0.1) == loads
    assert [each[0] for each in meter.last_period(2 * PERIOD_S).busiest()] == [3]


def test_calls_without_handler_time_count_too_and_a_long_one_is_cut():
    meter = SlotMeter(0.0)
    meter.count(1, "stream", 3600.0)
    meter.count(2, "quick", 0.0)
    works_s = [each[2] / 1e6 for each in meter.last_period(PERIOD_S).busiest()]
    assert works_s == pytest.approx([CALL_S_MAX + CALL_S, CALL_S])


@pytest.mark.parametrize(("backlogged", "demand"), [(3, 1), (4, 2)])
def test_a_slot_whose_calls_wait_all_the_time_asks_for_more(backlogged, demand):
    meter = SlotMeter(0.0)
    for number in range(4):
        meter.count(1, "a", 0.25 - CALL_S, number < backlogged)
    loads = meter.last_period(PERIOD_S)
    assert list(loads.busiest()) == [(1, 4, 1e6 * demand)]
    assert (loads.work_us, loads.held_back_us) == (1e6 * demand, 1e6 * (demand - 1))


def test_slots_that_wait_because_of_each_other_ask_for_no_more():
    meter = SlotMeter(0.0)
    for slot in range(5):
        meter.count(slot, "", 1.0, others_wait=True)
    assert meter.last_period(PERIOD_S).held_back_us == 0


def test_the_commonest_key_of_a_slot_is_found_and_not_overrated():
    keys = ["hot"] * 60 + [f"cold {each}" for each in range(40)]
    Random(0).shuffle(keys)
    meter = measured(*[(7, key, 0.01) for key in keys], *[(8, "only", 0.01)] * 50)
    meter.last_period(PERIOD_S)
    hot, only = meter.hot_keys
    assert hot.key == "hot"
    assert 20 <= hot.calls_per_s * PERIOD_S <= 60
    assert only == HotKey("only", 8, 50 / PERIOD_S)


@pytest.mark.parametrize(("services", "listed"), [(1, LISTED_MAX), (32, LISTED_IN_ALL_MAX // 32)])
def test_a_report_is_bounded(services, listed):
    loads = measured(*[(slot, "", slot + 1.0) for slot in range(3)]).last_period(PERIOD_S)
    assert SlotLoads.decode(loads.encode(services)) == loads
    loads = measured(*[(slot, "", 0.001 * (slot + 1)) for slot in range(4096)]).last_period(9.0)
    read = SlotLoads.decode(loads.encode(services))
    assert [each[0] for each in read.busiest()] == list(range(4095, 4095 - listed, -1))
    assert read.calls == 4096


def test_any_bytes_are_read_or_refused():
    rng = Random(0)
    read = [each for size in range(1500) if (each := SlotLoads.decode(rng.randbytes(size)))]
    assert [len(list(each.busiest())) for each in read] == list(range(LISTED_MAX + 1))
