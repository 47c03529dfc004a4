"""Simulated clients, and the virtual time in which they run."""

from __future__ import annotations

import heapq
from bisect import bisect
from collections.abc import Callable, Mapping
from functools import partial
from itertools import accumulate, count
from random import Random
from typing import Any, Protocol, cast

from center.traffic.scenarios import Call
from center.traffic.servers import Outcome, Server
from center.xds.resources import shares_of
from libevrpc.balancing.balancers import RoundRobinBalancer, balancer_named
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.retry import RetryBudget, RetryPolicy
from libevrpc.channel.pending import ClientCall
from libevrpc.client.router import Router
from libevrpc.cluster.clustermap import ClusterMap
from libevrpc.config.settings import ClientSettings
from libevrpc.net.addresses import Endpoint

SERVICE, METHOD = "Shop", "Shop/count"
_DEFAULTS = ClientSettings()


class VirtualLoop:
    """Runs callbacks in the order of their times. It stands in for a router's `EventLoop`."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self._due: list[tuple[float, int, Callable[..., object], tuple[object, ...]]] = []
        self._numbers = count()

    def call_at(self, at_s: float, callback: Callable[..., object], *given: object) -> None:
        """Schedule a callback with its arguments; one for the past runs in the present."""
        due_s = at_s if at_s > self.now_s else self.now_s  # `max` is several times slower
        heapq.heappush(self._due, (due_s, next(self._numbers), callback, given))

    def post(self, callback: Callable[[], object]) -> None:
        """Schedule a callback for the present."""
        self.call_at(self.now_s, callback)

    def run_until(self, until_s: float) -> None:
        """Run all callbacks up to this time."""
        due = self._due
        while due and due[0][0] <= until_s:
            self.now_s, _, callback, given = heapq.heappop(due)
            callback(*given)
        self.now_s = until_s


class Client(Protocol):
    """Sends calls to the servers of the newest map that it has."""

    def update(self, published: ClusterMap, endpoints: EndpointSet) -> None:
        """Take a map, and the endpoints of SERVICE in it."""

    def send(self, call: Call, key: bytes | None) -> tuple[str, Outcome]:
        """Make a call; return the address of its server, and its outcome."""


class _Channel:
    """Stands in for a channel and its connection. A server answers pings even if handlers hang."""

    ended = True

    def __init__(self, loop: VirtualLoop, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self._loop = loop

    def connection(self) -> _Channel:
        return self

    def next_id(self) -> int:
        return 0

    def probe(self, call: ClientCall) -> None:
        assert call.on_done is not None
        self._loop.post(partial(call.on_done, call))

    def retire(self) -> None:
        """Do nothing: there is no socket to close."""


class DefaultClient:
    """A libevrpc client with its default settings."""

    def __init__(
        self, servers: Mapping[str, Server], tags: tuple[str, ...], rng: Random, loop: VirtualLoop
    ) -> None:
        balancer = balancer_named(_DEFAULTS.balancer, rng)
        balancer.eject_outliers()
        balancer.prefer_tags = tags
        self._servers = servers
        self._loop = loop
        self._router = Router(
            SERVICE,
            balancer,
            RetryBudget(),
            RetryPolicy(),
            rng,
            cast(Any, loop),
            cast(Any, partial(_Channel, loop)),
            clock=lambda: loop.now_s,
        )

    def update(self, published: ClusterMap, endpoints: EndpointSet) -> None:
        """See `Client`."""
        self._router.update(endpoints)

    def send(self, call: Call, key: bytes | None) -> tuple[str, Outcome]:
        """See `Client`."""
        router = self._router
        picked = router.pick(key, (), call.at_s)
        assert picked is not None
        endpoint = picked[0]
        end_s, error = outcome = self._servers[endpoint.address].submit(call)
        took_s = end_s - call.at_s
        if error is None:
            self._loop.call_at(end_s, router.succeeded, endpoint, end_s, took_s, METHOD, took_s)
        else:
            self._loop.call_at(end_s, router.failed, endpoint, error, end_s, took_s, False)
        return endpoint.address, outcome


class RoundRobinClient:
    """The baseline: it follows keys, zones and shares, but learns nothing from its calls."""

    def __init__(self, servers: Mapping[str, Server], tags: tuple[str, ...], rng: Random) -> None:
        self._servers = servers
        self._balancer = RoundRobinBalancer(rng)
        self._balancer.prefer_tags = tags
        self._first_turn = rng.randrange(len(servers))  # or all clients would call in step

    def update(self, published: ClusterMap, endpoints: EndpointSet) -> None:
        """See `Client`."""
        self._balancer.update(endpoints)
        for _ in range(self._first_turn):
            self._balancer.pick(0.0)
        self._first_turn = 0

    def send(self, call: Call, key: bytes | None) -> tuple[str, Outcome]:
        """See `Client`."""
        endpoint = self._balancer.pick(call.at_s, key)
        assert endpoint is not None
        return endpoint.address, self._servers[endpoint.address].submit(call)


class XdsClient:
    """A gRPC client: its policy weighted_target draws each call's server by weight (gRFC A28)."""

    def __init__(self, servers: Mapping[str, Server]) -> None:
        self._servers = servers
        self._addresses: list[str] = []
        self._borders: list[float] = []  # between the draws of one server and of the next

    def update(self, published: ClusterMap, endpoints: EndpointSet) -> None:
        """See `Client`."""
        self._addresses = [each.address for each in published.servers]
        self._borders = list(accumulate(shares_of(published.servers)))[:-1]

    def send(self, call: Call, key: bytes | None) -> tuple[str, Outcome]:
        """See `Client`."""
        address = self._addresses[bisect(self._borders, call.draw)]
        return address, self._servers[address].submit(call)
