from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from center.core.weights import ramped_weight
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServerState, ServiceTable
from libevrpc.cluster.usage import Usage
from unit_test.center.core.whole import WholePlanner

EMPTY = ClusterMap("c", 0, 0)


def entry(name: str, *services: str, **more: object) -> ServerEntry:
    return ServerEntry(f"{name}:80", services or ("s.S",), **more)  # type: ignore[arg-type]


def plan(
    planner: WholePlanner,
    previous: ClusterMap,
    *servers: ServerEntry,
    now_s: float = 100.0,
    weigh: bool = False,
    **occasion: Any,
) -> ClusterMap:
    return planner.next_map(previous, servers, now_s, weigh=weigh, **occasion)


def slow_a(address: str) -> Usage:
    """Report the same calls for all servers, and three times the load for those named *a."""
    return Usage(0.3, 0.9 if address.endswith("a:80") else 0.3, 500, 0, 0)


def slots_by_owner(table: ServiceTable) -> Counter[int]:
    return Counter(table.members[owner] for owner in table.owners[::2])


def test_services_of_the_same_servers_share_a_table() -> None:
    made = plan(
        WholePlanner(),
        EMPTY,
        entry("a", "x.X", "y.Y", "z.Z"),
        entry("b", "x.X", "y.Y"),
    )
    assert [(table.services, table.members) for table in made.tables] == [
        (("x.X", "y.Y"), (0, 1)),
        (("z.Z",), (0,)),
    ]
    assert ClusterMap.decode(made.encode()) == made


def test_the_first_servers_start_at_full_weight_and_later_ones_slowly() -> None:
    planner = WholePlanner()
    first = plan(planner, EMPTY, entry("a"), entry("b"), now_s=0.0)
    assert [each.weight for each in first.servers] == [1.0, 1.0]
    second = plan(planner, first, entry("a"), entry("b"), entry("c"))
    assert [each.weight for each in second.servers] == [1.0, 1.0, 0.1]
    later = plan(planner, second, entry("a"), entry("b"), entry("c"), now_s=130.0, weigh=True)
    assert [each.weight for each in later.servers] == [1.0, 1.0, 1.0]


def test_a_new_leader_goes_on_with_the_weights_of_the_map() -> None:
    old = ClusterMap("c", 1, 1, (entry("a", weight=0.5), entry("b", weight=1.5)))
    made = plan(WholePlanner(), old, entry("a"), entry("b"))
    assert [each.weight for each in made.servers] == [0.5, 1.5]


def test_an_operators_new_weight_scales_the_present_one() -> None:
    planner = WholePlanner()
    old = ClusterMap("c", 1, 1, (entry("a", weight=0.5),))
    made = plan(planner, old, entry("a"))
    assert plan(planner, made, entry("a", weight=4.0)).servers[0].weight == 2.0


def test_a_server_that_comes_back_after_it_was_gone_starts_slowly() -> None:
    planner = WholePlanner()
    both = plan(planner, EMPTY, entry("a"), entry("b"), now_s=0.0)
    alone = plan(planner, both, entry("a"))
    assert plan(planner, alone, entry("a"), entry("b")).servers[1].weight == 0.1


def test_a_slow_server_loses_weight_in_weight_rounds_only() -> None:
    planner, made, servers = WholePlanner(usage_of=slow_a), EMPTY, [entry("a"), entry("b")]
    for second in range(10):
        made = plan(planner, made, *servers, now_s=second)
    assert weights(made) == [1.0, 1.0]
    assert weights(rounds(planner, made, servers, 4)[-1]) == [0.333, 1.0]


def test_a_new_server_ramps_from_a_tenth_to_all_of_its_weight() -> None:
    ramp = [ramped_weight(2.0, age_s) for age_s in (-1.0, 0.0, 15.0, 30.0, 99.0)]
    assert ramp == pytest.approx([0.2, 0.2, 1.1, 2.0, 2.0])


def test_a_suspect_weighs_nothing_and_keeps_its_slots() -> None:
    planner = WholePlanner()
    made = plan(planner, EMPTY, entry("a"), entry("b"))
    suspected = plan(planner, made, entry("a"), entry("b", state=ServerState.SUSPECT), weigh=True)
    assert suspected.servers[1].weight == 0.0
    assert suspected.tables[0].owners == made.tables[0].owners


def test_a_draining_server_loses_its_slots() -> None:
    planner = WholePlanner()
    made = plan(planner, EMPTY, entry("a"), entry("b"))
    for _ in range(100):
        made = plan(planner, made, entry("a"), entry("b", state=ServerState.DRAINING), weigh=True)
    assert made.servers[1].weight == 0.0
    assert slots_by_owner(made.tables[0])[1] == 0


