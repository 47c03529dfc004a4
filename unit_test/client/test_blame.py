"""Errors never count as speed, and a caller's mistakes count against no server."""

from random import Random
from types import SimpleNamespace

import pytest

from libevrpc import RpcClient, RpcError, StatusCode
from libevrpc.balancing.balancers import BALANCERS, balancer_named
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.faults import is_fault
from libevrpc.balancing.outliers import FAILED
from libevrpc.balancing.retry import RetryBudget
from libevrpc.channel.pending import CallFailure
from libevrpc.client.router import Router
from libevrpc.errors import Errno
from libevrpc.testing import serve
from unit_test.client.test_attempts import SERVERS, START_S, Play

ONE = SERVERS[0]
NOT_FOUND = RpcError(StatusCode.NOT_FOUND, "no such item")


def routed(name="round_robin"):
    """Return a router, its balancer and the state of the first server."""
    balancer = balancer_named(name, Random(1))
    balancer.eject_outliers()
    loop = SimpleNamespace(post=lambda job: None)
    router = Router("Foo", balancer, RetryBudget(), 3, Random(1), loop, None)
    router.update(EndpointSet(SERVERS))
    return router, balancer, balancer._states_()[0]


@pytest.mark.parametrize("name", BALANCERS)
@pytest.mark.parametrize(
    "error",
    [
        NOT_FOUND,
        RpcError.from_errno(4008, "message of 10 bytes, limit 9"),
        RpcError(StatusCode.INTERNAL, "the request cannot be read", errno=Errno.BAD_REQUEST),
    ],
)
def test_a_mistake_counts_against_no_server(name, error):
    router, _, state = routed(name)
    for _ in range(50):
        router.failed(ONE, error, 1.0, 0.001, False)
    assert (state.failures, state._breaker_.failing) == (0, False)
    assert FAILED not in (state._results_.latest or ())


def test_a_balancer_may_name_its_own_faults():
    router, balancer, state = routed()
    balancer._faults_ = (StatusCode.NOT_FOUND,)
    for error in (RpcError(StatusCode.UNAVAILABLE, "no database"), NOT_FOUND):
        assert state._breaker_.closed
        for _ in range(5):
            router.failed(ONE, error, 1.0, 0.001, False)
    assert not state._breaker_.closed


@pytest.mark.parametrize("code", list(StatusCode)[1:])
def test_an_error_may_look_slow_but_never_fast(code):
    router, balancer, state = routed("p2c")
    router.succeeded(ONE, 1.0, 0.1, "Foo.x", 0.1)
    router.failed(ONE, RpcError(code, "failed"), 9.0, 0.001, False)
    assert min(balancer.mean_s, state.latency_s(9.0, balancer.mean_s)) >= 0.1
    assert not any(0.0 <= each < 0.1 for each in state._results_.latest)
    router.failed(ONE, RpcError(code, "failed"), 9.0, 2.0, False)
    assert state.latency_s(9.0, balancer.mean_s) > 1.0


def test_an_outlier_returns_although_its_probes_find_no_item():
    router, _, state = routed()
    state._results_.probe_s = 1.0
    for _ in range(50):
        router.failed(ONE, NOT_FOUND, 1.0, 0.001, False)
    assert state._results_.probe_s == float("inf")


def test_an_answer_of_a_server_that_has_left_is_ignored():
    router, balancer, _ = routed()
    router.update(EndpointSet(SERVERS[1:]))
    router.failed(ONE, NOT_FOUND, 1.0, 5.0, False)
    assert not any(each.peak_s for each in balancer._states_())


def test_a_full_connection_sets_its_server_aside():
    router, _, state = routed()
    full = RpcError.from_errno(Errno.LIMIT, "8 calls are in flight to 127.0.0.1:1 already")
    for _ in range(5):
        router.failed(ONE, full, 1.0, 0.001, False)
    assert not state._breaker_.closed


@pytest.mark.parametrize("gap_s", [0.01, 30.0])
def test_only_recent_failures_of_the_others_keep_a_server_in_use(gap_s):
    _, balancer, state = routed()
    for call in range(150):
        balancer._finished_(SERVERS[call % len(SERVERS)], call * gap_s, 0.001, False)
    assert all(each._breaker_.closed for each in balancer._states_())
    for _ in range(10):
        balancer._finished_(ONE, 150 * gap_s + 3.0, 0.001, False)
    assert not state._breaker_.closed


def test_a_broken_server_is_ejected_although_the_others_find_no_item():
    router, balancer, state = routed()
    for call in range(100):
        server = balancer._pick_(call / 100)
        error = RpcError(StatusCode.UNKNOWN, "no database") if server == ONE else NOT_FOUND
        router.failed(server, error, call / 100, 0.001, False)
    assert state._results_.probe_s < float("inf")


def test_a_success_without_a_latency_lowers_the_share_of_errors():
    router, _, state = routed()
    for _ in range(20):
        router.failed(ONE, NOT_FOUND, 1.0, 0.001, False)
    assert state._error_share_ > 0.9
    router.succeeded(ONE, 1.0, 0.0, "Foo.x", 0.0)
    assert state._error_share_ < 0.8


@pytest.mark.parametrize("name", ["_peers", "_idle", "_places", "_full_count", "declined"])
def test_common_names_are_left_to_subclasses(name):
    assert not any(hasattr(routed(each)[1], name) for each in BALANCERS)


def test_a_short_time_out_counts_although_other_calls_take_long():
    play = Play(timeout_s=0.1)
    play.router.succeeded(SERVERS[2], START_S, 1.0, "Foo.x", 1.0)
    call = play.send()
    call.failure = CallFailure(Errno.TIMED_OUT, "late", sent=True)
    assert play.attempts.after(call, START_S + 0.1).errno == Errno.TIMED_OUT
    assert sum(each.failures for each in play.balancer._states_()) == 1
    assert play.in_flight == 0


class Foo:
    def pair(self, one, two):
        return one

    def repeat(self, count: int) -> str:
        return "x" * (100_000 // count)


@pytest.mark.parametrize("wire", ["prpc", "grpc", "tinyrpc"])
def test_what_each_protocol_delivers(wire):
    calls = [("repeat", 0, True), ("repeat", 1, False), ("pair", 1, False), ("other", 1, False)]
    if wire == "grpc":  # the others close the connection
        calls.append(("repeat", "x" * 100_000, False))
    with (
        serve(Foo(), body_bytes_max=65536, wires=("prpc", "grpc", "tinyrpc")) as served,
        RpcClient(served.address, wire=wire) as client,
    ):
        for method, argument, expected in calls:
            error = client.future(f"Foo.{method}", argument).exception()
            assert is_fault(error) is expected, error
