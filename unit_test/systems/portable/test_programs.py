"""What a program does beside its calls works on each system, or is refused clearly."""

import asyncio
import contextlib
import errno
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from selectors import SelectSelector
from types import SimpleNamespace

import psutil
import pytest
import trustme
from launch.process import ROOT, free_ports

import libevrpc
from center.embed import CenterNode
from center.store import Store
from libevrpc import ConfigError, RpcClient, RpcError, RpcServer, StatusCode, aio, native
from libevrpc.net import background_loop
from libevrpc.registry import state_file
from libevrpc.system import system
from libevrpc.system.polling import SelectorSet
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live
not_on_linux = pytest.mark.skipif(system.is_linux, reason="for other systems than Linux")


@libevrpc.service
class Stock:
    def count(self, wait_s: float = 0.0) -> int:
        threading.Event().wait(wait_s)
        return 3

    def count_at_stop(self, controller: libevrpc.ServerController) -> int:
        return 3 if controller.wait_stopping(WAIT_S) else 0

    async def echo(self, data: bytes) -> bytes:
        return data


class Names:
    def get(self):
        return "ä螺😀"


def stock_server(listen="127.0.0.1:0", **settings):
    server = RpcServer(listen, **settings)
    server.add_object(Stock())
    return server


@pytest.fixture
def closed():
    return f"127.0.0.1:{free_ports(1)[0]}"  # On macOS, a port that is only bound does not refuse.


@contextlib.contextmanager
def started(*words, folder=None):
    """Start Python, and end it with its children; on Windows, that of a venv starts another."""
    pipes = dict.fromkeys(("stdin", "stdout"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, *words], cwd=folder, text=True, **pipes) as process:
        own = psutil.Process(process.pid)
        try:
            yield process
        finally:
            with contextlib.suppress(psutil.Error):
                for each in (*own.children(recursive=True), own):
                    each.kill()


def is_refused(address):
    host, _, port = address.rpartition(":")
    with socket.socket() as sock:
        return sock.connect_ex((host, int(port))) == errno.ECONNREFUSED


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_a_refused_connection_is_unavailable_and_the_call_goes_elsewhere(closed, host):
    closed = closed.replace("127.0.0.1", host)
    with RpcClient(closed) as client, pytest.raises(RpcError, match="refused") as caught:
        client.proxy(Stock).count()
    number = 111 if sys.platform == "win32" else errno.ECONNREFUSED
    assert (caught.value.code, caught.value.errno) == (StatusCode.UNAVAILABLE, number)
    with stock_server() as server, RpcClient(f"list://{closed},{server.address}") as client:
        assert [client.proxy(Stock).count() for _ in range(4)] == [3] * 4


@pytest.mark.slow
def test_long_waits_and_long_messages_pass_beside_each_other():
    async def main(address):
        async with aio.RpcClient(address, timeout_s=WAIT_S) as client:
            stock = client.proxy(Stock)
            return await asyncio.gather(stock.count(0.2), stock.echo(data))

    data = os.urandom(8 << 20)
    with stock_server(asyncio_reads=True) as server:
        assert asyncio.run(main(server.address)) == [3, data]
        with RpcClient(server.address, timeout_s=WAIT_S) as client:
            assert client.proxy(Stock).count(0.7) == 3  # The caller begins a long read.


@pytest.mark.skipif(native.IN_USE, reason="the data plane needs epoll")
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])  # A name is dialled on a thread.
def test_a_loop_that_is_full_fails_new_connections_and_keeps_the_others(monkeypatch, host):
    with stock_server() as server:
        release = threading.Event()
        server.add_object(SimpleNamespace(hold=lambda: release.wait(WAIT_S)), "Other")
        # The clients get a new loop, also if a wider fixture keeps one running.
        monkeypatch.setattr(background_loop, "_loop", None)
        monkeypatch.setattr(background_loop, "_users", 0)
        # That loop has room for its pipe and for one socket.
        selector = SelectSelector()
        monkeypatch.setattr(system, "new_poll_set", lambda: SelectorSet(selector, 2))
        address = server.address.replace("127.0.0.1", host)
        with RpcClient(address) as first, RpcClient(address) as second:
            running = first.future("Other.hold", timeout_s=WAIT_S)
            # The request can arrive before the loop watches its socket.
            wait_until(lambda: server.statistics().in_flight and len(selector.get_map()) == 2)
            with pytest.raises(RpcError, match="Too many open files|at most 2") as caught:
                second.future("Stock.count", timeout_s=WAIT_S).result()
            release.set()
            assert (caught.value.code, running.result()) == (StatusCode.UNAVAILABLE, True)


