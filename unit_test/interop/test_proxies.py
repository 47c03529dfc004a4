"""Behind nginx and HAProxy, as docs/howto/proxies.md configures them, no good call fails."""

import http.client
import json
import re
import secrets
import ssl
import sys
import threading
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import grpc
import pytest
import trustme
from google.protobuf.wrappers_pb2 import BytesValue
from launch import proxies
from launch.process import HOST, ROOT, Process, free_ports

from unit_test.protocols.grpc.conftest import no_leak as no_leak
from unit_test.support.rpc import WAIT_S, wait_until
from unit_test.support.services import require
from unit_test.support.streams import BLOCK, message

pytestmark = [pytest.mark.live, pytest.mark.slow]

NAME = "rpc.example"
PORTS_OF_THE_PAGE = (8080, 9001, 9002, 9003)
BODY_BYTES_MAX = 4 * len(BLOCK)
TOKEN = secrets.token_urlsafe(24)
CODEC = BytesValue.SerializeToString, BytesValue.FromString
ROUNDS = 20
START_PAUSE_S = 0.05
"""Pause between the rounds of a load while a server starts. There is none while a server ends."""
LOST_STATUS = "CANCELLED"
"""HAProxy 2.6 drops a response if RST_STREAM(NO_ERROR) follows while it still sends the request,
against RFC 9113, 8.1. It does the same in front of grpcio's server."""


class Site:
    """A proxy and its three servers. With HAProxy, both links have TLS."""

    def __init__(self, stack: ExitStack, folder: Path, kind: str) -> None:
        self._stack, self._folder, self.is_haproxy = stack, folder, kind == "haproxy"
        self.issuer = trustme.CA()
        self.issuer.cert_pem.write_to_path(folder / "ca.pem")
        pem = self.issuer.issue_cert(NAME, HOST).private_key_and_cert_chain_pem.bytes()
        for name, data in (("proxy.pem", pem), ("token", TOKEN.encode())):
            (folder / name).touch(0o600)
            (folder / name).write_bytes(data)
        self.port, *self._ports = ports = free_ports(len(PORTS_OF_THE_PAGE), HOST)
        self.servers = [self._server(port).start() for port in self._ports]
        for server in self.servers:
            server.first_line()
        launch = proxies.haproxy if self.is_haproxy else proxies.nginx
        self.proxy = launch(folder, configuration(kind, folder, ports))
        stack.callback(self.proxy.kill)
        self.proxy.start()
        wait_until(lambda: proxies.is_listening(HOST, self.port), what=self.proxy.log_tail)

    def _server(self, port: int) -> Process:
        settings = {"token_file": str(self._folder / "token"), "body_bytes_max": BODY_BYTES_MAX}
        if self.is_haproxy:
            settings["tls_cert_file"] = str(self._folder / "proxy.pem")
        program = str(Path(__file__).with_name("proxied_process.py"))
        words = [sys.executable, program, f"{HOST}:{port}", json.dumps(settings)]
        server = Process(words, self._folder / f"server-{port}.log")
        self._stack.callback(server.kill)
        return server

    def logs(self) -> str:
        return "\n".join(each.log_tail() for each in (self.proxy, *self.servers))

    def channel(self) -> grpc.Channel:
        """Return a channel that repeats no call, so that each failure shows."""
        target = f"ipv4:{HOST}:{self.port}"
        options = [("grpc.enable_http_proxy", 0), ("grpc.enable_retries", 0)]
        if not self.is_haproxy:
            return grpc.insecure_channel(target, options)
        trust = grpc.ssl_channel_credentials(self.issuer.cert_pem.bytes())
        return grpc.secure_channel(target, trust, options)

    def browser(self) -> closing[http.client.HTTPSConnection]:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.issuer.configure_trust(context)
        return closing(
            http.client.HTTPSConnection(HOST, self.port, timeout=WAIT_S, context=context)
        )


def configuration(kind: str, folder: Path, ports: list[int]) -> str:
    """Return a block of the page, with addresses and files of this test."""
    page = (ROOT / "docs/howto/proxies.md").read_text()
    (text,) = re.findall(rf"^```{kind}\n(.*?)^```$", page, re.DOTALL | re.MULTILINE)
    own = dict(zip(PORTS_OF_THE_PAGE, ports, strict=True))
    text = re.sub(r"\d+\.\d+\.\d+\.\d+:(\d+)", lambda found: f"{HOST}:{own[int(found[1])]}", text)
    return text.replace("/etc/rpc", str(folder))


