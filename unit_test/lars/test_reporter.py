"""The reporter, and all parts while MariaDB is killed."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa

from libevrpc import StatusCode
from libevrpc.gen import lars_pb2
from libevrpc.lars.database import Database, DatabaseError
from libevrpc.protocols.lars import codec
from unit_test.support.net import dead_address
from unit_test.support.rpc import wait_until

pytestmark = pytest.mark.live


def send(peer, *ports, succ=2, ip=0x7F000001, **fields):
    results = [{"ip": ip, "port": port, "succ": succ, "err": 1} for port in ports]
    report = lars_pb2.ReportStatusRequest(
        **{"modid": 1, "incremental": True} | fields, results=results
    )
    peer.send(codec.REPORT_STATUS, report.SerializeToString())


def test_a_flush_has_one_row_for_each_key(each_site):
    for flushes in (1, 2):
        with each_site.reporter(flush_s=3600) as reporter:
            peer = each_site.connect(reporter)
            for count in range(50):
                send(peer, 1, 0, ip=-1062731343, caller=-1062731343)
                send(peer, 2, succ=count + flushes, incremental=False)  # as an agent of Lars
            send(peer, 3, modid=-1)
            wait_until(lambda: reporter.statistics()["bad_module"])
        assert each_site.counts() == {1: (100 * flushes, 50 * flushes), 2: (49 + flushes, 1)}
        assert len(each_site.database.call_history((), 99)) == 2 * flushes
        assert reporter.statistics()["bad_host"] == 50
    each_site.sql("UPDATE ServerCallHistory SET ts = 5 WHERE port = 1")
    each_site.reporter()
    wait_until(lambda: each_site.sql("SELECT port FROM ServerCallHistory") == [(2,), (2,)])


def test_a_commit_whose_answer_is_lost_counts_once(each_site, monkeypatch):
    store, errors = Database.store_counts, [DatabaseError(StatusCode.UNAVAILABLE, "lost")] * 2

    def store_and_fail(*arguments):
        store(*arguments)
        if errors:
            raise errors.pop()

    monkeypatch.setattr(Database, "store_counts", store_and_fail)
    reporter = each_site.reporter()
    send(each_site.connect(reporter), 1)
    wait_until(lambda: reporter.statistics()["written_rows"])
    assert each_site.counts() == {1: (2, 1)}


@pytest.mark.slow
@pytest.mark.parametrize("fate", ["committed", "rolled back", "changed by another program"])
def test_an_unconfirmed_commit_counts_once_without_a_history(each_site, monkeypatch, fate):
    store, commit = each_site.database.store_counts, sa.Connection.commit
    batch = [codec.CallCounts(1, 0, 0x7F000001, 1, 1, 2, 1, 0, False, True)]
    store("first", batch)
    each_site.sql("DROP TABLE ServerCallHistory")

    def lose_the_answer(connection):
        if fate != "rolled back":
            commit(connection)
        raise sa.exc.SQLAlchemyError("lost")

    with monkeypatch.context() as patch:
        patch.setattr(sa.Connection, "commit", lose_the_answer)
        with pytest.raises(DatabaseError, match="lost"):
            store("second", batch)
    if fate == "changed by another program":
        each_site.sql("UPDATE ServerCallStatus SET ts = 5")
        with pytest.raises(DatabaseError, match="twice"):
            store("second", batch)
    else:
        store("second", batch)
    assert each_site.counts() == {1: (4, 2)}


def test_loss_is_counted_and_alerts_need_no_database(site, caplog):
    with site.reporter(
        database=f"mysql://{dead_address()}/x", queue_max=3, flush_s=3600, alert_window_s=0.01
    ) as reporter:
        send(site.connect(reporter), 1, 2, 3, 4, 5, 1)
        wait_until(lambda: reporter.statistics()["alerts"])
    counts = reporter.statistics()
    assert [counts[each] for each in ("dropped_rows", "unwritten_rows", "lost_calls")] == [2, 3, 18]
    assert caplog.text.count("module 1.0: 6 of 18 calls failed") == 1


def test_narrow_columns_of_an_old_database_block_nothing(maria):
    maria.sql("ALTER TABLE ServerCallStatus MODIFY succ_cnt int NOT NULL, MODIFY ip int NOT NULL")
    reporter = maria.reporter()
    peer = maria.connect(reporter)
    send(peer, 1, ip=-1062731343)
    wait_until(lambda: reporter.statistics()["refused_rows"])
    for errors in (1, 2):
        send(peer, 2, succ=2**32 - 1)
        wait_until(lambda errors=errors: maria.counts() == {2: (2**31 - 1, errors)})


@pytest.mark.slow
def test_mariadb_is_killed_under_load(maria, mariadb):
    maria.change([1, 2, 3])
    service, reporter = maria.routes(reload_s=0.02), maria.reporter()
    client = maria.client(
        maria.agent(service.address, reporter=reporter.address, update_timeout_s=0.02)
    )
    done = threading.Event()

    def load():
        calls = 0
        while not done.wait(0.001):
            assert [port for _, port in client.get_route(1, 1)] == [1, 2, 3]
            client.report(1, 1, *client.get_host(1, 1), 0)
            calls += 1
        return calls

    def grows(part, counter):
        before = part.statistics()[counter]
        wait_until(lambda: part.statistics()[counter] > before + 5)

    with ThreadPoolExecutor() as pool:
        calls = pool.submit(load)
        try:
            for _ in range(2):
                grows(reporter, "written_rows")
                mariadb.kill()
                grows(reporter, "database_errors")
                grows(service, "database_errors")
                late = maria.connect(maria.routes(start_wait_s=0))
                late.send(codec.GET_ROUTE, b"\x08\x01\x10\x01")
                mariadb.start()
                assert late.next_ports() == [1, 2, 3]
        finally:
            done.set()
    wait_until(lambda: sum(each for each, _ in maria.counts().values()) >= calls.result())
    reporter.stop()
    for table in ("ServerCallStatus", "ServerCallHistory"):
        assert maria.sql(f"SELECT SUM(succ_cnt) FROM {table}") == [(calls.result(),)]
    maria.change(delete=[1])
    wait_until(lambda: len(client.get_route(1, 1)) == 2)
