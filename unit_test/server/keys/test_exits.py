"""However a program ends, it saves its values, or its exit status shows the loss."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import psutil
import pytest

import libevrpc
from libevrpc import PerKey, RpcClient, RpcError, RpcServer, StatusCode, testing
from libevrpc.server import exits
from unit_test.support.parallel import tracing

pytestmark = pytest.mark.live
posix = pytest.mark.skipif(sys.platform == "win32", reason="sends POSIX signals")
linux = pytest.mark.skipif(sys.platform != "linux", reason="has several processes")

NOTES = """
import asyncio, atexit, os, signal, sys, threading, time
from pathlib import Path
import libevrpc

def save(user, notes):
    if os.environ["SAVE"] == "fails":
        raise ConnectionError("the database is down")
    if os.environ["SAVE"] == "hangs":
        print("saving", flush=True)
        threading.Event().wait()
    Path(user).write_text("".join(notes))

async def save_async(user, notes):
    await asyncio.to_thread(save, user, notes)

@libevrpc.service(key="user")
class Notes:
    def __init__(self):
        used = save_async if os.environ["SAVE"] == "async" else save
        self._notes = libevrpc.PerKey(lambda user, fence: [], used, save_within_s=3600)

    def add(self, user: str, note: str) -> None:
        with self._notes.hold(user) as notes:
            notes.append(note)

def new_server(**settings):
    server = libevrpc.RpcServer("127.0.0.1:0", drain_s=0.2, **settings)
    server.add_object(Notes())
    return server

def add(server):
    with libevrpc.RpcClient(server.address) as client:
        client.proxy(Notes).add("ada", "bolts")

def started(**settings):
    (server := new_server(**settings)).start()
    add(server)
    return server
"""
LATE_THREAD = """
(server := new_server()).start()
threading.Thread(target=lambda: (threading.main_thread().join(), add(server))).start()
"""
ON_A_LOOP = """
async def main():
    async with new_server() as server:
        await asyncio.to_thread(add, server)
        print("ready", flush=True)
        for _ in range(%d):
            await asyncio.sleep(0.1)
asyncio.run(main())
"""
RUN_ASYNC = """
async def main():
    await (server := new_server()).__aenter__()
    await asyncio.to_thread(add, server)
    asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGTERM)
    await server.run_async()
