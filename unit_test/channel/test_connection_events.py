"""What a connection makes of the events of any engine, and which steps it asks of that engine."""

import socket
import weakref
from errno import ECONNRESET
from unittest.mock import Mock

import pytest

from libevrpc.channel.pending import CallFailure, ClientCall
from libevrpc.errors import Errno, ProtocolError
from libevrpc.net.asyncio_bridge import AsyncioLoop
from libevrpc.protocols.events import (
    Broken,
    GoAway,
    Headers,
    Hello,
    LateCalls,
    Reply,
    Returned,
    Unauthenticated,
)
from unit_test.channel.fakes import failed, new_future

pytestmark = pytest.mark.virtual


def reply_to(call):
    return Reply(call.correlation_id, 0, "", b"")


@pytest.mark.parametrize(
    ("event", "errno", "sent"),
    [
        (Unauthenticated("why"), Errno.UNAUTHENTICATED, False),
        (Broken(ProtocolError("why")), Errno.BAD_RESPONSE, True),
        (Broken(ProtocolError("why"), by_peer=True), Errno.FAILED_SOCKET, True),
    ],
)
def test_a_fatal_event_fails_the_calls_and_is_no_answer(wire, event, errno, sent):
    call = wire.start()
    wire.connect()
    wire.arrive(event)
    assert call.failure == CallFailure(errno, "peer:1: why", sent)
    assert not wire.connection.answered
    assert len(wire.downs) == 1


@pytest.mark.parametrize(("reads", "hint"), [(0, " (wrong protocol?)"), (2, "")])
def test_the_first_answer_is_reported_and_rules_out_a_wrong_protocol(world, wire, reads, hint):
    answers = []
    wire.connection.on_answer = lambda: answers.append(wire.connection.answered)
    call = wire.start()
    wire.connect()
    for _ in range(reads):
        wire.arrive()
    wire.far.shutdown(socket.SHUT_WR)
    world.settle()
    assert call.failure == CallFailure(Errno.EOF, f"peer:1 closed the connection{hint}", True)
    assert answers == [True][:reads]


@pytest.mark.parametrize("stale", [False, True])
def test_the_first_goaway_decides_whether_unsent_calls_may_reconnect(wire, stale):
    call = wire.start()
    wire.connect()
    wire.arrive(GoAway(stale), GoAway(not stale), Returned(99))
    wire.connection.report_silence()
    assert len(wire.downs) == 1
    refused = [wire.start(), wire.oneway()]
    wire.received()
    wire.arrive(Returned(call.correlation_id))
    assert wire.received() == b""
    for each in (call, *refused, wire.start()):
        assert failed(each) == (Errno.STOPPING, False)
        assert each.failure.stale is stale


def test_a_call_that_a_step_returns_may_be_the_last(wire):
    call = wire.start()
    wire.connect()
    wire.connection.retire()
    wire.engine.events.append(Returned(call.correlation_id))
    wire.connection.ping()
    assert not call.failure.stale
    assert wire.connection.down.errno == Errno.STOPPING


def test_only_calls_that_may_move_are_recalled(world, wire):
    free = wire.start()
    pinned = wire.start(pinned=True)
    wire.connect()
    offer = LateCalls((free.correlation_id, pinned.correlation_id, 99), 7)
    wire.arrive(offer)  # without `on_late` there is no other server
    wire.connection.on_late = lambda recall: recall()
    wire.arrive(LateCalls((pinned.correlation_id,), 7), offer)
    assert wire.engine.recalled == [[free.correlation_id]]
    assert (free.drain_ends_s, pinned.drain_ends_s) == (pytest.approx(world.now_s + 7, abs=0.01), 0)
    assert not free.done


def test_initial_metadata_reaches_only_its_call(wire):
    seen = []
    calls = [wire.start(on_headers=seen.append), wire.start(), wire.start()]
    wire.connect()
    wire.arrive(Headers(99, {}), *(Headers(call.correlation_id, {"a": "b"}) for call in calls[:2]))
    assert seen == [{"a": "b"}]
    assert [call.has_headers for call in calls] == [True, True, False]


