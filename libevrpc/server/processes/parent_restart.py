"""Turns a process that has imported the services into a parent that has not.

It runs its command again, under the same id. That ends their threads and frees their memory.
"""

import atexit
import contextlib
import json
import logging
import os
import signal
import threading
from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import psutil

from libevrpc.config.protections import PROTECTIONS
from libevrpc.config.rules import UNSET
from libevrpc.server.processes.child_exit import flush_files
from libevrpc.server.processes.fork_safety import process_pools
from libevrpc.server.processes.spawner import Command, open_descriptors

if TYPE_CHECKING:
    from libevrpc.server.parts import ServerParts

_VARIABLE = "_LIBEVRPC_PARENT"
_CLEAN_UP_S = 5.0
"""How long the program's exit functions may take. One may wait for a thread that never ends."""
_PROCESSES_END_S = 1.0
_TLS_FILES = ("tls_cert_file", "tls_key_file", "tls_ca_file")


class Handover(NamedTuple):
    """What the restarted parent keeps.

    Attributes:
        settings: those of the program's server.
        folder: the working directory after the import, to which their paths refer.
    """

    settings: dict[str, Any]
    folder: str
    probe_fds: list[int]


def restart_as_parent(command: Command, parts: ServerParts, probe_fds: Sequence[int]) -> NoReturn:
    """Run the program's exit functions, end what it has started, and execute the command."""
    folder = os.getcwd()
    started = _started_processes(command)
    only_once = threading.Lock()

    def execute() -> NoReturn:
        with only_once:
            _end(started)
            handover = Handover(_settings_of(parts), folder, list(probe_fds))
            for descriptor in open_descriptors() - command.descriptors:
                with contextlib.suppress(OSError):  # A library in C may have left one inheritable.
                    os.set_inheritable(descriptor, descriptor in probe_fds)
            _stop_timers()
            os.chdir(command.folder)
            environment = command.environment | {_VARIABLE: json.dumps(handover)}
            os.execve(command.words[0], command.words, environment)

    if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # Exit functions ignore a KeyboardInterrupt.
    timer = threading.Timer(_CLEAN_UP_S, execute)
    timer.daemon = True
    timer.start()
    flush_files()  # An exit function may never return.
    for pool in process_pools():
        pool.shutdown(wait=False)
    atexit._run_exitfuncs()  # noqa: SLF001
    logging.shutdown()
    flush_files()
    execute()


def _stop_timers() -> None:
    """Stop the program's timers. execve(2) keeps them and their pending signals, but no handler."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    for which in (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF):
        signal.setitimer(which, 0.0)
    # Unblocking delivers a pending signal to this thread at once; see sigprocmask in POSIX.
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _settings_of(parts: ServerParts) -> dict[str, Any]:
    """Return the server's settings without the secrets that only the program's import can provide.

    These are its own TLS context, and files that its exit functions have removed. The children
    provide them anew, and the parent needs them only to ask a registry before a drain.
    """
    values = asdict(parts.server.settings)
    has_context = values["tls"] == "required" and not values["tls_cert_file"]
    if has_context or not all(os.path.exists(values[each]) for each in _TLS_FILES if values[each]):
        values |= dict.fromkeys(_TLS_FILES, "") | {"tls": "off", "tls_client_cert": "off"}
    if not os.path.exists(values["token_file"]):
        values["token_file"] = ""
    if parts.ports.may_be_public:
        values["security"] = "none"
    return values


def _started_processes(command: Command) -> list[psutil.Process]:
    found = []
    for child in psutil.Process().children():
        if child.pid not in command.children:
            with contextlib.suppress(psutil.Error):
                found += [child, *child.children(recursive=True)]
    return found


def _end(processes: list[psutil.Process]) -> None:
    for number in (signal.SIGTERM, signal.SIGKILL):
        for each in processes:
            with contextlib.suppress(psutil.Error):
                each.send_signal(number)
        _, processes = psutil.wait_procs(processes, _PROCESSES_END_S)


def take_handover() -> Handover | None:
    """Return what this process has kept, if it was restarted as a parent. Once."""
    text = os.environ.pop(_VARIABLE, None)
    if text is None:
        return None
    settings, folder, probe_fds = json.loads(text)
    settings |= {name: UNSET for name in PROTECTIONS["server"] if settings.get(name) in ("", [])}
    return Handover(settings, folder, probe_fds)
