"""Simulated servers and clients, and the network between them and the centers.

A server is driven by the production `Reporter`, a client by the production `MapCache`. They send
the requests of `evrpc.Center` and read its responses as in production.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, assert_never

from center.core.events import Dial, DialOutcome, DialResult
from libevrpc.cluster.centers import Failed, Note, PersistRecord
from libevrpc.cluster.mapcache import (
    CacheAction,
    DialServers,
    MapAdopted,
    MapCache,
    Pull,
    pull_answer,
)
from libevrpc.cluster.reporting import (
    Accepted,
    AskPlaces,
    GoodbyeDone,
    Registered,
    ReportAction,
    Reporter,
    SendGoodbye,
    SendReport,
    Unregistered,
    report_answer,
)
from libevrpc.gen import center_pb2
from sim.centers import CenterHost, Reply
from sim.scenario import PULL_POLICY
from sim.world import SECOND_SERVICE, SERVICE, Scheduler, World, client_addresses_of

__all__ = ["AccessNetwork", "ClientHost", "ServerHost"]

DELAY_S = 0.0005
"""Shortest delay of a message; the longest is twice this."""
TAIL_SHARE = 0.1
CONNECTION_END_S = 0.001
"""One end of a connection notices after this time that the other one has ended."""
DIAL_S = 0.001
DIAL_TIMEOUT_S = 0.5
NEVER_S = float("inf")


class AccessNetwork:
    """Carries calls of servers and clients to centers, and the responses back.

    Attributes:
        loss: 0..1, share of the requests and of the responses that are lost.
        tail_s: a tenth of them take up to this much longer.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        centers: Mapping[str, CenterHost],
        rng: Random,
        *,
        loss: float,
        tail_s: float,
    ) -> None:
        self.loss = loss
        self.tail_s = tail_s
        self._scheduler = scheduler
        self._centers = centers
        self._rng = rng
        self._cuts: dict[tuple[str, int], int] = {}

    def cut(self, processes: Iterable[str], centers: Iterable[int]) -> None:
        """Cut servers and clients off from centers."""
        self._count_cuts(processes, centers, 1)

    def mend(self, processes: Iterable[str], centers: Iterable[int]) -> None:
        """End one cut."""
        self._count_cuts(processes, centers, -1)

    def _count_cuts(self, processes: Iterable[str], centers: Iterable[int], by: int) -> None:
        centers = tuple(centers)
        for process in processes:
            for center in centers:
                self._cuts[process, center] = self._cuts.get((process, center), 0) + by

    def repair(self) -> None:
        """End all cuts, and lose and delay nothing from now on."""
        self._cuts.clear()
        self.loss = self.tail_s = 0.0

    def is_open(self, process: str, center: int) -> bool:
        """Return whether messages between a process and a center can arrive."""
        return self._cuts.get((process, center), 0) <= 0

    def _arrives(self, process: str, center: int) -> bool:
        lost = bool(self.loss) and self._rng.random() < self.loss
        return self.is_open(process, center) and not lost

    def _delay_s(self) -> float:
        delay_s = DELAY_S * (1.0 + self._rng.random())
        if self.tail_s and self._rng.random() < TAIL_SHARE:
            delay_s += self.tail_s * self._rng.random()
        return delay_s

    def call(
        self,
        caller: str,
        address: str,
        method: str,
        request: Any,
        reply: Reply,
        on_lost: Callable[[], object] = lambda: None,
    ) -> None:
        """Call a method of the center at `address`; `reply` is not called if a message is lost.

        `on_lost` is called if the center ends after it has accepted a report.
        """
        center = self._centers[address]

        def send_back(response: Any, error: str) -> None:
            if self._arrives(caller, center.id):
                self._scheduler.after(self._delay_s(), reply, response, error)

        def arrive() -> None:
            if center.node is None:
                send_back(None, "refused")
            else:
                lost = partial(self.notice_end, caller, center.id, on_lost)
                center.run_when_awake(center.call, caller, method, request, send_back, lost)

        if self._arrives(caller, center.id):
            self._scheduler.after(self._delay_s(), arrive)

    def notice_end(self, process: str, center: int, job: Callable[[], object]) -> None:
        """Run `job` when one end of a connection notices that the other has ended.

        If the network is cut it never does.
        """
        if self.is_open(process, center):
            self._scheduler.after(CONNECTION_END_S, job)


