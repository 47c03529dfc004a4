"""Clients that hold a newer map than centers with restored disks: the leader continues above it."""

from itertools import pairwise

import pytest

from center.core.events import Log, NewerMapSeen, ServerReport
from center.core.messages import Confirmation, NewerMap, Report
from center.core.served_map import (
    AGAIN_MAX_S,
    AGAIN_S,
    COLLECT_S,
    HELD_LEAP_MAX,
    HELD_MAX,
    NewerMaps,
)
from unit_test.center.core.bench import Bench, sent
from unit_test.center.core.pump import Pump

OLD = "disks of the centers are old"


def restored(count: int = 3) -> tuple[Pump, tuple[int, int]]:
    """Return a cluster with older disks, and the stamp of the map that its clients hold."""
    pump = Pump(count)
    pump.start()
    pump.settle()
    old = {each: host.record for each, host in pump.hosts.items()}
    for server in range(1, 6):
        pump.kill(pump.leader())
        pump.start(*(each for each, host in pump.hosts.items() if host.node is None))
        pump.settle()
        pump.feed(pump.leader(), ServerReport(Report(f"10.0.0.{server}:80", ("s.S",))))
        pump.run(0.2)
    held = pump.map_of(pump.leader()).stamp
    for each in pump.hosts:
        pump.kill(each, seen=False)
    for each, record in old.items():
        pump.hosts[each].record = record
        pump.hosts[each].logs.clear()
    pump.start()
    pump.settle()
    assert pump.map_of(1).stamp < held
    return pump, held


def logged(pump: Pump) -> list[str]:
    return [text for host in pump.hosts.values() for text in host.logs if OLD in text]


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_a_leader_that_is_asked_goes_on_above_what_clients_hold(count: int) -> None:
    pump, held = restored(count)
    leader = pump.leader()
    for _ in range(1000):
        pump.feed(leader, NewerMapSeen(held))
    took_s = pump.run_until(lambda: pump.settled() and pump.map_of(1).stamp > held)
    assert took_s < COLLECT_S + 0.1
    assert pump.leader() == leader
    epoch, version = pump.map_of(1).stamp
    assert (epoch, version) == (held[0] + 1, held[1] + 1)
    promised = [host.record.accepted_epoch for host in pump.hosts.values() if host.record]
    assert promised == [epoch] * count
    pump.run(20.0)
    assert pump.map_of(1).stamp[0] == epoch
    assert len(logged(pump)) == 1


@pytest.mark.slow
def test_a_follower_informs_its_leader_of_newer_maps() -> None:
    pump, held = restored()
    leader = pump.leader()
    follower = next(each for each in pump.hosts if each != leader)
    pump.feed(follower, NewerMapSeen(held))
    pump.run_until(lambda: pump.settled() and pump.map_of(1).stamp > held, limit_s=1.5)
    assert pump.leader() == leader


def test_no_map_is_published_above_before_a_quorum_has_the_epoch() -> None:
    pump, held = restored()
    leader = pump.leader()
    for each, host in pump.hosts.items():
        host.disk_fails = each != leader
    pump.feed(leader, NewerMapSeen(held))
    pump.run(1.5)
    assert pump.map_of(leader).stamp < held
    for host in pump.hosts.values():
        host.disk_fails = False
    pump.run_until(lambda: pump.settled() and pump.map_of(1).stamp > held)


@pytest.mark.untraced
def test_of_many_clients_the_newest_map_counts() -> None:
    pump, (epoch, version) = restored()
    leader = pump.leader()
    for held in ((epoch - 1, version + 7), (epoch, version), (epoch + 3, 1)):
        pump.feed(leader, NewerMapSeen(held))
    pump.run_until(lambda: pump.settled() and pump.map_of(1).stamp == (epoch + 4, version + 8))


@pytest.mark.slow
@pytest.mark.untraced
def test_a_client_that_is_later_is_answered_in_seconds_and_not_at_once() -> None:
    pump, (epoch, version) = restored()
    leader = pump.leader()
    pump.feed(leader, NewerMapSeen((epoch, version)))
    pump.run_until(lambda: pump.settled() and pump.map_of(1).epoch > epoch)
    for more in range(3, 1000):
        pump.feed(leader, NewerMapSeen((epoch + more, version)))
    pump.run(AGAIN_S - 0.2)
    assert pump.map_of(1).epoch == epoch + 1
    pump.run_until(lambda: pump.settled() and pump.map_of(1).epoch == epoch + 1000, limit_s=0.5)
    assert len(logged(pump)) == 2


