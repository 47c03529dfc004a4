"""`Attempts` decides from outcomes and the time that it is given: no clock, socket or thread."""

import zlib
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from libevrpc import ClientController, RpcError, StatusCode
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.keys import OwnedKey
from libevrpc.balancing.retry import Retry
from libevrpc.channel.pending import CallFailure, ClientCall
from libevrpc.client import attempts as module
from libevrpc.client.attempts import Attempts, Wait
from libevrpc.client.status_retries import RetryThrottle, StatusRetries
from libevrpc.encoding.compress import CompressType
from libevrpc.errors import Errno
from libevrpc.net.addresses import Endpoint
from libevrpc.observe.failure_counts import Cause
from libevrpc.protocols.engine import NOT_SERVED_MARK
from libevrpc.protocols.events import RESPONSE_STREAM, MessageLimits, Reply
from libevrpc.protocols.prpc.codec import META_ROOM_BYTES, PrpcDecoder
from libevrpc.protocols.prpc.extensions import MOVED_FIELD
from unit_test.client.fakes import (
    BROKEN,
    BUSY,
    ONE,
    RAISED,
    SERVERS,
    SEVEN,
    STOPPING,
    UNSENT,
    Rig,
    set_outcome,
    spy,
)

START_S = 1e9
"""Far from any monotonic clock, so that a look at the real one would show."""
STALE = CallFailure(Errno.STOPPING, "idle", sent=False, stale=True)
LATE = CallFailure(Errno.TIMED_OUT, "late", sent=True)
MISSING = Reply(1, Errno.NO_SERVICE, "no service 'Foo' here", b"")
REFUSED = replace(MISSING, payload=NOT_SERVED_MARK)
AT_ONCE = Retry(0.0)


class Play(Rig):
    """One call whose tries end as the test says. Times count from its start."""

    def __init__(self, servers=SERVERS, retries_max=2, idempotent=False, cached=False, **more):
        super().__init__(servers, retries_max, cached)
        self.router.random = lambda: 0.5
        self.controller = ClientController()
        self.controller.attachment = more.pop("attachment", b"")
        self.options = self.new_options(more.pop("timeout_s", 10.0), **more.pop("settings", {}))
        self.options.controller = self.controller
        self.options.idempotent = idempotent
        self.options.own_timeout_s = more.pop("own_timeout_s", 0.0)
        self.options.settings.fails_fast = more.pop("fails_fast", False)
        self.options.choose_path()
        self.attempts = Attempts(self.options, more.pop("payload", b"[]"), START_S, **more)
        self.servers = []
        self.timeouts_ms = []

    def route(self, at_s=0.0):
        return self.attempts.route(START_S + at_s)

    def send(self, at_s=0.0, is_open=True):
        endpoint, _ = self.route(at_s)
        call = ClientCall(1, self.attempts.deadline_s)
        self.frame = self.attempts.request(call, endpoint, is_open, START_S + at_s)
        self.servers.append(endpoint)
        if call.stream is None:  # only an engine can encode the offer of a stream
            (self.request,) = PrpcDecoder("server", MessageLimits()).receive_data(bytes(self.frame))
            self.timeouts_ms.append(self.request.timeout_ms)
        return call

    def end(self, outcome, at_s=0.0, takes_s=0.0, is_open=True, **fields):
        """Make a try that begins at this time, and return the next step."""
        call = self.send(at_s, is_open)
        set_outcome(call, outcome)
        for name, value in fields.items():
            setattr(call, name, value)
        return self.attempts.after(call, START_S + at_s + takes_s)

    def counted_retries_left(self):
        """Let busy servers refuse the call until it fails, and return how often it was retried."""
        return next(count for count in range(10) if type(self.end(BUSY)) is RpcError)

    def retry_on(self, reply, throttle=None):
        """Give the method a policy of two retries, after 1 s and 2 s."""
        codes = frozenset({RpcError.from_errno(reply.error_code, "").code})
        policy = StatusRetries(codes, 2, 1.0, 2.0, 60.0, throttle)
        self.options.spec = replace(self.options.spec, status_retries=policy)
        return self

    def wait_for_ready(self, ready=False, auth_error=None):
        self.router.ready = ready
        self.options.waits_for = Mock(auth_error=lambda: auth_error, last_error=lambda: auth_error)
        return self


def fake_stream(connected):
    def waited_s(started_s, now_s, succeeded):
        return 0.25 if succeeded else 0.5

    return SimpleNamespace(connected=connected, _streams_=RESPONSE_STREAM, waited_s=waited_s)


def test_a_reply_ends_the_call_with_the_given_times():
    play = Play()
    assert play.end(SEVEN) is SEVEN
    assert play.attempts.finish(SEVEN, START_S + 0.25) == 7
    assert (play.controller.latency_s, play.controller.retries) == (0.25, 0)
    assert (play.controller.peer, play.in_flight) == (play.servers[0].address, 0)


