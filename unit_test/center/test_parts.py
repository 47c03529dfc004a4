"""What a center keeps of the parts that it has sent, and when it sends a patch instead."""

import random
from dataclasses import replace
from unittest.mock import Mock

import pytest

from center.core.messages import State
from center.core.record import MapRecord
from center.serving import parts
from center.serving.long_polls import WaitingClients, pull_response
from center.serving.served_snapshot import ServedSnapshot
from center.serving.service import CenterService
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServiceTable
from libevrpc.cluster.mapcache import pull_answer
from libevrpc.gen.center_pb2 import PullRequest


def server(number):
    return ServerEntry(f"s:{number + 1}", ("S",))


class Served:
    """The maps of a center whose service S has patches from nine servers on."""

    def __init__(self, servers=20):
        self.servers = [server(number) for number in range(servers)]
        self.snapshot = ServedSnapshot({}, State.LEADING, parts=parts.Parts(8))
        self.map = ClusterMap("c", 1, 0)
        self.publish()

    def publish(self, slots=64, **fields):
        members = tuple(range(len(self.servers)))
        owners = b"".join(bytes([slot % len(members), 0]) for slot in range(slots))
        tables = (ServiceTable(("S",), members, owners),)
        fields = {"version": self.map.version + 1, "tables": tables, **fields}
        self.map = replace(self.map, servers=tuple(self.servers), **fields)
        record = MapRecord(*self.map.stamp, (0, 0), self.map.encode())
        self.snapshot = self.snapshot.with_map(record)

    def pull(self, held=0):
        return pull_response(self.snapshot, "S", True, held)


@pytest.mark.slow
def test_clients_that_skip_any_versions_hold_exactly_the_part():
    rng, served, patches = random.Random(1), Served(), 0
    clients = dict.fromkeys((1.0, 0.4, 0.05), (None, 0))  # by how often they ask
    for turn in range(300):
        servers = served.servers
        seat, kind = rng.randrange(len(servers)), rng.randrange(4)
        if kind == 0 or len(servers) < 5:
            servers.append(server(100 + turn))
        elif kind == 1:
            servers[seat] = servers[-1]
            servers.pop()
        elif kind == 2:
            servers[seat] = replace(servers[seat], load=rng.random())
        served.publish(64 << turn // 200, epoch=1 + turn // 70, centers=(turn % 3,))
        for rate, (held, revision) in clients.items():
            if rng.random() < rate:
                response = served.pull(revision)
                answer = pull_answer(response, held)
                assert answer.map == served.map
                assert served.pull().map == served.map.encode()
                clients[rate] = answer.map, answer.revision
                patches += bool(response.patch)
        assert len(served.snapshot.revision("S").bases) <= parts.REVISIONS_MAX
    assert patches > 300


@pytest.mark.parametrize("waits", [False, True])
def test_only_a_client_with_a_revision_of_this_center_gets_a_patch(waits):
    served = Served()
    clients = WaitingClients(lambda: served.snapshot)
    service = CenterService(lambda: served.snapshot, clients, Mock(), Mock())
    held = {"service": "S", "cluster_id": "c", "epoch": 1, "version": 1, "wait_ms": 9000}
    revisions, controller = (served.pull().revision, Served().pull().revision, 0), Mock()
    served.servers.pop()
    if not waits:
        served.publish()
    answers = [service.pull(PullRequest(revision=each, **held), controller) for each in revisions]
    if waits:
        served.publish()
        clients.snapshot_changed(0.0)
        answers = [call.args[0] for call in controller.defer().reply.call_args_list]
    assert [(bool(each.patch), bool(each.map)) for each in answers] == [(1, 0), (0, 1), (0, 1)]


def test_an_unchanged_part_is_encoded_once(monkeypatch):
    served = Served(3)
    assert served.pull().revision == 0
    served.publish(centers=(1, 2))
    expected = served.map.encode()
    monkeypatch.delattr(ClusterMap, "encode_body")
    assert served.pull().map == expected


@pytest.mark.parametrize("fields", [{}, {"cluster_id": "d"}, {"epoch": 2, "version": 2}])
def test_each_snapshot_serves_its_own_content(fields):
    served, seen = Served(), []
    for each in ({}, fields):
        served.servers.pop()
        served.publish(**each)
        seen.append((served.snapshot, served.map.encode()))
        assert all(snapshot.part("S") == encoded for snapshot, encoded in reversed(seen))


def test_old_rows_and_services_without_servers_are_not_kept():
    served = Served()
    held = served.pull().revision
    served.servers = [replace(each, load=0.5) for each in served.servers]
    served.publish()
    assert served.pull(held).map
    assert held not in served.snapshot.revision("S").bases
    held = served.pull().revision
    served.publish(tables=())
    assert ClusterMap.decode(served.pull().map).servers == ()
    served.publish()
    assert served.pull(held).map
