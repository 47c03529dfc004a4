"""What the options of channels and servers do."""

import queue
import socket
import threading

import grpc
import pytest
from h2 import events

import libevrpc.grpc
from libevrpc import ConfigError
from unit_test.grpcio.differential.oracle import connect, outcome, same, serving
from unit_test.support.grpcio_servers import handler
from unit_test.support.http2 import EMPTY, Peer
from unit_test.support.net import dead_address
from unit_test.support.proxy import connect_proxy
from unit_test.support.rpc import WAIT_S

pytestmark = pytest.mark.live

ECHO = handler("unary_unary", lambda request, _: request)
TOKEN = (("token", "x" * 1200),)
LIMITS = [
    [("grpc.max_send_message_length", 2)],
    [("grpc.max_send_message_length", 3)],
    [("grpc.max_receive_message_length", 2)],
    [("grpc.max_receive_message_length", 3)],
    [("grpc.max_receive_message_length", -1)],
    [("grpc.max_receive_message_length", 2), ("grpc.max_receive_message_length", 3)],
    [("grpc.max_metadata_size", -1)],
    [("grpc.absolute_max_metadata_size", -1)],
    [("grpc.absolute_max_metadata_size", 2**31 - 1)],
    [("grpc.default_compression_algorithm", 2)],
    [("grpc.default_compression_algorithm", 7)],
    [("grpc.keepalive_time_ms", 2**31 - 1)],
    [("unknown", 1)],
]


def with_trailers(request, context):
    context.set_trailing_metadata(TOKEN)
    return request


def test_limits_of_a_channel():
    def program(library, address):
        seen = {}
        for options in LIMITS:
            with connect(library, address, options) as channel:
                seen[str(options)] = outcome(channel, b"abc")
        return seen

    with serving(grpc, M=handler("unary_unary", with_trailers)) as site:
        assert set(same(program, site.address).values()) == {b"abc", "RESOURCE_EXHAUSTED"}


@pytest.mark.slow
def test_limits_of_a_server():
    def program(library):
        seen = {}
        for options in LIMITS:
            with serving(library, arguments={"options": options}, M=ECHO) as site:
                seen[str(options)] = outcome(site.channel, b"abc", metadata=TOKEN)
        return seen

    assert set(same(program).values()) == {b"abc", "RESOURCE_EXHAUSTED"}


# -- the life of a connection at a server ---------------------------------------------------------


def waiting_handler(ends, limit_s):
    """Return a handler that puts whether its call ended within `limit_s`."""

    def wait(_, context):
        context.add_callback((ended := threading.Event()).set)
        ends.put(ended.wait(limit_s))
        return b""

    return handler("unary_unary", wait)


KEEPALIVE = [
    ("grpc.keepalive_time_ms", 200),
    ("grpc.keepalive_timeout_ms", 500),
    ("grpc.http2.ping_timeout_ms", 500),
    ("grpc.http2.max_pings_without_data", 0),
]


@pytest.mark.slow
def test_keepalive_cancels_the_calls_of_a_silent_client():
    def program(library):
        method = waiting_handler(ends := queue.SimpleQueue(), WAIT_S)
        with serving(library, arguments={"options": KEEPALIVE}, M=method) as site:
            host, port = site.address.split(":")
            with socket.create_connection((host, port), WAIT_S) as sock:
                peer = Peer(sock)
                peer.until(events.SettingsAcknowledged)
                peer.call(EMPTY, {":path": "/t.T/M", "te": "trailers"})
                sock.sendall(peer.data_to_send())
                return ends.get()

    assert same(program)


@pytest.mark.slow
def test_keepalive_keeps_a_client_that_answers():
    def program(library):
        method = waiting_handler(ends := queue.SimpleQueue(), 1.5)
        with serving(library, arguments={"options": KEEPALIVE}, M=method) as site:
            return outcome(site.channel), ends.get()

    assert same(program) == (b"", False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("grace_ms", "handler_s", "expected"),
    [(None, 1.0, (b"", False)), (60_000, 1.0, (b"", False)), (200, WAIT_S, ("UNAVAILABLE", True))],
)
def test_a_call_outlasts_the_age_of_its_connection_only_by_the_grace(grace_ms, handler_s, expected):
    options = [("grpc.max_connection_age_ms", 300)]
    options += [("grpc.max_connection_age_grace_ms", grace_ms)] if grace_ms else []

    def program(library):
        method = waiting_handler(ends := queue.SimpleQueue(), handler_s)
        with serving(library, arguments={"options": options}, M=method, N=ECHO) as site:
            seen = outcome(site.channel), ends.get()
            assert outcome(site.channel, b"next", "/t.T/N") == b"next"
            return seen

    assert same(program) == expected


