"""Assignment: even, total, the same everywhere, and as little moved as the weights ask for."""

import random
import struct
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from center.core.assignment import (
    Assigned,
    AssignmentPolicy,
    Loan,
    assign,
    slots_for,
)
from center.core.loans import updated_loans, without_repaid
from center.core.map_patch import Table
from center.core.seats import Claim, SeatedTable
from libevrpc.balancing.slots import slot_ring

AT_ONCE = AssignmentPolicy(moved_share_max=1.0)


def weights_of(count: int, first: int = 0) -> dict[str, float]:
    return {f"10.0.{n // 250}.{n % 250}:1": 1.0 for n in range(first, first + count)}


def without(weights: dict[str, float], address: str) -> dict[str, float]:
    return {each: weight for each, weight in weights.items() if each != address}


def owners_of(table: Assigned) -> list[str]:
    indexes = struct.unpack(f"<{len(table.owners) // 2}H", table.owners)
    return [table.addresses[index] for index in indexes]


def moved(one: Assigned, two: Assigned) -> int:
    repeated = owners_of(one) * (len(two.owners) // len(one.owners))  # where the table grew
    return sum(a != b for a, b in zip(repeated, owners_of(two), strict=True))


def peak(table: Assigned) -> float:
    counts = Counter(owners_of(table))
    return max(counts.values()) * len(table.addresses) / (len(table.owners) // 2)


def settled(table: Assigned | None, weights: dict[str, float]) -> Assigned:
    """Repeat rounds until nothing moves."""
    for _ in range(300):
        after = assign(table, weights)
        if after == table:
            return after
        table = after
    raise AssertionError("the assignment never settles")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "limit"), [(1, 1.0), (3, 1.01), (10, 1.01), (100, 1.01), (1000, 1.04)]
)
def test_equal_servers_own_equal_shares(count: int, limit: float) -> None:
    table = assign(None, weights_of(count))
    assert peak(table) <= limit
    counts = Counter(owners_of(table)).values()
    assert max(counts) - min(counts) <= 1


def test_a_table_without_servers_is_empty_and_the_first_server_owns_all() -> None:
    empty = assign(None, {})
    assert empty == Assigned((), b"")
    table = assign(empty, weights_of(1))
    assert Counter(owners_of(table)) == {"10.0.0.0:1": slots_for(1)}


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 10, 100, 1000])
def test_one_server_more_moves_no_more_than_its_share(count: int) -> None:
    before = assign(None, weights_of(count))
    after = assign(before, weights_of(count + 1), AT_ONCE)
    ideal = slots_for(count) / (count + 1)
    assert moved(before, after) <= 1.05 * ideal
    assert peak(after) <= peak(assign(None, weights_of(count + 1)))


