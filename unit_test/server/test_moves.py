"""A call that waits goes to an idle process. Servers with one shared table stand for processes."""

import asyncio
import contextlib
import copy
import os
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import trustme
from launch.process import HOST

import libevrpc
from libevrpc import Balancer, ClientController, ConfigError, RpcClient, RpcServer, aio, testing
from libevrpc.gen.internal_pb2 import MoveRequest
from libevrpc.net.addresses import Endpoint, sibling_of
from libevrpc.protocols.events import IdleProcess
from libevrpc.protocols.prpc.extensions import idle_field, read_idle
from libevrpc.server.dispatch_thread import SharedPort
from libevrpc.server.ports import bound_addresses
from libevrpc.server.process_table import ProcessTable, new_table_memory
from libevrpc.server.processes.launch import _start_child
from libevrpc.server.server import parts_of
from unit_test.support.delayed import DelayedLink
from unit_test.support.rpc import WAIT_S, Raw, wait_until

pytestmark = pytest.mark.live
OFFERS_S = 1.0
"""A server makes several offers in this time."""


@libevrpc.service
class Work:
    def __init__(self, number):
        self._number = number
        self.held = threading.Event()
        self.release = threading.Event()
        self.ran = []

    def hold(self) -> None:
        self.held.set()
        self.release.wait(WAIT_S)

    def who(self) -> int:
        self.ran.append("who")
        return self._number

    def tokens(self) -> Iterator[int]:
        yield self._number

    def upload(self, items: Iterator[int]) -> list[int]:
        return [self._number, *items]

    @libevrpc.batched()
    def each(self, hold: list[bool]) -> list[int]:
        if any(hold):
            self.hold()
        return [self._number] * len(hold)


class Processes(contextlib.ExitStack):
    def __init__(self, listen=f"{HOST}:0", trust=(), **settings):
        super().__init__()
        self.servers = [RpcServer(listen, drain_s=0, **{"workers": 1} | settings) for _ in "12"]
        self.works = [Work(1), Work(2)]
        self._trust = dict(trust)
        first = parts_of(self.servers[0])
        shared = SharedPort(first.ports.open(first.adapters), 2)
        [self.address] = bound_addresses(shared.sockets)
        self.own = []
        for number, (server, work) in enumerate(zip(self.servers, self.works, strict=True), 1):
            server.add_object(work)
            common = copy.copy(shared)
            common.table = copy.copy(shared.table)
            common.sockets = [(sock.dup(), endpoint) for sock, endpoint in shared.sockets]
            parent = SimpleNamespace(gather=None, gather_running=None, replace_child=None)
            self.own.append(_start_child(parts_of(server), common, number, parent))
            self.callback(server.stop)
            self.callback(work.release.set)
        shared.close()

    def client(self, target=None, **settings):
        target = target or "list://" + ",".join(self.own)
        made = RpcClient(target, timeout_s=WAIT_S, **self._trust | settings)
        return self.enter_context(made)

    def occupy(self, *numbers, method=("Work.hold",)):
        """Keep the workers of processes busy, by other clients."""
        for number in numbers:
            self.client(self.own[number - 1]).future(*method)
            assert self.works[number - 1].held.wait(WAIT_S)

    def count(self, name):
        return [getattr(each.statistics(), name) for each in self.servers]

    def await_waiting(self, count):
        wait_until(lambda: sum(self.count("waiting")) == count)


@pytest.fixture
def processes():
    with Processes() as made:
        yield made


def ask_async(target):
    async def ask():
        async with aio.RpcClient(target, timeout_s=WAIT_S) as client:
            return await client.proxy(Work).who()

    return asyncio.run(ask())


