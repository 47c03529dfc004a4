"""Start and stop clusters of processes: the common part for centers, ZooKeeper and etcd."""

import socket
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

from launch.process import Process, ServiceError, free_ports, wait_until

__all__ = ["Cluster"]

SETTLE_S = 60.0
"""Longest wait for a leader. ZooKeeper needs 12 s to settle on a busy machine."""


class Cluster(ABC):
    """A cluster of processes on free loopback ports, with data below `folder`. One thread.

    `with` starts them, waits for their leader, and ends every process.

    Args:
        folder: for data and logs; must exist.
        size: number of nodes.
        ports_each: number of ports of a node; the last one is for clients.

    Attributes:
        nodes: every node that was started, running or not.
    """

    kind: str
    """Name of the system, for error texts and file names."""
    piped = False
    """Whether nodes print when they are ready; see `Process`."""

    def __init__(self, folder: Path, size: int, ports_each: int) -> None:
        self.folder = folder
        self.ids = list(range(1, size + 1))
        ports = free_ports(size * ports_each)
        self.ports = {i: ports[(i - 1) * ports_each : i * ports_each] for i in self.ids}
        self.nodes: dict[int, Process] = {}

    # -- for subclasses -----------------------------------------------------------------

    @abstractmethod
    def command(self, node: int) -> tuple[list[str], Mapping[str, str]]:
        """Write the node's configuration; return its command line and environment."""

    @abstractmethod
    def leader_seen_by(self, node: int) -> int | None:
        """Return the leader that one node reports; None if it does not answer or has no leader."""

    def around(self, node: int) -> Sequence[str]:
        """Return a command that runs the node's command elsewhere, such as in another network."""
        return ()

    # -- questions ----------------------------------------------------------------------

    def address(self, node: int) -> str:
        """Return the node's address for clients."""
        return f"127.0.0.1:{self.ports[node][-1]}"

    def hosts(self) -> str:
        """Return the addresses of all nodes, separated by commas."""
        return ",".join(self.address(each) for each in self.ids)

    def listening(self) -> int:
        """Return the number of nodes that accept connections of clients."""
        count = 0
        for each in self.ids:
            host, _, port = self.address(each).rpartition(":")
            with socket.socket() as sock:
                count += sock.connect_ex((host, int(port))) == 0
        return count

    def running(self) -> list[int]:
        """Return the nodes that can answer."""
        return [each for each, node in self.nodes.items() if node.alive and not node.frozen]

    def leader(self, within_s: float = SETTLE_S) -> int:
        """Wait until all nodes that can answer report the same leader; return it.

        Raises:
            ServiceError: they do not in time, or one has ended by itself; the text has their logs.
        """
        running, found = self.running(), [0]

        def settled() -> bool:
            for node in self.nodes.values():
                if node.ended:
                    raise ServiceError(f"{node.name} has ended by itself\n{self.logs()}")
            found.clear()
            for each in running:
                seen = self.leader_seen_by(each)
                if seen not in running or seen not in (found or [seen]):
                    return False
                found[:] = [seen]
            return bool(found)

        wait_until(settled, within_s, lambda: f"one leader of {running}\n{self.logs()}")
        return found[0]

    def logs(self) -> str:
        """Return the ends of all logs."""
        return "\n".join(node.log_tail() for node in self.nodes.values())

    # -- life ---------------------------------------------------------------------------

    def launch(self, node: int, *more: str) -> Process:
        """Start a stopped node, with `more` arguments; do not wait until it answers."""
        words, environment = self.command(node)
        log = self.folder / f"{self.kind}-{node}.log"
        around = self.around(node)
        made = Process([*words, *more], log, environment, around=around, piped=self.piped)
        self.nodes[node] = made
        return made.start()

    def start(self) -> None:
        """Start every node; do not wait until they answer."""
        for each in self.ids:
            self.launch(each)

    def mend(self) -> int:
        """Continue frozen nodes, start stopped ones, and wait for a leader; return it.

        Raises:
            ServiceError: see `leader`.
        """
        for each in self.ids:
            node = self.nodes.get(each)
            if node is None or not node.alive:
                if node is not None:
                    node.kill()  # reaps one that died by itself
                self.launch(each)
            elif node.frozen:
                node.thaw()
        return self.leader()

    def close(self) -> None:
        """End every process. May be called again."""
        for node in self.nodes.values():
            node.ask_to_end()
        for node in self.nodes.values():
            node.end()

    def __enter__(self) -> Self:
        try:
            self.mend()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()
