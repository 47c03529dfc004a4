"""The rules of the hand-over: the tags, the leader's grants, and what a server does by a map."""

from dataclasses import replace
from itertools import count
from uuid import UUID

import pytest

from libevrpc.balancing.slots import KEY_SLOTS, SlotTable
from libevrpc.balancing.tags import has_ownership, key_tag, own_tags, without_ownership
from libevrpc.call.keys import bytes_of
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServiceTable
from libevrpc.cluster.ownership import (
    Change,
    Claim,
    Grant,
    Owner,
    claims_in,
    grants_in,
    next_grants,
    next_stamp,
    owners_of,
    slots_in,
)

SERVICE = "shop.Quota"
ALL = (1 << KEY_SLOTS) - 1
A, B, C = Grant("s1", True, 10, 10), Grant("b", True, 11, 11), Grant("c", True, 12, 12)

# Tags ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("slots", [0, 1, 0b1010, 1 << KEY_SLOTS - 1, ALL], ids=int.bit_count)
@pytest.mark.parametrize("service", [SERVICE, "with:colons"])
def test_claims_and_grants_survive_their_tags(slots, service):
    claim, grant = Claim("s", False, 10**17, slots), Grant("s", True, 1, 2, 10**17, slots)
    tags = ("red", claim.tag(service), grant.tag(service))
    assert claims_in(tags) == {service: claim}
    assert grants_in(tags) == {service: grant}


def test_the_formats_of_the_tags_stay():
    assert Claim("s", True, 7, 0b101).tag("a.B") == "evrpc-claim=s:1:7:BQ==:a.B"
    assert Grant("s", False, 1, 2, 3, 1 << 8).tag("a.B") == "evrpc-grant=s:0:1:2:3:AAE=:a.B"
    alone = Grant("s", True, 1, 2, 3, factor=0)
    assert alone.tag("a.B") == "evrpc-grant=s:1:1:2:3/0::a.B"
    assert grants_in([alone.tag("a.B")]) == {"a.B": alone}


@pytest.mark.parametrize("text", ["", "s:2:0::a.B", "s:1:-1::a.B", f"s:1:{10**18}::a.B", "s:1:0::"])
def test_a_malformed_tag_is_ignored(text):
    assert not claims_in([f"evrpc-claim={text}"])
    assert not grants_in([f"evrpc-grant={text}"])


@pytest.mark.parametrize(
    ("slot", "text"), [(7, "gA=="), (15, "AIA="), (16, "AAAB"), (63, "AAAAAAAAAIA=")]
)
def test_a_set_of_slots_takes_as_few_bytes_as_its_highest_slot_needs(slot, text):
    assert Claim("s", busy=1 << slot).tag("a.B") == f"evrpc-claim=s:1:0:{text}:a.B"


def test_a_factor_counts_in_millionths_and_is_left_out_if_it_is_one():
    tags = [replace(A, factor=each).tag("a.B") for each in (999_999, 1_000_000, 1_000_001)]
    assert [each.split(":")[4] for each in tags] == ["0/999999", "0", "0/1000001"]


def test_a_damaged_set_of_slots_releases_none():
    assert claims_in(["evrpc-claim=s:1:7:B:a.B"])["a.B"].busy == ALL


@pytest.mark.parametrize("tag", [Claim("s").tag(SERVICE), A.tag(SERVICE)])
def test_claims_and_grants_are_reserved_tags(tag):
    assert has_ownership(("red", tag))
    assert not has_ownership(("red",))
    assert not has_ownership(())
    assert without_ownership(("red", tag, "evrpc-fixed-weight")) == ("red", "evrpc-fixed-weight")
    assert own_tags(("red", tag)) == ("red",)


def test_the_slots_of_a_set_are_listed_in_order():
    assert list(slots_in(0)) == []
    assert list(slots_in(0b101 | 1 << 4095)) == [0, 2, 4095]


# The leader ---------------------------------------------------------------------------------------


def grants_after(before, moves=(), **claims):
    """Return the grants of the map with the stamp 50, in which all servers go on by default."""
    usual = {address: Claim(grant.session) for address, grant in before.items()}
    present = {address: claim for address, claim in (usual | claims).items() if claim}
    return next_grants(before, present, dict(moves), 50)


def test_stamps_grow_whatever_the_clock_says():
    assert [next_stamp(100, unix_us) for unix_us in (0, 100, 500)] == [101, 101, 500]


