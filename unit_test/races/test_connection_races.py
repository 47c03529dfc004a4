"""A client's connection: each waiting call has a reader and a timer, and ends once."""

import socket
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from itertools import product
from types import SimpleNamespace

import pytest

from libevrpc.channel.channel import Channel
from libevrpc.channel.connection import Connection
from libevrpc.channel.interface import ConnectionOptions
from libevrpc.channel.pending import ClientCall
from libevrpc.errors import Errno
from libevrpc.net.addresses import Endpoint
from libevrpc.net.asyncio_bridge import AsyncioLoop
from libevrpc.protocols.events import GoAway, MessageLimits
from libevrpc.protocols.prpc.client import PrpcClient
from libevrpc.protocols.prpc.codec import encode_reply
from unit_test.support.channel import without_hello

pytestmark = pytest.mark.untraced

ENDPOINT = Endpoint("peer", 1)
OPTIONS = ConnectionOptions(MessageLimits(), calls_max=9, unsent_bytes_max=1000)
ONE_PLACE = replace(OPTIONS, calls_max=1)
TIMEOUT_S = 1 / 128
"""It is so short that no heartbeat makes the loop the reader, which would hide a lost wake-up."""
READER = "channel/shared_reader"
PENDING = "channel/pending"
WAITING = "channel/waiting"
CONNECTION = "channel/connection"


class Line:
    """A connection to a peer that sends each byte back. Each request is therefore its own reply."""

    def __init__(self, race, loop, connected=True, options=OPTIONS):
        self._race = race
        self.connection = Connection(ENDPOINT, loop, options, lambda _: None, without_hello)
        self.near, self._far = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self.ended = []
        if connected:
            self.connection.connected(self.near)
            race.settle()

    def new_call(self, on_done=None, loop=None, timeout_s=TIMEOUT_S):
        return ClientCall(self.connection.next_id(), self._race.now_s + timeout_s, on_done, loop)

    def blocking(self, timeout_s=TIMEOUT_S):
        call = self.new_call(timeout_s=timeout_s)
        self.connection.run(call, encode_reply(call.correlation_id, b""))
        self._note_end(call)

    def future(self, loop=None, timeout_s=TIMEOUT_S):
        call = self.new_call(self._note_end, loop, timeout_s)
        self.connection.start(call, encode_reply(call.correlation_id, b""))
        return call

    def _note_end(self, call):
        assert call.done
        assert (call.reply is None) != (call.failure is None)
        self.ended.append("reply" if call.failure is None else call.failure.errno)

    def take_requests(self):
        self._race.settle()
        with suppress(BlockingIOError):
            return self._far.recv(1000)
        return b""

    def send(self, replies):
        with suppress(BrokenPipeError):
            self._far.send(replies)

    def answer_all(self):
        self.send(self.take_requests())
        self._race.settle()

    def close(self):
        self.connection.close("closed")
        self._race.settle()
        self._far.close()
        assert self.near.fileno() == -1, "the last reader closes the socket"


@pytest.fixture
def start(race, asyncio_loop):
    """Give a function that has another thread begin a "blocking", "future" or "awaited" call."""
    bridge = AsyncioLoop(asyncio_loop)

    def start_call(line, kind):
        if kind == "awaited":
            bridge.post(partial(line.future, bridge))
        else:
            race.begin(getattr(line, kind), kind)

    yield start_call
    bridge.prepare().close()


@pytest.mark.parametrize(
    ("old", "new"),
    [*product(["blocking", "future"], repeat=2), ("awaited", "blocking"), ("blocking", "awaited")],
)
def test_a_new_call_gets_a_reader_while_the_old_reader_leaves(race, loop, start, old, new):
    for _ in race.schedules(READER):
        with closing(Line(race, loop)) as line:
            start(line, old)
            race.run(partial(line.send, line.take_requests()), partial(start, line, new))
            line.answer_all()
            assert line.ended == ["reply", "reply"]


def test_an_asyncio_loop_that_finds_a_reader_watches_again_after_it(race, loop, start):
    for _ in race.schedules(READER, pauses=2):
        with closing(Line(race, loop)) as line:
            start(line, "awaited")
            late_reply = line.take_requests()
            start(line, "blocking")
            race.run(partial(line.send, line.take_requests()))
            line.send(late_reply)
            race.settle()
            assert line.ended == ["reply", "reply"]


