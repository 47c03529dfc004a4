"""A simulated center: the production `Node` and `CenterService` in a process that may crash.

The center's own code decides every answer. Simulated are the transport, which passes requests and
responses as objects, and the threads: the handlers, the node and the waiting clients take turns in
one thread, so no queue between them is ever full.
"""

from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any, assert_never

from center.core.events import (
    Action,
    AskForList,
    Dial,
    DialOutcome,
    DialResult,
    Event,
    ListAnswer,
    Log,
    MapCommitted,
    Message,
    Persist,
    Persisted,
    PersistFailed,
    Plan,
    PlanJob,
    Planned,
    RoleChanged,
    Send,
    ServerGoodbye,
    ServerReport,
    Tick,
)
from center.core.forwarding import servers_in
from center.core.map_maker import MapJob
from center.core.map_state import MapState
from center.core.messages import (
    Acceptance,
    Alive,
    Body,
    Confirmation,
    Forward,
    PatchesRefused,
    Ping,
    Pong,
    Put,
    PutPatches,
    Report,
    State,
    Stored,
)
from center.core.node import Node
from center.core.record import NO_STAMP, MapRecord, Record, Stamp, Voters
from center.monitoring.figures import Figures
from center.serving.long_polls import WaitingClients
from center.serving.parts import Parts
from center.serving.served_snapshot import ServedSnapshot
from center.serving.service import CenterService
from sim.checker import PlannedMap, Violation, decoded_map
from sim.disk import Disk
from sim.scenario import Moment, StepCrash
from sim.world import Network, World, brief, client_addresses_of, list_text

__all__ = ["CenterHost", "Reply"]

NEVER_S = float("inf")
LIST_REQUEST_S = 1.0
"""A center asks the client port of a silent center for its list; simulated ones never answer."""
ROUNDING_S = 1e-9
"""Ticks come this much after their deadline, so that rounding makes none too early."""

Reply = Callable[[Any, str], object]
"""Takes the response to a call and "", or None and an error."""


class _Call:
    """A call to a center, with what its handlers use of `ServerController` and `Deferred`."""

    def __init__(
        self, center: CenterHost, caller: str, reply: Reply, on_lost: Callable[[], object]
    ) -> None:
        self.peer = caller
        self.identities = ()
        self.on_lost = on_lost
        self.on_close: Callable[[], object] = lambda: None
        self._center = center
        self._node = center.node
        self._reply = reply

    def defer(self) -> _Call:
        self._center.deferred_calls[self] = None
        return self

    def reply(self, response: Any) -> bool:
        self._center.deferred_calls.pop(self, None)
        self._reply(response, "")
        return True

    def fail(self, error: str) -> None:
        self._reply(None, error)

    def on_cancel(self, hook: Callable[[], object]) -> None:
        """Simulated clients cancel no call."""

    def on_disconnect(self, key: str, hook: Callable[[], object]) -> bool:
        if self._center.node is not self._node:  # the center crashed when it handled the call
            self.on_lost()
            return False
        self.on_close = hook
        self._center.reporters[key] = self
        return True


