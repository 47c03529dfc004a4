"""A center with the folders of `libevrpc keygen` shows the pages of its servers."""

import asyncio
import json
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from types import SimpleNamespace

import pytest
from launch.process import HOST, free_ports

from center.embed import CenterNode
from center.monitoring import overview, relay
from center.monitoring.exchange import OVERVIEW
from center.monitoring.overview import Survey
from center.monitoring.trouble import Trouble
from libevrpc import HttpReply, RpcClient, RpcServer
from libevrpc.cli.keys import certificates
from libevrpc.cli.main import main
from libevrpc.config.center_settings import CenterSettings
from libevrpc.config.rules import UNSET
from libevrpc.gen.center_pb2 import FiguresRequest
from libevrpc.net.addresses import certifies_any
from libevrpc.protocols.http.messages import HttpRequest
from libevrpc.protocols.http.pages import READER_HEADER
from libevrpc.server.calls.authentication import PeerCredentials
from libevrpc.server.monitoring import page_maker
from libevrpc.server.server import parts_of
from libevrpc.system import system
from unit_test.support.browser import click, import_identity, open_browser, text_of
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = [pytest.mark.live, pytest.mark.slow]
HOSTILE = "<script>alert(1)</script>"


class Stock:
    def __init__(self):
        self.holders, self.released = [], threading.Event()

    async def wait_for_lock(self):
        await asyncio.Event().wait()

    def hold(self):
        self.holders.append(threading.get_ident())
        self.released.wait()

    def fail(self):
        raise ValueError(HOSTILE)


def keygen(line):
    assert main(["keygen", *line.split()]) == 0


def get(reader, address, path, accept="application/json", **headers):
    context = ssl.create_default_context(cafile="keys/ops/ca.pem")
    context.check_hostname = False
    if reader:
        context.load_cert_chain(f"keys/{reader}/tls.pem", f"keys/{reader}/tls.key")
    with closing(HTTPSConnection(address, timeout=WAIT_S, context=context)) as connection:
        connection.request("GET", path, headers={"Accept": accept, **headers})
        reply = connection.getresponse()
        return SimpleNamespace(
            status=reply.status,
            text=reply.read().decode(),
            location=reply.getheader("Location"),
            kind=reply.getheader("Content-Type"),
        )


class Site:
    def __init__(self, stack):
        self.stack = stack

    def start_center(self, **settings):
        folder = "keys/center-1"
        node = CenterNode(
            1,
            f"{folder}/centers_list",
            config=f"{folder}/libevrpc.ini",
            new_cluster=True,
            in_process=True,
            data_dir="data",
            **settings,
        )
        self.center = self.stack.enter_context(node).address

    def serve_late(self, **settings):
        """Start a server whose handlers miss their deadlines, and run until the test has ended."""
        server = RpcServer(f"{HOST}:0", config="keys/stock/libevrpc.ini", drain_s=0, **settings)
        server.add_object(stock := Stock())
        self.stack.enter_context(server)
        self.stack.callback(stock.released.set)
        client = self.stack.enter_context(RpcClient(server.address, config="keys/ops/libevrpc.ini"))

        def has_enough_late_calls():
            assert client.future("Stock.hold", timeout_s=0.2).exception()
            return len(stock.holders) >= 4

        # On a busy machine, a call may expire during the handshake and never reach its handler.
        wait_until(has_enough_late_calls)

    def serve(self, **settings):
        server = RpcServer(f"{HOST}:0", config="keys/stock/libevrpc.ini", drain_s=0, **settings)
        server.add_object(Stock())
        self.stack.enter_context(server)
        wait_until(lambda: server.address in get("ops", self.center, "/targets").text)
        return server

    def serve_busily(self, **settings):
        server = self.serve(**settings)
        client = self.stack.enter_context(RpcClient(server.address, config="keys/ops/libevrpc.ini"))
        client.future("Stock.wait_for_lock", timeout_s=60)
        client.future("Stock.fail").exception()
        wait_until(lambda: "wait_for_lock" in get("ops", server.address, "/rpcz").text)
        return server

    def relayed(self, reader, server, page="rpcz", **options):
        return get(reader, self.center, f"/server?address={server.address}&page={page}", **options)


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(page_maker, "AGE_MAX_S", 0.0)
    for name in ("sync_file", "sync_folder"):
        monkeypatch.setattr(system, name, lambda _: None)
    ports = free_ports(2, HOST)
    keygen(f"cluster keys --centers {HOST}:{ports[1]}")
    listed = Path("keys/center-1/centers_list")
    listed.write_text(listed.read_text().replace(f" {ports[1] - 1} ", f" {ports[0]} "))
    keygen("identity keys/ops --admin --browser")
    keygen("identity keys/guest")
    keygen("identity keys/stock --serves Stock")
    with ExitStack() as stack:
        yield Site(stack)


