"""Assign the slots of a service to its servers.

A service has a table of slots (virtual nodes); clients hash a key to a slot, and call its owner.

Each server owns as many slots as its weight asks for, and few slots change their owner from one map
to the next. For each slot, consistent hashing ranks the servers. The slots of a removed server go
to the next servers of their rankings that own too few. Besides, at most a small share of the slots
moves per map, from servers that own too many. A server that has given slots away for a while
(`Loan`) gets those back before any others.
"""

import heapq
import struct
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice

from libevrpc.balancing.slots import SLOTS_MAX, SlotRing, slot_ring

SLOTS_MIN = 512
SLOTS_USUAL = 4096
SLOTS_MANY = 16384
SLOTS_PER_MEMBER = 128
"""Slots for each server, up to SLOTS_USUAL in all. The shares of equal servers differ by 1 % at
most, and a thousand services with three servers each still fit into one map."""
MEMBERS_OF_USUAL_SLOTS = 250
"""A table of more servers has SLOTS_MANY slots."""
RANK_WALK_MAX = 8
"""Servers of a slot's ranking that are tried before the slot goes to the one that lacks most."""


@dataclass(frozen=True, slots=True)
class Assigned:
    """The owner of each slot: two bytes in `owners`, little-endian, that index `addresses`.

    Attributes:
        settled: it is known that the same weights would move no further slot.
        repaid: the lenders have taken back all that they may. Due loans must end then, or a lender
            with too many slots would give away and take back the same ones for ever.
    """

    addresses: tuple[str, ...]
    owners: bytes
    settled: bool = field(default=False, compare=False)
    repaid: bool = field(default=True, compare=False)

    def slots_by_owner(self) -> dict[str, list[int]]:
        """Return the slots of each server, by its address."""
        found: dict[str, list[int]] = {address: [] for address in self.addresses}
        for slot, (owner,) in enumerate(struct.iter_unpack("<H", self.owners)):
            found[self.addresses[owner]].append(slot)
        return found

    def count_by_owner(self) -> Counter[str]:
        """Return the number of slots of each server that has any."""
        seats = struct.unpack(f"<{len(self.owners) // 2}H", self.owners)
        return Counter(map(self.addresses.__getitem__, seats))


@dataclass(frozen=True, slots=True)
class Loan:
    """The slots that a server owned before it was drained or lost weight.

    Attributes:
        slots: their numbers in a table of `table_size` slots.
        due: the server has its whole weight again.
    """

    slots: tuple[int, ...]
    table_size: int
    due: bool = False

    def slots_in(self, table_size: int) -> Sequence[int]:
        """Return the slots of the same keys in a table that may have grown."""
        if table_size == self.table_size:
            return self.slots
        starts = range(0, table_size, self.table_size)
        return [start + slot for start in starts for slot in self.slots]


@dataclass(frozen=True, slots=True)
class AssignmentPolicy:
    """How readily slots move to another server. Immutable.

    Attributes:
        band: 0..1; a server keeps its slots while their number differs from its quota by at most
            this share. With equal weights the band is 0, since nothing was measured.
        moved_share_max: 0..1, share of all slots that may move in a round. The slots of removed
            servers do not count.
    """

    band: float = 0.05
    moved_share_max: float = 0.02


USUAL_POLICY = AssignmentPolicy()


def slots_for(members: int, previous_slots: int = 0) -> int:
    """Return the size of a table of `members` servers; tables grow and never shrink."""
    wanted = SLOTS_MIN if members <= MEMBERS_OF_USUAL_SLOTS else SLOTS_MANY
    while wanted < min(SLOTS_USUAL, SLOTS_PER_MEMBER * members):
        wanted *= 2
    return min(SLOTS_MAX, max(wanted, previous_slots))


