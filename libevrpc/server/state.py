"""What the parts of a server share: how far it has come, and its public methods.

    new -> start hooks -> serving -> stopping -> stopped

A stop can begin in any state. A start that fails before a hook has run or a port is open leaves the
server new. In a process that the program forks, a server that has started counts as stopped.
"""

import threading
from typing import TYPE_CHECKING, Protocol

from libevrpc.config.server_settings import ServerSettings
from libevrpc.server.monitoring.statistics import ServerStatistics

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from libevrpc.server.processes.group import ProcessGroup


class ServerState:
    """The progress of one server. Its start and its stop write it, and any thread may read it.

    Attributes:
        change_lock: orders the changes of services, the announcements and the beginning of a stop.
        addresses: where the server listens; empty before the start.
        group: the child processes, in their parent.
        shut_down: ends the threads or processes, given `drain_s`; None unless they are serving.
        drain_s: the time for running calls that the first `stop` has given; None before that.
        failure: why the server has stopped itself; empty if it has not.
        replace_child: in a child process, stops it for a reason, so that its parent starts another.
    """

    def __init__(self) -> None:
        self.change_lock = threading.Lock()
        self.addresses: tuple[str, ...] = ()
        self.group: ProcessGroup | None = None
        self.shut_down: Callable[[float], None] | None = None
        self.drain_s: float | None = None
        self.failure = ""
        self.replace_child: Callable[[str], None] | None = None

    @property
    def has_started(self) -> bool:
        """Whether the ports were opened. This stays true after a stop."""
        return bool(self.addresses)

    @property
    def is_serving(self) -> bool:
        """Whether the server has started and no stop has begun."""
        return self.shut_down is not None

    @property
    def is_stopping(self) -> bool:
        """Whether `stop` was called. This stays true after the stop."""
        return self.drain_s is not None


class PublicServer(Protocol):
    """The members of `RpcServer` that its parts use.

    A program's subclass may override them, so a part never calls their implementation directly.
    """

    settings: ServerSettings

    @property
    def address(self) -> str:
        """The first address that the server listens on."""

    @property
    def process_addresses(self) -> tuple[str, ...]:
        """The individual address of each serving process."""

    def remove_service(self, name: str) -> None:
        """Stop serving a service."""

    def announce(
        self,
        *,
        weight: float | None = None,
        tags: str | Sequence[str] | None = None,
        limit: int | None = None,
    ) -> None:
        """Update the server's entry in the registry."""

    def statistics(self) -> ServerStatistics:
        """Return a snapshot of the counters."""

    def start(self) -> None:
        """Start serving in the background."""

    def wait(self, timeout_s: float | None = None) -> bool:
        """Block until the server has stopped."""

    def stop(self, drain_s: float | None = None) -> None:
        """Finish the running calls, and stop."""

    async def stop_async(self, drain_s: float | None = None) -> None:
        """Stop from a coroutine."""

    def _after_fork_(self) -> None:
        """Leave the server to the parent process."""

    async def __aenter__(self) -> object:
        """Start on the running asyncio loop."""