def secrets_in(reply):
    page = json.loads(reply.text)
    return bool(page["running_calls"][0]["stack"]), HOSTILE in page["failed_calls"][0]["text"]


def test_only_an_admin_sees_stacks_even_while_pages_are_kept(site, monkeypatch):
    site.start_center()
    server = site.serve_busily()
    monkeypatch.setattr(page_maker, "AGE_MAX_S", 60.0)
    monkeypatch.setattr(page_maker, "SHARE", 1e-9)
    for reader in ("ops", "guest", "stock", "ops"):
        reply = site.relayed(reader, server, **{READER_HEADER: "ops"})
        assert secrets_in(reply) == (reader == "ops",) * 2


def test_only_centers_get_the_frames_in_the_reports(site, monkeypatch):
    # As if a second center ran on this host.
    monkeypatch.setattr(overview, "certifies_any", lambda proved, _: certifies_any(proved, [HOST]))
    site.start_center()
    site.serve_late(allow={"Stock": "ops"})
    site.serve_late(allow=UNSET, monitor_pages=False)

    def frames_for(reader):
        files = {
            "tls_cert_file": f"keys/{reader}/tls.pem",
            "tls_key_file": f"keys/{reader}/tls.key",
        }
        with RpcClient(site.center, tls_ca_file="keys/ops/ca.pem", **files) as client:
            figures = client.stub(OVERVIEW).Figures(FiguresRequest())
        return sum(b"Stock.hold (" in each for each in figures.reports)

    wait_until(lambda: frames_for("center-1") == 2)
    assert frames_for("guest") == 0
    assert "Stock.hold (" not in get("guest", site.center, "/cluster").text
    assert "Stock.hold (" in get("ops", site.center, "/cluster").text


def test_a_plaintext_caller_has_a_row_and_a_probe_has_none(site):
    site.start_center()
    server = site.serve()
    tls = parts_of(server).threads.tls
    counted = []
    tls.failures = SimpleNamespace(add=counted.append, take=dict)
    with closing(HTTPConnection(server.address, timeout=WAIT_S)) as probe:
        probe.request("GET", "/health")
        assert probe.getresponse().status == 400
    assert counted == []
    with RpcClient(server.address) as client:
        assert client.future("Stock.fail").exception()
    assert counted[0].detail == "plaintext, and this port requires TLS"


def test_the_header_gives_nothing_to_anyone_but_a_listed_center(site):
    keygen("identity keys/center-2 --centers later")
    site.start_center()
    server = site.serve_busily(admins="ops")
    trusting = site.serve_busily(admins="ops later")

    def sees(sender, reader, server=server):
        return any(secrets_in(get(sender, server.address, "/rpcz", **{READER_HEADER: reader})))

    assert sees("center-1", "other ops")
    assert not sees("center-1", "other%20ops")
    assert not any(sees(sender, "ops") for sender in ("guest", "stock", "center-2"))
    assert not sees("center-2", "guest", trusting)


