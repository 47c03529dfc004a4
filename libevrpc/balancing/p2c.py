"""The balancers that take the better of two endpoints."""

from __future__ import annotations

from bisect import bisect
from collections.abc import Sequence
from itertools import accumulate

from libevrpc.balancing.base import Balancer
from libevrpc.balancing.endpoints import Endpoint, EndpointSet
from libevrpc.balancing.state import EndpointState

LATENCY_SLACK_S = 0.003
"""Latencies this close count as equal: starting a thread takes as long."""
LATENCY_TOLERANCE = 2.0
"""Latencies within this factor count as equal too: otherwise a lone caller would always prefer the
one server that is slightly faster."""

LOAD_DISCOUNT = 0.5
"""Share of its weight that a server at full load loses with ``vnode``; see `VnodeBalancer`."""


class P2cBalancer(Balancer):
    """``p2c``: the better of two endpoints drawn by weight.

    The better one has the smaller ``in flight / weight``; in a tie it is the first one drawn, so
    that idle servers share by weight. Where one latency is higher than LATENCY_TOLERANCE times the
    other plus LATENCY_SLACK_S, ``(in flight + 1) * latency / weight`` decides.
    """

    _drawn_from: Sequence[EndpointState] = ()
    _prepared: Sequence[EndpointState] = ()
    _sums: Sequence[float] = ()

    def refreshed(self, ready: Sequence[EndpointState], endpoints: EndpointSet) -> None:
        """Prepare to draw by weight."""
        self._prepared = ready
        self._drawn_from = drawn_from = self.drawn_from(ready, endpoints)
        equal = len({state.weight for state in drawn_from}) <= 1
        self._sums = () if equal else list(accumulate(state.weight for state in drawn_from))

    def drawn_from(
        self, ready: Sequence[EndpointState], endpoints: EndpointSet
    ) -> Sequence[EndpointState]:
        """Return the endpoints to draw from for calls without a key; here all of them."""
        return ready

    def choose(self, ready: Sequence[EndpointState], now_s: float) -> EndpointState:
        """Draw two, return the better one."""
        sums: Sequence[float] = ()
        if ready is self._prepared:
            ready, sums = self._drawn_from, self._sums
        last, random = len(ready) - 1, self.rng.random
        if not last:
            return ready[0]
        first = bisect(sums, random() * sums[-1], 0, last) if sums else int(random() * (last + 1))
        one = ready[first]
        if not one.in_flight and one.peak_s <= LATENCY_SLACK_S >= self.mean_s:
            return one  # it is idle and quick, so no other one is better
        if sums:
            second = bisect(sums, random() * sums[-1], 0, last)
            second -= second == first
        else:
            second = int(random() * last)
            second += second >= first
        return self.better(one, ready[second], now_s)

    def better(self, one: EndpointState, two: EndpointState, now_s: float) -> EndpointState:
        """Return the one that will probably answer sooner."""
        one_weight, two_weight = one.weight or 1.0, two.weight or 1.0
        mean_s = self.mean_s
        if mean_s:
            one_s = one.latency_s(now_s, mean_s)
            two_s = two.latency_s(now_s, mean_s)
            if (
                one_s > LATENCY_TOLERANCE * two_s + LATENCY_SLACK_S
                or two_s > LATENCY_TOLERANCE * one_s + LATENCY_SLACK_S
            ):
                one_cost = (one.in_flight + 1) * one_s * two_weight
                return one if one_cost <= (two.in_flight + 1) * two_s * one_weight else two
        return one if one.in_flight * two_weight <= two.in_flight * one_weight else two


class VnodeBalancer(P2cBalancer):
    """``vnode``: p2c by weight and load, among the servers that own this client's virtual nodes.

    It chooses among all servers where the client has no virtual nodes, or no owner is usable.

    The weight of a server with a load of 0..1 is ``weight * (1 - load / 2)``, so that an idle one
    gets twice the calls of one at its limit. A stronger preference would make loads swing: all
    clients choose by the same reports, which are old when the calls arrive. With weights of
    ``1 - c * load``, a server whose load is above the mean m by d is next below it by
    ``d * c * m / (1 - c * m)``. For c = 1/2 that is never more than d, so differences shrink from
    map to map; for c = 1 they grow as soon as the servers are more than half busy.
    """

    def _weight_of(self, endpoint: Endpoint) -> float:
        """Return the weight, reduced by the server's load."""
        return endpoint.weight * (1.0 - LOAD_DISCOUNT * endpoint.load)

    def drawn_from(
        self, ready: Sequence[EndpointState], endpoints: EndpointSet
    ) -> Sequence[EndpointState]:
        """Return the usable owners of the client's virtual nodes, or all endpoints."""
        slots = endpoints.slots
        if slots is None:
            return ready
        owners = {slots.owner(slot).address for slot in endpoints.vnodes}
        return [state for state in ready if state.address in owners] or ready
