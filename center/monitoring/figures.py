"""Keep the metrics that servers report for weights and pages, and recent deregistrations."""

import math
import threading
from collections import defaultdict
from collections.abc import Iterable
from functools import cached_property

from center.core.map_state import MapState
from center.core.members import SERVERS_MAX
from center.monitoring.client_digests import Claim, ClientDigestStore, client_name, newest_of
from center.monitoring.pacing import paced
from center.monitoring.recent import Recent
from center.monitoring.rows import SILENT, UP
from libevrpc.clock import monotonic_s
from libevrpc.cluster.findings import DIGEST_BYTES_MAX
from libevrpc.cluster.slot_loads import SlotLoads
from libevrpc.cluster.usage import RecentCalls, Usage
from libevrpc.encoding.protobufs import DECODE_ERRORS
from libevrpc.gen.center_pb2 import (
    Digest,
    FiguresResponse,
    ReportRequest,
    ServiceSums,
    StatusResponse,
)

EXCHANGE_S = 2.0
"""How often a center asks the others for their figures. The leader asks twice as often."""
SPAN_MIN_S, SPAN_MAX_S = 0.001, 600.0
"""A usage that covers a shorter or longer time is no measure of the present load."""
RECENT_NUMBERS = len(RecentCalls._fields)
"""Of each service in a report's `recent_calls`."""
SLOT_LOADS_BYTES_MAX = 32 * 1024
"""Longer `slot_loads` or `key_figures` are dropped. The largest valid loads need half of it."""
SILENT_S, SILENT_SPANS = 5.0, 3.0
"""Figures are no longer current after this time, if it is also so many of their own spans."""
_NO_REPORT = -math.inf, b""
_NO_FIGURES = "address", "services", "tags", "session", "cluster_id", "epoch", "version"


class _Fetched:
    """The answer of another center, which stays in its columns until a report is needed."""

    def __init__(self, answer: FiguresResponse, at_s: float) -> None:
        self.answer = answer
        self.at_s = at_s

    @cached_property
    def reports(self) -> dict[str, tuple[float, bytes]]:
        """The age at `at_s` and the report of each address."""
        answer = self.answer
        aged = zip(answer.ages_s, answer.reports, strict=False)
        return dict(zip(answer.addresses, aged, strict=False))


