"""What a stop does with the tasks and threads that remain on the server's own asyncio loop."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import threading

import pytest
from launch.process import wait_until

import libevrpc
from libevrpc import RpcClient, RpcServer
from unit_test.support.rpc import WAIT_S

pytestmark = pytest.mark.live

PROGRAM = """
import asyncio, atexit, os, sys, threading
from concurrent.futures import ThreadPoolExecutor
import libevrpc, libevrpc.server.threads

libevrpc.server.threads._JOIN_S = float(os.environ["JOIN_S"])
if os.environ["LOOP"] == "asyncio":
    sys.modules["uvloop"] = None

def say(text):
    os.write(1, f"{text}\\n".encode())

def hang():
    say("began")
    threading.Event().wait()

def after_main_thread(text):
    threading.main_thread().join()
    say(text)

def after_stop(stopped):
    stopped.wait()
    threading.Event().wait(0.3)  # An exit that does not wait comes in this time.
    say("pool")

class Reports:
    def __init__(self):
        self._stopped, self._pool = threading.Event(), ThreadPoolExecutor(1)

    @libevrpc.on_stop
    def close(self):
        self._stopped.set()

    async def build(self, sets_executor):
        loop = asyncio.get_running_loop()
        if sets_executor:
            loop.set_default_executor(ThreadPoolExecutor(64))
        atexit.register(say, "exit")
        threading.Thread(target=after_main_thread, args=["thread"], daemon=False).start()
        loop.run_in_executor(self._pool, after_stop, self._stopped)
        await asyncio.to_thread(hang)
"""


@contextlib.contextmanager
def blocked_program(folder, flags=(), sets_executor=False, loop="uvloop", join_s=0.3):
    """Serve until a handler waits for a blocked thread; the process writes its log to `log`."""
    (folder / "app.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "libevrpc", "serve", "app:Reports", "--listen", "127.0.0.1:0"]
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(
            [*command, *flags],
            cwd=folder,
            env=os.environ | {"LOOP": loop, "JOIN_S": str(join_s)},
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            start_new_session=True,
        ) as process,
    ):
        try:
            with RpcClient(process.stdout.readline().split()[-1], timeout_s=10 * WAIT_S) as client:
                client.future("Reports.build", sets_executor)
                assert process.stdout.readline() == "began\n"
                yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "sets_executor", "loop"),
    [
        ("", False, "uvloop"),
        ("", False, "asyncio"),
        ("", True, "uvloop"),
        ("", True, "asyncio"),
        ("--processes 2 --start-method fork", False, "uvloop"),
        ("--processes 2 --start-method spawn", False, "uvloop"),
    ],
)
def test_the_exit_leaves_a_blocked_thread_and_waits_for_the_programs_own(
    tmp_path, flags, sets_executor, loop
):
    words = ["--drain-s", "0.01", *flags.split()]
    with blocked_program(tmp_path, words, sets_executor, loop) as process:
        process.terminate()
        assert process.communicate(timeout=WAIT_S)[0].split() == ["pool", "thread", "exit"]
    log = (tmp_path / "log").read_text()
    assert process.returncode == 0, log
    assert "the stop abandons threads=1" in log
    assert "hang (" in log
    assert "exiting although" not in log


@pytest.mark.slow
def test_a_second_signal_leaves_a_blocked_thread_at_once(tmp_path):
    with blocked_program(tmp_path, ["--drain-s", "600"], join_s=600) as process:
        process.terminate()
        wait_until(lambda: "stopping" in (tmp_path / "log").read_text())
        process.terminate()
        wait_until(lambda: "the stop abandons threads=1" in (tmp_path / "log").read_text())


@pytest.mark.slow
def test_a_server_starts_its_loop_after_the_main_thread_has_ended():
    program = (
        "import sys, threading, libevrpc\n"
        "sys.modules['uvloop'] = None\n"
        "class Late:\n"
        "    async def run(self): return 7\n"
        "def serve():\n"
        "    threading.main_thread().join()\n"
        "    server = libevrpc.RpcServer('127.0.0.1:0')\n"
        "    server.add_object(Late())\n"
        "    with server, libevrpc.RpcClient(server.address) as client:\n"
        "        print(client.call('Late.run'))\n"
        "threading.Thread(target=serve).start()\n"
    )
    assert subprocess.check_output([sys.executable, "-c", program]) == b"7\n"


class Background:
    """Runs a coroutine as its start hook, and another as its stop hook."""

    def __init__(self, start, stop=None):
        self._start, self._stop = start, stop

    @libevrpc.on_start
    async def open(self):
        self.started = await self._start()

    @libevrpc.on_stop
    async def close(self):
        self.closed = self._stop and await self._stop(self.started)

    async def ping(self):
        return True


def start_and_stop(service):
    server = RpcServer("127.0.0.1:0")
    server.add_object(service)
    server.start()
    server.stop()


async def refresh():
    await asyncio.Event().wait()


def test_a_stop_names_the_tasks_that_only_it_cancels(caplog):
    async def start():
        return [asyncio.create_task(refresh()) for _ in range(3)]

    async def stop(tasks):
        tasks[0].cancel()

    start_and_stop(service := Background(start, stop))
    assert all(task.cancelled() for task in service.started)
    warnings = [each.message for each in caplog.records if each.levelname == "WARNING"]
    assert warnings == ["the stop cancels tasks=2: 2 refresh"]


@pytest.mark.slow
def test_a_stop_waits_for_a_thread_that_ends_and_warns_of_nothing(caplog):
    may_end, ended = threading.Event(), threading.Event()

    def save():
        may_end.wait(WAIT_S)
        threading.Event().wait(0.15)  # A stop that does not wait returns in this time.
        ended.set()

    async def start():
        return asyncio.get_running_loop().run_in_executor(None, save)

    async def stop(_):
        may_end.set()

    start_and_stop(Background(start, stop))
    assert ended.is_set()
    assert not [each for each in caplog.records if each.levelname == "WARNING"]


def test_a_stop_hook_gets_a_thread_although_all_are_blocked():
    may_end = threading.Event()

    async def start():
        loop = asyncio.get_running_loop()
        return [loop.run_in_executor(None, may_end.wait, WAIT_S) for _ in range(32)]

    async def stop(blocked):
        had_to_wait = await asyncio.to_thread(lambda: any(each.done() for each in blocked))
        may_end.set()
        return "late" if had_to_wait else "at once"

    start_and_stop(service := Background(start, stop))
    assert service.closed == "at once"


@pytest.mark.slow
def test_a_task_that_ignores_its_cancellation_is_logged_with_its_loop(caplog, monkeypatch):
    monkeypatch.setattr("libevrpc.server.threads._JOIN_S", 0.5)
    may_end = threading.Event()

    async def stubborn():
        try:
            await refresh()
        finally:
            may_end.wait(WAIT_S)

    async def start():
        return asyncio.create_task(stubborn())

    start_and_stop(Background(start))
    may_end.set()
    assert "the stop abandons threads=1" in caplog.text
