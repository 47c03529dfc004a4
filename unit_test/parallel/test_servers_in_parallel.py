"""Counters, limits and stacks of a server stay right while its threads run on several cores."""

import asyncio
import http.client
import json
import os
import subprocess
import sys
import sysconfig
import threading
from collections.abc import Iterator
from contextlib import closing

import pytest

import libevrpc
from libevrpc import RpcError, StatusCode, gil
from libevrpc.observe.metrics import Histogram
from libevrpc.observe.throttle import Throttle
from libevrpc.protocols.prpc.codec import encode_request
from libevrpc.server.executors.coroutines import CoroutineRunner
from libevrpc.server.monitoring.running import task_stacks
from libevrpc.server.monitoring.stacks import thread_stacks
from libevrpc.server.server import parts_of
from unit_test.support.rpc import ECHO, WAIT_S, Raw, body, wait_until
from unit_test.support.threads import THREADS, on_threads

pytestmark = pytest.mark.live
free_threaded = pytest.mark.skipif(not gil.IS_FREE_THREADED, reason="it needs Python without GIL")


# -- counts ---------------------------------------------------------------------------------


def test_a_histogram_loses_no_duration():
    histogram = Histogram()
    on_threads(lambda _: [histogram.add(0.5) for _ in range(20_000)])
    counts, sum_s = histogram.read()
    assert (counts[-1], sum_s) == (THREADS * 20_000, THREADS * 10_000.0)


def test_the_lines_of_a_log_count_every_fault():
    throttle = Throttle(every_s=50)
    logged = on_threads(lambda _: sum(throttle.due(now_s) for now_s in range(20_000)))
    assert sum(logged) + throttle.count == THREADS * 20_000


def test_a_forked_child_can_warn_although_its_parent_held_the_lock():
    throttle = Throttle()
    throttle._lock.acquire()  # noqa: SLF001
    throttle.after_fork()
    assert throttle.due(0.0) == 1


class SlowCount(int):
    """A count whose additions take long enough for another loop to come between."""

    def __add__(self, other):
        threading.Event().wait(0.0002)
        return SlowCount(int(self) + other)


@pytest.mark.parametrize("inline", [True, False])
def test_a_method_counts_the_calls_of_all_loops(serve, inline):
    serving = serve(inline=inline, threads=THREADS)
    parts_of(serving.server).services.methods.find(ECHO.full_name, "Echo").calls = SlowCount()
    payload = body("a")
    frames = [encode_request(ECHO.full_name, "Echo", n, payload, timeout_ms=0) for n in range(100)]

    def call(_):
        with closing(Raw(serving.server.address)) as raw:
            raw.send(b"".join(frames))
            assert {raw.reply().error_code for _ in frames} == {0}

    on_threads(call)
    counts = serving.server.statistics()
    assert [counts.calls, *(each.calls for each in counts.methods)] == [THREADS * 100] * 2


@pytest.mark.slow
def test_a_limit_admits_no_call_too_many(serve):
    serving, inside, seen = serve(threads=THREADS, concurrency_max="Work.run=2"), [], []

    class Work:
        def run(self):
            inside.append(None)
            threading.Event().wait(0.0002)
            seen.append(len(inside))
            inside.pop()

    def call(number):
        refused = 0
        for _ in range(150):
            try:
                clients[number].call("Work.run")
            except RpcError as error:
                refused += error.code is StatusCode.RESOURCE_EXHAUSTED
        return refused

    serving.server.add_object(Work())
    clients = [serving.client(retries_max=0) for _ in range(THREADS)]
    refused = sum(on_threads(call))
    assert (max(seen), len(seen) + refused) == (2, THREADS * 150)
    assert serving.server.statistics().refused == refused


# -- stacks ---------------------------------------------------------------------------------


def zählen():
    while True:
        yield


def test_the_stack_of_a_thread_that_keeps_running_can_be_read(monkeypatch):
    if not gil.is_enabled():  # Reading these frames would crash the interpreter, but only rarely.
        monkeypatch.delattr(sys, "_current_frames")

    def shallow(numbers):
        return next(numbers)

    def work():
        numbers = zählen()
        while not is_over.is_set():
            shallow(numbers)

    def has_seen_generator():
        for _ in range(200):
            stacks.add(thread_stacks([thread.ident])[thread.ident])
        return gil.is_enabled() or any(each[0].startswith("zählen (parallel/") for each in stacks)

    is_over, thread, stacks = threading.Event(), threading.Thread(target=work), set()
    thread.start()
    try:
        wait_until(has_seen_generator)
    finally:
        is_over.set()
        thread.join()
    assert any("work (parallel/test_servers_in_parallel.py:" in each[-1] for each in stacks)


