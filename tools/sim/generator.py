"""Draws the scenario of a seed: sizes, network, disks and faults.

The kinds of faults and their numbers differ from seed to seed. Some seeds have a theme, a sequence
of faults that would rarely come up by chance; others change the centers list.

The order of the random draws decides what a seed means: recorded seeds change their scenario if a
draw is added or moved.
"""

from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from random import Random

from center.core.election import majority
from sim.scenario import (
    GOOD_LINKS,
    LIST_LEARNT_S,
    AccessCut,
    ClientCrash,
    ConnectionEvents,
    Crash,
    Cut,
    DiskFault,
    DiskSpeed,
    Fault,
    Flap,
    Isolation,
    LinkQuality,
    ListChange,
    Moment,
    OldList,
    Pause,
    Restart,
    Restore,
    Scenario,
    ServerCrash,
    ServerLeave,
    ServerSpell,
    Spell,
    StepCrash,
    Target,
    WrongList,
)
from sim.stalls import draw_stalls

__all__ = ["draw_keyed_scenario", "draw_scenario"]

CENTERS = (1, 2, 3, 3, 3, 3, 3, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7)
"""Numbers of centers, each as often as it is to be drawn: small clusters are faster to play."""
CENTERS_MAX = 7
CLOCK_OFFSET_MAX_S = 10_000.0
CLOCK_DRIFT = 0.01
WRONG_LIST_SHARE = 0.1
"""Share of the seeds with 4 or more centers in which one is started with a wrong list."""
TORN_SHARE = 0.5
"""Share of the seeds in which wiped disks may be torn and failed writes may be on the disk."""
PLANNING_S = (0.0, 0.0, 0.003, 0.3)
"""Longest time to plan a map, for a few services or for thousands."""
THEME_SHARE = 0.1
"""Share of the seeds that have a theme."""
SILENCE_SHARE = 0.02
"""Share of the seeds in which most servers stop reporting together."""
LEASES_SHARE = 0.02
"""Share of the seeds in which each center has a different lease."""
RESTORE_SHARE = 0.02
"""Share of the seeds in which all centers are restored from old disks."""
MIXED_SHARE = 0.1
"""Share of the seeds with orderly restarts."""
WRITES_SHARE = 0.05
"""Share of the seeds in which centers crash while they write one of many maps."""
STALLS_SHARE = 0.08
"""Share of the seeds in which centers only pause, are away or wait for their disks."""
LONG_STALLS_SHARE = 0.03
"""Share of the seeds in which disks hang and all centers pause, beside the drawn faults."""
RACES_SHARE = 0.04
"""Share of the seeds that aim at a race of a few milliseconds, without other faults."""
LEASES_S = (0.2, 0.3, 0.6)
SILENT_SERVERS = 5
READY_S = 0.9
"""By this time the centers have started, elected a leader and published a map."""
CHANGE_SHARE = 0.1
"""Share of the seeds in which the list changes."""
FAULTS_KEPT = 0.5
"""Share of the drawn faults that are kept: with all of them few changes would be completed."""
RETURN_SHARE = 0.15
"""Share of the changes that lead back to an earlier list."""
RETURN_TIME_S = 2.0
"""Additional time for a change back to an earlier list."""
NEW_MAP_S = 0.25
"""Time between two changes of the map while an earlier list comes back."""
PLANNED_SHARE, OLD_DISKS_SHARE = 0.25, 0.15
"""Shares of the keyed seeds with only planned changes, and with restored or lost disks."""
FIRST_CHANGE_S = 0.8
"""Earliest change of the list: the centers have started, elected a leader and published a map."""


# The scenario of a seed ---------------------------------------------------------------------------


def draw_scenario(seed: int) -> Scenario:
    """Draw the scenario of a seed."""
    scenario = _draw(seed)
    rng = Random(f"{seed} spoilt")
    if rng.random() < TORN_SHARE:
        return replace(
            scenario, faults=tuple(_with_disk_damage(rng, each) for each in scenario.faults)
        )
    return scenario


def _with_disk_damage(rng: Random, fault: Fault) -> Fault:
    """Make half of the wiped disks torn; let half of the failing disks keep what was written."""
    match fault:
        case Crash(wipe=True) | StepCrash(wipe=True):
            return replace(fault, torn=rng.random() < 0.5)
        case DiskFault(fails=True):
            return replace(fault, lands=rng.random() < 0.5)
        case _:
            return fault


