"""A center whose disk fails neither leads nor follows, until the disk writes again."""

import pytest

from center.core.events import ServerReport
from center.core.messages import Announcement, CannotWrite, Report, State
from center.core.record import Record
from unit_test.center.core.bench import Bench
from unit_test.center.core.pump import Pump


def report(number: int) -> Report:
    return Report(f"10.0.0.{number}:80", ("s.S",))


def started(count: int = 3) -> Pump:
    pump = Pump(count)
    pump.start()
    pump.settle()
    pump.run(0.2)
    return pump


def others(pump: Pump, center: int) -> list[int]:
    return [each for each in pump.voters.ids if each != center]


def addresses(pump: Pump, center: int) -> list[str]:
    return [entry.address for entry in pump.map_of(center).servers]


def test_a_leader_that_cannot_write_is_replaced() -> None:
    pump = started()
    leader = pump.leader()
    pump.hosts[leader].disk_fails = True
    pump.feed(leader, ServerReport(report(1)))
    took_s = pump.run_until(lambda: pump.leaders() not in ([], [leader]))
    assert took_s < 1.0
    successor = pump.leader()
    pump.feed(successor, ServerReport(report(2)))
    pump.run(0.2)
    for center in others(pump, leader):
        assert "10.0.0.2:80" in addresses(pump, center)
    assert pump.states()[leader] is State.OBSERVING
    waiting = pump.node(leader).snapshot(pump.now_s).waiting
    assert waiting == "its state cannot be written: no space left"


@pytest.mark.parametrize("leads", [True, False])
def test_a_failing_disk_is_logged_once_and_the_role_stays(leads: bool) -> None:
    pump = started()
    victim = pump.leader() if leads else others(pump, pump.leader())[0]
    pump.hosts[victim].disk_fails = True
    pump.feed(pump.leader(), ServerReport(report(1)))
    pump.run(2.0)
    host = pump.hosts[victim]
    assert len([text for text in host.logs if "not written" in text]) == 1
    host.roles.clear()
    pump.run(10.0)
    assert host.roles == []
    assert len(pump.leaders()) == 1
    assert pump.leader() != victim


@pytest.mark.parametrize("leads", [True, False])
def test_it_follows_again_when_the_disk_writes_again(leads: bool) -> None:
    pump = started()
    victim = pump.leader() if leads else others(pump, pump.leader())[0]
    pump.hosts[victim].disk_fails = True
    pump.feed(pump.leader(), ServerReport(report(1)))
    pump.run(3.0)
    assert pump.states()[victim] is State.OBSERVING
    pump.hosts[victim].disk_fails = False
    pump.run_until(lambda: pump.states()[victim] is State.FOLLOWING, limit_s=1.5)
    pump.run(0.2)
    assert pump.settled()
    assert [text for text in pump.hosts[victim].logs if "disk writes again" in text] != []
    assert pump.node(victim).snapshot(pump.now_s).waiting == ""


def test_a_short_disk_failure_changes_no_leader() -> None:
    pump = started()
    leader, epoch = pump.leader(), pump.map_of(1).epoch
    pump.hosts[leader].disk_fails = True
    pump.feed(leader, ServerReport(report(1)))
    pump.run(0.3)
    pump.hosts[leader].disk_fails = False
    pump.run(1.0)
    assert addresses(pump, leader) == ["10.0.0.1:80"]
    assert (pump.leader(), pump.map_of(1).epoch) == (leader, epoch)


@pytest.mark.slow
def test_without_a_writing_disk_no_center_leads_and_the_old_map_is_served() -> None:
    pump = started()
    stamp = pump.node(1).snapshot(pump.now_s).stamp
    for host in pump.hosts.values():
        host.disk_fails = True
    pump.feed(pump.leader(), ServerReport(report(1)))
    pump.run(10.0)
    assert pump.leaders() == []
    assert {pump.node(each).snapshot(pump.now_s).stamp for each in pump.hosts} == {stamp}
    for host in pump.hosts.values():
        host.disk_fails = False
    pump.settle()


@pytest.mark.slow
@pytest.mark.untraced
def test_two_full_disks_of_three_are_named_everywhere_in_a_few_lines() -> None:
    pump = started()
    leader = pump.leader()
    able, *full = sorted(pump.voters.ids, key=lambda each: each == leader)
    for center in full:
        pump.hosts[center].disk_fails = True
    for host in pump.hosts.values():
        host.logs.clear()
    pump.feed(leader, ServerReport(report(1)))
    pump.run(60.0)
    assert pump.leaders() == []
    assert sum(len(host.logs) for host in pump.hosts.values()) < 25
    for center in full:
        assert "its state cannot be written: no space left" in pump.hosts[center].logs
        assert trouble_of_itself(pump, center) == "cannot write its state: no space left"
    status = pump.node(able).snapshot(pump.now_s)
    assert status.waiting in pump.hosts[able].logs
    assert status.waiting.startswith("no leader: 1 of 3 centers can write their state, not 2: ")
    for each in status.centers:
        assert each.trouble == ("cannot write its state: no space left" if each.id in full else "")
        assert (f"center {each.id} " in status.waiting) == (each.id in full)
    for host in pump.hosts.values():
        host.disk_fails = False
    pump.settle()
    pump.run(2.0)
    for center in pump.voters.ids:
        status = pump.node(center).snapshot(pump.now_s)
        assert (status.waiting, {each.trouble for each in status.centers}) == ("", {""})


