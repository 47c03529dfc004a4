"""One run of a service with a declared key: its servers measure slots, and the leader moves them.

The production `SlotMeter`, `UsageMeter` and `SlotPlanner` run against modelled servers. Calls
always reach the owner. A hand-over ends with the next round, and costs each slot a call's time.
"""

import heapq
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from center.core.assignment import Assigned
from center.core.events import PlanRequest
from center.core.map_state import MapState
from center.core.planning import SlotPlanner
from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.balancing.tags import FIXED_WEIGHT
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry
from libevrpc.cluster.ownership import Claim, grants_in
from libevrpc.cluster.slot_loads import PERIOD_S, SlotLoads, SlotMeter
from libevrpc.cluster.usage import Usage, UsageMeter
from traffic.clients import SERVICE

WORKERS = 8
PATIENCE = 10.0
"""The time-out, as a multiple of the mean time of a call."""

KeyedCall = tuple[float, int, float]
"""When a call arrives, its slot, and how long its handler takes."""


class KeyedServer:
    """Runs calls in their order, with the lines of `Gate`. A slot stands for its one hot key.

    Attributes:
        spare_max: how many workers the further calls of all slots may have.
        failed: the calls that have timed out, or were skipped because they would have.
    """

    def __init__(self, call_s: float, phase_s: float) -> None:
        self.spare_max = (WORKERS - 1) // 2
        self.succeeded = self.failed = 0
        self.slots = SlotMeter(-phase_s)
        self._usage = UsageMeter(WORKERS, 0.0)
        self._call_s = call_s
        self._busy_s = 0.0
        self._running: list[tuple[float, int, float]] = []  # a heap of end, slot and duration
        self._workers: dict[int, int] = {}  # by slot
        self._queue: deque[KeyedCall] = deque()
        self._lines: dict[int, deque[KeyedCall]] = {}

    def submit(self, call: KeyedCall) -> None:
        """Take a call that arrives now."""
        self._run_until(call[0])
        if len(self._running) < WORKERS:
            self._enter(call, call[0])
        else:
            self._queue.append(call)

    def report(self, now_s: float) -> tuple[Usage, SlotLoads]:
        """Return what the server reports."""
        self._run_until(now_s)
        busy_s = self._busy_s - sum(each[0] - now_s for each in self._running)
        usage = self._usage.measure(now_s, busy_s, self.succeeded, self.failed, self.failed)
        return usage, self.slots.last_period(now_s)

    def _enter(self, call: KeyedCall, now_s: float) -> bool:
        """Give a call a free worker, or put it in its line; return False if it is too late."""
        at_s, slot, work_s = call
        left_s = at_s + PATIENCE * self._call_s - now_s
        if left_s < self._call_s:
            self.failed += 1
            return False
        workers = self._workers.get(slot, 0)
        if workers and len(self._running) - len(self._workers) >= self.spare_max:
            self._lines.setdefault(slot, deque()).append(call)
            return True
        self._workers[slot] = workers + 1
        self._busy_s += work_s
        self.succeeded += work_s < left_s
        self.failed += work_s >= left_s
        heapq.heappush(self._running, (now_s + work_s, slot, work_s))
        return True

    def _run_until(self, until_s: float) -> None:
        running = self._running
        while running and running[0][0] <= until_s:
            now_s, slot, work_s = heapq.heappop(running)
            line = self._lines.get(slot)
            self.slots.count(slot, slot, work_s, bool(line))
            if workers := self._workers.pop(slot) - 1:
                self._workers[slot] = workers
            while line and not self._enter(line.popleft(), now_s):
                pass
            while self._queue and len(running) < WORKERS:
                self._enter(self._queue.popleft(), now_s)


class Moved(NamedTuple):
    """The slots that one map has moved."""

    at_s: float
    slots: list[int]


