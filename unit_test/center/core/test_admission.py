"""Which servers the leader lets serve a service that keeps state by key."""

from dataclasses import replace

import pytest

from center.core.admission import Admission
from libevrpc.balancing.tags import (
    NOT_READY,
    OWN_STATE,
    own_tags,
    refused_services,
    state_tag,
)
from libevrpc.cluster.clustermap import ServerEntry, ServerState
from libevrpc.cluster.ownership import Claim
from unit_test.center.core.keyed_fleet import KEYED, PLAIN, Fleet

RIGHT, WRONG = "f" * 32, "0" * 32


def join(fleet, name, state_id, **fields):
    tags = (state_tag(KEYED, state_id),) if state_id else ()
    fleet.report(name, Claim(name), tags=tags, **fields)
    fleet.hand_over(2)


def withhold(fleet, name, state_id):
    tags = NOT_READY + KEYED, state_tag(KEYED, state_id)
    fleet.servers[name] = ServerEntry(name, (), tags=tags)
    fleet.plan()


def fleet_of(**state_ids):
    fleet = Fleet("")
    for name, state_id in state_ids.items():
        join(fleet, name, state_id)
    return fleet


def refused(fleet):
    return {row.address for row in fleet.map.servers if KEYED in refused_services(row.tags)}


def serving(fleet):
    return {name for name in set(fleet.owners()) if fleet.grants()[name].wanted}


def members(fleet, service=KEYED):
    return {fleet.map.servers[each].address for each in fleet.map.table_of(service).members}


def test_servers_of_another_database_get_no_slots_however_many_they_are():
    fleet = fleet_of(a=RIGHT, x=WRONG, y=WRONG, b=RIGHT, z=WRONG)
    assert (serving(fleet), refused(fleet)) == ({"a", "b"}, {"x", "y", "z"})
    assert members(fleet) == set("abxyz")
    assert fleet.slots_of("x", PLAIN)
    assert not any(own_tags(row.tags) for row in fleet.map.servers)


@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize("absence", ["none", "not ready", "suspect", "drained"])
def test_the_database_stays_through_elections_while_a_server_of_it_is_there(absence, is_first):
    fleet = fleet_of(m=RIGHT, a=WRONG, z=WRONG)
    if absence == "not ready":
        withhold(fleet, "m", RIGHT)
    elif absence != "none":
        state = ServerState.SUSPECT if absence == "suspect" else ServerState.DRAINING
        join(fleet, "m", RIGHT, state=state)
    reports = dict(fleet.servers)
    fleet.elect()
    if is_first:  # The other servers report before the new leader's first plan.
        fleet.planner = type(fleet.planner)(**fleet.options)
    fleet.servers |= {name: reports[name] for name in "az"}
    fleet.hand_over(3)
    assert serving(fleet) <= {"m"}
    assert refused(fleet) == {"a", "z"}
    join(fleet, "m", RIGHT)
    assert serving(fleet) == {"m"}


def test_a_refused_server_that_is_not_ready_does_not_become_the_right_one():
    fleet = fleet_of(m=RIGHT, a=WRONG)
    withhold(fleet, "a", WRONG)
    withhold(fleet, "m", RIGHT)
    reported = fleet.servers["a"]
    fleet.elect()
    fleet.servers["a"] = reported
    fleet.planner = type(fleet.planner)(**fleet.options)
    join(fleet, "b", WRONG)
    assert (serving(fleet), refused(fleet)) == (set(), {"b"})


@pytest.mark.parametrize("is_ready", [False, True])
def test_a_service_whose_servers_have_all_gone_takes_another_database(is_ready):
    fleet = fleet_of(a=RIGHT, x=WRONG)
    if not is_ready:
        withhold(fleet, "a", RIGHT)
    fleet.remove("a")
    assert (serving(fleet), refused(fleet)) == ({"x"}, set())
    join(fleet, "a", RIGHT)
    assert (serving(fleet), refused(fleet)) == ({"x"}, {"a"})


@pytest.mark.parametrize("other", [OWN_STATE, ""])
def test_a_rolling_deploy_may_bring_a_database_and_take_it_away(other):
    fleet = fleet_of(a=other, b=other)
    for old, new, state_id in zip("abcd", "cdef", (RIGHT, RIGHT, other, other), strict=True):
        join(fleet, new, state_id)
        assert new in serving(fleet)
        fleet.stop(old)
        assert not refused(fleet)
    assert serving(fleet) == {"e", "f"}


def test_of_the_databases_that_an_earlier_release_has_admitted_the_one_with_most_slots_stays(
    monkeypatch,
):
    with monkeypatch.context() as earlier:
        earlier.setattr(Admission, "apply", lambda self, previous, request: request)
        fleet = fleet_of(a=WRONG, b=RIGHT, c=RIGHT)
        assert serving(fleet) == {"a", "b", "c"}
    reports = dict(fleet.servers)
    fleet.elect()
    fleet.servers, fleet.unreported = reports, set()
    fleet.hand_over(3)
    assert (serving(fleet), refused(fleet)) == ({"b", "c"}, {"a"})


@pytest.mark.parametrize("state_id", [OWN_STATE, RIGHT])
def test_a_server_without_the_key_is_left_out_while_another_one_keeps_state(state_id):
    fleet = Fleet(["before"], claims=False)
    join(fleet, "a", state_id)
    fleet.report("after", None)
    reports = dict(fleet.servers)
    for step in (fleet.plan, fleet.elect, lambda: fleet.servers.update(reports), fleet.plan):
        step()
        assert (members(fleet), refused(fleet)) == ({"a"}, {"before", "after"})
        assert members(fleet, PLAIN) == {"a", "before", "after"}
    fleet.remove("a")
    assert (members(fleet), refused(fleet)) == ({"before", "after"}, set())


def test_the_state_of_a_service_that_a_server_does_not_offer_counts_for_nothing():
    fleet = Fleet("ab", claims=False)
    fleet.servers["b"] = replace(
        fleet.servers["b"], services=(PLAIN,), tags=(state_tag(KEYED, RIGHT),)
    )
    fleet.plan()
    assert (members(fleet), refused(fleet)) == ({"a"}, set())
