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
from types import SimpleNamespace

import grpc
import psutil
import pytest
import trustme
from launch.process import HOST, free_ports, wait_until

from libevrpc import ConfigError, RpcClient, RpcError, RpcServer
from libevrpc.cli.main import main
from unit_test.cli.test_serve import ANY_PORT, call, start  # noqa: F401 - `start` is a fixture
from unit_test.support.fleets import Fleet, owners_among
from unit_test.support.pages import get
from unit_test.support.rpc import WAIT_S

pytestmark = [pytest.mark.live, pytest.mark.spread]
RESTART_S = 60.0
"""Several interpreters start one after the other, perhaps on a busy machine."""
OPENMP = (
    "import ctypes; ctypes.CDLL('libgomp.so.1').GOMP_parallel(ctypes.CDLL(None).getpid, 0, 2, 0)"
)
THREAD = """
over, folder = threading.Event(), tempfile.TemporaryDirectory(dir=".", prefix="imported")
threading.Thread(target=over.wait, name="feeder").start()
"""
FORK = "--start-method", "fork"
HEADERS = {"Content-Type": "application/json", "Accept": "*/*"}
RESTARTS = "libevrpc.process_index()"
SLOW_SAVES = """
@libevrpc.service(key="key")
class Counts:
    def __init__(self):
        self._values = libevrpc.PerKey(lambda key, fence: [], self._save, save_within_s=3600)

    def _save(self, key, value):
        threading.Event().wait(0.5)
        Path(f"saved {key}").touch()

    def where(self, key: int) -> int:
        return libevrpc.process_index()

    def touch(self, key: int) -> None:
        with self._values.hold(key):
            pass
"""
SAFE = """
import numpy.random, opentelemetry.sdk.trace.export as export
numpy.ones((300, 300)) @ numpy.ones((300, 300))
processor = export.BatchSpanProcessor(export.ConsoleSpanExporter())
idle_pool = ThreadPoolExecutor()
"""


@pytest.fixture
def serve(start, tmp_path, monkeypatch):  # noqa: F811
    def serve(*flags, setup="", target="model:Model", parent_imports=False):
        (tmp_path / "setup").write_text(setup)
        words = target, *ANY_PORT, "--processes", "2", *flags
        if parent_imports:  # Without flags, only the import shows whether it makes its own server.
            monkeypatch.setenv("LIBEVRPC_SERVER_LISTEN", "127.0.0.1:0")
            monkeypatch.setenv("LIBEVRPC_SERVER_PROCESSES", "2")
            words = target, *flags
        return start(*words, command=("-B", "-m", "libevrpc", "serve"))

    shutil.copy(Path(__file__).with_name("served_model.py"), tmp_path / "model.py")
    serve.folder = tmp_path
    return serve


def ask_each(program, *words):
    return [call(each["address"], *words) for each in program.children()]


@pytest.mark.slow
@pytest.mark.parametrize(
    "setup",
    [
        THREAD,
        "pool = ProcessPoolExecutor(1)",
        "pool = ProcessPoolExecutor(1); pool.submit(int).result()",
        "device = libevrpc.process_index()",
    ],
    ids=["thread", "pool", "used-pool", "index"],
)
def test_a_program_that_cannot_be_forked_is_spawned(serve, setup):
    program = serve(setup=setup, parent_imports=True).listening()
    assert ask_each(program, "Model.who") == [[0, True, 1], [1, True, 1]]
    children = psutil.Process(program.process.pid).children()
    alive = [each for each in children if each.status() != psutil.STATUS_ZOMBIE]
    assert len(alive) == 2 or "pool" in setup  # The parent keeps an unused pool and its helper.
    if "feeder" in setup:  # The parent has dropped its own thread and its own folder.
        assert sum(each.is_dir() for each in program.folder.glob("imported*")) == 2
        ask_each(program, "Model.evaluate", "over.set()")
    if "pool" in setup:
        assert ask_each(program, "Model.evaluate", "pool.submit(abs, -1).result()") == [1, 1]
    if "device" in setup:
        assert ask_each(program, "Model.evaluate", "device") == [0, 1]
    assert (program.ends(signal.SIGINT), program.noted("stopped")) == (0, program.noted("starting"))
    assert "Traceback" not in program.log or "pool" in setup  # Its workers get the signal too.


