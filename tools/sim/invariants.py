"""The invariants I1 to I14 of a cluster, one checker each (I7 and I8 have two, I5 and I14 one).

A checker judges only by what it has seen itself, never by the state of the code that it checks.
"""

import sys
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Set
from dataclasses import dataclass

from center.core.assignment import USUAL_POLICY
from center.core.election import majority
from center.core.events import Planner
from center.core.messages import (
    Acceptance,
    Announcement,
    Ballot,
    Body,
    Confirmation,
    Join,
    Ping,
    Pong,
    Proposal,
    Put,
    PutPatches,
    Relay,
    State,
    Stored,
)
from center.core.record import NO_STAMP, MapRecord, Record, Stamp, Voters
from center.core.tables import RELIEF_SHARE
from libevrpc.cluster.clustermap import ClusterMap, ServiceTable
from sim.checker import (
    Checker,
    MapHistory,
    Plan,
    PlanInput,
    PlannedMap,
    Violation,
    decoded_map,
)

__all__ = [
    "ClientMaps",
    "CommittedCopies",
    "DurableMessages",
    "LastServer",
    "Leases",
    "LinearHistory",
    "ListOrder",
    "MassSilence",
    "NeverBack",
    "OneLeader",
    "QuorumContact",
    "SamePlans",
    "ServerEvidence",
    "ServerExpiry",
    "SlotMoves",
    "SlotOwners",
    "routes_of",
]

NEVER_S = float("-inf")


# Epochs and disks ---------------------------------------------------------------------------------


class OneLeader(Checker):
    """I1: an epoch has at most one leader, which becomes leader in it once."""

    of_disks = ("_leaders",)

    def __init__(self) -> None:
        self._leaders: dict[int, tuple[int, int]] = {}

    def leadership_began(
        self, center: int, incarnation: int, epoch: int, voters: Voters, now_s: float
    ) -> None:
        """Look for an earlier leader of this epoch."""
        before = self._leaders.get(epoch)
        if before is not None:
            again = "again" if before == (center, incarnation) else "as another process"
            text = f"center {center} leads in epoch {epoch} {again}, after center {before[0]}"
            raise Violation("I1", text)
        self._leaders[epoch] = (center, incarnation)


class CommittedCopies(Checker):
    """I2: a map is served only after a quorum of its leader's centers list has stored it.

    The center that serves it has this map or a newer one on its own disk. Copies count only for the
    leader they are sent to: a center never answers a leader of a smaller epoch than it promised.
    """

    of_disks = ("_voters", "_stamps", "_promised")

    def __init__(self, history: MapHistory) -> None:
        self._history = history
        self._voters: dict[int, tuple[int, ...]] = {}
        self._stamps: dict[int, Stamp] = {}
        self._promised: dict[int, int] = {}

    def leadership_began(
        self, center: int, incarnation: int, epoch: int, voters: Voters, now_s: float
    ) -> None:
        """Note the list of this epoch."""
        self._voters[epoch] = voters.ids

    def record_written(self, center: int, record: Record) -> None:
        """Note what is on the disk."""
        self._stamps[center] = record.stamp
        self._promised[center] = record.accepted_epoch

    def disk_wiped(self, center: int) -> None:
        """Forget what was on the disk."""
        self._stamps.pop(center, None)
        self._promised.pop(center, None)

    def map_served(self, center: int, record: MapRecord, now_s: float) -> None:
        """Count the copies."""
        voters = self._voters.get(record.epoch, ())
        holders = self._history.holders.get(record.stamp, set()).intersection(voters)
        if len(holders) < majority(len(voters)):
            text = f"center {center} serves {record.stamp}, durable at {sorted(holders)} only"
            raise Violation("I2", text)
        if self._stamps.get(center, NO_STAMP) < record.stamp:
            text = f"center {center} serves {record.stamp}, which is not on its disk"
            raise Violation("I2", text)

    def leader_answered(self, center: int, epoch: int) -> None:
        """Compare the leader's epoch with the promised one."""
        promised = self._promised.get(center, 0)
        if epoch < promised:
            text = f"center {center} has promised epoch {promised} and answers epoch {epoch}"
            raise Violation("I2", text)


