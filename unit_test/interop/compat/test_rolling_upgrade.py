"""Centers, servers and clients of commit e0184ad, replaced one by one while clients call."""

import json

import pytest
from launch.centers import CenterCluster
from launch.process import ROOT, Process

from libevrpc.cli.main import main
from unit_test.center.test_services import PROGRAM, services
from unit_test.cli.test_steer import callees, load
from unit_test.support.releases import python_with, unpacked
from unit_test.support.rpc import wait_until

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.timeout(240)]

CLIENT = """
import sys, threading, libevrpc
client, answers = libevrpc.RpcClient(sys.argv[1], timeout_s=20.0, balancer="round_robin"), []
def call():
    while not threading.Event().wait(0.002):
        answers.append(client.call("Stock.owner"))
caller = threading.Thread(target=call, daemon=True)
caller.start()
print(libevrpc.__file__, flush=True)
for _ in sys.stdin:
    answers.clear()
    while len(answers) < 100:
        assert caller.is_alive(), "a call has failed"
        threading.Event().wait(0.01)
    print(*set(answers), flush=True)
"""


class MixedCluster(CenterCluster):
    """Runs the centers in `old` from the earlier commit's packages."""

    def __init__(self, folder):
        super().__init__(folder)
        self.old = set(self.ids)
        self.packages = unpacked("e0184ad", folder)

    def python(self, old, *words):
        python, variables = python_with(self.packages if old else ROOT)
        return [*python, *words], self._environment | variables

    def command(self, node):
        return self.python(node in self.old, *self.words(node))

    def run(self, old, *words):
        words, environment = self.python(old, *words)
        log = self.folder / f"program-{len(self.servers)}.log"
        self.servers.append(process := Process(words, log, environment).start())
        process.said = process.first_line()
        return process

    def serve(self, old, **settings):
        return self.run(old, PROGRAM, "Stock", json.dumps({"registry": self.target(), **settings}))


@pytest.mark.parametrize("leader_first", [False, True])
def test_no_call_fails(tmp_path, capsys, leader_first):
    def old_callees():
        old_client.stdin.write(b"\n")
        old_client.stdin.flush()
        return set(old_client.first_line().split())

    def all_are_called():
        wanted = {each.said for each in servers}
        wait_until(lambda: callees(answers) == wanted and old_callees() == wanted, 40.0)

    with MixedCluster(tmp_path) as cluster:
        servers = [cluster.serve(True), cluster.serve(True), cluster.serve(False, share_percent=30)]
        cluster.await_servers(*(each.said for each in servers))
        old_client = cluster.run(True, "-c", CLIENT, cluster.target())
        assert old_client.said.startswith(str(cluster.packages))
        assert main(["drain", servers[0].said]) == 1
        assert "earlier version" in capsys.readouterr().err
        with load(cluster.target()) as answers:
            all_are_called()
            leader = cluster.leader()
            for center in sorted(cluster.ids, key=lambda each: (each == leader) != leader_first):
                cluster.stop(center)
                cluster.old.remove(center)
                cluster.restart(center)
                servers.append(cluster.serve(old=len(cluster.old) == 2))
                all_are_called()
                servers.pop(0).end()
                all_are_called()
                wait_until(lambda at=center: services(cluster.address(at))["Stock"]["up"] == 3)
        assert old_callees()
