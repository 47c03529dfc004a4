"""Health checks of a channel together with what grpcio lacks, or the differential suite omits."""

import contextlib
import gc
import json
import warnings
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

import libevrpc.grpc
from libevrpc import RpcServer
from unit_test.grpcio.differential.oracle import outcome, run
from unit_test.grpcio.differential.test_service_config import CHECKED, settle
from unit_test.support.grpcio_channels import CA, CERTIFICATE, NAMED
from unit_test.support.grpcio_servers import fixed, handler, no_leak  # noqa: F401 - a fixture
from unit_test.support.rpc import WAIT_S, pool_of, wait_until

pytestmark = pytest.mark.live

WHOLE_SERVER = CHECKED | {"healthCheckConfig": {"serviceName": ""}}
OPTIONS = [("grpc.service_config", json.dumps(WHOLE_SERVER))]


@pytest.fixture
def start():
    """Return a function that starts a server of ours, which answers with `name`."""

    def start_server(name, credentials=None, address="127.0.0.1:0", **settings) -> RpcServer:
        methods = fixed(M=handler("unary_unary", lambda *_: name))
        server = libevrpc.grpc.server(None, [methods], **settings)
        server.add_secure_port(address, credentials or libevrpc.grpc.insecure_server_credentials())
        server.start()
        stack.callback(server.stop, None)
        return server.rpc_server

    with contextlib.ExitStack() as stack:
        yield start_server


def connections_of(server):
    return sum(len(each.sessions) for each in pool_of(server))


def test_a_watch_has_the_tls_and_the_credentials_of_its_channel(start, tmp_path):
    token = "a-token-that-is-long-enough-for-a-server"
    (path := tmp_path / "token").touch(0o600)
    path.write_text(token)
    pair = CERTIFICATE.private_key_pem.bytes(), CERTIFICATE.cert_chain_pems[0].bytes()
    server = start(b"a", libevrpc.grpc.ssl_server_credentials([pair]), token_file=path)
    roots = grpc.ssl_channel_credentials(CA.cert_pem.bytes())
    plugin = grpc.metadata_call_credentials(
        lambda _, answer: answer([("authorization", f"Bearer {token}")], None)
    )
    for of_call in (plugin, grpc.access_token_call_credentials(token)):
        credentials = grpc.composite_channel_credentials(roots, of_call)
        with libevrpc.grpc.channel(server.address, credentials, options=OPTIONS + NAMED) as channel:
            assert outcome(channel) == b"a"
    with libevrpc.grpc.channel(server.address, roots, options=OPTIONS + NAMED) as channel:
        error = channel.unary_unary("/t.T/M").future(b"", WAIT_S).exception()
    assert f"no server is healthy; {server.address}: its health watch has ended" in error.details()


@pytest.mark.slow
def test_the_watches_follow_the_list_of_a_registry(start, tmp_path):
    first, second = start(b"a"), start(b"b")
    (listed := tmp_path / "servers").write_text(f"{first.address}\n")
    options = [("grpc.service_config", '{"healthCheckConfig": {"serviceName": ""}}')]
    with libevrpc.grpc.channel(f"file://{listed}", options=options) as channel:
        settle(channel, b"a")
        second.set_ready(False)
        listed.write_text(f"{second.address}\n")
        settle(channel, "UNAVAILABLE")
        wait_until(lambda: not connections_of(first))
        second.set_ready(True)
        settle(channel, b"b")


def test_a_server_that_returns_gets_calls_again(start):
    address = (server := start(b"a")).address
    with libevrpc.grpc.channel(address, options=OPTIONS) as channel:
        settle(channel, b"a")
        server.stop(0)
        settle(channel, "UNAVAILABLE")
        start(b"b", address=address)
        settle(channel, b"b")


@pytest.mark.slow
def test_no_call_fails_while_a_server_replaces_its_connections(start):
    server = start(b"a", connection_age_max_s=0.1)
    with libevrpc.grpc.channel(server.address, options=OPTIONS) as channel:
        while sum(each.accepted for each in pool_of(server)) < 8:
            assert outcome(channel) == b"a"


def test_over_prpc_a_server_without_the_service_counts_as_healthy(start, caplog):
    with libevrpc.grpc.channel(start(b"a").address, options=OPTIONS, wire="prpc") as channel:
        assert outcome(channel) == b"a"
    assert "has no health service" in caplog.text


def test_an_asyncio_channel_is_ready_only_with_a_healthy_server(start):
    async def main(server):
        async with libevrpc.grpc.aio.channel(server.address, options=OPTIONS) as channel:
            while (state := channel.get_state(True)).name != "TRANSIENT_FAILURE":
                assert state.name != "READY"
                await channel.wait_for_state_change(state)
            server.set_ready(True)
            await channel.channel_ready()
            return await channel.unary_unary("/t.T/M")(b"")

    (server := start(b"a")).set_ready(False)
    assert run(main(server)) == b"a"


def test_a_dropped_channel_ends_its_watches(start):
    server = start(b"a")
    with warnings.catch_warnings(action="ignore", category=ResourceWarning):
        assert outcome(libevrpc.grpc.channel(server.address, options=OPTIONS)) == b"a"
        gc.collect()
    wait_until(lambda: not connections_of(server))


def with_servicer(address, status):
    server = grpc.server(ThreadPoolExecutor(4), [fixed(M=handler("unary_unary", lambda *_: b"a"))])
    if status is not None:
        (servicer := health.HealthServicer()).set("", status)
        health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    port = server.add_insecure_port(address)
    server.start()
    return server, f"127.0.0.1:{port}"


def test_a_watch_does_not_delay_the_stop_of_its_server():
    server, address = with_servicer("127.0.0.1:0", health_pb2.HealthCheckResponse.SERVING)
    with libevrpc.grpc.channel(address, options=OPTIONS) as channel:
        settle(channel, b"a")
        try:
            assert server.stop(10 * WAIT_S).wait(WAIT_S)
        finally:
            server.stop(None)


def test_the_successor_of_a_server_without_a_health_service_is_watched():
    server, address = with_servicer("127.0.0.1:0", None)
    with libevrpc.grpc.channel(address, options=OPTIONS) as channel:
        settle(channel, b"a")
        server.stop(None).wait()
        server, _ = with_servicer(address, health_pb2.HealthCheckResponse.NOT_SERVING)
        try:
            method = channel.unary_unary("/t.T/M")
            wait_until(lambda: "it is not serving" in method.future(b"", WAIT_S).details())
        finally:
            server.stop(None)