@pytest.mark.parametrize(
    ("outcome", "granted", "step"),
    [(BUSY, True, Retry), (BUSY, False, RpcError), (UNSENT, True, Retry), (UNSENT, False, Retry)],
)
def test_a_retry_asks_for_one_credit_which_only_an_unexecuted_call_may_lack(outcome, granted, step):
    play = Play()
    play.budget.try_draw = Mock(return_value=granted)
    assert type(play.end(outcome)) is step
    play.budget.try_draw.assert_called_once_with(START_S)


def test_a_call_without_a_credit_is_left_to_its_status_retries_and_their_throttle():
    play = Play().retry_on(BUSY, RetryThrottle(4, 0.1))
    play.budget.try_draw = lambda now_s: False
    assert play.end(BUSY) == Retry(1.0)
    assert play.end(BUSY).text == "busy"


def test_a_throttle_counts_a_failure_that_cannot_be_retried():
    play = Play().retry_on(RAISED, RetryThrottle(6, 0.1))
    steps = [play.end(RAISED), play.end(RAISED, has_headers=True), play.end(RAISED)]
    assert [type(each) for each in steps] == [Retry, RpcError, RpcError]


def test_each_retry_goes_to_another_server_with_the_time_that_is_left():
    play = Play()
    steps = [play.end(UNSENT, at_s) for at_s in (0.0, 1.0, 7.5)]
    assert [type(each) for each in steps] == [Retry, Retry, RpcError]
    assert set(play.servers) == set(SERVERS)
    assert play.timeouts_ms == [10_000, 9000, 2500]
    assert play.attempts.fail(steps[-1], START_S + 8.0).errno == 111
    assert (play.controller.latency_s, play.controller.retries, play.in_flight) == (8.0, 2, 0)


@pytest.mark.parametrize(
    ("outcome", "idempotent", "step"),
    [
        (BROKEN, False, RpcError),
        (BROKEN, True, Retry),
        (Reply(1, Errno.STOPPING, "stopping", b""), False, Retry),
        (Reply(1, Errno.LIMIT, "busy", b""), False, Retry),
        (Reply(1, Errno.INTERNAL, "raised", b""), True, RpcError),
    ],
)
def test_only_what_is_safe_is_retried(outcome, idempotent, step):
    assert type(Play(idempotent=idempotent).end(outcome)) is step


def test_nothing_is_retried_after_the_deadline():
    assert type(Play().end(UNSENT, 10.0)) is RpcError


def test_the_last_try_may_not_leave_a_silent_server():
    play = Play(retries_max=1, idempotent=True)
    assert play.send().repeatable
    play.end(UNSENT)
    assert not play.send().repeatable
    assert not Play().send().repeatable


def test_one_idle_connection_costs_no_retry():
    play = Play(retries_max=0)
    assert play.end(STALE) == Retry(0.0)
    assert type(play.end(STALE)) is RpcError
    assert play.in_flight == 0


def test_cached_servers_cost_no_retries_and_then_the_registry_is_awaited():
    play = Play(retries_max=0, cached=True)
    *retries, wait = (play.end(UNSENT) for _ in SERVERS)
    assert retries == [Retry(0.0)] * 2
    assert wait.event is play.router.registry_answered
    play.router.registry_error = lambda: RpcError(StatusCode.UNAVAILABLE, "registry is down")
    assert play.attempts.wait_error(wait).text == "refused; registry is down"


def test_without_a_server_it_waits_for_one():
    play = Play(servers=())
    wait = play.attempts.route(START_S)
    assert wait == Wait(play.router.has_endpoints, None, START_S + 10.0)
    assert play.attempts.wait_error(wait).text == "no server of Foo is known"
    play.router.update(EndpointSet(SERVERS))
    assert play.end(SEVEN, 4.0) is SEVEN
    assert play.timeouts_ms == [6000]


def test_a_hedge_needs_a_running_try_and_another_server():
    play = Play(servers=SERVERS[:2], idempotent=True)
    play.router.count_hedged(START_S)
    assert not play.attempts.may_hedge(START_S)
    play.send()
    assert play.attempts.may_hedge(START_S + 1.0)
    play.send(1.0)
    assert set(play.servers) == set(SERVERS[:2])
    assert not play.attempts.may_hedge(START_S + 2.0)


@pytest.mark.parametrize(
    ("outcome", "step"),
    [(SEVEN, Reply), (BROKEN, RpcError), (RAISED, RpcError), (UNSENT, Retry), (BUSY, Retry)],
)
def test_a_one_way_call_is_retried_only_if_it_has_not_run(outcome, step):
    play = Play(oneway=True)
    assert type(play.end(outcome)) is step
    assert play.in_flight == 0


