"""The credentials of channels and calls; where it fits, beside grpcio's own."""

import contextvars
import os
import queue
import ssl
import threading

import grpc
import pytest
import trustme

import libevrpc.grpc as ours
from libevrpc import ConfigError
from unit_test.support.grpcio_channels import (
    BOTH,
    CA,
    CERTIFICATE,
    NAMED,
    ONE,
    fails_with,
    grpcio_server,
    run,
    tls_server,
)
from unit_test.support.grpcio_channels import no_leak as no_leak
from unit_test.support.net import dead_address
from unit_test.support.rpc import WAIT_S
from unit_test.support.streams import Kinds

pytestmark = pytest.mark.live

ROOTS = CA.cert_pem.bytes()
TOKEN = ours.access_token_call_credentials("secret")


@pytest.fixture(params=[grpc, ours], ids=["grpcio", "ours"])
def api(request):
    return request.param


def secure(api, address, credentials):
    make = grpc.secure_channel if api is grpc else ours.channel
    return make(address, credentials, options=NAMED)


def test_certificates_are_checked_both_ways(api):
    mine = CA.issue_cert("client.example.org")
    keys = mine.private_key_pem.bytes(), mine.cert_chain_pems[0].bytes()
    with tls_server(CA) as service:
        with secure(api, service.address, api.ssl_channel_credentials(ROOTS, *keys)) as channel:
            assert channel.unary_unary(ONE)(b"a") == b"a"
        for given in ((ROOTS,), (trustme.CA().cert_pem.bytes(), *keys)):
            channel = secure(api, service.address, api.ssl_channel_credentials(*given))
            with channel, fails_with("UNAVAILABLE"):
                channel.unary_unary(ONE)(b"a")


def test_the_name_is_checked_and_roots_may_come_from_the_environment(monkeypatch, tmp_path):
    CA.cert_pem.write_to_path(path := tmp_path / "roots.pem")
    monkeypatch.setenv("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", str(path))
    with tls_server() as service:
        with secure(ours, service.address, ours.ssl_channel_credentials()) as channel:
            assert channel.unary_unary(ONE)(b"a") == b"a"
        channel = ours.channel(service.address, ours.ssl_channel_credentials())
        with channel, fails_with("UNAVAILABLE", "mismatch"):
            channel.unary_unary(ONE)(b"a")


def test_tls_carries_prpc(rpc_serve, tmp_path):
    CERTIFICATE.private_key_and_cert_chain_pem.write_to_path(path := tmp_path / "server.pem")
    address = rpc_serve(Kinds(), tls_cert_file=str(path)).address
    credentials = ours.composite_channel_credentials(ours.ssl_channel_credentials(ROOTS), TOKEN)
    with ours.channel(address, credentials, options=NAMED, wire="prpc") as channel:
        _, call = channel.unary_unary("/kinds.Kinds/One").with_call(b"")
    assert call.trailing_metadata() == (("authorization", "Bearer secret"),)


def test_all_credentials_of_a_call_are_sent(api):
    contexts, tenant = [], contextvars.ContextVar("tenant")
    tenant.set("blue")

    def plugin(context, callback):
        contexts.append((context.service_url, context.method_name))
        threading.Thread(target=callback, args=([("a", tenant.get())], None)).start()

    asking = api.metadata_call_credentials(plugin, "plugin")
    credentials = api.composite_channel_credentials(api.ssl_channel_credentials(ROOTS), asking)
    own = api.composite_call_credentials(api.access_token_call_credentials("secret"), asking)
    given = {"metadata": [("a", "mine")], "credentials": own}
    with tls_server() as service, secure(api, service.address, credentials) as channel:
        channel.unary_unary(ONE)(b"", **given)
        channel.unary_unary(ONE).future(b"", **given).result()
        assert list(channel.stream_stream(BOTH)(iter([b"a"]), **given)) == [b"a"]
    assert contexts[0] == ("https://server.example.org/bytes.Bytes", "One")
    assert len(service.calls) == 3
    for received in service.calls:
        assert [each.value for each in received if each.key == "a"] == ["mine", "blue", "blue"]
        assert dict(received)["authorization"] == "Bearer secret"


def test_a_plugin_under_asyncio():
    asking = ours.metadata_call_credentials(lambda _, callback: callback([("a", "b")], None))

    async def main(address):
        async with ours.aio.channel(address, ours.local_channel_credentials()) as channel:
            assert await channel.unary_unary(ONE)(b"a", credentials=asking) == b"a"

    with grpcio_server() as service:
        run(main(service.address))
    assert dict(service.calls[0])["a"] == "b"


