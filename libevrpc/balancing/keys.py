"""The order in which the calls with one key try endpoints.

An order skips the endpoints that are not marked as usable, without looking at each of them. Marks
do not change the order of the others, so all clients agree on a key's substitute.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from heapq import heapify, heappop, heappush
from struct import Struct

from libevrpc.balancing.slots import SlotRing, SlotTable, unweighted_ring
from libevrpc.net.addresses import Endpoint

KEY_POINTS = 12
"""Ring points of a key in `EvenOrder`. With k of them, the busiest of equal servers gets about
k / (k - 1) times the mean. All clients must use the same number."""
BAND_FACTOR = 16
"""The weights in one band of `EvenOrder` differ by less than this factor."""
_KEY_HASH = Struct(f">{KEY_POINTS}Q")
_RING_SIZE = 1 << 64
_LOWEST_SCORE = 0
"""The first field of a search in `EvenOrder`. Each call makes many searches, so they are tuples."""


class OwnedKey(bytes):
    """A declared key that may not spill. Only a failed connection leads its call to a substitute.

    With centers, that substitute forwards the call to the owner.
    """

    __slots__ = ()


class _Marks:
    """Holds a byte for each point of a ring, which is 1 if the point's member is marked."""

    __slots__ = ("_marks", "_places")

    def __init__(self, ring: SlotRing) -> None:
        self._marks = bytearray(len(ring.points))
        self._places = ring.places()

    def set(self, address: str, marked: bool) -> None:
        """Mark or unmark all points of a member."""
        marks = self._marks
        for place in self._places.get(address, ()):
            marks[place] = marked

    def next_from(self, start: int) -> int:
        """Return the index of the first marked point from `start` on around the ring, or -1."""
        place = self._marks.find(1, start)
        return place if place >= 0 else self._marks.find(1)


class SlotOrder:
    """Orders endpoints as `SlotTable.ranking` does."""

    def __init__(self, slots: SlotTable[Endpoint]) -> None:
        self._slots = slots
        self._ring = slots.ring()
        self._marks = _Marks(self._ring)

    def mark(self, endpoint: Endpoint, usable: bool) -> None:
        """Include an endpoint in `addresses`, or leave it out, as it is at first."""
        self._marks.set(endpoint.address, usable)

    def addresses(self, key: bytes) -> Iterator[str]:
        """Yield the key's owner, usable or not, then its usable backups, with repetitions."""
        slots = self._slots
        ring = self._ring
        slot = slots.slot_of(key)
        yield slots.owner(slot).address
        first = self._marks.next_from(ring.start_of(slot))
        place = first
        while place >= 0:
            yield ring.name_at(place)
            place = self._marks.next_from(place + 1)
            if place == first:
                return


class EvenOrder:
    """Orders endpoints by multi-probe consistent hashing, which needs no table of slots.

    A key has several points on the ring. An endpoint's score is the shortest distance from one of
    them to one of its own, divided by its weight, and the lowest score comes first. The winning
    distance is much shorter than most gaps of the ring, so uneven gaps hardly matter. A score does
    not depend on other endpoints, so keys move only to or from an endpoint that changes.
    """

    def __init__(self, endpoints: Sequence[Endpoint]) -> None:
        from hashlib import shake_128  # imported here, since OpenSSL comes with it: 4 MB

        self._hash = shake_128
        self._weights = {each.address: each.weight for each in endpoints}
        self._heaviest = max(self._weights.values())
        self._ring = unweighted_ring(sorted(self._weights))
        # A search must go on while a heavier endpoint could still win. Bands of similar weights
        # are searched apart, so that one very heavy endpoint does not make every search long.
        self._bands: dict[float, _Marks] = {}  # by the upper bound of their weights

    def mark(self, endpoint: Endpoint, usable: bool) -> None:
        """Include an endpoint in `addresses`, or leave it out, as it is at first."""
        if not endpoint.weight:
            return
        bound = self._heaviest
        while bound / BAND_FACTOR >= endpoint.weight:
            bound /= BAND_FACTOR
        if bound not in self._bands:
            self._bands[bound] = _Marks(self._ring)
        self._bands[bound].set(endpoint.address, usable)

    def addresses(self, key: bytes) -> Iterator[str]:
        """Yield the usable endpoints by their scores for the key, with repetitions."""
        points = self._ring.points
        # A search goes around the ring from each point of the key, in each band. The heap orders
        # the searches by the lowest score that they can still find.
        searches = []
        for origin in _KEY_HASH.unpack(self._hash(key).digest(_KEY_HASH.size)):
            start = bisect_left(points, origin)
            for bound, marks in self._bands.items():
                place = marks.next_from(start)
                if place >= 0:
                    distance = (points[place] - origin) % _RING_SIZE
                    searches.append((distance / bound, distance, place, origin, bound))
        heapify(searches)

        found: list[tuple[float, str]] = []
        while searches:
            _, distance, place, origin, bound = heappop(searches)
            address = self._ring.name_at(place)
            heappush(found, (distance / self._weights[address], address))
            place = self._bands[bound].next_from(place + 1)
            further = (points[place] - origin) % _RING_SIZE
            if further > distance:  # otherwise this search has gone around the whole ring
                heappush(searches, (further / bound, further, place, origin, bound))
            while found:
                score, address = found[0]
                if searches and searches[0][_LOWEST_SCORE] < score:
                    break
                heappop(found)
                yield address
