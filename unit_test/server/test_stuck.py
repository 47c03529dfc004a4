"""Stuck handlers and a blocked asyncio loop are listed, logged, and can fail the probes."""

import asyncio
import contextlib
import gc
import inspect
import json
import sys
import threading
from types import SimpleNamespace

import pytest

import libevrpc
from libevrpc import RpcError, gil
from libevrpc.protocols.http.messages import HttpRequest
from libevrpc.server.monitoring import watch
from libevrpc.server.monitoring.running import LISTED_MAX
from libevrpc.server.server import parts_of

pytestmark = pytest.mark.virtual


class Shop:
    def __init__(self):
        self.free = threading.Event()

    def _read_table(self, secret):
        self.free.wait()

    def lock(self):
        self._read_table("a value")

    def answer_first(self, controller):
        controller.defer().reply(1)
        self.free.wait()

    @libevrpc.batched(size_max=8)
    def batch(self, items: list[int]) -> list[int]:
        self._read_table(items)
        return items

    def rows(self):
        yield 1
        self._read_table(None)

    async def _wait_for_bank(self):
        while not self.free.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(1)

    async def pay(self):
        await self._wait_for_bank()

    @libevrpc.batched(size_max=8)
    async def pay_all(self, items: list[int]) -> list[int]:
        await self._wait_for_bank()
        return items

    async def payments(self):
        yield 1
        await self._wait_for_bank()

    async def block(self):
        self._read_table(None)

    async def quick(self):
        return 1


@pytest.fixture
def shop(rpc_serve, monkeypatch):
    monkeypatch.setitem(sys.modules, "uvloop", None)
    service = Shop()

    def start(**settings):
        served = rpc_serve(service, **settings)
        served.free = service.free
        return served

    yield start
    service.free.set()


def page(served, path, accept="application/json", is_admin=True):
    pages = served.server.pages
    head = SimpleNamespace(path=path, query="", headers={"accept": accept})
    request = HttpRequest(head, b"", is_admin=is_admin)
    reply = (pages._probes_.get(path) or pages._monitors_[path].make)(request)
    if path in pages._probes_:
        return reply.status
    return json.loads(reply.body) if "json" in accept else reply.body.decode()


def running(served):
    return page(served, "/rpcz")["running_calls"]


def probes(served):
    return page(served, "/health/live"), page(served, "/health/ready")


def functions(row):
    names = (each.partition(" ")[0] for each in row["stack"] if "(server/test_stuck.py:" in each)
    return [name if gil.is_enabled() else "Shop." + name.removeprefix("Shop.") for name in names]


def place(function):
    """Return a line of a stack. Without the GIL, that of a thread lacks the names of classes."""
    return f"{function if gil.is_enabled() else function.partition('.')[2]} (server/test_stuck.py:"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "arguments", "stack"),
    [
        ("lock", [], ["Shop._read_table", "Shop.lock"]),
        ("batch", [1], ["Shop._read_table", "Shop.batch"]),
        ("pay", [], ["Shop._wait_for_bank", "Shop.pay"]),
    ],
)
def test_a_handler_is_stuck_only_long_after_its_deadline(
    world, shop, caplog, method, arguments, stack
):
    served = shop()
    for _ in range(3):
        served.client.future(f"Shop.{method}", *arguments, timeout_s=100)
    world.advance(99)
    row = running(served)[0]
    assert (row["state"], row["method"], row["age_s"]) == ("running", f"Shop/{method}", 99)
    assert (functions(row), row["peer"][:4]) == (stack, "127.")
    world.advance(5)
    assert (running(served)[0]["state"], caplog.messages) == ("expired", [])
    world.advance(120)
    assert running(served)[0]["state"] == "STUCK"
    [line] = caplog.messages
    assert f"method=Shop.{method}" in line
    assert place(stack[0]) in line
    assert page(served, "/status")["stuck"] == len(running(served))
    assert probes(served) == (200, 200)
    served.free.set()
    world.advance(2)
    assert (running(served), page(served, "/status")["stuck"]) == ([], 0)


def test_the_stack_of_an_async_batch_is_that_of_its_handler(world, shop):
    served = shop()
    served.client.future("Shop.pay_all", 1)
    world.advance(1)
    assert functions(running(served)[0]) == ["Shop._wait_for_bank", "Shop.pay_all"]


def test_streams_and_work_after_a_reply_are_listed_and_not_stuck(world, shop, caplog):
    served = shop(stuck_s=1, workers=2)
    streams = [served.client.stream(f"Shop.{each}") for each in ("rows", "payments")]
    served.client.call("Shop.answer_first")
    world.advance(100)
    assert [(each["state"], functions(each)[-1]) for each in running(served)] == [
        ("answered", "Shop.answer_first"),
        *sorted([("stream", "Shop.rows"), ("stream", "Shop.payments")], reverse=True),
    ]
    assert (probes(served), caplog.messages) == ((200, 200), [])
    for each in streams:
        each.cancel()


