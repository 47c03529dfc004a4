"""The elections and the changes of the map that a center has seen since its start."""

from __future__ import annotations

import threading
from array import array
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import islice
from operator import ne
from sys import byteorder
from typing import Any

from center.core.events import RoleChanged
from center.core.messages import State
from libevrpc.balancing.tags import share_of, withheld_services
from libevrpc.clock import monotonic_s
from libevrpc.cluster.clustermap import ClusterMap, ServerState, ServiceTable
from libevrpc.net.serial_thread import SerialThread

__all__ = ["History"]

KEPT = 100
NAMED_MAX = 5
"""Reasons, and services, in one entry."""
SERVERS_AT_ONCE_MAX, DELAY_S = 500, 0.25
"""A larger map is compared this much later, so that its clients have it first."""
_BALANCING = ("balancing: slow start, load or a new weight",)
_LEFT = {
    ServerState.UP: "left",
    ServerState.DRAINING: "left after draining",
    ServerState.SUSPECT: "left: it no longer reports",
}


class History:
    """Lists whose newest entry is the first; each begins with its time. Any thread may copy them.

    Args:
        on_servers_changed: called with the old and the new map, unless only weights differ.

    Attributes:
        elections: epoch, leader, own state.
        maps: epoch, version, servers, what moved, why.
        messages: level and text of the node's log.
    """

    def __init__(self, on_servers_changed: Callable[[ClusterMap, ClusterMap], object]) -> None:
        self._on_servers_changed = on_servers_changed
        self.elections: deque[tuple[Any, ...]] = deque(maxlen=KEPT)
        self.maps: deque[tuple[Any, ...]] = deque(maxlen=KEPT)
        self.messages: deque[tuple[Any, ...]] = deque(maxlen=KEPT)
        self._compared = self._newest = ClusterMap("", 0, 0)
        self._before_balancing: tuple[ServiceTable, ...] | None = None
        self._thread = SerialThread("center-history")

    def add_role(self, role: RoleChanged) -> None:
        """Note a new role. The node's thread."""
        if role.state is not State.OBSERVING:  # only a step towards following
            self.elections.appendleft((monotonic_s(), role.epoch, role.leader, role.state.name))

    def add_message(self, level: str, text: str) -> None:
        """Note a line of the log. The node's thread."""
        self.messages.appendleft((monotonic_s(), level, text))

    def add_map(self, served: ClusterMap) -> None:
        """Compare a map with the last one, on another thread; a burst may become one entry."""
        self._newest = served
        if not self._thread.waiting:
            self._thread.run(self._compare)

    def _compare(self) -> None:
        if len(self._newest.servers) > SERVERS_AT_ONCE_MAX:
            threading.Event().wait(DELAY_S)
        old, new = self._compared, self._newest
        self._compared = new
        why = _first(_reasons(old, new)) if old.cluster_id else ("first map at this center",)
        head = monotonic_s(), *new.stamp, len(new.servers)
        if why or [e.address for e in old.servers] != [e.address for e in new.servers]:
            self._on_servers_changed(old, new)
            self._before_balancing = None  # its tables index another list of servers
            self.maps.appendleft((*head, _first(_moves(old, new)), why))
        elif old.tables == new.tables:
            return
        elif self._before_balancing is None:
            self._before_balancing = old.tables
            self.maps.appendleft((*head, _first(_moves(old, new)), _BALANCING))
        else:  # an entry for each step, one a second, would soon push out all others
            old = replace(old, tables=self._before_balancing)
            self.maps[0] = (*head, _first(_moves(old, new)), _BALANCING)


def _first(texts: Iterator[str]) -> tuple[str, ...]:
    return (*islice(texts, NAMED_MAX), *("and more" for _ in islice(texts, 1)))


def _reasons(old: ClusterMap, new: ClusterMap) -> Iterator[str]:
    if old.epoch != new.epoch:
        yield "election"
    before = {each.address: each for each in old.servers}
    for each in new.servers:
        was = before.pop(each.address, None)
        if was is each:
            continue
        if was is None:
            yield f"{each.address} joined"
        elif was.state is not each.state:
            yield f"{each.address} is {each.state.name.lower()}"
        elif was.services == each.services and was.tags == each.tags:
            continue
        elif bool(withheld_services(was.tags)) != bool(withheld_services(each.tags)):
            yield f"{each.address} is {'ready' if each.services else 'not ready'}"
        elif share_of(was.tags) != share_of(each.tags):
            yield f"{each.address} has a share of {share_of(each.tags) * 100:g}%"
        else:
            yield f"{each.address} has other services or tags"
    yield from (f"{each.address} {_LEFT[each.state]}" for each in before.values())


def _moves(old: ClusterMap, new: ClusterMap) -> Iterator[str]:
    before = {service: table for table in old.tables for service in table.services}
    for table in new.tables:
        shares: dict[int, float] = {}  # services share their tables
        for service in table.services:
            if (was := before.get(service)) is None:
                continue
            if id(was) not in shares:
                shares[id(was)] = _moved_share(old, was, new, table)
            if shares[id(was)]:
                yield f"{service} {shares[id(was)] * 100:.3g}%"


def _moved_share(old: ClusterMap, was: ServiceTable, new: ClusterMap, now: ServiceTable) -> float:
    sides = [
        ([whole.servers[each].address for each in table.members], table.owners)
        for whole, table in ((old, was), (new, now))
    ]
    if sides[0] == sides[1] or not (was.owners and now.owners):
        return 0.0
    size, owners = max(len(was.owners), len(now.owners)), []
    for addresses, packed in sides:
        slots = array("H", packed * (size // len(packed)))  # a slot is the low bits of a hash
        if byteorder == "big":
            slots.byteswap()
        owners.append(map(addresses.__getitem__, slots))
    moved: int = sum(map(ne, *owners))
    return moved * 2 / size
