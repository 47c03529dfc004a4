"""Server-sent events on their connection, and the origins that may read them."""

import functools
import http.client
import http.server
import queue
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass

import pytest
from h2 import events
from launch.process import HOST, ROOT

import libevrpc
from libevrpc import ConfigError, HttpReply, RpcServer, testing
from unit_test.protocols.http.http_peer import JSON, HttpPeer, post
from unit_test.support.http2 import Peer
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live
ORIGIN = "https://app.example.com"
HEADERS = {"content-type": "application/json", "accept": "*/*"}
EVENTS = f"{JSON}Accept: text/event-stream\r\n"
PART = "x" * 2**16


@dataclass
class Match:
    text: str
    similarity: float


@libevrpc.service
class Embeddings:
    def __init__(self):
        self.turns = queue.SimpleQueue()
        self.closed = threading.Event()
        self.sent = 0

    def compare(self, query: str, texts: list[str]) -> Iterator[Match]:
        """Yield a match for each turn that the test gives."""
        for text in texts:
            self.turns.get()
            yield Match(text, 0.5)

    def flood(self, count: int) -> Iterator[str]:
        try:
            for self.sent in range(count):
                yield PART
        finally:
            self.closed.set()

    def count(self, items: Iterator[int]) -> int:
        return len(list(items))

    def one(self) -> int:
        return 1


@contextmanager
def serving(**settings):
    with testing.serve(service := Embeddings(), **settings) as served:
        with closing(HttpPeer(served.address)) as peer:
            yield service, served, peer
        service.turns.put(None)


def read_until(peer, text):
    while text not in peer.data:
        peer._more()  # noqa: SLF001


def test_the_head_and_each_event_leave_at_once_and_quiet_streams_get_comments():
    with serving(ping_interval_s=0.1) as (service, _, peer):
        peer.post("/Embeddings/compare", '{"query": "", "texts": ["a", "b"]}', EVENTS)
        peer.post("/Embeddings/one", "{}")  # It is answered after the stream.
        read_until(peer, b"\r\n:\n\n\r\n")
        assert b"Content-Type: text/event-stream\r\n" in peer.data
        assert b"Content-Length" not in peer.data
        service.turns.put(None)
        read_until(peer, b'data: {"text":"a","similarity":0.5}\n\n')
        service.turns.put(None)
        read_until(peer, b"\r\n0\r\n\r\n")
        peer.data = peer.data.partition(b"\r\n0\r\n\r\n")[2]
        assert peer.answer().body == b"1"


def test_a_proxy_of_http_1_0_gets_no_chunks():
    with serving() as (_, _, peer):
        peer.send(post("/Embeddings/flood", "[1]", EVENTS).replace(b"HTTP/1.1", b"HTTP/1.0"))
        head, _, body = peer.to_end().partition(b"\r\n\r\n")
    assert b"chunked" not in head
    assert body.decode() == f'data: "{PART}"\n\nevent: status\ndata: {{"code":"OK"}}\n\n'


@pytest.mark.virtual
@pytest.mark.parametrize("version", ["1.1", "2", "2, reset"])
def test_a_reader_that_stops_holds_the_handler_and_one_that_leaves_cancels_it(world, version):
    with serving() as (service, served, peer):
        if version == "1.1":
            peer.post("/Embeddings/flood", "[2000]", EVENTS)
        else:
            (link := Peer(peer.sock)).begin("POST", "/Embeddings/flood", HEADERS, b"[2000]")
            link.until(events.DataReceived)
        world.advance(1)
        assert 0 < service.sent < 1000
        assert not service.closed.is_set()  # A full buffer must not have ended the call.
        if version == "2, reset":
            link.reset_stream(1)
            peer.send(link.data_to_send())
        else:
            peer.close()
        assert service.closed.wait(WAIT_S)
        wait_until(lambda: served.server.statistics().cancelled == 1)


@pytest.mark.slow
def test_a_slow_reader_gets_every_event():
    with (
        serving() as (service, served, _),
        closing(http.client.HTTPConnection(served.address)) as link,
    ):
        link.request("POST", "/Embeddings/flood", "[400]", HEADERS)
        wait_until(lambda: service.sent > 20)
        assert link.getresponse().read().count(b"data: ") == 401


def test_a_stop_cuts_a_stream_off_with_a_status():
    with serving() as (service, served, peer):
        peer.post("/Embeddings/compare", '["", ["a"]]', EVENTS)
        read_until(peer, b"\r\n\r\n")
        (stop := threading.Thread(target=served.server.stop)).start()
        assert b'event: status\ndata: {"code":"UNAVAILABLE"' in peer.to_end()
        service.turns.put(None)
        stop.join(WAIT_S)


def test_content_type_token_and_access_are_checked_as_for_any_call(tmp_path):
    (tmp_path / "tokens").write_text(f"# name: reader\n{'a' * 32}\n{'b' * 32}\n")
    (tmp_path / "tokens").chmod(0o600)
    reader, guest = (f"Authorization: Bearer {each * 32}\r\n" for each in "ab")
    with serving(token_file=str(tmp_path / "tokens"), allow="*=reader") as (service, served, _):
        for method, headers, status in [
            ("flood", EVENTS, 401),
            ("flood", EVENTS + guest, 403),
            ("flood", "Content-Type: text/plain\r\n" + reader, 415),
            ("count", EVENTS + reader, 400),
        ]:
            with closing(HttpPeer(served.address)) as peer:
                assert peer.ask(f"/Embeddings/{method}", "[1]", headers).status == status
        with closing(HttpPeer(served.address)) as peer:
            assert peer.get("/Embeddings/flood", reader).status == 405
        assert not service.closed.is_set()


