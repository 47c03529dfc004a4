"""Offers, windows and feedback of raw streams, with peers that send the bytes of C++ brpc 1.17."""

import select
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

from libevrpc import RpcClient, RpcError
from libevrpc.protocols.prpc import codec
from unit_test.call.test_streams import DATA, frame, read
from unit_test.support.rpc import ECHO, WAIT_S, Raw, echo_pb2, request, wait_until
from unit_test.support.streams import BLOCK

pytestmark = pytest.mark.virtual

NAMES = f"0a18 0a10{b'echo.EchoService'.hex()} 1204{b'Echo'.hex()}"
OFFER = frame(b"PRPC", NAMES + "1800 208280808010 4206 0800 1001 1801 5000 5800 6200")
THREE = frame(b"PRPC", NAMES + "1800 208280808020 420a 0800 1001 1801 2001 2002 5000 5800 6200")
ACCEPT = frame(b"PRPC", "1202 0800 1800 2001 4206 0800 1001 1801 5000 5800 6200")
PING_REFUSED = frame(b"PRPC", "1203 08ea07 1800 2002")
TO_CLIENT = "0801 1000 1803 2000"


@pytest.fixture
def offer(rpc_serve):
    """Give a function that sends an offer to a new server, whose handler keeps the stream."""

    def send(data, **settings):
        def echo(_, controller):
            served.accepted.append(controller.accept_stream())
            return echo_pb2.EchoResponse()

        served = rpc_serve(({"Echo": echo}, ECHO), **settings)
        served.accepted, served.peer = [], stack.enter_context(closing(Raw(served.address)))
        served.peer.send(data)
        served.reply, served.settings = codec.decode_wrapped(read(served.peer.sock)[1])
        return served

    with ExitStack() as stack:
        yield send


@contextmanager
def brpc_server(**settings):
    """Yield a client, its stream, and the socket of the server that has accepted the stream."""
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        client = RpcClient(f"127.0.0.1:{listener.getsockname()[1]}", timeout_s=WAIT_S, **settings)
        try:
            opening = pool.submit(client.open_stream, client.stub(ECHO).Echo, request("hi"))
            with listener.accept()[0] as sock:
                read(sock)
                sock.sendall(frame(b"STRM", TO_CLIENT, ACCEPT))
                yield client, opening.result(), sock
        finally:
            with suppress(RpcError):
                client.close()


def test_an_offer_of_several_streams_is_refused(offer):
    served = offer(THREE)
    assert (served.reply.error_code, served.settings, served.accepted) == (1003, None, [])
    assert "several streams" in served.reply.error_text


@pytest.mark.slow
def test_a_server_takes_a_window_of_16_mib(offer):
    served = offer(OFFER)
    served.peer.send(frame(b"STRM", DATA, BLOCK) * 256 + frame(b"STRM", "0800 1000 1802"))
    wait_until(lambda: served.accepted[0].closed)
    assert len(list(served.accepted[0])) == 256


def test_a_client_takes_a_window_of_16_mib():
    with brpc_server() as (_, stream, sock):
        sock.sendall(frame(b"STRM", TO_CLIENT, BLOCK) * 256 + frame(b"STRM", "0801 1000 1802"))
        wait_until(lambda: stream.closed)
        assert len(list(stream)) == 256
        assert read(sock)[0] == "0800 1001 1802"


def test_the_limit_is_a_setting_and_earlier_messages_are_kept(offer):
    served = offer(OFFER, stream_buffer_bytes_max=2**20)
    served.peer.send(frame(b"STRM", DATA, BLOCK) * 18)
    with brpc_server(stream_buffer_bytes_max=2**20) as (_, stream, sock):
        sock.sendall(frame(b"STRM", TO_CLIENT, BLOCK) * 18)
        wait_until(lambda: stream.closed and served.accepted[0].closed)
    for each in (stream, served.accepted[0]):
        assert all(each.receive() == BLOCK for _ in range(17))
        with pytest.raises(RpcError, match="stream_buffer_bytes_max"):
            each.receive()


def test_an_upload_goes_on_without_the_first_feedback():
    with brpc_server() as (_, stream, sock):
        for _ in range(18):  # two beyond the window
            stream.send(BLOCK, WAIT_S)
            assert read(sock)[1] == BLOCK
        sock.sendall(frame(b"STRM", "0801 1000 1804 2a04 0880 8048"))
        for _ in range(16):
            stream.send(BLOCK, WAIT_S)
            assert read(sock)[1] == BLOCK
        with pytest.raises(TimeoutError):
            stream.send(BLOCK, 0.01)


@pytest.mark.slow
@pytest.mark.parametrize("server", ["stalls", "dies", "resets"])
def test_a_closing_client_raises_for_an_unconfirmed_end(server):
    with brpc_server() as (client, stream, sock):
        with stream:
            stream.send(BLOCK)
        if server == "dies":
            sock.close()
        elif server == "resets":
            sock.sendall(frame(b"STRM", "0801 1801") * 2 + PING_REFUSED)
        with pytest.raises(RpcError, match="DATA_LOSS"):
            client.close()
        client.close()


@pytest.mark.parametrize("before", [b"", frame(b"STRM", "0801 1801")], ids=["open", "closed"])
def test_any_reply_to_the_ping_confirms_the_end(caplog, before):
    """A server that has closed the stream behind the last message answers our CLOSE with RST."""
    with brpc_server() as (client, stream, sock):
        with stream:
            stream.send(b"a")
        assert [read(sock)[1] for _ in range(3)] == [b"a", b"", b""]
        sock.sendall(before + PING_REFUSED)
        client.close()  # brpc keeps the connection until its handler has consumed the messages
    assert "lost" not in caplog.text


@pytest.mark.parametrize("first_frame", [True, False])
def test_the_end_of_a_stream_does_not_overtake_its_reply(world, offer, first_frame):
    served = offer(OFFER)
    with served.accepted[0] as stream:
        stream.send(b"a")
    assert read(served.peer.sock)[1] == b"a"
    if first_frame:
        world.advance(0.05)
        assert not select.select([served.peer.sock], [], [], 0)[0]
        served.peer.send(frame(b"STRM", "0800 1000 1804 2a02 0801"))
    with world.takes(0 if first_frame else 0.1):
        assert read(served.peer.sock)[0] == "0800 1000 1802"


def test_a_client_that_confirms_no_end_becomes_idle(offer):
    served = offer(OFFER, idle_timeout_s=0.3)
    with served.accepted[0] as stream:
        stream.send(b"a")
    assert served.peer.closed()


def test_a_stopping_server_waits_until_the_end_is_confirmed(offer):
    served = offer(OFFER)
    with served.accepted[0] as stream:
        stream.send(BLOCK)
    with ThreadPoolExecutor() as pool:
        pool.submit(served.server.stop, 3 * WAIT_S)
        assert not served.server.wait(2)
        assert [read(served.peer.sock)[1] for _ in range(2)] == [BLOCK, b""]
        served.peer.send(frame(b"STRM", "0800 1000 1802"))
        assert served.server.wait(WAIT_S)
