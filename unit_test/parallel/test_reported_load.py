"""The load that a server reports if its process can use several processors."""

import threading
import time
from types import SimpleNamespace

import pytest

from libevrpc import RpcClient, RpcServer
from libevrpc.server.monitoring import statistics
from libevrpc.server.monitoring.statistics import LoadSampler, summed
from libevrpc.server.monitoring.totals import Totals
from libevrpc.server.server import parts_of

CORES = 16


@pytest.fixture
def host(monkeypatch):
    """Give a host with `CORES` processors; `second` lets so many be busy for a second."""
    made = SimpleNamespace(now_s=0.0, cpu_s=0.0, idle_s=0.0, usable=CORES, quota=float("inf"))
    quota = SimpleNamespace(measure=lambda span_s: (made.quota, 0.0))
    monkeypatch.setattr(statistics, "CpuQuota", lambda: quota)
    monkeypatch.setattr(statistics, "monotonic_s", lambda: made.now_s)
    monkeypatch.setattr(statistics, "_cpu_seconds", lambda: made.cpu_s)
    monkeypatch.setattr(statistics, "_host_seconds", lambda: (made.idle_s, CORES * made.now_s))
    monkeypatch.setattr(statistics.gil, "usable_cores", lambda: made.usable)

    def second(own, others=0.0):
        made.now_s += 1.0
        made.cpu_s += own
        made.idle_s += CORES - own - others

    made.second = second
    return made


@pytest.mark.parametrize(
    ("processes", "quota", "own", "load"),
    [
        (1, CORES, 4.0, 0.25),
        (4, CORES, 4.0, 1.0),
        (4, CORES, 2.0, 0.5),
        (2, 4.0, 1.0, 0.5),
        (32, CORES, 0.25, 0.25),
        (4, 0.5, 0.125, 0.25),
    ],
)
def test_processes_share_the_processors(host, processes, quota, own, load):
    host.quota = quota
    sampler = LoadSampler(lambda: summed([]), 4, processes=processes)
    host.second(own, others=own * (processes - 1))
    sample = sampler.sample()
    assert (sample.cpu, sample.host_load, sample.utilisation) == pytest.approx((load, 0.0, load))


def test_one_processor_is_left_once_an_import_has_turned_the_gil_on(host):
    sampler = LoadSampler(lambda: summed([]), 4)
    host.usable = 1
    host.second(0.5)
    assert sampler.sample().utilisation == pytest.approx(0.5)


def test_a_saturated_loop_is_a_full_load_beside_idle_processors(host, monkeypatch):
    monkeypatch.setattr(statistics, "_thread_cpu_seconds", lambda _: {1: host.cpu_s, 2: 0.0})
    sampler = LoadSampler(lambda: summed([]), 4, Totals)
    for _ in range(2):
        host.second(1.0)
        sample = sampler.sample()
    assert (sample.cpu, sample.utilisation) == pytest.approx((1 / CORES, 1.0))


class Computing:
    async def compute(self):
        until_s = time.thread_time() + 0.05
        while time.thread_time() < until_s:
            pass
        return threading.get_native_id()


@pytest.mark.live
def test_the_times_of_all_loops_are_read_and_that_of_asyncio_too():
    server = RpcServer("127.0.0.1:0", threads=1)
    server.add_object(Computing())
    with server, RpcClient(server.address) as client:
        asyncio_thread = client.call("Computing.compute")
        totals = parts_of(server).lifecycle._read_totals()  # noqa: SLF001
        times_s = statistics._thread_cpu_seconds(totals.loop_threads)  # noqa: SLF001
        names = {each.name for each in threading.enumerate() if each.native_id in times_s}
    assert names == {"libevrpc-loop-0", "libevrpc-asyncio"}
    assert times_s[asyncio_thread] > 0.0