@free_threaded
def test_a_task_is_read_only_by_its_loop():
    runner, is_free, coroutine = CoroutineRunner(None), threading.Event(), asyncio.sleep(0)
    try:
        runner.loop.call_soon_threadsafe(is_free.wait)
        assert task_stacks([coroutine], runner) == [()]
        is_free.set()
        wait_until(lambda: "sleep (asyncio/" in "".join(*task_stacks([coroutine], runner)))
    finally:
        is_free.set()
        runner.stop(WAIT_S)
        coroutine.close()


# -- protobuf and the GIL -------------------------------------------------------------------


@libevrpc.service
class Shop:
    def count(self, number: int) -> int:
        libevrpc.current_controller().response_fields["shelf"] = "a"
        return number

    def fail(self) -> None:
        raise RpcError(StatusCode.NOT_FOUND, "no such item")

    def double(self, numbers: Iterator[int]) -> Iterator[int]:
        return (2 * each for each in numbers)


@free_threaded
@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_typed_calls_run_no_code_of_protobuf(serving, wire):
    def add_tenant(call):
        call.metadata["tenant"] = "alice"

    def note(frame, event, argument):
        if "google/protobuf" in frame.f_code.co_filename:
            used.add(frame.f_back.f_code.co_qualname)

    serving.server.add_object(Shop())
    shop, used = serving.client(wire=wire, interceptors=[add_tenant]).proxy(Shop), set()
    threading.setprofile_all_threads(note)
    try:
        for _ in range(10):  # Heartbeats and the first questions of a connection do use protobuf.
            used.clear()
            assert (shop.count(1), list(shop.double(iter([1, 2])))) == (1, [2, 4])
            with pytest.raises(RpcError, match="no such item"):
                shop.fail()
            if not used:
                return
    finally:
        threading.setprofile_all_threads(None)
    pytest.fail(" ".join(used))


STARTS = """
import logging, sys, libevrpc
logging.basicConfig()
for name in sys.argv[1:]:
    __import__(name)
with libevrpc.RpcServer("127.0.0.1:0") as server, libevrpc.RpcClient(server.address):
    print(sys._is_gil_enabled())
"""
NEEDS_GIL = """
#include <Python.h>
static PyModuleDef definition = {PyModuleDef_HEAD_INIT, "uvloop"};
PyMODINIT_FUNC PyInit_uvloop(void) { return PyModule_Create(&definition); }
"""


@pytest.fixture
def old_extension(tmp_path):
    """Give a folder with an extension that needs the GIL, named as an optional dependency."""
    (source := tmp_path / "old.c").write_text(NEEDS_GIL)
    include = sysconfig.get_path("include")
    command = ["cc", "-shared", "-fPIC", "-I", include, source, "-o", tmp_path / "uvloop.so"]
    subprocess.run(command, check=True)
    return tmp_path


def output_of(*words, folder="", **variables):
    variables["PYTHONPATH"] = os.pathsep.join([str(folder), os.environ.get("PYTHONPATH", "")])
    command, env = [sys.executable, *words], os.environ | variables
    return subprocess.check_output(command, env=env, stderr=subprocess.STDOUT, text=True)


def test_the_status_page_of_a_free_threaded_server_shows_the_gil(serving):
    with closing(http.client.HTTPConnection(serving.server.address, timeout=WAIT_S)) as link:
        link.request("GET", "/status", headers={"Accept": "application/json"})
        status = json.load(link.getresponse())
    assert status.get("gil") == ("off" if gil.IS_FREE_THREADED else None)


@free_threaded
def test_the_start_log_says_if_a_module_has_turned_the_gil_on(old_extension):
    assert output_of("-c", STARTS) == "False\n"
    assert output_of("-c", STARTS, PYTHON_GIL="1") == "True\n"
    assert gil.TURNED_ON in output_of("-c", STARTS, "uvloop", folder=old_extension)


@free_threaded
def test_the_version_names_the_module_that_turns_the_gil_on(old_extension):
    def last_line(**more):
        return output_of("-m", "libevrpc", "--version", **more).splitlines()[2:]

    assert last_line() == ["GIL: off"]
    assert last_line(PYTHON_GIL="1") == ["GIL: on, by PYTHON_GIL or -X gil"]
    assert last_line(folder=old_extension) == ["GIL: on, since the module uvloop needs it"]
