"""What is wrong in the cluster: one row for each symptom, under the deepest service that has it.

Servers and callers report findings; see libevrpc/registry/backends/center/symptoms.py. This module
groups those that describe the same calls, and `facts` writes their text.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar

from center.monitoring.client_digests import client_name
from center.monitoring.facts import Seen, describe, list_changes, shortly_before, since_of
from center.monitoring.service_map import service_url
from center.monitoring.witnesses import Witnesses
from libevrpc.balancing.tags import share_of
from libevrpc.cluster.findings import ADDRESSES_MAX, SLOW_S, SLOWER_FACTOR, Kind
from libevrpc.net.addresses import UNIX_PREFIX
from libevrpc.observe.failure_counts import INHERITED, Cause
from libevrpc.observe.oneline import counted

Key = TypeVar("Key")

_RANKS = {kind: rank for rank, kind in enumerate(Kind)}
_LATE = Kind.STUCK, Kind.OVERLOADED, Kind.SLOW
_LOSSES = Kind.RESTARTING, Kind.LOST
_USUAL_S_MIN, _TIGHT_FACTOR = 0.005, 1.25
"""A timeout is short if it is hardly longer than the usual time, or than a network's delays."""
_REPORTED_S = 8.0
_STANDS_OUT = 4.0
"""A server is not named if another one has so many times its share of affected calls."""


class Trouble(NamedTuple):
    """One thing that is wrong.

    Attributes:
        service: the service or the client under which it is listed.
        server: its address, if exactly one server is affected.
        page: explains it; `//HOST:PORT/PATH` of a server, or a path of the center.
    """

    service: str
    server: str
    kind: str
    text: str
    page: str


@dataclass(slots=True)
class _Row:
    """The findings of one row: those of the called service's servers, and those of its callers.

    Attributes:
        caller: the row is listed under this caller, and not under the service.
        text: of a row that does not come from findings, with its `addresses`.
    """

    service: str
    kind: str
    own: list[Seen] = field(default_factory=list)
    callers: list[Seen] = field(default_factory=list)
    caller: str = ""
    text: str = ""
    addresses: Sequence[str] = ()


def find_trouble(
    witnesses: Witnesses, down: Iterable[str], unserved: Iterable[Trouble] = ()
) -> list[Trouble]:
    """Return the trouble, the deepest first. The services `down` have lost all servers."""
    rows = [
        _Row(each, Kind.DOWN, text="Its servers have crashed or no longer report.") for each in down
    ]
    named = {row.service for row in rows}
    rows += [
        _Row(each.service, each.kind, text=each.text, addresses=[each.server])
        for each in unserved
        if each.service not in named
    ]
    for service, kind, losses in witnesses.losses():
        if service not in named:
            text = f"{list_changes(losses)}."
            rows.append(_Row(service, kind, text=text, addresses=[e.who for e in losses]))
    return _Grouping(witnesses, rows).trouble()


