"""When the leader moves slots for the load, which ones, and that they stay."""

from collections import Counter
from itertools import pairwise
from random import Random
from types import SimpleNamespace

import pytest

from center.core.key_loads import AWAKE_S, MOVES_MAX, MOVES_S, RETRY_S, STAY_S, LoadWatch
from center.core.succession import VACANT_S
from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.balancing.tags import FIXED_WEIGHT
from libevrpc.cluster.clustermap import ServerState
from libevrpc.cluster.ownership import Claim
from libevrpc.cluster.slot_loads import PERIOD_S, SlotMeter
from libevrpc.cluster.usage import Usage
from unit_test.center.core.keyed_fleet import PLAIN, Fleet

pytestmark = pytest.mark.slow  # Most of these tests simulate many minutes.

CALL_S = 0.01


class Loaded(Fleet):
    """Servers with one worker each, whose slots have steady loads.

    Attributes:
        loads: the utilisation that each slot causes.
        speeds, failing, hanging: of single servers; the last is a utilisation without work.
        waiting: the slots whose calls wait for workers.
        history: the time and the slots of each move.
    """

    def __init__(self, names="abcd", **options):
        self.loads, self.speeds, self.failing, self.history = {}, {}, {}, []
        self.hanging, self.waiting, self._usage, self._meters = {}, set(), {}, {}
        super().__init__(names, usage_of=self._usage.get, loads_of=self._loads_of, **options)
        self.wait(6)

    def _loads_of(self, service, name):
        return self._meters[name].last_period(self.now_s) if name in self._meters else None

    def give(self, name, *loads):
        """Let some slots of a server have these loads; return those slots."""
        slots = [each for each in self.slots_of(name) if each not in self.loads][: len(loads)]
        self.loads.update(zip(slots, loads, strict=True))
        return slots

    def run(self, span_s):
        for _ in range(round(span_s / PERIOD_S)):
            owners, totals = self.owners(), self.totals()
            for name in self.servers:
                meter = self._meters.setdefault(name, SlotMeter(self.now_s))
                meter.last_period(self.now_s)
                calls = round(totals[name] / CALL_S)
                faults = calls * self.failing.get(name, 0)
                load = min(1.0, totals[name] / self.speeds.get(name, 1.0))
                load = self.hanging.get(name, load)
                self._usage[name] = Usage(0.3, load, calls - faults, faults, faults)
            for slot, load in self.loads.items():
                took_s = CALL_S / self.speeds.get(owners[slot], 1.0)
                for _ in range(round(load * PERIOD_S / CALL_S)):
                    self._meters[owners[slot]].count(slot, slot, took_s, slot in self.waiting)
            self.hand_over(round(PERIOD_S))
            if moved := [at for at, each in enumerate(self.owners()) if each != owners[at]]:
                self.history.append((self.now_s, moved))

    def totals(self):
        owners, totals = self.owners(), Counter()
        for slot, load in self.loads.items():
            totals[owners[slot]] += load
        return totals

    def rounded(self):
        return {name: round(load, 2) for name, load in self.totals().items()}

    @property
    def moved(self):
        return sum(len(slots) for _, slots in self.history)


def tenants(counts=(8, 6, 4, 2), load=0.1, **options):
    fleet = Loaded(**options)
    for name, count in zip("abcd", counts, strict=True):
        fleet.give(name, *[load] * count)
    return fleet


def with_hot_key(names="abcd", **options):
    """Return a fleet in which a slot of "a" needs more than a server's share, and that slot."""
    fleet = Loaded(names, **options)
    for name in names:
        fleet.give(name, *[0.01] * 36)
    return fleet, fleet.give("a", 0.7)[0]


def test_the_fewest_slots_even_the_load():
    fleet = tenants()
    fleet.run(40)
    assert fleet.rounded() == dict.fromkeys("abcd", 0.5)
    fleet.run(60)
    assert (len(fleet.history), fleet.moved) == (1, 4)
    assert fleet.reasons() == [
        "a had 1.60 times its share of the load",
        "b had 1.20 times its share of the load",
    ]


