"""Outlier ejection: a server that fails or is slow, unlike the others, gets only probes.

The breaker judges each server alone, so it cannot count errors of handlers or long latencies: they
may be normal for the service.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from math import inf
from typing import Generic, Protocol, TypeVar

FAILED = -1.0
"""In place of a latency."""
CHECK_S = 0.2
SAMPLE_MAX = 16
"""Among more servers, those of the latest calls stand for all, so a check costs no more."""
RESULTS_KEPT, RESULTS_MIN = 32, 5
SERVERS_MIN = 3
"""Of two servers, none is ejected for being slow, and one only for twice FAILURE_RATE: the other
gets twice the load, and is a poor measure of what is usual."""
FAILURE_RATE, FAILURE_FACTOR = 0.25, 4
"""An outlier fails at least this share of its calls, and so many times that of the median."""
RARE_FAILURES = 0.03
"""Or it has failed its last RESULTS_MIN calls, and the median server fails less than this share."""
SLOW_FACTOR, SLOW_SLACK_S = 5, 0.003
"""Or its last RESULTS_MIN calls took so many times the median server's third quartile, and more."""
PAUSE_MIN_S, PAUSE_MAX_S = 1.0, 4.0
CALLS_PER_PROBE, QUIET_PAUSE_MAX_S = 40, 16.0
"""A client with fewer calls between two probes pauses longer, or probes would fail many of them."""
GOOD_PROBES = 12
"""In a row, to return: a server that fails half its calls has that luck once in 4096 rounds."""


class Results:
    """The latest calls of one server.

    Attributes:
        latest: latencies and FAILED, the newest last.
        probe_s: of an ejected one, when it gets the next probe; else infinity.
        probes, failed_probes: of its present attempt to return.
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
    results: Results


_Server = TypeVar("_Server", bound=_HasResults)


class Outliers(Generic[_Server]):
    """Compares the servers that a balancer chooses from. Under the client's lock.

    Attributes:
        due_s: `check` and `probe` have nothing to do before this time.
    """

    def __init__(self) -> None:
        self.due_s = self._check_s = 0.0
        self._slow_s = inf
        self._failure_rate = 0.0
        self._calls = 0
        self._servers: set[_Server] = set()
        self._recent: deque[_Server] = deque(maxlen=SAMPLE_MAX)
        self._ejected: list[_Server] = []
        # Servers with a bad result since the last check, or with the results that it suspected.
        self._suspects: dict[_Server, tuple[float, ...]] = {}

    def update(self, servers: Sequence[_Server]) -> None:
        """Replace the servers to compare, the ejected ones included."""
        self._servers = set(servers)
        self._ejected = [each for each in servers if each.results.probe_s < inf]
        self._suspects = {
            each: latest for each, latest in self._suspects.items() if each in self._servers
        }

    def add(self, server: _Server, latency_s: float, now_s: float) -> bool:
        """Count a call; return True if it brings an ejected server back."""
        results = server.results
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
            results.probes = results.failed_probes = 0
            results.probe_s = now_s + results.pause_s
        elif results.probes < GOOD_PROBES:
            results.probe_s = self.due_s = now_s
        else:
            results.probe_s = inf
        return results.probe_s == inf

    def check(self, now_s: float) -> bool:
        """Eject those that two checks in a row find, up to half of all; return True if any is."""
        if now_s < self._check_s:
            return False
        self._check_s = now_s + CHECK_S
        if self._measure_usual() < 2:
            return False
        room = before = len(self._servers) // 2 - len(self._ejected)
        suspects, self._suspects = self._suspects, {}
        for server, earlier in suspects.items():
            latest = tuple(server.results.latest or ())
            if len(latest) < RESULTS_MIN:
                continue
            fails = self._fails(latest)
            if not fails and min(latest[-RESULTS_MIN:]) <= self._slow_s:
                continue
            # One pause of a server makes all calls of that moment slow: a later one must be, too.
            if earlier and (fails or latest != earlier) and room > 0:
                room -= 1
                server.results = Results()
                server.results.probe_s = now_s + PAUSE_MIN_S
                server.results.probed_at_call = self._calls
            else:
                self._suspects[server] = latest
        return room < before

    def _measure_usual(self) -> int:
        """Update the figures of the median server; return how many servers they are based on."""
        servers = self._servers
        sample = servers if len(servers) <= SAMPLE_MAX else servers.intersection(self._recent)
        all_latest = (each.results.latest for each in sample)
        judged = [each for each in all_latest if each and len(each) >= RESULTS_MIN]
        if not judged:
            return 0
        self._failure_rate = _median([each.count(FAILED) / len(each) for each in judged])
        quartiles = [sorted(each)[len(each) * 3 // 4] for each in judged]
        usual_s = _median([each for each in quartiles if each > 0] or [inf])
        self._slow_s = SLOW_FACTOR * usual_s + SLOW_SLACK_S if len(servers) >= SERVERS_MIN else inf
        return len(judged)

    def _fails(self, latest: tuple[float, ...]) -> bool:
        if self._failure_rate < RARE_FAILURES and max(latest[-RESULTS_MIN:]) == FAILED:
            return True
        rate_min = FAILURE_RATE if len(self._servers) >= SERVERS_MIN else 2 * FAILURE_RATE
        allowed = len(latest) * max(rate_min, FAILURE_FACTOR * self._failure_rate)
        return latest.count(FAILED) >= max(RESULTS_MIN, allowed)

    def probe(self, now_s: float) -> _Server | None:
        """Return an ejected server that is to get the next call."""
        self.due_s = self._check_s
        for server in self._ejected:
            results = server.results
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
