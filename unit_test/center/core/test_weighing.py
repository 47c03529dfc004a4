"""Weights and keys in a closed loop: the slots of a server decide what it reports next."""

from collections import Counter
from dataclasses import dataclass
from functools import lru_cache
from random import Random
from statistics import fmean, median

import pytest

from center.core.assignment import Assigned, Loan
from center.core.costs import DEAD_BAND
from center.core.loans import ABSENT_MAX, updated_loans
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServerState
from libevrpc.cluster.usage import Usage
from unit_test.center.core.whole import WholePlanner


@dataclass
class Machine:
    """`failing` and `mistakes` are shares of its calls, which end at once."""

    capacity: float = 200.0
    failing: float = 0.0
    mistakes: float = 0.0
    extra_calls: float = 0.0
    free_calls: float = 0.0
    background: float = 0.0
    hangs: bool = False
    weight: float = 1.0
    drained: bool = False
    tags: tuple = ()
    services: tuple = ("S",)

    def usage(self, calls, span_s):
        calls += self.extra_calls
        if self.hangs:
            return Usage(span_s, 1.0, 0, calls, calls)
        errors = calls * (self.failing + self.mistakes)
        served = min(calls - errors, self.capacity)
        faults = calls * self.failing
        load = min(1.0, max(0.005, self.background + served / self.capacity))
        return Usage(span_s, load, served + self.free_calls, errors, faults)


@lru_cache(maxsize=1)  # most rounds move no slot
def slots_of(addresses, packed_owners):
    """Return the owner of each slot, and how many slots each owner has."""
    owners = [addresses[each] for each in packed_owners[::2]]
    return owners, Counter(owners)


class Service:
    """The machines a, b, ... share `calls` a second to the service S."""

    def __init__(self, calls=400, count=4, **machines):
        self.calls = calls
        self.machines = {name: Machine() for name in "abcdefghij"[:count]} | machines
        self.usage, self.now_s, self.moved = {}, 0.0, 0.0
        self.planner = WholePlanner(usage_of=self.usage.get)
        self.map = ClusterMap("c", 1, 0)
        self.plan()
        self.now_s = 100.0

    def __getitem__(self, name):
        return self.machines[name]

    def plan(self, entries=None, **occasion):
        states = ServerState.UP, ServerState.DRAINING
        entries = entries or tuple(
            ServerEntry(name, each.services, each.weight, states[each.drained], tags=each.tags)
            for name, each in sorted(self.machines.items())
        )
        self.map = self.planner.next_map(self.map, entries, self.now_s, weigh=True, **occasion)

    def elect(self):
        self.planner = WholePlanner(usage_of=self.usage.get)
        adopted = tuple(
            ServerEntry(each.address, each.services, each.weight or 1.0, each.state, tags=each.tags)
            for each in self.map.servers
        )
        self.plan(adopted, unreported=set(self.machines))

    def run(self, seconds):
        for _ in range(seconds):
            self.now_s += 1
            before, owned = self._slots()
            for name, each in self.machines.items():
                calls = self.calls * owned[name] / len(before)
                self.usage[name] = each.usage(calls, 1 + self.now_s / 1e9)
            self.plan()
            if (after := self.owners()) != before:
                self.moved += sum(map(str.__ne__, before, after, strict=False)) / len(before)
        return [each.weight for each in self.map.servers]

    def owners(self):
        return self._slots()[0]

    def _slots(self):
        table = self.map.table_of("S")
        addresses = tuple(self.map.servers[each].address for each in table.members)
        return slots_of(addresses, table.owners)


def about(*weights):
    return pytest.approx(list(weights), rel=0.16)


# -- faults ---------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 4, 10])
@pytest.mark.parametrize("trouble", [{"failing": 1.0}, {"hangs": True}])
def test_a_failing_server_keeps_a_probe_and_gets_its_own_keys_back(count, trouble):
    service = Service(60 * count, count)
    home = service.owners()
    service.run(5)
    service.machines["a"] = Machine(**trouble)
    assert service.run(5) == about(0.1, *[1] * (count - 1))
    assert service.owners().count("a") / len(home) < 0.2 / count
    assert service.run(100)[0] < 0.12
    assert service.planner.reasons == {
        "a": "has failed 100% of its recent calls, and healthy servers 0%"
    }
    assert {old for old, new in zip(home, service.owners(), strict=True) if old != new} == {"a"}
    service.machines["a"] = Machine()
    assert service.run(10) == [1] * count
    assert (service.owners(), service.planner.reasons) == (home, {})


