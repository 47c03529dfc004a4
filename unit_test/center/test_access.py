"""The setting `register`: who may change the map."""

import json
from contextlib import closing, contextmanager
from http.client import HTTPConnection

import pytest
import trustme

from center.__main__ import main
from center.core.events import NewerMapSeen, ServerGoodbye
from center.embed import CENTER, CenterNode
from center.serving.access import RECOVERY_S, REFUSALS_LOGGED_MAX
from center.startup import load_center
from libevrpc import ConfigError, RpcClient, RpcError, RpcServer, StatusCode
from libevrpc.balancing.tags import NOT_READY
from libevrpc.cluster.clustermap import ServerEntry, ServerState
from libevrpc.gen.center_pb2 import GoodbyeRequest, PullRequest, ReportRequest
from libevrpc.testing import Controller
from unit_test.center.reporting import ADDRESS, LoneService
from unit_test.interop.clusters import wait_until
from unit_test.support.net import dead_address, free_ports

RULES = "Stock=stock, bank.Stock=bank, Closed=, *=ops"
HEALTH = "grpc.health.v1.Health"
ROW = ServerEntry(ADDRESS, ("Stock",))


@contextmanager
def denied(reason):
    with pytest.raises(RpcError, match=reason) as caught:
        yield
    assert caught.value.code is StatusCode.PERMISSION_DENIED


@pytest.mark.parametrize(
    ("rules", "identity", "services"),
    [
        ("", "", ["Any"]),
        (RULES, "stock", ["Stock", "shop.Stock", HEALTH]),
        (RULES, "stock", []),
        (RULES, "bank", ["bank.Stock"]),
        (RULES, "ops", ["Any"]),
        ("Stock=*", "any", ["Stock"]),
    ],
)
def test_what_the_rules_allow_is_registered(rules, identity, services):
    center = LoneService(rules)
    center.report(Controller(identity=identity), services=services)
    assert center.events[0].report.services == tuple(services)


@pytest.mark.parametrize(
    ("rules", "identity", "fields", "reason"),
    [
        (RULES, "reader", {}, "reader may not register .* read-only"),
        (RULES, "reader", {"services": []}, "read-only"),
        (RULES, "reader", {"services": [HEALTH]}, "read-only"),
        (RULES, "", {}, "without an identity"),
        ({}, "ops", {}, "read-only"),
        (RULES, "ops", {}, "the rule for Stock does not name it"),
        (RULES, "ops", {"services": ["Closed"]}, "rule for Closed"),
        (RULES, "ops", {"services": [], "tags": [NOT_READY + "Stock"]}, "rule for Stock"),
        (RULES, "stock", {"services": ["Stock", "bank.Stock"]}, "rule for bank.Stock"),
        (RULES, "stock", {"services": [""]}, r"rule for \*"),
        (f"{RULES}, {HEALTH}=ops", "stock", {"services": [HEALTH]}, "rule for grpc"),
        ("Stokc=stock", "stock", {}, "no rule covers it; is the rule for Stokc misspelt"),
        ("Stock.Count=stock", "stock", {}, "Stock.Count misspelt"),
    ],
)
def test_a_refused_report_has_no_effect(rules, identity, fields, reason, caplog):
    center, caller = LoneService(rules), Controller(identity=identity)
    for _ in range(2):
        with denied(reason):
            center.report(caller, cluster_id="c", epoch=9, **fields)
    caller.disconnect()
    assert (center.events, center.reporters, center.figures.of(ADDRESS)) == ([], {}, None)
    assert caplog.text.count("refused peer=") == 1


def test_each_refused_server_is_logged_up_to_a_limit(caplog, monkeypatch):
    center = LoneService(RULES)
    monkeypatch.setattr("center.serving.access.monotonic_s", lambda: center.now_s)
    for period in (1, 2):
        for port in (1, 1, *range(2, REFUSALS_LOGGED_MAX + 9)):
            with denied("rule for Stock"):
                center.report(Controller(identity="ops"), address=f"127.7.7.7:{port}")
        assert caplog.text.count("address=127.7.7.7:1:") == period
        assert caplog.text.count("refused peer=") == period * REFUSALS_LOGGED_MAX
        center.now_s += 11


def test_a_misspelt_rule_that_leaves_a_service_open_is_logged(caplog):
    LoneService("Stokc=stock, *=ops").report(Controller(identity="ops"))
    assert "is the rule for Stokc misspelt" in caplog.text


@pytest.mark.parametrize("row", [ROW, ServerEntry(ADDRESS, (), tags=(NOT_READY + "Stock",))])
def test_only_its_owners_replace_or_withdraw_a_server(row):
    center, other = LoneService(RULES), Controller(identity="ops")
    center.report(other, services=["Own"])  # while the address is free
    center.publish(row)
    center.events.clear()
    for services in (["Own"], []):
        with denied("may not replace the server"):
            center.report(other, services=services)
    goodbye = GoodbyeRequest(address=ADDRESS)
    with denied("may not withdraw the server"):
        center.service.goodbye(goodbye, other)
    center.service.goodbye(goodbye, Controller(identity="stock"))
    assert center.events == [ServerGoodbye(ADDRESS)]


def test_a_server_that_is_not_in_the_map_yet_is_withdrawn_only_by_its_session():
    center, caller = LoneService(RULES), Controller(identity="ops")
    with denied("no session"):
        center.service.goodbye(GoodbyeRequest(address=ADDRESS), caller)
    center.service.goodbye(GoodbyeRequest(address=ADDRESS, session="s"), caller)
    assert center.events == [ServerGoodbye(ADDRESS, "s")]


