"""The turn of an event loop, and which thread may make it.

A loop has one *owner* at a time. An owner that *leaves* the loop gets a ticket, and the first
thread that *claims* this ticket is the next owner. A worker that runs a loop leaves it for
each job, so that the loop's own thread, which stands by, can take over if the job blocks.
"""

import queue
import select
import sys
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from libevrpc.clock import monotonic_s
from libevrpc.errors import UsageError
from libevrpc.native import replaceable
from libevrpc.system import system
from libevrpc.system.polling import READ, WRITE, PollSet

_EVENTS_MAX = 256
"""Ready descriptors taken in one turn; the others are still ready in the next."""
_CORKED_MAX = 16
"""More transports than this are uncorked before the turn is over, which bounds their delay."""
NO_MEMORY = MemoryError, SystemError
"""CPython reports some failed allocations as the second. A tuple that is written in an
`except` clause would need memory itself."""


class Watched(Protocol):
    """The owner of a descriptor that a loop watches. Called on the loop thread."""

    def on_readable(self) -> None:
        """Read without blocking; errors and hang-ups are reported here, too."""

    def on_writable(self) -> None:
        """Write without blocking."""


class Job(Protocol):
    """Work that is expected to be short, but may block."""

    def run(self) -> None:
        """Do the work."""


def has_real_threads() -> bool:
    """Return False if gevent or eventlet has patched the process.

    A loop would then be a greenlet, and its wait would stop all others.
    """
    gevent = sys.modules.get("gevent.monkey")
    if gevent and gevent.is_module_patched("threading"):
        return False
    if hasattr(select, "epoll"):  # Both libraries remove it when they patch that module.
        return True
    eventlet = sys.modules.get("eventlet.patcher")
    is_patched = (gevent and gevent.is_module_patched("select")) or (
        eventlet and eventlet.is_monkey_patched("select")
    )
    return not is_patched


def new_poll_set() -> PollSet:
    """Return an empty set of descriptors.

    Raises:
        UsageError: the process lacks real threads.
    """
    if not has_real_threads():
        raise UsageError(
            "libevrpc needs real threads, which the monkey patching of gevent or eventlet takes"
            " away: use a process without it, as with gunicorn's workers sync and gthread"
        )
    return system.new_poll_set()


