"""Handle each message of another center, and return the answer and other actions."""

from dataclasses import fields
from typing import Any, assert_never, get_args

from center.core.election import ReplyTo
from center.core.events import Action, Log, LogLevel, Send
from center.core.messages import (
    Acceptance,
    Alive,
    Announcement,
    Body,
    CannotWrite,
    Confirmation,
    Fetch,
    Forward,
    Inquiry,
    Introduction,
    Join,
    NewerMap,
    PatchesRefused,
    Ping,
    Pong,
    Proposal,
    Put,
    PutPatches,
    Refusal,
    Relay,
    State,
    Stored,
    Unregistered,
)
from center.core.record import LEAP_MAX
from center.core.role import REASON_CHARS_MAX, Role
from libevrpc.errors import ProtocolError
from libevrpc.observe.oneline import visible
from libevrpc.observe.throttle import KeyedThrottle

PROBLEM_LOG_S = 60.0
"""How often a problem with the same center is logged."""


class MessageHandler:
    """Handle the messages of the listed centers for one `Role`."""

    def __init__(self, role: Role) -> None:
        self._role = role
        self._logged = KeyedThrottle(PROBLEM_LOG_S)

    def handle(
        self, sender: int, incarnation: int, body: Body, now_s: float, host: str = ""
    ) -> list[Action]:
        """Handle one message; `host` is where it came from.

        Messages with numbers far beyond those of this center are ignored: see `LEAP_MAX`.
        """
        role = self._role
        role.peers.note_message(sender, incarnation, now_s, host)
        is_pong = isinstance(body, Pong)
        actions = role.follower.patience.note_message(sender, incarnation, now_s, is_pong=is_pong)
        if role.peers.is_two_processes(sender, now_s):
            actions += self._log(sender, "is two processes: give each its own id", now_s)
        number, round_ = _largest_number(body), getattr(body, "round", 0)
        number_max = role.largest_number + LEAP_MAX
        if number > number_max or round_ > role.election.round + LEAP_MAX:
            text = f"sent the epoch, version or round {max(number, round_)}, which is too large"
            return actions + self._log(sender, f"{text}: the message is ignored", now_s)
        actions += self._handle(sender, incarnation, body, now_s)
        if role.state is State.FOLLOWING and role.leader == sender:
            role.follower.patience.expect(sender, incarnation, now_s)
        elif role.state is State.LEADING and isinstance(body, Pong | Acceptance):
            role.follower.patience.expect(sender, incarnation, now_s, pong=True)
        return actions

    def _handle(self, sender: int, incarnation: int, body: Body, now_s: float) -> list[Action]:
        role = self._role
        match body:
            case Inquiry():
                # Also answered with another list, so that the other center can log that too.
                logged = self._reject_list(sender, body.digest, now_s) or []
                return [*logged, Send(sender, self._introduction(incarnation, now_s))]
            case Introduction():
                return self._on_introduction(sender, body, now_s)
            case Proposal():
                return self._on_proposal(sender, body, now_s)
            case Confirmation():
                return self._on_confirmation(sender, incarnation, body, now_s)
            case Acceptance():
                return self._on_acceptance(sender, body, now_s)
            case Refusal():
                return self._on_refusal(sender, body, now_s)
            case Announcement():
                return self._on_announcement(sender, body, now_s)
            case Join():
                return self._on_join(sender, body, now_s)
            case Ping():
                return self._on_ping(sender, body, now_s)
            case Pong():
                return self._on_pong(sender, body, now_s)
            case Put():
                return self._on_put(sender, body)
            case PutPatches():
                return self._on_patches(sender, body, now_s)
            case PatchesRefused(stamp):
                if role.leader_state is not None:
                    role.leader_state.note_refusal(sender, stamp)
                return []
            case Stored():
                if role.leader_state is None or role.leader_state.epoch != body.epoch:
                    return []
                return role.leader_state.add_copy(sender, body.stamp, now_s)
            case Fetch():
                return self._on_fetch(sender, body)
            case Relay():
                return self._on_relay(body, now_s)
            case Forward():
                if role.leader_state is None:
                    return []
                return role.leader_state.take_forward(body, now_s)
            case Alive():
                if role.leader_state is None:
                    return []
                return role.leader_state.take_alive(sender, body, now_s)
            case Unregistered():
                role.reports.note_unregistered(body)
                return []
            case CannotWrite(reason):
                role.peers.cannot_write[sender] = visible(reason[:REASON_CHARS_MAX])
                return []
            case NewerMap():
                return role.newer_maps.add(body.stamp, role.largest_number, now_s)
            case _:
                assert_never(body)

    def _reject_list(self, sender: int, digest: str, now_s: float) -> list[Action] | None:
        """Return None if `sender` has our centers list; else its message counts for nothing.

        What is returned then is the log line, if one is due.
        """
        same = digest == self._role.voters.digest
        self._role.peers.note_list(sender, same=same)
        if same:
            return None
        return self._log(sender, "has another centers list: its messages are ignored", now_s)

    def _log(self, sender: int, problem: str, now_s: float) -> list[Action]:
        """Log a problem with a center, at most every PROBLEM_LOG_S for each center."""
        if not self._logged.due(sender, now_s):
            return []
        host = self._role.peers.host(sender)
        where = f" at {host}" if host else ""
        return [Log(LogLevel.ERROR, f"center {sender}{where} {visible(problem)}")]

    # First answers --------------------------------------------------------------------------

    def _introduction(self, incarnation: int, now_s: float) -> Introduction:
        role = self._role
        record = role.persistent.newest
        requested = 0 if role.candidacy is None else role.candidacy.epoch
        return Introduction(
            incarnation,
            record.map is None and not record.lost_state and not role.voting_right.damaged,
            max(record.accepted_epoch, requested),
            record.stamp,
            role.state,
            role.leader,
            role.uptime_ms(now_s),
            role.voters.digest,
            role.voters.generation,
        )

    def _on_introduction(self, sender: int, answer: Introduction, now_s: float) -> list[Action]:
        role = self._role
        rejected = self._reject_list(sender, answer.digest, now_s)
        if rejected is not None:
            return rejected
        if answer.to_incarnation != role.incarnation:
            return []
        role.peers.note_role(sender, answer.state, answer.leader)
        role.epoch_seen = max(role.epoch_seen, answer.accepted_epoch)
        if not role.voting_right.add_answer(sender, answer):
            return []
        if role.voting_right.largest_epoch <= role.persistent.durable.accepted_epoch:
            return self._grant_vote(now_s)
        return role.persistent.promise(role.voting_right.largest_epoch, self._grant_vote)

    def _grant_vote(self, now_s: float) -> list[Action]:
        role = self._role
        role.voting_right.grant()
        looking = role.state is State.LOOKING
        return role.start_election(now_s, "all centers are new") if looking else []

    # Election -------------------------------------------------------------------------------

    def _on_proposal(self, sender: int, vote: Proposal, now_s: float) -> list[Action]:
        role = self._role
        rejected = self._reject_list(sender, vote.digest, now_s)
        if rejected is not None:
            return rejected
        has_leader = vote.state in (State.FOLLOWING, State.LEADING)
        role.peers.note_role(sender, vote.state, vote.ballot.id if has_leader else None)
        role.epoch_seen = max(role.epoch_seen, vote.accepted_epoch)
        actions: list[Action] = []
        abandoned = sender == role.leader and vote.accepted_epoch >= role.epoch
        if vote.state is State.LOOKING and abandoned and role.state is State.FOLLOWING:
            actions += role.start_election(now_s, f"center {sender} no longer leads")
        if role.state is not State.LOOKING:
            if vote.state is State.LOOKING:
                actions.append(Send(sender, role.proposal()))
            return actions
        reply_to = role.election.add_vote(sender, vote, role.peers.down)
        if not role.voting_right.granted:
            return actions
        if reply_to is ReplyTo.ALL:
            actions += role.send_vote(now_s)
        elif reply_to is ReplyTo.SENDER:
            actions.append(Send(sender, role.proposal()))
        return actions

    # Promises -------------------------------------------------------------------------------

    def _on_confirmation(
        self, sender: int, incarnation: int, asked: Confirmation, now_s: float
    ) -> list[Action]:
        """Promise the epoch, or refuse it (step 7)."""
        role = self._role
        rejected = self._reject_list(sender, asked.digest, now_s)
        if rejected is not None:
            return rejected
        if self._is_other_cluster(asked.cluster_id):
            return self._log(sender, f"belongs to cluster {asked.cluster_id}", now_s)
        if asked.established and not role.voting_right.may_follow(asked.epoch):
            return role.to_all(role.inquiry(now_s))
        if not asked.established and not role.voting_right.granted:
            return []
        if role.disk_fails(now_s):
            return [Send(sender, role.cannot_write())]
        if not asked.established and self._has_other_leader(sender, now_s):
            return [self._refuse(sender, asked.epoch)]
        if not role.may_promise(sender, incarnation, asked):
            return [self._refuse(sender, asked.epoch)]
        return self._compare_leases(sender, asked, now_s) + role.promise(
            sender, incarnation, asked, now_s
        )

    def _compare_leases(self, sender: int, asked: Confirmation, now_s: float) -> list[Action]:
        own_s = self._role.timing.lease_s
        if asked.lease_s == own_s:
            return []
        text = f"has lease_s = {asked.lease_s:g}, here it is {own_s:g}: set all centers alike"
        return self._log(sender, text, now_s)

    def _is_other_cluster(self, cluster_id: str) -> bool:
        return self._role.persistent.cluster_id not in ("", cluster_id) and bool(cluster_id)

    def _has_other_leader(self, sender: int, now_s: float) -> bool:
        """Return whether this center has a working leader other than `sender`."""
        role = self._role
        if role.state is State.LEADING:
            return role.may_claim(now_s)
        if role.state is not State.FOLLOWING:
            return False
        connected = role.follower.lease_is_longer or role.leader not in role.peers.down
        return role.leader != sender and connected

    def _refuse(self, sender: int, epoch: int) -> Action:
        role = self._role
        return Send(sender, Refusal(epoch, role.persistent.promised_epoch, role.leader))

    def _on_announcement(self, sender: int, news: Announcement, now_s: float) -> list[Action]:
        role = self._role
        role.peers.note_role(sender, news.state, news.leader)
        candidacy = role.candidacy
        if candidacy is not None and (news.leader, news.epoch) == (role.me, candidacy.epoch):
            candidacy.willing_s[sender] = now_s
        return []

    def _on_acceptance(self, sender: int, promised: Acceptance, now_s: float) -> list[Action]:
        role = self._role
        rejected = self._reject_list(sender, promised.digest, now_s)
        if rejected is not None:
            return rejected
        if promised.to_incarnation != role.incarnation:
            return []
        role.peers.note_role(sender, State.FOLLOWING, role.me)
        if role.leader_state is not None and role.leader_state.epoch == promised.epoch:
            return role.leader_state.add_follower(sender, promised.stamp, now_s)
        if role.candidacy is None or role.candidacy.epoch != promised.epoch:
            return []
        role.candidacy.willing_s[sender] = now_s
        role.candidacy.accept(sender, promised)
        return role.check_promises(role.candidacy, now_s)

    def _on_refusal(self, sender: int, refusal: Refusal, now_s: float) -> list[Action]:
        role = self._role
        actions = role.note_epoch(refusal.accepted_epoch, now_s)
        candidacy = role.candidacy
        if candidacy is None or refusal.epoch != candidacy.epoch:
            return actions
        if refusal.leader in (None, role.me):  # it has no other leader, but a larger promise
            return actions + role.raise_epoch(candidacy, now_s)
        candidacy.refuse(sender)
        return actions + role.check_promises(candidacy, now_s)

    def _on_join(self, sender: int, join: Join, now_s: float) -> list[Action]:
        role = self._role
        rejected = self._reject_list(sender, join.digest, now_s)
        if rejected is not None:
            return rejected
        actions = role.note_epoch(join.accepted_epoch, now_s)
        if role.leader_state is None:
            return actions
        publication = role.leader_state.publication
        confirmation = Confirmation(
            role.leader_state.epoch,
            True,
            publication.stamp,
            publication.cluster_id,
            join.digest,
            role.timing.lease_s,
        )
        return [*actions, Send(sender, confirmation)]

    # Following ------------------------------------------------------------------------------

    def _on_ping(self, sender: int, ping: Ping, now_s: float) -> list[Action]:
        role = self._role
        if ping.epoch < role.persistent.promised_epoch:
            return [self._refuse(sender, ping.epoch)]
        role.peers.note_role(sender, State.LEADING, sender)
        if role.leader == sender and role.state is State.FOLLOWING and role.epoch == ping.epoch:
            role.follower.restart_timeout(now_s)
            role.grace.note_leader(now_s)
            role.follower.note_ping(ping.committed, ping.silent)
            pong = Pong(ping.epoch, ping.sequence, role.persistent.durable.stamp)
            return [Send(sender, pong), *role.serve_committed(now_s)]
        if sender in role.peers.down:
            return []
        if role.leader == sender and role.is_promising(ping.epoch):
            role.follower.restart_timeout(now_s)
            return []
        return role.join(sender, ping.epoch, now_s)

    def _on_pong(self, sender: int, pong: Pong, now_s: float) -> list[Action]:
        role = self._role
        if role.leader_state is None or pong.epoch != role.leader_state.epoch:
            return []
        role.peers.note_role(sender, State.FOLLOWING, role.me)
        return role.leader_state.take_pong(sender, pong, now_s)

    def _on_patches(self, sender: int, put: PutPatches, now_s: float) -> list[Action]:
        """Apply the patches that continue the stored map, and store the result as for a `Put`.

        After a gap nothing applies; the leader sees in the next `Pong` what is missing.
        """
        persistent = self._role.persistent
        held = persistent.newest.map
        # A whole map is decoded with its write, which keeps that work off the node's thread.
        if held is None or held.epoch != put.epoch or persistent.writes_whole_map:
            return []
        record = held
        try:
            for patch in put.patches:
                if patch.parent == record.stamp:
                    record = record.patched(patch)
        except ProtocolError as exc:
            logged = self._log(sender, f"is asked for its whole map: {exc}", now_s)
            return [Send(sender, PatchesRefused(held.stamp)), *logged]
        return self._on_put(sender, Put(put.epoch, persistent.newest.cluster_id, record))

    def _on_put(self, sender: int, put: Put) -> list[Action]:
        """Store a map of the leader; confirm it once it is durable."""
        role = self._role
        persistent = role.persistent
        following = role.state is State.FOLLOWING and role.leader == sender
        if not following or not put.epoch == put.map.epoch == persistent.promised_epoch:
            return []
        if self._is_other_cluster(put.cluster_id):
            return []
        stamp = put.map.stamp
        if persistent.newest.stamp < stamp:
            return persistent.store_map(
                put.cluster_id,
                put.map,
                False,
                lambda done_s: self._stored(sender, put, done_s),
            )
        if persistent.durable.stamp == stamp:
            return [Send(sender, Stored(put.epoch, stamp))]
        return []

    def _stored(self, sender: int, put: Put, now_s: float) -> list[Action]:
        role = self._role
        role.voting_right.grant()
        committed = role.serve_committed(now_s)
        if role.persistent.promised_epoch != put.epoch:  # promised to a later leader meanwhile
            return committed
        return [Send(sender, Stored(put.epoch, put.map.stamp)), *committed]

    # Maps for centers without a leader --------------------------------------------------------

    def _on_fetch(self, sender: int, fetch: Fetch) -> list[Action]:
        role = self._role
        record = role.served.record
        if record is None or record.stamp <= fetch.newer_than:
            return []
        return [Send(sender, Relay(role.persistent.durable.cluster_id, record))]

    def _on_relay(self, relay: Relay, now_s: float) -> list[Action]:
        """Store and serve a committed map, unless this center has a leader to send it one."""
        role = self._role
        if role.leader_state is not None or not role.voting_right.granted:
            return []
        is_missed = role.follower.is_overdue(now_s) and relay.map.epoch == role.epoch
        if role.state is State.FOLLOWING and not is_missed:
            return []
        if self._is_other_cluster(relay.cluster_id):
            return []
        relayed = relay.map
        # A map that is older than the stored one may be older than the one that was served before
        # a restart: it is ignored.
        if relayed.stamp == role.persistent.durable.stamp:
            served = role.served.serve(relayed, now_s)
            return served + role.persistent.mark_committed(relayed.stamp)
        if relayed.stamp <= role.persistent.newest.stamp:
            return []
        return role.persistent.store_map(
            relay.cluster_id, relayed, True, lambda done_s: role.served.serve(relayed, done_s)
        )


def _numbers_in(kind: type[Any]) -> tuple[tuple[str, ...], tuple[str, ...], tuple[str, ...]]:
    """Return the fields of a kind of message that are epochs, are stamps, or contain both."""
    names = {each.name for each in fields(kind)}
    return (
        tuple(names & {"epoch", "accepted_epoch"}),
        tuple(names & {"stamp", "committed", "newer_than"}),
        tuple(names & {"ballot", "map"}),
    )


_NUMBERS = {kind: _numbers_in(kind) for kind in get_args(Body)}


def _largest_number(body: Body) -> int:
    """Return the largest epoch or version in a message, 0 without any."""
    numbers, stamps, parts = _NUMBERS[type(body)]
    largest = 0
    for name in numbers:
        largest = max(largest, getattr(body, name))
    for name in stamps:
        stamp = getattr(body, name)
        if isinstance(stamp, tuple):  # in an `Acceptance`, `committed` is a flag
            largest = max(largest, *stamp)
    for name in parts:
        part = getattr(body, name)
        if part is not None:
            largest = max(largest, part.epoch, part.version)
    return largest