class LinearHistory(Checker):
    """I3: committed maps form one line, in which each descends from all earlier ones."""

    of_disks = ("_last", "_line")

    def __init__(self, history: MapHistory) -> None:
        self._history = history
        self._last: Stamp = NO_STAMP
        self._line: set[Stamp] = set()

    def map_served(self, center: int, record: MapRecord, now_s: float) -> None:
        """Go back from the map to the last committed one."""
        stamp = record.stamp
        if stamp in self._line:
            return
        if stamp < self._last:
            text = f"{stamp} is committed, but not in the line that led to {self._last}"
            raise Violation("I3", text)
        line = [stamp]
        parent = record.parent
        while parent > self._last:
            line.append(parent)
            known = self._history.maps.get(parent)
            if known is None:
                raise Violation("I3", f"{stamp} descends from {parent}, which does not exist")
            parent = known.parent
        if parent != self._last:
            raise Violation("I3", f"{stamp} descends from {parent}, not from {self._last}")
        self._line.update(line)
        self._last = stamp


class NeverBack(Checker):
    """I4: the map that a center serves, that on its disk and a client's map never get older.

    This holds over restarts: a wiped center begins anew, a client with the map that it had stored.
    """

    of_disks = ("_served", "_written")

    def __init__(self) -> None:
        self._served: dict[int, Stamp] = {}
        self._written: dict[int, tuple[int, Stamp]] = {}
        self._held: dict[str, Stamp] = {}

    def center_started(self, center: int, served: Stamp) -> None:
        """Compare with the map that was served before the restart."""
        before = self._served.get(center, NO_STAMP)
        if NO_STAMP != served < before:
            raise Violation("I4", f"center {center} restarts with {served} after {before}")

    def map_served(self, center: int, record: MapRecord, now_s: float) -> None:
        """Compare with the map that was served before."""
        before = self._served.get(center, NO_STAMP)
        if record.stamp < before:
            raise Violation("I4", f"center {center} serves {record.stamp} after {before}")
        self._served[center] = record.stamp

    def record_written(self, center: int, record: Record) -> None:
        """Compare with the record that was on the disk."""
        epoch, stamp = self._written.get(center, (0, NO_STAMP))
        if record.accepted_epoch < epoch:
            text = f"center {center} promised {record.accepted_epoch} after {epoch}"
            raise Violation("I4", text)
        if record.stamp < stamp:
            raise Violation("I4", f"center {center} stores {record.stamp} over {stamp}")
        self._written[center] = (record.accepted_epoch, record.stamp)

    def disk_wiped(self, center: int) -> None:
        """Forget the center."""
        self._served.pop(center, None)
        self._written.pop(center, None)

    def client_started(self, client: str, held: ClusterMap | None) -> None:
        """Note the stored map."""
        self._held[client] = NO_STAMP if held is None else held.stamp

    def client_map_changed(
        self, client: str, held: ClusterMap | None, usable: ClusterMap | None
    ) -> None:
        """Compare epoch and version with those of the last map."""
        before = self._held.get(client, NO_STAMP)
        stamp = NO_STAMP if held is None else held.stamp
        if stamp < before or stamp[1] < before[1]:
            raise Violation("I4", f"{client} holds {stamp} after {before}")
        self._held[client] = stamp


class ClientMaps(Checker):
    """I5: a client's map is exactly the part of a committed map for its service.

    I14: no client waits at a center that serves a newer map in which its service differs.

    Several committed maps may have one stamp after the centers' disks were restored.

    Args:
        services: the service of each client.
    """

    def __init__(self, services: Mapping[str, str]) -> None:
        self._services = services
        self._commits: dict[Stamp, list[MapRecord]] = {}

    def map_served(self, center: int, record: MapRecord, now_s: float) -> None:
        """Note the map."""
        known = self._commits.setdefault(record.stamp, [])
        if record not in known:
            known.append(record)

    def client_map_changed(
        self, client: str, held: ClusterMap | None, usable: ClusterMap | None
    ) -> None:
        """Compare with the committed maps of the same stamp."""
        for each in (held, usable):
            if each is None:
                continue
            records = self._commits.get(each.stamp)
            if records is None:
                raise Violation("I5", f"{client} holds {each.stamp}, which was never committed")
            parts = (decoded_map(r.payload).part(self._services[client]) for r in records)
            if each not in parts:
                raise Violation("I5", f"{client} holds another map {each.stamp} than the centers")

    def client_waits(self, center: int, service: str, held: Stamp, served: ClusterMap) -> None:
        """Compare the service in both maps."""
        if held == served.stamp or held[0] > served.epoch or held[1] > served.version:
            return
        routes = [routes_of(decoded_map(r.payload), service) for r in self._commits.get(held, ())]
        if routes_of(served, service) not in routes:
            text = f"a client of {service} waits with {held} at center {center}, which serves"
            raise Violation("I14", f"{text} a change of it in {served.stamp}")