def test_a_new_server_gets_a_joining_stamp_and_the_others_keep_theirs():
    made = grants_after({"a": A}, a=Claim("s1", wanted=False), b=Claim("b"))
    assert made == {"a": replace(A, wanted=False), "b": Grant("b", True, 50, 50)}


def test_a_move_names_the_holder_and_raises_the_fence_of_the_taker():
    made = grants_after({"a": A, "b": B, "c": C}, {("a", "b"): 0b11})
    assert made == {"a": replace(A, hold=50, held=0b11), "b": replace(B, fence=50), "c": C}


@pytest.mark.parametrize(("moved", "hold", "held"), [(0b01, 0, 0), (0b11, 50, 0b10)])
def test_a_slot_that_moves_again_keeps_its_first_holder(moved, hold, held):
    holder = replace(A, hold=20, held=0b01)
    made = grants_after({"a": holder, "b": B, "c": C}, {("b", "c"): moved})
    assert made == {"a": holder, "b": replace(B, hold=hold, held=held), "c": replace(C, fence=50)}


@pytest.mark.parametrize(
    ("hold", "busy", "held"), [(20, 0, 0), (20, 0b110, 0b010), (19, 0, 0b011), (0, 0, 0b011)]
)
def test_a_claim_releases_only_slots_of_the_hold_that_it_has_seen(hold, busy, held):
    made = grants_after({"a": replace(A, hold=20, held=0b011)}, a=Claim("s1", True, hold, busy))
    assert made["a"].held == held


@pytest.mark.parametrize("claim", [None, Claim("s2")], ids=["removed", "replaced"])
def test_a_session_that_has_ended_holds_nothing(claim):
    made = grants_after({"a": replace(A, hold=20, held=0b01), "b": B}, {("a", "b"): 0b10}, a=claim)
    assert not any(grant.held for grant in made.values())
    assert made["b"].fence == 50


def test_slots_that_go_to_a_server_without_a_claim_are_held_too():
    assert grants_after({"a": A}, {("a", "old"): 1}) == {"a": replace(A, hold=50, held=1)}


# A server -----------------------------------------------------------------------------------------


def part(owners="ab", slots=KEY_SLOTS, **rows):
    """Return a map whose first slots have these owners; the last owner has all further ones."""
    servers = tuple(
        ServerEntry(name, (SERVICE,), tags=(each.tag(SERVICE),) if each else ())
        for name, each in rows.items()
    )
    seats = [list(rows).index(name) for name in owners.ljust(slots, owners[-1])]
    packed = b"".join(seat.to_bytes(2, "little") for seat in seats)
    table = ServiceTable((SERVICE,), tuple(range(len(rows))), packed)
    return ClusterMap("c", 1, 1, servers, (table,))


@pytest.fixture
def new():
    numbers = count(1)
    return Owner(SERVICE, "a", lambda: f"s{next(numbers)}")


@pytest.fixture
def owner(new):
    """The server a, which serves the slots 0 and 1."""
    new.want(True)
    assert new.take(part("aab", a=A, b=B)) == Change()
    return new


def test_a_server_claims_from_its_start_and_serves_by_its_grant(new):
    assert new.claim is None
    new.want(True)
    assert new.claim == Claim("s1")
    assert not new.served_count
    assert new.other_owner(0) is None
    assert "not assigned" in new.why_unserved(0)
    new.take(part("aab", a=A, b=B))
    assert new.served_count
    assert new.fences == [10, 10] + [0] * (KEY_SLOTS - 2)
    assert (new.grant, new.undeclared) == (A, [])


def test_the_grant_of_an_earlier_process_counts_for_nothing(new):
    new.want(True)
    assert new.take(part(a=replace(A, session="s0"), b=B)) == Change()
    assert (new.grant, new.served_count) == (None, False)


def test_a_new_owner_waits_for_the_holder_and_keeps_its_other_fences(owner):
    owner.take(part("aaab", a=replace(A, fence=20), b=replace(B, hold=20, held=0b100)))
    assert owner.fences[:3] == [10, 10, 0]
    assert owner.other_owner(2) is None
    assert [*map(owner.other_holder, range(4))] == ["", "", "b", ""]
    assert "former owner has not handed it over" in owner.why_unserved(2)
    owner.take(part("aaab", a=replace(A, fence=20), b=replace(B, hold=20)))
    assert owner.fences[:3] == [10, 10, 20]


