"""The agent with its callers: `LarsClient`, `lars://`, C++, the tools."""

import itertools
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import suppress

import pytest
from launch.process import ROOT, Process, free_ports

from libevrpc import ConfigError, RpcClient, RpcError, RpcServer
from libevrpc.cli.main import main
from libevrpc.gen import lars_pb2
from libevrpc.lars import LarsClient, TcpServer
from libevrpc.protocols.lars import codec
from unit_test.support.fork import result_in_child
from unit_test.support.net import dead_address
from unit_test.support.rpc import WAIT_S, wait_until
from unit_test.support.services import require

pytestmark = pytest.mark.live
LOCAL = "127.0.0.1"
OWN = f"127.141.{os.getpid() // 250 % 250 + 1}.{os.getpid() % 250 + 1}:18888"


def port_of(server):
    return int(server.address.rpartition(":")[2])


@pytest.mark.slow
def test_a_module_is_created_overloaded_deleted_and_created_again(site):
    agent = site.agent(reporter=site.reporter().address, report_s=3600)
    client = site.client(agent)
    for times in (1, 2):
        with pytest.raises(RpcError, match="NOT_FOUND"):
            client.get_host(1, 1)
        site.change([1])
        wait_until(lambda: client.get_route(1, 1) and agent.statistics()["connections"] == 2)
        for _ in range(10):
            client.report(1, 1, *client.get_host(1, 1), 1)
        with pytest.raises(RpcError, match="RESOURCE_EXHAUSTED"):
            client.get_host(1, 1)
        site.change(delete=[1])
        errors = "SELECT SUM(err_cnt) FROM ServerCallHistory"
        wait_until(lambda times=times, errors=errors: site.sql(errors) == [(10 * times,)])
        client.report(1, 1, LOCAL, 1, 0)
    wait_until(lambda: agent.statistics()["unknown_host"] == 2)


def test_hosts_change_their_state_by_time_alone(site):
    site.change([1])
    reports = []
    reporter = site.enter_context(TcpServer(f"{LOCAL}:0"))
    reporter.add_handler(
        3, lambda peer, body: reports.append(lars_pb2.ReportStatusRequest.FromString(body))
    )
    agent = site.agent(
        reporter=reporter.address, idle_timeout_s=0.05, overload_timeout_s=0.05, caller="1.0.0.2"
    )
    wait_until(lambda: agent.statistics()["connections"] == 2)
    client = site.client(agent)
    client.report(1, 1, *client.get_host(1, 1), 1)
    wait_until(lambda: [each.results[0].overload for each in reports[-2:]] == [True, False])
    assert reports[0].caller == 0x01000002


def test_the_agent_starts_before_the_others_and_outlives_them(site):
    routes, reporter = (f"{LOCAL}:{port}" for port in free_ports(2))
    agent = site.agent(routes, reporter=reporter, route_wait_s=0.01)
    client = site.client(agent)
    for ask in (client.get_host, client.get_route):
        with pytest.raises(RpcError, match="UNAVAILABLE.*no route"):
            ask(1, 1)
    site.change([1])
    with site.routes(routes):
        wait_until(lambda: agent.statistics()["hosts"])
    for _ in range(50):
        client.report(1, 1, *client.get_host(1, 1), 0)
    site.reporter(reporter)
    wait_until(lambda: site.counts() == {1: (50, 0)})


def test_wrong_datagrams_are_counted_and_logged_once(site, caplog):
    site.database.change((1, 1), "test", add=[codec.parse_host("192.168.1.177", 7777)])
    agent, rng = site.agent(), random.Random(1)
    sock = site.enter_context(socket.socket(type=socket.SOCK_DGRAM))
    sock.settimeout(WAIT_S)
    sock.connect((LOCAL, port_of(agent) + 2))
    good = bytes.fromhex("04000000 06000000 0801 1001 1801")
    reply = bytes.fromhex("05000000 16000000 0801 1001 1801 2a0e 08b183a085fcffffffff01 10e13c")
    wrong = {
        "bad_length": [(good + bytes(n))[:n] for n in (*range(14), *range(15, 99), 65507)],
        "unknown_id": [
            codec.encode_frame(n, good[8:]) for n in range(-9, 99) if n not in (4, 6, 7)
        ],
        "bad_body": [codec.encode_frame(n, b"\xff") for n in (4, 6, 7)],
    }
    for data in itertools.chain(*wrong.values()):
        sock.send(data)
        sock.send(good)
        assert sock.recv(99) == reply
    assert agent.counters.snapshot() == {kind: len(each) for kind, each in wrong.items()}
    assert len(caplog.records) == 3
    for modid in (-1, 0):
        sock.send(codec.encode_frame(4, lars_pb2.GetHostRequest(modid=modid).SerializeToString()))
        assert sock.recv(99).endswith(b"\x20\x02")
    for _ in range(300):
        sock.send(
            codec.encode_frame(rng.choice((4, 6, 7)), bytes(rng.choices(reply, k=rng.randrange(9))))
        )
        sock.send(good)
        while sock.recv(99) != reply:
            continue
    assert "handler" not in caplog.text