@pytest.mark.slow
def test_children_forked_beside_numpy_and_opentelemetry_draw_their_own_numbers(serve):
    program = serve(*FORK, setup=SAFE).listening()
    assert ask_each(program, "Model.who") == [[0, False, 1], [1, False, 1]]
    assert len(set(ask_each(program, "Model.evaluate", "numpy.random.rand()"))) == 2
    assert "WARNING" not in program.log


@pytest.mark.slow
def test_children_that_keep_a_seeded_generator_say_so_once(serve):
    program = serve(*FORK, setup="import numpy\nnumpy.random.seed()").listening()
    assert len(set(ask_each(program, "Model.evaluate", "numpy.random.rand()"))) == 1
    assert program.log.count("draw the same random numbers from NumPy,") == 1


@pytest.mark.slow
def test_a_forced_fork_warns_of_threads_and_never_shares_a_pool(serve):
    setup = f"{OPENMP}\npool = ProcessPoolExecutor(1)"
    program = serve("--start-method", "fork", setup=setup).listening()
    assert "lack the threads of a library" in program.log
    first, second = (each["address"] for each in program.children())
    assert call(first, "Model.evaluate", "pool.submit(abs, -1).result()") == 1
    with RpcClient(second) as client:
        error = client.future("Model.evaluate", "pool.submit(abs, -2).result()").exception()
    assert error.text[-12:] in program.log
    assert "another process uses it" in program.log


@pytest.mark.slow
def test_a_forked_child_finishes_its_own_work_and_none_of_its_parent(serve, tmp_path):
    program = serve(*FORK, target="model:Writer").listening()
    call(program.address, "Writer.write")
    assert program.ends(signal.SIGTERM) == 0
    assert program.process.stdout.read() == "True queued\n", program.log
    assert (tmp_path / "inherited").read_text() == "head\nlate\n"
    assert gzip.decompress((tmp_path / "own.gz").read_bytes()) == b"late\n"
    with zipfile.ZipFile(tmp_path / "own.zip") as archive:
        assert archive.read("name") == b"text"
    assert not [each for each in tmp_path.glob("own*") if each.is_dir()]


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_queue_that_nobody_reads_costs_a_child_none_of_its_files(serve):
    setup = "import libevrpc.server.processes.launch as l; l._EXIT_S = 1; l._STOP_HOOKS_S = 0"
    program = serve("--drain-s", "0", setup=f"{setup}; q = multiprocessing.Queue()").listening()
    work = "q.put(bytes(10**6)), globals().update(f=gzip.open('own', 'wb')), f.write(b'kept')"
    call(program.address, "Model.evaluate", work)
    assert program.ends(signal.SIGTERM) == 0
    assert gzip.decompress((program.folder / "own").read_bytes()) == b"kept"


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


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
@pytest.mark.parametrize("setup", ["threading.Event().wait()", "Path('wait').touch()"])
def test_spawned_children_that_are_still_starting_end_with_their_parent(serve, setup, number):
    program = serve("--start-method", "spawn", setup=setup)
    wait_until(lambda: len(program.noted("starting" if "touch" in setup else "imported")) == 2)
    program.process.send_signal(number)
    assert program.process.communicate(timeout=WAIT_S)[0] == ""  # All of them had its pipe.
    assert "Traceback" not in program.log


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "words"),
    [
        (THREAD + "raise OSError('no weights')", "OSError: no weights"),
        ("os.environ['LIBEVRPC_SERVER_DRAIN_S'] = '60'", "drain_s = 60.0, and its parent has 10.0"),
        ("os.environ['LIBEVRPC_SERVER_WORKERS'] = 'many'", "LIBEVRPC_SERVER_WORKERS"),
    ],
)
def test_a_spawned_child_that_cannot_start_ends_the_program(serve, setup, words):
    program = serve("--start-method", "spawn", setup=setup)
    assert (program.ends(), words in program.log.splitlines()[-1]) == (2, True), program.log