@pytest.mark.parametrize(
    ("accepted", "status"),
    [("Text/Event-Stream", 200), ("a/b, text/*;q=0.1", 200), ("application/json", 400), ("", 400)],
)
def test_only_a_caller_that_accepts_events_gets_them(accepted, status):
    headers = {"content-type": "application/json"} | ({"accept": accepted} if accepted else {})
    with serving() as (_, served, _), closing(http.client.HTTPConnection(served.address)) as link:
        link.request("POST", "/Embeddings/flood", "[0]", headers)
        reply = link.getresponse()
        assert reply.status == status
        assert (b"Accept: text/event-stream" in reply.read()) is (status == 400)


# -- origins ----------------------------------------------------------------------------------


def cors_headers(answer):
    return {name[15:]: each for name, each in answer.headers.items() if "access-control" in name}


def preflight(peer, path, origin):
    asked = "Access-Control-Request-Method: POST\r\nAccess-Control-Request-Headers: authorization"
    return peer.get(path, f"Origin: {origin}\r\n{asked}\r\n", "OPTIONS")


def test_no_origin_is_admitted_by_default_and_the_log_names_the_setting(caplog):
    with serving() as (_, _, peer), caplog.at_level("INFO", "libevrpc"):
        for _ in range(2):
            assert not cors_headers(preflight(peer, "/Embeddings/one", ORIGIN))
        assert caplog.text.count(f"cors_origins does not admit a page origin={ORIGIN}") == 1
        answer = peer.ask("/Embeddings/one", "{}", f"{JSON}Origin: {ORIGIN}\r\n")
        assert (cors_headers(answer), "vary" in answer.headers) == ({}, False)


def test_a_named_origin_reads_results_and_errors_and_learns_nothing_without_a_token(tmp_path):
    (tmp_path / "tokens").write_text("a" * 32)
    (tmp_path / "tokens").chmod(0o600)
    settings = {
        "cors_origins": "HTTPS://App.example.com:443/",
        "token_file": str(tmp_path / "tokens"),
    }
    with serving(**settings) as (_, served, peer):
        served_path, missing = (
            preflight(peer, each, ORIGIN) for each in ("/Embeddings/one", "/A/b")
        )
        assert (served_path.status, served_path.headers) == (204, missing.headers)
        allowed = cors_headers(served_path)
        assert (allowed["allow-origin"], allowed["allow-headers"]) == (ORIGIN, "authorization")
        assert "allow-credentials" not in allowed
        for other in (ORIGIN + ".example.org", ORIGIN + ":8443", "http://app.example.com", "null"):
            assert not cors_headers(preflight(peer, "/Embeddings/one", other))
            assert not cors_headers(peer.get("/health", f"Origin: {other}\r\n"))
        own = HttpReply(200, b"", (("access-control-allow-origin", "*"),))
        served.server.pages.add("/own", lambda _: own, public=True)
        assert cors_headers(peer.get("/own", f"Origin: {ORIGIN}\r\n")) == {"allow-origin": "*"}
        refused = peer.ask("/Embeddings/one", "{}", f"{JSON}Origin: {ORIGIN}\r\n")
        assert (refused.status, cors_headers(refused)["allow-origin"]) == (401, ORIGIN)
        with closing(HttpPeer(served.address)) as second:
            headers = HEADERS | {"origin": ORIGIN, "authorization": "Bearer " + "a" * 32}
            (link := Peer(second.sock)).begin("POST", "/Embeddings/flood", headers, b"[0]")
            assert link.answer()[1]["access-control-allow-origin"] == ORIGIN


@pytest.mark.parametrize(
    "origin", ["*", "null", "example.com", ORIGIN + "/app", "https://*.example.com"]
)
def test_only_an_origin_can_be_named(origin):
    with pytest.raises(ConfigError, match="is no origin"):
        RpcServer(cors_origins=origin)


class QuietFiles(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


@pytest.mark.slow
def test_in_a_browser_only_the_page_of_a_named_origin_reads_a_stream(browser):
    def submit(port):
        browser.get(f"http://{HOST}:{port}/index.html")
        browser.execute_script("form.server.value = arguments[0]", f"http://{served.address}")
        browser.find_element("tag name", "button").click()

    def shown(tag):
        return [each.text for each in browser.find_elements("tag name", tag)]

    files = functools.partial(QuietFiles, directory=ROOT / "samples" / "embeddings")
    with (
        http.server.ThreadingHTTPServer((HOST, 0), files) as named,
        http.server.ThreadingHTTPServer((HOST, 0), files) as other,
    ):
        for each in (named, other):
            threading.Thread(target=each.serve_forever, args=[0.05]).start()
        try:
            with serving(cors_origins=f"http://{HOST}:{named.server_port}") as (service, served, _):
                submit(other.server_port)
                wait_until(lambda: shown("output")[0].startswith("failed"))
                assert served.server.statistics().calls == 0
                submit(named.server_port)
                service.turns.put(None)
                wait_until(lambda: shown("li") == ["0.5 Refunds take five days."])
                service.turns.put(None)
                service.turns.put(None)
                wait_until(lambda: shown("output") == ["done"])
                submit(named.server_port)
                wait_until(lambda: served.server.statistics().in_flight)
                browser.execute_script("stop()")
                wait_until(lambda: served.server.statistics().cancelled == 1)
        finally:
            browser.quit()  # Its spare connections would keep threads of the two servers.
            for each in (named, other):
                each.shutdown()
