"""The state of a channel, and calls that wait until it is ready."""

import asyncio
import contextlib
import queue
import socket
import threading

import grpc
import pytest
from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from grpc import ChannelConnectivity as State

import libevrpc.grpc
from libevrpc.channel import heartbeats
from libevrpc.client import attempts
from unit_test.support.grpcio_channels import BOTH, ONE, fails_with, grpcio_server, run
from unit_test.support.grpcio_channels import no_leak as no_leak
from unit_test.support.net import dead_address, free_port
from unit_test.support.rpc import WAIT_S, wait_until
from unit_test.support.streams import Kinds

pytestmark = pytest.mark.live

SOON = [("grpc.initial_reconnect_backoff_ms", 100), ("grpc.max_reconnect_backoff_ms", 100)]


@pytest.fixture(params=[grpc.insecure_channel, libevrpc.grpc.channel], ids=["grpcio", "ours"])
def connect(request):
    return request.param


@pytest.fixture
def later():
    """Give an address at which the test starts a server itself."""
    return f"127.0.0.1:{free_port()}"


@contextlib.contextmanager
def peer(answer=None, after=b""):
    """Give the address of a peer that sends `answer` and closes; or, without one, stays silent.

    It answers once it has received something, and that includes `after`.
    """
    accepted = []

    def accept():
        with contextlib.suppress(OSError):
            while True:
                accepted.append(sock := listener.accept()[0])
                if answer is not None:
                    received = sock.recv(4096)
                    while after not in received and (more := sock.recv(4096)):
                        received += more
                    sock.send(answer), sock.shutdown(socket.SHUT_WR)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        (thread := threading.Thread(target=accept)).start()
        try:
            yield f"127.0.0.1:{listener.getsockname()[1]}", accepted
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()
            for sock in accepted:
                sock.close()


def reach(states, wanted):
    while states.get(timeout=WAIT_S) is not wanted:
        pass


def test_calls_wait_for_a_server_that_starts_later(connect, later, monkeypatch):
    monkeypatch.setattr(attempts, "_READY_WAIT_S", 0.01)
    with connect(later, options=SOON) as channel:
        states, results, method = queue.SimpleQueue(), queue.SimpleQueue(), channel.unary_unary(ONE)
        channel.subscribe(states.put)
        assert states.get(timeout=WAIT_S) is State.IDLE
        future = method.future(b"a", wait_for_ready=True)
        stream = channel.stream_stream(BOTH)(iter([b"b"]), wait_for_ready=True)
        threading.Thread(target=lambda: results.put(method(b"c", wait_for_ready=True))).start()
        reach(states, State.TRANSIENT_FAILURE)
        with fails_with("DEADLINE_EXCEEDED"):
            method(b"", 0.03, wait_for_ready=True)
        with grpcio_server(later):
            assert [future.result(), *stream, results.get(timeout=WAIT_S)] == [b"a", b"b", b"c"]
            reach(states, State.READY)
        reach(states, State.IDLE)
        channel.unsubscribe(states.put)


def test_the_ready_future_connects_without_a_call(connect):
    with grpcio_server() as service, connect(service.address) as channel:
        grpc.channel_ready_future(channel).result(WAIT_S)
        assert not service.calls


def test_one_server_of_a_list_is_enough():
    with grpcio_server() as service:
        target = f"ipv4:{dead_address()},{dead_address()},{service.address}"
        with libevrpc.grpc.channel(target, balancer="round_robin", retries_max=0) as channel:
            for _ in range(4):
                assert channel.unary_unary(ONE)(b"a", WAIT_S, wait_for_ready=True) == b"a"


def test_a_call_tries_every_address_of_a_list():
    with grpcio_server() as service:
        target = "ipv4:" + ",".join([*(dead_address() for _ in range(9)), service.address])
        for _ in range(5):
            with libevrpc.grpc.channel(target) as channel:
                assert channel.unary_unary(ONE)(b"a", WAIT_S) == b"a"


def test_more_requests_wait_than_a_client_would_keep():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        body = bytes(2**25)
        with libevrpc.grpc.channel(f"127.0.0.1:{silent.getsockname()[1]}") as channel:
            futures = [channel.unary_unary(ONE).future(body, 0.3) for _ in range(4)]
            assert {each.code().name for each in futures} == {"DEADLINE_EXCEEDED"}


def test_a_proxy_without_its_server_is_not_ready_and_is_dialled_rarely():
    slow = [("grpc.initial_reconnect_backoff_ms", 60_000)]
    with peer(b"") as (address, accepted), libevrpc.grpc.channel(address, options=slow) as channel:
        method, states = channel.unary_unary(ONE), queue.SimpleQueue()
        futures = [method.future(b"", wait_for_ready=True) for _ in range(20)]
        channel.subscribe(states.put)
        reach(states, State.TRANSIENT_FAILURE)
        with fails_with("DEADLINE_EXCEEDED", "closed the connection"):
            method.future(b"", 0.02, wait_for_ready=True).result()
        assert len(accepted) == 1
        assert not any(each.done() for each in futures)
        channel.close()
        assert {each.code() for each in futures} == {grpc.StatusCode.CANCELLED}


def test_a_stream_notices_that_its_server_has_just_gone(later, monkeypatch):
    monkeypatch.setattr(heartbeats, "IDLE_S", WAIT_S)  # so no thread reads the idle connection
    with libevrpc.grpc.channel(later) as channel:
        with grpcio_server(later):
            for _ in range(3):
                channel.unary_unary(ONE)(b"")
        with grpcio_server(later):
            assert list(channel.stream_stream(BOTH)([b"a"])) == [b"a"]


