"""Plays one scenario: first the faults, then their end and what must recover after it.

L1: after the faults the centers agree on a leader. L2: a follower that is cut off and returns
changes no leader. L3: a restarted follower follows after one exchange of messages.
"""

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import assert_never

from center.core.messages import State
from center.core.record import Voters
from sim.centers import CenterHost
from sim.checker import Violation
from sim.cluster import Cluster
from sim.generator import draw_keyed_scenario, draw_scenario
from sim.keyed_servers import KeyedServer
from sim.scenario import (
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
    ListChange,
    OldList,
    Pause,
    Restart,
    Restore,
    Scenario,
    ServerCrash,
    ServerLeave,
    ServerSpell,
    StepCrash,
    Target,
    WrongList,
)
from sim.world import Trace, World, voters_of

__all__ = ["Outcome", "play", "play_keyed_seed", "play_seed"]

START_SPREAD_S = 0.3
"""Processes start within this time."""
LIST_CHANGED_S = 9.0
"""A change of the list that is under way when the faults end is complete after this time."""
LEADER_S = 3.0
"""L1: then, within this time, all centers follow one leader and serve its map."""
UP_TO_DATE_S = 8.0
"""I9: then, within this time, the map has exactly the running servers and every client holds it."""
IN_FLIGHT_S = 0.5
"""Before L2 and L3: messages from the time of the faults have arrived after this time."""
RETURN_S = 1.0
"""L2: how long the cluster is watched after the return of a follower."""
FOLLOW_S = 0.05
"""L3: a restarted follower follows after this time, less than the first retry (0.1 s)."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a scenario.

    Attributes:
        seed: of the scenario.
        violation: the broken invariant; None: all hold.
        leader_after_s: time from the end of the faults to a common leader; None: there was none.
        virtual_s: virtual time played.
    """

    seed: int
    violation: Violation | None
    leader_after_s: float | None
    virtual_s: float


def play_seed(seed: int, trace: Trace | None = None) -> Outcome:
    """Play the scenario of a seed."""
    return play(draw_scenario(seed), trace)


def play_keyed_seed(seed: int, trace: Trace | None = None) -> Outcome:
    """Play the keyed scenario of a seed."""
    return play(draw_keyed_scenario(seed), trace)


def play(scenario: Scenario, trace: Trace | None = None) -> Outcome:
    """Play a scenario; write what happens to `trace`."""
    world = World(scenario, trace)
    phases = _Phases(world)
    violation = None
    try:
        with _without_gc():
            phases.run()
    except Violation as found:
        violation = found
    except Exception as exc:  # noqa: BLE001  any exception of production code is a finding
        violation = Violation("I0", f"{type(exc).__name__}: {exc}")
        violation.__cause__ = exc
    if violation is not None:
        world.log("VIOLATION", str(violation))
    return Outcome(scenario.seed, violation, phases.leader_after_s, world.now_s)


