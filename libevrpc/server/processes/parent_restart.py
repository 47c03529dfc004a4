"""Turns a process that has imported the services into a parent that has not.

A parent that spawns has no use for its copy of them. Their threads would go on working and hold up
its exit, and their model would keep its memory. So it runs its command again, under the same id.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import logging
import os
import threading
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any, NamedTuple, NoReturn

import psutil

from libevrpc.config.settings import ServerSettings
from libevrpc.server.processes.child_exit import flush_files
from libevrpc.server.processes.fork_safety import process_pools
from libevrpc.server.processes.spawner import Command, open_descriptors

_VARIABLE = "_LIBEVRPC_PARENT"
_CLEAN_UP_S = 5.0
"""How long the program's exit functions may take. One may wait for a thread that never ends."""
_PROCESSES_END_S = 1.0


class Handover(NamedTuple):
    """What the restarted parent keeps: the settings of its server, and the sockets for probes."""

    settings: dict[str, Any]
    probe_fds: list[int]


def restart_as_parent(
    command: Command, settings: ServerSettings, probe_fds: Sequence[int]
) -> NoReturn:
    """Run the program's exit functions, end what it has started, and execute the command."""
    values = asdict(settings)
    if settings.tls == "required" and not settings.tls_cert_file:
        # The program has a context of its own. The children apply it, and check its security.
        values |= {"tls": "off", "tls_client_cert": "off", "security": "none"}
    environment = command.environment | {_VARIABLE: json.dumps([values, list(probe_fds)])}
    only_once = threading.Lock()

    def execute() -> NoReturn:
        with only_once:
            _end_started_processes(command)
            logging.shutdown()
            flush_files()
            for descriptor in open_descriptors() - command.descriptors:
                with contextlib.suppress(OSError):  # A library in C may have left one inheritable.
                    os.set_inheritable(descriptor, descriptor in probe_fds)
            os.chdir(command.folder)
            os.execve(command.words[0], command.words, environment)

    timer = threading.Timer(_CLEAN_UP_S, execute)
    timer.daemon = True
    timer.start()
    for pool in process_pools():
        pool.shutdown(wait=False)
    atexit._run_exitfuncs()  # noqa: SLF001
    execute()


def _end_started_processes(command: Command) -> None:
    started = [each for each in psutil.Process().children() if each.pid not in command.children]
    for each in started:
        with contextlib.suppress(psutil.Error):
            each.terminate()
    psutil.wait_procs(started, _PROCESSES_END_S)


def take_handover() -> Handover | None:
    """Return what this process has kept, if it was restarted as a parent. Once."""
    text = os.environ.pop(_VARIABLE, None)
    return None if text is None else Handover(*json.loads(text))
