"""Outlier ejection: a server that fails or is slow, unlike the others, gets only probes.

The breaker judges each server alone, so it cannot count errors of handlers or long latencies: they
may be normal for the service.
"""

from collections import deque
from collections.abc import Sequence
from math import inf
from typing import Protocol

FAILED = -1.0
"""Stands for the latency of a failed call."""
CHECK_S = 0.2
"""Least time between two searches for outliers."""
SAMPLE_MAX = 16
"""Most servers that a check measures. Among more, it takes the servers of the latest calls."""
RESULTS_KEPT = 32
RESULTS_MIN = 5
"""A server with fewer results is not judged."""
SERVERS_MIN = 3
"""Of two servers, none is ejected for being slow, and one only for twice FAILURE_RATE: the other
gets twice the load, and is a poor measure of what is usual."""
FAILURE_RATE = 0.25
FAILURE_FACTOR = 4
"""A server is an outlier if it fails at least FAILURE_RATE of its calls, and FAILURE_FACTOR times
as many as the median server."""
RARE_FAILURES = 0.03
"""While the median server fails less than this share, RESULTS_MIN failures in a row are enough."""
SLOW_FACTOR = 5
SLOW_SLACK_S = 0.003
"""A server is also an outlier if each of its last RESULTS_MIN calls took longer than SLOW_FACTOR
times the median server's third quartile, plus SLOW_SLACK_S."""
PAUSE_MIN_S = 1.0
PAUSE_MAX_S = 4.0
"""The pause between an ejected server's attempts to return doubles up to this length."""
CALLS_PER_PROBE = 40
QUIET_PAUSE_MAX_S = 16.0
"""A client with fewer than CALLS_PER_PROBE calls between two probes pauses for up to this long.
Otherwise, probes would fail a large share of its calls."""
GOOD_PROBES = 12
"""An ejected server returns after so many good probes in a row. A server that fails half its calls
passes once in 4096 attempts."""


class Results:
    """The latest calls of one server.

    Attributes:
        latest: latencies and FAILED, the newest last.
        probe_s: when the server gets its next probe; infinity unless it is ejected.
        probes, failed_probes: the counts of its present attempt to return.
        probed_at_call: how many calls the client had counted when that attempt began.
    """

    __slots__ = ("failed_probes", "latest", "pause_s", "probe_s", "probed_at_call", "probes")

    def __init__(self) -> None:
        self.latest: deque[float] | None = None  # made at the first call: most servers get none
        self.probe_s = inf
        self.pause_s = PAUSE_MIN_S
        self.probes = 0
        self.failed_probes = 0
        self.probed_at_call = 0


class _HasResults(Protocol):
    _results_: Results


