"""A request of which the kernel took no byte was never sent: every protocol retries it."""

import socket
import threading
from collections.abc import Iterator

import pytest

from libevrpc import RpcClient, RpcError, RpcServer
from libevrpc.call.binding import Binding
from libevrpc.channel.connection import Connection
from libevrpc.channel.interface import ConnectionOptions
from libevrpc.channel.pending import ClientCall
from libevrpc.clock import monotonic_s
from libevrpc.net.addresses import Endpoint
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.transport import Transport, TransportOwner
from libevrpc.protocols.events import MessageLimits
from unit_test.protocols.tinyrpc.tiny import Args
from unit_test.support.channel import Ends, without_hello
from unit_test.support.rpc import ECHO, WAIT_S, EchoHandler, request, wait_until

pytestmark = pytest.mark.virtual

WIRES = ["prpc", "mprpc", "mprpc-be", "tinyrpc", "tinyrpc-http", "geerpc", "geerpc-http"]


class Foo:
    """Counts what it is asked."""

    def __init__(self) -> None:
        self.calls = 0

    def sum(self, args: Args) -> int:
        self.calls += 1
        return args.Num1 + args.Num2


class OneServer:
    """A server of one protocol, and the same call in any of them."""

    def __init__(self, wire: str) -> None:
        self._stubs = wire.startswith("mprpc")
        self._foo, self._echo = Foo(), EchoHandler()
        own = ("geerpc",) if wire == "geerpc" else ("mprpc-be",) if wire == "mprpc-be" else ("all",)
        self.server = RpcServer("127.0.0.1:0", wires=own)
        self.server.add_object(self._foo, name="Foo")
        self.server.add_service(self._echo, ECHO)

    def calls(self) -> int:
        return self._foo.calls + len(self._echo.calls)

    def call(self, client: RpcClient, way: str) -> None:
        """Call and check the answer, or send one way."""
        if self._stubs:
            echo = client.stub(ECHO).Echo
            match way:
                case "oneway":
                    echo.oneway(request("a"))
                case "future":
                    assert echo.future(request("a")).result(WAIT_S).response == "a"
                case _:
                    assert echo(request("a")).response == "a"
            return
        match way:
            case "oneway":
                client.oneway("Foo.sum", Args(1, 3))
            case "future":
                assert client.future("Foo.sum", Args(1, 3), result=int).result(WAIT_S) == 4
            case _:
                assert client.call("Foo.sum", Args(1, 3), result=int) == 4


@pytest.fixture
def refusals(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Let the kernel refuse all that clients write, on as many connections as the list is long."""
    left: list[str] = []
    start = Transport.start

    def broken(self: Transport, owner: TransportOwner, *, reading: bool = True) -> None:
        if left and type(owner).__module__.startswith("libevrpc.channel."):
            left.pop()
            self.sock.shutdown(socket.SHUT_WR)  # EPIPE, as after a reset by the peer
        start(self, owner, reading=reading)

    monkeypatch.setattr(Transport, "start", broken)
    return left


@pytest.mark.slow
@pytest.mark.parametrize("way", ["call", "future", "oneway"])
@pytest.mark.parametrize("wire", WIRES)
def test_a_request_that_was_refused_whole_is_sent_again(
    refusals: list[str], wire: str, way: str
) -> None:
    served = OneServer(wire)
    with served.server, RpcClient(served.server.address, wire=wire) as client:
        refusals += ["one", "two"]
        served.call(client, way)
        wait_until(served.calls)
        assert not refusals
    assert served.calls() == 1


@pytest.mark.slow
@pytest.mark.parametrize("wire", WIRES)
def test_its_retries_are_bounded_as_those_of_others(refusals: list[str], wire: str) -> None:
    served = OneServer(wire)
    with served.server, RpcClient(served.server.address, wire=wire, retries_max=2) as client:
        refusals += ["refused"] * 4
        with pytest.raises(RpcError):
            served.call(client, "call")
        assert len(refusals) == 1
    assert not served.calls()


@pytest.fixture
def wide(loop: EventLoop) -> Iterator[tuple[Connection, socket.socket]]:
    """Give a connection that lets much wait to be sent, and its other end."""
    options = ConnectionOptions(MessageLimits(), calls_max=8, unsent_bytes_max=1 << 24)
    connection = Connection(Endpoint("peer", 1), loop, options, lambda _: None, without_hello)
    near, far = socket.socketpair()
    near.setblocking(False)
    far.settimeout(WAIT_S)
    connection.connected(near)
    wait_until(lambda: connection.open)
    yield connection, far
    connection.close("end of test")
    far.close()


def test_what_waits_behind_a_peer_that_reads_nothing_was_not_sent(
    wide: tuple[Connection, socket.socket],
) -> None:
    connection, far = wide
    done = threading.Semaphore(0)
    calls = [
        ClientCall(connection.next_id(), monotonic_s() + WAIT_S, lambda _: done.release())
        for _ in range(3)
    ]
    for call, size in zip(calls, (10, 1 << 23, 10), strict=True):  # the long one goes in part
        connection.start(call, b"x" * size)
    far.close()
    assert all(done.acquire(timeout=WAIT_S) for _ in calls)
    assert [call.failure.sent for call in calls if call.failure] == [True, True, False]


@pytest.mark.parametrize("first", [True, False], ids=["by the engine", "as it is"])
def test_a_call_that_meets_the_end_before_it_is_written_was_not_sent(
    ends: Ends, monkeypatch: pytest.MonkeyPatch, first: bool
) -> None:
    """The loop reads the end of the stream when the call is registered and not yet written."""
    ends.connect()
    if not first:
        earlier, _ = ends.future()
        ends.connection.start(earlier, b"earlier")
    wait_until(lambda: ends.connection._reader.loop_reads)  # noqa: SLF001 - the loop reads
    kind, name = (Binding, "request") if first else (Transport, "send")
    send = getattr(kind, name)

    def late(*given: object) -> bool:
        ends.far.close()
        wait_until(lambda: not ends.in_flight)  # the loop has failed the call
        return send(*given)

    monkeypatch.setattr(kind, name, late)
    call = ends.call()
    ends.connection.run(call, b"x")
    assert call.failure is not None
    assert not call.failure.sent
