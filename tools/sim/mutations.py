"""Planted bugs: production code with one check or one write removed. The simulator finds each.

`python tools/sim --mutants` looks for the first seed that finds each of them. A mutation
replaces one attribute of a class or module, only while it is applied and only in that process.
"""

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import repeat
from typing import Any

from center import record_format
from center.centers_list import CentersList
from center.core import changes, election, keyed_tables, members
from center.core.assignment import _Stock, _Table
from center.core.election import Candidacy, Election, Outcome, VotingRight
from center.core.events import Persist, Send
from center.core.following import FollowerState
from center.core.leading import LeaderState
from center.core.lease import Lease
from center.core.map_patch import MapPatch
from center.core.members import Members
from center.core.message_handler import MessageHandler
from center.core.messages import Pong, Put, State, Stored
from center.core.patience import Grace, Patience
from center.core.persistent_state import PersistentState
from center.core.publication import Publication
from center.core.record import MapRecord, Record
from center.core.role import Role
from center.core.served_map import NewerMaps
from center.store import Journal
from libevrpc.cluster import ownership, part_patch
from libevrpc.cluster.mapcache import MapAnswer, MapCache
from libevrpc.cluster.ownership import Owner
from libevrpc.cluster.reporting import Reporter
from libevrpc.gen.center_pb2 import GoodbyeRequest
from sim import cluster
from sim.cluster import Operator
from sim.keyed_servers import KeyedServer
from sim.play import play_keyed_seed, play_seed


@dataclass(frozen=True, slots=True)
class Mutation:
    """One planted bug.

    Attributes:
        name: short.
        what: the bug in one line.
        seed: one that finds it.
        invariant: which it breaks then.
        target: class or module.
        attribute: of the target.
        replacement: called with the attribute, returns what replaces it.
    """

    name: str
    what: str
    seed: int
    invariant: str
    target: Any
    attribute: str
    replacement: Callable[[Any], Any]

    @property
    def play(self) -> Callable[[int], Any]:
        """The function that plays a seed of the kind that finds it."""
        return play_keyed_seed if self.invariant.startswith("K") else play_seed


MUTATIONS: list[Mutation] = []


def planted(seed: int, invariant: str, what: str, target: Any, attribute: str) -> Any:
    """Add the decorated function to `MUTATIONS`; it gets the attribute and returns another."""

    def add(replacement):
        name = replacement.__name__.replace("_", " ")
        MUTATIONS.append(Mutation(name, what, seed, invariant, target, attribute, replacement))
        return replacement

    return add


def mutation_of(name: str) -> Mutation:
    return next(each for each in MUTATIONS if each.name == name)


@contextmanager
def applied(mutation: Mutation) -> Iterator[None]:
    """Apply a mutation in this process."""
    before = mutation.target.__dict__[mutation.attribute]
    setattr(mutation.target, mutation.attribute, mutation.replacement(before))
    try:
        yield
    finally:
        setattr(mutation.target, mutation.attribute, before)


def first_outcome(name: str, seeds: Iterable[int]) -> Any:
    """Return the outcome of the first seed that finds a mutation; None: no seed does."""
    mutation = mutation_of(name)
    with applied(mutation):
        for seed in seeds:
            outcome = mutation.play(seed)
            if outcome.violation is not None:
                return outcome
    return None


def first_outcomes(seeds: Iterable[int], jobs: int) -> Iterator[tuple[Mutation, Any]]:
    """Yield every mutation with its `first_outcome`."""
    names = [each.name for each in MUTATIONS]
    if jobs == 1:
        yield from zip(MUTATIONS, map(first_outcome, names, repeat(seeds)), strict=True)
        return
    with ProcessPoolExecutor(jobs) as pool:
        yield from zip(MUTATIONS, pool.map(first_outcome, names, repeat(seeds)), strict=True)


# What must be durable before a message states it --------------------------------------------------


@planted(0, "I13", "the accepted epoch is not written", PersistentState, "_persist")
def promise_not_durable(before):
    def _persist(self, record):
        persist = before(self, record)
        return replace(persist, record=replace(record, accepted_epoch=0))

    return _persist


@planted(0, "I13", "the map is not written", PersistentState, "_persist")
def map_not_durable(before):
    def _persist(self, record):
        persist = before(self, record)
        return replace(persist, record=replace(record, map=None, committed=False))

    return _persist


