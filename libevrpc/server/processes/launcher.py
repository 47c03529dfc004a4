"""`Launcher`: what the parent needs of each way to start its children."""

import contextlib
import socket
from abc import ABC, abstractmethod

import psutil


class Launcher(ABC):
    """Starts and ends child processes. One thread at a time.

    Attributes:
        children: those that `end` has not been called for, by their process ids.
        loads_new_code: a new child imports the program anew.
    """

    loads_new_code = False

    def __init__(self) -> None:
        self.children: dict[int, psutil.Process] = {}

    def start(self, number: int) -> tuple[int, socket.socket]:
        """Start a child; return its process id and the socket to it.

        Raises:
            ConnectionError: no child can be started any more.
            OSError: the system has no process or descriptor left.
        """
        ours, theirs = socket.socketpair()
        try:
            with theirs:
                pid = self.create(number, theirs)
        except OSError:
            ours.close()
            raise
        with contextlib.suppress(psutil.Error):
            self.children[pid] = psutil.Process(pid)
        return pid, ours

    def thread_times(self, pid: int) -> dict[int, float]:
        """Return the processor time of each thread of a child, by its id, if that can be read."""
        with contextlib.suppress(KeyError, psutil.Error):
            threads = self.children[pid].threads()
            return {each.id: each.user_time + each.system_time for each in threads}
        return {}

    def terminate(self, pid: int) -> None:
        """Send SIGTERM to a child."""
        with contextlib.suppress(KeyError, psutil.Error):
            self.children[pid].terminate()

    def end(self, pid: int) -> str:
        """Kill a child unless it has exited; return how it ended. Once for each child.

        Until then the child is not waited for, so no other process can have its id.
        """
        child = self.children.pop(pid, None)
        try:
            status = self.reap(pid)
        except ConnectionError:
            if child is not None:
                with contextlib.suppress(psutil.Error):  # also if its id is used again
                    child.kill()
            return "unknown status"
        return f"signal {-status}" if status < 0 else f"exit status {status}"

    @abstractmethod
    def create(self, number: int, link: socket.socket) -> int:
        """Make the process of `start`, with its end of the socket; return its id."""

    @abstractmethod
    def reap(self, pid: int) -> int:
        """Kill a child and wait for it; return its status as `subprocess` reports one."""

    @abstractmethod
    def release(self) -> None:
        """Close what is held for further children: none will follow."""

    @abstractmethod
    def close(self) -> None:
        """Free the rest, once all children have ended."""

    @abstractmethod
    def abandon(self) -> None:
        """Close the descriptors only: in a process that the program has forked."""
