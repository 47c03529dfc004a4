"""What a center serves at one moment, as an immutable snapshot that needs no lock."""

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any
from zlib import crc32

from uhashring import HashRing

from center.core.changes import Changes
from center.core.map_state import MapState
from center.core.messages import State
from center.core.record import NO_STAMP, MapRecord, Stamp, exceeds
from center.serving.parts import Parts, Revision

SERVICES_LISTED_MAX = 64
"""Most names in the answer to a client whose service no server offers."""
PLACES = 3
"""How many centers serve a server or a client."""
SPARING_SERVERS = 500
"""In a larger fleet, servers report to the followers: weighing a server costs the leader about as
much as its share of the reports, and a long plan would keep it from reading them. Each server has
its own threshold of up to twice this number, so that few move when the fleet grows or shrinks."""
RINGS_KEPT_MAX = 8
"""Lists of centers whose hash ring is kept."""


@lru_cache(maxsize=RINGS_KEPT_MAX)
def _ring_of(centers: tuple[int, ...]) -> tuple[Any, list[int], list[tuple[int, ...]]]:
    """Return the hash function of the ring, its points, and the centers for each point."""
    id_of = {f"center {center}": center for center in centers}
    ring = HashRing(list(id_of))
    points = ring.get_points()
    order = dict.fromkeys(centers)
    places: list[tuple[int, ...]] = []
    for _, name in reversed(points + points):  # the first pass only fills `order`
        owner = id_of[name]
        del order[owner]
        order = {owner: None, **order}
        places.append(tuple(order)[:PLACES])
    return ring.hashi, [point for point, _ in points], places[: len(points) - 1 : -1]


def places_of(address: str, centers: Iterable[int]) -> tuple[int, ...]:
    """Return the ids of the centers that serve a server or client, the preferred one first.

    Every center computes the same result, by a consistent hash ring.

    Args:
        address: the server's address, or the client's id.
        centers: ids of the live centers in the committed map, in any order.
    """
    ids = tuple(sorted(set(centers)))
    if not ids:
        return ()
    hash_of, points, places = _ring_of(ids)
    return places[bisect_right(points, hash_of(address)) % len(points)]


@dataclass(frozen=True, slots=True)
class ServedSnapshot:
    """The state of a center and the map that it serves. Immutable but for caches; thread-safe.

    Attributes:
        addresses: client address by center id, as configured.
        state: of the node.
        leader: of the node, None without one.
        map: the committed map; None before the first.
        record: the same, as stored.
        changes: of the services, up to that map.
        parts: shared with the snapshots before and after it.
    """

    addresses: dict[int, str]
    state: State = State.LOOKING
    leader: int | None = None
    map: MapState | None = None
    record: MapRecord | None = None
    changes: Changes = field(default_factory=Changes)
    parts: Parts = field(default_factory=Parts)
    _listed: list[str] = field(default_factory=list)

    def with_map(self, record: MapRecord) -> ServedSnapshot:
        """Return the snapshot that serves the next committed map, which is decoded if need be."""
        served = record.state(self.map)
        changes = self.changes.after(served)
        parts = self.parts
        if served.cluster_id != self.cluster_id or served.version <= self.stamp[1]:
            parts = Parts(parts.whole_servers_max)
        parts.forget_gone(served, changes.services_since(self.stamp))
        return ServedSnapshot(
            self.addresses, self.state, self.leader, served, record, changes, parts
        )

    @property
    def has_leader(self) -> bool:
        """Whether the center leads or follows."""
        return self.state in (State.LEADING, State.FOLLOWING)

    @property
    def stamp(self) -> Stamp:
        """Stamp of the map; (0, 0) without one."""
        return NO_STAMP if self.record is None else self.record.stamp

    @property
    def cluster_id(self) -> str:
        """Name of the cluster; empty before the first map."""
        return "" if self.map is None else self.map.cluster_id

    def newer_than(self, held: Stamp) -> bool:
        """Return whether the map is newer than that of `held`, in epoch and version."""
        stamp = self.stamp
        return stamp > held and not exceeds(held, stamp)

    def has_changed(self, service: str, held: Stamp) -> bool:
        """Return whether a client of `service` that holds the map of `held` needs this one now.

        A client of the whole map, service "", gets every newer one.
        """
        return self.newer_than(held) and not (service and self.changes.is_unchanged(service, held))

    def is_behind(self, held: Stamp) -> bool:
        """Return whether `held` has a larger epoch or version than the map."""
        return exceeds(held, self.stamp)

    def older_than(self, cluster_id: str, held: Stamp) -> bool:
        """Return whether a client or server holds a newer map of this cluster."""
        same_cluster = self.map is not None and self.cluster_id == cluster_id
        return same_cluster and self.has_leader and exceeds(held, self.stamp)

    @property
    def centers(self) -> list[str]:
        """Client addresses of all configured centers."""
        return list(self.addresses.values())

    def places(self, address: str, last: int | None = None) -> list[str]:
        """Return the centers for a server's address or a client's id, the preferred one first."""
        live = self.map.centers if self.map is not None else ()
        ids = sorted(places_of(address, live), key=lambda each: each == last)
        return [self.addresses[each] for each in ids if each in self.addresses]

    def spared_by(self, address: str) -> int | None:
        """Return the leader if this server should try it `last`; see SPARING_SERVERS."""
        served = self.map
        if served is None or len(served.centers) < PLACES:
            return None
        threshold = SPARING_SERVERS + crc32(address.encode()) % SPARING_SERVERS
        return self.leader if len(served.rows) > threshold else None

    def has_server(self, address: str) -> bool:
        """Return whether the map has the server at `address`."""
        return self.map is not None and address in self.map.rows

    def tags_of(self, address: str) -> tuple[str, ...]:
        """Return the tags of the server at `address`; none if the map lacks it."""
        row = self.map and self.map.rows.get(address)
        return row.tags if row else ()

    def offers(self, service: str) -> bool:
        """Return whether the map has a server of `service`."""
        return self.map is not None and service in self.map.tables

    def services(self) -> list[str]:
        """Return the first names of the services in the map."""
        if self.map is not None and not self._listed:
            self._listed[:] = sorted(self.map.tables)[:SERVICES_LISTED_MAX]
        return self._listed

    def part(self, service: str) -> bytes:
        """Return the encoded part of the map for `service`; "": the whole map.

        Empty without a map.
        """
        if self.map is None or self.record is None:
            return b""
        if not service:
            return self.record.payload
        return self.revision(service).encode(self.map)

    def revision(self, service: str) -> Revision:
        """Return the content of a service's part. The snapshot must have a map."""
        assert self.map is not None
        return self.parts.revision(self.map, service, self.changes.same_since(service))