@pytest.mark.parametrize(("at_s", "named"), [(9.98, False), (9.99, True), (10.0, True)])
def test_an_inherited_deadline_is_named_once_it_has_come(at_s, named):
    error = RpcError.from_errno(Errno.TIMED_OUT, "late")
    text = Play(own_timeout_s=30.0).attempts.fail(error, START_S + at_s).text
    assert ("inherited" in text) is named


@pytest.mark.parametrize("timeout_s", [0.0, -0.5])
def test_a_call_without_time_is_refused_before_any_try(timeout_s):
    with pytest.raises(RpcError, match="the deadline had passed"):
        Play(timeout_s=timeout_s)


@pytest.mark.parametrize(
    ("own_timeout_s", "errno", "times"),
    [(0.0, Errno.TIMED_OUT, 0), (0.5, Errno.TIMED_OUT, 1), (0.5, Errno.INTERNAL, 0)],
)
def test_only_an_inherited_time_out_is_named_and_only_once(own_timeout_s, errno, times):
    error = RpcError.from_errno(errno, "late")
    for _ in range(2):  # a handler passes the error on to its own caller
        error = Play(timeout_s=0.25, own_timeout_s=own_timeout_s).attempts.fail(error, START_S + 1)
    assert error.text.count("inherited") == times


# -- requests ---------------------------------------------------------------------------


@pytest.mark.parametrize("attachment", [b"", b"12345"])
def test_a_request_may_fill_its_limit_exactly(attachment):
    given = {"attachment": attachment, "settings": {"body_bytes_max": 65536}}
    room = 65536 - META_ROOM_BYTES - len(attachment)
    Play(payload=bytes(room), **given).send()
    with pytest.raises(RpcError, match="body_bytes_max") as caught:
        Play(payload=bytes(room + 1), **given)
    assert caught.value._grpc_code_ is StatusCode.RESOURCE_EXHAUSTED


def test_metadata_may_fill_the_frame_exactly():
    play = Play()
    play.options.metadata = {"tenant": "blue"}
    play.end(SEVEN)
    play.options.settings.frame_bytes_max = len(play.frame)
    play.end(SEVEN)
    play.options.metadata = {"tenant": "green"}
    with pytest.raises(RpcError, match="limit") as caught:
        play.send()
    assert (caught.value._grpc_code_, play.in_flight) == (StatusCode.RESOURCE_EXHAUSTED, 0)


def test_a_request_that_cannot_be_encoded_is_internal_for_grpcio():
    play = Play()
    encoder = Mock(encode=Mock(side_effect=RpcError.from_errno(Errno.BAD_REQUEST, "no")))
    play.options.spec = replace(play.options.spec, encoder=encoder)
    with pytest.raises(RpcError) as caught:
        play.send()
    assert caught.value._grpc_code_ is StatusCode.INTERNAL


def test_a_call_without_a_controller_has_no_log_id():
    play = Play()
    play.attempts = Attempts(play.new_options(checksum=True), b"[]", START_S)
    play.send()
    assert play.request.log_id == 0


def test_a_late_try_sends_the_shortest_time_out_since_zero_means_none():
    play = Play()
    play.send(10.0)
    assert play.timeouts_ms == [1]


@pytest.mark.parametrize("at_s", [-0.5, 0.5])
def test_a_try_sends_the_time_that_is_left_rounded_up(at_s):
    play = Play()
    play.send(at_s + 1 / 4096)
    assert play.timeouts_ms == [10_000 - 1000 * at_s]


@pytest.mark.parametrize(
    ("name", "value"), [("attachment", b"a"), ("log_id", 7), ("compress_type", CompressType.ZLIB)]
)
def test_each_field_of_a_controller_is_sent_without_the_others(name, value):
    play = Play()
    setattr(play.controller, name, value)
    play.options.choose_path()
    play.attempts = Attempts(play.options, b"[]", START_S)
    play.send()
    assert getattr(play.request, name) == value
    assert (play.request.payload == b"[]") == (name != "compress_type")


@pytest.mark.parametrize(
    ("idempotent", "hedged", "oneway"),
    [(True, True, False), (False, True, False), (True, False, False), (True, True, True)],
)
def test_only_an_idempotent_try_with_a_reply_is_hedged(idempotent, hedged, oneway):
    play = Play(idempotent=idempotent, oneway=oneway)
    play.options.hedged = hedged
    call = play.send()
    assert (call.hedged, call.oneway) == (idempotent and hedged and not oneway, oneway)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_handler_awaits_a_call_from_its_start_to_its_end(is_cancelled):
    play = Play()
    play.options.awaited, play.options.dependency = {}, Mock()
    play.attempts = Attempts(play.options, b"[]", START_S)
    assert play.options.awaited == {play.options: START_S}
    if is_cancelled:
        play.options.awaited.clear()
    call = play.send()
    assert play.options.awaited == ({} if is_cancelled else {play.options: call})
    play.attempts.finish(SEVEN, START_S)
    assert play.options.awaited == {}


