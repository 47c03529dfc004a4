"""`Service`: the `libevrpc serve` that `libevrpc dev` runs for a target, again after each edit."""

import contextlib
import os
import re
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil

from libevrpc.cli.children import Child
from libevrpc.cli.commands.serve import IMPORTS_FILE, RELOADER_FD
from libevrpc.cli.dev.imports import ImportedFiles
from libevrpc.cli.dev.log import OWN_LABEL, LabelledLog, read_lines
from libevrpc.cli.dev.ports import free_port
from libevrpc.cli.loading import split_target
from libevrpc.clock import monotonic_s
from libevrpc.config.loading import PREFIX
from libevrpc.net.addresses import format_address

_LISTENING = re.compile(r"listening on (\S+?)(?::(\d{1,5}))?")
_FRAME = re.compile(r'  File "([^<].*)", line (\d+)')
"""Of a traceback, or the place of a syntax error."""
_SEARCH_EVERY_S = 1.0
_LAST_LINES_S = 0.5
"""How long the end of a service's output is awaited. Its own children may hold the pipe."""


@dataclass(frozen=True, slots=True)
class Launch:
    """How all services are started.

    Attributes:
        flags: for `libevrpc serve`.
        host: where a service listens, on any free port.
        keeps_port: a restarted service tries its earlier port, so that its pages stay open.
        docs_url: the page `/docs`, with `{}` for the address; empty if there is none.
    """

    flags: Sequence[str]
    environment: Mapping[str, str]
    host: str
    keeps_port: bool
    docs_url: str


class Service:
    """One target, and its present process if it has one.

    Attributes:
        is_listening: the process has printed that.
        last_line: of its output, which names the cause if the command was wrong.
        failure: why its process has ended before it listened; empty if it has not.
        names: the services that it has offered last, or else its label.
    """

    def __init__(
        self, target: str, label: str, launch: Launch, log: LabelledLog, record: Path
    ) -> None:
        self.label = label
        self.is_listening = False
        self.last_line = self.failure = self._place = ""
        self.names: Sequence[str] = [label]
        folder = os.path.dirname(os.path.abspath(split_target(target)[0]))
        self.files = ImportedFiles(record, {os.getcwd(), folder})
        self._target = target
        self._launch = launch
        self._log = log
        self._port = 0
        self._child: Child | None = None
        self._reader: threading.Thread | None = None
        self._descendants: set[psutil.Process] = set()
        self._search_at_s = 0.0

    @property
    def is_running(self) -> bool:
        """True from `start` until `finish`, or until `take_status` has returned a status."""
        return self._child is not None

    @property
    def address(self) -> str:
        """Where it has listened last, or else an address that stands for it."""
        self._port = self._port or free_port(self._launch.host)
        return format_address(self._launch.host, self._port)

    def ports(self) -> set[int]:
        """Return the ports on which it listens. Each of several processes has its own."""
        ports = {self._port}
        if self._child is not None:
            self._find_descendants(self._child)
        for each in self._descendants:
            with contextlib.suppress(psutil.Error):
                sockets = each.net_connections("tcp")
                ports |= {e.laddr.port for e in sockets if e.status == psutil.CONN_LISTEN}
        return ports

    def start(self) -> None:
        """Start a process."""
        launch = self._launch
        self.files.reset()
        self.is_listening = False
        self.failure = self._place = ""
        port = free_port(launch.host, self._port) if launch.keeps_port and self._port else 0
        self._child = Child(
            # With -P, the user's modules are found only once libevrpc has imported its own.
            [sys.executable, "-P", "-m", "libevrpc.cli", "serve", RELOADER_FD],
            [IMPORTS_FILE, str(self.files.record), self._target, *launch.flags],
            env={
                **launch.environment,
                f"{PREFIX}SERVER_LISTEN": format_address(launch.host, port),
            },
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        assert self._child.process.stdout is not None
        self._reader = read_lines(self._child.process.stdout, self._on_line)

    def _on_line(self, line: str, ends: bool) -> None:
        self.last_line = line
        if (found := _FRAME.match(line)) and "site-packages" not in found[1]:
            self._place = f" at {os.path.basename(found[1])}:{found[2]}"
        if found := _LISTENING.fullmatch(line):
            self.is_listening = True
            self._port = int(found[2] or 0) % 65536
            if self._port and self._launch.docs_url:
                line += f"; try it at {self._launch.docs_url.format(line.split()[-1])}"
        self._log.write(self.label, line, ends)

    def take_status(self) -> int | None:
        """Return the exit status of a process that has ended by itself, once."""
        if self._child is None:
            return None
        if (status := self._child.process.poll()) is not None:
            self.finish(0.0)
            cause = (
                self.last_line.removeprefix("libevrpc: ").removesuffix(".") or f"status {status}"
            )
            self.failure = "" if self.is_listening else f"It cannot start{self._place}: {cause}."
        elif monotonic_s() >= self._search_at_s:
            self._find_descendants(self._child)
        return status

    def _find_descendants(self, child: Child) -> None:
        """Note the processes that the service has started; after a crash, nothing leads to them."""
        self._search_at_s = monotonic_s() + _SEARCH_EVERY_S
        self._descendants = {each for each in self._descendants if each.is_running()}
        with contextlib.suppress(psutil.Error):
            self._descendants.update(psutil.Process(child.process.pid).children(recursive=True))

    def kill(self) -> None:
        """Kill the process, even if it hangs. A signal handler may call it."""
        if (child := self._child) is not None:
            child.process.kill()

    def ask_to_stop(self) -> None:
        """Let the process begin its stop."""
        if self._child is not None:
            self._find_descendants(self._child)
            self._child.ask_to_stop()

    def finish(self, timeout_s: float) -> None:
        """Wait for the end of the process, and kill the processes that it has left behind."""
        if self._child is None or self._reader is None:
            return
        if not self._child.stop(timeout_s):
            self._log.write(OWN_LABEL, f"{self.label} has not stopped in time, and was killed")
        self._child = None
        while self._descendants:
            with contextlib.suppress(psutil.Error):
                self._descendants.pop().kill()
        self._reader.join(_LAST_LINES_S)


def stop_all(services: Sequence[Service], timeout_s: float) -> None:
    """Stop services at the same time, and kill those that take longer than the timeout."""
    until_s = monotonic_s() + timeout_s
    for each in services:
        each.ask_to_stop()
    for each in services:
        each.finish(max(0.0, until_s - monotonic_s()))
