"""The service `evrpc.Center`: the requests of servers, clients and operators.

Every handler runs on a loop of the center's `RpcServer` and must not block. It answers from the
current `ServedSnapshot`, or passes an event to the node's thread. Clients that wait for a newer map
are answered by a thread of their own (`LongPolls`). The simulator calls the same handlers, with its
own clock and without that thread.
"""

from __future__ import annotations

import math
import queue
import threading
from array import array
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Protocol

from center.core.codec import TEXT_CHARS_MAX
from center.core.events import (
    Event,
    NewerMapSeen,
    NodeStatus,
    ServerConnectionClosed,
    ServerGoodbye,
    ServerReport,
)
from center.core.members import NAMES_SHARED_MAX, SERVERS_MAX, error_in
from center.core.messages import Report
from center.core.record import NO_STAMP, Stamp
from center.served_snapshot import ServedSnapshot
from libevrpc import Deferred, RpcError, ServerController, StatusCode
from libevrpc.clock import monotonic_s
from libevrpc.gen import center_pb2
from libevrpc.net.timers import Timer, TimerHeap
from libevrpc.observe.failures import get_logger

__all__ = [
    "CenterService",
    "Figures",
    "LongPoll",
    "LongPolls",
    "NodeHandle",
    "WaitingClients",
    "pull_response",
    "status_message",
]

log = get_logger(__name__)

WAIT_MAX_S = 60.0
"""Longest time that a client may wait for a newer map."""
MEMORY_MAX = 1 << 53
"""Largest reported memory: larger integers have no exact float."""
POLLS_MAX = 20_000
"""Most waiting clients; a further one is answered at once."""
LEADERLESS_S = 1.0
"""After this long without a leader, waiting clients are sent to other centers."""
_JOIN_S = 5.0


class NodeHandle(Protocol):
    """What the service needs of the node's thread. Thread-safe."""

    def submit(self, event: Event) -> bool:
        """Pass an event of a server to the node; return False if too many wait."""

    def note_reporter(self, address: str, peer: str) -> None:
        """Note that the server at `address` reported on the connection from `peer`."""

    def send_status(self, deferred: Deferred) -> bool:
        """Answer `deferred` with the node's status; return False if too many wait."""


# Long polls ---------------------------------------------------------------------------------------


def pull_response(snapshot: ServedSnapshot, service: str, held: Stamp) -> center_pb2.PullResponse:
    """Return the answer for a client that holds the map of `held`.

    It has the part of the map for `service` if the map is newer. `not_ready` sends the client to
    another center: this one has no leader and nothing newer.
    """
    response = center_pb2.PullResponse(centers=snapshot.centers, stale=not snapshot.has_leader)
    if snapshot.newer_than(held):
        response.map = snapshot.part(service)
    else:
        response.not_ready = not snapshot.has_leader or snapshot.map is None
    if service and snapshot.map is not None and snapshot.map.table_of(service) is None:
        response.services.extend(snapshot.services())
    return response


@dataclass(frozen=True, slots=True, eq=False)
class LongPoll:
    """A client that holds the map of `stamp` and waits for a newer one until `until_s`."""

    deferred: Deferred
    service: str
    stamp: Stamp
    until_s: float
    peer: str = ""


