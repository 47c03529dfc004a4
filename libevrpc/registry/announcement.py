"""What a server passes to its registries."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from libevrpc.cluster.usage import RecentCalls, Usage

if TYPE_CHECKING:
    from libevrpc.cluster.clustermap import ClusterMap
    from libevrpc.cluster.ownership import Claim
    from libevrpc.cluster.slot_loads import SlotLoads


class SlotOwner(Protocol):
    """A service with a declared key, whose slots the centers assign; see `Owner`. Thread-safe.

    `claim` and `loads` never wait for the service's calls, since a late report loses all its keys.

    Attributes:
        state_id: where it keeps its values; empty if it has none. See `tags.STATE`.
        on_change: set by the registrar, and called on any thread when the claim may have changed.
        may_save: set by the registrar; returns False while a pause may have got the server removed.
    """

    name: str
    state_id: str
    on_change: Callable[[], object]
    may_save: Callable[[], bool]

    def claim(self) -> Claim | None:
        """Return what to report."""

    def loads(self) -> SlotLoads:
        """Return the load to report."""

    def want(self, wanted: bool) -> None:
        """Ask for slots, or give them up."""

    def take(self, part: ClusterMap) -> None:
        """Follow a newer map."""


@dataclass(frozen=True, slots=True)
class Announcement:
    """What a server publishes about itself. Immutable, any thread.

    Attributes:
        address: the address that clients dial.
        services: full names of the services, sorted.
        weight: the server's share of the load, relative to other servers.
        tags: labels that clients may choose servers by.
        limit: most calls that one client may have in flight here; 0: unlimited.
        methods: the services' methods as ``pkg.Service/Method``, sorted; for registries with one
            entry per method.
        drained: clients call the server only if they have no other one.
        ready: if False, clients do not find the server.
        owners: for centers only. It includes a removed service that may still have slots.
        key_tags: for centers only; see `tags.KEY`.
    """

    address: str
    services: tuple[str, ...]
    weight: float = 1.0
    tags: tuple[str, ...] = ()
    limit: int = 0
    methods: tuple[str, ...] = ()
    drained: bool = False
    ready: bool = True
    owners: tuple[SlotOwner, ...] = ()
    key_tags: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class LoadSample:
    """How busy a server is.

    Attributes:
        utilisation: 0..1 since the previous sample: the highest use of CPU, workers or a loop,
            raised where other programs keep the host busy.
        cpu: 0..1 of the processors that this process can use: one under the GIL.
        memory_bytes: resident memory.
        in_flight: calls that were accepted and not answered yet.
        qps: calls per second since the previous sample.
        connections: open connections.
        host_load: 0..1 of the processors that this process could use: the part that other programs
            take.
        service_rates: calls and errors per second, by service.
        usage: what the server's weight is computed from, or None until it has been measured.
        waiting: calls that wait for a worker, or None if that is unknown.
        recent_calls: the calls in the span of the digest, by service; for centers only.
        unfinished: see `ServerStatistics`; None if that is unknown.
        digest: an encoded `Digest`, for centers only.
    """

    utilisation: float
    cpu: float
    memory_bytes: int
    in_flight: int
    qps: float
    connections: int
    host_load: float = 0.0
    service_rates: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    usage: Usage | None = None
    waiting: int | None = None
    recent_calls: Mapping[str, RecentCalls] = field(default_factory=dict)
    unfinished: int | None = None
    digest: bytes = b""
