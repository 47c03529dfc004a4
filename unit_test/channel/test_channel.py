"""A channel and its connections, from the first dial to the last call."""

import socket
import threading
from collections.abc import Callable

import pytest

from libevrpc import RpcClient, RpcError, StatusCode
from libevrpc.channel.channel import Channel
from libevrpc.channel.connection import Connection
from libevrpc.channel.interface import ClientConnection
from libevrpc.channel.pending import ClientCall
from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno
from libevrpc.net.addresses import parse_endpoint
from libevrpc.net.dialer import DialOptions
from libevrpc.net.eventloop import EventLoop
from libevrpc.protocols.prpc.codec import encode_reply, encode_request
from libevrpc.protocols.prpc.extensions import GOAWAY_FIELD, NOTICE_ID
from unit_test.support.channel import LIMITS, Fake
from unit_test.support.net import dead_address
from unit_test.support.rpc import WAIT_S, Serving, wait_until

pytestmark = pytest.mark.virtual
TIMES = DialOptions(resolve_s=1.0, connect_s=1.0)


def goaway(sock: socket.socket) -> None:
    sock.sendall(encode_reply(NOTICE_ID, b"", user_fields={GOAWAY_FIELD: "stopping"}))


def test_closed_client_ends_calls_on_a_connection_that_is_going_away(
    fake: Callable[..., Fake],
) -> None:
    server = fake(lambda sock, event: goaway(sock))  # and never answers
    with RpcClient(dead_address(), timeout_s=60.0), RpcClient(server.address) as client:
        future = client.future("Foo.x", timeout_s=60.0)
        wait_until(lambda: server.requests)
        route = client._route_("Foo")[0]
        wait_until(lambda: route.pick(None, (), 0.0)[1]._retired)  # type: ignore[index] # noqa: SLF001
        client.close()
        error = future.exception(WAIT_S)
    assert isinstance(error, RpcError)
    assert error.code is StatusCode.UNAVAILABLE


def test_channel_ends_with_its_retired_connections(
    fake: Callable[..., Fake], loop: EventLoop
) -> None:
    server = fake(lambda sock, event: goaway(sock))
    downs: list[int] = []
    channel = Channel(parse_endpoint(server.address), loop, LIMITS, TIMES, lambda: downs.append(1))
    assert channel.ended
    done = threading.Event()
    first = channel.connection()
    call = ClientCall(first.next_id(), monotonic_s() + WAIT_S, lambda call: done.set())
    frame = encode_request("Foo", "x", call.correlation_id, b"", timeout_ms=1000)
    first.start(call, frame)
    wait_until(lambda: first.going_away)
    assert not channel.ended
    assert channel.connection() is not first
    channel.close("closed by the test")
    assert done.wait(WAIT_S)
    assert call.failure is not None
    assert call.failure.text == "closed by the test"
    assert channel.ended
    assert first.down is not None
    assert len(downs) == 2  # the GOAWAY, and the second connection's end


@pytest.mark.parametrize("replaced", [False, True])
def test_a_channel_that_closes_ends_a_connection_that_is_just_going_away(
    fake: Callable[..., Fake], loop: EventLoop, monkeypatch: pytest.MonkeyPatch, replaced: bool
) -> None:
    arrived, goes_on = threading.Event(), threading.Event()
    forget = Channel._report_down  # noqa: SLF001

    def late(channel: Channel, connection: ClientConnection) -> None:
        if connection.down is None:  # the GOAWAY has arrived, and the channel does not know yet
            arrived.set()
            goes_on.wait(WAIT_S)
        forget(channel, connection)

    monkeypatch.setattr(Channel, "_report_down", late)
    server = fake(lambda sock, event: goaway(sock))
    channel = Channel(parse_endpoint(server.address), loop, LIMITS, TIMES)
    done = threading.Event()
    first = channel.connection()
    call = ClientCall(first.next_id(), monotonic_s() + WAIT_S, lambda call: done.set())
    frame = encode_request("Foo", "x", call.correlation_id, b"", timeout_ms=1000)
    first.start(call, frame)
    assert arrived.wait(WAIT_S)
    if replaced:
        assert channel.connection() is not first
    assert not channel.ended
    channel.close("closed by the test")
    assert first.down is not None
    goes_on.set()
    assert done.wait(WAIT_S)
    assert call.failure is not None
    assert call.failure.text == "closed by the test"
    assert channel.ended


def test_channel_dials_again_after_an_end_and_when_retired(serving: Serving) -> None:
    loop = EventLoop("channel-test")
    loop.start()
    downs: list[int] = []
    channel = Channel(parse_endpoint(serving.address), loop, LIMITS, TIMES, lambda: downs.append(1))
    first = channel.connection()
    assert channel.connection() is first
    channel.retire()
    assert first.down is not None
    second = channel.connection()
    assert second is not first
    channel.close("done")
    channel.close("twice")
    channel.retire()
    assert len(downs) == 1  # retiring is our own wish
    wait_until(lambda: serving.server.statistics().connections == 0)
    loop.stop(WAIT_S)


def test_a_closed_channel_dials_no_more(loop: EventLoop) -> None:
    channel = Channel(parse_endpoint(dead_address()), loop, LIMITS, TIMES)
    channel.close("client is closed")
    connection = channel.connection()
    call = ClientCall(connection.next_id(), monotonic_s() + WAIT_S)
    connection.run(call, b"x")
    assert call.failure is not None
    assert (call.failure.errno, call.failure.sent) == (Errno.CLOSED, False)
    assert channel.ended


def test_a_dial_whose_caller_is_interrupted_is_begun_anew(
    loop: EventLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    undialled: list[Connection] = []

    def interrupted(connection: Connection, *given: object) -> None:
        undialled.append(connection)
        raise KeyboardInterrupt

    channel = Channel(parse_endpoint(dead_address()), loop, LIMITS, TIMES)
    with monkeypatch.context() as patch:
        patch.setattr(Connection, "dial", interrupted)
        with pytest.raises(KeyboardInterrupt):
            channel.connection()
    (first,) = undialled
    assert first.down is not None
    assert not first.down.sent
    assert channel.connection() is not first
    channel.close("done")
