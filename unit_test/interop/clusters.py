"""Centers and servers as processes of this machine."""

from pathlib import Path

from launch.centers import CenterCluster
from launch.process import ROOT, WAIT_S, Process, wait_until

__all__ = ["CALM", "ROOT", "WAIT_S", "Cluster", "Process", "wait_until"]

CALM = "lease_s = 2.0\npatience_s = 3.0\n"
"""Settings for centers whose leader must stay: none loses its lease because the machine is busy."""


class Cluster(CenterCluster):
    """Centers, and servers that run the programs of this folder."""

    def server(self, target: str = "", listen: str = "127.0.0.1:0") -> tuple[Process, str]:
        """Start a server that echoes; returns it and its address once it listens."""
        state_dir = str(self.folder / "server-state")
        return self.program("echo_process.py", listen, target or self.target(), state_dir)

    def program(self, name: str, *words: str) -> tuple[Process, str]:
        """Start a server program of this folder; returns it and its address once it listens."""
        process = self.run_python(str(Path(__file__).with_name(name)), *words)
        return process, process.first_line().removeprefix("listening on ")
