"""The memory of long messages is reused: counted in page faults, in a process of its own."""

from __future__ import annotations

import copy
import ctypes
import os
import platform
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import libevrpc.grpc
from libevrpc import RpcClient, RpcServer, testing
from libevrpc.cli.main import main
from libevrpc.net import allocator

PROGRAM = """
import resource, sys
from libevrpc import RpcClient, RpcServer

class Mirror:
    def back(self, data):
        return data

keep = {"keep_freed_bytes": int(sys.argv[1])} if sys.argv[1:] else {}
with RpcServer("127.0.0.1:0", **keep) as server, RpcClient(server.address, **keep) as client:
    server.add_object(Mirror())
    client.call("Mirror.back", bytes(100_000))
for _ in range(2):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    blocks = [b"x" * (1 << 20) for _ in range(40)]
    del blocks
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="mallopt is glibc's")
@pytest.mark.parametrize(
    ("arguments", "variables", "kept"),
    [
        ([], {}, False),
        (["67108864"], {}, True),
        (["67108864"], {"MALLOC_TRIM_THRESHOLD_": "100000"}, False),
    ],
)
def test_freed_memory_is_kept_only_on_request(arguments, variables, kept):
    command = [sys.executable, "-c", PROGRAM, *arguments]
    faults = int(subprocess.check_output(command, env={**os.environ, **variables}))
    assert (faults < 10) == kept


def test_an_older_glibc_gets_the_largest_mmap_threshold_that_it_takes(monkeypatch):
    taken = {}

    def mallopt(parameter, value):
        return (parameter != -3 or value <= 32 << 20) and taken.setdefault(parameter, value)

    monkeypatch.setattr(ctypes, "CDLL", lambda _: SimpleNamespace(mallopt=mallopt))
    monkeypatch.setattr(allocator, "_kept_bytes", 0)
    allocator.keep_freed_memory(512 << 20)
    assert taken == {-1: 512 << 20, -2: 64 << 20, -3: 32 << 20}


EXAMPLE = Path(__file__).parents[2] / "config/client.ini"
MIB = 1 << 20
TRIM_THRESHOLD = -1


class Store:
    def get(self):
        return "x" * 300_000


@pytest.fixture
def options(monkeypatch):
    """Return what is passed to mallopt, which is not called."""
    taken = {}
    monkeypatch.setattr(ctypes, "CDLL", lambda _: SimpleNamespace(mallopt=taken.setdefault))
    monkeypatch.setattr(allocator, "_kept_bytes", MIB)
    return taken


def fetch(address, **settings):
    """Receive a long reply with a copy of a client, which is given all settings as arguments."""
    with RpcClient(address, **settings) as original, copy.deepcopy(original) as client:
        assert client is not original
        client.call("Store.get")


@pytest.mark.live
@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_clients_and_test_servers_leave_malloc_alone(options, wire):
    with testing.serve(Store()) as served:
        served.client.call("Store.get")
        fetch(served.address, wire=wire, config=EXAMPLE)
    assert not options


@pytest.mark.live
def test_the_api_of_grpcio_leaves_malloc_alone(options):
    server = libevrpc.grpc.server()
    server.rpc_server.add_object(Store())
    port = server.add_insecure_port("127.0.0.1:0")
    with server.rpc_server, libevrpc.grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        assert len(channel.unary_unary("/Store/get")(b"{}")) > 300_000
    assert not options


@pytest.mark.live
@pytest.mark.parametrize("source", ["argument", "variable", "file"])
def test_the_default_value_counts_if_the_user_sets_it(options, source, monkeypatch, tmp_path):
    settings = {}
    if source == "argument":
        settings["keep_freed_bytes"] = 64 * MIB
    elif source == "variable":
        monkeypatch.setenv("LIBEVRPC_CLIENT_KEEP_FREED_BYTES", "64 MiB")
    else:
        settings["config"] = tmp_path / "client.ini"
        settings["config"].write_text("[client]\nkeep_freed_bytes = 64 MiB\n")
    with testing.serve(Store()) as served:
        fetch(served.address, **settings)
    assert options[TRIM_THRESHOLD] == 64 * MIB


@pytest.mark.live
@pytest.mark.parametrize(("setting", "threshold"), [(None, 64 * MIB), (0, None)])
def test_run_applies_the_servers_value_to_the_process(options, setting, threshold):
    server = RpcServer("127.0.0.1:0", keep_freed_bytes=setting)
    server.add_object(Store())
    server.run(started=lambda: (fetch(server.address), server.stop()))
    assert options.get(TRIM_THRESHOLD) == threshold


@pytest.mark.live
def test_the_process_is_the_programs_again_after_run(options):
    server = RpcServer("127.0.0.1:0")
    server.run(started=server.stop)
    with testing.serve(Store()) as served:
        fetch(served.address)
    assert not options


@pytest.mark.live
def test_the_command_owns_its_process(options):
    with testing.serve(Store()) as served:
        assert main(["call", served.address, "Store.get", "--json"]) == 0
    assert options[TRIM_THRESHOLD] == 64 * MIB


FORKING = """
import ctypes, types
from libevrpc import RpcClient, RpcServer

taken = {}
ctypes.CDLL = lambda _: types.SimpleNamespace(mallopt=taken.setdefault, fflush=bool)

class Child:
    def is_tuned(self, data):
        return bool(taken)

server = RpcServer("127.0.0.1:0", processes=2)
server.add_object(Child())
with server, RpcClient(server.address, timeout_s=20) as client:
    print(client.call("Child.is_tuned", bytes(300_000)), bool(taken))
"""


@pytest.mark.slow
@pytest.mark.live
def test_a_server_owns_its_children_but_not_their_parent():
    assert subprocess.check_output([sys.executable, "-c", FORKING]) == b"True False\n"
