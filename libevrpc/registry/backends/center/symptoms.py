"""Find the symptoms in the calls of one service: a share of them fails, or is slower than before.

Servers apply this to the calls that they serve, and callers to those that they make. A symptom
begins at the step after which its calls exceed their noticeable share by most, as in Page's CUSUM
test. It lasts while the last minute has at least half of that share.
"""

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from math import log, sqrt
from typing import NamedTuple

from libevrpc.cluster.findings import (
    ADDRESSES_MAX,
    FAILING_SHARE,
    FAILURES_MIN,
    SLOW_S,
    SLOWER_FACTOR,
    USUAL_CALLS_MIN,
)
from libevrpc.cluster.usage import RECENT_S
from libevrpc.gen.center_pb2 import Finding
from libevrpc.observe.failure_counts import Cause, Failure
from libevrpc.observe.metrics import BUCKETS_S

_SHARES = {Cause.SLOW: 0.1, Cause.MISFIT: 0.5, Cause.MISTAKE: 0.5}
"""The noticeable shares of the symptoms that count only if they are new."""
_METHOD_SHARE = 0.25
"""So many failures of one method are noticeable, however rarely it is called."""
_NEW_S = 600.0
"""After this time, such a symptom is compared with all earlier calls, its own included."""
_LASTING_S = 4.0
"""Slow calls and refused callers must last so long. A pause, or a browser's visit, is shorter."""
_VISIT_MAX = 20
"""So many refusals are no such visit, however quickly they come."""
_LEAD_S = 5.0
"""The figures from before a symptom leave out this time, in which a queue may have been filling."""
_EVIDENCE_MIN = 9.0
"""Of `_evidence`. By chance, about one comparison in 100,000 has more."""
_COMPARED_CALLS_MIN = 8
"""Slow calls are compared with at least so many. Fewer ones give less evidence."""
_RISE = 1.3
"""A rate has risen if it is this many times the earlier one, and by four standard deviations."""
_RETRIES = 0.75
"""So many of the attempts that a limit refuses may be retries, by the default of `retries_max`."""
_NAME_CHARS_MAX = 255


class Reading(NamedTuple):
    """The calls of one method so far.

    Attributes:
        begun: at a server, those that have arrived; a caller counts only those that have ended.
        timed, sum_s, counts: of those with a duration, which streams lack; see `Histogram`.
    """

    begun: int = 0
    ended: int = 0
    timed: int = 0
    sum_s: float = 0.0
    counts: Sequence[int] = ()


_NO_CALLS = Reading()
_Symptom = tuple[Cause, str | None]
"""A cause and a method; None stands for all methods."""


@dataclass(slots=True)
class Step:
    """The calls of one service at one instant.

    Attributes:
        readings: by method; `Flow` adds their sum under None.
        failures: since the step before.
        running: the ages of the calls that have not ended, by method.
        is_kept: it is one of the regular steps. The others stay only beside symptoms.
        totals: of the failures so far; `Flow` sets them.
        errors: at a server, the requests without a result so far.
    """

    at_s: float
    readings: dict[str | None, Reading] = field(default_factory=dict)
    failures: Counter[Failure] = field(default_factory=Counter)
    running: dict[str | None, list[float]] = field(default_factory=dict)
    is_kept: bool = False
    totals: Counter[_Symptom] = field(default_factory=Counter)
    errors: int = 0

    def of(self, method: str | None) -> Reading:
        """Return the reading of a method, or with None that of all methods."""
        return self.readings.get(method, _NO_CALLS)

    def count(self, symptom: _Symptom, bucket: int) -> tuple[int, int]:
        """Return the calls so far that have a symptom, and all calls. Slow ones reach `bucket`."""
        cause, method = symptom
        reading = self.of(method)
        if cause is not Cause.SLOW:
            return self.totals[symptom], reading.ended
        late = sum(age_s > BUCKETS_S[bucket - 1] for age_s in self.running.get(method, ()))
        return sum(reading.counts[bucket:]) + late, reading.timed + late


class _Episode(NamedTuple):
    """A symptom that lasts.

    Attributes:
        before: the ends of the time that it is compared with, which is up to a minute long.
        start: the last step without it.
        since_s: the instant of the step after `start`, which has its first calls.
        found_s: when it was found.
        bucket: the first one of the slow calls.
    """

    before: tuple[Step, Step]
    start: Step
    since_s: float
    found_s: float
    bucket: int


