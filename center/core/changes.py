"""Which services have changed from one served map to the next. Loads and ages do not count."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from operator import attrgetter

from center.core.record import NO_STAMP, Stamp
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry

VERSIONS_KEPT = 4096
"""A map that is this many versions old is not compared any more. A leader makes at most 50 maps a
second, and a client pulls the newest one every minute."""

_STANDING = attrgetter("address", "state", "tags")


@dataclass(frozen=True, slots=True)
class Changes:
    """The recent changes of the maps that one center has served. Immutable, any thread.

    Attributes:
        stamp: of the newest map.
        served: bit i is set if this center has served the version i before that one, in its epoch.
        changed_in: by service, the version of its last change.
        urgent_in: the same for changes of its servers, their states or their tags; without those
            of weights and slots alone.
    """

    stamp: Stamp = NO_STAMP
    served: int = 0
    changed_in: Mapping[str, int] = field(default_factory=dict)
    urgent_in: Mapping[str, int] = field(default_factory=dict)

    def after(self, old: ClusterMap | None, new: ClusterMap) -> Changes:
        """Return the changes once `new` has replaced `old`, the map of `stamp`."""
        if old is None or old.cluster_id != new.cluster_id:
            return Changes(new.stamp, 1)
        oldest, steps = new.version - VERSIONS_KEPT, new.version - self.stamp[1]
        changed_in = {name: at for name, at in self.changed_in.items() if at > oldest}
        urgent_in = {name: at for name, at in self.urgent_in.items() if at > oldest}
        before, now = _services_of(old), _services_of(new)
        for service in before.keys() | now.keys():
            was, current = before.get(service, ([], b"")), now.get(service, ([], b""))
            if was == current:  # quick: unchanged servers are the same objects
                continue
            if list(map(_STANDING, was[0])) != list(map(_STANDING, current[0])):
                changed_in[service] = urgent_in[service] = new.version
            elif was[1] != current[1] or [e.weight for e in was[0]] != [
                e.weight for e in current[0]
            ]:
                changed_in[service] = new.version
        continues = 0 < steps < VERSIONS_KEPT and new.epoch == self.stamp[0]
        served = (self.served << steps | 1) % (1 << VERSIONS_KEPT) if continues else 1
        return Changes(new.stamp, served, changed_in, urgent_in)

    def is_unchanged(self, service: str, held: Stamp) -> bool:
        """Return whether `service` is known to be the same in the map of `held` as in the newest.

        Nothing is known of a version that this center has skipped: a server may have come with it,
        and left with the next one.
        """
        age = self.stamp[1] - held[1]
        known = held[0] == self.stamp[0] and 0 <= age < VERSIONS_KEPT and self.served >> age & 1
        return bool(known) and self.changed_in.get(service, 0) <= held[1]

    def is_urgent(self, service: str, held: Stamp) -> bool:
        """Return whether more than weights and slots of `service` have changed since `held`."""
        return self.urgent_in.get(service, 0) > held[1]


def _services_of(whole: ClusterMap) -> dict[str, tuple[list[ServerEntry], bytes]]:
    """Return the servers and the slots of each service."""
    found: dict[str, tuple[list[ServerEntry], bytes]] = {}
    for table in whole.tables:
        servers = [whole.servers[member] for member in table.members]
        found |= dict.fromkeys(table.services, (servers, table.owners))
    return found