WAYS = {
    "blocking": lambda group: group.client().proxy(Work).who(),
    "future": lambda group: group.client().future("Work.who").result(),
    "asyncio": lambda group: ask_async("list://" + ",".join(group.own)),
    "stream": lambda group: next(group.client().proxy(Work).tokens()),
    "upload": lambda group: sum(group.client().proxy(Work).upload([5, -5])),
    "spread": lambda group: group.client(group.address, spread_processes=True).call("Work.who"),
    "batched": lambda group: group.client().proxy(Work).each(False),
}


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_a_call_that_waits_goes_to_the_process_that_becomes_idle(processes, way):
    processes.occupy(1, 2)
    with ThreadPoolExecutor(1) as caller:
        result = caller.submit(WAYS[way], processes)
        processes.await_waiting(1 + (way == "batched"))  # The batch waits for a worker too.
        other = processes.count("waiting").index(0)
        processes.works[other].release.set()
        assert result.result(WAIT_S / 2) == other + 1
    assert processes.count("moved") == [other, 1 - other]
    assert processes.count("refused") == processes.count("cancelled") == [0, 0]
    assert processes.works[1 - other].ran == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["tls", "unix"])
def test_many_calls_pass_a_busy_process_without_a_retry(kind, tmp_path):
    issuer = trustme.CA()
    issuer.cert_pem.write_to_path(tmp_path / "issuer")
    issuer.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(tmp_path / "own")
    settings = {"listen": f"unix://{tmp_path}/s.sock"}
    if kind == "tls":
        trust = {"tls_ca_file": str(tmp_path / "issuer")}
        settings = {"tls_cert_file": str(tmp_path / "own"), "trust": trust}
    with Processes(**settings) as group:
        group.occupy(1)
        client = group.client(group.address, spread_processes=True, balancer="random")
        for _ in range(30):
            assert client.call("Work.who", controller=(controller := ClientController())) == 2
            assert (controller.retries, controller.peer) == (0, group.own[1])
        assert group.count("moved")[0] > 0
        assert group.servers[0].statistics().succeeded == 0


def test_a_batched_call_leaves_a_process_whose_batch_runs_although_workers_are_free():
    with Processes(workers=4) as group:
        group.occupy(1, method=("Work.each", True))
        client = group.client(balancer="random")
        assert {client.call("Work.each", False) for _ in range(30)} == {2}


class First(Balancer):
    def choose(self, ready, now_s):
        return ready[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [{"retries_max": 0}, {"balancer": First}, {"balancer": "round_robin"}, {"wire": "grpc"}],
    ids=str,
)
@pytest.mark.virtual
def test_the_calls_of_a_client_that_cannot_or_must_not_move_stay(world, processes, settings):
    processes.occupy(1)
    client = processes.client(**settings)
    futures = [client.future("Work.who") for _ in range(40)]
    wait_until(lambda: sum(processes.count("calls")) == 41)
    world.advance(OFFERS_S)
    processes.works[0].release.set()
    assert 1 in [each.result() for each in futures]
    assert processes.count("moved") == processes.count("refused") == [0, 0]


@pytest.mark.virtual
def test_a_hedged_call_stays(world, processes):
    processes.occupy(1, 2)
    client = processes.client(hedge_after_s=10 * WAIT_S)
    future = client.future("Work.who", idempotent=True)
    processes.await_waiting(1)
    other = processes.count("waiting").index(0)
    processes.works[other].release.set()
    world.advance(OFFERS_S)
    processes.works[1 - other].release.set()
    assert (future.result(), processes.count("moved")) == (2 - other, [0, 0])


@pytest.mark.virtual
def test_a_call_that_has_moved_often_enough_stays_and_runs(world, processes):
    processes.occupy(1, 2)
    future = processes.client().future("Work.who")

    def pretend_idle():
        for server in processes.servers:
            parts_of(server).threads.pool[0].calls.processes.publish_busy(0)
        return sum(processes.count("moved")) >= 4

    wait_until(pretend_idle)
    processes.await_waiting(1)
    pretend_idle()
    world.advance(OFFERS_S)
    for work in processes.works:
        work.release.set()
    assert future.result() in (1, 2)
    assert processes.count("moved") == [2, 2]


@pytest.mark.parametrize("is_blocking", [False, True])
def test_keyed_calls_keep_their_process_and_let_later_calls_move(processes, is_blocking):
    client = processes.client(balancer="random")
    key = next(str(each) for each in range(100) if client.call("Work.who", key=str(each)) == 1)
    processes.occupy(1)
    with ThreadPoolExecutor(20) as callers:
        start = (
            (lambda *a, **k: callers.submit(client.call, *a, **k)) if is_blocking else client.future
        )
        keyed = [start("Work.who", key=key) for _ in range(20)]
        processes.await_waiting(20)
        assert {client.call("Work.who") for _ in range(20)} == {2}
        processes.works[0].release.set()
        assert {each.result() for each in keyed} == {1}


