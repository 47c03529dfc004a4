"""A token that is removed from the file stops working on open connections too."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from h2 import events

from libevrpc import Errno, RpcError, StatusCode
from libevrpc.protocols.prpc.extensions import GOAWAY_FIELD, HELLO_FIELD
from unit_test.support.http2 import EMPTY, Peer
from unit_test.support.rpc import ECHO, WAIT_S, body, request, token_frame, wait_until

pytestmark = pytest.mark.virtual

OLD, NEW = "old-made-up-for-this-test", "new-made-up-for-this-test"
WIRES = pytest.mark.parametrize("wire", ["prpc", "grpc"])


@pytest.fixture
def write(tmp_path):
    def replace(name, *lines):
        (made := tmp_path / "next").touch(0o600)
        made.write_text("\n".join(lines))
        return str(made.replace(tmp_path / name))

    return replace


class Fast:
    def __init__(self):
        self.numbers = []

    def note(self, number=0):
        self.numbers.append(number)

    def who(self, controller):
        return controller.identity

    def stream(self, controller):
        controller.accept_stream()


@pytest.mark.parametrize("inline", [False, True])
def test_a_peer_that_ignores_goaway_is_refused_and_its_running_call_ends(serve, write, inline):
    serving = serve(token_file=write("server", OLD), drain_s=3 * WAIT_S)
    serving.server.add_object(fast := Fast(), inline=inline)
    raw = serving.raw()
    raw.send(token_frame(OLD.encode()))
    raw.reply()
    hello = {HELLO_FIELD: "version=1;client_timeout_ms=30000"}
    raw.call("echo.EchoService.Echo", body("hold"), 7, user_fields=hello, timeout_ms=60_000)

    def note():
        raw.call("Fast.note", b"[]", content_type=1)
        return raw.reply().error_code

    assert {note() for _ in range(100)} == {0}
    write("server", NEW)
    assert GOAWAY_FIELD in raw.next_reply().user_fields
    assert {note() for _ in range(3)} == {Errno.STOPPING}
    raw.call("evrpc.Internal.Describe", b"")
    assert raw.reply().error_code == Errno.STOPPING
    serving.handler.release.set()
    assert ((reply := raw.reply()).correlation_id, reply.error_code) == (7, 0)
    assert raw.closed()
    assert len(fast.numbers) == 100


@WIRES
def test_running_calls_are_cancelled_after_the_drain_and_others_go_on(serve, write, wire):
    serving = serve(token_file=write("server", NEW, "# name: billing", OLD), drain_s=0.1)
    kept, revoked = (serving.echo(wire=wire, token_file=write(each, each)) for each in (NEW, OLD))
    held = kept.future(request("hold"), timeout_s=WAIT_S)
    running = revoked.future(request("until cancelled"), timeout_s=WAIT_S)
    wait_until(lambda: len(serving.handler.calls) == 2)
    write("server", NEW)
    assert running.exception().code is StatusCode.UNAUTHENTICATED
    assert serving.handler.cancelled.wait(WAIT_S)
    assert revoked.future(request("hi")).exception().code is StatusCode.UNAUTHENTICATED
    serving.handler.release.set()
    assert held.result().response == "hold"


def test_a_raw_stream_ends_with_its_token(serve, write):
    serving = serve(token_file=write("server", OLD), drain_s=0)
    serving.server.add_object(Fast())
    stream = serving.client(token_file=write("client", OLD)).open_stream("Fast.stream")
    write("server", NEW)
    with pytest.raises(RpcError):
        stream.receive(WAIT_S)


def test_a_renamed_token_loses_its_old_identity(world, serve, write):
    serving = serve(token_file=write("server", "# name: root", OLD))
    serving.server.add_object(Fast())
    client = serving.client(token_file=write("client", OLD))
    assert client.call("Fast.who") == "root"
    write("server", "# name: guest", OLD)
    world.advance(1.5)
    assert client.call("Fast.who") == "guest"


@pytest.mark.slow
@WIRES
@pytest.mark.parametrize("verb", ["call", "oneway"])
def test_a_rotation_without_pauses_loses_no_call(serve, write, wire, verb):
    serving = serve(token_file=write("both", OLD))
    serving.server.add_object(fast := Fast())
    client = serving.client(wire=wire, token_file=serving.server.settings.token_file)
    done, sent = threading.Event(), []

    def load():
        while not done.wait(0.002):
            getattr(client, verb)("Fast.note", len(sent), timeout_s=WAIT_S)
            sent.append(len(sent))

    with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
        stack.callback(done.set)
        running = pool.submit(load)
        wait_until(lambda: len(fast.numbers) > 10)
        for lines in ((OLD, NEW), (NEW, OLD), (NEW,)):
            write("both", *lines)
        statistics, before = serving.server.statistics, len(sent)
        if wire == "prpc":  # over gRPC, the next call simply has the new token
            wait_until(lambda: statistics().accepted > statistics().connections == 1)
        wait_until(lambda: len(sent) > before + 10)
    running.result()
    wait_until(lambda: sorted(fast.numbers) == sent)


@WIRES
def test_connections_move_as_soon_as_their_token_is_no_longer_first(world, serve, write, wire):
    serving = serve(token_file=write("server", OLD, NEW))
    echo = serving.client(wire=wire, token_file=write("client", OLD), retries_max=0).stub(ECHO).Echo
    peer = echo(request("peer"))
    write("server", NEW, OLD)
    world.advance(1.5)
    assert echo(request("peer")) != peer


def test_a_grpc_call_with_the_removed_token_of_its_connection_may_be_repeated(serve, write):
    serving = serve(token_file=write("server", OLD))
    echo = serving.echo(wire="grpc", token_file=write("client", OLD), retries_max=0)
    echo(request("hi"))
    write("server", NEW)
    for errno in (Errno.STOPPING, Errno.UNAUTHENTICATED):  # the second is on a new connection
        error = echo.future(request("hi")).exception()
        assert (error.code, error.errno) == (StatusCode.UNAUTHENTICATED, errno)


def test_a_grpc_call_with_the_removed_token_may_be_repeated_beside_one_with_the_new(serve, write):
    serving = serve(token_file=write("server", OLD))
    peer = Peer(serving.raw().sock)
    peer.state_machine.process_input = lambda _: []  # h2 would take nothing after a GOAWAY

    def call(token, end=True):
        head = {":path": "/echo.EchoService/Echo", "authorization": f"Bearer {token}"}
        peer.call(EMPTY, head, end)

    call(OLD)
    call(OLD, end=False)
    assert peer.status() is None
    write("server", NEW)
    call(NEW)
    assert peer.status() is None
    peer.end_stream(3)
    error = peer.status()
    assert (error.code, error.errno) == (StatusCode.UNAUTHENTICATED, Errno.STOPPING)


def test_a_stream_of_reflection_ends_with_its_token(serve, write):
    peer = Peer(serve(token_file=write("server", OLD)).raw().sock)
    path = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
    peer.call(EMPTY, {":path": path, "authorization": f"Bearer {OLD}"}, end=False)
    peer.until(events.DataReceived)
    write("server", NEW)
    peer.send_data(1, EMPTY, end_stream=True)
    assert peer.status().code is StatusCode.UNAUTHENTICATED
