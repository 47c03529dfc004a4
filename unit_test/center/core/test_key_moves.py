"""Which slots move to even out given loads. Most tests have an even load of 100."""

from random import Random

import pytest

from center.core.key_moves import ServerLoad, balancing_moves
from libevrpc.balancing.slots import KEY_SLOTS


def server(small, *others, weight=1, **facts):
    """Describe a server by its number of slots with a load of 1, and the loads of its others."""
    return [*others, *[1] * small], weight, facts


def plan(*described, fixed=()):
    """Return the load, giver and taker of each move. Slots are numbered from 0, 1000 and so on."""
    servers = [
        ServerLoad("abcdefghij"[number], weight, dict(enumerate(loads, 1000 * number)), **facts)
        for number, (loads, weight, facts) in enumerate(described)
    ]
    loads = {slot: load for each in servers for slot, load in each.slots.items()}
    moves = balancing_moves(servers, fixed)
    assert all(each.load == pytest.approx(sum(each.slots.values())) for each in servers)
    return [f"{loads[slot]} {giver}>{taker}" for slot, giver, taker in moves]


@pytest.mark.parametrize(
    ("giver", "taker", "moves"),
    [
        (server(104), server(96), 0),
        (server(105), server(95), 3),
        (server(105, margin=4.5), server(95), 3),
        (server(105, margin=5), server(95), 0),
        (server(105, gives=False), server(95), 0),
        (server(105), server(95, takes=False), 0),
        (server(105, takes=False), server(95, takes=False), 0),
        (server(312, weight=3), server(88), 0),
        (server(313, weight=3), server(87), 7),
        (server(120), server(280, weight=3), 18),
    ],
)
def test_a_server_four_percent_over_its_share_is_brought_within_two(giver, taker, moves):
    assert plan(giver, taker) == ["1 a>b"] * moves


@pytest.mark.parametrize(
    ("takers", "move"),
    [
        ([server(95)], "9 a>b"),
        ([server(94), server(101)], "9 a>b"),  # More would take it too far below its share.
        ([server(98), server(97)], "7 a>c"),  # More would take the other too far above.
        ([server(97), server(298, weight=3)], "7 a>b"),
        ([server(99), server(296, weight=3)], "9 a>c"),
    ],
)
def test_the_busiest_slot_that_fits_goes_to_the_least_loaded_server(takers, move):
    assert plan(server(71, 7, 9.5, 9, 8.5), *takers) == [move]


def test_takers_take_turns_in_proportion_to_their_weights():
    moves = plan(server(122), server(94), server(284, weight=3))
    assert [moves.count(f"1 a>{each}") for each in "bc"] == [6, 14]


@pytest.mark.parametrize(("light", "heavy", "first"), [(110, 321, "a"), (106, 321, "b")])
def test_the_server_that_is_furthest_over_its_share_gives_first(light, heavy, first):
    moves = plan(server(light), server(heavy, weight=3), server(500 - light - heavy))
    assert moves[0] == f"1 {first}>c"


@pytest.mark.parametrize(("load", "moves"), [(0.125, 0), (0.25, 1)])
def test_a_slot_with_a_tenth_of_the_average_load_is_not_worth_a_move(load, moves):
    servers = server(0, load, *[10] * 10, 10 - load), server(90)
    assert plan(*servers, fixed=range(1, 12)) == [f"{load} a>b"] * moves


@pytest.mark.parametrize(
    ("giver", "taker", "first"),
    [
        (server(0, 40, 34, 30), server(96), []),
        (server(0, 40, 30, 35), server(95), ["30 a>b", "1 b>a"]),
        (server(0, 40, 30, 35), server(95, gives=False), ["30 a>b", "1 b>a"]),
        (server(0, 40, 30, 35, gives=False), server(95), []),
        (server(0, 40, 30, 35), server(95, takes=False), []),
        (server(0, 10, 50, 55), server(85), ["50 a>b", "1 b>a"]),  # 10 is not large.
        (server(0, 10.5, 50, 54.5), server(85), ["10.5 a>b", "50 a>b"]),
        (server(0, 60, 60), server(35, 45), ["60 a>b", "1 b>a"]),
        (server(0, 60, 60), server(30, 50), []),  # The taker would hardly be better off.
        (server(0, 60, 60, margin=5), server(35, 45), []),
        (server(0, 104, 104, 104, weight=3), server(88), []),
        (server(0, 105, 105, 105, weight=3), server(85), []),
        (server(0, 90, 115, 115, weight=3), server(80), ["90 a>b", "1 b>a"]),
        (server(0, 60, 60), server(50, 115, 115, weight=3), ["60 a>b", "1 b>a"]),
    ],
)
def test_large_slots_that_exceed_a_share_move_even_to_a_server_without_room(giver, taker, first):
    assert plan(giver, taker)[:2] == first


