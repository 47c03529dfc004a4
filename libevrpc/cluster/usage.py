"""What a server has done between two reports: the figures from which its weight is computed."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

RECENT_S = 60.0
"""The time that `RecentCalls` covers: long enough for a canary that gets a call a second."""


class Usage(NamedTuple):
    """The load of one server over a short time, and the calls that ended in that time.

    Attributes:
        span_s: the length of that time.
        load: the utilisation of the server's scarcest resource, 0..1.
        successes: the calls that returned a result.
        errors: the calls that did not, for any reason.
        faults: those of the errors that count against the server.
    """

    span_s: float
    load: float
    successes: float
    errors: float
    faults: float


class RecentCalls(NamedTuple):
    """The calls of one service that have lately ended at one server, for the service's page.

    The latencies are whole microseconds, which take few bytes in a report; 0 means unknown.
    """

    calls: int = 0
    errors: int = 0
    mean_us: int = 0
    p99_below_us: int = 0


class LastMinute(NamedTuple):
    """What a server tells centers of its last minute: its `Digest`, and its calls by service."""

    digest: bytes = b""
    calls: Mapping[str, RecentCalls] = MappingProxyType({})


class UsageMeter:
    """Turns the running totals of a server, which are zero at `now_s`, into its usage."""

    def __init__(self, workers: int, now_s: float) -> None:
        self._workers = workers
        self._then_s = now_s
        self._totals = (0.0, 0.0, 0.0, 0.0)

    def measure(
        self,
        now_s: float,
        busy_s: float,
        successes: float,
        errors: float,
        faults: float,
        cpu: float = 0.0,
        host_load: float = 0.0,
    ) -> Usage:
        """Return the usage since the previous measurement.

        The totals are read while calls continue, so one may step back, or a fault may appear
        before its error. The difference is settled in the next measurement.

        Args:
            now_s: later than that of the previous measurement.
            busy_s: the time that all workers together have spent on calls, running ones included.
            successes: a total since the start, like `busy_s`; see `Usage`.
            errors: likewise.
            faults: likewise.
            cpu: the share of its processors that the server used or was throttled on, 0..1, or
                the use of any scarcer resource other than the workers.
            host_load: the share of its processors that other programs took, 0..1.
        """
        span_s = now_s - self._then_s
        had_busy_s, had_successes, had_errors, had_faults = self._totals
        # By time: the number of calls that run at this instant says little about a whole second.
        busy = (busy_s - had_busy_s) / span_s / self._workers
        load = utilisation(min(1.0, max(busy, cpu)), host_load)
        succeeded = max(0.0, successes - had_successes)
        failed = max(0.0, errors - had_errors)
        blamed = min(failed, max(0.0, faults - had_faults))
        self._then_s = now_s
        self._totals = (busy_s, had_successes + succeeded, had_errors + failed, had_faults + blamed)
        return Usage(span_s, load, succeeded, failed, blamed)


def utilisation(own: float, host_load: float) -> float:
    """Return the load to report, 0..1: the server's own, up to doubled if other programs keep the
    host busy.

    Two programs that share a processor have half of it each, so the same calls keep the server busy
    for twice as long. A factor, rather than a sum, leaves idle servers idle whatever their hosts
    do, and keeps the order of servers on one host.
    """
    return own * (1.0 + host_load) / (1.0 + own * host_load)
