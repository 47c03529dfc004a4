"""A listener that closes accepts the connections that are being made, and lets no other begin."""

import select
import socket
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from libevrpc.balancing.endpoints import parse_endpoint
from libevrpc.net import listener
from libevrpc.net.listener import Listener

pytestmark = pytest.mark.live


def test_no_connection_is_made_behind_the_last_accept():
    def connect_late(fd):
        late.connect_ex(address)
        made.extend(select.select([], [late], [], 0.1)[1])

    with ExitStack() as stack:
        sock = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        early = stack.enter_context(socket.create_connection(address := sock.getsockname()))
        late, accepted, made = stack.enter_context(socket.socket()), [], []
        sock.setblocking(False)
        late.setblocking(False)
        endpoint, loop = parse_endpoint("127.0.0.1:1"), SimpleNamespace(unwatch=connect_late)
        Listener(sock, endpoint, loop, lambda each, _: accepted.append(each)).close()
        early.sendall(b"a")
        assert select.select([stack.enter_context(accepted[0])], [], [], 5)[0]
        assert not made


def test_a_handshake_that_has_begun_may_end(monkeypatch):
    with ExitStack() as stack:
        sock, accepted = stack.enter_context(socket.create_server(("127.0.0.1", 0))), []
        sock.setblocking(False)
        # The kernel then keeps a connection half open until its first byte, as a slow link would.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 30)
        far = stack.enter_context(socket.create_connection(sock.getsockname()))

        def sleep(_):
            far.sendall(b"a")
            select.select([sock], [], [], 5)

        monkeypatch.setattr(listener, "is_loopback", lambda _: False)
        monkeypatch.setattr(listener, "time", SimpleNamespace(sleep=sleep))
        endpoint, loop = parse_endpoint("127.0.0.1:1"), SimpleNamespace(unwatch=int)
        Listener(sock, endpoint, loop, lambda each, _: accepted.append(each)).close()
        assert [stack.enter_context(each).recv(1) for each in accepted] == [b"a"]