@pytest.mark.slow
def test_the_server_of_a_program_keeps_its_settings_and_its_probes_when_it_spawns(start, serve):  # noqa: F811
    probes = f"{HOST}:{free_ports(1, HOST)[0]}"
    setup = (
        f"{RESTARTS}\nserver = libevrpc.RpcServer('127.0.0.1:0', processes=2, weight=7, drain_s=60)"
    )
    (folder := serve.folder).joinpath("setup").write_text(setup + "\nserver.set_ready(False)")
    with (folder / "model.py").open("a") as module:
        module.write("server.add_object(Model())\n")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LIBEVRPC_SERVER_PROBE_LISTEN", probes)
        program = start("model:server")
    wait_until(lambda: program.noted("imported"))
    while not program.noted("starting"):  # The port stays open while the parent restarts.
        with contextlib.suppress(ConnectionResetError):
            assert get(probes, "/health/live")[0] == 200
    assert ask_each(program.listening(), "Model.evaluate", "server.settings.weight") == [7, 7]
    assert get(probes, "/health/ready") == (503, "not ready")


@pytest.mark.slow
def test_children_do_not_inherit_the_cores_that_the_first_import_has_chosen(serve):
    setup = "cores = sorted(os.sched_getaffinity(0)); os.sched_setaffinity(0, cores[:1])\n"
    program = serve(setup=setup + OPENMP, parent_imports=True).listening()
    assert ask_each(program, "Model.evaluate", "cores") == [sorted(os.sched_getaffinity(0))] * 2


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["'kept'", "folder.name"])
def test_a_restarted_parent_needs_no_file_that_its_import_has_made(start, serve, folder):  # noqa: F811
    (serve.folder / "kept").mkdir()
    (serve.folder / "setup").write_text(
        f"""
libevrpc.process_index()
folder = tempfile.TemporaryDirectory(dir=os.getcwd())
os.chdir({folder})
if not Path("tokens").exists():
    Path("tokens").touch(0o600), Path("tokens").write_text("x" * 32)
server = libevrpc.RpcServer("127.0.0.1:0", processes=2, token_file="tokens")
"""
    )
    with (serve.folder / "model.py").open("a") as module:
        module.write("server.add_object(Model())\n")
    address = start("model:server").listening().address
    with RpcClient(address) as client, pytest.raises(RpcError, match="UNAUTHENTICATED"):
        client.call("Model.who")


@pytest.mark.slow
def test_a_restarted_parent_ends_what_its_import_has_left_behind(serve):
    setup = """
import logging, signal, subprocess, libevrpc.server.processes.parent_restart as restart
if libevrpc.process_index() == 0 and not Path("helper").exists():
    words = ["sh", "-c", "trap '' TERM; sleep 60 & echo $!; wait"]
    Path("helper").write_bytes(subprocess.Popen(words, stdout=-1).stdout.readline())
    restart._CLEAN_UP_S = restart._PROCESSES_END_S = 0.2
    (handler := logging.Handler()).flush = threading.Event().wait
    signal.signal(signal.SIGALRM, lambda *_: None), signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)
"""
    serve(setup=setup, parent_imports=True).listening()
    with contextlib.suppress(psutil.NoSuchProcess):
        helper = psutil.Process(int((serve.folder / "helper").read_text()))
        assert helper.status() == psutil.STATUS_ZOMBIE


@pytest.mark.slow
def test_ctrl_c_ends_a_parent_that_runs_the_exit_functions_of_its_import(serve):
    setup = f"""{RESTARTS}
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)  # A job in the background ignores it.
atexit.register(signal.raise_signal, signal.SIGINT)
"""
    assert serve(setup=setup, parent_imports=True).process.wait(WAIT_S) == -signal.SIGINT