@pytest.mark.virtual
def test_one_address_a_broadcast_and_a_one_way_call_are_never_refused(world, processes):
    shared = processes.client(processes.address)
    number = shared.call("Work.who")
    processes.occupy(number)
    own = processes.client(processes.own[number - 1])
    with ThreadPoolExecutor(1) as caller:
        everywhere = caller.submit(processes.client().broadcast, "Work.who")
        futures = [shared.future("Work.who"), own.future("Work.who")]
        own.oneway("Work.who")
        processes.await_waiting(4)
        world.advance(OFFERS_S)
        processes.works[number - 1].release.set()
        assert sorted(everywhere.result().values()) == [1, 2]
    assert [each.result() for each in futures] == [number] * 2
    assert processes.count("moved") == [0, 0]


@pytest.mark.virtual
def test_no_call_moves_to_a_process_that_is_not_ready(world, processes):
    processes.occupy(1, 2)
    future = processes.client().future("Work.who")
    processes.await_waiting(1)
    other = processes.count("waiting").index(0)
    processes.servers[other].set_ready(False)
    processes.works[other].release.set()
    world.advance(OFFERS_S)
    assert not future.done()
    processes.servers[other].set_ready(True)
    assert future.result() == other + 1


def test_only_an_offered_call_can_be_moved(processes):
    processes.occupy(1)
    with contextlib.closing(Raw(processes.own[0])) as raw:
        raw.call("Work.who", b"{}", call_id=7, content_type=1)
        for number in (2, 0, 99):
            request = MoveRequest(correlation_id=7, number=number)
            raw.call("evrpc.Internal.Move", request.SerializeToString())
            assert raw.reply().error_code == 0
        processes.works[0].release.set()
        assert raw.reply().payload == b"1"


def test_a_new_connection_goes_to_a_free_worker_unless_connections_pile_up_there():
    table = ProcessTable(2)
    other = copy.copy(table)
    other.index = 1
    other.publish_connections(1)
    assert (table.is_best_for_connection(), other.is_best_for_connection()) == (True, False)
    table.publish_busy(1)
    assert (table.is_best_for_connection(), other.is_best_for_connection()) == (False, True)
    other.publish_connections(3)
    assert (table.is_best_for_connection(), other.is_best_for_connection()) == (True, False)
    table.publish_connections(100)
    table.leave(1)
    assert table.is_best_for_connection()


def test_an_idle_process_is_kept_for_one_call_until_that_arrives_or_stays_away():
    table = ProcessTable(2)
    other = copy.copy(table)
    other.index = 1
    other.publish_open(True)
    table.claim(1, 10.0)
    assert (table.idle_others(0, 10.05), table.idle_others(0, 10.2)) == ([], [1])
    other.publish_busy(1)
    assert (table.idle_others(0, 10.05), table.idle_others(1, 10.05)) == ([], [1])


@pytest.mark.parametrize("has_memfd", [True, False])
def test_spawned_processes_share_their_table_by_a_descriptor(monkeypatch, has_memfd):
    if not has_memfd:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    descriptor = new_table_memory(2)
    first, second = ProcessTable(2, descriptor), ProcessTable(2, descriptor)
    os.close(descriptor)
    first.ports[1] = 8000
    assert second.ports[1] == 8000


def test_an_offer_is_read_as_it_was_written():
    assert read_idle(idle_field(offer := IdleProcess(7, 2, -1))) == offer
    wrong = ["", "1 2", "1 2 x", "0 1 1", "1 0 1", "1 1 70000", f"{2**70} 1 1"]
    assert set(map(read_idle, wrong)) == {None}
    assert sibling_of(Endpoint("a", 80, tags=("x",)), 2, 1) == Endpoint("a", 81, tags=("x",))
    assert sibling_of(Endpoint("a", 80), 2, -80) is None
    assert sibling_of(Endpoint("", 0, "/s.sock.1"), 2, 0).path == "/s.sock.2"


# -- from the shared port ---------------------------------------------------------------------