def routes_of(whole: ClusterMap, service: str) -> tuple[object, ...]:
    """Return all that a client of `service` must learn at once."""
    part = whole.part(service)
    servers = [(each.address, each.state, each.weight, each.tags) for each in part.servers]
    return whole.cluster_id, whole.epoch, servers, [table.owners for table in part.tables]


class ListOrder(Checker):
    """I12: no leader of a later epoch has an older centers list.

    A quorum of the new list has promised an epoch, and their disks refuse the old list; too few
    centers of the old list are left to promise a larger epoch. Lists are compared by generation:
    the same centers in a later generation are another list.
    """

    of_disks = ("_lists",)

    def __init__(self) -> None:
        self._lists: dict[int, Voters] = {}

    def leadership_began(
        self, center: int, incarnation: int, epoch: int, voters: Voters, now_s: float
    ) -> None:
        """Compare with the lists of all other epochs."""
        for other, known in self._lists.items():
            if (epoch - other) * (voters.generation - known.generation) < 0:
                text = (
                    f"epoch {epoch} has list {voters.generation} {voters.ids},"
                    f" epoch {other} has list {known.generation} {known.ids}"
                )
                raise Violation("I12", text)
        self._lists[epoch] = voters


ESTABLISHED = (State.FOLLOWING, State.LEADING)


def _stated(center: int, body: Body) -> tuple[int, Stamp]:
    """Return the epoch and the map that the sender of a message states to have on disk.

    Epochs that a message only warns of do not count: they bind no center.
    """
    match body:
        case Pong(epoch=epoch, stamp=stamp) | Ping(epoch=epoch, committed=stamp):
            return (epoch, stamp)
        case Proposal(ballot=ballot, state=state, epoch=epoch, committed=served):
            own = (ballot.epoch, ballot.version) if ballot.id == center else NO_STAMP
            return (epoch if state in ESTABLISHED else 0, max(own, served))
        case Announcement(epoch=epoch, state=state):
            return (epoch if state in ESTABLISHED else 0, NO_STAMP)
        case Confirmation(epoch=epoch, established=established, stamp=stamp):
            return (epoch, NO_STAMP) if established else (0, stamp)
        case Acceptance(epoch=epoch, stamp=stamp) | Stored(epoch=epoch, stamp=stamp):
            return (epoch, stamp)
        case Put(epoch=epoch) | PutPatches(epoch=epoch):
            return (epoch, NO_STAMP)  # a leader sends its map while it writes its own copy
        case Join(stamp=stamp):
            return (0, stamp)
        case Relay(map=record):
            return (0, record.stamp)
        case _:
            return (0, NO_STAMP)


class DurableMessages(Checker):
    """I13: no message states a promise, map or commit that is not on its sender's disk.

    Other centers rely on it, so it must survive the sender's process; the damage of a single
    message that does not may take many crashes to show. A center that votes for another one
    repeats a ballot that the other has sent, or names no map.
    """

    of_disks = ("_disks",)

    def __init__(self) -> None:
        self._disks: dict[int, Record] = {}
        self._ballots: set[Ballot] = set()

    def record_written(self, center: int, record: Record) -> None:
        """Note what is on the disk."""
        self._disks[center] = record

    def disk_wiped(self, center: int) -> None:
        """Forget what was on the disk."""
        self._disks.pop(center, None)

    def message_sent(self, center: int, voters: Voters, body: Body) -> None:
        """Compare the message with the sender's disk."""
        epoch, stamp = _stated(center, body)
        disk = self._disks.get(center, Record())
        kind = type(body).__name__
        if disk.accepted_epoch < epoch:
            text = f"center {center} sends {kind} in epoch {epoch}, its disk {disk.accepted_epoch}"
            raise Violation("I13", text)
        if disk.stamp < stamp:
            text = f"center {center} sends {kind} of {stamp}, its disk has {disk.stamp}"
            raise Violation("I13", text)
        if isinstance(body, Proposal):
            self._check_ballot(center, body.ballot)
        if epoch and (disk.list_digest, disk.list_generation) != (voters.digest, voters.generation):
            text = f"center {center} sends {kind} by a list that is not on its disk"
            raise Violation("I13", text)

    def _check_ballot(self, center: int, ballot: Ballot) -> None:
        if ballot.id == center:
            self._ballots.add(ballot)
        elif ballot not in self._ballots and (ballot.epoch, ballot.version) != NO_STAMP:
            text = f"center {center} votes by {ballot}, which center {ballot.id} never sent"
            raise Violation("I13", text)