def test_slots_of_a_removed_server_move_at_once_and_the_others_stay() -> None:
    planner = WholePlanner()
    made = plan(planner, EMPTY, entry("a"), entry("b"), entry("c"))
    left = plan(planner, made, entry("a"), entry("c"))
    before = [made.servers[made.tables[0].members[o]].address for o in made.tables[0].owners[::2]]
    after = [left.servers[left.tables[0].members[o]].address for o in left.tables[0].owners[::2]]
    assert set(after) == {"a:80", "c:80"}
    moved = sum(old != new for old, new in zip(before, after, strict=True) if old != "b:80")
    assert moved <= 0.01 * len(before)


def test_a_service_keeps_its_slots_when_it_comes_to_share_its_servers_with_another() -> None:
    planner = WholePlanner()
    made = plan(
        planner,
        EMPTY,
        entry("a", "x.X", "y.Y"),
        entry("b", "x.X", "y.Y"),
        entry("c", "x.X"),
        now_s=0.0,
    )
    left = plan(planner, made, entry("a", "x.X", "y.Y"), entry("b", "x.X", "y.Y", "z.Z"))
    before, after = made.table_of("y.Y"), left.table_of("y.Y")
    assert before is not None
    assert after is not None
    assert after.owners == before.owners
    assert left.table_of("x.X") != after
    joined = plan(planner, left, entry("a", "x.X", "y.Y", "z.Z"), entry("b", "x.X", "y.Y", "z.Z"))
    assert [table.services for table in joined.tables] == [("x.X",), ("y.Y",), ("z.Z",)]
    newer = ("v.V", "x.X", "y.Y", "z.Z")
    newest = plan(planner, joined, entry("a", *newer), entry("b", *newer))
    assert [table.services for table in newest.tables] == [("v.V", "x.X"), ("y.Y",), ("z.Z",)]


def test_the_same_input_gives_the_same_plan() -> None:
    made = [plan(WholePlanner(), EMPTY, entry("a"), entry("b")) for _ in range(2)]
    assert made[0] == made[1]


def weights(made: ClusterMap) -> list[float]:
    return [each.weight for each in made.servers]


def rounds(
    planner: WholePlanner, made: ClusterMap, servers: list[ServerEntry], count: int
) -> list[ClusterMap]:
    maps = [made]
    for second in range(count):
        maps.append(plan(planner, maps[-1], *servers, now_s=101.0 + second, weigh=True))
    return maps[1:]


def test_servers_that_start_together_get_their_weights_and_slots_at_once() -> None:
    planner, old = WholePlanner(), entry("a", "health.H")
    made = plan(planner, EMPTY, old, now_s=0.0)
    new = [entry(name, "health.H", "s.S") for name in "bcd"]
    for count in (1, 2):
        made = plan(planner, made, old, *new[:count], now_s=100.0 + count)
    assert weights(made) == [1.0, 1.0, 1.0]
    assert slots_by_owner(made.table_of("s.S")) == {1: 256, 2: 256}
    assert weights(plan(planner, made, old, *new, now_s=106.0))[-1] == 0.1


def test_a_slow_start_takes_few_maps_and_ends_on_time() -> None:
    planner, servers = WholePlanner(), [entry("a"), entry("b")]
    made = plan(planner, plan(planner, EMPTY, servers[0], now_s=0.0), *servers)
    ramp = [weights(each)[1] for each in rounds(planner, made, servers, 30)]
    assert (ramp == sorted(ramp), ramp[-1]) == (True, 1.0)
    assert 5 < len(set(ramp)) <= 10


def test_a_server_that_is_not_ready_has_no_table_and_starts_slowly_afterwards() -> None:
    planner = WholePlanner()
    made = plan(planner, EMPTY, entry("a"), entry("b"), now_s=0.0)
    made = plan(planner, made, entry("a"), ServerEntry("b:80"), weigh=True)
    assert (weights(made), made.tables[0].members) == ([1.0, 0.0], (0,))
    assert weights(plan(planner, made, entry("a"), entry("b"))) == [1.0, 0.1]


def test_small_changes_of_weight_are_collected() -> None:
    planner, servers = WholePlanner(), [entry("a"), entry("b")]
    made = plan(planner, ClusterMap("c", 1, 1, (entry("a", weight=0.95), entry("b"))), *servers)
    later = rounds(planner, made, servers, 25)
    assert [weights(each)[0] for each in later] == [0.95] * 24 + [1.0]


