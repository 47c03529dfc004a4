"""Runs the server of `libevrpc serve`: chooses how its processes start, and handles SIGHUP."""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import traceback
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from libevrpc.config.settings import ServerSettings
from libevrpc.errors import ConfigError, EvrpcError, UsageError
from libevrpc.server.hooks import StartInterrupted
from libevrpc.server.processes import spawner
from libevrpc.server.processes.child import Parent
from libevrpc.server.processes.fork_safety import why_fork_is_unsafe
from libevrpc.server.processes.index import set_process_index
from libevrpc.server.processes.libraries import Libraries
from libevrpc.server.server import RpcServer, parts_of
from libevrpc.server.slow_start import warning_if_slow

if TYPE_CHECKING:
    from libevrpc.server.probe_port import ProbePort

log = logging.getLogger("libevrpc.server.processes")

_IMPORT = "the service is being imported and made"
_SPAWNING = (
    "spawning the processes, because %s. Each imports the service again; --start-method spawn"
    " spares the parent its own copy"
)


def serve(
    load: Callable[[], RpcServer],
    make_empty: Callable[[], RpcServer],
    settings: ServerSettings,
    start_method: str,
) -> None:
    """Serve until SIGTERM or SIGINT.

    Args:
        load: imports the services, and returns their server.
        make_empty: returns a server without services, for a parent that does not import them.
        settings: of the command line; the program may bring a server with others.
    """
    command = spawner.Command()
    libraries = Libraries()
    with _early_probes(settings) as probes:
        if start_method == "spawn" and settings.processes > 1:
            server = make_empty()
        else:
            with libraries.watching(), warning_if_slow(_IMPORT):
                server = load()
        parts = parts_of(server)
        if probes is not None and probes.address == server.settings.probe_listen:
            parts.lifecycle.probes = probes
        elif probes is not None:
            probes.close()
        if server.settings.processes > 1 and not parts.state.has_started:
            if start_method == "auto" and (reason := why_fork_is_unsafe(libraries.idle_threads)):
                log.warning(_SPAWNING, reason)
                start_method = "spawn"
            parts.start_plan = command if start_method == "spawn" else libraries
            _restart_on_sighup(server)
        server.run(started=lambda: print(f"listening on {server.address}", flush=True))


@contextlib.contextmanager
def _early_probes(settings: ServerSettings) -> Iterator[ProbePort | None]:
    """Answer probes from before the import, in which a service may load its model."""
    if not settings.probe_listen:
        yield None
        return
    from libevrpc.server.probe_port import ProbePort

    with settings.located("probe_listen"):
        probes = ProbePort(settings.probe_listen)
    with contextlib.closing(probes):
        yield probes


def _restart_on_sighup(server: RpcServer) -> None:
    """Let SIGHUP replace the children, unless the program has its own handler.

    A terminal that is closed sends that signal too. It then ends the server, except under nohup.
    """
    earlier = signal.getsignal(signal.SIGHUP)
    if earlier not in (signal.SIG_DFL, signal.SIG_IGN):
        return
    parent = os.getpid()
    had_terminal = _has_terminal()

    def on_signal(*_: object) -> None:
        nonlocal had_terminal
        if os.getpid() != parent:
            return
        if had_terminal and not _has_terminal():
            if earlier == signal.SIG_IGN:
                had_terminal = False
            elif not server.stopping:
                signal.raise_signal(signal.SIGTERM)
        elif (group := parts_of(server).state.group) is not None:
            group.restart()

    signal.signal(signal.SIGHUP, on_signal)


def _has_terminal() -> bool:
    try:
        os.close(os.open(os.ctermid(), os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True


def serve_as_child(load: Callable[[], RpcServer], inheritance: spawner.Inheritance) -> bool:
    """Import the services, and serve as a spawned child; return False if it cannot start."""
    set_process_index(inheritance.number - 1)
    for number in (signal.SIGINT, signal.SIGHUP):  # The parent decides about these.
        signal.signal(number, lambda *_: None)
    signal.signal(signal.SIGTERM, _interrupt_import)
    spawner.accept_signals()
    try:
        spawner.end_with_parent(inheritance)
        _send(inheritance, "hooks", True)
        with warning_if_slow(_IMPORT):
            server = load()
        _check_settings(server.settings, inheritance)
        parts_of(server).start_plan = inheritance
        server.start()
    except StartInterrupted:
        return True
    except Exception as exc:  # noqa: BLE001 - the parent reports it
        is_ours = isinstance(exc, UsageError) or type(exc) is EvrpcError
        if not is_ours:
            traceback.print_exc()
        _send(inheritance, "error", str(exc) if is_ours else f"{type(exc).__name__}: {exc}")
    return False


def _send(inheritance: spawner.Inheritance, *message: object) -> None:
    with inheritance.link() as link:
        Parent(link).send(*message)


def _interrupt_import(*_: object) -> None:
    signal.signal(signal.SIGTERM, lambda *_: None)  # The parent repeats it.
    raise StartInterrupted


def _check_settings(settings: ServerSettings, inheritance: spawner.Inheritance) -> None:
    if (list(settings.listen), settings.processes) != (inheritance.listen, inheritance.processes):
        raise ConfigError(
            f"it has listen = {', '.join(settings.listen)} and processes = {settings.processes},"
            " unlike its parent; a change of these needs a new start of the server"
        )
