"""Tell expiries whose timeouts are shorter than calls usually take from those of late calls."""

from collections.abc import Sequence

from center.monitoring.client_digests import client_name
from center.monitoring.facts import Seen
from center.monitoring.witnesses import Witnesses
from libevrpc.cluster.findings import SLOW_S, SLOWER_FACTOR
from libevrpc.observe.failure_counts import INHERITED, Cause

_USUAL_S_MIN, _TIGHT_FACTOR = 0.005, 1.25
"""A timeout is short if it is hardly longer than the usual time, or than a network's delays."""
_OFTEN_SHARE = 0.75
"""If more calls expire, hardly any show that the service is as quick as before."""
_REPORTED_S = 8.0
"""Within this time, a client that reports its calls has reported a symptom."""


class ShortTimeouts:
    """Finds the callers that leave less time than calls usually take.

    Deadlines are passed on, so the topmost such caller explains the expiries below it.

    Attributes:
        found: their findings, by the caller's name and the called service.
    """

    def __init__(self, cluster: Witnesses, seen: Sequence[Seen], minor: Sequence[Seen]) -> None:
        self._cluster = cluster
        self._queuing = {each.service for each in seen if each.finding.cause == Cause.WAITING}
        self._slow = {each.service for each in seen if each.finding.cause == Cause.SLOW}
        self._late_callers: dict[str, set[str]] = {}
        for each in seen:
            if each.caller and each.is_late:
                self._late_callers.setdefault(each.service, set()).add(each.caller)
        self._usual_s: dict[tuple[str, ...], float] = {}
        for each in (*seen, *minor):  # The earliest symptom has the cleanest figure.
            if not each.caller and (usual_s := self._usual_in(each)):
                key = each.service, *each.finding.methods[:1]
                self._usual_s[key] = min(self._usual_s.get(key, usual_s), usual_s)
        self.found: dict[tuple[str, str], list[Seen]] = {}
        self._below: set[str] = set()
        self._find(list(filter(self._is_short, seen)), {e.service for e in seen if e.is_late})

    def explains(self, seen: Seen) -> bool:
        """Return True if a finding says nothing about its service, only about timeouts."""
        if seen.finding.timeout_s:
            is_below = seen.service in self._below
            return self._is_short(seen) or (is_below and self._is_hardly_slow(seen))
        return bool(seen.finding.deeper) and seen.origin in self._below

    def _find(self, short: list[Seen], late: set[str]) -> None:
        cluster = self._cluster
        for each in sorted(short, key=lambda e: (-len(cluster.reach(e.service)), not e.caller)):
            finding, service = each.finding, each.service
            if (each.caller or service) in self._below or finding.detail == INHERITED:
                continue
            # A server sees only the time that earlier calls and attempts have left. So its view
            # counts only for a caller that does not report, and if nothing else has been late.
            if not each.caller and (
                service in self._late_callers.keys() | self._queuing
                or cluster.callers[service] & late
                or finding.since_s - finding.quiet_s < _REPORTED_S
            ):
                continue
            name = each.caller or client_name(finding.caller or "unknown")
            self.found.setdefault((name, service), []).append(each)
            self._below |= cluster.reach(service)

    def _usual_in(self, seen: Seen) -> float:
        """Return how long a finding's calls used to take. A queue has lengthened many of them."""
        finding = seen.finding
        is_queuing = seen.service in self._queuing
        return min(finding.usual_s, finding.mean_before_s) if is_queuing else finding.usual_s

    def _expires_within(self, seen: Seen, factor: float, least_s: float = 0.0) -> bool:
        key = seen.service, *seen.finding.methods[:1]
        usual_s = max(self._usual_s.get(key) or self._usual_in(seen), _USUAL_S_MIN)
        return 0.0 < seen.finding.timeout_s <= max(factor * usual_s, least_s)

    def _is_hardly_slow(self, seen: Seen) -> bool:
        return self._expires_within(seen, SLOWER_FACTOR, SLOW_S)

    def _is_short(self, seen: Seen) -> bool:
        # A somewhat longer timeout is no proof of slow calls, so the other callers decide.
        is_alone = self._late_callers.get(seen.service) == {seen.caller}
        is_alone &= len(self._cluster.callers[seen.service]) > 1
        # So do the calls that end in time, if the timeout is too short to show a slow call.
        is_tight = seen.finding.timeout_s < SLOW_S and seen.finding.share < _OFTEN_SHARE
        is_tight &= self._expires_within(seen, SLOWER_FACTOR) and seen.service not in self._slow
        is_doubtful = is_tight or (is_alone and self._is_hardly_slow(seen))
        is_doubtful &= seen.service not in self._queuing
        return is_doubtful or self._expires_within(seen, _TIGHT_FACTOR)
