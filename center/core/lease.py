"""The lease of a leader, which its pings extend."""

from center.core.election import majority
from center.core.events import Timing

PINGS_KEPT_MAX = 64
"""Pings whose time is remembered; answers to older ones do not extend the lease."""


class Lease:
    """The time for which a leader may claim to lead.

    It ends `lease_s` after the leader *sent* the last pings that a quorum has answered. The others
    wait longer than that before they elect a new leader, so two leaders never claim at once.

    A leader whose lease has ended keeps its epoch for a while. If a quorum answers a new ping, that
    quorum has elected no other leader, and the lease begins again.
    """

    def __init__(self, me: int, voters: int, timing: Timing, now_s: float) -> None:
        self._me = me
        self._quorum = majority(voters)
        self._timing = timing
        self._began_s = now_s
        self._excused_s = now_s + timing.lease_s  # a new leader has this long for its first answers
        self._heard_s: dict[int, float] = {}  # as `_contact_s`, but only time with a lease passes
        self._sequence = 0
        self._answered = False  # since the last ping
        self._sent_s: dict[int, float] = {}
        self._contact_s: dict[int, float] = {}
        self.ping_due_s = now_s

    def next_ping(self, now_s: float) -> int:
        """Return the sequence number of a ping that is sent now, and schedule the next ping."""
        self._sequence += 1
        self._answered = False
        self._sent_s[self._sequence] = now_s
        self._sent_s.pop(self._sequence - PINGS_KEPT_MAX, None)
        self.ping_due_s = now_s + self._timing.heartbeat_s
        return self._sequence

    def skip_ping(self, now_s: float) -> bool:
        """Put off the ping that is due if the lease has ended and nothing answers; True if so.

        The pings of a leader that receives nothing would keep the others from replacing it. Paused
        followers answer the earlier pings when they continue.
        """
        if self._answered or self.overdue_s(now_s) < 0:
            return False
        self.ping_due_s = now_s + self._timing.heartbeat_s
        return True

    def resume_pings(self) -> None:
        """Send the next ping even without a lease, since a center has joined and would answer."""
        self._answered = True

    def add_contact(self, sender: int, sent_s: float) -> None:
        """Count an answer of `sender` to a message that was sent to it at `sent_s`."""
        self._contact_s[sender] = max(sent_s, self._contact_s.get(sender, sent_s))
        self._heard_s[sender] = max(sent_s, self._heard_s.get(sender, sent_s))

    def add_answer(self, sender: int, sequence: int, now_s: float) -> None:
        """Count an answer to the ping with this number, unless the number is unknown."""
        sent_s = self._sent_s.get(sequence)
        if sent_s is None:
            return
        self._answered = True
        before_s = min(now_s, self.until_s(now_s))
        self.add_contact(sender, sent_s)
        lapse_s = min(now_s, self.until_s(now_s)) - before_s
        if lapse_s > 0:
            self._heard_s = {
                peer: min(now_s, at_s + lapse_s) for peer, at_s in self._heard_s.items()
            }

    def is_new(self, now_s: float) -> bool:
        """Return whether the first answers of followers may still be on their way."""
        return now_s < self._began_s + self._timing.lease_s

    def until_s(self, now_s: float) -> float:
        """Return the end of the lease."""
        contacts = sorted([now_s, *self._contact_s.values()], reverse=True)
        if len(contacts) < self._quorum:
            return self._began_s
        return contacts[self._quorum - 1] + self._timing.lease_s

    def postpone(self, lag_s: float, now_s: float) -> None:
        """Exclude the time that this process ran late from `overdue_s`, not from the lease."""
        due_s = max(self.until_s(now_s), self._excused_s)
        self._excused_s = min(due_s + lag_s, now_s + self._timing.lease_s)

    def overdue_s(self, now_s: float) -> float:
        """Return how long the leader has run without a lease; negative while it has one."""
        return now_s - max(self.until_s(now_s), self._excused_s)

    def live_centers(self, now_s: float, within_s: float) -> tuple[int, ...]:
        """Return this center and those that answered within `within_s`, ascending.

        Time without a lease does not count, or all servers would move to the leader after a pause.
        """
        since_s = min(now_s, self.until_s(now_s)) - within_s
        live = (peer for peer, at_s in self._heard_s.items() if at_s > since_s)
        return tuple(sorted((self._me, *live)))
