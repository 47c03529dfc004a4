"""Windows. It can poll only sockets, has no fork, and sends no signals between processes.

This code has run only under Wine. That leaves untested Ctrl-C and Ctrl-Break from a console, the
count of unacknowledged bytes, the quick refusal of a closed loopback port, and the reset of a
connection.
"""

import sys

assert sys.platform == "win32"  # mypy skips the rest for other systems

import contextlib
import ctypes
import errno
import ipaddress
import msvcrt
import os
import re
import selectors
import shutil
import signal
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NoReturn

from libevrpc.errors import Errno
from libevrpc.system.base import Keepalive, System
from libevrpc.system.polling import SELECT_SOCKETS_MAX, PollSet, ReadPoll, SelectorSet, SelectPoll

_SOCKET_ERRORS = range(10_000, 12_000)
"""The numbers of Windows Sockets. In an `RpcError`, they would count as an application's own."""
_LINUX_ERRORS = {
    errno.EADDRINUSE: (98, "Address already in use"),
    errno.EADDRNOTAVAIL: (99, "Cannot assign requested address"),
    errno.ENETUNREACH: (101, "Network is unreachable"),
    errno.ECONNABORTED: (103, "Software caused connection abort"),
    errno.ECONNRESET: (104, "Connection reset by peer"),
    errno.ETIMEDOUT: (110, "Connection timed out"),
    errno.ECONNREFUSED: (111, "Connection refused"),
    errno.EHOSTUNREACH: (113, "No route to host"),
}
_SIO_TCP_INITIAL_RTO = 0x98000011
_NO_SYN_RETRANSMISSIONS = struct.pack("HBx", 0xFFFF, 0xFE)
"""TCP_INITIAL_RTO_PARAMETERS of <mstcpip.h>: an unspecified round trip, and no second SYN."""
_SIO_TCP_INFO = 0xD8000027
_TCP_INFO_V0 = struct.Struct("4xI20xI4xI48x")
"""Mss, BytesInFlight and SndWnd in the structure of this name in <mstcpip.h>."""
_MOVEFILE_REPLACE_EXISTING = 0x1
_MOVEFILE_WRITE_THROUGH = 0x8
_RETRY_S = 0.01
_REPLACE_TRIES_MAX = 50

_pipe_ends: dict[int, socket.socket] = {}
_ioctl = ctypes.WinDLL("ws2_32").WSAIoctl
_ioctl.argtypes = (
    *(ctypes.c_size_t, ctypes.c_uint32),  # the socket and the request
    *(ctypes.c_char_p, ctypes.c_uint32, ctypes.c_void_p, ctypes.c_uint32),  # input and output
    *(ctypes.c_void_p, ctypes.c_void_p, ctypes.c_void_p),  # the output's size, and overlapping
)
_move_file = ctypes.WinDLL("kernel32", use_last_error=True).MoveFileExW
_move_file.argtypes = ctypes.c_wchar_p, ctypes.c_wchar_p, ctypes.c_uint32


def _control(sock: socket.socket, request: int, given: bytes, answer_bytes: int) -> bytes | None:
    """Return the answer of WSAIoctl, or None if it fails. `sock.ioctl` lacks these requests."""
    answer, size = ctypes.create_string_buffer(answer_bytes), ctypes.byref(ctypes.c_uint32())
    place = answer if answer_bytes else None
    failed = _ioctl(sock.fileno(), request, given, len(given), place, answer_bytes, size, 0, 0)
    return None if failed else answer.raw


def _replace_durably(source: Path, target: Path) -> None:
    flags = _MOVEFILE_REPLACE_EXISTING | _MOVEFILE_WRITE_THROUGH
    if not _move_file(str(source), str(target), flags):
        number = ctypes.get_last_error()
        raise OSError(None, ctypes.FormatError(number), str(source), number, str(target))


def _read_pipe(fd: int, size: int) -> bytes:
    return _pipe_ends[fd].recv(size)


def _write_pipe(fd: int, data: bytes) -> int:
    if (own := _pipe_ends.get(fd)) is not None:
        return own.send(data)
    with socket.fromfd(fd, socket.AF_INET, socket.SOCK_STREAM) as programs:  # its wakeup socket
        return programs.send(data)


def _close_pipe(fd: int) -> None:
    _pipe_ends.pop(fd).close()