@pytest.mark.slow
def test_a_restart_kills_a_child_that_is_stuck_in_native_code(serve):
    setup = """
import libevrpc.server.processes.launch as launch
launch._EXIT_S, launch._STOP_HOOKS_S = 1.0, 0.0
def stick(self):
    if Path("stick").exists():
        import ctypes
        Path("stick").unlink()
        mutex = ctypes.create_string_buffer(64)
        [ctypes.CDLL(None).pthread_mutex_lock(mutex) for _ in range(2)]
"""
    with (serve.folder / "model.py").open("a") as module:
        module.write("Model.stick = libevrpc.on_start(stick)\n")
    program = serve("--drain-s", "0", setup=setup)
    first = program.listening().children()[0]["pid"]
    (serve.folder / "stick").touch()
    os.kill(first, signal.SIGKILL)
    wait_until(lambda: not (serve.folder / "stick").exists())
    program.process.send_signal(signal.SIGHUP)
    wait_until(lambda: "all processes are replaced" in program.log, RESTART_S)


@pytest.mark.slow
def test_the_tls_context_of_a_program_holds_when_it_spawns(start, serve, tmp_path):  # noqa: F811
    issuer = trustme.CA()
    issuer.cert_pem.write_to_path(tmp_path / "issuer")
    issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "own")
    (tmp_path / "setup").write_text(RESTARTS)
    with (tmp_path / "model.py").open("a") as module:
        module.write(
            "import ssl\ncontext = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)\n"
            "context.load_cert_chain('own')\n"
            "server = libevrpc.RpcServer('127.0.0.1:0', processes=2, ssl_context=context)\n"
            "server.add_object(Model())\n"
        )
    address = start("model:server").listening().address
    with RpcClient(address, tls_ca_file=str(tmp_path / "issuer"), timeout_s=WAIT_S) as client:
        assert client.call("Model.who")[1:] == [True, 1]
    with RpcClient(address) as client, pytest.raises(RpcError):
        client.call("Model.who")


@pytest.mark.slow
def test_a_change_reloads_a_server_that_has_spawned(serve):
    program = serve("--reload", setup=RESTARTS).listening()
    first = psutil.Process(program.process.pid).children(recursive=True)
    module = serve.folder / "model.py"
    module.write_text(module.read_text().replace("VERSION = 1", "VERSION = 2"))
    assert call(program.listening().address, "Model.who")[1:] == [True, 2]
    assert not any(each.is_running() for each in first)


@contextlib.contextmanager
def steady_calls(address, pause_s=0.002):
    """Call again and again in each usual way; raise at the end if a call has failed."""

    def post(link, method):
        link.request("POST", f"/Model/{method}", "{}", HEADERS)
        reply = link.getresponse()
        assert (reply.status, bool(reply.read())) == (200, True)

    def repeat(send):
        while not over.wait(pause_s):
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
        wait_until(lambda: "all processes are replaced" in program.log, RESTART_S)
    assert (program.noted("stopped"), len(program.noted("starting"))) == (old, 4)
    assert [each[2] for each in ask_each(program, "Model.who")] == [version] * 2


@pytest.mark.slow
def test_broken_code_holds_up_a_restart_until_it_is_mended(serve, tmp_path):
    program = serve("--start-method", "spawn").listening()
    with steady_calls(program.address, pause_s=0.02):
        (tmp_path / "setup").write_text("raise OSError('no weights')")
        program.process.send_signal(signal.SIGHUP)
        wait_until(lambda: program.log.count("process 1: OSError: no weights") == 2, RESTART_S)
        assert len(program.noted("stopped")) == 1
        (tmp_path / "setup").write_text("Path('stuck-1').touch(); threading.Event().wait()")
        wait_until(lambda: program.noted("stuck"), RESTART_S)
        (tmp_path / "setup").write_text("VERSION = 2")
        program.process.send_signal(signal.SIGHUP)
        wait_until(lambda: "all processes are replaced" in program.log, RESTART_S)


