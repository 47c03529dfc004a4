"""The cluster map: the leader publishes it, every center and client holds it. Pure.

A server is a `ServerEntry` in the map and an `Endpoint` for a client's balancer
(`ClusterMap.endpoints_of`). A map is sent and stored as one msgpack array with a column for each
attribute of all servers, which keeps it small: 1000 servers with 16384 slots fit into 64 KiB. Equal
maps give equal bytes.
"""

import re
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from itertools import compress
from operator import attrgetter, is_not
from typing import Any

import msgpack

from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.slots import (
    MEMBERS_MAX,
    SLOTS_MAX,
    SlotTable,
    are_owners_below,
    slots_of_client,
)
from libevrpc.balancing.tags import LIMIT
from libevrpc.errors import ConfigError, ProtocolError, UsageError
from libevrpc.net.addresses import LIMIT_MAX, Endpoint, is_canonical_ipv4, parse_endpoint

TEMPORARY_PREFIX = "dev-"
"""Begins the id of a cluster that ends with its only center, as that of `libevrpc dev` does."""
FORMAT = 1
"""First element of an encoded map; any other format is refused."""
NAMES_BYTES_MAX = 8192
"""Most bytes of the services, tags and session of one server together."""
MAP_BYTES_MAX = 4 << 20
"""Largest encoded map; encoding and decoding refuse more."""
SERVERS_MAX = MEMBERS_MAX
"""Most servers of one map."""
WEIGHT_MAX = 65.535
"""Largest weight; weights are encoded in thousandths."""
AGE_S_MAX = 6553.5
"""Largest age; ages are encoded in tenths of a second, and a larger one is cut to this."""
STAMP_MAX = (1 << 63) - 1
"""Largest epoch or version."""
_NARROW_MAX = 256
_ARRAY_OF_15 = b"\x9f"
"""The first byte of a map. In msgpack, an array of up to 15 elements has a header of one byte."""
_FIELDS = attrgetter("address", "services", "weight", "state", "age_s", "load", "tags")
_LIMIT_DIGITS = re.compile("[0-9]{1,7}")


class ServerState(IntEnum):
    """State of a server, as the leader sees it."""

    UP = 0
    SUSPECT = 1
    """Silent at the same time as many others: kept, but called only if no other server is left."""
    DRAINING = 2
    """Drained by an operator: called only if no other server is left."""


_STATES = tuple(ServerState)


@dataclass(frozen=True, slots=True)
class ServerEntry:
    """One server of the map. Immutable, any thread.

    Attributes:
        address: as `parse_endpoint` reads it.
        services: full names, sorted by the publisher.
        weight: 0..WEIGHT_MAX, kept to a thousandth.
        state: see `ServerState`.
        age_s: seconds since its last report, at publication; kept to a tenth, cut at AGE_S_MAX.
        load: utilisation 0..1, kept to a thousandth.
        tags: labels that clients may choose servers by.

    Raises:
        ValueError: a figure is out of its range, or a text contains a line break.
    """

    address: str
    services: tuple[str, ...] = ()
    weight: float = 1.0
    state: ServerState = ServerState.UP
    age_s: float = 0.0
    load: float = 0.0
    tags: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        """Round the figures as encoding does, so that a decoded map equals the published one."""
        if not (0.0 <= self.weight <= WEIGHT_MAX and 0.0 <= self.load <= 1.0):
            raise ValueError(f"{self.address}: weight {self.weight} or load {self.load}")
        if not self.age_s >= 0.0:
            raise ValueError(f"{self.address}: age {self.age_s}")
        if "\n" in self.address or not self.address:
            raise ValueError(f"{self.address!r} is not an address")
        # A figure that is round already stays the same object: large maps share equal figures.
        weight, load = round(self.weight * 1000) / 1000, round(self.load * 1000) / 1000
        age_s = round(min(self.age_s, AGE_S_MAX) * 10) / 10
        if weight != self.weight:
            object.__setattr__(self, "weight", weight)
        if load != self.load:
            object.__setattr__(self, "load", load)
        if age_s != self.age_s:
            object.__setattr__(self, "age_s", age_s)


@dataclass(frozen=True, slots=True)
class ServiceTable:
    """The slots of all services that one distinct set of servers offers. Immutable.

    Attributes:
        services: full names.
        members: indexes into the map's servers.
        owners: two bytes, little-endian, per slot: index into `members`.
    """

    services: tuple[str, ...]
    members: tuple[int, ...]
    owners: bytes


