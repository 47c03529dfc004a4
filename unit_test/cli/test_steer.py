"""An operator steers the servers of a cluster of centers, while clients call them."""

import threading
from collections import Counter
from contextlib import ExitStack, contextmanager

import pytest
from launch.centers import CenterCluster

from libevrpc import RpcClient, RpcError
from libevrpc.balancing.tags import share_of
from unit_test.server.test_processes import HOST, Parent
from unit_test.server.test_steering import tokens
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live


class Stock:
    def owner(self):
        return self.address


@pytest.fixture
def centers():
    """Give the number of centers; a test in which a change must reach several has its own."""
    return 1


@pytest.fixture
def cluster(tmp_path, centers):
    with CenterCluster(tmp_path, centers) as cluster:
        yield cluster


@pytest.fixture
def serve(cluster, rpc_serve):
    with ExitStack() as stack:

        def start(**settings):
            stock = Stock()
            served = rpc_serve(stock, registry=cluster.target(), **settings)
            stock.address = served.address
            stack.callback(served.server.stop)
            return served.server

        yield start


@contextmanager
def load(target, method="Stock.owner", pause_s=0.001, **settings):
    """Call on two threads; yield the answers so far. No call may fail, and none is idempotent."""
    answers, failures, done = [], [], threading.Event()

    def call():
        while not done.wait(pause_s):
            try:
                answers.append(client.call(method))
            except RpcError as exc:
                failures.append(exc)

    with RpcClient(target, timeout_s=WAIT_S, balancer="round_robin", **settings) as client:
        threads = [threading.Thread(target=call) for _ in range(2)]
        for each in threads:
            each.start()
        try:
            yield answers
        finally:
            done.set()
            for each in threads:
                each.join()
    assert failures == []


def callees(answers):
    """Return who answers the next calls."""
    begin = len(answers) + 2
    wait_until(lambda: len(answers) > begin + 100)
    return set(answers[begin:])


@pytest.mark.slow
@pytest.mark.parametrize("centers", [3])
def test_each_server_is_drained_and_resumed_under_load(cluster, serve, run, tmp_path):
    secured = {"token_file": tokens(tmp_path, "app", "ops"), "admins": "ops"}
    everyone = {serve(**secured).address for _ in range(3)}
    config = tmp_path / "ops.ini"
    config.write_text(f"[client]\ntoken_file = {tokens(tmp_path, 'ops')}\n")

    def operator(*words):
        return run(*words, "--config", str(config))

    with load(cluster.target(), token_file=tokens(tmp_path, "app")) as answers:
        for address in everyone:
            wait_until(lambda: callees(answers) == everyone)
            printed = operator("drain", address, "--wait").out
            assert printed.startswith(f"{address}: drained, weight 1, 0 calls in flight\n")
            assert "ends with the process" in printed
            assert callees(answers) == everyone - {address}
            assert "DRAINING" in run("status", cluster.target()).out
            assert operator("resume", address, "--json").json["drained"] is False
        *others, last = everyone
        wait_until(lambda: callees(answers) == everyone)
        for address in others:
            assert operator("drain", address, "--wait").status == 0
        check = "status", cluster.target(), "--check", "--service"
        assert run(*check, "Stock").status == 0
        assert "Stok has no server; services: Stock" in run(*check, "Stock,Stok").out
        assert "last server of Stock" in operator("drain", last).err
        assert "still has calls" in operator("drain", last, "--force", "--within", "0.5").err
        wait_until(lambda: "that is up: 3 DRAINING" in run(*check, "Stock").out)
        assert run(*check, "Stock").status == 1
        assert callees(answers)


def test_each_command_changes_a_running_server(serve, run, tmp_path):
    ops = tokens(tmp_path, "ops")
    address = serve(admins="ops", token_file=ops).address

    def operator(command, *words):
        return run(command, address, *words, "--token-file", ops)

    assert operator("drain", "--force", "--json").json["drained"] is True
    assert "the centers adjust it" in operator("weight", "2").out
    assert "drained, weight 2, share 5 %" in operator("share", "5%").out
    assert operator("share", "--reset", "--json").json["share_percent"] == 0
    resumed = operator("resume", "--reset", "--json").json
    assert (resumed["drained"], resumed["weight"]) == (False, 1)


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("weight 127.0.0.1:1", "either a number or --reset"),
        ("weight 127.0.0.1:1 2 --reset", "either a number or --reset"),
        ("weight 127.0.0.1:1 nan", "not a number from 0.01 to 65"),
        ("share 127.0.0.1:1 101", "not a number from 0 to 100"),
        ("drain 127.0.0.1:1,127.0.0.1:2", "the address of one server"),
        ("drain center://127.0.0.1:1", "the address of one server"),
    ],
)
def test_a_wrong_command_line_is_explained(run, words, text):
    outcome = run(*words.split())
    assert (outcome.status, text in outcome.err) == (2, True)


