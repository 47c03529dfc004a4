"""Put the measured facts of a row of trouble into sentences. None of them names a cause."""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from libevrpc.cluster.findings import (
    ADDRESSES_MAX,
    LATE_KINDS,
    QUIET_S,
    Kind,
    duration,
    first_few,
    what_happened,
)
from libevrpc.gen.center_pb2 import Digest, Finding
from libevrpc.observe.failure_counts import Cause

SHORTLY_S = 120.0
"""A change is mentioned if it came at most this long before the first affected call."""
LATE_REPORT_S = 3.0
"""A change can seem so much later than its first effect, since reports take time."""


class Seen(NamedTuple):
    """A finding, and who has reported it.

    Attributes:
        caller: the calling service or client; empty for the view of a server of `service`.
        address: of the reporting server; empty for a client.
    """

    caller: str
    service: str
    address: str
    finding: Finding
    digest: Digest

    @property
    def origin(self) -> str:
        """The deepest service that the errors of a caller's finding name."""
        return self.finding.deeper.rpartition(".")[0] or self.service

    @property
    def is_late(self) -> bool:
        """Whether its calls are slow, wait, or run out of time."""
        return self.finding.kind in LATE_KINDS or self.finding.timeout_s > 0.0


class Change(NamedTuple):
    """Something that has happened to a server or a client; `what` continues a sentence."""

    age_s: float
    who: str
    what: str


def grouped[Item, Key](
    items: Iterable[Item], key_of: Callable[[Item], Key]
) -> dict[Key, list[Item]]:
    """Return the items by their keys, in their order."""
    groups: dict[Key, list[Item]] = {}
    for each in items:
        groups.setdefault(key_of(each), []).append(each)
    return groups


def since_of(seen: Sequence[Seen]) -> float:
    """Return the age of the first affected call; 0 if unknown. A claim yields to any server."""
    of_servers = [each for each in seen if each.address and each.finding.since_s]
    return max((each.finding.since_s for each in of_servers or seen), default=0.0)


def shortly_before(changes: Sequence[Change], since_s: float) -> list[Change]:
    """Return the changes that came shortly before a symptom began, the latest first."""
    return sorted(e for e in changes if -LATE_REPORT_S <= e.age_s - since_s <= SHORTLY_S)


def list_changes(changes: Sequence[Change]) -> str:
    """Return some changes with their ages, and the number of the others."""
    return listed([f"{each.who} {each.what} {ago(each.age_s)}" for each in changes])


def listed(names: Sequence[str]) -> str:
    """Return the first names, and the number of the others."""
    *first, last = first_few(names)
    return f"{', '.join(first)} and {last}" if first else last


def ago(age_s: float) -> str:
    """Return an age in seconds, or from five minutes on in minutes."""
    return f"{age_s:.0f} s ago" if age_s < 300.0 else f"{age_s / 60.0:.0f} min ago"


def describe(
    own: Sequence[Seen],
    callers: Sequence[Seen],
    servers: int,
    changes: Sequence[Change],
    reader: Collection[str],
) -> list[str]:
    """Return the facts of a row.

    Args:
        own, callers: the findings of the called service's servers, and those of its callers.
        servers: how many the service has.
        changes: of its servers and these callers, at any time.
        reader: the identities for which it is written.
    """
    seen = [*own, *callers]
    sentences = [
        *_own_view(own, servers),
        *_places(own, reader),
        *_callers_views(callers, names_servers=not own),
    ]
    if since_s := since_of(seen):
        quiet_s = min(each.finding.quiet_s for each in seen)
        last = f", and was last seen {ago(quiet_s)}" * (quiet_s >= QUIET_S)
        sentences.append(f"It began about {ago(since_s)}{last}.")
        if earlier := shortly_before(changes, since_s):
            sentences.append(f"Changes before: {list_changes(earlier)}.")
    return sentences


def commonest(findings: Iterable[Finding]) -> list[list[Finding]]:
    """Return findings by their causes, the commonest first. Slow calls come only without others."""
    by_cause = grouped((each for each in findings if each.cause), lambda each: each.cause)
    slow = by_cause.pop(Cause.SLOW, [])  # Failures say more, and the slow calls include them.
    return sorted(by_cause.values(), key=_count, reverse=True) or [slow] * bool(slow)


def placed(own: Sequence[Seen]) -> Seen | None:
    """Return the finding that says best where the handlers fail or wait."""

    def rank(seen: Seen) -> tuple[bool, bool, int]:
        return seen.finding.kind == Kind.STUCK, bool(seen.finding.blocked_s), seen.finding.count

    return max((e for e in own if e.finding.place or e.finding.deeper), key=rank, default=None)


def place_for(seen: Seen | None, reader: Collection[str]) -> str:
    """Return the place of a finding if its server would show this reader its stacks."""
    if seen is None or (seen.digest.hides_stacks and {*reader}.isdisjoint(seen.digest.admins)):
        return ""
    return seen.finding.place