@dataclass(frozen=True, slots=True)
class ClusterMap:
    """One published state of the cluster. Immutable, any thread.

    Attributes:
        cluster_id: drawn when the cluster starts for the first time.
        epoch: number of the leadership that published the map.
        version: grows by one with each map of an epoch.
        servers: all known servers, distinct addresses.
        tables: one per distinct set of servers.
        centers: ids of the centers that the leader is in contact with.
    """

    cluster_id: str
    epoch: int
    version: int
    servers: tuple[ServerEntry, ...] = ()
    tables: tuple[ServiceTable, ...] = ()
    centers: tuple[int, ...] = ()

    @property
    def stamp(self) -> tuple[int, int]:
        """(epoch, version): maps of one cluster are ordered by it."""
        return (self.epoch, self.version)

    def encode(self) -> bytes:
        """Return the canonical bytes.

        Raises:
            UsageError: more than SERVERS_MAX servers or MAP_BYTES_MAX bytes.
        """
        return self.encode_around(self.encode_body())

    def encode_body(self) -> bytes:
        """Return the bytes of the servers and tables alone. Raises as `encode` does."""
        if len(self.servers) > SERVERS_MAX:
            raise UsageError(f"map of {len(self.servers)} servers, at most {SERVERS_MAX} fit")
        body: bytes = msgpack.packb(self._columns())[1:]
        return body

    def encode_around(self, body: bytes) -> bytes:
        """Encode this map with the servers and tables of `body`. Raises as `encode` does."""
        head = msgpack.packb([FORMAT, self.cluster_id, self.epoch, self.version])[1:]
        encoded = b"".join((_ARRAY_OF_15, head, body, msgpack.packb(self.centers)))
        if len(encoded) > MAP_BYTES_MAX:
            raise UsageError(f"map of {len(encoded)} bytes, at most {MAP_BYTES_MAX} are allowed")
        return encoded

    def _columns(self) -> list[Any]:
        servers = self.servers
        service_sets, service_column = _column_of([entry.services for entry in servers])
        tag_sets, tag_column = _column_of([entry.tags for entry in servers])
        return [
            "\n".join([entry.address for entry in servers]),
            _scaled([entry.weight for entry in servers], 1000),
            bytes([entry.state for entry in servers]),
            _scaled([entry.age_s for entry in servers], 10),
            _scaled([entry.load for entry in servers], 1000),
            service_sets,
            service_column,
            tag_sets,
            tag_column,
            [_pack_table(table, len(servers)) for table in self.tables],
        ]

    @classmethod
    def decode(cls, encoded: bytes, like: ClusterMap | None = None) -> ClusterMap:
        """Read what `encode` wrote. Servers that are the same in `like` take a tenth of the time.

        Raises:
            ProtocolError: the bytes are no valid map; no other exception.
        """
        if len(encoded) > MAP_BYTES_MAX:
            raise ProtocolError(f"map of {len(encoded)} bytes, at most {MAP_BYTES_MAX} are allowed")
        try:
            return _map_of(msgpack.unpackb(encoded), like.servers if like else ())
        except ProtocolError:
            raise
        except (ValueError, TypeError, IndexError, struct.error, ConfigError) as exc:
            raise ProtocolError(f"no cluster map: {type(exc).__name__}: {exc}") from exc

    @classmethod
    def decode_head(cls, encoded: bytes) -> ClusterMap:
        """Read only the cluster and the stamp. Raises as `decode` does."""
        try:
            map_format, cluster_id, epoch, version, *_ = msgpack.unpackb(encoded)
        except (ValueError, TypeError) as exc:
            raise ProtocolError(f"no cluster map: {type(exc).__name__}: {exc}") from exc
        if map_format != FORMAT or not isinstance(cluster_id, str):
            raise ProtocolError(f"no cluster map of format {FORMAT}")
        return cls(cluster_id, _number(epoch), _number(version))

    def table_of(self, service: str) -> ServiceTable | None:
        """Return the table of `service`; None: no server offers it."""
        for table in self.tables:
            if service in table.services:
                return table
        return None

    def part(self, service: str) -> ClusterMap:
        """Return the map with only the table and the servers of `service`; same stamp."""
        table = self.table_of(service)
        if table is None:
            return replace(self, servers=(), tables=())
        return replace(
            self,
            servers=tuple(self.servers[member] for member in table.members),
            tables=(ServiceTable((service,), tuple(range(len(table.members))), table.owners),),
        )

    def endpoints_of(
        self,
        service: str,
        client_id: str = "",
        vnodes: int = 0,
        known: KnownEndpoints | None = None,
    ) -> EndpointSet:
        """Return the endpoints that a client of `service` balances over.

        Suspect and draining servers get weight 0: balancers call them only if no other is left.

        Args:
            service: full name; a service without servers gives an empty set.
            client_id: the client whose virtual nodes are added.
            vnodes: how many; sorted by the present load of their owners.
            known: what the call for an earlier map has left there; it saves most of the time.
        """
        table = self.table_of(service)
        if table is None or not table.members:
            return EndpointSet((), None, self.stamp)
        entries = [self.servers[member] for member in table.members]
        endpoints = (known or KnownEndpoints()).update(entries)
        slots = SlotTable(endpoints, table.owners)
        own = slots_of_client(client_id, vnodes, len(slots))
        ranked = sorted(own, key=lambda slot: slots.owner(slot).load)
        return EndpointSet(endpoints, slots, self.stamp, tuple(ranked))


