"""The digest in a server's reports: what it finds wrong, and which services its handlers call.

Each server examines its own counts. A center keeps the digest encoded, and reads it only for a page
or a status, so thousands of servers cost it no more than the bytes.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import NamedTuple

from libevrpc.call.nested import Dependencies, Failure
from libevrpc.cluster.findings import (
    ADDRESSES_MAX,
    DIGEST_BYTES_MAX,
    FAILURES_MIN,
    USUAL_CALLS_MIN,
    Kind,
    is_failing,
)
from libevrpc.cluster.usage import RECENT_S
from libevrpc.errors import StatusCode
from libevrpc.gen.center_pb2 import DependencyFigures, Digest, Finding, MethodSpeed
from libevrpc.observe.metrics import BUCKETS_S
from libevrpc.observe.oneline import counted
from libevrpc.server.calls.history import Cause, Errors
from libevrpc.server.calls.table import CallHost
from libevrpc.server.monitoring.totals import STEP_S
from libevrpc.server.monitoring.watch import Stuck

_ROWS_MAX = 32
"""Of each list in a digest; the most important rows come first."""
_NAME_CHARS_MAX = 255
_SPEED_CALLS_MIN = 3
"""Clients avoid a slow server, so few calls show that it is."""
_MEDIAN_CALLS_MIN = 8
"""Of fewer calls, half can be slow by chance, so three quarters must be."""
_LATE = Kind.SLOW, Kind.OVERLOADED
_SLOW_S = 0.1
"""No quicker method counts as slow, however quick it has been."""
_FIRST_SLOW_BUCKET = BUCKETS_S.index(_SLOW_S) + 1

Pair = tuple[str, str]
"""A service and its method, or a service and one that it calls."""


class Arrow(NamedTuple):
    """The calls of one `Dependency`."""

    calls: int = 0
    errors: int = 0
    timed: int = 0
    sum_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Counts:
    """The counts of a server at one instant, or those between two instants.

    Attributes:
        at_s: that instant, or the time between the two.
        ended: the calls that have ended or were refused, by service.
        durations: the `Histogram.counts` of each method that does not stream.
    """

    at_s: float
    ended: Counter[str] = field(default_factory=Counter)
    errors: Counter[Errors] = field(default_factory=Counter)
    durations: dict[Pair, list[int]] = field(default_factory=dict)
    arrows: dict[Pair, Arrow] = field(default_factory=dict)
    failures: dict[Pair, Counter[Failure]] = field(default_factory=dict)

    def of_service(self, name: str) -> Counts:
        """Return only the calls and errors of one service."""
        errors = {kind: count for kind, count in self.errors.items() if kind.service == name}
        return Counts(self.at_s, Counter({name: self.ended[name]}), Counter(errors))

    def since(self, old: Counts) -> Counts:
        """Return the counts after an earlier instant."""
        made = Counts(self.at_s - old.at_s, self.ended - old.ended, self.errors - old.errors)
        for method, counts in self.durations.items():
            if counts != (before := old.durations.get(method, ())):
                made.durations[method] = _increases(before, counts)
        for pair, arrow in self.arrows.items():
            if arrow != (earlier := old.arrows.get(pair, Arrow())):
                made.arrows[pair] = Arrow._make(n - b for n, b in zip(arrow, earlier, strict=True))
                made.failures[pair] = self.failures[pair] - old.failures.get(pair, Counter())
        return made


def read_counts(
    hosts: Sequence[CallHost], dependencies: Mapping[str, Dependencies], now_s: float
) -> Counts:
    """Return the counts of a running server. Thread-safe."""
    counts = Counts(now_s)
    for host in hosts:
        counts.errors.update(dict(host.history.causes))
        counts.ended.update(dict(host.history.refusals))
    for name, entry in hosts[0].methods.by_name.items() if hosts else ():
        if entry.calls:
            counts.ended[entry.service] += sum(entry.latency.counts)
            if not any(entry.streams):
                counts.durations[name] = list(entry.latency.counts)
    for service, targets in dict(dependencies).items():
        for target, each in targets.copy().items():
            timed = sum(each.latency.counts)
            pair = service, target
            counts.arrows[pair] = Arrow(
                timed + each.untimed, each.errors, timed, each.latency.sum_s
            )
            counts.failures[pair] = Counter(each.failures())
    return counts


class Digester:
    """Makes the digests of a server whose counts are zero at `now_s`. One thread at a time."""

    def __init__(self, now_s: float) -> None:
        self._steps = deque([Counts(now_s)])
        # For each service, its calls without a fault, and the counts when the last one had ended.
        self._last_good: dict[str, tuple[int, Counts]] = {}

    def digest(self, counts: Counts, stuck: Stuck) -> bytes:
        """Return the encoded `Digest` of the last minute."""
        steps = self._steps
        while len(steps) > 1 and counts.at_s - steps[1].at_s >= RECENT_S:
            steps.popleft()
        # The many good calls before an incident would hide it for most of a minute.
        starts = list(steps)[:-1] or [steps[0]]
        minute, lately = counts.since(starts[0]), counts.since(starts[-1])
        if counts.at_s - steps[-1].at_s >= STEP_S:
            steps.append(counts)
        findings = self._streaks(counts, minute) | _own_findings(lately) | _own_findings(minute)
        if stuck.total:  # It explains the calls that wait or are late.
            others = {key: each for key, each in findings.items() if each.kind not in _LATE}
            findings = {(Kind.STUCK, ""): _stuck_finding(stuck), **others}
        nested = _nested_findings(lately) | _nested_findings(minute)
        explained = {each.service for each in nested.values()}
        findings |= nested | _unexplained(lately, explained) | _unexplained(minute, explained)
        faults = Counter[str]()
        for errors, count in minute.errors.items():
            faults[errors.service] += count * (errors.cause != Cause.TOKEN)
        busiest = sorted(_speeds(minute, counts, starts), key=lambda each: -each.calls)
        digest = Digest(
            span_s=minute.at_s,
            faults=dict((+faults).most_common(_ROWS_MAX)),
            dependencies=list(_dependencies(minute))[:_ROWS_MAX],
            findings=list(findings.values())[:_ROWS_MAX],
            slow=[each for each in busiest if each.most_above_s >= _SLOW_S][:_ROWS_MAX],
            quick=[each for each in busiest if each.most_above_s < _SLOW_S][:_ROWS_MAX],
        )
        return _within_limit(digest)

    def _streaks(self, counts: Counts, minute: Counts) -> dict[tuple[object, ...], Finding]:
        """Return the services whose calls have all failed since their last good one.

        Clients soon eject such a server. Its few trial calls would be lost among the good ones
        before, and later be too few for one minute.
        """
        good = counts.ended.copy()
        for errors, count in counts.errors.items():
            good[errors.service] -= count
        for service, count in good.items():
            if count != self._last_good.setdefault(service, (0, Counts(self._steps[0].at_s)))[0]:
                self._last_good[service] = count, counts.of_service(service)
        findings: dict[tuple[object, ...], Finding] = {}
        for service in {each.service for each in minute.errors}:
            _, start = self._last_good[service]
            findings |= _own_findings(counts.of_service(service).since(start))
        return findings


def _within_limit(digest: Digest) -> bytes:
    """Encode a digest. Long names can make it too long, which costs the least important rows."""
    for rows in (digest.quick, digest.slow, digest.dependencies, digest.findings):
        while rows and digest.ByteSize() > DIGEST_BYTES_MAX:
            del rows[-1]
    return digest.SerializeToString()


def _text(name: str) -> str:
    """Return a name as protobuf can carry it. A program may call any name, and a peer send any."""
    return name[:_NAME_CHARS_MAX].encode(errors="replace").decode()


def _stuck_finding(stuck: Stuck) -> Finding:
    texts = []
    if stuck.blocked_s:
        texts.append(f"Its asyncio loop has been blocked for {stuck.blocked_s:.0f} s.")
    if stuck.calls:
        method = _text(f"{stuck.service}.{stuck.method}")
        texts.append(
            f"A handler of {method} still runs {stuck.late_s:.0f} s after its deadline;"
            f" {stuck.calls} in all."
        )
    return Finding(kind=Kind.STUCK, service=stuck.service, text=" ".join(texts), share=1.0)


def _how_many(failures: int, calls: int, span: Counts) -> str:
    return f"{failures} of {counted(max(calls, failures), 'call')} in the last {span.at_s:.0f} s"


def _own_findings(span: Counts) -> dict[tuple[object, ...], Finding]:
    """Return the trouble of the server's own services. Their nested calls are judged apart."""
    groups: dict[tuple[bool, str], Counter[Errors]] = {}
    for errors, count in span.errors.items():
        if errors.service and errors.cause != Cause.NESTED:
            key = errors.cause == Cause.TOKEN, errors.service
            groups.setdefault(key, Counter())[errors] = count
    findings: dict[tuple[object, ...], Finding] = {}
    for key, group in groups.items():
        [((service, method, cause), _)] = group.most_common(1)
        failures, calls = group.total(), span.ended[service]
        if not is_failing(failures, calls):
            continue
        kind, what = Kind.FAILING, f"failed, mostly with {cause}"
        if cause == Cause.TOKEN:
            kind, what = Kind.REFUSING, "were refused because this server does not know their token"
        elif cause == Cause.OVERLOAD:
            kind, what = Kind.OVERLOADED, "failed, mostly because too many calls arrive"
        elif cause == StatusCode.DEADLINE_EXCEEDED.name:
            kind, what = Kind.SLOW, "failed, mostly because the handler ran until the deadline"
        text = f"{_how_many(failures, calls, span)} {what} ({_text(f'{service}.{method}')})."
        share = failures / max(calls, failures)
        findings[key] = Finding(kind=kind, service=service, text=text, share=share)
    return findings


