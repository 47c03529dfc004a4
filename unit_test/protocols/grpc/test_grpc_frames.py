"""Peers that send what gRPC's own would not."""

import gc
import socket
import threading
import weakref
import zlib
from contextlib import closing
from threading import Event

import pytest
from h2 import events

from libevrpc import RpcClient, RpcError, StatusCode
from libevrpc.protocols.grpc import headers
from libevrpc.protocols.grpc.messages import PREFIX
from libevrpc.protocols.http2.connection import WINDOW_BYTES
from libevrpc.protocols.http2.frames import WINDOW_UPDATE, frame
from unit_test.support.http2 import EMPTY, HEAD, Peer, frames_in
from unit_test.support.rpc import WAIT_S, Raw, pool_of, wait_until
from unit_test.support.streams import BLOCK, KINDS, Kinds, message

pytestmark = pytest.mark.live


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "more", "text"),
    [
        (b"", {}, "no message"),
        (EMPTY * 2, {}, "second message"),
        (EMPTY[:3], {}, "cut short"),
        (PREFIX.pack(1, 0), {}, "flag 1"),
        (PREFIX.pack(0, 2**32 - 1), {}, "limit"),
        (PREFIX.pack(1, 3) + b"abc", {"grpc-encoding": "gzip"}, "not gzip"),
        (PREFIX.pack(0, 1) + b"\xff", {":path": "/grpc.health.v1.Health/Check"}, "decoded"),
        (EMPTY, {"grpc-encoding": "br"}, "gzip or deflate"),
        (EMPTY, {"grpc-timeout": "soon"}, "like 1500m"),
        (EMPTY, {"content-type": "application/grpc+yaml"}, "POST of application/grpc"),
        (EMPTY, {":path": "/evrpc.Internal/Ping"}, "PRPC alone"),
        (EMPTY, {":path": "/"}, "no service"),
    ],
)
def test_a_bad_request_fails_alone(rpc_serve, data, more, text):
    with closing(Peer(Raw(rpc_serve(Kinds()).address).sock)) as peer:
        peer.call(data, more)
        assert text in peer.status().text
        peer.call(EMPTY)
        assert peer.status() is None


def test_a_bad_frame_gets_a_goaway(rpc_serve):
    with closing(Peer(Raw(rpc_serve(Kinds()).address).sock)) as peer:
        peer.sock.sendall(peer.data_to_send() + bytes(9))
        assert peer.until(events.ConnectionTerminated)[-1].error_code == 1


@pytest.mark.slow
@pytest.mark.parametrize("window", [1, 2**30])
def test_a_peer_that_does_not_read_stops_only_its_handler(rpc_serve, window):
    served = rpc_serve(service := Kinds(), threads=1)
    with closing(Peer(Raw(served.address).sock)) as peer:
        peer.call(EMPTY, {":path": "/kinds.Kinds/Down", "grpc-timeout": "1S"})
        peer.increment_flow_control_window(window)
        peer.increment_flow_control_window(window, 1)
        peer.sock.sendall(peer.data_to_send())
        wait_until(lambda: service.sent >= WINDOW_BYTES)
        assert served.client.stub(KINDS).One(message(BLOCK)).value == BLOCK
        assert service.ended.get(timeout=WAIT_S) == "down"
        assert service.sent < (2**20 if window == 1 else 2**24)


def test_streams_are_limited(rpc_serve):
    served = rpc_serve(Kinds(), calls_per_connection_max=10)
    with closing(Peer(Raw(served.address).sock)) as peer:
        for _ in range(11):
            peer.call(PREFIX.pack(0, 2**25), end=False)
        found = peer.until(events.StreamReset)
        assert (found[-1].stream_id, found[-1].error_code) == (21, 7)


@pytest.mark.parametrize(
    ("answer", "code"),
    [
        (lambda peer: peer.send_headers(1, [(":status", "503")]), "UNAVAILABLE"),
        (lambda peer: peer.send_headers(1, [(":status", "200")], True), "UNKNOWN"),
        (
            lambda peer: peer.send_headers(1, [(":status", "200"), ("grpc-status", "0")], True),
            "UNIMPLEMENTED",
        ),
        (lambda peer: peer.reset_stream(1, 7), "UNAVAILABLE"),
        (lambda peer: peer.reset_stream(1, 11), "RESOURCE_EXHAUSTED"),
        (lambda peer: peer.close_connection(0, b"stopping", 0), "UNAVAILABLE"),
    ],
)
def test_a_bad_response_fails_its_call(answer, code):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        with RpcClient(address, wire="grpc", retries_max=0) as client:
            future = client.stub(KINDS).One.future(message())
            with closing(Peer(listener.accept()[0], client=False)) as peer:
                peer.until(events.StreamEnded)
                answer(peer)
                peer.sock.sendall(peer.data_to_send())
                assert future.exception().code.name == code


def test_headers():
    with pytest.raises(TypeError, match="base64"):
        headers.write_metadata({"a-bin": b"a"})
    assert headers.read_metadata([("a-bin", "AA"), ("a-bin", "AAA")]) == {"a-bin": "AA==,AAA="}
    assert headers.read_status({"grpc-status": "8"}).errno == 4008  # it may have been executed
    details = {"A": "\n", "te": "x", "b-bin": "!,AA"}
    written = dict(headers.write_status(RpcError(StatusCode.ABORTED, "%" * 9999, details=details)))
    assert len(written["grpc-message"]) <= 4096
    assert headers.read_metadata(written.items()) == {"a": "%0A", "b-bin": "AA=="}


