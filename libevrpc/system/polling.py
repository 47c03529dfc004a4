"""The two ways to wait for descriptors, and their replacements for systems that lack them."""

import errno
import os
import select
import selectors
import sys
from typing import Protocol, cast

READ = 0x1
WRITE = 0x4
"""EPOLLIN and EPOLLOUT of <sys/epoll.h>; a library that patches `select` may remove those names."""
SELECT_SOCKETS_MAX = 512
"""FD_SETSIZE, as CPython defines it for Windows (Modules/selectmodule.c)."""

_EVENTS = {
    READ: selectors.EVENT_READ,
    WRITE: selectors.EVENT_WRITE,
    READ | WRITE: selectors.EVENT_READ | selectors.EVENT_WRITE,
}
_MASKS = {events: mask for mask, events in _EVENTS.items()}


class PollSet(Protocol):
    """The descriptors of an event loop, with the level-triggered interface of `select.epoll`."""

    def register(self, fd: int, mask: int, /) -> None:
        """Watch a descriptor for READ, WRITE or both."""

    def modify(self, fd: int, mask: int, /) -> None:
        """Change what a descriptor is watched for."""

    def unregister(self, fd: int, /) -> None:
        """Stop watching a descriptor, before it is closed."""

    def poll(self, timeout_s: float, events_max: int, /) -> list[tuple[int, int]]:
        """Wait, and return each descriptor that is ready with its mask.

        After an error or a hang-up, a descriptor is ready at least for what it is watched for.
        """

    def close(self) -> None:
        """Forget all descriptors. Repeatable."""


class Epoll(PollSet, Protocol):
    """Linux's own set. Any thread may change it, and another event loop can wait for it."""

    def fileno(self) -> int:
        """Return a descriptor that is readable while one of the set is ready."""


def new_epoll() -> Epoll:
    """Return an empty set. On Linux."""
    if sys.platform == "linux":
        return select.epoll()
    raise OSError(errno.ENOSYS, "only Linux has epoll")


def duplicate_epoll(original: PollSet) -> Epoll:
    """Return another descriptor of the same set. On Linux."""
    if sys.platform == "linux":
        return select.epoll.fromfd(os.dup(cast(Epoll, original).fileno()))
    raise OSError(errno.ENOSYS, "only Linux has epoll")


class ReadPoll(Protocol):
    """A few descriptors that one thread waits to read, with the interface of `select.poll`."""

    def poll(self, timeout_ms: float, /) -> list[tuple[int, int]]:
        """Wait, and return each descriptor that is readable or has ended, with its mask."""


class SelectorSet:
    """A `PollSet` on a selector. One thread at a time.

    Args:
        size_max: the selector cannot wait for more descriptors; None: it has no limit.
    """

    def __init__(self, selector: selectors.BaseSelector, size_max: int | None = None) -> None:
        self._selector = selector
        self._size_max = size_max

    def register(self, fd: int, mask: int, /) -> None:
        """See `PollSet`.

        Raises:
            OSError: the set is full. With one more descriptor, each wait would fail for all.
        """
        if len(self._selector.get_map()) == self._size_max:
            text = f"this system waits for at most {self._size_max} sockets in one thread"
            raise OSError(errno.EMFILE, text)
        self._selector.register(fd, _EVENTS[mask])

    def modify(self, fd: int, mask: int, /) -> None:
        """See `PollSet`."""
        self._selector.modify(fd, _EVENTS[mask])

    def unregister(self, fd: int, /) -> None:
        """See `PollSet`."""
        self._selector.unregister(fd)

    def poll(self, timeout_s: float, events_max: int, /) -> list[tuple[int, int]]:
        """Return all that are ready. Their order is fixed, so a limit would starve the last."""
        return [(key.fd, _MASKS[events]) for key, events in self._selector.select(timeout_s)]

    def close(self) -> None:
        """See `PollSet`."""
        self._selector.close()


class SelectPoll:
    """A `ReadPoll` on select(2), for at least one descriptor."""

    def __init__(self, *descriptors: int) -> None:
        self._descriptors = descriptors

    def poll(self, timeout_ms: float, /) -> list[tuple[int, int]]:
        """See `ReadPoll`."""
        readable, _, _ = select.select(self._descriptors, (), (), timeout_ms / 1000.0)
        return [(fd, READ) for fd in readable]