def test_the_factors_keep_the_numbers_of_slots_that_the_moves_have_left():
    fleet = tenants((0, 0, 0, 0))
    fleet.report("d", Claim("d"), weight=2.0)
    fleet.hand_over(3)
    for name, count in zip("abcd", (8, 4, 4, 4), strict=True):
        fleet.give(name, *[0.1] * count)
    fleet.run(45)
    assert fleet.moved
    for name, grant in fleet.grants().items():
        usual = KEY_SLOTS * (2 if name == "d" else 1) / 5
        assert grant.factor == round(1e6 * len(fleet.slots_of(name)) / usual)


def test_a_slot_that_is_too_hot_keeps_its_server_to_itself():
    fleet, hot = with_hot_key()
    fleet.run(45)
    assert fleet.slots_of("a") == [hot]
    assert fleet.rounded() == pytest.approx({"a": 0.7, "b": 0.48, "c": 0.48, "d": 0.48}, abs=0.021)
    assert fleet.reasons()[0].endswith(f"and keeps only slot {hot}")
    fleet.run(200)
    assert len(fleet.history) == 1


def test_a_key_that_waits_for_workers_gets_its_server_although_that_is_half_idle():
    fleet = tenants((0, 4, 4, 4))
    fleet.waiting = set(fleet.give("a", 0.4))
    fleet.run(45)
    assert set(fleet.slots_of("a")) == fleet.waiting


def test_the_next_hot_key_moves_to_the_server_of_one_that_has_cooled():
    fleet, first = with_hot_key()
    fleet.run(45)
    fleet.loads[first] = 0.01
    [second] = fleet.give("b", 0.7)
    fleet.run(45)
    assert fleet.slots_of("a") == [second]
    assert fleet.history[-1][1] == sorted([first, second])


def test_a_further_hot_key_need_not_wait_for_slots_that_have_just_moved():
    fleet, first = with_hot_key("abcdefgh")
    fleet.run(35)
    [second] = fleet.give("b", 0.7)
    fleet.run(45)
    assert [fleet.slots_of(each) for each in "ab"] == [[first], [second]]


def test_two_hot_slots_of_one_server_get_a_server_each():
    fleet, first = with_hot_key("abcdefgh")
    [second] = fleet.give("a", 0.6)
    fleet.run(45)
    owners = fleet.owners()
    assert [fleet.slots_of(owners[each]) for each in (first, second)] == [[first], [second]]


@pytest.mark.parametrize("names", ["abc", "abcdefghijkl"])
def test_a_server_gets_slots_again_once_its_hot_key_has_cooled(names):
    fleet, hot = with_hot_key(names)
    fleet.run(45)
    assert fleet.slots_of("a") == [hot]
    fleet.loads = {slot: 0.016 for slot in fleet.loads if slot != hot}
    fleet.run(45)
    assert min(fleet.totals()[each] for each in names) > 0.45


def test_a_server_that_was_left_empty_gets_slots_when_the_others_fill_up():
    fleet, hot = with_hot_key("abcdef")
    fleet.run(45)
    del fleet.loads[hot]
    for step in range(90):
        fleet.loads = dict.fromkeys(fleet.loads, 0.008 + step / 9000)
        fleet.run(PERIOD_S)
    assert fleet.totals()["a"] > 0.5


def test_an_isolated_slot_does_not_hide_an_excess_among_the_others():
    fleet, hot = with_hot_key()
    fleet.loads[hot] = 2.0
    fleet.run(45)
    fleet.give("b", 0.1, 0.1, 0.1)
    fleet.run(45)
    assert fleet.totals()["b"] < 0.63


def test_a_server_with_room_gives_nothing_beside_a_busy_one():
    fleet = tenants((0, 6, 2, 2), load=0.05)
    fleet.give("a", 0.9, 0.3)
    slots = fleet.slots_of("b")
    fleet.run(45)
    assert fleet.moved
    assert set(slots) <= set(fleet.slots_of("b"))


def test_the_calls_that_a_full_server_fails_count_as_its_load():
    fleet = tenants((10, 9, 9, 8))
    fleet.failing = {"a": 0.4}
    fleet.run(40)
    assert fleet.reasons()[0].startswith("a had 1.5")