def test_modules_are_limited_and_unused_ones_make_room(site):
    client = site.client(site.agent(modules_max=1))
    assert client.get_route(1, 1) == []
    with pytest.raises(RpcError, match="code 2"):
        client.get_host(1, 2)
    agent = site.agent(update_timeout_s=0.01)
    site.client(agent).get_route(1, 1)
    wait_until(lambda: not agent.statistics()["modules"])


def test_impossible_hosts_of_another_route_service_are_left_out(site):
    other = site.enter_context(TcpServer(f"{LOCAL}:0"))
    route = codec.encode_route((1, 1), [5, codec.parse_host(LOCAL, 1)])
    other.add_handler(1, lambda peer, body: peer.send(2, route))
    assert site.client(site.agent(other.address)).get_route(1, 1) == [(LOCAL, 1)]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_has_sockets_of_its_own(site):
    site.change([7])
    client = site.client(site.agent())
    client.get_host(1, 1)
    assert result_in_child(lambda: any(client._idle) + client.get_host(1, 1)[1]) == 7  # noqa: SLF001


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_the_agent_moves_to_the_other_route_service(site, fault):
    site.change([1])
    first, address = site.program(
        "routes", "serve", "--listen", f"{LOCAL}:0", "--database", site.location
    )
    second = f"{LOCAL}:{free_ports(1)[0]}"
    agent = site.agent([address, second], routes_timeout_s=0.5)
    assert site.client(agent).get_route(1, 1) == [(LOCAL, 1)]
    site.routes(second)
    getattr(first, fault)()
    for port in (2, 3):
        site.change([port])
        wait_until(lambda port=port: agent.statistics()["hosts"] == port)


class Host:
    calls = 0
    failing = False

    def work(self):
        self.calls += 1
        if self.failing and self.calls % 5:
            raise RpcError.from_errno(2001, "broken")


def start_hosts(site, count):
    hosts = [Host() for _ in range(count)]
    for host in hosts:
        server = RpcServer(f"{LOCAL}:0")
        server.add_object(host)
        site.change([port_of(site.enter_context(server))])
    return hosts


@pytest.mark.slow
def test_a_failing_server_gets_only_probes_from_every_client(site, monkeypatch):
    monkeypatch.setattr("libevrpc.registry.backends.lars.adapter.ANSWER_S", WAIT_S)
    bad, *_ = start_hosts(site, 3)
    agent, shares = site.agent(idle_timeout_s=3600, overload_timeout_s=3600), []
    for calls, bad.failing in ((200, True), (110, True), (110, False), (90, False)):
        bad.calls = 0
        with RpcClient(f"lars://{agent.address}/1.1", timeout_s=WAIT_S) as client:
            for _ in range(calls):
                with suppress(RpcError):
                    client.call("Host.work")
        shares.append(bad.calls)
    assert shares[1::2] == [10, 30]


@pytest.mark.slow
def test_calls_to_a_single_server_are_reported_too(site):
    (host,) = start_hosts(site, 1)
    host.failing = True
    agent = site.agent(reporter=site.reporter().address, ip_order="network")
    with RpcClient(f"lars://{agent.address}/1.1?ip_order=network", timeout_s=WAIT_S) as client:
        for _ in range(50):
            client.future("Host.work").exception()
    wait_until(lambda: list(site.counts().values()) == [(10, 40)])


