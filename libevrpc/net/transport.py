"""One connected socket: its loop reads, any thread may send.

The socket belongs to one loop. Other threads may send, under the send lock, so that a worker
answers a call without waking the loop. While the loop does not read, one other thread may.
"""

from __future__ import annotations

import contextlib
import fcntl
import socket
import sys
import termios
import threading
import time
from collections import deque
from typing import Protocol

from libevrpc.net.allocator import keep_freed_memory
from libevrpc.net.eventloop import READ, WRITE, EventLoop
from libevrpc.net.pieces import LONG_BYTES, Frame, Pieces
from libevrpc.net.timers import Timer

__all__ = ["UNSENT", "HasOffset", "Transport", "TransportOwner", "reset_at_end", "tune_socket"]

_KEEPALIVE = (
    (socket.TCP_KEEPIDLE, 60),
    (socket.TCP_KEEPINTVL, 10),
    (socket.TCP_KEEPCNT, 3),
    (socket.TCP_USER_TIMEOUT, 90_000),
)
"""TCP finds a peer that has vanished within 90 s, whether the connection is idle or bytes wait for
an acknowledgement; see tcp(7). Heartbeats, where the protocol has them, find it sooner."""
READ_CHUNK_BYTES = 8 * 1024
READ_CHUNK_BYTES_MAX = 32 * 1024
"""A connection that fills its chunks is read in larger ones, up to this. Chunks are small because
the requests in one may cost any amount of time."""
READ_MISSING_BYTES = 1024 * 1024
"""What a long message still lacks is read at once, up to this or as much as has arrived of it: a
header alone must not make us allocate what it announces."""
READS_PER_TURN_MAX = 32
"""Full chunks read from one connection before the others have their turn."""
PACED_BYTES = 4096
"""Smallest chunk to which a slow connection is reduced. Handling a shorter read is not timed."""
SHARE_S = 0.01
"""Processor time that the bytes of one connection may take in one turn. Tiny requests that are
answered on the loop take most: a megabyte of them would block the other connections for seconds."""
_JOIN_BYTES_MAX = 256 * 1024
"""Queued pieces are joined up to this much for one send."""
_NO_RESET = bytes(8)
_RESET = (1).to_bytes(4, sys.byteorder) + bytes(4)
"""SO_LINGER, two C integers: on, for no time. Closing then resets the connection."""
UNSENT = 1 << 63
"""The `offset` of what no transport has accepted."""
LINGER_S = 2.0
"""How long `Transport.finish` waits for the peer to close the connection."""


class HasOffset(Protocol):
    """The sender of some bytes, which later asks `Transport.took_from` whether they were sent."""

    offset: int
    """Where its bytes begin in all that the transport was given; `UNSENT` until then."""


class TransportOwner(Protocol):
    """Decodes what a transport reads. Called on the loop thread."""

    def on_bytes(self, data: bytes) -> None:
        """Take what arrived (never empty)."""

    def on_eof(self) -> None:
        """Close the transport: the peer sends no more, or the connection is broken."""

    def on_shut(self, reason: str) -> None:
        """Call `Transport.release` once no thread reads any more. Called once, last."""


def tune_socket(sock: socket.socket) -> None:
    """Make a socket non-blocking, without Nagle's delay, and with TCP keepalive. Any thread."""
    sock.setblocking(False)
    if sock.family in (socket.AF_INET, socket.AF_INET6):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)


