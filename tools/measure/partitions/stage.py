"""A cluster with a separate host for each center, with observers and methods for faults.

Centers are the hosts `center-1`, `center-2` and so on. Servers, clients, observers and the
calling thread itself are on the host `edge`, which is cut off only if a test requests it.
"""

import errno
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Self

from launch.centers import CenterCluster, ask
from launch.process import WAIT_S, Process, wait_until

from libevrpc.clock import monotonic_s
from libevrpc.gen import center_pb2
from measure.partitions.history import History
from measure.partitions.network import Host, Network

__all__ = ["EDGE", "Stage"]

CALLS_MIN = 20
EDGE = "edge"
FILLER = "filler"
PEER_PORT, CLIENT_PORT = 8898, 8899
UNPROTECTED = {"LIBEVRPC_SERVER_SECURITY": "none"}
"""No address is loopback here."""


def name_of(center: int) -> str:
    """Return the name of a center's host."""
    return f"center-{center}"


class Stage(CenterCluster):
    """Centers on separate hosts; `with` creates and removes everything. One thread.

    Args:
        folder: for lists, logs, data and histories.
        centers: how many.
        settings: further lines of the centers' ini file.
        hosts: names of further hosts.
        disk_kib: size of a disk of its own for each center; 0: all share ours.
    """

    answer_s = 2.0  # one that is cut off does not even refuse
    away_s = 0.0  # how long a lost leader stays away after it was replaced

    def __init__(
        self,
        folder: Path,
        centers: int = 3,
        settings: str = "",
        hosts: tuple[str, ...] = (),
        disk_kib: int = 0,
    ) -> None:
        ids = range(1, centers + 1)
        self._disk_kib = disk_kib
        self.network = Network([*map(name_of, ids), EDGE, *hosts])
        self._addresses = {each: f"192.0.2.{each}" for each in ids}
        super().__init__(folder, centers, f"security = none\n{settings}")
        self.peer_port = dict.fromkeys(self.ids, PEER_PORT)
        self.client_port = dict.fromkeys(self.ids, CLIENT_PORT)
        self._write_list()
        self._environment |= UNPROTECTED
        self._observers: list[Process] = []
        self._histories: list[Path] = []
        self._exit = ExitStack()

    def __enter__(self) -> Self:
        try:
            self._exit.enter_context(self.network)
            self._exit.enter_context(self.edge.inside())
            super().__enter__()
            self._watch()
        except BaseException:
            self.close()
            raise
        return self

    def close(self) -> None:
        """See `Cluster.close`; the hosts go too."""
        with self._exit, ExitStack() as ending:  # it goes on after a process that does not end
            ending.callback(super().close)
            for process in reversed(self._observers):
                ending.callback(process.end)

    # -- places -------------------------------------------------------------------------

    @property
    def edge(self) -> Host:
        """Where servers, clients and observers are."""
        return self.network.hosts[EDGE]

    def host(self, center: int) -> str:
        return self._addresses[center]

    def around(self, node: int) -> list[str]:
        words = self.network.hosts[name_of(node)].words
        if not self._disk_kib:
            return words
        folder = self.folder / f"data-{node}"
        folder.mkdir(exist_ok=True)
        mount = f'mount -t tmpfs -o size={self._disk_kib}k,mode=0700 none "$0" && exec "$@"'
        return [*words, "unshare", "--mount", "sh", "-c", mount, str(folder)]

    def disk(self, center: int) -> Path:
        """Return the folder of a center that has a disk of its own, as seen from here."""
        return Path(f"/proc/{self.nodes[center].pid}/root{self.folder}/data-{center}")

    def others(self, *centers: int) -> list[int]:
        """Return all centers except these."""
        return [each for each in self.ids if each not in centers]

    # -- observers ----------------------------------------------------------------------

    def _watch(self) -> None:
        centers = [f"{each}={self.address(each)}" for each in self.ids]
        self._observe("witness", *centers)

    def call(self, calls_per_s: float = 200.0) -> None:
        """Start a client at steady load."""
        name = f"client-{len(self._observers)}"
        state_dir = str(self.folder / name)
        self._observe("caller", name, self.target(), str(calls_per_s), state_dir)

    def _observe(self, program: str, *words: str) -> None:
        number = len(self._observers)
        history = self.folder / f"history-{number}"
        process = self.spawn(
            f"observer-{number}", f"measure.partitions.{program}", str(history), *words
        )
        self._observers.append(process)
        process.first_line()
        self._histories.append(history)

    def spawn(self, log: str, program: str, *words: str, host: str = EDGE) -> Process:
        """Start a module as a program on a host; it ends with the centers."""
        return self.run_python(
            "-m", program, *words, log=log, around=self.network.hosts[host].words
        )

    def start_servers(self, count: int, service: str) -> tuple[Process, list[str]]:
        """Start one process with several servers; returns it and their addresses."""
        words = (self.edge.address, self.target(), str(self.folder / "server-state"))
        log = f"server-{len(self.servers)}"
        process = self.spawn(log, "measure.partitions.servers", *words, str(count), service)
        return process, process.first_line().removeprefix("listening on ").split()

    def history(self) -> History:
        """Return what all observers have seen until now."""
        return History.load(*self._histories)

    def populate(self, servers: int = 2) -> None:
        """Start servers and a client; return when it calls by the map of all centers."""
        _, addresses = self.start_servers(servers, "Echo")
        self.leader()
        self.await_servers(*addresses)
        self.call()
        wait_until(lambda: len(self.history().calls) >= CALLS_MIN, what=self.logs())

    # -- faults -------------------------------------------------------------------------

    def cut(self, center: int, *others: int) -> float:
        """Cut links of a center, both ways; returns the moment just before."""
        since_s = monotonic_s()
        self.network.cut(name_of(center), *map(name_of, others))
        return since_s

    def silence(self, sources: list[int], receivers: list[int], *, refuse: bool = False) -> float:
        """Cut one direction; returns the moment just before."""
        since_s = monotonic_s()
        pairs = [(name_of(one), name_of(two)) for one in sources for two in receivers]
        self.network.block(pairs, refuse=refuse)
        return since_s

    def fill_disk(self, center: int) -> None:
        """Fill a center's own disk completely.

        A write that is under way meanwhile gives room back: its second file replaces the first.
        """
        with (self.disk(center) / FILLER).open("ab", buffering=0) as file:
            for size in (4096, 512, 1):
                try:
                    while file.write(bytes(size)) == size:
                        continue
                except OSError as exc:
                    if exc.errno != errno.ENOSPC:
                        raise

    def free_disk(self, center: int) -> None:
        """Give a center's disk its room back."""
        (self.disk(center) / FILLER).unlink()

    def heal(self) -> None:
        """Undo every cut."""
        self.network.heal()

    def pull(self, center: int) -> center_pb2.PullResponse:
        """Return a center's reply to a request for the whole map."""
        found: center_pb2.PullResponse | None = ask(
            self.address(center), "Pull", center_pb2.PullRequest(), center_pb2.PullResponse, WAIT_S
        )
        assert found is not None, f"no answer of center {center}\n{self.logs()}"
        return found

    # -- registrations ------------------------------------------------------------------

    @contextmanager
    def beacon(self) -> Iterator[str]:
        """Yield the address of a listening socket, which centers take for a live server."""
        with socket.create_server((self.edge.address, 0)) as listening:
            yield f"{self.edge.address}:{listening.getsockname()[1]}"

    def report(self, center: int, address: str) -> center_pb2.ReportResponse:
        """Report a server, to one center."""
        request: Any = center_pb2.ReportRequest(address=address, services=["x.Y"], session="s")
        found: center_pb2.ReportResponse | None = ask(
            self.address(center), "Report", request, center_pb2.ReportResponse, WAIT_S
        )
        assert found is not None, f"no answer of center {center}\n{self.logs()}"
        return found

    def register(self, address: str, at: int, seen_by: list[int]) -> float:
        """Report a server to center `at` until `seen_by` all serve it; returns the moment."""

        def seen() -> bool:
            missing = [each for each in seen_by if address not in self.servers_at(each)]
            if missing and at in self.running():
                self.report(at, address)
            return not missing

        wait_until(seen, what=f"{address} at {seen_by}\n{self.logs()}", timed=True)
        return monotonic_s()
