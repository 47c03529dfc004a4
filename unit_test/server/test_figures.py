"""The figures of several processes, with two servers of this process in their place."""

from dataclasses import replace
from types import SimpleNamespace

import msgpack
import pytest

from libevrpc import RpcError, StatusCode, testing
from libevrpc.interceptors import Tracing
from libevrpc.observe.exporters import flush_providers
from libevrpc.observe.metrics import Metric, joined_families
from libevrpc.server.monitoring import page_maker
from libevrpc.server.monitoring.figures import Figures, ProcessRow, added
from libevrpc.server.monitoring.own_pages import ChildPlace
from libevrpc.server.processes.group import is_frozen
from libevrpc.server.server import parts_of
from unit_test.support.pages import get, report, samples

pytestmark = pytest.mark.live


class Work:
    def run(self, number):
        return 1 / number


def test_the_pages_add_up_the_processes(monkeypatch):
    def gather(with_families):
        if broken:
            raise RpcError(StatusCode.UNAVAILABLE, "the parent process does not answer")
        total = added([pages[0].figures(), pages[1].figures(), pages[1].figures().ended()])
        families = joined_families({n: each.families() for n, each in enumerate(pages, 1)})
        rows = [ProcessRow(1, 10, "first", "SERVING", 0, 0, 0)]
        packed = msgpack.packb(replace(total, families=families, processes=rows).packed())
        return Figures.unpacked(msgpack.unpackb(packed, use_list=False), {})

    monkeypatch.setattr(page_maker, "AGE_MAX_S", 0.0)
    broken, settings = False, {"concurrency_max": "4"}
    with testing.serve(Work(), **settings) as one, testing.serve(Work(), **settings) as two:
        pages = [parts_of(each.server).own_pages for each in (one, two)]
        assert pages[0].figures().state == "STARTING"
        for number, (served, each) in enumerate(zip((one, two), pages, strict=True), 1):
            each.child = ChildPlace(number, served.address, [], gather, lambda: None)
            own = Metric("gauge", "own", "", ("process",), {("mine",): number})
            served.server.pages._metrics_.append(lambda own=own: [own])
            served.client.future("Work.run", number - 1).exception()
        one.server.set_ready(False)
        found, status = samples(one.address), report(one.address, "/status")
        broken = True
        assert get(one.address, "/metrics")[0] == 503
    assert found["server_calls_total", "run", "Work"] == 3
    assert found["server_call_seconds_count", "run", "Work"] == 3
    assert found["server_errors_total", "UNKNOWN", "run", "Work"] == 1
    assert (found["server_concurrency_limit", "run", "Work"], found["server_ready",]) == (8, 1)
    assert (found["own", "1", "mine"], found["own", "2", "mine"]) == (1, 2)
    assert (status["methods"][0]["calls"], status["processes"][0]["address"]) == (3, "first")


@pytest.mark.parametrize(
    ("silent_s", "busiest_s", "timeout_s", "frozen"),
    [
        (10, 0, 10, False),
        (10.5, 0, 10, True),
        (10.5, 0.2, 10, True),  # it only waits for the GIL
        (10.5, 2, 10, False),
        (60.5, 58, 10, True),
        (999, 0, 0, False),
    ],
)
def test_a_child_that_computes_has_longer(silent_s, busiest_s, timeout_s, frozen):
    assert is_frozen(silent_s, busiest_s, timeout_s) is frozen


def test_the_provider_of_an_interceptor_is_flushed():
    class Provider:
        def get_tracer(self, *names, **more):
            return SimpleNamespace()

        def force_flush(self, timeout_ms):
            flushed.append(self)

    flushed = []
    Tracing(provider := Provider())
    flush_providers()
    assert flushed == [provider]
