"""The background loop that all clients of a process share.

It opens connections, runs futures, sends heartbeats and reads idle connections. A blocking call on
an open connection does without it: its own thread sends and reads.
"""

import os
import threading
import weakref
from typing import Protocol

from libevrpc.net.eventloop import EventLoop
from libevrpc.system import system

_JOIN_S = 5.0

process = os.getpid()
"""The id of this process, without a system call for each use."""
_lock = threading.Lock()
_loop: EventLoop | None = None
_users = 0
_watched: weakref.WeakSet[Forkable] = weakref.WeakSet()


class Forkable(Protocol):
    """An object that uses threads or connections, which a forked child does not have."""

    def _after_fork_(self) -> None:
        """Begin anew in the child, without touching what the parent still uses."""


def acquire_loop() -> EventLoop:
    """Return the running loop; the first user starts it. Any thread."""
    global _loop, _users
    with _lock:
        if _loop is None:
            _loop = EventLoop("libevrpc-client")
            _loop.start()
        _users += 1
        return _loop


def release_loop() -> None:
    """End the use of the loop; the last user stops it. Any thread, the loop's own included."""
    global _loop, _users
    with _lock:
        _users -= 1
        if _users:
            return
        loop = _loop
        _loop = None
    assert loop is not None
    if loop.on_loop():
        loop.stop_soon()
    else:
        loop.stop(_JOIN_S)


def watch_forks(client: Forkable) -> None:
    """Call `client._after_fork_` in every forked child. Any thread; keeps no reference."""
    with _lock:
        _watched.add(client)


def _in_child() -> None:
    """Forget the parent's loop: it has no thread here, and its locks may be held."""
    global process, _lock, _loop, _users
    process = os.getpid()
    _lock = threading.Lock()
    if _loop is not None:
        _loop.abandon()
    _loop = None
    _users = 0
    for client in list(_watched):
        client._after_fork_()


system.after_fork(_in_child)