@pytest.mark.parametrize("speed", [1.0, 2.0], ids=["more workers", "faster"])
def test_the_load_is_in_proportion_to_the_weights(speed):
    fleet = tenants((8, 4, 4, 4))
    fleet.report("d", Claim("d"), weight=2.0)
    fleet.hand_over(3)
    fleet.loads, fleet.speeds = {}, {"d": speed}
    for name, count in zip("abcd", (8, 4, 4, 4), strict=True):
        fleet.give(name, *[0.1] * count)
    fleet.run(100)
    assert fleet.rounded() == {"a": 0.4, "b": 0.4, "c": 0.4, "d": 0.8}


@pytest.mark.parametrize("trouble", ["failing", "hanging"])
def test_a_failing_or_full_server_takes_no_slots(trouble):
    fleet = tenants()
    getattr(fleet, trouble)["d"] = 1.0
    fleet.run(100)
    assert fleet.rounded()["a"] < 0.7
    assert fleet.rounded()["d"] == 0.2


# -- a move has a price ---------------------------------------------------------------


def test_nothing_moves_while_every_server_has_room():
    fleet = tenants(load=0.05)
    fleet.run(150)
    assert not fleet.moved


def test_nothing_moves_for_bursts():
    fleet = tenants((5, 5, 5, 5))
    [slot] = fleet.give("a", 0.0)
    for load, span_s in [(0.0, 30), (0.5, 20), (0.0, 30), (0.5, 20), (0.0, 30)]:
        fleet.loads[slot] = load
        fleet.run(span_s)
    assert not fleet.moved


def test_nothing_moves_if_no_move_lowers_the_highest_load():
    fleet = tenants((2, 2, 1, 1), load=0.4)
    fleet.run(100)
    assert not fleet.moved


@pytest.mark.parametrize(("slots", "moves"), [(100, False), (10, True)])
def test_a_small_excess_moves_slots_only_if_a_few_suffice(slots, moves):
    fleet = Loaded()
    for name, load in zip("abcd", (0.8, 0.6, 0.6, 0.6), strict=True):
        fleet.give(name, *[load / slots] * slots)
    fleet.run(120)
    assert bool(fleet.moved) == moves


@pytest.mark.parametrize(("excess", "moves"), [(0.1, False), (0.3, True)])
def test_an_excess_that_grows_slowly_is_noticed(excess, moves):
    fleet = tenants((6, 6, 6, 6))
    slots = fleet.give("a", 0.0, 0.0, 0.0, 0.0)
    for step in range(round(excess * 1000)):
        fleet.loads.update(dict.fromkeys(slots, step / 4000))
        fleet.run(PERIOD_S)
    assert bool(fleet.moved) == moves


def test_a_load_that_has_stood_for_minutes_is_judged_again_only_after_a_change(monkeypatch):
    monkeypatch.setattr("center.core.key_loads.BUSY", 0.9)
    fleet = tenants()
    fleet.run(AWAKE_S + 10)
    monkeypatch.undo()  # as if chance had taken an estimate across a threshold
    fleet.run(100)
    assert not fleet.moved
    fleet.give("d", 0.2)
    fleet.run(45)
    assert fleet.moved


@pytest.mark.parametrize("at_s", range(160, 240, 10))
def test_a_change_is_noticed_whenever_it_comes(at_s):
    fleet = tenants((5, 5, 5, 5))
    fleet.run(at_s)
    fleet.give("a", 0.1, 0.1, 0.1)
    fleet.run(45)
    assert fleet.moved


def test_a_large_excess_that_scatters_moves_slots():
    fleet = tenants((0, 1, 1, 1), load=0.15, names="abcdefgh")
    slots = fleet.give("a", *[0.0] * 8)
    for load in (0.08, 0.3) * 4:
        fleet.loads.update(dict.fromkeys(slots, load))
        fleet.run(PERIOD_S)
    assert fleet.moved


def test_a_search_in_vain_is_not_repeated_at_once(monkeypatch):
    searches = []
    monkeypatch.setattr("center.core.key_loads.balancing_moves", lambda *_: searches.append(1))
    tenants().run(25 + 3 * RETRY_S)
    assert len(searches) == 3


