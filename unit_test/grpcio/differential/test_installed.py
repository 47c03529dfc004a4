"""After `install`: the phrases of errors, `localhost`, and the stop."""

import asyncio
import contextlib
import errno
import re
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

import libevrpc.grpc
from unit_test.grpcio.differential.oracle import OWN_CONNECTIONS, connect, outcome, run, serving
from unit_test.support.grpcio_installed import installed  # noqa: F401 - a fixture
from unit_test.support.grpcio_servers import (  # noqa: F401 - a fixture
    KINDS,
    Site,
    fixed,
    handler,
    no_leak,
)
from unit_test.support.rpc import WAIT_S
from unit_test.support.threads import once_inside

pytestmark = pytest.mark.live

ECHO = handler("unary_unary", lambda request, _: request)
ROUND_ROBIN = [("grpc.lb_policy_name", "round_robin")]
kinds = pytest.mark.parametrize("kind", KINDS)


@pytest.fixture(params=["grpcio", "installed"])
def library(request, installed):  # noqa: F811
    """Run a test on grpcio too, which shows that it claims nothing of our own."""
    return grpc if request.param == "grpcio" else installed


@pytest.fixture
def site(library):
    with contextlib.ExitStack() as stack:
        yield Site(library, stack)


def begin(channel, kind):
    return Site(grpc, None).begin(kind, channel=channel)


def assert_failure(call, code, phrase):
    assert call.code().name == code
    for text in (call.details(), call.debug_error_string(), str(call)):
        assert phrase in text


@contextlib.contextmanager
def unused_address():
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{sock.getsockname()[1]}"


# -- phrases --------------------------------------------------------------------------------------


@contextlib.contextmanager
def in_flight(library, kind):
    """Yield a channel, its call whose handler is running, and the server of grpcio."""
    begun, may_end = threading.Event(), threading.Event()
    wait = handler(kind, lambda *_: begun.set() or may_end.wait(WAIT_S))
    with serving(grpc, M=wait) as site, connect(library, site.address) as channel:
        # A connection that ends before the client has read from it counts as never established.
        assert outcome(channel, method="/t.T/Absent") == "UNIMPLEMENTED"
        try:
            call = begin(channel, kind)
            assert begun.wait(WAIT_S)
            yield channel, call, site.server
        finally:
            may_end.set()


@kinds
def test_calls_at_and_after_the_close_of_their_channel(library, kind):
    with in_flight(library, kind) as (channel, call, _):
        channel.close()
        assert_failure(call, "CANCELLED", "Channel closed!")
        with pytest.raises(ValueError, match="Cannot invoke RPC: Channel closed!"):
            begin(channel, kind)
        with pytest.raises(ValueError, match="Cannot invoke RPC on closed channel!"):
            channel.unary_unary("/t.T/M")(b"")


@kinds
def test_a_refused_connection(library, kind):
    with unused_address() as address, connect(library, address) as channel:
        assert_failure(begin(channel, kind), "UNAVAILABLE", "failed to connect to all addresses")


def test_a_refused_connection_with_round_robin(library):
    with unused_address() as address, connect(library, address, ROUND_ROBIN) as channel:
        call = begin(channel, "unary_unary")
        assert_failure(call, "UNAVAILABLE", "connections to all backends failing")


@pytest.mark.parametrize(
    ("greeting", "phrase"),
    [(b"", "failed to connect to all addresses"), (b"\0\0\0\4\0\0\0\0\0", "Socket closed")],
    ids=["silent", "after its settings"],
)
def test_a_server_that_closes_the_connection(library, greeting, phrase):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(WAIT_S)
        with connect(library, f"127.0.0.1:{listener.getsockname()[1]}") as channel:
            call = channel.unary_stream("/t.T/M")(b"the request", timeout=WAIT_S)
            with listener.accept()[0] as sock:
                sock.sendall(greeting)
                received = b""
                while greeting and b"the request" not in received:
                    received += sock.recv(65536)
                sock.shutdown(socket.SHUT_WR)
                assert_failure(call, "UNAVAILABLE", phrase)