def test_pages_show_no_source_and_no_values_and_only_admins_a_stack(world, shop):
    served = shop()
    served.client.future("Shop.lock")
    world.advance(20)
    for accept in ("text/html", "text/plain"):
        text = page(served, "/rpcz", accept)
        assert place("Shop._read_table") in text
        assert "a value" not in text
        assert "free.wait" not in text
        text = page(served, "/rpcz", accept, is_admin=False)
        assert ("STUCK" in text, "test_stuck" in text) == (True, False)


def test_the_list_is_bounded_and_begins_with_the_stuck_calls(world, shop):
    served = shop()
    for _ in range(LISTED_MAX + 5):
        served.client.future("Shop.pay", timeout_s=100)
    world.advance(1)
    served.client.future("Shop.lock", timeout_s=1)
    world.advance(7)
    assert [each["state"] for each in running(served)] == ["STUCK"] + ["running"] * (LISTED_MAX - 1)


def test_a_blocked_loop_is_logged_once_and_its_other_tasks_are_not_blamed(world, shop, caplog):
    served = shop()
    served.client.future("Shop.pay", timeout_s=1)
    served.client.future("Shop.block", timeout_s=1)
    world.advance(4)
    assert "asyncio loop is blocked" in caplog.text
    world.advance(100)
    [line] = caplog.messages
    assert place("Shop._read_table") in line
    stuck = [each for each in running(served) if each["state"] == "STUCK"]
    assert [functions(each) for each in stuck] == [["Shop._read_table", "Shop.block"]]


@pytest.mark.parametrize("pause_s", [0, 60])
@pytest.mark.parametrize("method", ["block", "lock"])
def test_a_call_gets_time_to_end_after_a_debugger_and_a_pause_of_the_process(
    world, shop, caplog, monkeypatch, method, pause_s
):
    served = shop()
    monkeypatch.setattr(watch, "has_thread_in_debugger", lambda: True)
    served.client.future(f"Shop.{method}", timeout_s=1)
    world.advance(30)
    loop = parts_of(served.server).threads.watch._loop  # noqa: SLF001
    loop.post(lambda: threading.Event().wait(pause_s))  # No check runs in a paused process.
    world.settle()
    monkeypatch.setattr(watch, "has_thread_in_debugger", lambda: False)
    world.advance(pause_s + watch.STUCK_AFTER_S - 1.1)
    assert caplog.messages == []
    world.advance(3)
    [line] = caplog.messages
    assert place(f"Shop.{method}") in line


def test_probes_fail_while_all_workers_are_stuck(world, shop):
    served = shop(stuck_s=10, workers=2)
    replacements = []
    parts_of(served.server).state.replace_child = replacements.append
    served.client.future("Shop.lock", timeout_s=1)
    world.advance(30)
    assert probes(served) == (200, 200)
    served.client.future("Shop.lock", timeout_s=1)
    world.advance(10)
    assert probes(served) == (200, 200)
    world.advance(2.1)
    assert (probes(served), page(served, "/status")["state"]) == ((503, 503), "NOT_READY")
    served.free.set()
    world.advance(1.1)
    assert (probes(served), page(served, "/status")["state"]) == ((200, 200), "SERVING")
    assert replacements == ["all 2 workers are stuck (stuck_s = 10)"]


def test_the_calls_of_a_batch_hold_only_one_worker(world, shop):
    served = shop(stuck_s=1, workers=2)
    for number in range(8):
        served.client.future("Shop.batch", number, timeout_s=1)
    world.advance(30)
    assert probes(served) == (200, 200)


def test_a_probe_finds_a_loop_that_a_task_of_the_program_blocks(world, shop):
    served = shop(stuck_s=5)
    parts_of(served.server).threads.runner.loop.call_soon_threadsafe(served.free.wait)
    assert probes(served) == (200, 200)
    world.advance(6.6)
    assert probes(served) == (503, 503)
    with pytest.raises(RpcError):
        served.client.call("Shop.quick", timeout_s=1)
    served.free.set()
    world.advance(1.1)
    assert probes(served) == (200, 200)


def test_the_watch_sleeps_while_no_call_comes(world, shop):
    served = shop()
    served.client.call("Shop.quick")
    world.advance(2)
    assert not {"libevrpc-dispatch", "libevrpc-asyncio"} & set(world.wakeups_within(600))


def test_without_a_deadline_a_handler_is_stuck_long_after_its_caller_has_left(world, shop):
    served = shop(call_timeout_max_s=500)
    patient, hasty = (served.client.future("Shop.lock", timeout_s=each) for each in (1000, 100))
    stream = served.client.stream("Shop.rows")
    world.advance(20)
    for each in (patient, hasty, stream):
        each.cancel()
    world.advance(7)
    assert [each["state"] for each in running(served)] == ["STUCK", "cancelled", "cancelled"]


def test_a_look_at_the_stacks_keeps_no_frame_alive(world, shop):
    served = shop()
    served.client.future("Shop.lock")
    world.advance(1)
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        parts_of(served.server).threads.watch.list_running()
        gc.collect()
        assert not [each for each in gc.garbage if inspect.isframe(each)]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