OFFER = replace(BUSY, user_fields={MOVED_FIELD: "1 2 40"})


def test_a_returned_call_goes_to_the_idle_process_and_stays_after_four_moves():
    play = Play(servers=(ONE,))
    pick_idle = play.router.pick_idle = Mock(return_value=None)
    stays = []
    for _ in range(4):
        assert play.end(OFFER) == AT_ONCE
        stays.append(play.send().stays)
    assert stays == [False, False, False, True]
    assert [each.args[0].port for each in pick_idle.call_args_list] == [41] * 4


@pytest.mark.parametrize("errno", [Errno.INTERNAL, Errno.STOPPING, Errno.LIMIT + 1])
def test_only_a_refusal_for_a_limit_can_offer_a_move(errno):
    assert type(Play(retries_max=0).end(replace(OFFER, error_code=errno))) is RpcError


@pytest.mark.parametrize(("key", "servers"), [(b"key", 2), (OwnedKey(b"key"), 1)])
def test_a_call_with_a_key_is_not_moved_and_one_with_an_owned_key_keeps_its_server(key, servers):
    play = Play()
    play.options.key = key
    play.end(BUSY)
    assert (play.send().stays, len(set(play.servers))) == (True, servers)


def test_only_a_call_without_retries_is_pinned_to_its_server():
    assert Play(retries_max=0).send().pinned
    assert not Play(retries_max=1).send().pinned


def test_the_log_has_each_try_and_counts_attachments(caplog):
    caplog.set_level("INFO", "libevrpc.calls.client")
    play = Play(attachment=b"12345", settings={"log_calls": True})
    play.end(UNSENT)
    play.attempts.finish(play.end(replace(SEVEN, attachment=b"123")), START_S)
    first, retry, second, reply = caplog.messages
    assert first.endswith(" bytes=7 try=1")
    assert "111" in retry
    assert second.endswith(" bytes=7 try=2")
    assert " bytes=4" in reply


# -- what the router learns -------------------------------------------------------------


@pytest.mark.parametrize(
    ("is_open", "stream", "latency_s", "waited_s"),
    [(True, None, 2.0, 2.0), (False, None, 0.0, 2.0), (True, fake_stream(True), 0.0, 0.25)],
)
def test_dials_and_streams_are_no_latency(is_open, stream, latency_s, waited_s):
    play = Play(stream=stream)
    succeeded = spy(play.router, "succeeded")
    assert play.end(SEVEN, 1.0, 2.0, is_open) is SEVEN
    succeeded.assert_called_once_with(*play.servers, START_S + 3.0, latency_s, "Foo.x", waited_s)


@pytest.mark.parametrize(
    ("kind", "latency_s", "waited_s"),
    [({}, 9.0, 9.0), ({"stream": fake_stream(True)}, 0.0, 0.5)],
)
def test_a_server_is_blamed_only_for_the_time_that_it_was_awaited(kind, latency_s, waited_s):
    late = CallFailure(Errno.TIMED_OUT, "late", sent=False)
    play = Play(**kind)
    failed = spy(play.router, "failed")
    error = play.end(late, 1.0, 9.0)
    failed.assert_called_once_with(*play.servers, error, START_S + 10.0, latency_s, False)
    play = Play(own_timeout_s=30.0, **kind)
    cut_short = spy(play.router, "cut_short")
    play.end(late, 1.0, 9.0)
    cut_short.assert_called_once_with(*play.servers, "Foo.x", START_S + 10.0, waited_s, 30.0)


@pytest.mark.parametrize("outcome", [SEVEN, RAISED])
def test_the_wait_for_a_place_is_no_latency(outcome):
    play = Play()
    succeeded, failed = spy(play.router, "succeeded"), spy(play.router, "failed")
    call = play.send()
    call.reply, call.started_s, call.unplaced_s = outcome, 3.0, 1.5
    play.attempts.after(call, 10.0)
    assert (succeeded.call_args.args[2] if outcome is SEVEN else failed.call_args.args[3]) == 5.5


@pytest.mark.parametrize(("unplaced_s", "since_s"), [(0.0, 0.0), (0.5, 2.5)])
def test_a_stream_has_waited_for_its_server_since_it_got_its_place(unplaced_s, since_s):
    stream = fake_stream(True)
    waited_s = spy(stream, "waited_s")
    Play(stream=stream).end(SEVEN, 2.0, 3.0, unplaced_s=unplaced_s)
    waited_s.assert_called_once_with(START_S + since_s, START_S + 5.0, True)


