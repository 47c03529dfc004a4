"""Hellos in user_fields, and when a silent server is pinged or counts as dead."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from libevrpc.channel.heartbeats import HeartbeatClient, HeartbeatStep
from libevrpc.protocols.events import MessageLimits
from libevrpc.protocols.prpc.codec import PrpcDecoder
from libevrpc.protocols.prpc.extensions import GOAWAY_FIELD, HELLO_FIELD, hello_field, read_hello
from libevrpc.protocols.prpc.server import PrpcServer
from unit_test.support.contexts import context_of


def answer_fields(client_timeout_s: float, stopping: bool) -> dict[str, str]:
    server = PrpcServer(context_of(MessageLimits()))
    server.greet(client_timeout_s, stopping)
    [notice] = PrpcDecoder("client", MessageLimits()).receive_data(*server.data_to_send())
    return notice.user_fields


@given(st.integers(1, 86_400_000))
def test_hello_comes_back_as_said(client_timeout_ms: int) -> None:
    timeout_s = client_timeout_ms / 1000.0
    field = hello_field(timeout_s + 0.0005)  # parts of a millisecond are cut off
    assert read_hello({"other": "x", HELLO_FIELD: field}) == timeout_s


def test_servers_understand_what_clients_say() -> None:
    assert hello_field() == "version=1;client_timeout_ms=30000"
    assert read_hello({HELLO_FIELD: hello_field()}) == 30.0


@pytest.mark.parametrize("stopping", [False, True])
def test_a_server_answers_with_its_span_and_whether_it_stops(stopping: bool) -> None:
    fields = answer_fields(1.5, stopping=stopping)
    assert read_hello(fields) == 1.5
    assert (GOAWAY_FIELD in fields) is stopping


def test_unknown_keys_are_for_later_versions() -> None:
    text = "colour=red;version=1;features=;client_timeout_ms=30000;x"
    assert read_hello({HELLO_FIELD: text}) == 30.0


@pytest.mark.parametrize(
    "text",
    [
        "",
        "version=1",
        "client_timeout_ms=30000",
        "version=2;client_timeout_ms=30000",
        "version=1;client_timeout_ms=0",
        "version=1;client_timeout_ms=-5",
        "version=1;client_timeout_ms=86400001",
        "version=1;client_timeout_ms=3e4",
        "version=1;client_timeout_ms=³",
        "version=1;client_timeout_ms=٣٠٠",
        "version=1;client_timeout_ms=" + "9" * 5000,
        "version=one;client_timeout_ms=30000",
        "version 1 client_timeout_ms 30000",
        "version=1,client_timeout_ms=30000",
    ],
)
def test_hello_that_makes_no_sense_is_none(text: str) -> None:
    assert read_hello({HELLO_FIELD: text}) is None


@pytest.mark.parametrize("fields", [None, {}, {"evrpc-oneway": "1"}])
def test_most_requests_have_no_hello(fields: dict[str, str] | None) -> None:
    assert read_hello(fields) is None


@given(st.text() | st.text("version=1;client_timeout_ms=0 ", max_size=60))
def test_any_text_is_a_hello_or_none(text: str) -> None:
    hello = read_hello({HELLO_FIELD: text})
    assert hello is None or 0 < hello <= 86_400


def test_a_servers_answer_says_when_it_is_going_away() -> None:
    fields = answer_fields(1.5, stopping=False)
    assert read_hello(fields) == 1.5
    assert GOAWAY_FIELD not in fields
    assert answer_fields(1.5, stopping=True) == {**fields, GOAWAY_FIELD: "stopping"}


WAIT, PING, DEAD = HeartbeatStep.WAIT, HeartbeatStep.PING, HeartbeatStep.DEAD


def test_pings_at_once_and_then_a_third_of_the_timeout_apart() -> None:
    heartbeats = HeartbeatClient(30.0, now_s=100.0)
    assert heartbeats.due_s() == pytest.approx(100.0)
    assert heartbeats.step(100.0, 100.0) is PING
    assert heartbeats.due_s() == pytest.approx(110.0)
    assert heartbeats.step(109.9, 100.0) is WAIT
    assert heartbeats.step(110.0, 100.0) is PING
    assert heartbeats.due_s() == pytest.approx(120.0)
    assert heartbeats.step(110.1, 100.0) is WAIT


def test_server_that_answers_lives_on() -> None:
    heartbeats = HeartbeatClient(30.0, now_s=0.0)
    for turn in range(1, 50):
        assert heartbeats.step(turn * 10.0, turn * 10.0 - 9.0) is PING


def test_silent_server_is_dead_after_the_timeout_and_not_before() -> None:
    heartbeats = HeartbeatClient(30.0, now_s=0.0)
    assert [heartbeats.step(at_s, 0.0) for at_s in (10.0, 20.0, 30.0)] == [PING, PING, DEAD]


def test_server_silent_from_some_moment_is_dead_within_four_thirds() -> None:
    heartbeats = HeartbeatClient(30.0, now_s=0.0)
    steps = []
    while DEAD not in steps:
        steps.append(heartbeats.step(heartbeats.due_s(), 0.5))
    assert 30.0 <= heartbeats.due_s() - 0.5 <= 40.0
    assert steps == [PING, PING, PING, PING, DEAD]


def test_two_lost_pings_are_forgiven() -> None:
    heartbeats = HeartbeatClient(30.0, now_s=0.0)
    assert heartbeats.step(10.0, 0.0) is PING
    assert heartbeats.step(20.0, 0.0) is PING
    assert heartbeats.step(30.0, 29.0) is PING


def test_our_own_pause_is_not_held_against_the_server() -> None:
    heartbeats = HeartbeatClient(30.0, now_s=0.0)
    assert heartbeats.step(500.0, 0.0) is PING
    assert heartbeats.step(510.0, 0.0) is PING
    assert heartbeats.step(519.9, 0.0) is WAIT
    assert heartbeats.step(520.0, 0.0) is DEAD


def test_what_was_read_during_a_late_turn_counts() -> None:
    heartbeats = HeartbeatClient(30.0, now_s=0.0)
    steps = [heartbeats.step(at_s, 499.0) for at_s in (500.0, 510.0, 520.0, 528.9, 530.0)]
    assert steps == [PING, PING, PING, WAIT, DEAD]
