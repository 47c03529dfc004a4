"""Start PostgreSQL as a process, with its data in a temporary folder."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

import psutil

from launch.process import HOST, WAIT_S, Process, free_ports, wait_until

__all__ = ["POSTGRES", "Postgres", "postgres_server"]

# Debian keeps the server out of the path.
POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin/postgres"), default=shutil.which("postgres"))
UNPRIVILEGED_ID = 65534
"""The user and the group of a server that root starts, since PostgreSQL refuses to run as root."""


class Postgres(Process):
    """A server without passwords on a free loopback port, which runs within a `with` block.

    `freeze`, `thaw` and `kill` reach all its processes, and its data survive `kill`.

    Args:
        log: the file for its output.
        fsync: commits wait for the disk. Only a benchmark needs that, since a kill keeps the cache.

    Attributes:
        url: its URL, up to the name of a database.
    """

    def __init__(self, log: Path, *, fsync: bool = False) -> None:
        assert POSTGRES is not None
        self._programs, self.port = Path(POSTGRES).resolve().parent, free_ports(1, HOST)[0]
        self.url = f"postgresql://postgres@{HOST}:{self.port}/"
        self._databases = 0
        # The folders of pytest are closed to other users.
        self._folder = folder = tempfile.mkdtemp(prefix="libevrpc-postgres-")
        self._around = ["env", "-C", folder]
        if os.geteuid() == 0:
            os.chown(folder, UNPRIVILEGED_ID, UNPRIVILEGED_ID)
            user = [f"--reuid={UNPRIVILEGED_ID}", f"--regid={UNPRIVILEGED_ID}", "--clear-groups"]
            # A change of the user clears the signal that `Process` has asked for.
            self._around += ["setpriv", *user, "--pdeathsig=KILL"]
        words = [f"{self._programs}/postgres", "-D", folder, "-h", HOST, "-p", str(self.port)]
        words += ["-k", "", "-c", f"fsync={fsync}"]
        super().__init__(words, log, around=self._around, piped=False)

    def __enter__(self) -> Self:
        create = [f"{self._programs}/initdb", "-D", self._folder, "-U", "postgres", "-A", "trust"]
        create += ["-N", "-E", "UTF8", "--no-locale"]
        try:
            subprocess.run([*self._around, *create], check=True, stdout=subprocess.DEVNULL)
            return self.start()
        except BaseException:
            self.__exit__()
            raise

    def __exit__(self, *_: object) -> None:
        try:
            self.end()
        finally:
            shutil.rmtree(self._folder)

    def start(self) -> Self:
        """Start it, and wait until it answers."""
        super().start()
        probe = [f"{self._programs}/pg_isready", "-q", "-d", f"{self.url}postgres"]
        wait_until(lambda: subprocess.call(probe) == 0, 2 * WAIT_S, self.log_tail)
        return self

    def new_database(self) -> str:
        """Return the URL of an empty database."""
        self._databases += 1
        name = f"test{self._databases}"
        create = [f"{self._programs}/createdb", f"--maintenance-db={self.url}postgres", name]
        subprocess.run(create, check=True)
        return f"{self.url}{name}"

    def freeze(self) -> float:
        """See `Process.freeze`."""
        frozen_s = super().freeze()
        self._signal_children(signal.SIGSTOP)
        return frozen_s

    def thaw(self) -> None:
        """See `Process.thaw`."""
        self._signal_children(signal.SIGCONT)
        super().thaw()

    def kill(self) -> float:
        """See `Process.kill`. A child that is left would keep the next server from starting."""
        children = []
        if self.alive:
            super().freeze()
            children = self._signal_children(signal.SIGKILL)
        killed_s = super().kill()
        wait_until(lambda: not any(map(_runs, children)))
        return killed_s

    def ask_to_end(self) -> bool:
        """Send SIGINT, since after SIGTERM it would wait for its clients."""
        if self.alive:
            self.thaw()
            self.signal(signal.SIGINT)
        return True

    def _signal_children(self, number: signal.Signals) -> list[psutil.Process]:
        """Signal each child, as they have process groups of their own, and return them."""
        server = psutil.Process(self.pid)
        if self.frozen:  # Until then, it may start another child.
            wait_until(lambda: server.status() == psutil.STATUS_STOPPED)
        children = server.children()
        for child in children:
            with suppress(psutil.NoSuchProcess):
                child.send_signal(number)
        return children


def _runs(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


@contextmanager
def postgres_server(log: Path) -> Iterator[str]:
    """Run a server without passwords; yield its URL for SQLAlchemy, up to the database's name."""
    with Postgres(log) as server:
        yield server.url.replace("postgresql:", "postgresql+psycopg:")
