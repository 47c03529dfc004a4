"""The digest that a server or a client sends to a center: its calls, and what is wrong with them.

Each process examines its own counts. A center keeps the digest encoded, and reads it only for a
page or a status, so thousands of them cost it no more than the bytes.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from itertools import zip_longest
from typing import TYPE_CHECKING, Any

from libevrpc.call.nested import OTHERS, Dependencies
from libevrpc.cluster.findings import SLOW_S, USUAL_CALLS_MIN, Kind
from libevrpc.cluster.usage import RECENT_S, RecentCalls
from libevrpc.gen.center_pb2 import Digest, Finding, MethodSpeed
from libevrpc.net.stalls import Stalls
from libevrpc.observe.failure_counts import Cause, Failure
from libevrpc.registry.backends.center.symptoms import Flow, Reading, Step, bounds_s, wire_text

if TYPE_CHECKING:
    import asyncio

STEP_S = 5.0
"""Old calls leave the last minute in steps of this length."""
_ROWS_MAX = 32
"""Of each list in a digest; the most important rows come first."""
_SPEED_CALLS_MIN = 3
"""Clients avoid a slow server, so few calls show that it is."""
_MEDIAN_CALLS_MIN = 8
"""Of fewer calls, half can be slow by chance, so three quarters must be."""
_STALLS_S = 10.0
"""Stalls count if they come within this time before the last late call."""
_REFUSALS = Cause.REFUSED, Cause.MISFIT, Cause.MISTAKE
_KINDS = {Cause.DEADLINE: Kind.SLOW, Cause.SLOW: Kind.SLOW, Cause.NESTED: Kind.NESTED}

Pair = tuple[str, str]
"""The calling service, which is empty in the view of a server, and the called one."""
type LoopOf = Callable[[Finding], asyncio.AbstractEventLoop | None]
"""Returns the asyncio loop on which the calls of a finding run, if any."""


class Counts(defaultdict[Pair, Step]):
    """The counts of a process at the instant `at_s`, and the pairs whose calls are `awaited`."""

    def __init__(self, at_s: float) -> None:
        super().__init__(lambda: Step(at_s))
        self.at_s = at_s
        self.awaited: set[Pair] = set()

    def add_failures(self, caller: str, failures: Mapping[Failure, int]) -> None:
        """Add the failures since the last digest."""
        for failure, count in failures.items():
            self[caller, failure.service].failures[failure] += count

    def add_calls(self, caller: str, dependencies: Dependencies) -> None:
        """Add the calls that a service or a client has made."""
        self.add_failures(caller, dependencies.failures.take())
        for each in dependencies.copy().values():
            if each.is_awaited:
                self.awaited.add((caller, each.service))
            counts = list(each.latency.counts)
            if calls := (timed := sum(counts)) + each.untimed:
                reading = Reading(calls, calls, timed, each.latency.sum_s, counts)
                self[caller, each.service].readings[each.method] = reading


class Digester:
    """Makes the digests of a process whose counts are zero at `now_s`. One thread at a time.

    Attributes:
        stalls: of the last asyncio loop that has had late calls.
        holds_back: the last digest lacks a finding, which the next one may have.
    """

    def __init__(self, now_s: float) -> None:
        self.stalls: Stalls | None = None
        self.holds_back = False
        self._examined: set[Pair] = set()
        self._started_s = self._last_s = now_s
        self._steps_s = deque([now_s])
        self._flows: dict[Pair, Flow] = {}

    def digest(self, counts: Counts, loop_of: LoopOf = lambda _: None) -> Digest:
        """Return the digest of the last minute."""
        now_s, steps_s = counts.at_s, self._steps_s
        while len(steps_s) > 1 and now_s - steps_s[1] >= RECENT_S:
            steps_s.popleft()
        if is_kept := now_s - steps_s[-1] >= STEP_S:
            steps_s.append(now_s)
        digest = Digest(span_s=now_s - steps_s[0], uptime_s=now_s - self._started_s)
        speeds: list[MethodSpeed] = []
        for pair in dict.fromkeys([*self._flows, *counts]):
            if pair not in self._flows:
                self._flows[pair] = Flow(self._last_s, is_served=not pair[0])
            counts[pair].is_kept = is_kept
            (flow := self._flows[pair]).add(counts[pair], steps_s[0])
            _add_flow(digest, pair, flow)
            speeds += () if pair[0] else _speeds(pair[1], flow.recent[0], flow.recent[-1])
        self._last_s = now_s
        self._examine_loop(digest, counts, loop_of)
        for each in sorted(speeds, key=lambda each: -each.calls):
            (digest.slow if each.most_above_s >= SLOW_S else digest.quick).append(each)
        digest.dependencies.sort(key=lambda each: (-each.errors, -each.calls))
        return digest

    def _examine_loop(self, digest: Digest, counts: Counts, loop_of: LoopOf) -> None:
        """Mark the late calls that the own asyncio loop has held up.

        Replies and deadlines wait for a blocked loop too, so a quick callee then seems slow.
        """
        earlier, self._examined, self.holds_back = self._examined, set(), False
        listed = [(rows, each) for rows in (digest.findings, digest.minor) for each in rows]
        for rows, finding in listed:
            pair = finding.service, finding.target
            is_late = finding.over_s or finding.timeout_s
            if not is_late or (finding.target and pair not in counts.awaited):
                continue
            if (loop := loop_of(finding)) is None:
                continue
            if self.stalls is None or self.stalls.loop is not loop:
                self.stalls = Stalls(loop)
            self.stalls.watch()
            _add_stalls(finding, self.stalls, counts.at_s)
            self._examined.add(pair)
            if pair not in earlier:
                rows.remove(finding)  # The next digest has the loop's figures.
                self.holds_back = True

    def served_calls(self) -> dict[str, RecentCalls]:
        """Return the calls that a server has served in the span of the last digest, by service."""
        return {pair[1]: _recent_calls(flow) for pair, flow in self._flows.items() if not pair[0]}


def encode(digest: Digest, bytes_max: int) -> bytes:
    """Encode a digest. If it is too long, that costs the least important rows."""
    shown: list[Any] = [digest.slow, digest.dependencies, digest.findings]
    rows_before = sum(map(len, shown))
    lists: list[Any] = [digest.quick, digest.minor, *shown]
    for rows in lists:
        del rows[_ROWS_MAX:]
    digest.left_out = rows_before  # It takes room too.
    for rows in lists:
        while rows and digest.ByteSize() > bytes_max:
            del rows[-1]
    digest.left_out -= sum(map(len, shown))
    return digest.SerializeToString()


def _add_flow(digest: Digest, pair: Pair, flow: Flow) -> None:
    caller, service = pair[0], wire_text(pair[1])
    errors = sum(count for failure, count in flow.failures().items() if failure.is_fault)
    old, new = flow.recent[0].of(None), flow.recent[-1].of(None)
    if caller and new.ended > old.ended:
        arrow = digest.dependencies.add(service=caller, target=service, errors=errors)
        arrow.calls, arrow.timed = new.ended - old.ended, max(0, new.timed - old.timed)
        arrow.sum_s = new.sum_s - old.sum_s
    elif errors and not caller and len(digest.faults) < _ROWS_MAX:
        digest.faults[service] = errors
    if OTHERS.startswith(f"{service}."):  # These calls have gone to many services.
        return
    for finding, is_noticeable in flow.findings():
        finding.service, finding.target = (caller, service) if caller else (service, "")
        finding.kind = _kind_of(finding)
        (digest.findings if is_noticeable else digest.minor).append(finding)


def _add_stalls(finding: Finding, stalls: Stalls, now_s: float) -> None:
    """Set `blocked_s` if the stalls are long and frequent enough to explain some late calls."""
    last_s, watched_s = now_s - finding.quiet_s, min(now_s - stalls.watched_from_s, _STALLS_S)
    lengths_s = stalls.between(last_s - _STALLS_S, last_s + 1.0)
    # A call needs two turns of its loop, and the calls that arrive during a stall share its end.
    late_s = min(finding.over_s or finding.timeout_s, watched_s)
    if (
        lengths_s
        and 2 * max(lengths_s) >= late_s
        and 4 * sum(lengths_s) >= finding.share * watched_s
    ):
        finding.blocked_s = max(lengths_s)
        if finding.kind == Kind.NESTED:
            finding.kind, finding.cause, finding.deeper = Kind.SLOW, Cause.DEADLINE, ""


def _kind_of(finding: Finding) -> Kind:
    cause = Cause(finding.cause)
    if cause in _REFUSALS:
        return Kind.REFUSED if finding.target else Kind.REFUSING
    if finding.target:
        return Kind.SLOW if cause is Cause.SLOW else Kind.DEPENDENCY
    if cause is Cause.WAITING:
        return Kind.OVERLOADED if finding.rate_has_risen else Kind.SLOW
    return _KINDS.get(cause, Kind.FAILING)


def _recent_calls(flow: Flow) -> RecentCalls:
    start, now = flow.recent[0], flow.recent[-1]
    old, new = start.of(None), now.of(None)
    calls = max(0, new.ended - old.ended)
    errors = min(calls, max(0, now.errors - start.errors))
    if (timed := new.timed - old.timed) <= 0:
        return RecentCalls(calls, errors)
    by_method = (_counts_between(start.of(name), each) for name, each in now.readings.items())
    counts = list(map(sum, zip_longest(*by_method, fillvalue=0)))
    mean_us = max(1, round((new.sum_s - old.sum_s) / timed * 1e6))
    return RecentCalls(calls, errors, mean_us, round(bounds_s(counts, 0.99)[1] * 1e6))


def _counts_between(old: Reading, new: Reading) -> list[int]:
    return [max(0, n - o) for o, n in zip_longest(old.counts, new.counts, fillvalue=0)]


def _speeds(service: str, start: Step, now: Step) -> Iterator[MethodSpeed]:
    """Yield the speed of each method, by which a center compares the servers of a service."""
    for method, new in now.readings.items():
        old = start.of(method)
        if method is not None and (calls := new.timed - old.timed) >= _SPEED_CALLS_MIN:
            counts = _counts_between(old, new)
            yield MethodSpeed(
                service=service,
                method=method,
                calls=calls,
                most_above_s=bounds_s(counts, 0.5 if calls >= _MEDIAN_CALLS_MIN else 0.25)[0],
                most_below_s=bounds_s(counts, 0.9)[1],
                earlier_below_s=bounds_s(old.counts, 0.9)[1] * (old.timed >= USUAL_CALLS_MIN),
            )