def _draw(seed: int) -> Scenario:
    rng = Random(f"{seed} scenario")
    centers = rng.choice(CENTERS)
    whole = rng.random() < 0.3
    servers = rng.randint(1, 4) if whole else rng.choice((0, 0, 1))
    clients = rng.randint(1, 2) if whole else rng.choice((0, 1))
    safety_s = rng.uniform(3.0, 6.5) if whole else rng.uniform(1.5, 4.0)
    clocks = tuple(
        (1.0 + CLOCK_DRIFT * rng.uniform(-1, 1) * (rng.random() < 0.5), _offset_s(rng))
        for _ in range(CENTERS_MAX)
    )
    source = _FaultSource(rng, centers, servers, clients, safety_s)
    scenario = Scenario(
        seed,
        centers,
        servers,
        clients,
        safety_s,
        _link_quality(rng),
        ConnectionEvents(rng.choice((0.0, 0.0, 0.3, 1.0)), rng.choice((0.0, 0.2)), 0.4),
        DiskSpeed(rng.choice((0.0002, 0.002, 0.01)), rng.choice((0.0, 0.1)), 0.2),
        rng.choice((0.0, 0.0, 0.05)),
        rng.choice((0.0, 0.0, 0.4)),
        whole and rng.random() < 0.5,
        clocks,
        _with_wrong_list(seed, centers, safety_s, source.faults()),
        rng.random() < 0.2,
        rng.random() < 0.3,
        Random(f"{seed} planning").choice(PLANNING_S),
    )
    change = Random(f"{seed} change")
    if change.random() < CHANGE_SHARE:
        return _with_list_change(
            change,
            replace(scenario, servers=max(1, servers)),
            lambda count, span_s: _FaultSource(change, count, servers, clients, span_s).faults(),
        )
    return _with_theme(rng, scenario)


def _with_theme(rng: Random, scenario: Scenario) -> Scenario:
    """Give some seeds a sequence of faults that would rarely come up by chance."""
    seed = scenario.seed
    silence = Random(f"{seed} silence")
    if silence.random() < SILENCE_SHARE:
        return _mass_silence(silence, scenario)
    leases = Random(f"{seed} leases")
    if leases.random() < LEASES_SHARE:
        return _different_leases(leases, scenario)
    restore = Random(f"{seed} restore")
    if restore.random() < RESTORE_SHARE:
        return _restored_disks(restore, scenario)
    if rng.random() < THEME_SHARE:
        return rng.choice(THEMES)(rng, scenario)
    stalls = Random(f"{seed} stalls")
    if stalls.random() < STALLS_SHARE:
        return draw_stalls(stalls, scenario)
    if stalls.random() < LONG_STALLS_SHARE:
        return _after_stalls(stalls, scenario)
    mixed = Random(f"{seed} versions")
    if mixed.random() < MIXED_SHARE:
        return _restarts(mixed, scenario)
    writes = Random(f"{seed} writes")
    if writes.random() < WRITES_SHARE:
        return _interrupted_writes(writes, scenario)
    races = Random(f"{seed} races")
    if races.random() < RACES_SHARE:
        return races.choice((_late_maps, _lapsed_lease, _late_commit))(races, seed)
    return scenario


def _with_wrong_list(
    seed: int, centers: int, safety_s: float, faults: tuple[Fault, ...]
) -> tuple[Fault, ...]:
    """In some seeds start one center with a wrong list of 2 or 3 centers."""
    rng = Random(f"{seed} lists")
    if centers < 4 or rng.random() >= WRONG_LIST_SHARE:
        return faults
    members = rng.sample(range(1, centers + 1), rng.choice((2, 3)))
    center = members[0]
    at_s, span_s = rng.uniform(0.0, 0.5 * safety_s), rng.uniform(0.8, 2.0)
    mistake = WrongList(at_s, span_s, center, tuple(sorted(members)), rng.uniform(0.36, 0.5))
    return _by_time([*faults, mistake])


def _offset_s(rng: Random) -> float:
    return rng.uniform(0.0, CLOCK_OFFSET_MAX_S)


def _link_quality(rng: Random) -> LinkQuality:
    kind = rng.random()
    if kind < 0.3:
        return GOOD_LINKS
    return LinkQuality(
        delay_s=rng.choice((0.0005, 0.002, 0.01)),
        jitter_s=rng.choice((0.0005, 0.005, 0.03)),
        loss=rng.choice((0.0, 0.01, 0.05, 0.1)),
        duplicate=rng.choice((0.0, 0.02, 0.1)),
        tail=rng.choice((0.0, 0.02, 0.1)),
        tail_s=rng.choice((0.1, 0.4)),
        fifo=rng.random() < 0.5,
    )


