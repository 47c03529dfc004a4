"""Measure the assignment of slots to servers: time, lookups per second, size of the map, balance.

python tools/bench/assignment.py [--json]
"""

import argparse
import itertools
import json
import random
import time
from collections import Counter
from collections.abc import Callable, Mapping

from center.core.assignment import Assigned, assign, slots_for
from center.core.events import PlanRequest
from center.core.map_state import MapState
from center.core.planning import SlotPlanner
from center.core.weights import WeightPolicy
from libevrpc.balancing import slots
from libevrpc.balancing.base import Balancer
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.slots import SlotTable
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServiceTable
from libevrpc.net.addresses import parse_endpoint

LOOKUPS = 200_000
KEYS_PER_SERVER = 4000
"""Chance alone makes the busiest of 1,000 servers get 5 % more than the mean of so many keys."""
KEYS_COMPARED = 50_000


def weights_of(servers: range, drift: float = 0.0) -> dict[str, float]:
    return {f"10.0.{n // 250}.{n % 250}:9998": 1.0 + drift * (n % 5 - 2) for n in servers}


def best_ms(run: Callable[[], object], prepare: Callable[[], None], rounds: int = 5) -> float:
    best_s = float("inf")
    for _ in range(rounds):
        prepare()
        start_s = time.perf_counter()
        run()
        best_s = min(best_s, time.perf_counter() - start_s)
    return round(best_s * 1000, 2)


def planning_ms(count: int) -> dict[str, float]:
    """Return a leader's CPU time to plan and apply each kind of change to one service."""
    planner, state = SlotPlanner(weights=WeightPolicy(slow_start_s=0.0)), MapState()
    times_s = itertools.count(0.0, 10.0)

    def plan_ms(changes: Mapping[str, ServerEntry | None], weigh: bool = False) -> float:
        nonlocal state
        slots._ring_of.cache_clear()  # noqa: SLF001 - a leader has more tables than cached rings
        now_s, start_s = next(times_s), time.process_time()
        state = state.patched(planner.plan(state, PlanRequest(changes, now_s, weigh)))
        while planner.in_round:
            state = state.patched(planner.plan(state, PlanRequest({}, now_s, weigh)))
        return round((time.process_time() - start_s) * 1000, 2)

    def entries(servers: range, drift: float = 0.0) -> dict[str, ServerEntry]:
        weights = weights_of(servers, drift).items()
        return {key: ServerEntry(key, ("echo.EchoService",), weight) for key, weight in weights}

    first_ms = plan_ms(entries(range(count)))
    plan_ms(entries(range(1)))  # the leader copies a large table when it first touches it
    return {
        "first_fill_ms": first_ms,
        "add_ms": plan_ms(entries(range(count, count + 1))),
        "remove_ms": plan_ms(dict.fromkeys(entries(range(1)))),
        "drift_round_ms": plan_ms(entries(range(1, count + 1), 0.15), weigh=True),
    }


def measure(count: int) -> dict[str, float]:
    first = assign(None, weights_of(range(count)))
    entries = tuple(ServerEntry(address, ("echo.EchoService",)) for address in first.addresses)
    table = ServiceTable(("echo.EchoService",), tuple(range(count)), first.owners)
    runs = [planning_ms(count) for _ in range(5)]
    return {
        "servers": count,
        "slots": slots_for(count),
        **{name: min(run[name] for run in runs) for name in runs[0]},
        "lookups_per_s": lookups_per_s(first),
        "map_bytes": len(ClusterMap("c" * 32, 1, 1, entries, (table,)).encode()),
        "peak_to_mean": peak_to_mean(first),
        **measure_without_centers(count),
    }


def peak_to_mean(assigned: Assigned) -> float:
    """Return the most slots that one server owns, divided by the mean."""
    table = SlotTable([parse_endpoint(text) for text in assigned.addresses], assigned.owners)
    counts = Counter(table.owner(slot).address for slot in range(len(table)))
    return round(max(counts.values()) * len(table.members) / len(table), 2)


def measure_without_centers(count: int) -> dict[str, float]:
    """Return the balance of sample keys without a slot table, and the cost of one more server."""
    balancer = Balancer(random.Random(1))

    def list_servers(count: int) -> None:
        balancer._update_(EndpointSet(tuple(map(parse_endpoint, weights_of(range(count))))))

    def owners(keys: int) -> list[object]:
        return [balancer._pick_(0.0, b"key %d" % number) for number in range(keys)]

    def add_server() -> None:
        slots._ring_of.cache_clear()  # noqa: SLF001 - a new list has a new ring
        list_servers(count + 1)

    list_servers(count)
    before = owners(max(KEYS_COMPARED, KEYS_PER_SERVER * count))
    shares = [keys * count / len(before) for keys in Counter(before).values()]
    first_key_ms = best_ms(lambda: owners(1), add_server)
    moved = sum(old != new for old, new in zip(before, owners(KEYS_COMPARED), strict=False))
    return {
        "even_peak_to_mean": round(max(shares), 2),
        "even_least_to_mean": round(min(shares), 2),
        "even_add_moves_percent": round(100 * moved / KEYS_COMPARED, 2),
        "even_add_ms": first_key_ms,
    }


def lookups_per_s(assigned: Assigned) -> int:
    table = SlotTable([parse_endpoint(text) for text in assigned.addresses], assigned.owners)
    keys = [f"key {number}".encode() for number in range(LOOKUPS)]
    slot_of, owner = table.slot_of, table.owner
    start_s = time.perf_counter()
    for key in keys:
        owner(slot_of(key))
    return round(LOOKUPS / (time.perf_counter() - start_s))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON line")
    as_json = parser.parse_args().json
    results = [measure(count) for count in (10, 100, 1000)]
    if as_json:
        print(json.dumps(results))
        return
    for result in results:
        print("  ".join(f"{name}={value}" for name, value in result.items()))


if __name__ == "__main__":
    main()
