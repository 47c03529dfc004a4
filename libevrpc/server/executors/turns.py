"""`Turns`: lets a process run one batch of a method at a time, without deadlocks between them."""

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator, Sequence
from weakref import WeakValueDictionary

from libevrpc.call.batched import Batching
from libevrpc.system import system

_lock = threading.RLock()
"""Guards all `Turns`. It is reentrant, since the garbage collector may close a waiting task."""
_all: WeakValueDictionary[tuple[object, ...], Turns] = WeakValueDictionary()


class Turns:
    """The order of the batches of one method of one object. Thread-safe.

    Each server has its own batcher for the method, and so has any further asyncio loop that calls
    it. Usually there is only one, which never waits here.

    Attributes:
        handler: takes a list of items.
    """

    def __init__(self, batching: Batching, owner: Sequence[object]) -> None:
        self.batching = batching
        self.handler = functools.partial(batching.handler, *owner)
        self._line: dict[Callable[[], object], None] = {}  # The first one has the turn.
        self._waits: dict[object, Turns] = {}  # The batch that has the turn waits for these.

    @contextlib.contextmanager
    def in_line(self, wake: Callable[[], object]) -> Iterator[bool]:
        """Yield True if the caller has the turn; otherwise `wake` is called when it has.

        `wake` may be called again, until the turn ends with the `with` block.
        """
        with _lock:
            self._line[wake] = None
            is_first = len(self._line) == 1
        try:
            yield is_first
        finally:
            with _lock:
                self._line.pop(wake, None)  # In a forked child, it is gone.
                wake_first = next(iter(self._line), None)
            if wake_first is not None:
                wake_first()

    def begin_wait(self, other: Turns) -> Callable[[], object] | None:
        """Note that the batch with the turn waits for another method; return what ends the wait.

        Return None if the wait would never end: `other` is this method, or waits for it.
        """
        key = object()
        with _lock:
            if other.depends_on(self):
                return None
            self._waits[key] = other
        return functools.partial(self._waits.pop, key, None)

    def depends_on(self, other: Turns) -> bool:
        """Return True if this is `other`, or waits for it, perhaps through further methods."""
        awaited = set(self._waits.copy().values())  # Waits end without the lock.
        return self is other or any(each.depends_on(other) for each in awaited)

    def abandon(self) -> None:
        """Forget the batches of the parent process. In a forked child."""
        self._line.clear()
        self._waits.clear()


def turns_of(batching: Batching, owner: Sequence[object]) -> Turns:
    """Return the one `Turns` of a method; `owner` has its `self` or `cls`, if it takes one."""
    # The owner need not be hashable. Its id stays unique, since the `Turns` keeps it alive.
    key = (batching.method, *map(id, owner))
    with _lock:
        if (turns := _all.get(key)) is None:
            turns = _all[key] = Turns(batching, owner)
    return turns


def _after_fork() -> None:
    global _lock  # Its holder may be in the parent.
    _lock = threading.RLock()
    for turns in _all.values():
        turns.abandon()


system.after_fork(_after_fork)
