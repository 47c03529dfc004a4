"""The difference between one map and the next, and its bytes on links and disks.

A patch holds results. Centers apply it without planning, so a stamp has the same content on all of
them. Its bytes are the msgpack array ``[head, removed, tables, edits]``, where the head is an
encoded `ClusterMap` of the changed rows.
"""

import struct
from dataclasses import dataclass
from typing import Any

import msgpack

from libevrpc.cluster.clustermap import ClusterMap, names_in, pack_indexes, unpack_owners
from libevrpc.errors import ProtocolError

OWNER = struct.Struct("<H")
"""The seat that owns a slot."""


@dataclass(frozen=True, slots=True)
class Table:
    """The slots of services that the same servers offer. Immutable.

    Unlike a `ServiceTable`, it stays valid while other servers come and go.

    Attributes:
        services: their full names, sorted.
        members: the addresses of the servers. A position in this list is a *seat*.
        owners: an OWNER for each slot.
    """

    services: tuple[str, ...]
    members: tuple[str, ...] = ()
    owners: bytes = b""


@dataclass(frozen=True, slots=True)
class TableEdit:
    """A large table, given by its differences from one of the previous map. Immutable.

    Attributes:
        services: of the new table.
        base: a service of the previous table.
        size: how many members the new table has.
        seats: each seat that has another member, with that member's address.
        moves: each slot that has another owner, with that owner's seat.
    """

    services: tuple[str, ...]
    base: str
    size: int
    seats: tuple[tuple[int, str], ...] = ()
    moves: tuple[tuple[int, int], ...] = ()


@dataclass(frozen=True, slots=True)
class MapPatch:
    """What changes from one map to the next. Immutable.

    Attributes:
        head: the next map, with only its new and changed servers and without tables.
        removed: the addresses of the servers that leave.
        tables: the small and the new tables. One without members removes its services.
        edits: the large tables. A table is replaced for all of its services or for none.
    """

    head: ClusterMap
    removed: tuple[str, ...] = ()
    tables: tuple[Table, ...] = ()
    edits: tuple[TableEdit, ...] = ()

    @property
    def is_empty(self) -> bool:
        """Whether it leaves all servers and tables as they are."""
        return not (self.head.servers or self.removed or self.tables or self.edits)

    def encode(self) -> bytes:
        """Return the bytes."""
        tables = [
            (each.services, each.members, pack_indexes(each.owners, len(each.members)))
            for each in self.tables
        ]
        edits = [
            (each.services, each.base, each.size, each.seats, each.moves) for each in self.edits
        ]
        encoded: bytes = msgpack.packb([self.head.encode(), self.removed, tables, edits])
        return encoded

    @classmethod
    def decode(cls, encoded: bytes) -> MapPatch:
        """Read what `encode` wrote.

        Raises:
            ProtocolError: the bytes are not a patch. No other exception is raised.
        """
        try:
            head, removed, tables, edits = msgpack.unpackb(encoded)
            return cls(
                ClusterMap.decode(head),
                names_in(removed),
                tuple(_table_of(*each) for each in tables),
                tuple(_edit_of(*each) for each in edits),
            )
        except (ValueError, TypeError) as exc:
            raise ProtocolError(f"not a patch of a map: {exc}") from exc


def _table_of(services: Any, members: Any, owners: Any) -> Table:
    return Table(names_in(services), names_in(members), unpack_owners(owners, len(members)))


def _edit_of(services: Any, base: Any, size: Any, seats: Any, moves: Any) -> TableEdit:
    return TableEdit(
        names_in(services),
        _text(base),
        _index(size),
        tuple((_index(seat), _text(address)) for seat, address in seats),
        tuple((_index(slot), _index(seat)) for slot, seat in moves),
    )


def _text(value: Any) -> str:
    if type(value) is not str:
        raise TypeError("a name is not a text")
    return value


def _index(value: Any) -> int:
    if type(value) is not int or not 0 <= value < 1 << 16:
        raise ValueError("a seat or slot is not in 0..65535")
    return value
