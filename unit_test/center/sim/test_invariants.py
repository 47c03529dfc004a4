"""Each checker raises on a violation made by hand, and only then."""

from collections.abc import Callable
from dataclasses import replace

import pytest
from sim.checker import Checker, Checkers, MapHistory, PlannedMap, Violation
from sim.invariants import (
    ClientMaps,
    CommittedCopies,
    DurableMessages,
    LastServer,
    Leases,
    LinearHistory,
    ListOrder,
    MassSilence,
    NeverBack,
    OneLeader,
    QuorumContact,
    ServerEvidence,
    ServerExpiry,
    SlotOwners,
)
from sim.world import voters_of

from center.core.messages import (
    Acceptance,
    Announcement,
    Ballot,
    Body,
    Confirmation,
    Join,
    Ping,
    Pong,
    Proposal,
    Put,
    Refusal,
    Relay,
    State,
    Stored,
)
from center.core.record import MapRecord, Record
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServiceTable

SERVICE = "echo.EchoService"
NONE = (0, 0)
THREE = voters_of((1, 2, 3))


def made(
    stamp: tuple[int, int],
    *addresses: str,
    parent: tuple[int, int] = NONE,
    slots: int = 4,
    owners: bytes = b"",
    services: tuple[str, ...] = (SERVICE,),
) -> MapRecord:
    """Make a map over some servers, all of whose slots are the first one's."""
    servers = tuple(ServerEntry(each, (SERVICE,)) for each in addresses)
    tables: tuple[ServiceTable, ...] = ()
    if servers:
        members = tuple(range(len(servers)))
        tables = (ServiceTable(services, members, owners or bytes(2 * slots)),)
    held = ClusterMap("id", *stamp, servers, tables, (1, 2, 3))
    return MapRecord(*stamp, parent, held.encode())


def decoded(record: MapRecord) -> ClusterMap:
    return ClusterMap.decode(record.payload)


def history(*records: MapRecord) -> MapHistory:
    known = MapHistory()
    for record in records:
        known.add(record)
    return known


def planned_map(previous: MapRecord, planned: MapRecord, *, has_lease: bool = True) -> PlannedMap:
    return PlannedMap(decoded(previous), decoded(planned), has_lease)


def violated(invariant: str, event: Callable[[], object]) -> str:
    with pytest.raises(Violation) as caught:
        event()
    assert caught.value.invariant == invariant
    return caught.value.text


def test_two_leaders_in_one_epoch() -> None:
    checker = OneLeader()
    checker.leadership_began(1, 11, 5, THREE, 0.0)
    checker.leadership_began(2, 22, 6, THREE, 0.0)
    assert "as another process" in violated(
        "I1", lambda: checker.leadership_began(2, 22, 5, THREE, 1.0)
    )
    assert "again" in violated("I1", lambda: checker.leadership_began(1, 11, 5, THREE, 1.0))


def test_an_older_list_in_a_later_epoch() -> None:
    five = voters_of(range(1, 6), 2)
    checker = ListOrder()
    checker.leadership_began(1, 11, 5, THREE, 0.0)
    checker.leadership_began(2, 22, 7, five, 0.0)
    checker.leadership_began(1, 11, 6, THREE, 0.0)  # a promise of before, which arrived late
    again = voters_of(THREE.ids, 3)
    checker.leadership_began(3, 33, 9, again, 0.0)  # the same centers later are another list
    assert "has list 1" in violated("I12", lambda: checker.leadership_began(1, 11, 10, THREE, 0.0))
    fresh = ListOrder()
    fresh.leadership_began(2, 22, 7, five, 0.0)
    violated("I12", lambda: fresh.leadership_began(1, 11, 8, THREE, 0.0))


def test_only_copies_of_the_leaders_list_count() -> None:
    record = made((1, 1), "a:1")
    known = history(record)
    checker = CommittedCopies(known)
    checker.leadership_began(4, 44, 1, voters_of((3, 4, 5), 1), 0.0)
    for center in (1, 2, 3):
        for watching in (known, checker):
            watching.record_written(center, Record("id", 1, record))
    violated("I2", lambda: checker.map_served(3, record, 0.0))
    known.record_written(4, Record("id", 1, record))
    checker.map_served(3, record, 0.0)


