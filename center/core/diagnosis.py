"""Log why a center has no leader, and which other centers do not answer."""

from center.core.election import majority
from center.core.events import Action, AskForList, Log, LogLevel
from center.core.messages import State
from center.core.role import Role
from libevrpc.observe.oneline import counted, visible
from libevrpc.observe.throttle import KeyedThrottle

WAITING_LOG_S = 3.0
"""A center without a leader logs the reason after this long."""
WAITING_REPEAT_S = 60.0
"""It logs the reason again after this long."""
SILENT_ASK_S = 3.0
"""A center that has been silent for this long is asked for its list at its port for clients."""
SILENT_LOG_S = 10.0
"""A center that has been silent for this long is logged, once."""
UNLISTED_LOG_S = 60.0
"""How often messages of the same unlisted center are logged."""
UNLISTED_MAX = 16
"""Unlisted centers that are logged in that time; further ones are not."""


class Diagnosis:
    """Watch a `Role` and return log lines; it changes nothing."""

    def __init__(self, role: Role) -> None:
        self._role = role
        self._waiting_since_s: float | None = None
        self._logged_s: float | None = None
        self._silent_logged: dict[int, float] = {}
        self._asked: dict[int, float] = {}
        self._reachable: set[int] = set()
        self._unlisted = KeyedThrottle(UNLISTED_LOG_S, UNLISTED_MAX)
        self._other_list = ""
        self._other_list_of = 0

    def waiting(self) -> str:
        """Return why the center has no leader or may not vote; empty if neither is so."""
        role = self._role
        if role.state not in (State.FOLLOWING, State.LEADING):
            if role.persistent.error:
                return f"its state cannot be written: {role.persistent.error}"
            if failing := self._failing_disks():
                return failing
            if self._other_list and not role.peers.has_our_list(self._other_list_of):
                return self._other_list
        right = role.voting_right
        if right.granted or role.state is not State.LOOKING:
            return ""
        if right.damaged and len(role.voters.ids) == 1:
            return "state is damaged: start this center with --new-cluster to begin anew"
        if right.damaged:
            return "state is damaged: waiting for a leader among the other centers"
        missing = ", ".join(map(self._named, right.unanswered))
        with_map = ", ".join(f"center {each}" for each in right.with_map)
        if with_map:
            text = f"state is empty, that of {with_map} is not: waiting for a leader"
            return f"{text}; no answer from {missing}" if missing else text
        if not missing:  # the promise that lets this center vote is being written
            return ""
        count = len(role.voters.ids)
        return (
            f"state is empty: {count - len(right.unanswered)} of {count} centers reached,"
            f" waiting for {missing}; start all, or this one with --new-cluster if the cluster"
            " is new"
        )

    def _failing_disks(self) -> str:
        """Return that too few centers can write for any of them to lead; empty if enough can."""
        failing, count = self._role.peers.cannot_write, len(self._role.voters.ids)
        able, needed = count - len(failing), majority(count)
        if able >= needed:
            return ""
        named = "; ".join(f"{self._named(each)}: {why}" for each, why in sorted(failing.items()))
        centers = counted(count, "center")
        return f"no leader: {able} of {centers} can write their state, not {needed}: {named}"

    def _named(self, center: int) -> str:
        return f"center {center} ({self._role.voters.peer_address(center)})"

    def tick(self, now_s: float) -> list[Action]:
        """Return the log lines that are due."""
        role = self._role
        if role.state in (State.FOLLOWING, State.LEADING):
            self._other_list = ""
        disks_fail = role.persistent.error or role.peers.cannot_write
        if self._all_well() and role.voting_right.granted and not disks_fail:
            return []
        return self._log_waiting(now_s) + self._log_silent(now_s)

    def _all_well(self) -> bool:
        """Return whether every center answers, and this one was not waiting at the last tick."""
        return self._waiting_since_s is None and not self._role.peers.silent_since

    def unlisted(self, center: int, host: str, now_s: float) -> list[Action]:
        """Return the log line for a message of a center that is not in the list."""
        if not self._unlisted.due(center, now_s):
            return []
        where = f" at {host}" if host else ""
        text = f"message of center {center}{where}, which is not in the list"
        return [Log(LogLevel.WARNING, text)]

    def _log_silent(self, now_s: float) -> list[Action]:
        """Ask silent centers for their list, and log those that stay silent."""
        actions: list[Action] = []
        for peer, since_s in self._role.peers.silent_since.items():
            if self._asked.get(peer) != since_s and now_s >= since_s + SILENT_ASK_S:
                self._asked[peer] = since_s
                self._reachable.discard(peer)
                actions.append(AskForList(peer))
            if self._silent_logged.get(peer) != since_s and now_s >= since_s + SILENT_LOG_S:
                self._silent_logged[peer] = since_s
                actions.append(self._silent_line(peer))
        return actions

    def _silent_line(self, peer: int) -> Log:
        text = f"center {peer} at {self._role.voters.peer_address(peer)} does not answer"
        if peer in self._reachable:
            text += " there, but at its port for clients: is its port for centers blocked?"
        return Log(LogLevel.WARNING, text)

    def take_list(
        self, peer: int, listed: tuple[tuple[int, str], ...] | None, now_s: float
    ) -> list[Action]:
        """Compare the list of a silent center with our own, and log a difference.

        A center does not connect to centers that its list lacks, and so seems silent to them.
        """
        role = self._role
        if listed is None or peer not in role.peers.silent_since:
            return []
        if listed == role.voters.members:
            self._reachable.add(peer)
            return []
        role.peers.note_list(peer, same=False)
        self._silent_logged[peer] = role.peers.silent_since[peer]
        if self._other_list:
            return []
        self._logged_s, self._other_list_of = now_s, peer
        without = "" if role.me in dict(listed) else ", without this center"
        others = ", ".join(f"{each} {visible(address)}" for each, address in listed)
        self._other_list = (
            f"center {peer} has another centers list{without}: {others};"
            " stop this center if it was removed, else give all centers the same list and"
            " list_generation"
        )
        return [Log(LogLevel.WARNING, self._other_list)]

    def _log_waiting(self, now_s: float) -> list[Action]:
        text = self.waiting()
        if not text:
            self._waiting_since_s = None
            return []
        if self._waiting_since_s is None:
            self._waiting_since_s = now_s
        if now_s < self._waiting_due_s():
            return []
        self._logged_s = now_s
        return [Log(LogLevel.WARNING, text)]

    def _waiting_due_s(self) -> float:
        if self._waiting_since_s is None:
            return float("inf")
        due_s = self._waiting_since_s + WAITING_LOG_S
        return due_s if self._logged_s is None else max(due_s, self._logged_s + WAITING_REPEAT_S)

    def deadline_s(self) -> float:
        """Return when the next log line is due if nothing changes."""
        if self._all_well():
            return float("inf")
        due_s = self._waiting_due_s()
        for peer, since_s in self._role.peers.silent_since.items():
            if self._asked.get(peer) != since_s:
                due_s = min(due_s, since_s + SILENT_ASK_S)
            if self._silent_logged.get(peer) != since_s:
                due_s = min(due_s, since_s + SILENT_LOG_S)
        return due_s
