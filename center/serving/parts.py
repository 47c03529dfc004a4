"""The parts of the map that clients have asked for, and the patches between them.

A *revision* is one content of a service's part, which lasts while other services change. A client
gets its number with the part, and returns it to ask for a patch. The number is random, so no other
process knows it. A stamp would not do: after disks were restored, it may stand for two contents.
"""

import random
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from center.core.map_state import MapState
from center.core.record import Stamp
from libevrpc.cluster.clustermap import ServerEntry, changed_seats
from libevrpc.cluster.part_patch import encode_patch

PARTS_MAX = 16_384
"""Most services whose parts are kept. With one more, all are dropped."""
REVISIONS_MAX = 16
"""Most revisions of a service. A client that holds an earlier one gets the whole part."""
WHOLE_SERVERS_MAX = 250
"""Parts up to this size are always sent whole. They are sorted, so a change moves many seats."""
FEW_SEATS = 16
"""A patch changes at most half of the seats, or this many in the simulator's small services."""


@dataclass(slots=True, eq=False)
class Revision:
    """One content of a part. Any thread: two that fill a cache at once compute the same.

    Its methods take a map that has this content.

    Attributes:
        since: see `Changes.same_since`.
        number: 0 for a part that is always sent whole. It keeps neither servers nor owners.
        bases: by number, oldest first, the servers and owners of the revisions that a patch may
            start from. The last is this one.
    """

    service: str
    since: int
    number: int = 0
    servers: tuple[ServerEntry, ...] = ()
    owners: bytes = b""
    bases: dict[int, tuple[tuple[ServerEntry, ...], bytes]] = field(default_factory=dict)
    _body: bytes = b""
    _patches: dict[int, tuple[Stamp, bytes]] = field(default_factory=dict)

    def encode(self, served: MapState) -> bytes:
        """Return the whole part."""
        if not self._body:
            self._body = served.part(self.service).encode_body()
        return served.head.encode_around(self._body)

    def patch(self, served: MapState, held: int) -> bytes:
        """Return the patch from the revision with the number `held`; empty if there is none."""
        if held not in self.bases:
            return b""
        stamp, patch = self._patches.get(held, (None, b""))
        if stamp != served.stamp:
            patch = self._patch_from(served, *self.bases[held])
            self._patches[held] = served.stamp, patch
        return patch

    def _patch_from(
        self, served: MapState, servers: tuple[ServerEntry, ...], owners: bytes
    ) -> bytes:
        seats = [] if servers is self.servers else changed_seats(servers, self.servers)
        if len(seats) > max(FEW_SEATS, len(self.servers) // 2) or len(owners) != len(self.owners):
            return b""
        head = replace(served.head, servers=tuple(self.servers[seat] for seat in seats))
        return encode_patch(head, len(self.servers), seats, owners, self.owners)


class Parts:
    """Keeps the newest revision of each service, for maps whose versions grow. Thread-safe.

    Args:
        whole_servers_max: the simulator lowers it, so that its small services have patches.
    """

    def __init__(self, whole_servers_max: int = WHOLE_SERVERS_MAX) -> None:
        self.whole_servers_max = whole_servers_max
        self._newest: dict[str, Revision] = {}
        self._making = threading.Lock()

    def revision(self, served: MapState, service: str, since: int) -> Revision:
        """Return the revision of `service` in a map where it is the same since that version."""
        if service not in served.tables:  # requests may have any name, so it is not kept
            return Revision(service, since)
        kept = self._newest.get(service)
        if kept is not None and kept.since == since:
            return kept
        with self._making:
            kept = self._newest.get(service)
            if kept is None or kept.since < since:
                if kept is None and len(self._newest) >= PARTS_MAX:
                    self._newest.clear()
                kept = self._newest[service] = self._make(served, service, since, kept)
        # Another thread may be ahead of this one, with a later map.
        return kept if kept.since == since else Revision(service, since)

    def forget_gone(self, served: MapState, changed: Iterable[str] | None) -> None:
        """Drop those of the changed services (None: of all) that the map lacks. Never blocks."""
        for service in list(self._newest) if changed is None else changed:
            if service not in served.tables:
                self._newest.pop(service, None)

    def _make(self, served: MapState, service: str, since: int, last: Revision | None) -> Revision:
        table = served.tables[service]
        if len(table.members) <= self.whole_servers_max:
            return Revision(service, since)
        # Copying the rows is quicker than so many look-ups through their layers.
        servers = tuple(map(served.rows.copy().__getitem__, table.members))
        number = random.SystemRandom().randrange(1, 1 << 64)
        made = Revision(service, since, number, servers, table.owners)
        if last is not None:
            made.bases.update(list(last.bases.items())[1 - REVISIONS_MAX :])
            if not made.patch(served, last.number):
                made.bases.clear()  # most rows are new, and the old ones would only take memory
        made.bases[number] = servers, table.owners
        return made
