"""The memory of long messages is reused: counted in page faults, in a process of its own."""

import contextlib
import copy
import ctypes
import http.client
import json
import os
import platform
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import trustme

import libevrpc
import libevrpc.grpc
from libevrpc import RpcClient, RpcServer, testing
from libevrpc.cli.main import main
from libevrpc.net import allocator
from libevrpc.server.connection import session

MIB = 1 << 20
with_glibc = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="it tests glibc's malloc")

PROGRAM = """
import resource, sys
from libevrpc import RpcClient, RpcServer

class Mirror:
    def back(self, data):
        return data

message_bytes, freed_mib, *setting = map(int, sys.argv[1:])
keep = {"keep_freed_bytes": setting[0]} if setting else {}
with RpcServer("127.0.0.1:0", **keep) as server, RpcClient(server.address, **keep) as client:
    server.add_object(Mirror())
    client.call("Mirror.back", bytes(message_bytes))
# A list that grew among the blocks could lie above them, and keep glibc from trimming the heap.
blocks = [None] * freed_mib
for _ in range(3):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for size in (1 << 20, 0):
        for index in range(freed_mib):
            blocks[index] = b"x" * size
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.slow
@pytest.mark.live
@with_glibc
@pytest.mark.parametrize(
    ("message_bytes", "freed_mib", "setting", "variables", "kept"),
    [
        (2 * MIB, 12, [], {}, True),
        (2 * MIB, 40, [], {}, False),
        (16 * MIB, 60, [], {}, True),
        (16 * MIB, 160, [], {}, False),
        (2 * MIB, 12, [0], {}, False),
        (2 * MIB, 12, [], {"MALLOC_TRIM_THRESHOLD_": "100000"}, False),
        (100_000, 40, [], {}, False),
        (100_000, 40, [64 * MIB], {}, True),
        (100_000, 40, [64 * MIB], {"MALLOC_TRIM_THRESHOLD_": "100000"}, False),
    ],
)
def test_kept_memory_follows_the_messages_unless_the_user_decides(
    message_bytes, freed_mib, setting, variables, kept
):
    command = [sys.executable, "-c", PROGRAM, *map(str, [message_bytes, freed_mib, *setting])]
    faults = int(subprocess.check_output(command, env={**os.environ, **variables}))
    assert (faults < 10) == kept


BURST = """
import json, resource, subprocess, sys, time
from concurrent.futures import ThreadPoolExecutor
import libevrpc

@libevrpc.service
class Mirror:
    def back(self, data: bytes) -> bytes:
        return data

    def resident_mib(self) -> float:
        with open("/proc/self/statm") as file:
            return int(file.read().split()[1]) * resource.getpagesize() / 2**20

side, start, pem_file, ca_file, threads, bound_mib = sys.argv[1:]
if side == "server":
    server = libevrpc.RpcServer("127.0.0.1:0", tls_cert_file=pem_file)
    server.add_object(Mirror())
    def serve():
        print(server.address, flush=True)
        sys.stdin.read()
        server.stop()
    server.run(started=serve) if start == "run" else (server.start(), serve())
    sys.exit()

command = [sys.executable, __file__, "server", *sys.argv[2:]]
with (
    subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server,
    libevrpc.RpcClient(server.stdout.readline().strip(), tls_ca_file=ca_file) as client,
    ThreadPoolExecutor(int(threads)) as pool,
):
    ends = Mirror(), client.proxy(Mirror, timeout_s=50)
    message = b"x" * 2**24
    before = [end.resident_mib() for end in ends]
    list(pool.map(lambda _: len(ends[1].back(message)), range(24)))
    for _ in range(100):  # A thread may still be about to free the last message.
        grown = [end.resident_mib() - earlier for end, earlier in zip(ends, before)]
        if max(grown) <= int(bound_mib):
            break
        time.sleep(0.05)
print(json.dumps(grown))
"""


@pytest.mark.slow
@pytest.mark.live
@with_glibc
@pytest.mark.parametrize(
    ("start", "has_tls", "threads", "variables", "bound_mib"),
    [
        ("start", False, 1, {}, 2 * 64),
        ("run", True, 1, {}, 2 * 64),
        ("start", True, 4, {}, 5 * 64),
        ("run", False, 4, {}, 5 * 64),
        ("run", True, 4, {"MALLOC_MMAP_THRESHOLD_": "131072"}, 15),  # less than one message
    ],
)
@pytest.mark.thinned
def test_an_idle_process_keeps_no_more_than_the_manual_says(
    tmp_path, start, has_tls, threads, variables, bound_mib
):
    pem_file, ca_file, program = tmp_path / "own.pem", tmp_path / "ca.pem", tmp_path / "burst.py"
    issuer = trustme.CA()
    issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem_file)
    issuer.cert_pem.write_to_path(ca_file)
    program.write_text(BURST)
    files = (pem_file, ca_file) if has_tls else ("", "")
    command = [sys.executable, program, "client", start, *files, str(threads), str(bound_mib)]
    output = subprocess.check_output(command, env={**os.environ, **variables})
    client_mib, server_mib = json.loads(output)
    assert client_mib <= bound_mib
    assert server_mib <= bound_mib


def test_an_older_glibc_gets_the_largest_mmap_threshold_that_it_takes(monkeypatch):
    taken = {}

    def mallopt(parameter, value):
        return (parameter != -3 or value <= 32 << 20) and taken.setdefault(parameter, value)

    monkeypatch.setattr(ctypes, "CDLL", lambda _: SimpleNamespace(mallopt=mallopt))
    monkeypatch.setattr(allocator, "_kept_bytes", 0)
    allocator.keep_freed_memory(512 << 20, MIB)
    assert taken == {-1: 512 << 20, -2: 64 << 20, -3: 32 << 20}


EXAMPLE = Path(__file__).parents[2] / "config/client.ini"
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
def test_clients_and_test_servers_fix_no_threshold(options, wire):
    with testing.serve(Store()) as served:
        served.client.call("Store.get")
        fetch(served.address, wire=wire, config=EXAMPLE)
    assert not options


@pytest.mark.live
def test_the_api_of_grpcio_fixes_no_threshold(options):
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


@pytest.mark.live
def test_a_long_request_over_http_counts_too(monkeypatch):
    sizes = []
    monkeypatch.setattr(session, "keep_freed_memory", lambda kept, size: sizes.append(size))

    @libevrpc.service
    class Uploads:
        def put(self, text: str) -> None: ...

    body = json.dumps({"text": "x" * 100_000})
    with testing.serve(Uploads()) as served:
        address = str(served.server.address)
        with contextlib.closing(http.client.HTTPConnection(address, timeout=30)) as connection:
            connection.request("POST", "/Uploads/put", body, {"content-type": "application/json"})
            assert connection.getresponse().status == 200
    assert sizes == [len(body)]