# Leases and quorums -------------------------------------------------------------------------------

OVERLAP_GAP_S = 0.25
"""Two overlaps further apart are separate ones: leaders send pings more often than that."""


class Leases(Checker):
    """I6: a center acts as leader only while a quorum answered it within the lease; never two do.

    Computes every lease from the messages.
    """

    def __init__(self, lease_s: float, *, overlap_s: float) -> None:
        """Begin; two leases may overlap by `overlap_s`, 0 unless the faults allow it."""
        self._lease_s = lease_s
        self._overlap_s = overlap_s
        self._quorums: dict[tuple[int, int], int] = {}
        self._pinged_s: defaultdict[int, dict[tuple[int, int], float]] = defaultdict(dict)
        self._asked_s: defaultdict[int, dict[tuple[int, int], float]] = defaultdict(dict)
        self._contact_s: defaultdict[tuple[int, int], dict[int, float]] = defaultdict(dict)
        self._overlap_began_s = self._last_overlap_s = NEVER_S

    def leadership_began(
        self, center: int, incarnation: int, epoch: int, voters: Voters, now_s: float
    ) -> None:
        """Note the size of a quorum for this leader."""
        self._quorums[center, epoch] = majority(len(voters.ids))

    def center_started(self, center: int, served: Stamp) -> None:
        """Forget the messages of the earlier process."""
        self._pinged_s.pop(center, None)
        self._asked_s.pop(center, None)

    def ping_sent(self, center: int, epoch: int, sequence: int, local_s: float) -> None:
        """Note the time of the ping."""
        self._pinged_s[center][epoch, sequence] = local_s

    def promise_requested(
        self, center: int, epoch: int, to: int, local_s: float, now_s: float
    ) -> None:
        """Note the time of the first request."""
        self._asked_s[center].setdefault((epoch, to), local_s)

    def pong_received(self, center: int, sender: int, epoch: int, sequence: int) -> None:
        """Count a contact at the time of the ping."""
        self._add_contact(center, sender, epoch, self._pinged_s[center].get((epoch, sequence)))

    def promise_received(self, center: int, sender: int, epoch: int) -> None:
        """Count a contact at the time of the request."""
        self._add_contact(center, sender, epoch, self._asked_s[center].get((epoch, sender)))

    def _add_contact(self, center: int, sender: int, epoch: int, sent_s: float | None) -> None:
        if sent_s is not None:
            contacts = self._contact_s[center, epoch]
            contacts[sender] = max(sent_s, contacts.get(sender, sent_s))

    def lease_used(self, center: int, epoch: int, local_s: float, now_s: float) -> None:
        """Count the contacts within the lease."""
        contacts = self._contact_s[center, epoch].values()
        fresh = sum(local_s - sent_s < self._lease_s for sent_s in contacts)
        if fresh + 1 < self._quorums[center, epoch]:
            text = f"center {center} acts as leader of epoch {epoch} in contact with {fresh} others"
            raise Violation("I6", text)

    def leases_overlap(self, leaders: tuple[int, ...], now_s: float) -> None:
        """Measure how long the overlap lasts."""
        if now_s - self._last_overlap_s > OVERLAP_GAP_S:
            self._overlap_began_s = now_s
        self._last_overlap_s = now_s
        if now_s - self._overlap_began_s >= self._overlap_s:
            raise Violation("I6", f"centers {leaders} act as leaders at once")