class _FaultSource:
    """Draws faults. Their kinds and numbers differ from seed to seed (swarm testing)."""

    def __init__(
        self, rng: Random, centers: int, servers: int, clients: int, safety_s: float
    ) -> None:
        self._rng = rng
        self._centers = centers
        self._servers = servers
        self._clients = clients
        self._safety_s = safety_s
        self._quick = rng.random() < 0.5
        self._wipes = rng.choice((0.0, 0.0, 0.2))

    def faults(self) -> tuple[Fault, ...]:
        """Return all faults of the scenario, by time."""
        rng, faults = self._rng, list[Fault]()
        kinds = [
            (self._crash, rng.choice((0, 0, 1, 3))),
            (self._step_crash, rng.choice((0, 1, 4, 8))),
            (self._pause, rng.choice((0, 0, 1, 2))),
            (self._isolation, rng.choice((0, 0, 1, 3))),
            (self._split, rng.choice((0, 0, 1))),
            (self._link_cut, rng.choice((0, 0, 1, 3))),
            (self._flap, rng.choice((0, 0, 0, 3))),
            (self._disk, rng.choice((0, 0, 1, 2))),
        ]
        for draw, count in kinds:
            if self._centers > 1 or draw not in (self._isolation, self._split, self._link_cut):
                faults += [draw() for _ in range(count)]
        if self._servers:
            faults += [self._server_fault() for _ in range(rng.choice((0, 1, 3)))]
        if self._servers + self._clients and rng.random() < 0.3:
            faults.append(self._access_cut())
        if self._clients:
            faults += [self._client_crash() for _ in range(rng.choice((0, 0, 1, 2)))]
        return _by_time(faults)

    def _at_s(self) -> float:
        return self._rng.uniform(0.0, self._safety_s)

    def _center(self) -> int:
        return self._rng.randint(1, self._centers)

    def _target(self) -> Target:
        return Target(self._center(), self._rng.random() < 0.4)

    def _down_s(self) -> float:
        rng = self._rng
        return rng.uniform(0.005, 0.1) if self._quick else rng.uniform(0.36, 1.5)

    def _wipe(self) -> bool:
        return self._rng.random() < self._wipes

    def _crash(self) -> Fault:
        lands = self._rng.random() < 0.5
        return Crash(self._at_s(), self._target(), self._down_s(), self._wipe(), lands)

    def _step_crash(self) -> Fault:
        rng = self._rng
        return StepCrash(
            self._at_s() * rng.random(),
            self._target(),
            rng.choice(tuple(Moment)),
            rng.choice((1, 1, 1, 2, 3, 5)),
            rng.choice((0.0, 0.5, 1.0, 1.0)),
            self._down_s(),
            self._wipe(),
            rng.random() < 0.5,
        )

    def _pause(self) -> Fault:
        return Pause(self._at_s(), self._target(), self._rng.uniform(0.2, 2.0))

    def _span_s(self) -> float:
        return self._rng.choice((0.1, 0.5, 1.0, 1.5)) * self._rng.uniform(0.5, 1.5)

    def _isolation(self) -> Fault:
        outward, inward = self._rng.choice(
            ((True, True), (True, True), (True, False), (False, True))
        )
        return Isolation(self._at_s(), self._span_s(), self._target(), outward, inward)

    def _split(self) -> Fault:
        ids = list(range(1, self._centers + 1))
        self._rng.shuffle(ids)
        at = self._rng.randint(1, self._centers - 1)
        here, there = ids[:at], ids[at:]
        pairs = [(one, other) for one in here for other in there]
        return Cut(self._at_s(), self._span_s(), (*pairs, *((b, a) for a, b in pairs)))

    def _link_cut(self) -> Fault:
        """Cut one link, or one direction of it: the other centers may still reach both ends."""
        one, other = self._two()
        back = ((other, one),) if self._rng.random() < 0.6 else ()
        return Cut(self._at_s(), self._span_s(), ((one, other), *back))

    def _two(self) -> tuple[int, int]:
        one, other = self._rng.sample(range(1, self._centers + 1), 2)
        return one, other

    def _flap(self) -> Fault:
        if self._centers == 1:
            return self._crash()
        return Flap(self._at_s(), self._rng.uniform(0.002, 0.1), *self._two())

    def _disk(self) -> Fault:
        rng = self._rng
        delay_s = rng.choice((0.02, 0.2, 0.6))
        return DiskFault(self._at_s(), self._span_s(), self._target(), delay_s, rng.random() < 0.5)

    def _server_fault(self) -> Fault:
        rng = self._rng
        server = rng.randint(1, self._servers)
        if rng.random() < 0.3:
            return ServerLeave(self._at_s(), server, rng.uniform(0.2, 2.0))
        return ServerCrash(self._at_s(), server, rng.uniform(0.05, 4.0))

    def _access_cut(self) -> Fault:
        """Cut some or all servers and clients off from some or all centers."""
        rng = self._rng
        processes = [f"10.2.0.{each}:7000" for each in range(1, self._servers + 1)]
        processes += [f"client {each}" for each in range(1, self._clients + 1)]
        centers = list(range(1, self._centers + 1))
        if rng.random() < 0.5:
            processes = rng.sample(processes, rng.randint(1, len(processes)))
            centers = rng.sample(centers, rng.randint(1, len(centers)))
        span_s = rng.choice((0.5, 2.0, 4.0))
        return AccessCut(self._at_s() * 0.5, span_s, tuple(processes), tuple(centers))

    def _client_crash(self) -> Fault:
        rng = self._rng
        return ClientCrash(self._at_s(), rng.randint(1, self._clients), rng.uniform(0.01, 0.5))


