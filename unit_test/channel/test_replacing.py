"""When a channel replaces its connection, and what it reports. The connections are fakes."""

import pytest

from libevrpc.channel.channel import Channel
from libevrpc.channel.interface import ConnectionState
from libevrpc.channel.pending import CallFailure
from libevrpc.errors import Errno
from libevrpc.net.addresses import Endpoint
from unit_test.support.channel import LIMITS

FAILURE = CallFailure(Errno.FAILED_SOCKET, "broken", sent=False)


class FakeConnection(ConnectionState):
    def __init__(self, on_down):
        super().__init__()
        self.dials = 0
        self.probes = []
        self.probe = self.probes.append
        self.report = lambda: on_down(self)

    def dial(self, times):
        self.dials += 1

    def retire(self):
        self.going_away = True

    def end(self, failure):
        self.down = failure
        self.report()

    def close(self, text):
        self.end(CallFailure(Errno.CLOSED, text, sent=True))

    def finish_probe(self, failure=None):
        [call] = self.probes
        call.failure = failure
        call.on_done(call)


class Scene:
    def __init__(self):
        self.made = []
        self.reports = []
        self.channel = Channel(
            Endpoint("peer", 1), None, LIMITS, None, lambda: self.reports.append("down"), self.make
        )
        self.channel.on_change = lambda: self.reports.append("change")
        self.first = self.channel.connection()

    def make(self, endpoint, loop, options, on_down):
        self.made.append(FakeConnection(on_down))
        return self.made[-1]


@pytest.fixture
def scene(monkeypatch, clock):
    monkeypatch.setattr("libevrpc.channel.channel.monotonic_s", clock)
    return Scene()


@pytest.mark.parametrize(("field", "value"), [("down", FAILURE), ("going_away", True)])
def test_a_connection_is_replaced_even_before_it_reports(scene, field, value):
    assert (scene.channel.ready, scene.channel.failure) == (False, None)
    scene.first.answered = True
    scene.first.on_answer()
    assert (scene.channel.ready, scene.reports) == (True, ["change"])
    setattr(scene.first, field, value)
    assert not scene.channel.ready
    scene.channel.on_late = print
    second = scene.channel.connection()
    assert (second.dials, second.on_late) == (1, print)
    second.end(FAILURE)
    assert scene.channel.ended == (field == "down")


@pytest.mark.parametrize("answered", [False, True])
def test_an_end_is_a_failure_only_if_the_server_never_answered(scene, answered):
    scene.first.answered = answered
    scene.first.end(FAILURE)
    assert scene.channel.failure == (None if answered else FAILURE)
    assert scene.reports == ["change", "down"]
    assert scene.channel.ended


def test_the_end_of_a_retired_connection_does_not_concern_its_successor(scene):
    scene.channel.retire()
    assert scene.channel.current is None
    assert not scene.channel.ended
    second = scene.channel.connection()
    scene.first.end(FAILURE)
    assert (scene.channel.current, scene.channel.failure) == (second, None)
    assert "down" not in scene.reports


def test_a_silent_connection_gives_way_to_one_on_which_the_server_answers(scene, clock):
    scene.first.report()
    scene.first.report()
    [first, second] = scene.made
    assert (second.dials, second.probes[0].deadline_s) == (1, clock() + 10)
    assert scene.channel.connection() is first
    second.finish_probe()
    assert scene.channel.connection() is second
    assert first.going_away
    assert scene.reports == ["change"]
    timeouts_s = []

    def drain(timeout_s):
        timeouts_s.append(timeout_s)
        clock.advance(2)

    first.drain_oneway = second.drain_oneway = drain
    scene.channel.drain_oneway(5)
    assert timeouts_s == [5, 3]  # each is drained once, and they share the time


def test_a_failed_probe_changes_nothing_and_may_be_repeated(scene):
    scene.first.report()
    scene.made[1].end(FAILURE)
    scene.made[1].finish_probe(FAILURE)
    assert scene.channel.connection() is scene.first
    assert "down" not in scene.reports
    scene.first.report()
    scene.channel.close("closed")
    assert [each.down.text for each in scene.made] == ["closed", "broken", "closed"]


def test_a_probe_does_not_displace_a_newer_connection(scene):
    scene.first.report()
    scene.first.end(FAILURE)
    newer = scene.channel.connection()
    scene.made[1].finish_probe()
    assert scene.channel.connection() is newer
    assert scene.made[1].going_away


def test_the_silence_of_a_probe_causes_no_further_probe(scene):
    scene.first.report()
    scene.made[1].report()
    assert len(scene.made) == 2


def test_a_closed_channel_hands_out_ended_connections_without_dialling(scene):
    scene.channel.close("closed")
    late = scene.channel.connection()
    assert (late.dials, late.down.errno, late.down.sent) == (0, Errno.CLOSED, False)
    assert scene.channel.failure is None
