"""Which names and issuers TLS checks, and settings that must not be ignored."""

import socket
import ssl

import pytest
import trustme
from launch.process import free_ports

from center.embed import CenterNode
from center.runner import ask_for_list
from libevrpc import ConfigError, RpcClient, RpcError, RpcServer
from libevrpc.cli.main import main
from libevrpc.protocols.http2.hpack import HeaderDecoder
from unit_test.support.rpc import WAIT_S, wait_until
from unit_test.support.zone import resolve_with

pytestmark = pytest.mark.live
ROOT = trustme.CA()
TEAM, SIBLING = ROOT.create_child_ca(), ROOT.create_child_ca()


class Who:
    def name(self, controller):
        return controller.identity


@pytest.fixture
def pem(tmp_path, monkeypatch):
    """Give a function that writes a certificate, or without a name that of the issuer."""
    monkeypatch.setenv("LIBEVRPC_CLIENT_CONNECT_TIMEOUT_S", str(WAIT_S))
    monkeypatch.setenv("LIBEVRPC_CLIENT_STATE_DIR", str(tmp_path / "state"))
    resolve_with(monkeypatch, lambda *_: ["127.0.0.1"])

    def write(name="", issuer=ROOT):
        blob = issuer.issue_cert(name).private_key_and_cert_chain_pem if name else issuer.cert_pem
        blob.write_to_path(path := str(tmp_path / f"{name}-{id(issuer)}"))
        return path

    return write


def ask(target, **settings):
    with RpcClient(target, retries_max=0, **settings) as client:
        return client.call("Who.name")


def by_name(served):
    return served.address.replace("127.0.0.1", "dns://api.test")


def server_context(path):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path)
    return context


@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_dns_name_is_checked_and_sent(rpc_serve, pem, wire):
    context, names = server_context(pem("api.test")), []
    context.sni_callback = lambda _, name, __: names.append(name)
    target = by_name(rpc_serve(Who(), ssl_context=context))
    with RpcClient(target, tls_ca_file=pem(), wire=wire) as client:
        assert list(client.broadcast("Who.name").values()) == [client.call("Who.name")]
    assert set(names) == {"api.test"}


def test_dns_name_is_the_authority(rpc_serve, pem, monkeypatch):
    sent, decode = {}, HeaderDecoder.decode

    def spy(self, block):
        sent.update(fields := decode(self, block))
        return fields

    monkeypatch.setattr(HeaderDecoder, "decode", spy)
    ask(target := by_name(rpc_serve(Who())), wire="grpc")
    assert f"dns://{sent[':authority']}" == target


def test_an_address_from_dns_counts_only_by_setting(rpc_serve, pem):
    target = by_name(rpc_serve(Who(), tls_cert_file=pem("127.0.0.1")))
    with pytest.raises(RpcError, match=r"api\.test.*tls_dns_identity"):
        ask(target, tls_ca_file=pem())
    ask(target, tls_ca_file=pem(), tls_dns_identity="address")
    ask(target, tls_ca_file=pem(), tls_server_name="127.0.0.1")
    ask(by_name(rpc_serve(Who())), tls_dns_identity="address")  # it does not turn TLS on


def test_cached_endpoints_have_the_name(rpc_serve, pem, monkeypatch, tmp_path):
    target = by_name(rpc_serve(Who(), tls_cert_file=pem("api.test")))
    with RpcClient(target, tls_ca_file=pem()) as client:
        client.call("Who.name")
        wait_until(lambda: any(each.is_file() for each in (tmp_path / "state").rglob("*")))
    resolve_with(monkeypatch, lambda *_: [])
    ask(target, tls_ca_file=pem())


@pytest.mark.slow
@pytest.mark.parametrize("words", [["health"], ["describe"], ["list"], ["call", "Who.name"]])
def test_the_command_line_checks_the_name(rpc_serve, pem, monkeypatch, words):
    monkeypatch.setenv("LIBEVRPC_CLIENT_TLS_CA_FILE", pem())
    for name in ("api.test", "127.0.0.1"):
        target = by_name(rpc_serve(Who(), tls_cert_file=pem(name)))
        assert (main([words[0], target, *words[1:]]) == 0) == (name == "api.test")