# Themes -------------------------------------------------------------------------------------------


def _by_time(faults: list[Fault]) -> tuple[Fault, ...]:
    return tuple(sorted(faults, key=lambda fault: fault.at_s))


def _wiped_follower(rng: Random, scenario: Scenario) -> Scenario:
    """A follower's disk is wiped, and it crashes again before it has caught up.

    Meanwhile the leader crashes; the third center, cut off from it, lacks the newest map.
    """
    leader, wiped, third = rng.sample((1, 2, 3), 3)
    began_s = READY_S + rng.uniform(0.0, 0.5)
    lost_s = began_s + rng.uniform(0.1, 0.3)
    back_s = lost_s + 0.02
    faults: list[Fault] = [
        Cut(began_s, 1.0, ((leader, third), (third, leader))),
        ServerLeave(began_s + 0.02, 1, 0.05),
        Crash(lost_s, Target(wiped), 0.02, wipe=True),
        StepCrash(back_s + 0.001, Target(wiped), Moment.DURABLE, 1, 0.0, 0.03),
        Crash(back_s + rng.uniform(0.02, 0.06), Target(leader), 1.2, lands=True),
    ]
    return replace(
        scenario,
        centers=3,
        servers=2,
        safety_s=3.0,
        link_quality=GOOD_LINKS,
        loss=0.0,
        faults=_by_time(faults),
    )


def _late_promises(rng: Random, scenario: Scenario) -> Scenario:
    """A leader crashes when a silent server is about to expire; the next promises are late."""
    silent_s = READY_S + rng.uniform(0.0, 0.3)
    expires_s = silent_s + rng.uniform(2.0, 3.0)
    faults: list[Fault] = [
        AccessCut(silent_s, 5.0, ("10.2.0.1:7000",), (1, 2, 3)),
        StepCrash(expires_s, Target(1, leader=True), Moment.PERSIST, 1, 0.0, 1.5),
    ]
    return replace(
        scenario,
        centers=3,
        servers=2,
        safety_s=5.5,
        link_quality=LinkQuality(0.08, 0.005),
        connection_events=replace(scenario.connection_events, missing=1.0),
        disk=DiskSpeed(0.1),
        loss=0.0,
        slots=False,
        faults=_by_time(faults),
    )


def _forgotten_leader(rng: Random, scenario: Scenario) -> Scenario:
    """A follower restarts, forgets its leader, and elects a center that the leader cannot reach."""
    leader, third, follower = rng.sample((1, 2, 3), 3)
    at_s = READY_S + rng.uniform(0.0, 0.5)
    faults: list[Fault] = [
        Cut(at_s, 1.5, ((leader, third), (third, leader))),
        Crash(at_s + rng.uniform(0.5, 0.8), Target(follower), 0.01, lands=True),
    ]
    return replace(
        scenario,
        centers=3,
        safety_s=3.0,
        link_quality=GOOD_LINKS,
        slots=False,
        faults=_by_time(faults),
    )