class _Process(ABC):
    """A process that may end and start again, with a timer."""

    def __init__(self, name: str, world: World, access: AccessNetwork) -> None:
        self.name = name
        self.running = False
        self.starts = 0
        self.record: bytes | None = None
        self.world = world
        self.access = access
        self.rng = Random(f"{world.scenario.seed} {name}")
        self._tick_s = NEVER_S

    @abstractmethod
    def start(self) -> None:
        """Start the process if it is down."""

    def begin(self) -> None:
        self.starts += 1
        self.running = True
        self._tick_s = NEVER_S

    def unless_ended(self, job: Callable[..., object]) -> Callable[..., object]:
        """Return a function that calls `job` while the present process runs."""
        starts = self.starts

        def guarded(*given: Any) -> None:
            if self.running and self.starts == starts:
                self.when_awake(job, *given)

        return guarded

    def when_awake(self, job: Callable[..., object], *given: Any) -> None:
        """Run a job now; a process that can be frozen may put it off."""
        job(*given)

    def arm(self, due_s: float, tick: Callable[[], object]) -> None:
        """Call `tick` at `due_s`, unless an earlier call is armed."""
        if due_s < self._tick_s:
            self._tick_s = due_s
            self.world.scheduler.at(due_s, self._tick, self.starts, due_s, tick)

    def _tick(self, starts: int, due_s: float, tick: Callable[[], object]) -> None:
        if self.running and starts == self.starts and due_s == self._tick_s:
            self._tick_s = NEVER_S
            self.when_awake(tick)


class ServerHost(_Process):
    """A server; its name is its address."""

    def __init__(
        self, number: int, world: World, access: AccessNetwork, centers: Mapping[int, CenterHost]
    ) -> None:
        super().__init__(f"10.2.0.{number}:7000", world, access)
        self.services = (SERVICE, SECOND_SERVICE) if number % 2 == 0 else (SERVICE,)
        self._centers = centers
        self.reporter: Reporter | None = None
        self._leaving = False

    @property
    def session(self) -> str:
        """Name of the present process."""
        return f"session {self.starts}"

    def start(self) -> None:
        """Start the process with its stored centers; one that is leaving ends at once."""
        if self.running and not self._leaving:
            return
        if self.running:
            self.end()
        self._leaving = False
        self.begin()
        self.world.log(self.name, "starts")
        centers = tuple(client_addresses_of(self.world.voters).values())
        self.reporter = Reporter(centers, self.rng, None, self.record)
        self._do(self.reporter.start(self.world.now_s))

    def crash(self) -> None:
        """End the process; the centers notice that its connections close."""
        if self.running:
            self.world.log(self.name, "crashes")
            self.end()

    def end(self) -> None:
        """End the process and close its connections."""
        self.running = False
        for center in self._centers.values():
            report = center.reporters.pop(self.name, None)
            if report is not None:
                self.access.notice_end(self.name, center.id, report.on_close)

    def leave(self) -> None:
        """Say goodbye to a center; the process ends after that."""
        if self.running and self.reporter is not None:
            self.world.log(self.name, "leaves")
            self._leaving = True
            self._do(self.reporter.goodbye(self.world.now_s))

    def answer_dial(self, center: CenterHost, dial: Dial) -> None:
        """Accept or refuse a connection of a center to this server's port."""
        scheduler = self.world.scheduler
        if not self.access.is_open(self.name, center.id):
            timeout = DialResult(dial.address, DialOutcome.TIMEOUT, dial.session)
            scheduler.after(DIAL_TIMEOUT_S, center.submit, timeout)
            return
        listens = self.running and dial.address == self.name
        outcome = DialOutcome.ACCEPTED if listens else DialOutcome.REFUSED
        scheduler.after(DIAL_S, center.submit, DialResult(dial.address, outcome, dial.session))

    def _do(self, actions: list[ReportAction]) -> None:
        for action in actions:
            match action:
                case SendReport(number, center):
                    self._call(number, center, "report", self.report())
                case AskPlaces(number, center):
                    request = center_pb2.PlacesRequest(address=self.name)
                    self._call(number, center, "places", request)
                case SendGoodbye(number, center):
                    goodbye = center_pb2.GoodbyeRequest(address=self.name, session=self.session)
                    self._call(number, center, "goodbye", goodbye)
                case PersistRecord(record):
                    self.record = record
                case GoodbyeDone(accepted):
                    self.world.log(self.name, f"has left accepted={accepted}")
                    self.end()
                case Note(text):
                    self.world.log(self.name, f"# {text}")
                case Registered() | Unregistered():
                    pass  # only for a server's log
                case _:
                    assert_never(action)
        if self.running and self.reporter is not None:
            self.arm(self.reporter.next_deadline_s(), self._on_tick)

    def report_now(self) -> None:
        """Send an extra report, unless a request is under way."""
        assert self.reporter is not None
        self._do(self.reporter.lost(self.reporter.centers.current, self.world.now_s))

    def report(self) -> center_pb2.ReportRequest:
        """Return the next report."""
        assert self.reporter is not None
        epoch, version = self.reporter.stamp
        return center_pb2.ReportRequest(
            address=self.name,
            services=self.services,
            load=round(self.rng.random(), 2),
            session=self.session,
            cluster_id=self.reporter.cluster_id,
            epoch=epoch,
            version=version,
        )

    def _on_tick(self) -> None:
        assert self.reporter is not None
        self._do(self.reporter.tick(self.world.now_s))

    def _call(self, number: int, center: str, method: str, request: Any) -> None:
        def take(response: Any, error: str) -> None:
            assert self.reporter is not None
            answer = Failed(error) if response is None else report_answer(response)
            if isinstance(answer, Accepted):
                # Without this, a server reports more often until the map has it. The recorded seeds
                # were found with regular reports, and depend on their times.
                answer = replace(answer, in_map=True)
            self._do(self.reporter.answered(number, answer, self.world.now_s))

        def on_lost() -> None:
            assert self.reporter is not None
            self._do(self.reporter.lost(center, self.world.now_s))

        self.access.call(
            self.name,
            center,
            method,
            request,
            self.unless_ended(take),
            self.unless_ended(on_lost),
        )


