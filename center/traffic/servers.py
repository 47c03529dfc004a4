"""Modelled servers: workers that take calls from a queue in the order of their arrival."""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterator, Sequence
from random import Random

from center.traffic.scenarios import NO_TROUBLE, Call, Scenario, Trouble
from libevrpc.balancing.faults import is_fault
from libevrpc.balancing.tags import share_tag
from libevrpc.cluster.usage import Usage, UsageMeter
from libevrpc.errors import RpcError, StatusCode

QUICK_S = 0.001
"""How long a call takes that fails at once."""
BACKGROUND_LOAD = 0.005
"""The CPU use of a server without calls."""
CANARY_PERCENT = 5.0
FIRST_RESTART_S, RESTART_PERIOD_S, RESTART_S = 4.0, 8.0, 2.0
ZONES = "zone=a", "zone=b"

_ERRORS: dict[StatusCode, RpcError] = {
    code: RpcError(code, "simulated") for code in StatusCode if code is not StatusCode.OK
}
_TIMED_OUT = _ERRORS[StatusCode.DEADLINE_EXCEEDED]

Outcome = tuple[float, RpcError | None]
"""When a call ends for its caller, and its error."""


class Server:
    """One server. The outcome of a call is known when it arrives, since no later call overtakes it.

    Attributes:
        stop_s: when it leaves the map for RESTART_S. It finishes the calls that it has.
        reports: whether it records its calls for `report`.
    """

    def __init__(
        self, address: str, workers: int, trouble: Trouble, tags: tuple[str, ...], stop_s: float
    ) -> None:
        self.address = address
        self.workers = workers
        self.trouble = trouble
        self.tags = tags
        self.stop_s = stop_s
        self.reports = True
        self._free_s = [0.0] * workers  # a heap of the times at which the workers become free
        self._runs: list[tuple[float, float]] = []  # the starts and ends that are not counted yet
        self._outcomes: list[Outcome] = []  # likewise
        self._busy_s = 0.0
        self._successes = self._errors = self._faults = 0
        self._meter = UsageMeter(workers, -1.0)

    def is_listed(self, now_s: float) -> bool:
        """Return whether the server is registered."""
        return not self.stop_s <= now_s < self.stop_s + RESTART_S

    def trouble_at(self, now_s: float) -> Trouble:
        """Return what is wrong with the server at this time."""
        return self.trouble if self.trouble.start_s <= now_s < self.trouble.end_s else NO_TROUBLE

    def run(self, call: Call, start_s: float) -> tuple[float, Outcome]:
        """Return when a worker that takes a call at `start_s` is free again, and the outcome."""
        trouble = self.trouble_at(start_s)
        error = None
        if start_s >= call.deadline_s:  # a call that has expired in the queue is not run
            end_s = start_s
        elif call.bad_status is not None or call.luck < trouble.failing:
            end_s = start_s + QUICK_S
            error = _ERRORS[call.bad_status or trouble.status]
        elif trouble.hangs:
            end_s = trouble.end_s
        else:
            end_s = start_s + call.work_s * trouble.slowness
        return end_s, (end_s, error) if end_s < call.deadline_s else (call.deadline_s, _TIMED_OUT)

    def submit(self, call: Call) -> Outcome:
        """Queue a call."""
        free_s = self._free_s[0]
        start_s = free_s if free_s > call.at_s else call.at_s  # `max` is several times slower
        end_s, outcome = self.run(call, start_s)
        if end_s > start_s:
            heapq.heapreplace(self._free_s, end_s)
        if self.reports:
            self._runs.append((start_s, end_s))
            self._outcomes.append(outcome)
        return outcome

    def _count_runs(self, now_s: float) -> None:
        unfinished = []
        for start_s, end_s in self._runs:
            if end_s <= now_s:
                self._busy_s += end_s - start_s
            elif start_s < now_s:
                self._busy_s += now_s - start_s
                unfinished.append((now_s, end_s))
            elif start_s < end_s:
                unfinished.append((start_s, end_s))
        self._runs = unfinished

    def _count_outcomes(self, now_s: float) -> None:
        unfinished = []
        for end_s, error in self._outcomes:
            if end_s > now_s:
                unfinished.append((end_s, error))
            elif error is None:
                self._successes += 1
            else:
                self._errors += 1
                self._faults += is_fault(error)
        self._outcomes = unfinished

    def report(self, now_s: float) -> Usage:
        """Return the usage since the last report."""
        self._count_runs(now_s)
        self._count_outcomes(now_s)
        return self._meter.measure(
            now_s, self._busy_s, self._successes, self._errors, self._faults, BACKGROUND_LOAD
        )


def servers_of(scenario: Scenario, count: int, seed: int) -> list[Server]:
    """Return the servers of one run; those with the scenario's trouble come first."""
    ports = Random(f"servers {seed}").sample(range(10_000, 60_000), count)
    troubled = max(1, round(scenario.trouble.servers * count))
    servers = []
    for index, port in enumerate(ports):
        tags: tuple[str, ...] = (ZONES[index % 2],) if scenario.zones else ()
        if scenario.canary and index == 0:
            tags += (share_tag(min(CANARY_PERCENT, 100 / count)),)
        stop_s = FIRST_RESTART_S + index % 4 * RESTART_PERIOD_S if scenario.restarts else math.inf
        trouble = scenario.trouble if index < troubled else NO_TROUBLE
        servers.append(Server(f"127.0.0.1:{port}", scenario.workers, trouble, tags, stop_s))
    return servers


def shared_queue(servers: Sequence[Server], calls: Sequence[Call]) -> Iterator[Outcome]:
    """Yield the outcomes if all calls wait in one queue, whatever their keys and zones.

    The fastest idle worker takes the next call. Servers that can answer no call take none.
    """
    busy = [(0.0, index) for index, each in enumerate(servers) for _ in range(each.workers)]
    idle: list[tuple[float, float, int]] = []  # slowness, since when, server
    now_s = 0.0
    for call in calls:
        now_s = max(now_s, call.at_s)
        while True:
            while busy and (busy[0][0] <= now_s or not idle):
                free_s, index = heapq.heappop(busy)
                now_s = max(now_s, free_s)
                heapq.heappush(idle, (servers[index].trouble_at(now_s).slowness, free_s, index))
            _, _, index = heapq.heappop(idle)
            usable_s = _usable_from_s(servers[index], now_s)
            if usable_s == now_s:
                break
            heapq.heappush(busy, (usable_s, index))
        free_s, outcome = servers[index].run(call, now_s)
        heapq.heappush(busy, (free_s, index))
        yield outcome


def _usable_from_s(server: Server, now_s: float) -> float:
    trouble = server.trouble_at(now_s)
    if trouble.hangs or trouble.failing == 1.0:
        return trouble.end_s
    return now_s if server.is_listed(now_s) else server.stop_s + RESTART_S
