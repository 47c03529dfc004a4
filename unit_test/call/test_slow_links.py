"""On a slow link, a long message delays no short call, and a steady transfer is never cut off."""

import asyncio
import contextlib
import itertools
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from libevrpc import RpcClient, RpcError
from libevrpc.channel import heartbeats
from libevrpc.net import transport
from libevrpc.protocols.prpc.codec import encode_request
from libevrpc.protocols.prpc.server import PrpcServer
from unit_test.support.rpc import Raw, pool_of
from unit_test.support.streams import BLOCK, KINDS, Kinds, message

pytestmark = pytest.mark.virtual

KIB = 1024
MIB = 2**20


class Files:
    def __init__(self):
        self.written = []

    def read(self, size):
        return bytes(size)

    def write(self, data):
        self.written.append(len(data))
        return len(data)

    def stream(self, size):
        yield bytes(size)

    def wait(self, span_s, controller):
        return controller.wait_cancelled(span_s)


def slow_down(world, site, bytes_per_s):
    link = world.link(site.served.address)
    link.bytes_per_s = bytes_per_s
    link.packet_s = max(link.packet_s, 8 * KIB / bytes_per_s)


def slow_client(world, site, bytes_per_s, eager=True, **settings):
    site.serve(Files(), Kinds(), **settings)
    slow_down(world, site, bytes_per_s)
    token_file = settings.get("token_file", "")
    return site.client(timeout_s=1000, retries_max=0, token_file=token_file, eager_requests=eager)


@pytest.fixture
def token_file(tmp_path):
    (path := tmp_path / "token").touch(0o600)
    path.write_text("t" * 32)
    return str(path)


