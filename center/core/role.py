"""The role of a center: it elects a leader, follows one or leads; and how the role changes."""

from collections.abc import Callable

from center.core.election import Candidacy, Election, Outcome, VotingRight, majority
from center.core.events import (
    Action,
    Log,
    LogLevel,
    Planner,
    RandomSource,
    RoleChanged,
    Send,
    Timing,
)
from center.core.following import FollowerState
from center.core.forwarding import ReportBuffer
from center.core.leading import LeaderState
from center.core.map_state import MapState
from center.core.members import SILENT_AFTER_S
from center.core.messages import (
    Acceptance,
    Announcement,
    Ballot,
    Body,
    CannotWrite,
    Confirmation,
    Fetch,
    Inquiry,
    Join,
    NewerMap,
    Proposal,
    State,
)
from center.core.patience import Grace
from center.core.peers import Peers
from center.core.persistent_state import PersistentState
from center.core.record import MapRecord, Stamp, Voters, dotted, exceeds
from center.core.served_map import NewerMaps, ServedMap
from libevrpc.errors import ProtocolError
from libevrpc.observe.throttle import KeyedThrottle

FETCH_S = 0.25
"""A center whose leader is missing or overdue asks for the committed map this often."""
FIRST_FETCH_S = 0.05
"""It asks first this long after it lost its leader: by then others have announced theirs."""
SILENCE_OVER_RETRY = 1.5
"""How long the candidate of this center's vote may be silent, in multiples of `retry_max_s`."""
LEASE_MAX_S = 3600.0
"""A leader's lease counts as at most this long."""
REASON_CHARS_MAX = 200
"""Most characters of a disk error that are sent to other centers."""
RAISES_MAX = 3
"""How often a candidate raises its epoch because others have promised a larger one."""
SAME_CHANGE_LOG_S = 300.0
"""Without a leader, the same change of the role is logged this often."""