class Flow:
    """The calls of one service, as one server or caller sees them. One thread at a time.

    Args:
        at_s: an instant before the first call.
        is_served: this is the view of a server.

    Attributes:
        recent: the steps of the last minute.
    """

    def __init__(self, at_s: float, is_served: bool) -> None:
        self._is_served = is_served
        self._steps = deque([Step(at_s, is_kept=True)])
        self._episodes: dict[_Symptom, _Episode] = {}
        self.recent: list[Step] = []

    def add(self, step: Step, minute_s: float) -> None:
        """Add the newest step. The last minute begins with the regular step at `minute_s`."""
        steps, last = self._steps, self._steps[-1]
        sums = map(sum, zip(*(each[:4] for each in step.readings.values()), strict=True))
        step.readings[None] = Reading(*sums)  # type: ignore[arg-type]
        if step.of(None).begun < last.of(None).begun:  # The service was removed and added again.
            steps = self._steps = deque([last := Step(last.at_s, is_kept=True)])
            self._episodes = {}
        step.totals = last.totals.copy() if step.failures else last.totals
        for failure, count in step.failures.items():
            step.totals[failure.cause, None] += count
            step.totals[failure.cause, failure.method] += count
        step.is_kept |= not last.of(None).begun and step.of(None).begun > 0  # Rates begin here.
        last.running = {}
        if not (last.is_kept or last.failures or step.failures or self._episodes):
            steps.pop()
        steps.append(step)
        while steps[1].at_s <= minute_s - RECENT_S:
            steps.popleft()
        self.recent = [each for each in steps if each.at_s >= minute_s]

    def failures(self, start_s: float = 0.0) -> Counter[Failure]:
        """Return the failures of the last minute, from `start_s` on."""
        failures = Counter[Failure]()
        for step in self.recent[1:]:
            if step.failures and step.at_s > start_s:
                failures.update(step.failures)
        return failures

    def findings(self) -> Iterator[tuple[Finding, bool]]:
        """Yield one finding for each cause, and whether it is noticeable. Once for each step."""
        symptoms = list(self._symptoms())
        found = ((each, self._episode_of(each)) for each in symptoms)
        self._episodes = {each: episode for each, episode in found if episode}
        for cause in dict.fromkeys(cause for cause, _ in symptoms):
            # That of all methods comes first, or else the oldest one.
            lasting = [(each, it) for each, it in self._episodes.items() if each[0] is cause]
            if lasting:
                symptom, episode = min(lasting, key=lambda e: (bool(e[0][1]), e[1].found_s))
                finding = self._finding(symptom, episode)
                is_visit = cause is Cause.REFUSED and self._is_served and finding.count < _VISIT_MAX
                must_last = cause is Cause.SLOW or is_visit
                lasted_s = self.recent[-1].at_s - finding.quiet_s - episode.found_s
                yield finding, not must_last or lasted_s >= _LASTING_S
            elif self._is_served and cause not in _SHARES:
                at = self._first_step_with(cause)
                episode = self._begin(self.recent[at - 1], self.recent[at].at_s, 0)
                yield self._finding((cause, None), episode._replace(start=self.recent[0])), False

    def _first_step_with(self, cause: Cause) -> int:
        """Return where a cause's commonest exception begins. A rare other one may be far older."""
        steps: dict[str, int] = {}
        counts = Counter[str]()
        for at, step in enumerate(self.recent[1:], 1):
            for failure in (each for each in step.failures if each.cause is cause):
                steps.setdefault(failure.detail, at)
                counts[failure.detail] += step.failures[failure]
        return steps[counts.most_common(1)[0][0]]

    def _symptoms(self) -> Iterator[_Symptom]:
        """Yield the symptoms that at least one call of the last minute may have."""
        first, now = self.recent[0], self.recent[-1]
        if now.totals is not first.totals:
            grown = now.totals - first.totals
            yield from (each for each in grown if each[1] is None or each[0] not in _SHARES)
        slow = BUCKETS_S.index(SLOW_S) + 1
        for method, reading in now.readings.items():
            if method in now.running or sum(reading.counts[slow:]) > sum(
                first.of(method).counts[slow:]
            ):
                yield Cause.SLOW, method

    def _share_of(self, symptom: _Symptom) -> float:
        cause, method = symptom
        if cause is Cause.REFUSED and self._is_served:
            return 0.0  # They may be all calls of one caller.
        return _SHARES.get(cause, FAILING_SHARE if method is None else _METHOD_SHARE)

    def _episode_of(self, symptom: _Symptom) -> _Episode | None:
        """Return the episode of a symptom that goes on or begins."""
        (cause, method), recent, share = symptom, self.recent, self._share_of(symptom)
        now, episode = recent[-1], self._episodes.get(symptom)
        if episode and (cause not in _SHARES or now.at_s - episode.since_s < _NEW_S):
            start = max(episode.start, recent[0], key=lambda each: each.at_s)
            bad, calls = _between(*(each.count(symptom, episode.bucket) for each in (start, now)))
            if bad and bad >= share / 2 * calls:
                return episode
        bucket = 0
        if cause is Cause.SLOW:
            recent = [each for each in recent if each.of(method).timed >= _COMPARED_CALLS_MIN]
            if not (recent and (bucket := _first_slow_bucket(recent[0].of(method).counts))):
                return None
        *earlier, total = (each.count(symptom, bucket) for each in recent)
        spans = [_between(each, total) for each in earlier]
        excesses = [(bad - share * calls, at) for at, (bad, calls) in enumerate(spans)]
        excess, at = max((e for e in excesses if spans[e[1]][0] >= FAILURES_MIN), default=(-1, 0))
        if excess < 0.0:
            return None
        before = earlier[at]
        if cause is Cause.MISFIT:  # A new program that does not fit has no earlier calls.
            before = before[0], max(before[1], USUAL_CALLS_MIN)
        holds_for_minute = cause not in _SHARES and excesses[0][0] >= 0.0
        if not (holds_for_minute or _evidence(before, spans[at]) >= _EVIDENCE_MIN):
            return None
        if episode and cause in _SHARES:
            return episode._replace(bucket=bucket)
        return self._begin(recent[at], recent[at + 1].at_s, bucket)

    def _begin(self, start: Step, since_s: float, bucket: int) -> _Episode:
        # The time before the first call would lower the earlier rate.
        steps = [e for e in self._steps if start.at_s - RECENT_S <= e.at_s and e.of(None).begun]
        clean = [each for each in steps if each.at_s <= start.at_s - _LEAD_S]
        first = min([*steps[:1], start], key=lambda each: each.at_s)
        before = first, clean[-1] if len(clean) > 1 else start
        return _Episode(before, start, since_s, self.recent[-1].at_s, bucket)

    def _finding(self, symptom: _Symptom, episode: _Episode) -> Finding:
        """Return the facts of a symptom since its start in the last minute."""
        cause, method = symptom
        steps = [each for each in self.recent if each.at_s >= episode.start.at_s]
        counts = [each.count(symptom, episode.bucket) for each in steps]
        last = max(1, [bad for bad, _ in counts].index(counts[-1][0]))
        bad, calls = _between(counts[0], counts[last])
        finding = Finding(
            cause=cause,
            count=bad,
            calls=_between(counts[0], counts[-1])[1],
            share=bad / (calls or 1),
            since_s=steps[-1].at_s - episode.since_s,
            quiet_s=steps[-1].at_s - steps[last].at_s,
        )
        failures = self.failures(steps[0].at_s).items()
        if cause is Cause.SLOW:
            finding.over_s = BUCKETS_S[episode.bucket - 1]
            finding.methods.append(wire_text(method or ""))
        else:
            own = {e: n for e, n in failures if e.cause is cause and method in (None, e.method)}
            method = self._add_kinds(finding, own)
        limited = sum(
            n for e, n in failures if e.status == "RESOURCE_EXHAUSTED" and self._is_served
        )
        _add_figures(finding, method, episode.before, (steps[0], steps[last]), limited * _RETRIES)
        # Calls are counted at their end, and the trouble has begun before they were late.
        longer_s = max(0.0, finding.mean_s - finding.mean_before_s)
        finding.since_s += finding.timeout_s or finding.over_s or longer_s
        if cause is Cause.SLOW:
            finding.since_s = max([finding.since_s, *steps[-1].running.get(method, ())])
        return finding

    def _add_kinds(self, finding: Finding, failures: Mapping[Failure, int]) -> str:
        """Add what most failures have in common, and return the method with the most."""

        def ranked(name: str) -> list[tuple[str, int]]:
            counts = Counter[str]()
            for failure, count in failures.items():
                counts[getattr(failure, name)] += count
            return counts.most_common()

        methods, peers = [name for name, _ in ranked("method")], ranked("peer")
        finding.methods.extend([wire_text(each) for each in methods if each][:ADDRESSES_MAX])
        if self._is_served:
            finding.caller = wire_text(peers[0][0]) * (2 * peers[0][1] > finding.count)
        elif peers[0][0]:
            repeated = [e for e, count in peers if e and count >= FAILURES_MIN] or [peers[0][0]]
            finding.addresses.extend(map(wire_text, repeated[:ADDRESSES_MAX]))
        finding.status = ranked("status")[0][0]
        # The other facts are those of one real kind of calls, and so fit each other.
        alike = [each for each in failures if each.status == finding.status]
        usual = max(alike, key=failures.__getitem__)
        if usual.timeout_s:  # What is left of a deadline varies, and is often cut to its minimum.
            alike.sort(key=lambda each: each.timeout_s)
            sums = list(accumulate(failures[each] for each in alike))
            usual = alike[bisect_left(sums, sums[-1] / 2)]
        finding.detail, finding.deeper = wire_text(usual.detail), wire_text(usual.deeper)
        finding.timeout_s, finding.place = usual.timeout_s, wire_text(usual.place)
        return methods[0]