class _Link:
    """What passes between a center and another one, now and before.

    `contact_s` is the latest time at which the center can have sent a message that the other one
    has answered: the message got through at that time, and an answer got through since. The two
    directions need not have worked at the same time.
    """

    __slots__ = ("_answered_s", "_receives", "_sends", "_sent_s")

    def __init__(self) -> None:
        self._sends = self._receives = False
        self.forget()

    def forget(self) -> None:
        """Forget the messages of an earlier process."""
        self._sent_s = self._answered_s = NEVER_S

    def change(self, now_s: float, *, sends: bool, receives: bool) -> None:
        """Note which directions work from now on."""
        if self._sends:
            self._sent_s = now_s
        if self._receives:
            self._answered_s = self._sent_s
        self._sends, self._receives = sends, receives

    def contact_s(self, now_s: float) -> float:
        """Return the latest time whose message can have been answered by now."""
        if not self._receives:
            return self._answered_s
        return now_s if self._sends else self._sent_s


class QuorumContact(Checker):
    """I7: a center without a quorum neither becomes leader, nor keeps its lease, nor commits maps.

    It needs answers of a quorum, so of n / 2 others, rounded down, but not of all at the same time:
    a leader that is cut off from one follower just before another one returns keeps its lease
    although it never reached both. So each other center counts by its latest contact (`_Link`), and
    the quorum by the n / 2-th latest of these. A slow message never makes a contact later, so the
    limits are exact:

    * A lease counts from the sending of what was answered: its holder needs the contact within the
      lease, measured by the fastest clock.
    * A promise answers a request for the same epoch by the same process: a leader needs the
      contact no earlier than its first request for the epoch.
    * A stored copy answers a map: a commit needs the contact no earlier than the map was made.
    """

    def __init__(self, history: MapHistory, *, lease_s: float) -> None:
        """Begin; no lease is longer than `lease_s`."""
        self._history = history
        self._lease_s = lease_s
        self._links: dict[int, dict[int, _Link]] = {}
        self._needed: dict[int, int] = {}
        self._without_quorum: set[int] = set()
        self._asked_s: dict[int, dict[int, float]] = {}
        self._created_s: dict[Stamp, float] = {NO_STAMP: NEVER_S}

    def center_started(self, center: int, served: Stamp) -> None:
        """Forget the earlier process."""
        self._asked_s.pop(center, None)
        for link in self._links.get(center, {}).values():
            link.forget()

    def reach_changed(
        self, center: int, voters: Voters, sends: Set[int], receives: Set[int], now_s: float
    ) -> None:
        """Note what each link of the center carries from now on."""
        links = self._links.setdefault(center, {})
        for other in sends | receives | links.keys():
            link = links.get(other)
            if link is None:
                link = links[other] = _Link()
            link.change(now_s, sends=other in sends, receives=other in receives)
        self._needed[center] = majority(len(voters.ids)) - 1
        if len(sends & receives) < self._needed[center]:
            self._without_quorum.add(center)
        else:
            self._without_quorum.discard(center)

    def promise_requested(
        self, center: int, epoch: int, to: int, local_s: float, now_s: float
    ) -> None:
        """Note the time of the first request."""
        self._asked_s.setdefault(center, {}).setdefault(epoch, now_s)

    def map_created(self, center: int, record: MapRecord, now_s: float) -> None:
        """Note when the map was made."""
        self._created_s[record.stamp] = now_s

    def _contact_s(self, center: int, now_s: float) -> float:
        """Return the latest time whose messages a quorum can have answered by now."""
        if center not in self._without_quorum:
            return now_s
        links = self._links[center].values()
        contacts = sorted((link.contact_s(now_s) for link in links), reverse=True)
        needed = self._needed[center]
        return contacts[needed - 1] if needed <= len(contacts) else NEVER_S

    def leadership_began(
        self, center: int, incarnation: int, epoch: int, voters: Voters, now_s: float
    ) -> None:
        """Check that a quorum can have promised the epoch."""
        asked_s = self._asked_s.get(center, {}).get(epoch, NEVER_S)
        if self._contact_s(center, now_s) < asked_s:
            raise Violation("I7", f"center {center} leads in epoch {epoch} from a minority")

    def lease_used(self, center: int, epoch: int, local_s: float, now_s: float) -> None:
        """Check that the last contact with a quorum is within the lease."""
        if now_s - self._contact_s(center, now_s) > self._lease_s:
            text = f"center {center} acts as leader of epoch {epoch} from a minority"
            raise Violation("I7", text)

    def map_served(self, center: int, record: MapRecord, now_s: float) -> None:
        """Check that a quorum can have stored a map that is served for the first time."""
        if record.stamp in self._history.commits:
            return
        if self._contact_s(center, now_s) < self._created_s.get(record.stamp, NEVER_S):
            raise Violation("I7", f"center {center} commits {record.stamp} in a minority")


