"""A center dials only the host that a report came from, so it cannot be used to scan ports."""

import queue
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from center.core.events import DialOutcome, DialResult
from center.serving import dials
from center.serving.dials import Dials, dial, same_host
from libevrpc import RpcClient
from libevrpc.gen import center_pb2
from libevrpc.net.addresses import Endpoint, parse_endpoint
from unit_test.interop.clusters import Cluster, wait_until
from unit_test.support.net import dead_address

HERE = "127.0.0.1"
CENTER = center_pb2.DESCRIPTOR.services_by_name["Center"]


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        ("10.0.0.1", "10.0.0.1", True),
        ("10.0.0.1", "10.0.0.2", False),
        ("::ffff:10.0.0.1", "10.0.0.1", True),
        ("10.0.0.1", "::ffff:10.0.0.1", True),
        ("2001:db8::1", "2001:0db8::0001", True),
        ("fe80::1%eth0", "fe80::1", True),
        ("127.0.0.1", "127.0.0.2", True),
        ("127.0.0.1", "::1", True),
        ("::ffff:127.0.0.1", "::1", True),
        ("127.0.0.1", "10.0.0.1", False),
        ("10.0.0.1", "127.0.0.1", False),
        ("0.0.0.0", "0.0.0.0", False),
        ("0.0.0.0", "127.0.0.1", False),
        ("::", "::", False),
        ("a.example", "a.example", False),
        ("10.0.0.1", "", False),
        ("", "", False),
    ],
)
def test_hosts_are_compared_as_addresses(one: str, other: str, same: bool) -> None:
    assert same_host(one, other) is same


@pytest.mark.live
def test_another_host_than_the_reporter_is_not_dialled(tmp_path: Path) -> None:
    with socket.create_server((HERE, 0)) as server:
        server.setblocking(False)
        endpoint = Endpoint("localhost", server.getsockname()[1])
        for reporter in ("10.0.0.1", "0.0.0.0", ""):
            assert dial(endpoint, reporter, hosts=[HERE]) is DialOutcome.TIMEOUT
            with pytest.raises(BlockingIOError):
                server.accept()
        assert dial(endpoint, HERE, hosts=[HERE]) is DialOutcome.ACCEPTED
        server.accept()[0].close()
    unix = parse_endpoint(f"unix://{tmp_path}/none")
    assert dial(unix, "10.0.0.1") is DialOutcome.TIMEOUT
    assert dial(unix, "::1") is DialOutcome.REFUSED


@pytest.fixture
def results() -> queue.SimpleQueue[DialResult]:
    return queue.SimpleQueue()


@pytest.fixture
def dialler(results: queue.SimpleQueue[DialResult]) -> Iterator[Dials]:
    made = Dials(results.put)
    yield made
    made.close()


@pytest.mark.live
def test_the_last_reporter_counts(dialler: Dials, results: queue.SimpleQueue[DialResult]) -> None:
    dead = dead_address()

    def outcome() -> DialOutcome:
        dialler.dial(dead)
        return results.get(timeout=5.0).outcome

    assert outcome() is DialOutcome.TIMEOUT  # it was never reported
    dialler.note_reporter(dead, "10.0.0.1:5000")
    assert outcome() is DialOutcome.TIMEOUT
    dialler.note_reporter(dead, "[::1]:5000")
    assert outcome() is DialOutcome.REFUSED


@pytest.mark.live
def test_reporters_are_remembered_within_bounds(
    dialler: Dials, results: queue.SimpleQueue[DialResult], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dials, "REPORTERS_MAX", 2)
    addresses = [dead_address() for _ in range(5)]
    for address in addresses:
        dialler.note_reporter(address, f"{HERE}:5000")
    outcomes = []
    for address in addresses:
        dialler.dial(address)
        outcomes.append(results.get(timeout=5.0).outcome)
    assert outcomes[0] is DialOutcome.TIMEOUT  # forgotten
    assert outcomes[2:] == [DialOutcome.REFUSED] * 3


@pytest.mark.live
@pytest.mark.slow
def test_a_center_does_not_dial_another_host_than_the_reporter(tmp_path: Path) -> None:
    """A report from loopback must not make the center dial another address of this machine."""
    own = _own_address()
    if own is None:
        pytest.skip("this machine has no address but loopback")
    silent = "expiry_s = 50\n"  # no server expires: only a dial removes one
    with Cluster(tmp_path, 1, silent) as cluster, socket.create_server((own, 0)) as victim:
        cluster.leader()
        victim.settimeout(0.0)
        address = f"{own}:{victim.getsockname()[1]}"
        near = dead_address()  # and one that it may dial
        for each in (address, near):
            with RpcClient(cluster.address(1)) as client:
                told = center_pb2.ReportRequest(address=each, services=["x.Y"], weight=1.0)
                client.stub(CENTER).Report(told)
                wait_until(lambda each=each: each in cluster.servers_at(1))
        wait_until(lambda: cluster.servers_at(1) == [address])
        with pytest.raises(BlockingIOError):
            victim.accept()


def _own_address() -> str | None:
    """Return an IPv4 address of this machine that is not loopback."""
    import psutil

    for addresses in psutil.net_if_addrs().values():
        for each in addresses:
            if each.family == socket.AF_INET and not each.address.startswith("127."):
                return str(each.address)
    return None
