"""The protocols that share a server's port: a table of them by name."""

import socket
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Literal

from libevrpc.clock import monotonic_s
from libevrpc.config.spelling import nearest
from libevrpc.errors import ConfigError
from libevrpc.net.transport import reset_at_end
from libevrpc.protocols.detection import AdapterContext, Probe, ProtocolAdapter
from libevrpc.protocols.engine import ServerEngine
from libevrpc.protocols.prpc.server import prpc_adapter
from libevrpc.system import system

if TYPE_CHECKING:
    from libevrpc.protocols.http.routes import HttpRoutes

ALL = "all"
"""In the setting `wires`: every protocol except those with `opt_in`."""


@dataclass(frozen=True, slots=True)
class AdapterEntry:
    """One protocol of the table.

    Attributes:
        make: makes the adapter of one server.
        opt_in: it must be named in `wires`, because its bytes could be another protocol's.
    """

    make: Callable[[AdapterContext], ProtocolAdapter]
    opt_in: bool = False


# A protocol is imported once a server uses it.


def _grpc(context: AdapterContext, routes: HttpRoutes | None = None) -> ProtocolAdapter:
    def probe(head: bytes) -> Probe:
        return Probe.YES if head.startswith(b"PRI ") else Probe.NO  # RFC 9113, 3.4

    def open_engine() -> ServerEngine:
        from libevrpc.protocols.grpc.server import GrpcServer

        return GrpcServer(context, routes, monotonic_s)

    return ProtocolAdapter("grpc", True, probe, open_engine)


def _http(context: AdapterContext) -> ProtocolAdapter:
    from libevrpc.protocols.http.routes import HttpRoutes
    from libevrpc.protocols.http.server import http_adapter
    from libevrpc.server.monitoring.page_maker import PageMaker

    routes = HttpRoutes(context, PageMaker().start)
    return replace(http_adapter(context, routes), routes=routes)


def _mprpc(name: Literal["mprpc", "mprpc-be"], context: AdapterContext) -> ProtocolAdapter:
    from libevrpc.protocols.mprpc.server import mprpc_adapter

    return mprpc_adapter(name, context)


def _tinyrpc(name: Literal["tinyrpc", "geerpc"], context: AdapterContext) -> ProtocolAdapter:
    from libevrpc.protocols.tinyrpc.server import tinyrpc_adapter

    return tinyrpc_adapter(name, context)


ADAPTERS: dict[str, AdapterEntry] = {
    "grpc": AdapterEntry(_grpc),  # its preface looks like a request of HTTP/1
    "http": AdapterEntry(_http),
    "geerpc": AdapterEntry(partial(_tinyrpc, "geerpc"), opt_in=True),  # it begins like TinyRPC
    "tinyrpc": AdapterEntry(partial(_tinyrpc, "tinyrpc")),
    "mprpc": AdapterEntry(partial(_mprpc, "mprpc")),
    "mprpc-be": AdapterEntry(partial(_mprpc, "mprpc-be"), opt_in=True),
}
"""The protocols beside PRPC by name, in the order in which a message is offered to them."""


def named_wires(names: Iterable[str]) -> frozenset[str]:
    """Return the protocols that the setting `wires` names, with those that `ALL` stands for."""
    named = frozenset(names)
    if ALL not in named:
        return named
    return named - {ALL} | {"prpc", *(name for name, each in ADAPTERS.items() if not each.opt_in)}


def open_adapters(names: Iterable[str], context: AdapterContext) -> tuple[ProtocolAdapter, ...]:
    """Make the adapters of one server.

    Args:
        names: the setting `wires`: names, or `ALL` beside them; none: PRPC alone.
        context: of the server.

    Raises:
        ConfigError: a name is no protocol's.
    """
    wanted = list(names)
    for name in wanted:
        if name not in (ALL, "prpc", *ADAPTERS):  # PRPC is always served
            raise ConfigError(f"wires = {name}: no such wire{nearest(name, [ALL, *ADAPTERS])}")
    found = [prpc_adapter(context)]
    named = named_wires(wanted)
    found += [entry.make(context) for name, entry in ADAPTERS.items() if name in named]
    routes = next((each.routes for each in found if each.routes), None)
    # With both protocols, HTTP/2 serves the pages and calls of HTTP too.
    return tuple(_grpc(context, routes) if each.name == "grpc" else each for each in found)


def prepare_listener(sock: socket.socket, adapters: Iterable[ProtocolAdapter]) -> None:
    """Let connections end by a reset until it is known that their protocol needs none.

    Accepted connections inherit this, so it holds from their first moment on, even if the process
    dies then. If the first request set it, some calls to killed servers would seem to succeed.
    """
    if sock.family != system.unix_family and any(adapter.resets for adapter in adapters):
        reset_at_end(sock)
