"""Every sample runs by one command, and says what is wrong in one line."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from unit_test.interop.clusters import ROOT, Cluster, Process
from unit_test.support.net import dead_address, free_port
from unit_test.support.rpc import wait_until

pytestmark = [pytest.mark.live, pytest.mark.slow]

SAMPLES = sorted(path.parent for path in ROOT.glob("samples/*/run.py"))
RUN_S = 120.0
"""A sample takes five seconds, on a machine that has nothing else to do."""
CLIENTS = {"client.py", "caller.py"}
PAIRS = [folder for folder in SAMPLES if (folder / "server.py").exists()]


def run(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *words],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )


def test_there_are_samples_and_each_is_explained() -> None:
    assert len(SAMPLES) >= 7
    assert len(PAIRS) >= 6
    for folder in ROOT.glob("samples/*/"):
        assert folder in SAMPLES, f"{folder} has no run.py"
        assert (folder / "README.md").read_text().startswith(f"# {folder.name}\n")


@pytest.mark.parametrize("folder", SAMPLES, ids=lambda folder: folder.name)
def test_a_sample_runs_by_one_command(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if folder.name == "embeddings" and not os.environ.get("LIBEVRPC_TEST_MODEL"):
        pytest.skip("it downloads a model, so only `make test-full` runs it")
    if folder.name == "center_cluster":
        # The default balancer avoids a node that a busy machine has made slow.
        monkeypatch.setenv("LIBEVRPC_CLIENT_BALANCER", "round_robin")
    done = run(str(folder / "run.py"))
    assert done.returncode == 0, done.stderr
    assert "wrong call: " in done.stdout
    if folder.name == "embeddings":
        assert "60 vectors of 384 numbers\nprocesses: 2\n" in done.stdout
        refunds, *others = map(float, re.findall(r"(?m)^ ?(-?\d\.\d\d) ", done.stdout))
        assert refunds > 0.4 > 0.2 > max(others)
    lines = done.stdout.splitlines()
    if folder.name == "echo":
        for way in ("subclass", "stub", "future"):
            assert lines.count(f"by {way}: Hello! test") == 2
        assert "wrong call: UNIMPLEMENTED (1002)" in lines[-1]
    if folder.name == "center_cluster":
        before, after = done.stdout.split("node 1 is killed")
        assert "without a key were answered by nodes [1, 2, 3]" in before
        assert "without a key were answered by nodes [2, 3]" in after
        assert before.count(" leads in epoch ") == after.count(" leads in epoch ") == 1
    if folder.name.startswith("tinyrpc_"):
        assert "call Foo.Sum: 4 + 16 = 20" in lines
        assert "broadcast Foo.Sum: 4 + 16 = [20, 20]" in lines  # by both servers
        # two sleep for longer than the deadline, a third for as long: it may go either way
        assert sum("broadcast Foo.Sleep: no answer" in line for line in lines) in (2, 3)


@pytest.fixture
def full_pipe() -> Iterator[int]:
    """Give a full pipe: a process that prints to it blocks until it is killed."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(writer, bytes(4096))
    os.set_blocking(writer, True)
    yield writer
    os.close(writer)
    os.close(reader)


@pytest.mark.parametrize("name", ["echo", "mprpc_user", "tinyrpc_etcd"])
@pytest.mark.thinned
def test_a_sample_that_is_killed_leaves_no_servers_behind(name: str, full_pipe: int) -> None:
    """The others start theirs with the same words. What is printed waits for the end, and there
    for ever, so that the client is there however late we look.
    """
    for path in ROOT.glob("samples/*/run.py"):
        text = path.read_text()
        starts = len(re.findall(r"Popen\(command", text))
        assert ("subprocess" in text) <= starts <= len(re.findall(r"\*WITH_US,", text)), path
    buffered = {key: each for key, each in os.environ.items() if key != "PYTHONUNBUFFERED"}
    words = [sys.executable, f"samples/{name}/run.py"]
    sample = psutil.Popen(words, cwd=ROOT, env=buffered, stdout=full_pipe)
    found: list[psutil.Process] = []

    def works() -> bool:
        found[:] = sample.children(recursive=True)
        assert sample.poll() is None, "it has ended by itself"
        return any(is_client(each) for each in found)

    try:
        wait_until(works, RUN_S)
        sample.kill()
        servers = [each for each in found if not is_client(each)]
        assert servers
        wait_until(lambda: all(is_over(each) for each in servers), RUN_S)
    finally:
        for each in (sample, *found):
            with contextlib.suppress(psutil.NoSuchProcess):
                each.kill()
        sample.wait()


def is_over(process: psutil.Process) -> bool:
    """Return whether a process has ended, reaped or not."""
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def is_client(process: psutil.Process) -> bool:
    """Return whether a process is a sample's client, judged by its command line."""
    with contextlib.suppress(psutil.Error):
        return not CLIENTS.isdisjoint(Path(word).name for word in process.cmdline())
    return False


