"""Start centers and servers as processes, and send requests to the centers."""

import socket
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from launch.cluster import Cluster
from launch.process import WAIT_S, Process, free_ports, wait_until
from libevrpc.clock import monotonic_s
from libevrpc.cluster.clustermap import ClusterMap
from libevrpc.gen import center_pb2
from libevrpc.protocols.events import MessageLimits, Reply
from libevrpc.protocols.prpc.codec import PrpcDecoder, encode_request

__all__ = ["CENTER", "CenterCluster", "ask"]

CENTER = center_pb2.DESCRIPTOR.services_by_name["Center"]


def ask(
    address: str, method: str, request: Any, response_class: Any, timeout_s: float = 2.0
) -> Any:
    """Send one request to a center; return None without a reply or with an error."""
    host, _, port = address.rpartition(":")
    timeout_ms = int(timeout_s * 1000)
    frame = encode_request(
        "evrpc.Center", method, 1, request.SerializeToString(), timeout_ms=timeout_ms
    )
    decoder = PrpcDecoder("client", MessageLimits())
    try:
        with socket.create_connection((host, int(port)), timeout_s) as sock:
            sock.sendall(bytes(frame))
            while data := sock.recv(1 << 20):
                for event in decoder.receive_data(data):
                    if isinstance(event, Reply):
                        failed = event.error_code
                        return None if failed else response_class.FromString(event.payload)
    except OSError:
        return None
    return None


