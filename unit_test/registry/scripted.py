"""Sessions without sockets, whose results a test sets and whose steps it sees."""

import queue
import threading
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from libevrpc.net.addresses import Endpoint
from libevrpc.registry.announcement import Announcement
from libevrpc.registry.session import RetryDelay

WAIT_S = 10.0
Steps = queue.SimpleQueue[tuple[str, Any]]
"""Steps as the engine takes them: (name, argument)."""


def require_log(caplog: pytest.LogCaptureFixture, *expected: tuple[str, ...]) -> None:
    """Require one line of the log for each tuple, in order, with its level and all its words."""
    lines = [f"{each.levelname} {each.getMessage()}" for each in caplog.records]
    assert len(lines) == len(expected), lines
    for line, words in zip(lines, expected, strict=True):
        assert all(word in line for word in words), (line, words)


def next_step(steps: Steps, kind: str) -> Any:
    """Return the argument of the next step of that kind, skipping others."""
    while True:
        found, what = steps.get(timeout=WAIT_S)
        if found == kind:
            return what


class ScriptedRegistry:
    """What all sessions of a test share: their results and the steps taken.

    Attributes:
        steps: taken so far, in order.
        fails: step -> the exception that it raises.
        fails_at: step and its number among its kind, from 1 -> the exception that it raises.
        servers: what `fetch` returns.
        place: what `standby_for` returns.
        others: the other services.
        pending_error: why a step does not end.
        polled: it sends no notifications.
        holds: steps that block until `go` is set, also if they are woken.
    """

    def __init__(self) -> None:
        self.steps: Steps = queue.SimpleQueue()
        self.fails: dict[str, BaseException] = {}
        self.fails_at: dict[tuple[str, int], BaseException] = {}
        self._taken: Counter[str] = Counter()
        self.servers: tuple[Endpoint, ...] = ()
        self.holds: set[str] = set()
        self.go = threading.Event()
        self.place = ""
        self.others: tuple[str, ...] = ()
        self.pending_error = ""
        self.polled = False
        self.sessions: list[ScriptedSession] = []

    def announce_session(self) -> ScriptedSession:
        """Make a session, or fail to."""
        self.step("make", None)
        made = ScriptedSession(self)
        self.sessions.append(made)
        return made

    watch_session = announce_session

    def step(self, name: str, argument: object) -> None:
        """Note a step, then block or raise as set before it was noted."""
        self._taken[name] += 1
        failure = self.fails.get(name) or self.fails_at.get((name, self._taken[name]))
        held = name in self.holds
        self.steps.put((name, argument))
        if held:
            self.go.wait()
        if failure is not None:
            raise failure

    def change(self, *servers: Endpoint) -> None:
        """Change the list and notify the sessions."""
        self.servers = servers
        for session in self.sessions:
            session.changed()


class ScriptedSession:
    """Both kinds of session. See `AnnounceSession` and `WatchSession`."""

    def __init__(self, registry: ScriptedRegistry) -> None:
        self._registry = registry
        self._retry_delay = RetryDelay()
        self._dirty = threading.Event()
        self.wakes = 0
        self.step: Callable[[str, object], None] = registry.step

    @property
    def polled(self) -> bool:
        return self._registry.polled

    def open(self) -> None:
        self.step("open", None)

    def put(self, announcement: Announcement) -> None:
        self.step("put", announcement)

    def heartbeat(self, wait_s: float) -> None:
        self.step("heartbeat", wait_s)
        self._retry_delay.wait(wait_s)

    def standby_for(self) -> str:
        return self._registry.place

    def remove(self) -> None:
        self.step("remove", None)

    def fetch(self) -> tuple[Endpoint, ...]:
        self._dirty.clear()
        self.step("fetch", None)
        return self._registry.servers

    def others(self) -> tuple[str, ...]:
        self.step("others", None)
        return self._registry.others

    def pending_error(self) -> str:
        return self._registry.pending_error

    def wait(self, timeout_s: float) -> bool:
        self.step("wait", timeout_s)
        if not self._dirty.is_set():
            self._retry_delay.wait(timeout_s)
        return self._dirty.is_set()

    def changed(self) -> None:
        self._dirty.set()
        self._retry_delay.wake()

    def close(self) -> None:
        self.step("close", None)

    def wake(self) -> None:
        self.wakes += 1
        self._retry_delay.wake()
