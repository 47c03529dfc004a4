"""Message servers over TCP and UDP."""

import asyncio
import queue
import socket
from contextvars import ContextVar

import pytest

from libevrpc import ConfigError, RpcError, UsageError
from libevrpc.lars import LarsClient, TcpClient, TcpServer, UdpServer, reactor
from libevrpc.protocols.lars import codec
from unit_test.support.net import dead_address
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live
FREE = "127.0.0.1:0"


def test_hooks_and_tasks_run_on_the_loops_of_their_connections(site):
    closed = []
    server = TcpServer(
        FREE, threads=2, on_open=lambda c: c.send(c.loop, b""), on_close=closed.append
    )

    def greet(text):
        return lambda loop: [each.send(9, text) for each in server.connections(loop)]

    with server:
        peers = [site.connect(server) for _ in range(2)]
        assert [each.receive()[0] for each in peers] == [0, 1]
        server.post(greet(b"one"), 1)
        server.post(greet(b"all"))
        assert [peers[each].receive()[1] for each in (0, 1, 1)] == [b"all", b"one", b"all"]
        assert server.statistics()["connections"] == 2
    assert len(closed) == 2
    assert not server.post(print)
    assert not closed[0].send(1, b"")
    with pytest.raises(UsageError, match="stopped"):
        server.start()


def test_faults_are_counted_and_logged_once(site, caplog):
    server = site.enter_context(TcpServer(FREE))
    server.add_handler(1, lambda peer, body: peer.send(1, body))
    server.add_handler(2, lambda peer, body: server.stop())
    peer = site.connect(server)
    for number in (2, 3, 2, 4, 1):
        peer.send(number, bytes(65527))
    assert peer.receive() == (1, bytes(65527))
    peer.sock.sendall(b"GET / HTTP/1.1\r\n")
    with pytest.raises(ConnectionError):
        peer.receive()
    assert server.counters.snapshot() == {"handler_2_failed": 2, "unknown_id": 2, "bad_length": 1}
    assert len(caplog.records) == 3


def test_a_body_that_looks_like_a_message_stays_a_body(site):
    server = site.enter_context(TcpServer(FREE))
    server.add_handler(1, lambda peer, body: peer.send(1, body))
    peer, body = site.connect(server), codec.encode_frame(1, b"inner")
    frame = codec.encode_frame(1, body)
    peer.sock.sendall(codec.encode_frame(1, b"first") + frame[: -len(body)])
    assert peer.receive() == (1, b"first")  # so the header has been read without its body
    peer.sock.sendall(body)
    assert peer.receive() == (1, body)


def test_a_body_that_no_frame_holds_is_refused(site):
    opened = queue.SimpleQueue()
    site.connect(site.enter_context(TcpServer(FREE, on_open=opened.put)))
    with pytest.raises(UsageError, match="65528 bytes; at most 65527"):
        opened.get(timeout=WAIT_S).send(1, bytes(codec.BODY_BYTES_MAX + 1))


def test_each_of_many_peers_gets_what_was_sent_before_its_close(site):
    server = site.enter_context(TcpServer(FREE))
    server.add_handler(1, lambda peer, body: peer.send(1, b"%d" % peer.unsent_bytes))
    server.add_handler(2, lambda peer, body: (peer.send(2, body), peer.close()))
    peers = [site.connect(server) for _ in range(40)]
    for number, body in ((1, b"0"), (1, b"0"), (2, b"last")):
        for peer in peers:
            peer.send(number, body)
        assert {peer.receive() for peer in peers} == {(number, body)}


def test_a_peer_that_does_not_read_is_closed(site, monkeypatch):
    monkeypatch.setattr(reactor, "UNSENT_BYTES_MAX", 100_000)
    opened = queue.SimpleQueue()
    server = site.enter_context(TcpServer(FREE, on_open=opened.put))
    site.connect(server)
    connection = opened.get(timeout=WAIT_S)
    assert not all(connection.send(1, bytes(60_000)) for _ in range(1000))
    wait_until(lambda: server.statistics() == {"slow_peer": 1})


def test_a_client_goes_on_to_the_next_server(site):
    one, two = (site.enter_context(TcpServer(FREE)) for _ in range(2))
    events = queue.SimpleQueue()
    with TcpClient(
        [dead_address(), one.address, two.address], on_open=events.put, on_close=events.put
    ):
        assert events.get(timeout=WAIT_S).address == one.address
        one.stop()
        assert [events.get(timeout=WAIT_S).address for _ in range(2)] == [one.address, two.address]