def test_nothing_moves_if_the_server_that_is_too_busy_gains_nothing():
    fleet = tenants((2, 0, 1, 1), load=0.45)
    fleet.give("b", 0.45, *[0.01] * 20)
    fleet.run(100)
    assert not fleet.moved


def test_servers_with_fixed_weights_neither_give_nor_take():
    fleet = tenants((9, 8, 3, 1))
    for name in "bd":
        fleet.report(name, Claim(name), tags=(FIXED_WEIGHT,))
    fleet.run(60)
    assert fleet.rounded() == {"a": 0.6, "b": 0.8, "c": 0.6, "d": 0.1}


def test_fixed_weights_undo_the_placements():
    fleet, _ = with_hot_key()
    fleet.run(45)
    for name in "abcd":
        fleet.report(name, Claim(name), tags=(FIXED_WEIGHT,))
        fleet.hand_over()
    assert fleet.shares() == dict.fromkeys("abcd", 0.25)


def test_moves_are_limited_and_a_moved_slot_stays():
    fleet, hot = with_hot_key("abc")
    for name in "bcab":
        fleet.run(45)
        fleet.loads[hot] = 0.0
        hot = next((e for e in fleet.slots_of(name) if e not in fleet.loads), hot)
        fleet.loads[hot] = 0.7
    assert fleet.moved > MOVES_MAX
    for at_s, _ in fleet.history:
        within = (slots for then_s, slots in fleet.history if 0 <= then_s - at_s < MOVES_S - 5)
        assert sum(map(len, within)) <= MOVES_MAX
    for slot in range(0, KEY_SLOTS, 7):
        times_s = [at_s for at_s, slots in fleet.history if slot in slots]
        assert all(later - earlier >= STAY_S - 5 for earlier, later in pairwise(times_s))


def test_the_table_of_another_service_is_not_touched():
    fleet = tenants()
    plain = fleet.owners(PLAIN)
    fleet.run(40)
    assert fleet.moved
    assert fleet.owners(PLAIN) == plain


# -- placements stay ------------------------------------------------------------------


@pytest.fixture
def placed():
    fleet, _ = with_hot_key(slow_start_s=30.0)
    fleet.give("b", 0.2)
    fleet.run(45)
    assert len(fleet.slots_of("a")) == 1
    return fleet


def test_placements_survive_an_election(placed):
    owners = placed.owners()
    placed.elect()
    for name in "abcd":
        placed.wait(1)
        placed.report(name, Claim(name))
    placed.run(60)
    assert placed.owners() == owners


@pytest.mark.parametrize("order", ["start first", "stop first", "same address", "crash"])
def test_placements_survive_a_rolling_restart(placed, order):
    owners, rename = placed.owners(), str if order == "same address" else str.upper
    for old in "abcd":
        if order == "start first":
            placed.report(rename(old), Claim("new"))
            placed.wait(2)
        placed.remove(old) if order == "crash" else placed.stop(old)
        placed.report(rename(old), Claim("new"))
        placed.hand_over(35 if order == "crash" else 5)
    placed.hand_over(40)
    assert placed.owners() == list(map(rename, owners))


def test_a_hot_slot_stays_alone_with_a_successor_that_has_had_to_wait(placed):
    slots = placed.slots_of("a")
    placed.report("A", Claim("new"))
    placed.hand_over(14)
    assert len(placed.slots_of("A")) > 100
    placed.stop("a")
    placed.hand_over(2)
    assert placed.slots_of("A") == slots


@pytest.mark.parametrize("load", [0.1, 0.15])
def test_a_deploy_in_batches_under_load_moves_each_slot_once(load):
    fleet = tenants((6, 6, 6, 6), load, slow_start_s=30.0)
    fleet.run(10)
    owners = fleet.owners()
    for batch in ("ab", "cd"):
        for old in batch:
            fleet.report(old.upper(), Claim("new"))
        for old in batch:
            fleet.wait(3)
            fleet.stop(old)
        fleet.run(5)
    assert fleet.owners() == [each.upper() for each in owners]
    assert sum(each.slots for each in fleet.planner.moves) == KEY_SLOTS


