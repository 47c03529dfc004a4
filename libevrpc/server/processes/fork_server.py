"""A copy of the process as it was before it had threads, which forks the children of a server.

The parent cannot fork a replacement itself: by then it may run clients or a center, whose locks
and ports the child would inherit. `multiprocessing`'s fork server is a new interpreter, which
would need handlers that can be pickled.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import signal
import socket
import threading
import warnings
from collections.abc import Callable
from functools import partial

import psutil

from libevrpc.clock import monotonic_s
from libevrpc.errors import UsageError
from libevrpc.observe import exporters
from libevrpc.observe.failures import get_logger
from libevrpc.server.processes.forks import exit_now, flush_output

log = get_logger(__name__)

_LOG_THREAD = "libevrpc-log"
"""The thread of `libevrpc.logqueue`, which starts anew in a forked child."""
_MESSAGE_BYTES = 64
_ORPHANS_S = 0.1
"""How often the children of a parent that has ended are looked at."""
_ANSWER_S = 30.0
"""How long a fork, or the end of a killed child, may take: both grow with the memory in use."""


def require_one_thread(processes: int) -> None:
    """Raise UsageError if another thread runs: a child would lack it, but have its locks."""
    others = [
        each.name
        for each in threading.enumerate()
        if each is not threading.current_thread()
        and each.name != _LOG_THREAD
        and not each.name.startswith(exporters.THREAD_PREFIX)
    ]
    if others:
        raise UsageError(
            f"processes = {processes} forks, and other threads run ({', '.join(others[:3])}):"
            " start the server before centers, clients and threads of your own, or start those in"
            " a hook, on_start; a program can have one such server"
        )


class ForkServer:
    """The parent's handle of the fork server. One thread at a time.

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
        self._sock, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._sock.settimeout(_ANSWER_S)
        self._children: dict[int, psutil.Process] = {}
        with theirs:
            self._pid = _fork(partial(_serve, theirs, run_child, release, grace_s), self._sock)

    def fork(self, number: int) -> tuple[int, socket.socket]:
        """Start a child; return its process id and the socket to it.

        Raises:
            ConnectionError: the fork server has ended.
            OSError: the system has no process or descriptor left.
        """
        ours, theirs = socket.socketpair()
        try:
            with theirs:
                pid = self._ask(b"fork %d" % number, theirs.fileno())
            if pid < 0:
                raise OSError(-pid, os.strerror(-pid))
        except OSError:
            ours.close()
            raise
        with contextlib.suppress(psutil.Error):
            self._children[pid] = psutil.Process(pid)
        return pid, ours

    def thread_times(self, pid: int) -> dict[int, float]:
        """Return the processor time of each thread of a child, by its id, if that can be read."""
        with contextlib.suppress(KeyError, psutil.Error):
            return {
                each.id: each.user_time + each.system_time for each in self._children[pid].threads()
            }
        return {}

    def terminate(self, pid: int) -> None:
        """Send SIGTERM to a child."""
        with contextlib.suppress(KeyError, psutil.Error):
            self._children[pid].terminate()

    def end(self, pid: int) -> str:
        """Kill a child unless it has exited; return how it ended. Once for each child.

        Until then the child is not waited for, so no other process can have its id.
        """
        child = self._children.pop(pid, None)
        try:
            status = self._ask(b"end %d" % pid)
        except ConnectionError:
            if child is not None:
                with contextlib.suppress(psutil.Error):  # also if its id is used again
                    child.kill()
            return "unknown status"
        return f"signal {-status}" if status < 0 else f"exit status {status}"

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
                        answer = _fork(partial(run_child, int(number), link), sock)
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


def _fork(run: Callable[[], None], unused: socket.socket) -> int:
    """Call `run` in a new process, which never returns into the program; return its id."""
    flush_output()  # or both processes would write what is buffered
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # about those threads, from 3.12 on
        pid = os.fork()
    if pid:
        return pid
    status = 1
    try:
        unused.close()
        # As `multiprocessing` does since 3.12.4: a child runs only its own exit functions.
        atexit._clear()  # noqa: SLF001
        run()
        atexit._run_exitfuncs()  # noqa: SLF001
        status = 0
    except BaseException:
        log.exception("server process failed pid=%d", os.getpid())
    finally:
        exit_now(status)
