"""Measure the CPU time in which a balancer chooses a server and counts the call, without sockets.

python tools/bench/choice.py [--balancer NAME]
"""

import argparse
import random
import struct
import time
import timeit
from collections.abc import Callable
from dataclasses import dataclass

from libevrpc.balancing.balancers import BALANCERS, balancer_named
from libevrpc.balancing.base import Balancer
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.slots import SlotTable
from libevrpc.net.addresses import Endpoint

CALLS = 500
LIMIT = 2
SLOTS = 1024
SIZES = (10, 1000)
KEYS = ("no key", "key in a slot", "key in a list")
"""Centers assign the slots of keys, and other registries give only a list of servers."""


@dataclass(frozen=True)
class Case:
    """Describes the servers: `full`, `aside` and `drained` are shares of them."""

    zones: int = 1
    full: float = 0.0
    aside: float = 0.0
    drained: float = 0.0
    retry: bool = False


CASES = {
    "plain": Case(),
    "three zones": Case(zones=3),
    "one preferred": Case(zones=1000),
    "some full": Case(full=0.1),
    "most full": Case(full=0.9, zones=3),
    "all but one full": Case(full=0.999),
    "all full": Case(full=1.0),
    "retry": Case(retry=True, zones=2),
    "half set aside": Case(aside=0.5),
    "most drained": Case(drained=0.9),
    "all drained": Case(drained=1.0),
}


def listed(case: Case, count: int) -> EndpointSet:
    """Return `count` servers, none of which is ever connected to."""
    endpoints = (
        Endpoint(
            f"127.73.{number // 250}.{number % 250 + 1}",
            9998,
            weight=float(number >= case.drained * count),
            tags=(f"zone={number % case.zones}",),
            limit=LIMIT if case.full else 0,
        )
        for number in range(count)
    )
    return EndpointSet(tuple(endpoints))


def prepared(name: str, case: Case, count: int, keys: str) -> Balancer:
    """Return a balancer whose servers are in the state of `case`."""
    balancer = balancer_named(name, random.Random(1))
    balancer._probe_by_calls_ = False
    balancer._prefer_tags_ = ("zone=0",) if case.zones > 1 else ()
    servers = listed(case, count)
    if keys == "key in a slot":
        owners = struct.pack(f"<{SLOTS}H", *(slot % count for slot in range(SLOTS)))
        servers = EndpointSet(servers.endpoints, SlotTable(servers.endpoints, owners))
    balancer._update_(servers)
    for endpoint in servers.endpoints[: int(case.full * count)] * LIMIT:
        balancer._started_(endpoint, 0.0)
    for endpoint in servers.endpoints[: int(case.aside * count)]:
        balancer._set_aside_(endpoint, 0.0)
    return balancer


def caller(name: str, case: Case, count: int, keys: str) -> Callable[[], None]:
    """Return a function that makes one call, each a tenth of a virtual second after the last."""
    balancer = prepared(name, case, count, keys)
    number = 0

    def call() -> None:
        nonlocal number
        number += 1
        now_s, key = number / 10, None if keys == "no key" else b"%d" % number
        endpoint = balancer._pick_(now_s, key)
        if endpoint and case.retry:
            endpoint = balancer._pick_(now_s, key, [endpoint])
        if endpoint is None:
            balancer._limit_reached_()
        else:
            balancer._started_(endpoint, now_s)
            balancer._finished_(endpoint, now_s, 0.001, True)

    return call


def best_us(run: Callable[[], object], number: int = CALLS) -> float:
    return min(timeit.repeat(run, timer=time.thread_time, number=number)) / number * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--balancer", choices=BALANCERS, default="p2c")
    name = parser.parse_args().balancer
    print(f"µs among {SIZES[0]} and {SIZES[1]} servers")
    print(" " * 16, *(f"{keys:>15}" for keys in KEYS))
    for title, case in CASES.items():
        costs = (best_us(caller(name, case, count, keys)) for keys in KEYS for count in SIZES)
        print(f"{title:16}", *(f"{cost:7.1f}" for cost in costs))
    case, count = CASES["most full"], SIZES[1]
    balancer, servers = prepared(name, case, count, "key in a list"), listed(case, count)
    print(f"a new list of {count}: {best_us(lambda: balancer._update_(servers), 10):.0f} µs")


if __name__ == "__main__":
    main()