def test_placements_survive_a_drain(placed):
    owners = placed.owners()
    for name in "ab":
        placed.report(name, Claim(name), state=ServerState.DRAINING)
        placed.hand_over(3)
        placed.report(name, Claim(name))
        placed.hand_over(3)
    assert placed.owners() == owners


def test_a_slot_keeps_its_server_to_itself_when_others_come_and_go(placed):
    slots = placed.slots_of("a")
    for name in "efgh":
        placed.report(name, Claim(name))
    placed.hand_over(35)
    assert placed.slots_of("a") == slots
    assert placed.shares()["e"] == pytest.approx(1 / 8, abs=0.01)
    for name in "bcdefg":
        placed.stop(name)
    assert placed.slots_of("a") == slots
    placed.stop("h")
    assert placed.shares() == {"a": 1.0}
    placed.report("i", Claim("i"))  # It takes the place of "h".
    placed.hand_over(35)
    assert placed.slots_of("a") == slots


def test_the_last_server_of_a_hot_slot_shares_evenly_with_a_later_one(placed):
    for name in "bcd":
        placed.stop(name)
    placed.wait(round(VACANT_S))
    placed.report("e", Claim("e"))
    placed.hand_over(15)
    assert 0.0 < placed.shares()["e"] < 0.4
    placed.hand_over(20)
    assert placed.shares() == {"a": 0.5, "e": 0.5}


@pytest.mark.parametrize(("change", "share"), [("stop", 1 / 3), ("join", 0.2), ("weight", 0.5)])
def test_a_cooled_slot_loses_its_server_at_the_next_change(placed, change, share):
    placed.loads.clear()
    placed.run(120)
    assert len(placed.slots_of("a")) == 1
    if change == "stop":
        placed.stop("d")
    elif change == "join":
        placed.report("e", Claim("e"))
    else:
        placed.report("a", Claim("a"), weight=3.0)
    placed.hand_over(35)
    assert placed.shares()["a"] == pytest.approx(share, abs=0.01)


def test_a_hot_slot_keeps_its_server_through_a_change_at_night(placed):
    placed.loads = {slot: load / 3 for slot, load in placed.loads.items()}
    placed.run(120)
    placed.stop("d")
    placed.hand_over(35)
    assert len(placed.slots_of("a")) == 1


# -- the estimates --------------------------------------------------------------------


def test_slots_with_few_calls_count_as_equal():
    fleet, rng = Loaded("ab"), Random(0)
    fleet.give("b", 0.2)
    for _ in range(7):  # Each slot of "a" is called seldom, and that says nothing of its future.
        fleet.loads = {slot: load for slot, load in fleet.loads.items() if load == 0.2}
        fleet.loads |= dict.fromkeys(rng.sample(fleet.slots_of("a"), 60), 0.01)
        fleet.run(PERIOD_S)
    assert fleet.moved > 400  # A third of its slots are 683.


def test_nothing_moves_between_servers_that_have_lost_their_slots():
    watch = LoadWatch(0.0)
    watch.uneven = ["a"]
    assert watch.moves({"a": []}, 0.0) == ([], {})


class Watch(LoadWatch):
    """Reads made-up reports. An even load is 2, and each server has 100 slots."""

    def __init__(self, alone=""):
        super().__init__(1000.0)
        self.now_s, self.alone, self.reports = 1000.0, alone, {}

    def read(self, periods=5, **servers):
        """Let each server send a report, or a load, for some periods; return the uneven ones."""
        given = {k: each if type(each) is dict else report(each) for k, each in servers.items()}
        for _ in range(periods):
            self.now_s += PERIOD_S
            self.reports = {
                name: SimpleNamespace(number=self.now_s, **each) for name, each in given.items()
            }
            self.read_again()
        return "".join(self.uneven)

    def read_again(self):
        self.look(self.reports, self.alone, self.reports.get, self.now_s)

    def search(self, slots=100):
        owned = {k: list(range(n * slots, (n + 1) * slots)) for n, k in enumerate(self.reports)}
        return self.moves(owned, self.now_s)


