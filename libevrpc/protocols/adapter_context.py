"""What a protocol adapter is given of its server."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from libevrpc.protocols.adapter import Callee, MissingMethod
from libevrpc.protocols.events import MessageLimits
from libevrpc.protocols.http.pages import Pages

__all__ = ["AdapterContext"]


@dataclass(frozen=True, slots=True)
class AdapterContext:
    """What a protocol adapter may use of its server. The functions are quick and thread-safe.

    Attributes:
        limits: longest parts of one message; each reader enforces them.
        find_method: finds a method by service and name, or why it is not served.
        services_text: the list of services that HTTP shows at `/debug/services`.
        stopping: returns True once new calls are refused.
        token_fits: returns whether pages may be shown to a client with this token (b"": none).
            The server itself checks the token of each call, see `AdapterRequest.token`.
        pages: what HTTP answers beside calls, and the protocols that CONNECT leads to.
        json_names, unsent_bytes_max: the settings of these names.
        calls_max: in flight on one connection.
        services: returns them by name; the protobuf ones with their descriptors.
    """

    limits: MessageLimits
    find_method: Callable[[str, str], Callee | MissingMethod]
    services_text: Callable[[], str]
    stopping: Callable[[], bool]
    token_fits: Callable[[bytes], bool]
    pages: Pages = field(default_factory=Pages)
    json_names: str = "auto"
    unsent_bytes_max: int = 2**26
    calls_max: int = 1024
    services: Callable[[], Mapping[str, object]] = dict
