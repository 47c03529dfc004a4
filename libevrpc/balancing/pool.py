"""A group of endpoints that keeps track of those below their limit."""

from bisect import bisect_left
from collections.abc import Collection, Sequence

from libevrpc.balancing.state import EndpointState
from libevrpc.net.addresses import Endpoint


class Exclusions(list[Endpoint]):
    """The endpoints that a call has tried, and those that lack its service."""

    def __init__(self, tried: Collection[Endpoint], lacking: Collection[Endpoint]) -> None:
        super().__init__((*tried, *lacking))
        self.tried = tried


class Providers(list[EndpointState]):
    """The candidates that have a call's service. Unlike on a retry, their weights must be kept."""


class Pool:
    """Holds endpoints that are equally preferred, so that a call need not filter them.

    Attributes:
        states: all its endpoints, whether full or not.
    """

    __slots__ = ("_free", "_places", "states")

    def __init__(self, states: Sequence[EndpointState]) -> None:
        self.states = states
        self._places = {state: place for place, state in enumerate(states)}
        self._free = [state for state in states if not state.full]

    def set_free(self, state: EndpointState, free: bool) -> None:
        """Note that an endpoint has left or reached its limit; ignore one of another pool."""
        if state not in self._places:
            return
        index = self._index_in(self._free, state)
        if free:
            self._free.insert(index, state)
        else:
            del self._free[index]

    def has_candidate(self, tried: Collection[EndpointState]) -> bool:
        """Return whether an endpoint is neither full nor tried."""
        return len(self._free) > len(tried) or any(state not in tried for state in self._free)

    def candidates(self, tried: Collection[EndpointState]) -> Sequence[EndpointState]:
        """Return the endpoints that are neither full nor tried, in their order."""
        if not tried and len(self._free) == len(self.states):
            return self.states
        # A user's `choose` may keep or change the list. Copying takes nanoseconds per endpoint.
        left = self._free.copy()
        for state in tried:
            if state in self._places and not state.full:
                del left[self._index_in(left, state)]
        return left

    def _index_in(self, states: list[EndpointState], state: EndpointState) -> int:
        return bisect_left(states, self._places[state], key=self._places.__getitem__)