class KnownEndpoints:
    """Keeps the endpoints of a client's last map, to reuse them for the next one. One thread."""

    def __init__(self) -> None:
        self._entries: Sequence[ServerEntry] = ()
        self._endpoints: tuple[Endpoint, ...] = ()

    def update(self, entries: Sequence[ServerEntry]) -> tuple[Endpoint, ...]:
        """Return an endpoint for each entry; the last one again where the entry is the same."""
        old, known = self._entries, self._endpoints
        unseated = {id(old[seat]): known[seat] for seat in changed_seats(entries, old)}
        endpoints = list(known[: len(entries)])
        for seat in changed_seats(old, entries):
            entry = entries[seat]
            endpoints[seat : seat + 1] = [unseated.get(id(entry)) or _endpoint_of(entry)]
        self._entries, self._endpoints = entries, tuple(endpoints)
        return self._endpoints


def changed_seats(old: Sequence[object], new: Sequence[object]) -> list[int]:
    """Return the positions of `new` that hold another object than in `old`, or that `old` lacks."""
    return [
        *compress(range(len(new)), map(is_not, old, new, strict=False)),
        *range(len(old), len(new)),
    ]


def tags_with_limit(tags: tuple[str, ...], limit: int) -> tuple[str, ...]:
    """Return a server's tags with its limit as one more tag. Any thread."""
    return (*tags, f"{LIMIT}{limit}") if limit else tags


def tags_and_limit(tags: tuple[str, ...]) -> tuple[tuple[str, ...], int]:
    """Separate the limit from the tags that `tags_with_limit` returned. Any thread."""
    limit = 0
    plain = []
    for tag in tags:
        digits = tag.removeprefix(LIMIT)
        if digits != tag and _LIMIT_DIGITS.fullmatch(digits):
            limit = min(int(digits), LIMIT_MAX)
        else:
            plain.append(tag)
    return tuple(plain), limit


def _endpoint_of(entry: ServerEntry) -> Endpoint:
    tags, limit = tags_and_limit(entry.tags)
    weight = entry.weight if entry.state is ServerState.UP else 0.0
    if is_canonical_ipv4(entry.address):  # the lines below would make two objects
        host, _, port = entry.address.partition(":")
        return Endpoint(host, int(port), weight=weight, tags=tags, limit=limit, load=entry.load)
    endpoint = parse_endpoint(entry.address)
    return replace(endpoint, weight=weight, tags=tags, limit=limit, load=entry.load)


def _u16(numbers: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(numbers)}H", *numbers)


def _is_uniform(column: Sequence[object]) -> bool:
    """Return whether a column repeats one value, as weights, services and tags often do."""
    return bool(column) and column.count(column[0]) == len(column)


def _scaled(figures: Sequence[float], scale: int) -> bytes:
    if _is_uniform(figures):
        return _u16([int(figures[0] * scale + 0.5)]) * len(figures)
    return _u16([int(figure * scale + 0.5) for figure in figures])


def _from_u16(column: bytes, count: int) -> tuple[int, ...]:
    return struct.unpack(f"<{count}H", column)


def _figures(column: tuple[int, ...], scale: int) -> Iterator[float]:
    """Return the figures of a column; equal figures share one object, which saves memory."""
    figure_of = {each: each / scale for each in set(column)}
    return map(figure_of.__getitem__, column)


def pack_indexes(wide: bytes, count: int) -> bytes:
    """Drop the high bytes of 16-bit indexes if all are below `count` <= 256."""
    return wide[0::2] if count <= _NARROW_MAX else wide


def _unpack_indexes(packed: bytes, count: int) -> bytes:
    if count > _NARROW_MAX:
        return packed
    wide = bytearray(2 * len(packed))
    wide[0::2] = packed
    return bytes(wide)


