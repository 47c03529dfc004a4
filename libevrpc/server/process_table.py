"""`ProcessTable`: what the processes of one server know of each other, in shared memory."""

import mmap
import os
from collections.abc import Sequence

from libevrpc.gen.internal_pb2 import ProcessesResponse
from libevrpc.system import system

_COLUMNS = 5
_CELL_BYTES = 8
_GONE = 2**31 - 1
"""In place of the connections of a process that accepts none."""
_BUSY_CONNECTIONS = 2
"""A process without a free worker counts as having so many more. With a higher number, lasting
connections would pile up on the others during one long call."""
_CLAIM_MS = 100
"""How long an idle process is kept for a call that was sent back to its client to go there."""


def new_table_memory(processes: int) -> int:
    """Return the descriptor of an empty table that other programs can map."""
    with system.nameless_file() as file:
        descriptor = os.dup(file.fileno())
    os.ftruncate(descriptor, _size_bytes(processes))
    return descriptor


def _size_bytes(processes: int) -> int:
    return _CELL_BYTES * (_COLUMNS * processes + 1)


class ProcessTable:
    """A row for each process, read and written without a lock. Any thread of any process.

    All values are hints. A stale one costs time, but never a call.

    Args:
        descriptor: of `new_table_memory`; -1 if the processes are forked from this one.

    Attributes:
        index: the row of this process.
        workers: the setting of that name.
        ports: the own port of each process; 0 for a Unix socket, or until a free one is bound.
        own_ports: the ports or the path of this process's own sockets.
        server_id: tells the processes of this server from those of any other.
    """

    def __init__(self, processes: int, descriptor: int = -1) -> None:
        cells = memoryview(mmap.mmap(descriptor, _size_bytes(processes))).cast("q")
        self.index = 0
        self.workers = 1
        self.own_ports: Sequence[int | str] = ()
        self._connections, self._busy, self._is_open, self._claimed_ms, self.ports = (
            cells[column * processes : (column + 1) * processes] for column in range(_COLUMNS)
        )
        # The parent maps the table first and draws the id, which each child then finds there.
        cells[-1] = cells[-1] or 1 + (int.from_bytes(os.urandom(8)) >> 2)  # 62 bits
        self.server_id: int = cells[-1]

    def publish_connections(self, connections: int) -> None:
        """Show how many connections this process has."""
        self._connections[self.index] = connections

    def publish_busy(self, workers: int) -> None:
        """Show how many workers of this process run calls."""
        self._busy[self.index] = workers
        self._claimed_ms[self.index] = 0

    def publish_open(self, is_open: bool) -> None:
        """Show whether this process is ready for the calls of the others."""
        self._is_open[self.index] = is_open

    def leave(self, index: int) -> None:
        """Show that a process takes no more connections and calls."""
        self._connections[index] = _GONE
        self._is_open[index] = False
        self._busy[index] = 0

    def describe(self, asked_at: int | str) -> ProcessesResponse:
        """Return the processes for a client that has connected to this port or path."""
        response = ProcessesResponse(server_id=self.server_id, number=self.index + 1)
        for index, port in enumerate(() if asked_at in self.own_ports else self.ports):
            if isinstance(asked_at, str):
                response.processes.add(number=index + 1)
            elif port:
                response.processes.add(number=index + 1, port_offset=port - asked_at)
        return response

    def place(self) -> str:
        """Return the value of `PROCESS_FIELD`."""
        running = (number for number, each in enumerate(self._connections, 1) if each != _GONE)
        return " ".join(map(str, (self.server_id, self.index + 1, *running)))

    def is_best_for_connection(self) -> bool:
        """Return True if no other process has fewer connections; see `_BUSY_CONNECTIONS`."""
        ranks = [
            connections + _BUSY_CONNECTIONS * (busy >= self.workers)
            for connections, busy in zip(self._connections, self._busy, strict=True)
        ]
        return ranks[self.index] <= min(ranks)

    def idle_others(self, busy_max: int, now_s: float) -> list[int]:
        """Return the other processes that take calls, and have at most so many busy workers."""
        now_ms = now_s * 1000.0
        return [
            index
            for index, busy in enumerate(self._busy)
            if busy <= busy_max
            and index != self.index
            and self._is_open[index]
            and self._claimed_ms[index] <= now_ms
        ]

    def claim(self, index: int, now_s: float) -> None:
        """Keep a process for a call that moves there, until the number of its busy workers changes.

        The monotonic clock is the same in all processes (clock_gettime(2)).
        """
        self._claimed_ms[index] = int(now_s * 1000.0) + _CLAIM_MS
