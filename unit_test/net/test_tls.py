"""TLS on servers, clients and centers; identities and what they may call."""

import http.client
import random
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
import trustme
from launch.process import free_ports

from center.embed import CenterNode
from libevrpc import ConfigError, RpcClient, RpcError, RpcServer
from libevrpc.channel.connection import Connection
from libevrpc.cli.main import main
from libevrpc.config.credentials import Reloading, read_tokens
from unit_test.support.rpc import WAIT_S, wait_until
from unit_test.support.streams import BLOCK, KINDS, Kinds, message

pytestmark = pytest.mark.live
CA, OTHER = trustme.CA(), trustme.CA()
EXPIRED = {"not_after": datetime(2020, 1, 1, tzinfo=UTC)}


class Who:
    def name(self, _, controller):
        return controller.identity

    other = name


@pytest.fixture
def pem(tmp_path, monkeypatch):
    """Give a function that writes a certificate; all clients trust CA."""
    CA.cert_pem.write_to_path(tmp_path / "ca")
    monkeypatch.setenv("LIBEVRPC_CLIENT_TLS_CA_FILE", str(tmp_path / "ca"))
    monkeypatch.setenv("LIBEVRPC_CLIENT_CONNECT_TIMEOUT_S", str(WAIT_S))

    def write(name="127.0.0.1", issuer=CA, **more):
        issuer.issue_cert(name, **more).private_key_and_cert_chain_pem.write_to_path(
            tmp_path / name
        )
        return tmp_path / name

    write.ca = tmp_path / "ca"
    return write


def ask(served, method="name", **settings):
    with RpcClient(served.address, retries_max=0, **settings) as client:
        future = client.future(f"Who.{method}", 1)
        return str(future.exception() or future.result())


def post(connection, **headers):
    with closing(connection):
        connection.request(
            "POST", "/Who/name", "[1]", {"Content-Type": "application/json", **headers}
        )
        return connection.getresponse().read().decode()


@pytest.mark.slow
def test_every_protocol(rpc_serve, pem):
    served = rpc_serve(Who(), Kinds(), tls_cert_file=pem(), tls_ca_file=pem.ca)
    for wire in ("prpc", "tinyrpc", "tinyrpc-http"):
        assert ask(served, wire=wire, tls_cert_file=pem("shop")) == "shop"
    with RpcClient(served.address, wire="mprpc", tls_cert_file=pem("shop")) as client:
        futures = [client.stub(KINDS).One.future(message(BLOCK)) for _ in range(3)]
        assert [each.result().value for each in futures] == [BLOCK] * 3
    context = ssl.create_default_context(cafile=pem.ca)
    context.load_cert_chain(pem("127.0.0.2", common_name="old"))
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    assert post(http.client.HTTPSConnection(served.address, context=context)) == '"old"'
    assert ask(served, ssl_context=context) == "old"


@pytest.mark.slow
def test_threads_share_a_connection_whose_buffers_fill(rpc_serve, pem):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem())
    served, rng = rpc_serve(Kinds(), ssl_context=context), random.Random(1)
    sent = [message(rng.randbytes(each)) for each in [2**23] * 3 + [0, 1, 16384, 70_000] * 50]
    with RpcClient(served.address, timeout_s=WAIT_S) as client, ThreadPoolExecutor(8) as pool:
        replies = pool.map(client.stub(KINDS).One, sent)
        assert list(client.stub(KINDS).Both(sent)) == list(replies) == sent


@pytest.mark.slow
@pytest.mark.parametrize(
    ("server", "client", "error", "logged"),
    [
        ({"name": "other"}, {}, "not valid for '127.0.0.1'; see tls_server_name", "wrong name"),
        (EXPIRED, {}, "certificate has expired", "expired"),
        ({"issuer": OTHER}, {}, "issuer is unknown", "does not trust"),
        ({}, EXPIRED, "our certificate expired", "has expired"),
        ({}, {"issuer": OTHER}, "does not trust", "issuer is unknown"),
        ({}, None, "requires a certificate", "no certificate"),
        (None, None, "does not answer with TLS", "no tls_cert_file"),
    ],
)
def test_each_failure_is_one_line_on_both_sides(
    rpc_serve, pem, caplog, server, client, error, logged
):
    served = rpc_serve(
        Who(), **{} if server is None else {"tls_cert_file": pem(**server), "tls_ca_file": pem.ca}
    )
    assert error in ask(served, tls_cert_file=None if client is None else pem("shop", **client))
    wait_until(lambda: any("renew it" not in each for each in caplog.messages))
    (line,) = [each for each in caplog.messages if "renew it" not in each]
    assert logged in line


def test_plaintext_is_refused_unless_tls_is_optional(rpc_serve, pem, caplog):
    served = rpc_serve(Who(), Kinds(), tls_cert_file=pem())
    assert "requires TLS" in ask(served, tls="off")
    assert "requires TLS" in post(http.client.HTTPConnection(served.address))
    with RpcClient(served.address, wire="mprpc", tls="off") as client, pytest.raises(RpcError):
        client.stub(KINDS).One(message())
    assert (served.server.statistics().calls, len(caplog.messages)) == (0, 1)
    served = rpc_serve(Who(), tls_cert_file=pem("api"), tls="optional")
    assert ask(served, tls="off") == ask(served, tls_server_name="api") == ""


def test_a_certificate_is_renewed_without_a_restart(rpc_serve, pem):
    served = rpc_serve(Who(), tls_cert_file=pem(**EXPIRED))
    assert "expired" in ask(served)
    path = pem()
    assert ask(served) == ""
    path.write_text("half written")
    assert ask(served) == ""