class _Grouping:
    """Moves each finding into a row, or drops it because a deeper one describes the same calls."""

    def __init__(self, witnesses: Witnesses, rows: list[_Row]) -> None:
        self._cluster = witnesses
        self._rows = rows
        self._seen, self._minor = witnesses.findings()

    def trouble(self) -> list[Trouble]:
        """Return the rows in their order. Once."""
        self._group_short_timeouts()
        self._group_refusals()
        nested = self._take(lambda each: each.finding.kind == Kind.NESTED)
        # Calls that fail can take long too, such as those that wait for a first server.
        own = (each for each in self._seen if not each.finding.deeper)
        late = {e.service for e in own if e.is_late or (e.caller and e.finding.mean_s > SLOW_S)}
        late |= {row.service for row in self._rows if row.kind == Kind.DOWN}
        of_callers = _by(self._take(lambda each: bool(each.caller)), _origin_of)
        for service, found in _by(self._seen, lambda each: each.service).items():
            self._group_service(service, found, of_callers.pop(service, []), late)
        for service, callers in of_callers.items():
            self._group_service(service, [], callers, late)
        troubled = {e.service for e in self._rows if e.kind not in _LOSSES or e.callers}
        for service, found in _by(nested, lambda each: each.service).items():
            if not self._cluster.is_above(service, troubled):
                self._rows.append(_Row(service, Kind.NESTED, found))

        def rank(row: _Row) -> tuple[object, ...]:
            is_above = not row.caller and self._cluster.is_above(row.service, troubled)
            return is_above, _RANKS.get(Kind(row.kind), 0), row.caller or row.service

        return [self._written(row) for row in sorted(self._rows, key=rank)]

    def _take(self, is_wanted: Callable[[Seen], bool]) -> list[Seen]:
        """Remove some of the findings that have no row yet, and return them."""
        groups = _by(self._seen, is_wanted)
        self._seen = groups.get(False, [])
        return groups.get(True, [])

    # -- what is listed under a caller ----------------------------------------------------

    def _group_short_timeouts(self) -> None:
        """List the callers that leave less time than calls usually take.

        Deadlines are passed on, so the topmost such caller explains the expiries below it.
        """
        cluster, usual_s = self._cluster, defaultdict[tuple[str, ...], float](float)
        for each in (*self._seen, *self._minor):  # The earliest symptom has the cleanest figure.
            if not each.caller and (found_s := each.finding.usual_s):
                key = each.service, *each.finding.methods[:1]
                usual_s[key] = min(usual_s[key] or found_s, found_s)
        affected = _by((each for each in self._seen if each.caller), lambda each: each.service)
        queuing = {e.service for e in self._seen if e.finding.cause == Cause.WAITING}

        def expires_within(seen: Seen, factor: float, least_s: float = 0.0) -> bool:
            own_s = usual_s[seen.service, *seen.finding.methods[:1]] or seen.finding.usual_s
            return 0.0 < seen.finding.timeout_s <= max(factor * max(own_s, _USUAL_S_MIN), least_s)

        def is_short(seen: Seen) -> bool:
            if expires_within(seen, _TIGHT_FACTOR):
                return True
            # Such a timeout is no proof of slow calls, so the other callers decide.
            names = {each.caller for each in affected.get(seen.service, ())}
            is_alone = names == {seen.caller} and len(cluster.callers[seen.service]) > 1
            return is_alone and expires_within(seen, SLOWER_FACTOR, SLOW_S)

        short = self._take(is_short)
        rows: dict[tuple[str, str], _Row] = {}
        below: set[str] = set()
        for each in sorted(short, key=lambda e: (-len(cluster.reach(e.service)), not e.caller)):
            if each.caller in below or (not each.caller and each.service in below):
                continue
            # A server sees only the time that earlier calls and attempts have left. Its view counts
            # for the callers that do not report, and the others need some time to do so.
            is_unreported = each.service not in affected and each.service not in queuing
            is_unreported &= each.finding.since_s - each.finding.quiet_s >= _REPORTED_S
            if each.finding.detail == INHERITED or not (each.caller or is_unreported):
                continue
            name = each.caller or client_name(each.finding.caller or "unknown")
            row = rows.setdefault((name, each.service), _Row(each.service, Kind.SHORT_TIMEOUT))
            row.caller = name
            (row.callers if each.caller else row.own).append(each)
            below |= cluster.reach(each.service)
        self._rows += rows.values()
        self._take(lambda e: e.service in below and expires_within(e, SLOWER_FACTOR, SLOW_S))
        # The handlers of a calling service pass these errors on.
        self._take(
            lambda e: bool(
                e.finding.timeout_s == 0.0 and _origin_of(e) in below and e.finding.deeper
            )
        )

    def _group_refusals(self) -> None:
        """List refused calls under the callers, unless the servers stand out."""
        refusals = self._take(lambda each: each.finding.kind in (Kind.REFUSED, Kind.REFUSING))
        for service, group in _by(refusals, lambda each: each.service).items():
            own, callers = [e for e in group if not e.caller], [e for e in group if e.caller]
            if not callers or self._servers_stand_out(service, callers):
                self._rows.append(_Row(service, Kind.REFUSING, own, callers))
                continue
            for name, alike in _by(callers, lambda each: each.caller).items():
                self._rows.append(_Row(service, Kind.REFUSED, [], alike, name))
        for host, own in _by(
            self._cluster.refused_by_centers(), lambda e: e.finding.caller
        ).items():
            text = "The centers refuse it."
            self._rows.append(_Row("", Kind.REFUSED, own, [], client_name(host or "unknown"), text))

    def _servers_stand_out(self, service: str, callers: Sequence[Seen]) -> bool:
        """Return True if only some servers refuse, only new ones do, or they refuse all callers."""
        cluster = self._cluster
        refusers = {address for each in callers for address in each.finding.addresses}
        if not cluster.servers.get(service) or len(refusers) >= ADDRESSES_MAX:
            return False
        names = {each.caller for each in callers}
        if len(names) > 1 and names >= cluster.callers[service]:
            return True
        if len(refusers) < len(cluster.servers[service]):
            count = sum(each.finding.count or 3 * len(refusers) for each in callers)
            # Few refusals reach only some servers by chance.
            return count >= 3 * len(refusers) and max(e.finding.share for e in callers) < 0.9
        starts = shortly_before(cluster.changes_of(service), since_of(callers))
        started_s = max((e.age_s for e in starts if e.who in refusers), default=0.0)
        return 0.0 < 2.0 * started_s < min(each.digest.uptime_s for each in callers)

    # -- what is listed under a service ---------------------------------------------------

    def _group_service(
        self, service: str, own: list[Seen], callers: list[Seen], late: set[str]
    ) -> None:
        """Make rows of a service's failures, its late calls, and what only its callers see."""
        own = own + self._minor_like(service, own, callers)
        rows = []
        if failing := [each for each in own if not each.is_late]:
            rows.append(_Row(service, Kind.FAILING, failing))
        is_above_late = self._cluster.is_above(service, late)
        if waiting := [each for each in own if each.is_late]:
            row = _Row(service, self._kind_of_late(service, waiting), waiting)
            waits_here = any(each.finding.place and not each.finding.deeper for each in waiting)
            is_queue = all(each.finding.cause == Cause.WAITING for each in waiting)
            if row.kind != Kind.SLOW or not is_above_late or (waits_here and not is_queue):
                rows.append(row)
        earlier = [row for row in self._rows if row.service == service]
        self._rows += rows
        unexplained = []
        for each in callers:
            found = next((row for row in rows + earlier if _explains(row, each)), None)
            if found is None and not (each.is_late and is_above_late):
                unexplained.append(each)
            elif found is not None and each.service == service and not found.caller:
                found.callers.append(each)
        if unexplained:
            is_slow = all(each.finding.cause == Cause.SLOW for each in unexplained)
            direct = [each for each in unexplained if each.service == service] or unexplained
            self._rows.append(_Row(service, Kind.SLOW if is_slow else Kind.DEPENDENCY, [], direct))

    def _minor_like(self, service: str, own: list[Seen], callers: list[Seen]) -> list[Seen]:
        """Return the minor findings that other servers or the callers confirm."""
        found = []
        minor = (e for e in self._minor if e.service == service and not e.caller)
        for cause, alike in _by(minor, lambda each: each.finding.cause).items():
            statuses = {each.finding.status for each in alike}
            seen = max(
                (e.finding.count for e in callers if e.finding.status in statuses), default=0
            )
            is_confirmed = 0 < seen <= 2 * sum(each.finding.count for each in alike)
            is_own = alike[0].finding.kind not in (Kind.NESTED, Kind.REFUSING)
            if is_own and (is_confirmed or any(each.finding.cause == cause for each in own)):
                peers = [each for each in own + alike if each.finding.cause == cause]
                least = max(each.finding.share for each in peers) / _STANDS_OUT
                found += [each for each in alike if each.finding.share >= least]
        return found

    def _kind_of_late(self, service: str, own: Sequence[Seen]) -> Kind:
        kinds = {each.finding.kind for each in own}
        if any(each.finding.cause == Cause.WAITING for each in own):
            changes = shortly_before(self._cluster.changes_of(service), since_of(own))
            if sum(self._cluster.effect_on_capacity(each) for each in changes) < 0:
                kinds.add(Kind.OVERLOADED)
        return next((each for each in _LATE if each in kinds), Kind.SLOW)

    # -- the text -------------------------------------------------------------------------

    def _written(self, row: _Row) -> Trouble:
        cluster, seen = self._cluster, row.own + row.callers
        servers = cluster.servers.get(row.service, ())
        changes = [*cluster.changes_of(row.service), *cluster.starts_of(row.callers)]
        if row.kind in _LOSSES:
            changes = [each for each in changes if each.who not in row.addresses]
        sentences = [row.text, describe(row.own, row.callers, len(servers), changes)]
        if row.caller and row.service:
            sentences.insert(0, f"It calls {row.service}.")
        elif row.kind == Kind.DEPENDENCY and row.service not in cluster.services:
            sentences.insert(0, "No server of this cluster offers it.")
        if row.kind in _LOSSES:
            sentences.insert(
                1, f"{counted(cluster.services[row.service], 'server is', 'servers are')} up."
            )
        called = {*row.addresses} or {each.address for each in row.own}
        called = called or {
            a for e in row.callers if not e.finding.deeper for a in e.finding.addresses
        }
        addresses = {each.address for each in row.callers} if row.caller else called
        known = [cluster.by_address[each] for each in addresses if each in cluster.by_address]
        is_canary = known and all(share_of(each.entry.tags) for each in known)
        pages = [*sorted(addresses), *sorted(called), *(each.address for each in seen)]
        return Trouble(
            row.caller or row.service,
            addresses.pop() if len(addresses) == 1 else "",
            f"{row.kind} (canary)" if is_canary else row.kind,
            " ".join(filter(None, sentences)),
            self._page(row, pages),
        )

    def _page(self, row: _Row, addresses: Sequence[str]) -> str:
        """Return the /rpcz of the first server that a browser can reach, or the service's page."""
        for address in () if row.text else addresses:
            if address in self._cluster.by_address and not address.startswith(UNIX_PREFIX):
                return f"//{address}/rpcz"
        return service_url(row.service) if row.service in self._cluster.services else "cluster"


def _by(seen: Iterable[Seen], key_of: Callable[[Seen], Key]) -> dict[Key, list[Seen]]:
    groups: dict[Key, list[Seen]] = {}
    for each in seen:
        groups.setdefault(key_of(each), []).append(each)
    return groups


def _origin_of(seen: Seen) -> str:
    """Return the deepest service that the errors of a caller's finding name."""
    return seen.finding.deeper.rpartition(".")[0] or seen.service


def _explains(row: _Row, seen: Seen) -> bool:
    """Return True if a row describes the calls of a caller's finding about its service."""
    if row.kind in _LOSSES:
        return bool(seen.finding.deeper) or {*row.addresses} >= {*seen.finding.addresses}
    if row.caller:  # Its handlers pass the errors on.
        return bool(seen.finding.deeper) or seen.caller == row.caller
    if row.kind == Kind.FAILING:
        return seen.finding.cause != Cause.SLOW or bool(row.own[0].finding.mean_s > SLOW_S)
    return True