# -- proxies --------------------------------------------------------------------------------------


@pytest.fixture
def proxied(monkeypatch):
    """Yield a server, and a proxy that takes every name for that server."""
    for name in ("grpc_proxy", "https_proxy", "http_proxy", "no_grpc_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
    with serving(grpc, M=ECHO) as site, connect_proxy(site.address) as proxy:
        yield site, proxy


def through(library, proxy, target, options, **config):
    """Make a call; return its outcome, and what the proxy was asked for."""
    proxy.requests.clear()
    with connect(library, target, options, **config) as channel:
        return outcome(channel, b"abc"), proxy.requests[:1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "user", "config", "asked"),
    [
        ("shop.invalid:50051", "", {}, ("shop.invalid:50051", None)),
        ("dns:///shop.invalid", "", {}, ("shop.invalid:443", None)),
        ("[::1]:1", "", {}, ("[::1]:1", None)),
        ("shop.invalid:1", "ada:pass@", {}, ("shop.invalid:1", "Basic YWRhOnBhc3M=")),
        ("shop.invalid:1", "u:p[w@", {}, ("shop.invalid:1", "Basic dTpwW3c=")),
        ("s" * 60 + ":50051", "", {}, ("s" * 60 + ":50051", None)),
        ("shop.invalid:1", "a:b%40c@", {}, ("shop.invalid:1", "Basic YTpiQGM=")),
        ("shop.invalid:1", "", {"loadBalancingPolicy": "round_robin"}, ("shop.invalid:1", None)),
    ],
)
def test_the_proxy_resolves_the_name(proxied, target, user, config, asked):
    _, proxy = proxied
    options = [("grpc.http_proxy", f"http://{user}{proxy.address}")]
    assert same(through, proxy, target, options, **config) == (b"abc", [asked])


@pytest.mark.parametrize(
    ("url", "more", "variables", "is_used"),
    [
        ("http://{}", [("grpc.enable_http_proxy", 0)], {}, False),
        ("https://{}", [], {}, False),
        ("", [], {}, False),
        ("http://{}", [], {"no_proxy": "a.invalid, 127.0.0.1"}, False),
        ("http://{}", [], {"no_proxy": "127.0.0.0/8"}, False),
        ("http://{}", [], {"no_proxy": "127.0.0.2,10.0.0.0/8,"}, True),
        ("http://{}", [], {"no_proxy": "127.0.0.1", "no_grpc_proxy": "a.invalid"}, True),
    ],
)
def test_when_the_proxy_is_used(proxied, monkeypatch, url, more, variables, is_used):
    site, proxy = proxied
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    options = [("grpc.http_proxy", url.format(proxy.address)), *more]
    response, asked = same(through, proxy, site.address, options)
    assert (response, bool(asked)) == (b"abc", is_used)


@pytest.mark.parametrize(
    ("entry", "is_used"), [("localhost", False), (".LocalHost", False), ("host", True)]
)
def test_no_proxy_names_whole_labels(proxied, monkeypatch, entry, is_used):
    site, proxy = proxied
    monkeypatch.setenv("no_proxy", entry)
    options = [("grpc.http_proxy", f"http://{proxy.address}")]
    target = site.address.replace("127.0.0.1", "localhost")
    assert bool(through(libevrpc.grpc, proxy, target, options)[1]) == is_used


def test_local_credentials_pass_no_proxy_on_another_machine():
    options = [("grpc.http_proxy", "http://proxy.example.com:3128")]
    with pytest.raises(ConfigError, match="no proxy on another machine"):
        libevrpc.grpc.secure_channel("localhost:1", grpc.local_channel_credentials(), options)


@pytest.mark.parametrize("answer", [b"HTTP/1.1 407 Who\r\n\r\n", b"SSH-2.0\r\n", b""])
def test_a_proxy_that_refuses(proxied, answer):
    site, proxy = proxied
    proxy.refusal = answer
    options = [("grpc.http_proxy", f"http://{proxy.address}")]
    assert same(through, proxy, site.address, options)[0] == "UNAVAILABLE"


def test_a_proxy_that_is_down_is_not_skipped(proxied):
    site, proxy = proxied
    options = [("grpc.http_proxy", f"http://{dead_address()}")]
    assert same(through, proxy, site.address, options)[0] == "UNAVAILABLE"