@pytest.mark.parametrize(
    "plugin",
    [
        lambda context, callback: callback((), OSError("expired")),
        lambda context, callback: callback([("Upper", "a")], None),
        lambda context, callback: 1 / 0,
    ],
)
def test_a_plugin_that_fails_fails_its_call(plugin):
    asking = ours.metadata_call_credentials(plugin)
    with ours.channel(dead_address(), ours.local_channel_credentials()) as channel:
        with fails_with("UNAUTHENTICATED"):
            channel.unary_unary(ONE)(b"", credentials=asking)
        with fails_with("UNAUTHENTICATED"):
            next(channel.stream_stream(BOTH)([], credentials=asking))


def test_a_plugin_that_does_not_answer_holds_no_call():
    callbacks = queue.SimpleQueue()
    silent = ours.metadata_call_credentials(lambda _, callback: callbacks.put(callback))
    with grpcio_server() as service:
        with ours.channel(service.address, ours.local_channel_credentials()) as channel:
            method = channel.unary_unary(ONE)
            assert method.future(b"", credentials=silent).cancel()
            callbacks.get(timeout=WAIT_S)((), None)
            with fails_with("DEADLINE_EXCEEDED", "credentials"):
                method(b"", 0.02, credentials=silent)
            future = method.future(b"", credentials=silent)
        with fails_with("CANCELLED"):
            future.result(WAIT_S)
        assert not service.calls


def test_a_token_is_never_sent_in_plain_text(api):
    with grpcio_server() as service:
        channel = (grpc.insecure_channel if api is grpc else ours.channel)(service.address)
        with channel, fails_with("UNAUTHENTICATED"):
            channel.unary_unary(ONE)(b"", credentials=api.access_token_call_credentials("secret"))
        assert not service.calls


@pytest.mark.parametrize("make", [ours.channel, ours.aio.channel])
@pytest.mark.parametrize(
    ("credentials", "text"),
    [
        (grpc.alts_channel_credentials, "only grpcio can use .*ALTS"),
        (grpc.xds_channel_credentials, "only grpcio can use .*XDS"),
        (lambda: grpc.access_token_call_credentials("a"), "with ssl_channel_credentials"),
    ],
)
def test_credentials_that_no_channel_can_use_are_refused(make, credentials, text):
    with pytest.raises(ConfigError, match=text):
        make(dead_address(), credentials())


@pytest.mark.parametrize(
    ("target", "credentials", "settings", "text"),
    [
        ("host:1", ours.ssl_channel_credentials(ROOTS), {"tls": "off"}, "ask for TLS"),
        (
            "host:1",
            ours.ssl_channel_credentials(ROOTS),
            {"ssl_context": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)},
            "ask for TLS",
        ),
        ("host:1", ours.ssl_channel_credentials(b"no PEM"), {}, "root_certificates"),
        ("host:1", ours.ssl_channel_credentials(ROOTS, b"no PEM"), {}, "key and certificate chain"),
        ("host:1", ours.local_channel_credentials(), {}, "loopback"),
        ("center://127.0.0.1:1", ours.local_channel_credentials(), {}, "loopback"),
    ],
)
def test_credentials_that_cannot_hold_are_refused(target, credentials, settings, text):
    with pytest.raises(ConfigError, match=text):
        ours.channel(target, credentials, **settings)


def test_secrets_are_bytes_and_are_not_shown():
    with pytest.raises(TypeError, match="bytes"):
        ours.ssl_channel_credentials("text")
    both = ours.composite_channel_credentials(ours.ssl_channel_credentials(None, b"secret"), TOKEN)
    assert "secret" not in repr(both)


def test_channels_share_a_context_until_the_default_roots_change(tmp_path, monkeypatch):
    (roots := tmp_path / "roots.pem").write_bytes(trustme.CA().cert_pem.bytes())
    monkeypatch.setenv("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", str(roots))
    first, second = (ours.ssl_channel_credentials()._ssl_context_("grpc") for _ in range(2))
    assert first is second
    roots.write_bytes(CA.cert_pem.bytes() + b"\n")
    with (
        tls_server() as service,
        ours.channel(service.address, ours.ssl_channel_credentials(), options=NAMED) as channel,
    ):
        assert channel.unary_unary(ONE)(b"a") == b"a"


def test_credentials_of_grpcio_trust_the_roots_that_it_ships(monkeypatch):
    for name in ("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", "SSL_CERT_DIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
    theirs = ours.composite_channel_credentials(grpc.ssl_channel_credentials())
    assert len(theirs._ssl_context_("grpc").get_ca_certs()) > 50
