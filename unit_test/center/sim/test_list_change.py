"""The centers list changes in a simulated cluster, and no invariant is broken."""

from dataclasses import replace

import pytest
from sim.__main__ import shrink, source
from sim.cluster import is_allowed_change
from sim.mutations import applied, mutation_of
from sim.play import Outcome, play
from sim.scenario import (
    ConnectionEvents,
    Crash,
    Cut,
    DiskFault,
    Flap,
    ListChange,
    OldList,
    Pause,
    Scenario,
    Target,
)
from sim.world import Trace, voters_of

from unit_test.center.sim.test_shrink import read

pytestmark = pytest.mark.sim

DOWN_S = 0.4


def changed(centers: int, *lists: tuple[int, ...], return_s: float = 0.0) -> Scenario:
    """Change the list of a cluster with two servers and a client, one change after the other."""
    faults = tuple(ListChange(1.0, members, DOWN_S, return_s) for members in lists)
    return Scenario(1, centers, 1, 1, 1.2 + 2.8 * len(lists), faults=faults)


def lines_of(scenario: Scenario) -> tuple[Outcome, list[str]]:
    trace = Trace()
    return play(scenario, trace), trace.lines


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    [
        changed(3, (1, 2, 4)),
        changed(3, (2, 3, 4), (3, 4, 5)),
        changed(3, (1, 2, 3, 4, 5), (3, 4, 5)),
        changed(3, (1, 2, 3, 4), (2, 3, 4), return_s=0.2),
        changed(5, (1, 3, 5), return_s=0.2),
        changed(1, (1, 2, 3), (1, 2, 3, 4, 5)),
        changed(5, (1, 2, 3), (1, 2, 3, 4, 5)),
    ],
    ids=["replace", "twice", "grow_and_shrink", "one_by_one", "shrink", "from_one", "return"],
)
def test_the_list_changes(scenario: Scenario) -> None:
    outcome, lines = lines_of(scenario)
    assert outcome.violation is None
    asked = [each.members for each in scenario.faults if isinstance(each, ListChange)]
    done = [line.rpartition("the list is ")[2] for line in lines if "operator     is done" in line]
    assert done == [
        f"{' '.join(map(str, members))}, generation {generation}"
        for generation, members in enumerate(asked, start=2)
    ]


@pytest.mark.slow
def test_a_change_under_way_is_completed_after_the_faults() -> None:
    scenario = Scenario(
        1, 5, safety_s=1.2, faults=(ListChange(1.0, (1, 2, 3), DOWN_S), Crash(1.1, Target(2), 3.0))
    )
    outcome, lines = lines_of(scenario)
    assert outcome.violation is None
    at = [index for index, line in enumerate(lines) if "all faults have ended" in line]
    assert any("is done: the list is 1 2 3" in line for line in lines[at[0] :])


def test_a_vote_for_a_center_that_was_stopped_is_given_up() -> None:
    # center 4 does not notice that center 5 stopped, and the others accept its ballot from none
    apart = ((1, 3), (1, 2), (4, 3), (4, 2), (5, 3), (5, 2))
    faults = (ListChange(1.14, (2, 3, 4), 0.3753566), Cut(1.141, 2.0, apart))
    unseen = ConnectionEvents(missing=0.3, late_s=0.4)
    outcome = play(Scenario(22435, 5, safety_s=4.159, connection_events=unseen, faults=faults))
    assert outcome.violation is None


@pytest.mark.slow
def test_a_removed_center_that_returns_is_ignored() -> None:
    outcome, lines = lines_of(changed(5, (3, 4, 5), return_s=0.2))
    assert outcome.violation is None
    starts = [line for line in lines if "center 1 " in line and "starts with" in line]
    assert len(starts) == 2, "once with the cluster, once after its removal"
    assert sum("has another centers list" in line for line in lines) > 0


@pytest.mark.slow
def test_a_removed_center_is_ignored_until_it_is_in_the_list_again() -> None:
    whole = changed(5, (1, 2, 3), (1, 2, 3, 4, 5), return_s=0.1)
    outcome, lines = lines_of(whole)
    assert outcome.violation is None
    digests = {voters_of(range(1, 6), generation).digest for generation in (1, 3)}
    assert len(digests) == 2
    news = [line for line in lines if "is done: the list is" in line]
    between = lines[lines.index(news[0]) : lines.index(news[1])]
    assert sum("center 4 " in line and "starts with Record" in line for line in between) == 1
    assert sum("center 4 " in line and "starts with None" in line for line in between) == 1