@contextmanager
def _without_gc() -> Iterator[None]:
    """Collect no garbage meanwhile: a scenario is short, and its memory is freed at once."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


class FaultInjector:
    """Applies the faults of a scenario to a cluster, and ends them all."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._scheduler = cluster.world.scheduler
        self._ended = False

    def schedule(self) -> None:
        """Apply every fault at its time."""
        for fault in self._world.scenario.faults:
            self._scheduler.at(fault.at_s, self._apply, fault)
            if isinstance(fault, Restore):
                self._scheduler.at(fault.saved_s, self._cluster.save_disks)

    def _apply(self, fault: Fault) -> None:
        if self._ended:
            return
        cluster, scheduler = self._cluster, self._scheduler
        self._world.log("fault", str(fault))
        match fault:
            case Crash():
                self._crash(self._center_of(fault.target), fault)
            case StepCrash():
                self._crash_later(fault)
            case Restart():
                self._stop_and_start(fault)
            case Pause(_, target, span_s):
                self._pause(self._center_of(target), span_s)
            case Cut(_, span_s, pairs):
                self._cut(pairs, span_s)
            case Isolation():
                self._isolate(fault)
            case Flap(_, span_s, one, other):
                cluster.connections.flap(one, other, span_s)
            case DiskFault():
                self._disturb_disk(fault)
            case WrongList():
                self._start_with_wrong_list(fault)
            case ListChange():
                cluster.operator.change(fault)
            case OldList():
                self._start_with_old_list(fault)
            case Restore(_, _, down_s):
                cluster.restore_disks()
                for center in cluster.centers:
                    scheduler.after(down_s, cluster.start, center)
            case ServerCrash(_, server, down_s):
                cluster.servers[server].crash()
                scheduler.after(down_s, cluster.servers[server].start)
            case ServerLeave(_, server, away_s):
                cluster.servers[server].leave()
                scheduler.after(away_s, cluster.servers[server].start)
            case ServerSpell():
                keyed = cluster.servers[fault.server]
                assert isinstance(keyed, KeyedServer)
                keyed.undergo(fault)
            case AccessCut():
                cluster.access.cut(fault.processes, fault.centers)
                scheduler.after(fault.span_s, self._mend_access, fault)
            case ClientCrash(_, client, down_s):
                cluster.clients[client].crash()
                scheduler.after(down_s, cluster.clients[client].start)
            case _:
                assert_never(fault)

    def _center_of(self, target: Target) -> int:
        if target.leader:
            return next(iter(self._world.leaders), target.center)
        return target.center

    def _crash(self, center: int, fault: Crash | StepCrash) -> None:
        if self._ended:
            return
        self._cluster.end(center, lands=fault.lands)
        if fault.wipe:
            self._cluster.wipe(center, torn=fault.torn)
        self._scheduler.after(fault.down_s, self._cluster.start, center)

    def _crash_later(self, fault: StepCrash) -> None:
        center = self._center_of(fault.target)
        host = self._cluster.centers[center]
        if host.node is not None:
            host.step_crashes.append((fault, lambda fault: self._crash(center, fault)))

    def _stop_and_start(self, fault: Restart) -> None:
        host = self._cluster.centers[self._center_of(fault.target)]
        if host.node is not None:
            self._cluster.end(host.id, lands=fault.clean, stopping=True)
            self._scheduler.after(fault.down_s, self._cluster.start, host.id)

    def _pause(self, center: int, span_s: float) -> None:
        host = self._cluster.centers[center]
        if host.runs:
            host.pause()
            self._cluster.check_reach()
            self._scheduler.after(span_s, self._resume, center, host.node)

    def _resume(self, center: int, node: object) -> None:
        host = self._cluster.centers[center]
        if host.paused and host.node is node:
            self._world.log(host.name, "continues")
            host.resume()
            self._cluster.check_reach()

    def _cut(self, pairs: tuple[tuple[int, int], ...], span_s: float) -> None:
        self._cluster.cut(pairs)
        self._scheduler.after(span_s, self._mend, pairs)

    def _mend(self, pairs: tuple[tuple[int, int], ...]) -> None:
        if not self._ended:
            self._cluster.mend(pairs)

    def _isolate(self, fault: Isolation) -> None:
        center = self._center_of(fault.target)
        others = [each for each in self._cluster.centers if each != center]
        outward = tuple((center, each) for each in others) if fault.outward else ()
        inward = tuple((each, center) for each in others) if fault.inward else ()
        self._cut((*outward, *inward), fault.span_s)

    def _disturb_disk(self, fault: DiskFault) -> None:
        disk = self._cluster.centers[self._center_of(fault.target)].disk
        disk.delay_s = fault.delay_s
        disk.fails, disk.lands = fault.fails, fault.lands

        def end() -> None:
            disk.delay_s, disk.fails = 0.0, False

        self._scheduler.after(fault.span_s, end)

    def _start_with_wrong_list(self, fault: WrongList) -> None:
        if not self._cluster.can_lose(fault.center):
            return
        wrong = voters_of(fault.members, self._world.voters.generation + 1)
        self._restart(fault.center, wrong, fault.down_s)
        self._scheduler.after(fault.span_s, self._correct_list, fault.center, fault.down_s)

    def _start_with_old_list(self, fault: OldList) -> None:
        for center in fault.centers:
            previous = self._cluster.centers[center].previous_list
            if previous is not None:
                self._restart(center, previous, fault.down_s)
                self._scheduler.after(fault.span_s, self._correct_list, center, fault.down_s)

    def _restart(self, center: int, voters: Voters, down_s: float) -> None:
        self._cluster.end(center, lands=False)
        self._cluster.centers[center].list_file = voters
        self._scheduler.after(down_s, self._cluster.start, center)

    def _correct_list(self, center: int, down_s: float) -> None:
        if not self._ended and self._cluster.correct_list(center):
            self._scheduler.after(down_s, self._cluster.start, center)

    def _mend_access(self, fault: AccessCut) -> None:
        if not self._ended:
            self._cluster.access.mend(fault.processes, fault.centers)

    def end_all(self) -> None:
        """End every fault, and start all processes that are down."""
        self._ended = True
        cluster = self._cluster
        cluster.operator.end_faults()
        self._world.log("fault", "all faults have ended")
        pairs = [pair for pair, link in cluster.network.links.items() if link.cuts]
        cluster.network.repair()
        cluster.access.repair()
        cluster.connections.quality = ConnectionEvents()
        for center, host in cluster.centers.items():
            cluster.correct_list(center)
            host.step_crashes.clear()
            host.disk.delay_s, host.disk.fails = 0.0, False
            host.disk.speed = DiskSpeed()
            if host.paused:
                host.resume()
        cluster.connections.mended(pairs)
        for center in cluster.centers:
            self._scheduler.after(0.0, cluster.start, center)
        for process in (*cluster.servers.values(), *cluster.clients.values()):
            process.start()
        cluster.check_reach()