def _frequent_elections(rng: Random, scenario: Scenario) -> Scenario:
    """Leaders change often while messages are late, so that votes and promises cross."""
    span_s = 3.0
    faults: list[Fault] = []
    for _ in range(6):
        at_s = rng.uniform(0.1, span_s)
        moment = rng.choice((Moment.STEP, Moment.DURABLE, Moment.PERSIST))
        faults.append(StepCrash(at_s, Target(1, leader=True), moment, 1, rng.random(), 0.02))
        ways = rng.choice(((True, True), (True, False), (False, True)))
        target = Target(rng.randint(1, 4), leader=rng.random() < 0.5)
        faults.append(Isolation(rng.uniform(0.1, span_s), rng.uniform(0.1, 0.7), target, *ways))
    link_quality = LinkQuality(0.002, 0.03, 0.05, 0.05, 0.15, rng.choice((0.1, 0.4)), fifo=False)
    return replace(
        scenario,
        centers=rng.choice((4, 5)),
        servers=0,
        clients=0,
        safety_s=span_s,
        link_quality=link_quality,
        disk=DiskSpeed(0.0005, 0.2, 0.2),
        slots=False,
        faults=_by_time(faults),
    )


def _mass_silence(rng: Random, scenario: Scenario) -> Scenario:
    """Most servers stop reporting at once, for longer than a single silent server is kept."""
    processes = [f"10.2.0.{each}:7000" for each in range(1, SILENT_SERVERS + 1)]
    silent = rng.sample(processes, rng.randint(3, SILENT_SERVERS - 1))
    silence = AccessCut(READY_S + rng.uniform(0.0, 1.0), 4.5, tuple(silent), (1, 2, 3))
    leader_crashes = Crash(silence.at_s + rng.uniform(0.0, 4.0), Target(1, leader=True), 0.4)
    return replace(
        scenario,
        centers=3,
        servers=SILENT_SERVERS,
        clients=1,
        safety_s=6.0,
        link_quality=GOOD_LINKS,
        loss=0.0,
        faults=(silence, leader_crashes) if rng.random() < 0.3 else (silence,),
    )


def _different_leases(rng: Random, scenario: Scenario) -> Scenario:
    """Each center has a different lease, and the leader is cut off from the others."""
    at_s, span_s = READY_S + rng.uniform(0.0, 0.5), rng.uniform(0.8, 1.5)
    return replace(
        scenario,
        centers=3,
        safety_s=3.0,
        link_quality=GOOD_LINKS,
        loss=0.0,
        leases_s=tuple(rng.sample(LEASES_S, 3)),
        faults=(Isolation(at_s, span_s, Target(1, leader=True), outward=True, inward=True),),
    )


def _restored_disks(rng: Random, scenario: Scenario) -> Scenario:
    """All centers are restored from old disks, after changes that clients have seen."""
    saved_s = READY_S + rng.uniform(0.0, 0.3)
    at_s = saved_s + rng.uniform(1.0, 2.0)
    faults: list[Fault] = [Restore(at_s, saved_s, rng.uniform(0.4, 0.6))]
    for _ in range(rng.randint(0, 4)):
        crash_s = rng.uniform(saved_s, at_s)
        faults.append(Crash(crash_s, Target(1, leader=True), rng.uniform(0.36, 0.5), lands=True))
    faults += [ServerLeave(rng.uniform(saved_s, at_s), 1, 0.05) for _ in range(rng.randint(1, 3))]
    if rng.random() < 0.5:
        faults.append(ClientCrash(rng.uniform(saved_s, at_s + 2.0), 1, rng.uniform(0.05, 2.0)))
    if rng.random() < 0.5:
        faults.append(Crash(at_s + rng.uniform(0.6, 2.0), Target(1, leader=True), 0.4))
    return replace(
        scenario,
        centers=rng.choice((1, 3, 3, 3, 5)),
        servers=2,
        clients=2,
        safety_s=at_s + 3.0,
        link_quality=GOOD_LINKS,
        loss=0.0,
        tail_s=0.0,
        faults=_by_time(faults),
    )


def _restarts(rng: Random, scenario: Scenario) -> Scenario:
    """Some centers are restarted, beside the drawn faults."""
    faults: list[Fault] = []
    for _ in range(rng.randint(0, 4)):
        target = Target(rng.choice(scenario.ids), leader=rng.random() < 0.3)
        at_s, down_s = rng.uniform(READY_S, scenario.safety_s), rng.choice((0.005, 0.4))
        faults.append(Restart(at_s, target, down_s, clean=rng.random() < 0.7))
    return _with_many_maps(scenario, faults)