@not_on_linux
def test_several_processes_are_refused():
    with pytest.raises(ConfigError, match="processes = 2 needs Linux"):
        stock_server(processes=2).start()


@pytest.mark.skipif(system.has_unix_sockets, reason="for Windows")
def test_unix_sockets_are_refused():
    with pytest.raises(ConfigError, match="no Unix sockets"):
        stock_server("unix:///stock").start()
    with RpcClient("unix:///stock") as client, pytest.raises(RpcError, match="no Unix sockets"):
        client.proxy(Stock).count()


@pytest.mark.parametrize("number", system.stop_signals, ids=lambda each: each.name)
@pytest.mark.parametrize("on_asyncio", [False, True])
def test_a_signal_stops_a_server_after_its_call(number, on_asyncio):
    def call_and_signal():
        wait_until(lambda: not is_refused(address))
        with RpcClient(address, timeout_s=WAIT_S) as client:
            future = client.future("Stock.count_at_stop")
            wait_until(lambda: server.statistics().in_flight)
            signal.raise_signal(number)  # It reaches this thread, as one from outside may.
            results.append(future.result())

    address = f"127.0.0.1:{free_ports(1)[0]}"
    server, results = stock_server(address), []
    (caller := threading.Thread(target=call_and_signal)).start()
    asyncio.run(server.run_async()) if on_asyncio else server.run()
    caller.join()
    assert results == [3]


def test_a_file_lists_the_servers(tmp_path):
    with stock_server() as server:
        (path := tmp_path / "servers").write_text(f"{server.address}\n")
        with RpcClient(path.as_uri()) as client:
            assert client.proxy(Stock).count() == 3


def test_the_oldest_state_files_are_removed_with_their_locks(tmp_path, monkeypatch):
    monkeypatch.setattr(state_file, "RECORDS_MAX", 2)
    for number in range(4):
        file = state_file.StateFile(tmp_path, "map", str(number), durable=True)
        assert file.write(b"first")
        assert file.write(b"\n\x1a")
        os.utime(file.path, (number, number))
    assert (file.read(), len(list(tmp_path.iterdir()))) == (b"\n\x1a", 4)


def test_credentials_of_grpcio_secure_a_channel():
    import grpc

    import libevrpc.grpc

    own = (issuer := trustme.CA()).issue_cert("127.0.0.1")
    pair = own.private_key_pem.bytes(), own.cert_chain_pems[0].bytes()
    handlers = {"Echo": grpc.unary_unary_rpc_method_handler(lambda request, _: request)}
    server = libevrpc.grpc.server(handlers=[grpc.method_handlers_generic_handler("a.B", handlers)])
    port = server.add_secure_port("127.0.0.1:0", libevrpc.grpc.ssl_server_credentials([pair]))
    server.start()
    trusted = libevrpc.grpc.ssl_channel_credentials(issuer.cert_pem.bytes())
    try:
        with libevrpc.grpc.secure_channel(f"127.0.0.1:{port}", trusted) as channel:
            assert channel.unary_unary("/a.B/Echo")(b"hi", timeout=WAIT_S) == b"hi"
    finally:
        server.stop(None).wait()


# -- centers ---------------------------------------------------------------------------------


@pytest.fixture
def listed(tmp_path):
    (path := tmp_path / "list").write_text("1 127.0.0.1 {} {}\n".format(*free_ports(2)))
    return path