@pytest.mark.slow
def test_a_center_refuses_its_old_data_folder_until_it_is_emptied() -> None:
    first, again = changed(5, (1, 2, 3), (1, 2, 3, 4, 5)).faults
    assert isinstance(again, ListChange)
    again = replace(again, old_folders=True, apart_s=0.5)
    outcome, lines = lines_of(Scenario(1, 5, 1, 1, 7.0, faults=(first, again)))
    assert outcome.violation is None
    text = "refuses to start with the list 1 2 3 4 5, generation 3"
    for center in (4, 5):
        events = [line for line in lines if f"center {center} " in line]
        at = next(index for index, line in enumerate(events) if text in line)
        assert "is wiped" in events[at + 1]
        assert "starts with None" in events[at + 2]
    assert any("is done: the list is 1 2 3 4 5, generation 3" in line for line in lines)


@pytest.mark.slow
def test_an_outdated_list_is_refused() -> None:
    old = OldList(5.0, 1.0, (1, 2), DOWN_S)
    whole = changed(3, (1, 2, 3, 4, 5))
    scenario = replace(whole, safety_s=8.0, faults=(*whole.faults, old))
    outcome, lines = lines_of(scenario)
    assert outcome.violation is None
    refused = [line for line in lines if "refuses to start with the list 1 2 3" in line]
    assert len(refused) == 2


def test_a_center_without_a_promise_under_the_new_list_accepts_the_old_one() -> None:
    # center 1 has the new list and has written nothing under it
    faults = (ListChange(1.0, (1, 2, 3, 4, 5), 0.05), OldList(1.12, 1.0, (1,), DOWN_S))
    outcome, lines = lines_of(Scenario(1, 3, safety_s=4.0, faults=faults))
    assert outcome.violation is None
    assert not any("refuses to start" in line for line in lines)


def test_a_change_that_keeps_too_few_centers_is_not_allowed() -> None:
    assert is_allowed_change((1, 2, 3), (1, 2, 4))
    assert is_allowed_change((1, 2, 3), (1, 2, 3, 4, 5))
    assert is_allowed_change((1, 2, 3, 4, 5), (1, 3, 5))
    assert is_allowed_change((1,), (1, 2, 3))
    assert not is_allowed_change((1, 2, 3), (1, 2, 3))
    assert not is_allowed_change((1, 2, 3), (3, 4, 5))
    assert not is_allowed_change((1, 2, 3), (1,))
    assert not is_allowed_change((1,), (1, 2, 3, 4, 5))
    assert not is_allowed_change((1, 2, 3, 4), (1, 2))
    _, lines = lines_of(changed(3, (3, 4, 5)))
    assert any("too few of 1 2 3, generation 1 would stay" in line for line in lines)


@pytest.mark.slow
def test_clients_learn_of_a_new_center_before_the_last_old_one_is_removed() -> None:
    # the last change waits until every client has asked again
    scenario = changed(3, (2, 3, 4), (3, 4, 5), (4, 5, 6))
    scenario = replace(scenario, safety_s=16.0)
    outcome, lines = lines_of(scenario)
    assert outcome.violation is None
    assert sum("operator     is done" in line for line in lines) == 3


@pytest.mark.slow
def test_a_scenario_with_a_changed_list_is_made_smaller() -> None:
    change = ListChange(1.0, (1, 2, 3, 4, 5), 0.05)
    mistake = OldList(2.5, 1.0, (1, 2), 0.05)
    noise = (
        Pause(0.5, Target(2), 0.1),
        Flap(1.8, 0.01, 1, 2),
        DiskFault(2.0, 0.1, Target(4), 0.02, False),
    )
    whole = Scenario(1, 3, servers=1, safety_s=4.0, faults=(change, mistake, *noise))
    with applied(mutation_of("outdated list accepted")):
        small = shrink(whole)
        found = play(small).violation
        assert found is not None
        assert found.invariant == "I12"
    assert small.faults == (change, mistake)
    assert small.servers == 0
    assert read(source(small)) == small
    assert play(small).violation is None
