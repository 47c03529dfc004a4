"""All clients send a key to the same server, whatever they have seen before."""

from hashlib import blake2b, shake_128
from random import Random

import pytest

from libevrpc import Endpoint
from libevrpc.balancing.base import Balancer
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.keys import EvenOrder
from libevrpc.balancing.slots import SlotTable, slot_ring

KEYS = [b"key %d" % number for number in range(30)]


@pytest.mark.parametrize("has_slots", [False, True])
def test_an_earlier_list_leaves_no_trace_in_the_backups(has_slots):
    servers = tuple(Endpoint("h", port) for port in range(1, 7))

    def backups_after(*lists):
        balancer = Balancer(Random(0))
        for listed in lists:
            slots = SlotTable(listed, bytes(2 * 64)) if has_slots else None
            balancer._update_(EndpointSet(listed, slots))
            backups = [balancer._pick_(0.0, key, servers[:2]) for key in KEYS]
        return backups

    assert backups_after(servers[:3], servers) == backups_after(servers)


@pytest.mark.slow
@pytest.mark.parametrize("host", "abcd")
def test_the_even_order_is_that_of_the_weighted_distances_around_the_ring(host):
    weights = {1: 1.0, 2: 1.0, 3: 2.0, 4: 40.0}
    servers = [Endpoint(host, port, weight=weight) for port, weight in weights.items()]
    order = EvenOrder(servers)
    points = {}
    for server in servers:
        order.mark(server, True)
        hashes = (blake2b(f"{server.address}-{n}".encode(), digest_size=8) for n in range(16))
        points[server] = [int.from_bytes(each.digest()) for each in hashes]
    # Each of these keys has a point so near the end of the ring that its distances wrap around.
    keys = (b"%d" % number for number in range(1000))
    for key in (key for key in keys if 0xFF in shake_128(key).digest(96)[::8]):
        digest = shake_128(key).digest(96)
        origins = [int.from_bytes(digest[at : at + 8]) for at in range(0, 96, 8)]
        scores = {}
        for server in servers:
            distances = ((point - origin) % 2**64 for point in points[server] for origin in origins)
            scores[server.address] = min(distances) / server.weight
        assert list(dict.fromkeys(order.addresses(key))) == sorted(scores, key=scores.get)


@pytest.mark.parametrize(
    ("members", "weight", "points"),
    [(1, 0, 2), (1, 0.01, 2), (1, 1.4, 16), (1, 1.5, 32), (1, 99, 128), (1024, 0, 2), (1025, 0, 1)],
)
def test_the_ring_points_of_a_member(members, weight, points):
    ring = slot_ring([f"h:{port}" for port in range(members)], [weight] * members)
    assert len(ring.points) == members * points
