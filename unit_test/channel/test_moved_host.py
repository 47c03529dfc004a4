"""A host that vanishes without a word: the client dials anew beside its connection."""

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from libevrpc import RpcClient, RpcError, RpcServer
from libevrpc.config.credentials import write_secret
from libevrpc.gen import center_pb2
from libevrpc.protocols.events import Request
from libevrpc.protocols.prpc.codec import encode_reply
from libevrpc.registry.backends.center.link import CenterLink
from unit_test.support.channel import Fake
from unit_test.support.peers import Peers
from unit_test.support.rpc import WAIT_S

pytestmark = pytest.mark.virtual


class Shop:
    def double(self, number: int) -> int:
        return 2 * number


class Host:
    """An address that leads to a server; from `gone` on it reads all and answers nothing."""

    def __init__(self, address: str, port: int) -> None:
        self.gone = threading.Event()
        self._to = (address, port)
        self.peers = Peers(self._relay, socket.create_server(("127.0.0.2", port)))

    def _relay(self, near: socket.socket) -> None:
        with socket.create_connection(self._to) as far:
            back = threading.Thread(target=self._pump, args=(far, near))
            back.start()
            self._pump(near, far)
            with contextlib.suppress(OSError):
                far.shutdown(socket.SHUT_RDWR)
            back.join()

    def _pump(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if not self.gone.is_set():
                    target.sendall(data)


@pytest.fixture
def wire() -> str:
    return "prpc"


@pytest.fixture
def moving(wire: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Host, list[str], int]]:
    """Give a host, the address of `shop.test`, which is that host's, and the port."""
    real, named = socket.getaddrinfo, ["127.0.0.2"]

    def answer(host: str, port: int, *more: Any, **options: Any) -> list[Any]:
        if host != "shop.test":
            return real(host, port, *more, **options)
        if options.get("flags", 0) & socket.AI_NUMERICHOST:
            raise socket.gaierror(socket.EAI_NONAME, "no number")
        return real(named[0], port, *more, **options)

    monkeypatch.setattr(socket, "getaddrinfo", answer)
    with RpcServer("127.0.0.3:0", threads=1, wires=() if wire == "prpc" else wire) as server:
        server.add_object(Shop())
        port = int(server.address.rpartition(":")[2])
        host = Host("127.0.0.3", port)
        yield host, named, port
        host.peers.close()


def answers(client: RpcClient) -> bool:
    try:
        return bool(client.call("Shop.double", 2, timeout_s=0.1) == 4)
    except RpcError:
        return False


@pytest.mark.parametrize("wire", ["prpc", "tinyrpc", "geerpc"])
def test_a_host_that_returns_with_another_address_is_called_there(
    world, moving: tuple[Host, list[str], int], wire: str
) -> None:
    host, named, port = moving
    with RpcClient(f"shop.test:{port}", wire=wire, timeout_s=WAIT_S) as client:
        assert answers(client)
        host.gone.set()
        assert not answers(client)
        named[0] = "127.0.0.3"
        assert not answers(client)  # without pings, only a second call shows the silence
        world.advance(1.1)
        assert answers(client)


@pytest.fixture
def guarded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Have the servers and clients of a test want and show a token."""
    write_secret(tmp_path / "token", "of a test", "0123456789abcdef" * 2)
    for role in ("SERVER", "CLIENT"):
        monkeypatch.setenv(f"LIBEVRPC_{role}_TOKEN_FILE", str(tmp_path / "token"))


def test_the_new_address_is_shown_the_token(
    world, guarded: None, moving: tuple[Host, list[str], int], caplog: pytest.LogCaptureFixture
) -> None:
    host, named, port = moving
    with RpcClient(f"shop.test:{port}", timeout_s=WAIT_S) as client:
        assert answers(client)
        host.gone.set()
        assert not answers(client)
        named[0] = "127.0.0.3"
        world.advance(1.1)
        assert answers(client)
    assert "token" not in caplog.text  # the server logs each peer that does not show it


@pytest.mark.parametrize("wire", ["prpc", "tinyrpc"])
def test_callers_that_cancel_instead_of_a_deadline_are_served_there_too(
    world, moving: tuple[Host, list[str], int], wire: str
) -> None:
    host, named, port = moving

    def answered() -> bool:
        future = client.future("Shop.double", 2, timeout_s=WAIT_S)
        try:
            return bool(future.result(0.1) == 4)
        except TimeoutError:
            future.cancel()
            return False

    with RpcClient(f"shop.test:{port}", wire=wire) as client:
        assert answered()
        host.gone.set()
        assert not answered()
        named[0] = "127.0.0.3"
        assert not answered()
        world.advance(1.1)
        assert answered()


def test_a_connection_that_a_nat_has_forgotten_is_replaced_without_a_hello(
    world, fake: Callable[..., Fake]
) -> None:
    """As with brpc's servers, which send no hello with a time-out."""
    known: set[socket.socket] = set()
    forgotten: set[socket.socket] = set()

    def answer(sock: socket.socket, request: Request) -> None:
        known.add(sock)
        if sock not in forgotten:
            sock.sendall(encode_reply(request.correlation_id, b"\x04"))

    with RpcClient(fake(answer).address) as client:
        assert answers(client)
        forgotten |= known
        assert not answers(client)
        world.advance(1.1)
        assert answers(client)
        assert len(known) == 2


def test_a_server_that_is_frozen_keeps_its_connection(
    world,
    moving: tuple[Host, list[str], int],
) -> None:
    host, _, port = moving
    with RpcClient(f"shop.test:{port}") as client:
        assert answers(client)
        host.gone.set()
        for _ in range(5):
            assert not answers(client)
            world.advance(1.1)
        assert host.peers.accepted == 2  # one beside the old one, however many calls fail
        host.gone.clear()
        assert answers(client)


def test_a_center_that_has_moved_is_asked_at_its_new_address(
    world,
    moving: tuple[Host, list[str], int],
) -> None:
    host, named, port = moving
    link = CenterLink(lambda center: None)

    def answered() -> bool:
        errors: list[str] = []
        request, answer = center_pb2.PullRequest(), center_pb2.PullResponse
        center = f"shop.test:{port}"
        link.ask(center, "Pull", request, answer, 0.1, lambda response, why: errors.append(why))
        while not errors:
            link.events.get(timeout=WAIT_S)()
        return "not a center" in errors[0]  # but a server of another service

    try:
        assert answered()
        host.gone.set()
        assert not answered()
        named[0] = "127.0.0.3"
        world.advance(1.1)
        assert answered()
    finally:
        link.close()