@pytest.mark.slow
@pytest.mark.parametrize("tls", [False, True])
@pytest.mark.parametrize(
    "long", ["first reply", "blocking request", "future's request", "messages"]
)
def test_a_long_message_delays_no_short_call(world, site, long, tls):
    client = slow_client(world, site, 2 * MIB, eager=long == "future's request")
    if long == "first reply":
        call = client.future("Files.read", 6 * MIB)
    elif long == "blocking request":
        client.call("Files.read", 0)
        pool = ThreadPoolExecutor(1)
        call = pool.submit(client.call, "Files.write", bytes(6 * MIB))
        pool.shutdown(wait=False)
    elif long == "future's request":
        call = client.future("Files.write", bytes(6 * MIB))
    else:
        call = client.stub(KINDS).Up.future([message(bytes(6 * MIB))])
    with world.takes(3.2, within_s=0.25):
        while not call.done():
            with world.takes(0.25, within_s=0.25):
                client.call("Files.read", 1)
            world.advance(0.05)
    assert call.result()


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["prpc"])
@pytest.mark.parametrize("eager", [False, True])
@pytest.mark.parametrize("style", ["futures", "awaited"])
def test_requests_keep_their_order_unless_they_are_eager(world, site, style, eager):
    site.serve(files := Files(), workers=1)
    slow_down(world, site, 2 * MIB)
    sizes = [2 * MIB, 1]

    async def main():
        client = site.async_client(eager_requests=eager)
        await client.call("Files.read", 0)
        await asyncio.gather(*(client.call("Files.write", bytes(size)) for size in sizes))

    if style == "awaited":
        asyncio.run(main())
    else:
        client = site.client(eager_requests=eager)
        client.call("Files.read", 0)
        for each in [client.future("Files.write", bytes(size)) for size in sizes]:
            each.result()
    assert files.written == (sizes[::-1] if eager else sizes)


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["prpc"])
@pytest.mark.parametrize("greets", [True, False], ids=["libevrpc", "brpc"])
@pytest.mark.parametrize("has_token", [False, True])
def test_eager_requests_wait_one_round_trip_for_a_new_server(
    world, site, monkeypatch, token_file, greets, has_token
):
    if not greets:
        monkeypatch.setattr(PrpcServer, "greet", lambda *_: None)
    client = slow_client(world, site, 1000 * MIB, token_file=token_file * has_token)
    world.link(site.served.address).delay_s = 0.1
    client.future("Files.wait", 100)  # it has the hello, and its reply must not be waited for
    uploads = [client.future("Files.write", bytes(MIB // 8)) for _ in range(3)]
    with world.takes(0.6, within_s=0.05):  # the dial takes a round trip too
        assert [each.result() for each in uploads] == [MIB // 8] * 3
    with world.takes(0.2, within_s=0.05):
        assert client.future("Files.write", bytes(MIB)).result() == MIB


@pytest.mark.parametrize("wire", ["prpc"])
def test_an_eager_request_reaches_a_used_server_without_a_hello(world, site, monkeypatch):
    monkeypatch.setattr(PrpcServer, "greet", lambda *_: None)
    client = slow_client(world, site, 1000 * MIB)
    client.call("Files.read", 0)  # from now on, plain replies bypass the engine
    assert client.call("Files.write", bytes(MIB)) == MIB


@pytest.mark.parametrize("wire", ["prpc"])
def test_the_first_eager_request_may_end_before_the_server_is_known(world, site):
    client = slow_client(world, site, 1000 * MIB)
    world.link(site.served.address).delay_s = 0.1
    first, second = (client.future("Files.write", bytes(size)) for size in (MIB, MIB // 2))
    world.advance(0.3)
    assert first.cancel()
    assert second.result() == MIB // 2
    assert site.served.server.statistics().calls == 1


@pytest.mark.parametrize("wire", ["prpc"])
@pytest.mark.parametrize("is_wrong", [False, True], ids=["missing", "wrong"])
def test_a_first_eager_request_learns_of_a_bad_token(site, token_file, tmp_path, is_wrong):
    site.serve(Files(), token_file=token_file)
    (wrong := tmp_path / "wrong").touch(0o600)
    wrong.write_text("w" * 32)
    client = site.client(eager_requests=True, token_file=str(wrong) * is_wrong)
    with pytest.raises(RpcError, match="UNAUTHENTICATED"):
        client.call("Files.write", bytes(8 * MIB))


@pytest.mark.slow
def test_a_stream_takes_turns_with_long_replies(world, site):
    client = slow_client(world, site, 2 * MIB)
    client.call("Files.read", 0)
    replies = [client.future("Files.read", 2 * MIB) for _ in range(6)]
    with client.stub(KINDS).Down(message()) as call, world.takes(1, within_s=1):
        assert [next(call).value for _ in range(3)] == [BLOCK] * 3
    assert [len(each.result()) for each in replies] == [2 * MIB] * 6


@pytest.mark.slow
@pytest.mark.parametrize("long", ["reply", "responses", "request", "requests"])
def test_short_calls_that_fill_the_link_leave_a_share_to_a_long_one(world, site, wire, long):
    size = 4000 if wire == "grpc" else 20 * KIB  # longer ones take turns over gRPC
    client = slow_client(world, site, MIB)
    stub = client.stub(KINDS)
    stub.One(message(bytes(MIB)))
    is_over = False

    def call_again(done=None):
        if not (is_over or (done and done.exception())):
            short = ("Files.write", bytes(size)) if "request" in long else ("Files.read", size)
            client.future(*short).add_done_callback(call_again)

    for _ in range(MIB // 2 // size):
        call_again()
    world.advance(0.5)
    with world.takes(3, within_s=2):
        if long == "reply":
            client.call("Files.read", MIB, timeout_s=10)
        elif long == "request":
            client.call("Files.write", bytes(MIB), timeout_s=10)
        elif long == "requests":
            stub.Up([message(BLOCK)] * 16, timeout_s=10)
        else:
            assert len(list(itertools.islice(stub.Down(message(), timeout_s=10), 16))) == 16
    is_over = True


@pytest.mark.slow
def test_a_cancelled_upload_frees_the_link(world, site):
    client = slow_client(world, site, MIB)
    client.call("Files.read", 0)
    for _ in range(5):
        upload = client.future("Files.write", bytes(8 * MIB))
        world.advance(0.6)
        assert upload.cancel()
    with world.takes(1.3, within_s=0.3):
        assert client.call("Files.write", bytes(MIB)) == MIB


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["cancel", "deadline"])
def test_abandoned_replies_free_the_link(world, site, cause):
    client = slow_client(world, site, 2 * MIB)
    client.call("Files.read", 0)
    timeout_s = 0.5 if cause == "deadline" else 100
    replies = [client.future("Files.read", 4 * MIB, timeout_s=timeout_s) for _ in range(6)]
    world.advance(0.6)
    for each in replies:
        each.cancel()
    with world.takes(0.75, within_s=0.3):
        assert len(client.call("Files.read", MIB)) == MIB


@pytest.mark.live
@pytest.mark.parametrize("wire", ["prpc"])
def test_tcp_does_not_end_a_connection_whose_server_has_stopped_reading(site, monkeypatch):
    sockets = []
    monkeypatch.setattr(heartbeats, "wait_for_closed_window", sockets.append)
    site.serve(Files())
    site.client().call("Files.read", 0)
    transport.wait_for_closed_window(*sockets)
    assert sockets[0].getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 0


# -- progress is life -------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("has_token", [False, True])
@pytest.mark.parametrize("is_first", [False, True])
def test_a_steady_upload_outlasts_all_time_limits(world, site, token_file, has_token, is_first):
    client = slow_client(world, site, 8 * KIB, token_file=token_file * has_token)
    other = None if is_first else client.future("Files.wait", 130)
    world.advance(1)
    with world.takes(128, within_s=1):
        assert client.call("Files.write", bytes(MIB)) == MIB
    assert other is None or other.result() is False


@pytest.mark.parametrize("wire", ["prpc"])
def test_steady_uploads_in_their_order_outlast_all_time_limits(world, site):
    client = slow_client(world, site, 8 * KIB, eager=False)
    client.call("Files.read", 0)
    with world.takes(128, within_s=1):
        uploads = [client.future("Files.write", bytes(MIB // 2)) for _ in range(2)]
        assert [each.result() for each in uploads] == [MIB // 2] * 2


@pytest.mark.slow
def test_a_steady_download_outlasts_all_time_limits(world, site):
    client = slow_client(world, site, 4 * KIB, idle_timeout_s=20)
    with world.takes(256, within_s=1):
        assert len(client.call("Files.read", MIB)) == MIB


@pytest.mark.parametrize("wire", ["tinyrpc"])
def test_the_rule_holds_for_other_protocols(world, site):
    site.serve(Files())
    slow_down(world, site, 8 * KIB)
    assert site.client(timeout_s=1000, codec="msgpack").call("Files.write", bytes(MIB)) == MIB


@pytest.mark.slow
@pytest.mark.parametrize(("token", "answer"), [("t" * 32, b"HTTP/1.1 200"), ("", b"HTTP/1.1 401")])
@pytest.mark.parametrize("wire", ["prpc"])
def test_a_steady_http_body_needs_a_token(world, site, token_file, token, answer):
    site.serve(Files(), token_file=token_file)
    slow_down(world, site, 4 * KIB)
    body = b'["%b"]' % (b"x" * 300 * KIB)
    head = "POST /Files/write HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
    head += f"Authorization: Bearer {token}\r\nContent-Length: {len(body)}\r\n\r\n"
    host, port = site.served.address.split(":")
    with socket.create_connection((host, int(port)), timeout=1000) as sock:
        with contextlib.suppress(ConnectionError):
            sock.sendall(head.encode() + body)
        assert sock.recv(12) == answer


@pytest.mark.slow
def test_a_trickle_is_cut_off(world, site):
    client = slow_client(world, site, KIB)
    client.call("Files.read", 0)
    with world.takes(38, within_s=8), pytest.raises(RpcError):
        client.call("Files.write", bytes(MIB))


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["half_request_timeout_s", "handshake_timeout_s"])
def test_a_given_time_limit_lets_a_steady_upload_finish(world, site, setting):
    client = slow_client(world, site, 8 * KIB, **{setting: 30})
    assert client.call("Files.write", bytes(MIB)) == MIB


@pytest.mark.parametrize("wire", ["prpc"])
def test_a_first_message_without_the_token_has_a_total_time(world, site, token_file):
    site.serve(Files(), token_file=token_file)
    slow_down(world, site, 4 * KIB)
    with contextlib.closing(Raw(site.served.address)) as raw, world.takes(30):
        raw.sock.settimeout(100)
        raw.send(bytes(encode_request("Files", "write", 1, bytes(MIB), timeout_ms=0))[: 150 * KIB])
        assert raw.sock.recv(1) == b""


@pytest.mark.parametrize("wire", ["prpc"])
def test_an_upload_ahead_of_the_heartbeats_shows_that_the_server_lives(world, site, monkeypatch):
    monkeypatch.setattr(PrpcServer, "keep_alive", lambda self: None)
    client = slow_client(world, site, 4 * KIB)
    client.call("Files.read", 0)
    assert client.call("Files.write", bytes(MIB)) == MIB
    upload = client.future("Files.write", bytes(MIB))
    world.advance(50)
    world.link(site.served.address).cut()
    with world.takes(35, within_s=10):
        assert "stopped answering heartbeats" in upload.exception().text


@pytest.mark.parametrize("wire", ["prpc"])
def test_a_server_shows_its_life_while_a_proxy_holds_the_heartbeats(world, site):
    site.serve(Files())
    with contextlib.closing(Raw(site.served.address)) as raw:
        hello = {"evrpc-hello": "version=1;client_timeout_ms=30000"}
        raw.call("evrpc.Internal.Ping", b"", user_fields=hello)
        raw.ping()
        world.advance(1)
        raw.sock.recv(MIB)
        raw.sock.settimeout(29)
        frame = bytes(encode_request("Files", "write", 1, bytes(MIB), timeout_ms=0))
        for start in range(0, 400 * KIB, 100 * KIB):
            raw.send(frame[start : start + 100 * KIB])
            assert raw.sock.recv(MIB).startswith(b"PRPC")


# -- pings ------------------------------------------------------------------------------------


def longest_silence_s(world, served, span_s):
    """Return for how long the server has sent nothing, at most."""
    [session] = (each for thread in pool_of(served.server) for each in thread.sessions)
    longest_s = silent_s = sent_bytes = 0
    for _ in range(span_s * 4):
        world.advance(0.25)
        silent_s = silent_s + 0.25 if session.transport.bytes_out == sent_bytes else 0
        sent_bytes = session.transport.bytes_out
        longest_s = max(longest_s, silent_s)
    return longest_s


@pytest.mark.parametrize(("ping_interval_s", "least_s", "most_s"), [(4, 2.5, 4), (0, 9, 30)])
def test_a_server_pings_a_quiet_stream(world, site, ping_interval_s, least_s, most_s):
    site.serve(Kinds(), ping_interval_s=ping_interval_s, idle_timeout_s=6)
    with site.client().stub(KINDS).Both() as call:
        world.advance(1)
        assert least_s <= longest_silence_s(world, site.served, 30) <= most_s
        call.send(message(b"a"))
        assert next(call).value == b"a"


@pytest.mark.parametrize("wire", ["grpc"])
def test_pings_keep_no_idle_connection_open(world, site):
    site.serve(Kinds(), ping_interval_s=2, idle_timeout_s=6)
    with RpcClient(site.served.address, wire="grpc") as client:
        client.stub(KINDS).One(message())
        world.advance(10)
        assert site.served.server.statistics().connections == 0
