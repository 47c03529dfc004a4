"""What each step of a call counts, sends and frees, on both sides of each limit."""

import logging
import sys
from functools import partial

import pytest

from libevrpc import RpcError, StatusCode
from libevrpc.call.deadlines import Deadlines
from libevrpc.errors import STATUS_ERRNO_BASE, Errno
from libevrpc.protocols.events import RESPONSE_STREAM, UNARY
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.table import CallTable, Interruption
from unit_test.server.lone_table import LoneTable

pytestmark = pytest.mark.virtual

about = partial(pytest.approx, abs=0.001)


@pytest.fixture
def lone(world):
    return LoneTable(world)


def raising(error):
    def fail(*_):
        raise error

    return fail


# -- deadlines and cancels ------------------------------------------------------------------


def test_a_timeout_is_kept_unless_it_is_missing_or_above_the_servers_own(world):
    lone = LoneTable(world, call_timeout_max_s=9)
    calls = [lone.admit(timeout_ms=each) for each in (-1, 0, 1, 8999, 9001)]
    timeouts_s = [each.deadline_s - each.arrived_s for each in calls]
    assert timeouts_s == pytest.approx([9, 9, 0.001, 8.999, 9], abs=1e-6)


def test_one_timer_serves_all_deadlines_in_their_order(lone):
    second, first, third = (lone.admit(timeout_ms=each) for each in (2000, 1000, 3000))
    for call in (first, second, third):
        assert [each.at_s for each in lone.timers] == [call.deadline_s - 0.1]
        lone.fire_timer()
        assert [each.at_s for each in lone.timers] == [call.deadline_s]
        assert not call.ended
        lone.fire_timer()
    assert [each.errno for each in lone.answers] == [Errno.TIMED_OUT] * 3
    assert (lone.timers, lone.history.counts) == ([], {"expired": 3})


@pytest.mark.parametrize("tidy", [LoneTable.fire_timer, lambda lone: lone.table.free_memory()])
def test_an_idle_table_frees_its_timer_and_memory_and_still_expires_calls(lone, tidy):
    for call in [lone.admit(timeout_ms=1000) for _ in range(20)]:
        lone.run(call=call)
    tidy(lone)
    assert (lone.timers, sys.getsizeof(lone.table.in_flight)) == ([], sys.getsizeof({}))
    later = lone.admit(timeout_ms=5000)
    lone.reach_deadline()
    assert later.cancelled


@pytest.mark.parametrize(
    ("settings", "expires"),
    [
        ({}, False),
        ({"concurrency_max": ("*=9",)}, True),
        ({"interceptors": [lambda call: None]}, True),
    ],
)
def test_after_its_connection_a_one_way_call_expires_only_if_it_holds_more(
    world, settings, expires
):
    lone = LoneTable(world, **settings)
    calls = [
        lone.admit(),
        lone.admit(oneway=True, timeout_ms=1000),
        lone.admit(oneway=True, streams=UNARY),
    ]
    lone.table.on_closed("gone")
    assert [each.ended for each in calls] == [True, False, True]
    assert lone.answers == []
    lone.reach_deadline()
    assert calls[1].ended == expires


def test_a_cancel_silently_ends_all_calls_with_its_id(lone):
    calls = [lone.admit(correlation_id=each) for each in (7, 8, 7, 9)]
    assert [lone.table.cancel(each) for each in (7, 7, 6, 9)] == [True, False, False, True]
    assert [each.cancelled for each in calls] == [True, False, True, True]
    assert lone.answers == []


def test_a_waiting_call_is_indexed_again_only_after_many_others_have_ended(lone, monkeypatch):
    added = []
    monkeypatch.setattr(Deadlines, "add", lambda index, number, _: added.append((index, number)))
    kept = lone.admit(correlation_id=1)
    for _ in range(140):
        lone.admit(correlation_id=2)
        assert lone.table.cancel(2)
    assert [at for at, (_, number) in enumerate(added) if number == kept.number] == [0, 69, 138]
    assert len({index for index, _ in added}) == 3
    assert lone.table.cancel(1)


def test_a_recalled_call_frees_its_place_and_is_no_fault(world):
    lone = LoneTable(world, concurrency_max=("*=9",))
    calls = [lone.admit(timeout_ms=1000), lone.admit(oneway=True), lone.admit(streams=UNARY)]
    lone.host.stopping = True
    lone.host.executors.withdraw = lambda call: True
    world.advance(0.95)
    lone.table.recall({0})
    assert [each.ended for each in calls] == [True, False, False]
    assert (lone.entry.limiter.in_flight, lone.history.faults) == (2, 0)


# -- figures --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("after_s", "ending", "faults"),
    [
        (8.99, "cancelled", 0),
        (9.01, "cancelled", 1),
        (9.994, "cancelled", 1),
        (9.996, "expired", 1),
    ],
)
def test_a_cancel_near_the_deadline_counts_as_a_timeout(world, lone, after_s, ending, faults):
    call = lone.admit(timeout_ms=10_000)
    world.advance(after_s)
    assert [lone.table.cancel_call(call), lone.table.cancel_call(call)] == [True, False]
    assert (lone.history.counts, lone.history.faults) == ({ending: 1}, faults)
    assert lone.history.failed[0].stages_s == about((after_s, 0, 0))


