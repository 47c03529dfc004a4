"""Start PostgreSQL as a process, with its data in a temporary folder."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from launch.process import HOST, WAIT_S, Process, free_ports, wait_until

__all__ = ["POSTGRES", "postgres_server"]

# Debian keeps the server out of the path.
POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin/postgres"), default=shutil.which("postgres"))
UNPRIVILEGED_ID = 65534
"""The user and the group of a server that root starts, since PostgreSQL refuses to run as root."""


@contextmanager
def postgres_server(log: Path) -> Iterator[str]:
    """Run a server without passwords; yield its URL for SQLAlchemy, up to the database's name."""
    assert POSTGRES is not None
    programs, port = Path(POSTGRES).resolve().parent, str(free_ports(1, HOST)[0])
    # The folders of pytest are closed to other users.
    with tempfile.TemporaryDirectory(prefix="libevrpc-postgres-") as folder:
        around = ["env", "-C", folder]
        if os.geteuid() == 0:
            os.chown(folder, UNPRIVILEGED_ID, UNPRIVILEGED_ID)
            # A change of the user clears the signal that `Process` has asked for.
            around += [
                "setpriv",
                f"--reuid={UNPRIVILEGED_ID}",
                f"--regid={UNPRIVILEGED_ID}",
                "--clear-groups",
            ]
            around += ["--pdeathsig=KILL"]
        create = [f"{programs}/initdb", "-D", folder, "-U", "postgres", "-A", "trust", "-N"]
        create += ["-E", "UTF8", "--no-locale"]
        subprocess.run([*around, *create], check=True, stdout=subprocess.DEVNULL)
        words = [f"{programs}/postgres", "-D", folder, "-h", HOST, "-p", port, "-k", "", "-F"]
        probe = [f"{programs}/pg_isready", "-q", "-h", HOST, "-p", port, "-U", "postgres"]
        server = Process(words, log, around=around, piped=False).start()
        try:
            wait_until(lambda: subprocess.call(probe) == 0, 2 * WAIT_S, server.log_tail)
            yield f"postgresql+psycopg://postgres@{HOST}:{port}/"
        finally:
            server.signal(signal.SIGINT)  # After SIGTERM, it would wait for its clients.
            server.wait()
