"""The elections and the changes of the map that a center has seen since its start."""

import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Any

from center.core.events import RoleChanged
from center.core.map_state import MapState
from center.core.messages import State
from center.monitoring.departures import End
from center.monitoring.moves import moved_share
from center.monitoring.pacing import paced
from center.monitoring.rows import LEFT, LOST, STOPPED, RowChange, changed_rows
from libevrpc.balancing.tags import (
    NOT_READY,
    has_ownership,
    share_of,
    withheld_services,
    without_ownership,
)
from libevrpc.clock import monotonic_s
from libevrpc.cluster.clustermap import ServerEntry, ServerState
from libevrpc.net.serial_thread import SerialThread

KEPT = 100
NAMED_MAX = 5
"""Reasons, and services, in one entry."""
SERVERS_AT_ONCE_MAX, DELAY_S = 500, 0.25
"""A larger map is compared this much later, so that its clients have it first."""
_BALANCING = ("balancing: slow start, load or a new weight",)
_STATES = {
    ServerState.UP: "is up again",
    ServerState.DRAINING: "is draining",
    ServerState.SUSPECT: "is suspect: it has crashed or no longer reports",
}
_ENDS = {LEFT: "left", STOPPED: "stopped", LOST: "was lost"}


class History:
    """Lists whose newest entry is the first; each begins with its time. Any thread may copy them.

    Args:
        on_servers_changed: called with the servers of which more than weights and loads differ.
            It returns the ends of those that are gone.

    Attributes:
        elections: epoch, leader, own state.
        maps: epoch, version, servers, what moved, and why; see `worded`.
        messages: level and text of the node's log.
    """

    def __init__(self, on_servers_changed: Callable[[list[RowChange]], Mapping[str, End]]) -> None:
        self._on_servers_changed = on_servers_changed
        self.elections: deque[tuple[Any, ...]] = deque(maxlen=KEPT)
        self.maps: deque[tuple[Any, ...]] = deque(maxlen=KEPT)
        self.messages: deque[tuple[Any, ...]] = deque(maxlen=KEPT)
        self._compared = self._newest = MapState()
        self._before_balancing: MapState | None = None
        self._thread = SerialThread("center-history")

    def add_role(self, role: RoleChanged) -> None:
        """Note a new role. The node's thread."""
        if role.state is not State.OBSERVING:  # only a step towards following
            self.elections.appendleft((monotonic_s(), role.epoch, role.leader, role.state.name))

    def add_message(self, level: str, text: str) -> None:
        """Note a line of the log. The node's thread."""
        self.messages.appendleft((monotonic_s(), level, text))

    def add_map(self, served: MapState) -> None:
        """Compare a map with the last one, on another thread; a burst may become one entry."""
        self._newest = served
        if not self._thread.waiting:
            self._thread.run(self._compare)

    def _compare(self) -> None:
        if len(self._newest.rows) > SERVERS_AT_ONCE_MAX:
            threading.Event().wait(DELAY_S)
        old, new = self._compared, self._newest
        self._compared = new
        changes = changed_rows(old, new)
        reasons = _reasons(
            changes, self._on_servers_changed(changes), elected=old.epoch != new.epoch
        )
        why = _first(reasons) if old.cluster_id else ("first map at this center",)
        head = monotonic_s(), *new.stamp, len(new.rows)
        if why:
            self._before_balancing = None
            self.maps.appendleft((*head, _first(_moves(old, new)), why))
        elif not any(_moves(old, new)):
            return
        elif self._before_balancing is None:
            self._before_balancing = old
            self.maps.appendleft((*head, _first(_moves(old, new)), _BALANCING))
        else:  # an entry for each step, one a second, would soon push out all others
            self.maps[0] = (*head, _first(_moves(self._before_balancing, new)), _BALANCING)


def worded(why: tuple[str | End, ...]) -> tuple[str, ...]:
    """Return the reasons of an entry. Whether a server has stopped is known only after its map."""
    return tuple(e if isinstance(e, str) else f"{e.key[1]} {_ENDS[e.state]}" for e in why)


def _first[Text](texts: Iterator[Text]) -> tuple[Text | str, ...]:
    return (*islice(texts, NAMED_MAX), *("and more" for _ in islice(texts, 1)))


def _reasons(
    changes: list[RowChange], ends: Mapping[str, End], elected: bool
) -> Iterator[str | End]:
    if elected:
        yield "election"
    for _, was, each in changes:
        if each is None:
            continue
        if was is None:
            yield f"{each.address} joined"
        elif was.state is not each.state:
            yield f"{each.address} {_STATES[each.state]}"
        elif bool(withheld_services(was.tags)) != bool(withheld_services(each.tags)):
            # A server with keys withholds its services at its stop too, until it has handed over.
            why = "stops or is not ready" if has_ownership(each.tags) else "is not ready"
            yield f"{each.address} {why if withheld_services(each.tags) else 'is ready'}"
        elif share_of(was.tags) != share_of(each.tags):
            yield f"{each.address} has a share of {share_of(each.tags) * 100:g}%"
        elif _announced(was) != _announced(each):  # else it only takes part in a hand-over
            yield f"{each.address} has other services or tags"
    yield from ends.values()


def _announced(row: ServerEntry) -> object:
    """Return its services and tags. One that stops withholds its services one after another."""
    tags = (each for each in without_ownership(row.tags) if not each.startswith(NOT_READY))
    return {*row.services, *withheld_services(row.tags)}, tuple(tags)


def _moves(old: MapState, new: MapState) -> Iterator[str]:
    shares: dict[tuple[int, int], float] = {}  # services share their tables
    for service in paced(sorted(new.tables.differences(old.tables))):
        was, now = old.tables.get(service), new.tables.get(service)
        if was is None or now is None:
            continue
        if (pair := (id(was), id(now))) not in shares:
            shares[pair] = moved_share(was, now)
        if shares[pair]:
            yield f"{service} {shares[pair] * 100:.3g}%"