def test_a_client_of_the_shared_port_spreads_only_if_it_asks_to(processes):
    plain = processes.client(processes.address)
    assert len({plain.call("Work.who") for _ in range(30)}) == 1
    spreading = processes.client(processes.address, spread_processes=True)
    owners = [spreading.call("Work.who", key=str(each)) for each in range(40)]
    assert set(owners) == {1, 2}
    assert [spreading.call("Work.who", key=str(each)) for each in range(40)] == owners
    assert [each.address for each in spreading.endpoints()] == processes.own
    assert sorted(spreading.broadcast("Work.who").values()) == [1, 2]
    one = processes.client(processes.own[1], spread_processes=True)
    assert {one.call("Work.who") for _ in range(10)} == {2}


def test_a_process_that_is_restarting_is_listed_too(processes):
    processes.servers[1].stop()
    client = processes.client(processes.address, spread_processes=True)
    assert {client.call("Work.who") for _ in range(10)} == {1}
    assert [each.address for each in client.endpoints()] == processes.own


@pytest.mark.slow
@pytest.mark.parametrize("silent_one", ["server", "process"])
def test_a_silent_address_holds_calls_up_only_for_a_moment(processes, silent_one):
    port = 0
    if silent_one == "process":
        processes.servers[1].stop()
        port = int(processes.own[1].rpartition(":")[2])
    with socket.create_server((HOST, port)) as silent:
        others = [] if port else [f"{HOST}:{silent.getsockname()[1]}"]
        target = "list://" + ",".join([processes.address, *others])
        settings = {"spread_processes": True, "balancer": First, "connect_timeout_s": 10 * WAIT_S}
        client = processes.client(target, **settings)
        assert client.call("Work.who") == 1
        listed = processes.own[:1] if port else processes.own + others
        assert [each.address for each in client.endpoints()] == listed


def test_a_client_that_closes_while_it_asks_warns_of_nothing(processes, caplog, monkeypatch):
    with socket.create_server((HOST, 0)) as silent:
        silent.settimeout(WAIT_S)
        beside = Endpoint(*silent.getsockname())
        monkeypatch.setattr("libevrpc.client.processes.sibling_of", lambda *_, **__: beside)
        client = processes.client(processes.address, spread_processes=True)
        client.future("Work.who")
        with silent.accept()[0] as asked:
            client.close()
            while asked.recv(1024):
                pass
    assert "all calls go to the shared port" not in caplog.text


def test_servers_of_one_process_and_dead_ones_stay_in_the_list(processes):
    with testing.serve(Work(3)) as single, socket.socket() as dead:
        dead.bind((HOST, 0))
        others = [single.address, f"{HOST}:{dead.getsockname()[1]}"]
        target = "list://" + ",".join([processes.address, *others])
        client = processes.client(target, spread_processes=True, balancer="round_robin")
        assert {client.call("Work.who") for _ in range(20)} == {1, 2, 3}
        assert [each.address for each in client.endpoints()] == processes.own + others


def test_behind_a_port_mapping_all_calls_go_to_the_shared_port(processes, caplog, monkeypatch):
    """The ports beside the mapped one belong to another server here."""
    with Processes() as strangers, DelayedLink(processes.address, 0.0) as mapping:
        beside = [Endpoint(HOST, int(each.rpartition(":")[2])) for each in strangers.own]
        monkeypatch.setattr(
            "libevrpc.client.processes.sibling_of", lambda _, number, *a, **k: beside[number - 1]
        )
        with RpcClient(mapping.address, spread_processes=True) as client:
            assert len({client.call("Work.who") for _ in range(10)}) == 1
        assert strangers.count("calls") == [0, 0]
    assert "all calls go to the shared port" in caplog.text


def test_only_prpc_can_spread():
    with pytest.raises(ConfigError, match="only wire = prpc"):
        RpcClient("127.0.0.1:1", wire="grpc", spread_processes=True)


def test_a_process_that_has_left_is_idle_again_only_once_its_successor_is_open():
    table = ProcessTable(2)
    other = copy.copy(table)
    other.index = 1
    other.publish_open(True)
    other.publish_busy(1)
    table.leave(1)
    assert table.idle_others(0, 10.0) == []
    other.publish_open(True)
    assert table.idle_others(0, 10.0) == [1]
