"""Keep the metrics that servers report for weights and pages, and recent deregistrations."""

from __future__ import annotations

import math
from collections.abc import Iterable

from google.protobuf.message import DecodeError

from center.core.members import SERVERS_MAX
from libevrpc.clock import monotonic_s
from libevrpc.cluster.reporting import ReportPolicy
from libevrpc.cluster.usage import RecentCalls, Usage
from libevrpc.gen.center_pb2 import FiguresResponse, ReportRequest, StatusResponse

EXCHANGE_S = 2.0
"""How often a center asks the others for their figures. The leader asks twice as often."""
SPAN_MIN_S, SPAN_MAX_S = 0.001, 600.0
"""A usage that covers a shorter or longer time is no measure of the present load."""
RECENT_NUMBERS = len(RecentCalls._fields)
"""Of each service in a report's `recent_calls`."""
_RATE_MAX = 1e9
"""No server has more calls a second. Sums and squares of such rates stay finite."""
_USUAL_SPAN_S = ReportPolicy().period_s
_NO_FIGURES = "address", "services", "tags", "session", "cluster_id", "epoch", "version"


class Figures:
    """The newest report of each server, without its names. Thread-safe: each step is one operation
    of a dict.

    Figures are not part of the map, which would change every second. Nor do they pass the links
    between centers: a center of an earlier version would reject reports with more fields. They
    stay encoded, which takes a tenth of the memory.

    Args:
        expiry_s: older figures are not shown: the server is silent, or reports to another center.
    """

    def __init__(self, expiry_s: float) -> None:
        self._expiry_s = expiry_s
        self._others_expiry_s = expiry_s + 2 * EXCHANGE_S
        self._own: dict[str, tuple[float, bytes, int]] = {}  # time, report, see `keep`
        self._of_others: dict[str, tuple[float, bytes]] = {}
        self._goodbyes: dict[str, float] = {}

    def keep(self, address: str, report: ReportRequest, registration: int = 0) -> None:
        """Keep a valid report, and clear its names; `registration` is a hash of those.

        Reading `address` from the report would make one more copy of it for each server.
        """
        if address not in self._own and len(self._own) >= SERVERS_MAX:
            return
        if len(report.service_rates) != 2 * len(report.services):
            report.ClearField("service_rates")
        if len(report.recent_calls) != RECENT_NUMBERS * len(report.services):
            report.ClearField("recent_calls")
        for name in _NO_FIGURES:
            report.ClearField(name)
        report.DiscardUnknownFields()
        self._own[address] = monotonic_s(), report.SerializeToString(), registration

    def has(self, address: str, registration: int) -> bool:
        """Return whether the server's last report here had a registration with this hash."""
        held = self._own.get(address)
        return held is not None and held[2] == registration

    def remove(self, address: str) -> None:
        """Drop the figures of a server whose connection has closed."""
        self._own.pop(address, None)

    def of(self, address: str) -> ReportRequest | None:
        """Return the figures of a server; None if they are too old, or have invalid numbers."""
        if (found := self._newest(address)) is None:
            return None
        numbers = found.load + found.cpu + found.qps + sum(found.service_rates)
        return found if math.isfinite(numbers) else None

    def usage_of(self, address: str) -> Usage | None:
        """Return the newest usage of a server; None if it is unknown, too old or invalid."""
        if (found := self._newest(address)) is None or not 0.0 <= found.load < math.inf:
            return None
        load = min(1.0, found.load)
        if not (span_s := found.span_s):
            return _usage_from_rates(found, load)
        errors, faults = found.errors, found.faults
        if not SPAN_MIN_S <= span_s <= SPAN_MAX_S or faults > errors:
            return None
        return Usage(span_s, load, found.successes, errors, faults)

    def _newest(self, address: str) -> ReportRequest | None:
        now_s = monotonic_s()
        own_s, encoded, _ = self._own.get(address, (-math.inf, b"", 0))
        fetched_s, fetched = self._of_others.get(address, (-math.inf, b""))
        if fetched_s > own_s:
            encoded, expired = fetched, now_s - fetched_s >= self._others_expiry_s
        else:
            expired = now_s - own_s >= self._expiry_s
        try:
            return None if expired else ReportRequest.FromString(encoded)
        except DecodeError:
            return None

    def add_to(self, status: StatusResponse) -> None:
        """Give the servers of `status` their newest loads, and their other figures."""
        for server in status.servers:
            if (found := self.of(server.address)) is None:
                continue
            server.load = min(1.0, found.load)
            if found.memory_bytes:  # servers of earlier versions send only their load
                for name in ("cpu", "qps", "memory_bytes", "in_flight", "connections"):
                    setattr(server.figures, name, getattr(found, name))
                server.figures.load = server.load
                if found.HasField("host_load") and math.isfinite(found.host_load):
                    server.figures.host_load = found.host_load

    # -- between centers ------------------------------------------------------------------

    def own(self) -> FiguresResponse:
        """Return the figures of the servers that report to this center."""
        held, now_s = self._own.copy(), monotonic_s()
        return FiguresResponse(
            addresses=held,
            ages_s=[now_s - each[0] for each in held.values()],
            reports=[each[1] for each in held.values()],
        )

    def take(self, answers: Iterable[FiguresResponse]) -> None:
        """Keep the newer figures of servers that report to other centers. One thread."""
        taken, now_s = self._of_others, monotonic_s()
        for each in answers:
            for address, age_s, report in zip(
                each.addresses, each.ages_s, each.reports, strict=False
            ):
                if age_s >= 0.0 and (address not in taken or taken[address][0] < now_s - age_s):
                    taken[address] = now_s - age_s, report

    def expire(self) -> None:
        """Forget the old figures of other centers. For the thread that calls `take`."""
        oldest_s = monotonic_s() - self._others_expiry_s
        for address in [key for key, (at_s, _) in self._of_others.items() if at_s < oldest_s]:
            del self._of_others[address]

    def note_goodbye(self, address: str) -> None:
        """Note that a server has stopped on purpose."""
        if address in self._goodbyes or len(self._goodbyes) < SERVERS_MAX:
            self._goodbyes[address] = monotonic_s()

    def goodbyes(self, within_s: float) -> dict[str, float]:
        """Return when each server deregistered, and forget the older deregistrations."""
        oldest_s, found = monotonic_s() - within_s, self._goodbyes.copy()
        for address in [each for each, at_s in found.items() if at_s < oldest_s]:
            self._goodbyes.pop(address, None)
            del found[address]
        return found


def _usage_from_rates(report: ReportRequest, load: float) -> Usage | None:
    """Estimate the usage in a report that an earlier version has sent or passed on.

    Version 0.2.0 sends the rates of admitted calls and of errors, and 0.1.0 only the former.
    """
    if not report.memory_bytes:  # it is another program, which `libevrpc register` cannot measure
        return None
    calls, errors = report.qps, sum(report.service_rates[1::2])
    if not (0.0 <= calls <= _RATE_MAX and 0.0 <= errors <= _RATE_MAX):
        return None
    successes = max(0.0, calls - errors)
    return Usage(_USUAL_SPAN_S, load, successes * _USUAL_SPAN_S, errors * _USUAL_SPAN_S, None)