@pytest.mark.parametrize(("failing", "weight"), [(0.02, 1), (0.1, 0.47), (0.3, 0.19)])
def test_faults_count_as_load(failing, weight):
    assert Service(a=Machine(failing=failing)).run(30) == about(weight, 1, 1, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "service",
    [
        Service(1, a=Machine(failing=1.0)),
        Service(1, a=Machine(capacity=0.26)),
        Service(**{name: Machine(failing=0.5) for name in "abcd"}),
        Service(**{name: Machine(failing=1.0) for name in "abcd"}),
        Service(700, a=Machine(mistakes=0.9)),
        Service(a=Machine(extra_calls=95)),
        Service(560, a=Machine(free_calls=1000)),
        Service(100, a=Machine(capacity=66)),
        Service(640, a=Machine(capacity=165)),
        Service(900, a=Machine(capacity=400, weight=2)),
        Service(760, a=Machine(failing=0.2)),
        Service(count=1, a=Machine(failing=1.0)),
        Service(a=Machine(failing=1.0, tags=("evrpc-fixed-weight",))),
        Service(a=Machine(failing=1.0, tags=("evrpc-share=5",))),
    ],
    ids=[
        "few faults",
        "few slow calls",
        "all fail alike",
        "all fail every call",
        "mistakes of callers",
        "a hot key",
        "a hot key with cheap calls",
        "slow but not busy",
        "within the dead band",
        "a faster machine that is configured so",
        "the others have no room",
        "alone",
        "a fixed weight",
        "a canary",
    ],
)
def test_no_key_moves(service):
    before = service.run(0)
    assert (service.run(60), service.moved) == (before, 0)


def test_one_bad_second_moves_no_key_and_nor_does_an_outage_that_one_server_reports_first():
    service = Service()
    for failing in ("", "a", "", "", "a", "abcd", "abcd", "abcd", "abcd", "a", "", "", ""):
        for name, machine in service.machines.items():
            machine.failing = float(name in failing)
        service.run(1)
    assert service.moved == 0


def test_a_report_counts_once_however_often_the_leader_reads_it():
    service = Service()
    service.usage.update({name: Usage(10, 0.1, 100, 0, 0) for name in "bcd"})
    service.usage["a"] = Usage(10, 0.1, 0, 3, 3)
    for _ in range(15):
        service.now_s += 1
        service.plan()
    assert service.run(0) == [1] * 4


def test_faults_that_follow_a_key_stop_moving_keys_but_a_broken_server_is_still_found():
    service = Service()
    home = service.owners()
    for second in range(300):
        for name, machine in service.machines.items():
            machine.failing = 0.4 * (name == service.owners()[100])
        service.run(1)
        if second == 60:
            assert service.moved > 0
            service.moved = 0
    assert (service.moved, service.owners()) == (0, home)
    service[home[100]].failing = 1.0
    assert min(service.run(5)) == 0.1


@pytest.mark.parametrize("trouble", [{"failing": 0.5}, {"capacity": 66}])
def test_two_outages_in_a_row_excuse_no_later_one(trouble):
    service = Service(1000, 10)
    for troubled, seconds in (("", 5), ("a", 7), ("ab", 10), ("", 60), ("a", 15)):
        service.machines |= {n: Machine(**trouble) if n in troubled else Machine() for n in "ab"}
        weights = service.run(seconds)
    assert weights[0] < 0.5


def test_an_outage_of_all_servers_does_not_excuse_one_that_failed_before():
    service = Service()
    for failing, seconds in (("a", 8), ("ab", 2), ("abc", 2), ("abcd", 10), ("a", 10)):
        for name, machine in service.machines.items():
            machine.failing = 0.7 * (name in failing)
        weights = service.run(seconds)
    assert weights == about(0.1, 1, 1, 1)


