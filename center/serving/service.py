"""The service `evrpc.Center`: the requests of servers, clients and operators.

Every handler runs on a loop of the center's `RpcServer` and must not block. It answers from the
current `ServedSnapshot`, or passes an event to the node's thread. Clients that wait for a change
are answered by a thread of their own (`LongPolls`). The simulator calls the same handlers, with its
own clock and without that thread.
"""

from collections.abc import Callable, Collection
from typing import Protocol

from center.core.codec import TEXT_CHARS_MAX
from center.core.events import NewerMapSeen, NodeStatus
from center.core.record import NO_STAMP, Stamp
from center.monitoring.figures import Figures
from center.serving.access import Access
from center.serving.long_polls import LongPoll, LongPolls, WaitingClients, pull_response
from center.serving.reports import Reports, ReportSink
from center.serving.served_snapshot import ServedSnapshot
from libevrpc import Deferred, RpcError, ServerController, StatusCode
from libevrpc.clock import monotonic_s
from libevrpc.config.center_settings import CenterSettings
from libevrpc.gen import center_pb2

WAIT_MAX_S = 60.0
"""Longest time that a client may wait for a change."""


class NodeHandle(ReportSink, Protocol):
    """What the service needs of the node's thread. Thread-safe."""

    def give_way(self) -> None:
        """Pause for a moment if the node's thread is at work."""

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
        settings: of the center; None: the defaults.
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
        settings: CenterSettings | None = None,
    ) -> None:
        settings = settings or CenterSettings()
        self._xds = settings.xds
        self._snapshot = snapshot
        self._polls = polls
        self._node = node
        self._clock = clock
        self._client_digests = figures.clients
        self._started_s = clock()
        access = Access(settings.register, self._started_s)
        self._reports = Reports(node, figures, access, clock, settings.expiry_s)

    def apply_rules(self, settings: CenterSettings) -> None:
        """Check all later requests by the `register` of these settings."""
        self._reports.access = Access(settings.register, self._started_s)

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
            places=snapshot.places(request.address, snapshot.spared_by(request.address)),
        )

    def report(
        self, request: center_pb2.ReportRequest, controller: ServerController
    ) -> center_pb2.ReportResponse:
        """Take the report of a server; its first report registers it."""
        snapshot = self._snapshot()
        if not snapshot.has_leader:
            return center_pb2.ReportResponse(not_ready=True, centers=snapshot.centers)
        cluster_id, held = request.cluster_id, (request.epoch, request.version)
        response = self._reports.take(request, controller, snapshot)
        self._check_for_newer_map(snapshot, cluster_id, held, controller)
        return response

    def goodbye(
        self, request: center_pb2.GoodbyeRequest, controller: ServerController
    ) -> center_pb2.GoodbyeResponse:
        """Remove a server that stops."""
        snapshot = self._snapshot()
        if not snapshot.has_leader:
            return center_pb2.GoodbyeResponse(not_ready=True, centers=snapshot.centers)
        self._reports.withdraw(request, controller, snapshot)
        return center_pb2.GoodbyeResponse(centers=snapshot.centers)

    def pull(
        self, request: center_pb2.PullRequest, controller: ServerController
    ) -> center_pb2.PullResponse | None:
        """Return the part of the map for a service, at once or when the service changes."""
        if len(request.service) > TEXT_CHARS_MAX:  # a waiting request would keep it in memory
            text = f"a service's name has at most {TEXT_CHARS_MAX} characters"
            raise RpcError(StatusCode.INVALID_ARGUMENT, f"{text}, not {len(request.service)}")
        self._node.give_way()
        if digest := request.digest:
            client = controller.peer, request.client_id, controller.identity
            self._client_digests.keep(*client, digest)
        snapshot = self._snapshot()
        held = (request.epoch, request.version)
        if snapshot.map is not None and snapshot.cluster_id != request.cluster_id:
            held = NO_STAMP  # no map, or one of another cluster
        self._check_for_newer_map(snapshot, request.cluster_id, held, controller)
        can_wait = request.wait_ms and snapshot.map is not None
        if not can_wait or snapshot.has_changed(request.service, held):
            response = pull_response(
                snapshot, request.service, snapshot.newer_than(held), request.revision
            )
            response.spread_ms = self._polls.spread_ms()
            if snapshot.has_leader and request.client_id and not request.wait_ms:
                # Not with a new map: all clients get it at once, and would all change their center.
                response.places.extend(snapshot.places(request.client_id))
            return response
        until_s = self._clock() + min(WAIT_MAX_S, request.wait_ms / 1000.0)
        poll = LongPoll(
            controller.defer(), request.service, held, until_s, controller.peer, request.revision
        )
        poll.is_owner = request.is_owner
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
        self, snapshot: ServedSnapshot, cluster_id: str, held: Stamp, caller: ServerController
    ) -> None:
        """Inform the node if a client or server holds a newer map of this cluster.

        Some of thousands of such requests may be dropped: they are repeated.
        """
        if not snapshot.older_than(cluster_id, held):
            return
        if self._reports.access.believes(caller, held, snapshot.stamp, self._clock()):
            self._node.submit(NewerMapSeen(held))
