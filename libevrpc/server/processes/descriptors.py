"""Keeps forked processes from sharing a connection, a database file or the offset of a file.

After fork(2), a descriptor is the same connection in each process, so whichever reads first gets
the answer. It also has one offset for all of them. Only the kernel's facts decide here, because
any library may have opened it.
"""

import contextlib
import fcntl
import io
import logging
import os
import select
import shutil
import socket
import stat
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import psutil

from libevrpc import inherited
from libevrpc.server.processes.heap import instances
from libevrpc.server.processes.spawner import open_descriptors

_STDERR = 2
_STREAMS = (socket.SOCK_STREAM, socket.SOCK_SEQPACKET)


def unsafe_to_share() -> list[str]:
    """Describe each connection and file of the program that two processes must not use."""
    harmless = {*_of_logs(), *_of_debugger()}
    own = {fd: status for fd, status in _own_descriptors() if fd not in harmless}
    found = [*_connections([fd for fd in own if stat.S_ISSOCK(own[fd].st_mode)])]
    found += _piped_children({each.st_ino for each in own.values() if stat.S_ISFIFO(each.st_mode)})
    for fd, flags, _ in _readable_files():
        path = f"/proc/self/fd/{fd}"
        if fd in own and not (_can_separate(path, flags) or _is_lock(fd, own[fd])):
            found.append(f"the file {os.readlink(path)}")
    return list(dict.fromkeys(found))


def separate_files() -> None:
    """Give this new process its own offset in each file that it may read.

    A temporary file that has no name is copied, as the memory is.
    """
    for fd, flags, offset in _readable_files():
        path = f"/proc/self/fd/{fd}"
        if _can_separate(path, flags):
            with contextlib.ExitStack() as stack:
                if _writes_in_place(flags):
                    copy = stack.enter_context(tempfile.NamedTemporaryFile())
                    path = shutil.copyfile(path, copy.name)
                new = os.open(path, flags & (os.O_ACCMODE | os.O_APPEND | os.O_DIRECT))
            os.lseek(new, offset, os.SEEK_SET)
            os.dup2(new, fd, os.get_inheritable(fd))
            os.close(new)


def _own_descriptors() -> Iterator[tuple[int, os.stat_result]]:
    """Yield all but the standard streams and what was inherited, and the duplicates of those."""
    given = set(inherited.FILES)
    for fd in sorted(open_descriptors()):
        with contextlib.suppress(OSError):  # The thread of the probes has closed it.
            status = os.fstat(fd)
            if fd <= _STDERR:
                given.add((status.st_dev, status.st_ino))
            elif (status.st_dev, status.st_ino) not in given:
                yield fd, status


def _of_logs() -> Iterator[int]:
    """Yield the files and plain sockets of logging's handlers, which only write whole records."""
    for handler in instances(lambda kind: logging.Handler in kind.__mro__):
        for each in vars(handler).values():
            if type(each) in (socket.socket, io.TextIOWrapper):
                with contextlib.suppress(OSError, ValueError):  # It is closed, or in memory.
                    yield each.fileno()


def _of_debugger() -> Iterator[int]:
    """Yield the descriptor on which a debugger's thread waits for commands. No child has it."""
    if sys.monitoring.get_tool(sys.monitoring.DEBUGGER_ID):
        for task in Path("/proc/self/task").iterdir():
            with contextlib.suppress(OSError, IndexError):  # The thread runs, or has ended.
                if int(task.name) != threading.get_native_id():
                    # The second field is the call's first argument; see proc_pid_syscall(5).
                    yield int((task / "syscall").read_text().split()[1], 16)


def _connections(descriptors: list[int]) -> list[str]:
    """Describe the sockets on which a server with an address can answer this process.

    That leaves out datagrams, as of syslog; socket pairs, as of asyncio; streams that cannot be
    read, as of journald; and accepted connections, as of probes.
    """
    listening, connected = set(), []
    for fd in descriptors:
        # Without this flag, the wrapper would apply `socket.setdefaulttimeout` to the descriptor.
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            sock = socket.socket(type=socket.SOCK_NONBLOCK, fileno=fd)
            stack.callback(sock.detach)
            name = sock.getsockname()
            port = name[1] if isinstance(name, tuple) else name
            is_stream = sock.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) in _STREAMS
            (ended := select.poll()).register(fd, select.POLLRDHUP)
            if sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                listening.add(port)
            elif is_stream and (peer := sock.getpeername()) and not ended.poll(0):
                connected.append((port, peer))
    peers = (peer for port, peer in connected if port not in listening)
    return [
        f"a connection to {f'{each[0]} port {each[1]}' if isinstance(each, tuple) else each}"
        for each in peers
    ]


def _piped_children(pipes: set[int]) -> Iterator[str]:
    """Describe the child processes whose input and output are both among these pipes."""
    for child in psutil.Process().children():
        with contextlib.suppress(OSError, psutil.Error):  # It has ended.
            if {os.stat(f"/proc/{child.pid}/fd/{fd}").st_ino for fd in (0, 1)} <= pipes:
                yield f"pipes to and from {child.name()}"


def _readable_files() -> Iterator[tuple[int, int, int]]:
    """Yield the descriptor, flags and offset of each file that is neither a log nor memory.

    Processes that only write lose nothing by one offset, since write(2) moves it atomically. A
    file that is mapped for writing is memory that the program shares on purpose.
    """
    maps = os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines()
    rows = (line.split(maxsplit=5) for line in maps)
    memory = {row[-1] for row in rows if "w" in row[1]}
    for fd, status in _own_descriptors():
        with contextlib.suppress(OSError):  # It has no offset.
            flags = fcntl.fcntl(fd, fcntl.F_GETFL)
            is_read = stat.S_ISREG(status.st_mode) and flags & os.O_ACCMODE != os.O_WRONLY
            if is_read and os.readlink(f"/proc/self/fd/{fd}") not in memory:
                yield fd, flags, os.lseek(fd, 0, os.SEEK_CUR)


def _writes_in_place(flags: int) -> bool:
    return flags & (os.O_ACCMODE | os.O_APPEND) == os.O_RDWR


def _can_separate(path: str, flags: int) -> bool:
    """Return False for a file that may be a database, or that this user cannot open again.

    A database is not safe even with its own offset: a child has its cache, but none of its locks
    (fcntl(2): "Record locks are not inherited by a child created via fork(2)").
    """
    if _writes_in_place(flags) and os.stat(path).st_nlink:
        return False
    return os.access(path, os.R_OK | (os.W_OK if flags & os.O_RDWR else 0), effective_ids=True)


def _is_lock(fd: int, status: os.stat_result) -> bool:
    """Return True for an empty file that is locked, as by a program that must run only once."""
    return not status.st_size and "lock:" in Path(f"/proc/self/fdinfo/{fd}").read_text()
