"""Serve thousands of connections on one thread, in the same way for each measured system."""

import gc
import heapq
import itertools
import random
import select
import socket
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence

from libevrpc.balancing.backoff import Backoff
from libevrpc.clock import monotonic_s
from libevrpc.cluster.centers import CENTER_BACKOFF

STARTS_PER_S = 2000
UNUSED_MAX = 7000
"""Most connections that stay open after a move, so that 10,000 servers fit 20,000 descriptors."""
_TICK_S = 0.005
_RANDOM = random.Random()


class Loop:
    """One thread that serves many `Peer`s. Other threads hold `lock` while they use either."""

    def __init__(self, nodes: Sequence[str], starts_per_s: float = STARTS_PER_S) -> None:
        self.starts_per_s = starts_per_s
        self.nodes = [(host, int(port)) for host, port in (each.split(":") for each in nodes)]
        self.peers: dict[int, Peer] = {}
        self.unused: deque[socket.socket] = deque()
        self.epoll = select.epoll()
        self.lock = threading.Lock()
        self._timers: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = itertools.count()
        gc.disable()  # its pauses would count against the measured system
        threading.Thread(target=self._run, daemon=True).start()

    def after(self, delay_s: float, job: Callable[[], object]) -> None:
        """Run a job later."""
        heapq.heappush(self._timers, (monotonic_s() + delay_s, next(self._numbers), job))

    def _run(self) -> None:
        while True:
            ready = self.epoll.poll(_TICK_S)
            with self.lock:
                for descriptor, _ in ready:
                    if peer := self.peers.get(descriptor):
                        peer.read()
                now_s = monotonic_s()
                while self._timers and self._timers[0][0] <= now_s:
                    heapq.heappop(self._timers)[2]()


class Peer(ABC):
    """A connection to one node after the other. Peers first connect in the order of `number`.

    Attributes:
        node: the index of the node in use.
        spread_s: a random part of this time is added to the next back-off.
    """

    def __init__(self, loop: Loop, number: int) -> None:
        self.loop = loop
        self.sock: socket.socket | None = None
        self.spread_s = 0.0
        self.node = number % len(loop.nodes)
        self.backoff = Backoff(CENTER_BACKOFF, _RANDOM)
        self._unread = b""
        loop.after(number / loop.starts_per_s, self._connect)

    def _connect(self) -> None:
        sock = socket.socket()
        if sock.connect_ex(self.loop.nodes[self.node]):
            sock.close()
            self.move_on()
            return
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock, self._unread, self.loop.peers[sock.fileno()] = sock, b"", self
        self.loop.epoll.register(sock, select.EPOLLIN)
        self.resume()

    def move_on(self, delay_s: float = 0.0) -> None:
        """Close the connection, and try another node after a delay or a back-off."""
        self._close()
        count = len(self.loop.nodes)
        self.node = (self.node + random.randrange(1, max(2, count))) % count
        delay_s = delay_s or self.backoff.failed() + self.spread_s * random.random()
        self.spread_s = 0.0
        self.loop.after(delay_s, self._connect)

    def move_to(self, node: int) -> None:
        """Use another node. The old connection stays open, as that of a real server does."""
        assert self.sock is not None
        del self.loop.peers[self.sock.fileno()]
        self.loop.epoll.unregister(self.sock)
        self.loop.unused.append(self.sock)
        if len(self.loop.unused) > UNUSED_MAX:
            self.loop.unused.popleft().close()
        self.sock = None
        self.node = node
        self.loop.after(0.0, self._connect)

    def _close(self) -> None:
        if self.sock is not None:
            del self.loop.peers[self.sock.fileno()]
            self.sock.close()
            self.sock = None

    def write(self, data: bytes) -> None:
        """Send bytes, or drop them while there is no connection."""
        try:
            if self.sock is not None:
                self.sock.sendall(data)
        except OSError:
            self.move_on()

    def read(self) -> None:
        """Handle the frames that have arrived."""
        sock = self.sock
        assert sock is not None
        try:
            data = sock.recv(65536, socket.MSG_DONTWAIT)
        except BlockingIOError:  # the event was of a connection that has had this descriptor
            return
        except OSError:
            data = b""
        if not data:
            self.move_on()
            return
        data = self._unread + data
        while data and self.sock is sock and (size := self.take_frame(data)):
            data = data[size:]
        self._unread = data

    @abstractmethod
    def resume(self) -> None:
        """Send the first requests of a connection."""

    @abstractmethod
    def take_frame(self, data: bytes) -> int:
        """Handle the first frame and return its size, or return 0 if it is incomplete."""
