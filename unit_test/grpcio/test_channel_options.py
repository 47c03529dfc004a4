"""grpcio's targets and options, and what a channel has beyond them: registries, PRPC, settings."""

import json
import os
import threading

import grpc
import pytest
from google.protobuf.wrappers_pb2 import BytesValue
from launch.process import free_ports

import libevrpc.grpc
from center.embed import CenterNode
from libevrpc import ConfigError, RpcError, StatusCode, UsageError
from libevrpc.client.attempts import Attempts
from libevrpc.client.status_retries import StatusRetries
from libevrpc.grpc.calling.metadata import received_pairs
from libevrpc.grpc.calling.options import ChannelOptions, our_target
from unit_test.support.grpcio_channels import DOWN, ONE, fails_with, grpcio_server
from unit_test.support.net import dead_address
from unit_test.support.rpc import WAIT_S, wait_until
from unit_test.support.streams import Kinds, message

pytestmark = pytest.mark.live

CODEC = BytesValue.SerializeToString, BytesValue.FromString
POLICY = {
    "maxAttempts": 3,
    "initialBackoff": "0.001s",
    "maxBackoff": "0.01s",
    "backoffMultiplier": 2,
    "retryableStatusCodes": ["UNAVAILABLE", "NOT_FOUND"],
}


def configured(*entries, **more):
    return [("grpc.service_config", json.dumps({"methodConfig": entries, **more}))]


@pytest.mark.parametrize(
    ("written", "ours"),
    [
        ("host:1", "host:1"),
        ("host", "host:443"),
        ("dns:50051", "dns:50051"),
        ("unix:50051", "unix:50051"),
        ("dns:///host", "host:443"),
        ("dns:host:1", "host:1"),
        ("dns:127.0.0.1:1", "127.0.0.1:1"),
        ("[::1]", "[::1]:443"),
        ("ipv4:127.0.0.1:1,127.0.0.2", "list://127.0.0.1:1,127.0.0.2:443"),
        ("ipv6:[::1]:1,::2", "list://[::1]:1,[::2]:443"),
        ("unix:/run/a", "unix:///run/a"),
        ("unix:a", f"unix://{os.getcwd()}/a"),
        *((each, each) for each in ("unix:///run/a", "dns://host:1", "center://a:1,b:2/p.S")),
    ],
)
def test_targets(written, ours):
    assert our_target(written, False) == ours


def test_a_balancer_gets_all_addresses_of_a_name():
    assert our_target("dns:///host:1", True) == our_target("host:1", True) == "dns://host:1"
    assert our_target("127.0.0.1:1", True) == "127.0.0.1:1"


@pytest.mark.parametrize(
    ("target", "arguments", "text"),
    [
        ("xds:///service", {}, "not supported"),
        ("dns://127.0.0.1/host:1", {}, "not supported"),
        ("", {}, "empty"),
        (7, {}, "as text"),
        ("host:1", {"wire": "mprpc"}, "grpc, prpc"),
        ("host:1", {"options": [("grpc.max_send_message_length", "1 MB")]}, "whole number"),
        ("host:1", {"options": [("grpc.lb_policy_name", 1)]}, "must be text"),
        ("host:1", {"options": [("grpc.service_config", "[")]}, "service_config"),
        ("host:1", {"options": configured({"timeout": "1"})}, "no duration"),
    ],
)
def test_what_is_wrong_is_refused_at_once(target, arguments, text):
    with pytest.raises(ConfigError, match=text):
        libevrpc.grpc.channel(target, **arguments)


def test_options_without_an_effect_are_named(caplog):
    options = [
        (b"grpc.unheard_of", 1),
        ("grpc.lb_policy_name", "grpclb"),
        ("grpc.ssl_target_name_override", "other"),
        ("grpc.http_proxy", "socks5://ada:secret@127.0.0.1:1"),
        ("grpc.keepalive_permit_without_calls", 1),
        *configured({"name": [{}], "hedgingPolicy": {}}, retryThrottling={}),
    ]
    libevrpc.grpc.channel(dead_address(), options=options).close()
    (warning,) = caplog.messages
    for name in ("unheard_of", "grpclb", "override", "proxy", "hedgingPolicy", "retryThrottling"):
        assert name in warning
    assert "keepalive" not in warning
    assert "secret" not in warning


