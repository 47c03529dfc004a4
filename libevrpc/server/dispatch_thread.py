"""The dispatch thread: accepts connections and distributes them over the thread pool.

It reads no payload. A connection goes to the pool thread with the fewest, which is woken
through its pipe. No handler runs here, so its loop also has the timers that watch the others.
"""

import logging
import socket
import threading
from collections.abc import Sequence
from functools import partial
from typing import Protocol

from libevrpc.clock import monotonic_s
from libevrpc.net.addresses import Endpoint
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.listener import Listener
from libevrpc.observe.oneline import counted
from libevrpc.observe.throttle import Throttle
from libevrpc.server.process_table import ProcessTable

log = logging.getLogger(__name__)

_PUBLISH_S = 0.25
"""The connections that end within this time are reported to the other processes together."""
_YIELDS_PER_S_MAX = 50
"""How often a process leaves a connection to the others. This bounds the delay that a frozen
process causes; many connections in a second spread evenly by chance."""


class PoolMember(Protocol):
    """A thread that serves connections."""

    @property
    def closed(self) -> int:
        """How many of its connections have ended."""

    def add_connection(self, sock: socket.socket, peer: str) -> bool:
        """Take a connection; return False if the thread has stopped. Any thread."""


class SharedPort:
    """The listening sockets that all processes of a server share.

    The process with the fewest connections accepts the next one. Left to the kernel, the first to
    wake would take a whole burst, and connections stay where they are.

    Args:
        table_fd: see `ProcessTable`.

    Attributes:
        sockets: bound and listening, with the endpoint of each.
    """

    def __init__(
        self, sockets: Sequence[tuple[socket.socket, Endpoint]], processes: int, table_fd: int = -1
    ) -> None:
        self.sockets = sockets
        self.table = ProcessTable(processes, table_fd)
        self._second = 0
        self._yields = 0

    def may_accept(self, connections: int, now_s: float) -> bool:
        """Return False to leave a waiting connection to another process. Dispatch thread."""
        self.table.publish_connections(connections)
        if int(now_s) != self._second:
            self._second = int(now_s)
            self._yields = 0
        if self.table.is_best_for_connection() or self._yields >= _YIELDS_PER_S_MAX:
            return True
        self._yields += 1
        return False

    def close(self) -> None:
        """Close this process's descriptors of the sockets."""
        for sock, _ in self.sockets:
            sock.close()


class DispatchThread:
    """The thread that owns the listening sockets.

    Args:
        sockets: bound and listening, with the endpoint of each.
        pool: the threads that serve the connections.
        connections_max: a connection beyond these is closed at once.
        common: further sockets, which other processes share.
    """

    def __init__(
        self,
        sockets: Sequence[tuple[socket.socket, Endpoint]],
        pool: Sequence[PoolMember],
        connections_max: int,
        common: SharedPort | None = None,
    ) -> None:
        self.overflowed = 0
        self.loop = EventLoop("libevrpc-dispatch")
        self._pool = pool
        self._sent = [0] * len(pool)  # connections so far, for each pool thread
        self._connections_max = connections_max
        self._warnings = Throttle()
        self._listeners = [
            Listener(sock, endpoint, self.loop, self._distribute) for sock, endpoint in sockets
        ]
        self._common = common
        self._will_publish = False
        if common is not None:
            self._listeners += [
                Listener(*each, self.loop, self._distribute, partial(self._may_accept, common))
                for each in common.sockets
            ]
            self.loop.post(partial(self._publish, common))

    def start(self) -> None:
        """Start accepting. Once."""
        self.loop.start()
        for listener in self._listeners:
            self.loop.post(listener.start)

    def stop(self, timeout_s: float) -> None:
        """Distribute what has connected, stop listening, end the thread. For any other thread."""
        closed = threading.Event()

        def close() -> None:
            for listener in self._listeners:
                listener.close()
            closed.set()

        def prepare() -> None:
            wait_s = max((each.prepare_close() for each in self._listeners), default=0.0)
            self.loop.call_at(monotonic_s() + wait_s, close)

        if self.loop.post(prepare):
            closed.wait(timeout_s)
        self.loop.stop(timeout_s)
        if self._common is not None:
            self._common.table.leave(self._common.table.index)

    def abandon(self) -> None:
        """Leave the listening sockets to the parent process. In a forked child."""
        self.loop.abandon()
        for listener in self._listeners:
            listener.abandon()

    def _loads(self) -> list[int]:
        """Return the connections of each pool thread, with those that it has not started yet."""
        return [sent - thread.closed for sent, thread in zip(self._sent, self._pool, strict=True)]

    def _may_accept(self, common: SharedPort) -> bool:
        return common.may_accept(sum(self._loads()), self.loop.now_s)

    def note_closed(self) -> None:
        """Show the other processes soon that a connection has ended. Any thread."""
        if self._common is not None and not self._will_publish:
            self._will_publish = True
            publish = partial(self._publish, self._common)
            self.loop.post(partial(self.loop.call_at, monotonic_s() + _PUBLISH_S, publish))

    def _publish(self, common: SharedPort) -> None:
        self._will_publish = False  # This precedes the count, so that no later end is missed.
        common.table.publish_connections(sum(self._loads()))

    def _distribute(self, sock: socket.socket, peer: str) -> None:
        loads = self._loads()
        if sum(loads) >= self._connections_max:
            self._refuse(sock)
            return
        if self._common is not None:
            self._common.table.publish_connections(sum(loads) + 1)
        index = loads.index(min(loads))
        if self._pool[index].add_connection(sock, peer):
            self._sent[index] += 1
        else:
            sock.close()

    def _refuse(self, sock: socket.socket) -> None:
        self.overflowed += 1
        sock.close()
        if self._warnings.due(self.loop.now_s):
            log.error(
                "%s open, the most allowed; %d refused so far",
                counted(self._connections_max, "connection is", "connections are"),
                self.overflowed,
            )
