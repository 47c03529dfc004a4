"""The simple balancers, and the names of all built-in ones."""

import heapq
from bisect import bisect
from collections.abc import Mapping, Sequence
from itertools import accumulate
from types import MappingProxyType

from libevrpc.balancing.backoff import Randomness
from libevrpc.balancing.base import HANDLER_FAULTS, Balancer
from libevrpc.balancing.breaker import BreakerPolicy
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.p2c import P2cBalancer, VnodeBalancer
from libevrpc.balancing.pool import Providers
from libevrpc.balancing.state import EndpointState
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import Endpoint

SAMPLE_MAX = 10
"""Most candidates that are compared on a retry, or while some endpoints are full."""


def _sample(ready: Sequence[EndpointState], rng: Randomness) -> Sequence[EndpointState]:
    """Return up to SAMPLE_MAX candidates, evenly spaced from a random one."""
    count = len(ready)
    if count <= SAMPLE_MAX:
        return ready
    start = int(rng.random() * count)
    return [ready[start - step * count // SAMPLE_MAX] for step in range(SAMPLE_MAX)]


class RandomBalancer(Balancer):
    """``random``: any endpoint; weights do not count."""


class RoundRobinBalancer(Balancer):
    """``round_robin``: one after the other; weights do not count."""

    _turn = -1

    def choose(self, ready: Sequence[EndpointState], now_s: float) -> EndpointState:
        """Return the next endpoint."""
        self._turn = (self._turn + 1) % len(ready)
        return ready[self._turn]


class WeightedBalancer(Balancer):
    """``weighted``: smooth weighted round robin.

    The next turn of an endpoint comes 1 / weight after its last one, so turns are spread evenly and
    a pick costs O(log n).
    """

    _now_turn = 0.0
    _prepared: Sequence[EndpointState] = ()
    _turns: list[tuple[float, int]] = []  # noqa: RUF012 - `refreshed` replaces it before any change

    def refreshed(self, ready: Sequence[EndpointState], endpoints: EndpointSet) -> None:
        """Queue the turns of the new list; endpoints that stay keep theirs."""
        old = {self._prepared[index].address: turn for turn, index in self._turns}
        now_turn = self._now_turn
        turns = [
            (max(now_turn, old.get(state.address, now_turn + 0.5 / state.weight)), index)
            for index, state in enumerate(ready)
        ]
        heapq.heapify(turns)
        self._turns = turns
        self._prepared = ready

    def choose(self, ready: Sequence[EndpointState], now_s: float) -> EndpointState:
        """Return the endpoint whose turn is next; on a retry the least busy of a sample."""
        if ready is not self._prepared:
            if isinstance(ready, Providers):  # the turns belong to the whole list
                sums = list(accumulate(state.weight for state in ready))
                return ready[bisect(sums, self.rng.random() * sums[-1], 0, len(ready) - 1)]
            sample = _sample(ready, self.rng)
            return min(sample, key=lambda state: (state.in_flight + 1) / (state.weight or 1.0))
        turn, index = self._turns[0]
        state = ready[index]
        heapq.heapreplace(self._turns, (turn + 1.0 / state.weight, index))
        self._now_turn = turn
        return state


class LarsBalancer(Balancer):
    """``lars``: one after the other; endpoints that fail get only probes. See `HostQueues`.

    Only a failed connection sets an endpoint aside. While all are overloaded, any is called.
    """

    _aside_share_max_ = 0.0
    _counts_every_call_ = True
    _faults_ = (*Balancer._faults_, *HANDLER_FAULTS)

    def __init__(
        self, rng: Randomness, *, policy: BreakerPolicy | None = None, probe_by_calls: bool = True
    ) -> None:
        # Clients with other balancers start without these modules.
        from libevrpc.balancing.overload import HostQueues
        from libevrpc.config.lars_settings import AgentSettings

        super().__init__(rng, policy=policy, probe_by_calls=probe_by_calls)
        self._queues: HostQueues[str] = HostQueues(AgentSettings())
        self._by_address: dict[str, EndpointState] = {}
        self.__prepared: Sequence[EndpointState] = ()

    def suggestion(self, now_s: float) -> str:
        """Return an address that takes precedence over the queues; empty: none."""
        return ""

    def refreshed(self, ready: Sequence[EndpointState], endpoints: EndpointSet) -> None:
        """Queue the new endpoints."""
        self.__prepared = ready
        self._by_address = {state.address: state for state in ready}
        self._queues.update(self._by_address)

    def choose(self, ready: Sequence[EndpointState], now_s: float) -> EndpointState:
        """Return the next idle endpoint, or an overloaded one as a probe."""
        self._queues.expire(now_s)
        if ready is not self.__prepared:  # A retry must not serve as a probe.
            idle = self.__idle_of(_sample(ready, self.rng))
            if not idle and len(self._queues.overloaded) < len(self._by_address):
                idle = self.__idle_of(ready)  # The sample has missed the few idle endpoints.
            return super().choose(idle or ready, now_s)
        find = self._by_address.get
        state = find(self.suggestion(now_s)) or find(self._queues.choose() or "")
        return state or super().choose(ready, now_s)

    def __idle_of(self, states: Sequence[EndpointState]) -> list[EndpointState]:
        """Return the endpoints that are not overloaded."""
        return [state for state in states if not self._queues.is_overloaded(state.address)]

    def _finished_(
        self, endpoint: Endpoint, now_s: float, latency_s: float, ok: bool | None
    ) -> None:
        """Count the result in the queues, too."""
        super()._finished_(endpoint, now_s, latency_s, ok)
        if ok is not None:
            self._queues.report(endpoint.address, ok, now_s)


BALANCERS: Mapping[str, type[Balancer]] = MappingProxyType(
    {
        "p2c": P2cBalancer,
        "round_robin": RoundRobinBalancer,
        "random": RandomBalancer,
        "weighted": WeightedBalancer,
        "vnode": VnodeBalancer,
        "lars": LarsBalancer,
    }
)
"""Names that settings accept."""


def balancer_named(name: str, rng: Randomness, *, policy: BreakerPolicy | None = None) -> Balancer:
    """Make a balancer by its name. Any thread.

    Args:
        name: one of BALANCERS.
        rng: for random choices.
        policy: when it sets endpoints aside, and for how long.

    Raises:
        ConfigError: no balancer has that name; the text lists the names.
    """
    make = BALANCERS.get(name)
    if make is None:
        raise ConfigError(f"balancer {name!r} is unknown; write one of {', '.join(BALANCERS)}")
    return make(rng, policy=policy)
