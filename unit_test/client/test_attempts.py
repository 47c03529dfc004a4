"""`Attempts` decides from outcomes and the time that it is given: no clock, socket or thread."""

import inspect
from random import Random
from types import SimpleNamespace

import pytest

from libevrpc import ClientController, RpcError, StatusCode
from libevrpc.balancing.balancers import balancer_named
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.retry import Retry, RetryBudget, RetryPolicy
from libevrpc.call.interception import Chain
from libevrpc.channel.pending import CallFailure, ClientCall
from libevrpc.client import attempts as module
from libevrpc.client.attempts import Attempts, Wait
from libevrpc.client.method import object_method
from libevrpc.client.options import CallOptions, CallSettings
from libevrpc.client.router import Router
from libevrpc.config.settings import ClientSettings
from libevrpc.errors import Errno
from libevrpc.net.addresses import Endpoint
from libevrpc.protocols.events import MessageLimits, Reply
from libevrpc.protocols.prpc.codec import PrpcDecoder

START_S = 1e9
"""Far from any monotonic clock, so that a look at the real one would show."""
SERVERS = tuple(Endpoint("127.0.0.1", port) for port in (1, 2, 3))
UNSENT = CallFailure(111, "refused", sent=False)
BROKEN = CallFailure(Errno.EOF, "closed", sent=True)
STALE = CallFailure(Errno.STOPPING, "idle", sent=False, stale=True)
SEVEN = Reply(1, 0, "", b"7")


class Play:
    """One call whose tries end as the test says. Times count from its start."""

    def __init__(self, servers=SERVERS, retries_max=2, idempotent=False, cached=False, **more):
        loop = SimpleNamespace(post=lambda job: True)
        self.balancer = balancer_named("round_robin", Random(1))
        self.router = Router(
            "Foo", self.balancer, RetryBudget(1.0), RetryPolicy(retries_max), Random(1), loop,
            lambda endpoint: SimpleNamespace(endpoint=endpoint), RetryBudget(1.0),
        )  # fmt: skip
        self.router.update(EndpointSet(servers, remembered=cached))
        self.controller = ClientController()
        settings = CallSettings(ClientSettings(), loop, None, Chain([]))
        options = CallOptions.defaults(object_method("Foo.x", 1), self.router, settings)
        options.controller, options.idempotent = self.controller, idempotent
        options.own_timeout_s = more.pop("own_timeout_s", 0.0)
        options.set_timeout(more.pop("timeout_s", 10.0))
        self.attempts = Attempts(options, b"[]", START_S, **more)
        self.servers, self.timeouts_ms = [], []

    def send(self, at_s=0.0):
        endpoint, _ = self.attempts.route(START_S + at_s)
        call = ClientCall(1, self.attempts.deadline_s)
        frame = self.attempts.request(call, endpoint, True, START_S + at_s)
        (request,) = PrpcDecoder("server", MessageLimits()).receive_data(bytes(frame))
        self.servers.append(endpoint)
        self.timeouts_ms.append(request.timeout_ms)
        return call

    def end(self, outcome, at_s=0.0):
        """Make a try that begins and ends at this time, and return the next step."""
        call = self.send(at_s)
        setattr(call, "reply" if isinstance(outcome, Reply) else "failure", outcome)
        return self.attempts.after(call, START_S + at_s)

    @property
    def in_flight(self):
        return sum(state.in_flight for state in self.balancer.states())


def test_it_imports_no_clock():
    sources = {getattr(each, "__module__", None) for each in vars(module).values()}
    sources |= {each.__name__ for each in vars(module).values() if inspect.ismodule(each)}
    assert not sources & {"time", "datetime", "libevrpc.clock"}


def test_a_reply_ends_the_call_with_the_given_times():
    play = Play()
    assert play.end(SEVEN) is SEVEN
    assert play.attempts.finish(SEVEN, START_S + 0.25) == 7
    assert (play.controller.latency_s, play.controller.retries) == (0.25, 0)
    assert (play.controller.peer, play.in_flight) == (play.servers[0].address, 0)