@pytest.mark.slow
def test_no_call_fails_while_the_agent_is_frozen_killed_and_restarted(site):
    start_hosts(site, 2)
    service = site.routes(f"{LOCAL}:{free_ports(1)[0]}")
    agent, _ = site.program("agent", "--listen", OWN, "--routes", service.address, "--reporter", "")
    with RpcClient(f"lars://{OWN}/1.1?every=0.1", timeout_s=WAIT_S) as client:
        for step in (int, agent.freeze, agent.kill, service.stop, agent.start):
            step()
            for _ in range(50):
                client.call("Host.work")
        router, _ = client._route_("Host")
        wait_until(lambda: client.call("Host.work") or "no route" in str(router.registry_error()))
        (new,) = start_hosts(site, 1)
        site.routes(service.address)
        wait_until(lambda: client.call("Host.work") or new.calls)
    agent.signal(signal.SIGUSR1)
    wait_until(lambda: '"hosts": 3' in agent.log_tail())
    agent.ask_to_end()
    assert agent.wait() == 0


@pytest.mark.parametrize(
    ("target", "balancer"),
    [("lars://1", None), ("lars://a:1,b:1/1.1", None), ("lars://1.1", "p2c")],
)
def test_wrong_targets(target, balancer):
    with pytest.raises(ConfigError):
        RpcClient(target, balancer=balancer)


@pytest.mark.slow
def test_a_client_in_cpp_with_both_byte_orders(site, tmp_path):
    require(" ".join(each for each in ("g++", "protoc") if not shutil.which(each)))
    sources = [ROOT / "unit_test/lars/client.cc", "lars.pb.cc"]
    subprocess.check_call(
        ["protoc", f"-I{ROOT}/libevrpc/proto", f"--cpp_out=lite:{tmp_path}", "lars.proto"]
    )
    subprocess.check_call(["g++", "-I.", *sources, "-lprotobuf-lite"], cwd=tmp_path)
    site.database.change(
        (1, 1), "test", add=[codec.parse_host("192.0.2.250", port) for port in (1, 2)]
    )
    for order in ("host", "network"):
        agent = site.agent(reporter=site.reporter().address, ip_order=order)
        out = subprocess.check_output([tmp_path / "a.out", str(port_of(agent)), order], text=True)
        assert out.split() == ["192.0.2.250:1", "192.0.2.250:2", "192.0.2.250:1"]
    wait_until(lambda: site.counts() == {1: (0, 2)})


@pytest.mark.slow
def test_the_tools_against_the_sample(site, tmp_path):
    sample = Process([sys.executable, "samples/lars/run.py", "--serve"], tmp_path / "log").start()
    site.callback(sample.kill)
    address = sample.first_line().removeprefix("agent listening on ")
    with LarsClient(address, timeout_s=WAIT_S) as client:
        bad = "{}:{}".format(*client.get_route(1, 1)[0])

    def tool(line):
        words = [sys.executable, *line.split(), "--agent", address]
        return subprocess.check_output(words, cwd=ROOT / "tools", text=True).splitlines()

    lines = tool(f"demo/lars_simulator.py 1 1 8 255 --only {bad} --seed 1")
    assert sum(bad in each for each in lines[201:256]) == 5
    assert lines[-1].endswith("; error: 0")
    assert tool("bench/lars_qps.py 1 --seconds 1")[-1].startswith("thread:[0] --> qps = [")
    sample.ask_to_end()
    assert sample.wait() == 0


def test_counts_that_reach_no_reporter_are_counted_as_lost(site):
    site.change([1, 2])
    agent = site.agent(reporter=dead_address())
    client = site.client(agent)
    for _ in range(5):
        client.report(1, 1, *client.get_host(1, 1), 0)
    client.get_route(1, 1)  # answered after the last report
    site.change(delete=[1])
    wait_until(lambda: agent.statistics()["hosts"] == 1)
    assert agent.statistics()["lost_calls"] == 3
    agent.stop()
    assert agent.statistics()["lost_calls"] == 5


def test_commands_show_what_the_agent_has(site, capsys):
    site.change([7])
    agent = site.agent()
    site.client(agent).get_route(1, 1)
    assert [
        main(["routes", "list", *each, "--agent", agent.address]) for each in (["1.1"], [])
    ] == [0, 2]
    assert "127.0.0.1:7" in capsys.readouterr().out
    with RpcClient(f"lars://{agent.address}/4.1", timeout_s=0.05) as client:
        wait_until(lambda: "module 4.1 has no host" in str(client.future("A.b").exception()))