def test_an_inline_server_answers_and_stops_by_a_signal(tmp_path: Path) -> None:
    words = ["samples/echo/server.py", "--listen", "127.0.0.1:0", "--inline"]
    server = Process([sys.executable, *words], tmp_path / "log").start()
    try:
        target = server.first_line().removeprefix("listening on ")
        done = run("samples/echo/client.py", target, "--message", "x", "--count", "3")
        assert done.stdout.count(": x\n") == 9
        server.signal(signal.SIGTERM)
        assert server.wait() == 0
        assert "Traceback" not in (tmp_path / "log").read_text()
    finally:
        server.end()


SIGTERM_AT_THE_FIRST_LINE = """
import os, runpy, signal, sys

def flush():
    sys.stdout = sys.__stdout__
    sys.stdout.flush()
    signal.raise_signal(signal.SIGTERM)

sys.stdout = type("Output", (), {"write": sys.stdout.write, "flush": staticmethod(flush)})()
del sys.argv[0]
if os.path.isfile(sys.argv[0]):
    sys.path.insert(0, os.path.dirname(sys.argv[0]))
    runpy.run_path(sys.argv[0], run_name="__main__")
else:
    runpy.run_module(sys.argv[0], run_name="__main__")
"""


@pytest.mark.parametrize(
    "command",
    [
        "libevrpc.cli registry --listen 127.0.0.1:0",
        "samples/center_cluster/server.py --listen 127.0.0.1:0 --centers-list {0}/list --id 1",
        "samples/echo/server.py --listen 127.0.0.1:0",
        "samples/lars_echo/echo.py --listen 127.0.0.1:0",
        "samples/mprpc_user/callee.py -i {0}/conf",
        "samples/plain_object/server.py --listen 127.0.0.1:0",
        "samples/tinyrpc_etcd/server.py --listen 127.0.0.1:0 --registry none",
        "samples/tinyrpc_http/registry.py --listen 127.0.0.1:0",
        "samples/tinyrpc_http/server.py --listen 127.0.0.1:0 --registry none",
        "samples/tinyrpc_tcp/server.py --listen 127.0.0.1:0",
    ],
    ids=lambda command: command.split()[0],
)
@pytest.mark.thinned
def test_a_server_handles_sigterm_from_its_first_line_on(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    (tmp_path / "list").write_text(f"1 127.0.0.1 {free_port()} {free_port()}\n")
    (tmp_path / "conf").write_text("rpcserverip = 127.0.0.1\nrpcserverport = 0\nregistry = none\n")
    done = run("-c", SIGTERM_AT_THE_FIRST_LINE, *command.format(tmp_path).split())
    assert done.stdout.startswith("listening on "), done.stderr
    assert done.returncode == 0, done.stderr


def test_the_echo_sample_is_found_by_its_registry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with Cluster(tmp_path, 1) as cluster:
        words = ["samples/echo/server.py", "--listen", "127.0.0.1:0"]
        server = cluster.run_python(*words, "--registry", cluster.target())
        cluster.await_servers(server.first_line().removeprefix("listening on "))
        done = run("samples/echo/client.py", cluster.target())
        assert (done.returncode, done.stderr) == (0, "")


WITH_EACH_COMMAND_LINE = """
import os, runpy, sys

script, *command_lines = sys.argv[1:]
sys.path[0] = os.path.dirname(script)
for line in command_lines:
    sys.argv[1:] = line.split()
    try:
        runpy.run_path(script, run_name="__main__")
    except SystemExit as end:
        print(repr(end.code), file=sys.stderr)
"""
"""Runs a script several times in one process. Each exit status follows that run's stderr."""


@pytest.mark.parametrize("folder", PAIRS, ids=lambda folder: folder.name)
def test_wrong_arguments_and_absent_servers_are_one_line(folder: Path) -> None:
    for script, statuses in (
        ("server.py", {"--frobnicate": 2, "--listen nowhere": 2}),
        ("client.py", {"": 2, "127.0.0.1:x": 2, dead_address(): 3}),
    ):
        done = run("-c", WITH_EACH_COMMAND_LINE, str(folder / script), *statuses)
        assert done.returncode == 0, done.stderr
        lines = done.stderr.splitlines()
        assert len(lines) == 2 * len(statuses), done.stderr
        assert all(line.startswith(f"{script}: ") for line in lines[::2]), done.stderr
        assert lines[1::2] == [str(status) for status in statuses.values()], done.stderr


@pytest.mark.parametrize(
    ("name", "option"), [("mprpc_user", "--zookeeper"), ("tinyrpc_etcd", "--etcd")]
)
def test_a_registry_that_is_not_there_is_reported_at_once(name: str, option: str) -> None:
    absent = dead_address()
    done = run(f"samples/{name}/run.py", option, absent)
    assert (done.returncode, done.stderr) == (1, f"run.py: no server listens at {absent}\n")


@pytest.mark.parametrize("count", ["0", "two"])
def test_no_calls_are_no_success(count: str) -> None:
    done = run("samples/echo/client.py", dead_address(), "--count", count)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr == (
        f"client.py: argument --count: {count!r} is not a whole number from 1 on\n"
    )