@pytest.mark.slow
def test_an_embedded_center_keeps_its_record_and_locks_its_folder(listed, tmp_path, capfd):
    center, data = CenterNode(1, listed, data_dir=str(tmp_path / "data")), tmp_path / "data"
    state = {"state_dir": str(tmp_path)}
    epochs = []
    for _ in range(2):
        with center, stock_server(registry=center.target, **state):
            with RpcClient(center.target, timeout_s=WAIT_S, **state) as client:
                assert client.proxy(Stock).count() == 3
            epochs.append(center.status(WAIT_S).epoch)
            with pytest.raises(ConfigError, match="in use by another center"):
                Store(data, 1)
    assert epochs[1] > epochs[0]
    assert "Traceback" not in capfd.readouterr().err


@pytest.mark.slow
def test_an_embedded_center_ends_with_its_program(listed, tmp_path):
    program = (
        "import os, sys; from center.embed import CenterNode\n"
        "(center := CenterNode(1, sys.argv[1], data_dir=sys.argv[2])).start()\n"
        "print(center.address, flush=True); input(); os._exit(1)"
    )
    with started("-c", program, listed, tmp_path / "data") as process:
        address = process.stdout.readline().strip()
        assert not is_refused(address)
        print(file=process.stdin, flush=True)
        wait_until(lambda: is_refused(address))


# -- the command -----------------------------------------------------------------------------


def command(*words, folder=None):
    words = [sys.executable, "-m", "libevrpc", *map(str, words)]
    return subprocess.run(words, cwd=folder, input="", capture_output=True, text=True)


@pytest.mark.slow
def test_a_token_from_keygen_protects_a_server(tmp_path):
    path = tmp_path / "token"
    assert command("keygen", "token", path).returncode == 0
    with stock_server(token_file=str(path)) as server:
        assert "UNAUTHENTICATED" in command("call", server.address, "Stock.count").stderr
        assert command("call", server.address, "Stock.count", "--token-file", path).stdout == "3\n"


@pytest.mark.slow
def test_json_in_a_pipe_is_valid_whatever_the_code_page():
    with RpcServer("127.0.0.1:0") as server:
        server.add_object(Names())
        words = [sys.executable, "-m", "libevrpc", "call", server.address, "Names.get", "--json"]
        environ = os.environ | {"PYTHONIOENCODING": "cp1252"}
        assert json.loads(subprocess.check_output(words, input=b"", env=environ)) == "ä螺😀"


@pytest.mark.slow
def test_run_ends_with_the_status_of_its_program():
    program = "import grpc; print(type(grpc.server(None)).__module__); raise SystemExit(7)"
    done = command("run", sys.executable, "-c", program)
    assert (done.returncode, done.stdout.partition(".")[0]) == (7, "libevrpc")


@pytest.mark.slow
def test_gen_compiles_a_service(tmp_path):
    text = 'syntax = "proto3"; message M {} service S { rpc Get(M) returns (M); }'
    (tmp_path / "s.proto").write_text(text)
    done = command("gen", "s.proto", folder=tmp_path)
    assert done.returncode == 0, done.stderr
    assert {each.name for each in tmp_path.glob("*.py")} == {"s_pb2.py", "s_evrpc.py"}


@pytest.mark.skipif(sys.platform == "linux", reason="unit_test/interop runs them")
@pytest.mark.parametrize(
    "name",
    ["center_cluster", "echo", "lars_echo", "ledger", "plain_object", "shop", "tinyrpc_http"],
)
def test_a_sample_runs(name):
    words = [sys.executable, ROOT / "samples" / name / "run.py"]
    done = subprocess.run(words, input="", capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
def test_serve_reloads_a_changed_service(tmp_path):
    source = "class Version:\n    def get(self):\n        return {}\n"
    (path := tmp_path / "version.py").write_text(source.format(1))
    words = "-m", "libevrpc", "serve", "version:Version", "--reload", "--listen", "127.0.0.1:0"
    with started(*words, folder=tmp_path) as process:
        for version in (1, 2):
            address = process.stdout.readline().split()[-1]
            with RpcClient(address, timeout_s=WAIT_S) as client:
                assert client.call("Version.get") == version
            if version == 1:
                path.write_text(source.format(2))