@pytest.mark.parametrize(
    ("failure", "fields", "report"),
    [
        (LATE, {}, "failed"),
        (LATE, {"unplaced_s": 0.5}, "cut_short"),
        (BROKEN, {"unplaced_s": 0.5}, "failed"),
        (LATE, {"unplaced": True}, "released"),
        (UNSENT, {"unplaced": True}, "failed"),
    ],
)
def test_a_server_is_not_blamed_for_a_wait_for_a_place(failure, fields, report):
    play = Play()
    reports = {name: spy(play.router, name) for name in ("cut_short", "failed", "released")}
    play.end(failure, takes_s=10.0, **fields)
    assert next(name for name, each in reports.items() if each.called) == report
    if report == "cut_short":
        assert reports[report].call_args.args[-2:] == (9.5, 10.0)


@pytest.mark.parametrize("errno", [111, Errno.TIMED_OUT, Errno.EOF, Errno.BAD_RESPONSE, Errno.TLS])
def test_only_a_time_out_has_an_origin_and_only_garbage_a_status_for_grpcio(errno):
    error = Play().end(CallFailure(errno, "", sent=True), origin="Stock.count")
    assert error.origin == "Stock.count" * (errno == Errno.TIMED_OUT)
    assert (error._grpc_code_ is not None) == (errno == Errno.BAD_RESPONSE)


def test_an_idle_connection_is_free_only_if_nothing_was_sent():
    stale = CallFailure(Errno.EOF, "closed", sent=True, stale=True)
    assert Play().end(stale).text == "closed"


def test_a_success_gives_the_throttle_a_part_of_a_token():
    throttle = Mock()
    Play().retry_on(RAISED, throttle).end(SEVEN)
    throttle.count_success.assert_called_once_with()


@pytest.mark.parametrize("outcome", [SEVEN, RAISED])
def test_the_server_of_a_try_that_c_has_made_is_the_peer(outcome):
    play = Play()
    call = play.send()
    call.reply = outcome
    attempts = Attempts(play.options, b"[]", START_S)
    step = attempts.after(call, START_S)
    end = attempts.finish if step is SEVEN else attempts.fail
    end(step, START_S)
    assert play.controller.peer == call.endpoint.address


def test_a_stream_is_retried_only_until_it_is_connected():
    assert Play(stream=fake_stream(False)).end(STOPPING) == AT_ONCE
    assert Play(stream=fake_stream(True)).end(STOPPING).text == "refused after its start"
    assert Play(stream=fake_stream(False)).end(SEVEN).code is StatusCode.FAILED_PRECONDITION


def test_the_refusal_of_a_one_way_call_does_not_count_against_its_server():
    play = Play(oneway=True)
    failed = spy(play.router, "failed")
    play.end(BUSY)
    failed.assert_not_called()


def test_a_one_way_call_ignores_an_invalid_result_and_leaves_a_cached_server():
    assert type(Play(oneway=True).end(Reply(1, Errno.BAD_RESPONSE, "too long", b""))) is Reply
    assert Play(oneway=True, cached=True).end(STOPPING) == AT_ONCE


def test_a_peer_that_breaks_the_protocol_is_unavailable_for_grpcio():
    garbage = CallFailure(Errno.BAD_RESPONSE, "garbage", sent=True)
    assert Play().end(garbage)._grpc_code_ is StatusCode.UNAVAILABLE
    assert Play().end(LATE)._grpc_code_ is None


@pytest.mark.parametrize(("failure", "text"), [(UNSENT, "refused; down"), (BROKEN, "closed")])
def test_the_registrys_error_is_added_only_if_no_server_got_the_call(failure, text):
    play = Play(retries_max=0)
    play.router.registry_error = lambda: RpcError(StatusCode.UNAVAILABLE, "down")
    assert play.end(failure).text == text


# -- retries that `retries_max` does not count ------------------------------------------


def test_a_cached_server_that_is_gone_leaves_all_retries():
    play = Play(retries_max=1, cached=True, idempotent=True)
    play.end(UNSENT)
    assert play.send().repeatable
    assert play.counted_retries_left() == 1


def test_a_call_that_fails_fast_dials_each_server_once():
    play = Play(retries_max=9, fails_fast=True)
    *retries, error = (play.end(UNSENT, is_open=False) for _ in SERVERS)
    assert (retries, error.text) == ([AT_ONCE] * 2, "refused")
    play = Play(fails_fast=True)
    play.end(UNSENT, is_open=False)
    assert play.counted_retries_left() == 2