def assign(
    previous: Assigned | None,
    weights: Mapping[str, float],
    policy: AssignmentPolicy = USUAL_POLICY,
    loans: Mapping[str, Loan] | None = None,
    slots: int = 0,
) -> Assigned:
    """Compute the next table; equal arguments give equal tables on every center.

    Args:
        previous: the table of the last round; None at first.
        weights: by address of each server. A server of weight 0 loses its slots within
            `moved_share_max` per round, one that is missing loses them at once. If all weights are
            0 they count as equal.
        policy: see `AssignmentPolicy`.
        loans: by the address of the lender, the oldest first.
        slots: the size of the table, at least that of `previous`; 0: see `slots_for`.

    Returns:
        A table over the addresses in their order; empty without any.
    """
    if not weights:
        return Assigned((), b"")
    addresses = tuple(sorted(weights))
    shares = [weights[address] for address in addresses]
    if not any(shares):
        shares = [1.0] * len(shares)
    slots = slots or slots_for(len(addresses), len(previous.owners) // 2 if previous else 0)
    owners = _inherited(previous, addresses, slots)
    table = _Table(owners, _quotas(shares, slots))
    band = policy.band if len(set(shares)) > 1 else 0.0
    moves = int(slots * policy.moved_share_max)
    if table.unowned:
        table.assign_unowned(slot_ring(addresses, shares))
    if loans:
        index_of = {address: index for index, address in enumerate(addresses)}
        lent = {index_of[each]: loan for each, loan in loans.items() if each in index_of}
        for slot, taker in islice(table.moves_of_loans(lent, band), moves):
            table.move(slot, taker)
            moves -= 1
    if any(table.outside(band)):
        table.rebalance(slot_ring(addresses, shares), band, moves)
    settled = not loans and not any(table.outside(band))
    return Assigned(addresses, _packed(table.owners), settled, repaid=moves > 0)


def _packed(owners: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(owners)}H", *owners)


_NO_OWNER = -1


def _inherited(previous: Assigned | None, addresses: tuple[str, ...], slots: int) -> list[int]:
    """Return the owner of each slot as of the last round; _NO_OWNER where it was removed."""
    if previous is None or not previous.owners:
        return [_NO_OWNER] * slots
    count = len(previous.owners) // 2
    before = struct.unpack(f"<{count}H", previous.owners)
    if previous.addresses == addresses:
        owners = list(before)
    else:
        index_of = {address: index for index, address in enumerate(addresses)}
        now = [index_of.get(address, _NO_OWNER) for address in previous.addresses]
        owners = [now[owner] for owner in before]
    # A slot number is the low bits of a hash, so a table of twice the size repeats the old one.
    return owners * (slots // count)


def _quotas(weights: Sequence[float], slots: int) -> list[int]:
    """Return how many slots each weight asks for; the largest remainders are rounded up."""
    total = sum(weights)
    exact = [slots * weight / total for weight in weights]
    quotas = [int(share) for share in exact]
    by_remainder = sorted(
        range(len(exact)), key=lambda index: (quotas[index] - exact[index], index)
    )
    for index in by_remainder[: slots - sum(quotas)]:
        quotas[index] += 1
    return quotas


class _Table:
    """The owners of all slots while one round changes them; `unowned` had none before it."""

    def __init__(self, owners: list[int], quotas: list[int]) -> None:
        self.owners = owners
        self.quotas = quotas
        counts = Counter(owners)
        self.unowned = counts[_NO_OWNER]
        self.counts = [counts[index] for index in range(len(quotas))]

    def outside(self, band: float) -> list[bool]:
        """Return for each server whether its slots differ from its quota by more than the band."""
        pairs = zip(self.counts, self.quotas, strict=True)
        return [abs(count - quota) > band * quota for count, quota in pairs]

    def assign_unowned(self, ring: SlotRing) -> None:
        """Assign each free slot to the first server of its ranking that owns too few."""
        counts, quotas = self.counts, self.quotas
        lacking = [
            (count - quota, index)
            for index, (quota, count) in enumerate(zip(quotas, counts, strict=True))
            if count < quota
        ]
        heapq.heapify(lacking)
        slot = 0
        for _ in range(self.unowned):
            slot = self.owners.index(_NO_OWNER, slot)
            taker = self._ranked_with_room(slot, ring)
            if taker == _NO_OWNER:
                taker = self._largest_lack(lacking)
            self.owners[slot] = taker
            counts[taker] += 1

    def _ranked_with_room(self, slot: int, ring: SlotRing) -> int:
        first = ring.first(slot)
        if self.counts[first] < self.quotas[first]:
            return first
        for index in islice(ring.walk(slot), RANK_WALK_MAX):
            if self.counts[index] < self.quotas[index]:
                return index
        return _NO_OWNER

    def _largest_lack(self, lacking: list[tuple[int, int]]) -> int:
        """Return the server that lacks most slots, from a heap of (-slots, server).

        Slots that were assigned by ranking are not in the heap yet, so its top is corrected first.
        It is never empty: the quotas add up to the number of slots.
        """
        while True:
            noted, index = lacking[0]
            lack = self.quotas[index] - self.counts[index]
            if lack <= 0:
                heapq.heappop(lacking)
            elif -noted != lack:
                heapq.heapreplace(lacking, (-lack, index))
            else:
                return index

    def move(self, slot: int, taker: int) -> None:
        """Give a slot to another server."""
        self.counts[self.owners[slot]] -= 1
        self.counts[taker] += 1
        self.owners[slot] = taker

    def moves_of_loans(self, loans: Mapping[int, Loan], band: float) -> Iterator[tuple[int, int]]:
        """Yield lent slots and their next owners. The caller makes each move before the next.

        Lenders take their slots back as their weights allow. If they need more, they take those
        of other lenders, so that the remaining servers keep their own.
        """
        counts, quotas, owners = self.counts, self.quotas, self.owners
        taken: set[int] = set()
        still_lent: dict[int, None] = {}
        for lender, loan in loans.items():
            slots = [slot for slot in loan.slots_in(len(owners)) if slot not in taken]
            takes_all = loan.due and len(slots) <= quotas[lender] * (1.0 + band) + 1
            for slot in slots:
                owner = owners[slot]
                evens_out = counts[lender] < quotas[lender] and counts[owner] > quotas[owner]
                if owner != lender and (takes_all or evens_out):
                    yield slot, lender
                if owners[slot] == lender:
                    taken.add(slot)
                else:
                    still_lent[slot] = None
        outside = self.outside(band)
        takers = [each for each in loans if outside[each] and counts[each] < quotas[each]]
        for slot in still_lent:
            if takers and slot not in taken and counts[owners[slot]] > quotas[owners[slot]]:
                yield slot, takers[-1]
                if counts[takers[-1]] == quotas[takers[-1]]:
                    takers.pop()

    def rebalance(self, ring: SlotRing, band: float, moves_max: int) -> None:
        """Move up to `moves_max` slots from servers with too many to servers with too few.

        Slots move as long as one of the two servers is outside the band. That one is brought to its
        quota, over several rounds if need be; a server inside the band only serves as the other
        side.
        """
        excess = [count - quota for count, quota in zip(self.counts, self.quotas, strict=True)]
        outside = self.outside(band)

        def rank(index: int) -> tuple[bool, float, int]:
            return (not outside[index], -abs(excess[index]) / (self.quotas[index] or 0.5), index)

        donors = [rank(index) for index, over in enumerate(excess) if over > 0]
        takers = [rank(index) for index, over in enumerate(excess) if over < 0]
        heapq.heapify(donors)
        heapq.heapify(takers)
        stock = _Stock(self.owners, ring)
        for _ in range(moves_max):
            if not donors or (donors[0][0] and takers[0][0]):
                return
            donor, taker = donors[0][2], takers[0][2]
            self.move(stock.pop(donor, taker), taker)
            excess[donor] -= 1
            excess[taker] += 1
            for heap, index in ((donors, donor), (takers, taker)):
                if excess[index]:
                    heapq.heapreplace(heap, rank(index))
                else:
                    heapq.heappop(heap)


class _Stock:
    """Chooses the slots that move. The caller makes each move in `owners` before the next."""

    def __init__(self, owners: list[int], ring: SlotRing) -> None:
        self._owners = owners
        self._ring = ring
        self._wanted: dict[int, dict[int, list[int]]] = {}  # by taker and donor
        self._spare: dict[int, list[int]] = {}  # by donor; it gives the last one first
        self._owned: defaultdict[int, list[int]] = defaultdict(list)

    def pop(self, donor: int, taker: int) -> int:
        """Take a slot of `donor` that ranks `taker` first; else one that ranks another first."""
        if taker not in self._wanted:
            by_owner = self._wanted[taker] = {}
            for slot in self._ring.ranking_first(taker, len(self._owners)):
                by_owner.setdefault(self._owners[slot], []).append(slot)
        while True:
            slot = (self._wanted[taker].get(donor) or self._spare_of(donor)).pop()
            if self._owners[slot] == donor:
                return slot

    def _spare_of(self, donor: int) -> list[int]:
        if not self._owned:
            for slot, owner in enumerate(self._owners):
                self._owned[owner].append(slot)
        if donor not in self._spare:
            best = set(self._ring.ranking_first(donor, len(self._owners)))
            self._spare[donor] = sorted(self._owned[donor], key=best.__contains__, reverse=True)
        return self._spare[donor]