@pytest.mark.parametrize("expired", [False, True])
def test_a_call_that_is_given_up_is_withdrawn_and_its_server_checked(world, wire, expired):
    wire.connect()
    call = wire.start(timeout_s=1)
    world.advance(1.01 if expired else 0.99)
    assert wire.connection.cancel(call) != expired
    assert failed(call) == (Errno.TIMED_OUT if expired else Errno.CANCELLED, True)
    assert wire.engine.cancelled == [(call.correlation_id, expired)]
    assert wire.received() == b"x?"
    world.advance(1.01)
    assert (len(wire.downs), wire.connection.down) == (1, None)


@pytest.mark.parametrize("ending", ["cancel", "close", "connect"])
def test_a_queued_request_is_freed(wire, ending):
    frame = memoryview(b"x")
    wire.engine.request = lambda call, prepared: bytes(prepared)
    call = wire.start(frame)
    reference = weakref.ref(frame)
    del frame
    assert reference() is not None
    if ending == "cancel":
        wire.connection.cancel(call)
    elif ending == "close":
        wire.connection.close("closed")
    else:
        wire.connect()
    assert reference() is None


@pytest.mark.parametrize("connected", [False, True])
def test_an_ended_connection_leaves_no_timer(world, wire, loop, connected):
    wire.start(timeout_s=5)
    if connected:
        wire.connect()
        wire.arrive(Hello(30))
    world.advance(1)
    wire.connection.close("closed")
    world.settle()
    loop.post(lambda: loop.call_at(0, list))  # a due timer makes the loop drop the cancelled ones
    assert loop.name not in world.wakeups_within(60)


def test_a_one_way_call_stays_in_flight_until_its_reply(wire):
    early = wire.oneway()
    wire.connect()
    late = wire.oneway()
    assert wire.received() == b"xx"
    wire.arrive(Reply(late.correlation_id, 0, "", b""))
    assert (early.done, late.done) == (False, True)


@pytest.mark.parametrize("pings", [False, True])
def test_without_pings_a_socket_satisfies_a_probe(wire, pings):
    probes = [new_future(wire.connection), new_future(wire.connection)]
    wire.connection.probe(probes[0])
    wire.connect(pings=pings)
    wire.connection.probe(probes[1])
    assert [(call.done, call.failure) for call in probes] == [(not pings, None)] * 2
    wire.received()
    assert wire.connection.ping() is pings
    assert wire.received() == (b"?" if pings else None)


def test_a_queued_one_way_call_fails_if_the_new_socket_is_broken(wire):
    call = wire.oneway()
    wire.far.close()
    wire.connect()
    assert failed(call) == (Errno.FAILED_SOCKET, False)


def test_a_failed_send_ends_the_connection_before_its_caller_can_retry(wire):
    earlier = wire.start()
    wire.connect()
    wire.far.close()
    assert failed(wire.start()) == (Errno.FAILED_SOCKET, False)
    assert failed(earlier) == (Errno.FAILED_SOCKET, True)
    assert len(wire.downs) == 1


def test_a_send_that_notices_the_end_first_gives_the_hint_too(wire):
    wire.connect()
    wire.far.close()
    assert wire.start().failure.text.endswith("is broken (wrong protocol?)")


def test_only_requests_that_reached_the_kernel_count_as_sent(wire):
    wire.connect()
    written = wire.start()
    held = wire.start(b"")  # as if the engine waited for the server's window
    wire.connection.close("closed")
    assert [failed(written), failed(held)] == [(Errno.CLOSED, True), (Errno.CLOSED, False)]


def test_a_retired_server_that_is_silent_loses_its_repeatable_calls(world, wire):
    call = wire.start(repeatable=True)
    wire.connect()
    world.advance(0.1)
    wire.connection.retire()
    world.advance(1.01)
    assert failed(call) == (Errno.FAILED_SOCKET, True)
    assert wire.connection.down.errno == Errno.STOPPING


def test_a_call_stays_with_a_silent_server_by_default(wire):
    call = wire.start()
    wire.connection.fail_repeatable_calls()
    assert not call.done


@pytest.mark.parametrize("ending", ["retire", "close"])
def test_frames_bypass_an_engine_that_allows_it_while_calls_are_taken(wire, ending):
    wire.engine.takes_frames = True
    wire.connect()
    wire.start(b"1")
    wire.start(b"2")
    wire.oneway()
    assert (wire.engine.requests, wire.received()) == ([b"1"], b"12x")
    if ending == "retire":
        wire.connection.retire()
    else:
        wire.connection.close("closed")
    assert wire.connection.pending.transport is None


