"""How the processes of `libevrpc serve` start, exit and are replaced."""

import contextlib
import gzip
import http.client
import os
import pty
import shutil
import signal
import subprocess
import sys
import threading
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import psutil
import pytest
from launch.process import HOST, free_ports, wait_until

from libevrpc import RpcClient
from libevrpc.cli.main import main
from unit_test.cli.test_serve import ANY_PORT, call, start  # noqa: F401 - `start` is a fixture
from unit_test.support.pages import get
from unit_test.support.rpc import WAIT_S

pytestmark = [pytest.mark.live, pytest.mark.spread]
OPENMP = (
    "import ctypes; ctypes.CDLL('libgomp.so.1').GOMP_parallel(ctypes.CDLL(None).getpid, 0, 2, 0)"
)
THREAD = "threading.Thread(target=threading.Event().wait, name='feeder', daemon=True).start()"
SAFE = """
import numpy.random, opentelemetry.sdk.trace.export as export
numpy.ones((300, 300)) @ numpy.ones((300, 300))
processor = export.BatchSpanProcessor(export.ConsoleSpanExporter())
idle_pool = ThreadPoolExecutor()
"""


@pytest.fixture
def serve(start, tmp_path):  # noqa: F811
    def serve(*flags, setup="", target="model:Model"):
        (tmp_path / "setup").write_text(setup)
        words = target, *ANY_PORT, "--processes", "2", *flags
        return start(*words, command=("-B", "-m", "libevrpc", "serve"))

    shutil.copy(Path(__file__).with_name("served_model.py"), tmp_path / "model.py")
    return serve


def ask_each(program, *words):
    return [call(each["address"], *words) for each in program.children()]


@pytest.mark.parametrize(
    ("setup", "reason"),
    [
        (THREAD, "the program's threads (feeder)"),
        (OPENMP, "the threads of a library"),
        ("pool = ProcessPoolExecutor(1)", "process pool"),
        ("device = libevrpc.process_index()", "process_index()"),
    ],
    ids=["thread", "openmp", "pool", "index"],
)
def test_auto_spawns_where_a_fork_is_unsafe_and_logs_why(serve, setup, reason):
    program = serve(setup=setup).listening()
    assert ask_each(program, "Model.who") == [[0, True, 1], [1, True, 1]]
    assert reason in program.log
    if "pool" in setup:
        assert ask_each(program, "Model.evaluate", "pool.submit(abs, -1).result()") == [1, 1]
    if "device" in setup:
        assert ask_each(program, "Model.evaluate", "device") == [0, 1]
    assert (program.ends(signal.SIGINT), program.noted("stopped")) == (0, program.noted("starting"))
    assert "Traceback" not in program.log or "pool" in setup  # Its workers get the signal too.


def test_auto_forks_beside_numpy_and_opentelemetry_and_children_draw_their_own_numbers(serve):
    program = serve(setup=SAFE).listening()
    assert ask_each(program, "Model.who") == [[0, False, 1], [1, False, 1]]
    assert len(set(ask_each(program, "Model.evaluate", "numpy.random.rand()"))) == 2
    assert "WARNING" not in program.log


def test_a_forced_fork_warns_of_threads_and_never_shares_a_pool(serve):
    setup = f"{OPENMP}\npool = ProcessPoolExecutor(1)"
    program = serve("--start-method", "fork", setup=setup).listening()
    assert "lack the threads of a library" in program.log
    first, second = (each["address"] for each in program.children())
    assert call(first, "Model.evaluate", "pool.submit(abs, -1).result()") == 1
    with RpcClient(second) as client:
        error = client.future("Model.evaluate", "pool.submit(abs, -2).result()").exception()
    assert "another process uses it" in error.text


def test_a_forked_child_finishes_its_own_work_and_none_of_its_parent(serve, tmp_path):
    program = serve(target="model:Writer").listening()
    call(program.address, "Writer.write")
    assert program.ends(signal.SIGTERM) == 0
    assert program.process.stdout.read() == "True queued\n", program.log
    assert (tmp_path / "inherited").read_text() == "head\nlate\n"
    assert gzip.decompress((tmp_path / "own.gz").read_bytes()) == b"late\n"
    with zipfile.ZipFile(tmp_path / "own.zip") as archive:
        assert archive.read("name") == b"text"
    assert not [each for each in tmp_path.glob("own*") if each.is_dir()]


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_thread_that_never_ends_delays_the_exit_only_for_the_time_of_the_stop(serve, method):
    setup = "import libevrpc.server.processes.launch as l; l._EXIT_S = 1; l._STOP_HOOKS_S = 0"
    setup += "; import libevrpc.server.processes.group as g; g._ABORT_S = 20"
    program = serve("--start-method", method, "--drain-s", "0", setup=setup).listening()
    endless = "threading.Timer(600, print, [f := open('own', 'w'), f.write('kept')])"
    call(
        program.address,
        "Model.evaluate",
        f"[t := {endless}, setattr(t, 'daemon', False), t.start()][1]",
    )
    assert program.ends(signal.SIGTERM) == 0
    assert "exiting although threads are not finished" in program.log
    assert (program.folder / "own").read_text() == "kept"


