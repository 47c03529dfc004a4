"""Which server serves each slot of a service with a declared key, and how it is handed over. Pure.

A server reports a `Claim`, and the leader answers with a `Grant` in that server's row of the map.
Both travel as reserved tags, so the map keeps its format. A set of slots is an int with a bit for
each slot. `next_grants` is the leader's part of these rules, and `Owner` is the server's:

1. The map that moves a slot also names its former owner as its *holder*. A slot that moves again
   keeps its first holder.
2. The holder serves the slot until its turn has come. Then it starts no further call, lets the
   others end, and saves. Its claim names the hold that it has seen and the slots that are still
   busy. A claim describes a state, so it may be lost or repeated.
3. The leader clears the holds that a claim covers, and all holds of a server that it has removed.
4. A server begins to serve a slot if a committed map names it as the owner, names no holder, and
   has a grant for its own session.
5. A grant has a *joining stamp*. A server whose stamp changes was removed in between, even if it
   has not seen that map. It drops its state unsaved, and begins a new session.

Holds are in the map, so they survive elections. Nobody else serves a slot until its holder has
answered, so a server may skip any map.
"""

import binascii
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple
from uuid import UUID

from libevrpc.balancing.slots import KEY_SLOTS, SlotTable
from libevrpc.balancing.tags import CLAIM, GRANT, key_types_in, refused_services
from libevrpc.cluster.clustermap import ClusterMap

_NUMBER, _SLOTS = "([0-9]{1,18})", "([A-Za-z0-9+/]{0,684}={0,2})"
_FACTOR = f"(?:/{_NUMBER})?"
_CLAIM = re.compile(f"{CLAIM}(\\w+):([01]):{_NUMBER}:{_SLOTS}:(.+)")
_GRANT = re.compile(f"{GRANT}(\\w+):([01]):{_NUMBER}:{_NUMBER}:{_NUMBER}{_FACTOR}:{_SLOTS}:(.+)")

USUAL_FACTOR = 1_000_000
"""The `Grant.factor` of all servers until the load has moved slots."""


@dataclass(frozen=True, slots=True)
class Claim:
    """What a server reports for one service.

    Attributes:
        session: drawn anew when the server begins to offer the service, or drops its state.
        wanted: False once the server gives up its slots, because it stops or is not ready.
        hold: the `Grant.hold` that it has seen last.
        busy: the slots that it has yet to release.
    """

    session: str
    wanted: bool = True
    hold: int = 0
    busy: int = 0

    def tag(self, service: str) -> str:
        """Return the tag for a report."""
        return f"{CLAIM}{self.session}:{self.wanted:d}:{self.hold}:{_text_of(self.busy)}:{service}"


@dataclass(frozen=True, slots=True)
class Grant:
    """What the map says about one server of one service. Its numbers are from `next_stamp`.

    Attributes:
        session, wanted: of the server's claim.
        joined: the joining stamp.
        fence: the stamp of the last map that has given it slots.
        hold: the stamp of the last map that has added to `held`.
        held: the slots of which it is the holder.
        factor: its number of slots is in proportion to its weight times this. With 0, it has one
            slot to itself. So a new leader keeps what the last one has moved for the load.
    """

    session: str
    wanted: bool
    joined: int
    fence: int
    hold: int = 0
    held: int = 0
    factor: int = USUAL_FACTOR

    def tag(self, service: str) -> str:
        """Return the tag for the server's row."""
        numbers = f"{self.wanted:d}:{self.joined}:{self.fence}:{self.hold}"
        if self.factor != USUAL_FACTOR:
            numbers += f"/{self.factor}"
        return f"{GRANT}{self.session}:{numbers}:{_text_of(self.held)}:{service}"


def claims_in(tags: Iterable[str]) -> dict[str, Claim]:
    """Return the valid claims among a server's tags, by service."""
    found = filter(None, map(_CLAIM.fullmatch, tags))
    return {
        each[5]: Claim(each[1], each[2] == "1", int(each[3]), _slots_of(each[4])) for each in found
    }


def grants_in(tags: Iterable[str]) -> dict[str, Grant]:
    """Return the valid grants among a server's tags, by service."""
    grants = {}
    for each in filter(None, map(_GRANT.fullmatch, tags)):
        joined, fence, hold = map(int, each.group(3, 4, 5))
        held, factor = _slots_of(each[7]), int(each[6] or USUAL_FACTOR)
        grants[each[8]] = Grant(each[1], each[2] == "1", joined, fence, hold, held, factor)
    return grants


def known_claims(tags: tuple[str, ...]) -> dict[str, Claim]:
    """Return a server's claims. Until it reports to a new leader, its grants stand for them."""
    adopted = {name: Claim(each.session, each.wanted) for name, each in grants_in(tags).items()}
    return adopted | claims_in(tags)