class WaitingClients:
    """Decides when the clients that wait for a newer map are answered, and with what.

    Pure: snapshots and `now_s` in, replies out. One thread: `center-polls` drives it in production,
    the simulator in tests.

    Args:
        snapshot: returns the current snapshot.
    """

    def __init__(self, snapshot: Callable[[], ServedSnapshot]) -> None:
        self._snapshot = snapshot
        self._waiting: dict[LongPoll, Timer] = {}
        self._timers = TimerHeap()
        self._leaderless: Timer | None = None

    def polls(self) -> list[LongPoll]:
        """Return the clients that wait. Any thread."""
        return list(self._waiting)

    def next_deadline_s(self) -> float | None:
        """Return when to run the callbacks of `pop_due` next; None: not before another call."""
        return self._timers.next_deadline_s()

    def pop_due(self, now_s: float) -> Iterator[Callable[[], object]]:
        """Yield the callbacks that answer the clients whose time is over."""
        return self._timers.pop_due(now_s)

    def add(self, poll: LongPoll) -> None:
        """Keep a client, unless the snapshot has changed since its request, or is no use to it."""
        snapshot = self._snapshot()
        useless = not snapshot.has_leader or len(self._waiting) >= POLLS_MAX
        if useless or snapshot.newer_than(poll.stamp):
            self._answer(poll)
            return
        self._waiting[poll] = self._timers.arm(poll.until_s, lambda: self._answer(poll))

    def remove(self, poll: LongPoll) -> None:
        """Forget a client that has cancelled its request."""
        timer = self._waiting.pop(poll, None)
        if timer is not None:
            self._timers.cancel(timer)

    def snapshot_changed(self, now_s: float) -> None:
        """Answer the clients for which the snapshot has a newer map.

        Without a leader for `LEADERLESS_S`, answer all: other centers may have one.
        """
        snapshot = self._snapshot()
        responses: dict[str, center_pb2.PullResponse] = {}  # equal for all clients of one service
        for poll in [each for each in self._waiting if snapshot.newer_than(each.stamp)]:
            response = responses.get(poll.service)
            if response is None:
                response = pull_response(snapshot, poll.service, poll.stamp)
                responses[poll.service] = response
            self.remove(poll)
            poll.deferred.reply(response)
        if snapshot.has_leader and self._leaderless is not None:
            self._timers.cancel(self._leaderless)
            self._leaderless = None
        elif not snapshot.has_leader and self._leaderless is None:
            self._leaderless = self._timers.arm(now_s + LEADERLESS_S, self.answer_all)

    def answer_all(self) -> None:
        """Answer every client now."""
        self._leaderless = None
        for poll in list(self._waiting):
            self._answer(poll)

    def _answer(self, poll: LongPoll) -> None:
        self.remove(poll)
        poll.deferred.reply(pull_response(self._snapshot(), poll.service, poll.stamp))


class LongPolls:
    """The thread `center-polls`, which answers the `WaitingClients`.

    Thread-safe: the methods put jobs into its queue, which is as long as there are requests.

    Args:
        snapshot: returns the current snapshot.
    """

    def __init__(self, snapshot: Callable[[], ServedSnapshot]) -> None:
        self._clients = WaitingClients(snapshot)
        self.waiting = self._clients.polls
        self._jobs: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="center-polls", daemon=True)

    def start(self) -> None:
        """Start the thread. Once."""
        self._thread.start()

    def stop(self) -> None:
        """Answer all clients and end the thread. Once, after `start`."""
        self._jobs.put(None)
        self._thread.join(_JOIN_S)

    def post(self, job: Callable[[], object]) -> None:
        """Run `job` on the thread."""
        self._jobs.put(job)

    def snapshot_changed(self) -> None:
        """Answer the clients for which the new snapshot has a newer map."""
        self._jobs.put(lambda: self._clients.snapshot_changed(monotonic_s()))

    def add(self, poll: LongPoll) -> None:
        """Answer a client once there is a newer map, or when its time is over."""
        self._jobs.put(lambda: self._clients.add(poll))

    def remove(self, poll: LongPoll) -> None:
        """Forget a client that has cancelled its request."""
        self._jobs.put(lambda: self._clients.remove(poll))

    def _run(self) -> None:
        while True:
            due_s = self._clients.next_deadline_s()
            try:
                job = self._jobs.get(
                    timeout=None if due_s is None else max(0.0, due_s - monotonic_s())
                )
                if job is None:
                    break
                self._run_job(job)
            except queue.Empty:
                pass
            for callback in self._clients.pop_due(monotonic_s()):
                self._run_job(callback)
        self._clients.answer_all()

    def _run_job(self, job: Callable[[], object]) -> None:
        try:
            job()
        except Exception:
            log.exception("answering a waiting client failed")


# Status -------------------------------------------------------------------------------------------