def wire_text(name: str) -> str:
    """Return a name as protobuf can carry it. A program may call any name, and a peer send any."""
    return name[:_NAME_CHARS_MAX].encode(errors="replace").decode()


def bounds_s(counts: Sequence[int], share: float) -> tuple[float, float]:
    """Return both bounds of the bucket that holds a quantile; 0 for one that it lacks."""
    bucket = bisect_left(list(accumulate(counts)), share * sum(counts))
    bounds = 0.0, *BUCKETS_S, 0.0
    return bounds[bucket], bounds[bucket + 1]


def _between(old: tuple[int, int], new: tuple[int, int]) -> tuple[int, int]:
    """Return the increases of two counts. Threads may count while they are read."""
    bad = max(0, new[0] - old[0])
    return bad, max(bad, new[1] - old[1])


def _first_slow_bucket(counts: Sequence[int]) -> int:
    """Return the first bucket whose calls are far slower than most of these; 0 if there is none."""
    usual_s = bounds_s(counts, 0.9)[1]
    bucket = bisect_left(BUCKETS_S, max(SLOW_S, SLOWER_FACTOR * usual_s)) + 1
    return bucket if usual_s and bucket <= len(BUCKETS_S) else 0


def _evidence(before: tuple[int, int], now: tuple[int, int]) -> float:
    """Return the log-likelihood ratio for a higher share now, which is half of the G statistic."""

    def likelihood(bad: int, calls: int) -> float:
        return sum(count * log(count / calls) for count in (bad, calls - bad) if count > 0)

    before = before[0], max(before)
    if now[0] * before[1] <= before[0] * now[1]:
        return 0.0
    together = likelihood(before[0] + now[0], before[1] + now[1])
    return likelihood(*before) + likelihood(*now) - together


