"""With `registry_tls = required`, no program sends plaintext to a registry."""

import select
import socket

import pytest

import libevrpc.grpc
from libevrpc import ConfigError, RpcClient, RpcError, RpcServer, aio
from libevrpc.cli.main import main
from libevrpc.config.credentials import write_secret
from libevrpc.lars import RouteService
from libevrpc.net.tls import HELLO
from unit_test.support.peers import Peers
from unit_test.support.rpc import wait_until

pytestmark = pytest.mark.live

ANNOUNCING = [
    "zk://{}/a.B?auth_file={}",
    "etcd://{}/a.B?auth_file={}",
    "consul://{}/a.B?auth_file={}",
    "http://{}/_tinyrpc_/registry",
]
REFUSAL = "registry_tls = required"


class Idle:
    def ping(self):
        pass


@pytest.fixture(autouse=True)
def required(monkeypatch):
    for section in ("CLIENT", "SERVER"):
        monkeypatch.setenv(f"LIBEVRPC_{section}_REGISTRY_TLS", "required")


@pytest.fixture
def address():
    """Yield the address of a registry that must get no connection."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        assert not select.select([listener], [], [], 0)[0]


@pytest.fixture(params=ANNOUNCING)
def plaintext(request, tmp_path):
    """Yield the target of a port without TLS, and how each connection to it has begun."""
    beginnings = []
    write_secret(tmp_path / "secret", "", "user:password")
    with Peers(lambda sock: beginnings.append(sock.recv(65536)[: len(HELLO)])) as peers:
        yield request.param.format(peers.address, tmp_path / "secret"), beginnings
    assert set(beginnings) - {b""} == {HELLO}


@pytest.mark.slow
def test_a_server_never_falls_back_to_plaintext(plaintext):
    target, beginnings = plaintext
    server = RpcServer("127.0.0.1:0", registry=target.replace("/a.B", ""), drain_s=0.0)
    server.add_object(Idle())
    with server:
        wait_until(lambda: len(beginnings) >= 3)


@pytest.mark.slow
def test_a_client_never_falls_back_to_plaintext(plaintext):
    target, beginnings = plaintext
    with RpcClient(target, timeout_s=0.01) as client:
        with pytest.raises(RpcError):
            client.call("a.B.ping")
        wait_until(lambda: len(beginnings) >= 3)


@pytest.mark.slow
@pytest.mark.parametrize("plaintext", ANNOUNCING[1:2], indirect=True)
def test_the_command_sends_no_plaintext(plaintext, capsys):
    assert main(["list", plaintext[0], "--timeout", "2"]) == 3
    assert "does not answer with TLS" in capsys.readouterr().err


@pytest.mark.slow
def test_the_route_service_sends_no_plaintext(plaintext):
    target, beginnings = plaintext
    with RouteService("127.0.0.1:0", registry=target.replace("/a.B", ""), start_wait_s=0.0):
        wait_until(lambda: beginnings)


@pytest.mark.parametrize("plaintext", ANNOUNCING[-1:], indirect=True)
def test_steering_before_the_start_sends_no_plaintext(plaintext):
    server = RpcServer("127.0.0.1:0", registry=plaintext[0])
    with pytest.raises(RpcError, match="does not answer with TLS"):
        server.set_weight(2)


def test_lars_is_refused(address, capsys):
    target = f"lars://{address}/1.1"
    for make in (RpcClient, aio.RpcClient, libevrpc.grpc.channel):
        with pytest.raises(ConfigError, match=REFUSAL):
            make(target)
    for command in ("call", "bench", "describe", "health"):
        assert main([command, target, "a.B"]) == 2
        assert REFUSAL in capsys.readouterr().err
    assert main(["list", target]) == 2
    assert REFUSAL in capsys.readouterr().err


def test_targets_without_a_plaintext_registry_are_accepted(address, tmp_path):
    for target in (address, f"list://{address}", f"center://{address}", f"file://{tmp_path}/a"):
        RpcClient(target).close()
