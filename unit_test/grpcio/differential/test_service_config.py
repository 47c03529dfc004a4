"""What a channel does for the entries of a service config."""

import collections
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from grpc_health.v1 import health, health_pb2_grpc
from grpc_health.v1.health_pb2 import HealthCheckResponse

from unit_test.grpcio.differential.oracle import connect, outcome, same, serving
from unit_test.support.grpcio_servers import Site, fixed, handler
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live

POLICY = {
    "maxAttempts": 4,
    "initialBackoff": "0.05s",
    "maxBackoff": "0.05s",
    "backoffMultiplier": 1,
    "retryableStatusCodes": ["ABORTED"],
}
"""With a pause of about a millisecond, grpcio 1.86 often never makes the next try."""
ROUND_ROBIN = [{"round_robin": {}}]


def for_all(**entry):
    return [{"name": [{}], **entry}]


def test_time_outs_and_sizes():
    def answer(request, context):
        ended = threading.Event()
        if context.time_remaining() < 1 and context.add_callback(ended.set):
            ended.wait(WAIT_S)
        return request * 2

    short, long = {"timeout": "0.05s"}, {"timeout": "900.5s"}
    entries = {
        "no time-out": for_all(timeout="0s"),
        "shorter": for_all(**short),
        "longer": for_all(**long),
        "other method": [{"name": [{"service": "t.T", "method": "N"}], **short}],
        "method before service": [
            {"name": [{"service": "t.T"}], **short},
            {"name": [{"service": "t.T", "method": "M"}], **long},
        ],
        "no name": [short],
        "request fits": for_all(maxRequestMessageBytes=3),
        "request too long": for_all(maxRequestMessageBytes="2"),
        "response fits": for_all(maxResponseMessageBytes=6),
        "response too long": for_all(maxResponseMessageBytes=5),
    }

    def program(library, address):
        def call(entry):
            with connect(library, address, methodConfig=entry) as channel:
                return outcome(channel, b"abc")

        with ThreadPoolExecutor(4) as callers:
            return dict(zip(entries, callers.map(call, entries.values()), strict=True))

    with serving(grpc, M=handler("unary_unary", answer)) as site:
        seen = same(program, site.address)
    assert (seen["no time-out"], seen["shorter"]) == (b"abcabc", "DEADLINE_EXCEEDED")
    assert seen["request too long"] == seen["response too long"] == "RESOURCE_EXHAUSTED"


@pytest.mark.slow
@pytest.mark.parametrize(
    "throttling",
    [None, {"maxTokens": 10, "tokenRatio": 0.5}, {"maxTokens": 3, "tokenRatio": 1.25}],
    ids=["none", "slow", "quick"],
)
@pytest.mark.parametrize("way", ["blocking", "future"])
def test_the_tries_of_each_call(throttling, way):
    """A request names the status of its handler. `late` fails after its initial metadata."""
    tries = []
    requests = [b"ABORTED"] * 3 + [b"OK"] * 7 + [b"ABORTED", b"NOT_FOUND", b"ABORTED"]
    requests += [b"OK"] * 12 + [b"late", b"late", b"ABORTED", b"ABORTED"]

    def answer(request, context):
        tries.append(request)
        if request == b"late":
            context.send_initial_metadata([("a", "b")])
        if request != b"OK":
            context.abort(grpc.StatusCode[request.replace(b"late", b"ABORTED").decode()], "")
        return b""

    def program(library, address):
        config = {"methodConfig": for_all(retryPolicy=POLICY)}
        config |= {"retryThrottling": throttling} if throttling else {}
        counts = []
        with connect(library, address, **config) as channel:
            for request in requests:
                tries.clear()
                if way == "future":
                    channel.unary_unary("/t.T/M").future(request, WAIT_S).exception()
                else:
                    outcome(channel, request)
                counts.append(len(tries))
        return counts

    with serving(grpc, M=handler("unary_unary", answer)) as site:
        counts = same(program, site.address)
    assert (counts[2] == 1) == bool(throttling)


class Fleet:
    """Servers of grpcio that answer with their numbers. The first two have a health service."""

    def __init__(self, stack, count):
        self.health, self.sites = [], [Site(grpc, stack) for _ in range(count)]
        for number, site in enumerate(self.sites):
            site.make(fixed(M=handler("unary_unary", lambda *_, own=number: b"%d" % own)))
            if number < 2:
                self.health.append(health.HealthServicer())
                health_pb2_grpc.add_HealthServicer_to_server(self.health[-1], site.server)
            site.start()
        self.target = "ipv4:" + ",".join(each.address for each in self.sites)

    def set(self, *serving):
        for servicer, each in zip(self.health, serving, strict=False):
            servicer.set("shop", HealthCheckResponse.SERVING if each else "NOT_SERVING")


def settle(channel, *expected):
    """Wait until twelve calls in a row have exactly these outcomes."""
    wait_until(lambda: {outcome(channel) for _ in range(12)} == set(expected))
    return set(expected)


@pytest.fixture
def stack():
    with contextlib.ExitStack() as made:
        yield made


CHECKED = {"loadBalancingConfig": ROUND_ROBIN, "healthCheckConfig": {"serviceName": "shop"}}


def test_calls_follow_the_health_of_the_servers(stack):
    fleet = Fleet(stack, 2)

    def program(library):
        fleet.set(True, False)
        with connect(library, fleet.target, **CHECKED) as channel:
            seen = [{outcome(channel) for _ in range(12)}]  # Not even the first call goes astray.
            fleet.set(True, True)
            seen.append(settle(channel, b"0", b"1"))
            fleet.set(False, False)
            seen.append(settle(channel, "UNAVAILABLE"))
            seen.append(outcome(channel, timeout=0.5))  # It fails before this deadline.
            waiting = channel.unary_unary("/t.T/M").future(b"", WAIT_S, wait_for_ready=True)
            fleet.set(False, True)
            return [*seen, waiting.result()]

    assert same(program) == [{b"0"}, {b"0", b"1"}, {"UNAVAILABLE"}, "UNAVAILABLE", b"1"]


def test_a_server_without_a_health_service_counts_as_healthy(stack):
    fleet = Fleet(stack, 3)
    fleet.set(False)  # The second server does not know the service.

    def program(library):
        with connect(library, fleet.target, **CHECKED) as channel:
            return collections.Counter(outcome(channel) for _ in range(12))

    assert same(program) == {b"2": 12}


def test_a_server_that_stops_leaves_and_the_other_is_still_watched():
    def program(library):
        with contextlib.ExitStack() as stack:
            fleet = Fleet(stack, 2)
            fleet.set(True, True)
            channel = stack.enter_context(connect(library, fleet.target, **CHECKED))
            settle(channel, b"0", b"1")
            fleet.sites[0].server.stop(None)
            settle(channel, b"1")
            fleet.set(True, False)
            return settle(channel, "UNAVAILABLE")

    assert same(program) == {"UNAVAILABLE"}


@pytest.mark.parametrize(
    ("config", "options"),
    [
        ({"healthCheckConfig": {"serviceName": "shop"}}, []),
        (CHECKED, [("grpc.inhibit_health_checking", 1)]),
        ({"loadBalancingConfig": ROUND_ROBIN, "healthCheckConfig": {}}, []),
    ],
    ids=["pick_first", "inhibited", "no name"],
)
def test_health_is_not_checked(stack, config, options):
    fleet = Fleet(stack, 1)
    fleet.set(False)

    def program(library):
        with connect(library, fleet.target, options, **config) as channel:
            return outcome(channel)

    assert same(program) == b"0"