def test_commit_without_a_quorum_of_copies() -> None:
    record = made((1, 1), "a:1")
    known = history(record)
    checker = CommittedCopies(known)
    checker.leadership_began(1, 11, 1, THREE, 0.0)
    for watching in (known, checker):
        watching.record_written(1, Record("id", 1, record))
    assert "durable at [1] only" in violated("I2", lambda: checker.map_served(1, record, 0.0))
    known.record_written(2, Record("id", 1, record))
    known.record_written(2, Record("id", 2))
    checker.map_served(1, record, 0.0)
    checker.disk_wiped(1)
    assert "not on its disk" in violated("I2", lambda: checker.map_served(1, record, 0.0))


def test_messages_that_the_senders_disk_does_not_confirm() -> None:
    kept = made((4, 9), "a:1")
    checker = DurableMessages()
    checker.record_written(1, Record("id", 5, kept, True, THREE.digest, THREE.generation))
    own, other = Ballot(4, 9, 100, 1), Ballot(7, 12, 100, 2)
    looking = Proposal(3, own, State.LOOKING, 0, 8, (4, 9), THREE.digest, THREE.generation)
    checker.record_written(
        2, Record("id", 5, made((7, 12), "a:1"), True, THREE.digest, THREE.generation)
    )
    confirmed = (
        looking,
        replace(looking, ballot=Ballot(0, 0, 0, 2)),
        replace(looking, state=State.FOLLOWING, epoch=5),
        Announcement(1, 6, State.OBSERVING),
        Announcement(2, 5, State.FOLLOWING),
        Confirmation(6, False, (4, 9), "id", THREE.digest),
        Confirmation(5, True, (5, 10), "id", THREE.digest),
        Acceptance(5, 22, kept, True, (4, 9), THREE.digest),
        Refusal(6, 8, None),
        Join(8, (4, 9), THREE.digest),
        Ping(5, 1, (4, 9)),
        Pong(5, 1, (4, 9)),
        Put(5, "id", made((5, 10), "a:1", parent=(4, 9))),
        Stored(5, (4, 9)),
        Relay("id", kept),
    )
    for body in confirmed:
        checker.message_sent(1, THREE, body)
    unconfirmed: tuple[Body, ...] = (
        replace(looking, ballot=Ballot(4, 10, 100, 1)),
        replace(looking, committed=(4, 10)),
        replace(looking, state=State.LEADING, epoch=6),
        Announcement(1, 6, State.LEADING),
        Confirmation(6, False, (4, 10), "id", THREE.digest),
        Confirmation(6, True, (4, 9), "id", THREE.digest),
        Acceptance(6, 22, None, False, (4, 9), THREE.digest),
        Acceptance(5, 22, kept, True, (4, 10), THREE.digest),
        Join(5, (5, 1), THREE.digest),
        Ping(6, 1, (4, 9)),
        Ping(5, 1, (4, 10)),
        Pong(5, 1, (4, 10)),
        Put(6, "id", kept),
        Stored(5, (5, 1)),
        Relay("id", made((5, 1), "a:1")),
    )
    for body in unconfirmed:
        text = violated("I13", lambda body=body: checker.message_sent(1, THREE, body))
        assert type(body).__name__ in text
    repeated = replace(looking, ballot=other)
    assert "never sent" in violated("I13", lambda: checker.message_sent(1, THREE, repeated))
    checker.message_sent(2, THREE, repeated)
    checker.message_sent(1, THREE, repeated)
    five = voters_of(range(1, 6), 2)
    text = violated("I13", lambda: checker.message_sent(1, five, Pong(5, 1, (4, 9))))
    assert "by a list that is not on its disk" in text
    checker.disk_wiped(1)
    violated("I13", lambda: checker.message_sent(1, THREE, Relay("id", kept)))