def test_a_suspect_yields_its_address_to_a_successor_on_its_host():
    center = LoneService(RULES)
    center.publish(ServerEntry(ADDRESS, ("Stock",), state=ServerState.SUSPECT))
    with denied("may not replace"):
        center.report(Controller(identity="ops", peer="elsewhere:1"), services=["Own"])
    center.report(Controller(identity="ops", peer="127.7.7.7:1"), services=["Own"])


@pytest.mark.parametrize(
    ("rules", "identity", "believed"), [(RULES, "reader", 1), (RULES, "ops", 2), ("", "reader", 2)]
)
def test_readers_raise_the_epoch_only_after_a_start(rules, identity, believed, caplog):
    center = LoneService(rules)
    for _ in range(2):
        center.now_s += 0.6 * RECOVERY_S
        request = PullRequest(cluster_id="c", epoch=9, version=9)
        center.service.pull(request, Controller(identity=identity))
    assert center.events == [NewerMapSeen((9, 9))] * believed
    assert ("restart this center" in caplog.text) == (believed == 1)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Work in a folder with a centers list and tokens. The center's own token is read-only."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "centers_list").write_text("1 127.0.0.1 {} {}\n".format(*free_ports(2)))
    tokens = {name: f"# name: {name}\n{name * 6}\n" for name in ("reader", "stock", "ops")}
    for name, text in {**tokens, "all": "".join(tokens.values()), "bare": "x" * 16}.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o600)
    return tmp_path


@pytest.mark.parametrize(
    ("rules", "tokens", "reason"),
    [
        ("Stock=stock", "", "need identities"),
        ("Stock=stock", "bare", "need identities"),
        ("Stock=stock, ops", "all", "'ops' is not one rule.*commas only between rules"),
        ("Stock=stock ; *=ops", "all", "begins a comment"),
        ("Stock=stock, Stock=ops", "all", "two rules"),
        ("Sto*=stock", "all", "a pattern"),
        ("shop.*=stock", "all", "a package"),
        ("Stock.count=stock", "all", "not a method"),
        ("Stock Orders=stock", "all", "one service"),
        ('Stock="stock"', "all", "without quotes"),
        ("Stock=stock-*", "all", "cannot be patterns"),
    ],
)
def test_rules_that_cannot_work_stop_the_start(folder, rules, tokens, reason):
    line = tokens and f"token_file = {tokens}"
    (folder / "c.ini").write_text(f"[center]\nregister = {rules}\n{line}\n")
    with pytest.raises(ConfigError, match=rf"c.ini \[center\]: .*register.*{reason}"):
        load_center(1, config="c.ini")


def test_an_unknown_identity_is_a_warning(folder):
    config = load_center(1, settings={"register": "Stock=stokc", "token_file": "all"})
    assert "register: no token in all is named stokc; did you mean 'stock'?" in config.warnings


def test_the_flag_may_be_repeated(folder, capsys):
    assert main(["--id", "1", "--register", "A=a", "--register", "A=b"]) == 2
    assert "A has two rules" in capsys.readouterr().err


def test_the_flag_names_the_token_file(folder, capsys):
    assert main(["--id", "1", "--register", "A=a", "--token-file", "missing"]) == 2
    assert "token_file = missing: cannot read it" in capsys.readouterr().err


def check_reader_and_writer(node, reader, writer):
    request = ReportRequest(address=dead_address(), services=["Stock"])
    for wire in ("prpc", "grpc"):
        with RpcClient(node.address, wire=wire, **writer) as client:
            wait_until(lambda: client.stub(CENTER).Report(request).in_map)
        with RpcClient(node.address, wire=wire, **reader) as client:
            stub = client.stub(CENTER)
            assert stub.Pull(PullRequest()).map
            with denied("read-only"):
                stub.Report(request)
            with denied("read-only"):
                stub.Goodbye(GoodbyeRequest(address=request.address))


@pytest.mark.slow
@pytest.mark.live
def test_a_child_process_checks_tokens_in_every_protocol(folder, caplog):
    rules = {"Stock": ["stock", "ops"], "*": "ops"}
    with CenterNode(1, data_dir="data", token_file="all", register=rules, xds=True) as node:
        wait_until(lambda: node.status(20).version)
        check_reader_and_writer(node, {"token_file": "reader"}, {"token_file": "stock"})
        body = json.dumps({"address": dead_address(), "services": ["Stock"]})
        with closing(HTTPConnection(node.address, timeout=20)) as shared:  # as behind a proxy
            for name, status in (("stock", 200), ("reader", 403)):
                head = {"Authorization": f"Bearer {name * 6}", "Content-Type": "application/json"}
                shared.request("POST", "/evrpc.Center/Report", body, head)
                response = shared.getresponse()
                response.read()
                assert response.status == status
        with RpcServer("127.0.0.1:0", registry=node.target, token_file="reader", drain_s=0):
            wait_until(lambda: "reader may not register" in caplog.text)


@pytest.mark.live
def test_certificates_are_identities(folder):
    issuer = trustme.CA()
    issuer.cert_pem.write_to_path("ca.pem")

    def issued(*names):
        path = f"{names[0]}.pem"
        issuer.issue_cert(*names).private_key_and_cert_chain_pem.write_to_path(path)
        return {"tls_cert_file": path, "tls_ca_file": "ca.pem"}

    own = issued("127.0.0.1")
    with CenterNode(1, data_dir="data", register=RULES, xds=True, in_process=True, **own) as node:
        wait_until(lambda: node.status(20).version)
        check_reader_and_writer(node, issued("reader"), issued("host-1", "stock"))
