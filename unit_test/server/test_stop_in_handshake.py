"""A stop or `connection_age_max_s` lets a connection in its handshake send its first call."""

import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import trustme

from libevrpc import RpcClient
from unit_test.support.rpc import WAIT_S, Foo, Raw

pytestmark = pytest.mark.virtual

ROUND_TRIP_S = 1.5
"""How long a server waits for the next step of a handshake."""


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """Give the files of an issuer and of a certificate for the loopback address."""
    folder, issuer = tmp_path_factory.mktemp("issued"), trustme.CA()
    issuer.cert_pem.write_to_path(folder / "issuer")
    issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(folder / "own")
    return str(folder / "issuer"), str(folder / "own")


class TlsPeer:
    """A client that takes each step of TLS only when the test says so."""

    def __init__(self, address, issuer):
        self._raw = Raw(address)
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        context = ssl.create_default_context(cafile=issuer)
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname="127.0.0.1")
        with pytest.raises(ssl.SSLWantReadError):
            self._tls.do_handshake()
        self._raw.send(self._outgoing.read())

    def finish_handshake(self):
        self._receive()
        self._tls.do_handshake()
        self._raw.send(self._outgoing.read())

    def exchange(self, request):
        self._tls.write(request)
        self._raw.send(self._outgoing.read())
        while True:
            self._receive()
            try:
                return self._tls.read()
            except ssl.SSLWantReadError:
                continue

    def _receive(self):
        data = self._raw.sock.recv(2**16)
        assert data, "the server closed the connection"
        self._incoming.write(data)

    def close(self):
        self._raw.close()


HEAD = b"POST /Foo/add HTTP/1.1\r\nHost: a\r\n"
HEAD += b"Content-Type: application/json\r\nContent-Length: 6\r\n"
POST = HEAD + b"\r\n[1, 2]"


def wait_for_connection(world, served):
    while not served.server.statistics().connections:
        world.advance(0.01)
    world.advance(0.02)


@pytest.mark.slow
@pytest.mark.parametrize("round_trip_s", [0.3, 1.2])
@pytest.mark.parametrize(
    ("wire", "tls"),
    [("prpc", True), ("grpc", True), ("tinyrpc", True), ("tinyrpc", False)],
)
def test_a_distant_client_gets_an_answer_to_its_first_call(
    world, rpc_serve, files, wire, tls, round_trip_s
):
    issuer, own = files if tls else ("", "")
    served = rpc_serve(Foo(), tls_cert_file=own)
    world.link(served.address).delay_s = round_trip_s / 2
    settings = {"tls_ca_file": issuer, "connect_timeout_s": WAIT_S, "timeout_s": WAIT_S}
    with RpcClient(served.address, wire=wire, retries_max=0, **settings) as client:
        call = client.future("Foo.add", 1)
        wait_for_connection(world, served)
        world.advance(round_trip_s * 0.75)
        served.server.stop(WAIT_S)
        error = call.exception()
    # A refusal with 2003 is harmless, because the client knows that the call has not run.
    assert error is None or error.errno == 2003


@pytest.mark.parametrize("ending", ["stop", "age"])
def test_each_step_of_tls_may_take_a_round_trip(world, rpc_serve, files, ending):
    age_s = 1 if ending == "age" else 0
    served = rpc_serve(Foo(), tls_cert_file=files[1], connection_age_max_s=age_s)
    with closing(TlsPeer(served.address, files[0])) as peer, ThreadPoolExecutor(1) as threads:
        world.settle()
        if ending == "stop":
            threads.submit(served.server.stop, WAIT_S)
        world.advance(1.2)
        peer.finish_handshake()
        world.advance(1.2)
        assert peer.exchange(POST).startswith(b"HTTP/1.1 200")


def test_a_body_may_follow_its_100_continue_after_a_round_trip(world, rpc_serve):
    served = rpc_serve(Foo())
    with closing(Raw(served.address)) as peer, ThreadPoolExecutor(1) as threads:
        peer.send(HEAD + b"Expect: 100-continue\r\n\r\n")
        assert peer.sock.recv(100).startswith(b"HTTP/1.1 100")
        threads.submit(served.server.stop, WAIT_S)
        world.advance(1.2)
        peer.send(b"[1, 2]")
        assert peer.sock.recv(1000).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize("sent_bytes", [0, 20])
def test_a_busy_client_may_be_slow_to_send_its_first_call(world, rpc_serve, sent_bytes):
    served = rpc_serve(Foo())
    with closing(Raw(served.address)) as peer, ThreadPoolExecutor(1) as threads:
        peer.send(POST[:sent_bytes])
        world.settle()
        threads.submit(served.server.stop, WAIT_S)
        world.advance(1.2)
        peer.send(POST[sent_bytes:])
        assert peer.sock.recv(1000).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize(("silent_s", "takes_s"), [(0, ROUND_TRIP_S), (2, 0)])
def test_a_silent_peer_delays_a_stop_only_while_it_is_new(world, rpc_serve, silent_s, takes_s):
    served = rpc_serve(Foo())
    with closing(Raw(served.address)):
        world.settle()
        world.advance(silent_s)
        with world.takes(takes_s, within_s=0.02):
            served.server.stop(WAIT_S)


def test_a_failed_handshake_hardly_delays_a_stop(world, rpc_serve, files):
    served = rpc_serve(Foo(), tls_cert_file=files[1])
    with closing(Raw(served.address)) as peer, world.takes(0.1, within_s=0.02):
        peer.send(b"\x16\x03\x01\x00\x04\xff\x00\x00\x00")
        world.settle()
        served.server.stop(WAIT_S)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("silent_s", "drain_s", "takes_s"), [(0, WAIT_S, ROUND_TRIP_S), (0, 0.5, 0.5), (2, WAIT_S, 0)]
)
def test_a_spare_connection_delays_a_stop_only_while_it_is_new(
    world, rpc_serve, files, silent_s, drain_s, takes_s
):
    served = rpc_serve(Foo(), tls_cert_file=files[1])
    with closing(TlsPeer(served.address, files[0])) as peer:
        world.settle()
        peer.finish_handshake()
        world.settle()
        world.advance(silent_s)
        with world.takes(takes_s, within_s=0.02):
            served.server.stop(drain_s)


@pytest.mark.parametrize("first", [POST, b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n"])
def test_a_new_connection_that_was_served_does_not_delay_a_stop(world, rpc_serve, files, first):
    served = rpc_serve(Foo(), tls_cert_file=files[1])
    with closing(TlsPeer(served.address, files[0])) as peer:
        world.settle()
        peer.finish_handshake()
        assert peer.exchange(first).startswith(b"HTTP/1.1 200")
        with world.takes(0.3, within_s=0.3):
            served.server.stop(WAIT_S)