@pytest.mark.slow
def test_a_command_sent_to_a_center_is_explained(cluster, run):
    outcome = run("drain", cluster.address(1))
    assert (outcome.status, "is a center" in outcome.err) == (2, True)


@pytest.mark.slow
@pytest.mark.parametrize("balancer", ["p2c", "round_robin"])
def test_a_canary_gets_its_share(cluster, serve, balancer):
    *_, canary = serve(), serve(weight=4), serve(share_percent=5)
    with RpcClient(cluster.target(), balancer=balancer, timeout_s=WAIT_S) as client:
        client.call("Stock.owner")
        wait_until(lambda: len(client.endpoints("Stock")) == 3)
        counts = Counter(client.call("Stock.owner") for _ in range(8000))
    assert 0.035 < counts[canary.address] / 8000 < 0.065  # six standard deviations


@pytest.mark.slow
@pytest.mark.parametrize("centers", [3])
def test_a_service_is_removed_without_a_failed_call(cluster, serve):
    leaves, stays = serve(), serve()
    cluster.await_servers(leaves.address, stays.address)
    with load(cluster.target()) as prompt, load(cluster.target(), long_poll=False) as late:
        wait_until(lambda: leaves.address in callees(prompt))
        leaves.remove_service("Stock")
        assert callees(prompt) == callees(late) == {stays.address}


@pytest.mark.slow
def test_a_removed_service_is_redirected_under_its_short_name(serve):
    server = serve()
    server.add_object(Stock(), "shop.Orders")
    server.remove_service("shop.Orders")
    with RpcClient(server.address, retries_max=0) as client:
        assert client.future("Orders.owner").exception().errno == 2003
    server.add_object(Stock(), "shop.Orders")


@pytest.mark.slow
def test_a_server_with_many_services_can_be_not_ready(cluster, serve):
    server = serve()
    for number in range(250):
        server.add_object(Stock(), f"a.long.package.Service{number:07}")
    cluster.await_servers(server.address)
    server.set_ready(False)
    wait_until(lambda: [each.services for each in cluster.map(1).servers] == [()])


@pytest.mark.slow
def test_several_processes_are_steered_as_one(cluster, serve, run, tmp_path):
    ops, address = tokens(tmp_path, "ops"), f"{HOST}:9710"
    settings = {"registry": cluster.target(), "admins": "ops", "token_file": ops}
    settings |= {"state_dir": str(tmp_path / "state"), "drain_s": 0.0}

    def states():
        return [each.state.name for each in cluster.map(1).servers if "Process" in each.services]

    def operator(*words):
        return run(*words, "--token-file", ops)

    cluster.await_servers()
    parent = Parent(tmp_path, address, settings).start()
    cluster.servers.append(parent)
    children = parent.ready().ask("server.process_addresses")
    cluster.await_servers(*children)
    assert "last server" in operator("drain", children[0]).err
    assert "for all 2 processes" in operator("drain", address, "--force").out
    assert operator("share", children[1], "5", "--json").json["stored"]
    wait_until(lambda: states() == ["DRAINING"] * 2)
    parent.end()
    cluster.await_servers()
    parent.start().ready()
    wait_until(lambda: states() == ["DRAINING"] * 2)
    assert [share_of(each.tags) for each in cluster.map(1).servers] == [0.025] * 2
    parent.ask("server.resume()")
    wait_until(lambda: states() == ["UP"] * 2)
    parent.ask("server.set_ready(False)")
    wait_until(lambda: states() == [])
    assert "until its application is ready" in operator("resume", address).out
    parent.ask("server.set_ready(True)")
    wait_until(lambda: states() == ["UP"] * 2)
    assert "until its application is ready" not in operator("resume", address).out
    assert "share by ops" in parent.log.read_text()


@pytest.mark.slow
def test_a_drain_waits_for_the_handlers_of_all_processes_whose_callers_have_left(run, tmp_path):
    ops, address = tokens(tmp_path, "ops"), f"{HOST}:9720"
    parent = Parent(tmp_path, address, {"admins": "ops", "token_file": ops}).start()
    drain = "drain", address, "--force", "--token-file", ops
    try:
        parent.ready()
        with RpcClient(address, token_file=ops) as client:
            client.future("Process.hold", str(tmp_path))
            wait_until(lambda: list(tmp_path.glob("*-call")))
        wait_until(lambda: run(*drain, "--json").json["in_flight"] == 0)
        assert run(*drain, "--json").json["unfinished"] == 1
        assert "0 calls in flight, 1 unfinished without a caller" in run(*drain).out
        assert "and 1 unfinished without a caller" in run(*drain, "--within", "1.5").err
        (tmp_path / "go").touch()
        assert run(*drain, "--wait").status == 0
    finally:
        parent.end()