def test_endless_invented_stamps_raise_the_epoch_ever_more_rarely() -> None:
    newer = NewerMaps()
    moves: list[float] = []
    for second in range(3600):
        newer.add((second, 1), second, float(second))
        if newer.take(float(second)) != (0, 0):
            newer.note_raise(float(second))
            moves.append(float(second))
    gaps = [later - before for before, later in pairwise(moves)]
    assert gaps == [5.0, 10.0, 20.0, 40.0, 80.0, 160.0, *[AGAIN_MAX_S] * (len(gaps) - 6)]
    quiet_s = moves[-1] + 2 * AGAIN_MAX_S
    newer.take(quiet_s)
    newer.note_raise(quiet_s)
    newer.add((1, 1), 1, quiet_s)
    assert newer.due_s == quiet_s + AGAIN_S


def test_a_late_follower_does_not_raise_the_epoch() -> None:
    pump = Pump(3)
    pump.start()
    leader = pump.settle()
    epoch = pump.map_of(leader).epoch
    follower = next(each for each in pump.hosts if each != leader)
    pump.hosts[follower].disk_s = 0.6
    pump.feed(leader, ServerReport(Report("10.0.0.1:80", ("s.S",))))
    pump.run(0.05)
    assert pump.map_of(follower).stamp < pump.map_of(leader).stamp
    pump.feed(follower, NewerMapSeen(pump.map_of(leader).stamp))
    pump.run(3.0)
    assert (pump.leader(), pump.map_of(leader).epoch) == (leader, epoch)
    assert logged(pump) == []


def test_raising_the_epoch_does_not_refresh_silent_servers() -> None:
    pump = Pump(3)
    pump.start()
    leader = pump.settle()
    pump.feed(leader, ServerReport(Report("10.0.0.1:80", ("s.S",))))
    pump.feed(leader, ServerReport(Report("10.0.0.2:80", ("s.S",))))
    for tenth in range(60):
        pump.feed(pump.leader(), ServerReport(Report("10.0.0.2:80", ("s.S",))))
        if tenth == 20:
            pump.feed(leader, NewerMapSeen((50, 50)))
        pump.run(0.1)
        if tenth == 38:
            assert pump.map_of(leader).epoch == 51
            assert [each.address for each in pump.map_of(leader).servers] == ["10.0.0.2:80"]


@pytest.mark.parametrize(
    "held", [(HELD_LEAP_MAX + 100, 1), (1, 1 << 45), ((1 << 64) - 1, (1 << 64) - 1)]
)
def test_an_absurd_stamp_moves_nothing_and_is_logged_at_times(held: tuple[int, int]) -> None:
    bench = Bench()
    epoch = bench.lead()
    texts = [
        each.text
        for _ in range(100)
        for each in bench.feed(NewerMapSeen(held))
        if type(each) is Log
    ]
    assert texts == [
        f"a client reports map {held[0]}.{held[1]}, which is too far ahead: it is ignored"
    ]
    assert sent(bench.advance(20 * COLLECT_S), Confirmation) == []
    assert bench.node.snapshot(bench.now_s).accepted_epoch == epoch


def test_invented_stamps_never_exclude_an_empty_center() -> None:
    newer = NewerMaps()
    assert newer.add((HELD_MAX, 1), HELD_MAX - 1, 0.0) == []
    assert newer.add((HELD_MAX + 1, 1), HELD_MAX, 0.0) != []


def test_a_message_of_what_clients_hold_is_for_leaders_alone() -> None:
    bench = Bench()
    bench.follow()
    bench.receive(2, NewerMap((9, 9)))
    assert sent(bench.advance(0.6), NewerMap, to=3) == [NewerMap((9, 9))]
    bench.advance(3.0)  # its leader is silent: it has none
    bench.receive(2, NewerMap((9, 9)))
    assert sent(bench.advance(0.6), NewerMap) == []