def reset_at_end(sock: socket.socket) -> None:
    """Make a connection end by a reset. Those that a listening socket accepts inherit this."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)


class Transport:
    """A non-blocking connected socket on a loop.

    Args:
        sock: connected, tuned by `tune_socket`; the transport closes it.
        loop: the loop that it belongs to for good.
        peer: the peer's address, for logs.
        unsent_bytes_max: how many bytes may wait for a slow peer; above it `send` refuses.
        unsent_pause_bytes: while more than this waits, nothing is read, so that a peer cannot
            make us work for replies that it does not read.
        keep_freed_bytes: for `keep_freed_memory`, once there is a long message.

    Attributes:
        unsent_bytes: accepted, and not yet taken by the kernel.
        bytes_out: taken by the kernel.
    """

    __slots__ = (
        "__weakref__",
        "_chunk_bytes",
        "_closed",
        "_corked",
        "_ended",
        "_finishing",
        "_held",
        "_keep_freed_bytes",
        "_missing_bytes",
        "_owner",
        "_paused",
        "_progress_s",
        "_reading",
        "_resets",
        "_send_lock",
        "_sock",
        "_unsent",
        "_unsent_bytes_max",
        "_unsent_pause_bytes",
        "_wanted",
        "bytes_out",
        "loop",
        "peer",
        "read_error",
        "unsent_bytes",
    )

    def __init__(
        self,
        sock: socket.socket,
        loop: EventLoop,
        *,
        peer: str,
        unsent_bytes_max: int,
        unsent_pause_bytes: int,
        keep_freed_bytes: int = 0,
    ) -> None:
        self.loop = loop
        self.peer = peer
        self.unsent_bytes = 0
        self.bytes_out = 0
        self.read_error: OSError | None = None
        self._sock = sock
        self._owner: TransportOwner | None = None
        self._send_lock = threading.Lock()
        self._held: list[bytes] = []  # for the next send
        self._unsent: deque[memoryview | bytes] = deque()  # the kernel had no room for these
        self._unsent_bytes_max = unsent_bytes_max
        self._unsent_pause_bytes = unsent_pause_bytes
        self._keep_freed_bytes = keep_freed_bytes
        self._chunk_bytes = READ_CHUNK_BYTES
        self._missing_bytes = 0  # size of the next read, if not 0: see `expect`
        self._closed = False  # accepts no more; what is unsent may still be sent
        self._ended = False  # the socket is shut
        self._finishing: _Finisher | None = None
        self._corked = False
        self._reading = False
        self._resets = False
        self._paused = False
        self._progress_s = 0.0
        self._wanted = 0  # what the loop watches the socket for

    # -- any thread ---------------------------------------------------------------------

    @property
    def closed(self) -> bool:
        """True once `send` accepts nothing more. Any thread."""
        return self._closed

    @property
    def stalled_since_s(self) -> float | None:
        """When the peer last took any of the bytes that the kernel has no room for (monotonic).

        None if there are no such bytes; held ones do not wait for the peer. Any thread.
        """
        return self._progress_s if self._unsent else None

    def send(self, data: Frame, sender: HasOffset | None = None, spare_bytes: int = 0) -> bool:
        """Send all of `data`, now or when the peer reads. Any thread; never blocks.

        Returns False, having accepted nothing, if the transport is `closed` or too much is unsent
        already. `spare_bytes` may be unsent beyond that limit: for short errors that replace a
        long reply. What is accepted may still be lost if the connection breaks: `sender` gets its
        offset, for `took_from`.
        """
        with self._send_lock:
            if self._closed:
                return False
            unsent_bytes = self.unsent_bytes
            waits = unsent_bytes or self._corked
            if waits and unsent_bytes + len(data) > self._unsent_bytes_max + spare_bytes:
                return False
            if sender is not None:
                sender.offset = self.bytes_out + unsent_bytes
            if not isinstance(data, bytes):
                return self._send_pieces(data)
            if waits:
                self._held.append(data)
                self.unsent_bytes = unsent_bytes + len(data)
                return self._corked or self._send_held()
            try:
                sent = self._sock.send(data)
            except OSError as exc:
                if not self._survives(exc):
                    return False
                sent = 0
            self.bytes_out += sent
            if sent < len(data):
                self._queue(memoryview(data)[sent:])
            return True

    def took_from(self, offset: int) -> bool:
        """Return True if the kernel has taken any byte from `offset` on. Any thread.

        Once the transport is closed, False is final: the peer has got none of them.
        """
        return offset < self.bytes_out

    def acknowledged_bytes(self) -> int:
        """Return how many of `bytes_out` the peer's machine has received, at least. Any thread.

        The kernel's queue (SIOCOUTQ, tcp(7)) includes the overhead of TLS and of Unix sockets, so
        the number is exact only when that queue is empty. It is 0 once the socket is shut.
        """
        with self._send_lock:
            if self._ended:
                return 0
            queued = bytearray(4)
            with contextlib.suppress(OSError):  # some sandboxes do not support the request
                fcntl.ioctl(self._sock, termios.TIOCOUTQ, queued)
            return self.bytes_out - int.from_bytes(queued, sys.byteorder)

    def is_delivering(self) -> bool:
        """Return True while accepted bytes are on their way to the peer's machine. Any thread."""
        on_their_way = self.unsent_bytes > 0 or self.acknowledged_bytes() < self.bytes_out
        return on_their_way and not self._ended

    def hold(self, data: bytes, pieces_max: int) -> bool:
        """Keep `data` until the next `send` or `flush`, to share its system call. Any thread.

        Returns False, having accepted nothing, if the transport is closed, `pieces_max` are held
        already, or more than `LONG_BYTES` would be unsent.
        """
        with self._send_lock:
            unsent_bytes = self.unsent_bytes + len(data)
            if self._closed or len(self._held) >= pieces_max or unsent_bytes > LONG_BYTES:
                return False
            self._held.append(data)
            self.unsent_bytes = unsent_bytes
            return True

    def flush(self) -> None:
        """Send what is held. Any thread."""
        if self._held:
            with self._send_lock:
                if self._held and not self._corked:
                    self._send_held()

    def close(self, reason: str) -> None:
        """Shut the connection and drop unsent bytes; `on_shut` gets the reason. Any thread."""
        with self._send_lock:
            if not self._ended:
                self._shut(reason)

    def release(self) -> None:
        """Close the descriptor. After `on_shut`, once no thread reads it any more."""
        self._sock.close()

    def abandon(self) -> None:
        """Close the descriptor only: in a forked child, whose parent keeps the connection."""
        self._send_lock = threading.Lock()  # a thread of the parent may hold the old one
        self._closed = self._ended = True
        self._unsent.clear()
        self._held.clear()
        self._sock.close()

    after_fork = abandon

    def reset_at_end(self) -> None:
        """Make the peer's reads fail if the connection ends otherwise than by `finish`. Any thread.

        That includes the death of this process. Only for a transport that the loop alone reads.
        """
        with self._send_lock:
            if not self._ended:
                self._resets = True
                reset_at_end(self._sock)

    # -- loop thread --------------------------------------------------------------------

    def start(self, owner: TransportOwner, *, reading: bool = True) -> None:
        """Pass what arrives to `owner` from now on. Loop thread only."""
        self._owner = owner
        self._set_reading(reading)

    @property
    def paused(self) -> bool:
        """True while nothing is read because too much is unsent. Loop thread only."""
        return self._paused

    def resume_reading(self) -> None:
        """Let the loop read. Loop thread only."""
        self._set_reading(True)

    def pause_reading(self) -> None:
        """Stop reading on the loop; another thread may call `receive` now. Loop thread only."""
        self._set_reading(False)

    def cork(self) -> None:
        """Hold all that is sent until `uncork`: many small sends become one. Loop thread only."""
        with self._send_lock:
            self._corked = True

    def uncork(self) -> None:
        """Send what is held. Loop thread only."""
        with self._send_lock:
            self._corked = False
            if self._held:
                self._send_held()

    def end_plainly(self) -> None:
        """Undo `reset_at_end`: the peer reads the end of the stream. Loop thread only."""
        with self._send_lock:
            if not self._ended:
                self._resets = False
                self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_RESET)

    def finish(self, reason: str, extra_s: float = 0.0) -> None:
        """Accept nothing more, send what is unsent, then close. Loop thread only.

        The peer reads the end of the stream behind the last byte. Then it has `LINGER_S` and
        `extra_s` to close the connection; what it still sends is discarded. Closing at once would
        reset a connection that has unread bytes, and the peer could lose what it has not read yet.
        """
        self.loop.assert_on_loop()
        with self._send_lock:
            if self._closed:
                return
            self._corked = False
            if self._held:
                self._send_held()
            if self._ended:  # it broke
                return
            self._closed = True
            assert self._owner is not None
            self._owner = self._finishing = _Finisher(self, self._owner, reason, LINGER_S + extra_s)
            self._reading = True
            if not self._unsent:
                self._end_sending()
            self._rewatch()

    def expect(self, missing_bytes: int, buffered_bytes: int) -> None:
        """Size the next read for a message of which `buffered_bytes` have arrived.

        For the one thread that reads.
        """
        if missing_bytes and missing_bytes + buffered_bytes >= LONG_BYTES:
            self._missing_bytes = min(missing_bytes, max(READ_MISSING_BYTES, buffered_bytes))

    def read_only(self, missing_bytes: int) -> None:
        """End the next read with a short message, so that the one after begins with a header."""
        if missing_bytes < PACED_BYTES:
            self._missing_bytes = missing_bytes

    def receive(self) -> bytes | None:
        """Return what has arrived; b"" at the end of the stream or if it broke; None if nothing.

        For the one thread that reads: the loop, or another one after `pause_reading`.
        """
        chunk_bytes = self._chunk_bytes
        try:
            data = self._sock.recv(self._missing_bytes or chunk_bytes)
        except (BlockingIOError, InterruptedError):
            return None
        except OSError as exc:
            self.read_error = exc.with_traceback(None)
            self.close(f"read failed: {exc.strerror or exc}")
            return b""
        if self._missing_bytes:
            self._missing_bytes = 0
            if len(data) > READ_CHUNK_BYTES_MAX:
                keep_freed_memory(self._keep_freed_bytes)
        elif len(data) >= chunk_bytes:
            self._chunk_bytes = min(chunk_bytes * 2, READ_CHUNK_BYTES_MAX)
        return data

    def on_readable(self) -> None:
        """Read what has arrived, up to this connection's share of the turn. Called by the loop."""
        owner = self._owner
        assert owner is not None
        left_s, reads = SHARE_S, READS_PER_TURN_MAX
        while True:
            asked_bytes = self._missing_bytes or self._chunk_bytes
            data = self.receive()
            if not data:
                if data is not None:
                    owner.on_eof()
                return
            if len(data) < PACED_BYTES:
                owner.on_bytes(data)
                return
            began_s = time.thread_time()  # of this thread alone: a busy machine does not count
            owner.on_bytes(data)
            spent_s = time.thread_time() - began_s
            if spent_s > SHARE_S:
                affordable = int(len(data) * SHARE_S / spent_s)
                self._chunk_bytes = max(PACED_BYTES, min(affordable, READ_CHUNK_BYTES_MAX))
            left_s -= spent_s
            reads -= -(-len(data) // READ_CHUNK_BYTES_MAX)  # a long read counts as several
            if left_s < 0 or reads <= 0:
                return
            if len(data) < asked_bytes or self._closed or not self._wanted & READ:
                return

    def on_writable(self) -> None:
        """Send what is unsent. Called by the loop."""
        with self._send_lock:
            if self._ended:
                return
            while self._unsent:
                piece = self._next_piece()
                try:
                    sent = self._sock.send(piece)
                except OSError as exc:
                    if not self._survives(exc):
                        return
                    sent = 0
                if sent:
                    self.bytes_out += sent
                    self._progress_s = self.loop.now_s
                    self.unsent_bytes -= sent
                if sent < len(piece):
                    self._unsent.appendleft(memoryview(piece)[sent:])
                    break
            if self._finishing is not None and not self._unsent:
                self._end_sending()
            self._rewatch()

    # -- inside: under the send lock ----------------------------------------------------

    def _send_pieces(self, pieces: Pieces) -> bool:
        """Send what is held, then a long message, also while corked."""
        keep_freed_memory(self._keep_freed_bytes)
        if self._held and not self._send_held():
            return False
        return self._send_parts(pieces.parts)

    def _send_parts(self, parts: tuple[bytes, ...]) -> bool:
        """Send at once and queue the rest; return False if the connection is broken."""
        try:
            sent = 0 if self._unsent else self._sock.sendmsg(parts)
        except OSError as exc:
            if not self._survives(exc):
                return False
            sent = 0
        self.bytes_out += sent
        for part in parts:
            if sent < len(part):
                self._queue(memoryview(part)[sent:] if sent else part)
            sent = max(0, sent - len(part))
        return True

    def _send_held(self) -> bool:
        """Send the held pieces as one."""
        data = self._held[0] if len(self._held) == 1 else b"".join(self._held)
        self._held.clear()
        self.unsent_bytes -= len(data)
        return self._send_parts((data,))

    def _survives(self, error: OSError) -> bool:
        """Return True if a send failed only for lack of room; else shut the connection."""
        if isinstance(error, BlockingIOError | InterruptedError):
            return True
        self._shut(f"write failed: {error.strerror or error}")
        return False

    def _queue(self, data: bytes | memoryview) -> None:
        if not self._unsent:
            self._progress_s = time.monotonic()  # before `stalled_since_s` can see the bytes
            self.loop.post(self._watch_writes)
        elif self.unsent_bytes <= self._unsent_pause_bytes < self.unsent_bytes + len(data):
            self.loop.post(self._watch_writes)  # reading must pause
        self._unsent.append(data)
        self.unsent_bytes += len(data)

    def _next_piece(self) -> bytes | memoryview:
        """Remove the first unsent pieces and join them for one send."""
        piece = self._unsent.popleft()
        if not self._unsent or len(piece) >= _JOIN_BYTES_MAX:
            return piece
        pieces: list[bytes | memoryview] = [piece]
        size = len(piece)
        while self._unsent and size + len(self._unsent[0]) <= _JOIN_BYTES_MAX:
            piece = self._unsent.popleft()
            size += len(piece)
            pieces.append(piece)
        return b"".join(pieces)

    def _end_sending(self) -> None:
        """Let the peer read the end of the stream. Loop thread, once."""
        assert self._finishing is not None
        if self._resets:
            self._resets = False
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_RESET)
        with contextlib.suppress(OSError):  # the peer has reset it: the next read fails
            self._sock.shutdown(socket.SHUT_WR)
        self._finishing.wait()

    def _rewatch(self) -> None:
        """Watch the socket for what is needed now. Loop thread."""
        if self.unsent_bytes > self._unsent_pause_bytes:
            self._paused = True
        elif self.unsent_bytes <= self._unsent_pause_bytes // 2:
            self._paused = False
        wanted = READ if self._reading and not self._paused else 0
        if self._unsent:
            wanted |= WRITE
        if wanted == self._wanted:
            return
        fd = self._sock.fileno()
        if not self._wanted:
            self.loop.watch(fd, wanted, self)
        elif not wanted:
            self.loop.unwatch(fd)  # a descriptor watched for nothing would still report hang-ups
        else:
            self.loop.rewatch(fd, wanted)
        self._wanted = wanted

    def _shut(self, reason: str) -> None:
        """Refuse further sends, drop what is unsent, wake the thread that reads."""
        self._closed = self._ended = True
        self._unsent.clear()
        self._held.clear()
        self.unsent_bytes = 0
        # Closing alone would not wake a thread that polls this descriptor. A connection that the
        # peer has reset cannot be shut down any more, and need not be.
        if not self._resets:
            with contextlib.suppress(OSError):
                self._sock.shutdown(socket.SHUT_RDWR)
        if not self.loop.post(lambda: self._report_shut(reason)):
            self._sock.close()  # the loop has ended, and with it every reader

    # -- inside: loop thread ------------------------------------------------------------

    def _watch_writes(self) -> None:
        with self._send_lock:
            if not self._ended:
                self._rewatch()

    def _set_reading(self, reading: bool) -> None:
        self.loop.assert_on_loop()
        with self._send_lock:
            self._reading = reading or self._finishing is not None
            if not self._ended:
                self._rewatch()

    def _report_shut(self, reason: str) -> None:
        if self._wanted:
            self.loop.unwatch(self._sock.fileno())
            self._wanted = 0
        if self._owner is None:
            self._sock.close()
        else:
            self._owner.on_shut(reason)


class _Finisher:
    """Takes the owner's place after `finish`, until the socket is closed. Loop thread only."""

    __slots__ = ("_linger_s", "_owner", "_reason", "_timer", "_transport")

    def __init__(
        self, transport: Transport, owner: TransportOwner, reason: str, linger_s: float
    ) -> None:
        self._linger_s = linger_s
        self._transport = transport
        self._owner = owner
        self._reason = reason
        self._timer: Timer | None = None

    def wait(self) -> None:
        """Give the peer its time to close the connection: all is sent."""
        loop = self._transport.loop
        self._timer = loop.call_at(loop.now_s + self._linger_s, self.on_eof)

    def on_bytes(self, data: bytes) -> None:
        """Discard what still arrives."""

    def on_eof(self) -> None:
        """Close: the peer has closed the connection, or its time is over."""
        self._transport.close(self._reason)

    def on_shut(self, reason: str) -> None:
        """Pass the end on to the owner."""
        if self._timer is not None:
            self._transport.loop.cancel(self._timer)
        self._owner.on_shut(reason)