class Figures:
    """The figures of the servers that report to this center, for its status. Thread-safe.

    They are neither part of the map nor sent to other centers: a center of an earlier version would
    reject reports with more fields. Each value is an array of seven floats, to save memory, and
    each step is one atomic operation of a dict.

    Args:
        expiry_s: older figures are not shown: the server reports to another center by then.
    """

    def __init__(self, expiry_s: float) -> None:
        self._expiry_s = expiry_s
        self._held: dict[str, bytes] = {}

    def keep(self, address: str, report: center_pb2.ReportRequest) -> None:
        """Keep the figures of a report; servers of earlier versions send none, so no memory."""
        if not report.memory_bytes or (
            address not in self._held and len(self._held) >= SERVERS_MAX
        ):
            return
        figures = (
            monotonic_s(),
            report.cpu,
            report.qps,
            report.host_load if report.HasField("host_load") else math.nan,
            min(report.memory_bytes, MEMORY_MAX),
            report.in_flight,
            report.connections,
        )
        self._held[address] = array("d", figures).tobytes()

    def remove(self, address: str) -> None:
        """Drop the figures of a server whose connection has closed."""
        self._held.pop(address, None)

    def add_to(self, status: center_pb2.StatusResponse) -> None:
        """Add the figures to the servers of `status`, except those with invalid numbers."""
        now_s = monotonic_s()
        for server in status.servers:
            held = self._held.get(server.address)
            if held is None:
                continue
            at_s, cpu, qps, host_load, memory_bytes, in_flight, connections = array("d", held)
            if now_s - at_s >= self._expiry_s or not math.isfinite(cpu + qps):
                continue
            server.figures.cpu = cpu
            server.figures.qps = qps
            server.figures.memory_bytes = int(memory_bytes)
            server.figures.in_flight = int(in_flight)
            server.figures.connections = int(connections)
            if math.isfinite(host_load):
                server.figures.host_load = host_load


def status_message(
    status: NodeStatus, leads: bool, live: Collection[int]
) -> center_pb2.StatusResponse:
    """Convert a node's status into the response. Thread-safe.

    Args:
        status: of the node.
        leads: whether it may claim to lead.
        live: the centers that answer the leader, as listed in the served map.
    """
    message = center_pb2.StatusResponse(
        id=status.id,
        state=status.state.name,
        leader=status.leader or 0,
        epoch=status.epoch,
        version=status.version,
        uptime_s=status.uptime_s,
        cluster_id=status.cluster_id,
        leads=leads,
        map_epoch=status.stamp[0],
        waiting=status.waiting,
    )
    for center in status.centers:
        message.centers.add(
            id=center.id,
            state=center.state.name if center.state is not None else "UNKNOWN",
            address=center.address,
            leader=center.leader or 0,
            last_heard_s=-1.0 if center.last_heard_s is None else center.last_heard_s,
            heard_by_leader=center.id in live,
            trouble=center.trouble,
        )
    for server in status.servers:
        message.servers.add(
            address=server.address,
            services=server.services,
            weight=server.weight,
            state=server.state.name,
            age_s=server.age_s,
            load=server.load,
            tags=server.tags,
        )
    return message


# Handlers -----------------------------------------------------------------------------------------


