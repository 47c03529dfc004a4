"""Elections: which center may vote, which one wins, and which epoch a quorum promises to it.

An election has two parts. `Election` counts votes until a quorum names one center. That alone is
not safe, since two centers can win in different rounds. So the winner then asks the centers to
promise it a new epoch (`Candidacy`), and leads only with the promises of a quorum.
"""

from collections.abc import Collection
from enum import Enum

from center.core.events import RandomSource, Timing
from center.core.messages import Acceptance, Ballot, Introduction, Proposal, State
from center.core.record import MapRecord, Record

RETRY_JITTER = 0.2
"""Delays are random in [1, 1 + this] times their span, so that the centers do not send their votes
at the same moments."""


class Outcome(Enum):
    """The result of a count."""

    WON = "won"
    LOST = "lost"
    PENDING = "pending"


def majority(voters: int) -> int:
    """Return how many of `voters` (>= 1) make a quorum: floor(n / 2) + 1.

    `voters` is the number of configured centers, not of reachable ones.
    """
    return voters // 2 + 1


def tally(yes: int, no: int, voters: int) -> Outcome:
    """Judge `yes` and `no` answers of `voters`; missing answers cannot change WON or LOST."""
    if yes >= majority(voters):
        return Outcome.WON
    if voters - no < majority(voters):
        return Outcome.LOST
    return Outcome.PENDING


class VotingRight:
    """Decide whether this center may vote.

    A center whose disk is empty may have made promises that it no longer has. It may not vote until
    all other centers answer that they have stored nothing either, or until it has stored the map of
    an established leader.

    Attributes:
        granted: whether the center may vote.
        damaged: whether its record was unreadable.
    """

    def __init__(
        self, others: tuple[int, ...], record: Record | None, *, damaged: bool, new_cluster: bool
    ) -> None:
        """Decide from the record on disk whether the center may vote from its start.

        A center that has neither a promise nor a map writes an empty record to test a disk that
        has failed. Such a record counts as an empty disk. If it is marked with `lost_state`, it has
        replaced a lost record, so the center still counts as damaged.
        """
        has_state = record is not None and record.has_state
        lost_state = record is not None and record.lost_state
        self._others = others
        self._answers: dict[int, Introduction] = {}
        self.damaged = damaged or (lost_state and not has_state)
        self.granted = (
            new_cluster or (has_state and not lost_state) or (not others and not self.damaged)
        )

    def add_answer(self, sender: int, introduction: Introduction) -> bool:
        """Take an answer of another center; return whether all are empty, this one included.

        The center may then vote as soon as it has promised `largest_epoch`. The caller has checked
        that the answer is for this process and that the sender has the same list.
        """
        self._answers[sender] = introduction
        if self.granted or self.damaged:
            return False
        return all(other in self._answers and self._answers[other].empty for other in self._others)

    @property
    def unanswered(self) -> tuple[int, ...]:
        """The centers that have not answered yet."""
        return tuple(each for each in self._others if each not in self._answers)

    @property
    def with_map(self) -> tuple[int, ...]:
        """The centers that answered that they have stored a map."""
        return tuple(each for each, answer in self._answers.items() if not answer.empty)

    @property
    def largest_epoch(self) -> int:
        """The largest epoch that another center has promised.

        If no center has a map, a lost promise of this center can only matter to a candidate that
        has promised the same epoch itself. Promising that epoch again repairs the loss.
        """
        return max((each.accepted_epoch for each in self._answers.values()), default=0)

    def grant(self) -> None:
        """Let the center vote: `largest_epoch`, or an established leader's map, is durable."""
        self.granted = True

    def may_follow(self, epoch: int) -> bool:
        """Return whether the center may promise `epoch` to an established leader.

        Any quorum that it was part of before it lost its record shares a center with every quorum
        of the others, and that center has the largest epoch.
        """
        if self.granted:
            return True
        needed = min(majority(len(self._others) + 1), len(self._others))
        return len(self._answers) >= needed and self.largest_epoch <= epoch


class ReplyTo(Enum):
    """Which centers are sent this center's vote after a proposal has arrived."""

    NONE = "none"
    SENDER = "sender"
    ALL = "all"


