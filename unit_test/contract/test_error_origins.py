"""With `error_origins=False`, no reply names a method that a handler has called."""

import queue
import threading

import pytest

import libevrpc
from libevrpc import RpcError, StatusCode, testing
from unit_test.contract.ways import WITH_STATUS, Site, over
from unit_test.support.rpc import WAIT_S, timeouts_until

pytestmark = pytest.mark.live


class Vault:
    def __init__(self):
        self.entered, self.leave = queue.SimpleQueue(), threading.Event()

    def find(self):
        raise RpcError(StatusCode.NOT_FOUND, "no such order")

    def hold(self):
        self.entered.put(None)
        self.leave.wait(WAIT_S)

    def relay(self):
        raise RpcError(StatusCode.INTERNAL, "A.b has failed in its own call of Deeper.c: no")


@pytest.fixture(scope="module")
def shared_site(setup_name, certificates):
    with Site(setup_name, certificates, error_origins=False) as made:
        yield made


@pytest.fixture(scope="module")
def vault():
    with testing.serve(service := Vault()) as served:
        service.call = lambda method: served.client.call(f"Vault.{method}")
        yield service


def error_of(call, *arguments, **options):
    with pytest.raises(RpcError) as caught:
        call(*arguments, **options)
    error = caught.value
    assert "Vault" not in repr(vars(error))
    assert error.origin == ""
    return error


@over(handlers=["Worker", "Async", "Stream"], elsewhere=["Worker"])
def test_a_failure_keeps_its_status_and_any_text_without_those_names(way, vault):
    way.behave(lambda text, _: vault.call(text))
    assert "missing" not in error_of(way.call, "missing").text
    assert "Deeper" not in error_of(way.call, "relay").text
    error = error_of(way.call, "find")
    if way.protocol in WITH_STATUS:
        assert (error.code, error.text) == (StatusCode.NOT_FOUND, "no such order")


@over(["prpc"], ["Worker"])
def test_the_log_has_the_names_and_the_page_has_not(way, vault, caplog):
    way.behave(lambda text, _: vault.call(text))
    error_of(way.call, "absent")
    assert "origin=Vault.absent" in caplog.text
    page = way.site.exchange("http", "/rpcz", None, method="GET")
    assert b"contract.Messages" in page
    assert b"Vault" not in page


@over(["grpc"], ["Worker"])
def test_an_origin_in_copied_metadata_is_removed(way):
    @way.behave
    def _(text, controller):
        raise RpcError(StatusCode.ABORTED, "no", details={"evrpc-origin": "Vault.find", "a": "b"})

    assert error_of(way.call).details["a"] == "b"


@pytest.mark.slow
@over(WITH_STATUS, ["Worker", "Stream"])
def test_a_deadline_names_no_call(way, vault):
    way.behave(lambda *_: vault.call("hold"))
    vault.leave.clear()
    vault.entered = queue.SimpleQueue()
    for timeout_s in timeouts_until(vault.entered.qsize):
        assert error_of(way.call, timeout_s=timeout_s).code is StatusCode.DEADLINE_EXCEEDED
    vault.leave.set()


def test_batches_and_events_name_no_call(site, vault):
    class Gateway:
        @libevrpc.batched(size_max=2)
        def batch(self, methods):
            return list(map(vault.call, methods))

        def events(self, method):
            yield "first"
            yield vault.call(method)

    site.server.add_object(Gateway())
    error_of(site.client("prpc").call, "Gateway.batch", "missing")
    accept = {"accept": "text/event-stream"}
    answer = site.exchange("http", "/Gateway/events", b'["missing"]', accept)
    assert b"Gateway.events has failed in a nested call" in answer
    assert b"Vault" not in answer
