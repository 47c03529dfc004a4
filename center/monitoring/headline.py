"""The one sentence with which a row of trouble begins, and the row's HTML."""

from collections.abc import Collection, Mapping, Sequence
from html import escape
from posixpath import dirname
from typing import Any

from center.monitoring.facts import Seen, ago, commonest
from libevrpc.cluster.findings import QUIET_S, Kind, duration, what_happened
from libevrpc.observe.oneline import counted, one_line, visible

CHARS_MAX = 120
_PAST_S = 5.0
"""Like `QUIET_S`, for servers. They report more often than clients."""
_PREDICATES: Mapping[str, str] = {
    Kind.SAVES: "has failing saves",
    Kind.UNSERVED: "has unserved keys",
    Kind.TIMERS: "has failing timers",
    Kind.SHORT_TIMEOUT: "has a short timeout",
    Kind.SUDDEN_ERRORS: "has sudden errors",
    Kind.DEPENDENCY: "is a failing dependency",
}


def headline(name: str, servers: Collection[str], kind: str, gist: str) -> tuple[str, bool]:
    """Return the sentence, and whether it has the whole clause `gist`."""
    predicate = _PREDICATES.get(kind, f"is {kind}")
    if kind == Kind.LOST:
        predicate = f"has lost {counted(len(servers), 'server')}"
    server = min(servers) if len(servers) == 1 else ""
    for subject in (f"{name} at {server}" if server not in gist else name, name):
        if len(sentence := visible(f"{subject} {predicate}: {gist}.")) <= CHARS_MAX and gist:
            return sentence, True
    if gist and len(visible(f"{name} {predicate}")) <= CHARS_MAX // 2:
        return f"{sentence[: CHARS_MAX - 3]}...", False
    name, room = visible(name), CHARS_MAX - len(f" {predicate}.")
    return f"{name if len(name) <= room else f'...{name[3 - room :]}'} {predicate}.", False


def clause_of(sentence: str) -> str:
    """Return a sentence as it continues another one."""
    return sentence[:1].lower() + sentence[1:].removesuffix(".")


def gist_of(own: Sequence[Seen], callers: Sequence[Seen], is_caller: bool, place: str) -> str:
    """Return the clause that says most about some findings.

    Args:
        own, callers: those of the called service's servers, and those of its callers.
        is_caller: the sentence is about the caller.
        place: the frame in which the handlers fail or wait; empty if it is unknown or hidden.
    """
    at = f" at {_own_line(place)}" * bool(place)
    seen = (callers or own) if is_caller else (own or callers)
    quiet_s = min((each.finding.quiet_s for each in seen), default=0.0)
    is_past = quiet_s >= (_PAST_S if any(each.address for each in seen) else QUIET_S)
    last = f", last {ago(quiet_s)}" * is_past
    if blocked_s := max((each.finding.blocked_s for each in seen), default=0.0):
        other = next((e.finding.deeper for e in own if e.finding.blocked_s), "")
        by = f" by {other}" if other else at
        return f"its asyncio loop was blocked for {duration(blocked_s)}{by}{last}"
    if stuck := [each.finding.since_s for each in seen if each.finding.kind == Kind.STUCK]:
        return f"a handler still runs {max(stuck):.0f} s after its deadline{at}"
    if told := next((each.finding.text for each in seen if not each.finding.cause), ""):
        return clause_of(told)
    if not (findings := commonest([each.finding for each in seen])):
        return ""
    count, calls = sum(e.count for e in findings[0]), sum(e.calls for e in findings[0])
    usual = max(findings[0], key=lambda each: each.count)
    usual = min(findings[0], key=lambda each: each.over_s) if usual.over_s else usual
    target = f" to {seen[0].service or 'the centers'}" * is_caller
    at = f", waiting{at}" if at and any(each.is_late for each in own) else at
    return f"{what_happened(usual, count, calls, target, is_short=True)}{at}{last}"


def _own_line(place: str) -> str:
    """Return the innermost line of a place that is in the folder of its handler."""
    lines = [each.rpartition("(")[2].removesuffix(")") for each in place.split(" < ")]
    return next(each for each in lines if dirname(each) == dirname(lines[-1]))


def row_html(links: Mapping[str, str], row: Sequence[Any]) -> str:
    """Return a row with its facts folded; `links` has the URLs of its service and its page."""
    service, _, kind, text, page, facts = row
    lines = [escape(one_line(each)) for each in facts]
    if service in links:
        lines.append(
            f'<a href="{escape(links[service])}">The page of {escape(visible(service))}</a>'
        )
    label = "Stack" if "#" in page else "Calls"  # The anchor is there only for an admin.
    link = f'<a href="{escape(links[page])}">{label}</a>'
    link *= page != "cluster" and not page.startswith("service?")
    return (
        f'<li class="alarm" data-key="{escape(visible(f"{service} {kind}"))}">'
        f"<details><summary>{escape(text)}</summary>"
        f"<ul>{''.join(f'<li>{each}' for each in lines)}</ul></details>{link}"
    )