@pytest.mark.parametrize("kind", [TcpServer, UdpServer])
def test_wrong_use(kind):
    with kind(FREE) as server:
        for listen, words in (
            (server.address, "in use"),
            ("0.0.0.0:0", "security = none"),
            ("unix:///x", "host:port"),
            ("no.example.com:1", "name server"),
        ):
            with pytest.raises(ConfigError, match=words):
                kind(listen).start()
        server.add_handler(1, print)
        for wrong in (
            lambda: server.add_handler(1, print),
            lambda: server.post(print, 1),
            lambda: TcpServer(FREE, threads=0),
            lambda: TcpClient([]),
        ):
            with pytest.raises(UsageError):
                wrong()


@pytest.mark.parametrize("reply", [(8, b""), (5, b"\xff"), (5, b""), (5, b"\x20\x02")])
def test_the_client_refuses_wrong_answers(site, reply):
    server = site.enter_context(UdpServer(FREE, ports=3))
    server.add_handler(4, lambda peer, body: peer.send(*reply))
    with pytest.raises(RpcError, match="INTERNAL"):
        site.client(server).get_host(1, 1)


def test_a_late_answer_is_not_taken_for_the_next_request(site):
    peers = queue.SimpleQueue()
    server = site.enter_context(UdpServer(FREE, ports=3))
    server.add_handler(7, lambda peer, body: peers.put(peer))
    client = site.client(server)
    for _ in range(2):
        with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
            client.get_route(1, 1, timeout_s=0.02)
        peers.get(timeout=WAIT_S).send(8, b"")
    server.stop()
    client.report(1, 1, "127.0.0.1", 1, 0)
    with pytest.raises(RpcError, match="UNAVAILABLE.*does it run"):
        client.get_host(1, 1)
    for wrong in (
        lambda: client.get_host(-1, 1),
        lambda: client.get_host("1", "1"),
        lambda: client.report(1, 1, "127.0.0.1", 1, True),
        lambda: client.get_host(1, 1, timeout_s=0),
        lambda: client.report(1, 1, "x", 1, 0),
        lambda: LarsClient(server.address, ip_order="big"),
    ):
        with pytest.raises(UsageError):
            wrong()


def test_hooks_that_raise_are_counted_and_logged_once(site, caplog):
    server = site.enter_context(TcpServer(FREE, on_open=int, on_close=int))
    for _ in range(3):
        site.connect(server).close()
    wait_until(lambda: server.statistics() == {"on_open_failed": 3, "on_close_failed": 3})
    assert len(caplog.records) == 2


class UnprintableError(Exception):
    def __repr__(self):
        raise ValueError


@pytest.mark.parametrize(
    "error", [SystemExit, KeyboardInterrupt, asyncio.CancelledError, UnprintableError]
)
def test_no_exception_of_a_callback_loses_the_next_message(site, error):
    def fail(*_):
        raise error

    server = site.enter_context(TcpServer(FREE, on_open=fail, on_close=fail))
    server.add_handler(1, fail)
    server.add_handler(2, lambda peer, body: peer.send(2, body))
    server.post(fail)
    peer = site.connect(server)
    peer.sock.sendall(codec.encode_frame(1, b"first") + codec.encode_frame(2, b"second"))
    assert peer.receive() == (2, b"second")
    server.stop()
    failed = ("on_open_failed", "handler_1_failed", "on_close_failed")
    assert server.counters.snapshot() == dict.fromkeys(failed, 1)


def test_each_callback_has_context_variables_of_its_own(site):
    user, seen = ContextVar("user", default=None), queue.SimpleQueue()

    def note(*_):
        seen.put(user.get())
        user.set("ann")

    for server, kind, callbacks in (
        (TcpServer(FREE, on_open=note, on_close=note), socket.SOCK_STREAM, 8),
        (UdpServer(FREE), socket.SOCK_DGRAM, 4),
    ):
        site.enter_context(server).add_handler(1, note)
        for _ in range(2):
            server.post(note)
            with socket.socket(type=kind) as sock:
                sock.connect(("127.0.0.1", int(server.address.rpartition(":")[2])))
                sock.send(codec.encode_frame(1, b"x"))
        assert {seen.get(timeout=WAIT_S) for _ in range(callbacks)} == {None}
