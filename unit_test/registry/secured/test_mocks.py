"""TLS with peers that do what the real registries of the tests do not, or not on demand."""

import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from libevrpc.net.addresses import parse_endpoint
from libevrpc.registry import tls as tls_module
from libevrpc.registry.backends.http.adapter import HttpLink
from libevrpc.registry.backends.zookeeper.session import SessionOptions, _Handler
from libevrpc.registry.session import RegistryError
from libevrpc.registry.tls import RegistryTls
from unit_test.registry.interrupted import fails_when_woken
from unit_test.registry.secured.issuer import Issuer, server_context
from unit_test.support.peers import Peers, read_to_end
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live

Script = Callable[[ssl.SSLSocket], object]


@pytest.fixture
def issuer(tmp_path: Path) -> Issuer:
    return Issuer(tmp_path)


@pytest.fixture
def tls(issuer: Issuer) -> RegistryTls:
    return RegistryTls(str(issuer.path))


@contextmanager
def tls_peers(context: ssl.SSLContext, script: Script) -> Iterator[Peers]:
    def serve(sock: socket.socket) -> None:
        with suppress(ssl.SSLError), context.wrap_socket(sock.dup(), server_side=True) as secured:
            script(secured)

    with Peers(serve) as peers:
        yield peers


def link_to(peers: Peers, tls: RegistryTls) -> HttpLink:
    return HttpLink(parse_endpoint(peers.address), "/", tls=tls)


def error_of(peers: Peers, tls: RegistryTls) -> str:
    with pytest.raises(RegistryError) as failed:
        link_to(peers, tls).ask("GET", {}, timeout_s=WAIT_S)
    return str(failed.value)


def test_a_handshake_can_be_interrupted(tls: RegistryTls) -> None:
    greeted = threading.Event()
    with Peers(lambda sock: (sock.recv(1), greeted.set(), read_to_end(sock))) as peers:
        link = link_to(peers, tls)
        fails_when_woken(
            lambda: link.ask("GET", {}, timeout_s=60.0, interruptible=True),
            greeted.is_set,
            link.interrupt,
        )


def test_a_slow_answer_is_no_failure_of_tls(issuer: Issuer, tls: RegistryTls) -> None:
    with (
        tls_peers(server_context(issuer.server()), read_to_end) as peers,
        tls.wrap(socket.create_connection(("127.0.0.1", peers.port)), "127.0.0.1") as sock,
    ):
        sock.do_handshake()
        sock.settimeout(0.01)
        with pytest.raises(TimeoutError):
            sock.recv(1)


def test_only_an_early_close_counts_as_a_refusal(
    issuer: Issuer, tls: RegistryTls, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tls_peers(server_context(issuer.server()), lambda sock: sock.recv(65536)) as peers:
        monkeypatch.setattr(tls_module, "REFUSAL_WITHIN_S", WAIT_S)
        assert "as it does to refuse a client: it has no certificate" in error_of(peers, tls)
        monkeypatch.setattr(tls_module, "REFUSAL_WITHIN_S", -1.0)
        assert "TLS" not in error_of(peers, tls)


def test_a_missing_certificate_is_named_with_tls_1_2(issuer: Issuer, tls: RegistryTls) -> None:
    context = server_context(issuer.server(), asks=True)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with tls_peers(context, read_to_end) as peers:
        assert "it has no certificate; set the target's tls_cert_file" in error_of(peers, tls)


def test_a_certificate_for_servers_is_named(issuer: Issuer) -> None:
    files = {name: str(path) for name, path in issuer.client(only_server=True).items()}
    with tls_peers(server_context(issuer.server(), asks=True), read_to_end) as peers:
        assert "needs the extended key usage clientAuth" in error_of(peers, RegistryTls(**files))


@pytest.mark.slow
def test_only_without_a_ca_file_are_the_cas_of_the_system_trusted(
    issuer: Issuer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def answer(sock: ssl.SSLSocket) -> None:
        sock.recv(65536)
        sock.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")

    with tls_peers(server_context(issuer.server()), answer) as peers:
        assert "instead of the system's CAs" in error_of(peers, RegistryTls())
        monkeypatch.setenv("SSL_CERT_FILE", str(issuer.path))
        assert link_to(peers, RegistryTls()).ask("GET", {}, timeout_s=WAIT_S).status == 204
        other = RegistryTls(str(Issuer(tmp_path).path))
        assert "the registry's certificate is refused" in error_of(peers, other)


def test_a_failure_before_the_hello_is_not_blamed_on_the_certificate(
    issuer: Issuer, tls: RegistryTls
) -> None:
    context = server_context(issuer.server())
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers("ECDHE-RSA-AES128-GCM-SHA256")  # its key is not one for RSA
    with tls_peers(context, read_to_end) as peers:
        assert "no common version or cipher (handshake failure)" in error_of(peers, tls)


def test_a_socket_that_another_thread_shuts_down_keeps_its_tls(
    issuer: Issuer, tls: RegistryTls
) -> None:
    received: list[bytes] = []
    context = server_context(issuer.server())
    context.num_tickets = 0  # some systems reset a connection that gets bytes after the shutdown
    with (
        tls_peers(context, lambda sock: received.append(sock.recv(100))) as peers,
        tls.wrap(socket.create_connection(("127.0.0.1", peers.port)), "127.0.0.1") as sock,
    ):
        sock.do_handshake()
        sock.shutdown(socket.SHUT_RD)  # writing stays possible, as it is for a moment
        sock.sendall(b"secret")
        wait_until(lambda: received)
    assert received == [b"secret"]


# -- kazoo ------------------------------------------------------------------------------


def test_kazoo_sees_a_second_message_in_one_record(issuer: Issuer, tls: RegistryTls) -> None:
    def send_two(sock: ssl.SSLSocket) -> None:
        sock.sendall(b"onetwo")
        read_to_end(sock)

    with tls_peers(server_context(issuer.server()), send_two) as peers:
        handler = _Handler(SessionOptions(peers.address, 10.0, tls=tls))
        with handler.create_connection(address=("127.0.0.1", peers.port), timeout=WAIT_S) as sock:
            assert sock.recv(3) == b"one"
            assert handler.select([sock], [], [], 0.0)[0] == [sock]
            assert sock.recv(3) == b"two"
            assert handler.select([sock], [], [], 0.0)[0] == []


def test_the_name_is_checked_also_if_kazoo_passes_only_an_address(
    issuer: Issuer, tls: RegistryTls
) -> None:
    with tls_peers(server_context(issuer.server()), read_to_end) as peers:
        for hosts, words in [
            (f"127.64.0.1:1,localhost:{peers.port}", "not valid for 'localhost'"),
            ("127.64.0.1:1", "no host of the target has this address"),
        ]:
            handler = _Handler(SessionOptions(hosts, 10.0, tls=tls))
            with pytest.raises(OSError, match=words):
                handler.create_connection(address=("127.0.0.1", peers.port), timeout=WAIT_S)


def test_a_frozen_server_of_zookeeper_gets_only_its_share_of_the_session(tls: RegistryTls) -> None:
    with Peers(read_to_end) as peers:
        others = [f"127.64.0.1:{port}" for port in range(1, 500)]
        handler = _Handler(SessionOptions(",".join([peers.address, *others]), 100.0, tls=tls))
        with pytest.raises(OSError, match="no handshake in time"):  # the whole time fails the test
            handler.create_connection(address=("127.0.0.1", peers.port), timeout=100.0)