def test_a_holder_closes_its_slots_and_releases_them_one_by_one(owner):
    moved = part("b", a=replace(A, hold=20, held=0b11), b=replace(B, fence=20))
    assert owner.take(moved) == Change(closed=0b11)
    assert (owner.fences[:3], owner.other_holder(0)) == ([10, 10, 0], "")
    assert owner.claim == Claim("s1", True, 20, 0b11)
    assert owner.take(moved) == owner.release(0b01) == Change()
    assert owner.fences[:3] == [0, 10, 0]
    assert owner.claim == Claim("s1", True, 20, 0b10)
    owner.release(0b10)
    assert owner.claim == Claim("s1", True, 20, 0)
    owner.take(part("b", a=replace(A, hold=20), b=replace(B, fence=20)))
    assert owner.claim == Claim("s1")


def test_a_slot_that_left_and_returned_in_skipped_maps_is_saved_and_gets_a_new_fence(owner):
    returned = replace(A, fence=30, hold=20, held=0b01)
    assert owner.take(part("aab", a=returned, b=B)) == Change(closed=0b01)
    owner.release(0b01)
    assert owner.fences[:2] == [0, 10]
    owner.take(part("aab", a=replace(returned, held=0), b=B))
    assert owner.fences[:2] == [30, 10]


@pytest.mark.parametrize(
    "later",
    [
        pytest.param(part("b", b=B), id="removed"),
        pytest.param(ClusterMap("c", 1, 2), id="no table"),
        pytest.param(part("aab", a=replace(A, session="s0"), b=B), id="replaced"),
        pytest.param(part("aab", a=Grant("s1", True, 40, 40), b=B), id="removed in a skipped map"),
        pytest.param(part("b", a=replace(A, held=0b10), b=B), id="a served slot is taken"),
        pytest.param(part("ab", a=A, b=B), id="a closing slot is taken"),
        pytest.param(part(a=replace(A, held=0b10), b=replace(B, held=0b01)), id="another holder"),
        pytest.param(part(a=replace(A, fence=9, held=0b10), b=B), id="a lower fence"),
        pytest.param(part("aab", a=A, b=B), id="a further slot with the same fence"),
    ],
)
def test_a_removed_server_drops_its_state_unsaved_and_begins_a_new_session(owner, later):
    owner.take(part("ab", a=replace(A, hold=20, held=0b10), b=B))
    assert owner.take(later) == Change(dropped=True)
    assert (any(owner.fences), owner.closing, owner.claim) == (False, 0, Claim("s2"))
    assert owner.take(later) == Change()
    owner.take(part("aab", a=Grant("s2", True, 50, 50), b=B))
    assert owner.fences[:3] == [50, 50, 0]


def test_a_removed_server_that_wants_no_slots_claims_nothing(owner):
    owner.want(False)
    assert owner.take(part("b", b=B)) == Change(dropped=True)
    assert owner.claim is None


def test_a_server_that_gives_up_serves_until_the_leader_answers_and_claims_until_it_saved(owner):
    assert owner.want(False) == Change()
    assert owner.served_count
    assert owner.claim == Claim("s1", wanted=False)
    assert owner.take(part("aab", a=replace(A, wanted=False), b=B)) == Change(closed=0b11)
    assert "stopping or not ready" in owner.why_unserved(0)
    assert owner.claim is not None
    owner.release(0b11)
    assert owner.claim is None
    assert owner.take(part("b", b=B)) == Change()
    owner.want(True)
    assert owner.claim == Claim("s2")


def test_a_closing_slot_opens_again_only_after_its_release(owner):
    owner.want(False)
    owner.take(part("aab", a=replace(A, wanted=False), b=B))
    owner.want(True)
    owner.take(part("aab", a=A, b=B))
    assert not owner.served_count
    owner.fences[:2] = 0, 0
    owner.release(0b01)
    assert (owner.fences[:2], owner.claim) == ([10, 0], Claim("s1"))


def test_a_server_that_quits_closes_all_slots_at_once_and_for_good(owner):
    assert owner.quit() == Change(closed=0b11)
    owner.want(True)
    assert owner.claim == Claim("s1", wanted=False)
    owner.release(0b11)
    owner.take(part("a", a=A))
    assert (owner.claim, owner.served_count) == (None, False)


def test_a_call_is_forwarded_only_by_a_newer_map_than_that_of_its_sender(owner):
    assert owner.other_owner(2) == owner.other_owner(2, 10) == ("b", 11)
    assert owner.other_owner(2, 11) is None
    assert "lacks the newest map" in owner.why_unserved(2)


