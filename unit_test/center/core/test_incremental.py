"""The planner looks only at what has changed, and agrees with one that looks at everything."""

import sys
from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from center.core import planning, seats, tables
from center.core.assignment import assign
from center.core.events import PlanRequest
from center.core.map_maker import HEAD_BYTES, SizeBound
from center.core.map_patch import MapPatch, TableEdit
from center.core.map_state import MapState
from center.core.planning import SlotPlanner
from center.core.weights import WeightPolicy
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServerState
from libevrpc.cluster.usage import Usage
from unit_test.center.core.full_planner import FullPlanner
from unit_test.center.core.whole import WholePlanner

OFFERS = (), ("a",), ("a", "h"), ("a", "b", "h"), ("b", "h"), ("c", "d", "h"), ("c", "d"), ("e",)
TAGS = (), (), (), ("zone=1",), ("evrpc-share=12.5",), ("evrpc-fixed-weight",)
STATES = (ServerState.UP,) * 3 + tuple(ServerState)


def random_changes(rng, listed, addresses):
    changes = {}
    for _ in range(rng.choice((0, 0, 0, 1, 1, 4))):
        address = f"s{rng.randrange(addresses)}:80"
        entry = listed.get(address) or ServerEntry(address, rng.choice(OFFERS))
        changes[address] = rng.choice(
            (
                None,
                replace(entry, services=rng.choice(OFFERS)),
                replace(entry, state=rng.choice(STATES)),
                replace(entry, tags=rng.choice(TAGS)),
                replace(entry, weight=rng.choice((0.5, 1.0, 2.0))),
            )
        )
    return changes


def usage_of(address):
    """Server 1 is slow, and server 2 fails."""
    faults = 300 * (address == "s2:80")
    return Usage(0.1, 0.95 if address == "s1:80" else 0.45, 500 - faults, faults, faults)


@pytest.fixture
def shared_assignments(monkeypatch):
    """Compute each table once: both planners call the same `assign`, which is a pure function."""
    made = {}

    def assign_once(previous, weights, policy, loans):
        key = previous, tuple(weights.items()), policy, tuple(loans.items())
        if key not in made:
            made[key] = assign(previous, weights, policy, loans)
        return made[key]

    monkeypatch.setattr(tables, "assign", assign_once)
    monkeypatch.setattr("unit_test.center.core.full_planner.assign", assign_once)


@pytest.mark.slow
@pytest.mark.usefixtures("shared_assignments")
@pytest.mark.parametrize("seed", [*range(20), 34])
def test_random_histories_give_the_maps_of_the_full_planner(seed, monkeypatch):
    monkeypatch.setattr(planning, "STEP_WORK", 1e9)
    rng = Random(seed)
    listed, made, now_s = {}, ClusterMap("c", 1, 0), 0.0
    for step in range(100):
        now_s += rng.uniform(0.3, 1.7)
        if step % 70 == 0:  # an election
            planners = WholePlanner(usage_of=usage_of), FullPlanner(usage_of)
            servers = [replace(each, weight=each.weight or 1.0) for each in made.servers]
            given = {"weigh": True, "unreported": {each.address for each in servers}}
        else:
            listed |= random_changes(rng, listed, 9)
            servers = list(filter(None, map(listed.get, sorted(listed))))
            given = {"weigh": rng.random() < 0.7}
        made, expected = (each.next_map(made, servers, now_s, **given) for each in planners)
        assert made == expected, step


class Fleet:
    """A leader's map, and a follower's that only gets the bytes of the patches."""

    def __init__(self, count=0, services=lambda number: ("all",), **given):
        self.planner = SlotPlanner(weights=WeightPolicy(slow_start_s=0.0), **given)
        self.state = self.copy = MapState("c", 1)
        self.now_s = 0.0
        self.plan({f"s{n}:80": ServerEntry(f"s{n}:80", services(n)) for n in range(count)})
        self.now_s = 100.0

    def plan(self, changes, weigh=False):
        patch = self.planner.plan(self.state, PlanRequest(changes, self.now_s, weigh))
        self.state = self.state.patched(patch)
        self.copy = self.copy.patched(MapPatch.decode(patch.encode()))
        return patch

    def put(self, number, services=("all",), **more):
        return self.plan({f"s{number}:80": ServerEntry(f"s{number}:80", services, **more)})

    def round(self):
        self.now_s += 1
        patches = [self.plan({}, True)]
        while self.planner.in_round:
            patches.append(self.plan({}, True))
        return patches

    def owners(self, service="all"):
        table = self.state.tables[service]
        return [table.members[seat] for seat in memoryview(table.owners).cast("H")]