def test_wrong_settings(pem):
    for settings, words in (
        ({"tls_ca_file": pem.ca}, "needs tls_cert_file"),
        ({"tls_cert_file": pem.ca}, "needs its key"),
        ({"tls_cert_file": pem(), "tls_key_file": pem("b")}, "another certificate"),
        ({"tls_cert_file": "missing"}, "cannot read.*working folder"),
        ({"tls_cert_file": "/no", "tls_key_file": pem()}, "^tls_cert_file = /no: .*directory$"),
        ({"tls_cert_file": pem(), "tls_key_file": "/no"}, "^tls_key_file = /no: cannot read"),
        ({"tls_cert_file": pem(), "tls_ca_file": "/no"}, "^tls_ca_file = /no: cannot read"),
        ({"ssl_context": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)}, "TLS_SERVER"),
        ({"listen": "0.0.0.0:0", "tls_cert_file": pem()}, "without protection"),
        ({"tls_cert_file": pem(), "tls_client_cert": "required"}, "needs tls_ca_file"),
        ({"tls_key_file": pem().read_text()}, "^[^-]*not its content$"),
        ({"tls": True}, "needs tls_cert_file"),
        ({"allow": {"Who": "a,b"}}, "one word"),
        ({"allow": "Who=a, b"}, "one rule"),
        ({"allow": {"Who": ["billing admin"]}}, "one word"),
        ({"allow": {"Who": None}}, "one word"),
        ({"concurrency_max": "many"}, "auto"),
    ):
        with pytest.raises(ConfigError, match=words):
            RpcServer(**settings)
    RpcServer("0.0.0.0:0", tls_cert_file=pem(), tls_ca_file=pem.ca)


def test_named_tokens_rules_and_a_change_without_a_gap(rpc_serve, tmp_path):
    shop, admin, accepted = files = [tmp_path / each for each in ("shop", "admin", "accepted")]
    for each in files:
        assert main(["keygen", "token", str(each), "--name", each.name]) == 0
    served = rpc_serve(
        Who(), Kinds(), token_file=accepted, allow={"Who/name": ["shop", "admin"], "Who": "admin"}
    )
    assert "1004" in ask(served, token_file=shop)
    accepted.write_text(shop.read_text() + admin.read_text())
    assert (ask(served, token_file=shop), ask(served, "other", token_file=admin)) == (
        "shop",
        "admin",
    )
    assert "shop may not call Who.other" in ask(served, "other", token_file=shop)
    assert (
        post(
            http.client.HTTPConnection(served.address),
            Authorization=f"Bearer {admin.read_text().split()[-1]}",
        )
        == '"admin"'
    )
    with pytest.raises(RpcError, match="PERMISSION_DENIED"):
        served.client.stub(KINDS).One(message())
    accepted.write_text(admin.read_text())
    assert "1004" in ask(served, token_file=shop)
    assert "without an identity" in ask(rpc_serve(Who(), allow={}))


@pytest.mark.slow
def test_a_cluster_with_mutual_tls(rpc_serve, pem, tmp_path):
    (tmp_path / "list").write_text("1 127.0.0.1 {} {}".format(*free_ports(2)))
    files = {"tls_cert_file": str(pem()), "tls_ca_file": str(pem.ca)}
    with CenterNode(1, tmp_path / "list", data_dir=str(tmp_path / "data"), **files) as node:
        served = rpc_serve(Who(), registry=f"center://{node.address}", **files)
        with RpcClient(
            f"center://{node.address}", tls_cert_file=pem("shop"), timeout_s=WAIT_S
        ) as client:
            assert client.call("Who.name", 1) == "shop"
        assert node.status()
        assert "requires TLS" in ask(node, tls="off")
        served.server.stop()


@pytest.mark.parametrize("left", ["# revoked-token-of-admin", "", "# a guest"])
def test_the_name_of_a_removed_token_does_not_pass_to_the_next(tmp_path, caplog, left):
    (path := tmp_path / "tokens").touch(0o600)
    path.write_text(f"# name: admin\n{left}\n{'x' * 16}\n")
    assert read_tokens(str(path)).name_of(b"x" * 16) == ""
    assert f"{path}:1: this name is ignored" in caplog.text


def test_a_changed_file_is_read_again_after_a_passing_failure(tmp_path, caplog):
    failure = ConfigError("Too many open files")
    read = Mock(side_effect=["old", failure, failure, "new"])
    newest = Reloading("token", [str(tmp_path / "file")], read)
    (tmp_path / "file").touch()
    assert newest() == "old"
    wait_until(lambda: newest() == "new")
    assert len(caplog.messages) == 1


def test_a_misspelt_rule_does_not_leave_its_method_open():
    with pytest.raises(ConfigError, match="no method"):
        RpcServer(allow="Who.Name=admin, Who=*").add_object(Who())


def test_a_refused_certificate_has_its_number_also_if_the_loop_ends_the_connection(
    rpc_serve, pem, monkeypatch
):
    monkeypatch.setattr(Connection, "on_eof", lambda _: None)  # the reading thread comes too late
    served = rpc_serve(Who(), tls_cert_file=pem(), tls_ca_file=pem.ca)
    assert f"(1016): {served.address}: TLS: the server requires a certificate" in ask(served)


def test_a_replaced_ca_file_decides_on_the_next_client(rpc_serve, pem, tmp_path):
    CA.cert_pem.write_to_path(trusted := tmp_path / "trusted")
    served = rpc_serve(Who(), tls_cert_file=pem(), tls_ca_file=trusted)
    assert ask(served, tls_cert_file=pem("old")) == "old"
    OTHER.cert_pem.write_to_path(tmp_path / "next")
    (tmp_path / "next").replace(trusted)
    assert ask(served, tls_cert_file=pem("new", OTHER)) == "new"
    assert ask(served, tls_cert_file=tmp_path / "old") != "old"
