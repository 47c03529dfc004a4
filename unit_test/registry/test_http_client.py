"""The HTTP client of the registries: answers, limits, and one deadline for a whole request."""

import socket
import threading
from contextlib import closing
from typing import Any

import pytest

from libevrpc.clock import monotonic_s
from libevrpc.net import dialer
from libevrpc.net.addresses import Endpoint, parse_endpoint
from libevrpc.protocols.http.messages import HttpAnswer, HttpLimits
from libevrpc.registry import http_client
from libevrpc.registry.backends.http import adapter as http
from libevrpc.registry.http_client import (
    HttpClient,
    HttpError,
    HttpTimeoutError,
    Interrupter,
    Request,
)
from unit_test.registry.etcd.test_gateway import hang, receive, saying
from unit_test.support.clock import FakeClock
from unit_test.support.peers import Peers
from unit_test.support.rpc import WAIT_S
from unit_test.support.zone import resolve_with

pytestmark = pytest.mark.live


GET = Request("GET", "/", {})
OK = b"HTTP/1.1 200 OK\r\n"
IN_CHUNKS = OK + b"Transfer-Encoding: chunked\r\n\r\n"
SMALL = HttpLimits(head_bytes_max=100, body_bytes_max=100)


def ask(endpoint: Endpoint, by_s: float, limits: HttpLimits = http.LIMITS) -> HttpAnswer:
    with closing(HttpClient(endpoint, limits, WAIT_S)) as client:
        return client.ask(GET, by_s, Interrupter())


def answer_of(sent: bytes, limits: HttpLimits = http.LIMITS) -> HttpAnswer:
    with Peers(saying(sent)) as peers:
        return ask(parse_endpoint(peers.address), monotonic_s() + WAIT_S, limits)


@pytest.mark.parametrize(
    "sent",
    [
        OK + b"Content-Length: 100\r\n\r\n" + b"x" * 100,
        IN_CHUNKS + b"1\r\nx\r\n" * 100 + b"0\r\n\r\n",
        b"HTTP/1.0 200 OK\n\n" + b"x" * 100,
        b"HTTP/1.1 103 Early Hints\r\nLink: a\r\n\r\n" + OK + b"\r\n" + b"x" * 100,
    ],
    ids=["length", "chunks", "until the end", "after an interim answer"],
)
def test_a_body_is_read_up_to_its_limit(sent: bytes) -> None:
    answer = answer_of(sent, SMALL)
    assert (answer.status, answer.body) == (200, b"x" * 100)