@kinds
def test_a_server_that_stops(library, kind):
    phrases = "Cancelling all calls|Socket closed"
    if library is grpc:
        # If grpcio meets the closed connection before it has read the server's GOAWAY, it reports
        # the error of the system call, as in "Stream removed (sendmsg: Broken pipe (32))".
        phrases += "|sendmsg:|recvmsg:"
    with in_flight(library, kind) as (_, call, server):
        server.stop(None)
        assert call.code() is grpc.StatusCode.UNAVAILABLE
        assert re.search(phrases, call.details())


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ROUND_ROBIN])
def test_a_name_without_an_address(installed, options, monkeypatch, tmp_path):  # noqa: F811
    """The resolver of grpcio would ask a name server, which no test may do."""
    monkeypatch.setenv("LIBEVRPC_CLIENT_STATE_DIR", str(tmp_path))
    with connect(installed, "shop.invalid:1", options) as channel:
        call = begin(channel, "unary_unary")
        for phrase in (
            "errors resolving shop.invalid:1",
            "DNS resolution failed",
            "cannot resolve",
        ):
            assert_failure(call, "UNAVAILABLE", phrase)


def test_the_status_of_a_handler_gets_no_phrase(library):
    refuse = handler("unary_unary", lambda _, c: c.abort(grpc.StatusCode.UNAVAILABLE, "later"))
    with serving(grpc, M=refuse) as site, connect(library, site.address) as channel:
        assert begin(channel, "unary_unary").details() == "later"


def test_the_phrases_of_an_asyncio_channel(library):
    async def program(address):
        async with library.aio.insecure_channel(address, [OWN_CONNECTIONS]) as channel:
            with pytest.raises(grpc.RpcError, match="failed to connect to all addresses"):
                await channel.unary_unary("/t.T/M")(b"", timeout=WAIT_S)
        with pytest.raises(grpc.aio.UsageError, match=r"Channel is closed\."):
            await channel.unary_unary("/t.T/M")(b"")
        with pytest.raises(grpc.aio.UsageError, match=r"Channel is closed\."):
            await channel.channel_ready()

    with unused_address() as address:
        run(program(address))


def test_our_own_words_stay_and_are_alone_without_install(installed):  # noqa: F811
    def texts(library):
        with connect(library, address) as channel:
            refused = begin(channel, "unary_unary").details()
        with pytest.raises(ValueError, match="closed") as closed:
            begin(channel, "unary_unary")
        return refused, str(closed.value)

    with unused_address() as address:
        own = texts(libevrpc.grpc)
        assert own == (f"{address}: cannot connect: Connection refused", "the channel is closed")
        assert all(words in text for words, text in zip(own, texts(installed), strict=True))


# -- localhost ------------------------------------------------------------------------------------


@pytest.fixture
def hosts_without_ipv6(monkeypatch):
    """Let the system know only 127.0.0.1 as `localhost`, as in many containers."""
    usual = socket.getaddrinfo

    def look_up(host, *given, **named):
        is_named = host == "localhost" and not named.get("flags", 0) & socket.AI_NUMERICHOST
        return usual("127.0.0.1" if is_named else host, *given, **named)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)


@pytest.fixture
def ipv6(hosts_without_ipv6):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")


@pytest.mark.slow
@pytest.mark.usefixtures("ipv6")
@pytest.mark.parametrize("aio", [False, True])
@pytest.mark.parametrize("hosts", [["localhost"], ["localhost", "[::1]"], ["[::1]", "localhost"]])
def test_a_port_on_localhost_has_both_addresses(site, hosts, aio):
    server, port = site.make(fixed(M=ECHO), aio=aio), 0
    for host in hosts:
        port = server.add_insecure_port(f"{host}:{port}")
    site.run(server.start)
    for host in ("127.0.0.1", "[::1]"):
        assert outcome(site.connect(f"{host}:{port}"), b"echo") == b"echo"


@pytest.mark.usefixtures("ipv6")
@pytest.mark.parametrize("options", [(), ROUND_ROBIN])
@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
def test_a_channel_to_localhost_tries_both_addresses(library, site, host, options):
    port = site.make(fixed(M=ECHO)).add_insecure_port(f"{host}:0")
    site.server.start()
    with connect(library, f"localhost:{port}", options) as channel:
        assert outcome(channel, b"echo") == b"echo"


