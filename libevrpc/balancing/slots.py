"""Slot tables: which member of a service owns a virtual node (slot), and its backups in order.

A key's slot is ``crc32(key) & (slots - 1)``. The leader of the centers assigns an owner to each
slot (see ``center.core.assignment``). The order of the backups is a consistent hash, which every
client computes for itself.
"""

import math
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import chain, repeat
from typing import Protocol
from zlib import crc32

SLOTS_MAX = 1 << 16
"""Largest slot table; a slot takes two bytes of every cluster map."""
KEY_SLOTS = 4096
"""Slots of a service with a declared key. Holds name slots, so their number never changes."""

MEMBERS_MAX = 1 << 14
"""Most members of one table; an owner is an unsigned 16-bit index."""
POINTS_PER_MEMBER = 16
"""Ring points of a member of weight 1."""
RING_WEIGHT_STEPS = 3
"""A ring weight is a power of two in 2**-3..2**3: weights that drift a little keep the ring."""
MEMBERS_KEPT_MAX = MEMBERS_MAX
"""Members whose ring points a process caches, 300 bytes for each, so that a changed ring costs
little more than its new points. When full, the cache is cleared."""
POINT_BYTES = 8
SORTED_AT_ONCE_MAX = 1 << 14
"""Points that are sorted together: while they are Python's integers, each takes 40 bytes."""
SLOTS_PER_CHUNK = 512
"""Slots whose points are hashed together. The cache of all slots takes half a megabyte."""
RINGS_KEPT_MAX = 16
"""Rings that a process caches; the least recently used one is dropped."""
MEMBERS_OF_LARGE_RING = 1024
"""A ring with more members has half the points for each, and only LARGE_RINGS_KEPT_MAX of them are
cached: one with ten thousand members takes 2 MB."""
LARGE_RINGS_KEPT_MAX = 1
_POINT_BITS = 64
_INDEX_BITS = 16
"""A point and the index of its member are sorted as one number."""


def _hashed(texts: Iterable[str]) -> array[int]:
    """Return a point of the ring, 64 bits, for each text."""
    from hashlib import blake2b  # imported here, since OpenSSL comes with it: 4 MB

    return array(
        "Q",
        [
            int.from_bytes(blake2b(each.encode(), digest_size=POINT_BYTES).digest(), "big")
            for each in texts
        ],
    )


_points_by_name: dict[str, bytes] = {}  # any thread: each access is atomic


def _points_of(name: str, count: int) -> bytes:
    """Return the first points of a member, 8 bytes each, the same as those of `uhashring`."""
    points = _points_by_name.get(name, b"")
    if len(points) < POINT_BYTES * count:
        points = _hashed(f"{name}-{number}" for number in range(count)).tobytes()
        if len(_points_by_name) >= MEMBERS_KEPT_MAX:
            _points_by_name.clear()
        _points_by_name[name] = points
    return points[: POINT_BYTES * count]