def test_an_expired_stream_is_a_fault_only_if_it_has_never_started(world):
    lone = LoneTable(world, streams=RESPONSE_STREAM)
    admit = partial(lone.admit, streams=RESPONSE_STREAM, timeout_ms=1000)
    lone.run(lambda controller: lone.reach_deadline(), admit())
    assert lone.history.faults == 0
    admit()
    lone.reach_deadline()
    assert (lone.history.counts, lone.history.faults) == ({"expired": 2}, 1)


def test_neither_a_late_mistake_nor_an_early_interruption_is_a_fault(world, lone):
    late = lone.admit(timeout_ms=1000)
    world.advance(0.95)
    lone.run(raising(RpcError(StatusCode.NOT_FOUND, "none")), late)
    lone.table.finish(lone.admit(), Interruption(StatusCode.UNAVAILABLE, "stopped"))
    assert (lone.history.counts, lone.history.faults) == ({"failed": 1, "cancelled": 1}, 0)


def test_a_slow_call_is_listed_with_the_time_of_each_stage(world, lone):
    call = lone.admit()
    deferred = []
    world.advance(1)
    lone.run(lambda controller: deferred.append(controller.defer()) or world.advance(2), call)
    world.advance(4)
    deferred[0].reply(b"")
    [past] = lone.history.slow
    assert past[1:] == ("Shop/buy", "peer", about((1, 2, 4)), "OK", "", "")


@pytest.mark.parametrize("log_calls", [False, True])
def test_only_calls_above_slow_call_s_are_listed(world, log_calls):
    lone = LoneTable(world, log_calls=log_calls, slow_call_s=2)
    lone.run(lambda controller: world.advance(1.99))
    lone.run(lambda controller: world.advance(2.01))
    assert [each.stages_s.run_s for each in lone.history.slow] == about([2.01])


def test_all_refusals_are_counted_and_the_last_50_are_kept_in_short(lone):
    request = lone.admit().request
    for _ in range(51):
        lone.table.refuse(request, RpcError(StatusCode.UNAVAILABLE, "x" * 301))
    history = lone.history
    assert (lone.entry.refusals, lone.entry.errors, history.faults) == (51, 51, 51)
    assert history.errors == {("Shop", "buy", "UNAVAILABLE"): 51}
    kept = ("Shop/buy", "peer", (0, 0, 0), "UNAVAILABLE", "x" * 300, "")
    assert [each[1:] for each in history.failed] == [kept] * 50


def test_a_slow_inline_handler_counts_as_load_and_is_reported_once(world, caplog):
    lone = LoneTable(world, inline=True, inline_warn_s=2)
    lone.run(lambda controller: world.advance(1.9))
    lone.run(lambda controller: world.advance(3))
    lone.run(lambda controller: world.advance(1), lone.admit(compress_type=1))  # on a worker
    lone.run(lambda controller: world.advance(4))
    assert lone.host.inline_s == about(8.9)
    assert [each.args for each in caplog.records] == [("Shop.buy", pytest.approx(3000, abs=1))]


@pytest.mark.parametrize("inline", [True, False])
def test_only_a_running_inline_handler_counts_as_blocking_the_loop(world, caplog, inline):
    lone = LoneTable(world, inline=inline, inline_warn_s=0.5)
    seen = []
    lone.admit()
    lone.defer()
    world.advance(1)
    call = lone.run(lambda controller: seen.append(lone.table.inline_since_s()) or world.advance(1))
    assert seen == [call.started_s if inline else 0]
    assert (lone.table.inline_since_s(), bool(caplog.records)) == (0, inline)


def test_the_log_counts_the_attachment_and_explains_a_missing_reply(world, caplog):
    caplog.set_level(logging.INFO, "libevrpc")
    lone = LoneTable(world, log_calls=True)
    lone.admit(payload=b"123", attachment=b"45")
    lone.table.on_closed("gone")
    request, end = caplog.messages
    assert " bytes=5 " in request
    assert (end[:8], end[-6:]) == ("no reply", ": gone")


# -- answers --------------------------------------------------------------------------------


def test_a_reply_may_fill_the_limit_except_for_the_room_of_its_frame(world, caplog):
    lone = LoneTable(world, body_bytes_max=20_000 + 4096)
    lone.run(lambda controller: bytes(20_000))
    lone.run(lambda controller: bytes(20_001))
    lone.run(lambda controller: bytes(20_001), lone.admit(oneway=True))
    assert (len(lone.answers[0]), lone.answers[1].errno) == (20_000, Errno.BAD_RESPONSE)
    assert caplog.text.count("reply of 20001 bytes, limit 20000") == 1


