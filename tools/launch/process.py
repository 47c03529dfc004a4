"""Start, freeze, continue and end a process, and find free ports for it."""

import atexit
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from ipaddress import IPv4Address
from pathlib import Path
from typing import IO, Self

import psutil

__all__ = [
    "HOST",
    "Process",
    "ServiceError",
    "closed_address",
    "closed_port",
    "free_ports",
    "keep_compiled",
    "wait_until",
]

ROOT = Path(__file__).resolve().parent.parent.parent
PORTS = range(15000, 32000)
"""Below those that the system gives to outgoing connections: a port stays a process's own
between a kill and the restart."""
HOST = str(IPv4Address("127.128.0.0") + os.getpid())
"""A loopback address of this process alone."""
CLOSED_HOST = IPv4Address("127.64.0.1")
"""The address of the first invented server; the others have those after it."""
_not_given: list[int] = []
"""Ports that `free_ports` has not yet given, in any order."""
FOREIGN_SETTINGS = ("ETCD_", "ETCDCTL_", "ZK_", "ZOO_")
"""Environment variables that would reconfigure a service unnoticed."""
WAIT_S = 20.0
"""Longest wait for what must happen."""
LOOK_S, LOOK_MAX_S = 0.005, 0.04
LOG_LINES_SHOWN = 30


class ServiceError(Exception):
    """A process did not behave as expected; the text ends with its log."""


def wait_until(
    holds: Callable[[], object],
    within_s: float = WAIT_S,
    what: str | Callable[[], str] = "",
    *,
    timed: bool = False,
) -> None:
    """Wait until `holds` returns true, checked every few milliseconds.

    The pauses grow to a tenth of the time waited, because checks take CPU time from the processes
    that are awaited. They stay short in a wait that is `timed` for a measurement.

    Raises:
        ServiceError: it did not within `within_s`; the text ends with `what`, or what that returns.
    """
    began_s = time.monotonic()
    while not holds():
        if (waited_s := time.monotonic() - began_s) > within_s:
            text = what if isinstance(what, str) else what()
            raise ServiceError(f"did not happen within {within_s:g} s: {text}")
        time.sleep(LOOK_S if timed else min(max(LOOK_S, waited_s / 10), LOOK_MAX_S))


def free_ports(count: int, host: str = "127.0.0.1") -> list[int]:
    """Return different free TCP ports of `host`. One thread.

    No port is returned twice before all were used: its user may not be listening at the moment.

    Raises:
        ServiceError: there are not so many.
    """
    found: list[int] = []
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for _ in PORTS:
        if len(found) == count:
            return found
        if not _not_given:
            _not_given.extend(shuffled_share())
        port = _not_given.pop()
        with socket.socket(family) as sock, suppress(OSError):
            if sys.platform == "linux":  # Elsewhere it can bind a port that is in use.
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind((host, port))
            found.append(port)
    raise ServiceError(f"fewer than {count} free ports in {PORTS}")


@cache
def closed_port() -> int:
    """Return a TCP port that refuses connections at all loopback addresses while this process runs.

    It is bound and does not listen, so that no other program can listen there either.
    """
    held = socket.socket()
    atexit.register(held.close)
    held.bind(("", 0))
    return int(held.getsockname()[1])


def closed_address(number: int) -> str:
    """Return a loopback address that refuses connections."""
    return f"{CLOSED_HOST + number}:{closed_port()}"


def shuffled_share() -> list[int]:
    """Return this process's range of ports; each pytest worker has its own."""
    number = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    count = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    mine = PORTS[number % count :: count]
    return random.SystemRandom().sample(mine, len(mine))


def keep_compiled(folder: Path) -> None:
    """Keep the compiled files of programs that are started later below `folder`.

    Only where the environment forbids compiled files: each start would compile everything again.
    """
    if os.environ.pop("PYTHONDONTWRITEBYTECODE", ""):
        os.environ["PYTHONPYCACHEPREFIX"] = str(folder)


def _guard() -> list[str]:
    """Return the command that has the kernel kill a program with its parent, if there is one."""
    setpriv = shutil.which("setpriv")  # of util-linux
    return [setpriv, "--pdeathsig", "KILL"] if setpriv else []