def test_two_maps_of_one_stamp() -> None:
    record = made((1, 1), "a:1")
    known = history(record)
    assert not known.add(record)
    violated("I3", lambda: known.add(made((1, 1), "b:1")))
    known.add_commit(record)
    assert known.newest is record
    assert known.parent_of(record) is None


def test_committed_maps_outside_the_line() -> None:
    first, second = made((1, 1), "a:1"), made((1, 2), "a:1", parent=(1, 1))
    stray, orphan = made((2, 2), "a:1", parent=(1, 1)), made((3, 9), "a:1", parent=(3, 8))
    checker = LinearHistory(history(first, second, stray, orphan))
    checker.map_served(1, second, 0.0)
    checker.map_served(1, second, 0.0)
    checker.map_served(2, first, 0.0)
    assert "not from (1, 2)" in violated("I3", lambda: checker.map_served(1, stray, 0.0))
    assert "does not exist" in violated("I3", lambda: checker.map_served(1, orphan, 0.0))
    side = made((1, 0), "a:1")
    assert "not in the line" in violated("I3", lambda: checker.map_served(1, side, 0.0))


def test_older_maps_of_centers_and_clients() -> None:
    older, newer = made((1, 1), "a:1"), made((1, 2), "a:1", parent=(1, 1))
    checker = NeverBack()
    checker.map_served(1, newer, 0.0)
    violated("I4", lambda: checker.map_served(1, older, 0.0))
    violated("I4", lambda: checker.center_started(1, (1, 1)))
    checker.center_started(1, NONE)
    checker.record_written(1, Record("id", 5, newer))
    assert "promised 4 after 5" in violated(
        "I4", lambda: checker.record_written(1, Record("id", 4, newer))
    )
    assert "stores (1, 1)" in violated(
        "I4", lambda: checker.record_written(1, Record("id", 5, older))
    )
    checker.disk_wiped(1)
    checker.map_served(1, older, 0.0)
    checker.client_started("c", decoded(newer))
    violated("I4", lambda: checker.client_map_changed("c", decoded(older), None))
    checker.client_started("c", None)
    checker.client_map_changed("c", decoded(older), None)


def test_smaller_version_of_a_client_in_a_later_epoch() -> None:
    checker = NeverBack()
    checker.client_map_changed("c", decoded(made((1, 9))), None)
    violated("I4", lambda: checker.client_map_changed("c", decoded(made((2, 5))), None))
    checker.client_map_changed("c", decoded(made((2, 10))), None)


def test_restored_disks_change_the_past_of_centers_but_not_of_clients() -> None:
    checker, older, newer = NeverBack(), made((1, 1)), made((1, 2))
    watch = Checkers([checker])
    checker.map_served(1, older, 0.0)
    watch.save()
    for _ in range(2):
        checker.map_served(1, newer, 0.0)
        checker.client_map_changed("c", decoded(newer), None)
        violated("I4", lambda: checker.map_served(1, older, 0.0))
        watch.restore()
        checker.map_served(1, older, 0.0)
        violated("I4", lambda: checker.client_map_changed("c", decoded(older), None))


def test_client_map_that_was_never_committed() -> None:
    record = made((1, 1), "a:1")
    checker = ClientMaps({"c": SERVICE})
    part = decoded(record).part(SERVICE)
    assert "never committed" in violated("I5", lambda: checker.client_map_changed("c", part, None))
    checker.map_served(1, record, 0.0)
    checker.client_map_changed("c", part, part)
    other = decoded(made((1, 1), "b:1")).part(SERVICE)
    assert "another map" in violated("I5", lambda: checker.client_map_changed("c", None, other))


def test_a_client_that_waits_beside_a_change_of_its_service() -> None:
    checker = ClientMaps({})
    checker.map_served(1, made((1, 1), "a:1"), 0.0)
    checker.client_waits(1, SERVICE, (1, 1), decoded(made((1, 2), "a:1")))
    changed = decoded(made((1, 2), "b:1"))
    checker.client_waits(1, SERVICE, (1, 3), changed)
    assert "waits" in violated("I14", lambda: checker.client_waits(1, SERVICE, (1, 1), changed))