def test_only_an_idempotent_method_is_repeated_after_its_connection_broke():
    types = dict.fromkeys(("input_type", "output_type"), ".repeats.Nothing")
    read = {"name": "Read", "options": {"idempotency_level": "IDEMPOTENT"}, **types}
    file = FileDescriptorProto(
        name="repeats.proto",
        package="repeats",
        message_type=[{"name": "Nothing"}],
        service=[{"name": "Store", "method": [read, {"name": "Write", **types}]}],
    )
    descriptor_pool.Default().AddSerializedFile(file.SerializeToString())
    for name, tries in (("Write", 1), ("Read", 2)):
        with peer(b"", after=name.encode()) as (address, accepted):
            with libevrpc.grpc.channel(address, retries_max=1) as ours, fails_with("UNAVAILABLE"):
                ours.unary_unary(f"/repeats.Store/{name}")(b"")
            assert len(accepted) == tries


def test_requests_name_the_authority_of_the_options():
    options, received = [("grpc.default_authority", "other.example.org")], b""
    with peer() as (address, accepted), libevrpc.grpc.channel(address, options=options) as channel:
        channel.unary_unary(ONE).future(b"last bytes")
        wait_until(lambda: accepted)
        while b"last bytes" not in received:
            received += accepted[0].recv(4096)
    assert b"other.example.org" in received


def test_only_so_many_calls_wait(monkeypatch):
    monkeypatch.setattr(attempts, "_WAITING_MAX", 2)
    with libevrpc.grpc.channel(dead_address()) as channel:
        futures = [channel.unary_unary(ONE).future(b"", wait_for_ready=True) for _ in range(3)]
        assert [each.done() for each in futures] == [False, False, True]
        assert futures[2].code() is grpc.StatusCode.RESOURCE_EXHAUSTED


@pytest.mark.parametrize("wire", ["grpc", "prpc"])
def test_a_wrong_token_ends_the_wait(rpc_serve, tmp_path, monkeypatch, wire):
    monkeypatch.setattr(attempts, "_READY_WAIT_S", 0.01)
    for name in "ab":
        (tmp_path / name).write_text(name * 20)
        (tmp_path / name).chmod(0o600)
    address = rpc_serve(Kinds(), token_file=str(tmp_path / "a")).address
    channel = libevrpc.grpc.channel(address, wire=wire, token_file=tmp_path / "b")
    with channel, fails_with("UNAUTHENTICATED"):
        channel.unary_unary("/kinds.Kinds/One")(b"", WAIT_S, wait_for_ready=True)


def test_a_channel_that_was_awaited_closes_when_it_is_dropped():
    with grpcio_server() as service, pytest.warns(ResourceWarning) as warned:  # noqa: PT031
        grpc.channel_ready_future(libevrpc.grpc.channel(service.address)).result(WAIT_S)
        wait_until(lambda: warned)


def test_a_peer_of_another_protocol_is_unavailable(connect):
    answer = b"\x00\x00\x01\x04\x00\x00\x00\x00\x00x"  # SETTINGS of a length that they cannot have
    with peer(answer) as (address, _), connect(address) as channel, fails_with("UNAVAILABLE"):
        channel.unary_unary(ONE)(b"")


@pytest.mark.slow
def test_keepalive_ends_calls_of_a_silent_server_only():
    options = [("grpc.keepalive_time_ms", 50), ("grpc.keepalive_timeout_ms", 750)]
    with grpcio_server() as service, peer() as (silent, _), contextlib.ExitStack() as stack:
        calls = [
            stack.enter_context(libevrpc.grpc.channel(each, options=options))
            .unary_unary(ONE)
            .future(b"wait")
            for each in (service.address, silent)
        ]
        with fails_with("UNAVAILABLE", "heartbeats"):
            calls[1].result(WAIT_S)
        with pytest.raises(grpc.FutureTimeoutError):
            calls[0].result(0.15)


def test_a_failed_call_is_not_repeated_and_shows_in_the_state():
    with peer(b"") as (address, accepted):
        channel = libevrpc.grpc.channel(address, libevrpc.grpc.ssl_channel_credentials())
        with channel, fails_with("UNAVAILABLE", "TLS"):
            channel.unary_unary(ONE)(b"")
        assert len(accepted) == 1
    with libevrpc.grpc.channel(dead_address()) as channel:
        channel.subscribe((states := queue.SimpleQueue()).put)
        channel.unary_unary(ONE).future(b"")
        reach(states, State.TRANSIENT_FAILURE)


def test_subscribers_do_not_disturb_each_other(caplog):
    with grpcio_server() as service, libevrpc.grpc.channel(service.address) as channel:
        gone, kept = [], queue.SimpleQueue()
        channel.subscribe(lambda _: 1 / 0)
        channel.subscribe(gone.append)
        wait_until(lambda: gone)
        channel.unsubscribe(gone.append)
        channel.unsubscribe(gone.append)
        channel.subscribe(kept.put, try_to_connect=True)
        reach(kept, State.READY)
    assert gone == [State.IDLE]
    assert "ZeroDivisionError" in caplog.text


def test_the_state_under_asyncio(later):
    async def main():
        channel = libevrpc.grpc.aio.channel(later, options=SOON)
        assert channel.get_state(True) is State.IDLE
        while (state := channel.get_state()) is not State.TRANSIENT_FAILURE:
            await channel.wait_for_state_change(state)
        call = channel.unary_unary(ONE)(b"a", wait_for_ready=True)
        with grpcio_server(later):
            await channel.channel_ready()
            assert await call == b"a"
            change = asyncio.create_task(channel.wait_for_state_change(State.READY))
            await asyncio.sleep(0)
            await channel.close()
            await change
        assert channel.get_state(True) is State.SHUTDOWN
        with pytest.raises(grpc.aio.UsageError):
            await channel.wait_for_state_change(State.SHUTDOWN)

    run(main())