@pytest.fixture(scope="module", params=["haproxy", "nginx"])
def site_kept(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    kind = request.param
    require("" if {"nginx": proxies.NGINX, "haproxy": proxies.HAPROXY}[kind] else kind)
    with ExitStack() as stack:
        yield Site(stack, tmp_path_factory.mktemp(kind), kind)


@pytest.fixture
def site(site_kept: Site) -> Iterator[Site]:
    yield site_kept
    sys.stdout.write(site_kept.logs())  # pytest shows it if the test has failed


class Caller:
    """Makes calls by grpcio and checks their outcomes. Thread-safe.

    Attributes:
        answered: for each short unary call, the server's process and the proxy's connection.
        refusals: the names of the codes that refused calls have had.
    """

    def __init__(self, channel: grpc.Channel) -> None:
        self._channel = channel
        self.refusals: set[str] = set()
        self.answered: list[tuple[int, str]] = []

    def _call(self, kind: str, method: str, request: object, token: str = TOKEN) -> grpc.Call:
        stub = getattr(self._channel, kind)(f"/kinds.Kinds/{method}", *CODEC)
        start = stub.future if kind.endswith("unary") else stub
        return start(request, WAIT_S, [("authorization", f"Bearer {token}")])

    def unary(self) -> None:
        call = self._call("unary_unary", "One", message(b"a"))
        assert call.result().value == b"a"
        told = dict(call.trailing_metadata())
        self.answered.append((int(told["pid"]), told["peer"]))

    def good(self) -> None:
        self.unary()
        values = [message(each) for each in (b"a", BLOCK * 2, b"")]
        assert self._call("unary_unary", "One", values[1]).result() == values[1]
        words = self._call("unary_stream", "Down", message(b"a b"))
        assert [each.value for each in words] == [b"a", b"b"]
        assert self._call("stream_unary", "Up", iter(values)).result().value == b"131073"
        assert list(self._call("stream_stream", "Both", iter(values))) == values

    def refused(self) -> None:
        """Make calls that are refused, with short and long bodies, and a good one after each."""
        for method, value, token, code in (
            ("Missing", BLOCK * 3, TOKEN, "UNIMPLEMENTED"),
            ("Missing", b"", TOKEN, "UNIMPLEMENTED"),
            ("One", BLOCK * 5, TOKEN, "RESOURCE_EXHAUSTED"),
            ("One", BLOCK, "wrong", "UNAUTHENTICATED"),
            ("One", b"", "wrong", "UNAUTHENTICATED"),
        ):
            call = self._call("unary_unary", method, message(value), token)
            assert call.code().name in (code, LOST_STATUS), call.details()
            self.refusals.add(call.code().name)
            self.unary()


def ask(
    link: http.client.HTTPConnection,
    method: str,
    path: str,
    value: object = None,
    token: str = TOKEN,
) -> tuple[int, bytes]:
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    link.request(method, path, None if value is None else json.dumps(value), headers)
    answer = link.getresponse()
    return answer.status, answer.read()


def call_by_json(link: http.client.HTTPConnection, value: bytes = b"a") -> None:
    text = b64encode(value).decode()
    assert ask(link, "POST", "/kinds.Kinds/One", text) == (200, json.dumps(text).encode())


@contextmanager
def repeated(*loads: Callable[[], object]) -> Iterator[Callable[[Callable[[], object]], None]]:
    """Repeat each load on a thread; give a `wait_until` that ends with the first failure."""
    ended = threading.Event()

    def repeat(load: Callable[[], object]) -> None:
        try:
            while not ended.is_set():
                load()
        finally:
            ended.set()

    with ThreadPoolExecutor(len(loads)) as pool:
        runs = [pool.submit(repeat, load) for load in loads]
        try:
            yield lambda holds: wait_until(lambda: ended.is_set() or holds())
        finally:
            ended.set()
    for run in runs:
        run.result()


def test_refused_calls_harm_no_good_one(site: Site) -> None:
    with site.channel() as channel:
        caller = Caller(channel)
        for _ in range(ROUNDS):
            caller.unary()
        assert {pid for pid, _ in caller.answered} == {each.pid for each in site.servers}
        assert len(set(caller.answered)) <= ROUNDS / 2, "the proxy keeps no connections"
        with repeated(caller.good, caller.good):
            for _ in range(ROUNDS):
                caller.refused()
    codes = {"UNIMPLEMENTED", "UNAUTHENTICATED", "RESOURCE_EXHAUSTED"}
    if site.is_haproxy:  # too long a message is always refused while it is being sent
        assert caller.refusals >= codes - {"RESOURCE_EXHAUSTED"}
    else:
        assert caller.refusals == codes


def test_a_rolling_restart_loses_no_call(site: Site) -> None:
    with site.channel() as channel, site.browser() as link:
        caller = Caller(channel)
        loads = [caller.good, caller.unary, caller.refused]
        if site.is_haproxy:
            loads.append(lambda: call_by_json(link))

        def has_answered(server: Process) -> Callable[[], bool]:
            return lambda: any(pid == server.pid for pid, _ in caller.answered)

        all_started = threading.Event()
        all_started.set()

        def paced(load: Callable[[], object]) -> Callable[[], object]:
            return lambda: (load(), all_started.wait(START_PAUSE_S))

        with repeated(*map(paced, loads)) as wait:
            for server in site.servers:
                wait(has_answered(server))
                server.ask_to_end()
                assert server.wait() == 0
                all_started.clear()
                server.start().first_line()
                all_started.set()
                wait(has_answered(server))


@pytest.mark.parametrize("site_kept", ["haproxy"], indirect=True)
def test_pages_and_json_calls_pass_haproxy(site: Site) -> None:
    with site.browser() as link:
        assert ask(link, "GET", "/health", token="") == (200, b"ok")
        assert ask(link, "HEAD", "/health") == (200, b"")
        assert ask(link, "GET", "/status", token="wrong")[0] == 401
        assert ask(link, "GET", "/nothing")[0] == 404
        # These have no body: HAProxy closes the connection if an answer overtakes its request.
        assert ask(link, "POST", "/kinds.Kinds/Missing")[0] == 404
        assert ask(link, "POST", "/kinds.Kinds/One", token="wrong")[0] == 401
        call_by_json(link)
        call_by_json(link, BLOCK * 2)
        status, connections = ask(link, "GET", "/connections")
        assert (status, b"grpc" in connections) == (200, True), "HAProxy does not use HTTP/2"