@pytest.mark.parametrize(
    ("sent", "error"),
    [
        (b"", "closes the connection"),
        (b"PRPC", "'PRPC': not HTTP"),
        (b"HTTP/3 200\r\n\r\n", "invalid: HTTP/3"),
        (OK + b"X-Tinyrpc-Servers: a:1,b:2", "incomplete"),
        (OK + b"X-Tinyrpc-Servers: a:1\r\n", "incomplete"),
        (OK + b"Content-Length: 2\r\n\r\nx", "incomplete"),
        (IN_CHUNKS + b"1\r\nx\r\n", "incomplete"),
        (IN_CHUNKS + b"1\r\nx\r\n0", "incomplete"),
        (IN_CHUNKS + b"-" + b"f" * 40 + b"\r\nx", "invalid|incomplete"),
        (OK + b"no colon\r\nX-Tinyrpc-Servers: a:1\r\n\r\n", "invalid header"),
        (OK + b"A b: c\r\nX-Tinyrpc-Servers: a:1\r\n\r\n", "invalid header"),
        (OK + b"A: b\r\n c\r\n\r\n", "invalid header"),
        (OK + b"A: b\rC: d\r\n\r\n", "invalid header"),
        (OK + b"Content-Length: -1\r\n\r\nx", "invalid content-length"),
        (OK + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nxx", "invalid content-length"),
        (OK + b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n", "invalid transfer-encoding"),
        (OK + b"A: b\r\n" * 20 + b"\r\n", "head of more than 100 bytes"),
        (OK + b"Content-Length: 101\r\n\r\nx", "answers more than 100 bytes"),
        (OK + b"\r\n" + b"x" * 101, "answers more than 100 bytes"),
    ],
)
def test_an_invalid_answer_has_a_reason(sent: bytes, error: str) -> None:
    with pytest.raises(HttpError, match=error):
        answer_of(sent, SMALL)


def test_many_headers_arrive_without_those_of_an_interim_answer() -> None:
    sent = b"HTTP/1.1 103 Early Hints\r\nLink: a\r\n\r\n" + OK + b"A: b\r\n" * 200 + b"\r\n"
    assert answer_of(sent).headers == {"a": ", ".join("b" * 200)}


def test_a_space_behind_chunked_is_ignored() -> None:
    assert answer_of(OK + b"Transfer-Encoding: Chunked \r\n\r\n1\r\nx\r\n0\r\n\r\n").body == b"x"


@pytest.mark.parametrize("sent", [Request("GET", "/\n", {}), Request("GET", "/", {"A": "b\rC: d"})])
def test_a_request_with_a_line_break_is_not_sent(sent: Request) -> None:
    with Peers(hang) as peers:
        client = HttpClient(parse_endpoint(peers.address), SMALL, WAIT_S)
        with pytest.raises(HttpError, match="line break"):
            client.ask(sent, monotonic_s() + WAIT_S, Interrupter())
    assert not client.may_have_arrived


def test_a_header_of_megabytes_arrives_unchanged() -> None:
    value = ", ".join(["tcp@a:1"] * 450_000)
    answer = answer_of(OK + f"A: {value}\r\nB: c\r\n\r\n".encode())
    is_unchanged = answer.headers == {"a": value, "b": "c"}  # A diff of megabytes takes minutes.
    assert is_unchanged


def test_headers_are_joined_and_read_as_utf_8_if_possible() -> None:
    sent = OK + "A: unix@/\u00c5\r\n".encode() + b"a: \xe9 \r\n\r\n"
    assert answer_of(sent).headers == {"a": "unix@/\u00c5, \u00e9"}


def test_a_silent_stream_is_not_taken_for_one_that_has_ended() -> None:
    may_continue = threading.Event()

    def script(sock: socket.socket) -> None:
        receive(sock)
        sock.sendall(OK + b"\r\na")
        may_continue.wait(WAIT_S)
        sock.sendall(b"b")

    with (
        Peers(script) as peers,
        closing(HttpClient(parse_endpoint(peers.address), SMALL, WAIT_S)) as client,
    ):
        by_s = monotonic_s() + WAIT_S
        assert client.open_stream(GET, by_s, Interrupter()) is None
        assert client.receive(by_s, Interrupter()) == b"a"
        assert client.receive_now() is None
        may_continue.set()
        assert client.receive(by_s, Interrupter()) == b"b"
        assert client.receive(by_s, Interrupter()) == b""


def test_a_request_that_was_interrupted_beforehand_is_not_sent() -> None:
    interrupter = Interrupter()
    interrupter.interrupt()
    with Peers(hang) as peers:
        client = HttpClient(parse_endpoint(peers.address), SMALL, WAIT_S)
        with pytest.raises(HttpError, match="interrupted"):
            client.ask(GET, monotonic_s() + WAIT_S, interrupter)
    assert not client.may_have_arrived
    assert not client.connected


@pytest.mark.parametrize("start", [OK + b"A: ", OK + b"\r\n"], ids=["head", "body"])
def test_an_answer_that_continues_after_the_deadline_is_given_up(
    start: bytes, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The answer takes several reads, none of which has to wait."""
    monkeypatch.setattr(http_client, "monotonic_s", clock)

    def script(sock: socket.socket) -> None:
        receive(sock)
        clock.advance(2 * WAIT_S)
        sock.sendall(start + b"x" * 300_000 + b"\r\n\r\n")

    with Peers(script) as peers, pytest.raises(HttpTimeoutError):
        ask(parse_endpoint(peers.address), clock() + WAIT_S)


def test_a_dead_resolver_causes_a_timeout(
    clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_client, "monotonic_s", clock)
    over = threading.Event()

    def dead(host: str, family: int) -> list[str]:
        over.wait(WAIT_S)
        return []

    resolve_with(monkeypatch, dead)
    try:
        with pytest.raises(HttpError, match=r"cannot resolve: no answer within 0\.[0-9]+ s"):
            ask(Endpoint("registry.invalid", 1), clock() + 0.05)
    finally:
        over.set()


@pytest.mark.slow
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
            with pytest.raises(HttpTimeoutError):
                ask(Endpoint("registry.invalid", 1), monotonic_s() + 1.0)
            assert connects
            assert sum(connects) <= 1.0


def test_without_time_there_is_no_connection() -> None:
    with Peers(hang) as peers, pytest.raises(HttpTimeoutError):
        ask(parse_endpoint(peers.address), monotonic_s())
    assert not peers.accepted