def test_a_spawning_parent_imports_nothing_and_answers_probes_from_the_start(serve, tmp_path):
    (tmp_path / "wait").touch()
    probes = f"{HOST}:{free_ports(1, HOST)[0]}"
    program = serve("--start-method", "spawn", "--probe-listen", probes)
    wait_until(lambda: len(program.noted("starting")) == 2)
    assert [get(probes, f"/health/{each}")[0] for each in ("live", "ready")] == [200, 503]
    (tmp_path / "wait").unlink()
    program.listening()
    assert get(probes, "/health/ready") == (200, "ok")
    assert program.noted("imported") == program.noted("starting")
    killed = program.children()[1]
    os.kill(killed["pid"], signal.SIGKILL)
    wait_until(lambda: program.log.count("listens on") == 3)
    assert call(killed["address"], "Model.who") == [1, True, 1]


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
@pytest.mark.parametrize("setup", ["threading.Event().wait()", "Path('wait').touch()"])
def test_spawned_children_that_are_still_starting_end_with_their_parent(serve, setup, number):
    program = serve("--start-method", "spawn", setup=setup)
    wait_until(lambda: len(program.noted("starting" if "touch" in setup else "imported")) == 2)
    program.process.send_signal(number)
    assert program.process.communicate(timeout=WAIT_S)[0] == ""  # All of them had its pipe.
    assert "Traceback" not in program.log


@pytest.mark.parametrize(
    ("setup", "words"),
    [
        ("raise OSError('no weights')", "OSError: no weights"),
        ("os.environ['LIBEVRPC_SERVER_WORKERS'] = 'many'", "LIBEVRPC_SERVER_WORKERS"),
    ],
)
def test_a_spawned_child_that_cannot_start_ends_the_program(serve, setup, words):
    program = serve("--start-method", "spawn", setup=setup)
    assert (program.ends(), words in program.log.splitlines()[-1]) == (2, True), program.log


@contextlib.contextmanager
def steady_calls(address):
    """Call without a pause in each usual way; raise at the end if a call has failed."""

    def post(link, method):
        link.request("POST", f"/Model/{method}", "{}", {"Content-Type": "application/json"})
        reply = link.getresponse()
        assert (reply.status, bool(reply.read())) == (200, True)

    def repeat(send):
        while not over.wait(0.002):
            send()

    over = threading.Event()
    with (
        RpcClient(address) as plain,
        RpcClient(address, spread_processes=True) as spreading,
        grpc.insecure_channel(address) as channel,
        contextlib.closing(http.client.HTTPConnection(address)) as link,
        contextlib.closing(http.client.HTTPConnection(address)) as streaming,
        ThreadPoolExecutor(5) as callers,
    ):
        sends = [lambda: post(link, "who"), lambda: post(streaming, "tokens")]
        sends += [lambda: channel.unary_unary("/Model/who")(b"{}", timeout=WAIT_S)]
        sends += [lambda each=each: each.call("Model.who") for each in (plain, spreading)]
        futures = [callers.submit(repeat, each) for each in sends]
        try:
            yield
        finally:
            over.set()
        for each in futures:
            each.result()


@pytest.mark.slow
@pytest.mark.parametrize(("method", "version"), [("fork", 1), ("spawn", 2)])
def test_sighup_replaces_the_children_without_a_failed_call(serve, tmp_path, method, version):
    program = serve("--start-method", method).listening()
    old = program.noted("starting")
    with steady_calls(program.address):
        (tmp_path / "setup").write_text("VERSION = 2")
        os.killpg(program.process.pid, signal.SIGHUP)
        wait_until(lambda: "all processes are replaced" in program.log)
    assert (program.noted("stopped"), len(program.noted("starting"))) == (old, 4)
    assert [each[2] for each in ask_each(program, "Model.who")] == [version] * 2


@pytest.mark.slow
def test_broken_code_holds_up_a_restart_until_it_is_mended(serve, tmp_path):
    program = serve("--start-method", "spawn").listening()
    with steady_calls(program.address):
        (tmp_path / "setup").write_text("raise OSError('no weights')")
        program.process.send_signal(signal.SIGHUP)
        wait_until(lambda: program.log.count("process 1: OSError: no weights") == 2)
        assert len(program.noted("stopped")) == 1
        (tmp_path / "setup").write_text("VERSION = 2")
        wait_until(lambda: "all processes are replaced" in program.log)


def test_a_handler_of_the_program_keeps_sighup(serve):
    setup = "import signal; signal.signal(signal.SIGHUP, lambda *_: Path('own-1').touch())"
    program = serve(setup=setup).listening()
    program.process.send_signal(signal.SIGHUP)
    wait_until(lambda: program.noted("own"))


def test_a_terminal_that_is_closed_ends_the_server(serve, tmp_path):
    terminal, device = pty.openpty()
    words = "setsid", "--ctty", sys.executable, "-m", "libevrpc", "serve", "model:Model", *ANY_PORT
    streams = {"stdin": device, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with psutil.Popen([*words, "--processes", "2"], cwd=tmp_path, **streams) as program:
        os.close(device)
        try:
            assert program.stdout.readline().startswith(b"listening on")
            os.close(terminal)
            assert program.wait(WAIT_S) == 0
        finally:
            with contextlib.suppress(psutil.NoSuchProcess):
                program.kill()
    assert len(list(tmp_path.glob("stopped-*"))) == 2


def test_the_help_fits_on_a_screen_and_the_whole_one_has_every_setting(capsys, monkeypatch):
    def shown(flag):
        with pytest.raises(SystemExit):
            main(["serve", flag])
        return capsys.readouterr().out

    monkeypatch.setenv("COLUMNS", "80")
    assert (short := shown("--help")).count("\n") < 24
    assert ("--help-all" in short, "--cors-origins" in short) == (True, False)
    assert all(
        each in shown("--help-all") for each in ("--cors-origins", "--log-level", "--reload")
    )