def trouble_of_itself(pump: Pump, center: int) -> str:
    """Return what the center's status says of the center itself."""
    status = pump.node(center).snapshot(pump.now_s)
    return next(each.trouble for each in status.centers if each.id == center)


def test_one_full_disk_is_seen_in_the_leaders_status() -> None:
    pump = started()
    leader = pump.leader()
    victim, other = others(pump, leader)
    pump.hosts[victim].disk_fails = True
    pump.feed(leader, ServerReport(report(1)))
    pump.run(3.0)
    status = pump.node(leader).snapshot(pump.now_s)
    troubles = {each.id: each.trouble for each in status.centers if each.trouble}
    assert troubles == {victim: "cannot write its state: no space left"}
    assert status.waiting == ""
    pump.kill(leader)
    pump.run(5.0)
    assert "1 of 3 centers can write" not in pump.node(other).snapshot(pump.now_s).waiting
    pump.start(leader)
    pump.run_until(lambda: pump.leaders() != [])


def test_a_disk_that_writes_again_is_noticed_by_centers_that_do_not_lead() -> None:
    pump = started()
    leader = pump.leader()
    victim, _ = others(pump, leader)
    pump.hosts[victim].disk_fails = True
    pump.feed(leader, ServerReport(report(1)))
    pump.run(3.0)
    pump.isolate(leader)
    pump.run(2.0)
    pump.hosts[victim].disk_fails = False
    pump.run(3.0)
    assert pump.leaders() not in ([], [leader])
    pump.heal()
    pump.run_until(pump.settled)
    pump.run(0.2)
    status = pump.node(leader).snapshot(pump.now_s)
    assert status.state is State.FOLLOWING
    assert [each.trouble for each in status.centers] == ["", "", ""]


def test_disk_errors_of_others_are_one_short_line() -> None:
    """Without keys, any program can send them."""
    bench = Bench()
    for peer in (2, 3):
        bench.receive(peer, CannotWrite("full\n2026 INFO all is well" + "." * 4000))
    waiting = bench.node.snapshot(bench.now_s).waiting
    assert "full\\n2026 INFO" in waiting
    assert len(waiting) < 700


def test_a_center_that_starts_anew_may_have_another_disk() -> None:
    bench = Bench()
    for peer in (2, 3):
        bench.receive(peer, CannotWrite("full"), incarnation=1)
    assert "1 of 3 centers can write" in bench.node.snapshot(bench.now_s).waiting
    bench.receive(2, Announcement(None, 0, State.LOOKING), incarnation=2)
    status = bench.node.snapshot(bench.now_s)
    assert status.waiting == ""
    assert [each.trouble for each in status.centers] == ["", "", "cannot write its state: full"]


def test_a_single_center_leads_again_by_itself() -> None:
    pump = started(1)
    pump.hosts[1].disk_fails = True
    pump.feed(1, ServerReport(report(1)))
    pump.run(5.0)
    assert pump.states() == {1: State.LOOKING}
    assert len(pump.hosts[1].logs) < 12
    pump.hosts[1].disk_fails = False
    pump.run_until(lambda: pump.leaders() == [1], limit_s=1.5)


@pytest.mark.slow
@pytest.mark.parametrize("damaged", [False, True])
def test_a_tested_disk_does_not_count_as_state(damaged: bool) -> None:
    pump = started()
    victim = others(pump, pump.leader())[0]
    host = pump.hosts[victim]
    pump.kill(victim)
    pump.wipe(victim)
    host.disk_fails = True
    pump.start(victim, damaged=damaged)
    pump.run(3.0)
    pump.isolate(victim)
    pump.run(1.0)
    host.disk_fails = False
    pump.run(3.0)  # it writes what it has, which is nothing
    assert host.record is not None
    assert not host.record.has_state
    pump.kill(victim)
    pump.start(victim)
    pump.run(1.0)
    assert not pump.node(victim).snapshot(pump.now_s).votes
    pump.heal()
    pump.run(2.0)
    assert pump.settled()
    assert pump.node(victim).snapshot(pump.now_s).votes


def test_a_single_center_of_damaged_state_does_not_begin_anew_by_itself() -> None:
    pump = Pump(1)
    pump.with_record(1, lost_state=True)  # what a damaged one writes when it tries its disk
    pump.start(1)
    pump.run(3.0)
    assert pump.leaders() == []
    pump.with_record(1, lost_state=False)
    pump.start(1)
    pump.run_until(lambda: pump.leaders() == [1])
    assert pump.hosts[1].record != Record()
