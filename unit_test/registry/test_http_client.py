"""One deadline for a request: for the name, all its addresses and all parts of the answer."""

from __future__ import annotations

import socket
import threading
from contextlib import closing
from typing import Any

import pytest

from libevrpc.clock import monotonic_s
from libevrpc.net import dialer
from libevrpc.net.addresses import Endpoint, parse_endpoint
from libevrpc.protocols.http.http1 import HttpAnswerReader
from libevrpc.registry.backends.etcd import gateway as etcd_gateway
from libevrpc.registry.backends.etcd.adapter import options_of
from libevrpc.registry.backends.etcd.gateway import EtcdGateway
from libevrpc.registry.backends.http import adapter as http
from libevrpc.registry.session import DeadlineSocket, RegistryError, dial_by
from unit_test.registry.etcd.relay import target_for
from unit_test.support.peers import Peers
from unit_test.support.rpc import WAIT_S
from unit_test.support.zone import resolve_with

pytestmark = pytest.mark.live


def test_an_http_head_that_trickles_in_ends_with_the_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(etcd_gateway, "ASK_S", 0.3)
    given_up, ended = threading.Event(), threading.Event()
    answer = b'{"header":{"cluster_id":"7"}}'

    def trickle(sock: socket.socket) -> None:
        sock.recv(65536)
        sock.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\nX-Long: " % len(answer))
        for _ in range(400):
            if given_up.wait(0.01):
                return
            sock.sendall(b"x")
        ended.set()
        sock.sendall(b"\r\n\r\n" + answer)

    with (
        Peers(trickle) as peers,
        closing(EtcdGateway(options_of(target_for(peers.address)), 5.0)) as gateway,
    ):
        with pytest.raises(RegistryError, match="no answer in time"):
            gateway.ask("/v3/lease/grant", {})
        assert not ended.is_set()
        given_up.set()


def test_an_answer_that_continues_after_the_deadline_is_given_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """All of it has arrived before the first part is read, so no read has to wait."""
    monkeypatch.setattr(http, "RECEIVE_BYTES", 100)
    sent = threading.Event()

    class Slow(HttpAnswerReader):
        def receive(self, data: bytes) -> Any:
            assert sent.wait(WAIT_S)
            threading.Event().wait(0.1)
            return super().receive(data)

    def answer(sock: socket.socket) -> None:
        sock.recv(65536)
        sock.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n" + bytes(1000))
        sent.set()
        sock.recv(1)

    monkeypatch.setattr(http, "HttpAnswerReader", Slow)
    with Peers(answer) as peers:
        link = http.HttpLink(parse_endpoint(peers.address), "/")
        with pytest.raises(RegistryError, match="no answer within 0.3 s"):
            link.ask("GET", {}, timeout_s=0.3)


def test_a_dead_resolver_causes_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    over = threading.Event()

    def dead(host: str, family: int) -> list[str]:
        over.wait(WAIT_S)
        return []

    resolve_with(monkeypatch, dead)
    try:
        with pytest.raises(OSError, match=r"cannot resolve: no answer within 0\.[0-9]+ s"):
            dial_by(Endpoint("registry.invalid", 1), monotonic_s() + 0.05)
    finally:
        over.set()


def test_all_addresses_of_a_name_share_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """The accept queue is full, so connecting blocks."""
    with socket.socket() as full:
        full.bind(("127.0.0.1", 0))
        full.listen(0)
        address = full.getsockname()
        with socket.create_connection(address):
            found = [(socket.AF_INET, address)] * 16
            monkeypatch.setattr(dialer, "resolve", lambda *_: found)
            connects: list[float] = []
            connect = dialer._connect  # noqa: SLF001 - what each address is given

            def noting(family: Any, where: Any, timeout_s: float) -> Any:
                connects.append(timeout_s)
                return connect(family, where, timeout_s)

            monkeypatch.setattr(dialer, "_connect", noting)
            with pytest.raises(TimeoutError):
                dial_by(Endpoint("registry.invalid", 1), monotonic_s() + 0.2)
            assert connects
            assert sum(connects) <= 0.2 + 1e-6


def test_without_time_there_is_no_connection() -> None:
    with pytest.raises(TimeoutError):
        dial_by(Endpoint("127.0.0.1", 1), monotonic_s())
    with closing(DeadlineSocket()) as sock, pytest.raises(TimeoutError):
        sock.expect_by(monotonic_s())
