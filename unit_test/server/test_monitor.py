"""Metrics, probes and the pages of a server."""

import base64
import json
import random
import threading
from contextlib import closing

import pytest

from libevrpc import RpcClient, RpcError, StatusCode
from libevrpc.interceptors import Metrics
from libevrpc.observe.metrics import BUCKETS_S, Histogram
from libevrpc.protocols.http.messages import HttpReply
from libevrpc.protocols.http.pages import MonitorPage
from libevrpc.server.monitoring import page_maker
from unit_test.support.pages import get, report, samples
from unit_test.support.rpc import WAIT_S, Raw, wait_until

pytestmark = pytest.mark.live
HOSTILE = "<script>alert(1)</script>\x1b[2J"


class Work:
    def run(self, seconds):
        if seconds < 0:
            raise RpcError(StatusCode.NOT_FOUND, HOSTILE)
        return seconds and threading.Event().wait(seconds)


class Controlled:
    def run(self, seconds, controller):
        return Work().run(seconds)


class Awaited:
    async def run(self, seconds):
        return Work().run(seconds)


@pytest.fixture(autouse=True)
def fresh_pages(monkeypatch):
    monkeypatch.setattr(page_maker, "AGE_MAX_S", 0.0)


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["prpc", "grpc"])
@pytest.mark.parametrize(
    ("kind", "inline"), [(Work, False), (Work, True), (Controlled, True), (Awaited, False)]
)
def test_each_call_counts_once(rpc_serve, kind, inline, wire):
    served = rpc_serve(slow_call_s=0.02)
    served.server.add_object(kind(), "W", inline=inline)
    with RpcClient(served.address, wire=wire) as client:
        for seconds in [0] * 100 + [-1, 0.03]:
            client.future("W.run", seconds).exception()
        client.future("No.such").exception()
        assert [wire] in [
            each["protocols"] for each in report(served.address, "/connections")["connections"]
        ]
    wait_until(lambda: samples(served.address)["server_call_seconds_count", "run", "W"] == 102)
    found = samples(served.address)
    assert found["server_calls_total", "run", "W"] == 102
    assert 0 < found["server_call_seconds_bucket", "0.025", "run", "W"] < 102
    assert found["server_errors_total", "NOT_FOUND", "run", "W"] == 1
    assert found["server_errors_total", "UNIMPLEMENTED", "", ""] == 1
    assert found["server_limit", "workers"] == 32
    (method,) = report(served.address, "/status")["methods"]
    assert (method["method"], method["calls"], method["errors"]) == ("W/run", 102, 1)
    past = report(served.address, "/rpcz")
    assert {each["code"] for each in past["failed_calls"]} == {"UNIMPLEMENTED", "NOT_FOUND"}
    assert max(each["handler_ms"] for each in past["slow_calls"]) >= 20


@pytest.mark.virtual
def test_a_call_that_expires_in_the_queue(rpc_serve):
    served = rpc_serve(gate := threading.Event(), workers=1, concurrency_max="5")
    first = served.client.future("Event.wait", WAIT_S)
    wait_until(lambda: samples(served.address)["server_calls_in_flight", "wait", "Event"])
    assert samples(served.address)["server_concurrency_limit", "wait", "Event"] == 5
    served.client.future("Event.is_set", timeout_s=0.05).exception()
    wait_until(lambda: report(served.address, "/rpcz")["failed_calls"])
    (call,) = report(served.address, "/rpcz")["failed_calls"]
    assert (call["code"], call["handler_ms"], call["queue_ms"] > 40) == (
        "DEADLINE_EXCEEDED",
        0,
        True,
    )
    gate.set()
    assert first.result()


def test_text_stays_text_and_is_filtered(rpc_serve):
    served = rpc_serve(Work(), admins="*")
    served.client.future("Work.run", -1).exception()
    wait_until(lambda: "</script>\\x1b[2J" in get(served.address, "/rpcz")[1])
    page = get(served.address, '/rpcz?filter="><i>', Accept="text/html")[1]
    assert ("0 of 1" in page, "<i>" in page) == (True, False)
    assert "&lt;script&gt;alert" in get(served.address, "/rpcz?filter=Alert", Accept="text/html")[1]


def test_access(rpc_serve, tmp_path):
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text(token := "t" * 32)
    served = rpc_serve(Work(), token_file=tmp_path / "token", allow="Work=*")
    address, basic = served.address, "Basic " + base64.b64encode(f"a:{token}".encode()).decode()
    assert get(address, "/health/live") == get(address, "/health/ready") == (200, "ok")
    for path in ("/status", "/connections", "/rpcz", "/metrics"):
        shown = "", "Basic a", "Basic YTpi", basic, f"Bearer {token}"
        assert [get(address, path, Authorization=each)[0] for each in shown] == [401] * 3 + [
            200
        ] * 2
    assert get(address, "/Work/run", "[0]", Authorization=basic)[0] == 401
    served.client.future("Work.run", -1).exception()
    wait_until(lambda: "NOT_FOUND" in get(address, "/rpcz", Authorization=basic)[1])
    assert "alert" not in get(address, "/rpcz", Authorization=basic)[1]
    assert get(rpc_serve(monitor_pages=False).address, "/status")[0] == 404


def test_pages_of_the_program_take_precedence(rpc_serve):
    served = rpc_serve()
    for path in ("/status", "/health/ready"):
        served.server.pages.add(path, lambda _: HttpReply.text(200, "own"))
        assert get(served.address, path) == (200, "own")


def test_metrics_of_clients_and_the_trace_context_of_http(rpc_serve):
    class Context:
        def show(self, controller):
            return controller.metadata

    address = rpc_serve(Context()).address
    with RpcClient(address, interceptors=[Metrics()]) as client:
        client.call("Context.show")
    assert samples(address)["calls_total", "OK", "show", "Context", "client"] == 1
    assert json.loads(get(address, "/Context/show", "[]", traceparent="a")[1]) == {
        "traceparent": "a"
    }


def test_slow_pages_and_readers_block_no_loop(rpc_serve, monkeypatch):
    monkeypatch.setattr(page_maker, "AGE_MAX_S", 60.0)
    monkeypatch.setattr(page_maker, "SHARE", 1e-9)
    served, gate, made = rpc_serve(Work(), threads=1), threading.Event(), []

    def page(request):
        made.append(request)
        gate.wait(WAIT_S)
        return HttpReply.text(200, "x" * 2**20)

    served.server.pages._monitors_["/long"] = MonitorPage(page)
    with closing(Raw(served.address).sock) as sock:
        sock.sendall(b"GET /long HTTP/1.1\r\nHost: localhost\r\n\r\n" * 20)
        wait_until(lambda: made)
        assert served.client.call("Work.run", 0) == 0
        gate.set()
        wait_until(
            lambda: any(
                e["unsent_bytes"]
                for e in report(served.address, f"/connections?{random.random()}")["connections"]
            )
        )
        assert served.client.call("Work.run", 0) == 0
    assert len(made) == 1


def test_histogram():
    rng, histogram = random.Random(1), Histogram()
    values = [1e-5] * 300 + [*BUCKETS_S] + [10 ** rng.uniform(-5, 3) for _ in range(1000)]
    for value in values:
        histogram.add(value)
    counts = [sum(each <= bound for each in values) for bound in (*BUCKETS_S, 1e9)]
    assert histogram.read() == (counts, pytest.approx(sum(values)))