@pytest.mark.parametrize("ending", ["reply", Errno.CLOSED, Errno.CANCELLED])
def test_a_caller_whose_turn_to_read_is_over_is_still_woken(race, loop, ending):
    for _ in race.schedules(READER, "channel/sleeping"):
        with closing(Line(race, loop)) as line:
            race.begin(partial(line.blocking, timeout_s=100.0))
            endings = {
                "reply": partial(line.send, line.take_requests()),
                Errno.CLOSED: partial(line.connection.close, "closed"),
                Errno.CANCELLED: partial(line.connection.cancel, line.connection.pending.calls[1]),
            }
            race.run(partial(race.advance, 1.0), endings[ending])
            assert line.ended == [ending]


def test_a_waiter_that_expires_as_it_becomes_the_reader_hands_over(race, loop, start):
    for _ in race.schedules(READER):
        with closing(Line(race, loop)) as line:
            start(line, "blocking")
            first_reply = line.take_requests()
            line.future(timeout_s=2 * TIMEOUT_S)
            last_reply = line.take_requests()
            start(line, "blocking")
            race.run(partial(line.send, first_reply), partial(race.advance, TIMEOUT_S))
            line.send(last_reply)
            race.settle()
            assert len(line.ended) == 3
            assert line.ended[-1] == "reply"


@pytest.mark.parametrize("kind", ["blocking", "awaited"])
def test_a_call_that_begins_during_the_connect_is_answered(race, loop, start, kind):
    for _ in race.schedules(READER, CONNECTION):
        with closing(Line(race, loop, connected=False)) as line:
            race.run(partial(line.connection.connected, line.near), partial(start, line, kind))
            line.answer_all()
            assert line.ended == ["reply"]


@pytest.mark.parametrize("kind", ["blocking", "awaited"])
def test_a_call_that_begins_during_the_close_fails_once(race, loop, start, kind):
    for _ in race.schedules(READER, PENDING, CONNECTION):
        with closing(Line(race, loop)) as line:
            line.future()
            line.answer_all()
            race.run(partial(line.connection.close, "closed"), partial(start, line, kind))
            assert line.ended == ["reply", Errno.CLOSED]


def test_a_socket_that_arrives_during_the_close_is_closed(race, loop):
    for _ in race.schedules(READER, CONNECTION):
        with closing(Line(race, loop, connected=False)) as line:
            connection = line.connection
            race.run(partial(connection.connected, line.near), partial(connection.close, "closed"))
            assert line.near.fileno() == -1


def test_a_retired_connection_ends_with_its_last_call(race, loop):
    for _ in race.schedules(PENDING, CONNECTION):
        with closing(Line(race, loop)) as line:
            line.future()
            race.run(line.connection.retire, partial(line.send, line.take_requests()))
            assert line.ended == ["reply"]
            assert line.connection.down is not None


def test_the_retiring_thread_sees_each_call_that_is_sent(race, loop):
    def retire():
        line.connection.retire()
        return list(line.connection.pending.calls.values())

    for _ in race.schedules(PENDING):
        with closing(Line(race, loop)) as line:
            line.future()
            line.take_requests()
            seen, call = race.run(retire, line.future)
            assert call in seen or not line.take_requests()


def test_a_call_beside_the_retirement_is_either_answered_or_not_sent(race, loop):
    for _ in race.schedules(PENDING, CONNECTION):
        with closing(Line(race, loop)) as line:
            line.future()
            line.answer_all()
            race.run(line.connection.retire, line.future)
            line.send(request := line.take_requests())
            race.settle()
            assert line.ended[1:] == ["reply" if request else Errno.STOPPING]
            assert line.connection.down is not None


@pytest.mark.parametrize("rival", ["reply", Errno.TIMED_OUT, Errno.CLOSED])
def test_one_thread_ends_a_call(race, loop, rival):
    for _ in race.schedules(PENDING, "call/deadlines"):
        with closing(Line(race, loop)) as line:
            call = line.future()
            endings = {
                "reply": partial(line.send, line.take_requests()),
                Errno.TIMED_OUT: partial(race.advance, TIMEOUT_S),
                Errno.CLOSED: partial(line.connection.close, "closed"),
            }
            cancelled, _ = race.run(partial(line.connection.cancel, call), endings[rival])
            assert line.ended == [Errno.CANCELLED if cancelled else rival]


