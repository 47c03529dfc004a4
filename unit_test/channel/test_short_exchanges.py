"""Each step of a connection for one call, with a fake loop, dialer and transport."""

from types import SimpleNamespace

import pytest

from libevrpc.channel import short_connections
from libevrpc.channel.pending import CallFailure, ClientCall
from libevrpc.errors import Errno
from libevrpc.net.addresses import Endpoint
from unit_test.channel.fakes import ManualLoop, failed
from unit_test.support.channel import LIMITS


class FakeTransport:
    """A connected socket, and also its transport."""

    owner = None
    closed = False
    released = False
    bytes_out = 0
    unsent_bytes = 0

    def __init__(self, loop):
        self.loop = loop

    def start(self, owner):
        self.owner = owner

    def send(self, frame, sender):
        return True

    def close(self, reason="closed"):
        if self.owner is not None and not self.closed:
            self.loop.post(lambda: self.owner.on_shut(reason))
        self.closed = True

    def release(self):
        self.released = True


class Scene:
    """Short connections that allow two calls at once."""

    def __init__(self, monkeypatch):
        self.loop = ManualLoop()
        self.connects = []
        self.downs = []
        dialer = SimpleNamespace(
            connect=self.connects.append, close=self.connects.clear, last_errno=0
        )
        monkeypatch.setattr(short_connections, "LoopDialer", lambda *_: dialer)
        monkeypatch.setattr(short_connections, "Transport", lambda sock, *_, **__: sock)
        for module in ("pending", "sleeping"):
            monkeypatch.setattr(f"libevrpc.channel.{module}.monotonic_s", lambda: self.loop.now_s)
        self.connection = short_connections.ShortConnections(
            Endpoint("peer", 1), self.loop, LIMITS, self.downs.append
        )
        self.connection.dial(None)

    def start(self, **fields):
        call = ClientCall(self.connection.next_id(), self.loop.now_s + 5, lambda _: None, **fields)
        self.connection.start(call, b"x")
        return call

    def accept(self):
        self.loop.advance()
        transport = FakeTransport(self.loop)
        self.connects.pop(0)(transport)
        return transport

    def assert_empty(self):
        self.loop.advance()
        assert (self.connection.exchanges, self.connection.counted) == ({}, {})
        assert not self.connection.pending.waiters


@pytest.fixture
def scene(monkeypatch):
    return Scene(monkeypatch)


@pytest.mark.parametrize(
    ("state", "errno"), [("retired", Errno.STOPPING), ("closed", Errno.CLOSED)]
)
def test_a_refused_call_leaves_nothing(scene, state, errno):
    if state == "retired":
        scene.connection.retire()
    scene.connection.close("closed")
    scene.loop.advance()
    call = ClientCall(1, 0)
    scene.connection.run(call, b"x")
    assert failed(call) == (errno, False)
    assert scene.downs == [scene.connection]
    assert not scene.loop.jobs
    scene.assert_empty()


def test_a_call_that_expires_before_the_loop_runs_does_not_connect(scene):
    call = ClientCall(1, -1)
    scene.connection.run(call, b"x")
    text = "peer:1: cannot connect: deadline reached while connecting"
    assert (call.done, call.failure) == (True, CallFailure(Errno.TIMED_OUT, text, sent=False))
    scene.assert_empty()
    assert scene.connects == []


def test_a_socket_that_comes_too_late_is_closed_unused(scene):
    call = scene.start()
    scene.loop.advance(5)
    assert failed(call) == (Errno.TIMED_OUT, False)
    assert scene.connection.counted
    transport = scene.accept()
    assert (transport.closed, transport.owner) == (True, None)
    scene.assert_empty()


@pytest.mark.parametrize("ending", ["reply", "deadline"])
def test_a_caller_can_use_its_place_again_at_once(scene, ending):
    later = []
    call = scene.start()
    call.on_done = lambda _: later.append(scene.start())
    transport = scene.accept()
    scene.loop.advance(1)
    scene.start()
    if ending == "reply":
        transport.owner.on_eof()
    scene.loop.advance(4)
    assert call.reply or failed(call) == (Errno.TIMED_OUT, True)
    assert not later[0].done
    assert transport.released


def test_one_way_calls_count_until_their_deadline_if_the_server_does_not_close(scene):
    for _ in range(2):
        scene.start(oneway=True)
        scene.accept()
    scene.loop.advance(4.9)
    assert failed(scene.start()) == (Errno.LIMIT, False)
    scene.loop.advance(0.2)
    scene.assert_empty()


def test_a_reply_with_a_length_must_be_complete(scene):
    scene.connection.order = "big"
    call = scene.start()
    exchange = scene.accept().owner
    exchange.on_bytes(b"\0\0\0\2o")
    exchange.on_eof()
    assert failed(call) == (Errno.EOF, True)


@pytest.mark.parametrize("bytes_out", [0, 1])
def test_a_broken_socket_is_no_reply_and_one_byte_counts_as_sent(scene, bytes_out):
    call = scene.start()
    transport = scene.accept()
    transport.bytes_out = bytes_out
    transport.close("reset")
    transport.owner.on_eof()
    scene.assert_empty()
    assert failed(call) == (Errno.FAILED_SOCKET, bytes_out == 1)
    assert ("in their log" in call.failure.text) == (bytes_out == 1)


def test_a_probe_is_answered_with_success(scene):
    call = ClientCall(1, 5, lambda _: None)
    scene.connection.probe(call)
    assert scene.accept().closed
    assert call.reply.error_code == 0


def test_closing_leaves_no_socket_dial_or_timer(scene):
    scene.start(oneway=True)
    connecting = scene.start()
    transport = scene.accept()
    scene.connection.close("closed")
    scene.assert_empty()
    assert failed(connecting) == (Errno.CLOSED, False)
    assert transport.released
    assert (scene.connects, len(scene.loop.timers)) == ([], 0)
