"""The answers of an HTTP proxy to CONNECT."""

import socket

import pytest

from libevrpc.net.addresses import Endpoint
from libevrpc.net.proxy import HttpProxy

pytestmark = pytest.mark.live

PROXY = HttpProxy(Endpoint("proxy.invalid", 3128), b"ada:secret")
TARGET = Endpoint("shop.invalid", 443)


@pytest.fixture
def ends():
    near, far = socket.socketpair()
    with near, far:
        yield near, far


@pytest.mark.parametrize(
    "head",
    [
        b"HTTP/1.1 200 Connection established\r\n\r\n",
        b"HTTP/1.0 204\nVia: a\n\n",
        b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n",
    ],
)
def test_the_bytes_of_the_server_stay_in_the_socket(ends, head):
    near, far = ends
    far.sendall(head + b"first")
    PROXY.tunnel(near, TARGET, 5.0)
    assert (near.recv(100), near.getblocking()) == (b"first", False)
    assert far.recv(1000).startswith(b"CONNECT shop.invalid:443 HTTP/1.1\r\nHost: shop.invalid")


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (b"HTTP/1.1 407 Who\x1b[0m\r\n\r\n", r"answers 407 Who\\x1b"),
        (b"\x16\x03", "not HTTP/1"),
        (b"HTTP/2 200\r\n\r\n", "not HTTP/1"),
        (b"HTTP/1.1 100 \r\n\r\n" * 2000, "not HTTP/1"),
        (b"HTTP/1.1 200 OK\r\n", "timed out"),
    ],
    ids=["refusal", "tls", "version", "endless", "slow"],
)
def test_a_failure_is_named(ends, answer, text):
    near, far = ends
    far.sendall(answer)
    with pytest.raises(OSError, match=text):
        PROXY.tunnel(near, TARGET, 0.2 if text == "timed out" else 5.0)


def test_the_password_is_not_shown():
    assert "secret" not in repr(PROXY)
