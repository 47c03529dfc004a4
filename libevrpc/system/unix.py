"""macOS, and what Linux shares with it. Other Unix systems get the same, untested.

The code for macOS follows Apple's documentation and has run only against stand-ins: the full sync
of a file, the count of unacknowledged bytes, and socket options after a reset.
"""

import sys

assert sys.platform != "win32"  # mypy skips the rest for that system

import contextlib
import errno
import fcntl
import os
import resource
import select
import selectors
import signal
import socket
import struct
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

from libevrpc.system.base import Keepalive, System
from libevrpc.system.polling import PollSet, ReadPoll, SelectorSet

if TYPE_CHECKING:
    from pathlib import Path

_SO_NWRITE = 0x1024
"""The bytes in the send buffer, by <sys/socket.h> of macOS. Python has no name for it."""
_OPEN_MAX = 10_240
"""macOS has no hard limit of descriptors, and may refuse a soft one above this (setrlimit(2))."""


class Unix(System):
    """See `System`."""

    unix_family = socket.AF_UNIX
    nonblocking_flag = os.O_NONBLOCK
    pipe_write_bytes = select.PIPE_BUF

    # -- sockets ------------------------------------------------------------------------

    def new_poll_set(self) -> PollSet:
        """Return a set on poll(2). kqueue would be faster, but no test can run it."""
        return SelectorSet(selectors.PollSelector())

    def poll_readable(self, *descriptors: int) -> ReadPoll:
        """See `Sockets`. select(2) would take no descriptor from 1024 on."""
        poll = select.poll()
        for fd in descriptors:
            poll.register(fd, select.POLLIN)
        return poll

    def open_pipe(self) -> tuple[int, int]:
        """See `Sockets`."""
        ends = os.pipe()
        for fd in ends:
            os.set_blocking(fd, False)
        return ends

    def pipe_writer_with_gil(self) -> Callable[[int, bytes], object]:
        """See `Sockets`."""
        import ctypes

        write = ctypes.PyDLL(None).write
        write.argtypes = ctypes.c_int, ctypes.c_char_p, ctypes.c_size_t
        return lambda fd, data: write(fd, data, len(data))

    def keep_alive(self, sock: socket.socket, keepalive: Keepalive) -> None:
        """See `Sockets`. macOS calls the first option TCP_KEEPALIVE (tcp(4))."""
        idle = getattr(socket, "TCP_KEEPIDLE", None) or vars(socket)["TCP_KEEPALIVE"]
        options = idle, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT
        self.set_option(sock, socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in zip(options, keepalive, strict=True):
            self.set_option(sock, socket.IPPROTO_TCP, option, value)

    def set_option(self, sock: socket.socket, level: int, option: int, value: int | bytes) -> None:
        """See `Sockets`."""
        try:
            sock.setsockopt(level, option, value)
        except OSError as exc:
            # macOS refuses all options after a reset (sosetoptlock in bsd/kern/uipc_socket.c).
            if exc.errno != errno.EINVAL:
                raise

    def reset_at_close(self, sock: socket.socket, resets: bool) -> None:
        """See `Sockets`. SO_LINGER takes two integers: whether to linger, and for how long."""
        self.set_option(sock, socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))

    def send_parts(self, sock: socket.socket, parts: Sequence[Any]) -> int:
        """See `Sockets`."""
        return sock.sendmsg(parts)

    def unacknowledged_bytes(self, sock: socket.socket) -> int:
        """See `Sockets`."""
        try:
            return sock.getsockopt(socket.SOL_SOCKET, _SO_NWRITE)
        except OSError:
            return 0

    def allow_rebind(self, sock: socket.socket) -> None:
        """See `Sockets`."""
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)

    # -- files --------------------------------------------------------------------------

    def lock_file(self, fd: int, *, wait: bool) -> None:
        """See `Files`."""
        fcntl.flock(fd, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))

    def sync_file(self, fd: int) -> None:
        """See `Files`. On macOS, fsync(2) leaves the data in the drive's cache."""
        if (full_sync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
            try:
                fcntl.fcntl(fd, full_sync)
                return
            except OSError as exc:  # Not all file systems have it, but a failed write must count.
                if exc.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                    raise
        os.fsync(fd)

    def sync_folder(self, folder: Path) -> None:
        """See `Files`."""
        fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            Unix.sync_file(self, fd)  # Linux syncs a file's data alone, which a folder lacks.
        finally:
            os.close(fd)

    def set_owner(self, fd: int, user: int, group: int) -> bool:
        """See `Files`. Without privileges, a user can still choose among own groups (chown(2))."""
        for owner in ((-1, group), (user, -1)):
            with contextlib.suppress(OSError):
                os.fchown(fd, *owner)
        status = os.fstat(fd)
        return (status.st_uid, status.st_gid) == (user, group)

    def is_on_read_only_mount(self, fd: int) -> bool:
        """See `Files`."""
        return bool(os.fstatvfs(fd).f_flag & os.ST_RDONLY)

    # -- processes ----------------------------------------------------------------------

    def boottime_s(self) -> float:
        """See `System`. On macOS this clock goes on during sleep (clock_gettime(3))."""
        return time.clock_gettime(time.CLOCK_MONOTONIC)

    def after_fork(self, in_child: Callable[[], object], **around: Callable[[], object]) -> None:
        """See `System`."""
        os.register_at_fork(after_in_child=in_child, **around)

    def user_id(self) -> int:
        """See `System`."""
        return os.geteuid()

    def parent_id(self) -> int:
        """See `System`."""
        return os.getppid()

    def descriptors_max(self) -> int | None:
        """See `System`."""
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return None if soft == resource.RLIM_INFINITY else soft

    def raise_descriptors(self, wanted: int) -> None:
        """See `System`."""
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if hard != resource.RLIM_INFINITY:
            wanted = min(wanted, hard)
        for limit in (min(wanted, _OPEN_MAX), wanted):
            if soft != resource.RLIM_INFINITY and soft < limit:
                with contextlib.suppress(ValueError, OSError):
                    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))

    def inheriting(self, descriptors: Sequence[int]) -> dict[str, Any]:
        """See `System`."""
        return {"pass_fds": descriptors}

    def is_open(self, fd: int) -> bool:
        """See `System`."""
        try:
            os.fstat(fd)
        except OverflowError, OSError:
            return False
        return True

    def execute(self, words: Sequence[str], environment: dict[str, str]) -> NoReturn:
        """Replace this process with the command, which therefore gets the signals itself."""
        ignored_by_python = signal.SIGPIPE, signal.SIGXFSZ  # The command would inherit that.
        handlers = {each: signal.signal(each, signal.SIG_DFL) for each in ignored_by_python}
        try:
            os.execvpe(words[0], list(words), environment)
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)
