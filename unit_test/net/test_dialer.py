"""Dials that fail, and names that take too long to look up."""

import socket
import threading
from typing import Any

import pytest

from libevrpc import RpcClient, RpcError
from libevrpc.net import resolver
from libevrpc.net.addresses import parse_endpoint
from libevrpc.net.dialer import DialOptions, dial, dial_in_background
from unit_test.support.net import dead_address, free_port
from unit_test.support.rpc import ECHO, WAIT_S, request

pytestmark = pytest.mark.live
TIMES = DialOptions(resolve_s=1.0, connect_s=1.0)


def test_dial_raises_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConnectionRefusedError, match="cannot connect: Connection refused"):
        dial(parse_endpoint(dead_address()), TIMES)
    with pytest.raises(FileNotFoundError, match="No such file"):
        dial(parse_endpoint("unix:///no/such.sock"), TIMES)
    monkeypatch.setattr(resolver, "_resolving", threading.BoundedSemaphore(1))
    resolver._resolving.acquire()  # noqa: SLF001 - as if names were being resolved
    with pytest.raises(OSError, match="are being resolved already"):
        dial(parse_endpoint("some-name.invalid:1"), TIMES)


def test_system_without_threads_fails_the_dial(monkeypatch: pytest.MonkeyPatch) -> None:
    outcomes: list[object] = []

    def none_left(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", none_left)
    dial_in_background(parse_endpoint(dead_address()), TIMES, outcomes.append)
    assert isinstance(outcomes[0], OSError)
    assert "can't start new thread" in outcomes[0].strerror
    for _ in range(resolver.LOOKUPS_MAX + 1):  # none is kept
        with pytest.raises(OSError, match="can't start new thread"):
            dial(parse_endpoint("some-name.invalid:1"), TIMES)


class Own(socket.socket):
    """A socket whose own port is the one that it dials, as the system may choose it."""

    def connect(self, address: Any) -> None:
        self.bind(address)
        super().connect(address)

    def connect_ex(self, address: Any) -> int:
        self.bind(address)
        return super().connect_ex(address)


@pytest.mark.parametrize("wire", ["prpc", "mprpc"])
def test_a_socket_connected_to_itself_is_refused(
    monkeypatch: pytest.MonkeyPatch, wire: str
) -> None:
    address = f"127.0.0.1:{free_port()}"
    monkeypatch.setattr(socket, "socket", Own)
    with (
        RpcClient(address, wire=wire, retries_max=0) as client,
        pytest.raises(RpcError, match=f"{address}: cannot connect: Connection refused"),
    ):
        client.stub(ECHO).Echo(request("x"), timeout_s=WAIT_S)


@pytest.mark.virtual
def test_slow_resolver_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    release = threading.Event()
    real = socket.getaddrinfo

    def slow(*arguments: object, **more: object) -> object:
        if not more.get("flags"):
            release.wait(WAIT_S)
            raise socket.gaierror("the machine's own may take its time, too")
        return real(*arguments, **more)  # type: ignore[arg-type]

    monkeypatch.setattr(socket, "getaddrinfo", slow)
    with pytest.raises(OSError, match="no answer within 0.05 s"):
        dial(parse_endpoint("some-name.invalid:1"), DialOptions(resolve_s=0.05, connect_s=0.1))
    release.set()
