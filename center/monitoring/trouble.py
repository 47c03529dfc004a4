"""What is wrong in the cluster: the findings of all servers, each under the name of its cause.

A failure is seen at every hop above its cause. So a finding about a nested call is filed under the
called server, and is dropped if that server, or one further down, has reported the cause itself.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from math import inf
from statistics import median
from typing import NamedTuple

from center.monitoring.pacing import paced
from center.monitoring.rows import services_of
from center.monitoring.service_map import Digested, arrows_of, service_url
from libevrpc.balancing.tags import share_of
from libevrpc.cluster.findings import ADDRESSES_MAX, USUAL_CALLS_MIN, Kind
from libevrpc.gen.center_pb2 import Finding, MethodSpeed
from libevrpc.net.addresses import UNIX_PREFIX

ROWS_MAX = 50
SERVERS_NAMED_MAX = 5
"""Of one service with one kind of trouble; one more row counts the others."""
_SLOWER_FACTOR = 4.0
_RANKS: Mapping[str, int] = {kind: rank for rank, kind in enumerate(Kind)}
_CAN_FOLLOW = Kind.OVERLOADED, Kind.SLOW, Kind.DEPENDENCY, Kind.NESTED
"""The kinds of trouble that a dependency can cause."""


class Trouble(NamedTuple):
    """One thing that is wrong.

    Attributes:
        server: the address of the cause; empty if that is the whole service, or unknown.
        page: explains it; `//HOST:PORT/PATH` of a server, or a path of the center.
    """

    service: str
    server: str
    kind: str
    text: str
    page: str


class _Found(NamedTuple):
    address: str
    finding: Finding


def find_trouble(
    servers: Sequence[Digested], down: Iterable[str], unserved: Iterable[Trouble] = ()
) -> list[Trouble]:
    """Return the trouble of a cluster whose services `down` have lost all servers; causes first."""
    text = "Its servers have crashed or no longer report."
    rows = [Trouble(name, "", Kind.DOWN, text, service_url(name)) for name in down]
    named = {row.service for row in rows}
    return _Cluster(servers).explain(rows + [row for row in unserved if row.service not in named])


class _Cluster:
    """The servers that have sent a digest. A healthy one costs little: most steps never run."""

    def __init__(self, servers: Sequence[Digested]) -> None:
        self._servers = servers
        self._found = [
            _Found(entry.address, finding)
            for entry, digest in paced(servers)
            for finding in digest.findings[:]
        ]

    @cached_property
    def _by_address(self) -> Mapping[str, Digested]:
        return {each.entry.address: each for each in self._servers}

    @cached_property
    def _server_counts(self) -> Counter[str]:
        return Counter(name for each in paced(self._servers) for name in services_of(each.entry))

    @cached_property
    def _callees(self) -> Mapping[str, set[str]]:
        callees = defaultdict(set)
        for service, target in arrows_of(self._servers):
            callees[service].add(target)
        return callees

    def explain(self, rows: list[Trouble]) -> list[Trouble]:
        """Return these rows and those of the findings, in their order and within their limits."""
        rows = [*rows, *self._own_rows(), *self._refusal_rows()]
        rows += self._dependency_rows(rows)
        named = {(row.service, row.server) for row in rows}
        slow = [row for row in self._slow_rows() if (row.service, row.server) not in named]
        troubled = {row.service for row in (*rows, *slow)}
        causes = {service: self._troubled_below(service, troubled) for service in troubled}
        rows = [row for row in rows if row.kind != Kind.NESTED or not causes[row.service]]
        rows += [row for row in slow if not causes[row.service]]

        def cause_of(row: Trouble) -> str:
            return causes[row.service] if row.kind in _CAN_FOLLOW else ""

        rows.sort(key=lambda row: (bool(cause_of(row)), _RANKS.get(row.kind, 0), row[:2]))
        return [self._completed(row, cause_of(row)) for row in _bounded(rows)]

    def _completed(self, row: Trouble, cause: str) -> Trouble:
        """Mark the row of a canary, and one that may follow from the trouble of another service."""
        if cause:
            row = row._replace(text=f"{row.text} This may follow from the trouble of {cause}.")
        if (server := self._by_address.get(row.server)) and share_of(server.entry.tags):
            row = row._replace(kind=f"{row.kind} (canary)")
        return row

    def _page(self, *addresses: str, service: str) -> str:
        """Return the /rpcz of the first server that a browser can reach, or the service's page."""
        for address in addresses:
            if address in self._by_address and not address.startswith(UNIX_PREFIX):
                return f"//{address}/rpcz"
        return service_url(service)

    def _own_rows(self) -> Iterator[Trouble]:
        """Yield what servers have found wrong with themselves."""
        refusers = {
            (finding.target, address)
            for _, finding in self._found
            if finding.kind == Kind.REFUSED
            for address in _refusers(finding)
        }
        for address, finding in self._found:
            service = finding.service
            is_explained = not refusers.isdisjoint([(service, address), (service, "*")])
            if finding.target or (finding.kind == Kind.REFUSING and is_explained):
                continue
            for name in [service] if service else services_of(self._by_address[address].entry):
                page = self._page(address, service=name)
                yield Trouble(name, address, finding.kind, finding.text, page)

    def _refusal_rows(self) -> Iterator[Trouble]:
        """Yield refused calls under the side on which fewer servers differ from their peers."""
        groups: defaultdict[str, list[_Found]] = defaultdict(list)
        for each in self._found:
            if each.finding.kind == Kind.REFUSED:
                groups[each.finding.target].append(each)
        for target, group in groups.items():
            refusers = {address: each for each in group for address in _refusers(each.finding)}
            if self._blames_target(target, group, refusers):
                for address, (caller, finding) in refusers.items():
                    text = f"It refuses {finding.service} at {caller}: {finding.text}."
                    page = self._page(address, caller, service=target)
                    yield Trouble(target, address, Kind.REFUSING, text, page)
                continue
            for caller, finding in group:
                text = f"{target} at {', '.join(finding.addresses)} refuses it: {finding.text}."
                page = self._page(caller, service=finding.service)
                yield Trouble(finding.service, caller, Kind.REFUSED, text, page)

    def _blames_target(
        self, target: str, group: Sequence[_Found], refusers: Mapping[str, _Found]
    ) -> bool:
        servers = self._server_counts[target]
        if not (servers and refusers) or "*" in refusers:
            return False
        callers = sum(
            any(each.target == target for each in digest.dependencies[:])
            for _, digest in paced(self._servers)
        )
        refused = len({each.address for each in group})
        return (len(refusers) * callers, len(refusers)) < (refused * servers, refused)

    def _dependency_rows(self, known: Sequence[Trouble]) -> list[Trouble]:
        """Return the failures that callers have seen, and that nothing else explains."""
        servers = {row.server for row in known if row.server}
        services = {row.service for row in known}
        reporters = {finding.service for _, finding in self._found}
        rows: dict[tuple[str, str], Trouble] = {}
        for caller, finding in sorted(self._found, key=lambda each: -each.finding.share):
            if finding.kind != Kind.DEPENDENCY or (finding.deeper and finding.target in reporters):
                continue
            service = finding.deeper.rpartition(".")[0] or finding.target
            text = f"Seen by {finding.service} at {caller}: {finding.text}."
            for address in [""] if finding.deeper else finding.addresses[:] or [""]:
                is_listed = address in self._by_address
                if address not in servers if is_listed else service not in services:
                    page = self._page(caller, service=finding.service)
                    row = Trouble(service, address, Kind.DEPENDENCY, text, page)
                    rows.setdefault((service, address), row)
        return list(rows.values())

    def _slow_rows(self) -> Iterator[Trouble]:
        """Yield the servers at which a method is far slower than before, or than at the others."""
        slow = [(e.address, each) for e, digest in paced(self._servers) for each in digest.slow[:]]
        usual = self._usual_speeds({(each.service, each.method) for _, each in slow})
        named = set()
        for address, speed in slow:
            text = _why_slow(speed, usual[speed.service, speed.method])
            if text and (speed.service, address) not in named:
                named.add((speed.service, address))
                page = self._page(address, service=speed.service)
                yield Trouble(speed.service, address, Kind.SLOW, text, page)

    def _usual_speeds(self, methods: set[tuple[str, str]]) -> Mapping[tuple[str, str], float]:
        """Return the time within which the quicker half of the servers ends most calls of each."""
        bounds_s: dict[tuple[str, str], list[float]] = {each: [] for each in methods}
        for _, digest in paced(self._servers if methods else ()):
            for each in digest.quick[:] + digest.slow[:]:
                # A few quick calls prove nothing about a method whose durations vary.
                is_known = each.earlier_below_s or each.calls >= USUAL_CALLS_MIN
                if is_known and (found := bounds_s.get((each.service, each.method))) is not None:
                    found.append(max(each.most_below_s or inf, each.earlier_below_s))
        return {
            name: median(sorted(each)[: (len(each) + 1) // 2] or [inf])
            for name, each in bounds_s.items()
        }

    def _troubled_below(self, service: str, troubled: set[str]) -> str:
        """Return a troubled service that this one depends on, and that does not depend on it."""
        if len(troubled) < 2 or len(troubled) > ROWS_MAX:  # so many rows are beyond ranking
            return ""
        below = sorted(self._reached_from(service) & troubled)
        return next((each for each in below if service not in self._reached_from(each)), "")

    def _reached_from(self, service: str) -> set[str]:
        reached = {service}
        waiting = [service]
        while waiting:
            new = self._callees.get(waiting.pop(), set()) - reached
            reached |= new
            waiting += new
        return reached


def _refusers(finding: Finding) -> list[str]:
    """Return the servers that refuse calls; "*" if they are too many to be listed."""
    return ["*"] if len(finding.addresses) >= ADDRESSES_MAX else finding.addresses[:]


def _why_slow(speed: MethodSpeed, usual_s: float) -> str:
    """Return how a method is slow, or an empty text. Calls that are always long are not."""
    takes = f"Most calls of {speed.service}.{speed.method} take over {_ms(speed.most_above_s)} here"
    if speed.most_above_s >= _SLOWER_FACTOR * usual_s:
        return f"{takes}, and under {_ms(usual_s)} at other servers."
    if speed.most_above_s >= _SLOWER_FACTOR * speed.earlier_below_s > 0.0:
        return f"{takes}; they used to take under {_ms(speed.earlier_below_s)}."
    return ""


def _ms(seconds: float) -> str:
    return f"{round(seconds * 1000.0, 2):g} ms"


def _bounded(rows: Sequence[Trouble]) -> list[Trouble]:
    """Return the rows with a few servers of each service and kind, and a row for the rest."""
    totals = Counter((row.service, row.kind) for row in rows)
    seen = Counter[tuple[str, str]]()
    kept = []
    for row in rows:
        key = row.service, row.kind
        seen[key] += 1
        if seen[key] <= SERVERS_NAMED_MAX:
            kept.append(row)
        elif seen[key] == SERVERS_NAMED_MAX + 1:
            text = f"The same holds for {totals[key] - SERVERS_NAMED_MAX} more of its servers."
            kept.append(Trouble(row.service, "", row.kind, text, service_url(row.service)))
    if len(kept) <= ROWS_MAX:
        return kept
    text = f"{len(kept) - ROWS_MAX + 1} more rows are left out."
    return [*kept[: ROWS_MAX - 1], Trouble("", "", "", text, "cluster")]