def test_each_retry_goes_to_another_server_with_the_time_that_is_left():
    play = Play()
    steps = [play.end(UNSENT, at_s) for at_s in (0.0, 1.0, 7.5)]
    assert [type(each) for each in steps] == [Retry, Retry, RpcError]
    assert set(play.servers) == set(SERVERS)
    assert play.timeouts_ms == [10_000, 9000, 2500]
    assert play.attempts.fail(steps[-1], START_S + 8.0).errno == 111
    assert (play.controller.latency_s, play.controller.retries, play.in_flight) == (8.0, 2, 0)


@pytest.mark.parametrize(
    ("outcome", "idempotent", "step"),
    [
        (BROKEN, False, RpcError),
        (BROKEN, True, Retry),
        (Reply(1, Errno.STOPPING, "stopping", b""), False, Retry),
        (Reply(1, Errno.LIMIT, "busy", b""), False, Retry),
        (Reply(1, Errno.INTERNAL, "raised", b""), True, RpcError),
    ],
)
def test_only_what_is_safe_is_retried(outcome, idempotent, step):
    assert type(Play(idempotent=idempotent).end(outcome)) is step


def test_nothing_is_retried_after_the_deadline():
    assert type(Play().end(UNSENT, 10.0)) is RpcError


def test_the_last_try_may_not_leave_a_silent_server():
    play = Play(retries_max=1, idempotent=True)
    assert play.send().repeatable
    play.end(UNSENT)
    assert not play.send().repeatable
    assert not Play().send().repeatable


def test_one_idle_connection_costs_no_retry():
    play = Play(retries_max=0)
    assert play.end(STALE) == Retry(0.0)
    assert type(play.end(STALE)) is RpcError
    assert play.in_flight == 0


def test_cached_servers_cost_no_retries_and_then_the_registry_is_awaited():
    play = Play(retries_max=0, cached=True)
    *retries, wait = (play.end(UNSENT) for _ in SERVERS)
    assert retries == [Retry(0.0)] * 2
    assert wait.event is play.router.registry_answered
    play.router.registry_error = lambda: RpcError(StatusCode.UNAVAILABLE, "registry is down")
    assert play.attempts.wait_error(wait).text == "refused; registry is down"


def test_without_a_server_it_waits_for_one():
    play = Play(servers=())
    wait = play.attempts.route(START_S)
    assert wait == Wait(play.router.has_endpoints, None, START_S + 10.0)
    assert play.attempts.wait_error(wait).text == "no server of Foo is known"
    play.router.update(EndpointSet(SERVERS))
    assert play.end(SEVEN, 4.0) is SEVEN
    assert play.timeouts_ms == [6000]


def test_a_hedge_needs_a_running_try_and_another_server():
    play = Play(servers=SERVERS[:2], idempotent=True)
    play.router.count_hedged(START_S)
    assert not play.attempts.may_hedge(START_S)
    play.send()
    assert play.attempts.may_hedge(START_S + 1.0)
    play.send(1.0)
    assert set(play.servers) == set(SERVERS[:2])
    assert not play.attempts.may_hedge(START_S + 2.0)


@pytest.mark.parametrize(("failure", "step"), [(None, Reply), (BROKEN, Reply), (UNSENT, Retry)])
def test_a_one_way_call_is_retried_only_if_it_was_not_sent(failure, step):
    play = Play(oneway=True, idempotent=True)
    assert type(play.end(failure)) is step
    assert play.in_flight == 0


@pytest.mark.parametrize(("at_s", "named"), [(9.0, False), (10.0, True)])
def test_an_inherited_deadline_is_named_once_it_has_come(at_s, named):
    error = RpcError.from_errno(Errno.TIMED_OUT, "late")
    text = Play(own_timeout_s=30.0).attempts.fail(error, START_S + at_s).text
    assert ("inherited" in text) is named


def test_a_call_without_time_is_refused_before_any_try():
    with pytest.raises(RpcError, match="the deadline had passed"):
        Play(timeout_s=0.0)
