"""Drive the planner with whole lists of servers, and read its results as whole maps."""

from dataclasses import replace

from center.core.events import PlanRequest
from center.core.map_state import MapState
from center.core.planning import SlotPlanner


class WholePlanner(SlotPlanner):
    def __init__(self, *given, **named):
        super().__init__(*given, **named)
        self._listed, self._unreported = {}, ()
        self._last_map = self._last_state = None

    def next_map(self, previous, servers, now_s, *, weigh=False, unreported=()):
        """Return the map after the changes, and with `weigh` after all steps of a round."""
        listed = {entry.address: entry for entry in servers}
        changes = {
            address: listed.get(address)
            for address in (*listed, *self._listed, *(each.address for each in previous.servers))
            if address not in listed
            or listed[address] != self._listed.get(address)
            or address in self._unreported
        }
        self._listed, self._unreported = listed, unreported
        state = self._last_state if previous is self._last_map else MapState.of(previous)
        state = state.patched(self.plan(state, PlanRequest(changes, now_s, weigh, unreported)))
        while weigh and self.in_round:
            state = state.patched(self.plan(state, PlanRequest({}, now_s, True)))
        self._last_state = replace(state, epoch=1, version=previous.version + 1)
        self._last_map = self._last_state.whole()
        return self._last_map