def report(load, busy=0.75, noise=0.0, listed=(), weight=1.0, **more):
    """Return what the leader knows of a server. `listed` has slots with their calls and loads."""
    span_us = 5_000_000
    evidence = SimpleNamespace(load=busy, fault_share=more.get("faults", 0.0))
    health = SimpleNamespace(value=more.get("health", 1.0))
    return {
        "adapts": True,
        "rating": SimpleNamespace(configured=weight, evidence=evidence, health=health),
        "span_us": span_us,
        "load": load,
        "calls": round(1000 * load / more.get("call_time", 1.0)),
        "work_us": round(load * span_us),
        "held_back_us": round(more.get("held_back", 0.0) * span_us),
        "noise_us": round(noise * span_us),
        "busiest": lambda: ((slot, calls, it * span_us) for slot, calls, it in listed),
    }


@pytest.mark.parametrize(
    ("load", "facts", "is_over"),
    [
        (2.5, {}, False),
        (2.52, {}, True),
        (2.5, {"listed": [(0, 9, 0.125)]}, True),  # One slot can mend it.
        (2.5, {"listed": [(0, 9, 0.12)]}, False),
        (2.22, {"listed": [(0, 9, 1.0)]}, True),
        (2.18, {"listed": [(0, 9, 1.0)]}, False),
        (2.75, {"noise": 0.13}, True),
        (2.75, {"noise": 0.15}, False),  # Its excess is within four deviations.
        (3.0, {"noise": 1.0}, False),
        (3.02, {"noise": 1.0}, True),
        (2.75, {"busy": 0.5}, True),
        (2.75, {"busy": 0.48}, False),
        (2.7, {"busy": 0.34, "held_back": 0.9}, True),  # A third of its work waits for workers.
        (2.7, {"busy": 0.33, "held_back": 0.9}, False),
    ],
)
def test_a_busy_server_is_over_its_share_from_a_tolerance_and_beyond_chance(load, facts, is_over):
    assert ("a" in Watch().read(a=report(load, **facts), b=4 - load)) == is_over


@pytest.mark.parametrize(("swing", "is_over"), [(0.13, True), (0.15, False)])
def test_the_scatter_of_the_periods_counts_as_chance(swing, is_over):
    watch = Watch()
    for step in (-1, 1, 0, 1, -1):
        watch.read(1, a=2.75 + step * swing, b=1.25)
    assert ("a" in watch.uneven) == is_over


@pytest.mark.parametrize(
    ("load", "facts", "others_busy", "is_under"),
    [
        (1.18, {}, 0.5, True),
        (1.22, {}, 0.5, False),
        (1.18, {}, 0.48, False),
        (1.0, {"noise": 0.1}, 0.5, True),
        (1.0, {"noise": 0.12}, 0.5, False),
    ],
)
def test_a_server_is_under_its_share_below_three_fifths_if_most_are_busy(
    load, facts, others_busy, is_under
):
    other = report((6 - load) / 2, others_busy)
    assert Watch().read(a=report(load, 0.1, **facts), b=other, c=other) == "a" * is_under


def test_one_of_the_last_five_periods_can_show_that_a_server_is_not_under_its_share():
    watch = Watch()
    watch.read(20, a=0.5, b=2.75, c=2.75)
    watch.read(1, a=1.4, b=2.75, c=2.75)
    assert ["a" in watch.read(n, a=0.5, b=2.75, c=2.75) for n in (4, 1)] == [False, True]


def test_an_estimate_needs_five_different_periods_of_each_server():
    watch = Watch()
    watch.read(4, a=2.75, b=1.25)
    watch.read_again()
    assert (watch.uneven, watch.look_s) == ([], watch.now_s + 3)
    assert watch.read(1, a=2.75, b=1.25) == "a"
    watch.restart("b", True, watch.now_s)
    assert (watch.uneven, watch.look_s) == ([], watch.now_s + 7)
    assert [watch.read(periods, a=2.75, b=1.25) for periods in (4, 1)] == ["", "a"]


