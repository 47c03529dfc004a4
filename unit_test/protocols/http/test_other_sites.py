"""Pages of other sites cannot use a port that only loopback protects, nor callers evade a proxy."""

import contextlib
import socket
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection

import pytest
from h2 import events

import libevrpc.grpc
from libevrpc import HttpReply, RpcServer, current_controller, testing
from libevrpc.protocols.http.messages import HttpHead
from libevrpc.protocols.http.other_sites import foreign_site
from libevrpc.protocols.http2.frames import ErrorCode
from libevrpc.server.pages import MethodPage
from libevrpc.server.probe_port import ProbePort
from unit_test.support.http2 import Peer
from unit_test.support.rpc import WAIT_S

JSON = {"content-type": "application/json"}
FOREIGN = {"host": "site.example.com:80"}
REBOUND = FOREIGN | {"origin": "http://site.example.com:80"}


class Mail:
    def whose(self):
        return dict(current_controller().metadata)


def ask(address, path, headers, body=None):
    with contextlib.closing(HTTPConnection(address, timeout=WAIT_S)) as connection:
        connection.request("GET" if body is None else "POST", path, body, JSON | headers)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()


def http2_peer(address):
    host, _, port = address.rpartition(":")
    return contextlib.closing(Peer(socket.create_connection((host, int(port)), WAIT_S)))


@pytest.mark.parametrize(
    ("method", "path", "headers", "is_refused"),
    [
        *(
            ("GET", "/rpcz", {"host": host}, False)
            for host in ("", "127.0.0.1:1", "[::1]:1", "[::1]", "LocalHost:1", "a.localhost", "own")
        ),
        *(
            ("GET", "/rpcz", {"host": host}, True)
            for host in ("site", "localhost.example", "127.0.0.1.example:1", "alocalhost")
        ),
        ("POST", "/A/b", FOREIGN, False),
        ("POST", "/A/b", REBOUND, True),
        ("POST", "/A/b", {"host": "localhost:1", "origin": "http://localhost:1"}, False),
        ("POST", "/A/b", {"host": "localhost:1", "origin": "http://localhost:2"}, True),
        ("POST", "/A/b", {"host": "localhost:1", "origin": "null"}, True),
        ("GET", "/health", FOREIGN, False),
        ("GET", "/health", FOREIGN | {"user-agent": "Mozilla/5.0"}, True),
        ("GET", "/a", {"sec-fetch-site": "cross-site", "sec-fetch-dest": "image"}, True),
        ("GET", "/a", {"sec-fetch-site": "cross-site", "sec-fetch-dest": "document"}, False),
        ("GET", "/a", {"sec-fetch-site": "same-origin", "sec-fetch-dest": "empty"}, False),
    ],
)
def test_the_requests_of_other_sites_are_recognized(method, path, headers, is_refused):
    head = HttpHead(method, path, "", "1.1", headers, False)
    assert bool(foreign_site(head, ["own"])) is is_refused


@pytest.mark.live
def test_a_server_refuses_them_over_both_versions_and_names_the_remedy():
    with testing.serve(Mail()) as served, http2_peer(address := served.address) as peer:
        served.server.pages.add("/form", {"POST": lambda _: HttpReply(200)})
        assert ask(address, "/form", {"origin": "http://site.example.com"}, b"a=1")[0] == 403
        assert ask(address, "/Mail/whose", REBOUND, b"{}")[0] == 403
        assert ask(address, "/Mail/whose", FOREIGN, b"{}")[0] == 200
        status, text = ask(address, "/status", FOREIGN)
        assert (status, "site.example.com" in text, "cors_origins" in text) == (403, True, True)
        peer.begin("GET", "/status", {":authority": "site.example.com"})
        assert peer.answer()[0] == 403
        grpc = {":authority": "site.example.com", ":path": "/Mail/whose"}
        peer.call(b"\0\0\0\0\2{}", grpc | {"content-type": "application/grpc+json"})
        assert peer.status() is None


@pytest.mark.live
@pytest.mark.parametrize("remedy", ["cors_origins", "security", "token_file"])
def test_each_remedy_admits_the_host_of_a_proxy(remedy, tmp_path):
    (tokens := tmp_path / "token").touch(0o600)
    tokens.write_text(token := "made-up-0123456789abcdef")
    values = {"cors_origins": "http://site.example.com", "security": "none", "token_file": tokens}
    headers = {"host": "site.example.com", "authorization": f"Bearer {token}"}
    with testing.serve(Mail(), **{remedy: values[remedy]}) as served:
        assert ask(served.address, "/status", headers)[0] == 200
        headers["origin"] = "http://site.example.com"
        assert ask(served.address, "/Mail/whose", headers, b"{}")[0] == 200


@pytest.mark.live
def test_a_probe_port_on_loopback_refuses_them_but_no_health_check():
    sock = socket.create_server(("127.0.0.1", 0))
    address = f"127.0.0.1:{sock.getsockname()[1]}"
    with contextlib.closing(ProbePort(address, [sock.detach()])):
        assert [ask(address, "/health/live", each)[0] for each in (FOREIGN, REBOUND)] == [200, 403]


@pytest.mark.live
@pytest.mark.parametrize("settings", [{}, {"monitor_pages": True}, {"security": "none"}])
def test_a_server_of_grpcios_api_shows_pages_only_on_request(settings):
    server = libevrpc.grpc.server(ThreadPoolExecutor(1), **settings)
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    try:
        pages = "status rpcz connections metrics docs openapi.json debug/services debug/geerpc"
        statuses = {ask(address, f"/{each}", {})[0] for each in pages.split()}
        assert statuses == {200 if "monitor_pages" in settings else 404}
        assert ask(address, "/health", REBOUND)[0] == (200 if "security" in settings else 403)
    finally:
        server.stop(0)


@pytest.mark.live
@pytest.mark.parametrize("path", ["/Mail/whose", "/page"])
def test_no_call_over_http2_has_metadata_by_another_name(path):
    server = RpcServer("127.0.0.1:0", drain_s=0.0)
    server.add_object(Mail())
    page = MethodPage("Mail", "whose", lambda _: [], lambda _, found: HttpReply.json(200, found))
    server.pages.add("/page", {"POST": page})
    with server, http2_peer(server.address) as peer:
        peer.begin("POST", path, JSON, b"{}")
        assert peer.answer()[0] == 200
        peer.begin("POST", path, JSON | {"x-meta-x-user": "root"}, b"{}")
        assert peer.until(events.StreamReset)[-1].error_code == ErrorCode.HTTP_1_1_REQUIRED


@pytest.mark.live
def test_metadata_over_http1_cannot_replace_a_header_of_a_proxy():
    with testing.serve(Mail()) as served:

        def call(headers):
            return ask(served.address, "/Mail/whose", headers, b"{}")

        assert call({"x-meta-x-user": "root", "x-user": "ada"})[0] == 400
        assert call({"x-meta-x-user": "ada", "x-user": "ada"}) == (200, '{"x-user":"ada"}')
        assert call({"x-meta-baggage": "user=root"}) == (200, "{}")
