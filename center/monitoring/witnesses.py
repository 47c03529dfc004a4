"""All that servers, clients and centers have reported about one moment, indexed for `trouble`.

A healthy cluster costs little here, because most indexes are made only for a finding.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from functools import cached_property
from math import inf
from statistics import median

from center.monitoring.client_digests import Claim
from center.monitoring.departures import DEPARTED_S, Departure
from center.monitoring.facts import LATE_REPORT_S, Change, Seen
from center.monitoring.pacing import paced
from center.monitoring.rows import LOST, STOPPED, SUSPECT, services_of, state_of
from center.monitoring.service_map import Digested, Traffic, arrows_of
from libevrpc.cluster.findings import SLOWER_FACTOR, USUAL_CALLS_MIN, Kind, duration
from libevrpc.cluster.usage import RECENT_S
from libevrpc.gen.center_pb2 import Digest, Finding

_STARTED, _LOST, _STOPPED = "started", "was lost", "stopped"
_PAUSE_MAX_S = 15.0
"""Between the loss of a server that has restarted twice, and its next start."""
_EFFECTS = {_STARTED: 1, _LOST: -1, _STOPPED: -1, "was drained": -1, "became not ready": -1}


@dataclass
class Witnesses:
    """The reports of servers, clients and centers, with their indexes.

    Attributes:
        digests: of the servers that send one.
        services: all that the center knows, each with the number of its servers that are up.
        departures: the servers that have left or are suspects, also those that have returned.
        refusals: the digests of the centers, by their names.
        dropped: the number of clients whose digests the centers have had no room for.
    """

    digests: Sequence[Digested]
    services: Mapping[str, int]
    claims: Sequence[Claim] = ()
    departures: Sequence[Departure] = ()
    refusals: Mapping[str, Digest] = field(default_factory=dict)
    dropped: int = 0
    _reached: dict[str, set[str]] = field(default_factory=dict)

    @cached_property
    def by_address(self) -> Mapping[str, Digested]:
        """The servers that send a digest."""
        return {each.entry.address: each for each in self.digests}

    @cached_property
    def servers(self) -> Mapping[str, list[Digested]]:
        """The same, by service."""
        servers = defaultdict(list)
        for each in paced(self.digests):
            for name in services_of(each.entry):
                servers[name].append(each)
        return dict(servers)

    @cached_property
    def arrows(self) -> Mapping[tuple[str, str], Traffic]:
        """See `arrows_of`."""
        return arrows_of(self.digests, self.claims)

    @cached_property
    def callers(self) -> defaultdict[str, set[str]]:
        """The services and clients that have lately called each service."""
        return _grouped((target, caller) for caller, target in self.arrows)

    @cached_property
    def _callees(self) -> Mapping[str, set[str]]:
        return _grouped(self.arrows)

    @cached_property
    def _departures(self) -> Mapping[str, set[Departure]]:
        return _grouped((each.service, each) for each in self.departures)

    def left_out(self) -> int:
        """Return the number of arrows and findings that have had no room in the digests."""
        return sum(digest.left_out for _, digest in (*self.digests, *self.claims))

    def is_up(self, address: str) -> bool:
        """Return True if a server at this address is in the map, and is no suspect."""
        return address in self.by_address and state_of(self.by_address[address].entry) != SUSPECT

    def busiest_caller(self, service: str) -> tuple[float, str]:
        """Return the highest rate that a caller of a service reports, and its name."""
        rates = ((self.arrows[each, service].calls_per_s, each) for each in self.callers[service])
        return max(rates, default=(0.0, ""))

    def reach(self, service: str) -> set[str]:
        """Return a service and all that it calls, directly or not."""
        if service not in self._reached:
            reached = self._reached[service] = {service}
            waiting = [service]
            while waiting:
                new = self._callees.get(waiting.pop(), set()) - reached
                reached |= new
                waiting += new
        return self._reached[service]

    def is_above(self, service: str, others: Collection[str]) -> bool:
        """Return True if a service depends on one of the others, which does not depend on it."""
        return any(e in others and service not in self.reach(e) for e in self.reach(service))

    # -- findings -------------------------------------------------------------------------

    def findings(self) -> tuple[list[Seen], list[Seen]]:
        """Return the noticeable findings, and the minor ones."""
        seen: list[Seen] = []
        minor: list[Seen] = []
        for server in paced(self.digests):
            for finding in server.digest.findings[:]:
                seen += _views_in(server, finding)
            for finding in server.digest.minor[:]:
                minor += _views_in(server, finding)
        # A client speaks only of its own calls, and only in numbers and names.
        seen += [
            Seen(name, finding.target, "", finding, digest)
            for name, digest in paced(self.claims)
            for finding in digest.findings[:]
            if finding.target and finding.cause
            if finding.kind in (Kind.DEPENDENCY, Kind.REFUSED, Kind.SLOW)
        ]
        seen = [each for each in _traced(seen, minor) if not self._is_over(each)]
        late = {(each.service, each.address) for each in seen if each.is_late and not each.caller}
        return seen + [e for e in self._slower() if (e.service, e.address) not in late], minor

    def _is_over(self, seen: Seen) -> bool:
        """Return True if a caller's finding has outlasted the servers' findings that explain it.

        Those end after a minute, or with their processes, as when a repaired service restarts.
        """
        if not seen.caller and seen.finding.kind != Kind.NESTED:
            return False
        quiet_s, servers = seen.finding.quiet_s, self.servers.get(seen.origin, ())
        new = [each for each in servers if 0.0 < each.digest.uptime_s < quiet_s + LATE_REPORT_S]
        ends = self._departures.get(seen.origin, ())
        is_replaced = new or any(e.state == STOPPED and e.age_s < LATE_REPORT_S for e in ends)
        return quiet_s >= RECENT_S or bool(
            is_replaced and len(new) == self.services.get(seen.origin)
        )

    def refused_by_centers(self) -> list[Seen]:
        """Return the findings of the centers about their own callers."""
        return [
            Seen("", "", name, finding, digest)
            for name, digest in self.refusals.items()
            for finding in digest.findings
        ]

    def _slower(self) -> Iterator[Seen]:
        """Yield the servers at which a method is far slower than at the others.

        A server that has been slow from its start cannot find that out by itself.
        """
        slow = [(server, each) for server in paced(self.digests) for each in server.digest.slow[:]]
        usual = self._usual_speeds({(each.service, each.method) for _, each in slow})
        for (entry, digest), speed in slow:
            usual_s = usual[speed.service, speed.method]
            if speed.most_above_s >= SLOWER_FACTOR * usual_s:
                text = f"Most calls of {speed.service}.{speed.method} take over"
                text += f" {duration(speed.most_above_s)} here,"
                text += f" and under {duration(usual_s)} at other servers."
                finding = Finding(kind=Kind.SLOW, text=text)
                yield Seen("", speed.service, entry.address, finding, digest)

    def _usual_speeds(self, methods: set[tuple[str, str]]) -> Mapping[tuple[str, str], float]:
        """Return the time within which the quicker half of the servers ends most calls of each."""
        bounds_s: dict[tuple[str, str], list[float]] = {each: [] for each in methods}
        for _, digest in paced(self.digests if methods else ()):
            for each in digest.quick[:] + digest.slow[:]:
                # A few quick calls prove nothing about a method whose durations vary.
                is_known = each.earlier_below_s or each.calls >= USUAL_CALLS_MIN
                if is_known and (found := bounds_s.get((each.service, each.method))) is not None:
                    found.append(max(each.most_below_s or inf, each.earlier_below_s))
        return {
            name: median(sorted(each)[: (len(each) + 1) // 2] or [inf])
            for name, each in bounds_s.items()
        }

    # -- changes --------------------------------------------------------------------------

    def changes_of(self, service: str) -> list[Change]:
        """Return the starts, ends and other changes of a service's servers."""
        changes = [
            Change(each.age_s, each.address, _STOPPED if each.state == STOPPED else _LOST)
            for each in self._departures.get(service, ())
        ]
        for entry, digest in self.servers.get(service, ()):
            changes.append(Change(digest.uptime_s, entry.address, _STARTED))
            if digest.change:
                changes.append(Change(digest.change_age_s, entry.address, digest.change))
        return changes

    @staticmethod
    def starts_of(callers: Iterable[Seen]) -> set[Change]:
        """Return the starts of the callers that have reported these findings."""
        return {
            Change(each.digest.uptime_s, each.address or each.caller, _STARTED) for each in callers
        }

    @staticmethod
    def effect_on_capacity(change: Change) -> int:
        """Return the number of servers that a change has added to its service."""
        return _EFFECTS.get(change.what, 0)

    def losses(self) -> Iterator[tuple[str, Kind, list[Change]]]:
        """Yield the services with lost servers: for a minute, and then until those are replaced."""
        for service in {each.service for each in self.departures if each.state == LOST}:
            changes = sorted(e for e in self.changes_of(service) if e.age_s < DEPARTED_S)
            returned = {(e.age_s, e.address) for e in self._departures[service] if e.has_returned}
            lost = [each for each in changes if each.what == _LOST]
            shown, starts = [], 0
            for each in changes:  # the latest first, so each start replaces one earlier loss
                starts += each.what == _STARTED
                if each.what == _LOST:
                    is_replaced, starts = starts > 0 or each[:2] in returned, max(0, starts - 1)
                    shown += [each] * (each.age_s < RECENT_S or not is_replaced)
            counts = Counter(each.who for each in lost)
            # One that has only been silent has run since before its first loss.
            began_s = {e.who: e.age_s for e in self.changes_of(service) if e.what == _STARTED}
            again = [
                e for e in lost if counts[e.who] > 1 and began_s.get(e.who, 0.0) < lost[-1].age_s
            ]
            # One that stays away is no longer restarting.
            looping = {e.who for e in again if e.age_s < _PAUSE_MAX_S and counts[e.who] > 2}
            looping |= {each.who for each in again if self.is_up(each.who)}
            if looping & {each.who for each in shown}:
                yield service, Kind.RESTARTING, sorted({*again, *shown})
            elif shown:
                yield service, Kind.LOST, shown


