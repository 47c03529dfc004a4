"""When the leader moves slots for the load, which ones, and that they stay."""

from collections import Counter
from itertools import pairwise
from random import Random

import pytest

from center.core.key_loads import MOVES_MAX, MOVES_S, STAY_S
from center.core.key_moves import Share, evening_moves
from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.balancing.tags import FIXED_WEIGHT
from libevrpc.cluster.clustermap import ServerState
from libevrpc.cluster.ownership import Claim
from libevrpc.cluster.slot_loads import PERIOD_S, SlotMeter
from libevrpc.cluster.usage import Usage
from unit_test.center.core.keyed_fleet import PLAIN, Fleet

CALL_S = 0.01


class Loaded(Fleet):
    """Servers with one worker each, whose slots have steady loads.

    Attributes:
        loads: the utilisation that each slot causes.
        speeds, failing: of single servers.
        history: the time and the slots of each move.
    """

    def __init__(self, names="abcd", **options):
        self.loads, self.speeds, self.failing, self.history = {}, {}, set(), []
        self._usage, self._meters = {}, {}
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
                faults = calls * (name in self.failing)
                load = min(1.0, totals[name] / self.speeds.get(name, 1.0))
                self._usage[name] = Usage(0.3, load, calls - faults, faults, faults)
            for slot, load in self.loads.items():
                took_s = CALL_S / self.speeds.get(owners[slot], 1.0)
                for _ in range(round(load * PERIOD_S / CALL_S)):
                    self._meters[owners[slot]].count(slot, slot, took_s)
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


def test_a_slot_that_is_too_hot_keeps_its_server_to_itself():
    fleet, hot = with_hot_key()
    fleet.run(45)
    assert fleet.slots_of("a") == [hot]
    assert fleet.rounded() == pytest.approx({"a": 0.7, "b": 0.48, "c": 0.48, "d": 0.48}, abs=0.021)
    assert fleet.reasons()[0].endswith(f"and keeps only slot {hot}")
    fleet.run(200)
    assert len(fleet.history) == 1


def test_two_hot_slots_of_one_server_get_a_server_each():
    fleet, first = with_hot_key("abcdefgh")
    [second] = fleet.give("a", 0.6)
    fleet.run(45)
    owners = fleet.owners()
    assert [fleet.slots_of(owners[each]) for each in (first, second)] == [[first], [second]]


def test_a_server_gets_slots_again_once_its_hot_key_has_cooled():
    fleet, hot = with_hot_key("abc")
    fleet.run(45)
    fleet.loads = {slot: 0.012 for slot in fleet.loads if slot != hot}
    fleet.run(45)
    assert max(fleet.totals().values()) < 0.46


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


def test_a_failing_server_takes_no_slots():
    fleet = tenants()
    fleet.failing = {"d"}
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


@pytest.mark.parametrize(("last", "moves"), [(0.1, False), (0.14, True)])
def test_an_excess_that_grows_slowly_must_be_larger(last, moves):
    fleet = tenants((6, 4, 4, 4), load=0.08)
    for step in range(80):
        load = 0.08 + (last - 0.08) * step / 80
        fleet.loads = dict.fromkeys(fleet.loads, load if last > 0.1 else 0.082 + step / 20_000)
        fleet.run(PERIOD_S)
    assert bool(fleet.moved) == moves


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


# -- the choice of slots --------------------------------------------------------------


@pytest.mark.parametrize("seed", range(40))
def test_no_choice_raises_the_highest_load_or_moves_a_slot_twice(seed):
    rng = Random(seed)
    servers = [Share(str(each), rng.choice((1, 1, 2)), {}) for each in range(rng.randint(2, 30))]
    for slot in range(KEY_SLOTS):
        server = servers[slot % len(servers)]
        server.slots[slot] = load = rng.paretovariate(0.9) * (rng.random() < 0.3)
        server.load += load
    before = max(each.load / each.weight for each in servers)
    hottest = max(max(each.slots.values()) for each in servers)
    level = sum(each.load for each in servers) / sum(each.weight for each in servers)
    moves = evening_moves(servers, fixed=())
    assert len({each.slot for each in moves}) == len(moves)
    after = max(each.load / each.weight for each in servers)
    assert after <= max(before, 1.1 * level)
    assert after <= 1.25 * max(level, hottest)
