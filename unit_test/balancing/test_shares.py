"""Servers with a share of the calls, beside every balancer."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from libevrpc.balancing.balancers import BALANCERS, balancer_named
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.tags import own_tags, share_of, share_tag, withheld_services
from libevrpc.net.addresses import Endpoint

A, B = Endpoint("a", 1), Endpoint("b", 1)
CALLS = 20_000


def canary(percent, name="canary", *tags):
    return Endpoint(name, 1, weight=7.0, tags=(share_tag(percent), *tags))


def made(*endpoints, name="p2c", prefer=()):
    balancer = balancer_named(name, random.Random(7))
    balancer._probe_by_calls_, balancer._prefer_tags_ = False, prefer
    balancer._update_(EndpointSet(endpoints))
    return balancer


def percents(balancer, tried=()):
    picks = Counter(balancer._pick_(0.0, None, tried).host for _ in range(CALLS))
    return pytest.approx({host: 100 * count / CALLS for host, count in picks.items()}, abs=1.0)


@pytest.mark.parametrize("name", BALANCERS)
def test_a_canary_gets_its_share_however_busy_the_others_are(name):
    balancer = made(A, canary(5), name=name)
    for _ in range(100):
        balancer._started_(A, 0.0)
    assert percents(balancer) == {"a": 95, "canary": 5}


@pytest.mark.parametrize(
    ("endpoints", "expected"),
    [
        ((A, canary(5), canary(20, "x")), {"a": 75, "canary": 5, "x": 20}),
        ((A, canary(60), canary(90, "x")), {"canary": 40, "x": 60}),
        ((canary(5),), {"canary": 100}),
        ((replace(A, weight=0), canary(5), canary(15, "x")), {"canary": 25, "x": 75}),
        ((A, replace(canary(5), weight=0)), {"a": 100}),
    ],
)
def test_shares_that_do_not_add_up(endpoints, expected):
    assert percents(made(*endpoints)) == expected


@pytest.mark.slow
def test_preferred_tags_count_first():
    near = replace(A, tags=("near",))
    assert percents(made(near, B, canary(5), prefer=("near",))) == {"a": 100}
    both = made(near, B, canary(5, "canary", "near"), prefer=("near",))
    assert percents(both) == {"a": 95, "canary": 5}
    assert percents(both, [near]) == {"canary": 100}


def test_a_canary_that_fails_or_is_full_gets_no_call():
    limited = replace(canary(50), limit=1)
    balancer = made(A, limited)
    balancer._started_(limited, 0.0)
    assert percents(balancer) == {"a": 100}
    balancer._finished_(limited, 0.0, 0.0, None)
    assert percents(balancer) == {"a": 50, "canary": 50}
    balancer._set_aside_(limited, 0.0)
    assert percents(balancer) == {"a": 100}


@pytest.mark.slow
def test_a_retry_goes_to_a_canary_last():
    balancer = made(A, B, canary(50))
    assert percents(balancer, [A]) == {"b": 100}
    assert percents(balancer, [A, B]) == {"canary": 100}


def test_keys_ignore_shares():
    shared, plain = made(A, B, canary(99)), made(A, B, replace(canary(99), tags=()))
    keys = [b"%d" % number for number in range(500)]
    assert [shared._pick_(0.0, k).host for k in keys] == [plain._pick_(0.0, k).host for k in keys]


def test_reserved_tags():
    assert (share_tag(5), share_tag(100), share_of([share_tag(5 / 3)])) == (
        "evrpc-share=5",
        "evrpc-share=100",
        pytest.approx(0.05 / 3),
    )
    assert (
        share_of(f"evrpc-share={each}" for each in ("", "nan", "-1", "1e2", "5 %", "\u0665")) == 0
    )
    assert share_of(["evrpc-share=999"]) == 1
    tags = "red", "evrpc-not-ready=x.Y", "evrpc-limit=3", "evrpc-share=1", "evrpc-fixed-weight"
    assert (own_tags(tags), withheld_services(tags)) == (("red",), ["x.Y"])
