"""Centers that are listed by name, and a name server that is slow, silent or right again."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from measure.partitions.network import Network
from measure.partitions.stage import Stage, name_of

from libevrpc.clock import monotonic_s
from unit_test.faults.conftest import CALM
from unit_test.faults.name_server import NameServer
from unit_test.interop.clusters import ROOT, wait_until

pytestmark = [pytest.mark.live, pytest.mark.slow]

NAME = "three.test"
NOT_THERE = "2001:db8::99"
"""Packets to it are lost: no host has it."""
MOVED = "192.0.2.103"
WATCHED_S = 3.0
QUESTIONS_MAX = 20
"""In that time, for two centers that each ask for two kinds of address once a second."""
SETTLED_S = 4.0
"""Until then, centers also resolve the name to ask the dead center for its list and its figures."""
STALLED_MAX = 0.25

PINGS = """
import os, sys
from center.peers.bus import Bus
from center.core.events import LinkUp
from center.core.messages import Inquiry
from libevrpc.clock import monotonic_s

read_fd, _ = os.pipe()
times = {"heartbeat_s": 0.1, "patience_s": 0.3}
first = Bus(1, "127.0.0.1:7001", {2: "127.0.0.1:7002", 3: "three.test:7003"}, read_fd, **times)
second = Bus(2, "127.0.0.1:7002", {1: "127.0.0.1:7001"}, read_fd, **times)
links, stalled_s, began_s = [], 0.0, monotonic_s()
while LinkUp(2) not in links and monotonic_s() < began_s + 3.0:
    first.wait(0.01)
    links += first.links()
began_s = sent_s = monotonic_s()
while sent_s < began_s + 3.0:
    first.send(2, 1, Inquiry(7, "digest", 1))
    while not list(second.messages()) and monotonic_s() < sent_s + 1.0:
        first.flush()
        first.wait(0.0)
        second.wait(0.001)
    took_s = monotonic_s() - sent_s
    stalled_s += took_s if took_s > 0.1 else 0.0
    sent_s += took_s
print(LinkUp(2) in links, stalled_s / 3.0, flush=True)
os._exit(0)  # a look-up may last for longer than this
"""
"""The link of center 1 to center 2, while center 3 has a name: the share of time that messages
waited for longer than 0.1 s, as on a busy machine they do now and then."""


@pytest.mark.parametrize("silent", [True, False], ids=["silent", "slow"])
def test_a_name_that_does_not_resolve_stalls_no_other_link(
    networks: None, tmp_path: Path, *, silent: bool
) -> None:
    with Network(["a"]) as network:
        host = network.hosts["a"]
        with NameServer(host, "127.0.0.1") as names:
            names.silent, names.delay_s = silent, 0.03
            words = [*names.configure(tmp_path), "env", f"PYTHONPATH={ROOT}", sys.executable]
            connected, stalled = host.run([*words, "-c", PINGS]).split()
    assert connected == "True"
    assert float(stalled) < STALLED_MAX
    assert names.questions < QUESTIONS_MAX  # ZeroMQ's thread, which waits for each answer, has none


class Named(Stage):
    """Three centers, the third of which is listed by its name."""

    names: NameServer

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, settings=CALM)
        lines = self.list_path.read_text().replace(self.host(3), NAME)
        self.list_path.write_text(lines)

    def around(self, node: int) -> list[str]:
        return [*super().around(node), *self.names.configure(self.folder)]

    def start_all(self) -> None:
        for number, host in enumerate(self.network.hosts.values(), start=1):
            address = f"2001:db8::{number}/64"
            host.run(["ip", "address", "add", address, "dev", "eth0", "nodad"])
        self.names = self._exit.enter_context(NameServer(self.edge, self.edge.address))
        self.names.zone[NAME] = [NOT_THERE, self.host(3)]
        super().start_all()

    def move(self, center: int, address: str) -> None:
        """Give the host of a center that has ended another address."""
        change = f"address del {self.host(center)}/24 dev eth0\naddress add {address}/24 dev eth0\n"
        self.network.hosts[name_of(center)].run(["ip", "-batch", "-"], change)
        self._addresses[center] = address


@pytest.fixture
def stage(networks: None, tmp_path: Path) -> Iterator[Named]:
    with Named(tmp_path) as stage:
        yield stage


@pytest.mark.parametrize("silent", [True, False], ids=["silent", "unknown"])
def test_a_majority_keeps_its_leader_until_the_name_of_the_third_resolves(
    stage: Named, *, silent: bool
) -> None:
    """It is dialled at the second of its addresses, is killed, and comes back with another one."""
    stage.leader()
    stage.kill(3)
    names = stage.names
    names.silent, names.delay_s, names.zone = silent, 0.03, {}
    leader = stage.leader()
    since_s = monotonic_s()
    wait_until(lambda: monotonic_s() > since_s + SETTLED_S)
    questions = names.questions
    wait_until(lambda: monotonic_s() > since_s + SETTLED_S + WATCHED_S)
    claims = [each for each in stage.history().between(since_s).claims if each.leads]
    ((source, epoch),) = {(each.source, each.epoch) for each in claims}
    assert source == str(leader)
    assert names.questions - questions < QUESTIONS_MAX
    names.silent, names.delay_s, names.zone = False, 0.0, {NAME: [NOT_THERE, MOVED]}
    stage.move(3, MOVED)
    stage.restart(3)
    assert (stage.leader(), stage.epoch(leader)) == (leader, epoch)
