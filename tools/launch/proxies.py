"""Start nginx or HAProxy as one process that needs no root and writes only into its folder."""

import os
import shutil
import socket
from pathlib import Path

from launch.process import Process

__all__ = ["HAPROXY", "NGINX", "haproxy", "is_listening", "nginx"]

_PATH = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin"  # Debian leaves it out for most users
NGINX = shutil.which("nginx", path=_PATH)
HAPROXY = shutil.which("haproxy", path=_PATH)
_NGINX_BUFFERS = ("client_body", "fastcgi", "proxy", "scgi", "uwsgi")
"""nginx makes a folder for each of them at its start, by default below /var."""


def nginx(folder: Path, http: str) -> Process:
    """Return nginx, not started, with this content of its `http` block."""
    buffers = "".join(f"{name}_temp_path {name};\n" for name in _NGINX_BUFFERS)
    path = folder / "nginx.conf"
    # Without a master, since its workers would outlive a SIGKILL.
    path.write_text(
        "daemon off;\nmaster_process off;\npid nginx.pid;\nerror_log stderr warn;\nevents {}\n"
        f"http {{\naccess_log off;\n{buffers}{http}}}\n"
    )
    words = [str(NGINX), "-e", "stderr", "-p", str(folder), "-c", str(path)]
    return Process(words, folder / "nginx.log", piped=False)


def haproxy(folder: Path, sections: str) -> Process:
    """Return HAProxy, not started, with these sections behind its `global` one."""
    path = folder / "haproxy.cfg"
    # By default it allocates memory for as many connections as the system allows open files.
    path.write_text(f"global\n    maxconn 200\n    log stderr format raw local0\n{sections}")
    return Process([str(HAPROXY), "-db", "-f", str(path)], folder / "haproxy.log", piped=False)


def is_listening(host: str, port: int) -> bool:
    """Return whether a connection to this port is accepted."""
    with socket.socket() as sock:
        return sock.connect_ex((host, port)) == 0