def test_a_server_that_does_not_declare_the_key_is_named_and_gets_no_call(owner):
    owner.take(part("aab", a=A, b=None))
    assert owner.undeclared == ["b"]
    assert owner.other_owner(2) is None


def test_a_claim_without_a_grant_serves_no_slot(new):
    new.want(True)
    new.take(part(a=new.claim, b=None))
    assert (new.served_count, new.undeclared) == (0, [])


@pytest.mark.parametrize("seat", [1, 255, 256, 257, 515])
def test_a_server_finds_its_slots_at_any_seat_of_a_large_table(new, seat):
    rows = [ServerEntry(f"other{number}", (SERVICE,)) for number in range(600)]
    rows[seat] = ServerEntry("a", (SERVICE,), tags=(A.tag(SERVICE),))
    owners = b"".join((slot % 600).to_bytes(2, "little") for slot in range(KEY_SLOTS))
    table = ServiceTable((SERVICE,), tuple(range(600)), owners)
    new.want(True)
    new.take(ClusterMap("c", 1, 1, tuple(rows), (table,)))
    served = [slot for slot, fence in enumerate(new.fences) if fence]
    assert served == list(range(seat, KEY_SLOTS, 600))


def test_each_held_slot_names_its_own_holder_whatever_the_order_of_the_names(owner):
    rows = {"A": replace(C, held=0b100100), "a": A, "b": replace(B, held=0b1001000)}
    owner.take(part("aaAbb", **rows))
    assert [*map(owner.other_holder, range(8))] == ["", "", "A", "b", "", "A", "b", ""]
    assert [*map(owner.other_owner, range(1, 4))] == [None, ("A", 12), ("b", 11)]
    assert owner.other_owner(2, sent_fence=13) is None


def test_a_release_of_slots_that_are_not_closing_changes_nothing(owner):
    owner.take(part("ab", a=replace(A, hold=20, held=0b10), b=B))
    assert owner.release(0b101) == Change()
    assert (owner.fences[:3], owner.closing, owner.served_count) == ([10, 10, 0], 0b10, 1)


def test_a_further_slot_needs_a_fence_that_is_higher_by_one(owner):
    assert owner.take(part("aaab", a=replace(A, fence=11), b=B)) == Change()
    assert owner.fences[:4] == [10, 10, 11, 0]


def test_a_table_of_another_size_grants_nothing(new):
    new.want(True)
    new.take(part(slots=512, a=A, b=B))
    assert not new.served_count
    assert new.other_owner(1) is None


def test_the_owners_of_a_key_are_named_for_each_service_with_servers():
    tables = ServiceTable(("b.B", "a.A"), (0,), bytes(2)), ServiceTable(("c.C",), (), b"")
    cluster = ClusterMap("c", 1, 1, (ServerEntry("s:1", ("a.A", "b.B")),), tables)
    assert owners_of(cluster, "ada") == []
    rows = [(name, "'ada'", 0, "s:1", "UP") for name in ("a.A", "b.B")]
    assert owners_of(cluster, "ada", ["a.A", "b.B", "c.C"]) == rows


AN_ID = UUID("c0ffee00-0000-4000-8000-0000000abcde")


@pytest.mark.parametrize(
    ("types", "typed", "keys"),
    [
        *(([UUID], each, [AN_ID]) for each in (str(AN_ID).upper(), AN_ID.hex, f" {AN_ID} ")),
        ([int], " +007 ", [7]),
        ([str], "Ada ", ["Ada "]),
        ([bytes], "\udcff", [b"\xff"]),
        ([str, UUID], AN_ID.hex, [AN_ID.hex, AN_ID]),
        ([str, int], "7", [7]),
    ],
)
def test_a_typed_key_is_read_as_its_service_reads_it(types, typed, keys):
    cluster = cluster_with_key(types)
    slots = SlotTable(cluster.servers, cluster.tables[0].owners)
    assert [e.slot for e in owners_of(cluster, typed)] == [slots.slot_of(bytes_of(e)) for e in keys]


def test_a_text_that_is_no_key_of_a_service_has_no_owner():
    rows = owners_of(cluster_with_key([UUID, int]), "ada")
    assert rows == [("S", "'ada'", None, "", "its key is of type UUID or int")]


def cluster_with_key(types):
    server = ServerEntry("s:1", ("S", "T"), tags=(key_tag("S", types),))
    return ClusterMap("c", 1, 1, (server,), (ServiceTable(("S", "T"), (0,), bytes(8192)),))
