"""`libevrpc bench`: the open loop, the histogram and the plot."""

import math
import threading
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from xml.etree import ElementTree

import pytest

from libevrpc.cli.charts import histogram_lines, histogram_svg
from libevrpc.cli.commands import bench
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live


@pytest.mark.parametrize(
    ("stall_s", "reached", "unsent"), [(0.5, True, 0), (1.8, False, 0), (3.0, False, 98)]
)
def test_a_stall_counts_for_every_call_that_it_delays(
    monkeypatch: Any, stall_s: float, reached: bool, unsent: int
) -> None:
    passed: list[float] = []
    stalls = [stall_s, 0.0]

    def start() -> Future[None]:
        passed.append(stalls.pop() if stalls else 0.0)
        future: Future[None] = Future()
        future.set_result(None)
        return future

    pacer = bench.Pacer([SimpleNamespace(start=start)], 100, 100, until_s=2.0)
    monkeypatch.setattr(bench, "monotonic_s", lambda: sum(passed))
    monkeypatch.setattr(pacer.done, "wait", passed.append)
    pacer.run()
    delays = [max(0.0, stall_s - each / 100) for each in range(99 - unsent)]
    assert pacer.latencies.sum_s == pytest.approx(sum(delays))
    figures = pacer.figures(sum(passed))
    assert (figures["rate_reached"], figures["not_started"]) == (reached, unsent)


def test_calls_start_without_replies_up_to_a_bound() -> None:
    futures: list[Future[None]] = [Future() for _ in range(bench.IN_FLIGHT_MAX + 50)]
    call = SimpleNamespace(start=iter(futures).__next__)
    pacer = bench.Pacer([call], 10**9, len(futures), math.inf)
    thread = threading.Thread(target=pacer.run, daemon=True)
    thread.start()
    wait_until(lambda: pacer.started >= bench.IN_FLIGHT_MAX, WAIT_S)
    assert pacer.started == bench.IN_FLIGHT_MAX
    for each in futures:
        each.set_result(None)
    thread.join(WAIT_S)
    assert pacer.latencies.count == len(futures)


def test_every_call_is_drawn(run: Any, serving: Any, tmp_path: Path, monkeypatch: Any) -> None:
    plot = tmp_path / "plot.svg"
    words = ("bench", serving.address, "Foo.who", "-r", "100000000", "--svg", str(plot))
    figures = run(*words, "-n", "60", "--connections", "2", "--json").json
    assert sum(each["calls"] for each in figures["histogram"]) == 60
    assert figures["histogram"][-1]["up_to_us"] == figures["latency_us"]["max"]
    assert "60 calls, 0 failed" in "".join(ElementTree.parse(plot).getroot().itertext())
    monkeypatch.setattr(bench, "GRACE_S", 0.0)
    assert "NOT reached: " in run(*words, "-z", "0.02").out.splitlines()[-1]
    refused = run(*words, "--svg", str(tmp_path))
    assert (refused.status, refused.out) == (2, "")


def test_charts_show_one_slow_call_and_take_any_title() -> None:
    bins = [{"up_to_us": 90, "calls": 9999}, {"up_to_us": 999_900, "calls": 1}]
    assert histogram_lines(bins)[1].split() == ["<=", "1", "s", "1", "#"]
    empty = histogram_svg("<a&\x1b", [], bench.Latencies().bins())
    assert "<a&\\x1b" in ElementTree.fromstring(empty).itertext()


def test_one_late_reply_does_not_miss_the_rate(monkeypatch: Any) -> None:
    passed: list[float] = []
    stalls = [0.9] + [0.0] * 99
    future: Future[None] = Future()
    future.set_result(None)
    call = SimpleNamespace(start=lambda: passed.append(stalls.pop()) or future)
    pacer = bench.Pacer([call], 100, 100, math.inf)
    monkeypatch.setattr(bench, "monotonic_s", lambda: sum(passed))
    monkeypatch.setattr(pacer.done, "wait", passed.append)
    pacer.run()
    assert pacer.figures(sum(passed))["rate_reached"]
