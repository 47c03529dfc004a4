"""The balancers that take the better of two endpoints."""

from bisect import bisect, bisect_left
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from itertools import accumulate
from types import MappingProxyType

from libevrpc.balancing.base import Balancer
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.pool import Providers
from libevrpc.balancing.state import EndpointState
from libevrpc.net.addresses import Endpoint

LATENCY_SLACK_S = 0.003
"""Latencies this close count as equal: starting a thread takes as long."""
LATENCY_TOLERANCE = 2.0
"""Latencies within this factor count as equal too: otherwise a lone caller would always prefer the
one server that is slightly faster."""

SLOW_CALLS = 3
"""An idle endpoint counts as slow only after this many slow calls in a row: one long call shows
more about the request than about the server."""
ERROR_TOLERANCE = 0.5
"""An endpoint whose share of errors is higher by this much takes no call from another one: it has
few calls in flight only because its errors come quickly. Three errors in a row exceed it."""
IDLE_TRIES = 3
"""How many idle endpoints are considered for a call; some may be idle for being slow or new."""
LOAD_DISCOUNT = 0.5
"""Share of its weight that a server at full load loses with ``vnode``; see `VnodeBalancer`."""


class P2cBalancer(Balancer):
    """``p2c``: the better of two endpoints drawn by weight.

    The better one has the smaller ``in flight / weight``; in a tie it is the first one drawn, so
    that idle servers share by weight. Where one latency is higher than LATENCY_TOLERANCE times the
    other plus LATENCY_SLACK_S, ``(in flight + 1) * latency / weight`` decides. If the better one
    has calls in flight, it is also compared with the endpoints that have none.
    """

    _drawn_from: Sequence[EndpointState] = ()
    _prepared: Sequence[EndpointState] = ()
    _sums: Sequence[float] = ()  # the running sums of the weights; empty if those are equal
    __places: Mapping[EndpointState, int] = MappingProxyType({})  # the indexes in `_drawn_from`
    # All idle endpoints of `_drawn_from`, and some that are busy again; `refreshed` replaces it.
    __idle: OrderedDict[EndpointState, None] = OrderedDict()  # noqa: RUF012

    def refreshed(self, ready: Sequence[EndpointState], endpoints: EndpointSet) -> None:
        """Prepare to draw by weight."""
        self._prepared = ready
        drawn_from = self.drawn_from(ready, endpoints)
        self._drawn_from = drawn_from
        self._sums = ()
        weights_differ = len({state.weight for state in drawn_from}) > 1
        if weights_differ:
            self._sums = list(accumulate(state.weight for state in drawn_from))
        self.__places = {state: place for place, state in enumerate(drawn_from)}
        # Each client begins elsewhere, or all would turn to the same endpoint after a new list.
        first = int(self.rng.random() * len(drawn_from))
        self.__idle = OrderedDict.fromkeys([*drawn_from[first:], *drawn_from[:first]])

    def _note_last_call_ended_(self, state: EndpointState) -> None:
        """Remember the endpoint as idle."""
        if state in self.__places:
            self.__idle[state] = None

    def drawn_from(
        self, ready: Sequence[EndpointState], endpoints: EndpointSet
    ) -> Sequence[EndpointState]:
        """Return the endpoints to draw from for calls without a key; here all of them."""
        return ready

    def choose(self, ready: Sequence[EndpointState], now_s: float) -> EndpointState:
        """Draw two, return the better one."""
        sums: Sequence[float] = ()
        if ready is self._prepared:
            ready = self._drawn_from
            sums = self._sums
        elif isinstance(ready, Providers):
            sums = list(accumulate(state.weight for state in ready))
        last = len(ready) - 1
        if not last:
            return ready[0]
        if sums:
            first = bisect(sums, self.rng.random() * sums[-1], 0, last)
        else:
            first = int(self.rng.random() * (last + 1))
        one = ready[first]
        if not one.in_flight and one.peak_s <= LATENCY_SLACK_S and self.mean_s <= LATENCY_SLACK_S:
            return one  # No endpoint is better than one that is idle and quick.
        if sums:
            second = bisect(sums, self.rng.random() * sums[-1], 0, last)
            if second == first:
                second -= 1  # The index -1 is the last endpoint.
        else:
            second = int(self.rng.random() * last)
            if second >= first:
                second += 1
        best = self.better(one, ready[second], now_s)
        if best.in_flight and self.__idle:
            return self.__idle_or(best, ready, now_s)
        return best

    def __idle_or(
        self, busy: EndpointState, ready: Sequence[EndpointState], now_s: float
    ) -> EndpointState:
        """Return an idle endpoint of `ready` that is better than `busy`, or else `busy`."""
        idle = self.__idle
        tries = min(IDLE_TRIES, len(idle))
        while idle and tries:
            state, _ = idle.popitem(last=False)
            if state.in_flight:
                continue
            idle[state] = None
            if self.__is_among(state, ready) and self.better(busy, state, now_s) is state:
                return state
            tries -= 1
        return busy

    def __is_among(self, state: EndpointState, ready: Sequence[EndpointState]) -> bool:
        """Look for an endpoint in a part of `_drawn_from`, which keeps its order."""
        if ready is self._drawn_from:
            return True
        places = self.__places
        index = bisect_left(ready, places[state], key=lambda each: places.get(each, -1))
        return index < len(ready) and ready[index] is state

    def better(self, one: EndpointState, two: EndpointState, now_s: float) -> EndpointState:
        """Return `two` if it will probably answer sooner, and otherwise `one`."""
        if two._error_share_ > one._error_share_ + ERROR_TOLERANCE:
            return one
        one_weight = one.weight or 1.0
        two_weight = two.weight or 1.0
        one_load = (one.in_flight + 1) / one_weight
        two_load = (two.in_flight + 1) / two_weight
        mean_s = self.mean_s
        if mean_s:
            one_s = one.latency_s(now_s, mean_s)
            two_s = two.latency_s(now_s, mean_s)
            if _is_slower(one, one_s, two, two_s) or _is_slower(two, two_s, one, one_s):
                return one if one_load * one_s <= two_load * two_s else two
        is_less_busy = two.in_flight * one_weight < one.in_flight * two_weight
        # Without the loads, an endpoint of small weight would win whenever it is idle.
        if is_less_busy and two_load <= one_load:
            return two
        return one


def _is_slower(one: EndpointState, one_s: float, other: EndpointState, other_s: float) -> bool:
    """Return whether the latency of one endpoint is clearly above that of another."""
    if one_s <= LATENCY_TOLERANCE * other_s + LATENCY_SLACK_S:
        return False
    return one.in_flight > 0 or not other.in_flight or one._slow_calls_ >= SLOW_CALLS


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

    def _balancing_weight_of_(self, endpoint: Endpoint) -> float:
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