def test_the_first_period_is_left_out_once_there_are_five_others():
    watch = Watch()
    watch.read(1, a=0.0, b=1.25)
    assert [watch.read(periods, a=2.75, b=1.25) for periods in (4, 1)] == ["", "a"]


@pytest.mark.parametrize(
    ("busy", "faults", "demand"), [(0.9, 0.2, 1.25), (1.0, 0.9, 2.0), (0.88, 0.2, 1.0)]
)
def test_a_full_server_was_asked_for_up_to_twice_the_work_that_it_reports(busy, faults, demand):
    watch = Watch()
    watch.read(a=report(3.0, busy, faults=faults), b=1.0)
    ratios = watch.search()[1]
    assert (ratios["a"] / ratios["b"], ratios["a"] + ratios["b"]) == pytest.approx((3 * demand, 2))


@pytest.mark.parametrize(("call_time", "scale"), [(2.0, 1.0), (0.5, 2.0), (0.8, 1.25), (0.1, 3.0)])
def test_the_quicker_calls_of_a_heavier_server_count_like_those_of_the_lightest(call_time, scale):
    watch = Watch()
    watch.read(a=report(12.0, weight=2.0), b=report(2.0, weight=6.0, call_time=call_time))
    ratios = watch.search()[1]
    level = (12 + 2 * scale) / 8
    assert ratios == pytest.approx({"a": 6 / level, "b": scale / 3 / level})


@pytest.mark.parametrize(
    ("load", "weight", "uneven"),
    [(9.0, 1.0, "b"), (9.0, 3.0, "b"), (6.7, 3.0, "b"), (6.6, 3.0, "")],
)
def test_a_server_that_one_slot_keeps_above_the_level_does_not_raise_it(load, weight, uneven):
    assert Watch(alone="a").read(a=report(load, weight=weight), b=2.51, c=1.49) == uneven


@pytest.mark.parametrize(("load", "cooled"), [(1.0, ["a"]), (1.2, ["a"]), (1.22, [])])
def test_a_lone_slot_has_cooled_at_three_fifths_of_the_mean(load, cooled):
    watch = Watch(alone="az")
    watch.read(a=load, b=5.5 - load, c=0.5)
    assert watch.cooled == cooled


def resting():
    """Return a watch whose uneven load has stood for five minutes."""
    watch = Watch()
    assert [watch.read(periods, a=3.5, b=2.0) for periods in (41, 1, 18)] == ["a", "", ""]
    return watch


@pytest.mark.parametrize(
    ("load", "wakes"), [(3.65, True), (3.63, False), (3.35, True), (3.37, False)]
)
def test_a_jump_of_four_percent_lets_slots_move_after_a_further_period(load, wakes):
    watch = resting()
    assert [watch.read(periods, a=load, b=2.0) for periods in (5, 1)] == ["", "a" * wakes]


@pytest.mark.parametrize(("noise", "wakes"), [(0.3, True), (0.36, False)])
def test_a_jump_must_be_beyond_five_deviations(noise, wakes):
    watch = Watch()
    watch.read(60, a=report(4.5, noise=noise), b=1.0)
    assert ("a" in watch.read(6, a=report(5.5, noise=noise), b=1.0)) == wakes


@pytest.mark.parametrize(
    ("drift", "wakes"), [(0.19, False), (0.22, True), (-0.19, False), (-0.22, True)]
)
def test_a_drift_of_a_fifth_lets_slots_move(drift, wakes):
    watch = Watch()
    watch.read(50, a=6.0, b=2.0)
    seen = [watch.read(1, a=6.0 * (1 + drift * min(1, n / 100)), b=2.0) for n in range(125)]
    assert any(seen) == wakes


def test_work_that_only_waits_is_no_change():
    watch = resting()
    assert watch.read(30, a=report(5.0, held_back=1.5), b=2.0) == ""


def test_a_small_jump_in_a_noisy_load_shows_after_twelve_periods():
    watch = Watch()
    watch.read(60, a=report(4.5, noise=0.36), b=1.0)
    seen = [watch.read(1, a=report(5.45, noise=0.36), b=1.0) for _ in range(14)]
    assert seen.index("ab") == 12