@pytest.mark.parametrize(
    ("heavy", "light", "taker"),
    [
        (server(270, weight=3), server(95), "b"),
        (server(280, weight=3), server(85), "c"),
        (server(30, 120, 120, weight=3), server(95), "b"),
        (server(20, 125, 125, weight=3), server(95), "c"),
    ],
)
def test_a_large_slot_goes_to_the_least_loaded_server_that_can_make_room(heavy, light, taker):
    assert plan(server(20, 55, 60), heavy, light)[0] == f"55 a>{taker}"


@pytest.mark.parametrize(("light", "first"), [(60, "60 a>c"), (55, "80 b>c")])
def test_the_server_that_is_furthest_over_its_share_passes_large_slots_on_first(light, first):
    heavy = server(0, 80, 130, 135, weight=3)
    assert plan(server(0, light, light), heavy, server(155 - 2 * light))[0] == first


@pytest.mark.parametrize(
    ("hot", "others", "is_isolated"),
    [
        (75, [server(100)] * 9, True),
        (74, [server(100)] * 9, False),
        (96, [server(100)], True),
        (95, [server(100)], False),  # The other server could not bear the rest.
        (96, [server(200, weight=2)], False),  # It is not too hot for that one.
    ],
)
def test_a_slot_with_three_quarters_of_the_largest_share_is_left_alone(hot, others, is_isolated):
    assert len(plan(server(100 - hot, hot), *others)) == (100 - hot) * is_isolated


@pytest.mark.parametrize("hot", [1, 2, 3, 4])
def test_all_servers_but_one_can_have_a_slot_to_themselves(hot):
    last = "abcde"[hot]
    assert plan(*[server(1, 100)] * hot, server(20)) == [f"1 {e}>{last}" for e in "abcd"[:hot]]


def test_the_hottest_slot_makes_the_next_one_too_hot_for_the_others():
    moves = plan(server(2, 900), server(4, 96), server(98))
    assert moves == ["1 a>c"] * 2 + ["1 b>c"] * 4


@pytest.mark.parametrize(
    ("owner", "host", "moves"),
    [
        (server(6, 100), server(3), True),
        (server(6, 100), server(3, weight=1.25), True),
        (server(5, 100), server(3), False),
        (server(4, 100), server(3), False),
        (server(6, 100), server(3, weight=0.5), False),
        (server(6, 100), server(3, takes=False), False),
        (server(6, 100), server(1, 100), False),
    ],
)
def test_a_hot_slot_goes_to_a_server_with_under_half_as_many_slots(owner, host, moves):
    assert ("100 a>b" in plan(owner, host, server(50))) == moves


@pytest.mark.parametrize(("load", "moves"), [(14, 0), (15, 0), (16, 10)])
def test_slots_that_have_just_moved_leave_a_hot_one_unless_the_taker_is_half_empty(load, moves):
    servers = server(10, 100), server(load), server(50 - load)
    assert sum("a>" in each for each in plan(*servers, fixed=range(11))) == moves


def test_idle_slots_leave_a_hot_one_for_the_servers_with_the_fewest_slots():
    moves = plan(server(0, 900, *[0] * 20, weight=3), server(20), server(0, *[2] * 60, weight=3))
    assert [moves.count(f"0 a>{each}") for each in "bc"] == [5, 15]


def test_a_server_keeps_its_last_slot():
    assert plan(server(0, 60, weight=0.25), server(140, weight=2)) == []


@pytest.mark.parametrize(("margin", "moved"), [(0.0, 1), (2.0, 0)])
def test_a_server_whose_excess_may_be_chance_gives_nothing(margin, moved):
    slots = dict.fromkeys(range(21), 1.0), dict.fromkeys(range(21, 39), 1.0)
    servers = [ServerLoad(name, 1.0, each, margin) for name, each in zip("ab", slots, strict=True)]
    assert len(balancing_moves(servers, ())) == 2 * moved


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_no_choice_raises_the_highest_load_or_moves_a_slot_twice(seed):
    rng = Random(seed)
    servers = [
        ServerLoad(str(each), rng.choice((1, 1, 2)), {}) for each in range(rng.randint(2, 30))
    ]
    for slot in range(KEY_SLOTS):
        server = servers[slot % len(servers)]
        server.slots[slot] = load = rng.paretovariate(0.9) * (rng.random() < 0.3)
        server.load += load
    before = max(each.load / each.weight for each in servers)
    hottest = max(max(each.slots.values()) for each in servers)
    level = sum(each.load for each in servers) / sum(each.weight for each in servers)
    moves = balancing_moves(servers, fixed=())
    assert len({each.slot for each in moves}) == len(moves)
    after = max(each.load / each.weight for each in servers)
    assert after <= max(before, 1.1 * level)
    assert after <= 1.25 * max(level, hottest)


def test_of_two_servers_one_can_have_a_slot_to_itself():
    servers = [ServerLoad("a", 1.0, {0: 5.0, 1: 1.0}), ServerLoad("b", 1.0, {2: 1.0, 3: 1.0})]
    assert balancing_moves(servers, ()) == [(1, "a", "b")]