def _nested_findings(span: Counts) -> dict[tuple[object, ...], Finding]:
    """Return a finding for each way in which the calls to another service fail."""
    findings: dict[tuple[object, ...], Finding] = {}
    for (service, target), failures in span.failures.items():
        groups: dict[tuple[bool, bool], Counter[Failure]] = {}
        for failure, number in failures.items():
            is_deeper = bool(failure.deeper)
            way = is_deeper, failure.is_refusal and not is_deeper
            groups.setdefault(way, Counter())[failure] = number
        calls = span.arrows[service, target].calls
        for (is_deeper, is_refusal), group in groups.items():
            if not is_failing(group.total(), calls):
                continue
            [(usual, _)] = group.most_common(1)
            verb = "were refused" if is_refusal else "failed"
            count = _how_many(group.total(), calls, span)
            where = f", in {_text(usual.deeper)}" * is_deeper
            where += "" if is_deeper or usual.address else ", before they reached a server"
            findings[service, target, is_deeper, is_refusal] = Finding(
                kind=Kind.REFUSED if is_refusal else Kind.DEPENDENCY,
                service=service,
                text=f"{count} {verb} with {usual.code.name}{where}",
                share=group.total() / max(calls, group.total()),
                target=_text(target),
                addresses=_failing_addresses(group),
                deeper=_text(usual.deeper),
            )
    return findings