def test_a_reply_without_room_is_replaced_and_is_no_fault(lone):
    lone.respond = lambda request, outcome: bool(lone.answers.append(outcome))
    lone.respond_by_engine = lambda request, outcome: False
    lone.run()
    assert lone.answers[1].errno == STATUS_ERRNO_BASE + StatusCode.RESOURCE_EXHAUSTED
    assert (lone.history.counts, lone.history.faults) == ({"failed": 1}, 0)


def test_a_handler_cannot_send_a_number_that_invites_a_repeat(lone):
    def sent(errno, code=StatusCode.ABORTED):
        error = RpcError(code, "failed")
        error.errno = errno
        lone.run(raising(error))
        return lone.answers.pop().errno

    for errno in (1, 133, 1007, 1017, Errno.LIMIT, Errno.CANCELLED):
        assert sent(errno) == STATUS_ERRNO_BASE + StatusCode.ABORTED
    for errno in (134, 2**31 - 1, Errno.CANCELLED):
        assert sent(errno, StatusCode.CANCELLED) == errno
    assert sent(0) == sent(2**31) == sent(134, StatusCode.OK) == Errno.INTERNAL


def test_an_error_is_sent_without_metadata_that_is_no_text(lone):
    def handler(controller):
        controller.response_fields = {"kept": "a", "number": 1, 2: "b"}
        controller.set_failed("failed")

    lone.run(handler)
    assert lone.answers[0].details == {"kept": "a"}


def test_only_an_error_of_the_encoder_is_logged(lone, caplog):
    error = RpcError(StatusCode.ABORTED, "failed")
    lone.run(raising(error))
    lone.defer()[1].fail(error)
    assert caplog.messages == []
    lone.entry.encode = raising(error)
    lone.run()
    [record] = caplog.records
    assert record.getMessage().startswith("reply cannot be sent method=Shop.buy id=")
    assert record.exc_info[1] is error


def test_a_call_is_unanswered_until_the_connection_has_its_reply(lone):
    counts = []
    lone.respond = lambda *_: counts.append(lone.table.count_unanswered()) or True
    lone.admit()
    lone.run()
    assert (counts, lone.table.count_unanswered()) == ([2], 1)


def test_a_failure_to_answer_closes_the_connection(lone, caplog):
    lone.respond = raising(MemoryError())
    lone.run()
    assert (len(lone.closed), lone.table.count_unanswered()) == (1, 0)
    assert "call cannot be answered peer=peer" in caplog.text


# -- what a call holds ----------------------------------------------------------------------


def test_a_run_that_breaks_down_still_frees_its_place(world):
    lone = LoneTable(world, concurrency_max=("*=1",))
    call = lone.admit(allows_shortcuts=False)
    call.finish_run = raising(MemoryError())
    lone.run(call=call)
    lone.table.on_closed(*lone.closed)
    assert lone.admit() is not None


@pytest.mark.parametrize("handler", [lambda controller: b"", lambda each: each.set_failed("no")])
def test_an_ended_call_is_part_of_no_cycle(lone, handler):
    call = lone.run(handler)
    assert (call.scope.call, call.controller, call.may_block) == (None, None, False)


@pytest.mark.parametrize("end", [lambda each: each.cancel(), lambda each: each.defer().reply(b"")])
def test_a_handler_that_outlasts_its_call_keeps_its_place_until_it_returns(world, end):
    def handler(controller):
        end(controller)
        seen.extend((call.ended, call.may_block, lone.entry.limiter.in_flight))

    seen = []
    lone = LoneTable(world, concurrency_max=("*=1",))
    call = lone.admit()
    lone.run(handler, call)
    assert seen == [True, True, 1]
    assert (call.may_block, lone.entry.limiter.in_flight, len(lone.answers)) == (False, 0, 1)
    call.release()
    assert lone.entry.limiter.in_flight == 0


def test_a_call_is_awaited_until_its_reply_or_while_it_has_a_raw_stream(lone):
    call, deferred = lone.defer()
    assert (call.awaited, call.may_block) == (True, False)
    assert [deferred.reply(b""), deferred.reply(b""), call.awaited] == [True, False, False]
    assert not lone.admit(oneway=True).awaited
    assert lone.run(lambda each: each.accept_stream(b""), lone.admit(streams=UNARY)).awaited


def test_a_quick_success_skips_the_checks_and_the_record(world, monkeypatch):
    lone = LoneTable(world, inline=True)
    lone.run()
    lone.table.poller.at_home = True
    monkeypatch.setattr(CallTable, "screen", raising(AssertionError()))
    monkeypatch.setattr(CallTable, "record", raising(AssertionError()))
    monkeypatch.setattr(ServerCall, "finish_run", raising(AssertionError()))
    lone.admit()
    assert (lone.answers, lone.closed) == ([b"", b""], [])


def test_a_forked_child_has_neither_the_calls_nor_the_lock_of_its_parent(lone):
    lone.admit()
    with lone.table.lock:
        lone.table.abandon()
        assert not lone.table.lock.locked()
    assert (lone.table.abandoned, lone.table.count_unanswered(), lone.answers) == (True, 0, [])
