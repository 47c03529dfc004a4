"""Starts each child as a new interpreter, with the parent's own command line."""

import contextlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
from dataclasses import asdict, dataclass, field, replace

import psutil

from libevrpc.net.addresses import parse_endpoint
from libevrpc.server.dispatch_thread import SharedPort
from libevrpc.server.processes.launcher import Launcher

_VARIABLE = "_LIBEVRPC_CHILD"
_HELD_SIGNALS = (signal.SIGINT, signal.SIGHUP)
"""A terminal sends these to all processes. They stay blocked until a child has its handlers."""


PARENT_SETTINGS = (
    "listen",
    "processes",
    "advertise",
    "registry",
    "reuse_port",
    "probe_listen",
    "drain_s",
    "process_timeout_s",
)
"""The parent acts by these settings, so a child must not have other values."""


def open_descriptors() -> set[int]:
    """Return the descriptors of this process."""
    listed = map(int, os.listdir("/proc/self/fd"))
    return {each for each in listed if os.path.lexists(f"/proc/self/fd/{each}")}


def _child_ids() -> set[int]:
    return {each.pid for each in psutil.Process().children()}


def _logical_folder() -> str:
    """Return the working folder as the shell has named it, with its links, like `pwd -L` (POSIX).

    A deploy that points such a link at a new release thereby chooses the code of later children.
    """
    named = os.environ.get("PWD", "")
    with contextlib.suppress(OSError):
        if os.path.isabs(named) and os.path.samefile(named, os.curdir):
            return named
    return os.getcwd()


@dataclass(frozen=True, slots=True)
class Command:
    """How this program was started. Make it before the service is imported, which may change it.

    Attributes:
        descriptors, children, cores: those that the process had from its start.
    """

    words: list[str] = field(default_factory=lambda: [sys.executable, *sys.orig_argv[1:]])
    folder: str = field(default_factory=_logical_folder)
    environment: dict[str, str] = field(default_factory=lambda: dict(os.environ))
    descriptors: set[int] = field(default_factory=open_descriptors)
    children: set[int] = field(default_factory=_child_ids)
    cores: set[int] = field(default_factory=lambda: os.sched_getaffinity(0))


@dataclass(frozen=True, slots=True)
class Inheritance:
    """What a spawned child gets from its parent.

    Attributes:
        settings: the parent's values of `PARENT_SETTINGS`, each as its `repr`.
        sockets: the descriptor and the endpoint of each shared socket.
        grace_s: how long the child may outlive its parent.
        number: of the child, from 1.
        link_fd: its socket to the parent.
    """

    settings: dict[str, str]
    sockets: list[tuple[int, str]]
    table_fd: int
    grace_s: float
    number: int = 0
    link_fd: int = -1

    def link(self) -> socket.socket:
        """Return a socket to the parent.

        `link_fd` itself stays open until the process has ended, which the parent waits for.
        """
        return socket.socket(fileno=os.dup(self.link_fd))

    def shared_port(self, processes: int) -> SharedPort:
        """Return the shared sockets and memory, which then own their descriptors. Once."""
        sockets = []
        while self.sockets:
            descriptor, address = self.sockets.pop(0)
            sock = socket.socket(fileno=descriptor)
            sock.setblocking(False)
            sockets.append((sock, parse_endpoint(address, listening=True)))
        return SharedPort(sockets, processes, self.table_fd)


class Spawner(Launcher):
    """Spawns the children, and keeps the shared sockets open for later ones; see `Launcher`."""

    loads_new_code = True

    def __init__(self, command: Command, inheritance: Inheritance, common: SharedPort) -> None:
        super().__init__()
        self._command = command
        self._inheritance = inheritance
        self._sockets = [sock.dup() for sock, _ in common.sockets]
        self._table_fd = os.dup(inheritance.table_fd)
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    def create(self, number: int, link: socket.socket) -> int:
        """See `Launcher`."""
        descriptors = [sock.fileno() for sock in self._sockets]
        addresses = [address for _, address in self._inheritance.sockets]
        inheritance = replace(
            self._inheritance,
            sockets=list(zip(descriptors, addresses, strict=True)),
            table_fd=self._table_fd,
            number=number,
            link_fd=link.fileno(),
        )
        command = self._command
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _HELD_SIGNALS)
        try:
            process = subprocess.Popen(
                command.words,
                cwd=command.folder,
                env=command.environment | {_VARIABLE: json.dumps(asdict(inheritance))},
                pass_fds=[*descriptors, self._table_fd, link.fileno()],
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        self._processes[process.pid] = process
        return process.pid

    def reap(self, pid: int) -> int:
        """See `Launcher`."""
        process = self._processes.pop(pid)
        process.kill()
        return process.wait()

    def release(self) -> None:
        """See `Launcher`."""
        while self._sockets:
            self._sockets.pop().close()

    def close(self) -> None:
        """See `Launcher`."""
        self.release()
        if self._table_fd >= 0:
            os.close(self._table_fd)
            self._table_fd = -1

    def abandon(self) -> None:
        """See `Launcher`."""
        self.close()


def take_inheritance() -> Inheritance | None:
    """Return what the parent has passed, if this process is a spawned child. Once."""
    if (text := os.environ.pop(_VARIABLE, None)) is None:
        return None
    inheritance = Inheritance(**json.loads(text))
    own = [inheritance.link_fd, inheritance.table_fd]
    for descriptor in (*own, *(each for each, _ in inheritance.sockets)):
        os.set_inheritable(descriptor, False)

    def close_in_child() -> None:
        # The processes of a pool would keep the port open, and hide the end of this process.
        while own:
            os.close(own.pop())
        while inheritance.sockets:
            os.close(inheritance.sockets.pop()[0])

    os.register_at_fork(after_in_child=close_in_child)
    return inheritance


def accept_signals() -> None:
    """Unblock the signals that were held for a spawned child, which now has its handlers."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _HELD_SIGNALS)


def end_with_parent(inheritance: Inheritance) -> None:
    """Stop this process once its parent has ended, and kill it after the grace.

    While it imports the service or runs start hooks, the main thread does not read the socket.
    """

    def watch() -> None:
        closed = select.poll()
        closed.register(inheritance.link_fd, select.POLLHUP)
        closed.poll()
        signal.pthread_kill(main_thread, signal.SIGTERM)
        threading.Event().wait(inheritance.grace_s)
        os.kill(os.getpid(), signal.SIGKILL)

    main_thread = threading.get_ident()
    threading.Thread(target=watch, name="libevrpc-parent", daemon=True).start()
