"""The figures of servers on their way to the leader, and its reasons on their way to the pages."""

import logging
import threading
from contextlib import ExitStack, closing

import pytest
import trustme
from launch.centers import CenterCluster

from center import runner
from center.embed import CenterNode
from center.monitoring import exchange
from center.monitoring.exchange import FAILURES_LOGGED, OVERVIEW, Exchange
from center.serving.served_snapshot import places_of
from libevrpc import RpcClient, RpcError, StatusCode
from libevrpc.gen.center_pb2 import FiguresResponse
from libevrpc.settings import CenterSettings
from unit_test.support.pages import get, report
from unit_test.support.rpc import WAIT_S, Foo, wait_until

pytestmark = pytest.mark.live


@pytest.fixture
def center(rpc_serve):
    """Give a function that starts a center, which calls `before` ahead of each answer."""

    def start(before=lambda: None, **settings):
        def figures(request):
            before()
            return FiguresResponse()

        server = rpc_serve(Foo(), **settings).server
        server.add_service({"Figures": figures}, OVERVIEW)
        return server.address

    return start


@pytest.fixture
def secured(tmp_path):
    """Give the settings of each way to secure a cluster."""
    issuer, ca, own, token = trustme.CA(), tmp_path / "ca", tmp_path / "own", tmp_path / "token"
    issuer.cert_pem.write_to_path(ca)
    hosts = [f"127.0.0.{number}" for number in (1, 2, 3)]
    issuer.issue_cert(*hosts).private_key_and_cert_chain_pem.write_to_path(own)
    token.write_text("the-token-of-this-cluster")
    token.chmod(0o600)
    mutual = {"tls_cert_file": str(own), "tls_ca_file": str(ca)}
    return {
        "token": {"token_file": str(token)},
        "mutual": mutual,
        "both": {**mutual, "tls_client_cert": "off", "token_file": str(token)},
        "optional": {**mutual, "tls": "optional"},
    }


def test_a_frozen_center_delays_no_other(center, monkeypatch):
    monkeypatch.setattr(exchange, "ASK_S", WAIT_S)
    thaw = threading.Event()
    with closing(Exchange({1: center(lambda: thaw.wait(WAIT_S)), 2: center()}, {}, False)) as both:
        answers = both.ask(0.0, (1, 2))
        assert next(answers)[0] == 2
        thaw.set()
        assert [each for each, _ in answers] == [1]


def test_a_center_has_a_connection_only_while_it_is_live(rpc_serve):
    server = rpc_serve(Foo()).server
    server.add_service({"Figures": lambda request: FiguresResponse()}, OVERVIEW)
    with closing(Exchange({2: server.address}, {}, False)) as other:
        assert dict(other.ask(0.0, (2, 3))).keys() == {2}
        connected = server.statistics().connections
        assert not dict(other.ask(0.0, (3,)))
        wait_until(lambda: server.statistics().connections < connected)
        assert dict(other.ask(0.0, (2,))).keys() == {2}


def test_a_lasting_failure_is_logged_once_and_so_is_its_end(center, caplog):
    def refuse():
        if broken:
            raise RpcError(StatusCode.PERMISSION_DENIED, "as asked")

    def lines_after(rounds, live=(2,)):
        caplog.clear()
        for _ in range(rounds):
            list(others.ask(0.0, live))
        return [each.getMessage() for each in caplog.records if each.name == exchange.__name__]

    caplog.set_level(logging.INFO)
    broken = True
    with closing(Exchange({2: center(refuse)}, {}, False)) as others:
        assert lines_after(FAILURES_LOGGED, live=()) == lines_after(FAILURES_LOGGED - 1) == []
        (line,) = lines_after(2 * FAILURES_LOGGED)
        assert line.endswith("as asked")
        broken = False
        assert lines_after(2) == ["center 2 sends its figures again"]


def test_while_tls_is_introduced_centers_with_and_without_it_are_reached(center, secured):
    others = {1: center(), 2: center(**secured["mutual"])}
    own = runner.credentials_of(CenterSettings(**secured["mutual"], tls="optional"))
    with closing(Exchange(others, own, True)) as both:
        wait_until(lambda: dict(both.ask(0.0, (1, 2))).keys() == {1, 2})


@pytest.fixture
def cluster(tmp_path, monkeypatch, rpc_serve):
    """Give a function that starts two centers, and servers until each center has one."""
    listed, planners, reporting = CenterCluster(tmp_path, 2), [], {}

    class Planner(runner.SlotPlanner):
        def __init__(self, *arguments, **named):
            super().__init__(*arguments, **named)
            planners.append(named["usage_of"])

        reasons = None

        def plan(self, previous, request):
            self.reasons = dict.fromkeys(previous.rows, "as the leader likes")
            return super().plan(previous, request)

    def start(**settings):
        for each in listed.ids:
            own = {"data_dir": tmp_path / f"data-{each}", "in_process": True, **settings}
            stack.enter_context(CenterNode(each, listed.list_path, **own))
        while len(reporting) < len(listed.ids):
            served = rpc_serve(Foo(), registry=listed.target(), **settings)
            stack.callback(served.server.stop)
            reporting[places_of(served.address, listed.ids)[0]] = served
        wait_until(lambda: planners)
        return listed, list(reporting.values()), lambda address: planners[-1](address)

    monkeypatch.setattr(runner, "SlotPlanner", Planner)
    with ExitStack() as stack:
        yield start


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["token", "mutual", "both", "optional"])
def test_the_planner_gets_the_usage_of_all_servers(cluster, secured, kind):
    _, servers, usage_of = cluster(**secured[kind])
    files = {name: path for name, path in secured[kind].items() if name.endswith("_file")}

    def has_arrived(served):
        with RpcClient(served.address, **files) as client:
            client.call("Foo.Sum", 1, 2)
            client.future("Foo.unknown").exception()
        usage = usage_of(served.address)
        return usage and usage.successes and usage.errors and usage.faults == 0

    for served in servers:
        wait_until(lambda served=served: has_arrived(served))


@pytest.mark.slow
def test_every_center_shows_the_reasons_and_the_recent_calls(cluster):
    listed, (served, _), _ = cluster()
    served.client.call("Foo.Sum", 1, 2)
    served.client.future("Foo.Sum", 1, "a").exception()
    path = f"/service?name=Foo&filter={served.address}"

    def shown(address):
        if get(address, path)[0] != 200 or not (page := report(address, path))["servers"]:
            return None
        (server,), (calls,) = page["servers"], page["recent_calls"]
        has_latency = calls["mean_ms"] and calls["mean_ms"] <= calls["p99_below_ms"]
        return server["weight_reason"], calls["errors_percent"], calls["waiting"], has_latency

    for address in map(listed.address, listed.ids):
        wait_until(lambda at=address: shown(at) == ("as the leader likes", 50.0, 0, True))
