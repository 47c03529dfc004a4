"""The service `evrpc.Center`: the requests of servers, clients and operators.

Every handler runs on a loop of the center's `RpcServer` and must not block. It answers from the
current `ServedSnapshot`, or passes an event to the node's thread. Clients that wait for a change
are answered by a thread of their own (`LongPolls`). The simulator calls the same handlers, with its
own clock and without that thread.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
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
from center.core.members import NAMES_SHARED_MAX, error_in
from center.core.messages import Report
from center.core.record import NO_STAMP
from center.monitoring.figures import Figures
from center.serving.long_polls import LongPoll, LongPolls, WaitingClients, pull_response
from center.serving.served_snapshot import ServedSnapshot
from libevrpc import Deferred, RpcError, ServerController, StatusCode
from libevrpc.clock import monotonic_s
from libevrpc.gen import center_pb2

WAIT_MAX_S = 60.0
"""Longest time that a client may wait for a change."""


class NodeHandle(Protocol):
    """What the service needs of the node's thread. Thread-safe."""

    def submit(self, event: Event) -> bool:
        """Pass an event of a server to the node; return False if too many wait."""

    def give_way(self) -> None:
        """Pause for a moment if the node's thread is at work."""

    def note_reporter(self, address: str, peer: str) -> None:
        """Note that the server at `address` reported on the connection from `peer`."""

    def send_status(self, deferred: Deferred) -> bool:
        """Answer `deferred` with the node's status; return False if too many wait."""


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


class CenterService:
    """The handlers of the service. Loop threads only.

    Args:
        snapshot: returns the current snapshot.
        polls: the clients that wait.
        node: the node's thread.
        figures: the figures of the servers that report here.
        clock: returns the time by which `polls` goes.
        xds: the center answers xDS too.
    """

    DESCRIPTOR = center_pb2.DESCRIPTOR.services_by_name["Center"]

    def __init__(
        self,
        snapshot: Callable[[], ServedSnapshot],
        polls: LongPolls | WaitingClients,
        node: NodeHandle,
        figures: Figures,
        clock: Callable[[], float] = monotonic_s,
        *,
        xds: bool = False,
    ) -> None:
        self._xds = xds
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
            xds=self._xds,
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
        address, session, peer = report.address, report.session, controller.peer
        in_map = snapshot.has_server(address)
        registration = hash((report.services, report.weight, report.draining, report.tags, session))
        self._submit(ServerReport(report, in_map and self._figures.has(address, registration)))
        self._node.note_reporter(address, peer)
        self._check_for_newer_map(snapshot, request)
        self._figures.keep(address, request, registration)

        def on_close() -> None:
            self._figures.remove(address)
            # The center connects only to the host of the last reporter: it must be this one.
            self._node.note_reporter(address, peer)
            self._node.submit(ServerConnectionClosed(address, session))

        controller.on_disconnect(address, on_close)
        return center_pb2.ReportResponse(
            centers=snapshot.centers,
            places=snapshot.places_of_server(address),
            epoch=snapshot.stamp[0],
            in_map=in_map,
            cluster_id=snapshot.cluster_id,
            version=snapshot.stamp[1],
        )

    def goodbye(self, request: center_pb2.GoodbyeRequest) -> center_pb2.GoodbyeResponse:
        """Remove a server that stops."""
        snapshot = self._snapshot()
        if not snapshot.has_leader:
            return center_pb2.GoodbyeResponse(not_ready=True, centers=snapshot.centers)
        if snapshot.has_server(request.address):
            self._figures.note_goodbye(request.address)
        self._submit(ServerGoodbye(request.address, request.session))
        return center_pb2.GoodbyeResponse(centers=snapshot.centers)

    def pull(
        self, request: center_pb2.PullRequest, controller: ServerController
    ) -> center_pb2.PullResponse | None:
        """Return the part of the map for a service, at once or when the service changes."""
        if len(request.service) > TEXT_CHARS_MAX:  # a waiting request would keep it in memory
            text = f"a service's name has at most {TEXT_CHARS_MAX} characters"
            raise RpcError(StatusCode.INVALID_ARGUMENT, f"{text}, not {len(request.service)}")
        self._node.give_way()
        snapshot = self._snapshot()
        held = (request.epoch, request.version)
        if snapshot.map is not None and snapshot.cluster_id != request.cluster_id:
            held = NO_STAMP  # no map, or one of another cluster
        self._check_for_newer_map(snapshot, request)
        can_wait = request.wait_ms and snapshot.map is not None
        if not can_wait or snapshot.has_changed(request.service, held):
            response = pull_response(snapshot, request.service, snapshot.newer_than(held))
            response.spread_ms = self._polls.spread_ms()
            if snapshot.has_leader and request.client_id and not request.wait_ms:
                # Not with a new map: all clients get it at once, and would all change their center.
                response.places.extend(snapshot.places(request.client_id))
            return response
        until_s = self._clock() + min(WAIT_MAX_S, request.wait_ms / 1000.0)
        poll = LongPoll(controller.defer(), request.service, held, until_s, controller.peer)
        controller.on_cancel(lambda: self._polls.remove(poll))
        self._polls.add(poll)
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