@pytest.mark.parametrize(
    ("failure", "at_s", "is_open"),
    [
        (UNSENT, 10.0, False),
        (UNSENT, 0.0, True),
        (BROKEN, 0.0, False),
        (CallFailure(Errno.STOPPING, "stopping", sent=False), 0.0, False),
    ],
)
def test_only_a_dial_that_fails_in_time_is_free(failure, at_s, is_open):
    play = Play(retries_max=0, fails_fast=True)
    assert play.end(failure, at_s, is_open=is_open).text == failure.text


def test_a_call_that_fails_fast_ends_when_the_balancer_repeats_a_server():
    play = Play(fails_fast=True)
    play.end(UNSENT, is_open=False)
    assert play.end(UNSENT, is_open=False, endpoint=play.servers[0]).text == "refused"


def recalled(drain_s, **given):
    play = Play(**given)
    assert play.end(STOPPING, drain_ends_s=START_S + drain_s) == AT_ONCE
    return play


def test_a_recalled_call_pauses_for_free_until_the_drain_ends():
    play = recalled(4.0, retries_max=1)
    assert [play.end(BUSY, 1.0), play.end(UNSENT, 3.9)] == [Retry(0.2)] * 2
    assert play.end(BUSY, 4.0).delay_s < 0.1
    assert play.end(BUSY, 4.0).text == "busy"


def test_a_recalled_call_pauses_while_no_server_is_listed_or_free():
    play = recalled(4.0)
    play.list()
    assert play.route() == Retry(0.2)
    play.list(Endpoint("127.0.0.1", 4, limit=1))
    play.send()
    assert play.route() == Retry(0.2)
    assert play.route(4.0).code is StatusCode.RESOURCE_EXHAUSTED
    play.router.close("closed")
    assert play.route().errno == Errno.CLOSED


def test_a_recall_outlasts_neither_an_execution_nor_the_deadline():
    assert recalled(60.0).end(BROKEN).text == "closed"
    assert recalled(60.0, retries_max=0).end(BUSY, 9.8).text == "busy"
    assert Play().end(STOPPING, 10.0, drain_ends_s=START_S + 60.0).text == "stopping"


@pytest.mark.parametrize("reply", [RAISED, MISSING])
def test_the_policy_of_a_method_has_retries_of_its_own(reply):
    play = Play().retry_on(reply)
    assert [play.end(reply), play.end(reply)] == [Retry(1.0), Retry(2.0)]
    assert play.attempts.fail(play.end(reply), START_S).text == reply.error_text
    assert (play.controller.retries, play.counted_retries_left()) == (2, 2)


def test_the_pause_of_a_policy_ends_the_call_at_its_deadline():
    play = Play().retry_on(RAISED)
    assert play.end(RAISED, 9.75) == Retry(0.25)
    assert play.route(10.0).errno == Errno.TIMED_OUT
    assert Play().retry_on(RAISED).end(RAISED, 10.0).text == "raised"


def test_no_policy_repeats_a_call_whose_answer_has_begun():
    assert Play().retry_on(RAISED).end(RAISED, has_headers=True).text == "raised"
    assert Play(stream=fake_stream(True)).retry_on(RAISED).end(RAISED).text == "raised"
    assert Play(stream=fake_stream(False)).retry_on(RAISED).end(RAISED) == Retry(1.0)


@pytest.mark.parametrize(
    ("retries", "random", "pushback", "delay_s"),
    [
        (0, 0.0, None, 1.6),
        (0, 1.0, None, 2.4),
        (1, 0.5, None, 6.0),
        (2, 0.5, None, 10.0),
        (0, 0.0, "250", 0.25),
        (0, 0.0, "-1", None),
        (3, 0.0, "250", None),
    ],
)
def test_a_policy_backs_off_unless_the_server_names_the_pause(retries, random, pushback, delay_s):
    policy = StatusRetries(frozenset({StatusCode.ABORTED}), 3, 2.0, 3.0, 10.0)
    details = {"grpc-retry-pushback-ms": pushback} if pushback else {}
    error = RpcError(StatusCode.ABORTED, "", details=details)
    assert policy.delay_s(error, retries, random) == pytest.approx(delay_s)


# -- waiting for a server ---------------------------------------------------------------


def test_a_balancer_that_chooses_nothing_is_asked_again_until_the_deadline():
    play = Play()
    play.balancer._pick_ = lambda *_: None
    assert play.route().event.is_set()
    assert play.route() == Retry(0.01)
    assert play.route(9.996).delay_s == pytest.approx(0.004, abs=1e-6)
    assert play.route(10.0).text == "no server of Foo is known"