def test_a_failing_majority_loses_its_weight_until_the_service_has_been_idle_for_a_minute():
    service = Service(150, 3, a=Machine(failing=1), b=Machine(failing=1))
    assert service.run(10) == [0.1, 0.1, 1]
    service.calls = 0
    assert (service.run(55), service.run(10)) == ([0.1, 0.1, 1], [1, 1, 1])


@pytest.mark.parametrize("usual", [0.0, 0.02])
def test_a_failing_server_loses_its_keys_where_waiting_callers_keep_all_servers_full(usual):
    service = Service(800, **{name: Machine(failing=usual) for name in "abcd"})
    service.run(20)
    service["a"].failing = 1.0
    for _ in range(15):
        service.calls = 600 / (1 - service.owners().count("a") / len(service.owners()))
        weights = service.run(1)
    assert weights == about(0.1, 1, 1, 1)


def test_an_election_returns_no_key_to_a_failing_server():
    service = Service(a=Machine(failing=0.2))
    before = service.run(30)
    service.elect()
    assert max(service.run(1)[0] for _ in range(20)) < 1.1 * before[0]


@pytest.mark.slow
def test_no_valid_report_stops_the_planner():
    service, rng = Service(), Random(1)
    for _ in range(3000):
        service.now_s += rng.choice((0, 1, 1, 1, 1e4))
        successes, errors = rng.choices((0, 1e-30, 1, 100, 1e9), k=2)
        span_s, load = rng.choice((0.001, 1, 600)), rng.choice((0, 1e-200, 0.5, 1))
        faults = rng.choice((0, errors))
        service.usage[rng.choice("abcd")] = Usage(span_s, load, successes, errors, faults)
        service.plan()
        assert all(0.1 <= each <= 10 for each in service.run(0))


# -- costs ----------------------------------------------------------------------------


def test_a_busy_slow_server_gets_what_it_can_serve_and_then_keys_rest():
    service = Service(a=Machine(capacity=66))
    assert service.run(8) == about(0.33, 1, 1, 1)
    assert "3.03 times the load" in service.planner.reasons["a"]
    service.moved = 0
    service.run(100)
    service.elect()
    service.run(100)
    assert service.moved == 0


def test_a_fast_server_gains_only_while_the_others_are_busy():
    service = Service(200, a=Machine(capacity=600))
    assert service.run(30) == [1] * 4
    service.calls = 700
    assert service.run(60) == about(3, 1, 1, 1)


@pytest.mark.parametrize("calls", [0, 20])
def test_an_idle_service_returns_to_its_weights_and_keys(calls):
    service = Service(a=Machine(capacity=5), b=Machine(weight=2, capacity=400))
    home = service.owners()
    assert service.run(20) == about(0.1, 2, 1, 1)
    service.calls = calls / 10
    assert (service.run(40), service.owners()) == ([1, 2, 1, 1], home)


def test_a_busy_server_loses_a_configured_weight_that_it_cannot_serve():
    service = Service(a=Machine(weight=3))
    assert service.run(10) == about(1, 1, 1, 1)
    assert "configured with 3.00 times" in service.planner.reasons["a"]


@pytest.mark.parametrize(("calls", "background", "seconds"), [(400, 0, 20), (200, 0.3, 50)])
def test_a_slow_server_that_recovers_gets_its_weight_back(calls, background, seconds):
    service = Service(calls, **{name: Machine(background=background) for name in "abcd"})
    service["a"].capacity = 66
    assert service.run(20)[0] < 0.5
    service["a"].capacity = 200
    assert service.run(seconds) == [1] * 4


def test_servers_are_compared_within_their_rarest_shared_service():
    others = {f"x{n}": Machine(10, extra_calls=9, services=("Health", "X")) for n in range(5)}
    a, b = Machine(66, services=("Health", "Own", "S")), Machine(services=("Health", "S"))
    assert Service(150, 0, a=a, b=b, **others).run(10) == about(0.33, *[1] * 6)


