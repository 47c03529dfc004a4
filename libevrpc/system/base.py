"""`System`: what the library needs of an operating system, with the answers that most give."""

import contextlib
import errno
import os
import signal
import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import IO, TYPE_CHECKING, Any, NamedTuple, NoReturn

from libevrpc.system.polling import PollSet, ReadPoll

if TYPE_CHECKING:
    from pathlib import Path

_WAIT_MAX_MS = 86_400_000
_LOCAL_HANDSHAKE_S = 0.1
"""How long `overlaps_listener` waits for a connection. A listener on this machine answers much
sooner, whereas Windows can take two seconds to refuse."""


class Keepalive(NamedTuple):
    """When TCP probes an idle connection, how often, and how many probes may go unanswered."""

    idle_s: int
    interval_s: int
    probes: int

    @property
    def timeout_s(self) -> int:
        """The time after which a peer that has vanished is noticed."""
        return self.idle_s + self.probes * self.interval_s


class Sockets(ABC):
    """Sockets, pipes and waiting for them.

    Attributes:
        has_unix_sockets: addresses may be paths.
        unix_family: `socket.AF_UNIX`; without such sockets, a number that no socket has.
        connect_pending: what `connect_ex` returns while a socket that does not block connects.
        shares_ports: several sockets can listen on one port; see `share_port`.
        tunes_zeromq: ZeroMQ's connections may have TCP's keepalive and time limit.
        read_pipe, write_pipe, close_pipe: as `os.read`, `os.write` and `os.close`, for the
            descriptors of `open_pipe` and `open_flag`.
    """

    has_unix_sockets = True
    unix_family: socket.AddressFamily
    connect_pending = errno.EINPROGRESS
    shares_ports = True
    tunes_zeromq = True
    read_pipe: Callable[[int, int], bytes] = staticmethod(os.read)
    write_pipe: Callable[[int, bytes], int] = staticmethod(os.write)
    close_pipe: Callable[[int], None] = staticmethod(os.close)

    @abstractmethod
    def new_poll_set(self) -> PollSet:
        """Return an empty set for an event loop."""

    @abstractmethod
    def poll_readable(self, *descriptors: int) -> ReadPoll:
        """Return an object that waits until one of these sockets or pipes is readable."""

    @abstractmethod
    def open_pipe(self) -> tuple[int, int]:
        """Return the read end and the write end of a pipe that can be polled. Neither blocks."""

    def open_flag(self) -> tuple[int, int]:
        """Return a pipe for a few integers of eight bytes. Its ends may be the same descriptor."""
        return self.open_pipe()

    def nameless_file(self) -> IO[bytes]:
        """Return an empty file without a buffer, which is deleted when it is closed."""
        import tempfile

        return tempfile.TemporaryFile(buffering=0)

    def pipe_writer_with_gil(self) -> Callable[[int, bytes], object]:
        """Return a `write_pipe` for a pipe that has room. If possible, it keeps the GIL."""
        return self.write_pipe

    @abstractmethod
    def keep_alive(self, sock: socket.socket, keepalive: Keepalive) -> None:
        """Have TCP find a peer that has vanished."""

    def wait_for_closed_window(self, sock: socket.socket) -> None:
        """Let a peer take no bytes for any time, if `keep_alive` has limited that."""
        return

    def set_option(self, sock: socket.socket, level: int, option: int, value: int | bytes) -> None:
        """Set an option of a socket whose connection may have ended."""
        sock.setsockopt(level, option, value)

    @abstractmethod
    def reset_at_close(self, sock: socket.socket, resets: bool) -> None:
        """Set whether closing a socket resets its connection."""

    @abstractmethod
    def send_parts(self, sock: socket.socket, parts: Sequence[Any]) -> int:
        """Send several buffers as one; return how many bytes the kernel has taken."""

    @abstractmethod
    def unacknowledged_bytes(self, sock: socket.socket) -> int:
        """Return how many sent bytes the kernel still keeps, as far as it reports them."""

    def prepare_connect(self, sock: socket.socket, address: Any) -> Any:
        """Prepare a socket to connect as it would on Linux; return the address for `connect`."""
        return address

    @abstractmethod
    def allow_rebind(self, sock: socket.socket) -> None:
        """Let a socket bind a port that only ended connections still have."""

    def overlaps_listener(self, sock: socket.socket, address: Any) -> bool:
        """Return True if `bind` could succeed although another socket listens at this address.

        macOS and Windows let `0.0.0.0` and `127.0.0.1` have the same port, and the narrower address
        then gets the connections (Stevens, UNIX Network Programming, 7.5; Microsoft, "Using
        SO_REUSEADDR and SO_EXCLUSIVEADDRUSE"). Only a connection shows the other socket.
        """
        loopback = {"0.0.0.0": "127.0.0.1", "::": "::1"}
        targets = [(sock.family, (loopback.get(address[0], address[0]), *address[1:]))]
        if address[0] == "::" and not sock.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY):
            targets.append((socket.AF_INET, ("127.0.0.1", address[1])))
        for family, target in targets:
            with contextlib.suppress(OSError), socket.socket(family) as probe:
                probe.settimeout(_LOCAL_HANDSHAKE_S)
                # Only a local address can be bound, so the probe never reaches another machine.
                probe.bind((target[0], 0, *target[2:]))
                probe.connect(self.prepare_connect(probe, target))
                if probe.getsockname() != probe.getpeername():  # TCP can connect to itself.
                    return True
        return False

    def share_port(self, sock: socket.socket) -> None:
        """Let other sockets listen on the same port. Only with `shares_ports`."""
        sock.setsockopt(socket.SOL_SOCKET, vars(socket)["SO_REUSEPORT"], 1)

    def ignore_new_connections(self, sock: socket.socket) -> bool:
        """Let no further handshake begin at a listening socket; return False if that fails."""
        return False

    def error_number(self, number: int) -> int:
        """Return the `RpcError.errno` for an error number of a socket."""
        return number

    def error_text(self, number: int) -> str:
        """Return the description of an error number of a socket."""
        return os.strerror(number)


