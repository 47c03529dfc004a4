"""A handshake before the first request: its time limit, its errors and its abort."""

import errno
from unittest import mock

import pytest

from libevrpc.channel import handshake
from libevrpc.errors import Errno, ProtocolError
from libevrpc.net.addresses import Endpoint
from libevrpc.net.dialer import DialOptions
from libevrpc.net.eventloop import EventLoop
from libevrpc.protocols.events import Broken
from unit_test.channel.fakes import ScriptedEngine

loop = mock.create_autospec(EventLoop, instance=True)
"""A dial with a handshake uses no loop."""

pytestmark = pytest.mark.virtual


class Greeter(ScriptedEngine):
    """Is ready once the server has sent "!"."""

    ready = False

    def receive(self, data):
        super().receive(data)
        self.ready = data.endswith(b"!")

    def handshake_error(self, timeout_s):
        return f"no greeting, time-out {timeout_s}"


@pytest.fixture
def outcome_of(monkeypatch):
    """Give a function that runs a dial on this thread, with a given result of the connect."""

    def run(dial, connected, connect_s=3):
        outcomes = []
        monkeypatch.setattr(handshake, "dial_in_background", lambda _, __, done: done(connected))
        dial.start(Endpoint("peer", 1), DialOptions(9, connect_s), outcomes.append)
        return outcomes[0]

    return run


def test_a_handshake_may_use_all_its_time_and_leaves_the_socket_alone(
    socket_pair, outcome_of, after
):
    near, far = socket_pair
    engine = Greeter()
    engine.output.append(b"hello")
    after(2.8, far.send, b"welcome")
    after(2.9, far.send, b"!")
    dial = handshake.Dial(engine, loop)
    assert outcome_of(dial, near) is near
    assert not near.getblocking()
    dial.abort()
    near.send(b", request")
    assert far.recv(99) == b"hello, request"


@pytest.mark.parametrize("connect_s", [0, 3])
def test_a_part_of_the_answer_does_not_extend_the_time(
    world, socket_pair, outcome_of, after, connect_s
):
    near, far = socket_pair
    after(2, far.send, b"wel")
    with world.takes(connect_s):
        error = outcome_of(handshake.Dial(Greeter(), loop), near, connect_s)
    assert error.args == (errno.ETIMEDOUT, f"no greeting, time-out {connect_s}")
    assert near.fileno() == -1


def test_an_abort_ends_the_wait(world, socket_pair, outcome_of, after):
    dial = handshake.Dial(Greeter(), loop)
    after(1, dial.abort)
    with world.takes(1):
        error = outcome_of(dial, socket_pair[0])
    assert error.args == (Errno.FAILED_SOCKET, "no greeting, time-out None")


def test_an_abort_before_the_connect_skips_the_handshake(socket_pair, outcome_of):
    dial = handshake.Dial(Greeter(), loop)
    dial.abort()
    assert outcome_of(dial, socket_pair[0]) is socket_pair[0]


def test_a_wrong_answer_is_named(socket_pair):
    engine = Greeter()
    engine.script.append(Broken(ProtocolError("not a greeting")))
    socket_pair[1].send(b"what")
    error = handshake.shake_hands(socket_pair[0], engine, 3)
    assert error.args == (Errno.FAILED_SOCKET, "not a greeting")


def test_an_error_of_the_socket_keeps_its_number(socket_pair):
    engine = Greeter()
    engine.output.append(b"hello")
    socket_pair[1].close()
    error = handshake.shake_hands(socket_pair[0], engine, 3)
    assert error.args == (errno.EPIPE, "handshake failed: Broken pipe")


@pytest.mark.parametrize(
    ("engine", "number", "text"),
    [
        (Greeter, errno.ETIMEDOUT, "no greeting, time-out 3"),
        (Greeter, errno.ECONNREFUSED, "cannot connect"),
        (ScriptedEngine, errno.ETIMEDOUT, "cannot connect"),
    ],
)
def test_a_protocol_may_reword_only_the_time_out_of_a_connect(outcome_of, engine, number, text):
    assert (
        outcome_of(handshake.Dial(engine(), loop), OSError(number, "cannot connect")).strerror
        == text
    )