def test_leader_outside_its_lease() -> None:
    checker = Leases(0.3, overlap_s=0.0)
    checker.leadership_began(1, 11, 1, THREE, 0.0)
    checker.leadership_began(1, 11, 2, THREE, 0.0)
    violated("I6", lambda: checker.lease_used(1, 1, 0.0, 0.0))
    checker.ping_sent(1, 1, 7, 0.0)
    checker.pong_received(1, 2, 1, 7)
    checker.pong_received(1, 3, 1, 99)
    checker.lease_used(1, 1, 0.2, 0.2)
    violated("I6", lambda: checker.lease_used(1, 1, 0.4, 0.4))
    checker.promise_requested(1, 2, 2, 1.0, 1.0)
    checker.promise_received(1, 2, 2)
    checker.lease_used(1, 2, 1.1, 1.1)
    violated("I6", lambda: checker.leases_overlap((1, 2), 2.0))
    checker.center_started(1, NONE)
    checker.pong_received(1, 2, 1, 7)
    lenient = Leases(0.3, overlap_s=0.1)
    lenient.leases_overlap((1, 2), 2.0)
    violated("I6", lambda: lenient.leases_overlap((1, 2), 2.2))
    lenient.leases_overlap((1, 2), 9.0)


def test_actions_of_a_minority() -> None:
    record = made((1, 1), "a:1")
    known = history(record)
    checker = QuorumContact(known, lease_s=0.3)
    checker.reach_changed(1, THREE, {2, 3}, {2}, 0.0)
    checker.promise_requested(1, 1, 2, 0.0, 0.5)
    checker.map_created(1, record, 1.0)
    checker.reach_changed(1, THREE, {2, 3}, set(), 2.0)
    checker.leadership_began(1, 11, 1, THREE, 9.0)
    checker.lease_used(1, 1, 0.0, 2.2)
    checker.map_served(1, record, 9.0)
    violated("I7", lambda: checker.lease_used(1, 1, 0.0, 2.4))
    checker.promise_requested(1, 2, 2, 0.0, 2.1)
    violated("I7", lambda: checker.leadership_began(1, 11, 2, THREE, 2.2))
    later = made((1, 2), "a:1", parent=(1, 1))
    checker.map_created(1, later, 2.1)
    violated("I7", lambda: checker.map_served(1, later, 2.2))
    known.add_commit(later)
    checker.map_served(1, later, 2.2)
    checker.reach_changed(1, THREE, set(), {3}, 3.0)  # now the answers to earlier messages arrive
    checker.lease_used(1, 1, 0.0, 3.2)
    checker.leadership_began(1, 11, 2, THREE, 9.0)
    violated("I7", lambda: checker.lease_used(1, 1, 0.0, 3.4))
    checker.center_started(1, NONE)  # a new process has sent no request yet
    violated("I7", lambda: checker.lease_used(1, 1, 0.0, 3.2))
    checker.reach_changed(1, THREE, {2, 3}, {2, 3}, 4.0)
    checker.lease_used(1, 1, 0.0, 9.0)


def test_contacts_of_a_quorum_may_be_at_different_times() -> None:
    # center 1 of four needs two others, and has never reached two at once
    four = voters_of(range(1, 5))
    checker = QuorumContact(history(), lease_s=0.3)
    checker.reach_changed(1, four, {2}, {2}, 0.0)
    checker.reach_changed(1, four, {3}, {3}, 1.0)
    checker.lease_used(1, 1, 0.0, 1.2)
    violated("I7", lambda: checker.lease_used(1, 1, 0.0, 1.4))  # too long without center 2
    checker.reach_changed(1, four, set(), set(), 1.4)
    checker.reach_changed(1, four, {2}, {2}, 1.5)
    checker.lease_used(1, 1, 0.0, 1.6)
    violated("I7", lambda: checker.lease_used(1, 1, 0.0, 1.8))  # too long without center 3


