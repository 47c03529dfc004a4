import os
from contextlib import ExitStack, closing

import pytest
from launch.lars import Subscriber, program, run_sql

from libevrpc import lars
from libevrpc.lars.database import Database
from libevrpc.protocols.lars import codec
from unit_test.support.rpc import WAIT_S

FREE = "127.0.0.1:0"


class Site(ExitStack):
    """A database, and the parts of Lars that a test starts around it. Hosts are given by port."""

    def __init__(self, location, folder):
        super().__init__()
        self.location, self.folder = location, folder
        self.database = self.enter_context(closing(Database(location)))
        self.database.stamp()

    def sql(self, statement, rows=None):
        return run_sql(self.location, statement, rows)

    def change(self, add=(), delete=(), module=(1, 1)):
        add, delete = ([codec.parse_host("127.0.0.1", p) for p in each] for each in (add, delete))
        return self.database.change(module, "test", add=add, delete=delete)

    def routes(self, listen=FREE, **settings):
        usual = {"database": self.location, "poll_s": 0.02, "start_wait_s": WAIT_S}
        return self.enter_context(lars.RouteService(listen, **usual | settings))

    def reporter(self, listen=FREE, **settings):
        usual = {"database": self.location, "flush_s": 0.02}
        return self.enter_context(lars.Reporter(listen, **usual | settings))

    def agent(self, routes=None, **settings):
        usual = {"reporter": (), "report_s": 0.02, "route_wait_s": WAIT_S}
        routes = routes or self.routes().address
        return self.enter_context(lars.Agent(FREE, routes=routes, **usual | settings))

    def client(self, agent, **settings):
        return self.enter_context(lars.LarsClient(agent.address, timeout_s=WAIT_S, **settings))

    def connect(self, server):
        return self.enter_context(closing(Subscriber(server.address)))

    def program(self, *words):
        process, address = program(self.folder / f"{words[0]}.log", *words)
        self.callback(process.kill)
        return process, address

    def counts(self):
        return {row["port"]: (row["succ_cnt"], row["err_cnt"]) for row in self.database.status()}


@pytest.fixture
def site(tmp_path):
    with Site(str(tmp_path / "lars.db"), tmp_path) as made:
        yield made


@pytest.fixture
def maria(tmp_path, mariadb, monkeypatch):
    # For each connection, PyMySQL's `_create_ssl_ctx` parses all CA certificates of the system,
    # although it verifies nothing with them.
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
    with Site(mariadb.new_database(), tmp_path) as made:
        yield made


@pytest.fixture(params=["site", "maria"])
def each_site(request):
    return request.getfixturevalue(request.param)
