"""A copy of the process as it was before it had threads, which forks the children of a server.

The parent cannot fork a replacement itself: by then it may run clients or a center, whose locks
and ports the child would inherit. `multiprocessing`'s fork server is a new interpreter, which
would need handlers that can be pickled.
"""

import contextlib
import os
import signal
import socket
import threading
from collections.abc import Callable
from functools import partial
from typing import NoReturn

from libevrpc.clock import monotonic_s
from libevrpc.observe.failures import get_logger
from libevrpc.server.processes import child_exit
from libevrpc.server.processes.descriptors import separate_files
from libevrpc.server.processes.forks import exit_now, fork_quietly
from libevrpc.server.processes.launcher import Launcher

log = get_logger(__name__)

_MESSAGE_BYTES = 64
_ORPHANS_S = 0.1
"""How often the children of a parent that has ended are looked at."""
_ANSWER_S = 30.0
"""How long a fork, or the end of a killed child, may take: both grow with the memory in use."""


class ForkServer(Launcher):
    """The parent's handle of the fork server; see `Launcher`. It forks when it is made.

    Args:
        run_child: runs in each child, with the child's number and its socket to the parent.
        release: runs in the fork server when it will fork no more.
        grace_s: how long children may outlive their parent, until they are killed.
    """

    def __init__(
        self,
        run_child: Callable[[int, socket.socket], None],
        release: Callable[[], None],
        grace_s: float,
    ) -> None:
        super().__init__()
        self._sock, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._sock.settimeout(_ANSWER_S)
        child_exit.before_fork()
        with theirs:
            serve = partial(_serve, theirs, run_child, release, grace_s)
            self._pid = _fork(serve, self._sock, exit_now)
        child_exit.after_fork_in_parent()

    def create(self, number: int, link: socket.socket) -> int:
        """See `Launcher`."""
        pid = self._ask(b"fork %d" % number, link.fileno())
        if pid < 0:
            raise OSError(-pid, os.strerror(-pid))
        return pid

    def reap(self, pid: int) -> int:
        """See `Launcher`."""
        return self._ask(b"end %d" % pid)

    def release(self) -> None:
        """Let the fork server close what it holds for further children."""
        with contextlib.suppress(ConnectionError):
            self._ask(b"release 0")

    def close(self) -> None:
        """End the fork server, once all children have ended."""
        self._sock.close()
        with contextlib.suppress(ChildProcessError):  # the program waits for children itself
            if not os.waitpid(self._pid, os.WNOHANG)[0]:
                os.kill(self._pid, signal.SIGKILL)
                os.waitpid(self._pid, 0)

    def abandon(self) -> None:
        """Close the descriptor only: in a child that the program has forked."""
        self._sock.close()

    def _ask(self, request: bytes, *descriptors: int) -> int:
        try:
            socket.send_fds(self._sock, [request], descriptors)
            return int(self._sock.recv(_MESSAGE_BYTES))
        except (OSError, ValueError) as exc:
            self._sock.close()  # a late answer would be taken for that to the next request
            raise ConnectionError("the fork server has ended or does not answer") from exc


def _serve(
    sock: socket.socket,
    run_child: Callable[[int, socket.socket], None],
    release: Callable[[], None],
    grace_s: float,
) -> None:
    """Answer the parent until it has ended; then let the children drain and end."""
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    # Terminals and systemd signal the whole group; the parent decides. Not SIG_IGN: programs that
    # handlers start would inherit that.
    for each in (signal.SIGINT, signal.SIGTERM):
        signal.signal(each, lambda *_: None)
    if signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:
        signal.signal(signal.SIGHUP, lambda *_: None)
    sock.settimeout(None)
    children: set[int] = set()
    with contextlib.suppress(ConnectionError):
        while (received := socket.recv_fds(sock, _MESSAGE_BYTES, 1))[0]:
            command, number = received[0].split()
            answer = 0
            if command == b"fork":
                with socket.socket(fileno=received[1][0]) as link:
                    link.set_inheritable(False)
                    try:
                        run = partial(run_child, int(number), link)
                        answer = _fork(run, sock, child_exit.exit_forked)
                        children.add(answer)
                    except OSError as exc:
                        answer = -(exc.errno or 1)
            elif command == b"end":
                os.kill(int(number), signal.SIGKILL)
                answer = os.waitstatus_to_exitcode(os.waitpid(int(number), 0)[1])
                children.discard(int(number))
            else:
                release()
            sock.send(b"%d" % answer)
    release()
    until_s = monotonic_s() + grace_s
    pause = threading.Event()
    while children := {pid for pid in children if not os.waitpid(pid, os.WNOHANG)[0]}:
        for pid in children:  # a child in its start hooks does not see that its parent has ended
            os.kill(pid, signal.SIGTERM if monotonic_s() < until_s else signal.SIGKILL)
        pause.wait(_ORPHANS_S)


def _fork(run: Callable[[], None], unused: socket.socket, end: Callable[[int], NoReturn]) -> int:
    """Call `run` and then `end` in a new process, which never returns; return its id."""
    if pid := fork_quietly():
        return pid
    status = 1
    try:
        unused.close()
        child_exit.disown_parent()
        separate_files()
        run()
        status = 0
    except BaseException:
        log.exception("server process failed pid=%d", os.getpid())
    finally:
        end(status)