class Outliers[Server: _HasResults]:
    """Compares the servers that a balancer chooses from. Under the client's lock.

    Attributes:
        due_s: `check` and `probe` have nothing to do before this time.
    """

    def __init__(self) -> None:
        self.due_s = 0.0
        self._check_s = 0.0  # when the next check is due
        self._slow_s = inf  # A call that takes longer is slow.
        self._failure_rate = 0.0  # the median server's share of failed calls
        self._calls = 0
        self._servers: set[Server] = set()
        self._recent: deque[Server] = deque(maxlen=SAMPLE_MAX)
        self._ejected: list[Server] = []
        # The servers that the next check judges. If the last check suspected a server, the value
        # has its results of that time. If it has only had a bad result since, the value is empty.
        self._suspects: dict[Server, tuple[float, ...]] = {}

    def update(self, servers: Sequence[Server]) -> None:
        """Replace the servers to compare, the ejected ones included."""
        self._servers = set(servers)
        self._ejected = [each for each in servers if each._results_.probe_s < inf]
        self._suspects = {
            each: latest for each, latest in self._suspects.items() if each in self._servers
        }

    def add(self, server: Server, latency_s: float, now_s: float) -> bool:
        """Count a call; return True if it brings an ejected server back."""
        results = server._results_
        if results.probe_s < inf:
            return self._add_probe(results, latency_s, now_s)
        if results.latest is None:
            results.latest = deque(maxlen=RESULTS_KEPT)
        results.latest.append(latency_s)
        self._recent.append(server)
        self._calls += 1
        if (latency_s == FAILED or latency_s > self._slow_s) and server in self._servers:
            self._suspects.setdefault(server, ())
        return False

    def _add_probe(self, results: Results, latency_s: float, now_s: float) -> bool:
        results.probes += 1
        results.failed_probes += latency_s == FAILED
        failures_allowed = GOOD_PROBES * FAILURE_FACTOR * self._failure_rate
        if latency_s > self._slow_s or results.failed_probes > failures_allowed:
            results.probes = 0
            results.failed_probes = 0
            results.probe_s = now_s + results.pause_s
        elif results.probes < GOOD_PROBES:
            results.probe_s = now_s
            self.due_s = now_s
        else:
            results.probe_s = inf
        return results.probe_s == inf

    def check(self, now_s: float) -> bool:
        """Eject the servers that two checks in a row suspect; return True if there are any.

        Ejection stops at half of the servers, since the others have to take their calls.
        """
        if now_s < self._check_s:
            return False
        self._check_s = now_s + CHECK_S
        if self._measure_usual() < 2:
            return False
        ejections_max = len(self._servers) // 2 - len(self._ejected)
        ejections = 0
        suspects = self._suspects
        self._suspects = {}
        for server, earlier in suspects.items():
            latest = tuple(server._results_.latest or ())
            if len(latest) < RESULTS_MIN:
                continue
            fails = self._fails(latest)
            is_slow = min(latest[-RESULTS_MIN:]) > self._slow_s
            if not (fails or is_slow):
                continue
            # A pause of a server slows all calls of that moment, so a later call must be slow too.
            is_confirmed = bool(earlier) and (fails or latest != earlier)
            if is_confirmed and ejections < ejections_max:
                ejections += 1
                server._results_ = Results()
                server._results_.probe_s = now_s + PAUSE_MIN_S
                server._results_.probed_at_call = self._calls
            else:
                self._suspects[server] = latest
        return ejections > 0

    def _measure_usual(self) -> int:
        """Update the figures of the median server; return how many servers they are based on."""
        sample = self._servers
        if len(sample) > SAMPLE_MAX:
            sample = sample.intersection(self._recent)
        all_latest = (each._results_.latest for each in sample)
        judged = [each for each in all_latest if each and len(each) >= RESULTS_MIN]
        if not judged:
            return 0
        self._failure_rate = _median([each.count(FAILED) / len(each) for each in judged])
        quartiles = [sorted(each)[len(each) * 3 // 4] for each in judged]
        usual_s = _median([each for each in quartiles if each > 0] or [inf])
        if len(self._servers) >= SERVERS_MIN:
            self._slow_s = SLOW_FACTOR * usual_s + SLOW_SLACK_S
        else:
            self._slow_s = inf
        return len(judged)

    def _fails(self, latest: tuple[float, ...]) -> bool:
        """Return whether a server with these results fails much more often than the median one."""
        last_calls_failed = max(latest[-RESULTS_MIN:]) == FAILED
        if last_calls_failed and self._failure_rate < RARE_FAILURES:
            return True
        rate_min = FAILURE_RATE if len(self._servers) >= SERVERS_MIN else 2 * FAILURE_RATE
        allowed = len(latest) * max(rate_min, FAILURE_FACTOR * self._failure_rate)
        return latest.count(FAILED) >= max(RESULTS_MIN, allowed)

    def probe(self, now_s: float) -> Server | None:
        """Return an ejected server that is to get the next call."""
        self.due_s = self._check_s
        for server in self._ejected:
            results = server._results_
            self.due_s = min(self.due_s, results.probe_s)
            if results.probe_s > now_s:
                continue
            if not results.probes:
                calls = max(1, self._calls - results.probed_at_call)
                quiet_s = min(QUIET_PAUSE_MAX_S, results.pause_s * CALLS_PER_PROBE / calls)
                results.pause_s = max(quiet_s, min(PAUSE_MAX_S, 2 * results.pause_s))
                results.probed_at_call = self._calls
            results.probe_s = now_s + results.pause_s
            return server
        return None


def _median(values: list[float]) -> float:
    return sorted(values)[(len(values) - 1) // 2]
