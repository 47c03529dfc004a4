"""What is wrong in the cluster: one row for each symptom, under the deepest service that has it.

Servers and callers report findings; see libevrpc/registry/backends/center/symptoms.py. This module
groups those that describe the same calls, and `headline` and `facts` write their text.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from center.monitoring.client_digests import client_name
from center.monitoring.facts import (
    Seen,
    describe,
    grouped,
    list_changes,
    listed,
    place_for,
    placed,
    rate,
    shortly_before,
    since_of,
)
from center.monitoring.headline import clause_of, gist_of, headline
from center.monitoring.service_map import service_url
from center.monitoring.timeouts import ShortTimeouts
from center.monitoring.witnesses import Witnesses
from libevrpc.balancing.tags import share_of
from libevrpc.cluster.findings import ADDRESSES_MAX, FAILURES_MIN, LATE_KINDS, SLOW_S, TLS, Kind
from libevrpc.net.addresses import UNIX_PREFIX
from libevrpc.observe.failure_counts import Cause
from libevrpc.observe.oneline import counted

_RANKS = {kind: rank for rank, kind in enumerate(Kind)}
_LOSSES = Kind.RESTARTING, Kind.LOST
_RARE_SHARE, _RARE_CALLS, _RARE_SPAN_S = 0.02, 2, 10.0
"""Failures that are no symptom at any one server count if, in at least this time, they are so many
calls more than this share."""
_NEARLY_ALL = 0.9
_START_S = 5.0
"""Programs that start within this time count as started together."""
_STANDS_OUT = 4.0
"""A server is not named if another one has so many times its share of affected calls."""


class Trouble(NamedTuple):
    """One thing that is wrong.

    Attributes:
        service: the service or the client under which it is listed.
        server: its address, if exactly one server is affected.
        text: one sentence.
        page: explains it; `//HOST:PORT/PATH` of a server, or a path of the center.
        facts: further sentences.
    """

    service: str
    server: str
    kind: str
    text: str
    page: str
    facts: tuple[str, ...] = ()


class Fault(NamedTuple):
    """Trouble of a server that does not come from findings. The first sentence says most."""

    service: str
    server: str
    kind: Kind
    sentences: Sequence[str]


@dataclass(slots=True)
class _Row:
    """The findings of one row: those of the called service's servers, and those of its callers.

    Attributes:
        caller: the row is listed under this caller, and not under the service.
        sentences: of a row that does not come from findings, with its `addresses`.
    """

    service: str
    kind: str
    own: list[Seen] = field(default_factory=list)
    callers: list[Seen] = field(default_factory=list)
    caller: str = ""
    sentences: Sequence[str] = ()
    addresses: Sequence[str] = ()


def find_trouble(
    witnesses: Witnesses, down: Iterable[str], faults: Iterable[Fault], reader: Collection[str]
) -> list[Trouble]:
    """Return the trouble, the deepest first.

    Args:
        down: the services that have lost all servers.
        reader: the identities for which it is written.
    """
    text = "Its servers have crashed or no longer report."
    named = {each: _Row(each, Kind.DOWN, sentences=[text]) for each in down}
    rows = [*named.values()]
    rows += [
        _Row(each.service, each.kind, sentences=each.sentences, addresses=[each.server])
        for each in faults
        if each.service not in named
    ]
    for service, kind, losses in witnesses.losses():
        if service in named:
            named[service].sentences = [text, f"{list_changes(losses)}."]
        else:
            up = counted(witnesses.services.get(service, 0), "server is", "servers are")
            back = sorted({each.who for each in losses if witnesses.is_up(each.who)})
            latest, *earlier = losses
            sentences = [f"{list_changes([latest])}{', and is back' * (latest.who in back)}."]
            sentences += [f"{list_changes(earlier)}."] if earlier else []
            sentences.append(f"{up} up, with {listed(back)} again." if back else f"{up} up.")
            rows.append(_Row(service, kind, sentences=sentences, addresses=[e.who for e in losses]))
    return _Grouping(witnesses, rows, reader).trouble()


class _Grouping:
    """Moves each finding into a row, or drops it because a deeper one describes the same calls."""

    def __init__(self, witnesses: Witnesses, rows: list[_Row], reader: Collection[str]) -> None:
        self._reader = reader
        self._cluster = witnesses
        self._rows = rows
        self._seen, self._minor = witnesses.findings()

    def trouble(self) -> list[Trouble]:
        """Return the rows in their order. Once."""
        self._group_blocked_callers()
        self._group_short_timeouts()
        self._group_refusals()
        nested = self._take(lambda each: each.finding.kind == Kind.NESTED)
        # Calls that fail can take long too, such as those that wait for a first server.
        own = (each for each in self._seen if not each.finding.deeper)
        late = {e.service for e in own if e.is_late or (e.caller and e.finding.mean_s > SLOW_S)}
        late |= {row.service for row in self._rows if row.kind in (Kind.DOWN, Kind.SILENT)}
        of_callers = grouped(self._take(lambda each: bool(each.caller)), lambda each: each.origin)
        of_servers = grouped(self._seen, lambda each: each.service)
        minor = grouped((e for e in self._minor if not e.caller), lambda each: each.service)
        earlier = grouped(self._rows, lambda row: row.service)
        for service in {**of_servers, **of_callers, **minor}:
            found, callers = of_servers.get(service, []), of_callers.get(service, [])
            found += _confirmed(minor.get(service, []), found, callers)
            self._group_service(service, found, callers, earlier.get(service, []), late)
        troubled = {e.service for e in self._rows if e.kind not in _LOSSES or e.callers}
        for service, found in grouped(nested, lambda each: each.service).items():
            if not self._cluster.is_above(service, troubled):
                self._rows.append(_Row(service, Kind.NESTED, found))

        def rank(row: _Row) -> tuple[object, ...]:
            is_above = not row.caller and self._cluster.is_above(row.service, troubled)
            # Another service blocks the loop that it shares with this one.
            is_above |= any(each.finding.blocked_s and each.finding.deeper for each in row.own)
            # Anybody who reaches a port can fail a handshake, so such rows hide no other outage.
            is_anonymous = {each.finding.status for each in row.own + row.callers} == {TLS}
            return is_anonymous, is_above, _RANKS[Kind(row.kind)], row.caller or row.service

        return [self._written(row) for row in sorted(self._rows, key=rank)]

    def _take(self, is_wanted: Callable[[Seen], bool]) -> list[Seen]:
        """Remove some of the findings that have no row yet, and return them."""
        groups = grouped(self._seen, is_wanted)
        self._seen = groups.get(False, [])
        return groups.get(True, [])

    # -- what is listed under a caller ----------------------------------------------------

    def _group_blocked_callers(self) -> None:
        """List calls that a caller's own loop has held up under it, unless it is listed anyway."""
        late = {each.service for each in self._seen if each.is_late and not each.caller}
        blocked = self._take(lambda each: bool(each.caller and each.finding.blocked_s))
        for name, found in grouped(blocked, lambda each: each.caller).items():
            if name not in late:
                alike = [each for each in found if each.service == found[0].service]
                self._rows.append(_Row(found[0].service, Kind.BLOCKED, [], alike, name))

    def _group_short_timeouts(self) -> None:
        timeouts = ShortTimeouts(self._cluster, self._seen, self._minor)
        self._seen = [each for each in self._seen if not timeouts.explains(each)]
        self._minor = [each for each in self._minor if not timeouts.explains(each)]
        for (name, service), found in timeouts.found.items():
            own, callers = [e for e in found if not e.caller], [e for e in found if e.caller]
            self._rows.append(_Row(service, Kind.SHORT_TIMEOUT, own, callers, name))

    def _group_refusals(self) -> None:
        """List refused calls under the callers, unless the servers stand out."""
        refusals = self._take(lambda each: each.finding.kind in (Kind.REFUSED, Kind.REFUSING))
        for service, group in grouped(refusals, lambda each: each.service).items():
            own, callers = [e for e in group if not e.caller], [e for e in group if e.caller]
            if not callers or self._servers_stand_out(service, callers):
                self._rows.append(_Row(service, _kind_of(group, Kind.REFUSING), own, callers))
                continue
            for name, alike in grouped(callers, lambda each: each.caller).items():
                self._rows.append(_Row(service, _kind_of(alike, Kind.REFUSED), [], alike, name))
        at_centers = self._cluster.refused_by_centers()
        for host, own in grouped(at_centers, lambda each: each.finding.caller).items():
            self._rows.append(_Row("", Kind.REFUSED, own, [], client_name(host or "unknown")))

    def _servers_stand_out(self, service: str, callers: Sequence[Seen]) -> bool:
        """Return True if only some servers refuse, only new ones do, or they refuse all callers."""
        cluster = self._cluster
        refusers = {address for each in callers for address in each.finding.addresses}
        if not cluster.servers.get(service) or len(refusers) >= ADDRESSES_MAX:
            return False
        names = {each.caller for each in callers}
        if len(names) > 1 and names >= cluster.callers[service]:
            return True
        enough = FAILURES_MIN * len(refusers)  # Fewer reach only some servers by chance.
        count = sum(each.finding.count for each in callers)
        is_partial = max(each.finding.share for each in callers) < _NEARLY_ALL
        if len(refusers) < len(cluster.servers[service]) and count >= enough and is_partial:
            return True
        # The servers are new if the callers had run at least twice as long when this began.
        starts = shortly_before(cluster.changes_of(service), since_s := since_of(callers))
        started_s = max((e.age_s for e in starts if e.who in refusers), default=inf)
        earlier_s = min(each.digest.uptime_s for each in callers) - since_s
        return 2.0 * max(started_s - since_s, _START_S) < earlier_s

    # -- what is listed under a service ---------------------------------------------------

    def _group_service(
        self,
        service: str,
        own: list[Seen],
        callers: list[Seen],
        earlier: list[_Row],
        late: set[str],
    ) -> None:
        """Make rows of a service's failures, its late calls, and what only its callers see."""
        failing, waiting = [e for e in own if not e.is_late], [e for e in own if e.is_late]
        kind = Kind.DOWN if any(e.finding.kind == Kind.DOWN for e in failing) else Kind.FAILING
        rows = [_Row(service, kind, failing)] if failing else []
        is_above_late = self._cluster.is_above(service, late)
        fails_slowly = any(each.finding.mean_s > SLOW_S for each in failing)
        if fails_slowly and all(each.finding.cause == Cause.SLOW for each in waiting):
            failing += waiting
        elif waiting:
            row = _Row(service, self._kind_of_late(service, waiting), waiting)
            waits_here = any(each.finding.place and not each.finding.deeper for each in waiting)
            is_queue = all(each.finding.cause == Cause.WAITING for each in waiting)
            if row.kind != Kind.SLOW or not is_above_late or (waits_here and not is_queue):
                rows.append(row)
        self._rows += rows
        unexplained = []
        for each in callers:
            found = next((row for row in rows + earlier if _explains(row, each)), None)
            # Its origin is only the last call of a handler, which may have lost its time earlier.
            is_victim = is_above_late or self._cluster.is_above(each.service, late - {service})
            is_victim |= each.service in late - {service}
            if found is None and not (each.is_late and is_victim):
                unexplained.append(each)
            elif found is not None and each.service == service and not found.caller:
                found.callers.append(each)
        if unexplained:
            is_slow = all(each.finding.cause == Cause.SLOW for each in unexplained)
            direct = [each for each in unexplained if each.service == service] or unexplained
            self._rows.append(_Row(service, Kind.SLOW if is_slow else Kind.DEPENDENCY, [], direct))

    def _kind_of_late(self, service: str, own: Sequence[Seen]) -> Kind:
        kinds = {each.finding.kind for each in own}
        if any(each.finding.cause == Cause.WAITING for each in own):
            changes = shortly_before(self._cluster.changes_of(service), since_of(own))
            if sum(self._cluster.effect_on_capacity(each) for each in changes) < 0:
                kinds.add(Kind.OVERLOADED)
        return next((each for each in LATE_KINDS if each in kinds), Kind.SLOW)

    # -- the text -------------------------------------------------------------------------

    def _written(self, row: _Row) -> Trouble:
        cluster, where = self._cluster, placed(row.own)
        called = {*row.addresses} or {each.address for each in row.own}
        called = called or {
            a for e in row.callers if not e.finding.deeper for a in e.finding.addresses
        }
        called = set() if row.kind == Kind.DOWN else called
        addresses = {each.address for each in row.callers} if row.caller else called
        known = [cluster.by_address[each] for each in addresses if each in cluster.by_address]
        canary = " (canary)" * bool(known and all(share_of(each.entry.tags) for each in known))
        name, server = row.caller or row.service, min(addresses) if len(addresses) == 1 else ""
        place = place_for(where, self._reader) * (not row.caller)
        gist = row.sentences[0] if row.sentences else ""
        gist = clause_of(gist) or gist_of(row.own, row.callers, bool(row.caller), place)
        text, has_gist = headline(name + canary, addresses, row.kind, gist)
        facts = [each for each in self._facts(row) if clause_of(each) != gist]
        facts[:0] = [f"{gist[:1].upper()}{gist[1:]}."] * bool(gist and not has_gist)
        pages = [where.address] if where and not row.caller else sorted(addresses)
        pages += [*sorted(called), *(each.address for each in row.own + row.callers)]
        page = self._page(row, pages)
        if where and place and page.startswith(f"//{where.address}/"):
            # The handlers of a slow service may have ended by the time of a click.
            page += "#running_calls" * (row.kind == Kind.STUCK) if where.is_late else "#exceptions"
        return Trouble(name, server, row.kind + canary, text, page, tuple(facts))

    def _facts(self, row: _Row) -> list[str]:
        cluster = self._cluster
        servers, said = cluster.servers.get(row.service, ()), " ".join(row.sentences)
        changes = [*cluster.changes_of(row.service), *cluster.starts_of(row.callers)]
        changes = [e for e in changes if f"{e.who} {e.what}" not in said]
        facts = [*row.sentences[1:]]
        if row.caller:
            facts.append(f"It calls {row.service or 'the centers'}.")
        elif row.kind == Kind.DEPENDENCY and row.service not in cluster.services:
            facts.append("No server of this cluster offers it.")
        facts += describe(row.own, row.callers, len(servers), changes, self._reader)
        if row.kind in LATE_KINDS and any(each.finding.rate_has_risen for each in row.own):
            per_s, name = cluster.busiest_caller(row.service)
            facts += [f"The busiest caller that reports is {name}, at {rate(per_s)}."] * bool(name)
        return facts

    def _page(self, row: _Row, addresses: Sequence[str]) -> str:
        """Return the /rpcz of the first server that a browser can reach, or the service's page."""
        for address in () if row.sentences or row.kind == Kind.DOWN else addresses:
            if address in self._cluster.by_address and not address.startswith(UNIX_PREFIX):
                return f"//{address}/rpcz"
        return service_url(row.service) if row.service in self._cluster.services else "cluster"