def test_the_requests_of_callbacks_leave_together_after_the_read(wire):
    def on_done(_):
        wire.start(b"y")
        with pytest.raises(BlockingIOError):
            wire.far.recv(1)

    call = wire.start()
    call.on_done = on_done
    wire.connect()
    wire.received()
    wire.arrive(reply_to(call))
    assert wire.received() == b"y"


def test_the_engine_may_send_before_any_call(wire):
    wire.engine.output.append(b"token")
    wire.connect()
    assert wire.received() == b"token"


def test_a_socket_that_outlives_the_loop_is_closed(wire, loop):
    loop.stop()
    wire.connect()
    assert wire.near.fileno() == -1
    assert wire.connection.down == CallFailure(Errno.CLOSED, "client is closed", sent=False)


@pytest.mark.parametrize("wire", [{"silence_s_max": 3}], indirect=True)
def test_a_limit_of_silence_needs_no_hello(world, wire):
    call = wire.start()
    wire.connect()
    world.advance(2.9)
    assert not call.done
    world.advance(0.2)
    assert failed(call) == (Errno.FAILED_SOCKET, True)


@pytest.mark.parametrize("use", ["none", "future", "long call", "one-way calls"])
def test_a_goaway_is_noticed_while_no_caller_reads(world, wire, use):
    wire.connect(pings=False)
    if use == "future":
        world.advance(1)
        wire.arrive(reply_to(wire.start()))
    elif use == "long call":
        wire.connection.run(ClientCall(1, world.now_s + 2), b"x")
    wire.arrive(GoAway(False))
    for _ in range(6):
        if use == "one-way calls":
            wire.oneway()
            wire.connection.pending.launched += 1  # as where their replies are awaited
        world.advance(0.02)
    assert wire.connection.going_away


def test_a_stream_is_not_offered_behind_an_unread_goaway(wire):
    wire.connect()
    wire.arrive(GoAway(False))
    assert not wire.connection.going_away
    assert failed(wire.start(stream=object())) == (Errno.STOPPING, False)


def test_an_interrupted_start_leaves_no_future_and_ends_the_connection(wire):
    def interrupt(*_):
        raise KeyboardInterrupt

    other = wire.start()
    wire.connect()
    wire.engine.request = interrupt
    with pytest.raises(KeyboardInterrupt):
        wire.start()
    assert not wire.connection.pending.futures
    assert failed(other) == (Errno.FAILED_SOCKET, True)


def test_a_reply_that_a_blocked_asyncio_loop_has_not_read_beats_the_deadline(world, wire):
    wire.connect()
    call = wire.start(timeout_s=0.01, loop=AsyncioLoop(Mock()))
    wire.arrive(reply_to(call))
    assert not call.done
    world.advance(0.02)
    assert call.reply


def test_after_a_pause_callers_take_the_reading_back_from_the_loop(world, wire, after):
    wire.connect()
    world.advance(1)
    calls = [ClientCall(number, world.now_s + 9) for number in (1, 2)]
    for call in calls:
        wire.engine.script.append(reply_to(call))
        after(0.01, wire.far.send, b".")
        wire.connection.run(call, b"x")
    assert [call.wakeup is None for call in calls] == [False, True]


def test_an_interrupted_caller_withdraws_its_request(wire, monkeypatch):
    wire.start()  # the loop reads for it, so that a caller sleeps
    wire.connect()
    sleep = Mock(side_effect=KeyboardInterrupt)
    monkeypatch.setattr("libevrpc.channel.shared_reader.sleep_until", sleep)
    with pytest.raises(KeyboardInterrupt):
        wire.connection.run(ClientCall(7, 0), b"x")
    assert [call_id for call_id, _ in wire.engine.cancelled] == [7]


@pytest.mark.parametrize(
    ("number", "errno"), [(Errno.TLS, Errno.TLS), (ECONNRESET, Errno.FAILED_SOCKET)]
)
def test_of_the_errors_of_a_read_only_those_of_tls_keep_their_number(world, wire, number, errno):
    wire.engine.takes_frames = True
    wire.connect()
    call = wire.start()
    wire.connection.pending.transport.on_read_error(OSError(number, "why"))
    world.settle()
    assert failed(call) == (errno, True)
    assert "why" in call.failure.text
