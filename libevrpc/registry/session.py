"""What an adapter implements, and the tools that adapters share.

An adapter brings two small blocking classes, `AnnounceSession` and `WatchSession`, each used by one
thread of the engine (`announcer.py`, `watcher.py`). The engine does the rest: the thread, retries
with back-off, writing entries again after a lost session, merging bursts of changes, the cached
endpoints and the log.

Session methods may block, but only up to the adapter's own time-outs of a few seconds. They raise
`RegistryError` if the registry failed a request: the session stays open and the step is repeated.
They raise `SessionLost` if the session is gone with everything written in it: it is closed and a
new one is opened. A session whose `open` failed is replaced too.
"""

import re
import threading
from collections.abc import Callable, Collection, Iterable
from typing import Protocol

from libevrpc.errors import EvrpcError
from libevrpc.net.addresses import Endpoint
from libevrpc.registry.announcement import Announcement

LOGGED_MAX = 8
"""Most failures that are logged in one outage; further ones are not."""


class RegistryError(EvrpcError):
    """The registry failed a request; the text gives the reason in one line."""


class SessionLost(RegistryError):  # noqa: N818 - the name that ZooKeeper's users know
    """The session has ended with everything written in it; a new one is needed."""


class EntryRefusedError(RegistryError):
    """The registry refuses one entry of a server; the other entries still need heartbeats."""


def attempt_all(steps: Iterable[Callable[[], object]]) -> None:
    """Run every step, even if the entry of an earlier one is refused.

    Raises:
        EntryRefusedError: the first refusal, after the last step.
    """
    first = None
    for step in steps:
        try:
            step()
        except EntryRefusedError as exc:
            first = first or exc
    if first is not None:
        raise first


class AnnounceSession(Protocol):
    """The entries of one server at a registry. One thread, except `wake`."""

    def open(self) -> None:
        """Connect, and get the lease or session that entries depend on. `wake` ends it. Once."""
        ...

    def put(self, announcement: Announcement) -> None:
        """Make the server's entries match `announcement`: add, change and delete. Repeatable.

        Entries that an earlier process left under the same address are taken over.

        Raises:
            EntryRefusedError: after the other entries were written.
        """
        ...

    def heartbeat(self, wait_s: float) -> None:
        """Keep the entries alive: contact the registry if that is due, else wait.

        Blocks for at most `wait_s` or until the next heartbeat is due. `wake` ends the wait, also
        if it was called before.
        """
        ...

    def standby_for(self) -> str:
        """Describe the entries of other servers that this one waits to replace; empty: none."""
        ...

    def remove(self) -> None:
        """Delete the server's entries. Repeatable."""
        ...

    def close(self) -> None:
        """Close the connection; remaining entries expire. Once, also after a failed `open`."""
        ...

    def wake(self) -> None:
        """End the present `heartbeat`, else the next one. Any thread, at any time."""
        ...


class WatchSession(Protocol):
    """The list of servers of one service. One thread, except `wake` and `pending_error`."""

    @property
    def polled(self) -> bool:
        """True if the registry sends no notifications, so that `wait` has to poll."""
        ...

    def open(self) -> None:
        """Connect. `wake` makes it fail. Once."""
        ...

    def fetch(self) -> tuple[Endpoint, ...]:
        """Return the servers of the service; empty only if the registry lists none.

        Unreadable entries are skipped, with one warning each.
        """
        ...

    def others(self) -> Collection[str]:
        """Return the registry's other services, as far as it can list them."""
        ...

    def pending_error(self) -> str:
        """Return why the present step takes so long; empty: unknown. Any thread."""
        ...

    def wait(self, timeout_s: float) -> bool:
        """Wait for a change since the last `fetch` began; return True if there may be one.

        Blocks for at most `timeout_s`. `wake` ends it with False, also if it was called before.
        """
        ...

    def close(self) -> None:
        """Close the connection. Once, also after a failed `open`."""
        ...

    def wake(self) -> None:
        """End the present `wait`, else the next one. Any thread, at any time."""
        ...


_TLS_CAUSE = re.compile(r"\bTLS: [^;]*|requires TLS;")
"""Matches the start of each error of a `RegistrySocket`, and a registry's refusal of plaintext."""


class FailureFilter:
    """Chooses which failures of a registry are logged. One thread.

    Only the first failure of an outage is logged. If a registry restarts with a wrong certificate,
    that one is a refused connection, and the log would never name the cause that stays.
    """

    def __init__(self) -> None:
        self._logged: set[str] = set()

    def must_log(self, reason: str, *, is_first: bool) -> bool:
        """Return whether to log a failure: the first one of an outage, or a new one of TLS."""
        if is_first:
            self._logged.clear()
        causes = set(_TLS_CAUSE.findall(reason))  # one for each member, in any order
        if not is_first and (causes <= self._logged or len(self._logged) >= LOGGED_MAX):
            return False
        self._logged |= causes
        return True


class RetryDelay:
    """A wait that any thread can end early, also before it begins."""

    __slots__ = ("_event",)

    def __init__(self) -> None:
        self._event = threading.Event()

    def wait(self, seconds: float) -> bool:
        """Wait; return True if `wake` ended it. One thread."""
        woken = self._event.wait(max(0.0, seconds))
        if woken:  # otherwise this would lose a wake that came just after the time ran out
            self._event.clear()
        return woken

    def wake(self) -> None:
        """End the present wait, else the next one. Any thread."""
        self._event.set()


class ConnectionlessSession:
    """The base of a `WatchSession` that keeps no connection; by default it polls.

    Attributes:
        delay: for all waits of the session, so that `wake` ends them.
    """

    def __init__(self) -> None:
        self.delay = RetryDelay()

    @property
    def polled(self) -> bool:
        """See `WatchSession.polled`."""
        return True

    def open(self) -> None:
        """See `WatchSession.open`."""

    def others(self) -> Collection[str]:
        """See `WatchSession.others`."""
        return ()

    def pending_error(self) -> str:
        """See `WatchSession.pending_error`."""
        return ""

    def wait(self, timeout_s: float) -> bool:
        """See `WatchSession.wait`: only the next fetch shows a change."""
        self.delay.wait(timeout_s)
        return False

    def close(self) -> None:
        """See `WatchSession.close`."""

    def wake(self) -> None:
        """See `WatchSession.wake`."""
        self.delay.wake()