def _column_of(rows: Sequence[tuple[str, ...]]) -> tuple[list[list[str]], bytes]:
    """Store equal rows once: (distinct rows in order of first use, index of each row)."""
    if _is_uniform(rows):
        return [list(rows[0])], bytes(len(rows))
    index_of: dict[tuple[str, ...], int] = {}
    indexes = [index_of.setdefault(row, len(index_of)) for row in rows]
    return [list(row) for row in index_of], pack_indexes(_u16(indexes), len(index_of))


def _rows_of(distinct: Any, column: bytes, count: int) -> list[tuple[str, ...]]:
    rows = [names_in(row) for row in distinct]
    return [rows[index] for index in _from_u16(_unpack_indexes(column, len(rows)), count)]


def _pack_table(table: ServiceTable, servers: int) -> list[Any]:
    all_servers = len(table.members) == servers and table.members == tuple(range(servers))
    return [
        list(table.services),
        None if all_servers else _u16(table.members),
        pack_indexes(table.owners, len(table.members)),
    ]


def names_in(value: Any) -> tuple[str, ...]:
    """Return a decoded list of names; raise ProtocolError or TypeError if it is not one."""
    names = tuple(value)
    if not isinstance(value, list) or not all(isinstance(name, str) for name in names):
        raise ProtocolError("no cluster map: expected a list of names")
    return names


def _number(value: Any) -> int:
    if type(value) is not int or not 0 <= value <= STAMP_MAX:
        raise ProtocolError(f"no cluster map: {value!r} is not a number in 0..2**63-1")
    return value


def _table_of(packed: Any, servers: int) -> ServiceTable:
    services, members_column, owners_column = packed
    if members_column is None:
        members = tuple(range(servers))
    else:
        members = _from_u16(members_column, len(members_column) // 2)
    if len(set(members)) != len(members) or max(members, default=-1) >= servers:
        raise ProtocolError("no cluster map: a table names a server twice, or an unknown one")
    return ServiceTable(names_in(services), members, unpack_owners(owners_column, len(members)))


def unpack_owners(column: Any, members: int) -> bytes:
    """Return the owners that `pack_indexes` has packed; raise ProtocolError if they are invalid."""
    if not isinstance(column, bytes):
        raise ProtocolError("no cluster map: the owners of a table are not bytes")
    owners = _unpack_indexes(column, members)
    slots = len(owners) // 2
    if len(owners) % 2 or slots & (slots - 1) or slots > SLOTS_MAX or (members and not slots):
        raise ProtocolError(f"no cluster map: table of {len(owners)} bytes")
    if members <= _NARROW_MAX:  # a hundred times as fast as looking at each owner
        unknown = bool(column.translate(None, bytes(range(members))))
    else:
        unknown = not are_owners_below(owners, members)
    if unknown:
        raise ProtocolError("no cluster map: the owner of a slot is unknown")
    return owners


def _entry_of(address: str, *fields: Any) -> ServerEntry:
    canonical = address if is_canonical_ipv4(address) else parse_endpoint(address).address
    return ServerEntry(canonical, *fields)


def _map_of(columns: Any, like: Sequence[ServerEntry]) -> ClusterMap:
    if not isinstance(columns, list) or not columns or columns[0] != FORMAT:
        raise ProtocolError(f"no cluster map of format {FORMAT}")
    (_, cluster_id, epoch, version, joined, weights, states, ages, loads) = columns[:9]
    (service_sets, service_column, tag_sets, tag_column, tables, centers) = columns[9:]
    if not isinstance(cluster_id, str) or not isinstance(joined, str):
        raise ProtocolError("no cluster map: expected a string")
    addresses = joined.split("\n") if joined else []
    count = len(addresses)
    if count > SERVERS_MAX or len(set(addresses)) != count or len(states) != count:
        raise ProtocolError(f"no cluster map: {count} servers: too many, or one of them twice")
    rows = zip(
        addresses,
        _rows_of(service_sets, service_column, count),
        _figures(_from_u16(weights, count), 1000),
        map(_STATES.__getitem__, bytes(states)),
        _figures(_from_u16(ages, count), 10),
        _figures(_from_u16(loads, count), 1000),
        _rows_of(tag_sets, tag_column, count),
        strict=True,
    )
    known = dict(zip(map(_FIELDS, like), like, strict=True))
    return ClusterMap(
        cluster_id,
        _number(epoch),
        _number(version),
        tuple([known.get(row) or _entry_of(*row) for row in rows]),
        tuple(_table_of(table, count) for table in tables),
        tuple(_number(center) for center in centers),
    )