def _interrupted_writes(rng: Random, scenario: Scenario) -> Scenario:
    """Centers crash within appends and compactions, beside the drawn faults."""
    faults: list[Fault] = []
    for _ in range(6):
        at_s, target = rng.uniform(READY_S, scenario.safety_s), Target(rng.choice(scenario.ids))
        nth, lands = rng.randint(1, 4), rng.random() < 0.3
        faults.append(StepCrash(at_s, target, Moment.PERSIST, nth, 1.0, 0.02, lands=lands))
    return _with_many_maps(scenario, faults)


def _after_stalls(rng: Random, scenario: Scenario) -> Scenario:
    """The drawn faults meet centers whose patience has grown, and disks that hang."""
    later_s = 5.0
    faults = [replace(each, at_s=each.at_s + later_s) for each in scenario.faults]
    faults += [Pause(READY_S, Target(each), rng.uniform(0.3, 1.2)) for each in scenario.ids]
    for leader in (True, False):
        target = Target(rng.choice(scenario.ids), leader)
        faults.append(
            DiskFault(rng.uniform(READY_S, 2.0), 1.0, target, 2 + scenario.safety_s, False)
        )
    return _with_many_maps(replace(scenario, safety_s=scenario.safety_s + later_s), faults)


def _with_many_maps(scenario: Scenario, faults: list[Fault]) -> Scenario:
    """Add `faults`, and a server that comes and goes."""
    server = max(2, scenario.servers)
    steps = range(int((scenario.safety_s - READY_S) / NEW_MAP_S))
    leaves = [ServerLeave(READY_S + NEW_MAP_S * each, server, NEW_MAP_S / 3) for each in steps]
    return replace(scenario, servers=server, faults=_by_time([*scenario.faults, *faults, *leaves]))


def _late_maps(rng: Random, seed: int) -> Scenario:
    """Leaders crash after they sent a map, which arrives when the next epoch is promised."""
    faults: list[Fault] = [
        StepCrash(READY_S + 0.5 * each, Target(1, leader=True), Moment.PERSIST, 1, 1.0, 0.3)
        for each in range(4)
    ]
    links = LinkQuality(duplicate=0.3, tail=0.3, tail_s=rng.choice((0.05, 0.2)), fifo=False)
    return _with_many_maps(Scenario(seed, link_quality=links), faults)


def _lapsed_lease(rng: Random, seed: int) -> Scenario:
    """A leader that is cut off waits for its lease when a silent server is about to expire."""
    at_s, leader = rng.uniform(3.6, 4.4), Target(1, leader=True)
    faults = (
        AccessCut(2.0, 4.0, ("10.2.0.1:7000",), (1, 2, 3)),
        Isolation(at_s, 1.0, leader, outward=False, inward=True),
    )
    events = ConnectionEvents(missing=1.0)
    return Scenario(seed, servers=2, safety_s=5.0, connection_events=events, faults=faults)


def _late_commit(rng: Random, seed: int) -> Scenario:
    """Center 5 commits a map by the copies of two centers that have just been removed."""
    at_s = 2.0 * READY_S
    # The others restart, so that center 5 is elected for its uptime.
    faults: list[Fault] = [Crash(READY_S, Target(each), 0.02) for each in (1, 2, 3, 4)]
    faults += [
        ListChange(at_s, (3, 4, 5), 0.06),
        Cut(at_s, 1.5, tuple((one, other) for one in (1, 2, 5) for other in (3, 4))),
        DiskFault(at_s, 0.1, Target(5), rng.uniform(0.1, 0.2), fails=False),
        ServerLeave(at_s, 1, 0.3),
    ]
    return Scenario(seed, centers=5, servers=2, safety_s=3.5, faults=tuple(faults))


THEMES = (_wiped_follower, _forgotten_leader, _late_promises, _frequent_elections)


# Services with a key ------------------------------------------------------------------------------


