"""`processes=N`: a real parent, its children, and signals."""

import contextlib
import copy
import json
import os
import signal
import socket
import sys
import threading
from collections import Counter
from pathlib import Path

import psutil
import pytest
from launch.centers import CenterCluster
from launch.process import Process, wait_until

from libevrpc import RpcClient, RpcError, RpcServer, StatusCode, UsageError
from libevrpc.net.addresses import parse_endpoint
from libevrpc.net.listener import bind_endpoints
from libevrpc.server import dispatch_thread
from libevrpc.server.dispatch_thread import DispatchThread, SharedPort
from libevrpc.server.server import parts_of
from unit_test.support.rpc import WAIT_S, Raw

pytestmark = pytest.mark.live

HOST = f"127.{os.getpid() // 250 % 250 + 1}.{os.getpid() % 250 + 1}.77"
"""Of this process alone, so that consecutive ports are free."""
PORT = 9700


class Parent(Process):
    def __init__(self, folder, listen, settings):
        program = str(Path(__file__).with_name("forking_server.py"))
        super().__init__([sys.executable, program, listen, json.dumps(settings)], folder / "log")
        self.family = []

    def ready(self):
        self.address = self.first_line().strip().removeprefix("listening on ")
        self.family = psutil.Process(self.pid).children(recursive=True)
        wait_until(lambda: self.ask("runs()"))
        return self

    def ask(self, expression):
        self.stdin.write(expression.encode() + b"\n")
        self.stdin.flush()
        return json.loads(self.stdout.readline())

    def pids(self):
        return [call(each, "Process.pid") for each in self.ask("server.process_addresses")]

    def await_replacement(self):
        wait_until(lambda: self.log.read_text().count("listens on") == 3)

    def all_ended(self):
        for each in self.family:
            with contextlib.suppress(psutil.NoSuchProcess):
                if each.status() != psutil.STATUS_ZOMBIE:
                    return False
        return True


def call(address, method):
    with RpcClient(address, timeout_s=WAIT_S) as client:
        return client.call(method)


def refuses(port):
    with socket.socket() as sock:
        return sock.connect_ex((HOST, port)) != 0


@pytest.fixture
def start(tmp_path):
    parents = []

    def start(listen=f"{HOST}:{PORT}", **settings):
        parents.append(Parent(tmp_path, listen, settings).start())
        return parents[-1]

    yield start
    for parent in parents:
        if parent.alive:
            parent.family += psutil.Process(parent.pid).children(recursive=True)
        parent.kill()
        for each in parent.family:
            with contextlib.suppress(psutil.NoSuchProcess):
                each.kill()
        wait_until(parent.all_ended)
        wait_until(lambda: all(refuses(PORT + each) for each in range(3)))


@contextlib.contextmanager
def held_in_each(parent, folder):
    """Yield a running call of each child."""
    with contextlib.ExitStack() as stack:
        addresses = parent.ask("server.process_addresses")
        clients = [stack.enter_context(RpcClient(each, timeout_s=40)) for each in addresses]
        futures = [each.future("Process.hold", str(folder)) for each in clients]
        wait_until(lambda: len(list(folder.glob("*-call"))) == 2)
        yield futures


def test_children_share_the_port_and_the_parent_adds_up(start):
    parent = start().ready()
    assert parent.ask("server.process_addresses") == [f"{HOST}:{PORT + 1}", f"{HOST}:{PORT + 2}"]
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(RpcClient(parent.address)) for _ in range(10)]
        served = Counter(each.call("Process.pid") for each in clients)
        assert parent.ask("server.statistics().connections") == 10
    methods = parent.ask("[(m.name, m.calls, m.cpu_s > 0) for m in server.statistics().methods]")
    assert methods == [["Process/pid", 10, True]]
    assert set(served) == set(parent.pids())
    assert len(set(served) - {parent.pid}) == 2


def test_the_process_with_fewer_connections_accepts_unless_it_stays_away():
    port = SharedPort([], 2)
    port.table.publish_connections(3)
    port.table.index = 1
    assert port.may_accept(3, 1.0)
    assert [port.may_accept(4, 1.0) for _ in range(51)] == [False] * 50 + [True]
    assert not port.may_accept(4, 2.0)
    port.table.leave(0)
    assert port.may_accept(4, 2.0)