class CenterHost:
    """One center: a disk that stays, and a process that handles events.

    Carries out the actions of the production `Node`, and informs the checkers.

    Attributes:
        id: of the center.
        disk: outlives the process.
        node: None while the process is down.
        state: the last one that the node reported.
        epoch: of its last leadership.
        snapshot: what the service answers from.
        reporters: by server address, the last report on each open connection.
        deferred_calls: the calls of waiting clients.
        step_crashes: faults that wait for a protocol step, each with a function that applies it.
        dial: connects to a server's port.
        ended_s: when the last process ended.
        right_list: the list that the center should have; None: it should not run.
        list_file: the list that the next process starts with; not `right_list` after a mistake.
        list_in_use: the list of the present process, or of the last one.
        previous_list: the one before `right_list`; None: none.
        new_cluster: the next process is started with --new-cluster.
    """

    def __init__(self, center: int, world: World, network: Network) -> None:
        scenario = world.scenario
        self.id = center
        self.name = f"center {center}"
        self.node: Node | None = None
        self.state = State.LOOKING
        self.epoch = 0
        self.list_file = self.list_in_use = world.voters
        self.right_list: Voters | None = world.voters if center in world.voters.ids else None
        self.previous_list: Voters | None = None
        self.new_cluster = False
        self.snapshot = ServedSnapshot(client_addresses_of(self.list_file))
        self.reporters: dict[str, _Call] = {}
        self.deferred_calls: dict[_Call, None] = {}
        self.step_crashes: list[tuple[StepCrash, Callable[[StepCrash], object]]] = []
        self.dial: Callable[[CenterHost, Dial], object] = lambda host, dial: None
        self.ended_s = -NEVER_S
        self._world = world
        self._network = network
        self._rng = Random(f"{scenario.seed} center {center}")
        self._plan_rng = Random(f"{scenario.seed} planning {center}")
        self._rate, self._offset_s = scenario.clocks[center - 1]
        damage_rng = Random(f"{scenario.seed} damage {center}")
        self.disk = Disk(world.scheduler, scenario.disk, self._rng, self._on_written, damage_rng)
        self._inbox: list[tuple[Callable[..., object], tuple[Any, ...]]] | None = None
        self._planned: dict[Stamp, MapRecord] = {}
        self._tick_s = NEVER_S
        self._start_service()

    # The process ----------------------------------------------------------------------------

    @property
    def paused(self) -> bool:
        """Whether the process is suspended."""
        return self._inbox is not None

    @property
    def runs(self) -> bool:
        """Whether the process is there and not suspended."""
        return self.node is not None and self._inbox is None

    @property
    def has_state(self) -> bool:
        """Whether the center should run, and its disk has all that it stated under its list.

        False while it has a wrong list: its disk is emptied when that is corrected.
        """
        record, voters = self.disk.record, self.right_list
        fits = voters is not None and record is not None and record.fits(voters)
        return fits and self.list_file is voters and not self.disk.lost_state

    def local_s(self) -> float:
        """Return the time of the center's own clock."""
        return self._world.scheduler.now_s * self._rate + self._offset_s

    def set_list(self, voters: Voters) -> None:
        """Write another list into the center's file; the next process uses it."""
        self.previous_list, self.right_list, self.list_file = self.right_list, voters, voters

    def start(self) -> bool:
        """Start the process; return False if its disk was written under a newer list."""
        world = self._world
        record = self.disk.record
        if record is not None and not record.fits(self.list_file):
            world.log(self.name, f"refuses to start with the list {list_text(self.list_file)}")
            return False
        loaded = self.disk.start_process()
        self.list_in_use = self.list_file
        node = self.node = Node(
            self.id,
            self.list_file,
            loaded.record,
            self.local_s(),
            rng=Random(self._rng.getrandbits(64)),
            planner=lambda: world.new_planner(self.local_s),
            timing=world.timing_of(self.id),
            new_cluster=self.new_cluster,
            damaged=bool(loaded.damaged),
        )
        self.state = State.LOOKING
        self.snapshot = ServedSnapshot(
            client_addresses_of(self.list_in_use), parts=Parts(whole_servers_max=0)
        )
        self._start_service()
        self._inbox = None
        self._tick_s = NEVER_S
        world.log(self.name, f"starts with {brief(self.disk.record)}")
        served = node.served
        for check in world.checkers.center_started:
            check(self.id, NO_STAMP if served is None else served.stamp)
        if served is not None:
            self._serve(served)
        self.submit(Tick())
        return True

    def end(self, *, lands: bool, stopping: bool = False) -> None:
        """End the process; see `Disk.end_process`."""
        self.node = None
        self.ended_s = self._world.now_s
        self._inbox = None
        self.step_crashes.clear()
        self._world.leaders.pop(self.id, None)
        calls, self.deferred_calls = self.deferred_calls, {}
        reporters, self.reporters = self.reporters, {}
        for call in calls:
            call.fail("connection closed")
        for call in reporters.values():
            call.on_lost()
        self.disk.end_process(lands, stopping=stopping)

    def pause(self) -> None:
        """Suspend the process; events wait."""
        if self.runs:
            self._inbox = []

    def resume(self) -> None:
        """Let the process continue with the events that have arrived."""
        waiting, self._inbox = self._inbox, None
        node = self.node
        for job, given in waiting or ():
            job(*given)
        if node is not None and node is self.node:
            self._step(node, Tick())

    def run_when_awake(self, job: Callable[..., object], *given: Any) -> None:
        """Run a job of the process now or when it continues; never if it has ended."""
        if self._inbox is not None:
            self._inbox.append((job, given))
        elif self.node is not None:
            job(*given)

    # Servers and clients --------------------------------------------------------------------

    def _start_service(self) -> None:
        scheduler, timing = self._world.scheduler, self._world.timing
        self._waiting = WaitingClients(lambda: self.snapshot)
        self._waiting_due_s = NEVER_S
        figures = Figures(timing.expire_s)
        self._service = CenterService(
            lambda: self.snapshot, self._waiting, self, figures, lambda: scheduler.now_s
        )

    def call(
        self,
        caller: str,
        method: str,
        request: Any,
        reply: Reply,
        on_lost: Callable[[], object] = lambda: None,
    ) -> None:
        """Have the service handle a call.

        Args:
            caller: name of the server or client.
            method: of `CenterService`.
            request: its message.
            reply: called with the response, now or later.
            on_lost: called if this center ends before a server whose report it has accepted.
        """
        handler = getattr(self._service, method)
        if method in ("report", "goodbye", "pull"):
            response = handler(request, _Call(self, caller, reply, on_lost))
        else:
            response = handler(request)
        if response is not None:
            reply(response, "")
        elif method == "pull":
            self._check_waiting()
        self._arm_waiting()

    def give_way(self) -> None:
        """Do nothing: a simulated center has one thread."""

    def note_reporter(self, address: str, peer: str) -> None:
        """Do nothing: simulated servers have one address each."""

    def send_status(self, deferred: object) -> bool:
        """Return False: no simulated process asks for the status."""
        return False

    def _snapshot_changed(self) -> None:
        self._waiting.snapshot_changed(self._world.now_s)
        self._check_waiting()
        self._arm_waiting()

    def _check_waiting(self) -> None:
        if (record := self.snapshot.record) is not None:
            served = decoded_map(record.payload)
            for poll in self._waiting.polls():
                for check in self._world.checkers.client_waits:
                    check(self.id, poll.service, poll.stamp, served)

    def _arm_waiting(self) -> None:
        """Have the waiting clients answered when the next of them is due."""
        due_s = self._waiting.next_deadline_s()
        if due_s < self._waiting_due_s:
            self._waiting_due_s = due_s
            self._world.scheduler.at(due_s, self._answer_waiting, self._waiting, due_s)

    def _answer_waiting(self, waiting: WaitingClients, due_s: float) -> None:
        if self.node is None or waiting is not self._waiting or due_s != self._waiting_due_s:
            return
        self._waiting_due_s = NEVER_S
        waiting.tick(self._world.now_s)
        self._arm_waiting()

    # Events ---------------------------------------------------------------------------------

    def deliver(self, sender: int, incarnation: int, body: Body) -> None:
        """Pass a message of another center to the node."""
        if self._world.trace is not None and self.node is not None:
            self._world.log(self.name, f"< {sender} {brief(body)}")
        self.submit(Message(sender, incarnation, body))

    def submit(self, event: Event) -> bool:
        """Pass an event to the node, now or when the process continues."""
        node = self.node
        if node is None:
            return True
        if self._inbox is not None:
            self._inbox.append((self._step_same, (node, event)))
        else:
            self._step(node, event)
        return True

    def _step_same(self, node: Node, event: Event) -> None:
        """Pass an event to the node unless its process has ended meanwhile."""
        if node is self.node:
            self._step(node, event)

    def _step(self, node: Node, event: Event) -> None:
        _check_event(self._world, self, event)
        actions = node.step(event, self.local_s())
        if self.step_crashes and actions:
            crash = self._next_crash(Moment.STEP)
            if crash is None and any(isinstance(each, Persist) for each in actions):
                crash = self._next_crash(Moment.PERSIST)
            if crash is not None:
                fault, apply = crash
                self._do(node, actions[: round(fault.keep * len(actions))])
                apply(fault)
                return
        self._do(node, actions)
        if self.state is State.LEADING:
            self._check_lease()
        self._arm_tick(node)

    def _next_crash(self, moment: Moment) -> tuple[StepCrash, Callable[[StepCrash], object]] | None:
        """Count a step; return the crash that is to follow it, if any."""
        for index, (fault, apply) in enumerate(self.step_crashes):
            if fault.moment is moment:
                if fault.nth <= 1:
                    return fault, apply
                self.step_crashes[index] = (replace(fault, nth=fault.nth - 1), apply)
        return None

    # Time -----------------------------------------------------------------------------------

    def _arm_tick(self, node: Node) -> None:
        due_s = (node.next_deadline_s() - self._offset_s) / self._rate + ROUNDING_S
        if due_s < self._tick_s:
            self._tick_s = due_s
            self._world.scheduler.at(due_s, self._tick, node, due_s)

    def _tick(self, node: Node, due_s: float) -> None:
        if node is not self.node or due_s != self._tick_s:
            return
        self._tick_s = NEVER_S
        if self._inbox is not None:
            return
        if self.local_s() >= node.next_deadline_s():
            self._step(node, Tick())
        else:
            self._arm_tick(node)

    # Actions --------------------------------------------------------------------------------

    def _do(self, node: Node, actions: list[Action]) -> None:
        for action in actions:
            match action:
                case Send(to, message):
                    self._send(node, to, message)
                case Persist(_, record):
                    self._persist(node, action, record)
                case Plan(token, job):
                    self._plan(node, token, job)
                case MapCommitted(record):
                    self._commit(record)
                case RoleChanged(state, leader, epoch):
                    self._change_role(node, state, leader, epoch)
                case Dial():
                    self.dial(self, action)
                case AskForList(peer):
                    self._world.scheduler.after(
                        LIST_REQUEST_S,
                        self.run_when_awake,
                        self._step_same,
                        node,
                        ListAnswer(peer, None),
                    )
                case Log(_, text):
                    self._world.log(self.name, f"# {text}")
                case _:
                    assert_never(action)

    def _send(self, node: Node, to: int, message: Body) -> None:
        world = self._world
        checkers = world.checkers
        for check in checkers.message_sent:
            check(self.id, self.list_in_use, message)
        for check in checkers.message_addressed:
            check(self.id, to, message)
        if isinstance(message, Ping):
            for check in checkers.ping_sent:
                check(self.id, message.epoch, message.sequence, self.local_s())
        elif isinstance(message, Confirmation):
            for check in checkers.promise_requested:
                check(self.id, message.epoch, to, self.local_s(), world.now_s)
        elif isinstance(message, Stored | Pong):
            for check in checkers.leader_answered:
                check(self.id, message.epoch)
        elif isinstance(message, Put):
            self._check_map(message.map)
        elif isinstance(message, PutPatches):
            self._check_map(self._planned[message.patches[-1].stamp])
        elif isinstance(message, PatchesRefused):  # the whole map that follows would hide it
            raise Violation("I3", f"center {self.id} has another map {message.stamp} than {to}")
        arrives = self._network.send(self.id, to, node.incarnation, message)
        if world.trace is not None:
            world.log(self.name, f"> {to} {brief(message)}{'' if arrives else ' LOST'}")

    def _persist(self, node: Node, persist: Persist, record: Record) -> None:
        if record.map is not None:
            self._check_map(record.map)
        if self._world.trace is not None:
            self._world.log(self.name, f"writes {persist.token}: {brief(record)}")
        self.disk.write(persist, lambda event: self._write_ended(node, event))

    def _plan(self, node: Node, token: tuple[int, int], job: PlanJob) -> None:
        """Plan now, and pass the result to the node later, when much may have changed."""
        world = self._world
        made = job.run()
        if made.map is not None and isinstance(job, MapJob):
            self._planned[made.map.stamp] = made.map
            previous = MapState() if job.parent is None else job.parent.state()
            planned = PlannedMap(
                previous.whole(), decoded_map(made.map.payload), node.may_claim(self.local_s())
            )
            for check in world.checkers.map_planned:
                check(self.id, planned, world.now_s)
        event = Planned(token, made)
        took_s = world.scenario.planning_s * self._plan_rng.random()
        world.scheduler.after(took_s, self.run_when_awake, self._step_same, node, event)

    def _check_map(self, record: MapRecord) -> None:
        """Inform the checkers of a new map, which its leader writes and sends in one step."""
        world = self._world
        if world.history.add(record):
            for check in world.checkers.map_created:
                check(self.id, record, world.now_s)

    def _on_written(self, record: Record) -> None:
        for check in self._world.checkers.record_written:
            check(self.id, record)

    def _write_ended(self, node: Node, event: Persisted | PersistFailed) -> None:
        if self._world.trace is not None:
            self._world.log(self.name, brief(event))
        if node is not self.node:
            return
        if self.step_crashes and self._inbox is None:
            crash = self._next_crash(Moment.DURABLE)
            if crash is not None:
                fault, apply = crash
                apply(fault)
                return
        self.submit(event)

    def _commit(self, record: MapRecord) -> None:
        world = self._world
        world.log(self.name, f"serves {record.stamp}")
        for check in world.checkers.map_served:
            check(self.id, record, world.now_s)
        world.history.add_commit(record)
        self._serve(record)
        world.on_change()

    def _serve(self, record: MapRecord) -> None:
        self.snapshot = self.snapshot.with_map(record)
        self._snapshot_changed()

    def _change_role(self, node: Node, state: State, leader: int | None, epoch: int) -> None:
        world = self._world
        self.state = state
        self.snapshot = replace(self.snapshot, state=state, leader=leader)
        world.log(self.name, f"is {state.name} leader={leader} epoch={epoch}")
        if state is State.LEADING:
            self.epoch = epoch
            world.leaders[self.id] = self.has_lease
            for check in world.checkers.leadership_began:
                check(self.id, node.incarnation, epoch, self.list_in_use, world.now_s)
        else:
            world.leaders.pop(self.id, None)
        self._snapshot_changed()
        world.on_change()

    def has_lease(self) -> bool:
        """Return whether the node would answer as leader now."""
        return self.node is not None and self.node.may_claim(self.local_s())

    def _check_lease(self) -> None:
        """Have the checkers judge the lease of a leader that has one."""
        if not self.has_lease():
            return
        world = self._world
        for check in world.checkers.lease_used:
            check(self.id, self.epoch, self.local_s(), world.now_s)
        if len(world.leaders) > 1:
            leaders = tuple(each for each, has_lease in world.leaders.items() if has_lease())
            if len(leaders) > 1:
                for check in world.checkers.leases_overlap:
                    check(leaders, world.now_s)