def _add_figures(
    finding: Finding,
    method: str | None,
    before: tuple[Step, Step],
    now: tuple[Step, Step],
    retries: float,
) -> None:
    """Add the rate of all calls and the latency of one method, in two spans of time.

    The `retries` among the later calls do not count as a rise.
    """

    def measure(start: Step, end: Step) -> tuple[int, float, float]:
        old, new = start.of(method), end.of(method)
        mean_s = (new.sum_s - old.sum_s) / (new.timed - old.timed) if new.timed > old.timed else 0.0
        return end.of(None).begun - start.of(None).begun, end.at_s - start.at_s, mean_s

    calls, span_s, finding.mean_s = measure(*now)
    finding.rate = calls / span_s if span_s else 0.0
    earlier, earlier_s, mean_s = measure(*before)
    if earlier_s > 0.0:
        finding.rate_before, finding.mean_before_s = earlier / earlier_s, mean_s
        expected = finding.rate_before * span_s
        deviation = sqrt((calls + earlier) * span_s / earlier_s)
        finding.rate_has_risen = calls - retries > max(_RISE * expected, expected + 4.0 * deviation)
    if (usual := before[1].of(method)).timed >= FAILURES_MIN:
        finding.usual_s = max(usual.sum_s / usual.timed, bounds_s(usual.counts, 0.9)[0])