@pytest.mark.parametrize(
    ("wait_s", "code"), [(3.0, StatusCode.UNAVAILABLE), (10.0, StatusCode.DEADLINE_EXCEEDED)]
)
def test_grpcio_learns_which_time_ended_the_wait_for_a_list(wait_s, code):
    play = Play(servers=(), fails_fast=True)
    play.options.settings.server_wait_s = wait_s
    shared = RpcError(StatusCode.UNAVAILABLE, "down")
    play.router.registry_error = lambda: shared
    wait = play.route(1.0)
    assert (wait.until_s, play.route(2.0)) == (START_S + wait_s, wait)
    assert (play.attempts.after_wait(wait)._grpc_code_, shared._grpc_code_) == (code, None)


@pytest.mark.parametrize(
    ("given", "until_s"),
    [
        ({"timeout_s": 2.0, "own_timeout_s": 30.0}, 1.6),
        ({"timeout_s": 0.125, "own_timeout_s": 30.0}, 0.1),
        ({"timeout_s": 4.0, "own_timeout_s": 30.0}, 3.5),
        ({"timeout_s": 2.0, "own_timeout_s": 30.0, "fails_fast": True}, 2.0),
        ({"timeout_s": 2.0}, 2.0),
    ],
)
def test_a_nested_call_stops_waiting_in_time_to_report_why(given, until_s):
    play = Play(servers=(), **given)
    assert play.route().until_s - START_S == pytest.approx(until_s, abs=1e-6)
    assert play.route(until_s + 1).text == "no server of Foo is known"


def test_a_nested_call_waits_for_a_ready_server_until_its_deadline():
    play = Play(servers=(), timeout_s=2.0, own_timeout_s=30.0).wait_for_ready(ready=True)
    assert play.route().until_s == START_S + 2.0


def test_a_refused_token_is_tolerated_for_five_seconds():
    refusal = RpcError(StatusCode.UNAUTHENTICATED, "wrong token")
    play = Play().wait_for_ready(auth_error=refusal)
    wait = play.route(4.9)
    play.options.waits_for.connect.assert_called_once()
    assert wait == Wait(play.router.connect_ended, None, START_S + 5.0)
    assert play.attempts.after_wait(wait) == AT_ONCE
    assert play.route(5.0).text == "wrong token"


def test_the_wait_for_a_ready_server_ends_with_the_deadline_or_the_client():
    play = Play().wait_for_ready()
    wait = play.route(5.0)
    assert wait.until_s == START_S + 10.0
    assert play.attempts.after_wait(wait).text == "no server of Foo is known"
    play.router.close("closed")
    assert play.route().errno == Errno.CLOSED


def test_only_so_many_calls_wait_for_a_ready_server(monkeypatch):
    monkeypatch.setattr(module, "_WAITING_MAX", 1)
    play = Play().wait_for_ready()
    play.router.call_when(play.route().event, Mock())
    assert play.route().code is StatusCode.RESOURCE_EXHAUSTED


def test_a_call_that_waits_for_ready_stays_until_a_server_takes_it():
    play = Play(retries_max=0).wait_for_ready(ready=True)
    assert play.end(UNSENT) == Retry(0.05)
    assert play.end(BROKEN).text == "closed"
    play = Play(servers=(ONE,), cached=True).wait_for_ready(ready=True)
    assert play.end(UNSENT, 2.0).until_s == START_S + 7.0


# -- servers that lack the service ------------------------------------------------------


def test_a_refusal_is_free_and_asks_the_registry():
    play = Play(retries_max=1)
    refresh = spy(play.router, "refresh")
    assert play.end(REFUSED) == AT_ONCE
    assert (refresh.call_count, play.in_flight, play.counted_retries_left()) == (1, 0, 1)


@pytest.mark.parametrize(("reply", "retries"), [(REFUSED, 4), (MISSING, 6)])
def test_the_search_for_a_service_ends_although_slow_servers_are_forgotten(reply, retries):
    """Refusals are bounded by the number of servers, and other reports by `retries_max`."""
    play = Play(retries_max=6, idempotent=True, timeout_s=1000.0)
    *steps, error = (play.end(reply, 10.0 * number) for number in range(retries + 1))
    assert (steps, error.errno) == ([AT_ONCE] * retries, Errno.NO_SERVICE)


def test_a_search_needs_retries_and_time_and_an_unanswered_call():
    assert type(Play(retries_max=0).end(REFUSED)) is RpcError
    assert type(Play().end(REFUSED, 10.0)) is RpcError
    assert type(Play().end(REFUSED, has_headers=True)) is RpcError


def test_the_last_refusal_awaits_the_registry_only_for_a_cached_list():
    assert type(Play(servers=(ONE,)).end(REFUSED)) is RpcError
    play = Play(servers=(ONE,), cached=True)
    assert play.end(REFUSED).event is play.router.registry_answered