@pytest.mark.parametrize(
    ("registry", "kind", "name", "is_center"),
    [
        ("center://a:1,Gate:1", "peer_dns", "GATE", True),
        ("center://[::1]:1", "peer_ip", "0:0:0:0:0:0:0:1", True),
        ("center://127.0.0.1:1", "peer_dns", "127.0.0.1", False),
        ("center://gate:1", "x509_common_name", "gate", False),
        ("etcd://gate:1", "peer_dns", "gate", False),
        ("", "peer_dns", "gate", False),
    ],
)
def test_which_certificates_prove_a_center(registry, kind, name, is_center):
    credentials = PeerCredentials(None, properties=lambda: {kind: [name.encode()]})
    assert credentials.is_center_of(registry) == is_center


def test_links_lead_to_the_relay_and_its_pages_keep_text_as_text(site, monkeypatch, capsys):
    site.start_center()
    server = site.serve_busily()
    link = f"server?address={server.address}&amp;page="
    stuck = Trouble("Stock", server.address, "stuck", "stuck", f"//{server.address}/rpcz")
    monkeypatch.setattr(Survey, "trouble", lambda *_: [stuck])
    wait_until(lambda: f"{link}status" in get("ops", site.center, "/cluster", "text/html").text)
    for path in ("/cluster", "/service?name=Stock"):
        page = get("ops", site.center, path, "text/html").text
        assert f'href="{link}status"' in page
        assert f'href="{link}rpcz"' in page
        assert f'href="//{server.address}' not in page
    main(["status", site.center, "--config", "keys/ops/libevrpc.ini", "--check", "--json"])
    assert f"https://{site.center}/{link.replace('&amp;', '&')}rpcz" in capsys.readouterr().out
    page = site.relayed("ops", server, accept="text/html")
    assert (page.kind, HOSTILE in page.text) == ("text/plain; charset=utf-8", True)
    assert "wait_for_lock (center/test_relay.py:" in page.text
    assert "Stock/fail" in site.relayed("guest", server, "status", accept="text/plain").text


def test_in_a_browser_an_admin_follows_a_row_of_trouble_to_its_stack(site, monkeypatch, tmp_path):
    import_identity("keys/ops", tmp_path / "home")
    site.start_center()
    server = site.serve()
    with (
        RpcClient(server.address, config="keys/ops/libevrpc.ini") as client,
        open_browser(monkeypatch, tmp_path / "home") as browser,
    ):
        browser.get(f"https://{site.center}/")
        line = f"center/test_relay.py:{Stock.fail.__code__.co_firstlineno + 1}"

        def names_line():
            assert client.future("Stock.fail").exception()
            return f"ValueError at {line}." in text_of(browser, "#trouble")

        wait_until(names_line, what=lambda: text_of(browser))
        click(browser, "#trouble li > a[href$='#exceptions']")
        wait_until(lambda: f"\n    Stock.fail ({line})" in text_of(browser))
        assert browser.current_url.startswith(f"https://{site.center}/server?")
        assert HOSTILE in text_of(browser)


def test_the_filter_reaches_the_server(site, monkeypatch):
    site.start_center()
    server = site.serve()
    server.pages.add("/rpcz", lambda request: HttpReply.json(200, {"query": request.head.query}))
    assert '"filter=a%26b%20c"' in site.relayed("ops", server, "rpcz&filter=a%26b+c").text


def test_only_two_pages_of_the_servers_in_the_map_are_read(site):
    site.start_center()
    server = site.serve()
    for page in ("docs", "metrics", "rpcz/../docs", ""):
        assert site.relayed("ops", server, page).status == 404
    assert site.relayed("ops", SimpleNamespace(address=site.center)).status == 404


def test_the_center_lends_nobody_its_certificate_or_its_token(site):
    keygen("token token --bare bare")
    site.start_center(tls_client_cert="optional", token_file="token")
    bearer = {"Authorization": f"Bearer {Path('bare').read_text().strip()}"}
    server = RpcServer(f"{HOST}:0", config="keys/stock/libevrpc.ini", token_file="token")
    server.add_object(Stock())
    with server:
        wait_until(lambda: server.address in get("ops", site.center, "/targets", **bearer).text)
        assert site.relayed("", server, **bearer).location == f"//{server.address}/rpcz"
        reply = site.relayed("ops", server, **bearer)
        assert (reply.status, "needs a token" in reply.text) == (502, True)


