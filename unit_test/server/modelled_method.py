"""A method with a pool of places behind a limiter, modelled without a server."""

import heapq
import random

from libevrpc.server.calls.overload import WATCHED, CallEnd, DeadlineLimiter


class Method:
    """Calls get the places in their order, and give them up at their deadlines."""

    def __init__(self, limiter, places, timeout_s):
        self.limiter = limiter
        self.refused = 0
        self._timeout_s = timeout_s
        self._free_s = [0.0] * places
        self._running = []

    def play(self, run_s, rate, span_s, seed=1):
        """Return the arrival of each call, and its latency if it has succeeded."""
        rng = random.Random(seed)
        calls = []
        now_s = 0.0
        while (now_s := now_s + rng.expovariate(rate(now_s))) < span_s:
            while self._running and self._running[0][0] <= now_s:
                self._end(*heapq.heappop(self._running))
            calls.append((now_s, self._start(now_s, run_s(now_s, rng))))
        return calls

    def _start(self, now_s, run_s):
        has_place = getattr(self.limiter, "is_watching", True)
        if has_place and not self.limiter.acquire(self._timeout_s, now_s):
            self.refused += 1
            return None
        deadline_s = now_s + self._timeout_s
        start_s = max(now_s, self._free_s[0])
        end_s = min(start_s + run_s, deadline_s)
        heapq.heapreplace(self._free_s, max(start_s, end_s))
        heapq.heappush(self._running, (end_s, now_s, end_s == deadline_s, has_place))
        return None if end_s == deadline_s else end_s - now_s

    def _end(self, end_s, arrived_s, missed, has_place):
        is_seen = has_place or end_s - arrived_s >= WATCHED * self._timeout_s
        if is_seen and isinstance(self.limiter, DeadlineLimiter):
            ending = CallEnd.MISSED if missed else CallEnd.SUCCEEDED
            self.limiter.note_end(arrived_s, self._timeout_s, end_s, ending)
        if has_place:
            self.limiter.release(arrived_s, end_s, measured=True, missed=missed)


def share_served(calls, from_s, until_s=float("inf")):
    counted = [latency_s for at_s, latency_s in calls if from_s <= at_s < until_s]
    return sum(each is not None for each in counted) / len(counted)