# Servers ------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class LastReport:
    """The last report of a server that reached a leader.

    Attributes:
        at_s: when; minus infinity for none.
        epoch: of that leader.
        session: of the server's process.
    """

    at_s: float = NEVER_S
    epoch: int = 0
    session: str = ""


class ServerEvidence(Checker):
    """What leaders can know of the servers: their last reports, and the proofs that they ended.

    The next three checkers use it, so it must come before them. They ask at the moment when a map
    is planned: later events neither justify nor condemn the plan.
    """

    of_disks = ("_reports", "_ended")

    def __init__(self, expire_s: float = 0.0) -> None:
        self._expire_s = expire_s
        self._reports: dict[str, LastReport] = {}
        self._ended: dict[str, dict[str, bool]] = {}

    def server_reported(self, address: str, session: str, epoch: int, now_s: float) -> None:
        """Note the report."""
        self._reports[address] = LastReport(now_s, epoch, session)

    def server_alive(self, address: str, epoch: int, now_s: float) -> None:
        """Renew the last report, unless the leader may have dropped the server by now."""
        last = self.last_report(address)
        if last.epoch == epoch and now_s - last.at_s < self._expire_s:
            self._reports[address] = LastReport(now_s, epoch, last.session)

    def server_ended(self, address: str, session: str, goodbye: bool) -> None:
        """Note the proof that a session ended."""
        ended = self._ended.setdefault(address, {})
        ended[session] = ended.get(session, False) or goodbye

    def last_report(self, address: str) -> LastReport:
        """Return the last report of a server."""
        return self._reports.get(address, LastReport())

    def last_reports(self) -> Iterable[tuple[str, LastReport]]:
        """Return the last report of every server."""
        return self._reports.items()

    def has_ended(self, address: str, epoch: int) -> bool:
        """Return whether the leader of `epoch` can know that the server has ended."""
        return bool(self._proofs(address, epoch))

    def said_goodbye(self, address: str, epoch: int) -> bool:
        """Return whether the leader of `epoch` can know that the server said goodbye."""
        return any(self._proofs(address, epoch))

    def _proofs(self, address: str, epoch: int) -> list[bool]:
        """Return the proofs that count in `epoch`; True: a goodbye.

        A leader that got a report of the server itself knows which session is the present one.
        """
        ended = self._ended.get(address, {})
        last = self.last_report(address)
        if last.epoch != epoch:
            return list(ended.values())
        return [goodbye for session, goodbye in ended.items() if session == last.session]


class ServerExpiry(Checker):
    """I7: a server without a proven end is dropped only for silence, by a leader with its lease.

    Judged when a map is planned: a report that arrives before it is published changes the next map.
    Each leader judges by the reports that it got itself and by the last ping of its predecessor;
    reports that reached the predecessor after that ping are lost.
    """

    of_disks = ("_lease_used_s", "_planned_s")

    def __init__(self, evidence: ServerEvidence, expire_s: float) -> None:
        """Begin; a server that reported within `expire_s` is not silent."""
        self._evidence = evidence
        self._expire_s = expire_s
        self._lease_used_s: dict[tuple[int, int], float] = {}
        self._planned_s: dict[tuple[int, int], float] = {}

    def lease_used(self, center: int, epoch: int, local_s: float, now_s: float) -> None:
        """Note when a leader last had its lease."""
        self._lease_used_s[center, epoch] = now_s

    def map_planned(self, center: int, planned: PlannedMap, now_s: float) -> None:
        """Check the servers that the map drops, and those that it lacks."""
        epoch, stamp = planned.map.epoch, planned.map.stamp
        leadership = (center, epoch)
        if planned.has_lease:
            self._lease_used_s[leadership] = now_s
        lease_used_s = self._lease_used_s.get(leadership)
        # A server of the previous map had not expired when that one was planned.
        previous_s = self._planned_s.get(leadership, NEVER_S)
        self._planned_s[leadership] = now_s
        self._check_reporting(planned, now_s)
        for address in planned.dropped:
            if self._evidence.has_ended(address, epoch):
                continue
            last = self._evidence.last_report(address)
            due_s = last.at_s + self._expire_s if last.epoch == epoch else NEVER_S
            if lease_used_s is None or lease_used_s < max(previous_s, due_s):
                text = f"center {center} expires {address} in {stamp} without a lease"
                raise Violation("I7", text)

    def _check_reporting(self, planned: PlannedMap, now_s: float) -> None:
        """Check that the map has every server that reports to its leader."""
        listed = {entry.address for entry in planned.map.servers}
        for address, last in self._evidence.last_reports():
            silent_s = now_s - last.at_s
            if address in listed or last.epoch != planned.map.epoch or silent_s >= self._expire_s:
                continue
            if not self._evidence.has_ended(address, last.epoch):
                text = f"{address} is not in {planned.map.stamp}, reported {silent_s:.2f} s before"
                raise Violation("I7", text)