def test_a_burst_of_connections_is_shared_evenly(tmp_path, monkeypatch):
    """Two dispatch threads stand for two processes; the first has a head start."""

    class Pool(list):
        closed = 0

        def add_connection(self, sock, peer):
            self.append(stack.enter_context(sock))
            return True

    monkeypatch.setattr(dispatch_thread, "_YIELDS_PER_S_MAX", 10**9)
    first = SharedPort(bind_endpoints([parse_endpoint(f"unix://{tmp_path}/s")], lambda *_: None), 2)
    second = copy.copy(first)
    second.table = copy.copy(first.table)
    second.table.index, second.sockets = 1, [(sock.dup(), at) for sock, at in first.sockets]
    pools = [Pool(), Pool()]
    with contextlib.ExitStack() as stack:
        for _ in range(10):
            stack.enter_context(socket.socket(socket.AF_UNIX)).connect(f"{tmp_path}/s")
        for pool, port in zip(pools, (first, second), strict=True):
            thread = DispatchThread([], [pool], 100, port)
            thread.start()
            stack.callback(thread.stop, WAIT_S)
            wait_until(pool.__len__)
        wait_until(lambda: sum(map(len, pools)) == 10)
    assert [len(each) for each in pools] == [5, 5]
    assert (tmp_path / "s").exists()  # the parent removes it


@pytest.mark.slow
@pytest.mark.parametrize("idempotent", [True, False])
def test_a_killed_child_loses_only_its_calls_that_cannot_be_repeated(start, tmp_path, idempotent):
    parent = start().ready()
    victim, other = parent.pids()
    target = "list://" + ",".join(parent.ask("server.process_addresses"))
    with RpcClient(target, balancer="round_robin", timeout_s=WAIT_S) as client:
        futures = [
            client.future("Process.hold", str(tmp_path), n, idempotent=idempotent)
            for n in range(20)
        ]
        wait_until(lambda: len(list(tmp_path.glob("*-*"))) == 20)
        ran_there = {int(each.name.split("-")[1]) for each in tmp_path.glob(f"{victim}-*")}
        assert len(ran_there) == 10
        before = parent.ask("server.statistics().calls")
        os.kill(victim, signal.SIGKILL)
        parent.await_replacement()
        (tmp_path / "go").touch()
        failed = {n for n, future in enumerate(futures) if future.exception()}
    assert failed == (set() if idempotent else ran_there)
    assert parent.ask("server.statistics().calls") >= before
    assert parent.pids()[0] != victim
    assert parent.pids()[1] == other
    assert f"pid={victim} has ended with signal 9" in parent.log.read_text()


@pytest.mark.slow
def test_a_frozen_child_reads_a_first_request_before_it_closes_an_old_connection(start):
    parent = start(connection_age_max_s=0.3).ready()
    child = psutil.Process(parent.pids()[0])
    with contextlib.closing(Raw(parent.ask("server.process_addresses")[0])) as peer:
        own = peer.sock.getsockname()
        wait_until(
            lambda: any((x.pid, x.raddr) == (child.pid, own) for x in psutil.net_connections())
        )
        child.suspend()
        wait_until(lambda: child.status() == psutil.STATUS_STOPPED)
        peer.send(b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n")
        peer.sock.settimeout(1.6)  # longer than a new connection may be silent
        with pytest.raises(TimeoutError):
            peer.sock.recv(1)
        peer.sock.settimeout(WAIT_S)
        child.resume()
        assert peer.sock.recv(100).startswith(b"HTTP/1.1 ")


@pytest.mark.slow
def test_connections_that_wait_at_the_common_port_outlive_all_children(start):
    parent = start().ready()
    pids = parent.pids()
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
        wait_until(
            lambda pid=pid: all(
                psutil.Process(t.id).status() == "stopped" for t in psutil.Process(pid).threads()
            )
        )
    with RpcClient(parent.address, retries_max=0, timeout_s=WAIT_S) as client:
        future = client.future("Process.pid")
        assert len(parent.ask("server.statistics().connections_per_loop")) == 4  # last reports
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        assert future.result() not in pids


@pytest.mark.slow
def test_children_that_freeze_as_soon_as_they_listen_are_counted(start, monkeypatch):
    monkeypatch.setenv("FREEZE_WHEN_READY", "1")
    parent = start().ready()
    assert parent.ask("server.statistics().connections_per_loop") == [0] * 4


@pytest.mark.slow
def test_centers_see_each_child_as_a_server(start, tmp_path):
    (tmp_path / "centers").mkdir()
    with CenterCluster(tmp_path / "centers", 1) as centers:
        parent = start(f"{HOST}:0", registry=centers.target(), state_dir=str(tmp_path)).ready()
        centers.await_servers(*parent.ask("server.process_addresses"))
        os.kill(parent.pids()[0], signal.SIGKILL)
        parent.await_replacement()
        centers.await_servers(*parent.ask("server.process_addresses"))
        parent.end()
        centers.await_servers()


@pytest.mark.slow
def test_changes_reach_the_children_and_their_replacements(start):
    parent = start().ready()
    parent.ask("server.announce(weight=3), server.remove_service('Other')")
    assert "before start()" in parent.ask("server.add_object(Process(), 'Late')")
    os.kill(parent.pids()[0], signal.SIGTERM)
    parent.await_replacement()
    for address in parent.ask("server.process_addresses"):
        assert call(address, "Process.weight") == 3
        with pytest.raises(RpcError) as unknown:
            call(address, "Other.pid")
        assert unknown.value.code is StatusCode.UNIMPLEMENTED


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "group"),
    [(signal.SIGTERM, False), (signal.SIGINT, True), (signal.SIGKILL, False)],
)
def test_children_drain_together_when_the_parent_ends(start, tmp_path, number, group):
    parent = start().ready()
    pids = parent.pids()
    with held_in_each(parent, tmp_path) as futures:
        for each in parent.family if group else ():
            each.send_signal(number)
        parent.signal(number)
        wait_until(lambda: all(refuses(PORT + each) for each in range(3)))
        (tmp_path / "go").touch()
        assert [each.result() for each in futures] == pids
    assert parent.stdout.read() == b""
    assert parent.wait() == (-9 if number is signal.SIGKILL else 0)
    wait_until(parent.all_ended)
    assert "Traceback" not in parent.log.read_text()