def test_many_groups_take_turns() -> None:
    planner = WholePlanner(usage_of=slow_a)
    servers = [entry(f"s{n:02}{name}", f"s.S{n}") for n in range(20) for name in "ab"]
    maps = rounds(planner, plan(planner, EMPTY, *servers, now_s=0.0), servers, 7)
    assert [sum(each < 1.0 for each in weights(made)) for made in maps] == [0, 0, 0, 5, 10, 15, 20]
    assert {slots_by_owner(each)[each.members[0]] for each in maps[-1].tables} == {128}


def test_a_fixed_weight_follows_no_load_and_its_keys_stay() -> None:
    planner, tags = WholePlanner(usage_of=slow_a), ("evrpc-fixed-weight",)
    servers = [entry("a", load=0.9, tags=tags), entry("b", load=0.1, weight=2.0, tags=tags)]
    made = plan(planner, EMPTY, *servers)
    last = rounds(planner, made, servers, 40)[-1]
    assert (weights(last), last.tables) == ([1.0, 2.0], made.tables)
    late = entry("c", weight=3.0, tags=tags)
    assert weights(plan(planner, last, *servers, late, now_s=200.0)) == [1.0, 2.0, 3.0]


@pytest.mark.parametrize(
    ("percents", "shares"),
    [
        ((5, 0, 0), (5, 47.5, 47.5)),
        ((5, 15), (25, 75)),
        ((5,), (100,)),
        ((80, 80, 0), (49.5, 49.5, 1)),
    ],
)
def test_a_share_gets_the_weight_that_amounts_to_it(percents, shares) -> None:
    planner = WholePlanner()
    servers = [
        entry(f"s{n}", load=0.01 if each else 0.9, tags=(f"evrpc-share={each}",))
        for n, each in enumerate(percents)
    ]
    made = plan(planner, EMPTY, *servers)
    for used in map(weights, (made, rounds(planner, made, servers, 40)[-1])):
        assert [100 * each / sum(used) for each in used] == pytest.approx(shares, abs=0.05)


@pytest.mark.parametrize(("offered", "percent"), [(1, 5.0), (2, 2.3), (3, 2.3)])
def test_a_share_is_not_exceeded_in_any_service_of_a_canary(offered, percent) -> None:
    def server(name, count, **more):
        return replace(entry(name, **more), services=("a.All", "b.Few", "c.Own")[:count])

    others = [server(f"s{n}", 2 if n < 4 else 1) for n in range(9)]
    made = plan(WholePlanner(), EMPTY, server("canary", offered, tags=("evrpc-share=5",)), *others)
    assert 100 * weights(made)[0] / sum(weights(made)) == pytest.approx(percent, abs=0.05)


def test_a_new_leader_keeps_adjusted_weights_until_the_service_has_been_idle() -> None:
    planner = WholePlanner()
    old = ClusterMap("c", 1, 1, (entry("a", weight=0.5), entry("b", weight=1.5)))
    made = plan(planner, old, *old.servers, unreported={"a:80", "b:80"})
    made = plan(planner, made, entry("a"), entry("b"))
    assert weights(made) == [0.5, 1.5]
    servers = [entry("a", weight=2.0), entry("b")]
    made = plan(planner, made, *servers)
    assert weights(made) == [1.0, 1.5], "a later command counts"
    assert weights(rounds(planner, made, servers, 20)[-1]) == [2.0, 1.0]


def test_unchanged_servers_keep_their_entries() -> None:
    planner = WholePlanner()
    made = plan(planner, EMPTY, entry("a"))
    weighed = plan(planner, made, entry("a", load=0.07), weigh=True)
    assert weighed.servers[0] is made.servers[0]


@pytest.mark.parametrize(("load", "weight"), [(0.7, 0.1), (0.9, 1.0)])
def test_a_server_starts_slowly_only_if_the_older_ones_have_room(load, weight) -> None:
    planner, made = WholePlanner(usage_of=lambda _: Usage(0.3, load, 500, 0, 0)), EMPTY
    for second in range(10):
        made = plan(planner, made, entry("a"), now_s=second, weigh=True)
    assert weights(plan(planner, made, entry("a"), entry("b"), now_s=10.0)) == [1.0, weight]


def test_a_slow_start_ends_when_the_older_servers_fill_up() -> None:
    loads = {"a:80": 0.5, "b:80": 0.1}
    planner = WholePlanner(usage_of=lambda it: Usage(0.3, loads[it], 500 * loads[it], 0, 0))
    made = plan(planner, EMPTY, entry("a"), now_s=0.0, weigh=True)
    made = plan(planner, made, entry("a"), entry("b"), now_s=10.0)
    loads["a:80"] = 1.0
    for second in range(11, 15):
        made = plan(planner, made, entry("a"), entry("b"), now_s=second, weigh=True)
    assert weights(made) == [1.0, 1.0]
    assert slots_by_owner(made.tables[0]) == {0: 256, 1: 256}
