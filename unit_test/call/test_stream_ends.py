"""Raw streams and one-way calls arrive whole, or their end shows that they have not."""

import asyncio
import queue
import ssl
from contextlib import suppress

import pytest
import trustme

from libevrpc import RpcClient, RpcError, StatusCode, aio
from unit_test.support.rpc import ECHO, WAIT_S, echo_pb2, request, wait_until
from unit_test.support.streams import BLOCK

pytestmark = pytest.mark.virtual


def outcome(stream):
    """Return how many messages a stream has, and the status of its end."""
    count = 0
    try:
        while stream.receive(WAIT_S) is not None:
            count += 1
    except RpcError as error:
        return count, error.code
    return count, StatusCode.OK


class Files:
    def __init__(self):
        self.seen = queue.SimpleQueue()

    def upload(self, controller):
        self.seen.put(outcome(controller.accept_stream(None)))

    def take(self, data: bytes) -> int:
        self.seen.put(len(data))
        return 0

    def hang(self, controller):
        controller.defer()

    def within(self, controller):
        with controller.accept_stream(None) as stream:
            stream.send(stream.receive())
            raise OSError("disk failed")

    def bare(self, controller):
        stream = controller.accept_stream(None)
        stream.send(stream.receive())
        raise OSError("disk failed")

    async def coroutine(self, controller):
        stream = controller.accept_stream(None)
        await stream.send_async(await stream.receive_async())
        raise OSError("disk failed")


@pytest.mark.parametrize("method", ["within", "bare", "coroutine"])
def test_a_handlers_exception_follows_its_messages(rpc_serve, method):
    with rpc_serve(Files()).client.open_stream(f"Files.{method}") as stream:
        stream.send(b"a")
        wait_until(lambda: stream.closed)
        assert outcome(stream) == (1, StatusCode.ABORTED)


def test_a_client_that_only_sends_gets_the_reset_from_close(rpc_serve):
    stream = rpc_serve(Files()).client.open_stream("Files.within")
    stream.send(b"a")
    wait_until(lambda: stream.closed)
    with pytest.raises(RpcError, match="ABORTED"):
        stream.close()
    stream.close()


def test_a_clients_exception_follows_its_messages(rpc_serve):
    client = rpc_serve(files := Files()).client
    with suppress(KeyError), client.open_stream("Files.upload") as stream:
        stream.send(b"a")
        raise KeyError
    assert files.seen.get(timeout=WAIT_S) == (1, StatusCode.ABORTED)


@pytest.fixture
def slow_link(world):
    """Give a function after which 1 MiB to a server takes longer than a close's fixed wait."""

    def slow_down(served):
        world.link(served.address).bytes_per_s = 300_000
        return served.address

    return slow_down


@pytest.mark.slow
@pytest.mark.parametrize("way", ["plain", "tls", "left open", "beside a call", "old connection"])
def test_a_closing_client_delivers_a_stream(rpc_serve, slow_link, caplog, way):
    ours = theirs = None
    if way == "tls":
        issuer = trustme.CA()
        issuer.configure_trust(ours := ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        theirs = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        issuer.issue_cert("127.0.0.1").configure_cert(theirs)
    age_s = 0.3 if way == "old connection" else 0.0
    served = rpc_serve(files := Files(), ssl_context=theirs, connection_age_max_s=age_s)
    with RpcClient(slow_link(served), ssl_context=ours) as client:
        stream = client.open_stream("Files.upload")
        if way == "beside a call":
            client.future("Files.hang")
        for _ in range(32 if age_s else 16):
            stream.send(BLOCK)
        if way != "left open":
            stream.close()
    status = StatusCode.ABORTED if way == "left open" else StatusCode.OK
    assert files.seen.get(timeout=WAIT_S) == (32 if age_s else 16, status)
    assert ("close a stream before its client" in caplog.text) == (way == "left open")


def test_a_closing_asyncio_client_delivers_a_stream(rpc_serve, slow_link):
    async def main():
        async with aio.RpcClient(address) as client:
            with await client.open_stream("Files.upload") as stream:
                for _ in range(16):
                    await stream.send_async(BLOCK)

    address = slow_link(rpc_serve(files := Files()))
    asyncio.run(main())
    assert files.seen.get(timeout=WAIT_S) == (16, StatusCode.OK)


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["prpc", "tinyrpc"])
def test_a_closing_client_delivers_oneway_calls(rpc_serve, slow_link, wire):
    served = rpc_serve(files := Files())
    with RpcClient(slow_link(served), wire=wire, timeout_s=WAIT_S) as client:
        client.call("Files.take", BLOCK)
        for _ in range(32):
            client.oneway("Files.take", BLOCK)
            if wire == "prpc":  # its reply would reset a closed connection; TinyRPC always replies
                client.future("Files.missing")
    assert [files.seen.get(timeout=WAIT_S) for _ in range(33)] == [len(BLOCK)] * 33


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["grpc", "mprpc"])
def test_a_closing_client_waits_for_oneway_calls_that_its_end_would_cancel(
    rpc_serve, slow_link, wire
):
    seen = []
    served = rpc_serve(({"Echo": lambda each: seen.append(each) or echo_pb2.EchoResponse()}, ECHO))
    with RpcClient(slow_link(served), wire=wire, timeout_s=WAIT_S) as client:
        client.stub(ECHO).Echo.oneway(request("x" * 2**21))
    assert len(seen) == 1


def test_set_failed_within_the_block_resets_a_raw_stream(rpc_serve):
    class Files:
        def read(self, controller):
            with controller.accept_stream(None) as stream:
                stream.send(b"a")
                controller.set_failed("disk")

    stream = rpc_serve(Files()).client.open_stream("Files.read")
    assert next(stream) == b"a"
    with pytest.raises(RpcError, match="ABORTED"):
        stream.receive()