def test_a_call_that_begins_while_the_timer_is_set_expires_in_time(race, loop):
    for _ in race.schedules(PENDING):
        with closing(Line(race, loop)) as line:
            line.future()
            line.future(timeout_s=4 * TIMEOUT_S)
            begin = partial(line.future, timeout_s=2 * TIMEOUT_S)
            call, _ = race.run(begin, partial(race.advance, TIMEOUT_S))
            race.advance(call.deadline_s - race.now_s)
            race.settle()
            assert call.done
            assert call.failure.errno == Errno.TIMED_OUT


@pytest.fixture
def narrow_line(race, loop, monkeypatch):
    """Give a function that makes a line with one place, on which the peer has answered."""

    def make():
        line = Line(race, loop, options=ONE_PLACE)
        line.future()
        line.answer_all()
        line.ended.clear()
        return closing(line)

    monkeypatch.setattr(PrpcClient, "with_timeout", lambda engine, reply, timeout_s: reply)
    return make


@pytest.mark.parametrize("kind", ["blocking", "awaited"])
@pytest.mark.parametrize("ending", ["reply", Errno.CANCELLED])
def test_a_call_that_begins_to_wait_as_a_place_becomes_free_gets_it(
    race, narrow_line, start, kind, ending
):
    for _ in race.schedules(PENDING, WAITING):
        with narrow_line() as line:
            call = line.future()
            endings = {
                "reply": partial(line.send, line.take_requests()),
                Errno.CANCELLED: partial(line.connection.cancel, call),
            }
            race.run(partial(start, line, kind), endings[ending])
            line.answer_all()
            assert line.ended == [ending, "reply"]


@pytest.mark.parametrize("ending", [Errno.CLOSED, Errno.STOPPING])
def test_a_call_that_begins_to_wait_at_the_end_fails_once(race, narrow_line, start, ending):
    for _ in race.schedules(PENDING, WAITING, CONNECTION):
        with narrow_line() as line:
            line.future()
            line.take_requests()
            end = {Errno.CLOSED: partial(line.connection.close, "closed")}
            race.run(partial(start, line, "awaited"), end.get(ending, line.connection.retire))
            race.settle()
            assert line.ended == [ending] * (2 if ending is Errno.CLOSED else 1)


def test_a_place_is_given_only_after_the_server_was_told_of_a_cancel(
    race, narrow_line, start, monkeypatch
):
    def withdraw(connection, call, expired):
        placed.append([each for each in connection.pending.calls.values() if not each.unplaced])

    monkeypatch.setattr(Connection, "_withdraw", withdraw)
    for _ in race.schedules(PENDING, WAITING):
        with narrow_line() as line:
            placed = []
            call = line.future()
            line.take_requests()
            start(line, "awaited")
            race.settle()
            race.run(partial(line.connection.cancel, call))
            line.answer_all()
            assert placed == [[]]
            assert line.ended.count("reply") == 1


@pytest.fixture
def dialled(monkeypatch):
    """Give the connections whose dial has begun. No dial ends."""
    connections = []
    monkeypatch.setattr(Connection, "dial", lambda self, times: connections.append(self))
    return connections


def test_two_callers_share_one_dial(race, loop, dialled):
    for _ in race.schedules("channel/channel"):
        dialled.clear()
        channel = Channel(ENDPOINT, loop, OPTIONS, None)
        assert race.run(channel.connection, channel.connection) == 2 * dialled


def test_a_closed_channel_leaves_no_connection_open(race, loop, dialled):
    for _ in race.schedules("channel/channel"):
        channel = Channel(ENDPOINT, loop, OPTIONS, None)
        connection, _ = race.run(channel.connection, partial(channel.close, "closed"))
        assert connection.down is not None
        assert channel.ended


@pytest.mark.parametrize("closed", ["channel", "connection"])
@pytest.mark.parametrize("cause", ["retire", "goaway"])
def test_a_channel_keeps_a_retired_connection_until_its_end(race, loop, dialled, cause, closed):
    def close():
        assert not channel.ended
        (channel if closed == "channel" else connection).close("closed")

    for _ in race.schedules("channel/channel"):
        channel = Channel(ENDPOINT, loop, OPTIONS, None)
        connection = channel.connection()
        connection.start(call := ClientCall(1, race.now_s + 1, lambda _: None), b"")
        goaway = partial(
            connection.on_events, SimpleNamespace(take=lambda _: False), [GoAway(False)]
        )
        race.run(channel.retire if cause == "retire" else goaway, close)
        assert call.done
        assert channel.ended
