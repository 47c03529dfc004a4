"""Take the reports of servers. One that repeats a registration skips most of the work."""

import threading
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Protocol

from center.core.events import Event, ServerConnectionClosed, ServerGoodbye, ServerReport
from center.core.map_state import MapState
from center.core.members import (
    LOAD_MAX,
    NAMES_SHARED_MAX,
    SERVERS_MAX,
    error_in,
    is_older,
    is_other_session,
)
from center.core.messages import Report
from center.monitoring.figures import Figures
from center.serving.access import Access, services_of
from center.serving.served_snapshot import ServedSnapshot
from libevrpc import RpcError, ServerController, StatusCode
from libevrpc.balancing.tags import without_ownership
from libevrpc.cluster.clustermap import ServerEntry, ServerState
from libevrpc.cluster.ownership import claims_in, grants_in
from libevrpc.gen.center_pb2 import GoodbyeRequest, ReportRequest, ReportResponse
from libevrpc.observe.failures import get_logger

log = get_logger(__name__)

KEPT_EXPIRIES = 3
"""A registration is forgotten after so many times the silence that removes its server."""
RESPONSES_MAX = 256
"""Most responses that are cached. Five centers have 60 lists of places."""
_NO_MAP = MapState()


class ReportSink(Protocol):
    """What reports need of the node's thread. Thread-safe."""

    def submit(self, event: Event) -> bool:
        """Pass an event of a server to the node; return False if too many wait."""

    def note_reporter(self, address: str, peer: str) -> None:
        """Note that the server at `address` reported on the connection from `peer`."""


@dataclass(slots=True)
class _Registration:
    """A report that was valid and allowed, and who sent it.

    Attributes:
        peer: of its connection; empty once that has closed.
        reported_s: when it was last repeated.
        allowed_by: the rules that have last checked it.
        places: where the server should report with these `live` centers and this `spared` leader.
        was_listed: a map has had the address since this registration.
    """

    report: Report
    peer: str
    identities: tuple[str, ...]
    reported_s: float
    allowed_by: Access
    live: tuple[int, ...] = ()
    spared: int | None = None
    places: tuple[str, ...] = ()
    was_listed: bool = False

    def is_repeated_by(self, request: ReportRequest, caller: ServerController) -> bool:
        """Return whether the same caller sends it again, and only valid figures differ."""
        report = self.report
        return (
            caller.peer == self.peer
            and caller.identities == self.identities  # HTTP and gRPC have a token in each request
            and request.session == report.session
            # A slice is faster than protobuf's iteration, which ends with an exception.
            and tuple(request.services[:]) == report.services
            and tuple(request.tags[:]) == report.tags
            and (request.weight or 1.0) == report.weight
            and request.draining == report.draining
            and 0.0 <= request.load <= LOAD_MAX
        )

    def with_load(self, load: float) -> Report:
        """Return the report with another load, faster than `dataclasses.replace`."""
        own = self.report
        return Report(
            own.address, own.services, load, own.weight, own.draining, own.tags, own.session
        )

    def is_published_as(self, row: ServerEntry) -> bool:
        """Return whether the map agrees, apart from the weight, which the leader adjusts."""
        report = self.report
        state = ServerState.DRAINING if report.draining else ServerState.UP
        return (
            row.state is state
            and (row.tags == report.tags or _has_grants_for(row, report))
            and (row.services == report.services or set(row.services) == set(report.services))
        )