@pytest.mark.slow
@pytest.mark.parametrize("fork_server", [True, False])
def test_a_second_signal_ends_running_and_frozen_children(start, tmp_path, fork_server):
    parent = start(drain_s=600).ready()
    if not fork_server:
        psutil.Process(parent.pid).children()[0].kill()
    frozen = parent.pids()[0]
    with held_in_each(parent, tmp_path) as futures:
        os.kill(frozen, signal.SIGSTOP)
        parent.signal(signal.SIGTERM)
        wait_until(lambda: refuses(PORT + 2))
        parent.signal(signal.SIGTERM)
        assert parent.wait() == 0
        assert [each.exception().code for each in futures] == [StatusCode.UNAVAILABLE] * 2
    wait_until(parent.all_ended)


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_a_handler_stops_the_whole_server_and_its_paths_are_removed(start, tmp_path, processes):
    parent = start(f"unix://{tmp_path}/s", processes=processes).ready()
    paths = {each.name for each in tmp_path.glob("s*")}
    assert paths == ({"s"} if processes == 1 else {"s", "s.1", "s.2"})
    with RpcClient(parent.address) as client:
        client.oneway("Process.stop")
        assert parent.wait() == 0
    assert parent.all_ended()
    assert not list(tmp_path.glob("s*"))


@pytest.mark.slow
def test_a_handler_has_exit_functions_ordinary_children_and_its_own_drain(start, tmp_path):
    parent = start(drain_s=600).ready()
    assert call(parent.address, "Process.fork_and_terminate") == -signal.SIGTERM
    with RpcClient(parent.address) as client, held_in_each(parent, tmp_path) as futures:
        client.call("Process.at_exit", str(tmp_path / "closed"))
        client.oneway("Process.stop")
        assert [each.exception().code for each in futures] == [StatusCode.UNAVAILABLE] * 2
    (tmp_path / "go").touch()
    assert parent.wait() == 0
    assert (tmp_path / "closed").exists()


@pytest.mark.slow
def test_a_server_that_cannot_replace_children_stops_with_an_error(start):
    parent = start().ready()
    [fork_server] = psutil.Process(parent.pid).children()
    fork_server.kill()
    os.kill(parent.pids()[0], signal.SIGKILL)
    assert parent.wait() == 1
    assert "EvrpcError: process 1 cannot be started" in parent.log.read_text()
    wait_until(parent.all_ended)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("port", "settings", "words"),
    [
        (PORT, {}, "process 2: cannot listen on"),
        (65534, {}, "65535 is the last"),
        (0, {"advertise": f"{HOST}:{PORT}"}, "a port other than 0"),
    ],
)
def test_start_fails_if_a_child_has_no_address(start, port, settings, words):
    with socket.create_server((HOST, PORT + 2)):
        parent = start(f"{HOST}:{port}", **settings)
        assert parent.wait() == 1
    assert "ConfigError" in parent.log.read_text()
    assert words in parent.log.read_text()
    assert refuses(PORT)
    assert refuses(PORT + 1)


def test_another_thread_forbids_the_fork():
    over = threading.Event()
    thread = threading.Thread(target=over.wait)
    thread.start()
    try:
        with pytest.raises(UsageError, match="before centers, clients"):
            RpcServer(f"{HOST}:{PORT}", processes=2).start()
    finally:
        over.set()
        thread.join()
    assert refuses(PORT)


def test_a_process_publishes_the_end_of_its_connections(monkeypatch):
    monkeypatch.setattr(dispatch_thread, "_PUBLISH_S", 0.0)
    port = SharedPort(
        bind_endpoints([parse_endpoint("127.0.0.1:0", listening=True)], lambda *_: None), 1
    )
    published = []
    port.table.publish_connections = published.append
    server = RpcServer()
    parts_of(server).lifecycle.serve([], port)
    try:
        for _ in range(2):
            with socket.create_connection(port.sockets[0][0].getsockname()):
                wait_until(lambda: published[-1:] == [1])
            wait_until(lambda: published[-1] == 0)
    finally:
        server.stop()
        port.close()
