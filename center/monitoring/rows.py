"""The states of servers as the pages name them, and the servers that differ between two maps."""

from collections.abc import Iterable
from operator import attrgetter
from typing import NamedTuple

from center.core.map_state import MapState
from center.monitoring.pacing import paced
from libevrpc.balancing.tags import withheld_services
from libevrpc.cluster.clustermap import ServerEntry, ServerState

UP, DRAINING, NOT_READY, SUSPECT = "UP", "DRAINING", "NOT_READY", "SUSPECT"
LOST, LEFT, STOPPED = "LOST", "LEFT", "STOPPED"
"""A server that has LEFT is LOST unless the next exchange finds that it has deregistered."""
SILENT = "SILENT"
"""A server is UP in the map, and its reports have stopped; see `Figures.silence_s`."""
STATES = UP, SILENT, SUSPECT, LOST, NOT_READY, DRAINING, LEFT, STOPPED
"""Of a server in a service. The service has the first state that one of its servers has."""

_NAMES = {each: each.name for each in ServerState}
_STANDING = attrgetter("state", "services", "tags")


def state_of(entry: ServerEntry) -> str:
    """Return one of the STATES for a server of the map."""
    if not entry.services and entry.state is not ServerState.SUSPECT and services_of(entry):
        return NOT_READY
    return _NAMES[entry.state]


def services_of(entry: ServerEntry) -> Iterable[str]:
    """Return the services that a server offers, or will offer once it is ready."""
    return entry.services or withheld_services(entry.tags)


class RowChange(NamedTuple):
    """A server's rows in two maps; None where it is missing."""

    address: str
    was: ServerEntry | None
    now: ServerEntry | None


def changed_rows(old: MapState, new: MapState) -> list[RowChange]:
    """Return the servers that have joined, left, or changed their state, services or tags."""
    changes = []
    for address in paced(new.rows.differences(old.rows)):
        was, now = old.rows.get(address), new.rows.get(address)
        if was is None or now is None or _STANDING(was) != _STANDING(now):
            changes.append(RowChange(address, was, now))
    return changes
