"""Start a server of several processes: connect its parts to the parent's and the children's."""

import logging
import os
import socket
from dataclasses import replace
from functools import partial
from typing import NoReturn

from libevrpc.errors import ConfigError
from libevrpc.net.listener import port_of, unbind
from libevrpc.server import exits
from libevrpc.server.dispatch_thread import SharedPort
from libevrpc.server.monitoring.own_pages import ChildPlace
from libevrpc.server.parts import ServerParts
from libevrpc.server.ports import Sockets, bound_addresses
from libevrpc.server.process_table import new_table_memory
from libevrpc.server.processes import fork_safety
from libevrpc.server.processes.child import ChildServer, Parent, run_child
from libevrpc.server.processes.fork_server import ForkServer
from libevrpc.server.processes.group import ProcessGroup
from libevrpc.server.processes.launcher import Launcher
from libevrpc.server.processes.libraries import Libraries
from libevrpc.server.processes.spawner import PARENT_SETTINGS, Command, Inheritance, Spawner

log = logging.getLogger(__name__)

_EXIT_S = 10.0
"""How long a child may take beyond `drain_s`, to leave its registry and end its threads."""
_STOP_HOOKS_S = 11.0
"""The further time for a child that has stop hooks, or may have them."""
_LOST_THREADS = (
    "the forked processes lack the threads of a library (%s), and may hang in it; use the library"
    " only from the start hooks on, or run libevrpc serve --start-method spawn"
)
_EQUAL_NUMBERS = (
    "all processes draw the same random numbers from %s, whose state from before the fork is kept;"
    " for different numbers, call seed() in a start hook"
)


StartPlan = Libraries | Command | Inheritance | None
"""How `libevrpc serve` has the server start: by a fork after it has watched these libraries, by
spawning this command, or as the child with this inheritance. None: another program forks."""


class Served(BaseException):
    """Leaves `start` in a spawned child that has served: what follows is for the parent."""


def start_processes(parts: ServerParts) -> None:
    """Open the common sockets, and start the processes that serve them."""
    plan: StartPlan = parts.start_plan
    if isinstance(plan, Inheritance):
        _run_spawned(parts, plan)
    settings = parts.server.settings
    if not isinstance(plan, Command):
        fork_safety.require_forkable(settings.processes)
    with settings.located("listen"):
        for number in range(settings.processes, 0, -1):
            parts.ports.of_process(number)  # This fails if the child has no address.
    with parts.lifecycle.answering_probes():
        sockets = parts.ports.open(parts.adapters)
        parts.state.addresses = bound_addresses(sockets)
        try:
            try:
                parts.state.group = _make_group(parts, sockets, plan)
            finally:
                # This follows the fork, because the children's copy of the server has yet to start.
                parts.lifecycle.mark_serving(partial(_stop_processes, parts, sockets))
            parts.state.group.start(lambda: parts.hooks.interrupted)
        except BaseException:
            parts.server.stop(0.0)
            raise


def _make_group(
    parts: ServerParts, sockets: Sockets, plan: Libraries | Command | None
) -> ProcessGroup:
    settings = parts.server.settings
    table_fd = new_table_memory(settings.processes) if isinstance(plan, Command) else -1
    common = SharedPort(sockets, settings.processes, table_fd)
    for index in range(settings.processes):  # Clients learn of a child before it has started.
        common.table.ports[index] = parts.ports.of_process(index + 1)[0].port
    child = _child_server(parts, common, is_spawned=isinstance(plan, Command))
    grace_s = settings.drain_s + child.exit_s
    launcher: Launcher
    if isinstance(plan, Command):
        shared = [(sock.fileno(), endpoint.address) for sock, endpoint in sockets]
        values = {name: repr(getattr(settings, name)) for name in PARENT_SETTINGS}
        inheritance = Inheritance(values, shared, table_fd, grace_s)
        launcher = Spawner(plan, inheritance, common)
        os.close(table_fd)
    else:
        launcher = _fork_server(child, plan or Libraries(), grace_s)
    common.close()
    state = parts.membership.state_for_children()
    timeout_s = settings.process_timeout_s
    return ProcessGroup(settings.processes, child, launcher, state, timeout_s, grace_s)


