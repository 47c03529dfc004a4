"""A server of grpcio whose methods take bytes, for the tests of grpcio's channels and ours."""

import asyncio
import contextlib
import queue
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
import trustme

from unit_test.support import leak
from unit_test.support.rpc import WAIT_S

INITIAL = (("first", "1"), ("first", "2"))
TRAILING = (("last-bin", b"\x00\xff"),)
ONE, DOWN, UP, BOTH = (f"/bytes.Bytes/{name}" for name in ("One", "Down", "Up", "Both"))
CA = trustme.CA()
CERTIFICATE = CA.issue_cert("server.example.org")
NAMED = [("grpc.ssl_target_name_override", "server.example.org")]
"""The option with which a client accepts `CERTIFICATE`."""


@pytest.fixture(autouse=True)
def no_leak(request, grpcio_kept):
    """Replace the usual check: grpcio's own channels keep threads and descriptors for a while."""
    if "grpcio" in getattr(getattr(request.node, "callspec", None), "id", ""):
        yield
    else:
        yield from leak.no_leak.__wrapped__()


class Bytes:
    """Echoes its requests; Down sends the words of its request, and Up joins them.

    The requests ``fail`` and ``cancel`` fail, ``wait`` waits for the end of its call, and ``busy``
    fails before any initial metadata.

    Attributes:
        calls: the metadata of each call.
        waiting, ended: get an entry when a handler begins to wait, and when its call has ended.
        busy_trailers: are sent with the failure of ``busy``.
    """

    def __init__(self):
        self.calls, self.busy_trailers = [], ()
        self.waiting, self.ended = queue.SimpleQueue(), queue.SimpleQueue()

    def one(self, request, context):
        if request == b"busy":
            self.calls.append(context.invocation_metadata())
            context.set_trailing_metadata(self.busy_trailers)
            context.abort(grpc.StatusCode.UNAVAILABLE, "busy")
        return self.up([request], context)

    def down(self, request, context):
        return self.both(request.split(), context)

    def up(self, requests, context):
        return b"".join(self.both(requests, context))

    def both(self, requests, context):
        self.calls.append(context.invocation_metadata())
        context.send_initial_metadata(INITIAL)
        context.set_trailing_metadata(TRAILING)
        for request in requests:
            if request == b"fail":
                context.abort(grpc.StatusCode.NOT_FOUND, "as asked")
            if request == b"cancel":
                context.abort(grpc.StatusCode.CANCELLED, "as asked")
            if request == b"wait":
                context.add_callback((ended := threading.Event()).set)
                self.waiting.put(context.time_remaining())
                self.ended.put(ended.wait(WAIT_S))
                return
            yield request


@contextlib.contextmanager
def grpcio_server(address="127.0.0.1:0", credentials=None) -> Iterator[Bytes]:
    """Serve `Bytes`, which gets the attribute `address`."""
    service = Bytes()
    handlers = {
        "One": grpc.unary_unary_rpc_method_handler(service.one),
        "Down": grpc.unary_stream_rpc_method_handler(service.down),
        "Up": grpc.stream_unary_rpc_method_handler(service.up),
        "Both": grpc.stream_stream_rpc_method_handler(service.both),
    }
    with ThreadPoolExecutor(8) as pool:
        server = grpc.server(
            pool,
            [grpc.method_handlers_generic_handler("bytes.Bytes", handlers)],
            options=[("grpc.max_receive_message_length", -1)],
        )
        port = server.add_secure_port(address, credentials or grpc.insecure_server_credentials())
        service.address = address if "unix" in address else f"{address.partition(':')[0]}:{port}"
        server.start()
        try:
            yield service
        finally:
            server.stop(0).wait()


def tls_server(clients_ca=None):
    """Return `grpcio_server` with `CERTIFICATE`; with `clients_ca`, clients need one too."""
    pair = CERTIFICATE.private_key_pem.bytes(), CERTIFICATE.cert_chain_pems[0].bytes()
    roots = clients_ca and clients_ca.cert_pem.bytes()
    return grpcio_server(credentials=grpc.ssl_server_credentials([pair], roots, bool(roots)))


@contextlib.contextmanager
def fails_with(name: str, text: str = "") -> Iterator[pytest.ExceptionInfo]:
    """Expect a `grpc.RpcError` with this status, whose details contain `text`."""
    with pytest.raises(grpc.RpcError) as caught:
        yield caught
    assert caught.value.code() is grpc.StatusCode[name]
    assert text in caught.value.details()


def run(coroutine):
    """Run a coroutine on a new loop."""
    return asyncio.run(asyncio.wait_for(coroutine, 4 * WAIT_S))
