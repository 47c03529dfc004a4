"""What keeps a center's node from pausing: no garbage from clients, and precedence."""

import gc
import socket
import sys
from collections import Counter
from contextlib import ExitStack
from threading import local
from types import SimpleNamespace

import pytest
from launch.centers import ask
from launch.process import closed_address, free_ports
from launch.xds.clients import SERVICE, named_server
from launch.xds.stream import AdsStream, StreamEndedError

from center import memory, precedence
from center.core.map_state import MapState
from center.embed import CenterNode
from center.monitoring import overview
from center.monitoring.figures import Figures
from center.serving.served_snapshot import ServedSnapshot
from libevrpc import RpcError
from libevrpc.cluster.clustermap import ClusterMap
from libevrpc.gen.center_pb2 import PullRequest, PullResponse
from libevrpc.protocols.prpc.codec import encode_request
from unit_test.support.pages import samples
from unit_test.support.rpc import WAIT_S, wait_until

CLIENTS = 200


class Garbage:
    def begin(self):
        gc.collect()
        gc.disable()

    def found(self):
        """Count our objects in the cycles since `begin`, by their class."""
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        # Without the GIL, an object that another thread has dropped waits for its maker to wake,
        # or for a collection. Only the objects in cycles are found a second time.
        gc.garbage.clear()
        gc.collect()
        # Some classes that protobuf makes in pure Python have no module.
        kinds = (each for each in map(type, gc.garbage) if each.__module__)
        return Counter(each for each in kinds if each.__module__.startswith(("libevrpc", "center")))


@pytest.fixture
def garbage():
    yield Garbage()
    gc.set_debug(0)
    gc.garbage.clear()
    gc.enable()


@pytest.mark.live
def test_waiting_clients_leave_no_cycles(tmp_path, garbage):
    peer_port, port = free_ports(2)
    (tmp_path / "list").write_text(f"1 127.0.0.1 {peer_port} {port}\n")
    with CenterNode(1, tmp_path / "list", data_dir=tmp_path / "data", in_process=True) as node:
        wait_until(lambda: node.status(WAIT_S).map_epoch)
        held = ClusterMap.decode(ask(node.address, "Pull", PullRequest(), PullResponse, WAIT_S).map)
        pull = PullRequest(service="S", cluster_id=held.cluster_id, epoch=1, version=held.version)
        garbage.begin()
        with ExitStack() as stack:
            for number in range(CLIENTS):
                pull.wait_ms = 50 if number % 2 else 40_000  # answered, or left by the client
                body = pull.SerializeToString()
                sock = stack.enter_context(socket.create_connection(("127.0.0.1", port), WAIT_S))
                sock.sendall(bytes(encode_request("evrpc.Center", "Pull", 1, body, timeout_ms=0)))
            assert sock.recv(4) == b"PRPC"
        wait_until(lambda: samples(node.address)["center_clients",] == 0)
        assert max(garbage.found().values(), default=0) < CLIENTS / 4


@pytest.mark.slow
@pytest.mark.live
def test_xds_streams_leave_no_cycles(tmp_path, garbage):
    peer_port, port = free_ports(2)
    (tmp_path / "list").write_text(f"1 127.0.0.1 {peer_port} {port}\n")
    node = CenterNode(1, tmp_path / "list", data_dir=tmp_path / "data", in_process=True, xds=True)
    with node, ExitStack() as servers:
        servers.callback(named_server("one", node.target).stop)
        wait_until(lambda: node.status(WAIT_S).servers)
        garbage.begin()
        for number in range(CLIENTS):
            with AdsStream(node.address) as stream:
                stream.subscribe(SERVICE)
                if number % 2:  # refused, or left by the client
                    stream.send_bytes(b"\xff")
                    with pytest.raises(StreamEndedError):
                        stream.receive()
        wait_until(lambda: samples(node.address)["center_xds_streams",] == 0)
        assert max(garbage.found().values(), default=0) < CLIENTS / 4


@pytest.mark.live
def test_a_center_that_is_down_leaves_no_cycles(garbage, monkeypatch):
    """Each would keep the other centers' figures in memory."""
    monkeypatch.setattr(overview, "EXCHANGE_S", 0.005)
    exchanges = []

    def snapshot():
        exchanges.append(None)
        return ServedSnapshot({}, map=MapState(centers=(2,)))

    view = overview.Overview(snapshot, Figures(3.0), {2: closed_address(0)}, {})
    garbage.begin()
    view.start()
    try:
        wait_until(lambda: len(exchanges) > 100)
        assert view.missing
        assert garbage.found()[RpcError] < 10
    finally:
        view.stop()


def test_garbage_is_collected_when_connections_do_not_explain_the_memory(monkeypatch):
    now, done = {"blocks": 1000, "connections": 0}, []
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: now["blocks"])
    for name in ("freeze", "disable", "collect"):
        monkeypatch.setattr(gc, name, lambda name=name: done.append(name))
    collections = memory.RareCollections(lambda: now["connections"])
    for blocks, connections, count in (
        (1900, 0, 0),
        (50_000, 500, 0),
        (50_000, 0, 1),
        (60_000, 0, 1),
    ):
        now.update(blocks=blocks, connections=connections)
        collections.check()
        assert done.count("collect") == count


def test_a_thread_gives_way_but_is_not_starved(monkeypatch):
    pauses = []
    event = SimpleNamespace(wait=pauses.append)
    monkeypatch.setattr(precedence, "threading", SimpleNamespace(Event=lambda: event, local=local))
    turn = precedence.Precedence()
    monkeypatch.setattr(precedence, "monotonic_s", lambda: 0.0)
    turn.give_way()
    assert not pauses
    turn.busy = True
    turn.give_way()
    turn.give_way()
    assert len(pauses) == precedence.PAUSES_MAX
