"""Scenarios in which centers pause, are away or wait for their disks, and what must hold in them.

They have no other faults, so more can be asked of the cluster than that it recovers in the end.
"""

from dataclasses import replace
from random import Random

from center.core.election import majority
from center.core.record import NO_STAMP, MapRecord, Voters
from sim.checker import Checker, PlannedMap, Violation
from sim.scenario import Crash, DiskFault, Isolation, Pause, Scenario, ServerLeave, Target

__all__ = ["Stalls", "draw_stalls"]

SETTLED_S = 2.5
"""By this time there is a leader, and every server reports to its own center."""
SERVERS = 4


def draw_stalls(rng: Random, drawn: Scenario) -> Scenario:
    """Draw one of the scenarios, with the seed and the clocks of `drawn`."""
    calm = Scenario(drawn.seed, rng.choice((3, 3, 5)), SERVERS, clocks=drawn.clocks)
    theme = rng.choice((_pauses, _pauses, _outage, _lost_center, _hung_disk, _slow_disks))
    return theme(rng, calm, SETTLED_S + rng.random())


def _pauses(rng: Random, calm: Scenario, at_s: float) -> Scenario:
    """The leader, a quorum or all centers pause again and again; a first long pause may elect."""
    everyone = [Target(each) for each in calm.ids]
    quorum = rng.sample(everyone, majority(calm.centers))
    targets = rng.choice((everyone, quorum, [Target(1, leader=True)]))
    span_s, elections = rng.choice(((0.35, 0), (1.0, 1), (2.0, 1)))
    faults: list[Pause] = []
    for _ in range(4):
        faults += [Pause(at_s, target, span_s) for target in targets]
        at_s += span_s + rng.uniform(0.7, 1.3)
    leaders_max = 1 if targets is everyone else 1 + elections
    return replace(calm, safety_s=at_s, faults=tuple(faults), leaders_max=leaders_max)


def _outage(rng: Random, calm: Scenario, at_s: float) -> Scenario:
    """A quorum or all centers are down or paused, while the servers back off."""
    away = rng.sample(calm.ids, rng.choice((calm.centers, majority(calm.centers))))
    span_s, crash = rng.uniform(1.0, 12.0), rng.random() < 0.6
    faults = tuple((Crash if crash else Pause)(at_s, Target(each), span_s) for each in away)
    return replace(calm, safety_s=at_s + span_s + 5.0, faults=faults, leaders_max=3)


def _lost_center(rng: Random, calm: Scenario, at_s: float) -> Scenario:
    """A minority freezes, dies or is cut off, so that its servers must move."""
    faults: list[Pause | Crash | Isolation] = []
    for target in map(Target, rng.sample(calm.ids, calm.centers // 2)):
        cut = Isolation(at_s, 6.0, target, outward=True, inward=True)
        faults.append(rng.choice((Pause(at_s, target, 6.0), Crash(at_s, target, 6.0), cut)))
    return replace(calm, safety_s=at_s + 6.0, faults=tuple(faults), leaders_max=2)


def _hung_disk(rng: Random, calm: Scenario, at_s: float) -> Scenario:
    """One disk hangs, mostly that of the leader, and a server leaves."""
    target = Target(rng.choice(calm.ids), leader=rng.random() < 0.7)
    faults = DiskFault(at_s, 1.0, target, 8.0, False), ServerLeave(at_s + 0.1, 1, 6.0)
    return replace(calm, safety_s=at_s + 9.0, faults=faults, leaders_max=2, commit_s=5.0)


def _slow_disks(rng: Random, calm: Scenario, at_s: float) -> Scenario:
    """Every write takes seconds from the start, and a server leaves."""
    write_s = rng.uniform(1.0, 4.0)
    leave = ServerLeave(at_s + 3 * write_s, 1, 3 * write_s)
    end_s = leave.at_s + leave.away_s
    slow = [
        DiskFault(0.0, end_s, Target(each), write_s * rng.uniform(0.9, 1.0), False)
        for each in calm.ids
    ]
    return replace(
        calm, safety_s=end_s + write_s, faults=(*slow, leave), leaders_max=1, commit_s=3 * write_s
    )


class Stalls(Checker):
    """L4: stalls cause few elections. L5: they remove no live server. L6: maps are committed."""

    def __init__(self, scenario: Scenario, live: set[str]) -> None:
        """Begin; the servers at the addresses `live` run throughout."""
        self._scenario = scenario
        self._live = live
        self._leaders = 0
        self._newest = NO_STAMP
        self._commits_s: list[float] = []

    def leadership_began(
        self, center: int, incarnation: int, epoch: int, voters: Voters, now_s: float
    ) -> None:
        """Count the leader."""
        self._leaders += 1
        if self._leaders > self._scenario.leaders_max:
            raise Violation("L4", f"center {center} is leader number {self._leaders}")

    def map_planned(self, center: int, planned: PlannedMap, now_s: float) -> None:
        """Check the servers that the map drops."""
        if dropped := self._live.intersection(planned.dropped):
            raise Violation("L5", f"{planned.map.stamp} drops the live servers {sorted(dropped)}")

    def map_served(self, center: int, record: MapRecord, now_s: float) -> None:
        """Note the time of a commit."""
        if record.stamp > self._newest:
            self._newest = record.stamp
            self._commits_s.append(now_s)

    def scenario_ended(self) -> None:
        """Check that a commit followed each goodbye in time."""
        limit_s = self._scenario.commit_s
        for fault in self._scenario.faults:
            in_time = any(0 <= at_s - fault.at_s <= limit_s for at_s in self._commits_s)
            if isinstance(fault, ServerLeave) and not in_time:
                raise Violation("L6", f"no map is committed within {limit_s:.1f} s of a goodbye")