class ClientHost(_Process):
    """A client that balances over the servers of one service."""

    def __init__(
        self, number: int, world: World, access: AccessNetwork, servers: Collection[ServerHost]
    ) -> None:
        super().__init__(f"client {number}", world, access)
        self.cache: MapCache | None = None
        self.service = SECOND_SERVICE if number % 2 == 0 else SERVICE
        self._servers = servers
        self._checked: tuple[object, object] = (None, None)

    def start(self) -> None:
        """Start the process with its stored map."""
        if self.running:
            return
        self.begin()
        centers = tuple(client_addresses_of(self.world.voters).values())
        self.cache = MapCache(centers, self.rng, PULL_POLICY, self.record)
        self.world.log(self.name, "starts")
        for check in self.world.checkers.client_started:
            check(self.name, self.cache.map)
        self._checked = (None, None)
        self._do(self.cache.start(self.world.now_s))

    def crash(self) -> None:
        """End the process."""
        self.running = False
        self.world.log(self.name, "crashes")

    def _do(self, actions: list[CacheAction]) -> None:
        assert self.cache is not None
        for action in actions:
            match action:
                case Pull():
                    self._pull(action)
                case PersistRecord(record):
                    self.record = record
                case MapAdopted(adopted):
                    self.world.log(self.name, f"balances over {adopted.stamp}")
                case DialServers(servers):
                    accepted = any(each.running and each.name in servers for each in self._servers)
                    dialled = self.unless_ended(partial(self._dialled, accepted))
                    self.world.scheduler.after(DIAL_S, dialled)
                case Note(text):
                    self.world.log(self.name, f"# {text}")
                case _:
                    assert_never(action)
        cache = self.cache
        if cache.map is not self._checked[0] or cache.usable is not self._checked[1]:
            self._checked = (cache.map, cache.usable)
            for check in self.world.checkers.client_map_changed:
                check(self.name, cache.map, cache.usable)
            self.world.on_change()
        self.arm(cache.next_deadline_s(), self._on_tick)

    def _on_tick(self) -> None:
        assert self.cache is not None
        self._do(self.cache.tick(self.world.now_s))

    def _dialled(self, accepted: bool) -> None:
        assert self.cache is not None
        self._do(self.cache.dialled(accepted, self.world.now_s))

    def _pull(self, pull: Pull) -> None:
        request = pull.request(self.name, self.service)

        def take(response: Any, error: str) -> None:
            assert self.cache is not None
            answer = Failed(error) if response is None else pull_answer(response, pull.held)
            self._do(self.cache.answered(pull.number, answer, self.world.now_s))

        self.access.call(self.name, pull.center, "pull", request, self.unless_ended(take))
