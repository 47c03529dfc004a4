"""Pass items from other threads to the thread of the node."""

import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from center.core.events import (
    DialOutcome,
    DialResult,
    Event,
    NodeStatus,
    RepeatedReports,
    Send,
    ServerGoodbye,
    ServerReport,
)
from center.core.members import is_other_session
from center.core.messages import Report
from libevrpc.system import system

REPORTS_MAX = 10_000
"""Most servers whose report waits for the node; those of further ones are refused."""
WAITING_MAX = 20_000
"""Most other items of servers and operators that wait; further ones are refused."""
ITEMS_PER_TURN_MAX = 500
"""Most items that are taken out of the mailbox at once."""

_write = system.pipe_writer_with_gil()
"""After `os.write`, which releases the GIL, a loop would wait for the planner's switch interval
with each registration, and read so few reports that live servers expire."""


@dataclass(frozen=True, slots=True)
class StatusRequest:
    """Call `answer(status, leads)` on the node's thread."""

    answer: Callable[[NodeStatus, bool], object]


Item = Event | StatusRequest | Send
"""A `Send` returns here once the map in its message is encoded."""


class Mailbox:
    """Items for the node's thread. `clear_wakeup`, `take` and `close`: that thread; others: any.

    The node's thread takes no lock: each step is one atomic operation of a deque or dict, and the
    steps are ordered so that no item is overlooked.
    """

    def __init__(self) -> None:
        self._items: deque[Item] = deque()
        self._reports: dict[str, ServerReport] = {}
        self._repeated: dict[str, Report] = {}
        self._offer_lock = threading.Lock()  # so that two loops cannot both take the last place
        self._woken = False
        self._read_fd = -1
        self._read_fd, self._write_fd = system.open_pipe()

    def fileno(self) -> int:
        """Return the descriptor that is readable while there are items."""
        return self._read_fd

    def put(self, item: Item) -> None:
        """Add the result of an action; the node limits how many there are."""
        match item:
            case ServerGoodbye() | DialResult(outcome=DialOutcome.REFUSED):
                self._repeated.pop(item.address, None)  # it would register the server again
        self._items.append(item)
        self.wake()

    def offer(self, item: Item) -> bool:
        """Add a request of a server, client or operator; return False if too many wait.

        Only the newest report of a server is kept. A goodbye removes a waiting report of its
        session.
        """
        with self._offer_lock:
            if isinstance(item, ServerReport):
                return self._offer_report(item)
            return self._offer_other(item)

    def _offer_other(self, item: Item) -> bool:
        if len(self._items) >= WAITING_MAX:
            return False
        if isinstance(item, ServerGoodbye):
            waiting = self._reports.get(item.address)
            if waiting is None or not is_other_session(item.session, waiting.report.session):
                self._reports.pop(item.address, None)
        self.put(item)
        return True

    def _offer_report(self, item: ServerReport) -> bool:
        address = item.report.address
        waiting = self._repeated if item.repeated else self._reports
        if address not in waiting and len(waiting) >= REPORTS_MAX:
            return False
        if item.repeated:
            self._repeated[address] = item.report
        else:
            self._repeated.pop(address, None)
            self._reports[address] = item
            self.wake()
        return True

    def wake(self) -> None:
        """Wake the node's thread. Call it after an item was added."""
        if not self._woken:
            self._woken = True
            _write(self._write_fd, b"!")  # the pipe never holds more than a few bytes

    def clear_wakeup(self) -> None:
        """Make the descriptor unreadable. Call it before `take`."""
        system.read_pipe(self._read_fd, 64)

    def take(self) -> list[Item]:
        """Return the oldest items, up to ITEMS_PER_TURN_MAX of each sort."""
        self._woken = False  # first: an item that is added from now on wakes the thread again
        count = min(len(self._items), ITEMS_PER_TURN_MAX)
        items: list[Item] = [self._items.popleft() for _ in range(count)]
        addresses = list(self._reports)[:ITEMS_PER_TURN_MAX]
        # A goodbye may remove a report meanwhile.
        items += filter(None, (self._reports.pop(address, None) for address in addresses))
        if self._items or self._reports:
            self.wake()
        return items

    def take_repeated(self) -> list[Item]:
        """Return the repeated reports as one event. They wake no thread, and delay no change."""
        waiting = (self._repeated.pop(address, None) for address in list(self._repeated))
        reports = tuple(filter(None, waiting))
        return [RepeatedReports(reports)] if reports else []

    def close(self) -> None:
        """Close the pipe, once no thread calls `wake` any more. Any number of times."""
        if self._read_fd >= 0:
            system.close_pipe(self._read_fd)
            system.close_pipe(self._write_fd)
            self._read_fd = self._write_fd = -1

    def __del__(self) -> None:
        """Close the pipe after the last thread that may call `wake`."""
        self.close()
