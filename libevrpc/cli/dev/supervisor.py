"""`Supervisor`: announces the cluster of `libevrpc dev`, and restarts services after edits."""

import contextlib
import functools
import math
import os
from collections.abc import Callable, Sequence

from libevrpc.cli.dev.center import TemporaryCenter
from libevrpc.cli.dev.imports import stamp_of
from libevrpc.cli.dev.log import OWN_LABEL, LabelledLog
from libevrpc.cli.dev.service import Service, stop_all
from libevrpc.cli.output import ExitStatus
from libevrpc.clock import monotonic_s
from libevrpc.errors import EvrpcError, UsageError
from libevrpc.observe.oneline import visible
from libevrpc.server.processes.signals import StopSignals

_PAUSE_S = 0.15
"""Between two checks. It grows to `_PAUSE_MAX_S` where they would take a tenth of a core."""
_PAUSE_MAX_S = 0.6
_QUIET_START_S = 5.0
"""A start that takes longer shows its log, although the first line has not been printed yet."""
_REGISTRATION_S = 5.0
"""A server that has not registered this long after it began to listen has another registry."""


class Supervisor:
    """Runs the services until a signal arrives.

    Args:
        servers: how many will register with the center.
        restart_s: how long a service may take to stop for a restart.
        announce: prints the command's first lines.
    """

    def __init__(
        self,
        center: TemporaryCenter,
        services: Sequence[Service],
        log: LabelledLog,
        *,
        servers: int,
        restart_s: float,
        announce: Callable[[], object],
    ) -> None:
        self._center = center
        self._services = services
        self._log = log
        self._servers = servers
        self._restart_s = restart_s
        self._announce: Callable[[], object] | None = announce
        self._has_restarted = False
        self._started_s = monotonic_s()
        self._listening_since_s = math.inf

    def run(self, signals: StopSignals) -> None:
        """Start the services, and watch them. The caller stops them.

        Raises:
            UsageError: a target or a setting is wrong from the start.
            EvrpcError: the center has ended.
        """
        for each in self._services:
            each.start()
        pause_s = _PAUSE_S
        while not signals.arrived.wait(pause_s):
            if self._center.has_ended:
                self._log.release()
                raise EvrpcError("the center has ended")
            for each in self._services:
                # Ctrl-C reaches the services too.
                if (status := each.take_status()) is not None and not signals.received:
                    self._on_end(each, status)
                if each.failure:
                    self._center.report_failure(each.address, each.names, each.failure)
            if self._announce is not None:
                self._announce_if_ready(self._announce)
            began_s = monotonic_s()
            edits = self._find_edits()
            pause_s = min(max(_PAUSE_S, 10 * (monotonic_s() - began_s)), _PAUSE_MAX_S)
            if edits and not signals.received:
                self._restart(edits)

    def _on_end(self, service: Service, status: int) -> None:
        is_first_start = self._announce is not None and not self._has_restarted
        cause = service.last_line.removeprefix("libevrpc: ")
        if is_first_start and status == ExitStatus.USAGE and cause != service.last_line:
            self._log.close()
            raise UsageError(cause)
        text = f"{service.label} has ended with status {status}; waiting for a change of its files"
        self._log.write(OWN_LABEL, text)
        self._log.release()

    def _announce_if_ready(self, announce: Callable[[], object]) -> None:
        now_s = monotonic_s()
        if now_s > self._started_s + _QUIET_START_S:
            self._log.release()
        if not all(each.is_running and each.is_listening for each in self._services):
            self._listening_since_s = math.inf
            return
        self._listening_since_s = min(self._listening_since_s, now_s)
        states = [each.state for each in self._center.servers()]
        if "NOT_READY" in states:
            return
        if len(states) < self._servers:
            if now_s < self._listening_since_s + _REGISTRATION_S:
                return
            text = "not every server has registered; a program's RpcServer must not set `registry`"
            self._log.write(OWN_LABEL, text)
        announce()
        self._announce = None
        self._log.release()

    def _find_edits(self) -> dict[Service, str]:
        """Return the services to restart, each with one of the files that are the reason."""
        stamp = functools.cache(stamp_of)  # The services share most of their files.
        edits = {}
        for each in self._services:
            if paths := each.files.changed(stamp) or each.files.added(each.is_running):
                edits[each] = paths[0]
        return edits

    def _restart(self, edits: dict[Service, str]) -> None:
        servers = self._center.servers()
        for each, path in edits.items():
            ends = tuple(f":{port}" for port in each.ports())
            names = {name for it in servers if it.address.endswith(ends) for name in it.services}
            each.names = sorted(names) or each.names
            self._center.end_failure(each.address)
            with contextlib.suppress(OSError, ValueError):  # It may be on another drive.
                path = min(path, os.path.relpath(path), key=len)
            self._log.write(OWN_LABEL, f"{visible(path)} has changed; restarting {each.label}")
        stop_all(list(edits), self._restart_s)
        self._has_restarted = True
        for each in edits:
            each.start()
