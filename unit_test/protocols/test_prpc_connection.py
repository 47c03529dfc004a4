"""A PRPC connection: its calls, its heartbeats and its end."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from typing import Any

import pytest

from libevrpc import ClientController, RpcClient, RpcError, StatusCode
from libevrpc.gen import internal_pb2
from libevrpc.net.dialer import DialTimes
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.transport import Transport
from libevrpc.protocols.client_connection import ClientCall
from libevrpc.protocols.events import Reply, Request
from libevrpc.protocols.prpc import plane
from libevrpc.protocols.prpc.codec import encode_error, encode_reply
from libevrpc.protocols.prpc.connection import Connection
from libevrpc.protocols.prpc.extensions import GOAWAY_FIELD, HELLO_FIELD, NOTICE_ID
from unit_test.fix_channel import Ends, Fake
from unit_test.fix_peers import full_queue
from unit_test.fix_rpc import ECHO, WAIT_S, Serving, outlast_a_silent_peer, request, wait_until

pytestmark = pytest.mark.live
TIMES = DialTimes(resolve_s=1.0, connect_s=1.0)


def test_silent_server_is_found_dead_by_its_missed_heartbeats(fake: Callable[..., Fake]) -> None:
    def greet_then_freeze(sock: socket.socket, event: Request) -> None:
        if event.service == "echo.EchoService":
            fields = {HELLO_FIELD: "version=1;client_timeout_ms=150"}
            sock.sendall(encode_reply(NOTICE_ID, b"", user_fields=fields))

    server = fake(greet_then_freeze)
    with RpcClient(server.address, retries_max=0) as client:
        echo = client.stub(ECHO).Echo
        for call in (echo, lambda message, **more: echo.future(message, **more).result()):
            with pytest.raises(RpcError, match="stopped answering heartbeats") as caught:
                call(request("x"), timeout_s=WAIT_S)
            assert caught.value.code is StatusCode.UNAVAILABLE
    # the last one may be read after the client has closed the connection
    wait_until(lambda: [each.service for each in server.requests].count("evrpc.Internal") >= 2)


def test_earlier_cancels_are_sent_after_a_late_hello(
    fake: Callable[..., Fake],
) -> None:
    arrived = threading.Event()
    socks: list[socket.socket] = []

    def note(sock: socket.socket, event: Request) -> None:
        if event.method != "Ping":  # which sees whether the peer is there
            socks.append(sock)
            arrived.set()

    server = fake(note)
    with RpcClient(server.address, retries_max=0) as client:
        future = client.stub(ECHO).Echo.future(request("x"), timeout_s=WAIT_S)
        assert arrived.wait(WAIT_S)
        assert future.cancel()
        arrived.clear()
        fields = {HELLO_FIELD: "version=1;client_timeout_ms=30000"}
        socks[0].sendall(encode_reply(NOTICE_ID, b"", user_fields=fields))
        assert arrived.wait(WAIT_S)
    called, cancelled = (each for each in server.requests if each.method != "Ping")
    assert (cancelled.service, cancelled.method) == ("evrpc.Internal", "Cancel")
    cancel = internal_pb2.CancelRequest.FromString(cancelled.payload)
    assert cancel.correlation_id == called.correlation_id


def test_heartbeats_keep_an_idle_connection_and_a_long_call(serve: Callable[..., Serving]) -> None:
    serving = serve(client_timeout_s=0.8)
    echo = serving.echo()
    assert echo(request("first")).response == "first"
    future = echo.future(request("hold"), timeout_s=WAIT_S)
    for _ in range(2):
        outlast_a_silent_peer(serving)
    serving.handler.release.set()
    assert future.result(WAIT_S).response == "hold"
    for _ in range(2):
        outlast_a_silent_peer(serving)
    assert serving.server.statistics().timed_out == 4
    assert echo(request("last")).response == "last"
    assert serving.server.statistics().accepted == 5


def test_garbage_from_a_server_fails_its_calls_by_name(fake: Callable[..., Fake]) -> None:
    server = fake(lambda sock, event: sock.sendall(b"GARBAGE!GARBAGE!"))
    with RpcClient(server.address, retries_max=0) as client:
        with pytest.raises(RpcError, match="begins with b'GARB'") as caught:
            client.call("Foo.x")
        assert caught.value.text.startswith(f"{server.address}: ")
        assert caught.value.errno == 2002


def test_unknown_and_late_replies_are_dropped(fake: Callable[..., Fake]) -> None:
    def answer(sock: socket.socket, event: Request) -> None:
        sock.sendall(
            encode_reply(987654, b"of no call")
            + encode_reply(event.correlation_id, b"\x05", content_type=1001)
            + encode_reply(event.correlation_id, b"\x06", content_type=1001)
        )

    with RpcClient(fake(answer).address) as client:
        assert [client.call("Foo.x") for _ in range(3)] == [5, 5, 5]


def test_server_that_closes_fails_the_calls_it_has_received(fake: Callable[..., Fake]) -> None:
    server = fake(lambda sock, event: sock.shutdown(socket.SHUT_RDWR))
    with RpcClient(server.address) as client:
        with pytest.raises(RpcError, match="closed the connection") as caught:
            client.call("Foo.x")
        assert caught.value.errno == 1014
        with pytest.raises(RpcError):
            client.call("Foo.x", idempotent=True)
    assert len(server.requests) == 1 + 4


def test_goaway_sends_the_next_call_over_a_new_connection(fake: Callable[..., Fake]) -> None:
    def answer(sock: socket.socket, event: Request) -> None:
        sock.sendall(
            encode_reply(NOTICE_ID, b"", user_fields={GOAWAY_FIELD: "stopping"})
            + encode_reply(event.correlation_id, b"\x01", content_type=1001)
        )

    server = fake(answer)
    with RpcClient(server.address) as client:
        assert [client.call("Foo.x") for _ in range(3)] == [1, 1, 1]
    assert [each.user_fields is not None for each in server.requests] == [True, True, True]


def test_undecodable_replies_fail_their_call_alone(fake: Callable[..., Fake]) -> None:
    bodies = [b"\xff\xff", b""]

    def answer(sock: socket.socket, event: Request) -> None:
        sock.sendall(encode_reply(event.correlation_id, bodies.pop(0)))

    with RpcClient(fake(answer).address) as client:
        echo = client.stub(ECHO).Echo
        error = echo.future(request("x")).exception(WAIT_S)
        assert isinstance(error, RpcError)
        assert error.errno == 2002
        assert echo(request("x")).response == ""


def test_badly_compressed_reply_is_a_bad_response(fake: Callable[..., Fake]) -> None:
    def answer(sock: socket.socket, event: Request) -> None:
        sock.sendall(encode_reply(event.correlation_id, b"junk", compress_type=2))

    with RpcClient(fake(answer).address) as client:
        with pytest.raises(RpcError, match="not gzip") as caught:
            client.call("Foo.x")
        assert caught.value.errno == 2002


def test_error_replies_carry_their_metadata(fake: Callable[..., Fake]) -> None:
    def answer(sock: socket.socket, event: Request) -> None:
        sock.sendall(encode_error(event.correlation_id, 4005, "none", {"why": "gone"}))

    with RpcClient(fake(answer).address) as client:
        controller = ClientController()
        with pytest.raises(RpcError) as caught:
            client.call("Foo.x", controller=controller)
        assert caught.value.code is StatusCode.NOT_FOUND
        assert controller.response_metadata["why"] == "gone"


def test_calls_wait_for_the_connection_and_their_deadlines_hold() -> None:
    # a listener with a full backlog: no connection is ever accepted
    with (
        full_queue() as port,
        RpcClient(f"127.0.0.1:{port}", connect_timeout_s=0.3, retries_max=0) as client,
    ):
        future = client.future("Foo.x", timeout_s=0.05)
        error = future.exception(WAIT_S)
        assert isinstance(error, RpcError)
        assert error.code in (StatusCode.DEADLINE_EXCEEDED, StatusCode.UNAVAILABLE)
        with pytest.raises(RpcError):
            client.call("Foo.x", timeout_s=2.0)


@pytest.mark.parametrize("wire", ["prpc", "mprpc"])  # they dial in different ways
def test_tcp_watches_the_peers_of_both_sides(
    serving: Serving, monkeypatch: pytest.MonkeyPatch, wire: str
) -> None:
    """Peers without our heartbeats may go without a word."""
    watched: list[tuple[bool, bool]] = []
    make = Transport.__init__

    def noted(self: Transport, sock: socket.socket, *args: Any, **more: Any) -> None:
        keepalive = sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        timeout_ms = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        watched.append((bool(keepalive), 0 < timeout_ms <= 90_000))
        make(self, sock, *args, **more)

    monkeypatch.setattr(Transport, "__init__", noted)
    with RpcClient(serving.address, wire=wire) as client:
        assert client.stub(ECHO).Echo(request("x"), timeout_s=WAIT_S).response == "x"
    assert watched == [(True, True), (True, True)]


def test_idle_connection_notices_its_end(serve: Callable[..., Serving]) -> None:
    serving = serve(idle_timeout_s=0.2)
    client = serving.client()
    assert client.call("Foo.Sum", 1) == 1
    wait_until(lambda: serving.server.statistics().connections == 0)
    assert client.call("Foo.Sum", 2) == 2
    assert client.future("Foo.Sum", 3).result(WAIT_S) == 3


def test_a_call_that_is_on_its_way_at_the_end_of_idleness_is_answered(
    serve: Callable[..., Serving],
) -> None:
    serving = serve(idle_timeout_s=0.1)
    client = serving.client(retries_max=0)
    assert client.call("Foo.Sum", 1) == 1
    held = threading.Event()
    loop = client.route("Foo")[0]._loop  # noqa: SLF001
    loop.post(lambda: held.wait(WAIT_S))  # it reads nothing until then
    wait_until(lambda: serving.server.statistics().timed_out)
    future = client.future("Foo.Sum", 2)
    wait_until(lambda: sum(each.calls for each in serving.server.statistics().methods) == 2)
    held.set()
    assert future.result(WAIT_S) == 2


def test_early_calls_wait_for_the_socket(ends: Ends) -> None:
    future, done = ends.future()
    ends.connection.start(future, b"frame")
    late, expired = ends.future(timeout_s=0.02)
    ends.connection.start(late, b"never sent")
    assert expired.wait(WAIT_S)
    assert late.failure is not None
    refusal = ends.connection.send_oneway(b"one too many")
    assert refusal is not None
    assert refusal.errno == 1011
    ends.connection.connected(ends.near)
    assert ends.far.recv(100) == b"frame"
    ends.far.sendall(encode_reply(future.correlation_id, b"ok"))
    assert done.wait(WAIT_S)
    assert future.reply is not None


def test_requests_beyond_the_unsent_limit_are_refused(ends: Ends) -> None:
    first, first_done = ends.future()
    ends.connection.start(first, b"x" * 2000)
    ends.connection.connected(ends.near)
    assert first_done.wait(WAIT_S)
    assert first.failure is not None
    assert (first.failure.errno, first.failure.sent) == (1011, False)
    while ends.connection.send_oneway(b"x" * 900) is None:
        pass
    call = ends.call()
    ends.connection.run(call, b"x" * 900)
    assert call.failure is not None
    assert call.failure.errno == 1011


def test_calls_over_the_limit_are_refused(ends: Ends) -> None:
    for _ in range(2):
        ends.connection.start(ends.future()[0], b"x")
    assert ends.connection.in_flight == 2
    call = ends.call()
    ends.connection.run(call, b"x")
    assert call.failure is not None
    assert call.failure.errno == 2004


def test_connection_closed_during_the_dial_fails_its_calls(ends: Ends) -> None:
    future, done = ends.future()
    ends.connection.start(future, b"x")
    ends.connection.close("changed my mind")
    assert done.wait(WAIT_S)
    assert future.failure is not None
    assert not future.failure.sent
    assert ends.downs == [ends.connection]
    ends.connection.connected(ends.near)
    call = ends.call()
    ends.connection.run(call, b"x")
    assert call.failure is not None
    assert not call.failure.sent
    late, _ = ends.future()
    ends.connection.start(late, b"x")
    wait_until(lambda: late.done)
    assert ends.far.recv(10) == b""


def test_retired_connection_ends_with_its_last_call(ends: Ends) -> None:
    future, done = ends.future()
    ends.connection.start(future, b"x")
    ends.connection.connected(ends.near)
    assert ends.far.recv(10) == b"x"
    ends.connection.retire()
    assert ends.connection.down is None
    ends.far.sendall(encode_reply(future.correlation_id, b""))
    assert done.wait(WAIT_S)
    assert ends.far.recv(10) == b""
    assert ends.connection.down is not None
    other = Ends(ends.connection._loop)  # noqa: SLF001 - the same loop
    other.connection.retire()
    assert other.connection.down is not None
    other.close()
    other.near.close()


def test_done_calls_cannot_be_cancelled(ends: Ends) -> None:
    future, done = ends.future()
    ends.connection.start(future, b"x")
    assert ends.connection.cancel(future)
    assert done.wait(WAIT_S)
    assert not ends.connection.cancel(future)


def test_futures_complete_after_the_loop_has_ended(ends: Ends, loop: EventLoop) -> None:
    future, done = ends.future()
    ends.connection.start(future, b"x")
    loop.stop(WAIT_S)
    ends.connection.connected(ends.near)
    assert done.wait(WAIT_S)
    assert future.failure is not None


@pytest.mark.parametrize("way", ["deadline", "cancel"])
def test_retired_connection_closes_when_its_last_call_is_given_up(ends: Ends, way: str) -> None:
    ends.connection.connected(ends.near)
    wait_until(lambda: ends.connection.open)  # from then on what is started is sent at once
    future, done = ends.future(timeout_s=0.05 if way == "deadline" else WAIT_S)
    ends.connection.start(future, b"x")
    assert ends.far.recv(10) == b"x"
    ends.connection.retire()
    if way == "cancel":
        assert ends.connection.down is None
        assert ends.connection.cancel(future)
    assert done.wait(WAIT_S)
    assert ends.far.recv(10) == b""
    assert ends.connection.down is not None


def test_a_retired_connection_refuses_calls_unsent(ends: Ends) -> None:
    held, _ = ends.future()
    ends.connection.start(held, b"x")
    ends.connection.connected(ends.near)
    assert ends.far.recv(10) == b"x"
    ends.connection.retire()
    late = ends.call()  # its caller was given this connection just before
    ends.connection.run(late, b"y")
    assert late.failure is not None
    assert (late.failure.errno, late.failure.sent) == (2003, False)
    assert ends.connection.down is None


@pytest.mark.parametrize("way", ["call", "future"])
def test_a_call_on_a_stale_connection_takes_a_new_one(
    serving: Serving, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    monkeypatch.setattr(plane, "IN_USE", False)  # the GOAWAY is injected into the Python path
    client = serving.client(retries_max=0)
    assert client.call("Foo.Sum", 1) == 1
    go_away_at_next_call(monkeypatch, "idle")
    if way == "call":
        assert client.call("Foo.Sum", 2) == 2
    else:
        assert client.future("Foo.Sum", 2).result(WAIT_S) == 2
    go_away_at_next_call(monkeypatch, "stopping")
    with pytest.raises(RpcError, match="takes no more calls"):
        client.call("Foo.Sum", 3)


def test_a_call_takes_only_one_new_connection(
    serving: Serving, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(plane, "IN_USE", False)  # the GOAWAY is injected into the Python path
    client = serving.client(retries_max=0)
    go_away_at_next_call(monkeypatch, "idle", "idle")
    with pytest.raises(RpcError, match="takes no more calls"):
        client.call("Foo.Sum", 1)
    assert client.call("Foo.Sum", 2) == 2


def go_away_at_next_call(monkeypatch: pytest.MonkeyPatch, *reasons: str) -> None:
    """Have a GOAWAY arrive just before a call is sent, once for each reason."""
    launch, left = Connection._launch, [*reasons]  # noqa: SLF001

    def late(self: Connection, call: ClientCall, frame: bytes) -> bool:
        if left:
            fields = {GOAWAY_FIELD: left.pop()}
            self._take_notice(Reply(NOTICE_ID, 0, "", b"", user_fields=fields), 0.0)
        return launch(self, call, frame)

    monkeypatch.setattr(Connection, "_launch", late)


def test_another_call_carries_the_hello_if_the_first_was_never_sent(ends: Ends) -> None:
    ends.connection.needs_hello = False  # the first call carries it
    first, expired = ends.future(timeout_s=0.02)
    ends.connection.start(first, b"hello")
    assert expired.wait(WAIT_S)
    ends.connection.connected(ends.near)
    wait_until(lambda: ends.connection.needs_hello)
    fields = {HELLO_FIELD: "version=1;client_timeout_ms=5000"}
    ends.far.sendall(encode_reply(NOTICE_ID, b"", user_fields=fields))
    wait_until(lambda: ends.connection.extended)
    ends.connection.needs_hello = False
    ends.connection.close("end")
    ends.connection.run(ends.call(), b"x")
    assert not ends.connection.needs_hello
