"""Slow is not dead, and hung is not healthy: pauses, slow and hung disks, and absent centers."""

import pytest

from center.core.events import ServerReport, Tick, Timing
from center.core.messages import Fetch, Report, State
from center.core.patience import Grace, Patience
from unit_test.center.core.pump import Pump
from unit_test.center.core.test_failing_disk import addresses, others, report, started


def epoch(pump: Pump) -> int:
    return pump.node(pump.leader()).snapshot(pump.now_s).epoch


def pause(pump: Pump, who: str, span_s: float, times: int = 1) -> None:
    """Pause centers, and check throughout that at most one claims to lead."""
    for _ in range(times):
        leader = pump.leader()
        chosen = {"all": pump.voters.ids, "leader": [leader], "followers": others(pump, leader)}
        for center in chosen[who]:
            pump.freeze(center, span_s)
        for _ in range(round((span_s + 1.23) / 0.01)):
            pump.run(0.01)
            assert sum(pump.node(each).may_claim(pump.now_s) for each in pump.hosts) <= 1


def replacement_s(pump: Pump, old: int) -> float:
    return pump.run_until(lambda: bool(set(pump.leaders()) - {old}))


# Pauses


@pytest.mark.slow
@pytest.mark.parametrize("who", ["all", "leader", "followers"])
@pytest.mark.parametrize(("span_s", "elections"), [(0.39, 0), (1.0, 1), (2.0, 1)])
def test_only_the_first_long_pause_causes_an_election(who, span_s, elections) -> None:
    pump = started()
    first = epoch(pump)
    pause(pump, who, span_s, times=6)
    assert epoch(pump) - first <= elections


def test_a_long_pause_of_all_centers_changes_nothing() -> None:
    pump = started()
    pump.run(2.0)
    before = pump.map_of(1)
    pause(pump, "all", 8.0)
    assert pump.map_of(1) == before


def test_patience_delays_neither_the_end_of_a_claim_nor_the_failover_after_a_crash() -> None:
    pump = started()
    pause(pump, "all", 2.0)
    old = pump.leader()
    pump.isolate(old)
    pump.run(0.3)
    assert not pump.node(old).may_claim(pump.now_s)
    pump.kill(old)
    assert replacement_s(pump, old) < 0.02


def test_a_leader_that_receives_nothing_stops_pinging_with_its_lease() -> None:
    pump = started()
    old, sent = pump.leader(), []
    pump.cut = {(each, old) for each in others(pump, old)}
    pump.run(0.31)
    pump.lose = lambda sender, to, body: sent.append(body)
    pump.run(0.15)
    assert (pump.leader(), sent) == (old, [])


def test_the_rare_votes_of_a_center_that_receives_nothing_are_no_pauses() -> None:
    pump = started()
    leader = pump.leader()
    deaf = others(pump, leader)[0]
    pump.kill(deaf)
    pump.cut = {(each, deaf) for each in pump.hosts}
    pump.start(deaf)
    pump.run(10.0)
    pump.isolate(leader)
    assert pump.run_until(lambda: not pump.leaders()) < 0.8


@pytest.mark.slow
def test_leaders_that_reach_no_center_raise_no_patience() -> None:
    pump = started()
    for _ in range(5):
        old = pump.leader()
        pump.cut = {(old, each) for each in others(pump, old)}
        assert replacement_s(pump, old) < 0.8
        pump.run(3.0)
        pump.cut = set()
        pump.run(3.0)


def test_a_patient_follower_gets_its_maps_from_another_follower_meanwhile() -> None:
    pump = started()
    pause(pump, "all", 2.0)
    leader = pump.leader()
    victim = others(pump, leader)[0]
    pump.cut = {(leader, victim), (victim, leader)}
    pump.feed(leader, ServerReport(Report("10.0.0.9:80", ("s.S",))))
    pump.run(0.9)
    assert "10.0.0.9:80" in [each.address for each in pump.map_of(victim).servers]
    assert pump.node(victim).snapshot(pump.now_s).leader == leader