def draw_keyed_scenario(seed: int) -> Scenario:
    """Draw a scenario whose servers own keys: with planned changes only, or with faults too."""
    rng = Random(f"{seed} keys")
    centers, servers, safety_s = rng.choice((1, 3, 3, 3, 5)), rng.randint(2, 5), rng.uniform(5, 9)
    scenario = Scenario(seed, centers, servers, safety_s=safety_s, keyed=True)
    skewed = tuple((1.0, _offset_s(rng)) for _ in range(CENTERS_MAX))

    def timed(span_max_s: float) -> tuple[float, int, float]:
        at_s = rng.uniform(READY_S, safety_s)
        return at_s, rng.randint(1, servers), rng.uniform(0.01, span_max_s)

    faults: list[Fault] = [ServerLeave(*timed(2.0)) for _ in range(rng.choice((0, 1, 3)))]
    for spell in Spell:
        if spell not in (Spell.FROZEN, Spell.LATE_REPORTS):
            span_max_s = rng.choice((0.3, 2.0, 6.0))
            faults += [ServerSpell(*timed(span_max_s), spell) for _ in range(rng.choice((0, 1, 3)))]
    if seed % 5 == 4:  # not by chance, which would change the faults of the recorded seeds
        faults += [
            ServerSpell(READY_S, n + 1, safety_s, Spell.LATE_REPORTS) for n in range(servers)
        ]
    kind = rng.random()
    if kind < PLANNED_SHARE:
        return replace(scenario, clocks=skewed, faults=_by_time(faults))
    faults += [ServerSpell(*timed(6.0), Spell.FROZEN) for _ in range(rng.choice((0, 1, 2)))]
    faults += _FaultSource(rng, centers, servers, 0, safety_s).faults()
    if kind < PLANNED_SHARE + OLD_DISKS_SHARE:
        # The disks of time 0 are empty. Fences then rely on the clocks, so these are right.
        at_s = rng.uniform(3.0, safety_s - 1.0)
        saved_s = rng.choice((0.0, rng.uniform(READY_S, at_s), at_s - rng.random()))
        faults.append(Restore(at_s, saved_s, 0.4))
        return replace(scenario, faults=_by_time(faults))
    return replace(
        scenario,
        link_quality=_link_quality(rng),
        loss=rng.choice((0.0, 0.05)),
        tail_s=rng.choice((0.0, 0.4)),
        clocks=skewed,
        faults=_by_time(faults),
        planning_s=rng.choice(PLANNING_S),
    )


# Changes of the centers list ----------------------------------------------------------------------

Lists = tuple[tuple[int, ...], ...]


def _replace(rng: Random) -> Lists:
    """Replace one center, then perhaps another one."""
    count = rng.choice((3, 3, 3, 4, 5))
    lists = [tuple(range(1, count + 1))]
    for each in range(count + 1, count + 1 + rng.choice((1, 1, 2))):
        out = rng.choice(lists[-1])
        lists.append((*(kept for kept in lists[-1] if kept != out), each))
    return tuple(lists)


def _grow(rng: Random) -> Lists:
    """From three to five, and perhaps back to any three of them."""
    lists: Lists = ((1, 2, 3), (1, 2, 3, 4, 5))
    if rng.random() < 0.4:
        lists = (*lists, tuple(sorted(rng.sample(range(1, 6), 3))))
    return lists


def _shrink(rng: Random) -> Lists:
    """From five to three."""
    return ((1, 2, 3, 4, 5), tuple(sorted(rng.sample(range(1, 6), 3))))


def _return(rng: Random) -> Lists:
    """To another list and back to the first: removed centers come back."""
    if rng.random() < 0.7:
        three = tuple(sorted(rng.sample(range(1, 6), 3)))
        return ((1, 2, 3, 4, 5), three, (1, 2, 3, 4, 5))
    out = rng.choice((1, 2, 3))
    return ((1, 2, 3), (*(each for each in (1, 2, 3) if each != out), 4), (1, 2, 3))


def _grow_from_one(rng: Random) -> Lists:
    """From one to three, and perhaps to five."""
    lists: Lists = ((1,), (1, 2, 3))
    return (*lists, (1, 2, 3, 4, 5)) if rng.random() < 0.3 else lists


def _add_one(rng: Random) -> Lists:
    """From three to four, and perhaps to another three."""
    lists: Lists = ((1, 2, 3), (1, 2, 3, 4))
    if rng.random() < 0.6:
        lists = (*lists, tuple(sorted(rng.sample(range(1, 5), 3))))
    return lists


def _replace_all(rng: Random) -> Lists:
    """Replace one center after the other until none of the first list is left."""
    return ((1, 2, 3), (2, 3, 4), (3, 4, 5), (4, 5, 6))


PATHS: tuple[Callable[[Random], Lists], ...] = (
    _replace,
    _replace,
    _replace,
    _grow,
    _grow,
    _shrink,
    _shrink,
    _shrink,
    _grow_from_one,
    _grow_from_one,
    _add_one,
    _replace_all,
)


