"""The lists of servers that a center's xDS clients get, each encoded once for all of them."""

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice

from center.core.map_state import MapState
from center.lookup import is_numeric
from center.serving.served_snapshot import ServedSnapshot
from center.xds import resources
from center.xds.hosts import Hosts
from libevrpc.clock import monotonic_s
from libevrpc.config.spelling import nearest
from libevrpc.net.addresses import is_canonical_ipv4, parse_endpoint

REMOVED_S = 2.0
"""How long a list marks a server that has left it; see `resources.assignment`."""
FIRST_WAIT_S = 1.0
"""How long the first list of a service waits for the addresses of names. A part of the list would
send all calls to the servers whose names were resolved first."""
_VERSION = re.compile(r"(\w*)/([0-9]{1,19})\.([0-9]{1,19})/")
_COMPARED_MAX = 200


@dataclass(slots=True)
class _Service:
    """What is kept of a service that has subscribers.

    Attributes:
        patient_until_s: until when its first list waits for names; 0 once it does not wait.
        assignment: None while there is no server to call.
        outdated: it must be made again.
        hosts: the names among the addresses of its servers.
        listed: the servers of the last assignment.
        removed: the servers that have left the list, each with the time until which it is marked.
    """

    patient_until_s: float
    assignment: bytes | None = None
    outdated: bool = True
    hosts: set[str] = field(default_factory=set)
    listed: set[str] = field(default_factory=set)
    removed: dict[str, float] = field(default_factory=dict)


class Catalog:
    """Makes the assignment of a service when it is first asked for. On the asyncio loop.

    Args:
        on_resolved: called when `update` has something to do since a host's addresses changed.

    Attributes:
        version: the cluster, the stamp of its map, and a number that also counts other changes.
    """

    def __init__(self, on_resolved: Callable[[], object]) -> None:
        self.version = ""
        self._snapshot = ServedSnapshot({})
        self._on_resolved = on_resolved
        self._hosts = Hosts(self._note_resolved)
        self._map = MapState()
        self._services: dict[str, _Service] = {}
        self._resolved: set[str] = set()
        self._updates = 0

    def update(self, snapshot: ServedSnapshot) -> dict[str, bool]:
        """Take the present snapshot; return the changed services, and which changes are urgent.

        A change of weights alone is not urgent.
        """
        old, served = self._snapshot, snapshot.map
        if served is None or (served is old.map and not self._resolved):
            return {}
        changes, held = snapshot.changes, old.stamp
        same_cluster = snapshot.cluster_id == old.cluster_id
        names = changes.services_since(held) if same_cluster else None
        if names is None:
            names = [*self._map.tables, *served.tables]
        changed = {
            name: changes.is_urgent(name, held)
            for name in names
            if not (same_cluster and changes.is_unchanged(name, held))
        }
        for name, kept in self._services.items() if self._resolved else ():
            if not kept.hosts.isdisjoint(self._resolved):
                changed[name] = True
        self._snapshot, self._map, self._resolved = snapshot, served, set()
        return self._outdate(changed)

    def expire(self) -> dict[str, bool]:
        """End old marks and waits, and drop names that no service has. Returns as `update`."""
        services, now_s = self._services, monotonic_s()
        self._hosts.keep_only(set().union(*(kept.hosts for kept in services.values())))
        changed = {}
        for name, kept in services.items():
            if kept.removed and min(kept.removed.values()) <= now_s:
                kept.removed = {each: at_s for each, at_s in kept.removed.items() if at_s > now_s}
                changed[name] = False
            if 0.0 < kept.patient_until_s <= now_s:
                kept.patient_until_s, changed[name] = 0.0, True
        return self._outdate(changed) if changed else {}

    def _outdate(self, changed: dict[str, bool]) -> dict[str, bool]:
        for name in changed.keys() & self._services.keys():
            self._services[name].outdated = True
        self._updates += 1
        epoch, version = self._snapshot.stamp
        self.version = f"{self._snapshot.cluster_id}/{epoch}.{version}/{self._updates}"
        return changed

    def is_behind(self, version: str) -> bool:
        """Return whether a client got `version` from a newer map of this cluster."""
        found = _VERSION.match(version)
        if found is None or found[1] != self._snapshot.cluster_id:
            return False
        return self._snapshot.is_behind((int(found[2]), int(found[3])))

    def offers(self, service: str) -> bool:
        """See `Source`."""
        return service in self._map.tables

    def similar_to(self, service: str) -> str:
        """Return a hint for the log about the services of the map that may be meant."""
        return nearest(service, list(islice(self._map.tables, _COMPARED_MAX)))

    def assignment(self, service: str) -> bytes | None:
        """See `Source`."""
        kept = self._services.get(service)
        if kept is None:
            if service not in self._map.tables:
                return None
            kept = self._services[service] = _Service(monotonic_s() + FIRST_WAIT_S)
        if kept.outdated:
            kept.assignment, kept.outdated = self._make(service, kept), False
        return kept.assignment

    def forget(self, service: str) -> None:
        """Drop what is kept for a service that has lost its last subscriber."""
        self._services.pop(service, None)

    def drop_map(self) -> None:
        """Free the map, which no `update` replaces while there are no subscribers."""
        self._snapshot, self._map = ServedSnapshot({}), MapState()

    def _note_resolved(self, host: str) -> None:
        self._resolved.add(host)
        self._on_resolved()

    def _make(self, service: str, kept: _Service) -> bytes | None:
        servers = resources.to_call(self._located(service, kept))
        if not servers:
            return None
        listed = {each.entry.address for each in servers}
        kept.removed |= dict.fromkeys(kept.listed - listed, monotonic_s() + REMOVED_S)
        kept.removed = {each: at_s for each, at_s in kept.removed.items() if each not in listed}
        kept.listed = listed
        return resources.assignment(service, servers, kept.removed)

    def _located(self, service: str, kept: _Service) -> list[resources.Located]:
        """Return the servers of a service; none while its first list waits for a name."""
        servers, kept.hosts, waits = [], set(), False
        for entry in self._map.part(service).servers:
            endpoint = parse_endpoint(entry.address)
            addresses: tuple[str, ...] | None = (endpoint.host,)
            if endpoint.path:  # A27 has IP addresses only
                continue
            if not (is_canonical_ipv4(entry.address) or is_numeric(endpoint.host)):
                kept.hosts.add(endpoint.host)
                addresses = self._hosts.addresses(endpoint.host)
            waits |= addresses is None
            # The zone of a link-local address names an interface of another machine.
            usable = tuple(each for each in addresses or () if "%" not in each)
            servers.append(resources.Located(entry, usable, endpoint.port))
        if not waits:
            kept.patient_until_s = 0.0
        return [] if kept.patient_until_s else servers