@pytest.mark.usefixtures("hosts_without_ipv6")
def test_localhost_on_a_machine_without_ipv6(installed, monkeypatch):  # noqa: F811
    usual = socket.socket.__init__

    def without_ipv6(sock, family=-1, *given, **named):
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "no IPv6")
        usual(sock, family, *given, **named)

    monkeypatch.setattr(socket.socket, "__init__", without_ipv6)
    with contextlib.ExitStack() as stack:
        server = Site(installed, stack).make(fixed(M=ECHO))
        target = f"localhost:{server.add_insecure_port('localhost:0')}"
        server.start()
        with connect(installed, target) as channel:
            assert outcome(channel, b"echo") == b"echo"
    with connect(installed, target) as channel:
        assert "Connection refused" in begin(channel, "unary_unary").details()


# -- the stop -------------------------------------------------------------------------------------


class Blocked:
    """A handler that ignores its cancellation."""

    def __init__(self):
        self.begun, self.may_end, self.ended = (threading.Event() for _ in range(3))

    def __call__(self, request, context):
        if not request:
            self.begun.set()
            self.may_end.wait(WAIT_S)
            self.ended.set()
        return request


@pytest.fixture
def blocked(monkeypatch):
    """Give the handler. A stop that waits for it does not give up before it has ended."""
    monkeypatch.setattr("libevrpc.server.threads._JOIN_S", 2 * WAIT_S)
    return Blocked()


@pytest.mark.slow
@pytest.mark.parametrize("aio", [False, True])
@pytest.mark.parametrize("grace", [None, 0, 0.01])
def test_a_stop_leaves_a_cancelled_handler_to_its_pool(site, blocked, grace, aio):
    pool = ThreadPoolExecutor(2)
    site.serve(fixed(M=handler("unary_unary", blocked)), aio=aio, pool=pool)
    for _ in range(5):  # A handler that has been fast may run on the thread that holds a loop.
        site.call(requests=[b"fast"])
    call = site.begin()
    assert blocked.begun.wait(WAIT_S)
    stopped = site.run(site.server.stop, grace)
    assert aio or stopped.wait(WAIT_S)
    assert not blocked.ended.is_set()
    assert call.code() is grpc.StatusCode.UNAVAILABLE
    with once_inside("ThreadPoolExecutor.shutdown", blocked.may_end.set):
        pool.shutdown()
    assert blocked.ended.is_set()


def test_a_stop_does_not_spend_its_grace_on_a_handler_whose_caller_has_left(site, blocked):
    pool = ThreadPoolExecutor(2)
    site.serve(fixed(M=handler("unary_unary", blocked)), pool=pool)
    call = site.begin()
    assert blocked.begun.wait(WAIT_S)
    call.cancel()
    assert site.run(site.server.stop, 2 * WAIT_S).wait(WAIT_S / 2)
    assert not blocked.ended.is_set()
    blocked.may_end.set()
    pool.shutdown()


def test_an_async_handler_cleans_up_after_the_stop(site, blocked):
    async def clean_up_slowly(request, context):
        blocked.begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.to_thread(blocked.may_end.wait, WAIT_S)
            blocked.ended.set()

    site.serve(fixed(M=handler("unary_unary", clean_up_slowly)), aio=True)
    call = site.begin()
    assert blocked.begun.wait(WAIT_S)
    site.run(site.server.stop, None)
    assert call.code() is grpc.StatusCode.UNAVAILABLE
    assert not blocked.ended.is_set()
    blocked.may_end.set()
    assert blocked.ended.wait(WAIT_S)


def test_the_stop_of_a_server_that_is_not_installed_waits(blocked):
    wait = handler("unary_unary", blocked)
    with serving(libevrpc.grpc, M=wait) as site:
        call = site.begin()
        assert blocked.begun.wait(WAIT_S)
        with once_inside("WorkerPool.stop", blocked.may_end.set):
            site.server.stop(None)
        assert blocked.ended.is_set()
        assert call.code() is grpc.StatusCode.UNAVAILABLE
