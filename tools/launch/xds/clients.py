"""Start unmodified clients of grpcio and Node that find their servers by xDS, and such servers."""

import http.client
import json
import re
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import closing
from importlib import import_module
from pathlib import Path
from typing import Any

from launch import proxies
from launch.centers import CenterCluster
from launch.process import ROOT, WAIT_S, Process, ServiceError, wait_until
from libevrpc import RpcServer
from libevrpc.clock import monotonic_s

echo_pb2: Any = import_module("samples.echo.echo_pb2")  # mypy knows that file by another name

SERVICE = "echo.EchoService"
KINDS = ("grpcio", "node")
INSTALLED = ROOT / ".services/xds"
"""Where `make services` puts Node's packages, and the messages of xDS for Python."""
_HERE = Path(__file__).parent


def missing() -> str:
    """Return what the client for Node lacks; empty: nothing."""
    found = shutil.which("node") and (INSTALLED / "node_modules/@grpc/grpc-js-xds").is_dir()
    return "" if found else "node with @grpc/grpc-js-xds"


def bootstrap(path: Path, *words: str) -> Path:
    """Write what `libevrpc xds bootstrap` prints for these arguments; return the path."""
    command = [sys.executable, "-m", "libevrpc.cli", "xds", "bootstrap", *words]
    path.write_bytes(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    return path


def named_server(name: str, registry: str, listen: str = "127.0.0.1:0", **more: Any) -> RpcServer:
    """Start a server in this process whose Echo answers with `name`. Its weight is fixed."""
    server = RpcServer(listen, registry=registry, adapt_weight=False, threads=1, **more)
    handlers = {"Echo": lambda request: echo_pb2.EchoResponse(response=name)}
    server.add_service(handlers, echo_pb2.DESCRIPTOR.services_by_name["EchoService"], inline=True)
    server.start()
    return server


def center_of(cluster: CenterCluster) -> int:
    """Wait until exactly one center has xDS streams, and return it."""

    def serving() -> list[int]:
        return [each for each in cluster.running() if streams_at(cluster.address(each))]

    wait_until(lambda: len(serving()) == 1, what=cluster.logs)
    return serving()[0]


def streams_at(center: str) -> int:
    """Return how many xDS streams the metrics of a center count."""
    with closing(http.client.HTTPConnection(center, timeout=WAIT_S)) as link:
        link.request("GET", "/metrics")
        page = link.getresponse().read().decode()
    return int(float(re.findall(r"^libevrpc_center_xds_streams (.*)", page, re.MULTILINE)[0]))


def sidecar(folder: Path, port: int, centers: list[str], *, secured: bool = False) -> Process:
    """Return HAProxy as docs/howto/other-languages.md configures it, not started.

    With `secured`, it has the files client.pem and ca.pem of `folder`.
    """
    page = (ROOT / "docs/howto/other-languages.md").read_text()
    text, with_tls = re.findall(r"```haproxy\n(.*?)```", page, re.DOTALL)
    if secured:
        text = re.sub(r" *default-server .*\n", lambda line: line[0] + with_tls, text)
    text = text.replace("127.0.0.1:8900", f"127.0.0.1:{port}").replace("/etc/rpc", str(folder))
    for number, center in enumerate(centers, 1):
        text = text.replace(f"10.0.0.{number}:8899", center)
    return proxies.haproxy(folder, text)


class XdsClient(Process):
    """A program that calls `xds:///echo.EchoService` all the time; see grpcio_client.py.

    Args:
        kind: one of `KINDS`.
        file: its bootstrap file; the log is written beside it.
        pause_ms: the pause between its calls.

    Attributes:
        failed: the errors of its calls, as far as `count` has fetched them.
    """

    def __init__(self, kind: str, file: Path, pause_ms: int = 10) -> None:
        program = {
            "grpcio": [sys.executable, str(_HERE / "grpcio_client.py")],
            "node": ["node", str(_HERE / "client.js")],
        }
        environment = {
            "GRPC_XDS_BOOTSTRAP": str(file),
            "NODE_PATH": str(INSTALLED / "node_modules"),
            **dict.fromkeys(("grpc_proxy", "https_proxy", "http_proxy"), ""),
        }
        words = [*program[kind], f"xds:///{SERVICE}", str(pause_ms)]
        super().__init__(words, file.with_name(f"{kind}.log"), environment)
        self.kind = kind
        self.failed: list[str] = []

    def count(self, calls: int = 0) -> Counter[str]:
        """Make further calls; return how many each server has answered since the last count."""
        self.stdin.write(b"%d\n" % calls)
        self.stdin.flush()
        if not (line := self.stdout.readline()):
            raise ServiceError(f"{self.name} has ended\n{self.log_tail()}")
        tally = json.loads(line)
        self.failed += tally["failed"]
        return Counter(tally["served"])

    def await_servers(self, *names: str, within_s: float = WAIT_S, timed: bool = False) -> float:
        """Wait until each of these servers has answered a call; return the moment.

        The moment is exact enough for a measurement only if the wait is `timed`.
        """
        seen: set[str] = set()

        def all_answered() -> bool:
            seen.update(self.count())
            return seen.issuperset(names)

        def what() -> str:
            return (
                f"{self.kind} calls {names}, not only {seen}: {self.failed[-1:]}\n{self.log_tail()}"
            )

        wait_until(all_answered, within_s, what, timed=timed)
        return monotonic_s()
