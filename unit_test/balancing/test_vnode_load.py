"""`balancer = vnode` and reported load: many clients with the same cluster map."""

import random
from collections import Counter
from collections.abc import Mapping

import pytest

from libevrpc.balancing.balancers import balancer_named
from libevrpc.balancing.base import Balancer
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServiceTable

SERVICE = "echo.EchoService"
CLIENTS = 100
CALLS = 60
"""Keyless calls of each client from one map to the next."""
VNODES = 8
SLOTS = 1024


def map_of(loads: Mapping[str, float]) -> ClusterMap:
    """Return a map in which all servers own equally many virtual nodes and have one weight."""
    servers = tuple(ServerEntry(address, (SERVICE,), load=load) for address, load in loads.items())
    owners = b"".join((slot % len(servers)).to_bytes(2, "little") for slot in range(SLOTS))
    table = ServiceTable((SERVICE,), tuple(range(len(servers))), owners)
    return ClusterMap("c-1", 1, 1, servers, (table,))


def clients(name: str = "vnode") -> list[Balancer]:
    return [balancer_named(name, random.Random(number)) for number in range(CLIENTS)]


def calls_of(balancers: list[Balancer], published: ClusterMap) -> Counter[str]:
    """Give all clients the same map; return how many of their calls each server gets."""
    calls: Counter[str] = Counter()
    for number, balancer in enumerate(balancers):
        balancer._update_(published.endpoints_of(SERVICE, f"client-{number}", VNODES))
        for _ in range(CALLS):
            endpoint = balancer._pick_(0.0)
            assert endpoint is not None
            calls[endpoint.address] += 1
    return calls


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 3, 10, 50])
def test_a_loaded_server_gets_fewer_calls_and_the_idlest_is_not_stampeded(count: int) -> None:
    loads = {f"10.0.0.{number}:1": 0.5 for number in range(1, count + 1)}
    idle, busy = "10.0.0.1:1", "10.0.0.2:1"
    loads |= {idle: 0.0, busy: 1.0}
    even = calls_of(clients(), map_of(dict.fromkeys(loads, 0.5)))
    calls = calls_of(clients(), map_of(loads))
    assert 0.4 * even[busy] < calls[busy] < 0.8 * even[busy]
    assert 1.1 * even[idle] < calls[idle] < 1.7 * even[idle]


@pytest.mark.slow
@pytest.mark.parametrize("mean", [0.3, 0.9])
@pytest.mark.untraced
def test_loads_come_together_from_map_to_map(mean: float) -> None:
    loads = {"10.0.0.1:1": mean + 0.1, "10.0.0.2:1": mean - 0.1}
    balancers = clients()
    for _ in range(8):
        calls = calls_of(balancers, map_of(loads))
        loads = {
            address: min(1.0, len(loads) * mean * calls[address] / calls.total())
            for address in loads
        }
        assert max(loads.values()) - min(loads.values()) < 0.25
    assert max(loads.values()) - min(loads.values()) < 0.1


def test_a_key_stays_with_its_owner_whatever_the_load() -> None:
    balancer = clients()[0]
    keys = [f"key {number}".encode() for number in range(100)]
    owners = []
    for load in (0.0, 1.0):
        published = map_of({"10.0.0.1:1": load, "10.0.0.2:1": 0.0, "10.0.0.3:1": 0.5})
        balancer._update_(published.endpoints_of(SERVICE, "client-0", VNODES))
        owners.append([balancer._pick_(0.0, key) for key in keys])
    assert owners[0] == owners[1]