def test_a_server_with_a_certificate_for_its_host_is_read_directly(site):
    authority = certificates.read_authority(
        Path("keys/authority/ca.key"), Path("keys/authority/ca.pem")
    )
    key = certificates.read_key(Path("keys/stock/tls.key"))
    issued = authority.issue(key, "stock", ["stock", HOST], serves=True)
    Path("keys/stock/tls.pem").write_bytes(certificates.pem_of_certificate(issued))
    site.start_center()
    server = site.serve()
    reply = site.relayed("ops", server, "rpcz&filter=a")
    assert (reply.status, reply.location) == (307, f"//{server.address}/rpcz?filter=a")


def test_bad_answers_are_a_502(site):
    site.start_center()
    server = site.serve()
    server.pages.add("/rpcz", lambda _: answer)
    for answer, cause in (  # noqa: B007 - the page reads it
        (HttpReply(302, b"", (("Location", "/status"),)), "status 302"),
        (HttpReply.json(200, {"a": "x" * relay.LIMITS.body_bytes_max}), "more than"),
    ):
        reply = site.relayed("ops", server)
        assert (reply.status, cause in reply.text) == (502, True), reply.text


def test_a_frozen_server_delays_no_other_page(site, monkeypatch):
    monkeypatch.setattr(page_maker, "RELAYS_MAX", 1)
    site.start_center()
    server = site.serve()
    asked, free = threading.Event(), threading.Event()

    def fetch(*_):
        asked.set()
        free.wait(2 * WAIT_S)
        return b"{}"

    monkeypatch.setattr(relay, "_fetch", fetch)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(site.relayed, "ops", server)
        try:
            assert asked.wait(WAIT_S)
            assert get("ops", site.center, "/cluster").status == 200
            assert site.relayed("ops", server, "status").status == 503
        finally:
            free.set()
        assert waiting.result().status == 200
    wait_until(lambda: site.relayed("ops", server, "status").status == 200)


def test_a_silent_or_foreign_server_is_a_502(site, monkeypatch):
    monkeypatch.setattr(relay, "TIMEOUT_S", 0.5)
    keygen("cluster other --centers gate")
    keygen("identity other/stock --serves Stock")
    files = {"tls_ca_file": "ca.pem", "tls_cert_file": "tls.pem", "tls_key_file": "tls.key"}
    settings = CenterSettings(**{name: f"keys/center-1/{each}" for name, each in files.items()})
    center = relay.Relay(settings, lambda: SimpleNamespace(has_server=bool, tags_of=lambda _: ()))

    def read(address):
        head = SimpleNamespace(query=f"address={address}&page=rpcz", headers={})
        reply = center.page(HttpRequest(head, b"", _certified_names_=("ops",)))
        assert reply.status == 502
        return reply.body.decode()

    with socket.create_server((HOST, 0)) as silent:
        assert "no answer in time" in read(f"{HOST}:{silent.getsockname()[1]}")
    with RpcServer(f"{HOST}:0", config="other/stock/libevrpc.ini", registry="") as foreign:
        assert "certificate verify failed" in read(foreign.address)


def test_the_page_of_another_identity_at_a_server_s_address_is_not_shown(site):
    keygen("identity keys/orders --serves Orders")
    site.start_center()
    with RpcServer(f"{HOST}:0", config="keys/orders/libevrpc.ini", drain_s=0, registry="") as other:
        stock = RpcServer(f"{HOST}:0", config="keys/stock/libevrpc.ini", advertise=other.address)
        stock.add_object(Stock())
        site.stack.enter_context(stock)
        wait_until(lambda: other.address in get("ops", site.center, "/targets").text)
        reply = site.relayed("ops", other)
    assert (reply.status, "not valid for 'stock'" in reply.text) == (502, True), reply.text
