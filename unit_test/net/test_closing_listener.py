"""A listener that closes accepts the connections that are being made, and lets no other begin."""

import select
import socket
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from libevrpc.net import listener
from libevrpc.net.addresses import parse_endpoint
from libevrpc.net.listener import Listener
from libevrpc.server.dispatch_thread import DispatchThread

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
        closing = Listener(sock, endpoint, loop, lambda each, _: accepted.append(each))
        assert closing.prepare_close() == 0
        closing.close()
        early.sendall(b"a")
        assert select.select([stack.enter_context(accepted[0])], [], [], 5)[0]
        assert not made


def test_a_handshake_that_has_begun_may_end(monkeypatch):
    monkeypatch.setattr(listener, "is_loopback", lambda _: False)
    monkeypatch.setattr(listener, "HANDSHAKE_S", 2.0)
    with ExitStack() as stack:
        sock, accepted = stack.enter_context(socket.create_server(("127.0.0.1", 0))), []
        sock.setblocking(False)
        # The kernel then keeps a connection half open until its first byte, as a slow link would.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 30)
        far = stack.enter_context(socket.create_connection(sock.getsockname()))
        member = SimpleNamespace(
            add_connection=lambda each, _: not accepted.append(stack.enter_context(each)), closed=0
        )
        thread = DispatchThread([(sock, parse_endpoint("127.0.0.1:1"))], [member], 9)
        thread.start()
        stopping = stack.enter_context(ThreadPoolExecutor(1)).submit(thread.stop, 10)
        assert not wait([stopping], 0.05).done
        far.sendall(b"a")
        stopping.result()
        assert [each.recv(1) for each in accepted] == [b"a"]