def _with_list_change(
    rng: Random, scenario: Scenario, draw_faults: Callable[[int, float], tuple[Fault, ...]]
) -> Scenario:
    """Change the list in a drawn scenario.

    `draw_faults` draws the faults for a number of centers and a time.
    """
    lists = rng.choice(PATHS)(rng)
    back = Random(f"{scenario.seed} return")
    if back.random() < RETURN_SHARE:
        lists = _return(back)
    count = max(max(each) for each in lists)
    safety_s = rng.uniform(2.0, 3.0) + 1.2 * (len(lists) - 1)
    renewed = set(lists[0]).isdisjoint(lists[-1])
    faults: list[Fault] = []
    if rng.random() < 0.7:
        faults += [each for each in draw_faults(count, safety_s) if rng.random() < FAULTS_KEPT]
    quick = rng.random() < 0.3
    return_s = rng.choice((0.0, 0.0, 0.1))
    at_s = rng.uniform(FIRST_CHANGE_S, FIRST_CHANGE_S + 0.7)
    for before, members in pairwise(lists):
        down_s = rng.uniform(0.02, 0.1) if quick else rng.uniform(0.36, 0.45)
        again = members in lists[: lists.index(before)]
        old_folders = again and back.random() < 0.6
        apart_s = 1.0 if old_folders and back.random() < 0.7 else 0.0
        faults.append(ListChange(at_s, members, down_s, return_s, old_folders, apart_s))
    if lists[-1] in lists[:-1]:
        safety_s += RETURN_TIME_S
        # Many new maps: a center that has missed some must not count as up to date.
        steps = int((safety_s - at_s) / NEW_MAP_S)
        faults += [
            ServerLeave(at_s + NEW_MAP_S * step, 1, NEW_MAP_S / 3) for step in range(1, steps)
        ]
    elif rng.random() < 0.5:
        faults += _lagging_centers(rng, lists, at_s)
    if rng.random() < 0.5:
        faults.append(_old_list_fault(rng, lists, at_s, safety_s, quick=quick))
    if renewed:
        # A client that is cut off until all centers it knows are gone could never find the new.
        faults = [each for each in faults if not isinstance(each, AccessCut)]
        scenario = replace(scenario, loss=0.0, tail_s=0.0)
        safety_s += LIST_LEARNT_S
    return replace(
        scenario,
        centers=len(lists[0]),
        safety_s=safety_s,
        disk=DiskSpeed(min(scenario.disk.delay_s, 0.002), scenario.disk.tail, 0.2),
        faults=_by_time(faults),
    )


def _lagging_centers(rng: Random, lists: Lists, at_s: float) -> list[Fault]:
    """During the change make some staying centers fall behind; perhaps another one crashes."""
    staying = [each for each in lists[0] if each in lists[1]]
    late = rng.sample(staying, rng.randint(1, max(1, len(staying) - 1)))
    others = [each for each in lists[0] if each not in late]
    keeping = [each for each in staying if each not in late]
    late_s = at_s + 0.001
    # New maps while some centers lag behind.
    faults: list[Fault] = [
        ServerLeave(at_s + rng.uniform(0.002, 0.03), 1, 0.3),
        ServerCrash(at_s + rng.uniform(0.1, 0.6), 1, 0.1),
    ]
    cut_pairs = tuple((other, each) for other in others for each in late)
    if cut_pairs and rng.random() < 0.6:
        faults.append(Cut(late_s, rng.choice((0.5, 2.0)), cut_pairs))
    else:
        fails = rng.random() < 0.3
        faults += [DiskFault(late_s, 1.0, Target(each), 0.4, fails) for each in late]
    if keeping and rng.random() < 0.4:
        faults.append(Crash(at_s + rng.uniform(0.0, 1.0), Target(rng.choice(keeping)), 1.5))
    return faults


def _old_list_fault(
    rng: Random, lists: Lists, at_s: float, safety_s: float, *, quick: bool
) -> OldList:
    """Restart a quorum of the old list with that list, during or after the change."""
    changed = rng.randrange(1, len(lists))
    old, new = lists[changed - 1], lists[changed]
    staying = [each for each in old if each in new]
    least = min(majority(len(old)), len(staying))
    centers = rng.sample(staying, rng.randint(least, len(staying)))
    begin_s = rng.uniform(at_s + 0.5, safety_s - 0.5)
    down_s = rng.uniform(0.02, 0.1) if quick else rng.uniform(0.36, 0.45)
    return OldList(begin_s, rng.uniform(0.8, 1.5), tuple(sorted(centers)), down_s)