class Figures:
    """The newest report of each server, without its names. Thread-safe.

    Figures are not part of the map, which would change every second. They stay encoded, which takes
    a tenth of the memory.

    Args:
        expiry_s: older figures are not shown: the server is silent, or reports to another center.

    Attributes:
        clients: the digests of the clients of this center.
    """

    def __init__(self, expiry_s: float) -> None:
        self.clients = ClientDigestStore()
        self._clients_of_others: dict[int, _Fetched] = {}  # Not every answer has them.
        self._expiry_s = expiry_s
        self._others_expiry_s = expiry_s + 2 * EXCHANGE_S
        self._own: dict[str, tuple[float, bytes]] = {}  # time, report
        self._keep_lock = threading.Lock()  # so that two loops cannot both take the last place
        self._of_others: dict[int, _Fetched] = {}  # by center; it is replaced, never changed
        self._own_sums: ServiceSums | None = None
        self._goodbyes: Recent[str] = Recent()

    def keep(self, address: str, report: ReportRequest) -> None:
        """Keep a valid report, and clear its names.

        Reading `address` from the report would make one more copy of it for each server.
        """
        if len(report.service_rates) != 2 * len(report.services):
            report.ClearField("service_rates")
        if len(report.recent_calls) != RECENT_NUMBERS * len(report.services):
            report.ClearField("recent_calls")
        for name in _NO_FIGURES:
            report.ClearField(name)
        if len(report.digest) > DIGEST_BYTES_MAX:
            report.ClearField("digest")
        loads = report.slot_loads
        if loads and sum(len(name) + len(loads[name]) for name in loads) > SLOT_LOADS_BYTES_MAX:
            report.ClearField("slot_loads")
        keys = report.key_figures
        if keys and sum(len(name) + keys[name].ByteSize() for name in keys) > SLOT_LOADS_BYTES_MAX:
            report.ClearField("key_figures")
        report.DiscardUnknownFields()
        kept = monotonic_s(), report.SerializeToString()
        with self._keep_lock:
            if address in self._own or len(self._own) < SERVERS_MAX:
                self._own[address] = kept

    def remove(self, address: str) -> None:
        """Drop the figures of a server whose connection has closed."""
        self._own.pop(address, None)

    def of(self, address: str) -> ReportRequest | None:
        """Return the figures of a server; None if they are too old, or have invalid numbers."""
        if (found := self._current(address)) is None:
            return None
        numbers = found.load + found.cpu + found.qps + sum(found.service_rates)
        return found if math.isfinite(numbers) else None

    def usage_of(self, address: str) -> Usage | None:
        """Return the newest usage of a server; None if it is unknown, too old or invalid."""
        if (found := self._current(address)) is None or not 0.0 <= found.load < math.inf:
            return None
        span_s, errors, faults = found.span_s, found.errors, found.faults
        if not SPAN_MIN_S <= span_s <= SPAN_MAX_S or faults > errors:
            return None
        return Usage(span_s, min(1.0, found.load), found.successes, errors, faults)

    def slot_loads_of(self, service: str, address: str) -> SlotLoads | None:
        """Return the newest loads of a service's slots at a server; None like `usage_of`."""
        found = self._current(address)
        return None if found is None else SlotLoads.decode(found.slot_loads.get(service, b""))

    def silence_s(self, address: str) -> float:
        """Return for how long a server has not reported, if a long expiry keeps it; else 0."""
        return self._newest(address)[1]

    def _current(self, address: str) -> ReportRequest | None:
        report, silence_s = self._newest(address)
        return None if silence_s else report

    def _newest(self, address: str) -> tuple[ReportRequest | None, float]:
        at_s, encoded = self._own.get(address, _NO_REPORT)
        expiry_s, known_s = self._expiry_s, monotonic_s()
        for fetched in self._of_others.values():
            if aged := fetched.reports.get(address):
                age_s, report = aged
                if age_s >= 0.0 and fetched.at_s - age_s > at_s:
                    at_s, encoded, expiry_s = fetched.at_s - age_s, report, self._others_expiry_s
                    known_s = fetched.at_s  # Later reports may not have been fetched yet.
        if monotonic_s() - at_s >= expiry_s or (found := _decoded(encoded)) is None:
            return None, 0.0
        return found, (known_s - at_s) * _is_silent(found, known_s - at_s)

    def claims(self) -> tuple[list[Claim], int]:
        """Return the valid digests of the clients of all centers, and how many had no room."""
        now_s = monotonic_s()  # Ages are compared, so all are taken at one instant.
        columns = [(now_s - e.at_s, e.answer.clients) for e in self._clients_of_others.values()]
        columns.append((0.0, self.clients.columns(now_s)))
        claims = []
        for identity, age_s, encoded in paced(newest_of(columns)):
            if (digest := decode_digest(encoded)) is not None:
                digest.age_s = age_s
                digest.uptime_s += age_s
                for finding in digest.findings:
                    finding.since_s += age_s
                    finding.quiet_s += age_s
                claims.append(Claim(client_name(identity or digest.program), digest))
        return claims, sum(each.dropped for _, each in columns)

    def refusals_of_others(self) -> dict[int, bytes]:
        """Return the digests of the callers that the other centers have refused."""
        return {center: each.answer.refusals for center, each in self._of_others.items()}

    def add_to(self, status: StatusResponse) -> None:
        """Give the servers of `status` their newest figures, or the state SILENT."""
        for server in status.servers:
            if (found := self.of(server.address)) is None:
                if server.state == UP and self.silence_s(server.address):
                    server.state = SILENT
                continue
            server.load = min(1.0, found.load)
            if found.memory_bytes:  # `libevrpc register` cannot measure another program
                for name in ("cpu", "qps", "memory_bytes", "in_flight", "connections"):
                    setattr(server.figures, name, getattr(found, name))
                server.figures.load = server.load
                if found.HasField("host_load") and math.isfinite(found.host_load):
                    server.figures.host_load = found.host_load
                if found.HasField("unfinished"):
                    server.figures.unfinished = found.unfinished

    # -- between centers ------------------------------------------------------------------

    def own(self) -> FiguresResponse:
        """Return the figures of the servers that report to this center."""
        held, now_s = self._own.copy(), monotonic_s()
        return FiguresResponse(
            addresses=held,
            ages_s=[now_s - each[0] for each in held.values()],
            reports=[each[1] for each in held.values()],
            sums=self._own_sums,
        )

    def take(self, center: int, answer: FiguresResponse) -> None:
        """Replace the figures of the servers that report to another center. One thread."""
        fetched = _Fetched(answer, monotonic_s())
        self._of_others = {**self._of_others, center: fetched}
        if answer.HasField("clients"):
            self._clients_of_others = {**self._clients_of_others, center: fetched}

    def expire(self) -> None:
        """Forget old answers and deregistrations. For the thread that calls `take`."""
        now_s = monotonic_s()
        self._goodbyes.expire(now_s)
        self._of_others = {
            center: fetched
            for center, fetched in self._of_others.items()
            if now_s - fetched.at_s < self._others_expiry_s
        }
        kept = self._clients_of_others.items()
        self._clients_of_others = {at: each for at, each in kept if at in self._of_others}

    def sum_up(self, served: MapState) -> list[ServiceSums]:
        """Renew the sums that `own` returns, and return those of all centers. One thread."""
        now_s = monotonic_s()
        aged = ((address, now_s - at_s, it) for address, (at_s, it) in self._own.copy().items())
        own = (each for each in aged if each[1] < self._expiry_s)
        self._own_sums = _sums_of(own, served)
        return [self._own_sums, *(each.answer.sums for each in self._of_others.values())]

    def note_goodbye(self, address: str) -> None:
        """Note that a server has stopped on purpose."""
        self._goodbyes.note(address, monotonic_s())

    def goodbyes(self, since_s: float) -> dict[str, float]:
        """Return when each server deregistered that has done so since that time."""
        return self._goodbyes.since(since_s)