def _unexplained(span: Counts, explained: set[str]) -> dict[tuple[object, ...], Finding]:
    """Return the services whose calls fail in nested ones, although no dependency stands out.

    One failure among a handler's many calls is enough for that. Streams are left out, since each
    restart of a dependency ends some.
    """
    failures = Counter[str]()
    for (service, method, cause), count in span.errors.items():
        if (
            cause == Cause.NESTED
            and service not in explained
            and (service, method) in span.durations
        ):
            failures[service] += count
    return {
        (Kind.NESTED, service): Finding(
            kind=Kind.NESTED,
            service=service,
            text=f"{_how_many(count, span.ended[service], span)} failed; see their origins.",
        )
        for service, count in failures.items()
        if is_failing(count, span.ended[service])
    }


def _failing_addresses(failures: Counter[Failure]) -> list[str]:
    """Return the servers that have failed repeatedly, or the one that has failed most."""
    counts = Counter[str]()
    for failure, count in failures.items():
        counts[failure.address] += count * bool(failure.address)
    ranked = (+counts).most_common(ADDRESSES_MAX)
    repeated = [each for each in ranked if each[1] >= FAILURES_MIN] or ranked[:1]
    return [_text(address) for address, _ in repeated]


def _dependencies(span: Counts) -> Iterator[DependencyFigures]:
    """Yield the arrows with the most errors, then the busiest."""
    for pair, arrow in sorted(span.arrows.items(), key=lambda e: (-e[1].errors, -e[1].calls)):
        yield DependencyFigures(service=pair[0], target=_text(pair[1]), **arrow._asdict())


def _speeds(minute: Counts, now: Counts, starts: Sequence[Counts]) -> Iterator[MethodSpeed]:
    """Yield the speed of each method, since that one of `starts` after which it is slowest."""
    for name, recent in minute.durations.items():
        has_slow_calls = any(recent[_FIRST_SLOW_BUCKET:])
        speeds = [
            _speed_since(name, start.durations.get(name, ()), now.durations[name])
            for start in (starts if has_slow_calls else starts[:1])
        ]
        if known := [each for each in speeds if each.calls >= _SPEED_CALLS_MIN]:
            yield max(known, key=lambda each: (each.most_above_s, each.earlier_below_s > 0.0))


def _speed_since(name: Pair, earlier: Sequence[int], now: list[int]) -> MethodSpeed:
    counts = _increases(earlier, now)
    calls = sum(counts)
    return MethodSpeed(
        service=name[0],
        method=name[1],
        calls=calls,
        most_above_s=_bounds_s(counts, 0.5 if calls >= _MEDIAN_CALLS_MIN else 0.25)[0],
        most_below_s=_bounds_s(counts, 0.9)[1],
        earlier_below_s=_bounds_s(earlier, 0.9)[1] if sum(earlier) >= USUAL_CALLS_MIN else 0.0,
    )


def _increases(old: Sequence[int], new: list[int]) -> list[int]:
    """Return the increase of each count. Those of a service that was added again begin anew."""
    return [max(0, n - o) for o, n in zip(old, new, strict=True)] if old else new


def _bounds_s(counts: Sequence[int], share: float) -> tuple[float, float]:
    """Return both bounds of the bucket that holds a quantile; 0 for one that it lacks."""
    bucket = bisect_left(list(accumulate(counts)), share * sum(counts))
    bounds_s = 0.0, *BUCKETS_S, 0.0
    return bounds_s[bucket], bounds_s[bucket + 1]