@pytest.mark.slow
def test_restarts_follow_a_link_to_the_next_release(tmp_path, monkeypatch, start):  # noqa: F811
    def deploy(version):
        (release := tmp_path / str(version)).mkdir()
        shutil.copy(Path(__file__).with_name("served_model.py"), release / "model.py")
        (release / "setup").write_text(f"VERSION = {version}")
        (tmp_path / "next").symlink_to(release)
        (tmp_path / "next").replace(current)

    def versions():
        with contextlib.suppress(RpcError, OSError, ConfigError):  # A new child has no address yet.
            return sorted(each[2] for each in ask_each(program, "Model.who"))

    current = tmp_path / "current"
    deploy(1)
    monkeypatch.setenv("PWD", str(current))
    words = "model:Model", *ANY_PORT, "--processes", "2"
    program = start(*words, folder=current).listening()
    deploy(2)
    psutil.Process(program.process.pid).children()[0].kill()
    wait_until(lambda: versions() == [1, 2], RESTART_S)
    deploy(3)
    program.process.send_signal(signal.SIGHUP)
    wait_until(lambda: versions() == [3, 3], RESTART_S)


@pytest.mark.slow
def test_a_handler_of_the_program_keeps_sighup(serve):
    setup = """
import signal
def own(*_):  # A handler of libevrpc could call this one, and restart the children as well.
    Path(f"own-{signal.getsignal(signal.SIGHUP) is own:d}").touch()
signal.signal(signal.SIGHUP, own)
"""
    program = serve(*FORK, setup=setup).listening()
    program.process.send_signal(signal.SIGHUP)
    wait_until(lambda: program.noted("own"))
    assert program.noted("own") == {1}


@pytest.mark.slow
def test_a_terminal_that_is_closed_ends_the_server(serve, tmp_path):
    terminal, device = pty.openpty()
    starter = "env", "--default-signal=HUP", "setsid", "--ctty"  # The tests may run under nohup.
    words = *starter, sys.executable, "-m", "libevrpc", "serve", "model:Model", *ANY_PORT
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
    assert ("--help-all" in short, "--body-bytes-max" in short) == (True, False)
    whole = shown("--help-all")
    assert all(each in whole for each in ("--body-bytes-max", "--log-level", "--reload", "SIGHUP"))


def test_an_unknown_flag_points_to_the_help_of_its_command(capsys):
    assert main(["serve", "model:Model", "--port", "8000"]) == 2
    assert "--port 8000; see libevrpc serve --help" in capsys.readouterr().err


def test_the_port_for_probes_cannot_be_that_of_a_child():
    port = free_ports(1, HOST)[0]
    server = RpcServer(f"{HOST}:{port - 1}", processes=2, probe_listen=f"{HOST}:{port}")
    with pytest.raises(ConfigError, match="process 1 listens on that port"):
        server.start()


@pytest.mark.slow
def test_the_import_and_the_hooks_count_as_one_start(serve):
    (serve.folder / "wait").touch()
    setup = """
from libevrpc.server import slow_start
slow_start.FIRST_WARNING_S = 3600  # for a watch that would begin anew
slow_start.monotonic_s = lambda now_s=slow_start.monotonic_s: now_s() + 10
"""
    program = serve(setup=setup)
    wait_until(lambda: "after 10 s: the hook Model.live" in program.log)
    (serve.folder / "wait").unlink()
    program.listening()


@pytest.mark.slow
def test_a_child_that_still_saves_its_keys_is_not_cut_short(serve, tmp_path):
    with (tmp_path / "model.py").open("a") as module:
        module.write(SLOW_SAVES)
    setup = "import libevrpc.server.processes.launch as l; l._EXIT_S = 2; l._STOP_HOOKS_S = 0"
    with Fleet(tmp_path) as fleet:
        flags = "--drain-s", "0", "--registry", fleet.target
        program = serve(*flags, setup=setup, target="model:Counts").listening()
        client = fleet.client()

        def where(key):
            with contextlib.suppress(RpcError):
                return client.call("Counts.where", key)

        # The children join one by one, and with a `drain_s` of 0 a key's move cuts off its call.
        children = (SimpleNamespace(address=index) for index in (0, 1))
        for key in owners_among(where, *children, keys=range(300)):
            client.call("Counts.touch", key)
        assert program.ends(signal.SIGTERM) == 0
    assert len(list(tmp_path.glob("saved *"))) == 300, program.log
