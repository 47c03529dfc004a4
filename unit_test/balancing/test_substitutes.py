"""Which servers take the calls of one that lacks a service, or stops."""

from collections import Counter
from random import Random

import pytest

from libevrpc.balancing.balancers import BALANCERS, balancer_named
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.outliers import FAILED
from libevrpc.balancing.pool import Exclusions
from libevrpc.net.addresses import Endpoint


def zoned(name, weights):
    """Return a balancer and its preferred servers; one more is in another zone."""
    near = [
        Endpoint("127.74.0.1", port, weight=weight, tags=("near",))
        for port, weight in enumerate(weights, 1)
    ]
    balancer = balancer_named(name, Random(1))
    balancer._prefer_tags_ = ("near",)
    balancer.eject_outliers()
    balancer._update_(EndpointSet((*near, Endpoint("127.74.0.2", 1))))
    return balancer, near


@pytest.mark.parametrize("name", BALANCERS)
def test_zones_and_weights_hold_among_the_servers_that_have_the_service(name):
    balancer, near = zoned(name, [1, 1, 1, 3])
    picks = Counter(balancer._pick_(1.0, None, Exclusions((), near[:2])) for _ in range(1000))
    assert set(picks) == set(near[2:])
    expected = 750 if name in ("p2c", "vnode", "weighted") else 500
    assert picks[near[3]] == pytest.approx(expected, abs=50)


def test_only_a_sound_server_of_the_best_zone_is_a_substitute():
    balancer, near = zoned("p2c", [1, 1, 0, 1, 1, 1, 1])
    balancer._set_aside_(near[3], 1.0)
    balancer._finished_(near[4], 1.0, 0.0, False)
    balancer._compare_(near[5], 1.0, FAILED)
    balancer._states_()[6]._results_.probe_s = 2.0
    assert balancer._sound_substitutes_for_(near[0]) == [near[1]]


def test_a_server_that_has_declined_calls_is_a_substitute():
    balancer, near = zoned("p2c", [1, 1])
    for _ in range(3):
        balancer._finished_as_declined_(near[1], 1.0, 0.001)
    assert balancer._sound_substitutes_for_(near[0]) == [near[1]]


def test_the_result_of_a_server_that_has_left_is_not_compared():
    balancer, near = zoned("p2c", [1, 1])
    balancer._update_(EndpointSet((near[1],)))
    balancer._compare_(near[0], 1.0, FAILED)
    assert balancer._sound_substitutes_for_(near[0]) == [near[1]]