@planted(0, "I13", "nothing is written", PersistentState, "_persist")
def nothing_durable(before):
    return lambda self, record: replace(before(self, record), record=Record())


@planted(0, "I13", "a follower promises before the promise is durable", Role, "promise")
def promise_before_it_is_durable(before):
    def promise(self, sender, incarnation, asked, now_s):
        actions = before(self, sender, incarnation, asked, now_s)
        return actions + self._follow(sender, incarnation, asked, now_s)

    return promise


@planted(6, "I13", "a candidate leads before its own promise is durable", Candidacy, "outcome")
def own_promise_not_awaited(before):
    return lambda self: election.tally(
        len(self.accepted | {self._me}), len(self.refused), self._voters
    )


@planted(0, "I13", "a follower acknowledges a map before it is durable", MessageHandler, "_on_put")
def map_acknowledged_before_it_is_durable(before):
    def _on_put(self, sender, put):
        actions = before(self, sender, put)
        if any(isinstance(each, Persist) for each in actions):
            actions.append(Send(sender, Stored(put.epoch, put.map.stamp)))
        return actions

    return _on_put


@planted(2, "I13", "a pong names a map that is still being written", MessageHandler, "_on_ping")
def pong_before_the_map_is_durable(before):
    def _on_ping(self, sender, ping, now_s):
        newest = self._role.persistent.newest.stamp
        return [
            Send(each.to, replace(each.message, stamp=newest))
            if isinstance(each, Send) and isinstance(each.message, Pong)
            else each
            for each in before(self, sender, ping, now_s)
        ]

    return _on_ping


@planted(11, "I2", "a leader commits without a copy of its own", Publication, "add_copy")
def own_copy_not_awaited(before):
    def add_copy(self, holder, stamp):
        if not self.is_pending or stamp != self.stamp:
            return None
        self._holders.add(holder)
        if election.tally(len(self._holders), 0, self._voters) is not Outcome.WON:
            return None
        self.committed = stamp
        return self.newest

    return add_copy


@planted(6, "I13", "a failed write counts as done", PersistentState, "on_failed")
def failed_write_counts(before):
    return lambda self, token, text, now_s: self.on_persisted(token, now_s)


@planted(51, "I3", "a center without state votes at once", VotingRight, "__init__")
def first_start_rule_off(before):
    def __init__(self, *given, **options):  # noqa: N807
        before(self, *given, **options)
        self.grant()

    return __init__


@planted(
    425,
    "I3",
    "a wiped center counts as one with state once it promised",
    PersistentState,
    "promise",
)
def lost_state_forgotten(before):
    return lambda self, epoch, on_durable, *, lost_state=False: before(self, epoch, on_durable)


@planted(
    79, "L1", "a cluster's name counts before a map is committed", PersistentState, "cluster_id"
)
def uncommitted_cluster_id_counts(before):
    return property(lambda self: self.durable.cluster_id)


# The record's file, and patches -------------------------------------------------------------------


@planted(0, "I15", "a frame is acknowledged before its sync", Journal, "_append")
def frame_not_synced(before):
    return lambda self, frame: self._files.append(frame)


@planted(2, "I15", "a torn last frame counts as damage", record_format, "_is_last")
def torn_frame_is_damage(before):
    return lambda content, offset: offset == len(content)


@planted(47, "I15", "a frame is appended behind a torn one", Journal, "write")
def append_after_a_failure(before):
    def write(self, record):
        try:
            before(self, record)
        finally:
            self._stored = record

    return write


@planted(158, "I15", "a compaction renames its file before the sync", Journal, "_replace")
def renamed_before_the_sync(before):
    def _replace(self, content):
        self._files.create()
        self._files.append(content)
        self._files.rename()
        self._files.sync()
        self._files.sync_folder()

    return _replace


@planted(0, "I15", "a compaction does not sync the folder", Journal, "_replace")
def folder_not_synced(before):
    def _replace(self, content):
        self._files.create()
        self._files.append(content)
        self._files.sync()
        self._files.rename()

    return _replace


@planted(1, "I15", "a start does not sync what it finds", Journal, "_read_durably")
def found_record_not_synced(before):
    return lambda self: self._files.read()