@dataclass(slots=True)
class KeyedRun:
    """What a run has measured.

    Attributes:
        offered: for each second, the work that each server was sent, as a share of its workers.
    """

    calls: int = 0
    failed: int = 0
    moves: list[Moved] = field(default_factory=list)
    offered: list[list[float]] = field(default_factory=list)

    def busiest_to_mean(self, from_s: int, to_s: int) -> float:
        """Return the work of the busiest server in this time, as a multiple of the mean."""
        sums = [sum(each) for each in zip(*self.offered[from_s:to_s], strict=True)]
        return max(sums) * len(sums) / sum(sums)


class KeyedCluster:
    """The servers and the leader. With `fixed`, the servers have `adapt_weight = false`."""

    def __init__(self, servers: int, call_s: float, seed: int, *, fixed: bool = False) -> None:
        rng = Random(f"keyed servers {seed}")
        addresses = sorted(f"127.0.0.1:{port}" for port in rng.sample(range(1024, 60_000), servers))
        self._servers = {each: KeyedServer(call_s, PERIOD_S * rng.random()) for each in addresses}
        self._call_s = call_s
        self._is_fixed = fixed
        self._usage: dict[str, Usage] = {}
        self._loads: dict[str, SlotLoads] = {}
        self._planner = SlotPlanner(
            usage_of=self._usage.get, loads_of=lambda _, address: self._loads.get(address)
        )
        self._state = MapState.of(ClusterMap("simulated", 1, 0))
        self._owners = [-1] * KEY_SLOTS
        self._cold: set[int] = set()
        self._plan(PlanRequest({each: self._entry(each, 0) for each in addresses}, -100.0))
        self._cold.clear()

    def play(self, calls: Iterable[KeyedCall]) -> KeyedRun:
        """Make the calls, which are in the order of their times."""
        run, servers = KeyedRun(), list(self._servers.values())
        now_s, offered = 0, [0.0] * len(servers)
        for call in calls:
            at_s, slot, work_s = call
            while at_s >= now_s + 1:
                now_s += 1
                run.offered.append([each / WORKERS for each in offered])
                offered = [0.0] * len(servers)
                if not self._is_fixed and (moved := self._round(now_s)):
                    run.moves.append(Moved(now_s, moved))
            seat = self._owners[slot]
            offered[seat] += work_s
            if slot in self._cold:
                self._cold.remove(slot)
                work_s += self._call_s
            servers[seat].submit((at_s, slot, work_s))
            run.calls += 1
        for server in servers:
            server.report(now_s + 2.0 * PATIENCE * self._call_s)
        run.failed = run.calls - sum(each.succeeded for each in servers)
        return run

    def _entry(self, address: str, hold: int) -> ServerEntry:
        tags = (FIXED_WEIGHT,) * self._is_fixed + (Claim("s", hold=hold).tag(SERVICE),)
        return ServerEntry(address, (SERVICE,), tags=tags)

    def _round(self, now_s: float) -> list[int]:
        """Let the servers report and release their slots, and plan; return the moved slots."""
        released: dict[str, ServerEntry | None] = {}
        for address, server in self._servers.items():
            self._usage[address], self._loads[address] = server.report(now_s)
            if (grant := grants_in(self._state.rows[address].tags)[SERVICE]).held:
                released[address] = self._entry(address, grant.hold)
        moved = self._plan(PlanRequest(released, now_s, weigh=True))
        while self._planner.in_round:
            moved += self._plan(PlanRequest({}, now_s, weigh=True))
        return moved

    def _plan(self, request: PlanRequest) -> list[int]:
        patch = self._planner.plan(self._state, request)
        self._state = self._state.patched(patch)
        moved = []
        for table in patch.tables:
            owned = Assigned(table.members, table.owners).slots_by_owner()
            for seat, (address, server) in enumerate(self._servers.items()):
                server.spare_max = (WORKERS - 1) // (1 if len(owned[address]) == 1 else 2)
                for slot in owned[address]:
                    if self._owners[slot] != seat:
                        self._owners[slot] = seat
                        moved.append(slot)
        self._cold.update(moved)
        return moved