asyncio.run(main())
"""
ENDED_LOOP = "asyncio.run((server := new_server()).__aenter__()); add(server)"
ADDED_LATER = """
(server := libevrpc.RpcServer("127.0.0.1:0")).start()
server.add_object(Notes())
add(server)
"""
SLEEPS = "started(); print('ready', flush=True); [time.sleep(0.1) for _ in range(600)]"
"""Python handles a signal that arrives just before a sleep only after it, so these are short."""


@pytest.fixture
def launch(tmp_path):
    (tmp_path / "notes.py").write_text(NOTES)
    processes = []

    def launch(*arguments, save="works"):
        path = os.pathsep.join([str(Path(libevrpc.__file__).parents[1]), str(tmp_path)])
        process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=tmp_path,
            env={**os.environ, **tracing("libevrpc/server"), "SAVE": save, "PYTHONPATH": path},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        processes.append(process)
        return process

    yield launch
    for process in processes:
        process.kill()
        process.communicate()


@pytest.fixture
def program(launch):
    start = "from notes import *\n"
    if sys.platform != "win32":  # The tests may run under nohup.
        start += "signal.signal(signal.SIGHUP, signal.SIG_DFL)\n"
    return lambda code, save="works": launch("-c", start + code, save=save)


def end_of(process):
    errors = process.communicate(timeout=60)[1]
    return process.returncode, errors


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "save", "status"),
    [
        ("started()", "works", 0),
        ("started()", "async", 0),
        ("started(); sys.exit(3)", "works", 3),
        ("started(); 1 / 0", "async", 1),
        (LATE_THREAD, "works", 0),
        (ENDED_LOOP, "works", 0),
        (ADDED_LATER, "works", 0),
    ],
    ids=["end", "async", "exit", "exception", "late thread", "ended loop", "added later"],
)
@pytest.mark.thinned
def test_the_end_of_a_program_saves(program, tmp_path, code, save, status):
    ended, errors = end_of(program(code, save))
    assert ended == status, errors
    assert (tmp_path / "ada").read_text() == "bolts"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "status"),
    [
        ("started()", 120),
        ("started(); sys.exit(0)", 120),
        ("started().stop()", 1),
        ("with new_server() as server: add(server); sys.exit(0)", 1),
        ("server = started(); threading.Thread(target=server.stop).start(); server.wait()", 120),
        ("atexit.register(started().stop); threading.Timer(0.5, bool).start()", 120),
        ("started().run(started=lambda: signal.raise_signal(signal.SIGTERM))", 1),
        (ON_A_LOOP % 0, 1),
        (RUN_ASYNC, 1),
    ],
    ids=["end", "exit", "stop", "with", "thread", "atexit", "run", "async with", "run_async"],
)
@pytest.mark.thinned
def test_a_loss_shows_in_the_exit_status(program, code, status):
    ended, errors = end_of(program(code, "fails"))
    assert ended == status, errors
    assert "it has lost 1 of its values" in errors


@pytest.mark.slow
def test_an_exit_with_a_loss_skips_no_clean_up(program, tmp_path):
    code = "file = open('log', 'w'); atexit.register(file.write, 'last words'); started()"
    assert end_of(program(code, "fails"))[0] == 120
    assert (tmp_path / "log").read_text() == "last words"


@pytest.mark.slow
def test_an_async_save_whose_loop_has_ended_is_a_loss(program):
    assert end_of(program(ENDED_LOOP, "async"))[0] == 120


@posix
@pytest.mark.slow
@pytest.mark.parametrize("name", ["SIGHUP", "SIGTERM"])
@pytest.mark.parametrize("code", [SLEEPS, ON_A_LOOP % 600], ids=["thread", "loop"])
def test_a_signal_ends_a_program_only_after_its_saves(program, tmp_path, code, name):
    process = program(code, "async")
    assert process.stdout.readline() == "ready\n"
    process.send_signal(signal.Signals[name])
    assert end_of(process)[0] == 128 + signal.Signals[name]
    assert (tmp_path / "ada").read_text() == "bolts"


@posix
@pytest.mark.slow
def test_ctrl_c_in_the_saves_of_the_exit_is_a_loss(program):
    process = program("started()", "hangs")
    assert process.stdout.readline() == "saving\n"
    process.send_signal(signal.SIGINT)
    assert end_of(process)[0] == 120


@posix
@pytest.mark.slow
def test_a_second_signal_that_cuts_the_saves_short_is_a_loss(program):
    process = program("started().run(started=lambda: signal.raise_signal(15))", "hangs")
    assert process.stdout.readline() == "saving\n"
    process.terminate()
    assert end_of(process)[0] == 1


@linux
@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "save", "status"),
    [("spawn", "works", 0), ("spawn", "fails", 1), ("fork", "fails", 1), ("fork", "killed", 1)],
)
@pytest.mark.thinned
def test_a_parent_ends_with_the_loss_of_a_child(launch, fleet, method, save, status):
    options = f"--processes 2 --start-method {method} --registry {fleet.target} --drain-s 1"
    command = f"-m libevrpc serve notes:Notes --listen 127.0.0.1:0 {options}".split()
    process = launch(*command, save="hangs" if save == "killed" else save)
    assert process.stdout.readline().startswith("listening on")
    with RpcClient(fleet.target, timeout_s=30) as client:
        client.call("Notes.add", "ada", "bolts")
    children = psutil.Process(process.pid).children(recursive=True)
    process.terminate()
    if save == "killed":
        assert process.stdout.readline() == "saving\n"
        for child in children:
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()
    ended, errors = end_of(process)
    assert ended == status, errors
    assert ("values in process" in errors) == bool(status)


@posix
@pytest.mark.slow
def test_a_signal_kills_as_usual_once_another_thread_has_stopped_the_server(program):
    code = "server = started(); threading.Thread(target=server.stop).start(); server.wait()"
    assert end_of(program(f"{code}; signal.raise_signal(15)"))[0] == -signal.SIGTERM


def refuse(user, value):
    raise ConnectionError("the database is down")


@libevrpc.service(key="user")
class Unsaved:
    def __init__(self):
        self._values = PerKey(lambda user, fence: [], refuse, save_within_s=3600)

    def touch(self, user: str) -> None:
        with self._values.hold(user) as value:
            value.append(1)


@pytest.fixture
def server():
    made = RpcServer("127.0.0.1:0", drain_s=0.0)
    made.add_object(Unsaved())
    yield made
    made.stop()


def test_stop_raises_a_loss_once_and_on_the_main_thread(server):
    server.start()
    with RpcClient(server.address) as client:
        client.proxy(Unsaved).touch("ada")
    (thread := threading.Thread(target=server.stop)).start()
    thread.join()
    with pytest.raises(RpcError, match="lost 1 of its values") as caught:
        server.stop()
    assert caught.value.code is StatusCode.DATA_LOSS
    assert server not in exits.losses


def test_the_server_of_a_test_may_lose_values():
    with testing.serve(Unsaved(), drain_s=0.0) as served:
        served.client.proxy(Unsaved).touch("ada")
    assert served.server not in exits.losses


@posix
@pytest.mark.parametrize("handler", [signal.SIG_DFL, signal.SIG_IGN, print])
def test_only_the_default_handler_is_replaced_and_only_until_the_stop(server, handler):
    earlier = signal.signal(signal.SIGHUP, handler)
    try:
        with server:
            assert (signal.getsignal(signal.SIGHUP) == handler) == (handler != signal.SIG_DFL)
        assert signal.getsignal(signal.SIGHUP) == handler
    finally:
        signal.signal(signal.SIGHUP, earlier)