def test_options_become_settings():
    options = [
        ("grpc.min_reconnect_backoff_ms", 2000),
        ("grpc.max_metadata_size", 9000),
        *configured(loadBalancingConfig=[{"unknown": {}}, {"round_robin": {}}]),
    ]
    read = ChannelOptions(options, False)
    assert {name: value for name, value in read.settings.items() if value} == {
        "connect_timeout_s": 2.0, "header_bytes_max": 9000, "balancer": "round_robin",
    }  # fmt: skip
    assert not read.ignored


def test_agent_and_unix_socket(tmp_path):
    options = [("grpc.primary_user_agent", "shop/1"), ("grpc.secondary_user_agent", b"blue")]
    with (
        grpcio_server(f"unix:{tmp_path}/s") as service,
        libevrpc.grpc.channel(service.address, options=options) as channel,
    ):
        channel.unary_unary(ONE)(b"")
        list(channel.unary_stream(DOWN)(b""))
    assert [dict(each)["user-agent"] for each in service.calls] == ["shop/1 libevrpc blue"] * 2


@pytest.mark.parametrize(
    ("request_", "trailers", "more", "tries"),
    [
        (b"busy", (), [], 3),
        (b"busy", (), [("grpc.enable_retries", 0)], 1),
        (b"busy", [("grpc-retry-pushback-ms", "-1")], [], 1),
        (b"fail", (), [], 1),  # initial metadata has committed the call
    ],
)
def test_the_retry_policy(request_, trailers, more, tries):
    options = configured({"name": [{"service": "bytes.Bytes"}], "retryPolicy": POLICY}) + more
    with (
        grpcio_server() as service,
        libevrpc.grpc.channel(service.address, options=options) as channel,
    ):
        service.busy_trailers = trailers
        with pytest.raises(grpc.RpcError):
            channel.unary_unary(ONE)(request_)
        assert channel.unary_unary(ONE).future(request_).exception()
        assert len(service.calls) == 2 * tries


@pytest.mark.parametrize("wire", ["grpc", "prpc"])
def test_messages_that_are_given_before_a_retry_reach_the_next_try(rpc_serve, monkeypatch, wire):
    class Joining(Kinds):
        def up(self, requests):
            return message(b"".join(each.value for each in requests))

    after, is_decided = Attempts.after, threading.Event()

    def note_decision(*arguments):
        step = after(*arguments)
        is_decided.set()
        return step

    def requests():
        assert is_decided.wait(WAIT_S)
        yield from map(message, [b"a", b"b", b"c"])

    served = rpc_serve(Joining())
    served.faults.drop(times=1)
    monkeypatch.setattr(Attempts, "after", note_decision)
    monkeypatch.setenv("LIBEVRPC_CLIENT_WIRE", wire)
    monkeypatch.setenv("LIBEVRPC_CLIENT_EAGER_REQUESTS", "true")
    policy = POLICY | {"initialBackoff": "0.2s", "maxBackoff": "0.2s"}
    options = configured({"name": [{}], "retryPolicy": policy})
    with libevrpc.grpc.channel(served.address, options=options) as channel:
        up = channel.stream_unary("/kinds.Kinds/Up", *CODEC)
        assert up(requests(), WAIT_S) == message(b"abc")


def test_delays_of_the_retry_policy():
    policy = StatusRetries(frozenset([StatusCode.ABORTED]), 3, 1.0, 3.0, 5.0)
    error = RpcError(StatusCode.ABORTED, "")
    assert [policy.delay_s(error, each, 0.5) for each in range(4)] == [1.0, 3.0, 5.0, None]
    assert [policy.delay_s(error, 0, each) for each in (0.0, 1.0)] == [0.8, 1.2]
    assert not policy.covers(RpcError(StatusCode.INTERNAL, ""))
    error.details = {"grpc-retry-pushback-ms": "250"}
    assert policy.delay_s(error, 0, 0.5) == 0.25


def test_a_pause_before_a_retry_ends_with_the_deadline_or_the_channel():
    policy = POLICY | {"initialBackoff": "100s", "maxBackoff": "100s"}
    options = configured({"name": [{}], "retryPolicy": policy})
    with libevrpc.grpc.channel(dead_address(), options=options) as channel:
        future = channel.unary_unary(ONE).future(b"")
        with fails_with("DEADLINE_EXCEEDED"):
            channel.unary_unary(ONE)(b"", 0.1)
    with fails_with("CANCELLED"):
        future.result(WAIT_S)