def moved(before, after):
    return sum(map(str.__ne__, before, after, strict=False))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_tables_stay_whole_across_sizes_steps_and_unpublished_plans(seed, monkeypatch):
    monkeypatch.setattr(tables, "MEMBERS_OF_USUAL_SLOTS", 2)
    monkeypatch.setattr(planning, "STEP_WORK", 4)
    rng, fleet, listed, bound = Random(seed), Fleet(usage_of=usage_of), {}, SizeBound()
    for _ in range(150):
        fleet.now_s += 0.3
        changes = random_changes(rng, listed, 14)
        listed |= changes
        if rng.random() < 0.1:
            fleet.planner.plan(fleet.state, PlanRequest(changes, fleet.now_s, True))
            continue
        fleet.plan(changes, rng.random() < 0.7)
        whole = fleet.state.whole()
        assert ClusterMap.decode(whole.encode()) == whole == fleet.copy.whole()
        assert fleet.state.digest == fleet.copy.digest == MapState.of(whole).digest
        assert bound.of(fleet.state) == SizeBound().of(fleet.state)
        assert bound.of(fleet.state) - HEAD_BYTES + 40 >= len(whole.encode())
        for service in "abcdeh":
            offering = [key for key, each in listed.items() if each and service in each.services]
            part = fleet.state.part(service)
            assert part == whole.part(service)
            assert sorted(each.address for each in part.servers) == sorted(offering)


@pytest.mark.slow
def test_a_large_table_moves_only_the_slots_of_who_comes_or_goes():
    fleet, rng = Fleet(1000), Random(1)
    for number in rng.sample(range(2000), 30):
        address, before = f"s{number}:80", fleet.owners()
        patch = fleet.plan({address: None}) if number < 1000 else fleet.put(number)
        after = fleet.owners()
        assert moved(before, after) == (before + after).count(address)
        assert set(Counter(after).values()) == {16, 17}
        assert len(patch.encode()) < 400


@pytest.mark.slow
def test_a_large_table_reaches_the_shares_of_the_full_assignment_within_its_budget():
    fleet = Fleet(300)
    weights = {f"s{n}:80": (0.5, 1.0, 1.5)[n % 3] for n in range(300)}
    fleet.plan({key: ServerEntry(key, ("all",), weight) for key, weight in weights.items()})
    for _ in range(10):
        before = fleet.owners()
        fleet.round()
        assert moved(before, fleet.owners()) <= 0.02 * len(before)
    expected = {key: len(slots) for key, slots in assign(None, weights).slots_by_owner().items()}
    assert Counter(fleet.owners()) == pytest.approx(expected, rel=0.05, abs=2)
    assert all(patch.is_empty for patch in fleet.round())


@pytest.mark.slow
@pytest.mark.parametrize(("restarts", "absent_max"), [(False, 0), (True, 1), (True, 0)])
def test_a_drained_server_of_a_large_table_gets_its_slots_back(restarts, absent_max, monkeypatch):
    monkeypatch.setattr(seats, "ABSENT_MAX", absent_max)
    fleet = Fleet(256)
    before = fleet.owners()
    fleet.put(7, state=ServerState.DRAINING)
    assert "s7:80" not in fleet.owners()
    if restarts:
        fleet.plan({"s7:80": None})
    fleet.put(7)
    assert (fleet.owners() == before) == (absent_max >= restarts)


def test_tables_take_turns_when_a_round_cannot_plan_all(monkeypatch):
    monkeypatch.setattr(planning, "TABLES_PER_ROUND", 2)
    fleet = Fleet(6, lambda number: ("abc"[number % 3],))
    for number, service in enumerate("abc"):
        fleet.put(number, (service,), state=ServerState.DRAINING)
    turns = ["".join(each.services[0] for each in fleet.round()[0].tables) for _ in range(3)]
    assert turns == ["ab", "ac", "bc"]


def test_a_step_plans_few_tables_although_many_slow_starts_begin():
    fleet = Fleet()
    fleet.planner = SlotPlanner()
    for first in (0, 40):
        fleet.now_s += 60
        for number in range(40):
            fleet.put(first + number, (f"service{number}",))
    planned = [len(patch.tables) for patch in fleet.round()]
    assert sum(planned) == 40
    assert max(planned) <= planning.STEP_WORK / planning.TABLE_WORK + 1


def calls_of(action):
    calls = []
    sys.setprofile(lambda *_: calls.append(1))
    try:
        action()
    finally:
        sys.setprofile(None)
    return len(calls)


@pytest.mark.slow
def test_neither_a_change_nor_a_step_of_a_round_grows_with_the_fleet():
    def calls_beside(count):
        fleet = Fleet(count, lambda number: ("all", "small" if number < 3 else f"x{number // 50}"))
        fleet.put(9, ("all", "x0"), tags=("evrpc-share=5",))
        fleet.round()
        change = calls_of(lambda: (fleet.plan({"s0:80": None}), fleet.put(0, ("all", "small"))))
        return change, calls_of(lambda: fleet.plan({}, True))

    for small, large in zip(calls_beside(500), calls_beside(2000), strict=True):
        assert large < 1.1 * small


def test_slots_come_to_rest_when_a_server_resumes_with_more_than_it_has_lent():
    fleet = Fleet(2)
    fleet.put(0, state=ServerState.DRAINING)
    fleet.plan({"s1:80": None})
    fleet.put(2)
    fleet.put(0)
    for _ in range(60):
        fleet.round()
    assert all(patch.is_empty for patch in fleet.round())
    assert set(Counter(fleet.owners()).values()) == {256}


def test_a_large_table_ignores_a_server_that_left_before_it_was_published():
    fleet = Fleet(256)
    seated = seats.SeatedTable(fleet.state.tables["all"])
    seated.update({**dict.fromkeys(fleet.state.rows, seats.Claim(1.0)), "new:80": None})
    assert seated.take_edit(("all",)) == TableEdit(("all",), "all", 256)