class LastServer(Checker):
    """I8: the last server leaves the map only by a goodbye; clients never lose all servers.

    Judged when the map is planned: a later goodbye does not count. A map may drop several servers
    that ended one after the other while the previous map was planned. Only the last of them needs a
    goodbye, and it may have come and gone without having been in a map.
    """

    def __init__(self, evidence: ServerEvidence) -> None:
        self._evidence = evidence
        self._had_servers: set[str] = set()
        self._reported: dict[int, set[str]] = {}

    def server_reported(self, address: str, session: str, epoch: int, now_s: float) -> None:
        """Note a server that may have come since the last map was planned."""
        self._reported.setdefault(epoch, set()).add(address)

    def map_planned(self, center: int, planned: PlannedMap, now_s: float) -> None:
        """Look for a goodbye if the map is empty and the previous one is not."""
        epoch, stamp, dropped = planned.map.epoch, planned.map.stamp, planned.dropped
        known = self._reported.pop(epoch, set()).union(dropped)
        if planned.map.servers or not dropped:
            return
        if not any(self._evidence.said_goodbye(address, epoch) for address in known):
            raise Violation("I8", f"{stamp} is empty, but none of {sorted(known)} said goodbye")

    def client_started(self, client: str, held: ClusterMap | None) -> None:
        """Forget the client's earlier process."""
        self._had_servers.discard(client)

    def client_map_changed(
        self, client: str, held: ClusterMap | None, usable: ClusterMap | None
    ) -> None:
        """Check that a client that had servers still has some."""
        if usable is not None and usable.servers:
            self._had_servers.add(client)
        elif client in self._had_servers:
            raise Violation("I8", f"{client} has lost all its servers")


TOGETHER_S = 0.5
"""Servers whose last reports are within this span fell silent together: the network failed."""
MASS_MIN = 3
MASS_SHARE = 0.5
"""At least this many servers, and more than this share of all, are a mass by any definition."""


class MassSilence(Checker):
    """I8: no map drops most servers because they fell silent together.

    Scenarios are shorter than the longest time for which a leader keeps such servers.
    """

    def __init__(self, evidence: ServerEvidence) -> None:
        self._evidence = evidence

    def map_planned(self, center: int, planned: PlannedMap, now_s: float) -> None:
        """Compare the last reports of the servers that the map drops."""
        epoch, stamp = planned.map.epoch, planned.map.stamp
        silent = [each for each in planned.dropped if not self._evidence.has_ended(each, epoch)]
        if len(silent) < MASS_MIN or len(silent) <= MASS_SHARE * len(planned.previous.servers):
            return
        reports = [self._evidence.last_report(address) for address in silent]
        if any(each.epoch != epoch for each in reports):
            return  # an earlier leader got them: this one may not know when
        times_s = [each.at_s for each in reports]
        if max(times_s) - min(times_s) <= TOGETHER_S:
            raise Violation("I8", f"{stamp} drops {sorted(silent)}, silent together")


# Slots --------------------------------------------------------------------------------------------


def owners_of(table: ServiceTable) -> tuple[int, ...]:
    """Return the owner of each slot: an index into the table's members."""
    owners = array("H", table.owners)
    if sys.byteorder == "big":
        owners.byteswap()
    return tuple(owners)