def test_the_most_specific_entry_of_the_service_config_counts():
    one = {"name": [{"service": "bytes.Bytes", "method": "One"}], "waitForReady": True}
    options = configured({"name": [{}], "timeout": "50s"}, one | {"timeout": "0.05s"})
    with libevrpc.grpc.channel(dead_address(), options=options) as channel:
        with fails_with("DEADLINE_EXCEEDED"):
            channel.unary_unary(ONE)(b"", 1000)
        assert 40 < channel.unary_stream(DOWN)(b"").time_remaining() <= 50


def test_our_settings_count_from_the_environment_too(rpc_serve, monkeypatch):
    monkeypatch.setenv("LIBEVRPC_CLIENT_WIRE", "prpc")
    monkeypatch.setenv("LIBEVRPC_CLIENT_TIMEOUT_S", "50")
    with libevrpc.grpc.channel(rpc_serve(Kinds(), wires="").address) as channel:
        call = channel.unary_unary("/kinds.Kinds/One", *CODEC).future(message(b"a"))
        assert call.result() == message(b"a")
        assert 40 < call.time_remaining() <= 50


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["grpc", "prpc"])
def test_our_servers_by_their_center_with_a_token(rpc_serve, tmp_path, wire):
    (tmp_path / "list").write_text("1 127.0.0.1 {} {}".format(*free_ports(2)))
    (tmp_path / "token").write_text("a-token-of-twenty-chars")
    (tmp_path / "token").chmod(0o600)
    shared = {"token_file": str(tmp_path / "token"), "state_dir": str(tmp_path)}
    center = CenterNode(
        1, tmp_path / "list", in_process=True, data_dir=str(tmp_path / "data"),
        token_file=shared["token_file"],
    )  # fmt: skip
    settings = {"wire": wire, "balancer": "round_robin", "resolve_timeout_s": 0.05, **shared}
    compression = grpc.Compression.Gzip
    with center, libevrpc.grpc.channel(center.target, compression=compression, **settings) as ours:
        with pytest.raises(UsageError, match="make the stub"):
            ours.subscribe(print, try_to_connect=True)
        one = ours.unary_unary("/kinds.Kinds/One", *CODEC)
        with fails_with("UNAVAILABLE"):
            one(message())
        early = one.future(message(b"early"), wait_for_ready=True)
        services = Kinds(), Kinds()
        servers = [rpc_serve(each, registry=center.target, **shared).server for each in services]
        grpc.channel_ready_future(ours).result(WAIT_S)
        assert early.result(WAIT_S) == message(b"early")
        wait_until(lambda: one(message()) and all(each.entered.is_set() for each in services))
        sent = (("a-bin", b"\xff"),)
        assert one.with_call(message(), metadata=sent)[1].trailing_metadata() == sent
        values = [message(b"a"), message(b"bc")]
        assert list(ours.stream_stream("/kinds.Kinds/Both", *CODEC)(values)) == values
        assert ours.stream_unary("/kinds.Kinds/Up", *CODEC)(values) == message(b"3")
        with fails_with("NOT_FOUND", "as asked") as caught:
            list(ours.unary_stream("/kinds.Kinds/Down", *CODEC)(message(b"a fail")))
        assert caught.value.trailing_metadata() == (("why", "asked"),)
        for server in servers:
            server.stop(0)


def test_compression_of_the_channel_and_of_a_call(rpc_serve):
    # Only compressed requests fit.
    address = rpc_serve(Kinds(), body_bytes_max=20_000, inflated_bytes_max=40_000).address
    gzip = [("grpc.default_compression_algorithm", grpc.Compression.Gzip)]
    with libevrpc.grpc.channel(address, options=gzip) as channel:
        long, plain = message(bytes(30_000)), grpc.Compression.NoCompression
        for method, request in (
            (channel.unary_unary("/kinds.Kinds/Up", *CODEC), long),
            (channel.stream_unary("/kinds.Kinds/Up", *CODEC), [long]),
        ):
            assert method(request) == message(b"30000")
            with fails_with("RESOURCE_EXHAUSTED"):
                method(request, compression=plain)


def test_our_server_gives_the_channel_the_statuses_of_grpc(rpc_serve):
    with libevrpc.grpc.channel(rpc_serve(Kinds()).address) as channel, fails_with("INTERNAL"):
        channel.unary_unary("/kinds.Kinds/One")(b"\xff")


def test_invalid_base64_of_a_server_is_left_out():
    assert received_pairs({"a-bin": "x", "b": "x", "grpc-status": "5"}) == (("b", "x"),)
