"""Check that calls go on for minutes without any center, and that no map is older afterwards.

Usage: python tools/measure/absence.py [--minutes M] [--rate N] [--json]

Starts three centers and three echo servers, and kills all centers. A client calls at a steady rate,
while a server and the client itself are restarted. Then the centers are started again.
Exits 1 if a call failed, or if a center then serves an older map than before.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from launch.centers import CenterCluster
from launch.process import ROOT, keep_compiled

from libevrpc import RpcClient, RpcError

ECHO = ROOT / "samples" / "echo"
sys.path.insert(0, str(ECHO))

import echo_pb2  # noqa: E402

SERVICE = echo_pb2.DESCRIPTOR.services_by_name["EchoService"]
SERVERS = 3


class Caller:
    """Calls at a steady rate and counts."""

    def __init__(self, target: str, folder: Path, rate: int) -> None:
        self._target, self._state_dir, self._pause_s = target, str(folder / "client"), 1.0 / rate
        self._request = echo_pb2.EchoRequest(request="here?")
        self._open()
        self.calls = 0
        self.failures: list[str] = []

    def _open(self) -> None:
        self._client = RpcClient(self._target, state_dir=self._state_dir)
        self._echo = self._client.stub(SERVICE).Echo

    def run(self, seconds: float) -> None:
        """Make calls for a duration."""
        until_s = time.monotonic() + seconds
        while time.monotonic() < until_s:
            self.calls += 1
            try:
                self._echo(self._request)
            except RpcError as exc:
                self.failures.append(str(exc))
            time.sleep(self._pause_s)

    def restart(self) -> None:
        """Restart the client, which then has only the map on disk."""
        self._client.close()
        self._open()

    def close(self) -> None:
        self._client.close()


def start_server(cluster: CenterCluster, listen: str = "127.0.0.1:0") -> str:
    """Start an echo server and wait until it listens; returns its address."""
    words = [str(ECHO / "server.py"), "--listen", listen, "--registry", cluster.target()]
    return cluster.run_python(*words).first_line().split()[-1]


def stamps_of(cluster: CenterCluster) -> list[tuple[int, int]]:
    """Return (epoch, version) of the maps that the centers serve.

    A center that was killed before it knew its newest map to be committed starts without a map.
    It is left out: it gives clients nothing older.
    """
    maps = [cluster.map(each) for each in cluster.ids]
    return [found.stamp for found in maps if found is not None]


def play(given: argparse.Namespace, folder: Path) -> dict[str, object]:
    """Run the measurement; return its figures."""
    with CenterCluster(folder) as cluster, ExitStack() as stack:
        cluster.leader()
        addresses = [start_server(cluster) for _ in range(SERVERS)]
        cluster.await_servers(*addresses)
        caller = Caller(cluster.target(), folder, given.rate)
        stack.callback(caller.close)
        caller.run(1.0)
        before = max(stamps_of(cluster))
        for center in cluster.ids:
            cluster.kill(center)
        span_s = 60.0 * given.minutes / 3
        caller.run(span_s)
        cluster.servers.pop(0).end()
        start_server(cluster, addresses[0])
        caller.run(span_s)
        caller.restart()
        caller.run(span_s)
        alone = caller.calls
        cluster.start_all()
        back = stamps_of(cluster)  # what they had on disk
        cluster.leader()
        cluster.newer_epoch(before[0], cluster.ids)
        cluster.await_servers(*addresses)
        after = stamps_of(cluster)
        caller.run(2.0)
        return {
            "minutes": given.minutes,
            "calls": caller.calls,
            "calls_without_centers": alone,
            "failed": len(caller.failures),
            "first_failure": caller.failures[0] if caller.failures else "",
            "map_before": before,
            "maps_after": after,
            "went_back": any(each < before for each in (*back, *after)),
        }


def main() -> int:
    """Measure and print; returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--minutes", type=float, default=10.0, help="how long there is no center")
    parser.add_argument("--rate", type=int, default=50, help="calls per second")
    parser.add_argument("--json", action="store_true", help="one JSON line")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        keep_compiled(Path(folder, "compiled"))
        figures = play(given, Path(folder))
    if given.json:
        print(json.dumps(figures))
    else:
        for key, value in figures.items():
            print(f"{key:22} {value}")
    return 1 if figures["failed"] or figures["went_back"] else 0


if __name__ == "__main__":
    sys.exit(main())