def _own_view(own: Sequence[Seen], servers: int) -> Iterator[str]:
    """Yield what the servers have counted."""
    addresses = sorted({each.address for each in own})
    if servers > 1 and own:
        yield f"It affects {len(addresses)} of {servers} servers: {listed(addresses)}."
    # The findings of stuck handlers have only a text.
    if told := next((each for each in own if each.finding.text and not each.finding.cause), None):
        yield f"At {told.address}: " * (len(addresses) > 1) + told.finding.text
    shown = commonest(each.finding for each in own)[:2]
    for findings in shown:
        queued = "In a queue or at a limit, " * (findings[0].cause == Cause.WAITING)
        yield f"{queued}{_summed(findings)}."
    callers = {each.caller for findings in shown for each in findings}
    if len(callers) == 1 and all(callers) and own[0].service:  # A center's rows are by caller.
        yield f"Their commonest caller is {callers.pop()}."
    if shown:  # The figures before a later symptom would include the earlier one.
        yield from _figures(max(shown, key=lambda each: max(e.since_s for e in each)))


def _places(own: Sequence[Seen], reader: Collection[str]) -> Iterator[str]:
    """Yield where the handlers fail or wait."""
    if (seen := placed(own)) is None:
        return
    finding = seen.finding
    if not finding.place:
        yield f"Origin: {finding.deeper}."
    elif not place_for(seen, reader):
        yield "Only the server's admins see its stacks."
    elif finding.blocked_s:
        yield f"The loop is blocked in {finding.place}."
    elif finding.kind in LATE_KINDS:
        nested = f" for {finding.deeper}" * bool(finding.deeper)
        yield f"The oldest handlers wait{nested} in {finding.place}."
    else:
        yield f"{finding.detail} is raised in {finding.place}."


def _callers_views(callers: Sequence[Seen], names_servers: bool) -> Iterator[str]:
    """Yield what the callers with the most affected calls have counted."""
    groups = grouped(callers, lambda each: each.caller)
    by_name = {name: [each.finding for each in group] for name, group in groups.items()}
    ranked = sorted(by_name.items(), key=lambda each: (-_count(each[1]), each[0]))
    for name, all_findings in ranked[:2]:
        usual = max(all_findings, key=lambda each: (each.cause != Cause.SLOW, each.count))
        findings = [each for each in all_findings if each.cause == usual.cause]
        age_s = min(each.digest.age_s for each in groups[name])
        when = f" as of {ago(age_s)}" * (age_s >= LATE_REPORT_S)
        yield f"Seen by {name}{when}: {_summed(findings)}{_where(findings) * names_servers}."
        if names_servers or any(each.rate_has_risen for each in findings):
            yield from _figures(findings)
    if others := [name for name, _ in ranked[2:]]:
        yield f"Also seen by {listed(others)}."


def _count(findings: Sequence[Finding]) -> int:
    return sum(each.count for each in findings)


def _summed(findings: Sequence[Finding]) -> str:
    """Return the calls of findings with one cause, and their methods."""
    usual = max(findings, key=lambda each: each.count)
    shown = Finding()
    shown.CopyFrom(usual)
    shown.over_s = min(each.over_s for each in findings)
    text = what_happened(shown, _count(findings), sum(each.calls for each in findings))
    text = text.replace(" of ", " or more of ", any(e.over_s > shown.over_s for e in findings))
    methods = list(dict.fromkeys(name for each in (usual, *findings) for name in _labels(each)))
    return f"{text}; affected methods: {listed(methods)}" if methods else text


def _labels(finding: Finding) -> list[str]:
    """Return the methods with their service, since a name such as `of` reads like a word."""
    return [f"{finding.target or finding.service}.{each}" for each in finding.methods]


def _where(findings: Sequence[Finding]) -> str:
    usual = max(findings, key=lambda each: each.count)
    if usual.deeper:
        return f"; they go to {usual.target}, and their origin is {usual.deeper}"
    if not usual.addresses:
        return "; most of them have reached no server" * (usual.cause != Cause.SLOW)
    addresses = sorted({address for each in findings for address in each.addresses})
    others = ", and perhaps others" * (len(usual.addresses) >= ADDRESSES_MAX)
    return f"; their errors name {listed(addresses)}{others}"


def _figures(findings: Sequence[Finding]) -> Iterator[str]:
    """Yield the summed rate, and the latency where most calls are affected."""
    usual = max(findings, key=lambda each: each.count)
    parts = []
    if per_s := sum(each.rate for each in findings):
        is_known = all(each.rate_before for each in findings)
        before = f" (before {rate(sum(each.rate_before for each in findings))})" * is_known
        parts.append(f"Calls of all methods came at {rate(per_s)}{before}")
    # The mean lacks the calls that still run, and would contradict them if they are the slow ones.
    if parts and usual.methods and usual.mean_s > usual.over_s * usual.share:
        before = f" (before {duration(usual.mean_before_s)})" * bool(usual.mean_before_s)
        parts.append(f"{_labels(usual)[0]} took {duration(usual.mean_s)} on average{before}")
    if parts:
        yield f"{'; '.join(parts)}."


def rate(per_s: float) -> str:
    """Return a rate with at least two significant digits and its unit."""
    return f"{per_s:.0f}/s" if per_s >= 9.95 else f"{per_s:.2g}/s"
