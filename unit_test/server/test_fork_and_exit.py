"""A handler's child is an ordinary process, and a program ends without tracebacks."""

import contextlib
import subprocess
import sys

import pytest

from libevrpc import RpcClient
from unit_test.support.rpc import WAIT_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

PYTHON = [sys.executable, "-W", "ignore::DeprecationWarning", "-c"]  # about forks
SERVER = """
import multiprocessing, os, signal, sys
from libevrpc import EvrpcError, RpcClient, RpcServer, batched, inline
def forked(leave):
    if not leave:
        return None
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if leave != "return":
        sys.exit(3 if leave == "exit" else leave)
class Jobs:
    def terminate(self):
        child = multiprocessing.get_context("fork").Process(target=signal.pause)
        child.start()
        child.terminate()
        child.join(5)
        child.kill()
        return child.exitcode
    def worker(self, leave):
        return forked(leave)
    @inline
    def inline(self, leave):
        return forked(leave)
    async def coroutine(self, leave):
        return forked(leave)
    @batched(size_max=2, wait_s=60)
    def size(self, items):
        return [len(items)] * len(items)
    def size_in_child(self):
        if not (child := os.fork()):
            signal.alarm(5)
            os._exit(self.size(None))
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    def relay(self, address, wire):
        with RpcClient(address, wire=wire) as client, client.stream("Feed.watch") as stream:
            raw = client.open_stream("Feed.raw") if wire == "prpc" else stream
            future, first = client.future("Feed.wait"), next(stream)
            if not (child := os.fork()):
                signal.alarm(5)
                future.cancel()
                with raw:
                    for read in (future.result, stream.__next__, raw.__next__):
                        try:
                            read()
                        except EvrpcError:
                            continue
                        os._exit(9)
                sys.exit(0)
            status = os.waitpid(child, 0)[1]
            client.call("Feed.go_on")
            return status, first, *stream, future.result(), raw is stream or not raw.closed
server = RpcServer("127.0.0.1:0", processes=int(sys.argv[1]), inline_warn_s=60)
server.add_object(Jobs())
server.start()
def announce():
    print(server.address, flush=True)
server.run(started=announce)
"""


class Feed:
    def __init__(self):
        self._goes_on = False

    def watch(self, controller):
        yield 1
        yield self.wait(controller)

    def wait(self, controller):
        while not (self._goes_on or controller.wait_cancelled(0.01)):
            pass
        return 2

    def raw(self, controller):
        controller.accept_stream()

    def go_on(self):
        self._goes_on = True


@contextlib.contextmanager
def jobs(processes=1, errors=""):
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([*PYTHON, SERVER, str(processes)], **pipes) as process:
        try:
            with RpcClient(process.stdout.readline().strip(), timeout_s=WAIT_S) as client:
                yield client
            process.terminate()
            assert process.communicate(timeout=WAIT_S) == ("", errors)
        finally:
            process.kill()


@pytest.mark.parametrize("processes", [1, 2])
def test_a_child_ends_by_a_signal_that_comes_at_once(processes):
    with jobs(processes) as client:
        for _ in range(5):
            assert client.call("Jobs.terminate") == -15


@pytest.mark.parametrize("method", ["worker", "inline", "coroutine"])
def test_a_child_ends_when_it_leaves_the_handler(method):
    with jobs() as client:
        for leave, status in (("exit", 3), ("return", 0)) * 2:
            assert client.call(f"Jobs.{method}", leave) == status
            for _ in range(200):  # the next fork is on the fastest path
                client.call(f"Jobs.{method}", "")


@pytest.mark.parametrize("processes", [1, 2])
def test_a_child_runs_a_batched_method_without_waiting_for_further_calls(processes):
    with jobs(processes) as client:
        assert client.call("Jobs.size_in_child") == 1


def test_a_child_that_exits_with_a_text_prints_no_traceback():
    with jobs(errors="disk full\n") as client:
        assert client.call("Jobs.worker", "disk full") == 1


@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_a_child_cannot_read_or_end_the_calls_of_its_parent(rpc_serve, wire):
    with jobs() as client:
        assert client.call("Jobs.relay", rpc_serve(Feed()).address, wire) == [0, 1, 2, 2, True]


def test_a_child_does_not_keep_the_signal_handlers_of_the_program():
    program = SERVER.partition("def announce")[0] + (
        "signal.signal(signal.SIGTERM, print)\n"
        "print(RpcClient(server.address, timeout_s=20).call('Jobs.terminate'))"
    )
    assert subprocess.check_output([*PYTHON, program, "1"]) == b"-15\n"


HOLDING = """
def hold():
    with {} as held:
        {}
        yield
next(holder := hold())
"""
AT_EXIT = """
client = aio.RpcClient(address)
asyncio.run(client.call("Feed.go_on"))
atexit.register(lambda: asyncio.run(client.close()))
atexit.register(lambda: asyncio.run(client.oneway("Feed.go_on")))
"""
ENDINGS = {
    "stream": HOLDING.format("RpcClient(address).stream('Feed.watch')", "next(held)"),
    "grpc": HOLDING.format("RpcClient(address, wire='grpc').stream('Feed.watch')", "next(held)"),
    "raw stream": HOLDING.format(
        "(c := RpcClient(address)).open_stream('Feed.raw')", "held.send(b'a')"
    ),
    "client": HOLDING.format("RpcClient(address)", "next(held.stream('Feed.watch'))"),
    "server": HOLDING.format("RpcServer('127.0.0.1:0')", "pass"),
    "exit function": AT_EXIT,
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_program_ends_quietly(rpc_serve, ending):
    program = "import asyncio, atexit\nfrom libevrpc import RpcClient, RpcServer, aio\n"
    program += f"address = {rpc_serve(Feed()).address!r}\n{ENDINGS[ending]}"
    done = subprocess.run([*PYTHON, program], capture_output=True, text=True, timeout=2 * WAIT_S)
    assert (done.returncode, done.stderr) == (0, "")
