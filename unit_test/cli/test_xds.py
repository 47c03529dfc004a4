"""`libevrpc xds bootstrap`: which addresses and credentials the file has."""

import json
import socket

import pytest
import trustme
from launch.process import closed_address, closed_port

from libevrpc import RpcServer
from libevrpc.cli.main import main
from libevrpc.gen import center_pb2

pytestmark = pytest.mark.live

NAMES = {
    "all": ["127.0.0.1", "127.0.0.2"],
    "second": ["::1", "127.0.0.2"],
    "both": ["127.0.0.1", "::1"],
    "six": ["::1"],
}


@pytest.fixture
def printed(capsys, monkeypatch):
    """Give a function that returns the URIs, the credentials and the warnings for a target."""
    real = socket.getaddrinfo

    def look_up(host, port, *more, **options):
        only_numeric = options.get("flags", 0) & socket.AI_NUMERICHOST
        found = [host] if only_numeric else NAMES.get(host, [host])
        return [each for address in found for each in real(address, port, *more, **options)]

    def of(target):
        status = main(["xds", "bootstrap", target])
        out, err = capsys.readouterr()
        if status:
            return status, None, err
        file = json.loads(out)
        assert file["node"] == {"id": socket.gethostname(), "locality": {}}
        (credentials,) = file["xds_servers"][0]["channel_creds"]
        return [each["server_uri"] for each in file["xds_servers"]], credentials, err

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    return of


@pytest.fixture
def center():
    """Give the port of a center and its answer, which a test fills in."""
    answer = center_pb2.CentersResponse(xds=True)
    service = center_pb2.DESCRIPTOR.services_by_name["Center"]
    with RpcServer("127.0.0.1:0") as server:
        server.add_service(dict.fromkeys(service.methods_by_name, lambda _: answer), service)
        yield server.address.rpartition(":")[2], answer


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "listed", "wanted"),
    [
        ("127.0.0.1:P", "127.0.0.1:P", "dns:///127.0.0.1:P"),
        ("127.0.0.1:P", "127.0.0.3:P 127.0.0.1:P", "ipv4:127.0.0.1:P,127.0.0.3:P"),
        ("127.0.0.1:P", "localhost:P second:P", "ipv4:127.0.0.1:P,127.0.0.2:P"),
        ("all:P", "127.0.0.1:P second:P", "dns:///all:P"),
        ("all:P", "127.0.0.1:P 127.0.0.3:P", "ipv4:127.0.0.1:P,127.0.0.2:P,127.0.0.3:P"),
    ],
)
def test_one_uri_has_all_centers_of_the_list(printed, center, target, listed, wanted):
    port, answer = center
    answer.centers.extend(listed.replace("P", port).split())
    uris, credentials, warning = printed("center://" + target.replace("P", port))
    assert (uris, credentials) == ([wanted.replace("P", port)], {"type": "insecure"})
    assert "Go and Java cannot read" in warning if wanted.startswith("ipv4") else not warning


def test_centers_that_all_have_ipv6_get_such_a_list(printed, center):
    port, answer = center
    answer.centers.append(f"six:{closed_port()}")
    assert printed(f"center://both:{port}")[0] == [f"ipv6:[::1]:{port},[::1]:{closed_port()}"]


def test_a_center_without_xds_is_named_as_the_cause(printed, center):
    port, answer = center
    answer.xds = False
    answer.centers.append(f"127.0.0.1:{port}")
    assert f"center 127.0.0.1:{port} lacks xds = true" in printed(f"center://localhost:{port}")[2]


def test_no_file_is_printed_for_what_is_no_center_or_would_refuse_its_clients(printed, tmp_path):
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text("a-token-of-the-cluster")
    for settings in {}, {"token_file": tmp_path / "token"}:
        with RpcServer("127.0.0.1:0", **settings) as server:
            assert printed(f"center://{server.address}")[0] == 1


def test_a_token_without_a_certificate_is_warned_of(printed, center, tmp_path, monkeypatch):
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text("a-token-of-the-cluster")
    monkeypatch.setenv("LIBEVRPC_CLIENT_TOKEN_FILE", str(tmp_path / "token"))
    assert "tls_cert_file is not set" in printed(f"center://127.0.0.1:{center[0]}")[2]


def test_without_an_answer_the_target_is_all_that_the_file_has(printed):
    one, two = closed_address(1), closed_address(2)
    for target, wanted in (
        (f"{one},{two}", f"ipv4:{one},{two}"),
        ("elsewhere:8899", "dns:///elsewhere:8899"),
    ):
        (uri,), _, warning = printed(f"center://{target}")
        assert uri == wanted
        assert "only the centers of the target" in warning


@pytest.mark.parametrize(
    ("listed", "text"),
    [
        ("six:P", "one DNS name"),
        ("nowhere:P", "cannot resolve nowhere"),
        ("unix:///a", "HOST:PORT"),
    ],
)
def test_centers_that_no_uri_reaches_are_refused(printed, center, listed, text):
    port, answer = center
    answer.centers.append(listed.replace("P", port))
    status, _, error = printed(f"center://127.0.0.1:{port}")
    assert status == 2
    assert text in error


def test_a_proxy_is_written_as_it_is_and_other_registries_are_refused(printed):
    assert printed("proxy:8900") == (["dns:///proxy:8900"], {"type": "insecure"}, "")
    assert printed("unix:///run/xds.sock")[0] == ["unix:///run/xds.sock"]
    for target in ("etcd://127.0.0.1:1", "a:1,b:1", "dns:///proxy:8900"):
        assert "only centers answer xDS" in printed(target)[2]


def test_with_tls_the_file_names_the_client_s_files_and_each_center(printed, tmp_path, monkeypatch):
    issuer = trustme.CA()
    issuer.cert_pem.write_to_path(tmp_path / "ca.pem")
    (tmp_path / "own.pem").touch(0o600)
    (tmp_path / "own.pem").write_bytes(
        issuer.issue_cert("a").private_key_and_cert_chain_pem.bytes()
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LIBEVRPC_CLIENT_TLS_CA_FILE", "ca.pem")
    monkeypatch.setenv("LIBEVRPC_CLIENT_TLS_CERT_FILE", "own.pem")
    centers = closed_address(1), closed_address(2)
    uris, credentials, warning = printed(f"center://{','.join(centers)}")
    assert uris == [f"dns:///{each}" for each in centers]
    assert "one DNS name of all centers" in warning
    assert credentials == {
        "type": "tls",
        "config": {
            "ca_certificate_file": str(tmp_path / "ca.pem"),
            "certificate_file": str(tmp_path / "own.pem"),
            "private_key_file": str(tmp_path / "own.pem"),
        },
    }
