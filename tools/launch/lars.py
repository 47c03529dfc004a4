"""Start MariaDB and the servers of Lars as processes, and talk to a route service."""

import getpass
import shutil
import socket
import sys
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

import sqlalchemy as sa

from launch.process import WAIT_S, Process, free_ports, wait_until
from libevrpc.gen import lars_pb2
from libevrpc.protocols.lars import codec

__all__ = ["MARIADB", "MariaDb", "Subscriber", "program", "run_sql"]

MARIADB = shutil.which("mariadbd") or shutil.which("/usr/sbin/mariadbd")


def run_sql(database: str, statement: str, rows: Any = None) -> list[tuple[Any, ...]]:
    """Execute a statement as an operator would; `database` is as in the settings."""
    url = (
        database.replace("mysql:", "mysql+pymysql:")
        if "://" in database
        else f"sqlite:///{database}"
    )
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
        result = connection.execute(sa.text(statement), rows)
        return [tuple(row) for row in result] if result.returns_rows else []


def program(log: Path, *words: str) -> tuple[Process, str]:
    """Start a command of `libevrpc` that serves; return it and its address."""
    process = Process([sys.executable, "-m", "libevrpc.cli", *words], log).start()
    return process, process.first_line().split()[-1]


class MariaDb(Process):
    """A server without accounts, on a free loopback port; its data survive `kill`."""

    def __init__(self, folder: Path, *options: str) -> None:
        assert MARIADB is not None
        self.port = free_ports(1)[0]
        self._url = f"mysql://lars@127.0.0.1:{self.port}/"
        self._databases = 0
        (folder / "data").mkdir()
        words = [MARIADB, "--no-defaults", f"--datadir={folder / 'data'}", "--socket=sock"]
        words += [f"--user={getpass.getuser()}", "--bind-address=127.0.0.1", f"--port={self.port}"]
        words += ["--skip-grant-tables", "--skip-name-resolve", "--innodb-log-file-size=16M"]
        words += [f"--secure-file-priv={folder}", f"--tmpdir={folder}", *options]
        super().__init__(words, folder / "mariadb.log", piped=False)
        self.start().end()  # InnoDB cannot recover new files that it has never flushed

    def start(self) -> Self:
        """Start it, and wait until it answers."""

        def answers() -> bool:
            with suppress(sa.exc.OperationalError):
                return bool(run_sql(self._url, "SELECT 1"))
            return False

        super().start()
        wait_until(answers, 2 * WAIT_S, self.log_tail)
        return self

    def new_database(self) -> str:
        """Return the URL of an empty database."""
        self._databases += 1
        run_sql(self._url, f"CREATE DATABASE lars{self._databases}")
        return f"{self._url}lars{self._databases}"


class Subscriber:
    """A blocking connection to a message server."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self.sock = socket.create_connection((host, int(port)), WAIT_S)
        self._decoder = codec.StreamDecoder()
        self._messages: deque[tuple[int, bytes]] = deque()

    def send(self, message_id: int, body: bytes) -> None:
        """Send one message."""
        self.sock.sendall(codec.encode_frame(message_id, body))

    def receive(self) -> tuple[int, bytes]:
        """Return the next message; raise ConnectionError at the end of the connection."""
        while not self._messages:
            if not (data := self.sock.recv(65536)):
                raise ConnectionError
            self._messages.extend(self._decoder.receive_data(data))
        return self._messages.popleft()

    def ask(self, modid: int, cmdid: int) -> list[int]:
        """Subscribe to a module; return `next_ports`."""
        self.send(
            codec.GET_ROUTE, lars_pb2.GetRouteRequest(modid=modid, cmdid=cmdid).SerializeToString()
        )
        return self.next_ports()

    def next_ports(self) -> list[int]:
        """Return the ports of the next route that arrives."""
        return [each.port for each in lars_pb2.GetRouteResponse.FromString(self.receive()[1]).host]

    def close(self) -> None:
        """Close the connection."""
        self.sock.close()
