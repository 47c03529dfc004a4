"""A server for each protocol that has streams and metadata, with and without TLS."""

import asyncio
from contextlib import ExitStack

import pytest
import trustme
import uvloop

from libevrpc import RpcClient, aio
from unit_test.support.rpc import WAIT_S


class Site:
    """Starts one server, and makes clients of it that end with the test."""

    def __init__(self, serve, stack, server_settings, client_settings):
        self._serve, self._stack = serve, stack
        self._server_settings, self._client_settings = server_settings, client_settings

    def serve(self, *services, **settings):
        self.served = self._serve(*services, **self._server_settings, **settings)
        return self.served

    def client(self, **settings):
        made = RpcClient(self.served.address, **self._client_settings | settings)
        return self._stack.enter_context(made)

    def async_client(self, **settings):
        made = aio.RpcClient(self.served.address, **self._client_settings | settings)
        self._stack.callback(lambda: asyncio.run(made.close()))
        return made


@pytest.fixture(scope="session")
def issued(tmp_path_factory):
    """Give the files of an issuer and of a certificate for the loopback address."""
    folder, issuer = tmp_path_factory.mktemp("issued"), trustme.CA()
    issuer.cert_pem.write_to_path(folder / "issuer")
    issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(folder / "own")
    return str(folder / "issuer"), str(folder / "own")


@pytest.fixture(params=["prpc", "grpc"])
def wire(request):
    return request.param


@pytest.fixture
def tls():
    """Give False; a test that needs both has a parameter of this name."""
    return False


@pytest.fixture
def site(rpc_serve, wire, tls, issued):
    server = {"wires": ("all",), "tls_cert_file": issued[1] if tls else ""}
    client = {"wire": wire, "timeout_s": WAIT_S, "tls_ca_file": issued[0] if tls else ""}
    with ExitStack() as stack:
        yield Site(rpc_serve, stack, server, client)


@pytest.fixture(params=[asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def run(request):
    """Give a function that runs a coroutine on a new loop."""
    return request.param
