"""The processes that tests start: ended in order, named with their log, never left behind."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import psutil
import pytest
from launch.etcd import EtcdCluster
from launch.process import Process, ServiceError, closed_address

import unit_test.support.services as services
from unit_test.support.rpc import wait_until

TOOLS = Path(__file__).resolve().parent.parent.parent / "tools"

ORPHAN = """
import sys
from pathlib import Path
from launch.process import Process
print(Process(["sleep", "600"], Path(sys.argv[1])).start().pid, flush=True)
sys.stdin.read()
"""


class StillbornCluster(EtcdCluster):
    """Its nodes end when they start."""

    def command(self, node: int) -> tuple[list[str], Mapping[str, str]]:
        return ["sh", "-c", "echo cannot start here; exit 3"], {}


@pytest.mark.live
def test_a_node_that_ends_at_its_start_is_named_with_its_log(tmp_path: Path) -> None:
    """At once: not when the wait for a leader is over."""
    told = r"(?s)^etcd-1 has ended by itself\n--- etcd-1\ncannot start here"
    with pytest.raises(ServiceError, match=told), StillbornCluster(tmp_path, 1):
        raise AssertionError("it was there")


@pytest.mark.live
def test_a_process_is_frozen_killed_started_again_and_ended(tmp_path: Path) -> None:
    process = Process(["sh", "-c", "echo up; exec sleep 600"], tmp_path / "idle.log")
    with pytest.raises(ServiceError, match="idle does not run"):
        process.freeze()
    for end in (process.kill, process.end):
        assert process.start().first_line() == "up"
        pid = process.pid
        process.freeze()
        wait_until(lambda pid=pid: psutil.Process(pid).status() == psutil.STATUS_STOPPED)
        end()
        assert not process.alive
        assert not psutil.pid_exists(pid)


@pytest.mark.live
def test_a_process_dies_with_the_one_that_started_it(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", ORPHAN, str(tmp_path / "log")],
        env={**os.environ, "PYTHONPATH": str(TOOLS)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as parent:
        assert parent.stdout is not None
        orphan = psutil.Process(int(parent.stdout.readline()))
        wait_until(lambda: orphan.name() == "sleep")  # its guard is set up by then
        parent.kill()
    wait_until(lambda: not orphan.is_running() or orphan.status() == psutil.STATUS_ZOMBIE)


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize("program", ["caller", "witness"])
def test_an_observer_ends_when_any_of_its_threads_gets_sigterm(tmp_path, program):
    center = closed_address(0)
    words = {
        "caller": ["name", f"center://{center}", "1", str(tmp_path)],
        "witness": [f"1={center}"],
    }[program]
    command = [sys.executable, "-m", f"measure.partitions.{program}", str(tmp_path / "history")]
    observer = Process([*command, *words], tmp_path / "log").start()
    try:
        observer.first_line()
        process = psutil.Process(observer.pid)
        wait_until(lambda: process.status() == psutil.STATUS_SLEEPING)
        for other in {each.id for each in process.threads()} - {observer.pid}:
            with contextlib.suppress(ProcessLookupError):  # the thread has ended
                os.kill(other, signal.SIGTERM)  # Linux prefers the thread whose id was named
                break
        assert observer.wait() == 0
    finally:
        observer.kill()


@pytest.mark.slow
def test_what_is_not_installed_is_left_out_or_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    services.require("")
    monkeypatch.delenv(services.REQUIRED, raising=False)
    with pytest.raises(pytest.skip.Exception, match="not installed: java"):
        services.require("java")
    monkeypatch.setenv(services.REQUIRED, "required")
    with pytest.raises(pytest.fail.Exception, match="not installed: java"):
        services.require("java")
