"""Relay TCP connections on loopback, with a delay and a limited rate; a child of network.py.

The bytes wait in pipes, into and out of which splice(2) moves references to their pages, so the
relay copies nothing. It acknowledges at once, so the ends see neither loss nor TCP's slow start.
"""

import fcntl
import math
import os
import select
import socket
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass

from network_child import MIB, announce, play

HELD_BYTES_MAX = 64 * MIB
"""Most bytes under way in one direction; at a round trip of 80 ms they allow 1,600 MiB/s."""
PIPE_BYTES = MIB
"""The most that Linux allows without privileges, by default."""
PACED_BYTES = 16 * 1024
"""A limited link reads so much at a time."""
QUEUE_S = 0.005
"""A limited link reads so far ahead, and thus keeps its rate if the relay wakes up late."""


@dataclass
class Piece:
    """The bytes of one read, in the pipe whose reading end is `outlet`."""

    due_s: float
    outlet: int
    size: int


class Direction:
    """One direction of a connection.

    Attributes:
        blocked: the sink has not taken all that is due.
        done: all has been delivered, or cannot be.
    """

    def __init__(
        self, source: socket.socket, sink: socket.socket, delay_s: float, bytes_per_s: float
    ) -> None:
        self.source, self.sink = source, sink
        self.blocked = self.done = False
        self._delay_s, self._bytes_per_s = delay_s, bytes_per_s
        self._pieces = deque[Piece]()
        self._pipes = deque[tuple[int, int]]()
        self._held_bytes, self._free_s, self._ended = 0, 0.0, False
        self._add_pipe()

    def _add_pipe(self) -> None:
        self._pipes.append(os.pipe())
        with suppress(PermissionError):  # a user's pipes have a total size; small ones work too
            fcntl.fcntl(self._pipes[-1][1], fcntl.F_SETPIPE_SZ, PIPE_BYTES)

    def _drop_pipe(self) -> None:
        for end in self._pipes.popleft():
            os.close(end)

    def read_at_s(self) -> float:
        """Return from when on the source may be read."""
        if self._ended or self._held_bytes >= HELD_BYTES_MAX:
            return math.inf
        return self._free_s - QUEUE_S

    def write_at_s(self) -> float:
        """Return when the next piece is due, unless it waits for the sink."""
        return self._pieces[0].due_s if self._pieces and not self.blocked else math.inf

    def read(self) -> None:
        """Take what the source has; it must be readable."""
        outlet, inlet = self._pipes[-1]
        most = PACED_BYTES if self._bytes_per_s else HELD_BYTES_MAX
        try:
            size = os.splice(self.source.fileno(), inlet, most, flags=os.SPLICE_F_NONBLOCK)
        except BlockingIOError:  # the source is readable, so the pipe is full
            self._add_pipe()
            return
        except ConnectionError:
            size = 0
        self._free_s = max(self._free_s, time.monotonic())
        if self._bytes_per_s:
            self._free_s += size / self._bytes_per_s
        self._pieces.append(Piece(self._free_s + self._delay_s, outlet, size))
        self._held_bytes += size
        self._ended = not size

    def write(self) -> None:
        """Deliver what is due, as far as the sink takes it."""
        self.blocked = False
        try:
            while self._pieces and (piece := self._pieces[0]).due_s <= time.monotonic():
                if not piece.size:
                    self.sink.shutdown(socket.SHUT_WR)
                    self._finish()
                    return
                while self._pipes[0][0] != piece.outlet:
                    self._drop_pipe()
                sent = os.splice(piece.outlet, self.sink.fileno(), piece.size)
                piece.size -= sent
                self._held_bytes -= sent
                if not piece.size:
                    self._pieces.popleft()
        except BlockingIOError:
            self.blocked = True
        except OSError:  # the receiver has gone
            self._finish()

    def _finish(self) -> None:
        self.done = self._ended = True
        self._pieces.clear()
        while self._pipes:
            self._drop_pipe()


def new_socket(limited: bool) -> socket.socket:
    """Return a socket for either side of the relay."""
    sock = socket.socket()
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if limited:
        # Linux sizes a sender's buffer by the segment. With loopback's 64 KiB, megabytes would
        # wait there, in front of each short call.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1460)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)
    return sock


def relay(port: int, delay_s: float, bytes_per_s: float) -> None:
    """Pass connections on to a port of loopback. The delay is of one way; a rate of 0 is none."""
    listener, directions = new_socket(bool(bytes_per_s)), list[Direction]()
    listener.bind(("127.0.0.1", 0))
    listener.listen()
    announce(f"127.0.0.1:{listener.getsockname()[1]}")
    while True:
        now_s = time.monotonic()
        sources = [each.source for each in directions if each.read_at_s() <= now_s]
        sinks = [each.sink for each in directions if each.blocked]
        moments = [each.write_at_s() for each in directions]
        moments += [each.read_at_s() for each in directions if each.source not in sources]
        wait_s = max(0.0, min([*moments, now_s + 1]) - now_s)
        # epoll and poll would round the wait up to milliseconds.
        readable = select.select([listener, *sources], sinks, [], wait_s)[0]
        for each in directions:
            if each.source in readable:
                each.read()
            each.write()
        # A socket closes when both of its directions have been dropped.
        directions = [each for each in directions if not each.done]
        if listener in readable:
            near, far = listener.accept()[0], new_socket(bool(bytes_per_s))
            far.connect(("127.0.0.1", port))
            for source, sink in (near, far), (far, near):
                source.setblocking(False)
                directions.append(Direction(source, sink, delay_s, bytes_per_s))


if __name__ == "__main__":
    play(globals())