def test_an_intermediate_is_an_anchor_and_its_sibling_is_not(rpc_serve, pem):
    team = pem(issuer=TEAM)
    address = rpc_serve(Who(), tls_cert_file=pem("127.0.0.1", TEAM), tls_ca_file=team).address
    assert ask(address, tls_ca_file=team, tls_cert_file=pem("shop", TEAM)) == "shop"
    with pytest.raises(RpcError, match="does not trust"):
        ask(address, tls_ca_file=team, tls_cert_file=pem("shop", SIBLING))
    with pytest.raises(RpcError, match="issuer is unknown"):
        ask(address, tls_ca_file=pem(issuer=SIBLING))


def center(folder, **settings):
    (folder / "list").write_text("1 127.0.0.1 {} {}".format(*free_ports(2)))
    return CenterNode(
        1, folder / "list", in_process=True, data_dir=str(folder / "data"), **settings
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("own", "clients", "mode"),
    [(ROOT, None, "auto"), (TEAM, SIBLING, "optional"), (TEAM, TEAM, "required")],
)
def test_a_center_trusts_itself(pem, tmp_path, caplog, monkeypatch, own, clients, mode):
    monkeypatch.setattr("center.runner.ASK_TIMEOUT_S", WAIT_S)  # TLS must end the call, not time
    files = {"tls_cert_file": pem("127.0.0.1", own), "tls_ca_file": clients and pem("", clients)}
    with center(tmp_path, tls_client_cert=mode, **files) as node:
        assert node.status(WAIT_S).id == 1
        ask_for_list(1, node.address, "", tls="required")
    assert any("for its list" in each and "tls_ca_file" in each for each in caplog.messages)


@pytest.mark.slow
def test_the_command_line_obeys_registry_tls(pem, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("LIBEVRPC_CLIENT_REGISTRY_TLS", "required")
    with center(tmp_path) as node:
        assert main(["status", node.target]) != 0
    assert "TLS" in capsys.readouterr().err


@pytest.mark.slow
def test_one_config_serves_centers_and_an_admins_commands(rpc_serve, pem, tmp_path):
    secured = {"tls_cert_file": pem("api.test"), "tls_ca_file": pem(), "admins": "ops.test"}
    lines = f"tls_server_name = api.test\ntls_ca_file = {pem()}\ntls_cert_file = {pem('ops.test')}"
    (config := tmp_path / "ops.ini").write_text(f"[client]\n{lines}\n")
    address = rpc_serve(Who(), **secured).address
    assert main(["drain", address, "--force", "--config", str(config)]) == 0
    with center(tmp_path, tls_cert_file=pem("127.0.0.1")) as node:
        assert main(["status", node.target, "--config", str(config)]) == 0


def test_alpn_of_brpc_is_accepted(rpc_serve, pem):
    host, port = rpc_serve(Who(), tls_cert_file=pem("api.test")).address.split(":")
    context = ssl.create_default_context(cafile=pem())
    context.set_alpn_protocols(["baidu_std"])
    plain = socket.create_connection((host, port), WAIT_S)
    with context.wrap_socket(plain, server_hostname="api.test") as sock:
        assert sock.selected_alpn_protocol() == "baidu_std"


@pytest.mark.parametrize("mode", ["required", "auto"])
def test_a_context_cannot_waive_client_certificates(pem, mode):
    context = server_context(pem("api.test"))
    context.verify_mode = ssl.CERT_OPTIONAL
    with pytest.raises(ConfigError, match="CERT_REQUIRED"):
        RpcServer("127.0.0.1:0", ssl_context=context, tls_client_cert=mode, tls_ca_file=pem())


def test_plaintext_does_not_waive_client_certificates_silently(rpc_serve, pem, caplog):
    with pytest.raises(ConfigError, match="tls = off"):
        RpcServer("127.0.0.1:0", tls="off", tls_client_cert="required")
    rpc_serve(Who(), tls="optional", tls_cert_file=pem("api.test"), tls_ca_file=pem())
    assert "need no certificate" in caplog.text


def test_settings_of_a_client_are_not_ignored_silently(rpc_serve, pem, caplog):
    target, context = by_name(rpc_serve(Who())), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with pytest.raises(ConfigError, match="verify_mode"):
        RpcClient(target, ssl_context=context, tls_ca_file=pem())
    RpcClient(target, ssl_context=context, tls_server_name="api.test").close()
    assert "check_hostname" in caplog.text
    ask(target, registry_tls="required")
    assert "does not cover DNS" in caplog.text