def rates_in(report: ReportRequest | None, services: int) -> list[float]:
    """Return the calls and then the errors a second of each service; none if they are invalid."""
    if report is None:
        return []
    rates = report.service_rates[:]
    return rates if len(rates) == 2 * services and math.isfinite(sum(rates)) else []


def digest_in(report: ReportRequest | None) -> Digest | None:
    """Return the digest of a report; None if it is invalid or missing."""
    return None if report is None else decode_digest(report.digest)


def without_hidden_places(encoded: bytes) -> bytes:
    """Return a report without the stack frames that only its server's admins may see."""
    report = ReportRequest.FromString(encoded)
    if (digest := digest_in(report)) is None or not digest.hides_stacks:
        return encoded
    digest.ClearField("admins")
    for finding in (*digest.findings, *digest.minor):
        finding.ClearField("place")
    report.digest = digest.SerializeToString()
    return report.SerializeToString()


def decode_digest(encoded: bytes) -> Digest | None:
    """Return a digest; None if it is empty or invalid."""
    try:
        digest = Digest.FromString(encoded)
    except DECODE_ERRORS:
        return None
    return digest if SPAN_MIN_S <= digest.span_s < math.inf else None


def recent_calls_in(report: ReportRequest | None, services: int) -> list[RecentCalls]:
    """Return the recent calls of each service; none if they do not fit the map."""
    numbers = [] if report is None else report.recent_calls[:]
    starts = range(0, len(numbers), RECENT_NUMBERS)
    if len(numbers) != RECENT_NUMBERS * services:
        return []
    return [RecentCalls(*numbers[at : at + RECENT_NUMBERS]) for at in starts]


def _decoded(encoded: bytes) -> ReportRequest | None:
    try:
        return ReportRequest.FromString(encoded)
    except DECODE_ERRORS:
        return None


def _is_silent(report: ReportRequest, age_s: float) -> bool:
    return age_s >= max(SILENT_S, SILENT_SPANS * min(report.span_s, SPAN_MAX_S))


def _sums_of(reports: Iterable[tuple[str, float, bytes]], served: MapState) -> ServiceSums:
    """Sum the rates in encoded reports with their ages, whose services the map names."""
    by_service: defaultdict[str, list[float]] = defaultdict(list)  # calls and errors in turn
    for address, age_s, encoded in paced(reports):
        entry, report = served.rows.get(address), _decoded(encoded)
        if entry is None or report is None or _is_silent(report, age_s):
            continue
        if rates := rates_in(report, len(entry.services)):
            for at, service in enumerate(entry.services):
                by_service[service] += rates[2 * at : 2 * at + 2]
    return ServiceSums(
        services=by_service,
        servers=[len(each) // 2 for each in by_service.values()],
        calls_per_s=[sum(each[0::2]) for each in by_service.values()],
        errors_per_s=[sum(each[1::2]) for each in by_service.values()],
    )