@planted(39, "I3", "a follower applies a patch after a gap", MessageHandler, "_on_patches")
def patch_on_a_wrong_parent(before):
    def _on_patches(self, sender, put, now_s):
        record, patch = self._role.persistent.newest, put.patches[0]
        if record.stamp[0] != put.epoch or record.stamp >= patch.parent:
            return before(self, sender, put, now_s)
        state = record.map.state().patched(MapPatch.decode(patch.payload))
        made = MapRecord(*patch.stamp, patch.parent, state)
        return self._on_put(sender, Put(put.epoch, record.cluster_id, made))

    return _on_patches


@planted(60, "I15", "only the newest of several patches is stored", record_format, "encode_change")
def stored_patch_skipped(before):
    return lambda offset, record, patches: before(offset, record, patches[-1:])


# Epochs, commits and leases -----------------------------------------------------------------------


@planted(1, "I13", "a center votes for a leader by its own map", Role, "proposal")
def vote_names_another_map(before):
    def proposal(self):
        vote = before(self)
        return replace(vote, ballot=replace(self.election.ballot, id=vote.ballot.id))

    return proposal


@planted(61, "I7", "an elected center leads without a quorum of promises", Candidacy, "outcome")
def no_promises_needed(before):
    return lambda self: Outcome.WON if self._me in self.accepted else Outcome.PENDING