class Election:
    """Count the votes of one round after the other (FastLeaderElection).

    Attributes:
        round: the present round. It increases over all elections of this process, so that late
            messages of earlier rounds do not count.
        own: the vote for this center.
        ballot: the present vote of this center.
        retry_s: when to send it again.
    """

    def __init__(self, me: int, voters: tuple[int, ...], timing: Timing, rng: RandomSource) -> None:
        self._me = me
        self._voters = voters
        self._timing = timing
        self._rng = rng
        self.round = 0
        self.own = self.ballot = Ballot(0, 0, 0, me)
        self._votes: dict[int, Ballot] = {}
        self._with_leader: dict[int, Proposal] = {}
        self._final_s: float | None = None
        self._delay_s = timing.retry_min_s
        self.retry_s = 0.0

    def begin(self, own: Ballot, now_s: float) -> None:
        """Start the next round with a vote for this center."""
        self.round += 1
        self.own = own
        self._with_leader.clear()
        self._restart_count(own)
        self._delay_s = self._timing.retry_min_s
        self._schedule_retry(now_s)

    def _restart_count(self, ballot: Ballot) -> None:
        self._votes.clear()
        self._vote(ballot)

    def _vote(self, ballot: Ballot) -> None:
        self.ballot = ballot
        self._votes[self._me] = ballot
        self._final_s = None

    def _schedule_retry(self, now_s: float) -> None:
        self.retry_s = now_s + self._delay_s * (1 + RETRY_JITTER * self._rng.random())

    def retry_due(self, now_s: float) -> bool:
        """Return whether to send the vote again now; if so, double the next delay."""
        if now_s < self.retry_s:
            return False
        self._delay_s = min(2 * self._delay_s, self._timing.retry_max_s)
        self._schedule_retry(now_s)
        return True

    def postpone(self, lag_s: float) -> None:
        """Move every deadline by the time that this process ran late."""
        self.retry_s += lag_s
        if self._final_s is not None:
            self._final_s += lag_s

    def add_vote(self, sender: int, proposal: Proposal, down: Collection[int]) -> ReplyTo:
        """Count a proposal of a listed center while this one is LOOKING.

        Args:
            sender: the center whose vote it is.
            proposal: ignored unless its candidate is a listed center.
            down: centers whose process has ended; this center does not vote for them.
        """
        if proposal.ballot.id not in self._voters:
            return ReplyTo.NONE
        if proposal.state in (State.FOLLOWING, State.LEADING):
            self._with_leader[sender] = proposal
            if proposal.round == self.round:
                self._votes[sender] = proposal.ballot
            return ReplyTo.NONE
        self._with_leader.pop(sender, None)
        reply = ReplyTo.SENDER if proposal.state is State.LOOKING else ReplyTo.NONE
        if proposal.round < self.round:
            return reply
        offered = proposal.ballot
        better = offered > self.ballot and offered.id not in down
        if proposal.round > self.round:
            self.round = proposal.round
            better = offered > self.own and offered.id not in down
            self._restart_count(offered if better else self.own)
            self._votes[sender] = offered
            return ReplyTo.ALL
        self._votes[sender] = offered
        if better:
            self._vote(offered)
            return ReplyTo.ALL
        return reply if offered < self.ballot else ReplyTo.NONE

    def established(self) -> tuple[int, int] | None:
        """Return (leader, epoch) of another center that leads with a quorum, None without one.

        Only leader and epoch are compared: centers that joined at different times differ in their
        rounds and maps.
        """
        for leader, claim in self._with_leader.items():
            if claim.state is not State.LEADING:
                continue
            named = (leader, claim.epoch)
            following = sum(
                (vote.ballot.id, vote.epoch) == named for vote in self._with_leader.values()
            )
            if following >= majority(len(self._voters)):
                return named
        return None

    def decided(self, now_s: float, down: Collection[int]) -> bool:
        """Return whether `ballot` has won.

        With a quorum of votes it waits `finalize_s` for a better ballot, unless every center that
        is not `down` has voted for it.
        """
        agreed = sum(vote == self.ballot for vote in self._votes.values())
        if tally(agreed, 0, len(self._voters)) is not Outcome.WON:
            self._final_s = None
            return False
        if all(
            self._votes.get(voter) == self.ballot for voter in self._voters if voter not in down
        ):
            return True
        if self._final_s is None:
            self._final_s = now_s + self._timing.finalize_s
        return now_s >= self._final_s

    def deadline_s(self) -> float:
        """Return when the election needs its next step, if no message arrives."""
        return self.retry_s if self._final_s is None else min(self.retry_s, self._final_s)


class Candidacy:
    """Count the promises of one epoch to this center, the winner of an election.

    The quorum must include this center's own durable promise: else it could promise the same epoch
    to another one after a restart.

    Attributes:
        epoch: the epoch that the other centers are asked to promise.
        until_s: when to give up, unless only disks are awaited.
        willing_s: when each center last showed that it writes the promise, or has written it.
        accepted: the centers that have promised it.
        asked_s: when each center was first asked; the leader's lease begins then.
        newest: the newest map of all that have promised; the leader continues from it.
    """

    def __init__(self, me: int, voters: int, epoch: int, until_s: float) -> None:
        self._me = me
        self._voters = voters
        self.epoch = epoch
        self.until_s = until_s
        self.accepted: set[int] = set()
        self.refused: set[int] = set()
        self.asked_s: dict[int, float] = {}
        self.willing_s: dict[int, float] = {}
        self.newest: MapRecord | None = None

    def accept_own(self, own: MapRecord | None) -> None:
        """Count this center's durable promise, and take over the map that is stored with it."""
        self.accepted.add(self._me)
        self._adopt(own)

    def accept(self, sender: int, acceptance: Acceptance) -> None:
        """Count the promise of another center, and take over its map if it is newer."""
        self.refused.discard(sender)
        self.accepted.add(sender)
        self._adopt(acceptance.map)

    def _adopt(self, offered: MapRecord | None) -> None:
        if offered is not None and (self.newest is None or offered.stamp > self.newest.stamp):
            self.newest = offered

    def refuse(self, sender: int) -> None:
        """Count a refusal, unless the same center has promised."""
        if sender not in self.accepted:
            self.refused.add(sender)

    def awaits_disks(self, since_s: float) -> bool:
        """Return whether a quorum has been willing since then; another election would not help."""
        willing = 1 + sum(at_s > since_s for at_s in self.willing_s.values())
        return willing >= majority(self._voters)

    def outcome(self) -> Outcome:
        """Return the result: LOST once too few centers are left that can still promise."""
        outcome = tally(len(self.accepted), len(self.refused), self._voters)
        if outcome is Outcome.WON and self._me not in self.accepted:
            return Outcome.PENDING
        return outcome
