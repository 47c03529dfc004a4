"""Contexts and connections without a server, for tests that feed bytes to engines."""

from fuzz.offline import OfflineConnection

from libevrpc.protocols.detection import AdapterContext, ProtocolAdapter
from libevrpc.protocols.engine import Features, MissingMethod, ServerEngine
from libevrpc.protocols.events import MessageLimits
from libevrpc.protocols.prpc.server import prpc_adapter

__all__ = ["ToyEngine", "connection_of", "context_of"]


def context_of(limits: MessageLimits) -> AdapterContext:
    """Return the context of a server without services, tokens and pages."""
    return AdapterContext(
        limits=limits,
        find_method=lambda service, method: MissingMethod(1001, f"no service {service!r} here"),
        services_text=lambda names: "0 services",
        stopping=lambda: False,
        token_fits=lambda token: True,
    )


def connection_of(limits: MessageLimits, *adapters: ProtocolAdapter) -> OfflineConnection:
    """Return a connection to a port with PRPC and these protocols."""
    return OfflineConnection([prpc_adapter(context_of(limits)), *adapters])


class ToyEngine(ServerEngine):
    """The base of made-up protocols; `data` is what has arrived and is not read yet."""

    features = Features()

    def __init__(self) -> None:
        super().__init__(MessageLimits())
        self.data = b""

    @property
    def partial(self) -> bool:
        return bool(self.data)

    def expected_bytes(self) -> tuple[int, int]:
        return 0, len(self.data)

    def respond(self, request, outcome) -> None:
        raise AssertionError("nothing is answered here")
