"""Streaming methods, and raw streams with a peer that sends the bytes of brpc."""

import asyncio
import gc
import itertools
import random
import socket
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from libevrpc import ClientController, ProtocolError, RpcClient, RpcError, UsageError, aio
from libevrpc.call import binding
from libevrpc.call.stream import ClientStream, Stream
from libevrpc.gen.rpc_meta_pb2 import RpcMeta, StreamFrameMeta, StreamSettings
from libevrpc.protocols.prpc import codec, streams
from libevrpc.server.connection.session import Session
from unit_test.support.rpc import ECHO, WAIT_S, Raw, echo_pb2, request, wait_until
from unit_test.support.streams import BLOCK, KINDS, AsyncKinds, Kinds, message

pytestmark = pytest.mark.live


@pytest.fixture(params=[Kinds, AsyncKinds])
def served(request, rpc_serve):
    made = rpc_serve(handler := request.param())
    made.handler, made.stub = handler, made.client.stub(KINDS)
    return made


def values(call):
    return [each.value for each in call]


@pytest.mark.slow
def test_all_kinds(served):
    stub, controller = served.stub, ClientController()
    assert values(stub.Down(message(b"a b"), metadata={"k": "v"}, controller=controller)) == [
        b"a",
        b"b",
    ]
    assert controller.response_metadata == {"k": "v"}
    assert [stub.Up([message(BLOCK)] * count).value for count in (0, 100)] == [b"0", b"6553600"]
    sent = [b"", bytes(9 * 2**20), *[BLOCK] * 50, b"x"]
    assert values(stub.Both(map(message, sent))) == sent
    with stub.Both() as call:
        call.send(message(b"ping"))
        assert next(call).value == b"ping"
        call.done_sending()
        assert values(call) == []
        with pytest.raises(RpcError, match="no more messages"):
            call.send(message())


def test_all_kinds_in_coroutines(served):
    async def requests():
        for _ in range(100):
            yield message(BLOCK)

    async def main():
        stub = served.async_client.stub(KINDS)
        assert (await stub.Up(requests())).value == b"6553600"
        assert [each.value async for each in stub.Both([message(b"a")])] == [b"a"]
        with pytest.raises(RpcError, match="NOT_FOUND"):
            await anext(stub.Down(message(b"fail")))
        with pytest.raises(ZeroDivisionError):
            await stub.Up(1 / each for each in [0])
        async with stub.Both() as call:
            await call.send(message(b"ping"))
            assert (await anext(call)).value == b"ping"
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(call), 0.01)

    asyncio.run(main())
    wait_until(lambda: not served.server.statistics().in_flight)


def test_errors_follow_the_messages(served):
    for call in (
        served.stub.Down(message(b"a fail")),
        served.stub.Both(map(message, itertools.cycle([b"a", b"fail"]))),
    ):
        assert next(call).value == b"a"
        with pytest.raises(RpcError, match="NOT_FOUND") as caught:
            next(call)
        assert caught.value.details["why"] == "asked"
    with pytest.raises(RpcError, match="NOT_FOUND"):
        served.stub.Up(itertools.repeat(message(b"fail")))
    for method in (served.stub.Up, served.stub.Both):
        with pytest.raises(ZeroDivisionError):
            list(method(1 / each for each in [0]))


@pytest.mark.slow
@pytest.mark.virtual
@pytest.mark.parametrize("end", ["cancel", "drop", "expire", "close"])
def test_a_slow_reader_holds_the_sender_and_its_end_leaves_nothing(world, served, end):
    call = served.stub.Down(message(), timeout_s=1.0 if end == "expire" else None)
    world.advance(0.5)
    served.stub.One(message())  # the connection is still read
    assert streams.WINDOW_BYTES <= served.handler.sent <= streams.WINDOW_BYTES + len(BLOCK)
    if end != "drop":
        {"cancel": call.cancel, "close": served.client.close, "expire": int}[end]()
        wait_until(served.handler.ended.qsize)
        with pytest.raises(
            RpcError, match={"cancel": "CANCELLED", "close": "closed", "expire": "DEADLINE"}[end]
        ):
            list(call)
    stream = weakref.ref(call._exchange_.stream)
    del call
    assert served.handler.ended.get(timeout=WAIT_S) == "down"
    wait_until(lambda: gc.collect() >= 0 and stream() is None)
    wait_until(lambda: not served.server.statistics().in_flight)


@pytest.mark.slow
def test_many_streams_share_a_crowded_connection(rpc_serve, monkeypatch):
    monkeypatch.setattr(binding, "CROWDED_BYTES", 0)
    stub = rpc_serve(AsyncKinds()).async_client.stub(KINDS)

    async def main():
        return await asyncio.gather(*(stub.Up([message(BLOCK * 8)] * 4) for _ in range(30)))

    assert values(asyncio.run(main())) == [b"2097152"] * 30


