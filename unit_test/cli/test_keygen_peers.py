"""Who accepts the certificates of `libevrpc keygen`, also while they are renewed."""

import contextlib
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

import libevrpc
from libevrpc import RpcClient, RpcServer, ServerController
from libevrpc.net.addresses import SERVER_NAME
from libevrpc.system import system

CENTER = "127.7.0.1"
"""Only a name in certificates here: nothing connects to it."""


@libevrpc.service
class Stock:
    def caller(self, controller: ServerController) -> str:
        return controller.identity


@pytest.fixture(autouse=True)
def _folders(tmp_path, monkeypatch, run):
    monkeypatch.chdir(tmp_path)
    for line in (
        f"cluster keys --centers {CENTER},gate",
        "identity keys/stock --serves Stock --hosts node",
        "identity keys/orders --serves Orders",
        "identity keys/ops --admin",
    ):
        assert run("keygen", *line.split()).status == 0


@pytest.fixture
def server():
    made = RpcServer("127.0.0.1:0", config="keys/stock/libevrpc.ini", registry="")
    made.add_object(Stock())
    with made:
        yield made


def strict_context(name, protocol):
    """Return a context with the flags of Python 3.13's `create_default_context`."""
    context = ssl.SSLContext(protocol)
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(f"keys/{name}/ca.pem")
    context.load_cert_chain(f"keys/{name}/tls.pem", f"keys/{name}/tls.key")
    return context


def shake_hands(client, server, expected_name):
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    calling = strict_context(client, ssl.PROTOCOL_TLS_CLIENT).wrap_bio(
        down, up, False, expected_name
    )
    serving = strict_context(server, ssl.PROTOCOL_TLS_SERVER).wrap_bio(up, down, True)
    for side in (calling, serving) * 2:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    assert calling.getpeercert()
    assert serving.getpeercert()


@pytest.mark.slow
def test_strict_checks_accept_each_certificate_only_in_its_role():
    for client, server, name in (
        ("ops", "stock", SERVER_NAME),
        ("orders", "stock", "stock"),
        ("ops", "stock", "node"),
        ("stock", "center-1", CENTER),
        ("center-1", "center-2", "gate"),
    ):
        shake_hands(client, server, name)
    for server, name, cause in (
        ("stock", CENTER, "mismatch"),
        ("stock", "gate", "mismatch"),
        ("orders", "stock", "mismatch"),
        ("center-1", SERVER_NAME, "mismatch"),
        ("ops", "ops", "purpose"),
    ):
        with pytest.raises(ssl.SSLCertVerificationError, match=cause):
            shake_hands("ops", server, name)


@pytest.mark.live
def test_grpcio_accepts_the_certificates_at_both_ends(server):
    def files(name):
        return [Path("keys", name, each).read_bytes() for each in ("ca.pem", "tls.key", "tls.pem")]

    def check_health(address):
        credentials = grpc.ssl_channel_credentials(*files("ops"))
        options = [("grpc.ssl_target_name_override", SERVER_NAME), ("grpc.enable_http_proxy", 0)]
        with grpc.secure_channel(address, credentials, options) as channel:
            return channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=10)

    assert check_health(server.address) == b"\x08\x01"  # SERVING

    def name_caller(request, context):
        return context.auth_context()["x509_common_name"][0]

    methods = {"Check": grpc.unary_unary_rpc_method_handler(name_caller)}
    with ThreadPoolExecutor(1) as pool:
        handler = grpc.method_handlers_generic_handler("grpc.health.v1.Health", methods)
        foreign = grpc.server(pool, [handler])
        authority, key, certificate = files("stock")
        credentials = grpc.ssl_server_credentials([(key, certificate)], authority, True)
        port = foreign.add_secure_port("127.0.0.1:0", credentials)
        foreign.start()
        try:
            assert check_health(f"127.0.0.1:{port}") == b"ops"
        finally:
            foreign.stop(None).wait()


@pytest.mark.slow
@pytest.mark.live
def test_no_call_fails_at_any_step_of_a_renewal(server, run, monkeypatch, caplog):
    def connect():
        return RpcClient(server.address, config="keys/orders/libevrpc.ini")

    def served_certificate():
        host, port = server.address.split(":")
        context = strict_context("ops", ssl.PROTOCOL_TLS_CLIENT)
        plain = socket.create_connection((host, int(port)))
        with plain, context.wrap_socket(plain, server_hostname=SERVER_NAME) as secured:
            return ssl.DER_cert_to_PEM_cert(secured.getpeercert(binary_form=True))

    def replace_and_call(source, target):
        replace(source, target)
        with connect() as new:
            answers.extend(each.proxy(Stock).caller() for each in (old, new))

    before, answers, replace = served_certificate(), [], system.replace_file
    with connect() as old, monkeypatch.context() as patch:
        old.proxy(Stock).caller()
        patch.setattr(system, "replace_file", replace_and_call)
        assert run("keygen", "cluster", "keys", "--renew").status == 0
    assert answers == ["orders"] * 12
    assert before != served_certificate() == Path("keys/stock/tls.pem").read_text()
    assert "stays in use" not in caplog.text