@lru_cache(maxsize=SLOTS_MAX // SLOTS_PER_CHUNK)
def _points_of_slots(chunk: int) -> array[int]:
    """Return the points of SLOTS_PER_CHUNK slots: where their search for an owner begins."""
    begin = chunk * SLOTS_PER_CHUNK
    return _hashed(f"slot {begin + each}" for each in range(SLOTS_PER_CHUNK))


@lru_cache(maxsize=SLOTS_MAX.bit_length())
def _slots_around_ring(slots: int) -> tuple[array[int], array[int]]:
    """Return the slots of a table in the order of their points, and those points."""
    chunks = range(math.ceil(slots / SLOTS_PER_CHUNK))
    points = array("Q", chain.from_iterable(map(_points_of_slots, chunks)))
    order = array("H", sorted(range(slots), key=points.__getitem__))
    return order, array("Q", map(points.__getitem__, order))


def _points_for(weight: float, points: int) -> int:
    """Return how many points a member of `weight` has, where one of weight 1 has `points`."""
    if weight <= 0.0:
        step = -RING_WEIGHT_STEPS
    else:
        step = max(-RING_WEIGHT_STEPS, min(RING_WEIGHT_STEPS, round(math.log2(weight))))
    return int(points * 2.0**step)


class SlotRing:
    """The consistent-hash order of named members for each slot. Immutable, any thread.

    It gives the same order as `uhashring` and takes a tenth of its memory: two arrays, the sorted
    points and their owners.
    """

    __slots__ = ("_names", "_owners", "_places", "points")

    def __init__(self, names: Sequence[str], counts: Sequence[int]) -> None:
        """Build the ring of distinct `names`, with `counts[i]` points for `names[i]`."""
        self._names = names
        self._places: dict[str, array[int]] | None = None
        points = array("Q")
        owners = array("H")
        for index, (name, count) in enumerate(zip(names, counts, strict=True)):
            points.frombytes(_points_of(name, count))
            owners.extend(repeat(index, count))
        self.points = array("Q")
        self._owners = array("H")
        parts = len(points) // SORTED_AT_ONCE_MAX + 1
        for part in range(parts):
            pairs = sorted(
                point << _INDEX_BITS | owner
                for point, owner in zip(points, owners, strict=True)
                if parts == 1 or point * parts >> _POINT_BITS == part
            )
            self.points.fromlist([each >> _INDEX_BITS for each in pairs])
            self._owners.fromlist([each & (1 << _INDEX_BITS) - 1 for each in pairs])

    def start_of(self, slot: int) -> int:
        """Return the index of the first point behind that of `slot`."""
        chunk, at = divmod(slot, SLOTS_PER_CHUNK)
        start = bisect_right(self.points, _points_of_slots(chunk)[at])
        return start if start < len(self.points) else 0

    def name_at(self, place: int) -> str:
        """Return the member that has the point with the index `place`."""
        return self._names[self._owners[place]]

    def places(self) -> Mapping[str, Sequence[int]]:
        """Return the indexes of each member's points, which are computed at the first call."""
        if self._places is None:
            places = {name: array("I") for name in self._names}
            for place, owner in enumerate(self._owners):
                places[self._names[owner]].append(place)
            self._places = places
        return self._places

    def walk(self, slot: int) -> Iterator[int]:
        """Yield the indexes of all members, the best for `slot` first."""
        start = self.start_of(slot)
        left = len(self._names)
        seen = bytearray(left)
        for owner in chain(self._owners[start:], self._owners[:start]):
            if not seen[owner]:
                seen[owner] = 1
                yield owner
                left -= 1
                if not left:
                    return

    def first(self, slot: int) -> int:
        """Return the best member for `slot` (0..SLOTS_MAX - 1); the ring must not be empty."""
        return self._owners[self.start_of(slot)]

    def ranking_first(self, member: int, slots: int) -> array[int]:
        """Return the slots of a table whose best member this is, without looking at the others."""
        order, points = _slots_around_ring(slots)
        found = array("H")
        for place in self.places()[self._names[member]]:
            start = bisect_left(points, self.points[place - 1])
            end = bisect_left(points, self.points[place])
            if place:
                found += order[start:end]
            else:  # The arc before the first point wraps around the ring.
                found += order[start:] + order[:end]
        return found


_ring_of = lru_cache(maxsize=RINGS_KEPT_MAX)(SlotRing)
_large_ring_of = lru_cache(maxsize=LARGE_RINGS_KEPT_MAX)(SlotRing)


def slot_ring(names: Sequence[str], weights: Sequence[float]) -> SlotRing:
    """Return the ring of distinct `names` with `weights`; equal arguments share one ring.

    Weights are rounded to powers of two, so that small changes of load leave the ring as it is. A
    member of weight 1 gets POINTS_PER_MEMBER ring points, and half as many in a large ring.
    """
    if len(names) <= MEMBERS_OF_LARGE_RING:
        cached, points = _ring_of, POINTS_PER_MEMBER
    else:
        cached, points = _large_ring_of, POINTS_PER_MEMBER // 2
    return cached(tuple(names), tuple(_points_for(weight, points) for weight in weights))


def unweighted_ring(names: Sequence[str]) -> SlotRing:
    """Return the ring in which each name has POINTS_PER_MEMBER points, however many there are."""
    cached = _ring_of if len(names) <= MEMBERS_OF_LARGE_RING else _large_ring_of
    return cached(tuple(names), (POINTS_PER_MEMBER,) * len(names))


def slots_of_client(client_id: str, count: int, slots: int) -> tuple[int, ...]:
    """Return the `count` distinct slots that belong to one client, the same on every center.

    Args:
        client_id: any text that stays the same for the life of the client.
        count: 0 or more; at most `slots` are returned.
        slots: size of the table, a power of two.
    """
    chosen: dict[int, None] = {}
    turn = 0
    while len(chosen) < min(count, slots):
        [point] = _hashed([f"{client_id} {turn}"])
        chosen[point & (slots - 1)] = None
        turn += 1
    return tuple(chosen)


def are_owners_below(owners: bytes, members: int) -> bool:
    """Return whether all owners, of two bytes each and little-endian, are below `members`.

    It works on whole columns of bytes, which is far quicker than looking at each owner.
    """
    high, low = divmod(members, 256)
    highs = owners[1::2]
    if highs.translate(None, bytes(range(high + 1))):
        return False
    has_that_high = highs.translate(bytes(high).ljust(256, b"\1"))
    reaches_low = owners[0::2].translate(bytes(low).ljust(256, b"\1"))
    return not int.from_bytes(has_that_high, "big") & int.from_bytes(reaches_low, "big")


class Member(Protocol):
    """A member of a slot table, such as an `Endpoint`."""

    @property
    def address(self) -> str:
        """The member's name, which no other member of its table has."""

    @property
    def weight(self) -> float:
        """The weight of the member on the ring that orders the backups."""


class SlotTable[AnyMember: Member]:
    """The owner of each slot of one service, and the backups of the owner. Any thread."""

    __slots__ = ("_mask", "_owners", "_ring", "members")

    def __init__(self, members: Sequence[AnyMember], owners: bytes) -> None:
        """Store the table that a center has assigned.

        Args:
            members: 1..MEMBERS_MAX of them, with distinct addresses.
            owners: for each slot an index into `members`, two bytes, little-endian; the number of
                slots is a power of two up to SLOTS_MAX.

        Raises:
            ValueError: `owners` does not fit these rules.
        """
        self.members = tuple(members)
        if not 0 < len(self.members) <= MEMBERS_MAX:
            raise ValueError(f"{len(self.members)} members: must be 1..{MEMBERS_MAX}")
        self._ring: SlotRing | None = None
        slots, odd = divmod(len(owners), 2)
        is_power_of_two = slots.bit_count() == 1
        if odd or not is_power_of_two or slots > SLOTS_MAX:
            raise ValueError(f"{len(owners)} bytes of owners are not a power of two of slots")
        self._owners = array("H", owners)
        if sys.byteorder == "big":  # pragma: no cover
            self._owners.byteswap()
        if not are_owners_below(owners, len(self.members)):
            raise ValueError(f"owner {max(self._owners)} of {len(self.members)} members")
        self._mask = slots - 1

    def ring(self) -> SlotRing:
        """Return the ring that orders the backups."""
        if self._ring is None:
            self._ring = slot_ring(
                [member.address for member in self.members],
                [member.weight for member in self.members],
            )
        return self._ring

    def __len__(self) -> int:
        return self._mask + 1

    def slot_of(self, key: bytes | str) -> int:
        """Return the slot of `key`; text is encoded as UTF-8."""
        return crc32(key.encode() if isinstance(key, str) else key) & self._mask

    def owner(self, slot: int) -> AnyMember:
        """Return the member that owns `slot` (0..len - 1)."""
        return self.members[self._owners[slot]]

    def owner_of(self, key: bytes) -> AnyMember:
        """Return the member that owns the slot of `key`."""
        return self.members[self._owners[crc32(key) & self._mask]]