@pytest.mark.virtual
def test_a_refused_stream_is_retried_and_a_running_one_drained(served):
    served.faults.refuse(times=2)
    with served.stub.Both() as call, ThreadPoolExecutor() as pool:
        call.send(message(b"a"))
        assert next(call).value == b"a"
        pool.submit(served.server.stop, WAIT_S)
        assert not served.server.wait(WAIT_S - 1)
        call.send(message(b"b"))
        call.done_sending()
        assert values(call) == [b"b"]


class Numbers:
    def count(self, end):
        yield from range(end)

    def one(self):
        return 1

    def raw(self, controller):
        with controller.accept_stream("open") as stream:
            for data in stream:
                stream.send(data)

    def early(self, controller):
        with controller.accept_stream() as stream:
            stream.send(b"early")


def test_plain_objects_and_wrong_kinds(rpc_serve):
    served = rpc_serve(Numbers())
    client = served.client
    assert list(client.stream("Numbers.count", end=3)) == [0, 1, 2]
    assert list(client.open_stream("Numbers.early")) == [b"early"]
    for wrong, words in (
        (lambda: client.call("Numbers.count", 1), "a stream of responses"),
        (lambda: list(client.stream("Numbers.one")), "has no stream"),
        (lambda: client.open_stream("Numbers.one"), "without accepting"),
        (lambda: client.call("Numbers.raw"), "open_stream"),
    ):
        with pytest.raises(RpcError, match=words):
            wrong()
    with RpcClient(served.address, wire="tinyrpc") as other, pytest.raises(UsageError):
        other.stream("Numbers.count", 1)


def test_raw_streams(rpc_serve):
    served = rpc_serve(Numbers(), calls_per_connection_max=2)

    async def main():
        with await served.async_client.open_stream("Numbers.raw") as stream:
            await stream.send_async(b"a")
            assert (stream.response, await anext(stream)) == ("open", b"a")
        return [each async for each in served.async_client.stream("Numbers.count", 2)]

    assert asyncio.run(main()) == [0, 1]
    stream, _ = (served.client.open_stream("Numbers.raw") for _ in range(2))
    with pytest.raises(RpcError, match="2004"):
        served.client.open_stream("Numbers.raw")
    for _ in range(50):
        stream.send(BLOCK)
        assert stream.receive() == BLOCK
    with pytest.raises(TimeoutError):
        stream.receive(0.01)
    served.server.stop()
    with pytest.raises(RpcError, match="UNAVAILABLE"):
        stream.receive(WAIT_S)


def frame(magic, meta, data=b""):
    meta = bytes.fromhex(meta)
    return magic + (len(meta) + len(data)).to_bytes(4) + len(meta).to_bytes(4) + meta + data


def read(sock):
    """Return meta and data of the next frame."""
    sock.setblocking(True)
    header = sock.recv(12, socket.MSG_WAITALL)
    body, split = (
        sock.recv(int.from_bytes(header[4:8]), socket.MSG_WAITALL),
        int.from_bytes(header[8:]),
    )
    return body[:split].hex(" ", -2), body[split:]


# The metas are those that the streaming_echo example of C++ brpc sends.
OPEN = frame(
    b"PRPC", f"0a18 0a10{b'echo.EchoService'.hex()} 1204{b'Echo'.hex()} 2001 4206 0800 1001 1800"
)
DATA = "0800 1000 1803 2000"


def test_brpc_as_the_client(rpc_serve):
    accepted = []
    served = rpc_serve(
        (
            {
                "Echo": lambda _, controller: (
                    accepted.append(controller.accept_stream()) or echo_pb2.EchoResponse()
                )
            },
            ECHO,
        ),
        stream_buffer_bytes_max=8 * 2**20,
    )
    with closing(Raw(served.address)) as peer:
        peer.send(OPEN)
        assert read(peer.sock) == (
            "0800 1000 1803",
            frame(b"PRPC", "1200 2001 4206 0800 1001 1801"),
        )
        peer.send(frame(b"STRM", "0800 1000 1803 2001", bytes(20)) + frame(b"STRM", DATA, bytes(6)))
        assert accepted[0].receive(WAIT_S) == bytes(26)
        assert read(peer.sock) == ("0800 1000 1804 2a02 081a", b"")
        with pytest.raises(RpcError, match="no more messages"):
            accepted[0].send(b"the client is not writable")
        peer.send(frame(b"STRM", DATA, BLOCK) * 131)  # over 8 MiB that are not consumed
        assert [read(peer.sock)[0] for _ in range(2)] == ["0800 1000 1801", "0800 1801"]
        with pytest.raises(RpcError, match="RESOURCE_EXHAUSTED"):
            list(accepted[0])


