"""Outlier ejection: a server that fails or is slow, unlike the others, gets only probes.

The breaker judges each server alone, so it cannot count errors of handlers or long latencies: they
may be normal for the service.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from math import inf

FAILED = -1.0
"""In place of a latency."""
CHECK_S = 0.2
CHECK_S_PER_SERVER = 0.002
"""Many servers are checked less often: the check reads the results of all."""
RESULTS_KEPT, RESULTS_MIN = 32, 5
SERVERS_MIN = 3
FAILURE_RATE, FAILURE_FACTOR = 0.25, 4
"""An outlier fails at least this share of its calls, and so many times that of the median."""
SLOW_FACTOR, SLOW_SLACK_S = 5, 0.003
"""Or its last RESULTS_MIN calls took so many times the median server's third quartile, and more."""
PAUSE_MIN_S, PAUSE_MAX_S = 1.0, 4.0
GOOD_PROBES = 12
"""In a row, to return: a server that fails half its calls has that luck once in 4096 rounds."""


class Results:
    """The latest calls of one server.

    Attributes:
        latest: latencies and FAILED, the newest last.
        probe_s: of an ejected one, when it gets the next probe; else infinity.
    """

    __slots__ = ("latest", "pause_s", "probe_s", "probes", "suspected")

    def __init__(self) -> None:
        self.latest: deque[float] | None = None  # made at the first call: most servers get none
        self.probe_s = inf
        self.pause_s = PAUSE_MIN_S
        self.probes = 0
        self.suspected: tuple[float, ...] = ()


class Outliers:
    """Compares the servers that a balancer chooses from. Under the client's lock.

    Attributes:
        due_s: `check` and `probe` have nothing to do before this time.
    """

    def __init__(self) -> None:
        self.due_s = self._check_s = 0.0
        self._slow_s = inf
        self._failure_rate = 0.0

    def add(self, results: Results, latency_s: float, now_s: float) -> bool:
        """Count a call; return True if it brings an ejected server back."""
        if results.probe_s == inf:
            if results.latest is None:
                results.latest = deque(maxlen=RESULTS_KEPT)
            results.latest.append(latency_s)
        elif latency_s > self._slow_s or (
            latency_s == FAILED and self._failure_rate < FAILURE_RATE
        ):
            results.probes, results.probe_s = 0, now_s + results.pause_s
        elif results.probes < GOOD_PROBES - 1:
            results.probes += 1
            results.probe_s = self.due_s = now_s
        else:
            results.probe_s = inf
            return True
        return False

    def check(self, servers: Sequence[Results], now_s: float) -> bool:
        """Eject those that two checks in a row find, up to half of all; return True if any is."""
        if now_s < self._check_s:
            return False
        self._check_s = now_s + max(CHECK_S, CHECK_S_PER_SERVER * len(servers))
        judged = {
            each: tuple(each.latest)
            for each in servers
            if each.latest and len(each.latest) >= RESULTS_MIN
        }
        if len(servers) < SERVERS_MIN or len(judged) < 2:
            return False
        self._failure_rate = _median([each.count(FAILED) / len(each) for each in judged.values()])
        quartiles = [sorted(each)[len(each) * 3 // 4] for each in judged.values()]
        self._slow_s = (
            SLOW_FACTOR * _median([each for each in quartiles if each > 0] or [inf]) + SLOW_SLACK_S
        )
        room = before = len(servers) // 2 - sum(each.probe_s < inf for each in servers)
        for each, latest in judged.items():
            failures = latest.count(FAILED)
            allowed = len(latest) * max(FAILURE_RATE, FAILURE_FACTOR * self._failure_rate)
            fails = failures >= max(RESULTS_MIN, allowed)
            earlier = each.suspected
            each.suspected = latest if fails or min(latest[-RESULTS_MIN:]) > self._slow_s else ()
            # One pause of a server makes all calls of that moment slow: a later one must be, too.
            if earlier and each.suspected and (fails or latest != earlier) and room > 0:
                room -= 1
                each.latest, each.suspected, each.probes = None, (), 0
                each.pause_s, each.probe_s = PAUSE_MIN_S, now_s + PAUSE_MIN_S
        return room < before

    def probe(self, servers: Sequence[Results], now_s: float) -> int | None:
        """Return the index of an ejected server that is to get the next call."""
        for index, each in enumerate(servers):
            if each.probe_s <= now_s:
                each.pause_s = min(PAUSE_MAX_S, 2 * each.pause_s)
                each.probe_s = now_s + each.pause_s
                return index
        self.due_s = min([self._check_s, *(each.probe_s for each in servers)])
        return None


def _median(values: list[float]) -> float:
    return sorted(values)[(len(values) - 1) // 2]
