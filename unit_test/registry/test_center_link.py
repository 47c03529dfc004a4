"""Calls to centers: their answers, and centers that cannot be reached."""

import socket
from collections.abc import Iterator
from typing import Any

import pytest

from libevrpc.gen import center_pb2
from libevrpc.protocols.events import Request
from libevrpc.protocols.prpc.codec import encode_reply
from libevrpc.registry.backends.center import link as module
from libevrpc.registry.backends.center.link import CenterLink
from unit_test.support.channel import Fake
from unit_test.support.net import dead_address
from unit_test.support.rpc import WAIT_S, Serving

pytestmark = pytest.mark.live


@pytest.fixture
def link() -> Iterator[CenterLink]:
    made = CenterLink(lambda center: None)
    yield made
    made.close()


def ask(link: CenterLink, center: str) -> tuple[Any, str]:
    answers: list[tuple[Any, str]] = []
    link.ask(
        center,
        "Places",
        center_pb2.PlacesRequest(address="a:1"),
        center_pb2.PlacesResponse,
        2.0,
        lambda response, why: answers.append((response, why)),
    )
    while not answers:
        link.events.get(timeout=WAIT_S)()
    return answers[0]


def test_an_address_without_a_center_is_a_failure_with_its_reason(
    link: CenterLink, serving: Serving
) -> None:
    response, why = ask(link, serving.address)
    assert response is None
    assert "no service 'evrpc.Center'" in why
    assert why.endswith("; not a center")
    response, why = ask(link, dead_address())
    assert response is None
    assert "Connection refused" in why
    response, why = ask(link, "not an address")
    assert response is None
    assert "address" in why


def test_unreadable_answers_are_failures(link: CenterLink) -> None:
    def answer(sock: socket.socket, request: Request) -> None:
        sock.sendall(encode_reply(request.correlation_id, b"\xff\xff"))

    server = Fake(answer)
    response, why = ask(link, server.address)
    server.close()
    assert response is None
    assert "unreadable answer" in why


def test_the_least_recently_used_center_is_closed(
    link: CenterLink, serving: Serving, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "CHANNELS_MAX", 1)
    port = serving.address.rpartition(":")[2]
    for host in ("127.0.0.1", "localhost", "127.0.0.1"):
        assert "no service" in ask(link, f"{host}:{port}")[1]
