"""Find the share of keys that have another owner in the next version of a table."""

from array import array
from collections.abc import Iterator, Sequence
from itertools import islice
from operator import ne
from sys import byteorder

from center.core.map_patch import OWNER, Table

SEATS_SEARCHED_MAX = 16
"""If more seats have another member, looking at each slot is quicker than searching for theirs."""
SLOTS_COMPARED_MAX = 4096
"""A table of up to this size is compared slot by slot, since a change moves many of them."""
_BLOCK = 128


def moved_share(was: Table, now: Table) -> float:
    """Return the share of the slots whose owner has another address."""
    if was == now or not (was.owners and now.owners):
        return 0.0
    size = max(len(was.owners), len(now.owners)) // OWNER.size
    if was.members == now.members and len(was.owners) == len(now.owners):
        differing = int.from_bytes(was.owners) ^ int.from_bytes(now.owners)
        low_bytes = (differing | differing >> 8).to_bytes(len(now.owners))[1::2]
        return (size - low_bytes.count(0)) / size
    old, new = _seats_of(was, size), _seats_of(now, size)
    reseated = list(islice(_differences(was.members, now.members), SEATS_SEARCHED_MAX + 1))
    is_edit = len(was.owners) == len(now.owners) and len(reseated) <= SEATS_SEARCHED_MAX
    if is_edit and size > SLOTS_COMPARED_MAX:
        slots = set(_differences(old, new)).union(*(slots_of(was.owners, e) for e in reseated))
        old, new = [old[each] for each in slots], [new[each] for each in slots]
    owners = map(was.members.__getitem__, old), map(now.members.__getitem__, new)
    moved: int = sum(map(ne, *owners, strict=False))
    return moved / size


def slots_of(owners: bytes, seat: int) -> Iterator[int]:
    """Yield the slots of a seat. Searching bytes is far quicker than looking at each owner."""
    wanted = OWNER.pack(seat)
    at = owners.find(wanted)
    while at >= 0:
        if at % OWNER.size == 0:
            yield at // OWNER.size
        at = owners.find(wanted, at + 1)


def _seats_of(table: Table, size: int) -> Sequence[int]:
    """Return the owners of `size` slots. A slot is the low bits of a hash, so they repeat."""
    seats = array("H", table.owners)
    if byteorder == "big":
        seats.byteswap()
    return seats * (size // len(seats))


def _differences(old: Sequence[object], new: Sequence[object]) -> Iterator[int]:
    """Yield the common positions at which two sequences differ, skipping equal blocks."""
    size = min(len(old), len(new))
    for start in range(0, size, _BLOCK):
        end = min(size, start + _BLOCK)
        if old[start:end] != new[start:end]:
            yield from (at for at in range(start, end) if old[at] != new[at])