class SlotOwners(Checker):
    """I9: every slot of every service has a server; after recovery, a running one."""

    def map_created(self, center: int, record: MapRecord, now_s: float) -> None:
        """Check that each service has a table and each slot an owner in the map."""
        created = decoded_map(record.payload)
        if not created.tables:
            return
        offered = {service for entry in created.servers for service in entry.services}
        missing = offered - {service for table in created.tables for service in table.services}
        if missing:
            raise Violation("I9", f"{record.stamp} has no table for {sorted(missing)}")
        for table in created.tables:
            owners = owners_of(table)
            if not owners or len(owners) & (len(owners) - 1):
                raise Violation("I9", f"{record.stamp}: table of {len(owners)} slots")
            if max(owners) >= len(table.members) or max(table.members) >= len(created.servers):
                raise Violation("I9", f"{record.stamp}: slots of {table.services} have no server")

    def recovered(self, running: frozenset[str], newest: MapRecord) -> None:
        """Check that the map has exactly the running servers, and that these own all slots."""
        final = decoded_map(newest.payload)
        listed = {entry.address for entry in final.servers}
        if running and listed != running:
            text = f"the map has {sorted(listed)} while {sorted(running)} run"
            raise Violation("I9", text)
        for table in final.tables if running else ():
            owners = {final.servers[table.members[owner]].address for owner in owners_of(table)}
            if not owners <= running:
                text = f"{newest.stamp}: ended servers own slots: {sorted(owners - running)}"
                raise Violation("I9", text)


def _owners_by_address(holder: ClusterMap, service: str) -> list[str]:
    table = holder.table_of(service)
    if table is None:
        return []
    addresses = [holder.servers[member].address for member in table.members]
    return [addresses[owner] for owner in owners_of(table)]


class SlotMoves(Checker):
    """I10: a map moves at most `moved_share_max` of a service's slots away from present servers."""

    def __init__(self, history: MapHistory) -> None:
        self._shares: dict[int, float] = {}  # by epoch, where the limit is another one
        self._history = history

    def map_created(self, center: int, record: MapRecord, now_s: float) -> None:
        """Compare each service's owners with those in the previous map."""
        created = decoded_map(record.payload)
        parent = self._history.parent_of(record)
        if not created.tables or parent is None:
            return
        if parent.epoch != record.epoch and any(each.weight < 1.0 for each in parent.servers):
            self._shares[record.epoch] = RELIEF_SHARE  # an inherited weight returns as after faults
        share = self._shares.get(record.epoch, USUAL_POLICY.moved_share_max)
        for service in (service for table in created.tables for service in table.services):
            before = _owners_by_address(parent, service)
            after = _owners_by_address(created, service)
            if not before or len(before) != len(after):
                continue
            table = created.table_of(service)
            assert table is not None
            present = {created.servers[member].address for member in table.members}
            moved = sum(
                old != new and old in present for old, new in zip(before, after, strict=True)
            )
            if moved > int(len(after) * share):
                text = f"{record.stamp}: {moved} of {len(after)} slots of {service} left present"
                raise Violation("I10", f"{text} servers")


PLANS_MAX = 6
"""Plans of one leadership that are computed again, the first ones."""
LEADERSHIPS_MAX = 2
"""Leaderships whose plans are computed again."""


class SamePlans(Checker):
    """I11: two planners that are called with the same values in the same order plan the same."""

    def __init__(self, new_planner: Callable[[], Planner]) -> None:
        self._new_planner = new_planner
        self._plans: dict[int, list[tuple[PlanInput, Plan]]] = {}

    def slots_planned(self, leadership: int, given: PlanInput, plan: Plan) -> None:
        """Keep the first plans of the first leaderships."""
        if leadership not in self._plans and len(self._plans) >= LEADERSHIPS_MAX:
            return
        plans = self._plans.setdefault(leadership, [])
        if len(plans) < PLANS_MAX:
            plans.append((given, plan))

    def scenario_ended(self) -> None:
        """Compute the plans again."""
        for plans in self._plans.values():
            planner = self._new_planner()
            for (previous, request), plan in plans:
                if planner.plan(previous, request) != plan:
                    raise Violation("I11", f"two plans over {previous.stamp} differ")
