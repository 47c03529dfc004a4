"""Which services have changed from one served map to the next, and in what way."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import IntEnum

from center.core.layered import LayeredMap
from center.core.map_state import MapState
from center.core.record import Stamp
from libevrpc.balancing.tags import without_ownership
from libevrpc.cluster.ownership import claims_in, grants_in

VERSIONS_KEPT = 4096
"""A map that is this many versions old is not compared any more. A leader makes at most 50 maps a
second, and a client pulls the newest one every minute."""
STEPS_KEPT = 16
"""The changed services are listed for this many maps, since their readers may skip some."""
GONE_MAX = 1024
"""Services without servers are forgotten once the names exceed those of the map by this many."""


class _Level(IntEnum):
    """How much a change matters to clients. Each level includes the lower ones."""

    FIGURES = 0
    """Loads, ages, or the other services of a server."""
    WEIGHTS = 1
    """Weights, slots or grants."""
    SERVERS = 2
    """The servers, their states or their tags."""


@dataclass(frozen=True, slots=True)
class Changes:
    """The recent changes of the maps that one center has served. Immutable, any thread.

    Attributes:
        newest: the newest of those maps.
        served: bit i is set if this center has served the version i before that one, in its epoch.
        changed_in: by service, the version of its last change of each level.
        forgotten_in: the version up to which a service that is neither in `changed_in` nor in the
            map may have had servers.
        steps: for the latest maps of the epoch, newest first, the stamp of the map before and the
            services that changed in more than their figures.
    """

    newest: MapState = field(default_factory=MapState)
    served: int = 0
    changed_in: LayeredMap[tuple[int, ...]] = field(default_factory=lambda: LayeredMap({}))
    forgotten_in: int = 0
    steps: tuple[tuple[Stamp, tuple[str, ...]], ...] = ()

    def after(self, new: MapState) -> Changes:
        """Return the changes once `new` has replaced the newest map."""
        old = self.newest
        # After disks were restored, a later epoch may use the same versions again.
        if old.cluster_id != new.cluster_id or new.version <= old.version:
            return Changes(new, 1)
        levels: dict[str, _Level] = {}
        for service, level in _differences(old, new):
            levels[service] = max(level, levels.get(service, level))
        changed_in = self.changed_in.updated(
            {
                service: (new.version,) * (level + 1) + self._versions_of(service)[level + 1 :]
                for service, level in levels.items()
            }
        )
        forgotten_in = self.forgotten_in
        if len(changed_in) > len(new.tables) + GONE_MAX:
            offered = {name: at for name, at in changed_in.copy().items() if name in new.tables}
            changed_in, forgotten_in = LayeredMap(offered), new.version
        distance = new.version - old.version
        if new.epoch != old.epoch or distance >= VERSIONS_KEPT:
            return Changes(new, 1, changed_in, forgotten_in)
        served = (self.served << distance | 1) & ((1 << VERSIONS_KEPT) - 1)
        step = old.stamp, tuple(name for name, level in levels.items() if level > _Level.FIGURES)
        return Changes(new, served, changed_in, forgotten_in, (step, *self.steps)[:STEPS_KEPT])

    def services_since(self, held: Stamp) -> list[str] | None:
        """Return the services that have changed since the map of `held`; None if any may have."""
        if held == self.newest.stamp:
            return []
        services: dict[str, None] = {}
        for before, changed in self.steps:
            services.update(dict.fromkeys(changed))
            if before == held:
                return list(services)
        return None

    def has_served(self, held: Stamp) -> bool:
        """Return whether the map of `held` is among those that were compared.

        Nothing is known of a version that this center has skipped: a server may have come with it,
        and left with the next one.
        """
        age = self.newest.version - held[1]
        is_recent = held[0] == self.newest.epoch and 0 <= age < VERSIONS_KEPT
        return is_recent and bool(self.served >> age & 1)

    def is_unchanged(self, service: str, held: Stamp) -> bool:
        """Return whether at most the figures of `service` have changed since the map of `held`."""
        return self._versions_of(service)[_Level.WEIGHTS] <= held[1] and self.has_served(held)

    def is_urgent(self, service: str, held: Stamp) -> bool:
        """Return whether more than weights and slots of `service` have changed since `held`."""
        return self._versions_of(service)[_Level.SERVERS] > held[1]

    def same_since(self, service: str) -> int:
        """Return the version from which all served maps have the same part for `service`."""
        return self._versions_of(service)[_Level.FIGURES]

    def _versions_of(self, service: str) -> tuple[int, ...]:
        versions = self.changed_in.get(service)
        if versions is None:
            version = 0 if service in self.newest.tables else self.forgotten_in
            return version, version, version
        return versions


def _differences(old: MapState, new: MapState) -> Iterator[tuple[str, _Level]]:
    """Yield the services of each changed table and row, with the level of that change."""
    for service in new.tables.differences(old.tables):
        before, table = old.tables.get(service), new.tables.get(service)
        if before is None or table is None or before.members != table.members:
            yield service, _Level.SERVERS
        elif before.owners != table.owners:
            yield service, _Level.WEIGHTS
    for address in new.rows.differences(old.rows):
        was, row = old.rows.get(address), new.rows.get(address)
        if was is None or row is None or was == row:
            continue  # a server that comes or goes has changed its tables
        has_new_tags = was.tags != row.tags
        if has_new_tags:  # A hand-over does not concern the other services of its servers.
            changed = {*was.tags} ^ {*row.tags}
            for service in {*grants_in(changed), *claims_in(changed)}.intersection(row.services):
                yield service, _Level.WEIGHTS
            has_new_tags = without_ownership(was.tags) != without_ownership(row.tags)
        if has_new_tags or was.state is not row.state:
            level = _Level.SERVERS
        else:
            level = _Level.FIGURES if was.weight == row.weight else _Level.WEIGHTS
        for service in row.services:
            yield service, level