@planted(0, "I7", "half of the centers are a quorum", election, "majority")
def half_is_a_quorum(before):
    return lambda voters: max(1, voters // 2)


@planted(156, "I1", "every request for a promise is accepted", Role, "may_promise")
def any_epoch_promised(before):
    return lambda self, sender, incarnation, asked: True


@planted(156, "I1", "one epoch is promised to several processes", Role, "may_promise")
def epoch_promised_twice(before):
    return lambda self, sender, incarnation, asked: asked.epoch >= self.persistent.promised_epoch


@planted(614, "I2", "followers store maps of any epoch", MessageHandler, "_on_put")
def older_epoch_acknowledged(before):
    def _on_put(self, sender, put):
        persistent, stamp = self._role.persistent, put.map.stamp
        if persistent.newest.stamp < stamp:
            return persistent.store_map(
                put.cluster_id, put.map, False, lambda done_s: self._stored(sender, put, done_s)
            )
        if persistent.durable.stamp == stamp:
            return [Send(sender, Stored(put.epoch, stamp))]
        return []

    return _on_put


@planted(
    26, "I2", "followers obey a leader of a smaller epoch than promised", MessageHandler, "_on_ping"
)
def older_epoch_obeyed(before):
    def _on_ping(self, sender, ping, now_s):
        role = self._role
        if ping.epoch >= role.persistent.promised_epoch:
            return before(self, sender, ping, now_s)
        role.follower.restart_timeout(now_s)
        role.follower.note_ping(ping.committed, ping.silent)
        pong = Pong(ping.epoch, ping.sequence, role.persistent.durable.stamp)
        return [Send(sender, pong), *role.serve_committed(now_s)]

    return _on_ping


@planted(31, "I3", "a new leader ignores the maps that others have", Candidacy, "_adopt")
def own_map_only(before):
    def _adopt(self, offered):
        if self._me not in self.accepted or self.accepted == {self._me}:
            before(self, offered)

    return _adopt


@planted(728, "I3", "a candidate ignores a map that it stores meanwhile", Candidacy, "accept_own")
def map_stored_meanwhile_ignored(before):
    def accept_own(self, own):
        if self._me not in self.accepted:
            before(self, own)

    return accept_own


@planted(0, "I2", "a leader commits a map that it alone has", Publication, "add_copy")
def leader_commits_alone(before):
    def add_copy(self, holder, stamp):
        if holder != self._me or not self.is_pending or stamp != self.stamp:
            return None
        self.committed = stamp
        return self.newest

    return add_copy


@planted(4, "I2", "copies of any map count for the newest", Publication, "add_copy")
def any_copy_counts(before):
    return lambda self, holder, stamp: before(self, holder, self.stamp)


@planted(1, "I2", "followers serve maps that are not committed", MessageHandler, "_stored")
def followers_serve_uncommitted(before):
    def _stored(self, sender, put, now_s):
        return before(self, sender, put, now_s) + self._role.served.serve(put.map, now_s)

    return _stored


@planted(1, "I2", "after any commit followers serve their newest map", Role, "serve_committed")
def commits_not_compared(before):
    def serve_committed(self, now_s):
        record = self.persistent.durable
        return [] if record.map is None else self.served.serve(record.map, now_s)

    return serve_committed


@planted(103, "I5", "a restarted center serves an uncommitted map", PersistentState, "__init__")
def restart_serves_uncommitted(before):
    def __init__(self, record, voters):  # noqa: N807
        if record is not None and record.map is not None:
            record = replace(record, committed=True)
        before(self, record, voters)

    return __init__


@planted(
    68, "I2", "a relayed map is served though a newer one is stored", MessageHandler, "_on_relay"
)
def older_relay_served(before):
    def _on_relay(self, relay, now_s):
        role = self._role
        if role.state is State.FOLLOWING or relay.map.stamp > role.persistent.newest.stamp:
            return before(self, relay, now_s)
        return role.served.serve(relay.map, now_s)

    return _on_relay


@planted(436, "I4", "clients take any map", MapCache, "_take_ours")
def clients_take_any_map(before):
    def _take_ours(self, answer, actions):
        if isinstance(answer, MapAnswer) and answer.map is not None:
            self._adopt(answer.map, actions)
            return True
        return before(self, answer, actions)

    return _take_ours


@planted(4, "I5", "a client ignores the slots of a patch", part_patch, "_overwritten")
def client_keeps_old_slots(before):
    return lambda old, blocks: old


@planted(4, "I5", "a center never renews a cached part", changes.Changes, "same_since")
def part_cached_for_ever(before):
    return lambda self, service: 0


@planted(1, "I6", "a lease never ends", Lease, "until_s")
def lease_never_ends(before):
    return lambda self, now_s: float("inf")


@planted(
    93,
    "I6",
    "a closed connection ends a leader with a longer lease",
    FollowerState,
    "lease_is_longer",
)
def longer_lease_forgotten(before):
    return property(lambda self: False)


@planted(1, "I6", "a leader that was delayed prolongs its lease", LeaderState, "postpone")
def delay_prolongs_the_lease(before):
    def postpone(self, lag_s, now_s):
        before(self, lag_s, now_s)
        contacts = vars(self.lease)["_contact_s"]
        contacts.update({peer: at_s + lag_s for peer, at_s in contacts.items()})

    return postpone


@planted(2, "I6", "the lease counts from the answer, not from the question", Lease, "add_answer")
def lease_counts_from_the_answer(before):
    def add_answer(self, sender, sequence, now_s):
        self.add_contact(sender, max(self._sent_s.values(), default=0.0))

    return add_answer


@planted(728, "L1", "a leader ignores larger epochs", Role, "note_epoch")
def larger_epoch_ignored(before):
    return lambda self, epoch, now_s: []


@planted(507, "I9", "centers ignore that clients hold a newer map", NewerMaps, "add")
def newer_maps_of_clients_ignored(before):
    return lambda self, held, largest, now_s: []


# Servers and their slots --------------------------------------------------------------------------


class _EndlessLease:
    """A lease that seems to last for ever."""

    def __init__(self, lease):
        self._lease = lease

    def __getattr__(self, name):
        return getattr(self._lease, name)

    def until_s(self, now_s):
        return float("inf")


@planted(363, "I7", "a leader without a lease drops silent servers", LeaderState, "tick")
def expiry_without_a_lease(before):
    def tick(self, now_s):
        lease = self.lease
        self.lease = _EndlessLease(lease)
        try:
            return before(self, now_s)
        finally:
            self.lease = lease

    return tick


@planted(249, "I8", "all servers may expire together", Members, "sweep")
def last_servers_expire(before):
    def sweep(self, now_s, grace_s):
        ages_s = self.ages_s(now_s - grace_s).items()
        expired = [address for address, age_s in ages_s if age_s >= self._timing.expire_s]
        for address in expired:
            self._remove(address, now_s)
        return bool(expired), []

    return sweep


@planted(22, "I7", "only the first report of a server counts", Members, "_note_life")
def later_reports_ignored(before):
    return lambda self, known, load, now_s: None


@planted(
    6, "I7", "a server that registers while a map is planned is forgotten", LeaderState, "planned"
)
def registration_during_planning_forgotten(before):
    def planned(self, token, made, now_s):
        listed = made.map.state().rows if made.map is not None else None
        actions = before(self, token, made, now_s)
        known = vars(self.members)["_members"]
        for address in [each for each in known if listed is not None and each not in listed]:
            del known[address]
        return actions

    return planned


@planted(860, "I8", "servers that fall silent together expire like one", members, "MASS_MIN")
def mass_expires(before):
    return 1_000_000


@planted(7, "I8", "the last server leaves the map when its port refuses", Members, "depart")
def last_server_refuses(before):
    return lambda self, departure, now_s: before(self, replace(departure, goodbye=True), now_s)


@planted(4, "I10", "a map may move any number of slots", _Table, "rebalance")
def moves_without_limit(before):
    return lambda self, ring, band, moves_max: before(self, ring, 0.0, len(self.owners))


@planted(4, "I11", "which slots move depends on earlier plans", _Stock, "pop")
def assignment_by_chance(before):
    chosen = [0]

    def pop(self, donor, taker):
        chosen[0] += 1
        slots = [slot for slot, owner in enumerate(self._owners) if owner == donor]
        return slots[chosen[0] % len(slots)]

    return pop


# Recovery -----------------------------------------------------------------------------------------


@planted(2, "L1", "a ballot is sent only once", Election, "retry_due")
def ballots_not_repeated(before):
    return lambda self, now_s: False


@planted(10, "L3", "no center joins a leader that others follow", Election, "established")
def established_leader_ignored(before):
    return lambda self: None


@planted(4, "L2", "a leader steps down for a center without one", MessageHandler, "_on_proposal")
def leader_steps_down_for_any_vote(before):
    def _on_proposal(self, sender, vote, now_s):
        role = self._role
        if role.state is State.LEADING and vote.state is State.LOOKING:
            return role.start_election(now_s, f"center {sender} looks for a leader")
        return before(self, sender, vote, now_s)

    return _on_proposal


@planted(31, "I7", "messages of centers with another list count", MessageHandler, "_reject_list")
def other_lists_count(before):
    return lambda self, sender, digest, now_s: None


# Pauses, outages and slow disks -------------------------------------------------------------------


@planted(30, "L4", "a pause does not raise the patience", Patience, "note_message")
def patience_never_grows(before):
    return lambda self, *given, **named: []


@planted(159, "L4", "a leader resigns for its own pause", Lease, "postpone")
def own_pause_blamed_on_others(before):
    return lambda self, *given: None


@planted(22, "I6", "a leader claims to lead until it resigns", Role, "may_claim")
def claim_outlasts_lease(before):
    return lambda self, *given: self.leader_state is not None


@planted(371, "L5", "servers get no time to return after an outage", Grace, "note_leader")
def no_grace_after_outage(before):
    return lambda self, *given: None


@planted(232, "L6", "a leader whose disk hangs does not hand over", LeaderState, "centers_ahead")
def hung_leader_stays(before):
    return lambda self, *given: set()


@planted(22, "L6", "a candidate gives up while promises are written", Candidacy, "awaits_disks")
def slow_disks_not_awaited(before):
    return lambda self, *given: False


# Changes of the centers list ----------------------------------------------------------------------


@planted(72, "I12", "a center starts with a list older than that of its disk", Record, "fits")
def outdated_list_accepted(before):
    return lambda self, voters: True


@planted(309, "I3", "a removed center may return with its old data folder", Record, "fits")
def old_folder_accepted(before):
    return lambda self, voters: before(self, voters) or voters.generation > self.list_generation


@planted(90, "I7", "the digest of a list lacks its generation", CentersList, "digest")
def digest_without_generation(before):
    return lambda self, generation=1: before(self, 1)


@planted(0, "I13", "the list is not written with the promise", PersistentState, "_persist")
def list_not_durable(before):
    def _persist(self, record):
        persist = before(self, record)
        return replace(persist, record=replace(record, list_digest="", list_generation=0))

    return _persist


class _FixedCenters:
    """A list of centers that learns no others."""

    def __init__(self, centers):
        self._centers = centers

    def __getattr__(self, name):
        return getattr(self._centers, name)

    def set_named(self, addresses):
        return False


@planted(522, "I9", "a client asks only the centers of its target", MapCache, "start")
def clients_learn_no_list(before):
    def start(self, now_s):
        self.centers = _FixedCenters(self.centers)
        return before(self, now_s)

    return start


@planted(17, "I12", "operator: removed centers are not stopped", Operator, "_stop_removed")
def removed_centers_continue(before):
    return lambda self, change, new, rest: self._write_list(change, new)


@planted(
    21, "L1", "operator: the list is written before removed centers stop", Operator, "_stop_removed"
)
def list_written_first(before):
    def _stop_removed(self, change, new, rest):
        for center in self._staying(new):
            self._cluster.centers[center].set_list(new)
        before(self, change, new, rest)

    return _stop_removed


@planted(199, "I3", "operator: staying centers may lack the newest map", Operator, "_staying_agree")
def lagging_centers_not_awaited(before):
    return lambda self, new: True


@planted(199, "I3", "operator: messages of stopped centers are not awaited", cluster, "IN_FLIGHT_S")
def last_messages_not_awaited(before):
    return 0.0


@planted(267, "I1", "operator: all added centers get --new-cluster", Operator, "_founding")
def all_added_centers_found_a_cluster(before):
    return lambda self, old, added: added


@planted(11, "I14", "a client misses a change of its service", changes, "_differences")
def client_misses_a_change(before):
    return lambda old, new: sorted(before(old, new))[:1]


@planted(1016, "I14", "a skipped version counts as unchanged", changes.Changes, "is_unchanged")
def skipped_version_trusted(is_unchanged):
    return lambda self, *given: is_unchanged(replace(self, served=-1), *given)


# Keys ---------------------------------------------------------------------------------------------


@planted(0, "K1", "the map that moves a slot names no holder", keyed_tables, "next_grants")
def no_holder_named(next_grants):
    return lambda *given: {key: replace(each, held=0) for key, each in next_grants(*given).items()}


@planted(1, "K5", "a stopping server says goodbye before it has saved", KeyedServer, "leave")
def goodbye_first(before):
    def leave(self):
        if self.running:
            goodbye = GoodbyeRequest(address=self.name, session=self.session)
            center = self.reporter.centers.current
            self.access.call(self.name, center, "goodbye", goodbye, lambda *answer: None)
        before(self)

    return leave


@planted(14, "K5", "a late report replaces a newer one", Reporter, "add_serial")
def reports_without_serials(before):
    return lambda self, report: None


@planted(38, "K1", "a server ignores its joining stamp", Owner, "_follows")
def joining_stamp_ignored(before):
    return lambda self, old, new, was_owned: True


@planted(2, "K1", "a claim of an older hold clears a newer one", keyed_tables, "next_grants")
def older_claim_clears(next_grants):
    def clearing(before, claims, *rest):
        renewed = {
            key: replace(claim, hold=before[key].hold)
            for key, claim in claims.items()
            if key in before and claim.hold
        }
        return next_grants(before, claims | renewed, *rest)

    return clearing


@planted(13, "K1", "a chain of moves replaces the first holder", keyed_tables, "next_grants")
def first_holder_replaced(next_grants):
    def replacing(before, claims, moves, stamp):
        moved = sum(moves.values())
        cleared = {key: replace(each, held=each.held & ~moved) for key, each in before.items()}
        return next_grants(cleared, claims, moves, stamp)

    return replacing


@planted(1, "K5", "a move does not raise the fence", keyed_tables, "next_grants")
def fence_not_raised(next_grants):
    return lambda *given: {
        key: replace(each, fence=each.joined) for key, each in next_grants(*given).items()
    }


@planted(23, "K2", "stamps are read from the leader's clock alone", keyed_tables, "next_stamp")
def stamps_by_the_clock(before):
    return lambda highest, unix_us: unix_us


@planted(2, "K3", "a call is forwarded by an older map than its sender's", Owner, "other_owner")
def forwarded_by_any_map(other_owner):
    return lambda self, slot, sent_fence=0: other_owner(self, slot)


@planted(0, "K4", "a claim does not name the hold that it answers", ownership, "Claim")
def holds_never_cleared(claim):
    return lambda session, wanted, *hold: claim(session, wanted)
