"""With `registry_tls = required`, no program contacts a registry that it reaches in plaintext."""

import select
import socket

import pytest

import libevrpc.grpc
from libevrpc import ConfigError, RpcClient, RpcServer, aio
from libevrpc.cli.main import main
from libevrpc.lars import RouteService

pytestmark = pytest.mark.live

ANNOUNCING = ["zk://{}", "etcd://{}", "consul://{}", "http://{}/_tinyrpc_/registry"]
REFUSAL = "registry_tls = required"


@pytest.fixture
def address(monkeypatch):
    """Require TLS, and yield the address of a registry that must get no connection."""
    for section in ("CLIENT", "SERVER"):
        monkeypatch.setenv(f"LIBEVRPC_{section}_REGISTRY_TLS", "required")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        assert not select.select([listener], [], [], 0)[0]


@pytest.mark.parametrize("form", [*ANNOUNCING, "lars://{}/1.1"])
def test_clients_and_commands_refuse_the_target(form, address, capsys):
    target = form.format(address)
    for make in (RpcClient, aio.RpcClient, libevrpc.grpc.channel):
        with pytest.raises(ConfigError, match=REFUSAL):
            make(target)
    for command in ("call", "bench", "describe", "health"):
        named = f"{target}/a.B" if form.endswith("}") else target
        assert main([command, named, "a.B"]) == 2
        assert REFUSAL in capsys.readouterr().err
    assert main(["list", named]) == 2
    assert REFUSAL in capsys.readouterr().err


@pytest.mark.parametrize("form", ANNOUNCING)
def test_servers_refuse_the_registry(form, address, tmp_path, capsys):
    target = form.format(address)
    with pytest.raises(ConfigError, match=REFUSAL):
        RpcServer("127.0.0.1:0", registry=[f"center://{address}", target]).start()
    with pytest.raises(ConfigError, match=REFUSAL):
        RouteService("127.0.0.1:0", registry=target, database=str(tmp_path / "db"))
    options = "--service", "a.B", "--check", "tcp", "--registry", target
    assert main(["register", address, *options]) == 2
    assert REFUSAL in capsys.readouterr().err


def test_steering_before_the_start_asks_no_registry(address):
    server = RpcServer("127.0.0.1:0", registry=ANNOUNCING[-1].format(address))
    with pytest.raises(ConfigError, match=REFUSAL):
        server.set_weight(2)


def test_targets_without_a_plaintext_registry_are_accepted(address, tmp_path):
    for target in (address, f"list://{address}", f"center://{address}", f"file://{tmp_path}/a"):
        RpcClient(target).close()