class Files(ABC):
    """Files, their locks and their durability.

    Attributes:
        has_file_modes: a file's mode shows who may read it.
        binary_flag, nonblocking_flag: for `os.open`; 0 where the system needs none.
        sync_access: the least access for `os.open` with which `sync_file` works.
        pipe_write_bytes: a write of up to this size is not mixed with those of other processes.
    """

    has_file_modes = True
    binary_flag = 0
    nonblocking_flag = 0
    sync_access = os.O_RDONLY
    pipe_write_bytes = 512  # _POSIX_PIPE_BUF

    @abstractmethod
    def lock_file(self, fd: int, *, wait: bool) -> None:
        """Lock a file until this descriptor is closed.

        Raises:
            BlockingIOError: another descriptor has the lock, and `wait` is False.
        """

    @abstractmethod
    def sync_file(self, fd: int) -> None:
        """Make the content of a file outlast a loss of power."""

    @abstractmethod
    def sync_folder(self, folder: Path) -> None:
        """Make the list of files in a folder outlast a loss of power."""

    def replace_file(self, source: Path, target: Path) -> None:
        """Rename a closed file over another one, atomically."""
        source.replace(target)

    def set_owner(self, fd: int, user: int, group: int) -> bool:
        """Give an open file to a user and a group; return False if either is refused."""
        return True

    def is_on_read_only_mount(self, fd: int) -> bool:
        """Return True if the mode of an open file cannot be changed for this reason."""
        return False

    def path_of_url(self, path: str) -> str:
        """Return the file that the path of a `file:` URL stands for."""
        return path

    @contextlib.contextmanager
    def private_file(self, content: bytes) -> Iterator[str]:
        """Yield a path at which only this user can read `content`, until the block ends."""
        import tempfile

        with tempfile.TemporaryDirectory(prefix="libevrpc-") as folder:
            path = os.path.join(folder, "private")
            with open(path, "wb") as file:
                file.write(content)
            yield path


class System(Sockets, Files):
    """An operating system: its sockets, its files and its processes. Thread-safe.

    Attributes:
        is_linux: it has epoll and futexes, and forks safely. The data plane, several processes and
            reading on an asyncio loop need that.
        has_signals: another process can send a signal that a handler gets.
        stop_signals: those that ask a program to stop.
    """

    is_linux = False
    has_signals = True
    stop_signals: tuple[signal.Signals, ...] = signal.SIGTERM, signal.SIGINT

    @abstractmethod
    def boottime_s(self) -> float:
        """See `clock.boottime_s`."""

    @abstractmethod
    def after_fork(self, in_child: Callable[[], object], **around: Callable[[], object]) -> None:
        """Call a function in each child that this process forks from now on.

        Args:
            around: `before` and `after_in_parent` of `os.register_at_fork`.
        """

    @abstractmethod
    def user_id(self) -> int:
        """Return the `st_uid` of the files that this process makes."""

    @abstractmethod
    def parent_id(self) -> int:
        """Return a number that changes at the end of the parent process, if the system has one."""

    @abstractmethod
    def descriptors_max(self) -> int | None:
        """Return how many sockets this process can have at once; None if there is no limit."""

    @abstractmethod
    def raise_descriptors(self, wanted: int) -> None:
        """Raise `descriptors_max` as far towards `wanted` as the system allows."""

    def count_thread_waits(self) -> int:
        """Return how often this thread has given up its processor; 0 if that is not counted."""
        return 0

    def find_mallopt(self) -> Callable[[int, int], int] | None:
        """Return mallopt(3), if the C library has it."""
        return None

    def allocate_and_free(self, size: int) -> None:
        """Pass one untouched block through malloc(3) and free(3), where they adapt to its size."""
        return

    @abstractmethod
    def inheriting(self, descriptors: Sequence[int]) -> dict[str, Any]:
        """Return the arguments of `subprocess.Popen` by which a child gets these pipe ends."""

    @abstractmethod
    def is_open(self, fd: int) -> bool:
        """Return True if this process has such a descriptor as `inheriting` passes on."""

    def call_when_closed(self, fd: int, callback: Callable[[], object]) -> None:
        """Call `callback` once the write end of a pipe is closed. Main thread only."""

        def watch() -> None:
            closed = self.poll_readable(fd)
            while not closed.poll(_WAIT_MAX_MS):
                continue
            callback()

        threading.Thread(target=watch, name="libevrpc-parent", daemon=True).start()

    @contextlib.contextmanager
    def claiming(self, name: str) -> Iterator[None]:
        """Hold a name on this machine until the block or the process ends.

        Raises:
            BlockingIOError: another process holds it.
            OSError: it cannot be held.
        """
        import tempfile

        fd = os.open(os.path.join(tempfile.gettempdir(), name), os.O_RDWR | os.O_CREAT, 0o600)
        try:
            self.lock_file(fd, wait=False)
            yield
        finally:
            os.close(fd)

    @abstractmethod
    def execute(self, words: Sequence[str], environment: dict[str, str]) -> NoReturn:
        """Run a command in place of this program. Main thread only.

        Raises:
            OSError: it cannot be started.
        """
