"""Only `libevrpc.grpc` needs grpcio."""

import importlib
import subprocess
import sys

import pytest

pytestmark = pytest.mark.live

PROGRAM = """
import sys
sys.modules.update(grpc=None, h2=None, hpack=None)  # as if they were not installed
import libevrpc
class Foo:
    def one(self):
        return 1
server = libevrpc.RpcServer("127.0.0.1:0")
server.add_object(Foo())
with server, libevrpc.RpcClient(server.address, wire="grpc") as client:
    print(client.call("Foo.one"))
try:
    libevrpc.grpc.server()
except ImportError as error:
    print(error)
"""


@pytest.mark.slow
def test_grpc_needs_no_library_and_the_missing_one_is_named():
    lines = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True)
    assert lines == "1\nlibevrpc.grpc needs grpcio: pip install grpcio\n"


def test_the_error_without_grpcio_has_the_missing_modules_name(monkeypatch):
    monkeypatch.setitem(sys.modules, "grpc", None)
    monkeypatch.delitem(sys.modules, "libevrpc.grpc", raising=False)
    with pytest.raises(ModuleNotFoundError, match="pip install grpcio") as raised:
        importlib.import_module("libevrpc.grpc")
    assert raised.value.name == "grpc"
