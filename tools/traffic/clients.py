"""Simulated clients: that of libevrpc, that of the baseline, and one that follows xDS."""

from bisect import bisect
from collections.abc import Mapping
from functools import partial
from itertools import accumulate
from random import Random
from typing import Any, Protocol, cast

from center.xds.resources import shares_of
from libevrpc.balancing.balancers import RoundRobinBalancer, balancer_named
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.retry import RetryBudget
from libevrpc.channel.pending import ClientCall
from libevrpc.client.router import Router
from libevrpc.cluster.clustermap import ClusterMap
from libevrpc.config.client_settings import ClientSettings
from libevrpc.net.addresses import Endpoint
from traffic.loop import VirtualLoop
from traffic.scenarios import Call
from traffic.servers import Attempt, Outcome, Server

SERVICE, METHOD = "Shop", "Shop/count"
_DEFAULTS = ClientSettings()


class Client(Protocol):
    """Sends calls to the servers of the newest map that it has."""

    def update(self, published: ClusterMap, endpoints: EndpointSet) -> None:
        """Take a map, and the endpoints of SERVICE in it."""

    def send(self, call: Call, key: bytes | None) -> Attempt:
        """Send a call to one server, once."""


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
        balancer._prefer_tags_ = tags
        self._servers = servers
        self._router = Router(
            SERVICE,
            balancer,
            RetryBudget(),
            _DEFAULTS.retries_max,
            rng,
            cast(Any, loop),
            cast(Any, partial(_Channel, loop)),
            clock=lambda: loop.now_s,
        )

    def update(self, published: ClusterMap, endpoints: EndpointSet) -> None:
        """See `Client`."""
        self._router.update(endpoints)

    def send(self, call: Call, key: bytes | None) -> Attempt:
        """See `Client`."""
        picked = self._router.pick(key, (), call.at_s)
        assert picked is not None
        endpoint = picked[0]
        on_end = partial(self._count_end, endpoint, call)
        return self._servers[endpoint.address].submit(call, self, on_end)

    def _count_end(self, endpoint: Endpoint, call: Call, outcome: Outcome) -> None:
        end_s, error = outcome
        took_s = end_s - call.at_s
        if error is None:
            self._router.succeeded(endpoint, end_s, took_s, METHOD, took_s)
        else:
            self._router.failed(endpoint, error, end_s, took_s, False)


class RoundRobinClient:
    """The baseline: it follows keys, zones and shares, but learns nothing from its calls."""

    def __init__(self, servers: Mapping[str, Server], tags: tuple[str, ...], rng: Random) -> None:
        self._servers = servers
        self._balancer = RoundRobinBalancer(rng)
        self._balancer._prefer_tags_ = tags
        self._first_turn = rng.randrange(len(servers))  # or all clients would call in step

    def update(self, published: ClusterMap, endpoints: EndpointSet) -> None:
        """See `Client`."""
        self._balancer._update_(endpoints)
        for _ in range(self._first_turn):
            self._balancer._pick_(0.0)
        self._first_turn = 0

    def send(self, call: Call, key: bytes | None) -> Attempt:
        """See `Client`."""
        endpoint = self._balancer._pick_(call.at_s, key)
        assert endpoint is not None
        return self._servers[endpoint.address].submit(call, self)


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

    def send(self, call: Call, key: bytes | None) -> Attempt:
        """See `Client`."""
        address = self._addresses[bisect(self._borders, call.draw)]
        return self._servers[address].submit(call, self)