def test_a_contact_counts_from_the_question() -> None:
    checker = QuorumContact(history(), lease_s=0.3)
    checker.reach_changed(1, THREE, {2}, set(), 0.0)
    checker.reach_changed(1, THREE, set(), set(), 1.0)
    violated("I7", lambda: checker.lease_used(1, 1, 0.0, 1.1))  # the answer cannot arrive
    checker.reach_changed(1, THREE, set(), {2}, 1.1)
    checker.lease_used(1, 1, 0.0, 1.2)
    checker.reach_changed(1, THREE, {2}, set(), 1.2)
    violated("I7", lambda: checker.lease_used(1, 1, 0.0, 1.4))  # what is sent now is not answered


def test_expiry_of_a_server_that_reports() -> None:
    first, second = made((1, 1), "a:1", "b:1"), made((1, 2), "a:1", parent=(1, 1))
    drop, evidence = planned_map(first, second), ServerEvidence()

    def fresh() -> ServerExpiry:
        return ServerExpiry(evidence, 3.0)

    fresh().map_planned(1, planned_map(made((1, 0)), first), 0.0)
    evidence.server_reported("b:1", "s1", 1, 8.0)
    assert "reported 1.00 s before" in violated("I7", lambda: fresh().map_planned(1, drop, 9.0))
    fresh().map_planned(1, drop, 12.0)
    # a report after the planning counts for the next map
    checker = fresh()
    checker.map_planned(1, drop, 12.0)
    evidence.server_reported("b:1", "s1", 1, 12.1)
    third = planned_map(second, made((1, 3), "a:1", parent=(1, 2)))
    assert "not in (1, 3)" in violated("I7", lambda: checker.map_planned(1, third, 12.2))
    evidence.server_ended("b:1", "s0", goodbye=True)  # of an earlier life of it
    violated("I7", lambda: checker.map_planned(1, third, 12.2))
    evidence.server_ended("b:1", "s1", goodbye=False)
    checker.map_planned(1, third, 12.2)


def test_expiry_without_a_lease() -> None:
    first, second = made((1, 1), "a:1", "b:1"), made((1, 2), "a:1", parent=(1, 1))
    start, drop = planned_map(made((1, 0)), first), planned_map(first, second, has_lease=False)
    evidence = ServerEvidence()
    evidence.server_reported("b:1", "s1", 1, 1.0)
    for lease_used_s, allowed in ((None, False), (3.9, False), (4.1, True)):
        checker = ServerExpiry(evidence, 3.0)
        if lease_used_s is not None:
            checker.lease_used(1, 1, 0.0, lease_used_s)
        if allowed:
            checker.map_planned(1, drop, 5.0)
        else:
            text = violated("I7", lambda checker=checker: checker.map_planned(1, drop, 5.0))
            assert "without a lease" in text
    adopted = ServerExpiry(ServerEvidence(), 3.0)  # this leader has got no report of the server
    adopted.lease_used(1, 1, 0.0, 1.0)
    adopted.map_planned(1, start, 2.0)
    adopted.map_planned(1, drop, 5.0)
    violated("I7", lambda: adopted.map_planned(2, drop, 5.0))
    without = ServerExpiry(ServerEvidence(), 3.0)
    without.lease_used(1, 1, 0.0, 1.0)
    without.map_planned(1, planned_map(made((1, 0)), first, has_lease=False), 2.0)
    violated("I7", lambda: without.map_planned(1, drop, 5.0))