def _fork_server(child: ChildServer, libraries: Libraries, grace_s: float) -> ForkServer:
    def run(number: int, link: socket.socket) -> None:
        kept = libraries.reseed()
        if kept and number == 1:  # `seed()` without a value cannot be told from a chosen seed.
            log.warning(_EQUAL_NUMBERS, " and ".join(kept))
        run_child(child, number, link)

    for pool in fork_safety.process_pools():
        fork_safety.reserve_for_one_process(pool)
    threads = fork_safety.native_threads() - libraries.idle_threads
    made = ForkServer(run, child.release, grace_s)
    if names := fork_safety.outliving_fork(threads):
        log.warning(_LOST_THREADS, names)
    return made


def _run_spawned(parts: ServerParts, inheritance: Inheritance) -> NoReturn:
    """Serve as a spawned child, until the server has stopped."""
    common = inheritance.shared_port(parts.server.settings.processes)
    parts.state.addresses = bound_addresses(common.sockets)
    with inheritance.link() as link:
        run_child(_child_server(parts, common, is_spawned=True), inheritance.number, link)
    raise Served


def _child_server(parts: ServerParts, common: SharedPort, is_spawned: bool) -> ChildServer:
    exit_s = _EXIT_S
    if parts.hooks.has_stop_hooks or is_spawned:
        exit_s += _STOP_HOOKS_S
    return ChildServer(
        start_hooks=parts.lifecycle.run_start_hooks,
        interrupt_hooks=parts.hooks.interrupt,
        start=partial(_start_child, parts, common),
        apply=parts.membership.follow_parent,
        stop=parts.server.stop,
        wait=parts.server.wait,
        figures=parts.own_pages.figures,
        families=parts.own_pages.families,
        list_running=parts.threads.watch.list_running,
        memory_bytes_max=parts.server.settings.process_memory_bytes_max,
        exit_s=exit_s,
        is_saving=parts.lifecycle.is_saving,
        loss=lambda: exits.losses.get(parts.server, ""),
        abort=parts.lifecycle.abort,
        stop_drain_s=lambda: parts.state.drain_s,
        ended=lambda number: common.table.leave(number - 1),
        release=common.close,
        steering=parts.membership.steering,
        stop_begun=parts.lifecycle.stop_begun,
        stopped=parts.lifecycle.stopped,
        keep_freed_bytes=parts.server.settings.keep_freed_bytes,
    )


def _start_child(parts: ServerParts, common: SharedPort, number: int, parent: Parent) -> str:
    """Serve the common sockets and the child's own socket; return its address. In a child."""
    table = common.table
    table.index = number - 1
    table.workers = parts.server.settings.workers
    sockets, advertise = _bind_own(parts, number, table.ports[table.index])
    parts.lifecycle.prepare_registration(sockets, advertise)
    address = bound_addresses(sockets)[0]
    ports = [port_of(sock) for sock, _ in sockets]
    table.own_ports = ports
    table.ports[table.index] = ports[0] if isinstance(ports[0], int) else 0
    parts.own_pages.child = ChildPlace(number, address, ports, parent.gather, parent.gather_running)
    parts.state.replace_child = parent.replace_child
    parts.lifecycle.serve(sockets, common)
    parts.membership.publish_readiness(table.publish_open)
    return address


def _bind_own(parts: ServerParts, number: int, earlier_port: int) -> tuple[Sockets, str]:
    """Open a child's own socket. For port 0, clients still know the port of its predecessor."""
    endpoint, advertise = parts.ports.of_process(number)
    if earlier_port and not endpoint.port:
        try:
            same = replace(endpoint, port=earlier_port)
            return parts.ports.bind([same], parts.adapters, own=True), advertise
        except ConfigError as exc:
            log.info("process %d takes another port: %s", number, exc)
    return parts.ports.bind([endpoint], parts.adapters, own=True), advertise


def _stop_processes(parts: ServerParts, sockets: Sockets, drain_s: float) -> None:
    for sock, endpoint in sockets:
        unbind(sock, endpoint)
    if parts.state.group is not None:
        parts.state.group.stop(drain_s, parts.lifecycle.hurry)
    parts.lifecycle.note_loss(parts.state.group.loss if parts.state.group else "")