def watch_fetches(pump: Pump) -> set[int]:
    """Return a set that collects the centers that are asked for their map."""
    asked = set()
    pump.lose = lambda sender, to, body: isinstance(body, Fetch) and asked.add(to)
    return asked


def test_a_follower_fetches_no_map_because_of_its_own_pause() -> None:
    pump = started()
    asked = watch_fetches(pump)
    paused = others(pump, pump.leader())[0]
    pump.freeze(paused, 1.0)
    pump.feed(paused, Tick())  # it comes before the pings that wait
    pump.run(2.0)
    assert not asked


def test_a_patient_follower_fetches_from_no_center_that_has_ended() -> None:
    pump = started(5)
    pause(pump, "all", 2.0)
    victim, ended, *running = others(pump, pump.leader())
    pump.kill(ended)
    pump.cut = {(pump.leader(), victim)}
    asked = watch_fetches(pump)
    pump.run(2.0)
    assert asked == set(running)


def test_a_patient_leader_resigns_with_its_lease_if_its_followers_have_ended() -> None:
    pump = started()
    pause(pump, "all", 2.0)
    for center in others(pump, pump.leader()):
        pump.kill(center)
    assert pump.run_until(lambda: not pump.leaders()) < 0.41


@pytest.mark.parametrize(
    ("incarnation", "pause_s", "span_s"),
    [(7, 0.2, 0.5), (7, 1.0, 2.0), (7, 2.0, 2.5), (7, 9.0, 0.5), (8, 1.0, 0.5)],
)
def test_patience_grows_by_pauses_alone_and_fades(incarnation, pause_s, span_s) -> None:
    patience = Patience(Timing())
    patience.expect(2, 7, 0.0)
    logged = [each.text for each in patience.note_message(2, incarnation, pause_s)]
    line = f"patience raised to {span_s} s after {pause_s} s without center 2"
    assert logged == ([line] if span_s > 0.5 else [])
    assert (patience.span_s(pause_s), patience.span_s(300.0)) == (span_s, 0.5)


# Disks


@pytest.mark.parametrize("leads", [True, False])
def test_a_center_whose_disk_hangs_steps_aside_until_it_writes(leads: bool) -> None:
    pump = started()
    victim = pump.leader() if leads else others(pump, pump.leader())[0]
    host = pump.hosts[victim]
    host.disk_s = 10.0
    pump.feed(pump.leader(), ServerReport(report(1)))
    pump.run(4.5)
    assert pump.states()[victim] is State.OBSERVING
    assert addresses(pump, pump.leader()) == [report(1).address]
    for center in (victim, pump.leader()):
        assert "disk hangs" in pump.node(center).snapshot(pump.now_s).centers[victim - 1].trouble
    assert host.logs.count("the disk hangs: a write has taken over 3 s") == 1
    host.disk_s, before = 0.001, epoch(pump)
    pump.run(6.0)
    assert (pump.settled(), epoch(pump), pump.node(victim).trouble) == (True, before, "")
    assert "disk writes again after 10.0 s" in host.logs


def test_a_candidate_whose_disk_hangs_gives_way() -> None:
    pump = Pump()
    pump.hosts[3].disk_s = 1000.0
    pump.start()
    pump.run(3.0)
    assert not pump.leaders()
    pump.run(2.0)
    assert pump.leader() != 3


@pytest.mark.slow
@pytest.mark.parametrize(("count", "hung", "killed"), [(1, 0, 0), (3, 2, 0), (3, 1, 0), (3, 0, 1)])
def test_a_leader_with_a_hung_disk_stays_if_no_quorum_can_do_better(count, hung, killed) -> None:
    pump = started(count)
    leader, first = pump.leader(), epoch(pump)
    for center in (leader, *others(pump, leader)[:hung]):
        pump.hosts[center].disk_s = 1000.0
    for center in others(pump, leader)[:killed]:
        pump.kill(center)
    pump.feed(leader, ServerReport(report(1)))
    pump.run(10.0)
    assert (pump.leader(), epoch(pump)) == (leader, first)
    assert "disk hangs" in pump.node(leader).trouble


