"""Whom a center admits to xDS, and to what else."""

import http.client
import logging
import ssl
from contextlib import ExitStack, closing

import pytest
import trustme
from launch.process import free_ports
from launch.xds.clients import SERVICE, named_server
from launch.xds.stream import AdsStream, StreamEndedError, weights_in

from center.embed import CenterNode
from libevrpc import RpcClient, RpcError, StatusCode
from libevrpc.gen import center_pb2
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live

TOKEN = "the-token-of-this-cluster"


class Site:
    """A center in this process with a token and TLS, and a server of it."""

    def __init__(self, stack, folder, size=1, **settings):
        self._stack, self.folder, self.issuer = stack, folder, trustme.CA()
        self.issuer.cert_pem.write_to_path(folder / "ca.pem")
        pem = self.issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.bytes()
        lines = (f"{n + 1} 127.0.0.1 {' '.join(map(str, free_ports(2)))}\n" for n in range(size))
        (folder / "list").write_text("".join(lines))
        self.files = {
            "token_file": self.write("token", TOKEN.encode()),
            "tls_cert_file": self.write("own.pem", pem),
            "tls_ca_file": str(folder / "ca.pem"),
        }
        given = {"xds": True, "tls_client_cert": "optional", **self.files, **settings}
        self.center = CenterNode(
            1, folder / "list", in_process=True, data_dir=str(folder / "data"), **given
        )
        stack.callback(self.center.stop)
        self.center.start()

    def write(self, name, data):
        (self.folder / "new").touch(0o600)
        (self.folder / "new").write_bytes(data)
        return str((self.folder / "new").replace(self.folder / name))

    def serve(self):
        server = named_server("one", self.center.target, **self.files)
        self._stack.callback(server.stop)
        wait_until(lambda: server.address in [e.address for e in self.center.status().servers])
        return server

    def context(self, issuer, protocols=("h2",)):
        made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        made.set_alpn_protocols(protocols)
        self.issuer.configure_trust(made)
        if issuer is not None:
            issuer.issue_cert("127.0.0.9").configure_cert(made)  # it has no name
        return made

    def open(self, issuer, **options):
        stream = AdsStream(self.center.address, self.context(issuer), **options)
        return self._stack.enter_context(stream)


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:
        yield lambda **settings: Site(stack, tmp_path, **settings)


def refusal(stream, message=b""):
    def ask():
        stream.send_bytes(message)
        stream.receive()

    with pytest.raises(StreamEndedError) as caught:
        ask()
    return str(caught.value)


@pytest.mark.slow
def test_a_certificate_or_the_token_admits_and_others_learn_nothing(start):
    site = start()
    wanted = {SERVICE: {site.serve().address: 100}}
    assert weights_in(site.open(site.issuer).subscribe(SERVICE)) == wanted
    bearer = [("authorization", f"Bearer {TOKEN}")]
    assert weights_in(site.open(None, headers=bearer).subscribe(SERVICE)) == wanted
    assert refusal(site.open(None)) == (
        "status 16: this method takes calls only with a client certificate or a token"
    )
    wrong = [("authorization", "Bearer another-token-than-ours")]
    assert refusal(site.open(site.issuer, headers=wrong)).startswith("status 16: the token")
    with pytest.raises((StreamEndedError, OSError), match=r"^(?!status)"):
        site.open(trustme.CA()).subscribe(SERVICE)
    with pytest.raises(StreamEndedError, match="closed"), AdsStream(site.center.address) as plain:
        plain.subscribe(SERVICE)


@pytest.mark.slow
def test_a_certificate_admits_to_nothing_else(start):
    site = start()
    site.serve()
    for path in (
        *(f"/evrpc.Center/{each}" for each in ("Report", "Goodbye", "Pull", "Status")),
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources",
    ):
        assert refusal(site.open(site.issuer, path=path)).startswith("status 16: no token"), path
    files = {**site.files, "token_file": ""}
    with RpcClient(site.center.address, **files) as client, pytest.raises(RpcError) as caught:
        client.stub(center_pb2.DESCRIPTOR.services_by_name["Center"]).Pull(center_pb2.PullRequest())
    assert caught.value.code is StatusCode.UNAUTHENTICATED


@pytest.mark.slow
def test_a_new_token_ends_the_streams_of_the_old_one_and_no_others(start, monkeypatch):
    monkeypatch.setenv("LIBEVRPC_SERVER_HANDSHAKE_TIMEOUT_S", "1")
    site = start()
    site.serve()
    by_token = site.open(None, headers=[("authorization", f"Bearer {TOKEN}")])
    by_certificate, silent = site.open(site.issuer), site.open(None)
    by_token.subscribe(SERVICE)
    by_certificate.subscribe(SERVICE)
    site.write("token", b"the-next-token-of-this-cluster")
    with pytest.raises(StreamEndedError, match="status 16"):
        by_token.receive()
    while silent.sock.recv(9999):  # until the time-out that must spare the other connection
        pass
    added = site.serve().address
    while added not in weights_in(response := by_certificate.receive())[SERVICE]:
        by_certificate.acknowledge(response, [SERVICE])


def test_a_center_without_a_leader_still_shows_its_pages_to_browsers(start):
    site = start(size=3)
    assert refusal(site.open(site.issuer)) == "closed"
    context = site.context(None, ["h2", "http/1.1"])
    link = http.client.HTTPSConnection(site.center.address, timeout=WAIT_S, context=context)
    with closing(link):
        link.request("GET", "/metrics", headers={"Authorization": f"Bearer {TOKEN}"})
        assert b"libevrpc_center_xds_streams 0" in link.getresponse().read()


@pytest.mark.slow
def test_xds_is_off_by_default(start, caplog):
    site = start(xds=False, tls="optional")
    site.serve()
    with AdsStream(site.center.address) as stream:
        assert refusal(stream) == "closed"
    assert "xds" not in caplog.text


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"tls_client_cert": "off"}, "cannot send the token"),
        ({"token_file": ""}, "also lets it register"),
    ],
)
def test_a_center_warns_if_certificates_admit_to_nothing_or_all(start, caplog, settings, text):
    start(**settings)
    (warning,) = [each for each in caplog.records if each.levelno == logging.WARNING]
    assert text in warning.getMessage()