@pytest.mark.parametrize("count", [3, 10, 100])
def test_one_server_less_moves_its_slots_and_no_others_at_once(count: int) -> None:
    weights = weights_of(count)
    first = next(iter(weights))
    before = assign(None, weights)
    after = assign(before, without(weights, first), AssignmentPolicy(moved_share_max=0.0))
    gone = sum(owner == first for owner in owners_of(before))
    assert moved(before, after) == gone
    assert max(Counter(owners_of(after)).values()) <= -(-slots_for(count) // (count - 1))


def test_a_round_moves_at_most_its_share() -> None:
    table = assign(None, weights_of(3))
    rounds = 0
    while (after := assign(table, weights_of(4))) != table:
        assert moved(table, after) <= slots_for(4) // 50
        table, rounds = after, rounds + 1
    assert rounds == 13


def test_within_the_band_nothing_moves() -> None:
    before = assign(None, {**weights_of(9), "z:1": 1.0})
    assert assign(before, {**weights_of(9), "z:1": 1.04}) == before
    after = settled(before, {**weights_of(9), "z:1": 1.3})
    quota = slots_for(10) * 1.3 / 10.3
    assert 0.95 * quota - 1 <= Counter(owners_of(after))["z:1"] <= quota + 1


def test_weight_zero_gives_its_slots_away_within_the_budget() -> None:
    weights = weights_of(4)
    first = next(iter(weights))
    before = assign(None, weights)
    draining = {**weights, first: 0.0}
    after = assign(before, draining)
    assert 0 < moved(before, after) <= slots_for(4) // 50
    assert first not in owners_of(settled(after, draining))
    assert assign(before, dict.fromkeys(weights, 0.0)) == before


def test_doubling_the_table_keeps_owners() -> None:
    before = assign(None, weights_of(250))
    after = assign(before, weights_of(251), AssignmentPolicy(moved_share_max=0.0))
    assert [slots_for(count) for count in (1, 4, 5, 16, 17, 250, 251)] == [
        *(512, 512, 1024, 2048, 4096, 4096, 16384)
    ]
    assert slots_for(3, 16384) == 16384
    assert owners_of(after) == owners_of(before) * 4
    again = assign(after, weights_of(250))
    assert len(again.owners) == len(after.owners)


def test_a_server_that_comes_back_gets_many_of_its_slots_back() -> None:
    weights = weights_of(10)
    server = next(iter(weights))
    first = assign(None, weights)
    back = settled(assign(first, without(weights, server)), weights)
    own = [slot for slot, owner in enumerate(owners_of(first)) if owner == server]
    kept = sum(owners_of(back)[slot] == server for slot in own)
    assert kept > 2 * len(own) / 10


@st.composite
def histories(draw: st.DrawFn) -> list[dict[str, float]]:
    weights = st.sampled_from([0.0, 0.1, 0.5, 1.0, 1.0, 1.0, 1.07, 3.0])
    chosen = st.dictionaries(st.sampled_from("abcdefghij"), weights, max_size=10)
    return draw(st.lists(chosen, min_size=1, max_size=5))


@pytest.mark.slow
@settings(max_examples=40)
@given(histories(), st.integers())
def test_any_history_is_total_frugal_and_the_same_on_every_center(
    history: list[dict[str, float]], seed: int
) -> None:
    table: Assigned | None = None
    for weights in history:
        names = list(weights)
        random.Random(seed).shuffle(names)
        shuffled = {name: weights[name] for name in names}
        after = assign(table, weights)
        assert after == assign(table, shuffled)
        assert set(owners_of(after)) <= set(names)
        held = 0 if table is None else len(table.owners) // 2
        assert len(after.owners) == (2 * slots_for(len(weights), held) if weights else 0)
        if table is not None and table.owners and weights:
            grown = owners_of(table) * (len(after.owners) // len(table.owners))
            orphans = sum(owner not in names for owner in grown)
            assert moved(table, after) <= orphans + len(grown) // 50
        table = after


@pytest.mark.parametrize("names", ["a", "abcde"])
def test_the_ring_lists_the_slots_that_rank_a_server_first(names):
    ring = slot_ring(names, [1.0] * len(names))
    for member in range(len(names)):
        expected = [slot for slot in range(1024) if ring.first(slot) == member]
        assert sorted(ring.ranking_first(member, 1024)) == expected


# -- tables that are written as the owner of each slot --------------------------------------


def table_of(owners: str) -> Assigned:
    names = tuple(sorted(set(owners)))
    return Assigned(names, struct.pack(f"<{len(owners)}H", *map(names.index, owners)))


def next_round(owners, weights, moves=None, band=0.05, **loans):
    share = 1.0 if moves is None else (moves + 0.5) / len(owners)
    policy = AssignmentPolicy(band, share)
    return assign(table_of(owners), weights, policy, loans=loans, slots=len(owners))


def owners_after(*given, **options) -> str:
    return "".join(owners_of(next_round(*given, **options)))


def test_a_table_tells_the_slots_of_each_server():
    table = Assigned(("a", "b", "c"), table_of("abaa").owners)
    assert table.slots_by_owner() == {"a": [0, 2, 3], "b": [1], "c": []}
    assert table.count_by_owner() == {"a": 3, "b": 1}


@pytest.mark.parametrize(
    ("weights", "counts"),
    [((1, 1, 1), [171, 171, 170]), ((1, 2, 4), [73, 146, 293]), ((0, 0.5, 0.25), [0, 341, 171])],
)
def test_the_largest_remainders_get_the_slots_that_are_left_over(weights, counts):
    table = assign(None, dict(zip("abc", weights, strict=True)))
    assert [len(each) for each in table.slots_by_owner().values()] == counts


def test_a_free_slot_goes_to_one_of_its_first_eight_servers_or_to_the_one_that_lacks_most():
    weights = {f"s{number:02}": 1 + number % 3 for number in range(48)}
    table = assign(None, weights, slots=1024)
    ring = slot_ring(list(weights), list(weights.values()))
    lacks = [len(each) for each in table.slots_by_owner().values()]
    for slot, owner in enumerate(owners_of(table)):
        ranked = [each for each in list(ring.walk(slot))[:8] if lacks[each]]
        expected = ranked[0] if ranked else lacks.index(max(lacks))
        assert owner == table.addresses[expected]
        lacks[expected] -= 1


def test_servers_that_rank_last_for_most_slots_get_their_hundreds_of_free_slots():
    weights = weights_of(40)
    old = list(weights)[2:]
    owners = [1 + slot % 38 if slot < 38 * 300 else 0 for slot in range(40 * 300)]
    before = Assigned(("gone", *old), struct.pack(f"<{len(owners)}H", *owners))
    table = assign(before, weights, slots=len(owners))
    assert set(table.count_by_owner().values()) == {300}


@pytest.mark.parametrize(
    ("counts", "weights", "expected"),
    [
        ((10, 22), (1, 3), (10, 22)),
        ((6, 26), (1, 3), (6, 26)),
        ((11, 21), (1, 3), (8, 24)),
        ((5, 27), (1, 3), (8, 24)),
        ((17, 15), (1, 1), (16, 16)),  # Equal weights were not measured, so they have no band.
        ((5, 9, 18), (1, 1, 2), (8, 8, 16)),
        ((11, 6, 15), (1, 1, 2), (8, 8, 16)),
        ((12, 8, 28, 16), (1, 1, 4, 2), (8, 8, 32, 16)),
        ((11, 10, 14, 29), (1, 1, 2, 4), (8, 10, 16, 30)),
    ],
)
def test_only_a_server_outside_the_band_is_brought_to_its_quota(counts, weights, expected):
    owners = "".join(name * count for name, count in zip("abcd", counts, strict=False))
    table = next_round(owners, dict(zip("abcd", weights, strict=False)), band=0.25)
    assert tuple(map(len, table.slots_by_owner().values())) == expected
    assert table.settled


@pytest.mark.parametrize(
    ("owners", "weights", "moves", "expected"),
    [
        ("a" * 6 + "b" * 20 + "c" * 6, (1, 4, 3), 1, (5, 20, 7)),
        ("a" * 6 + "b" * 20 + "c" * 6, (1, 4, 3), 3, (4, 19, 9)),
        ("a" * 2 + "b" * 12 + "c" * 18, (1, 4, 3), 1, (3, 12, 17)),
        ("a" * 1 + "b" * 9 + "c" * 2, (0, 1, 2), 1, (0, 9, 3)),
        ("a" * 1 + "b" * 10 + "c" * 1, (0, 1, 3), 1, (1, 9, 2)),
    ],
)
def test_the_servers_that_are_furthest_from_their_quotas_come_first(
    owners, weights, moves, expected
):
    table = next_round(owners, dict(zip("abc", weights, strict=True)), moves)
    assert (tuple(map(len, table.slots_by_owner().values())), table.settled) == (expected, False)


def test_a_server_gives_the_slots_that_rank_the_taker_first_and_keeps_its_own_best():
    ring = slot_ring("abc", [1, 1, 1])
    table = assign(table_of("a" * 384 + "c" * 128), {"a": 1, "b": 1, "c": 1}, AT_ONCE)
    ranked = [{slot for slot in range(384) if ring.first(slot) == each} for each in range(3)]
    kept, taken, _ = map(set, table.slots_by_owner().values())
    assert (ranked[0] <= kept, bool(ranked[1] & kept)) == (True, False)
    assert len(ranked[1] & taken) > 100


EQUAL = {"a": 1, "b": 1}


@pytest.mark.parametrize(
    ("owners", "weights", "loans", "expected"),
    [
        ("bbbbbbbb", EQUAL, {"a": ((1, 3, 5, 7), True)}, "babababa"),
        ("babbbbbb", EQUAL, {"a": ((1, 3, 5, 7), False)}, "babababa"),
        # A loan that is not due comes back only as far as the weights ask for.
        ("bbbbbbbb", {"a": 1, "b": 3}, {"a": ((1, 3, 5, 7), False)}, "bababbbb"),
        ("aabbbbcc", {"a": 1, "b": 1, "c": 2}, {"c": ((0, 2, 3), False)}, "aaccbbcc"),
        ("aabbbbbc", {"a": 1, "b": 2, "c": 1}, {"c": ((0, 2), False)}, "aacbbbbc"),
        (
            "abbbbbcc",
            {"a": 1, "b": 2, "c": 1},
            {"c": ((1,), False), "a": ((2,), False)},
            "ababbbcc",
        ),
        # The oldest lender has the first right to a slot.
        (
            "cccccccc",
            {"a": 1, "b": 1, "c": 2},
            {"a": ((0, 1), True), "b": ((1, 2, 3), True)},
            "aabbcccc",
        ),
        # A lender that needs more takes what another one has lent.
        (
            "cccccccc",
            {"a": 0, "b": 1, "c": 1},
            {"a": ((4, 5, 6, 7), False), "b": ((0, 1), False)},
            "bbccbbcc",
        ),
        (
            "dddddddd",
            {"a": 0, "b": 1, "c": 1, "d": 2},
            {"a": ((2, 3, 4, 5, 6), False), "b": ((), False), "c": ((), False)},
            "ddccbbdd",
        ),
        (
            "bbbccccc",
            {"a": 0, "b": 1, "c": 2, "d": 1},
            {"a": ((0, 1, 3, 4), False), "d": ((), False), "b": ((), False)},
            "dbbdcccc",
        ),
        ("bbbbbbbb", EQUAL, {"gone": ((0,), False), "a": ((4, 5, 6, 7), True)}, "bbbbaaaa"),
    ],
)
def test_lenders_get_lent_slots_before_any_others(owners, weights, loans, expected):
    loans = {name: Loan(slots, 8, due) for name, (slots, due) in loans.items()}
    assert owners_after(owners, weights, **loans) == expected


@pytest.mark.parametrize(("lent", "takes_all"), [(19, True), (21, True), (22, False)])
def test_a_due_loan_comes_back_whole_unless_it_exceeds_the_band_by_more_than_one(lent, takes_all):
    loan = Loan(tuple(range(lent)), 64, due=True)
    owners = owners_after("b" * 64, {"a": 1, "b": 3}, moves=lent, band=0.25, a=loan)
    assert owners == ("a" * (lent if takes_all else 16)).ljust(64, "b")


def test_a_lender_with_too_many_slots_takes_none_of_another_lender():
    loans = {"a": Loan((4, 5), 8), "d": Loan((), 8), "b": Loan((), 8)}
    weights = {"a": 0, "b": 1, "c": 1, "d": 2}
    assert owners_after("bbbbcccc", weights, moves=2, **loans) == "bbbbddcc"


def test_a_lender_within_the_band_takes_no_slots_of_other_lenders():
    owners = "b" * 14 + "c" * 50
    loans = {"a": Loan((20, 21), 64), "b": Loan((), 64)}
    assert owners_after(owners, {"a": 0, "b": 1, "c": 3}, band=0.25, **loans) == owners


@pytest.mark.parametrize(("moves", "repaid"), [(3, False), (4, False), (5, True)])
def test_a_loan_is_repaid_within_the_moves_of_a_round(moves, repaid):
    table = next_round("b" * 8, EQUAL, moves, a=Loan((0, 1, 2, 3), 8, due=True))
    assert "".join(owners_of(table)) == ("a" * min(4, moves)).ljust(8, "b")
    assert (table.repaid, table.settled) == (repaid, False)


def test_a_loan_names_the_same_keys_in_a_table_that_has_grown():
    assert [list(Loan((1, 2), 4).slots_in(size)) for size in (4, 8)] == [[1, 2], [1, 2, 5, 6]]


def test_a_server_lends_the_slots_that_it_had_when_it_was_reduced_or_left():
    loans = updated_loans({"b": Loan((3,), 4)}, table_of("abca"), "abd", "abd", ())
    assert loans == {"b": Loan((3,), 4), "a": Loan((0, 3), 4), "d": Loan((), 4), "c": Loan((2,), 4)}


def test_a_loan_is_due_once_its_server_has_its_whole_weight():
    loans = updated_loans(
        dict.fromkeys("abcd", Loan((), 4, True)), table_of("abca"), "abc", "b", "c"
    )
    assert [name for name, loan in loans.items() if loan.due] == ["a"]


def test_a_repaid_loan_takes_its_slots_from_the_later_loans_alone():
    loans = {"a": Loan((0, 1), 4), "b": Loan((1, 2), 4, due=True), "c": Loan((2, 3, 5), 8)}
    assert without_repaid(loans) == {"a": Loan((0, 1, 4, 5), 8), "c": Loan((3,), 8)}
    del loans["b"]
    assert without_repaid(loans) == loans


class Seats(SeatedTable):
    """Also applies its edits, as a center does to its map."""

    def __init__(self, owners, **weights):
        table = table_of(owners)
        super().__init__(Table(("s",), table.addresses, table.owners))
        self.names = dict(enumerate(table.addresses))
        self.seats = [table.addresses.index(each) for each in owners]
        self.change(moves=0, **dict.fromkeys(table.addresses, 1) | weights)

    def change(self, moves=1000, band=0.25, lends=False, **weights):
        """Set weights, or remove a server for None; return the owners after one round."""
        self.update({k: None if w is None else Claim(w, lends) for k, w in weights.items()})
        self.rebalance(AssignmentPolicy(band, (moves + 0.5) / len(self.seats)))
        self.edit = self.take_edit(("s", "t"))
        self.names.update(self.edit.seats)
        for slot, seat in self.edit.moves:
            self.seats[slot] = seat
        assert max(*self.seats, *dict(self.edit.seats)) < self.edit.size
        return "".join(self.names[seat] for seat in self.seats)


@pytest.mark.parametrize(
    ("owners", "weights", "expected"),
    [
        ("aaaaabbb", {}, "baaaabbb"),
        ("aaaabbb", {}, "aaaabbb"),
        ("a" * 21 + "b" * 19, {}, "b" + "a" * 20 + "b" * 19),  # Equal weights have no band.
        ("a" * 9 + "b" * 15, {"b": 2}, "a" * 9 + "b" * 15),
        ("a" * 10 + "b" * 14, {"b": 2}, "b" + "a" * 9 + "b" * 14),
        ("a" * 8 + "b" * 1, {"b": 0.25}, "a" * 8 + "b" * 1),
        ("aaaabbbb", {"a": 0}, "bbbbbbbb"),
        ("aaaaaabb", {"a": 0, "b": 0}, "bbaaaabb"),
        ("aaaabbbb", {"c": 2}, "ccaaccbb"),
    ],
)
def test_a_large_table_moves_its_lowest_slots_until_the_shares_are_within_the_band(
    owners, weights, expected
):
    assert Seats(owners).change(**weights) == expected


def test_a_large_table_moves_only_so_many_slots_in_a_round():
    table = Seats("a" * 12)
    assert [table.change(moves=4, b=1).count("b") for _ in range(3)] == [4, 6, 6]
    assert (table.edit.base, table.edit.size, table.edit.seats, table.edit.moves) == (
        "s",
        2,
        (),
        (),
    )


@pytest.mark.parametrize(
    ("leaving", "expected", "seats"),
    [("a", "bcbbccdd", {0: "d"}), ("d", "aabbccab", {}), ("ac", "bdbbbddd", {0: "d"})],
)
def test_the_last_server_takes_the_seat_of_one_that_leaves(leaving, expected, seats):
    table = Seats("aabbccdd")
    assert Counter(table.change(moves=0, **dict.fromkeys(leaving))) == Counter(expected)
    assert (dict(table.edit.seats), table.edit.size) == (seats, 4 - len(leaving))


def test_free_slots_of_a_large_table_are_shared_by_weight():
    table = Seats("ab" + "c" * 14, a=1, b=3)
    assert Counter(table.change(moves=0, c=None)) == {"a": 4, "b": 12}


@pytest.mark.parametrize(("lends", "expected"), [(True, "aaaabbbb"), (False, "bbbbaaaa")])
def test_only_a_lender_gets_the_same_slots_of_a_large_table_back(lends, expected):
    table = Seats("aaaabbbb")
    assert table.change(b=0, lends=lends) == "aaaaaaaa"
    assert table.change(b=1) == expected


def test_a_lender_gets_at_most_256_of_its_slots_back():
    table = Seats("a" * 300 + "b" * 300)
    table.change(b=0, lends=True)
    assert table.change(b=1) == "b" * 44 + "a" * 300 + "b" * 256