@pytest.mark.slow
@pytest.mark.parametrize("writes_s", [(4,), (2, 2, 2), (4, 4, 4.5), (4, 4, 0.01), (0.01, 0.01, 2)])
def test_slow_disks_elect_once_and_commit(writes_s: tuple[float, ...]) -> None:
    pump = Pump(len(writes_s))
    for host, write_s in zip(pump.hosts.values(), writes_s, strict=True):
        host.disk_s = write_s
    pump.start()
    pump.run(5.0)
    pump.feed(pump.leader(), ServerReport(report(1)))
    pump.run(20.0)
    assert (epoch(pump), addresses(pump, 1)) == (1, [report(1).address])
    assert not any(pump.node(each).trouble for each in pump.hosts)


def test_a_pause_during_a_write_is_no_hung_disk() -> None:
    pump = started(1)
    pump.hosts[1].disk_s = 5.5
    pump.feed(1, ServerReport(report(1)))
    pump.run(0.1)
    pause(pump, "all", 5.0)
    assert not any("hangs" in line for line in pump.hosts[1].logs)


# Servers


def keeps_silent_server(pump: Pump, span_s: float) -> bool:
    """Let server 1 report for `span_s`; return whether server 2 is still in the map."""
    for _ in range(round(span_s / 0.1)):
        pump.feed(pump.leader(), ServerReport(report(1)))
        pump.run(0.1)
    return report(2).address in addresses(pump, pump.leader())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("event", "kept_s", "gone_s"),
    [("restart", 4.0, 5.0), ("pause", 3.0, 4.5), ("follower", 3.0, 4.5), ("failover", 1.2, 1.8)],
)
def test_servers_get_time_to_find_a_center(event: str, kept_s: float, gone_s: float) -> None:
    pump = started()
    pump.feed(pump.leader(), ServerReport(report(2)))
    assert keeps_silent_server(pump, 1.0)
    if event == "restart":
        for center in pump.hosts:
            pump.kill(center)
        pump.run(10.0)
        pump.start()
        pump.settle()
    elif event == "pause":
        pause(pump, "all", 10.0)
    elif event == "follower":
        pump.freeze(others(pump, pump.leader())[0], 100.0)
    else:
        pump.kill(pump.leader())
        pump.settle()
    assert keeps_silent_server(pump, kept_s)
    assert not keeps_silent_server(pump, gone_s - kept_s)


@pytest.mark.slow
@pytest.mark.parametrize("freezes", [False, True])
def test_a_failover_gives_servers_time_only_if_a_follower_freezes(freezes: bool) -> None:
    pump = started(5)
    old = pump.leader()
    pump.feed(old, ServerReport(report(2)))
    assert keeps_silent_server(pump, 1.0)
    if freezes:
        pump.freeze(others(pump, old)[0], 100.0)
    pump.kill(old)
    replacement_s(pump, old)
    assert keeps_silent_server(pump, 3.0) == freezes
    assert not keeps_silent_server(pump, 3.0)


def test_a_dead_server_expires_although_centers_keep_pausing() -> None:
    pump = started()
    pump.feed(pump.leader(), ServerReport(report(2)))
    for _ in range(6):
        kept = keeps_silent_server(pump, 0.1)
        pause(pump, "all", 1.0)
    assert not kept


def test_a_long_heartbeat_is_no_absence_of_the_leader(monkeypatch) -> None:
    delays_s = []
    monkeypatch.setattr(Grace, "allow", lambda self, delay_s, now_s: delays_s.append(delay_s))
    pump = Pump(timing=Timing(heartbeat_s=0.7, lease_s=3.0, patience_s=5.0))
    pump.start()
    leader = pump.settle()
    for number in range(10):
        pump.feed(leader, ServerReport(report(number)))
        pump.run(1.7)
    assert not delays_s