# -- the end ----------------------------------------------------------------------------


def test_a_compressed_reply_is_inflated_and_a_damaged_one_is_an_error():
    packed = replace(SEVEN, payload=zlib.compress(b"7"), compress_type=CompressType.ZLIB)
    assert Play().attempts.finish(packed, START_S) == 7
    with pytest.raises(RpcError) as caught:
        Play().attempts.finish(replace(packed, payload=b"7"), START_S)
    assert caught.value.errno == Errno.BAD_RESPONSE


def counted(outcome, **given):
    """End a call after 2.5 s; return the counts of its method."""
    play = Play(**given)
    play.options.dependency = Mock()
    step = play.end(outcome)
    (play.attempts.finish if type(step) is Reply else play.attempts.fail)(step, START_S + 2.5)
    return play.options.dependency


@pytest.mark.parametrize("outcome", [SEVEN, RAISED])
def test_one_way_calls_and_streams_are_counted_without_a_duration(outcome):
    counted(outcome).latency.add.assert_called_once_with(2.5)
    for kind in ({"oneway": True}, {"stream": fake_stream(True)}):
        counts = counted(outcome, **kind)
        assert (counts.add_untimed.call_count, counts.latency.add.called) == (1, False)


def causes_of(play, code, origin="", at_s=1.0):
    """End a call with an error; return the causes under which it is counted."""
    counts = play.options.dependency = Mock()
    error = RpcError(code, "")
    error.origin = origin
    play.attempts.fail(error, START_S + at_s)
    expiries = [each.kwargs["is_inherited"] for each in counts.add_expiry.call_args_list]
    failures = [each.args[1] for each in counts.add_failure.call_args_list]
    return failures + ["inherited" if each else "expired" for each in expiries]


@pytest.mark.parametrize(
    ("code", "origin", "is_sent", "causes"),
    [
        (StatusCode.INTERNAL, "", True, [Cause.ERROR]),
        (StatusCode.INTERNAL, "Stock.count", True, [Cause.NESTED]),
        (StatusCode.NOT_FOUND, "", True, [Cause.MISTAKE]),
        (StatusCode.CANCELLED, "", True, [Cause.MISTAKE]),
        (StatusCode.UNIMPLEMENTED, "", True, [Cause.MISFIT]),
        (StatusCode.UNIMPLEMENTED, "", False, [Cause.ERROR]),
    ],
)
def test_a_failure_is_counted_by_its_cause(code, origin, is_sent, causes):
    play = Play()
    if is_sent:
        play.send()
    assert causes_of(play, code, origin) == causes


def test_the_usual_ends_of_streams_handlers_and_clients_are_no_failures():
    stream, nested, closed = Play(stream=fake_stream(True)), Play(), Play()
    nested.options.scope = SimpleNamespace(arrived_s=START_S)
    closed.router.close("closed")
    codes = StatusCode.CANCELLED, StatusCode.UNAVAILABLE, StatusCode.INTERNAL
    found = [[len(causes_of(play, code)) for code in codes] for play in (stream, nested, closed)]
    assert found == [[0, 0, 1], [0, 1, 1], [0, 0, 0]]


@pytest.mark.parametrize(
    ("own_timeout_s", "served_s", "causes"),
    [(0.0, 11.0, ["expired"]), (30.0, 10.0, ["inherited"]), (30.0, 11.0, [])],
)
def test_an_inherited_expiry_counts_only_if_the_call_had_most_of_the_time(
    own_timeout_s, served_s, causes
):
    play = Play(own_timeout_s=own_timeout_s)
    play.options.scope = SimpleNamespace(arrived_s=START_S - served_s)
    assert causes_of(play, StatusCode.DEADLINE_EXCEEDED, at_s=10.0) == causes


@pytest.mark.parametrize(
    ("code", "at_s", "is_trouble"),
    [
        (StatusCode.INTERNAL, 1.0, True),
        (StatusCode.INVALID_ARGUMENT, 1.0, True),
        (StatusCode.CANCELLED, 10.0, True),
        (StatusCode.CANCELLED, 1.0, False),
        (StatusCode.NOT_FOUND, 10.0, False),
    ],
)
def test_an_error_notes_its_server_and_whether_it_is_an_ordinary_answer(code, at_s, is_trouble):
    play = Play()
    address = play.send().endpoint.address
    hop = play.attempts.fail(RpcError(code, ""), START_S + at_s)._hop_
    assert hop == ("Foo", "x", address, START_S, "", is_trouble)


def test_an_error_that_calls_without_a_try_share_is_not_changed():
    shared = RpcError(StatusCode.UNAVAILABLE, "down")
    error = Play().attempts.fail(shared, START_S)
    assert (error is shared, error.text, error._hop_.address) == (False, "down", "")
