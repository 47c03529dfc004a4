"""Without httptools, all but HTTP works, and errors name the missing package."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.live

PROGRAM = """
import contextlib, logging, socket, sys
sys.modules["httptools"] = None  # as if it were not installed
from libevrpc import HttpRegistry, RpcClient, RpcServer
from libevrpc.registry.backends import consul  # The clients of HTTP registries need no extra.
logging.basicConfig(level="INFO", stream=sys.stdout, format="%(message)s")
class Foo:
    def add(self, one, two):
        return one + two
server = RpcServer("127.0.0.1:0")
server.add_object(Foo())
with server, RpcClient(server.address) as client:
    print(client.call("Foo.add", 1, 2))
    host, port = server.address.split(":")
    with socket.create_connection((host, int(port)), 10) as curl:
        curl.sendall(b"GET /health HTTP/1.1\\r\\n\\r\\n")
        with contextlib.suppress(ConnectionError):
            curl.recv(1)  # until the server hangs up
for wrong in (
    lambda: RpcServer("127.0.0.1:0", wires=["http"]),
    lambda: HttpRegistry(server),
):
    try:
        wrong()
    except Exception as exc:
        print(type(exc).__name__, exc)
"""


@pytest.mark.slow
def test_all_else_works_and_errors_name_the_missing_package() -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=30, check=True
    )
    assert "protocol http is left out: httptools is not installed" in done.stdout
    assert "\n3\n" in done.stdout
    assert "HTTP needs httptools: pip install 'libevrpc[http]'\n" in done.stdout
    lines = [line for line in done.stdout.splitlines() if "Error " in line]
    assert len(lines) == 2
    assert lines[0].startswith("ConfigError wires = http: httptools is missing")
    assert lines[1].startswith("UsageError the registry needs HTTP on its server")
    assert all("libevrpc[http]" in line for line in lines)