@pytest.mark.parametrize("right", [True, False])
def test_brpc_as_the_server(right):
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        RpcClient(f"127.0.0.1:{listener.getsockname()[1]}") as client,
        ThreadPoolExecutor() as pool,
    ):
        opening = pool.submit(
            client.open_stream, client.stub(ECHO).Echo, request("hi"), timeout_s=WAIT_S
        )
        with listener.accept()[0] as sock:
            assert "4206080110011801" in read(sock)[0].replace(" ", "")
            reply = frame(b"PRPC", "1202 0800 1800 2001 4206 0800 1001 1801", b"\n\2ok")
            sock.sendall(frame(b"STRM", "0801 1000 1803 2000", reply if right else reply[1:]))
            if not right:
                assert opening.exception().errno == 2002
                return
            with opening.result() as stream:
                assert stream.response.response == "ok"
                stream.send(b"abc")
            assert [read(sock), read(sock)] == [("0800 1001 1803", b"abc"), ("0800 1001 1802", b"")]
            sock.sendall(frame(b"STRM", "0801 1000 1802"))
            assert b"Ping".hex() in read(sock)[0].replace(" ", "")


def test_random_frames_harm_no_other_call(served, caplog):
    rng = random.Random(1)
    with closing(Raw(served.address)) as peer:
        for number in range(200):
            offer = StreamSettings(
                stream_id=number,
                writable=True,
                streams_requests=True,
                streams_responses=bool(number % 5),
            )
            peer.send(
                codec.with_fields(
                    codec.encode_request("Kinds", "Both", number, b"", timeout_ms=20),
                    RpcMeta(stream_settings=offer),
                )
            )
            for _ in range(5):
                flags = {
                    name: rng.random() < 0.2
                    for name in ("has_continuation", "half_close", "has_reply")
                }
                meta = StreamFrameMeta(
                    stream_id=rng.randint(-1, number), frame_type=rng.randrange(6), **flags
                )
                peer.send(codec.encode_stream_frame(meta, rng.randbytes(rng.randrange(3))))
        peer.send(frame(b"STRM", "ff"))
        assert peer.closed()
    assert served.stub.One(message(b"a")).value == b"a"
    assert not [each for each in caplog.records if each.exc_info]
    with pytest.raises(ProtocolError):
        codec.decode_wrapped(OPEN)


def test_any_exception_of_the_requests_ends_the_call(rpc_serve):
    def requests(error):
        yield message()
        raise error

    served = rpc_serve(Kinds())
    with pytest.raises(SystemExit):
        list(served.client.stub(KINDS).Both(requests(SystemExit), timeout_s=WAIT_S))
    up = served.async_client.stub(KINDS).Up
    with pytest.raises(RpcError, match="CANCELLED"):
        asyncio.run(up(requests(asyncio.CancelledError), timeout_s=WAIT_S))


def test_failures_of_a_clients_interceptor_end_the_call_and_are_raised(rpc_serve):
    def failing(call):
        if call.streams_requests:
            raise PermissionError
        call.on_response.append(lambda _: 1 / 0)

    async def main():
        async with aio.RpcClient(served.address, interceptors=[failing]) as client:
            with pytest.raises(PermissionError):
                await client.stub(KINDS).Both().send(message())
            with pytest.raises(ZeroDivisionError):
                await anext(call := client.stub(KINDS).Down(message()))
            assert not call.cancel()

    served = rpc_serve(Kinds())
    asyncio.run(main())
    with RpcClient(served.address, interceptors=[failing]) as client:
        with pytest.raises(PermissionError):
            client.stub(KINDS).Both().send(message())
        with pytest.raises(ZeroDivisionError):
            next(call := client.stub(KINDS).Down(message()))
        assert not call.cancel()


@pytest.mark.parametrize("wire", ["grpc", "prpc"])
def test_a_message_that_is_sent_while_its_try_is_refused_reaches_the_next_try(
    served, monkeypatch, wire
):
    put, offer = Stream._write, ClientStream.offer  # noqa: SLF001
    has_room, is_retried, was_put = (threading.Event() for _ in range(3))
    offers = []

    def put_late(stream, *message):
        if has_room.is_set():
            put(stream, *message)
            return
        has_room.set()
        stream._lock.release()  # noqa: SLF001 - the loop may need it before it reads the refusal
        assert is_retried.wait(WAIT_S)
        stream._lock.acquire()  # noqa: SLF001
        put(stream, *message)
        was_put.set()

    def note_offer(stream, *arguments):
        if offers:
            is_retried.set()
            assert was_put.wait(WAIT_S)
        offers.append(stream)
        return offer(stream, *arguments)

    def receive_late(session, data):
        assert not offers or has_room.wait(WAIT_S)
        on_bytes(session, data)

    on_bytes = Session.on_bytes
    monkeypatch.setattr(Session, "on_bytes", receive_late)
    monkeypatch.setattr(Stream, "_write", put_late)
    monkeypatch.setattr(ClientStream, "offer", note_offer)
    with RpcClient(served.address, wire=wire, eager_requests=True) as client:
        stub = client.stub(KINDS)
        stub.One(message())
        served.faults.refuse(times=1)
        assert values(stub.Both([message(b"a"), message(b"b")])) == [b"a", b"b"]
    assert len(offers) == 2
