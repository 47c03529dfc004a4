"""Our parts beside those of the C++ project Lars, whose recorded messages are replayed."""

import queue
import socket
import threading
from contextlib import closing

import pytest
from launch.lars import MARIADB, MariaDb, run_sql
from launch.process import Process

from libevrpc import RpcError
from libevrpc.gen import lars_pb2
from libevrpc.lars import TcpServer, UdpServer
from libevrpc.lars.database import Database, DatabaseError, _create_tables
from libevrpc.protocols.lars import codec
from unit_test.support.rpc import WAIT_S, wait_until
from unit_test.support.services import require

pytestmark = pytest.mark.live
FREE = "127.0.0.1:0"
HOSTS = [("127.0.0.9", 2), ("127.0.0.9", 3)]
ROUTE = bytes.fromhex("080110011a0808898080f80710021a0808898080f8071003")
"""The answer of lars_dns for module 1.1. Its answer for module 0.0 is empty."""
REPORT = bytes.fromhex(
    "0801100118818080f807220808898080f8071003220a08898080f8071002180128a99db9d906"
)
"""The report of an original agent after one successful call."""
ZEROS = b"\x08\x00"


def test_an_agent_sends_no_empty_body_to_the_route_service(site):
    bodies = []

    def answer(peer, body):
        bodies.append(body)
        peer.send(codec.ROUTE, ROUTE if body == ROUTE[:4] else b"")

    dns = site.enter_context(TcpServer(FREE))
    dns.add_handler(codec.GET_ROUTE, answer)
    client = site.client(site.agent(dns.address))
    assert (client.get_route(0, 0), client.get_route(1, 1)) == ([], HOSTS)
    assert set(bodies) == {ZEROS, ROUTE[:4]}


def test_no_answer_is_empty(site):
    service = site.routes()
    peer = site.connect(service)
    peer.send(codec.GET_ROUTE, b"")
    assert peer.receive() == (codec.ROUTE, ZEROS)
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.settimeout(WAIT_S)
        sock.connect(("127.0.0.1", int(site.agent(service.address).address.rpartition(":")[2])))
        sock.send(codec.encode_frame(codec.API_GET_ROUTE, b""))
        assert codec.decode_datagram(sock.recv(99)) == (codec.API_ROUTE, ZEROS)


def test_a_client_sends_no_empty_body(site):
    agent, bodies = site.enter_context(UdpServer(FREE, ports=3)), queue.SimpleQueue()
    client = site.client(agent)
    for number, ask in ((codec.GET_HOST, client.get_host), (codec.API_GET_ROUTE, client.get_route)):
        agent.add_handler(number, lambda peer, body: bodies.put(body))
        with pytest.raises(RpcError):
            ask(0, 0, timeout_s=0.001)
        assert bodies.get(timeout=WAIT_S) == ZEROS


def test_an_impossible_host_of_an_agent_does_not_hide_the_others(site):
    impossible = codec.encode_route((1, 1), [5])
    answers = [impossible, ROUTE + impossible]
    agent = site.enter_context(UdpServer(FREE, ports=3))
    agent.add_handler(
        codec.API_GET_ROUTE, lambda peer, _: peer.send(codec.API_ROUTE, answers.pop())
    )
    assert site.client(agent).get_route(1, 1) == HOSTS
    with pytest.raises(RpcError, match="ip_order"):
        site.client(agent).get_route(1, 1)


def test_running_totals_have_a_limit_and_end_with_their_host(site, monkeypatch):
    monkeypatch.setattr("libevrpc.lars.agent.TOTAL_MAX", 2, raising=False)
    site.change([1])
    reporter, bodies = site.enter_context(TcpServer(FREE)), queue.SimpleQueue()
    reporter.add_handler(codec.REPORT_STATUS, lambda peer, body: bodies.put(body))
    client = site.client(site.agent(reporter=reporter.address, report_counts="totals"))

    def counts_after(retcode):
        client.report(1, 1, *client.get_host(1, 1), retcode)
        report = lars_pb2.ReportStatusRequest.FromString(bodies.get(timeout=WAIT_S))
        assert not report.incremental
        return report.results[0].succ, report.results[0].err

    assert [*map(counts_after, (0, 1, 0, 0))] == [(1, 0), (1, 1), (2, 1), (2, 1)]
    site.change(delete=[1])
    wait_until(lambda: not client.get_route(1, 1))
    site.change([1])
    wait_until(lambda: client.get_route(1, 1))
    assert counts_after(0) == (1, 0)


def test_a_slow_thread_does_not_create_a_dropped_table_again(tmp_path, monkeypatch):
    location, dropped = str(tmp_path / "lars.db"), threading.Event()

    def create_slowly(connection):
        if slow.ident is None:
            slow.start()
            slow.join(0.2)  # it waits for this thread
        else:
            dropped.wait(0.5)
        _create_tables(connection)

    monkeypatch.setattr("libevrpc.lars.database._create_tables", create_slowly)
    with closing(Database(location)) as database:
        slow = threading.Thread(target=database.stamp)
        database.stamp()
        run_sql(location, "DROP TABLE RouteAudit")
        dropped.set()
        slow.join()
        with pytest.raises(DatabaseError, match="keeps no such history"):
            database.audit_trail((), 1)


@pytest.mark.slow
def test_the_six_tables_of_lars_are_enough(each_site, caplog):
    reporter = each_site.reporter()
    peer = each_site.connect(reporter)
    peer.send(codec.REPORT_STATUS, REPORT)
    wait_until(lambda: reporter.statistics()["written_rows"] == 2)
    for table in ("ServerCallHistory", "RouteAudit"):
        each_site.sql(f"DROP TABLE {table}")
    for port in (1, 2):
        each_site.sql("DELETE FROM ServerCallStatus")
        peer.send(codec.REPORT_STATUS, REPORT)
        wait_until(lambda: each_site.counts() == {2: (1, 0), 3: (0, 0)})
        each_site.change([port])
    assert caplog.text.count("has no table") == 2
    each_site.database.prune_history(0)
    for history in (each_site.database.call_history, each_site.database.audit_trail):
        with pytest.raises(RpcError, match="keeps no such history"):
            history((), 10)


class LowerCase(Process):
    def __init__(self, words, log, **options):
        super().__init__([*words, "--lower-case-table-names=1"], log, **options)


class LowerCaseMariaDb(MariaDb, LowerCase):
    """Stores the names of tables in lower case, as on Windows."""


@pytest.mark.slow
def test_tables_with_names_in_lower_case_are_recognised(site, tmp_path):
    require("" if MARIADB else "mariadbd")
    server = LowerCaseMariaDb(tmp_path)
    site.callback(server.kill)
    location = server.start().new_database()
    with closing(Database(location)) as database:
        database.change((1, 1), "test", add=[codec.parse_host(*HOSTS[0])])
        database.store_counts(
            "a", codec.decode_counts(lars_pb2.ReportStatusRequest.FromString(REPORT))
        )
        assert (len(database.audit_trail((), 9)), len(database.call_history((), 9))) == (1, 2)
    run_sql(location, "DROP TABLE routedata")  # for a restore, so it must not come back empty
    with closing(Database(location)) as database, pytest.raises(DatabaseError, match="routedata"):
        database.load_routes()
