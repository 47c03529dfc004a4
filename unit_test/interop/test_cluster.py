"""Three centers as processes: elections, failover and restarts."""

import os
import socket
from pathlib import Path

import pytest

from libevrpc.protocols.prpc.codec import encode_request
from unit_test.interop.clusters import CALM, Cluster, Process, wait_until
from unit_test.interop.test_list_change import echo_server

pytestmark = pytest.mark.live


@pytest.mark.slow
def test_three_centers_elect_one_leader_that_all_follow(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.leader()

        def all_follow_one() -> bool:
            """Each center reports its own state at once, and that of the others a moment later."""
            seen = {each: cluster.status(each) for each in cluster.ids}
            views = [(own.leader, own) for own in seen.values() if own is not None]
            (leader, _), *_ = views
            return len(views) == 3 and all(
                named == leader
                and own.state == ("LEADING" if own.id == leader else "FOLLOWING")
                and [each.id for each in own.centers] == [1, 2, 3]
                and {each.leader for each in own.centers} == {leader}
                for named, own in views
            )

        wait_until(all_follow_one, what=cluster.logs())


# It is not marked slow, so that `make test` has real elections.
def test_a_leader_that_is_killed_frozen_or_stopped_is_replaced_and_follows(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        for end in (Process.kill, Process.freeze, Process.end):
            leader = cluster.leader()
            epoch = cluster.epoch(leader)
            end(cluster.nodes[leader])
            cluster.newer_epoch(epoch, cluster.running())
            assert cluster.leader() != leader
            if end is Process.freeze:
                cluster.nodes[leader].thaw()
            else:
                cluster.restart(leader)


@pytest.mark.slow
def test_a_center_alone_has_no_leader_but_keeps_serving_its_map(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster, echo_server(cluster) as server:
        cluster.leader()
        address = server.address
        cluster.await_servers(address)
        last = cluster.ids[0]
        for center in cluster.ids[1:]:
            cluster.kill(center)

        def alone() -> bool:
            status = cluster.status(last)
            return status is not None and status.state == "LOOKING" and not status.leader

        wait_until(alone, what="LOOKING")
        assert cluster.servers_at(last) == [address]


@pytest.mark.slow
def test_epochs_grow_over_restarts_of_every_center(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster, echo_server(cluster) as server:
        cluster.leader()
        cluster.await_servers(server.address)
        before = cluster.map(1)
        assert before is not None
        for center in cluster.ids:
            cluster.kill(center)
        server.stop()
        cluster.start_all()
        cluster.newer_epoch(before.epoch, cluster.ids)
        after = cluster.map(cluster.leader())
        assert after is not None
        assert after.cluster_id == before.cluster_id
        assert after.stamp > before.stamp
        assert after.epoch > before.epoch


def junk_for(port: int) -> None:
    """Send several kinds of invalid bytes to a port."""
    zmtp = b"\xff" + b"\x00" * 8 + b"\x7f\x03\x00NULL" + b"\x00" * 48
    unknown = encode_request("evrpc.Center", "Pull", 1, b"\xff\xff\xff", timeout_ms=1000)
    for said in (b"", b"GET / HTTP/1.0\r\n\r\n", os.urandom(4096), zmtp, zmtp * 9, unknown):
        with socket.create_connection(("127.0.0.1", port), 5.0) as sock:
            sock.settimeout(0.05)
            try:
                sock.sendall(said)
                sock.recv(4096)
            except OSError:
                continue


@pytest.mark.slow
def test_junk_on_both_ports_changes_nothing(tmp_path: Path) -> None:
    with Cluster(tmp_path, settings=CALM) as cluster:
        leader = cluster.leader()
        before = cluster.map(leader)
        assert before is not None
        for center in cluster.ids:
            junk_for(cluster.peer_port[center])
            junk_for(cluster.client_port[center])
        assert cluster.leader() == leader
        after = cluster.map(leader)
        assert after is not None
        assert after.epoch == before.epoch
        assert "Traceback" not in cluster.logs()
