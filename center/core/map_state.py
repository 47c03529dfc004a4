"""The map as a center holds it: rows by address and tables by service, which patches replace."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace
from zlib import crc32

from center.core.layered import LayeredMap
from center.core.map_patch import OWNER, MapPatch, Table, TableEdit
from libevrpc.balancing.slots import are_owners_below
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServiceTable
from libevrpc.errors import ProtocolError


@dataclass(frozen=True, slots=True, eq=False)
class MapState:
    """One version of the map. It shares unchanged rows and tables with its parent. Any thread.

    Attributes:
        cluster_id, epoch, version, centers: see `ClusterMap`.
        rows: the servers by address.
        tables: by service.
        digest: a checksum of the rows and the slots that does not depend on their order.
    """

    cluster_id: str = ""
    epoch: int = 0
    version: int = 0
    centers: tuple[int, ...] = ()
    rows: LayeredMap[ServerEntry] = field(default_factory=lambda: LayeredMap({}))
    tables: LayeredMap[Table] = field(default_factory=lambda: LayeredMap({}))
    digest: int = 0

    @classmethod
    def of(cls, whole: ClusterMap) -> MapState:
        """Return the state of a whole map."""
        rows = {entry.address: entry for entry in whole.servers}
        addresses = [entry.address for entry in whole.servers]
        tables = [
            Table(each.services, tuple(map(addresses.__getitem__, each.members)), each.owners)
            for each in whole.tables
            if each.members
        ]
        return cls(
            whole.cluster_id,
            whole.epoch,
            whole.version,
            whole.centers,
            LayeredMap(rows),
            LayeredMap({service: table for table in tables for service in table.services}),
            _digest_of(whole.servers, tables),
        )

    @property
    def stamp(self) -> tuple[int, int]:
        """(epoch, version)."""
        return self.epoch, self.version

    @property
    def head(self) -> ClusterMap:
        """The map without its servers and tables."""
        return ClusterMap(self.cluster_id, self.epoch, self.version, centers=self.centers)

    def servers(self) -> tuple[ServerEntry, ...]:
        """Return all rows, sorted by address."""
        rows = self.rows.copy()
        return tuple(map(rows.__getitem__, sorted(rows)))

    def tables_of(self, services: Iterable[str]) -> list[Table]:
        """Return the tables of these services, each once."""
        found = filter(None, map(self.tables.get, services))
        return list({table.services[0]: table for table in found}.values())

    def whole(self) -> ClusterMap:
        """Return the whole map, which takes time in proportion to the fleet."""
        servers = self.servers()
        index_of = {entry.address: index for index, entry in enumerate(servers)}.__getitem__
        tables = tuple(
            ServiceTable(each.services, tuple(map(index_of, each.members)), each.owners)
            for each in self.tables_of(sorted(self.tables))
        )
        return replace(self.head, servers=servers, tables=tables)

    def part(self, service: str) -> ClusterMap:
        """Return what `ClusterMap.part` returns. Its servers are in the order of their seats."""
        table = self.tables.get(service)
        if table is None:
            return self.head
        servers = tuple(map(self.rows.__getitem__, table.members))
        own = ServiceTable((service,), tuple(range(len(servers))), table.owners)
        return ClusterMap(self.cluster_id, self.epoch, self.version, servers, (own,), self.centers)

    def patched(self, patch: MapPatch) -> MapState:
        """Return the next map.

        Raises:
            ProtocolError: the result would not be a valid map.
        """
        head = patch.head
        changes: dict[str, ServerEntry | None] = dict.fromkeys(patch.removed)
        changes.update((entry.address, entry) for entry in head.servers)
        rows = self.rows.updated(changes)
        made = [_with_rows(table, rows) for table in patch.tables]
        made += [self._edited(edit, rows, changes) for edit in patch.edits]
        tables = {name: each if each.members else None for each in made for name in each.services}
        replaced = self.tables_of(tables)
        required = [name for table in replaced for name in table.services]
        for entry in filter(None, map(self.rows.get, patch.removed)):
            required += [name for name in entry.services if name in self.tables]
        _require(tables.keys() >= set(required), "it leaves an outdated table")
        _require(len(tables) == sum(len(each.services) for each in made), "it repeats a service")
        _require(all(each.services for each in made), "a table has no service")
        digest = self.digest
        digest ^= _digest_of(filter(None, map(self.rows.get, changes)), replaced)
        digest ^= _digest_of(head.servers, (table for table in made if table.members))
        return MapState(
            head.cluster_id,
            head.epoch,
            head.version,
            head.centers,
            rows,
            self.tables.updated(tables),
            digest,
        )

    def _edited(
        self, edit: TableEdit, rows: LayeredMap[ServerEntry], changed: Collection[str]
    ) -> Table:
        """Return the table of an edit, given the next rows and the addresses that change."""
        base = self.tables.get(edit.base)
        if base is None:
            raise ProtocolError("the patch does not fit: it edits an unknown table")

        def offers(entry: ServerEntry | None, services: Iterable[str]) -> bool:
            return entry is not None and all(each in entry.services for each in services)

        # The changed rows determine who joins and leaves, so no other member needs checking.
        before = {each for each in changed if offers(self.rows.get(each), (edit.base,))}
        after = {each for each in changed if offers(rows.get(each), edit.services)}
        seats = dict(edit.seats)
        old_size = len(base.members)
        unseated = {base.members[seat] for seat in seats if seat < old_size}
        unseated.update(base.members[edit.size :])
        seated = set(seats.values())
        _require(
            (seated - unseated, unseated - seated) == (after - before, before - after)
            and len(seated) == len(seats)
            and all(seat < edit.size for seat in seats)
            and all(seat in seats for seat in range(old_size, edit.size)),
            "its seats contradict its rows",
        )
        members = base.members
        if seated or unseated:
            listed = list(members)
            listed[edit.size :] = [""] * (edit.size - old_size)
            for seat, address in seats.items():
                listed[seat] = address
            members = tuple(listed)
        return Table(edit.services, members, _moved(base, edit))


def _moved(base: Table, edit: TableEdit) -> bytes:
    """Return the owners after an edit."""
    owners = bytearray(base.owners)
    for slot, seat in edit.moves:
        _require(slot * OWNER.size < len(owners) and seat < edit.size, "a move is out of range")
        OWNER.pack_into(owners, slot * OWNER.size, seat)
    if edit.size < len(base.members):
        _require(are_owners_below(bytes(owners), edit.size), "a removed seat keeps slots")
    return bytes(owners)


def _with_rows(table: Table, rows: LayeredMap[ServerEntry]) -> Table:
    """Return the table with the address objects of the rows, which saves memory."""
    members = tuple([entry.address for entry in map(rows.get, table.members) if entry is not None])
    _require(len(set(members)) == len(table.members), "a member is unknown or repeated")
    return Table(table.services, members, table.owners)


def _require(condition: bool, problem: str) -> None:
    if not condition:
        raise ProtocolError(f"the patch does not fit: {problem}")


def _digest_of(rows: Iterable[ServerEntry], tables: Iterable[Table]) -> int:
    """Return a checksum from which another XOR removes an item. Stored patches contain it."""
    digest = 0
    for row in rows:
        weight = round(row.weight * 1000) << 2 | row.state
        digest ^= _mixed(crc32(" ".join((row.address, *row.services, *row.tags)).encode(), weight))
    for table in tables:
        start = crc32(" ".join(table.services).encode(), len(table.members))
        digest ^= _mixed(_crc_of(table.owners, start))
    return digest


def _mixed(crc: int) -> int:
    """Return 61 bits. A CRC is linear, so the same change in two items would cancel out."""
    return crc**3 % ((1 << 61) - 1)


def _crc_of(data: bytes, crc: int) -> int:
    # Above 5 KiB, CPython's zlibmodule.c releases the GIL, which a busy center is slow to get back.
    for start in range(0, len(data), 4096):
        crc = crc32(data[start : start + 4096], crc)
    return crc