def test_empty_map_without_a_goodbye() -> None:
    full, empty = made((1, 1), "a:1"), made((1, 2), parent=(1, 1))
    evidence = ServerEvidence()
    checker, drop = LastServer(evidence), planned_map(full, empty)
    checker.map_planned(1, planned_map(empty, full), 0.0)
    violated("I8", lambda: checker.map_planned(1, drop, 0.0))
    evidence.server_ended("a:1", "s1", goodbye=False)
    violated("I8", lambda: checker.map_planned(1, drop, 0.0))
    evidence.server_reported("a:1", "s2", 1, 0.0)
    evidence.server_ended("a:1", "s1", goodbye=True)
    violated("I8", lambda: checker.map_planned(1, drop, 0.0))
    evidence.server_ended("a:1", "s2", goodbye=True)
    checker.map_planned(1, drop, 0.0)
    checker.map_planned(1, planned_map(empty, made((1, 3), parent=(1, 2))), 0.0)
    two = planned_map(made((2, 3), "b:1", "c:1"), made((2, 4), parent=(2, 3)))
    evidence.server_ended("b:1", "s1", goodbye=False)
    violated("I8", lambda: checker.map_planned(1, two, 0.0))
    for watching in (evidence, checker):  # comes while a map is planned, and is the last to leave
        watching.server_reported("d:1", "s1", 2, 0.0)
    evidence.server_ended("d:1", "s1", goodbye=True)
    checker.map_planned(1, two, 0.0)
    violated("I8", lambda: checker.map_planned(1, two, 0.0))  # before this one it had left already
    evidence.server_ended("c:1", "s1", goodbye=True)
    checker.map_planned(1, two, 0.0)
    checker.client_map_changed("c", decoded(full), decoded(full))
    violated("I8", lambda: checker.client_map_changed("c", decoded(empty), None))
    checker.client_started("c", None)
    checker.client_map_changed("c", decoded(empty), None)


def test_most_servers_dropped_after_a_common_silence() -> None:
    full = made((1, 1), "a:1", "b:1", "c:1", "d:1")
    one, many = made((1, 2), "b:1", "c:1", "d:1", parent=(1, 1)), made((1, 3), "d:1", parent=(1, 1))
    evidence = ServerEvidence()
    checker, drop = MassSilence(evidence), planned_map(full, many)
    for at, address in enumerate(("a:1", "b:1", "c:1")):
        evidence.server_reported(address, "s", 1, 1.0 + at / 10)
    checker.map_planned(1, planned_map(full, one), 4.5)
    assert "silent together" in violated("I8", lambda: checker.map_planned(1, drop, 4.5))
    evidence.server_reported("a:1", "s", 1, 3.0)  # silent later than the others: another event
    checker.map_planned(1, drop, 6.5)
    evidence.server_reported("a:1", "s", 0, 1.0)  # sent to an earlier leader
    checker.map_planned(1, drop, 6.5)
    evidence.server_reported("a:1", "s", 1, 1.0)
    violated("I8", lambda: checker.map_planned(1, drop, 6.5))
    evidence.server_ended("a:1", "s", goodbye=False)
    checker.map_planned(1, drop, 6.5)


def test_slots_without_owners() -> None:
    checker = SlotOwners()
    checker.map_created(1, made((1, 1)), 0.0)
    good = made((1, 1), "a:1", "b:1")
    checker.map_created(1, good, 0.0)
    other = made((1, 1), "a:1", services=("other.Service",))
    assert "no table" in violated("I9", lambda: checker.map_created(1, other, 0.0))
    checker.recovered(frozenset({"a:1", "b:1"}), good)
    checker.recovered(frozenset(), good)
    assert "the map has" in violated("I9", lambda: checker.recovered(frozenset({"a:1"}), good))


def test_only_checkers_that_watch_an_event_are_called() -> None:
    leaders = OneLeader()
    checkers = Checkers((leaders, Checker()))
    assert len(checkers.leadership_began) == 1
    assert checkers.disk_wiped == ()
    assert len(Violation("I1", "x").__reduce__()) == 2


def test_checkers_ignore_what_does_not_concern_them() -> None:
    plain = Checker()
    record = made((1, 1), "a:1")
    plain.center_started(1, NONE)
    plain.record_written(1, Record())
    plain.disk_wiped(1)
    plain.leadership_began(1, 1, 1, THREE, 0.0)
    plain.map_created(1, record, 0.0)
    plain.map_served(1, record, 0.0)
    plain.scenario_ended()
