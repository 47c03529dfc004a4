"""One run: servers report, the leader plans, and clients receive its maps and make their calls."""

import math
import operator
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from random import Random

from center.core.events import PlanRequest
from center.core.map_state import MapState
from center.core.planning import SlotPlanner
from center.serving.long_polls import SPREAD_S
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.tags import FIXED_WEIGHT
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry
from libevrpc.cluster.usage import Usage
from traffic.clients import (
    SERVICE,
    Client,
    DefaultClient,
    RoundRobinClient,
    XdsClient,
)
from traffic.loop import VirtualLoop
from traffic.scenarios import Call, Routing, Setup
from traffic.servers import (
    RESTART_S,
    ZONES,
    Attempt,
    DefaultServer,
    Machine,
    Outcome,
    PlainServer,
    Server,
    machines_of,
)

CENTERS = 3
"""The reports of one server in so many go straight to the leader."""
ROUND_S = 1.0
"""How often servers report, the leader fetches reports from other centers, and it plans."""
STARTED_S = -100.0
"""When the servers registered."""


class Cluster:
    """The servers, the leader and the clients of one run.

    Args:
        baseline: weights are fixed, clients learn nothing, and servers have plain queues.

    Attributes:
        machines: those with the scenario's trouble come first.
        maps: the published maps with their times.
        moved_keys: the moves of slots between listed servers, as a share of all slots.
    """

    def __init__(self, setup: Setup, seed: int, *, baseline: bool = False) -> None:
        self.machines = machines_of(setup.scenario, setup.servers, seed)
        self.maps = [(STARTED_S, ClusterMap("simulated", 1, 0))]
        self.moved_keys = 0.0
        self._setup = setup
        self._baseline = baseline
        self._rng = Random(f"cluster {seed}")
        self._loop = VirtualLoop()
        self._servers = {each.address: self._new_server(each) for each in self.machines}
        self._usage: dict[str, Usage] = {}  # as the leader has it
        self._usage_elsewhere: dict[str, Usage] = {}
        self._planner = SlotPlanner(usage_of=self._usage.get)
        self._state = MapState.of(self.maps[0][1])
        self._endpoints = EndpointSet(())
        self._clients = [self._new_client(index) for index in range(setup.clients)]
        self._outdated: set[Client] = set()
        self._at_rest = False  # no round can change the map before the servers change
        self._register(STARTED_S)
        self._schedule()

    def play(self, calls: Sequence[Call]) -> list[tuple[str, Outcome]]:
        """Make the calls; return the address of the server and the outcome of each."""
        clients = self._clients
        has_keys = self._setup.routing is Routing.KEYS
        attempts = []
        for call in calls:
            self._loop.run_until(call.at_s)
            client = clients[math.floor(call.caller * len(clients))]
            attempts.append(client.send(call, call.key if has_keys else None))
        last_deadline_s = max((call.deadline_s for call in calls), default=0.0)
        self._loop.run_until(max(self._setup.scenario.duration_s, last_deadline_s))
        return list(map(_result_of, attempts))

    def _new_server(self, machine: Machine) -> Server:
        if self._baseline:
            return PlainServer(machine, self._loop)
        return DefaultServer(machine, self._loop)

    def _new_client(self, index: int) -> Client:
        tags = (ZONES[index % 5 == 4],) if self._setup.scenario.zones else ()
        seed = self._rng.random()
        if self._setup.routing is Routing.XDS:
            return XdsClient(self._servers)
        if self._baseline:
            return RoundRobinClient(self._servers, tags, Random(seed))
        return DefaultClient(self._servers, tags, Random(seed), self._loop)

    def _schedule(self) -> None:
        """Schedule the restarts, and the periodic tasks, each with a random phase."""
        for stop_s in sorted({each.stop_s for each in self.machines} - {math.inf}):
            for at_s in (stop_s, stop_s + RESTART_S):
                self._loop.call_at(at_s, self._register, at_s)
        self._repeat(self._round)
        if self._baseline:
            return
        self._repeat(lambda: self._usage.update(self._usage_elsewhere))
        for address, server in self._servers.items():
            assert isinstance(server, DefaultServer)
            center = self._usage_elsewhere if self._rng.randrange(CENTERS) else self._usage
            self._repeat(partial(self._report, address, server, center))

    def _repeat(self, task: Callable[[], object]) -> None:
        """Run a task in each round for as long as calls arrive."""

        def run() -> None:
            if self._loop.now_s <= self._setup.scenario.duration_s:
                task()
                self._loop.call_at(self._loop.now_s + ROUND_S, run)

        self._loop.call_at(ROUND_S * self._rng.random(), run)

    def _report(self, address: str, server: DefaultServer, center: dict[str, Usage]) -> None:
        center[address] = server.report(self._loop.now_s)

    def _register(self, now_s: float) -> None:
        """Publish a change of the servers, which reaches all clients at once."""
        fixed = (FIXED_WEIGHT,) if self._baseline else ()
        changes: dict[str, ServerEntry | None] = dict.fromkeys(sorted(self._servers))
        for each in self.machines:
            if each.is_listed(now_s):
                changes[each.address] = ServerEntry(
                    each.address, (SERVICE,), tags=each.tags + fixed
                )
        self._plan(PlanRequest(changes, now_s))
        self._at_rest = False
        for client in self._clients:
            self._deliver(client)

    def _round(self) -> None:
        """Publish new weights and slots, which reach each client within SPREAD_S."""
        if self._at_rest:
            return
        now_s = self._loop.now_s
        request = PlanRequest({}, now_s, weigh=True)
        changed = self._plan(request)
        while self._planner.in_round:
            changed |= self._plan(request)
        if not changed:
            self._at_rest = self._baseline
            return
        for client in self._clients:
            if client not in self._outdated:
                self._outdated.add(client)
                at_s = now_s + SPREAD_S * self._rng.random()
                self._loop.call_at(at_s, self._deliver, client)

    def _deliver(self, client: Client) -> None:
        self._outdated.discard(client)
        client.update(self.maps[-1][1], self._endpoints)

    def _plan(self, request: PlanRequest) -> bool:
        """Plan the next map; return whether it differs from the last one."""
        _, last = self.maps[-1]
        patch = self._planner.plan(self._state, request)
        if patch.is_empty:
            return False
        self._state = self._state.patched(patch)
        planned = replace(self._state.whole(), version=last.version + 1)
        if request.weigh:
            before, after = (memoryview(e.tables[0].owners).cast("H") for e in (last, planned))
            self.moved_keys += sum(map(operator.ne, before, after, strict=False)) / len(after)
        self.maps.append((request.now_s, planned))
        self._endpoints = planned.endpoints_of(SERVICE)
        return True


def _result_of(attempt: Attempt) -> tuple[str, Outcome]:
    assert attempt.outcome is not None, "a call has outlasted its deadline"
    return attempt.address, attempt.outcome