class Reports:
    """The registrations of the servers that report to this center. Thread-safe.

    Args:
        node: the node's thread.
        figures: gets the figures of each report.
        access: the rules. The attribute of this name may be replaced at any time.
        clock: returns the time.
        expiry_s: the leader removes a server that is silent for this long.
    """

    def __init__(
        self,
        node: ReportSink,
        figures: Figures,
        access: Access,
        clock: Callable[[], float],
        expiry_s: float,
    ) -> None:
        self._node = node
        self._figures = figures
        self.access = access
        self._clock = clock
        self._expiry_s = expiry_s
        self._known: dict[str, _Registration] = {}
        self._lock = threading.Lock()  # for changes of `_known`
        self._sweep_s = 0.0

    def take(
        self, request: ReportRequest, caller: ServerController, snapshot: ServedSnapshot
    ) -> ReportResponse:
        """Pass a report to the node, and clear its names. The response must not be changed.

        Raises:
            RpcError: it is invalid or not allowed, or too many wait.
        """
        address, now_s, state = request.address, self._clock(), _state_of(snapshot)
        known, row = self._known.get(address), state.rows.get(address)
        if known is not None and known.is_repeated_by(request, caller):
            if known.allowed_by is not (access := self.access):
                access.check_report(caller, known.report)
                known.allowed_by = access
            is_published = row is not None and known.is_published_as(row)
            if row is not None and not is_published:  # another server may have the address by now
                self.access.check_replacement(caller, row)
            # Registering a waiting server again would only delay a busy leader further.
            is_waiting = row is None and not known.was_listed
            # After a gap, the server may have sent another weight to another center.
            repeated = (is_published or is_waiting) and now_s - known.reported_s < self._expiry_s
            self._submit(ServerReport(known.with_load(request.load), repeated))
            known.reported_s = now_s
        else:
            known = self._register(request, caller, row, now_s)
            is_published = row is not None and known.is_published_as(row)
        known.was_listed |= row is not None
        self._figures.keep(known.report.address, request)
        if now_s >= self._sweep_s:
            self._sweep(now_s)
        spared = snapshot.spared_by(address)
        if known.live != state.centers or known.spared != spared:
            known.live = state.centers
            known.spared = spared
            known.places = _shared(tuple(snapshot.places(address, spared)))
        centers, in_map = tuple(snapshot.addresses.values()), row is not None
        outdated = in_map and not is_published
        of_map = state.cluster_id, state.epoch, state.version
        return _response(centers, known.places, in_map, outdated, *of_map, self._expiry_s)

    def withdraw(
        self, request: GoodbyeRequest, caller: ServerController, snapshot: ServedSnapshot
    ) -> None:
        """Pass the goodbye of a server to the node.

        Raises:
            RpcError: it is not allowed, or too many wait.
        """
        address, session = request.address, request.session
        row = _state_of(snapshot).rows.get(address)
        self.access.check_goodbye(caller, row, session)
        self._submit(ServerGoodbye(address, session))
        if row is not None:
            self._figures.note_goodbye(address)
            text = "server withdraws address=%s identity=%r peer=%s"
            log.info(text, address, _names_of(caller), caller.peer)
        with self._lock:
            known = self._known.get(address)
            if known is not None and not is_other_session(session, known.report.session):
                self._forget(address)

    def _register(
        self,
        request: ReportRequest,
        caller: ServerController,
        row: ServerEntry | None,
        now_s: float,
    ) -> _Registration:
        report, access = _report_of(request), self.access
        access.check_report(caller, report)
        if row is not None:
            access.check_replacement(caller, row)
        if (known := self._known.get(report.address)) and is_older(report, known.report):
            return known  # In the queues to the leader, it would take the place of the newer one.
        self._submit(ServerReport(report))
        address, peer = report.address, caller.peer
        made = _Registration(report, peer, _shared(caller.identities), now_s, access)
        with self._lock:
            earlier, self._known[address] = self._known.get(address), made
        if len(self._known) >= 2 * SERVERS_MAX:
            self._sweep(now_s)
        if earlier is None or _logged_part(earlier) != _logged_part(made):
            text = "server registers address=%s identity=%r peer=%s services=%.1000r"
            log.info(text, address, _names_of(caller), peer, services_of(report))
        self._node.note_reporter(address, peer)
        # A connection takes 64 hooks. Its further servers leave by their silence.
        caller.on_disconnect(address, partial(self._on_close, address, report.session, peer))
        return made

    def _on_close(self, address: str, session: str, peer: str) -> None:
        known = self._known.get(address)
        if known is not None and known.peer == peer:
            known.peer = ""  # it is kept, or a reporter that connects each time would fill the log
            self._figures.remove(address)
        # The center connects only to the host of the last reporter: it must be this one.
        self._node.note_reporter(address, peer)
        self._node.submit(ServerConnectionClosed(address, session))

    def _sweep(self, now_s: float) -> None:
        """Forget the silent servers, and the longest silent ones beyond SERVERS_MAX."""
        kept_s = KEPT_EXPIRIES * self._expiry_s
        self._sweep_s = now_s + kept_s
        with self._lock:
            newest_first = sorted(self._known.values(), key=lambda each: -each.reported_s)
            for rank, known in enumerate(newest_first):
                if rank >= SERVERS_MAX or now_s - known.reported_s >= kept_s:
                    self._forget(known.report.address)
                elif known.peer:  # `Dials` forgets old reporters as new ones come
                    self._node.note_reporter(known.report.address, known.peer)

    def _forget(self, address: str) -> None:
        del self._known[address]
        self._figures.remove(address)

    def _submit(self, event: Event) -> None:
        if not self._node.submit(event):
            raise RpcError(StatusCode.RESOURCE_EXHAUSTED, "too many servers report at once")


def _has_grants_for(row: ServerEntry, report: Report) -> bool:
    """Return whether the tags differ only in that the leader has answered the report's claims."""
    claims, grants = claims_in(report.tags).items(), grants_in(row.tags).items()
    claimed = {name: (each.session, each.wanted) for name, each in claims}
    granted = {name: (each.session, each.wanted) for name, each in grants}
    return claimed == granted and without_ownership(row.tags) == without_ownership(report.tags)


def _state_of(snapshot: ServedSnapshot) -> MapState:
    return _NO_MAP if snapshot.record is None else snapshot.record.state()


def _report_of(request: ReportRequest) -> Report:
    """Return the report in a request.

    Raises:
        RpcError: it is invalid.
    """
    report = Report(
        request.address,
        tuple(request.services),
        request.load,
        request.weight or 1.0,
        request.draining,
        tuple(request.tags),
        request.session,
    )
    if error := error_in(report):  # first, since invalid names may be too long to keep
        raise RpcError(StatusCode.INVALID_ARGUMENT, error)
    return replace(report, services=_shared(report.services), tags=_shared(report.tags))


def _names_of(caller: ServerController) -> str:
    return " ".join(dict.fromkeys(caller.identities))


def _logged_part(known: _Registration) -> object:
    """Return what makes a registration a new one in the log."""
    return known.identities, known.report.session, services_of(known.report)


@lru_cache(maxsize=NAMES_SHARED_MAX)
def _shared(names: tuple[str, ...]) -> tuple[str, ...]:
    """Return the first tuple with these names, which thousands of servers may have in common."""
    return names


@lru_cache(maxsize=RESPONSES_MAX)
def _response(
    centers: tuple[str, ...],
    places: tuple[str, ...],
    in_map: bool,
    outdated: bool,
    cluster_id: str,
    epoch: int,
    version: int,
    expiry_s: float,
) -> ReportResponse:
    return ReportResponse(
        centers=centers,
        places=places,
        in_map=in_map,
        outdated=outdated,
        cluster_id=cluster_id,
        epoch=epoch,
        version=version,
        expiry_s=expiry_s,
    )
