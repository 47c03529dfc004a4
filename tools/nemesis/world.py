"""`World`: centers, servers and a database on hosts of their own."""

import sys
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Self, override

from launch.process import Process, ServiceError, wait_until
from measure.partitions.stage import Stage, name_of

from nemesis.plants import PLANT_VARIABLE
from nemesis.programs import Database, Server
from nemesis.saved import DATABASE_VARIABLE

CENTERS = tuple(map(name_of, (1, 2, 3)))
DATABASE = "database"
PROCESSES = {"server-1": 1, "server-2": 1, "server-3": 2}
SERVERS = tuple(PROCESSES)
PORT = 9000
HEAL_S = 60.0

CENTER_SETTINGS = """
report_s = 0.5
slow_start_s = 0
suspect_percent = 100
heartbeat_s = 0.2
lease_s = 0.6
patience_s = 0.9
"""
"""New servers get all their slots at once, and a busy machine causes few elections."""


class World(Stage):
    """A cluster with one program on each host; `with` starts and ends it. One thread.

    Args:
        folder: for logs and data.
        plant: the name of the wrong code that the servers run; empty: none.

    Attributes:
        programs: by the names of their hosts.
        database_url: what the servers use.
    """

    def __init__(self, folder: Path, plant: str) -> None:
        super().__init__(folder, len(CENTERS), CENTER_SETTINGS, (*SERVERS, DATABASE))
        self.programs: dict[str, Process] = {}
        self._plant = plant

    def __enter__(self) -> Self:
        super().__enter__()
        try:
            self.database = Database(self.folder / "database.log", self.network.hosts[DATABASE])
            self.database_url = f"{self.database.url}postgres"
            self.programs |= zip(CENTERS, self.nodes.values(), strict=True)
            self.programs[DATABASE] = self._exit.enter_context(self.database)
            self.programs |= {name: self._server(name) for name in SERVERS}
            self.heal()
        except BaseException:
            self.close()
            raise
        return self

    @override
    def close(self) -> None:
        self.crash(*self.programs.keys() & SERVERS)
        super().close()

    @override
    def _watch(self) -> None:
        """Start no witness of the elections, which would poll the centers all the time."""

    def _server(self, name: str) -> Server:
        words = [sys.executable, "-m", "libevrpc", "serve", "nemesis.services:make_services"]
        words += ["--listen", self._address(name), "--processes", str(PROCESSES[name])]
        words += ["--registry", self.target(), "--report-s", "0.3", "--admins", "*"]
        own = {PLANT_VARIABLE: self._plant, DATABASE_VARIABLE: self.database_url}
        log, around = self.folder / f"{name}.log", self.network.hosts[name].words
        return Server(words, log, self._environment | own, around=around, piped=False)

    def _address(self, server: str, process: int = 0) -> str:
        return f"{self.network.hosts[server].address}:{PORT + process}"

    def addresses(self, *servers: str) -> list[str]:
        """Return the addresses under which the processes of these servers register."""
        return [
            self._address(name, number)
            for name in servers
            for number in (range(1, PROCESSES[name] + 1) if PROCESSES[name] > 1 else [0])
        ]

    def await_removal(self, server: str, center: int) -> None:
        """Wait until a center serves a map without the server."""
        own, what = set(self.addresses(server)), f"the removal of {server}"
        wait_until(lambda: (seen := self.servers_at(center)) and own.isdisjoint(seen), HEAL_S, what)

    def freeze(self, *names: str) -> None:
        for name in names:
            self.programs[name].freeze()

    def crash(self, *names: str) -> None:
        """Send SIGKILL to all processes of these programs."""
        for name in names:
            self.programs[name].kill()

    def steer(self, command: str, server: str) -> None:
        """Run `libevrpc drain` or `libevrpc resume` for a server."""
        process = self.spawn("steering", "libevrpc", command, self._address(server))
        if process.wait():
            raise ServiceError(process.log_tail())

    def revive(self, *names: str) -> None:
        """Thaw these programs, or start them if a fault has ended them.

        Raises:
            ServiceError: one has ended by itself.
        """
        for program in map(self.programs.__getitem__, names):
            if program.ended:
                raise ServiceError(f"{program.name} has ended by itself\n{program.log_tail()}")
            if program.alive:
                program.thaw()
            else:
                program.start()

    @override
    def heal(self) -> None:
        """Undo every fault, and wait until all servers are in the map."""
        super().heal()
        self.revive(*self.programs)
        self.await_servers(*self.addresses(*SERVERS), within_s=HEAL_S)
        # The map may still have a killed server, and one that is starting needs the database.
        wait_until(lambda: all(map(_answers, self.addresses(*SERVERS))), HEAL_S, "the servers")


def _answers(address: str) -> bool:
    """Return whether a server has started."""
    with suppress(OSError, HTTPException), closing(HTTPConnection(address, timeout=1)) as link:
        link.request("GET", "/health")
        return bool(link.getresponse().status)
    return False
