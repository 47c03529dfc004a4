"""Listening on a name or a wildcard, which stand for several addresses."""

import logging
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from libevrpc import ConfigError, RpcClient, RpcServer, ServerController
from libevrpc.net.addresses import Endpoint, format_address
from libevrpc.net.listener import bind_endpoints
from libevrpc.registry.targets import parse_target
from libevrpc.server.membership.registration import advertised_address
from unit_test.support.net import free_port

pytestmark = pytest.mark.live

Names = Callable[..., None]


class Peer:
    def host(self, controller: ServerController) -> str:
        return controller.peer.rpartition(":")[0]


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Names:
    """Give a function that sets the addresses of `x.test`, the only name under `.test`."""
    real = socket.getaddrinfo
    known: list[str] = []

    def answer(host: str, port: int, *more: Any, **options: Any) -> list[Any]:
        if not host.endswith(".test"):
            return real(host, port, *more, **options)
        if host != "x.test" or options.get("flags", 0) & socket.AI_NUMERICHOST:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [found for each in known for found in real(each, port, *more, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", answer)
    return lambda *addresses: known.extend(addresses)


def peer_of(server: RpcServer, host: str) -> str:
    port = int(server.address.rpartition(":")[2])
    with RpcClient(format_address(host, port)) as client:
        found: str = client.call("Peer.host")
        return found


def serving(*listen: str, **settings: Any) -> RpcServer:
    server = RpcServer(listen, threads=1, **settings)
    server.add_object(Peer())
    return server


def test_a_name_is_listened_on_at_each_of_its_addresses(names: Names) -> None:
    names("::1", "127.0.0.1")
    with serving("x.test:0") as server:
        assert server.addresses == (server.address,)
        assert server.address.startswith("x.test:")
        assert peer_of(server, "127.0.0.1") == "127.0.0.1"
        assert peer_of(server, "::1") == "[::1]"


def test_an_address_that_the_machine_lacks_is_left_out(names: Names) -> None:
    names("2001:db8::1", "127.0.0.1")
    with serving("x.test:0") as server:
        assert peer_of(server, "127.0.0.1") == "127.0.0.1"


def test_every_ipv6_address_means_ipv4_too() -> None:
    with serving("[::]:0", security="none") as server:
        assert server.address.startswith("[::]:")
        assert peer_of(server, "127.0.0.1") == "127.0.0.1"
        assert peer_of(server, "::1") == "[::1]"


def test_a_port_that_another_socket_has_for_ipv4_is_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        with serving(f"[::]:{port}", security="none") as server:
            assert peer_of(server, "::1") == "[::1]"
    assert f"[::]:{port} for IPv6 alone: another socket has its port for IPv4" in caplog.text


@pytest.mark.parametrize("other", ["0.0.0.0", "127.0.0.1", "x.test"])
@pytest.mark.parametrize("first", [True, False])
def test_addresses_that_overlap_can_be_listed_together(
    names: Names, caplog: pytest.LogCaptureFixture, other: str, first: bool
) -> None:
    names("127.0.0.1")
    port = free_port()
    listen = [f"[::]:{port}", f"{other}:{port}"]
    with serving(*(listen if first else reversed(listen)), security="none") as server:
        assert server.addresses == tuple(listen if first else reversed(listen))
        assert peer_of(server, "127.0.0.1") == "127.0.0.1"
        assert peer_of(server, "::1") == "[::1]"
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING]


def test_any_free_port_is_free_at_every_address(names: Names) -> None:
    names("::1", "127.0.0.1")
    taken: list[socket.socket] = []

    def take(sock: socket.socket, endpoint: Endpoint) -> None:
        if not taken:  # another program is faster, at the other address
            taken.append(socket.create_server(("127.0.0.1", sock.getsockname()[1])))

    sockets = [sock for sock, _ in bind_endpoints([Endpoint("x.test", 0)], take)]
    ports = {sock.getsockname()[1] for sock in sockets}
    assert len(sockets) == 2
    assert len(ports) == 1
    assert ports != {taken[0].getsockname()[1]}
    for each in (*sockets, *taken):
        each.close()


def test_a_name_that_leads_beyond_this_machine_needs_a_token(names: Names) -> None:
    names("::1", "0.0.0.0")
    server = serving("x.test:0")
    with pytest.raises(ConfigError, match=r"x.test:0 \(0.0.0.0\): reachable from other machines"):
        server.start()
    server.stop()


def test_a_name_of_a_loopback_address_is_not_advertised_to_other_machines(
    names: Names, tmp_path: Path
) -> None:
    names("127.0.0.1")
    server = serving("x.test:0", registry="center://far.test:8899", state_dir=str(tmp_path))
    with pytest.raises(ConfigError, match="loopback.*far.test:8899"):
        server.start()
    server.stop()


def test_a_registry_may_be_named_by_the_name_of_this_machine(names: Names) -> None:
    names("127.0.0.1")
    target = parse_target("center://x.test:8899")
    assert advertised_address("x.test:9998", target, loopback=True) == "x.test:9998"
    assert advertised_address("127.0.0.1:9998", target) == "127.0.0.1:9998"
