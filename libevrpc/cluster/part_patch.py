"""The patch from one part of the map to a later one of the same service. Pure; any thread.

A part is what `ClusterMap.part` returns, and a position among its servers is a *seat*. A patch is
the msgpack array ``[head, size, seats, blocks]``:

* head: an encoded `ClusterMap` with the new stamp, the servers of the changed seats, and no table.
* size: how many servers the new part has.
* seats: the seat of each server of the head.
* blocks: pairs of an offset into the table's owners, and the bytes that stand there now.
"""

from dataclasses import replace
from typing import Any

import msgpack

from libevrpc.balancing.slots import are_owners_below
from libevrpc.cluster.clustermap import SERVERS_MAX, ClusterMap, ServerEntry, ServiceTable
from libevrpc.errors import ProtocolError

BLOCK_BYTES = 32
"""Owners are compared and sent in blocks, which is far quicker than one at a time."""


def encode_patch(head: ClusterMap, size: int, seats: list[int], old: bytes, new: bytes) -> bytes:
    """Return a patch; `old` and `new` are the owners, of equal length."""
    blocks = [
        (at, new[at : at + BLOCK_BYTES])
        for at in range(0, len(new) if old != new else 0, BLOCK_BYTES)
        if old[at : at + BLOCK_BYTES] != new[at : at + BLOCK_BYTES]
    ]
    encoded: bytes = msgpack.packb([head.encode(), size, seats, blocks])
    return encoded


def apply_patch(base: ClusterMap | None, patch: bytes) -> ClusterMap:
    """Return the part that a patch makes of `base`.

    Raises:
        ProtocolError: the result would not be a valid part. No other exception is raised.
    """
    try:
        encoded, size, seats, blocks = msgpack.unpackb(patch)
        head = ClusterMap.decode(encoded)
        if base is None or base.cluster_id != head.cluster_id:
            raise ValueError("the client has no map of that cluster")
        (table,) = base.tables
        servers = _seated(base.servers, size, dict(zip(seats, head.servers, strict=True)))
        owners = _overwritten(table.owners, blocks)
        if not owners or not are_owners_below(owners, size):
            raise ValueError("the owner of a slot is unknown")
    except (ValueError, TypeError, LookupError) as exc:
        raise ProtocolError(f"a patch of the map does not fit: {exc!r}") from exc
    table = ServiceTable(table.services, tuple(range(size)), owners)
    return replace(head, servers=servers, tables=(table,))


def _seated(
    old: tuple[ServerEntry, ...], size: int, changes: dict[int, ServerEntry]
) -> tuple[ServerEntry, ...]:
    if not 0 < size <= SERVERS_MAX:
        raise ValueError(f"{size} servers")
    servers = [*old[:size], *(changes[seat] for seat in range(len(old), size))]
    for seat, entry in changes.items():
        servers[seat] = entry
    if len({entry.address for entry in servers}) != size:
        raise ValueError("a server has two seats")
    return tuple(servers)


def _overwritten(old: bytes, blocks: Any) -> bytes:
    owners = memoryview(bytearray(old))  # it refuses a block that would change the length
    for at, block in blocks:
        owners[at : at + len(block)] = block
    return bytes(owners)