@replaceable
class Poller:
    """Waits for descriptors and calls their owners. For the owner, unless marked otherwise.

    Args:
        poll_set: the caller registers descriptors and closes it.
        on_failure: gets an object whose callback has raised, and the exception. Must not raise.
        clock: gives `now_s`; None: the monotonic clock.

    Attributes:
        watched: the owner of each descriptor.
        now_s: the clock, read once a turn.
        sleeping: the owner waits for descriptors, or is about to. Any thread.
        interrupted: makes `poll` return after this turn, without waiting. Any thread.
        owner: the id of the owner's thread; 0 while the loop is left. Any thread.
        ticket: the last one that `leave` has returned.
        at_home: the loop has not been handed over to a worker or an asyncio loop.
        takes_jobs: the owner is a worker, and `jobs` may be added.
        jobs: run after the callback that has added them.
        corked: transports to uncork after this turn. Sends that follow each other closely wake
            a peer once, and not for each of its connections. Not for loops with jobs.
        running: the job for which the loop is left, or was left when it was taken over.
        busy_s: the time that the loop was left for jobs. Any thread.
    """

    def __init__(
        self,
        poll_set: PollSet,
        on_failure: Callable[[object, BaseException], object],
        clock: Callable[[], float] | None = None,
    ) -> None:
        self._clock = clock or monotonic_s
        self.watched: dict[int, Watched] = {}
        self.now_s = self._clock()
        self.sleeping = False
        self.interrupted = False
        self.takes_jobs = False
        self.at_home = True
        self.owner = 0
        self.ticket = 0
        self.jobs: deque[Job] = deque()
        self.corked: list[Any] = []
        self.running: Job | None = None
        self.busy_s = 0.0
        self._poll_set = poll_set
        self._on_failure = on_failure
        self._unclaimed: dict[int, float] = {}  # removing a key is atomic
        # A MemoryError can leave an Event locked.
        self._alarm: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._parked = False
        self._given_back = 0

    def poll(self, timeout_s: float, once: bool) -> bool:
        """Make one turn, or turns until `timeout_s` is over; return False after a takeover."""
        until_s = monotonic_s() + timeout_s
        watched = self.watched
        if self.jobs and not self._run_jobs():
            return False
        while True:
            # Set before `interrupted` is read. A thread that interrupts does the reverse, so one of
            # the two notices the other.
            self.sleeping = True
            # CPython rounds up to whole milliseconds, so a timer that is almost due causes no spin.
            ready = self._poll_set.poll(0.0 if self.interrupted else timeout_s, _EVENTS_MAX)
            self.sleeping = False
            self.now_s = self._clock()
            for fd, mask in ready:
                owner = watched.get(fd)  # None: an earlier callback of this turn has removed it
                try:
                    if owner is not None and mask != WRITE:  # epoll reports errors as both
                        owner.on_readable()
                    if owner is not None and mask != READ and watched.get(fd) is owner:
                        owner.on_writable()
                except BaseException as exc:  # noqa: BLE001 - sys.exit() must not end the loop
                    self._on_failure(owner, exc)
                if len(self.corked) >= _CORKED_MAX:
                    self._uncork()
                if self.jobs and not self._run_jobs():
                    return False  # the new owner's poll reports the other descriptors again
            if self.corked:
                self._uncork()
            if once or self.interrupted:
                return True
            timeout_s = until_s - monotonic_s()
            if timeout_s <= 0.0:
                return True

    def _uncork(self) -> None:
        for transport in self.corked:
            transport.uncork()
        self.corked.clear()

    def _run_jobs(self) -> bool:
        while self.jobs:
            job = self.jobs.popleft()
            self.running = job
            try:
                ticket = self.leave()
            except NO_MEMORY:  # the job runs in the next turn
                self.jobs.appendleft(job)
                self.running = None
                raise
            try:
                job.run()
            except BaseException as exc:  # noqa: BLE001 - sys.exit() must not end the loop
                self._on_failure(job, exc)
            if not self.claim(ticket):
                return False
            self.running = None
        return True

    def leave(self) -> int:
        """Leave the loop, and return the ticket for `claim`."""
        ticket = self.ticket + 1
        self._unclaimed[ticket] = monotonic_s()  # this step comes first, because it may lack memory
        self.owner = 0
        self.ticket = ticket
        if self._parked:  # read after `ticket` is set; `stand_by` does the reverse
            self._parked = False
            self._wake_stand_by()
        return ticket

    def claim(self, ticket: int) -> bool:
        """Become the owner; return False if another thread has claimed this ticket. Any thread."""
        # All that needs memory comes first: a claim must not fail once it has taken the ticket.
        thread = threading.get_ident()
        now_s = monotonic_s()
        busy_s = self.busy_s + (now_s - self._unclaimed.get(ticket, now_s))
        try:
            del self._unclaimed[ticket]  # no call: a signal handler could raise at its return
        except KeyError:
            return False
        if self.running is not None:
            self.busy_s = busy_s
        self.owner = thread
        return True

    def give_back(self) -> None:
        """Leave the loop to the thread that stands by."""
        self._given_back = self.leave()
        self._wake_stand_by()

    def _wake_stand_by(self) -> None:
        """Wake the thread that stands by. This must not fail, since the loop has no owner."""
        while True:
            try:
                self._alarm.put(None)
                return
            except NO_MEMORY:
                continue

    def stand_by(self, tick_s: float) -> None:
        """Block until the loop is given back or stays left for `tick_s`; then be its owner."""
        while not self.claim(self._given_back):
            seen = self.ticket
            try:
                self._alarm.get(timeout=tick_s)
            except queue.Empty:
                if self.claim(seen):
                    return
                self._parked = True
                if self.ticket == seen:  # no job has begun for a whole tick
                    self._alarm.get()
                self._parked = False