class _Phases:
    """The phases of one scenario.

    Attributes:
        leader_after_s: see `Outcome`.
    """

    def __init__(self, world: World) -> None:
        self.leader_after_s: float | None = None
        self._world = world
        self._scheduler = world.scheduler
        self._cluster = Cluster(world)

    def run(self) -> None:
        """Play all phases.

        Raises:
            Violation: an invariant does not hold.
        """
        scenario, world, cluster = self._world.scenario, self._world, self._cluster
        faults = FaultInjector(cluster)
        self._start()
        faults.schedule()
        self._scheduler.run(scenario.safety_s)
        faults.end_all()
        began_s = world.now_s
        if cluster.operator.new_list is not None:
            text = "the list is not changed"
            self._await(lambda: cluster.operator.new_list is None, LIST_CHANGED_S, "L1", text)
            began_s = world.now_s
        self._await(cluster.has_leader, LEADER_S, "L1", "no leader that all follow")
        self.leader_after_s = world.now_s - began_s
        if scenario.keyed:
            cluster.key_owners.await_calm()
        if scenario.servers + scenario.clients:
            text = "the map or the clients lack a running server"
            self._await(cluster.is_up_to_date, UP_TO_DATE_S, "I9", text)
            for check in world.checkers.recovered:
                check(cluster.running_servers(), world.history.newest)
        if len(world.voters.ids) > 2 and scenario.cut_off:
            self._cut_follower_off()
        if len(world.voters.ids) > 2 and scenario.join:
            self._restart_follower()
        for check in world.checkers.scenario_ended:
            check()

    def _start(self) -> None:
        rng, cluster = self._world.rng, self._cluster
        for center in cluster.centers:
            self._scheduler.at(rng.uniform(0.0, START_SPREAD_S), cluster.start, center)
        for process in (*cluster.servers.values(), *cluster.clients.values()):
            self._scheduler.at(rng.uniform(0.0, 2 * START_SPREAD_S), process.start)

    def _await(
        self, condition: Callable[[], bool], limit_s: float, invariant: str, text: str
    ) -> None:
        """Run until `condition` holds.

        Raises:
            Violation: of `invariant`, if it does not within `limit_s`.
        """

        def look() -> None:
            if condition():
                self._scheduler.halted = True

        if condition():
            return
        self._world.on_change = look
        holds = self._scheduler.run(self._world.now_s + limit_s)
        self._world.on_change = lambda: None
        if not holds:
            states = " ".join(
                f"{each.id}={each.state.name}/{each.snapshot.leader}@{each.snapshot.stamp}"
                for each in self._cluster.centers.values()
            )
            raise Violation(invariant, f"{text} after {limit_s} s: {states}")

    def _leader_and_follower(self) -> tuple[CenterHost, CenterHost]:
        """Return the leader and one follower, drawn at random, once all is calm."""
        self._scheduler.run(self._world.now_s + IN_FLIGHT_S)
        self._await(self._cluster.has_leader, LEADER_S, "L1", "no leader that all follow")
        leader = self._cluster.leader()
        assert leader is not None
        centers = [self._cluster.centers[each] for each in self._world.voters.ids]
        return leader, self._world.rng.choice([each for each in centers if each is not leader])

    def _cut_follower_off(self) -> None:
        """L2: a follower that is cut off and returns changes no leader."""
        world, cluster = self._world, self._cluster
        leader, follower = self._leader_and_follower()
        epoch = leader.epoch
        pairs = [pair for pair in cluster.network.links if follower.id in pair]
        world.log("fault", f"center {follower.id} is cut off")
        cluster.cut(pairs)
        self._scheduler.run(world.now_s + world.rng.uniform(0.2, 2.0))
        world.log("fault", f"center {follower.id} is back")
        cluster.mend(pairs)
        self._scheduler.run(world.now_s + RETURN_S)
        if leader.state is not State.LEADING or leader.epoch != epoch:
            text = f"center {leader.id} leads no more after center {follower.id} was cut off"
            raise Violation("L2", text)
        text = f"center {follower.id} does not follow again"
        self._await(cluster.has_leader, LEADER_S, "L2", text)

    def _restart_follower(self) -> None:
        """L3: a restarted follower follows after one exchange of messages."""
        world, cluster = self._world, self._cluster
        leader, follower = self._leader_and_follower()
        epoch = leader.epoch
        cluster.end(follower.id, lands=False)
        self._scheduler.run(world.now_s + world.rng.uniform(0.01, 0.3))
        cluster.start(follower.id)
        text = f"center {follower.id} does not follow"
        self._await(lambda: follower.state is State.FOLLOWING, FOLLOW_S, "L3", text)
        if follower.snapshot.leader != leader.id or leader.epoch != epoch:
            raise Violation("L3", f"center {follower.id} changed the leader when it joined")