class Process:
    """A program that can be killed, frozen and started again. One thread.

    On Linux, the kernel kills it when the thread that started it ends, also after a SIGKILL.

    Args:
        words: command line.
        log: where its standard error is appended, its output too unless `piped`.
        environment: variables to add to the inherited ones.
        around: a command to run it with, such as one that enters a network namespace.
        piped: its standard input and output are pipes.

    Attributes:
        frozen: it was sent SIGSTOP last.
        stdin, stdout: the pipes, while it runs.
    """

    def __init__(
        self,
        words: Sequence[str],
        log: Path,
        environment: Mapping[str, str] = {},
        *,
        around: Sequence[str] = (),
        piped: bool = True,
    ) -> None:
        self.name = log.stem
        self.log = log
        self.frozen = False
        self._words = [*_guard(), *around, *words]
        paths = str(ROOT), str(ROOT / "tools"), os.environ.get("PYTHONPATH")
        self._environment = {"PYTHONPATH": os.pathsep.join(filter(None, paths)), **environment}
        self._piped = piped
        self._child: subprocess.Popen[bytes] | None = None

    @property
    def child(self) -> subprocess.Popen[bytes]:
        """The child.

        Raises:
            ServiceError: it does not run.
        """
        if self._child is None:
            raise ServiceError(f"{self.name} does not run")
        return self._child

    @property
    def pid(self) -> int:
        """Its process id; see `child`."""
        return self.child.pid

    @property
    def stdin(self) -> IO[bytes]:
        """Its standard input."""
        assert self.child.stdin is not None
        return self.child.stdin

    @property
    def stdout(self) -> IO[bytes]:
        """Its standard output."""
        assert self.child.stdout is not None
        return self.child.stdout

    @property
    def alive(self) -> bool:
        """Whether it runs, frozen or not."""
        return self._child is not None and self._child.poll() is None

    @property
    def ended(self) -> bool:
        """Whether it has ended without a call of `wait`."""
        return self._child is not None and self._child.poll() is not None

    # -- life ---------------------------------------------------------------------------

    def start(self) -> Self:
        """Start it; do not wait until it answers."""
        if self.alive:
            raise ServiceError(f"{self.name} runs already")
        self.frozen = False
        inherited = {k: v for k, v in os.environ.items() if not k.startswith(FOREIGN_SETTINGS)}
        with self.log.open("ab") as log:
            self._child = subprocess.Popen(
                self._words,
                cwd=ROOT,
                env={**inherited, **self._environment},
                stdin=subprocess.PIPE if self._piped else subprocess.DEVNULL,
                stdout=subprocess.PIPE if self._piped else log,
                stderr=log,
                # Only the parent gets Ctrl-C; it then ends its children. Each system has its way.
                start_new_session=True,
                creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),
            )
        return self

    def first_line(self) -> str:
        """Wait for the first line that it prints.

        Raises:
            ServiceError: it has ended without one.
        """
        line = self.stdout.readline().decode().strip()
        if not line:
            self.kill()
            raise ServiceError(f"{self.name} ended at its start\n{self.log_tail()}")
        return line

    def signal(self, number: signal.Signals) -> float:
        """Send a signal; returns the moment (monotonic)."""
        sent_s = time.monotonic()
        self.child.send_signal(number)
        return sent_s

    def freeze(self) -> float:
        """Send SIGSTOP: connections stay open, nothing answers; returns the moment."""
        self.frozen = True
        return self.signal(signal.Signals["SIGSTOP"])  # Windows lacks the name.

    def thaw(self) -> None:
        """Send SIGCONT."""
        self.signal(signal.Signals["SIGCONT"])
        self.frozen = False

    def wait(self, timeout_s: float = WAIT_S) -> int:
        """Wait for the end; returns the exit status.

        Raises:
            ServiceError: it does not end in time.
        """
        child = self.child
        try:
            status = child.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise ServiceError(f"{self.name} did not end\n{self.log_tail()}") from None
        self._child = None
        self.frozen = False
        for pipe in filter(None, (child.stdin, child.stdout)):
            with suppress(BrokenPipeError):  # unflushed input of a process that has ended
                pipe.close()
        return status

    def begin_kill(self) -> float:
        """Send SIGKILL, without waiting for its end; return the time of the signal."""
        sent_s = time.monotonic()
        self.child.kill()
        return sent_s

    def kill(self) -> float:
        """Send SIGKILL if it runs, and wait for its end; return the time of the signal."""
        if self._child is None:
            return time.monotonic()
        sent_s = self.begin_kill()
        self.wait()
        return sent_s

    def ask_to_end(self) -> bool:
        """Send SIGTERM, also to a frozen one, or Ctrl-Break on Windows; `end` waits.

        Returns:
            False if that cannot be sent, as on Windows without a console.
        """
        if self._child is None:
            return True
        if sys.platform == "win32":
            try:
                self._child.send_signal(signal.CTRL_BREAK_EVENT)
            except OSError:
                return False
        else:
            self._child.terminate()
            self._child.send_signal(signal.SIGCONT)
        return True

    def end(self) -> None:
        """End it with SIGTERM if it runs.

        Raises:
            ServiceError: it had to be killed.
        """
        if not self.ask_to_end():
            self.kill()
        if self._child is not None:
            try:
                self.wait()
            except ServiceError:
                self.kill()
                raise

    # -- questions ----------------------------------------------------------------------

    def memory_bytes(self) -> int:
        """Return its resident memory."""
        return int(psutil.Process(self.pid).memory_info().rss)

    def processor_s(self) -> float:
        """Return the processor time it has used, in user and kernel mode."""
        times = psutil.Process(self.pid).cpu_times()
        return float(times.user + times.system)

    def log_tail(self) -> str:
        """Return the last lines of its log, under its name."""
        lines = self.log.read_text(errors="replace").splitlines() if self.log.exists() else []
        return "\n".join([f"--- {self.name}", *lines[-LOG_LINES_SHOWN:]])