def test_joined_base64_is_padded():
    assert headers.read_metadata([("a-bin", "AA, !, AA")]) == {"a-bin": "AA==,AA=="}


def test_a_long_header_block_is_not_decoded(rpc_serve):
    with closing(Peer(Raw(rpc_serve(Kinds()).address).sock)) as peer:
        peer.encoder.encode = lambda _: b"\x80" * 300_000  # decoding it would give error 1
        peer.send_headers(1, HEAD.items())
        assert peer.until(events.ConnectionTerminated)[-1].error_code == 11


def test_reflection_queries_are_limited(rpc_serve):
    path = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
    with closing(Peer(Raw(rpc_serve(Kinds()).address).sock)) as peer:
        peer.call(EMPTY * 1100, {":path": path})
        assert "queries at once" in peer.status().text


def test_streams_share_the_window_of_the_connection(rpc_serve):
    with closing(Peer(Raw(rpc_serve(service := Kinds()).address).sock)) as peer:
        for count, number in enumerate((1, 3), 1):
            peer.call(EMPTY, {":path": "/kinds.Kinds/Down"})
            peer.increment_flow_control_window(2**30, number)
            peer.sock.sendall(peer.data_to_send())
            wait_until(lambda count=count: service.sent > count * WINDOW_BYTES)
        while peer.inbound_flow_control_window:
            peer.until(events.DataReceived)
        served = set()
        for _ in range(6):
            peer.increment_flow_control_window(1)
            served.add(peer.until(events.DataReceived)[-1].stream_id)
        assert served == {1, 3}


@pytest.mark.virtual
def test_a_queued_call_is_not_sent_after_its_deadline():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with RpcClient(f"127.0.0.1:{listener.getsockname()[1]}", wire="grpc") as client:
            one = client.stub(KINDS).One
            futures = [one.future(message(), timeout_s=0.3) for _ in range(3)]
            # The loop is busy while their deadlines pass.
            one.future(message(), timeout_s=0.15).add_done_callback(lambda _: Event().wait(0.4))
            assert all(each.exception() for each in futures)
        with closing(Peer(listener.accept()[0], client=False)) as peer:
            while data := peer.sock.recv(65536):
                peer.receive_data(data)
            assert peer.highest_inbound_stream_id <= 1


@pytest.mark.virtual
def test_a_response_that_waits_for_its_window_is_not_idle(rpc_serve):
    class Long(Kinds):
        def one(self, request):
            return message(BLOCK * 2)

    served = rpc_serve(Long(), idle_timeout_s=0.5)
    with closing(Peer(Raw(served.address).sock)) as peer:
        peer.call(EMPTY)
        peer.until(events.DataReceived)
        with closing((idle := Raw(served.address)).sock):
            idle.ping()
            assert idle.closed()
        peer.increment_flow_control_window(2**20)
        peer.increment_flow_control_window(2**20, 1)
        assert peer.status() is None
        assert served.server.statistics().timed_out == 1


def test_a_compressed_health_check(rpc_serve):
    with closing(Peer(Raw(rpc_serve().address).sock)) as peer:
        body = zlib.compress(b"")
        more = {":path": "/grpc.health.v1.Health/Check", "grpc-encoding": "deflate"}
        peer.call(PREFIX.pack(1, len(body)) + body, more)
        assert peer.status() is None


def test_a_stop_waits_until_a_slow_link_has_carried_the_reply(rpc_serve, monkeypatch):
    class Long(Kinds):
        def one(self, request):
            return message(BLOCK * 2)

    monkeypatch.setattr("libevrpc.server.threads._LEAVE_S", 0.0)
    served = rpc_serve(Long())
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        sock.settimeout(WAIT_S)
        sock.connect(("127.0.0.1", int(served.address.rpartition(":")[2])))
        peer = Peer(sock)
        peer.call(EMPTY)
        peer.increment_flow_control_window(2**20)
        peer.increment_flow_control_window(2**20, 1)
        sock.sendall(peer.data_to_send())
        wait_until(lambda: (found := served.server.statistics()).calls and not found.in_flight)
        (stopping := threading.Thread(target=served.server.stop, args=[WAIT_S])).start()
        stopping.join(0.3)  # the server's kernel has all of the reply
        data = b""
        while not any(each[:2] == (1, 5) for each in frames_in(data)):  # the trailers
            if len(data) < len(BLOCK):  # this would reset a closed connection
                sock.sendall(frame(WINDOW_UPDATE, 0, 0, (1).to_bytes(4)))
            piece = sock.recv(1024)
            assert piece
            data += piece
    stopping.join()


@pytest.mark.parametrize("last", [b"", bytes(9)], ids=["closed", "broken"])
def test_a_connection_is_freed_without_the_collector(rpc_serve, last):
    served = rpc_serve(Kinds(), threads=1)
    gc.disable()
    try:
        with closing(Peer(Raw(served.address).sock)) as peer:
            peer.begin("GET", "/health")
            peer.answer()
            peer.call(EMPTY, end=False)
            peer.call(EMPTY)
            peer.status()
            transport = weakref.ref(next(iter(pool_of(served.server)[0].sessions)).transport)
            engine = weakref.ref(transport().owner._engines.current.engine)  # noqa: SLF001
            peer.sock.sendall(last)
        wait_until(lambda: transport() is None and engine() is None)
    finally:
        gc.enable()
