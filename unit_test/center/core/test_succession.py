"""A server that replaces another one gets exactly its slots."""

import pytest

from center.core.assignment import Assigned
from center.core.move_log import KEPT_MAX, KEPT_PER_SERVICE_MAX, NAMED_MAX, MoveLog
from center.core.succession import VACANT_S, Succession
from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.balancing.tags import SHARE
from libevrpc.cluster.clustermap import ServerState
from libevrpc.cluster.ownership import Claim
from unit_test.center.core.keyed_fleet import Fleet


@pytest.fixture
def fleet():
    made = Fleet("abcd", slow_start_s=30.0)
    made.wait(6)
    return made


def moved(fleet):
    return sum(each.slots for each in fleet.planner.moves) / KEY_SLOTS


@pytest.mark.slow
@pytest.mark.parametrize("together", [1, 2, 4])
@pytest.mark.parametrize("crashes", [False, True])
def test_a_deploy_that_starts_the_new_servers_first_moves_each_slot_once(fleet, together, crashes):
    owners = fleet.owners()
    for at in range(0, 4, together):
        batch = "abcd"[at : at + together]
        for old in batch:
            fleet.report(old.upper(), Claim("new"))
            fleet.wait(1)
        for old in batch:
            fleet.remove(old) if crashes else fleet.stop(old)
        fleet.hand_over(7)
    fleet.hand_over(40)
    assert fleet.owners() == [each.upper() for each in owners]
    assert moved(fleet) == 1.0
    assert sorted(fleet.reasons()) == [f"{each.upper()} replaces {each}" for each in "abcd"]


def test_a_server_that_has_taken_slots_before_its_predecessor_leaves_ends_with_its_share(fleet):
    fleet.report("A", Claim("new"))
    fleet.hand_over(15)
    assert 0.0 < fleet.shares()["A"] < 0.1
    fleet.stop("a")
    fleet.hand_over(2)
    assert fleet.shares() == dict.fromkeys("Abcd", 0.25)
    assert moved(fleet) < 0.25 + 2 * 0.06


@pytest.mark.slow
@pytest.mark.parametrize("rename", [str.upper, str], ids=["new address", "same address"])
def test_a_deploy_that_stops_the_old_servers_first_moves_each_slot_twice(fleet, rename):
    owners = fleet.owners()
    for old in "abcd":
        fleet.stop(old)
        fleet.report(rename(old), Claim("new"))
        assert fleet.shares()[rename(old)] == 0.25
        fleet.hand_over(7)
    fleet.hand_over(40)
    assert fleet.owners() == list(map(rename, owners))
    assert moved(fleet) == 2.0
    assert fleet.reasons()[:2] == [
        "d has returned" if rename is str else "D replaces d",
        "d stops, or is not ready",
    ]


def test_servers_that_return_in_another_order_get_their_own_slots(fleet):
    owners = fleet.owners()
    fleet.stop("a")
    fleet.stop("b")
    fleet.note("a", Claim("new"))
    fleet.report("b", Claim("new"))
    fleet.hand_over(3)
    assert fleet.owners() == owners


def test_the_successor_of_a_crashed_server_starts_slowly(fleet):
    slots = fleet.slots_of("a")
    fleet.remove("a")
    fleet.wait(4)
    fleet.report("A", Claim("new"))
    fleet.hand_over(20)
    assert 0.0 < fleet.shares()["A"] < 0.2
    fleet.hand_over(12)
    assert fleet.slots_of("A") == slots
    assert fleet.reasons() == ["A replaces a", "a has left"]


def test_servers_that_started_together_do_not_replace_each_other():
    fleet = Fleet("abcd", slow_start_s=30.0)
    owners = fleet.owners()
    fleet.stop("a")
    assert fleet.reasons() == ["a stops, or is not ready"]
    fleet.report("A", Claim("new"))
    assert fleet.owners() == [each.replace("a", "A") for each in owners]


def test_a_canary_replaces_nobody(fleet):
    slots = fleet.slots_of("a")
    fleet.report("canary", Claim("new"), tags=(f"{SHARE}1",))
    fleet.hand_over(2)
    fleet.report("A", Claim("new"))
    fleet.stop("a")
    assert set(fleet.slots_of("A")) <= set(slots)
    assert fleet.shares()["A"] == 0.25


def test_a_server_that_joins_much_later_replaces_nobody(fleet):
    fleet.stop("a")
    fleet.now_s += VACANT_S
    fleet.report("A", Claim("new"))
    assert "A" not in fleet.shares()


def table_with(**counts):
    owners = b"".join(bytes([seat, 0]) * count for seat, count in enumerate(counts.values()))
    return Assigned(tuple(counts), owners)


@pytest.mark.parametrize(("later_s", "factor"), [(299, 7), (300, 1), (301, 1)])
def test_a_place_is_kept_with_its_factor_for_five_minutes(later_s, factor):
    succession, factors = Succession(), {"new": 1}
    succession.apply(table_with(a=2048, b=2048), {"a": 7}, ["b"], [], [], 1000)
    succession.apply(table_with(b=4096), factors, ["b", "new"], ["new"], [], 1000 + later_s)
    assert factors == {"new": factor}


@pytest.mark.parametrize(("slots", "replaces"), [(511, True), (512, False), (513, False)])
def test_a_server_with_half_of_its_share_replaces_nobody(slots, replaces):
    table = table_with(old=1024, new=slots, b=1024, c=1024, d=1024 - slots)
    after = Succession().apply(table, {}, ["new", *"bcd"], ["new"], [], 0)
    assert (after.addresses[0] == "new") == replaces


def test_a_drained_server_is_replaced_and_gets_a_share_if_it_resumes(fleet):
    slots = fleet.slots_of("a")
    fleet.report("A", Claim("new"))
    fleet.report("a", Claim("a"), state=ServerState.DRAINING)
    assert fleet.slots_of("A") == slots
    fleet.hand_over(5)
    fleet.report("a", Claim("a"))
    fleet.hand_over(5)
    assert fleet.shares() == dict.fromkeys("Aabcd", 0.2)
    fleet.report("b", Claim("b"), state=ServerState.DRAINING)
    assert "b is drained" in fleet.reasons()


def test_the_log_of_moves_is_bounded():
    log = MoveLog()
    for number in range(KEPT_MAX + 1):
        log.add(f"service {number}", {("a", "b"): 1}, max, 0.0)
    for number in range(2 * KEPT_PER_SERVICE_MAX):
        log.add("busy", {("z", str(each)): 3 << 2 * each for each in range(9)}, max, 10.0 * number)
    assert len(log.entries) == KEPT_MAX
    assert sum(each.service == "busy" for each in log.entries) == KEPT_PER_SERVICE_MAX
    assert (log.entries[0].slots, len(log.entries[0].takers)) == (18, NAMED_MAX + 1)
