"""Without centers, keys follow the weights and move only when they must."""

import random
from collections import Counter
from dataclasses import replace
from hashlib import blake2b, shake_128
from struct import unpack

import pytest

from libevrpc.balancing.balancers import balancer_named
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.keys import EvenOrder
from libevrpc.balancing.slots import MEMBERS_OF_LARGE_RING, SlotTable
from libevrpc.net.addresses import Endpoint


def servers(weights):
    return [Endpoint("127.73.0.1", port, weight=each) for port, each in enumerate(weights, 1)]


def made(endpoints, slots=None, name="p2c", prefer_tags=()):
    balancer = balancer_named(name, random.Random(1))
    balancer._prefer_tags_ = prefer_tags
    balancer._update_(EndpointSet(tuple(endpoints), slots))
    return balancer


def owners(balancer, keys=2000, tried=()):
    return [balancer._pick_(0.0, b"user %d" % number, tried).port for number in range(keys)]


@pytest.mark.slow
@pytest.mark.untraced
def test_the_busiest_of_100_servers_is_near_the_mean():
    assert max(Counter(owners(made(servers([1] * 100)), 100_000)).values()) < 1150


@pytest.mark.slow
@pytest.mark.untraced
@pytest.mark.parametrize("weights", [[1, 1.4, 0.75, 0], [100, 300], [0.001, 0.02]])
def test_keys_follow_the_exact_weights(weights):
    counts = Counter(owners(made(servers(weights)), 10_000))
    for port, weight in enumerate(weights, 1):
        assert counts[port] / 10_000 == pytest.approx(weight / sum(weights), rel=0.12)


def test_the_order_is_a_fixed_function_of_key_addresses_and_weights():
    """Clients of all versions must agree, so the definition is spelled out here."""

    def score(endpoint, key):
        hashes = (blake2b(f"{endpoint}-{n}".encode(), digest_size=8) for n in range(16))
        points = [int.from_bytes(each.digest()) for each in hashes]
        origins = unpack(">12Q", shake_128(key).digest(96))
        return min((to - at) % 2**64 for to in points for at in origins) / endpoint.weight

    endpoints = servers([1, 1, 1.3, 2, 9, 40, 0.01, 1e6, 5e-324])
    rng = random.Random(1)
    for _ in range(20):
        rng.shuffle(endpoints)
        order, key = EvenOrder(endpoints), rng.randbytes(5)
        for endpoint in endpoints:
            order.mark(endpoint, True)
        order.mark(endpoints[0], False)
        expected = sorted((score(each, key), each.address) for each in endpoints[1:])
        assert list(dict.fromkeys(order.addresses(key))) == [address for _, address in expected]


@pytest.mark.slow
@pytest.mark.parametrize("count", [10, MEMBERS_OF_LARGE_RING])
def test_keys_move_only_to_a_server_that_joins(count):
    endpoints = servers([1] * count + [20])
    pairs = zip(owners(made(endpoints[:-1])), owners(made(endpoints)), strict=True)
    assert {new for old, new in pairs if old != new} == {count + 1}


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["set aside", "drained", "full", "tried", "another zone"])
def test_the_keys_of_an_unusable_server_spread_as_if_it_had_left(cause):
    first, *rest = (replace(each, tags=("near",), limit=1) for each in servers([1] * 10))
    balancer = made([first, *rest], prefer_tags=("near",))
    before = owners(balancer)
    if cause == "set aside":
        balancer._set_aside_(first, 0.0)
    elif cause == "drained":
        balancer._update_(EndpointSet((replace(first, weight=0), *rest)))
    elif cause == "full":
        balancer._started_(first, 0.0)
    elif cause == "another zone":
        balancer._update_(EndpointSet((replace(first, tags=()), *rest)))
    after = owners(balancer, tried=[first] * (cause == "tried"))
    assert after == owners(made(rest))
    heirs = Counter(new for old, new in zip(before, after, strict=True) if old != new)
    assert len(heirs) == len(rest)
    assert max(Counter(after).values()) < 1.2 * len(after) / len(rest)


def test_a_key_probes_its_owner():
    owner, *_ = endpoints = servers([1000, 1, 0])
    balancer = made(endpoints)
    balancer._set_aside_(owner, 0.0)
    assert [balancer._pick_(now_s, b"key").port for now_s in (0.0, 1.0, 1.0)] == [2, 1, 2]


@pytest.mark.slow
def test_reported_loads_move_no_keys():
    first, second = servers([1, 1])
    loaded = made([replace(first, load=1.0), second], name="vnode")
    assert owners(loaded) == owners(made([first, second]))


def test_the_slots_of_a_center_take_precedence():
    endpoints = servers([1, 1])
    assert set(owners(made(endpoints, SlotTable(endpoints, b"\1\0")))) == {2}