def _grouped[Value](pairs: Iterable[tuple[str, Value]]) -> defaultdict[str, set[Value]]:
    groups = defaultdict(set)
    for key, value in pairs:
        groups[key].add(value)
    return groups


def _traced(seen: Sequence[Seen], minor: Sequence[Seen]) -> list[Seen]:
    """Return the findings with the origin of their errors, which servers keep from their callers.

    Each server reports the call in which its handlers fail. The origin is where that chain ends.
    """
    onward: dict[tuple[str, str], str] = {}
    for each in sorted((*seen, *minor), key=lambda each: each.finding.count):
        if not each.caller and each.finding.status:  # The commonest cause of a status decides.
            is_nested = each.finding.kind == Kind.NESTED
            onward[each.service, each.finding.status] = each.finding.deeper * is_nested

    def traced(each: Seen) -> Seen:
        passed = set()
        while deeper := onward.get((each.origin, each.finding.status)):
            if deeper in passed:  # Services may call each other.
                break
            passed.add(deeper)
            each = each._replace(finding=copy(each.finding))
            each.finding.deeper = deeper
        return each

    return [traced(each) if each.caller or each.finding.deeper else each for each in seen]


def _views_in(server: Digested, finding: Finding) -> list[Seen]:
    """Return a server's finding as the view of a caller, or for each service that it concerns."""
    entry, digest = server
    if finding.kind not in Kind.__members__.values():
        return []
    if finding.target:
        return [Seen(finding.service, finding.target, entry.address, finding, digest)]
    services = [finding.service] if finding.service else services_of(entry)
    return [Seen("", each, entry.address, finding, digest) for each in services]
