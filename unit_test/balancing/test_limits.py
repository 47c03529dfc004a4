"""A server's limit: how it travels, and which server gets a call when servers are at theirs."""

import random

import pytest

from libevrpc.balancing.balancers import BALANCERS, balancer_named
from libevrpc.balancing.base import Balancer
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.cluster.clustermap import (
    ClusterMap,
    ServerEntry,
    ServiceTable,
    tags_and_limit,
    tags_with_limit,
)
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import LIMIT_MAX, Endpoint

A, B, C = (Endpoint(host, 1, limit=2) for host in "abc")
FREE = Endpoint("d", 1)


def made(name: str, *endpoints: Endpoint) -> Balancer:
    balancer = balancer_named(name, random.Random(7))
    balancer._update_(EndpointSet(endpoints))
    return balancer


def fill(balancer: Balancer, key: bytes | None = None) -> list[str]:
    """Start calls until all servers are at their limit; return where they went."""
    hosts = []
    while (endpoint := balancer._pick_(0.0, key)) is not None:
        balancer._started_(endpoint, 0.0)
        hosts.append(endpoint.host)
    return sorted(hosts)


@pytest.mark.parametrize("key", [None, b"k"])
@pytest.mark.parametrize("name", BALANCERS)
def test_no_server_gets_more_calls_than_it_allows(name: str, key: bytes | None) -> None:
    balancer = made(name, A, B, C)
    assert not balancer._limit_reached_()
    assert fill(balancer, key) == ["a", "a", "b", "b", "c", "c"]
    assert balancer._limit_reached_() == (
        "all 3 servers have as many calls of this client as they allow (2)"
    )
    balancer._finished_(B, 0.0, 0.001, True)
    assert balancer._pick_(0.0, key) == B
    assert not balancer._limit_reached_()


def test_the_limit_of_a_single_server_is_worded_in_the_singular() -> None:
    fill(balancer := made("p2c", A))
    assert balancer._limit_reached_() == (
        "the only server has as many calls of this client as it allows (2)"
    )


@pytest.mark.parametrize("name", BALANCERS)
def test_a_server_without_a_limit_gets_the_rest(name: str) -> None:
    balancer = made(name, A, FREE)
    hosts = []
    for _ in range(50):
        endpoint = balancer._pick_(0.0)
        assert endpoint is not None
        balancer._started_(endpoint, 0.0)
        hosts.append(endpoint.host)
    assert hosts.count("a") <= 2
    assert not balancer._limit_reached_()


def test_different_limits_are_shown_as_a_range() -> None:
    balancer = made("random", A, Endpoint("b", 1, limit=1))
    fill(balancer)
    assert balancer._limit_reached_().endswith("as they allow (1..2)")


def test_without_servers_or_limits_no_limit_is_reached() -> None:
    assert not made("random")._limit_reached_()
    assert not made("random", Endpoint("b", 1))._limit_reached_()


def test_one_server_with_a_limit_is_counted_too() -> None:
    balancer = made("p2c", A)
    assert fill(balancer) == ["a", "a"]


def test_a_limit_changes_while_calls_run() -> None:
    balancer = made("p2c", A, B)
    assert fill(balancer) == ["a", "a", "b", "b"]
    balancer._update_(EndpointSet((Endpoint("a", 1, limit=3), Endpoint("b", 1, limit=1))))
    assert fill(balancer) == ["a"]


def test_uncounted_calls_do_not_hold_a_place_for_ever() -> None:
    balancer = made("p2c", A, B)
    fill(balancer)
    balancer._update_(
        EndpointSet((Endpoint("a", 1),))
    )  # alone, without limit: ends are not counted
    balancer._update_(EndpointSet((A, B)))
    assert fill(balancer) == ["a", "a", "b", "b"]


@pytest.mark.parametrize("limit", [-1, LIMIT_MAX + 1])
def test_a_limit_out_of_range_is_refused(limit: int) -> None:
    with pytest.raises(ConfigError, match=r"a:1: limit -?\d+ is not in 0..1000000"):
        Endpoint("a", 1, limit=limit)


def test_a_limit_travels_in_a_map_beside_the_tags() -> None:
    assert tags_with_limit(("red",), 0) == ("red",)
    tags = tags_with_limit(("red",), 8)
    assert tags_and_limit(tags) == (("red",), 8)
    entry = ServerEntry("a:1", ("x.Y",), tags=tags)
    published = ClusterMap("c", 1, 1, (entry,), (ServiceTable(("x.Y",), (0,), b"\0\0"),))
    found = ClusterMap.decode(published.encode()).endpoints_of("x.Y")
    assert found.endpoints == (Endpoint("a", 1, tags=("red",), limit=8),)


@pytest.mark.parametrize(
    ("tag", "limit"),
    [("evrpc-limit=9999999", LIMIT_MAX), ("evrpc-limit=x", 0), ("evrpc-limit=" + "9" * 5000, 0)],
)
def test_what_is_no_limit_is_a_tag(tag: str, limit: int) -> None:
    assert tags_and_limit((tag,)) == ((() if limit else (tag,)), limit)
