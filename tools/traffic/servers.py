"""Modelled servers: workers that take calls from libevrpc's queue, or from a plain one."""

import heapq
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from random import Random
from typing import Protocol

from libevrpc.balancing.faults import is_fault
from libevrpc.balancing.tags import share_tag
from libevrpc.cluster.usage import Usage, UsageMeter
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.server.calls.overload import CallQueue, MethodQueue, Ticket
from traffic.loop import VirtualLoop
from traffic.scenarios import NO_TROUBLE, Call, Scenario, Trouble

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
_REFUSED = RpcError.from_errno(Errno.LIMIT, "simulated")

Outcome = tuple[float, RpcError | None]
"""When a call ends for its caller, and its error."""


@dataclass(slots=True, eq=False)
class Attempt:
    """A call at the server that its client has chosen.

    Attributes:
        on_end: is given the outcome at the time when the call ends.
        outcome: None until it is known.
    """

    call: Call
    address: str
    on_end: Callable[[Outcome], object] | None = None
    outcome: Outcome | None = None


@dataclass(frozen=True, slots=True)
class Machine:
    """The workers and the handler of one server, whichever queue is in front of them.

    Attributes:
        stop_s: when it leaves the map for RESTART_S. It finishes the calls that it has.
    """

    address: str
    workers: int
    trouble: Trouble
    tags: tuple[str, ...]
    stop_s: float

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


class Server(Protocol):
    """Queues the calls for one machine."""

    def submit(
        self, call: Call, caller: object, on_end: Callable[[Outcome], object] | None = None
    ) -> Attempt:
        """Take a call that arrives now on the connection of `caller`."""


class PlainServer:
    """The baseline: it runs calls in the order of their arrival, and sends no reports.

    No call overtakes another, so each outcome is known on arrival and needs no event.
    """

    def __init__(self, machine: Machine, loop: VirtualLoop) -> None:
        self._machine = machine
        self._loop = loop
        self._free_s = [0.0] * machine.workers  # a heap of the times at which they become free

    def submit(
        self, call: Call, caller: object, on_end: Callable[[Outcome], object] | None = None
    ) -> Attempt:
        """See `Server`."""
        free_s = self._free_s[0]
        start_s = free_s if free_s > call.at_s else call.at_s  # `max` is several times slower
        end_s, outcome = self._machine.run(call, start_s)
        if end_s > start_s:
            heapq.heapreplace(self._free_s, end_s)
        if on_end is not None:
            self._loop.call_at(outcome[0], on_end, outcome)
        return Attempt(call, self._machine.address, on_end, outcome)


class DefaultServer:
    """A libevrpc server with one method. It drives `CallQueue` as the real workers do."""

    def __init__(self, machine: Machine, loop: VirtualLoop) -> None:
        self._machine = machine
        self._loop = loop
        self._queue: CallQueue[Attempt] = CallQueue(machine.workers)
        self._method = MethodQueue()
        self._busy_s = 0.0  # the time of all busy workers
        self._counted_s = 0.0  # the instant up to which `_busy_s` is counted
        self._successes = self._errors = self._faults = 0
        self._meter = UsageMeter(machine.workers, -1.0)

    def submit(
        self, call: Call, caller: object, on_end: Callable[[Outcome], object] | None = None
    ) -> Attempt:
        """See `Server`."""
        now_s = call.at_s
        attempt = Attempt(call, self._machine.address, on_end)
        ticket = Ticket(attempt, self._method, caller, now_s, call.deadline_s)
        if self._method.misses.are_recent(now_s):
            self._refuse(self._queue.take_stale(self._method, now_s))
            if not self._queue.admits(ticket, now_s):
                self._refuse([attempt])
                return attempt
        self._queue.add(ticket)
        if self._method.running < self._machine.workers:
            self._count_busy_time(now_s)
            self._start_next(now_s)
        else:
            self._loop.call_at(call.deadline_s, self._expire, attempt)
        return attempt

    def report(self, now_s: float) -> Usage:
        """Return the usage since the last report."""
        self._count_busy_time(now_s)
        return self._meter.measure(
            now_s, self._busy_s, self._successes, self._errors, self._faults, BACKGROUND_LOAD
        )

    def _start_next(self, now_s: float) -> None:
        """Let a free worker look for a call."""
        skipped: list[Attempt] = []
        ticket = self._queue.take(now_s, skipped)
        if skipped:
            self._refuse(skipped)
        if ticket is None:
            return
        free_s, outcome = self._machine.run(ticket.job.call, now_s)
        if free_s > ticket.deadline_s:  # A call that has not waited has no timer yet.
            self._loop.call_at(ticket.deadline_s, self._expire, ticket.job)
        self._loop.call_at(free_s, self._return, ticket, outcome)

    def _return(self, ticket: Ticket[Attempt], outcome: Outcome) -> None:
        """End the run of a call, and give its worker the next one."""
        now_s = self._loop.now_s
        self._count_busy_time(now_s)
        self._end(ticket.job, outcome)
        self._queue.note_return(ticket, now_s, is_missed=outcome[1] is _TIMED_OUT)
        self._start_next(now_s)

    def _expire(self, attempt: Attempt) -> None:
        if attempt.outcome is None:
            now_s = self._loop.now_s
            self._queue.remove(attempt, now_s, is_missed=True)
            self._end(attempt, (now_s, _TIMED_OUT))

    def _refuse(self, attempts: list[Attempt]) -> None:
        for attempt in attempts:
            self._end(attempt, (self._loop.now_s, _REFUSED))

    def _end(self, attempt: Attempt, outcome: Outcome) -> None:
        """Count the first outcome of a call, and tell its client."""
        if attempt.outcome is not None:
            return
        attempt.outcome = outcome
        if (error := outcome[1]) is None:
            self._successes += 1
        else:
            self._errors += 1
            self._faults += is_fault(error)
        if attempt.on_end is not None:
            attempt.on_end(outcome)

    def _count_busy_time(self, now_s: float) -> None:
        """Bring `_busy_s` up to date, as is needed before a run begins or ends."""
        self._busy_s += self._method.running * (now_s - self._counted_s)
        self._counted_s = now_s


def machines_of(scenario: Scenario, count: int, seed: int) -> list[Machine]:
    """Return the machines of one run; those with the scenario's trouble come first."""
    ports = Random(f"servers {seed}").sample(range(10_000, 60_000), count)
    troubled = max(1, round(scenario.trouble.servers * count))
    machines = []
    for index, port in enumerate(ports):
        tags: tuple[str, ...] = (ZONES[index % 2],) if scenario.zones else ()
        if scenario.canary and index == 0:
            tags += (share_tag(min(CANARY_PERCENT, 100 / count)),)
        stop_s = FIRST_RESTART_S + index % 4 * RESTART_PERIOD_S if scenario.restarts else math.inf
        trouble = scenario.trouble if index < troubled else NO_TROUBLE
        machines.append(Machine(f"127.0.0.1:{port}", scenario.workers, trouble, tags, stop_s))
    return machines


def shared_queue(servers: Sequence[Machine], calls: Sequence[Call]) -> Iterator[Outcome]:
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


def _usable_from_s(server: Machine, now_s: float) -> float:
    trouble = server.trouble_at(now_s)
    if trouble.hangs or trouble.failing == 1.0:
        return trouble.end_s
    return now_s if server.is_listed(now_s) else server.stop_s + RESTART_S