def test_a_server_whose_report_covers_no_time_is_left_out():
    assert Watch().read(a=2.75, b=1.25, c=report(9.0) | {"span_us": 0}) == "a"


def test_the_next_search_comes_after_fifteen_seconds():
    watch = Watch()
    watch.read(a=2.75, b=1.25)
    watch.search()
    assert [watch.read(1, a=2.75, b=1.25) for _ in range(4)] == ["", "", "a", "a"]


@pytest.mark.parametrize(("movable", "moves"), [(0.07, 0), (0.09, 1)])
def test_moves_must_change_an_uneven_load_by_four_percent_of_its_share(movable, moves):
    watch = Watch()
    listed = [(0, 9, 1.3), (1, 9, 1.3), (2, 9, movable), (3, 9, 0.11 - movable)]
    watch.read(a=report(2.71, listed=listed), b=report(1.29, listed=[(100, 9, 1.29)]))
    assert len(watch.search()[0]) == moves


def test_the_failed_calls_of_a_full_server_raise_the_loads_of_its_listed_slots_too():
    watch = Watch()
    listed = [(slot, 9, 0.125) for slot in range(16)]
    watch.read(a=report(2.0, 1.0, listed=listed, faults=0.5), b=2.0)
    assert [each.slot for each in watch.search()[0]] == [0, 1, 2, 3]


@pytest.mark.parametrize(("is_for_load", "uneven"), [(True, ""), (False, "a")])
def test_a_move_for_another_reason_than_the_load_lets_slots_move(is_for_load, uneven):
    watch = resting()
    watch.restart("", is_for_load, watch.now_s)
    assert watch.read(1, a=3.5, b=2.0) == uneven


@pytest.mark.parametrize(("calls", "moved"), [(8, [7]), (7, list(range(25)))])
def test_a_slot_has_a_load_of_its_own_from_eight_calls(calls, moved):
    watch = Watch()
    for each in (calls - 4, 1, 1, 1, 1):
        watch.read(1, a=report(2.7, listed=[(7, each, 0.7)]), b=1.3)
    assert [each.slot for each in watch.search()[0]] == moved


@pytest.mark.parametrize(
    ("facts", "takers"),
    [({}, "bc"), ({"busy": 0.88}, "bc"), ({"busy": 0.9}, "c"), ({"health": 0.9}, "c")],
)
def test_a_server_that_is_full_or_failing_with_little_work_takes_nothing(facts, takers):
    watch = Watch()
    watch.read(a=3.0, b=report(1.5, **facts), c=1.5)
    assert {each.taker for each in watch.search()[0]} == set(takers)


@pytest.mark.parametrize(
    ("facts", "givers"),
    [
        ({"busy": 0.4}, "ab"),
        ({"busy": 0.38}, "a"),
        ({"noise": 0.32}, "ab"),
        ({"noise": 0.35}, "a"),  # Its excess is within two deviations.
    ],
)
def test_a_second_server_gives_unless_it_is_calm_or_its_excess_may_be_chance(facts, givers):
    watch = Watch()
    watch.read(a=3.0, b=report(2.3, **facts), c=1.35, d=1.35)
    assert {each.giver for each in watch.search()[0]} == set(givers)


def test_all_others_fill_a_server_that_is_the_only_uneven_one():
    watch, noisy = Watch(), report(2.4, noise=1.0)
    assert watch.read(a=1.0, b=noisy, c=noisy, d=noisy, e=1.8) == "a"
    assert {each[1:] for each in watch.search()[0]} == {("b", "a"), ("c", "a"), ("d", "a")}


def test_moves_are_counted_for_a_minute_and_their_slots_stay_for_two():
    watch = Watch()
    moved = {}
    for at_s in range(0, 135, 15):
        assert "a" in watch.read(3 if moved else 5, a=3.9, b=0.1)
        moved[at_s] = [each.slot for each in watch.search(slots=2048)[0]]
    assert [len(each) for each in moved.values()] == [977, 388, 0, 0, 683, 0, 0, 0, 977]
    assert moved[120] == moved[0]
