"""The groups of servers in which loads are compared, and the resulting weights."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from center.core.planning import SlotPlanner
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry

EMPTY = ClusterMap("c", 0, 0)
LOADS = st.floats(0.0, 1.0)


def entry(name: str, *services: str, load: float = 0.0, weight: float = 1.0) -> ServerEntry:
    return ServerEntry(f"{name}:80", services, weight, load=load)


def rounds(servers: Sequence[ServerEntry], count: int, made: ClusterMap = EMPTY) -> ClusterMap:
    """Weigh the same loads so often, a second each."""
    planner = SlotPlanner()
    ordered = tuple(sorted(servers, key=lambda each: each.address))
    for now_s in range(count):
        planned, tables = planner.plan(made, ordered, 100.0 + now_s, weigh=True)
        made = ClusterMap("c", 1, made.version + 1, planned, tables)
    return made


def weights(made: ClusterMap) -> dict[str, float]:
    return {each.address.removesuffix(":80"): each.weight for each in made.servers}


class Demand:
    """Servers whose load follows the slots that they own: `demand` is each service's work."""

    def __init__(
        self, servers: Sequence[ServerEntry], demand: Mapping[str, float], fast: Mapping[str, float]
    ) -> None:
        self.servers = tuple(sorted(servers, key=lambda each: each.address))
        self.demand = demand
        self.fast = fast
        self.planner = SlotPlanner()
        planned, tables = self.planner.plan(EMPTY, self.servers, 100.0, weigh=False)
        self.made = ClusterMap("c", 1, 1, planned, tables)

    def loads(self) -> dict[str, float]:
        work = dict.fromkeys((each.address for each in self.servers), 0.0)
        for table in self.made.tables:
            owners = table.owners[::2]  # fewer than 256 servers: the high bytes are 0
            each_slot = sum(self.demand.get(name, 0.0) for name in table.services) / len(owners)
            for owner in owners:
                work[self.servers[table.members[owner]].address] += each_slot
        return {
            name.removesuffix(":80"): load / self.fast.get(name.removesuffix(":80"), 1.0)
            for name, load in work.items()
        }

    def run(self, seconds: int) -> None:
        for _ in range(seconds):
            loads = self.loads()
            reported = tuple(
                replace(each, load=min(1.0, loads[each.address.removesuffix(":80")]))
                for each in self.servers
            )
            now_s = 100.0 + self.made.version
            planned, tables = self.planner.plan(self.made, reported, now_s, weigh=True)
            self.made = ClusterMap("c", 1, self.made.version + 1, planned, tables)


def test_a_busy_pair_shares_its_load_beside_twenty_idle_servers() -> None:
    idle = [entry(f"idle{number}", "idle.I", "health.H") for number in range(20)]
    pair = [entry("slow", "busy.B", "health.H"), entry("quick", "busy.B", "health.H")]
    cluster = Demand([*idle, *pair], {"busy.B": 1.0}, {"slow": 0.625, "quick": 2.5})
    before = cluster.loads()
    assert (before["slow"], before["quick"]) == (pytest.approx(0.8), pytest.approx(0.2))
    cluster.run(90)
    after = cluster.loads()
    assert after["slow"] == pytest.approx(1.0 / 3.125, rel=0.15), "what both have once it is even"
    assert after["quick"] == pytest.approx(1.0 / 3.125, rel=0.15)
    made = weights(cluster.made)
    assert {made[f"idle{number}"] for number in range(20)} == {1.0}, "no load moves there"
    assert made["slow"] + made["quick"] == pytest.approx(2.0, abs=0.01)


def test_load_also_moves_within_a_pair_that_is_less_busy_than_the_rest() -> None:
    busy = [entry(f"busy{number}", "busy.B", "health.H", load=0.9) for number in range(20)]
    pair = [entry("a", "calm.C", "health.H", load=0.4), entry("b", "calm.C", "health.H", load=0.1)]
    made = weights(rounds([*busy, *pair], 60))
    assert made["a"] < 0.5 < 1.5 < made["b"]


def test_servers_with_a_service_more_are_compared_by_what_they_share() -> None:
    made = weights(rounds([entry("a", "x.X", "a.A", load=0.8), entry("b", "x.X", load=0.2)], 5))
    assert made["a"] < 1.0 < made["b"]
    own = [entry(f"s{n}", "x.X", f"own.S{n}", load=0.2 + 0.6 * (n == 1)) for n in range(5)]
    made = weights(rounds(own, 5))
    assert made["s1"] < 1.0 < made["s0"] == made["s4"]


def test_a_server_without_a_peer_returns_to_the_weight_it_was_given() -> None:
    left = ClusterMap("c", 1, 1, (entry("a", "x.X", weight=0.2),))  # by a peer that has left
    one = [entry("a", "x.X", load=0.9, weight=2.0)]
    assert weights(rounds(one, 1, left))["a"] == 0.25, "step by step"
    assert weights(rounds(one, 30, left))["a"] == pytest.approx(2.0, abs=0.002)


@settings(max_examples=50, deadline=None)
@given(st.lists(LOADS, min_size=1, max_size=5), st.lists(LOADS, max_size=5))
@pytest.mark.untraced
def test_a_group_is_weighed_as_if_it_were_alone(own: list[float], others: list[float]) -> None:
    group = [entry(f"a{n}", "x.X", "all.A", load=load) for n, load in enumerate(own)]
    beside = [entry(f"b{n}", "y.Y", "all.A", load=load) for n, load in enumerate(others)]
    if len(own) == 1 or len(others) == 1:  # else that one is compared by what all offer
        group, beside = ([replace(each, services=each.services[:1]) for each in some]
                         for some in (group, beside))  # fmt: skip
    alone, together = weights(rounds(group, 10)), weights(rounds([*group, *beside], 10))
    assert {name: together[name] for name in alone} == alone


@settings(max_examples=50, deadline=None)
@given(st.lists(st.tuples(LOADS, st.floats(0.1, 6.0)), min_size=2, max_size=6))
def test_a_group_weighs_what_its_operators_gave_it(servers: list[tuple[float, float]]) -> None:
    given_to = [entry(f"a{n}", "x.X", load=load, weight=w) for n, (load, w) in enumerate(servers)]
    made = rounds(given_to, 5)
    asked = sum(each.weight for each in given_to)
    assert sum(each.weight for each in made.servers) == pytest.approx(asked, rel=0.11)
