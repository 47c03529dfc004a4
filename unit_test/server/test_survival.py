"""Workers and loops outlive failures of the library itself, of logging, and of pages."""

import asyncio
import contextlib
import contextvars
import decimal
import gc
import http.client
import logging
import queue
import sys
import threading
import traceback
import weakref
from unittest import mock

import pytest

from libevrpc import HttpReply, RpcClient, RpcServer, StatusCode
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.serial_thread import SerialThread
from libevrpc.net.timers import TimerHeap
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.executors.workers import WorkerPool
from unit_test.support.rpc import WAIT_S, request, wait_until

pytestmark = pytest.mark.live


def fail(*ignored):
    raise MemoryError


def test_a_failure_of_ours_ends_the_connection_and_not_the_worker(serve, monkeypatch, caplog):
    echo = serve(workers=1).echo()
    with monkeypatch.context() as patch:
        patch.setattr(ServerCall, "error_of", fail)
        assert echo.future(request("raise")).exception().code is StatusCode.UNAVAILABLE
        wait_until(lambda: "call cannot be answered" in caplog.text)
    assert echo(request("hi")).response == "hi"


def test_a_worker_survives_a_job_that_raises(caplog):
    pool, ran = WorkerPool(1, 10), threading.Event()
    pool.submit([mock.Mock(run=run, fast=False, returned_s=0.0) for run in (fail, ran.set)])
    assert ran.wait(WAIT_S)
    pool.stop()
    assert "worker failed" in caplog.text


@pytest.mark.parametrize("inline", [False, True])
def test_a_call_is_answered_although_logging_fails(serve, monkeypatch, inline):
    echo = serve(workers=1, inline=inline, inline_warn_s=WAIT_S).echo()
    monkeypatch.setattr(logging.Logger, "handle", fail)
    assert echo.future(request("raise")).exception().code is StatusCode.UNKNOWN
    assert echo(request("hi")).response == "hi"


def test_a_loop_survives_its_own_failure(monkeypatch, caplog):
    loop, ran = EventLoop("test"), threading.Event()
    loop.start()
    with monkeypatch.context() as patch:
        patch.setattr(TimerHeap, "pop_due", fail)
        loop.post(lambda: loop.call_at(0.0, int))
        wait_until(lambda: "turn of the loop failed" in caplog.text)
    monkeypatch.setattr(logging.Logger, "handle", fail)
    loop.post(fail)
    loop.post(ran.set)
    assert ran.wait(WAIT_S)
    loop.stop()


def test_a_serial_thread_survives_a_job():
    thread, ran = SerialThread("test"), threading.Event()
    thread.run(sys.exit)
    thread.run(ran.set)
    assert ran.wait(WAIT_S)


def test_a_job_waits_for_the_jobs_of_another_serial_thread_but_not_for_itself():
    first, second, seen = SerialThread("test"), SerialThread("test"), queue.SimpleQueue()
    asked, finished = threading.Event(), threading.Event()

    def slow():
        asked.wait(WAIT_S)
        finished.wait(0.05)
        seen.put("slow")

    def finishing():
        first.finish(10 * WAIT_S)
        asked.set()
        second.finish(WAIT_S)
        seen.put("finished")
        finished.set()

    second.run(slow)
    first.run(finishing)
    assert [seen.get(timeout=WAIT_S) for _ in range(2)] == ["slow", "finished"]


def test_only_the_job_that_has_excused_itself_is_not_waited_for():
    thread, begun, finished, seen = SerialThread("test"), threading.Event(), threading.Event(), []

    def later():
        begun.set()
        seen.append(finished.wait(0.05))

    thread.run(thread.excuse_caller)
    thread.run(later)
    assert begun.wait(WAIT_S)
    thread.finish(WAIT_S)
    finished.set()
    assert seen == [False]


def test_an_async_handler_cannot_end_the_servers_loop(rpc_serve):
    class Careless:
        async def stop(self):
            asyncio.get_running_loop().stop()

        async def cancel(self):
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()

    client = rpc_serve(Careless()).client
    for method in ("stop", "cancel") * 3:
        assert client.call(f"Careless.{method}") is None


def test_a_task_that_is_cancelled_before_its_start_gives_back_its_place(rpc_serve):
    entered, release = threading.Event(), threading.Event()

    class Careless:
        async def work(self):
            return "done"

        async def cancel(self):
            entered.set()
            release.wait(WAIT_S)
            await asyncio.sleep(0)  # the other task is made, and has not begun yet
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()

    served = rpc_serve(Careless(), concurrency_max="Careless.work=1")
    served.client.future("Careless.cancel")
    assert entered.wait(WAIT_S)
    waiting = served.client.future("Careless.work")
    served.client.future("Careless.missing").exception()  # the loop has passed the call on
    served.client.future("Careless.missing").exception()
    release.set()
    assert waiting.exception().code is StatusCode.UNKNOWN
    assert served.client.call("Careless.work") == "done"


def test_a_page_has_a_context_of_its_own_and_may_exit(serving):
    user = contextvars.ContextVar("user", default="nobody")
    serving.server.pages.add("/who", lambda _: (HttpReply.text(200, user.get()), user.set("a"))[0])
    serving.server.pages.add("/exit", sys.exit)
    with contextlib.closing(http.client.HTTPConnection(serving.address, timeout=WAIT_S)) as link:
        for path, words in (("/who", b"nobody"), ("/who", b"nobody"), ("/exit", b"page failed")):
            link.request("GET", path)
            assert words in link.getresponse().read()


def test_a_server_under_test_takes_the_path_of_production(rpc_serve):
    class Path:
        def first(self):
            return [(frame.filename, frame.name) for frame in traceback.extract_stack()]

    served = rpc_serve(Path())
    with RpcServer("127.0.0.1:0") as server, RpcClient(server.address) as client:
        server.add_object(Path())
        assert served.client.call("Path.first") == client.call("Path.first")
    served.faults.refuse(code=StatusCode.ABORTED)
    assert served.client.future("Path.first").exception().code is StatusCode.ABORTED


def test_the_precision_of_decimal_belongs_to_one_call(rpc_serve):
    class Prices:
        def round(self):
            before, decimal.getcontext().prec = decimal.getcontext().prec, 2
            return before

    with decimal.localcontext() as own:
        client = rpc_serve(Prices()).client
        assert [client.call("Prices.round"), client.call("Prices.round"), own.prec] == [28] * 3


def test_an_abort_frees_the_values_of_its_handler_without_the_collector(rpc_serve):
    alive = weakref.WeakSet()

    class Vault:
        def read(self, controller):
            alive.add(value := Vault())
            controller.abort(StatusCode.NOT_FOUND, str(value))

    gc.disable()
    try:
        assert rpc_serve(Vault()).client.future("Vault.read").exception()
        wait_until(lambda: not alive)
    finally:
        gc.enable()


def test_a_callers_text_begins_no_line_in_the_log_of_asyncio(rpc_serve, caplog):
    class Jobs:
        async def start(self, text):
            asyncio.get_running_loop().call_soon(getattr, None, text)

    rpc_serve(Jobs()).client.call("Jobs.start", "a\nFORGED")
    wait_until(lambda: "FORGED" in caplog.text)
    assert "\nFORGED" not in caplog.text
