"""The options of a call: their limits, their defaults, and what a call inherits."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from libevrpc import ClientController, RpcError, StatusCode, UsageError
from libevrpc.call.nested import Dependencies
from libevrpc.client.controller import TIMEOUT_S_MAX, check_controller, check_metadata, key_bytes
from libevrpc.client.options import CallOptions, parse_options
from libevrpc.protocols.events import RESPONSE_STREAM
from libevrpc.protocols.grpc.client import GrpcClient
from libevrpc.protocols.prpc.extensions import FEATURES
from unit_test.client.fakes import ONE, SEVEN, Rig


def parse(defaults, controller=None, key=None, idempotent=None, scope=None):
    return parse_options(defaults, None, controller, key, idempotent, None, scope, False)


def outcome_of(controller):
    error = (controller.failed(), controller.code(), controller.error_code())
    tries = (controller.peer, controller.retries, controller.latency_s)
    return error, tries, controller.response_metadata, controller.response_attachment


@pytest.mark.parametrize(
    ("timeout_s", "timeout_ms"), [(-1, 1), (0.0005, 1), (0.0029, 2), (2_000_000, 2_000_000_000)]
)
def test_a_time_out_is_sent_rounded_down_but_never_as_zero(timeout_s, timeout_ms):
    options = Rig().new_options()
    options.set_timeout(timeout_s)
    assert (options.timeout_ms, options.needs_attempts) == (timeout_ms, timeout_s <= 0)


def test_a_time_out_over_the_limit_is_refused():
    with pytest.raises(UsageError, match="finite time up to 2000000 seconds"):
        Rig().new_options(TIMEOUT_S_MAX + 0.5)


@pytest.mark.parametrize("hedge_after_s", [0.0, 0.1])
@pytest.mark.parametrize("idempotent", [False, True])
def test_only_idempotent_calls_without_a_key_are_hedged(hedge_after_s, idempotent):
    plain = Rig().new_options(hedge_after_s=hedge_after_s)
    spec = replace(plain.spec, idempotent=idempotent)
    declared = CallOptions.defaults(spec, plain.router, plain.settings, 1.0)
    for options in (declared, parse(plain, idempotent=idempotent)):
        assert options.hedged == options.needs_attempts == (idempotent and hedge_after_s > 0.0)
    assert not parse(declared, key="a").hedged


def test_a_stream_is_never_idempotent():
    options = Rig().new_options()
    options.spec = replace(options.spec, idempotent=True).streaming(RESPONSE_STREAM)
    assert not options.spec.idempotent
    assert not parse(options, idempotent=True).idempotent


@pytest.mark.parametrize(("left_s", "expected"), [(4, (4, 10)), (10, (10, 0)), (11, (10, 0))])
def test_only_an_earlier_deadline_is_inherited(left_s, expected, monkeypatch, clock):
    monkeypatch.setattr("libevrpc.client.options.monotonic_s", clock)
    served = SimpleNamespace(entry=SimpleNamespace(dependencies=Dependencies()), arrived_s=0)
    scope = SimpleNamespace(call=served, inherited=lambda: (clock() + left_s, {}))
    options = parse(Rig().new_options(pass_deadline=True), scope=scope)
    assert (options.timeout_s, options.own_timeout_s) == expected
    assert options.scope is scope


def test_a_controller_keeps_nothing_of_an_earlier_outcome():
    controller = ClientController()
    reply = replace(SEVEN, attachment=b"a", user_fields={"of": "reply"})
    error = RpcError(StatusCode.ABORTED, "no", errno=77, details={"of": "error"})
    success = (False, StatusCode.OK, 0)
    for _ in range(2):
        controller._note_end_(error, None, 1, 0.5)
        assert outcome_of(controller) == ((True, error.code, 77), ("", 1, 0.5), error.details, b"")
        controller._note_end_(reply, ONE, 2, 1.5)
        assert outcome_of(controller) == (success, (ONE.address, 2, 1.5), reply.user_fields, b"a")
    parse(Rig().new_options(), controller)
    assert outcome_of(controller) == (success, ("", 0, 0.0), {}, b"")
    assert controller.log_id == 0


@pytest.mark.parametrize("sign", [1, -1])
def test_a_log_id_has_63_bits_and_a_sign(sign):
    controller = ClientController()
    controller.log_id = sign * (2**63 - 1)
    check_controller(controller, FEATURES)
    controller.log_id += sign
    with pytest.raises(UsageError, match="64 bits"):
        check_controller(controller, FEATURES)


@pytest.mark.parametrize(("name", "value"), [("attachment", b"a"), ("log_id", 1)])
def test_what_grpc_cannot_carry_is_refused(name, value):
    controller = ClientController()
    setattr(controller, name, value)
    with pytest.raises(UsageError, match=f"{name}: only wire = prpc carries"):
        check_controller(controller, GrpcClient.features)


def test_a_key_is_the_same_as_text_and_as_bytes():
    assert key_bytes("é") == key_bytes("é".encode()) == "é".encode()
    with pytest.raises(UsageError, match="UTF-8"):
        key_bytes("\ud800")


@pytest.mark.parametrize(("name", "advice"), [("a-bin", "base64"), ("a", "such as str")])
def test_bytes_in_metadata_are_refused_with_advice(name, advice):
    with pytest.raises(UsageError, match=advice):
        check_metadata({name: b"x"})
