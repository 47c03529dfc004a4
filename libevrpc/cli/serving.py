"""Loads and runs the server of `libevrpc serve`. On Linux, `serving_processes` adds to this."""

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING

from libevrpc.cli.dev.imports import record_loaded_modules
from libevrpc.cli.output import print_line
from libevrpc.config.server_settings import ServerSettings
from libevrpc.errors import EvrpcError, UsageError
from libevrpc.server.server import RpcServer, parts_of
from libevrpc.server.slow_start import StartWatch

if TYPE_CHECKING:
    from libevrpc.server.probe_port import ProbePort


def serve(load: Callable[[], RpcServer], settings: ServerSettings) -> None:
    """Serve in this process until a signal stops it; see `load_beside_probes` for the arguments."""
    with contextlib.ExitStack() as stack:
        server, _ = load_beside_probes(stack, load, settings)
        run(server)


def run(server: RpcServer) -> None:
    """Start the server, print its address, and serve until a signal stops it."""

    def started() -> None:
        record_loaded_modules()
        print_line(f"listening on {server.address}", flush=True)

    server.run(started=started)


def load_beside_probes(
    stack: contextlib.ExitStack, load: Callable[[], RpcServer], settings: ServerSettings
) -> tuple[RpcServer, ProbePort | None]:
    """Import the services while probes are answered, since a service may load its model then.

    Args:
        stack: closes the port for probes.
        load: imports the services, and returns their server.
        settings: of the command line; the program may bring a server with others.

    Returns:
        The server, and the port if it stays open for that server.
    """
    probes = open_probes(stack, settings, [])
    server = load_watched(load)
    if probes is not None and probes.address != server.settings.probe_listen:
        probes.close()
        probes = None
    lifecycle = parts_of(server).lifecycle
    lifecycle.probes = lifecycle.probes or probes
    return server, probes


def load_watched(load: Callable[[], RpcServer]) -> RpcServer:
    """Import the services as the first step of their server's start."""
    watch = StartWatch()
    with watch.step("the service is being imported and made"):
        server = load()
    parts_of(server).hooks.watch = watch
    return server


def open_probes(
    stack: contextlib.ExitStack, settings: ServerSettings, descriptors: list[int]
) -> ProbePort | None:
    """Open the port of `probe_listen`, if there is to be one, until `stack` closes."""
    if not settings.probe_listen:
        return None
    from libevrpc.server.probe_port import ProbePort

    with settings.located("probe_listen"):
        probes = ProbePort(settings.probe_listen, descriptors)
    stack.callback(probes.close)
    return probes


def explains_itself(exc: Exception) -> bool:
    """Return True for an error of libevrpc whose message needs no traceback."""
    return isinstance(exc, UsageError) or type(exc) is EvrpcError