class Windows(System):
    """See `System`."""

    has_unix_sockets = False
    unix_family = socket.AF_UNSPEC
    connect_pending = errno.EWOULDBLOCK
    shares_ports = False
    tunes_zeromq = False  # Wine refuses these options, and ZeroMQ then closes each connection.
    read_pipe = staticmethod(_read_pipe)
    write_pipe = staticmethod(_write_pipe)
    close_pipe = staticmethod(_close_pipe)
    has_file_modes = False
    binary_flag = os.O_BINARY
    sync_access = os.O_RDWR
    has_signals = False
    stop_signals = signal.SIGTERM, signal.SIGINT, signal.SIGBREAK

    # -- sockets ------------------------------------------------------------------------

    def new_poll_set(self) -> PollSet:
        """See `Sockets`."""
        return SelectorSet(selectors.SelectSelector(), SELECT_SOCKETS_MAX)

    def poll_readable(self, *descriptors: int) -> ReadPoll:
        """See `Sockets`."""
        return SelectPoll(*descriptors)

    def open_pipe(self) -> tuple[int, int]:
        """Return two connected sockets."""
        reader, writer = socket.socketpair()
        writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for end in (reader, writer):
            end.setblocking(False)
            _pipe_ends[end.fileno()] = end
        return reader.fileno(), writer.fileno()

    def keep_alive(self, sock: socket.socket, keepalive: Keepalive) -> None:
        """See `Sockets`. The number of probes stays that of the system."""
        values = True, keepalive.idle_s * 1000, keepalive.interval_s * 1000
        with contextlib.suppress(OSError):  # the connection has ended
            sock.ioctl(socket.SIO_KEEPALIVE_VALS, values)

    def reset_at_close(self, sock: socket.socket, resets: bool) -> None:
        """See `Sockets`. The two members of LINGER are short integers here."""
        with contextlib.suppress(ConnectionError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("HH", resets, 0))

    def send_parts(self, sock: socket.socket, parts: Sequence[Any]) -> int:
        """See `Sockets`."""
        return sock.send(b"".join(parts))

    def unacknowledged_bytes(self, sock: socket.socket) -> int:
        """Return the bytes in flight, or one segment if the peer's window is closed.

        Windows does not report the bytes that wait to be sent, so the number can be too low. But
        bytes seldom wait for long unless others are in flight or the window is closed.
        """
        info = _control(sock, _SIO_TCP_INFO, bytes(4), _TCP_INFO_V0.size)  # version 0
        if info is None:
            return 0
        segment_bytes, in_flight_bytes, window_bytes = _TCP_INFO_V0.unpack(info)
        return int(in_flight_bytes if window_bytes else max(in_flight_bytes, segment_bytes))

    def prepare_connect(self, sock: socket.socket, address: Any) -> Any:
        """Turn off SYN retransmissions to loopback, which delay a refusal by two seconds.

        Loopback loses no SYN. The result of WSAIoctl is ignored, since a failure only costs time.
        """
        host = ipaddress.ip_address(address[0])
        if host.is_unspecified:  # A server may print that address, and `connect` would refuse it.
            address = ("127.0.0.1" if host.version == 4 else "::1", *address[1:])
        if host.is_unspecified or host.is_loopback:
            _control(sock, _SIO_TCP_INITIAL_RTO, _NO_SYN_RETRANSMISSIONS, 0)
        return address

    def allow_rebind(self, sock: socket.socket) -> None:
        """Do nothing. It is allowed already, and SO_REUSEADDR would take a port that is in use."""

    def error_number(self, number: int) -> int:
        """Return the number that Linux has for an error of Windows Sockets."""
        if number in _LINUX_ERRORS:
            return _LINUX_ERRORS[number][0]
        return Errno.FAILED_SOCKET if number in _SOCKET_ERRORS else number

    def error_text(self, number: int) -> str:
        """See `Sockets`. `os.strerror` knows no error of Windows Sockets."""
        if number in _LINUX_ERRORS:
            return _LINUX_ERRORS[number][1]
        return ctypes.FormatError(number) if number in _SOCKET_ERRORS else os.strerror(number)

    # -- files --------------------------------------------------------------------------

    def lock_file(self, fd: int, *, wait: bool) -> None:
        """Lock the first byte. LK_LOCK would try once a second, and give up after ten tries."""
        while True:
            try:
                return msvcrt.locking(fd, msvcrt.LK_NBLCK, 1)
            except OSError as exc:
                if exc.errno not in (errno.EACCES, 0):  # Wine sets no number.
                    raise
                if not wait:
                    raise BlockingIOError from None
            threading.Event().wait(_RETRY_S)

    def sync_file(self, fd: int) -> None:
        """See `Files`."""
        os.fsync(fd)

    def sync_folder(self, folder: Path) -> None:
        """Do nothing: `replace_file` returns only once the rename is on the disk."""

    def replace_file(self, source: Path, target: Path) -> None:
        """See `Files`. That fails while a reader or a virus scanner has either file open."""
        for _ in range(_REPLACE_TRIES_MAX - 1):
            with contextlib.suppress(PermissionError):
                return _replace_durably(source, target)
            threading.Event().wait(_RETRY_S)
        return _replace_durably(source, target)

    def path_of_url(self, path: str) -> str:
        """Remove the slash before a drive letter (RFC 8089, E.2)."""
        return re.sub(r"^/(?=[A-Za-z]:)", "", path)

    # -- processes ----------------------------------------------------------------------

    def boottime_s(self) -> float:
        """See `System`. This clock counts sleep."""
        return time.perf_counter()

    def after_fork(self, in_child: Callable[[], object], **around: Callable[[], object]) -> None:
        """Do nothing: there is no fork."""

    def user_id(self) -> int:
        """Return 0, which is the `st_uid` of every file."""
        return 0

    def parent_id(self) -> int:
        """Return 0: a process keeps the id of a parent that has ended."""
        return 0

    def descriptors_max(self) -> int | None:
        """Return how many sockets one loop can wait for."""
        return SELECT_SOCKETS_MAX

    def raise_descriptors(self, wanted: int) -> None:
        """Do nothing: the limit is part of Python."""

    def inheriting(self, descriptors: Sequence[int]) -> dict[str, Any]:
        """See `System`. An inherited handle keeps its number."""
        for fd in descriptors:
            os.set_handle_inheritable(fd, True)
        handles = {"handle_list": list(descriptors)}
        return {"startupinfo": subprocess.STARTUPINFO(lpAttributeList=handles)}

    def is_open(self, fd: int) -> bool:
        """See `System`."""
        try:
            SelectPoll(fd).poll(0)
        except OverflowError, ValueError, OSError:
            return False
        return True

    def execute(self, words: Sequence[str], environment: dict[str, str]) -> NoReturn:
        """Run the command as a child, and end with its status. `os.execvpe` would not wait."""
        # Windows itself would prefer the folder of the interpreter, which is not that of the venv.
        program = shutil.which(words[0]) or words[0]
        with subprocess.Popen([program, *words[1:]], env=environment) as child:
            for number in (signal.SIGINT, signal.SIGBREAK):  # The console sends them to both.
                signal.signal(number, signal.SIG_IGN)
        sys.exit(child.returncode)
