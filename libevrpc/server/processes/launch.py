"""Start a server of several processes: connect its parts to the parent's and the children's."""

from __future__ import annotations

from functools import partial

from libevrpc.net.listener import port_of, unbind
from libevrpc.server.dispatch_thread import SharedPort
from libevrpc.server.monitoring.own_pages import ChildPlace
from libevrpc.server.parts import ServerParts
from libevrpc.server.ports import bound_addresses
from libevrpc.server.processes.child import ChildServer, Parent
from libevrpc.server.processes.fork_server import require_one_thread
from libevrpc.server.processes.group import ProcessGroup

_EXIT_S = 10.0
"""How long a child may take beyond `drain_s`, to leave its registry and end its threads."""
_STOP_HOOKS_S = 11.0
"""The further time for a child that has stop hooks."""


def start_processes(parts: ServerParts) -> None:
    """Open the common sockets, and fork the processes that serve them."""
    settings = parts.server.settings
    require_one_thread(settings.processes)
    with settings.located("listen"):
        parts.ports.of_process(settings.processes)  # This fails if the last child has no address.
    common = SharedPort(parts.ports.open(parts.adapters), settings.processes)
    parts.state.addresses = bound_addresses(common.sockets)
    child = _child_server(parts, common)
    try:
        try:
            parts.state.group = ProcessGroup(
                settings.processes,
                child,
                parts.membership.state_for_children(),
                timeout_s=settings.process_timeout_s,
                grace_s=settings.drain_s + child.exit_s,
            )
        finally:
            # This follows the fork, because the children's copy of the server has yet to start.
            parts.lifecycle.mark_serving(partial(_stop_processes, parts, common))
        parts.state.group.start(lambda: parts.hooks.interrupted)
    except BaseException:
        parts.server.stop(0.0)
        raise


def _child_server(parts: ServerParts, common: SharedPort) -> ChildServer:
    exit_s = _EXIT_S
    if parts.hooks.has_stop_hooks:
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
        exit_s=exit_s,
        abort=parts.lifecycle.abort,
        stop_drain_s=lambda: parts.state.drain_s,
        ended=lambda number: common.leave(number - 1),
        release=common.close,
        steering=parts.membership.steering,
        stop_begun=parts.lifecycle.stop_begun,
        stopped=parts.lifecycle.stopped,
        keep_freed_bytes=parts.server.settings.keep_freed_bytes,
    )


def _start_child(parts: ServerParts, common: SharedPort, number: int, parent: Parent) -> str:
    """Serve the common sockets and the child's own socket; return its address. In a child."""
    endpoint, advertise = parts.ports.of_process(number)
    sockets = parts.ports.bind([endpoint], parts.adapters, own=True)
    parts.lifecycle.prepare_registration(sockets, advertise)
    common.index = number - 1
    address = bound_addresses(sockets)[0]
    ports = [port_of(sock) for sock, _ in sockets]
    parts.own_pages.child = ChildPlace(number, address, ports, parent.gather)
    parts.lifecycle.serve(sockets, common)
    return address


def _stop_processes(parts: ServerParts, common: SharedPort, drain_s: float) -> None:
    for sock, endpoint in common.sockets:
        unbind(sock, endpoint)
    if parts.state.group is not None:
        parts.state.group.stop(drain_s, parts.lifecycle.hurry)
