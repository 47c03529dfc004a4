"""Linux: what it does better than other Unix systems."""

import sys

assert sys.platform == "linux"  # mypy skips the rest for other systems

import contextlib
import errno
import fcntl
import os
import resource
import signal
import socket
import termios
import time
from collections.abc import Callable, Iterator
from typing import IO, Any

from libevrpc.system.base import Keepalive
from libevrpc.system.polling import PollSet, new_epoll
from libevrpc.system.unix import Unix

_SO_ATTACH_FILTER = 26


class Linux(Unix):
    """See `System`."""

    is_linux = True

    # -- sockets ------------------------------------------------------------------------

    def new_poll_set(self) -> PollSet:
        """Return an epoll set. With `selectors`, a turn of the loop would cost twice as much."""
        return new_epoll()

    def open_flag(self) -> tuple[int, int]:
        """Return an eventfd(2), which needs one descriptor and no buffer."""
        fd = os.eventfd(0)
        return fd, fd

    def keep_alive(self, sock: socket.socket, keepalive: Keepalive) -> None:
        """See `Sockets`. The same limit holds while bytes wait for an acknowledgement (tcp(7))."""
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, keepalive.idle_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, keepalive.interval_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, keepalive.probes)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, keepalive.timeout_s * 1000)

    def wait_for_closed_window(self, sock: socket.socket) -> None:
        """See `Sockets`. TCP_USER_TIMEOUT also limits that (tcp(7))."""
        with contextlib.suppress(OSError):  # the connection has ended
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)

    def unacknowledged_bytes(self, sock: socket.socket) -> int:
        """See `Sockets`, and SIOCOUTQ in tcp(7)."""
        queued = bytearray(4)
        with contextlib.suppress(OSError):  # some sandboxes do not support the request
            fcntl.ioctl(sock, termios.TIOCOUTQ, queued)
        return int.from_bytes(queued, sys.byteorder)

    def overlaps_listener(self, sock: socket.socket, address: Any) -> bool:
        """Return False, since `bind` refuses every overlap with a listener (socket(7))."""
        return False

    def ignore_new_connections(self, sock: socket.socket) -> bool:
        """Let the kernel drop each SYN from now on, by a socket filter (socket(7))."""
        with contextlib.suppress(ImportError, OSError):  # Python may be built without ctypes
            _attach_syn_filter(sock)
            return True
        return False

    # -- files --------------------------------------------------------------------------

    def sync_file(self, fd: int) -> None:
        """See `Files`."""
        os.fdatasync(fd)

    @contextlib.contextmanager
    def private_file(self, content: bytes) -> Iterator[str]:
        """Yield the path of a file in memory, so that no key reaches a disk."""
        with self.nameless_file() as file:
            file.write(content)
            yield f"/proc/self/fd/{file.fileno()}"

    # -- processes ----------------------------------------------------------------------

    def boottime_s(self) -> float:
        """See `System`."""
        return time.clock_gettime(time.CLOCK_BOOTTIME)

    def count_thread_waits(self) -> int:
        """See `System`."""
        return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw

    def find_mallopt(self) -> Callable[[int, int], int] | None:
        """See `System`. musl lacks it."""
        try:
            import ctypes

            return ctypes.CDLL(None).mallopt
        except ImportError, OSError, AttributeError:
            return None

    def allocate_and_free(self, size: int) -> None:
        """See `System`. A `bytes` object would be cleared, and would count for tracemalloc."""
        with contextlib.suppress(ImportError, OSError, AttributeError):
            import ctypes

            library = ctypes.CDLL(None)
            library.malloc.restype = ctypes.c_void_p
            library.free(ctypes.c_void_p(library.malloc(ctypes.c_size_t(size))))

    def call_when_closed(self, fd: int, callback: Callable[[], object]) -> None:
        """See `System`. It uses SIGIO (fcntl(2), O_ASYNC), since a thread could not be forked."""

        def check(*_: object) -> None:
            if closed.poll(0):
                callback()

        closed = self.poll_readable(fd)
        signal.signal(signal.SIGIO, check)
        fcntl.fcntl(fd, fcntl.F_SETOWN, os.getpid())
        fcntl.fcntl(fd, fcntl.F_SETFL, os.O_ASYNC)
        check()

    @contextlib.contextmanager
    def claiming(self, name: str) -> Iterator[None]:
        """Hold an abstract socket (unix(7)). Like a port, it belongs to a network namespace."""
        with socket.socket(socket.AF_UNIX) as sock:
            try:
                sock.bind(f"\0{name}")
            except OSError as exc:
                if exc.errno == errno.EADDRINUSE:
                    raise BlockingIOError from None
                raise
            yield

    def nameless_file(self) -> IO[bytes]:
        """Return one in memory, which needs no folder that can be written."""
        if hasattr(os, "memfd_create"):  # conda-forge's Python is built without it
            return open(os.memfd_create("libevrpc"), "w+b", buffering=0)
        import tempfile

        folder = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
        return tempfile.TemporaryFile(buffering=0, dir=folder)


def _attach_syn_filter(sock: socket.socket) -> None:
    import ctypes  # the option takes an address

    class Instruction(ctypes.Structure):
        _fields_ = (
            ("code", ctypes.c_uint16),
            ("skips", ctypes.c_uint8 * 2),
            ("k", ctypes.c_uint32),
        )

    class Program(ctypes.Structure):
        _fields_ = (("length", ctypes.c_ushort), ("instructions", ctypes.POINTER(Instruction)))

    steps = (  # classic BPF, which sees the packet from its TCP header on
        (0x30, (0, 0), 13),  # load the flags
        (0x54, (0, 0), 0x12),  # keep SYN and ACK
        (0x15, (0, 1), 0x02),  # skip the next one unless that is SYN alone
        (0x06, (0, 0), 0),  # drop the packet
        (0x06, (0, 0), 0xFFFFFFFF),  # keep it
    )
    instructions = (Instruction * len(steps))(*(Instruction(*each) for each in steps))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, bytes(Program(len(steps), instructions)))