class CenterService:
    """The handlers of the service. Loop threads only.

    Args:
        snapshot: returns the current snapshot.
        polls: the clients that wait.
        node: the node's thread.
        figures: the figures of the servers that report here.
        clock: returns the time by which `polls` goes.
    """

    DESCRIPTOR = center_pb2.DESCRIPTOR.services_by_name["Center"]

    def __init__(
        self,
        snapshot: Callable[[], ServedSnapshot],
        polls: LongPolls | WaitingClients,
        node: NodeHandle,
        figures: Figures,
        clock: Callable[[], float] = monotonic_s,
    ) -> None:
        self._snapshot = snapshot
        self._polls = polls
        self._node = node
        self._figures = figures
        self._clock = clock
        self._names: dict[tuple[str, ...], tuple[str, ...]] = {}  # used by all loops, atomically

    def centers(self, request: center_pb2.CentersRequest) -> center_pb2.CentersResponse:
        """Return the addresses of all centers."""
        snapshot = self._snapshot()
        return center_pb2.CentersResponse(
            not_ready=not snapshot.has_leader,
            centers=snapshot.centers,
            cluster_id=snapshot.cluster_id,
        )

    def places(self, request: center_pb2.PlacesRequest) -> center_pb2.PlacesResponse:
        """Return the centers to which a server should report."""
        snapshot = self._snapshot()
        return center_pb2.PlacesResponse(
            not_ready=not snapshot.has_leader,
            centers=snapshot.centers,
            places=snapshot.places(request.address),
        )

    def report(
        self, request: center_pb2.ReportRequest, controller: ServerController
    ) -> center_pb2.ReportResponse:
        """Take the report of a server; its first report registers it."""
        snapshot = self._snapshot()
        if not snapshot.has_leader:
            return center_pb2.ReportResponse(not_ready=True, centers=snapshot.centers)
        report = Report(
            request.address,
            self._shared(tuple(request.services)),
            request.load,
            request.weight or 1.0,
            request.draining,
            self._shared(tuple(request.tags)),
            request.session,
        )
        error = error_in(report)
        if error:
            raise RpcError(StatusCode.INVALID_ARGUMENT, error)
        self._share(report)
        self._submit(ServerReport(report))
        address, session, peer = report.address, report.session, controller.peer
        self._node.note_reporter(address, peer)
        self._check_for_newer_map(snapshot, request)
        self._figures.keep(address, request)

        def on_close() -> None:
            self._figures.remove(address)
            # The center connects only to the host of the last reporter: it must be this one.
            self._node.note_reporter(address, peer)
            self._node.submit(ServerConnectionClosed(address, session))

        controller.on_disconnect(address, on_close)
        return center_pb2.ReportResponse(
            centers=snapshot.centers,
            places=snapshot.places(report.address),
            epoch=snapshot.stamp[0],
            in_map=snapshot.has_server(report.address),
            cluster_id=snapshot.cluster_id,
            version=snapshot.stamp[1],
        )

    def goodbye(self, request: center_pb2.GoodbyeRequest) -> center_pb2.GoodbyeResponse:
        """Remove a server that stops."""
        snapshot = self._snapshot()
        if not snapshot.has_leader:
            return center_pb2.GoodbyeResponse(not_ready=True, centers=snapshot.centers)
        self._submit(ServerGoodbye(request.address, request.session))
        return center_pb2.GoodbyeResponse(centers=snapshot.centers)

    def pull(
        self, request: center_pb2.PullRequest, controller: ServerController
    ) -> center_pb2.PullResponse | None:
        """Return the part of the map for a service, at once or when there is a newer map."""
        if len(request.service) > TEXT_CHARS_MAX:  # a waiting request would keep it in memory
            text = f"a service's name has at most {TEXT_CHARS_MAX} characters"
            raise RpcError(StatusCode.INVALID_ARGUMENT, f"{text}, not {len(request.service)}")
        snapshot = self._snapshot()
        held = (request.epoch, request.version)
        if snapshot.map is not None and snapshot.cluster_id != request.cluster_id:
            held = NO_STAMP  # no map, or one of another cluster
        self._check_for_newer_map(snapshot, request)
        can_wait = snapshot.has_leader and snapshot.map is not None
        if not request.wait_ms or not can_wait or snapshot.newer_than(held):
            response = pull_response(snapshot, request.service, held)
            if snapshot.has_leader and request.client_id and not request.wait_ms:
                # Not with a new map: all clients get it at once, and would all change their center.
                response.places.extend(snapshot.places(request.client_id))
            return response
        until_s = self._clock() + min(WAIT_MAX_S, request.wait_ms / 1000.0)
        poll = LongPoll(controller.defer(), request.service, held, until_s, controller.peer)
        self._polls.add(poll)
        controller.on_cancel(lambda: self._polls.remove(poll))
        return None

    def status(
        self, request: center_pb2.StatusRequest, controller: ServerController
    ) -> center_pb2.StatusResponse | None:
        """Return the status of the node, from its own thread."""
        if not self._node.send_status(controller.defer()):
            raise RpcError(StatusCode.RESOURCE_EXHAUSTED, "too many requests for the status")
        return None

    def _check_for_newer_map(
        self, snapshot: ServedSnapshot, request: center_pb2.PullRequest | center_pb2.ReportRequest
    ) -> None:
        """Inform the node if a client or server holds a newer map of this cluster.

        Some of thousands of such requests may be dropped: they are repeated.
        """
        held = (request.epoch, request.version)
        if snapshot.older_than(request.cluster_id, held):
            self._node.submit(NewerMapSeen(held))

    def _shared(self, names: tuple[str, ...]) -> tuple[str, ...]:
        return self._names.get(names, names)

    def _share(self, report: Report) -> None:
        """Share the names of a valid report with later ones: thousands may wait for the node."""
        if report.services in self._names and report.tags in self._names:
            return
        if len(self._names) >= NAMES_SHARED_MAX:
            self._names.clear()
        for names in (report.services, report.tags):
            self._names.setdefault(names, names)

    def _submit(self, event: Event) -> None:
        if not self._node.submit(event):
            raise RpcError(StatusCode.RESOURCE_EXHAUSTED, "too many servers report at once")