@pytest.mark.slow
@pytest.mark.untraced
def test_a_hundred_unequal_machines_come_to_rest_below_their_limits():
    rng = Random(8)
    machines = {f"m{n}": Machine(rng.choice((100, 200, 400))) for n in range(100)}
    service = Service(0.7 * sum(each.capacity for each in machines.values()), 0, **machines)
    service.run(20)
    service.moved = 0
    service.run(20)
    assert max(each.load for each in service.usage.values()) < 0.7 * DEAD_BAND
    assert service.moved == 0


@pytest.mark.slow
@pytest.mark.untraced
def test_drifting_capacities_stay_balanced_with_little_moved():
    rng = Random(8)
    machines = {f"m{n}": Machine(rng.choice((100, 200, 400))) for n in range(100)}
    service = Service(0.6 * sum(each.capacity for each in machines.values()), 0, **machines)
    service.run(30)
    service.moved, peaks = 0, []
    for _ in range(60):
        for each in machines.values():
            each.capacity *= rng.uniform(0.95, 1.05)
        service.run(1)
        loads = [each.load for each in service.usage.values()]
        peaks.append(max(loads) / fmean(loads))
    assert median(peaks) <= 1.35
    assert service.moved / 60 <= 0.01


# -- starts and drains ----------------------------------------------------------------


def test_a_new_server_starts_below_the_servers_of_its_zone():
    service = Service(a=Machine(capacity=20, tags=("zone=far",)))
    service.run(20)
    service.machines |= {"e": Machine(capacity=20, tags=("zone=far",)), "f": Machine()}
    assert service.run(1) == about(0.1, 1, 1, 1, 0.01, 0.1)
    assert service.planner.reasons["f"] == "slow start, 30 s left"


@pytest.mark.parametrize(("calls", "weight"), [(100, 0.1), (500, 1.0)])
def test_a_starting_server_takes_over_from_a_loaded_one_that_leaves(calls, weight):
    service = Service(calls)
    service.run(5)
    service.machines |= {"e": Machine(), "x": Machine(services=("X",))}
    service.run(1)
    del service.machines["a"]
    assert service.run(1) == [1, 1, 1, weight, 1]


def with_history(count):
    """Return a service whose table differs from the one that a new leader would compute."""
    service = Service(0, count, x=Machine(), y=Machine())
    for name in "xy":
        del service.machines[name]
        service.run(1)
    return service


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 4, 10])
@pytest.mark.parametrize("seconds", [3, 40])
@pytest.mark.parametrize("steps", [["a"], ["ab"], ["a", "ab", "a"], ["a", "ab", "b"], ["a", "b"]])
def test_drained_servers_get_their_keys_back(count, seconds, steps):
    service = with_history(count)
    home = service.owners()
    for drained in [*steps, ""]:
        for name, machine in service.machines.items():
            machine.drained = name in drained
        service.run(seconds if drained else 50)
    assert service.moved > 0
    assert service.owners() == home


def test_a_drained_server_gets_its_keys_back_after_a_restart():
    service = with_history(4)
    home = service.owners()
    service["a"].drained = True
    service.run(20)
    del service.machines["a"]
    service.run(20)
    service.machines["a"] = Machine()
    service.run(40)
    assert service.owners() == home


def test_a_drained_server_gets_its_own_keys_from_a_table_that_has_grown():
    service = Service(0)
    home = service.owners()
    service["a"].drained = True
    service.run(20)
    service.machines["e"] = Machine()
    service.run(40)
    service["a"].drained = False
    service.run(40)
    former = Counter(old for old, new in zip(home * 2, service.owners(), strict=True) if new == "a")
    assert former["a"] > 0.95 * former.total() > 190


def test_the_loans_of_servers_that_never_return_are_limited():
    loans = {f"gone{n}": Loan((n,), 512) for n in range(100)}
    for servers, kept in ((30, ABSENT_MAX), (2, 8)):
        members = [f"here{n}" for n in range(servers)]
        assert list(updated_loans(loans, Assigned((), b""), members, (), ())) == list(loans)[-kept:]
