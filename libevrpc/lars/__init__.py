"""Lars: load balancing by module, for callers in any language. See docs/howto/lars.md.

reactor.py has the message servers, agent.py the agent, routes.py the route service with its sources
(database.py, tagged.py), and reporter.py the reporter with its thresholds (alerts.py). The idle and
overload queues are a balancer (libevrpc/balancing/overload.py). The frames are in
libevrpc/protocols/lars/, and `lars://` targets in libevrpc/registry/backends/lars/.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from libevrpc.lars.agent import Agent
from libevrpc.lars.reactor import Connection, Peer, TcpClient, TcpServer, UdpServer
from libevrpc.registry.backends.lars.client import LarsClient

if TYPE_CHECKING:
    from libevrpc.lars.reporter import Reporter
    from libevrpc.lars.routes import RouteService

__all__ = [
    "Agent",
    "Connection",
    "LarsClient",
    "Peer",
    "Reporter",
    "RouteService",
    "TcpClient",
    "TcpServer",
    "UdpServer",
]


if not TYPE_CHECKING:  # A type checker that saw this function would accept every name.

    def __getattr__(name: str) -> Any:
        """Import the servers that need the extra `sql` at their first use."""
        module = {"Reporter": "reporter", "RouteService": "routes"}.get(name)
        if module is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{module}"), name)
