"""The programs that have several processes: a server, and the database."""

import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import Self, override

import psutil
from launch.postgres import Postgres
from launch.process import Process
from measure.partitions.network import Host


class Server(Process):
    """A server, whose children freeze and die with it."""

    @override
    def signal(self, number: signal.Signals) -> float:
        if number != signal.SIGTERM:
            os.killpg(self.pid, number)
        return super().signal(number)

    @override
    def begin_kill(self) -> float:
        return self.signal(signal.SIGKILL) if self.alive else super().begin_kill()


class Database(Postgres):
    """A PostgreSQL with its default durability, on a host of the network."""

    def __init__(self, log: Path, host: Host) -> None:
        super().__init__(log, fsync=True)
        self.url = f"postgresql://postgres@{host.address}:{self.port}/"
        self._words = [*host.words, *self._words, "-h", host.address]

    @override
    def start(self) -> Self:
        Path(self._folder, "pg_hba.conf").write_text("host all all samenet trust\n")
        return super().start()

    def freeze_sessions(self, client: Host) -> None:
        """Freeze the processes that serve a client now. New connections work; `thaw` ends it."""
        for child in psutil.Process(self.pid).children():
            with suppress(psutil.NoSuchProcess):
                # The title has the address (postgresql.org/docs/current/monitoring-ps.html).
                if f"{client.address}(" in " ".join(child.cmdline()):
                    child.suspend()
