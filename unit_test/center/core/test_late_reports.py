"""A report that arrives after a newer one of its process changes nothing."""

import random
from dataclasses import replace

import pytest

from center.core.events import ServerReport, Timing
from center.core.members import Members
from center.core.messages import Departure, Report
from libevrpc.balancing.tags import without_ownership
from libevrpc.cluster.clustermap import ServerEntry
from libevrpc.cluster.ownership import Claim, claims_in
from libevrpc.cluster.reporting import SERIAL, Reporter
from libevrpc.gen.center_pb2 import ReportRequest
from libevrpc.testing import Controller
from unit_test.center.core.pump import Pump
from unit_test.center.reporting import ADDRESS, LoneService

EXPIRE_S = Timing().expire_s


def reports(*changes: dict[str, object]) -> list[Report]:
    """Return the successive reports of one process."""
    reporter, made = Reporter(["c:1"], random.Random(0)), []
    for change in changes:
        sent = ReportRequest(**{"services": ["Stock"], "weight": 1.0} | change)
        reporter.add_serial(sent)
        services, tags = tuple(sent.services), tuple(sent.tags)
        made.append(Report(ADDRESS, services, 0.0, sent.weight, sent.draining, tags, "s"))
    return made


def claiming(*sessions: str) -> list[Report]:
    return reports(*({"tags": [Claim(each).tag("Stock")]} for each in sessions))


@pytest.mark.parametrize(
    "change", [{"services": []}, {"tags": ["red"]}, {"weight": 2.0}, {"draining": True}], ids=str
)
def test_neither_a_change_nor_its_reversal_is_undone(change):
    first, changed, changed_back = reports({}, change, {})
    members = Members(Timing())
    for older, newer in ((first, changed), (changed, changed_back)):
        assert members.report(newer, 0.0)
        members.take_changes(0.0)
        assert not members.report(older, 0.1)
        assert not members.take_changes(0.1).copies


def test_only_changes_are_counted_and_their_tag_is_neither_a_claim_nor_published():
    made = reports({}, {"load": 0.5}, {"draining": True}, {"draining": True})
    assert [each.tags for each in made] == [(), (), (f"{SERIAL}1",), (f"{SERIAL}1",)]
    assert not claims_in(made[-1].tags)
    assert not without_ownership(made[-1].tags)


def test_the_next_process_at_an_address_counts_anew():
    first, second = claiming("a", "b")
    members = Members(Timing())
    members.report(second, 0.0)
    assert members.report(replace(first, session="next"), 0.1)


@pytest.mark.parametrize("end", ["silence", "refusal", "goodbye"])
def test_a_removed_server_does_not_return_by_an_older_report(end):
    older, newer = claiming("a", "b")
    members, now_s = Members(Timing()), 2 * EXPIRE_S
    members.report(newer, 0.0)
    members.report(Report("other:1", ()), now_s)
    if end == "silence":
        members.sweep(now_s)
    else:
        members.depart(Departure(ADDRESS, "s", goodbye=end == "goodbye"), now_s)
    assert not members.report(older, now_s)
    assert len(members) == 1
    assert members.report(newer, now_s) is (end != "goodbye")


def test_an_older_claim_that_a_follower_forwards_makes_no_map():
    older, newer = claiming("a", "b")
    pump = Pump(3)
    pump.start()
    pump.settle()
    leader = pump.leader()
    pump.feed(leader, ServerReport(newer))
    pump.run(0.2)
    before = pump.map_of(leader)
    assert claims_in(before.servers[0].tags) == {"Stock": Claim("b")}
    pump.feed(leader % 3 + 1, ServerReport(older))
    pump.run(0.2)
    assert pump.map_of(leader) == before


def test_a_center_passes_on_no_report_that_it_knows_to_be_older():
    older, newer = reports({"tags": ["blue"]}, {"tags": ["red"]})
    center, caller = LoneService(), Controller(peer="127.7.7.7:2")
    center.publish(ServerEntry(ADDRESS, ("Stock",), tags=("red",)))
    assert not center.report(caller, tags=newer.tags).outdated
    center.report(Controller(peer="127.7.7.7:1"), tags=older.tags)
    center.report(caller, tags=newer.tags)
    assert center.events == [ServerReport(newer), ServerReport(newer, repeated=True)]
    assert center.reporters == {ADDRESS: caller.peer}
