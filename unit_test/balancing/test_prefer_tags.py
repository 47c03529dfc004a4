"""`prefer_tags`: servers with the tags first, the others where none of them is usable."""

import random
from collections.abc import Collection

import pytest

from libevrpc.balancing.balancers import BALANCERS, balancer_named
from libevrpc.balancing.base import Balancer
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.slots import SlotTable
from libevrpc.net.addresses import Endpoint

NEAR, EU = "zone=a", "region=eu"
A1, A2, A3 = (Endpoint(f"a{number}", 1, tags=("red", NEAR, EU)) for number in range(3))
B1, B2 = (Endpoint(f"b{number}", 1, tags=("zone=b", EU)) for number in range(2))
C1, C2 = (Endpoint(f"c{number}", 1, tags=("zone=c",)) for number in range(2))
ALL = (C1, B1, A1, A2, B2, C2, A3)
KEYS = [f"key {number}".encode() for number in range(200)]


def made(
    name: str = "p2c", endpoints: tuple[Endpoint, ...] = ALL, tags: tuple[str, ...] = (NEAR, EU)
) -> Balancer:
    balancer = balancer_named(name, random.Random(7))
    balancer._probe_by_calls_ = False
    balancer._prefer_tags_ = tags
    balancer._update_(EndpointSet(endpoints))
    return balancer


def picked(
    balancer: Balancer, excluded: Collection[Endpoint] = (), keys: bool = False
) -> set[Endpoint | None]:
    return {balancer._pick_(0.0, key if keys else None, excluded) for key in KEYS}


@pytest.mark.parametrize("keys", [False, True])
@pytest.mark.parametrize("name", BALANCERS)
def test_servers_that_fail_are_followed_by_the_next_best(name: str, keys: bool) -> None:
    balancer = made(name)
    for tier in ({A1, A2, A3}, {B1, B2}, {C1, C2}):
        assert picked(balancer, keys=keys) == tier
        for endpoint in tier:
            balancer._set_aside_(endpoint, 0.0)
    balancer._probed_(B2, 0.0, ok=True)
    assert picked(balancer, keys=keys) == {B2}
    balancer._probed_(A3, 0.0, ok=True)
    assert picked(balancer, keys=keys) == {A3}


@pytest.mark.parametrize("keys", [False, True])
@pytest.mark.parametrize("name", BALANCERS)
def test_a_retry_stays_near_and_later_ones_leave(name: str, keys: bool) -> None:
    balancer = made(name)
    assert picked(balancer, (A2,), keys) <= {A1, A3}
    assert picked(balancer, (A2, A1), keys) <= {B1, B2}
    assert picked(balancer, (A2, A1, B1), keys) <= {C1, C2}
    assert picked(balancer, (A2, A1, B1, C1), keys) == {A3}
    for endpoint in (A1, A2):  # a refused connection sets its server aside as well
        balancer._set_aside_(endpoint, 0.0)
    assert picked(balancer, (A2, A1), keys) <= {B1, B2}


def test_the_first_tag_counts_most() -> None:
    both, canary, near = (
        Endpoint("d", number, tags=tags)
        for number, tags in enumerate([(NEAR, "canary"), ("canary",), (NEAR,)], start=1)
    )
    balancer = made(endpoints=(near, C1, canary, both), tags=("canary", NEAR))
    for endpoint in (both, canary, near, C1):
        assert picked(balancer) == {endpoint}
        balancer._set_aside_(endpoint, 0.0)


def test_tags_that_no_server_has_change_nothing() -> None:
    balancer, plain = made(tags=("zone=x",)), made(tags=())
    assert picked(balancer) == picked(plain) == set(ALL)
    assert [balancer._pick_(0.0, key) for key in KEYS] == [plain._pick_(0.0, key) for key in KEYS]


def test_a_key_stays_with_its_owner_where_that_has_the_tags() -> None:
    owners = b"".join((slot % len(ALL)).to_bytes(2, "little") for slot in range(1024))
    slots = SlotTable(ALL, owners)
    one, two = made(), made("weighted")
    for balancer in (one, two):
        balancer._update_(EndpointSet(ALL, slots))
    stand_ins = 0
    for key in KEYS:
        owner = slots.owner(slots.slot_of(key))
        found = one._pick_(0.0, key)
        assert found == two._pick_(0.0, key)
        assert found in (A1, A2, A3)
        assert found == owner or owner not in (A1, A2, A3)
        stand_ins += found != owner
    assert stand_ins


def test_servers_at_their_limit_are_followed_by_the_next_best() -> None:
    near = Endpoint("a", 1, tags=(NEAR,), limit=1)
    balancer = made(endpoints=(near, C1))
    assert picked(balancer) == {near}
    balancer._started_(near, 0.0)
    assert picked(balancer) == {C1}
    balancer._finished_(near, 0.0, 0.0, ok=True)
    assert picked(balancer) == {near}


def test_among_servers_of_weight_zero_tags_count_too() -> None:
    silent = tuple(Endpoint(each.host, 1, weight=0.0, tags=each.tags) for each in ALL)
    assert picked(made(endpoints=silent)) == {silent[2], silent[3], silent[6]}
    assert picked(made(endpoints=(*silent, Endpoint("d", 1)))) == {Endpoint("d", 1)}


def test_a_server_that_changes_its_tags_is_preferred_from_then_on() -> None:
    balancer = made(endpoints=(A1, C1))
    balancer._update_(EndpointSet((Endpoint("a0", 1), Endpoint("c0", 1, tags=(NEAR,)))))
    assert picked(balancer) == {Endpoint("c0", 1, tags=(NEAR,))}
