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

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Collection, Iterable
from typing import Any, Protocol

from libevrpc.clock import monotonic_s
from libevrpc.errors import EvrpcError
from libevrpc.net.addresses import Endpoint
from libevrpc.net.dialer import DialOptions, dial
from libevrpc.registry.base import Announcement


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
    """The base of a `WatchSession` that keeps no connection; by default it polls."""

    def __init__(self) -> None:
        self._retry_delay = RetryDelay()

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
        self._retry_delay.wait(timeout_s)
        return False

    def close(self) -> None:
        """See `WatchSession.close`."""

    def wake(self) -> None:
        """See `WatchSession.wake`."""
        self._retry_delay.wake()


class DeadlineSocket(socket.socket):
    """A blocking socket with one deadline for all reads and writes of a request. One thread.

    The standard library's time-out covers a single read: a peer that sends one byte at a time could
    stretch an answer without end. `recv` is unchanged, for callers that set their own time-outs.
    """

    by_s = 0.0
    """The deadline, in `monotonic_s` time."""

    def expect_by(self, by_s: float) -> None:
        """Set the deadline of all further reads and writes.

        Raises:
            TimeoutError: it has passed.
        """
        self.by_s = by_s
        self._set_timeout()

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        """See `socket.recv_into`; files that were made from the socket read through it."""
        self._set_timeout()
        return super().recv_into(buffer, nbytes, flags)

    def sendall(self, data: Any, flags: int = 0) -> None:
        """See `socket.sendall`."""
        self._set_timeout()
        super().sendall(data, flags)

    def _set_timeout(self) -> None:
        left_s = self.by_s - monotonic_s()
        if left_s <= 0.0:
            raise TimeoutError
        self.settimeout(left_s)


def dial_by(endpoint: Endpoint, by_s: float, connect_s: float | None = None) -> DeadlineSocket:
    """Connect by `by_s`, or within `connect_s` if that is sooner. Blocks.

    Looking up the name and trying all of its addresses share this time.

    Raises:
        OSError: the connection failed; TimeoutError if the time ran out.
    """
    left_s = by_s - monotonic_s()
    if connect_s is not None:
        left_s = min(connect_s, left_s)
    if left_s <= 0.0:
        raise TimeoutError
    made = DeadlineSocket(fileno=dial(endpoint, DialOptions(left_s, left_s, left_s)).detach())
    try:
        made.expect_by(by_s)
    except TimeoutError:
        made.close()
        raise
    return made