class Role:
    """Change between looking for a leader, following one and leading.

    Each method returns the actions that go with the change. A promise binds this center from the
    moment that its write is requested; it is sent once it is durable.

    Attributes:
        state: LOOKING .. LEADING.
        leader: the present or elected leader, which may be this center; None without one.
        epoch: epoch of that leader, else the promised epoch.
        epoch_seen: the largest epoch that another center has promised.
        candidacy: set while this center asks for promises.
        leader_state: set while it leads.
        follower: what it knows about its leader.
        grace: how much later servers expire.
        id_prefix: begins the id that this center draws for a new cluster.
    """

    def __init__(
        self,
        me: int,
        voters: Voters,
        persistent: PersistentState,
        voting_right: VotingRight,
        timing: Timing,
        rng: RandomSource,
        planner: Callable[[], Planner],
        incarnation: int,
        now_s: float,
    ) -> None:
        """Start LOOKING; `start_election` sends the first messages."""
        self.me = me
        self.voters = voters
        self.persistent = persistent
        self.voting_right = voting_right
        self.timing = timing
        self.incarnation = incarnation
        self.peers = Peers(me, voters, timing.heartbeat_s, now_s)
        self.election = Election(me, voters.ids, timing, rng)
        record = persistent.durable
        self.served = ServedMap(record.map if record.committed else None, now_s)
        self.reports = ReportBuffer()
        self.newer_maps = NewerMaps()
        self.follower = FollowerState(timing, rng, now_s)
        self.grace = Grace(timing, restarted=record.map is not None)
        self.state = State.LOOKING
        self.leader: int | None = None
        self.epoch = persistent.promised_epoch
        self.epoch_seen = 0
        self.leader_state: LeaderState | None = None
        self.candidacy: Candidacy | None = None
        self.id_prefix = ""
        self._rng = rng
        self._planner = planner
        self._began_s = now_s
        self._ask_s = now_s
        self._fetch_s = now_s
        self._fetches = 0
        self._version_min = 0
        self._raises = 0
        self._logged = KeyedThrottle(SAME_CHANGE_LOG_S)
        self._voting_for = (me, now_s)

    # Messages -------------------------------------------------------------------------------

    def to_all(self, message: Body) -> list[Action]:
        """Send `message` to every other center."""
        return [Send(peer, message) for peer in self.peers]

    def uptime_ms(self, now_s: float) -> int:
        """Return how long the center has run."""
        return max(0, int((now_s - self._began_s) * 1000))

    def inquiry(self, now_s: float) -> Inquiry:
        """Return the question for another center's state (step 3)."""
        return Inquiry(self.uptime_ms(now_s), self.voters.digest, self.voters.generation)

    def proposal(self) -> Proposal:
        """Return the present vote: the best candidate, or the leader.

        The ballot of a leader that was not elected by this center has no stamp: the leader may have
        another map than the candidate that this center voted for.
        """
        ballot = self.election.ballot
        if self.leader is not None and ballot.id != self.leader:
            ballot = Ballot(0, 0, 0, self.leader)
        established = self.state in (State.FOLLOWING, State.LEADING)
        return Proposal(
            self.election.round,
            ballot,
            self.state,
            self.epoch if established else 0,
            self.persistent.promised_epoch,
            self.served.stamp,
            self.voters.digest,
            self.voters.generation,
        )

    def cannot_write(self) -> CannotWrite:
        """Return the message for a candidate or leader while the disk fails."""
        return CannotWrite(self.persistent.error[:REASON_CHARS_MAX])

    @property
    def largest_number(self) -> int:
        """The larger of the promised epoch and the version of the stored map."""
        record = self.persistent.newest
        return max(record.accepted_epoch, record.stamp[1])

    def disk_fails(self, now_s: float) -> bool:
        """Return whether every write has failed for `patience_s`, or only this disk hangs.

        Such a center neither leads nor follows: every new map would wait for it.
        """
        return self.persistent.failing(now_s, self.timing.patience_s)

    def others_are_ahead(self) -> bool:
        """Return whether a quorum of other centers has stored what this one has not."""
        if self.leader_state is not None:
            ahead = self.leader_state.centers_ahead()
        elif self.candidacy is not None:
            ahead = self.candidacy.accepted
        else:
            return self.follower.committed > self.persistent.durable.stamp
        return len(ahead - self.peers.down) >= majority(len(self.voters.ids))

    def may_claim(self, now_s: float) -> bool:
        """Return whether this center leads and its lease has not ended."""
        return self.leader_state is not None and now_s < self.leader_state.lease.until_s(now_s)

    def must_resign(self, now_s: float) -> bool:
        """Return whether this center leads, and has waited long enough for its lease to return."""
        if self.leader_state is None:
            return False
        overdue_s = self.leader_state.lease.overdue_s(now_s)
        if overdue_s < 0:
            return False
        voters = len(self.voters.ids)
        if voters - len(self.peers.down) < majority(voters):
            return True
        # The first ping without an answer was sent a heartbeat after the lease began.
        unanswered_s = overdue_s + self.timing.lease_s - self.timing.heartbeat_s
        return unanswered_s >= self.follower.patience.span_s(now_s)

    def _change(
        self, state: State, leader: int | None, epoch: int, reason: str, now_s: float
    ) -> list[Action]:
        """Change state, leader and epoch, and announce that to all centers (step 8)."""
        if (state, leader, epoch) == (self.state, self.leader, self.epoch):
            return []
        self.state, self.leader, self.epoch = state, leader, epoch
        return [
            RoleChanged(state, leader, epoch),
            *self._log_change(reason, now_s),
            *self.to_all(Announcement(leader, epoch, state)),
        ]

    def _log_change(self, reason: str, now_s: float) -> list[Action]:
        """Log the new role. Without a leader the same changes repeat, and are logged rarely."""
        text = f"{self.state.name.lower()} leader={self.leader} epoch={self.epoch}: {reason}"
        if self.state in (State.FOLLOWING, State.LEADING):
            self._logged = KeyedThrottle(SAME_CHANGE_LOG_S)
            return [Log(LogLevel.INFO, text)]
        count = self._logged.due((self.state, self.leader, reason), now_s)
        more = f" (count {count})" if count > 1 else ""
        return [Log(LogLevel.INFO, text + more)] if count else []

    # LOOKING: election ----------------------------------------------------------------------

    def start_election(self, now_s: float, reason: str) -> list[Action]:
        """Give up the present leader or candidacy, and start a new round with an own vote."""
        if self.leader_state is not None:
            self.leader_state.ended = True
            self.leader_state = None
        self.candidacy = None
        self.follower.lease_s = 0.0
        self._voting_for = (self.me, now_s)
        self._fetch_s = now_s + FIRST_FETCH_S
        promised = self.persistent.promised_epoch
        actions = self._change(State.LOOKING, None, promised, reason, now_s)
        map_epoch, map_version = self.persistent.durable.stamp
        own = Ballot(map_epoch, map_version, self.uptime_ms(now_s), self.me)
        if self.disk_fails(now_s) or self.persistent.hangs:
            own = Ballot(0, 0, 0, self.me)
        self.election.begin(own, now_s)
        return actions + self.send_vote(now_s)

    def send_vote(self, now_s: float) -> list[Action]:
        """Send the vote to all centers; without the right to vote, ask them for their state."""
        if self.voting_right.granted:
            return self.to_all(self.proposal())
        return self.to_all(self.inquiry(now_s))

    def _send_vote_again(self, now_s: float) -> list[Action]:
        """Repeat the vote, or start a new round if its candidate has become silent.

        Centers that have not noticed its end would keep that vote for ever. In a new round only
        running centers are candidates.
        """
        candidate = self.election.ballot.id
        since_s = now_s - SILENCE_OVER_RETRY * self.timing.retry_max_s
        if candidate != self._voting_for[0]:
            self._voting_for = (candidate, now_s)
        silent = candidate in self.peers and not self.peers.has_sent_since(candidate, since_s)
        if silent and self._voting_for[1] <= since_s:
            return self.start_election(now_s, f"candidate {candidate} is silent")
        return self.send_vote(now_s)

    def check_election(self, now_s: float) -> list[Action]:
        """End the election if a leader is established, or if a candidate has won."""
        if self.state is not State.LOOKING:
            return []
        established = self.election.established()
        if established is not None and established[0] not in self.peers.down:
            leader, epoch = established
            if epoch >= self.persistent.promised_epoch:
                return self.join(leader, epoch, now_s)
        if not self.voting_right.granted or not self.election.decided(now_s, self.peers.down):
            return []
        winner = self.election.ballot.id
        if winner == self.me:
            return [] if self.disk_fails(now_s) else self._start_candidacy(now_s, "elected")
        self.follower.restart_timeout(now_s)
        promised = self.persistent.promised_epoch
        return self._change(State.OBSERVING, winner, promised, "elected", now_s)

    # OBSERVING: candidate -------------------------------------------------------------------

    def _start_candidacy(self, now_s: float, reason: str) -> list[Action]:
        self._raises = 0
        until_s = now_s + self.timing.handshake_s
        promised = self.persistent.promised_epoch
        actions = self._change(State.OBSERVING, self.me, promised, reason, now_s)
        return actions + self._request_promises(until_s, now_s)

    def _request_promises(self, until_s: float, now_s: float) -> list[Action]:
        """Ask all centers, this one included, to promise the next epoch (step 6)."""
        epoch = max(self.persistent.promised_epoch, self.epoch_seen) + 1
        # The own promise is written while the others answer: a failover waits for one write less.
        # It binds this center even if too few others promise.
        self.candidacy = Candidacy(self.me, len(self.voters.ids), epoch, until_s)
        return self._promise_own(self.candidacy) + self._send_confirmations(self.candidacy, now_s)

    def _promise_own(self, candidacy: Candidacy) -> list[Action]:
        def on_durable(done_s: float) -> list[Action]:
            candidacy.accept_own(self.persistent.durable.map)
            return [] if self.candidacy is None else self.check_promises(self.candidacy, done_s)

        return self.persistent.promise(candidacy.epoch, on_durable)

    def _send_confirmations(self, candidacy: Candidacy, now_s: float) -> list[Action]:
        """Ask all centers, at each heartbeat: those that have promised then keep waiting."""
        self._ask_s = now_s + self.timing.heartbeat_s
        question = Confirmation(
            candidacy.epoch,
            False,
            self.persistent.durable.stamp,
            self.persistent.cluster_id,
            self.voters.digest,
            self.timing.lease_s,
        )
        for peer in self.peers:
            candidacy.asked_s.setdefault(peer, now_s)
        return self.to_all(question)

    def _tick_candidacy(self, candidacy: Candidacy, now_s: float) -> list[Action]:
        if now_s >= candidacy.until_s and candidacy.awaits_disks(now_s - self.timing.patience_s):
            candidacy.until_s = now_s + self.timing.patience_s
        if now_s >= candidacy.until_s:
            return self.start_election(now_s, "too few promises in time")
        if now_s < self._ask_s:
            return []
        actions: list[Action] = []
        if self.persistent.promised_epoch < candidacy.epoch:  # the write has failed
            actions += self._promise_own(candidacy)
        return actions + self._send_confirmations(candidacy, now_s)

    def raise_epoch(self, candidacy: Candidacy, now_s: float) -> list[Action]:
        """Ask for a larger epoch, because a center has promised one; give up after RAISES_MAX."""
        self._raises += 1
        if self._raises > RAISES_MAX:
            return self.start_election(now_s, "others have promised larger epochs")
        return self._request_promises(candidacy.until_s, now_s)

    def check_promises(self, candidacy: Candidacy, now_s: float) -> list[Action]:
        """Lead if a quorum has promised; start a new election if too few can still do so."""
        outcome = candidacy.outcome()
        if outcome is Outcome.WON:
            return self._lead(candidacy, now_s)
        if outcome is Outcome.LOST:
            return self.start_election(now_s, "a quorum refused")
        return []

    # LEADING --------------------------------------------------------------------------------

    def _lead(self, candidacy: Candidacy, now_s: float) -> list[Action]:
        # This center may have stored a newer map since it asked; the others then left theirs out.
        candidacy.accept_own(self.persistent.durable.map)
        newest = candidacy.newest
        try:
            adopted = MapState() if newest is None else newest.state()
        except ProtocolError as exc:
            text = f"cannot lead: the newest map is unreadable: {exc}"
            return [Log(LogLevel.ERROR, text), *self.start_election(now_s, "unreadable map")]
        self.leader_state = LeaderState(
            self.me,
            self.peers,
            candidacy,
            adopted,
            self._ages_s(adopted, now_s),
            cluster_id=adopted.cluster_id or f"{self.id_prefix}{self._rng.getrandbits(64):016x}",
            version_min=self._version_min,
            persistent=self.persistent,
            planner=self._planner(),
            timing=self.timing,
            patience=self.follower.patience,
            grace=self.grace,
            on_commit=self._commit_own,
            now_s=now_s,
        )
        self.candidacy = None
        actions = self._change(State.LEADING, self.me, candidacy.epoch, "a quorum promised", now_s)
        return actions + self.leader_state.tick(now_s)

    def _ages_s(self, adopted: MapState, now_s: float) -> dict[str, float]:
        """Return the ages of servers as of the last ping, if the map is of the same leader."""
        if self.grace.follows_outage(now_s):  # a server that was silent then may be back by now
            return dict.fromkeys(adopted.rows, SILENT_AFTER_S)
        if not self.follower.pinged or self.follower.committed[0] != adopted.epoch:
            return {}
        return self.follower.ages_s(adopted.rows)

    def _commit_own(self, record: MapRecord, now_s: float) -> list[Action]:
        return self.served.serve(record, now_s) + self.persistent.mark_committed(record.stamp)

    def note_epoch(self, epoch: int, now_s: float) -> list[Action]:
        """Note an epoch that another center has promised; stop leading if it is larger."""
        self.epoch_seen = max(self.epoch_seen, epoch)
        if self.leader_state is not None and epoch > self.leader_state.epoch:
            return self.start_election(now_s, f"another center has promised epoch {epoch}")
        return []

    def check_newer_maps(self, now_s: float) -> list[Action]:
        """If clients hold newer maps, continue above them; a follower informs its leader."""
        held = self.newer_maps.take(now_s)
        if not exceeds(held, self.served.stamp):
            return []
        if self.state is State.FOLLOWING and self.leader is not None:
            return [Send(self.leader, NewerMap(held))]
        if self.leader_state is None or not exceeds(held, self.leader_state.publication.stamp):
            return []
        return self._continue_above(held, self.leader_state, now_s)

    def _continue_above(self, held: Stamp, leader_state: LeaderState, now_s: float) -> list[Action]:
        """Ask for promises of an epoch above `held`; until a quorum promises, no center leads.

        Clients only hold maps that a leader has made. So the disks of all centers were replaced by
        older copies.
        """
        self.newer_maps.note_raise(now_s)
        newest = leader_state.publication.stamp
        self.follower.committed = leader_state.publication.committed
        self.follower.silent = leader_state.members.silent(now_s)
        self.follower.pinged = True
        leader_state.ended = True
        self.leader_state = None
        self.epoch_seen = max(self.epoch_seen, held[0])
        self._version_min = max(self._version_min, held[1])
        text = (
            f"the disks of the centers are old: clients hold map {dotted(held)} of this cluster,"
            f" the newest here is {dotted(newest)}; continuing above it"
        )
        return [
            Log(LogLevel.WARNING, text),
            *self._start_candidacy(now_s, "clients hold a newer map"),
        ]

    # OBSERVING, FOLLOWING -------------------------------------------------------------------

    def join(self, leader: int, epoch: int, now_s: float) -> list[Action]:
        """Ask the established leader of `epoch` to become its follower."""
        actions: list[Action] = []
        if self.leader_state is not None or self.candidacy is not None:
            actions += self.start_election(now_s, f"center {leader} leads in epoch {epoch}")
        self.follower.restart_timeout(now_s)
        promised = self.persistent.promised_epoch
        if self.disk_fails(now_s):
            reason = "cannot follow while the disk fails"
            actions += self._change(State.OBSERVING, leader, promised, reason, now_s)
            return [*actions, Send(leader, self.cannot_write())]
        actions += self._change(State.OBSERVING, leader, promised, "joining", now_s)
        stamp = self.persistent.durable.stamp
        return [*actions, Send(leader, Join(promised, stamp, self.voters.digest))]

    def may_promise(self, sender: int, incarnation: int, asked: Confirmation) -> bool:
        """Return whether a promise to `sender` agrees with all earlier ones.

        During an election an epoch is promised to one process only. A second one that asks for the
        same epoch is refused, even if it is the same center after a restart.
        """
        if asked.epoch != self.persistent.promised_epoch or asked.established:
            return asked.epoch >= self.persistent.promised_epoch
        return self.follower.promised_to == (asked.epoch, sender, incarnation)

    def is_promising(self, epoch: int) -> bool:
        """Return whether the promise of `epoch` to the present leader is being written."""
        writing = self.follower.promising == (epoch, self.leader)
        return writing and self.persistent.promised_epoch == epoch

    def promise(
        self, sender: int, incarnation: int, asked: Confirmation, now_s: float
    ) -> list[Action]:
        """Promise `asked.epoch` to `sender`; the answer is sent once that is durable (step 7)."""
        actions: list[Action] = []
        follower = self.follower
        if self.leader_state is not None or self.candidacy is not None:
            reason = f"center {sender} asks for epoch {asked.epoch}"
            actions += self.start_election(now_s, reason)
        follower.lease_s = min(asked.lease_s, LEASE_MAX_S)
        follower.restart_timeout(now_s)
        if (self.leader, self.epoch) != (sender, asked.epoch):
            actions += self._change(State.OBSERVING, sender, asked.epoch, "promising", now_s)
            follower.pinged = False
        follower.promised_to = (asked.epoch, sender, incarnation)
        if self.persistent.durable.accepted_epoch == asked.epoch:
            return actions + self._follow(sender, incarnation, asked, now_s)
        if self.is_promising(asked.epoch):
            # The candidate waits for a slow disk while it gets answers.
            return [*actions, Send(sender, Announcement(sender, asked.epoch, self.state))]
        follower.promising = (asked.epoch, sender)
        return actions + self.persistent.promise(
            asked.epoch,
            lambda done_s: self._follow(sender, incarnation, asked, done_s),
            lost_state=not self.voting_right.granted,
        )

    def _follow(
        self, sender: int, incarnation: int, asked: Confirmation, now_s: float
    ) -> list[Action]:
        """Send the durable promise and follow, unless the leader has changed during the write."""
        self.follower.promising = None
        present = (self.leader, self.epoch, self.persistent.promised_epoch)
        if present != (sender, asked.epoch, asked.epoch):
            return []
        self.peers.cannot_write.clear()  # from now on other centers report that only to the leader
        self.follower.restart_timeout(now_s)
        record = self.persistent.durable
        answer = Acceptance(
            asked.epoch,
            incarnation,
            record.map if record.stamp > asked.stamp else None,
            record.committed,
            record.stamp,
            self.voters.digest,
        )
        following = self._change(State.FOLLOWING, sender, asked.epoch, "promised", now_s)
        return [Send(sender, answer), *following]

    def serve_committed(self, now_s: float) -> list[Action]:
        """Serve the stored map if the leader has committed it, as it has all its earlier maps."""
        record = self.persistent.durable
        epoch, version = self.follower.committed
        if record.map is None or record.map.epoch != epoch or record.map.version > version:
            return []
        served = self.served.serve(record.map, now_s)
        return served + self.persistent.mark_committed(record.stamp)

    # Time -----------------------------------------------------------------------------------

    def tick(self, now_s: float) -> list[Action]:
        """Do what is due in the present role."""
        actions = self.persistent.probe(now_s, damaged=self.voting_right.damaged)
        needs_disk = self.leader_state is not None or self.candidacy is not None
        if (needs_disk or self.state is State.FOLLOWING) and self.disk_fails(now_s):
            actions += self.start_election(now_s, f"cannot write: {self.persistent.error}")
        if self.leader_state is not None:
            return actions + self.leader_state.tick(now_s)
        if self.candidacy is not None:
            actions += self._tick_candidacy(self.candidacy, now_s)
        elif self.state is State.LOOKING:
            if self.election.retry_due(now_s):
                actions += self._send_vote_again(now_s)
        elif now_s >= self.follower.timeout_s:
            actions += self.start_election(now_s, f"center {self.leader} is silent")
        is_supplied = self.state is State.FOLLOWING and not self.follower.is_overdue(now_s)
        if not is_supplied and now_s >= self._fetch_s:
            actions += self._fetch_map(now_s)
        return actions

    def _fetch_map(self, now_s: float) -> list[Action]:
        """Ask one of the centers that have a leader for the committed map, in turn."""
        self._fetch_s = now_s + FETCH_S
        if self.state is State.FOLLOWING:  # followers send each other nothing unasked
            silent = {self.leader, *self.peers.down}
            peers = [each for each in self.peers.with_leader(self._began_s) if each not in silent]
        else:
            peers = self.peers.with_leader(now_s - self.timing.patience_s)
        if not peers or not self.voting_right.granted:
            return []
        self._fetches += 1
        return [Send(peers[self._fetches % len(peers)], Fetch(self.served.stamp))]

    def postpone(self, lag_s: float, now_s: float) -> None:
        """Move every deadline by the time that this process ran late, except that of the lease."""
        self.follower.postpone(lag_s)
        self.election.postpone(lag_s)
        self.persistent.postpone(lag_s)
        if self.candidacy is not None:
            self.candidacy.until_s += lag_s
        if self.leader_state is not None:
            self.leader_state.postpone(lag_s, now_s)

    def deadline_s(self) -> float:
        """Return when the next step of the present role is due."""
        if self.leader_state is not None:
            return self.leader_state.deadline_s()
        if self.candidacy is not None:
            return min(self._ask_s, self.candidacy.until_s)
        if self.state is State.LOOKING:
            return min(self.election.deadline_s(), self._fetch_s)
        if self.state is State.OBSERVING:
            return min(self.follower.timeout_s, self._fetch_s)
        return self.follower.timeout_s