def _check_event(world: World, host: CenterHost, event: Event) -> None:
    """Inform the checkers of what the center learns by an event."""
    checkers = world.checkers
    match event:
        case Message(sender, incarnation, body):
            for check in checkers.message_received:
                check(host.id, sender, incarnation)
            if isinstance(body, Pong):
                for check in checkers.pong_received:
                    check(host.id, sender, body.epoch, body.sequence)
            elif isinstance(body, Acceptance):
                for check in checkers.promise_received:
                    check(host.id, sender, body.epoch)
            elif isinstance(body, Forward) and host.state is State.LEADING:
                for report in body.reports:
                    _check_report(world, host, report)
            elif isinstance(body, Alive) and host.state is State.LEADING:
                for address, *_ in servers_in(body):
                    for check in checkers.server_alive:
                        check(address, host.epoch, world.now_s)
        case Tick():
            pass
        case ServerReport(report) if host.state is State.LEADING:
            _check_report(world, host, report)
        case ServerGoodbye(address, session):
            for check in checkers.server_ended:
                check(address, session, True)
        case DialResult(address, DialOutcome.REFUSED, session):
            for check in checkers.server_ended:
                check(address, session, False)
        case _:
            pass


def _check_report(world: World, host: CenterHost, report: Report) -> None:
    assert host.node is not None
    leader = host.node._role.leader_state  # noqa: SLF001 - the checkers know nothing of serials
    if world.scenario.keyed and leader and leader.members.is_overtaken(report, host.local_s()):
        return  # It is no sign of life.
    for check in world.checkers.server_reported:
        check(report.address, report.session, host.epoch, world.now_s)
