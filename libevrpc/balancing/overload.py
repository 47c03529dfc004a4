"""The balancing of Lars: idle hosts take turns, and overloaded ones get only probes."""

from collections import deque
from collections.abc import Hashable, Iterable
from heapq import heappop, heappush
from math import inf
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from libevrpc.config.lars_settings import AgentSettings


class HostState:
    """The results of one host in its present window.

    Attributes:
        streak: results in a row that contradict `overloaded`.
        ends_s: when the window ends. The window of an idle host begins with its first result.
    """

    __slots__ = ("ends_s", "errors", "overloaded", "streak", "successes")

    def __init__(self, overloaded: bool = False, ends_s: float = inf) -> None:
        self.overloaded = overloaded
        self.ends_s = ends_s
        self.successes = 0
        self.errors = 0
        self.streak = 0


class _WindowEnd[Key: Hashable](NamedTuple):
    at_s: float
    number: int  # It decides a tie, since hosts cannot be compared.
    host: Key


class HostQueues[Key: Hashable]:
    """The idle queue and the overload queue of one module. One thread, or under one lock.

    Attributes:
        states: of all hosts, in the order of the last `update`.
        overloaded: the overload queue.
        due_s: `expire` has nothing to do before this time.
    """

    __slots__ = (
        "_ends",
        "_idle",
        "_policy",
        "_since_probe",
        "_windows",
        "due_s",
        "overloaded",
        "states",
    )

    def __init__(self, policy: AgentSettings) -> None:
        self.states: dict[Key, HostState] = {}
        self.overloaded: deque[Key] = deque()
        self.due_s = inf
        self._policy = policy
        self._idle: deque[Key] = deque()
        self._since_probe = 0
        self._ends: list[_WindowEnd[Key]] = []  # a heap; some windows have ended early
        self._windows = 0  # the number of the latest `_WindowEnd`

    def update(self, hosts: Iterable[Key]) -> None:
        """Replace the hosts; those that stay keep their state and their turn."""
        known = self.states
        states = {host: known.get(host) or HostState() for host in hosts}
        self.states = states
        self.overloaded = deque(host for host in self.overloaded if host in states)
        self._idle = deque(host for host in self._idle if host in states)
        self._idle.extend(host for host in states if host not in known)

    def choose(self) -> Key | None:
        """Return the host for the next call; None if none is idle and no probe is due."""
        queue = self._idle
        if self.overloaded:
            self._since_probe += 1
            if self._since_probe > self._policy.probe_num:
                self._since_probe = 0
                queue = self.overloaded
        if not queue:
            return None
        queue.rotate(-1)
        return queue[-1]

    def is_overloaded(self, host: Key) -> bool:
        """Return whether a host is in the overload queue."""
        return host in self.states and self.states[host].overloaded

    def report(self, host: Key, ok: bool, now_s: float) -> None:
        """Count the result of a call; ignore it if the host has left."""
        policy = self._policy
        state = self.states.get(host)
        if state is None:
            return
        if state.ends_s == inf:
            state.ends_s = now_s + policy.idle_timeout_s
            self._plan_end(host, state.ends_s)
        if ok:
            state.successes += 1
        else:
            state.errors += 1
        result_fits_queue = ok != state.overloaded
        if result_fits_queue:
            state.streak = 0
            return
        state.streak += 1
        calls = state.successes + state.errors
        if ok:
            rate = state.successes / (calls + policy.init_err_cnt)
            moves = rate > policy.succ_rate or state.streak >= policy.contin_succ_limit
        else:
            rate = state.errors / (calls + policy.init_succ_cnt)
            moves = rate > policy.err_rate or state.streak >= policy.contin_err_limit
        if moves:
            self._move(host, now_s)

    def expire(self, now_s: float) -> list[Key]:
        """End the windows that are over; return the hosts that have changed their queue."""
        if now_s < self.due_s:
            return []
        moved = []
        while self._ends and self._ends[0].at_s <= now_s:
            host = heappop(self._ends).host
            state = self.states.get(host)
            if state is not None and state.ends_s <= now_s:
                calls = state.successes + state.errors
                if state.overloaded or state.errors / calls >= self._policy.window_err_rate:
                    self._move(host, now_s)
                    moved.append(host)
                else:
                    self.states[host] = HostState()
        self.due_s = self._ends[0].at_s if self._ends else inf
        return moved

    def _plan_end(self, host: Key, ends_s: float) -> None:
        """Make `expire` look at a host when its new window ends."""
        self._windows += 1
        heappush(self._ends, _WindowEnd(ends_s, self._windows, host))
        self.due_s = self._ends[0].at_s
        if len(self._ends) > 2 * len(self.states):  # drop the windows that have ended early
            self._ends = sorted(
                _WindowEnd(state.ends_s, -index, each)  # Later entries have positive numbers.
                for index, (each, state) in enumerate(self.states.items())
            )

    def _move(self, host: Key, now_s: float) -> None:
        """Put a host at the end of the other queue, with a new window."""
        if self.states[host].overloaded:
            self.overloaded.remove(host)
            self._idle.append(host)
            self.states[host] = HostState()
        else:
            self._idle.remove(host)
            self.overloaded.append(host)
            ends_s = now_s + self._policy.overload_timeout_s
            self.states[host] = HostState(overloaded=True, ends_s=ends_s)
            self._plan_end(host, ends_s)
