"""Steps of a client between which the GIL allowed no other thread, paused at each line."""

import socket
from contextlib import closing
from dataclasses import replace
from functools import partial

import pytest

from libevrpc import native
from libevrpc.call import nested
from libevrpc.channel import waiting
from libevrpc.channel.channel import Channel
from libevrpc.channel.connection import Connection
from libevrpc.channel.interface import ConnectionOptions
from libevrpc.channel.pending import ClientCall
from libevrpc.channel.short_connections import ShortConnections
from libevrpc.gil import IS_FREE_THREADED
from libevrpc.mprpc import MprpcController
from libevrpc.net.addresses import Endpoint
from libevrpc.net.eventloop import EventLoop
from libevrpc.protocols.events import MessageLimits
from libevrpc.system import system
from unit_test.support.channel import without_hello

pytestmark = [
    pytest.mark.untraced,
    pytest.mark.skipif(not system.is_linux, reason="races need Linux"),
    pytest.mark.skipif(native.IN_USE and not IS_FREE_THREADED, reason="C has no lines to pause at"),
]

ENDPOINT = Endpoint("peer", 1)
ONE_PLACE = ConnectionOptions(MessageLimits(), calls_max=1, unsent_bytes_max=1000)
PLACES = "channel/pending", "channel/waiting", "channel/short_connections"


@pytest.fixture
def race():
    from unit_test.support.pausing import racing

    with racing() as made:
        yield made


@pytest.fixture
def loop(race):
    started = EventLoop("loop")
    started.start()
    yield started
    started.stop()


class Caller:
    """Starts calls on a connection that is never dialled."""

    def __init__(self, race, loop, kind, options=ONE_PLACE):
        self.connection = kind(ENDPOINT, loop, options, lambda _: None)
        self._race = race

    def start(self, oneway=False):
        call = ClientCall(self.connection.next_id(), self._race.now_s + 1.0, id, oneway=oneway)
        self.connection.start(call, b"request")
        return call

    def close(self):
        self.connection.close("closed")
        self._race.settle()


def test_two_calls_do_not_share_the_last_place(race, loop):
    for _ in race.schedules(*PLACES):
        with closing(Caller(race, loop, Connection)) as caller:
            calls = race.run(caller.start, caller.start)
            assert sorted(call.done for call in calls) == [False, True]


def test_two_calls_do_not_share_the_last_place_among_those_that_wait(race, loop, monkeypatch):
    monkeypatch.setattr(waiting, "WAITING_MAX", 1)
    monkeypatch.setattr(ClientCall, "waits_for_room", True)
    options = ONE_PLACE
    for _ in race.schedules(*PLACES):
        with closing(Caller(race, loop, Connection, options)) as caller:
            caller.start()
            calls = race.run(caller.start, caller.start)
            assert sorted(call.unplaced for call in calls) == [False, True]


def test_two_calls_do_not_share_the_last_socket_beside_a_oneway_call(race, loop):
    for _ in race.schedules("channel/short_connections"):
        options = replace(ONE_PLACE, calls_max=2)
        with closing(Caller(race, loop, ShortConnections, options)) as caller:
            sent = caller.start(oneway=True)
            race.settle()
            caller.connection.pending.settle(sent, None)  # its socket stays open
            race.run(caller.start, caller.start)
            assert len(caller.connection.counted) == 2


def test_a_oneway_call_that_begins_during_the_connect_is_sent_once(race, loop):
    kind = partial(Connection, make_engine=without_hello)
    for _ in race.schedules("channel/connection"):
        near, far = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        with far, closing(Caller(race, loop, kind)) as caller:
            connect = partial(caller.connection.connected, near)
            _, call = race.run(connect, partial(caller.start, oneway=True))
            assert (call.done, far.recv(100)) == (False, b"request")


def test_the_callback_of_a_channel_may_be_removed_while_the_connection_ends(
    race, loop, monkeypatch
):
    monkeypatch.setattr(Connection, "dial", lambda self, times: None)
    for _ in race.schedules("channel/channel"):
        channel = Channel(ENDPOINT, loop, ONE_PLACE, None)
        channel.on_change = lambda: None
        end = partial(channel.connection().close, "closed")
        race.run(end, partial(setattr, channel, "on_change", None))
        assert channel.ended


def test_a_controller_of_mprpc_may_be_reset_while_it_is_cancelled(race):
    class Future:
        def cancel(self):
            cancels.append(None)

    for _ in race.schedules("mprpc"):
        cancels = []
        controller = MprpcController()
        controller._set_call_(Future())
        race.run(controller.StartCancel, controller.Reset)
        assert len(cancels) <= 1


@pytest.mark.parametrize(("second", "targets"), [("a", {"a"}), ("b", {nested.OTHERS})])
def test_two_services_do_not_share_the_last_place_among_dependencies(
    race, monkeypatch, second, targets
):
    monkeypatch.setattr(nested, "TARGETS_MAX", 1)
    for _ in race.schedules("call/nested"):
        counted = nested.Dependencies()
        race.run(partial(counted.__getitem__, "a"), partial(counted.__getitem__, second))
        assert len(counted.keys() - {nested.OTHERS}) == 1
        assert targets <= counted.keys() <= targets | {"a", second}
