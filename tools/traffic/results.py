"""Pool the outcomes of runs, and compare the defaults with the baseline."""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from traffic.cluster import Cluster
from traffic.scenarios import Call, Routing, Scenario, Setup, calls_of
from traffic.servers import Outcome, machines_of, shared_queue

SERVERS, CLIENTS = (2, 4, 100), (1, 50)
TOLERANCE = 1.1
"""The defaults may have this multiple of the baseline's failed calls and of its p99."""
STEPS = 200
"""Latencies are counted in steps of 1 / STEPS of their size."""


@dataclass(slots=True)
class Tally:
    """The calls of one policy. Only successful calls have a latency: a quick error is no speed."""

    calls: int = 0
    latencies: Counter[int] = field(default_factory=Counter)

    def add(self, calls: Sequence[Call], outcomes: Iterable[Outcome]) -> None:
        """Count calls with their outcomes."""
        self.calls += len(calls)
        self.latencies.update(
            round(STEPS * math.log(end_s - call.at_s))
            for call, (end_s, error) in zip(calls, outcomes, strict=True)
            if error is None
        )

    def merge(self, other: Tally) -> None:
        """Count the calls of another tally."""
        self.calls += other.calls
        self.latencies.update(other.latencies)

    @property
    def failed(self) -> int:
        """The number of calls that failed or timed out."""
        return self.calls - self.latencies.total()

    @property
    def p99_s(self) -> float:
        """The latency that one in a hundred successful calls exceeds; infinite without any."""
        left = self.latencies.total() / 100
        for step in sorted(self.latencies, reverse=True):
            left -= self.latencies[step]
            if left < 0:
                return math.exp(step / STEPS)
        return math.inf


@dataclass(slots=True)
class Comparison:
    """The same calls under two policies; `moved_keys` is the mean of `Cluster.moved_keys`."""

    setup: Setup
    defaults: Tally = field(default_factory=Tally)
    baseline: Tally = field(default_factory=Tally)
    moved_keys: float = 0.0

    @property
    def holds(self) -> bool:
        """Whether the defaults are no worse than the baseline, within TOLERANCE."""
        return (
            self.defaults.failed <= TOLERANCE * self.baseline.failed
            and self.defaults.p99_s <= TOLERANCE * self.baseline.p99_s
        )


def compare(
    scenario: Scenario,
    servers: int,
    seeds: Sequence[int],
    clients: Sequence[int] = CLIENTS,
    routings: Sequence[Routing] = tuple(Routing),
) -> list[Comparison]:
    """Run a scenario for each number of clients and each routing, pooled over the seeds."""
    setups = [Setup(scenario, servers, count, each) for each in routings for count in clients]
    comparisons = [Comparison(setup) for setup in setups]
    for seed in seeds:
        calls = calls_of(scenario, servers, seed)
        baselines = {
            setup: _played(Cluster(setup, seed, baseline=True), calls)
            for setup in dict.fromkeys(map(simplest_baseline, setups))
        }
        for each in comparisons:
            defaults = Cluster(each.setup, seed)
            each.defaults.merge(_played(defaults, calls))
            each.baseline.merge(baselines[simplest_baseline(each.setup)])
            each.moved_keys += defaults.moved_keys / len(seeds)
    return comparisons


def simplest_baseline(setup: Setup) -> Setup:
    """Return the setup with one client if all clients of its baseline choose alike.

    They differ in their turns, in their zones, and in when they learn that slots have moved.
    """
    keys_stay = not (setup.scenario.zones or setup.scenario.restarts)
    if setup.routing is Routing.XDS or (setup.routing is Routing.KEYS and keys_stay):
        return setup._replace(clients=1)
    return setup


def ideal_of(scenario: Scenario, servers: int, seeds: Sequence[int]) -> Tally:
    """Run a scenario with one queue for all servers, pooled over the seeds."""
    ideal = Tally()
    for seed in seeds:
        calls = calls_of(scenario, servers, seed)
        ideal.add(calls, shared_queue(machines_of(scenario, servers, seed), calls))
    return ideal


def _played(cluster: Cluster, calls: Sequence[Call]) -> Tally:
    tally = Tally()
    tally.add(calls, [outcome for _, outcome in cluster.play(calls)])
    return tally