def _text_of(slots: int) -> str:
    data = slots.to_bytes((slots.bit_length() + 7) // 8, "little")
    return binascii.b2a_base64(data, newline=False).decode()


def _slots_of(text: str) -> int:
    """Read what `_text_of` wrote. A damaged text counts as all slots, which releases none."""
    try:
        return int.from_bytes(binascii.a2b_base64(text), "little")
    except binascii.Error:
        return (1 << KEY_SLOTS) - 1


def slots_in(slots: int) -> Iterator[int]:
    """Yield the numbers of a set of slots."""
    return (slot for slot, bit in enumerate(f"{slots:b}"[::-1]) if bit == "1")


class KeyOwner(NamedTuple):
    """The server that a map names for a key, and its state. For operators.

    Attributes:
        key: as the service reads it. A str is in quotes, which show its blanks.
    """

    service: str
    key: str
    slot: int | None
    owner: str
    state: str


def owners_of(cluster: ClusterMap, typed: str, services: Collection[str] = ()) -> list[KeyOwner]:
    """Return the owners of a typed key in these services, or else in all that declare a key.

    A service whose key has several types gets a row for each way to read it.
    """
    owners = []
    for table in cluster.tables:
        rows = [cluster.servers[each] for each in table.members]
        for service in table.services if rows else ():
            types = {each for row in rows for each in key_types_in(row.tags, service)}
            if service not in services if services else not types:
                continue
            slots, keys = SlotTable(rows, table.owners), _read_key(typed, types or {"str"})
            for shown, key in keys.items():
                row = slots.owner_of(key)
                owners.append(
                    KeyOwner(service, shown, slots.slot_of(key), row.address, row.state.name)
                )
            if not keys:
                why = f"its key is of type {' or '.join(sorted(types))}"
                owners.append(KeyOwner(service, repr(typed), None, "", why))
    return sorted(owners, key=lambda each: each[:2])


def _read_key(typed: str, types: Collection[str]) -> dict[str, bytes]:
    """Return each key that a text can stand for, with its bytes; see `call.keys.bytes_of`."""
    keys = {}
    for kind, read in (("int", int), ("UUID", UUID)):
        with suppress(ValueError):
            if kind in types:
                text = str(read(typed.strip()))
                keys[text] = text.encode()
    as_typed = typed.encode(errors="surrogateescape")  # A command's argument need not be text.
    if ("str" in types or "bytes" in types) and as_typed not in keys.values():
        keys[repr(typed)] = as_typed
    return keys


# -- the leader ---------------------------------------------------------------------------------


def next_stamp(highest: int, unix_us: int) -> int:
    """Return the stamp of the next map, given the highest one that the leader knows.

    The clock matters only if the map has lost its grants, as with the centers' disks.
    """
    return max(highest + 1, unix_us)


def next_grants(
    before: Mapping[str, Grant],
    claims: Mapping[str, Claim],
    moves: Mapping[tuple[str, str], int],
    stamp: int,
) -> dict[str, Grant]:
    """Return the grants of one service for the next map, by address.

    Args:
        before: those of the newest map.
        claims: of the servers of the next map.
        moves: the slots that change their owner, by the former owner and the next one.
        stamp: of the next map.
    """
    grants = {}
    for address, claim in claims.items():
        old = before.get(address)
        if old is None or old.session != claim.session:
            grants[address] = Grant(claim.session, claim.wanted, stamp, stamp)
        else:
            held = old.held & claim.busy if claim.hold == old.hold else old.held
            grants[address] = replace(old, wanted=claim.wanted, held=held)
    unserved = _held_by_any(before.values())
    for (giver, taker), slots in moves.items():
        holder = grants.get(giver)
        if holder is not None and holder.joined != stamp and (served := slots & ~unserved):
            grants[giver] = replace(holder, hold=stamp, held=holder.held | served)
        if taker in grants:
            grants[taker] = replace(grants[taker], fence=stamp)
    return grants


def _held_by_any(grants: Iterable[Grant]) -> int:
    held = 0
    for each in grants:
        held |= each.held
    return held


# -- a server -----------------------------------------------------------------------------------


class Change(NamedTuple):
    """What a server must do after a step of its `Owner`.

    Attributes:
        dropped: it was removed, and forgets all keys of the service without saving them.
        closed: it sets the fences of these slots to 0, all at once or in turn. After their calls it
            saves their keys, and passes them to `release`.
    """

    dropped: bool = False
    closed: int = 0


class Owner:
    """Decides which slots of one service a server serves. One thread, or under one lock.

    Args:
        address: under which the server is registered.
        new_session: returns a word that no server has used before.

    Attributes:
        fences: the fence of each slot that the server serves, and 0 for all others.
        closing: the slots that it has to give up, and has not released yet.
        grant: its own in the newest map, if that has one.
        undeclared: the servers that offer the service without declaring its key.
        is_refused: the leader gives it no slots, because the other servers have another database.
    """

    def __init__(self, service: str, address: str, new_session: Callable[[], str]) -> None:
        self.fences = [0] * KEY_SLOTS
        self.closing = 0
        self.grant: Grant | None = None
        self.undeclared: list[str] = []
        self.is_refused = False
        self._service = service
        self._address = address
        self._new_session = new_session
        self._session = ""
        self._wanted = False
        self._has_quit = False
        self._served = 0
        self._owned = 0
        self._held = 0  # by any server
        self._owners: list[str] = []  # by slot; empty unless the leader assigns the slots
        self._grants: dict[str, Grant] = {}

    @property
    def claim(self) -> Claim | None:
        """What to report. While it is None, the server does not offer the service."""
        if not self._session:
            return None
        if self.grant is None or not self.grant.held:
            return Claim(self._session, self._wanted)
        return Claim(self._session, self._wanted, self.grant.hold, self.closing)

    @property
    def served_count(self) -> int:
        """How many slots the server serves."""
        return self._served.bit_count()

    def want(self, wanted: bool) -> Change:
        """Ask for slots, or give them up. They are served until the leader has taken note."""
        self._wanted = wanted and not self._has_quit
        if self._wanted and not self._session:
            self._session = self._new_session()
        return self._update()

    def quit(self) -> Change:
        """Give up all slots for good, without waiting for the leader."""
        self._has_quit = True
        return self.want(False)

    def release(self, slots: int) -> Change:
        """Note that no call runs for these closed slots, and that their keys are saved."""
        for slot in slots_in(self.closing & slots):
            self.fences[slot] = 0
        self.closing &= ~slots
        return self._update()

    def take(self, part: ClusterMap) -> Change:
        """Follow a newer committed map, or the first one of another cluster."""
        table = part.table_of(self._service)
        rows = [] if table is None else [part.servers[each] for each in table.members]
        tags = {row.address: row.tags for row in rows}
        found = {address: grants_in(each).get(self._service) for address, each in tags.items()}
        self._grants = {address: grant for address, grant in found.items() if grant}
        self.undeclared = sorted(found.keys() - self._grants) if self._grants else []
        self._owners = []
        if table is not None and self._grants and len(table.owners) == 2 * KEY_SLOTS:
            seats = zip(table.owners[0::2], table.owners[1::2], strict=True)
            self._owners = [rows[low | high << 8].address for low, high in seats]
        was_owned = self._owned
        self._owned = sum(
            1 << slot for slot, owner in enumerate(self._owners) if owner == self._address
        )
        self._held = _held_by_any(self._grants.values())
        old, new = self.grant, self._grants.get(self._address)
        self.grant = new = new if new is not None and new.session == self._session else None
        self.is_refused = new is not None and self._service in refused_services(tags[self._address])
        if old is None or (new is not None and self._follows(old, new, was_owned)):
            return self._update()
        self._served = self.closing = 0
        self.fences[:] = [0] * KEY_SLOTS
        # Old disks may bring back a grant of this session, with a fence that stores refuse by now.
        self._session, self.grant = self._new_session(), None
        self._update()
        return Change(dropped=True)

    def _follows(self, old: Grant, new: Grant, was_owned: int) -> bool:
        """Return whether the server was not removed, and its slots have moved by the rules.

        They have not if the centers were restored from old disks. The leader cannot tell that from
        an invented stamp of a client, so only the servers judge it.
        """
        taken = (self._served | self.closing) & ~(self._owned & ~self._held | new.held)
        fence_min = old.fence + bool(self._owned & ~was_owned)
        return new.joined == old.joined and not taken and new.fence >= fence_min

    def _update(self) -> Change:
        """Open and close slots as the map says; end the session once all are given up."""
        grant = self.grant
        may_serve = grant is not None and grant.wanted and not self._has_quit
        granted = self._owned & ~self._held if may_serve else 0
        closed = self._served & ~granted
        opened = granted & ~self._served & ~self.closing
        if grant is not None:
            for slot in slots_in(opened):
                self.fences[slot] = grant.fence
        self._served ^= closed | opened
        self.closing |= closed
        if not (self._wanted or may_serve or self.closing):
            self._session = ""
            self.grant = None
        return Change(closed=closed)

    def other_owner(self, slot: int, sent_fence: int = 0) -> tuple[str, int] | None:
        """Return the address and fence of the server to which a call is forwarded; None: it waits.

        `sent_fence` came with a call that was forwarded here. Each move raises the new owner's
        fence, so the map with the larger one is the newer, and a call cannot go round in circles.
        """
        owner = self._owners[slot] if self._owners else ""
        grant = self._grants.get(owner)
        if grant is None or owner == self._address or grant.fence <= sent_fence:
            return None
        return owner, grant.fence

    def other_holder(self, slot: int) -> str:
        """Return the other server that holds a slot, and perhaps still serves it; empty: none."""
        holder = self._holder_of(slot)
        return "" if holder == self._address else holder

    def _holder_of(self, slot: int) -> str:
        holders = (address for address, each in self._grants.items() if each.held >> slot & 1)
        return next(holders) if self._held >> slot & 1 else ""

    def why_unserved(self, slot: int) -> str:
        """Return why a call has to wait for a slot. Its caller gets this, so it has no address."""
        if self.is_refused:
            return "the database of this server is not that of the service's other servers"
        if self._holder_of(slot):
            return "its former owner has not handed it over yet"
        if not self._wanted:
            return "this server is stopping or not ready, and knows no other owner"
        if self.grant is None:
            return "this server cannot reach the centers, or they have not assigned keys to it yet"
        return "this server lacks the newest map of the centers"