def _kind_of(refusals: Iterable[Seen], kind: Kind) -> Kind:
    """Return `kind`, or SUDDEN_ERRORS if these calls have only ordinary errors."""
    are_mistakes = all(each.finding.cause == Cause.MISTAKE for each in refusals)
    return Kind.SUDDEN_ERRORS if are_mistakes else kind


def _confirmed(minor: list[Seen], own: list[Seen], callers: list[Seen]) -> list[Seen]:
    """Return the minor findings of a service that add up, or that other findings confirm."""
    found = []
    minor = [each for each in minor if each.finding.kind not in (Kind.NESTED, Kind.REFUSING)]
    for cause, alike in grouped(minor, lambda each: each.finding.cause).items():
        count = sum(each.finding.count for each in alike)
        calls = sum(each.finding.rate for each in alike) * max(_RARE_SPAN_S, since_of(alike))
        statuses = {each.finding.status for each in alike}
        seen = max((e.finding.count for e in callers if e.finding.status in statuses), default=0)
        peers = [each for each in own if each.finding.cause == cause]
        if peers or 0 < seen <= 2 * count or count > _RARE_CALLS + _RARE_SHARE * calls:
            least = max(each.finding.share for each in peers + alike) / _STANDS_OUT
            found += [each for each in alike if each.finding.share >= least]
    return found


def _explains(row: _Row, seen: Seen) -> bool:
    """Return True if a row describes the calls of a caller's finding about its service."""
    if row.kind in _LOSSES:
        return bool(seen.finding.deeper) or {*row.addresses} >= {*seen.finding.addresses}
    if row.kind == Kind.BLOCKED:
        return seen.caller == row.caller and seen.is_late
    if row.caller:  # Its handlers pass the errors on.
        return bool(seen.finding.deeper) or seen.caller == row.caller
    if row.kind == Kind.FAILING:
        return seen.finding.cause != Cause.SLOW or bool(row.own[0].finding.mean_s > SLOW_S)
    return row.kind != Kind.TIMERS  # No caller waits for a timer.