class CenterCluster(Cluster):
    """A cluster of centers; `with` starts them and ends every process.

    Args:
        folder, size: see `Cluster`.
        settings: further lines of the centers' ini file.

    Attributes:
        servers: programs that were started beside the centers.
    """

    kind = "center"
    piped = True
    answer_s = 10.0
    """Longest wait for the answer of a center that runs; one that is dead refuses at once."""

    def __init__(self, folder: Path, size: int = 3, settings: str = "") -> None:
        super().__init__(folder, size, ports_each=2)
        self.peer_port = {each: ports[0] for each, ports in self.ports.items()}
        self.client_port = {each: ports[1] for each, ports in self.ports.items()}
        self.list_path = folder / "centers_list"
        self.servers: list[Process] = []
        self._environment = {"XDG_STATE_HOME": str(folder / "state")}
        self._settings = settings
        self._config = folder / "center.ini"
        self._config.write_text(f"[center]\n{settings}")
        self._write_list()

    # -- centers ------------------------------------------------------------------------

    def host(self, center: int) -> str:
        """Return the center's address in the centers list."""
        return "127.0.0.1"

    def address(self, node: int) -> str:
        """Return a center's client address."""
        return f"{self.host(node)}:{self.client_port[node]}"

    def target(self, *centers: int) -> str:
        """Return the target for these centers, or for all if none is given."""
        return "center://" + ",".join(self.address(each) for each in centers or self.ids)

    def words(self, center: int, **options: str) -> list[str]:
        """Return the arguments of `python` that run one center."""
        given = {
            "id": str(center),
            "centers_list": str(self.list_path),
            "data_dir": str(self.folder / f"data-{center}"),
            "config": str(self._config),
            **options,
        }
        pairs = [(f"--{name.replace('_', '-')}", value) for name, value in given.items()]
        return ["-m", "center", *(word for pair in pairs for word in pair)]

    def command(self, node: int) -> tuple[list[str], Mapping[str, str]]:
        """See `Cluster.command`."""
        return [sys.executable, *self.words(node)], self._environment

    def relist(self, generation: int, ids: list[int]) -> None:
        """Write another centers list, for centers that are started later."""
        self.ids = ids
        new = [each for each in ids if each not in self.peer_port]
        ports = free_ports(2 * len(new))
        self.peer_port |= dict(zip(new, ports[::2], strict=True))
        self.client_port |= dict(zip(new, ports[1::2], strict=True))
        self.list_path = self.folder / f"centers_list-{generation}"
        self._write_list()
        self._config = self.folder / f"center-{generation}.ini"
        self._config.write_text(f"[center]\nlist_generation = {generation}\n{self._settings}")

    def _write_list(self) -> None:
        lines = (
            f"{each} {self.host(each)} {self.peer_port[each]} {self.client_port[each]}\n"
            for each in self.ids
        )
        self.list_path.write_text("".join(lines))

    def start_all(self) -> None:
        """Start every center at once, and wait until they listen."""
        self.start()
        for center in self.ids:
            self.nodes[center].first_line()

    def restart(self, center: int) -> None:
        """Start a center that has ended, and wait until it listens."""
        self.launch(center).first_line()

    def stop(self, center: int) -> None:
        """End a center with SIGTERM."""
        self.nodes[center].end()

    def kill(self, center: int) -> float:
        """SIGKILL a center; returns the moment."""
        return self.nodes[center].kill()

    def __enter__(self) -> Self:
        try:
            self.start_all()
        except BaseException:
            self.close()
            raise
        return self

    def close(self) -> None:
        """See `Cluster.close`; servers end too."""
        for process in (*self.servers, *self.nodes.values()):
            process.ask_to_end()
        for process in self.servers:
            process.end()
        super().close()

    def log(self, center: int) -> str:
        """Return a center's log."""
        return (self.folder / f"center-{center}.log").read_text()

    def logs(self) -> str:
        """Return the ends of the logs of all processes."""
        return "\n".join(f"{path.name}\n{path.read_text()}" for path in self.folder.glob("*.log"))

    # -- questions ----------------------------------------------------------------------

    def status(self, center: int) -> center_pb2.StatusResponse | None:
        """Return a center's status; None if it does not answer."""
        request, wanted = center_pb2.StatusRequest(), center_pb2.StatusResponse
        found: center_pb2.StatusResponse | None = ask(
            self.address(center), "Status", request, wanted, self.answer_s
        )
        return found

    def leader_seen_by(self, node: int) -> int | None:
        """See `Cluster.leader_seen_by`: with a map."""
        seen = self.status(node)
        return seen.leader or None if seen is not None and seen.map_epoch else None

    def map(self, center: int, service: str = "") -> ClusterMap | None:
        """Return the map that a center serves."""
        request, wanted = center_pb2.PullRequest(service=service), center_pb2.PullResponse
        found = ask(self.address(center), "Pull", request, wanted, self.answer_s)
        return ClusterMap.decode(found.map) if found is not None and found.map else None

    def servers_at(self, center: int) -> list[str]:
        """Return the addresses in the map that a center serves."""
        found = self.map(center)
        return [] if found is None else [entry.address for entry in found.servers]

    def epoch(self, center: int) -> int:
        """Return the epoch of the map that a center serves; 0 without one."""
        found = self.map(center)
        return 0 if found is None else found.epoch

    def newer_epoch(self, than: int, centers: Sequence[int]) -> float:
        """Wait until one of `centers` serves a map of a newer epoch; returns the moment."""
        wait_until(
            lambda: any(self.epoch(each) > than for each in centers),
            what=lambda: f"epoch above {than}\n{self.logs()}",
            timed=True,
        )
        return monotonic_s()

    # -- servers ------------------------------------------------------------------------

    def run_python(self, *words: str, log: str = "", around: Sequence[str] = ()) -> Process:
        """Start a Python program, which ends with the centers."""
        path = self.folder / f"{log or f'server-{len(self.servers)}'}.log"
        process = Process([sys.executable, *words], path, self._environment, around=around)
        self.servers.append(process)
        return process.start()

    def await_servers(
        self, *addresses: str, within_s: float = WAIT_S, timed: bool = False
    ) -> float:
        """Wait until every running center serves exactly these servers; returns the moment.

        The moment is exact enough for a measurement only if the wait is `timed`.
        """
        wanted = sorted(addresses)
        wait_until(
            lambda: all(sorted(self.servers_at(each)) == wanted for each in self.running()),
            within_s,
            lambda: f"servers {wanted}\n{self.logs()}",
            timed=timed,
        )
        return monotonic_s()
