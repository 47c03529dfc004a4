"""Metadata that a protocol cannot carry fails no call: it is percent-encoded, or logged."""

import contextlib
from http.client import HTTPConnection

import pytest

from libevrpc import ClientController, RpcClient
from libevrpc.observe import lost_metadata
from libevrpc.observe.throttle import Throttle
from unit_test.support.rpc import WAIT_S

pytestmark = pytest.mark.live
METADATA = {"a": "Zoë", "b": "1\n2", "c d": "secret", "e-bin": "secret!", "f": b"%\xff"}


class Labels:
    def first(self, controller):
        controller.send_initial_metadata(METADATA)

    def last(self, controller):
        controller.set_trailing_metadata(METADATA)


@pytest.fixture
def address(rpc_serve, monkeypatch):
    monkeypatch.setattr(lost_metadata, "_warnings", Throttle(0))
    return rpc_serve(Labels()).address


@pytest.mark.parametrize("method", ["first", "last"])
def test_over_grpc(address, caplog, method):
    controller = ClientController()
    with RpcClient(address, wire="grpc") as client:
        client.call(f"Labels.{method}", controller=controller)
    assert controller.response_metadata == {"a": "Zo%C3%AB", "b": "1%0A2", "f": "%25%FF"}
    assert "keys=['c d', 'e-bin']" in caplog.text
    assert "secret" not in caplog.text


def test_over_http(address, caplog):
    with contextlib.closing(HTTPConnection(address, timeout=WAIT_S)) as link:
        link.request("POST", "/Labels/last", "{}", {"content-type": "application/json"})
        with link.getresponse() as answer:
            assert (answer.status, answer.headers["x-meta-b"]) == (200, "1 2")
    assert "keys=['X-Meta-b', 'X-Meta-c d']" in caplog.text
