"""One-way requests and raw streams keep their connection open until the server has read them."""

import pytest

from libevrpc.errors import Errno, StatusCode
from libevrpc.protocols.events import BOTH_STREAMS, UNARY, MessagesLost, Reply, StreamOpened

pytestmark = pytest.mark.virtual
WITHIN_S = 0.02  # each wait may be one poll late


class Stream:
    """A stream that the server has accepted and whose call it has answered."""

    connected = True

    def __init__(self, wire, streams=UNARY, closed=False):
        self._streams_ = streams
        self.closed = closed
        self._on_end_ = []
        self.error = None
        wire.connect()
        self.id = wire.start(stream=self).correlation_id
        assert wire.received() == b"x"
        wire.arrive(StreamOpened(self.id), Reply(self.id, 0, "", b""))

    def offer(self, binding, stream_id, send):
        binding.streams[stream_id] = self
        return send()

    def _on_event_(self, event):
        assert event == StreamOpened(self.id)

    def _end_(self, error=None):
        self.error = error
        while self._on_end_:
            self._on_end_.pop()(self)

    leave = _end_


def test_a_raw_stream_is_read_and_keeps_a_retired_connection_until_it_ends(wire):
    stream = Stream(wire)
    wire.connection.retire()
    assert wire.received() is None
    assert len(wire.connection.pending.futures) == 1
    stream._end_()
    assert wire.received() == b""
    assert not wire.connection.pending.futures


@pytest.mark.parametrize("kind", [{"closed": True}, {"streams": BOTH_STREAMS}], ids=str)
def test_an_ended_stream_and_that_of_a_method_keep_no_connection(wire, kind):
    Stream(wire, **kind)
    wire.connection.retire()
    assert wire.received() == b""


def test_the_answer_to_a_ping_confirms_a_closed_stream(wire):
    stream = Stream(wire)
    wire.engine.unconfirmed = 1
    stream._end_()
    assert wire.received() == b"?"
    [ping_id] = wire.connection.pending.calls
    wire.arrive(Reply(ping_id, 0, "", b""))
    assert wire.engine.settled == [(stream.id, None)]


def test_a_stream_learns_why_its_connection_has_ended(world, wire):
    stream = Stream(wire)
    wire.connection.close("goodbye")
    world.settle()
    assert (stream.error.errno, stream.error.text) == (Errno.FAILED_SOCKET, "goodbye")
    assert wire.engine.settled == [(None, "goodbye"), (stream.id, "goodbye")]


def test_lost_messages_are_reported_and_logged(wire, caplog):
    Stream(wire)
    wire.arrive(MessagesLost("reset"))
    [error] = wire.losses
    assert error.code is StatusCode.DATA_LOSS
    assert error.text.endswith("peer:1 may be lost: reset")
    assert caplog.messages == [error.text]


def test_a_drain_ends_raw_streams_and_warns_of_none_that_is_confirmed(world, wire, caplog):
    stream = Stream(wire)
    with world.takes(0.05, WITHIN_S):
        wire.connection.drain_oneway(0)
    assert stream.error.text == "client is closed"
    assert caplog.messages == []


def test_a_drain_does_not_take_the_ping_of_a_stream_for_a_call(wire, after):
    Stream(wire)
    wire.engine.unconfirmed = 1
    after(0.01, wire.far.recv, 1)
    after(0.01, setattr, wire.engine, "unconfirmed", 0)
    wire.connection.drain_oneway(0)
    assert wire.received() == b""


def test_a_drain_leaves_the_stream_of_a_method_alone(wire):
    stream = Stream(wire, BOTH_STREAMS)
    wire.oneway()
    wire.received()
    wire.connection.drain_oneway(0)
    assert stream.error is None


def test_ordinary_requests_are_not_waited_for(world, wire):
    wire.connect()
    wire.connection.cancel(wire.start())
    with world.takes(0):
        wire.connection.drain_oneway(1)
    wire.connection.retire()
    assert wire.connection.down.errno == Errno.STOPPING


def test_a_retired_connection_keeps_checking_the_bytes_of_its_streams(world, wire):
    Stream(wire)._end_()
    wire.connection.cancel(wire.start())
    wire.connection.retire()
    world.advance(0.22)
    assert wire.connection.down is None
    wire.received()
    world.advance(0.05)
    assert (wire.connection.down.errno, wire.connection.down.sent) == (Errno.STOPPING, False)


def test_a_slow_delivery_gives_the_server_as_long_again_to_read(world, wire, after, caplog):
    wire.connect()
    wire.oneway()
    after(0.2, wire.far.recv, 1)
    with world.takes(0.2 + 0.1 + 0.2, WITHIN_S):
        wire.connection.drain_oneway(0.1)
    assert wire.received() == b""
    assert "may be lost at close peer=peer:1" in caplog.text


def test_a_drain_waits_for_the_dial_and_ends_when_the_server_closes(world, wire, after, caplog):
    wire.oneway()
    after(0.1, wire.connection.connected, wire.near)
    after(0.2, wire.far.recv, 1)
    after(1.3, wire.far.close)
    with world.takes(1.3, WITHIN_S):
        wire.connection.drain_oneway(9)
    assert caplog.messages == []


def test_a_drain_ends_with_a_failed_dial(world, wire, after):
    wire.oneway()
    after(0.1, wire.connection.close, "cannot connect")
    with world.takes(0.1, WITHIN_S):
        wire.connection.drain_oneway(9)


def test_the_time_spent_on_other_servers_shortens_a_stall(world, wire, caplog):
    wire.connect()
    wire.oneway()
    with world.takes(1.25, WITHIN_S):
        wire.connection.drain_oneway(-3.75)
    assert "may be lost" in caplog.text


@pytest.mark.parametrize("delivered", [False, True])
def test_an_ended_connection_warns_unless_it_was_retired_after_delivery(wire, caplog, delivered):
    Stream(wire)._end_()
    wire.connection.cancel(wire.start())
    if delivered:
        wire.received()
    wire.connection.retire()
    wire.connection.close("broken")
    wire.connection.drain_oneway(1)
    assert ("may be lost" in caplog.text) != delivered


def test_beside_other_calls_a_drain_pings_and_keeps_the_connection(world, wire, after, caplog):
    wire.connect()
    wire.oneway()
    other = wire.start()
    wire.received()
    wire.engine.script.append(Reply(other.correlation_id + 1, 0, "", b""))
    after(0.1, wire.far.send, b".")
    with world.takes(0.1, WITHIN_S):
        wire.connection.drain_oneway(1)
    assert [wire.received(), wire.received()] == [b"?", None]
    assert caplog.messages == []


@pytest.mark.parametrize("ending", ["reply", "close", "none"])
def test_without_heartbeats_a_drain_waits_for_the_replies(world, wire, after, caplog, ending):
    wire.connect(heartbeats=False)
    call = wire.oneway()
    wire.start()
    wire.received()
    if ending == "reply":
        wire.engine.script.append(Reply(call.correlation_id, 0, "", b""))
        after(0.1, wire.far.send, b".")
    elif ending == "close":
        after(0.1, wire.far.close)
    with world.takes(0.2 if ending == "none" else 0.1, WITHIN_S):
        wire.connection.drain_oneway(0.2)
    assert ("may be lost" in caplog.text) == (ending == "none")
