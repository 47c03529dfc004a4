"""Heartbeats keep a quiet connection alive, and end one whose other side has vanished."""

from types import SimpleNamespace

import pytest

from libevrpc import RpcError
from libevrpc.channel import heartbeats
from unit_test.channel.fakes import ManualLoop

pytestmark = pytest.mark.virtual


class Sleeper:
    def __init__(self):
        self.cancelled = []

    def sleep(self, span_s, controller):
        self.cancelled.append(controller.wait_cancelled(span_s))
        return span_s


@pytest.fixture(params=["blocking", "future"])
def sleep(request):
    def call(served, span_s):
        if request.param == "future":
            return served.client.future("Sleeper.sleep", span_s, timeout_s=600).result()
        return served.client.call("Sleeper.sleep", span_s, timeout_s=600)

    return call


def test_a_connection_outlives_a_long_call_and_a_long_pause(world, rpc_serve, sleep):
    served = rpc_serve(Sleeper())
    assert sleep(served, 70) == 70
    world.advance(100)
    assert sleep(served, 0) == 0
    assert world.link(served.address).connections == 1


@pytest.mark.parametrize("timeout_s", [3, 30])
def test_a_client_gives_up_a_silent_server_after_that_servers_time_out(
    world, rpc_serve, sleep, timeout_s
):
    served = rpc_serve(Sleeper(), client_timeout_s=timeout_s)
    sleep(served, 0)
    world.link(served.address).cut()
    silence = pytest.raises(RpcError, match="UNAVAILABLE.*stopped answering heartbeats")
    with world.takes(timeout_s, within_s=0.3), silence:
        sleep(served, 0)
    world.link(served.address).mend()
    assert sleep(served, 1) == 1


def test_a_server_cancels_the_call_of_a_silent_client(world, rpc_serve):
    served = rpc_serve(sleeper := Sleeper())
    served.client.future("Sleeper.sleep", 500, timeout_s=600)
    world.advance(41)  # one second after a heartbeat
    world.link(served.address).cut()
    world.advance(28.5)
    assert sleeper.cancelled == []
    world.advance(1)
    assert sleeper.cancelled == [True]
    assert served.server.statistics().timed_out == 1


def test_a_cut_that_delays_two_heartbeats_ends_nothing(world, rpc_serve):
    served = rpc_serve(Sleeper())
    future = served.client.future("Sleeper.sleep", 100, timeout_s=600)
    world.advance(11)
    world.link(served.address).cut()
    world.advance(28)
    world.link(served.address).mend()
    assert future.result() == 100


def test_heartbeats_survive_a_round_trip_that_is_longer_than_their_interval(
    world, rpc_serve, sleep
):
    served = rpc_serve(Sleeper())
    sleep(served, 1)
    world.link(served.address).delay_s = 7
    with world.takes(74):
        assert sleep(served, 60) == 60


class Watched:
    """The connection, the calls and the reader of a `Heartbeats`. Notes when it is asked to act."""

    peer = "peer"

    def __init__(self):
        self.loop = ManualLoop()
        self.notes = []
        self.has_pings = True
        self.calls = {}
        self.awaited = {}
        self.launched = 0
        self.last_read_s = 0.0
        self.loop_reads = False
        self.reads_long = False
        self.heartbeats = heartbeats.Heartbeats(self, self.loop, self, self)

    def note(self, what):
        self.notes.append((round(self.loop.now_s, 3), what))

    def ping(self):
        if self.has_pings:
            self.note("ping")
        return self.has_pings

    def report_silence(self):
        self.note("silent")

    def fail_repeatable_calls(self):
        self.note("moved")
        self.calls.clear()

    def end(self, failure):
        self.note("end")

    def read_on_loop_if_free(self):
        self.loop_reads = not self.reads_long


@pytest.fixture
def watched(monkeypatch):
    made = Watched()
    monkeypatch.setattr(heartbeats, "monotonic_s", lambda: made.loop.now_s)
    return made


@pytest.mark.parametrize("reads_long", [False, True])
def test_a_silent_server_gets_three_pings_and_is_given_up_once(watched, reads_long):
    watched.reads_long = reads_long
    watched.heartbeats.begin(30)
    watched.loop.advance(1)
    assert watched.loop.timers.next_deadline_s() == 10.05
    watched.loop.advance(99)
    assert watched.notes == [(0.05, "ping"), (10.05, "ping"), (20.05, "ping"), (30.05, "end")]


def test_there_is_one_timer_and_none_after_the_stop(watched):
    watched.heartbeats.check_soon()
    watched.heartbeats.check_soon()
    assert len(watched.loop.timers) == 1
    watched.heartbeats.stop()
    assert not watched.loop.timers
    watched.heartbeats.check_soon()
    assert not watched.loop.timers


def test_the_loop_reads_after_a_whole_interval_without_new_calls(watched):
    watched.launched = 1
    watched.heartbeats.check_soon()
    watched.loop.advance(0.099)
    assert not watched.loop_reads
    watched.loop.advance(0.002)
    assert watched.loop_reads
    assert not watched.loop.timers


@pytest.mark.parametrize("last_read_s", [0.0, 0.001])
def test_the_loop_reads_for_busy_callers_only_if_they_do_not(watched, last_read_s):
    watched.launched = 1
    watched.last_read_s = last_read_s
    watched.awaited[1] = object()
    watched.heartbeats.check_soon()
    watched.loop.advance(0.05)
    assert watched.loop_reads == (last_read_s == 0)


def test_unanswered_calls_share_one_check_of_their_server(watched):
    for _ in range(2):  # the read at 0 s answers the first ping
        watched.heartbeats.check_server()
        watched.heartbeats.check_server()
        watched.loop.advance(5)
    assert watched.notes == [(0, "ping"), (5, "ping"), (6, "silent")]


def test_without_pings_silence_is_no_byte_between_two_unanswered_calls(watched):
    watched.has_pings = False
    for last_read_s in (1, 2, 2, 4):
        watched.loop.advance(1)
        watched.last_read_s = last_read_s
        watched.heartbeats.check_server()
    watched.loop.advance(9)
    assert watched.notes == [(3, "silent")]


@pytest.mark.parametrize("repeatable", [False, True])
def test_a_retired_server_is_pinged_while_it_has_calls_that_could_move(watched, repeatable):
    watched.calls[1] = SimpleNamespace(repeatable=repeatable)
    watched.heartbeats.check_retired_server()
    watched.last_read_s = 0.5
    watched.loop.advance(9)
    assert watched.notes == ([(0, "ping"), (1, "ping"), (2, "moved")] if repeatable else [])
