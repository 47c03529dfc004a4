"""How the end of a call counts for its server, and when the registry is asked for a new list."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from libevrpc import RpcError, StatusCode
from libevrpc.balancing.balancers import RandomBalancer
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.retry import RetryBudget, RetryPolicy
from libevrpc.client.router import Router
from libevrpc.net.addresses import Endpoint

ONE, TWO = Endpoint("127.0.0.1", 1), Endpoint("127.0.0.1", 2)
TIMED_OUT = RpcError(StatusCode.DEADLINE_EXCEEDED, "late")
CANCELLED = RpcError(StatusCode.CANCELLED, "not wanted")
GONE = RpcError(StatusCode.UNAVAILABLE, "connection lost")


@pytest.fixture
def balancer() -> RandomBalancer:
    return RandomBalancer(Random(1))


@pytest.fixture
def router(balancer: RandomBalancer) -> Router:
    loop: Any = SimpleNamespace(post=lambda job: None)  # nothing is probed
    channels: Any = SimpleNamespace
    made = Router("x.Y", balancer, RetryBudget(), RetryPolicy(), Random(1), loop, channels)
    made.update(EndpointSet((ONE, TWO)))
    return made


def test_the_registry_is_asked_once_a_second_while_every_server_fails(router: Router) -> None:
    asked: list[float] = []
    for now_s, endpoint in ((10.0, ONE), (10.1, ONE), (10.2, TWO), (10.9, ONE), (11.3, TWO)):
        router.refresh = lambda now_s=now_s: asked.append(now_s)
        router.failed(endpoint, TIMED_OUT, now_s, 0.1, broken=False)
    assert asked == [10.2, 11.3]


def test_a_cancelled_call_counts_for_neither_side(router: Router, balancer: RandomBalancer) -> None:
    for _ in range(20):
        router.failed(ONE, CANCELLED, 10.0, 0.1, broken=False)
        router.failed(TWO, TIMED_OUT, 10.0, 0.1, broken=False)
        router.failed(TWO, CANCELLED, 10.0, 0.1, broken=False)
    one, two = balancer.states()
    assert (one.failures, one.breaker.failing) == (0, False)
    assert not two.breaker.closed  # its failures came in a row


def test_a_connection_that_breaks_late_does_not_look_slow(
    router: Router, balancer: RandomBalancer
) -> None:
    router.succeeded(ONE, 10.0, 0.01, "", 0.0)
    router.failed(ONE, GONE, 40.0, 30.0, broken=True)
    assert balancer.states()[0].latency_s(40.0, balancer.mean_s) == pytest.approx(0.01)


def test_only_a_first_try_that_gets_a_server_earns_retries(router: Router) -> None:
    router.update(EndpointSet(()))
    assert router.pick(None, (), 0.1) is None
    assert router.uncredited == 0
