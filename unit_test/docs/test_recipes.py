"""The code of docs/howto/recipes.md keeps the page's promises on PostgreSQL.

To stop that code at a chosen point, a test holds a lock that the next statement or commit needs.
"""

import asyncio
import contextlib
import importlib
import itertools
import logging
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
import sqlalchemy as sa
from launch.postgres import POSTGRES, postgres_server
from launch.process import HOST, WAIT_S, Process, closed_address, free_ports, wait_until

from libevrpc import RpcClient, RpcError, StatusCode, current_controller
from unit_test.support.manual import COMMAND, ROOT, blocks_of
from unit_test.support.rpc import timeouts_until
from unit_test.support.services import require

pytestmark = [pytest.mark.live, pytest.mark.slow]

BLOCKS = blocks_of((ROOT / "docs/howto/recipes.md").read_text())
FILES = {block.file_name: block.text for block in BLOCKS if block.file_name}
COMMANDS = [command for block in BLOCKS for command, _ in COMMAND.findall(block.text)]
EXPANSION = "migrations/versions/2_add_note.py"
NUMBERS = itertools.count()
SECRET = "SELECT password FROM users"


def typed(folder, url, start):
    """Run the page's first command that begins with `start`."""
    command = next(each for each in COMMANDS if each.startswith(start))
    path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
    variables = os.environ | {"DATABASE_URL": url, "PATH": path, "PYTHONPATH": ""}
    words = ["bash", "-c", command]
    return subprocess.run(words, cwd=folder, env=variables, capture_output=True, text=True)


class Database:
    def __init__(self, url):
        self.url = url
        self._engine = sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")

    def run(self, statement):
        """Return the first column of the statement's rows."""
        with self._engine.connect() as connection:
            result = connection.exec_driver_sql(statement)
            return list(result.scalars()) if result.returns_rows else []

    @contextlib.contextmanager
    def holding(self, statement):
        """Keep the locks that a statement takes."""
        with self._engine.connect() as connection:
            connection.exec_driver_sql(f"BEGIN; {statement}")
            yield
            connection.exec_driver_sql("ROLLBACK")

    def at_commit(self, change, action):
        """Run an action in each commit that has a change such as `INSERT ON orders`."""
        body = f"BEGIN {action}; RETURN NULL; END"
        self.run(f"CREATE FUNCTION act() RETURNS trigger LANGUAGE plpgsql AS $$ {body} $$")
        when = "INITIALLY DEFERRED FOR EACH ROW"
        self.run(f"CREATE CONSTRAINT TRIGGER act AFTER {change} {when} EXECUTE FUNCTION act()")

    def connections(self, condition):
        others = "datname = current_database() AND pid <> pg_backend_pid()"
        return len(self.run(f"SELECT pid FROM pg_stat_activity WHERE {others} AND {condition}"))

    def blocked(self):
        return self.connections("wait_event_type = 'Lock'")

    def wait_for_blocked(self, count):
        wait_until(lambda: self.blocked() == count, what=f"{count} connections wait for a lock")

    def wait_for_no_transaction(self):
        condition = "backend_type = 'client backend' AND state <> 'idle'"
        wait_until(lambda: not self.connections(condition), what="all transactions end")


@pytest.fixture(scope="module")
def postgres(tmp_path_factory):
    require("" if POSTGRES else "postgres")
    with postgres_server(tmp_path_factory.mktemp("postgres") / "postgres.log") as url:
        yield url


@pytest.fixture(scope="module")
def folder(postgres, tmp_path_factory):
    """Give the page's files, after its first migration has filled the database `first`."""
    folder, url = tmp_path_factory.mktemp("recipes"), f"{postgres}first"
    Database(f"{postgres}postgres").run("CREATE DATABASE first")
    typed(folder, url, "alembic init").check_returncode()
    for name in FILES.keys() - {EXPANSION}:
        (folder / name).write_text(FILES[name])
    for start in ("alembic revision", "alembic upgrade"):
        done = typed(folder, url, start)
        assert done.returncode == 0, done.stderr
    (folder / EXPANSION).write_text(FILES[EXPANSION])
    return folder


@pytest.fixture
def database(postgres, folder, monkeypatch):
    server = Database(f"{postgres}postgres")
    server.run("DROP DATABASE IF EXISTS shop WITH (FORCE)")
    server.run("CREATE DATABASE shop TEMPLATE first")
    monkeypatch.setenv("DATABASE_URL", f"{postgres}shop")
    monkeypatch.setenv("LIBEVRPC_SERVER_LISTEN", f"{HOST}:0")
    return Database(f"{postgres}shop")


@pytest.fixture
def stack():
    with contextlib.ExitStack() as made:
        yield made


@pytest.fixture
def load(folder, monkeypatch):
    """Give a function that imports a file of the page, anew in each test."""
    monkeypatch.syspath_prepend(folder)
    yield importlib.import_module
    for name in FILES:
        sys.modules.pop(name.removesuffix(".py"), None)


@pytest.fixture
def connect(stack):
    return lambda address: stack.enter_context(RpcClient(address, timeout_s=WAIT_S))


@pytest.fixture
def start(database, load, stack, connect):
    """Give a function that starts a server in this process, and returns its client."""
    return lambda server: connect(stack.enter_context(server).address)


@pytest.fixture
def spawn(database, folder, stack, tmp_path):
    """Give a function that starts Python in the page's folder."""

    def spawn(*words, **variables):
        log, around = tmp_path / f"{next(NUMBERS)}.log", ["env", "-C", str(folder)]
        process = Process([sys.executable, *words], log, variables, around=around)
        stack.callback(process.kill)
        return process.start()

    return spawn


def spawn_warehouse(spawn, address=f"{HOST}:0"):
    return spawn("-m", "libevrpc", "serve", "warehouse:server", LIBEVRPC_SERVER_LISTEN=address)


def address_of(server):
    return server.first_line().split()[-1]


# -- a session for each call ------------------------------------------------------------------


class Writer:
    """Calls the threaded or the async method of the page that inserts a row."""

    def __init__(self, client, method, table):
        self.client, self.method, self.table = client, method, table

    def add(self, item, count=1):
        return self.client.future(self.method, item, count)


@pytest.fixture(params=["threaded", "async"])
def writer(request, database, load, start, rpc_serve, connect):
    if request.param == "threaded":
        return Writer(start(load("orders").server()), "Orders.place", "orders")
    served = rpc_serve(load("shelves").Shelves())
    return Writer(connect(served.address), "Shelves.add", "stock")


def test_concurrent_calls_have_a_transaction_each_and_stay_within_the_pool(writer, database):
    database.run(f"ALTER TABLE {writer.table} ADD CHECK (count <> 13)")
    counts = {f"item {number}": 13 if number % 2 else 1 for number in range(24)}
    with database.holding(f"LOCK TABLE {writer.table}"):
        calls = {item: writer.add(item, count) for item, count in counts.items()}
        database.wait_for_blocked(8)
    results = {item: call.result()["item"] for item, call in calls.items() if not call.exception()}
    assert results == {item: item for item, count in counts.items() if count == 1}
    assert sorted(database.run(f"SELECT item FROM {writer.table}")) == sorted(results)


def test_the_reply_waits_for_the_commit(writer, database):
    database.at_commit(f"INSERT ON {writer.table}", "PERFORM pg_advisory_xact_lock(1)")
    with database.holding("SELECT pg_advisory_xact_lock(1)"):
        call = writer.add("bolt")
        database.wait_for_blocked(1)
        with pytest.raises(TimeoutError):
            call.result(timeout_s=0.1)
    assert call.result()["item"] == "bolt"
    assert database.run(f"SELECT item FROM {writer.table}") == ["bolt"]


def test_a_failed_commit_fails_the_call(writer, database, caplog):
    database.at_commit(f"INSERT ON {writer.table}", "RAISE 'refused at the commit'")
    with pytest.raises(RpcError, match="UNKNOWN"):
        writer.add("bolt").result()
    assert "refused at the commit" in caplog.text
    assert database.run(f"SELECT item FROM {writer.table} UNION SELECT id FROM outbox") == []


def test_a_threaded_call_that_outlasts_its_deadline_is_rolled_back(database, load, start):
    orders, flushed = load("orders"), threading.Event()

    class Slow(orders.Orders):
        def place(self, item, count):
            order = super().place(item, count)
            flushed.set()
            current_controller().wait_cancelled(WAIT_S)
            return order

    client = start(load("db").server_of(Slow()))
    for timeout_s in timeouts_until(flushed.is_set):
        with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
            client.call("Orders.place", "bolt", 1, timeout_s=timeout_s)
    database.wait_for_no_transaction()
    assert database.run("SELECT item FROM orders") == []


@pytest.mark.parametrize("writer", ["async"], indirect=True)
def test_cancelled_async_calls_roll_back_and_return_their_connections(writer, database):
    with database.holding("LOCK TABLE stock"):
        calls = [writer.add(f"item {number}") for number in range(8)]
        database.wait_for_blocked(8)
        for call in calls:
            call.cancel()
        database.wait_for_blocked(0)
    writer.add("bolt").result()
    database.wait_for_no_transaction()
    assert database.run("SELECT item FROM stock") == ["bolt"]


def test_each_process_of_a_server_has_a_pool_of_its_own(database, spawn, stack):
    server = spawn("-m", "libevrpc", "serve", "orders:server", LIBEVRPC_SERVER_PROCESSES="2")
    stack.callback(server.end)
    options = {"spread_processes": True, "timeout_s": WAIT_S}
    client, calls = stack.enter_context(RpcClient(address_of(server), **options)), []
    with database.holding("LOCK TABLE orders"):
        while database.blocked() < 16:
            assert len(calls) < 1000
            calls.append(client.future("Orders.place", "bolt", 1))
    assert sorted(each.result()["id"] for each in calls) == list(range(1, len(calls) + 1))


def test_an_error_or_an_invalid_result_rolls_back_what_was_flushed(database, load, start):
    orders = load("orders")

    class Failing(orders.Orders):
        def place(self, item, count):
            super().place(item, count)
            if item == "declared":
                raise orders.NotAllowed
            return "no order" if item == "invalid" else 1 / 0

    client = start(load("db").server_of(Failing()))
    codes = {"declared": "PERMISSION_DENIED", "invalid": "INTERNAL", "unexpected": "UNKNOWN"}
    for item, code in codes.items():
        with pytest.raises(RpcError, match=code):
            client.call("Orders.place", item, 1)
    assert database.run("SELECT last_value FROM orders_id_seq") == [3]
    assert database.run("SELECT item FROM orders UNION SELECT id FROM outbox") == []


# -- migrations -------------------------------------------------------------------------------


def test_an_old_server_answers_during_and_after_the_migration(database, folder, load, start):
    client, migrated = start(load("orders").server()), threading.Event()

    def order():
        while not migrated.wait(0.01):
            client.call("Orders.place", "bolt", 1)

    with ThreadPoolExecutor() as pool:
        ordering = pool.submit(order)
        done = typed(folder, database.url, "alembic upgrade")
        migrated.set()
    ordering.result()
    assert done.returncode == 0, done.stderr
    client.call("Orders.place", "nut", 1)
    assert database.run("SELECT DISTINCT item || note FROM orders ORDER BY 1") == ["bolt", "nut"]


def test_a_migration_that_waits_for_a_lock_gives_way_to_calls(database, folder, load, start):
    client = start(load("orders").server())
    with ThreadPoolExecutor() as pool, database.holding("SELECT * FROM orders"):
        migration = pool.submit(typed, folder, database.url, "alembic upgrade")
        wait_until(lambda: database.blocked() or migration.done())
        client.call("Orders.place", "bolt", 1)
        assert "lock timeout" in migration.result().stderr
    assert migration.result().returncode != 0
    assert database.run("SELECT version_num FROM alembic_version") == ["1"]


# -- a job once a minute ----------------------------------------------------------------------


def test_a_job_runs_once_a_minute_on_three_servers_of_which_one_crashes(database, spawn, connect):
    database.run("INSERT INTO stock VALUES ('bolt', 0)")
    servers = [spawn_warehouse(spawn) for _ in range(3)]
    clients = [connect(address_of(each)) for each in servers]

    with database.holding("LOCK TABLE stock"):
        calls = [each.future("Warehouse.restock", "12:00") for each in clients]
        database.wait_for_blocked(3)
    assert [each.result() for each in calls] == [None] * 3
    clients[0].call("Warehouse.restock", "12:00")
    assert database.run("SELECT count FROM stock") == [10]

    with database.holding("LOCK TABLE stock"):
        crashing = clients[0].future("Warehouse.restock", "12:01")
        database.wait_for_blocked(1)  # It has claimed the minute.
        calls = [each.future("Warehouse.restock", "12:01") for each in clients[1:]]
        database.wait_for_blocked(3)
        servers[0].kill()
    assert crashing.exception().code is StatusCode.UNAVAILABLE
    assert [each.result() for each in calls] == [None] * 2
    assert database.run("SELECT count FROM stock") == [20]


def test_a_job_that_fails_leaves_its_minute_to_a_later_call(database, load, start, caplog):
    database.run("INSERT INTO stock VALUES ('bolt', 0)")
    database.run("ALTER TABLE stock ADD CONSTRAINT shelf CHECK (count < 5)")
    client = start(load("warehouse").server())
    with pytest.raises(RpcError, match="UNKNOWN"):
        client.call("Warehouse.restock", "12:00")
    assert "shelf" in caplog.text
    database.run("ALTER TABLE stock DROP CONSTRAINT shelf")
    client.call("Warehouse.restock", "12:00")
    assert database.run("SELECT count FROM stock") == [10]


# -- the gateway ------------------------------------------------------------------------------


@pytest.fixture
def logged(monkeypatch):
    """Give the errors that the gateway logs, as texts: a traceback keeps its loop's files open."""
    texts = []
    monkeypatch.setattr(logging.root, "filters", [lambda x: texts.append(str(x.exc_info[1]))])
    return texts


@pytest.fixture
def gateway(load, stack, logged, monkeypatch):
    """Give a function that starts the gateway for a target, and returns one that posts an order."""

    def gateway(target):
        monkeypatch.setenv("LIBEVRPC_TARGET", target)
        module = load("gateway")
        stack.callback(lambda: asyncio.run(module.client.close()))

        async def post(order):
            transport = httpx.ASGITransport(module.app)
            async with httpx.AsyncClient(transport=transport) as browser:
                response = await browser.post("http://gateway/orders", json=order)
            return response.status_code, response.json()

        return lambda item, count=1: asyncio.run(post({"item": item, "count": count}))

    return gateway


FAILED = {"detail": "The request has failed."}


def test_the_gateway_answers_with_results_and_declared_exceptions(database, load, stack, gateway):
    post = gateway(stack.enter_context(load("orders").server()).address)
    assert post("bolt") == (200, {"id": 1, "item": "bolt"})
    assert post("gold") == (403, {"detail": "NotAllowed: only members can order gold"})
    database.run("DROP TABLE orders")
    assert post("bolt") == (502, FAILED)


def test_the_gateway_maps_every_status_and_hides_the_texts_of_failures(
    load, rpc_serve, gateway, logged
):
    class Failing:
        def place(self, item, count):
            raise RpcError(StatusCode[item], SECRET)

    post = gateway(rpc_serve((Failing(), load("orders").Orders)).address)
    shown = dict.fromkeys(["INVALID_ARGUMENT", "FAILED_PRECONDITION", "OUT_OF_RANGE"], 400)
    shown |= {"NOT_FOUND": 404, "ALREADY_EXISTS": 409, "ABORTED": 409}
    hidden = {"RESOURCE_EXHAUSTED": 503, "UNAVAILABLE": 503, "DEADLINE_EXCEEDED": 504}
    for code in StatusCode.__members__.keys() - {"OK"}:
        if code in shown:
            assert post(code) == (shown[code], {"detail": SECRET})
        else:
            assert post(code) == (hidden.get(code, 502), FAILED)
            assert SECRET in logged.pop()


@pytest.mark.parametrize(
    ("token", "refusal"), [("wrong", "UNAUTHENTICATED"), ("right", "PERMISSION_DENIED")]
)
def test_a_refusal_of_the_gateway_is_not_the_users_fault(
    token, refusal, load, rpc_serve, gateway, tmp_path, monkeypatch, logged
):
    for name, word in (("server.token", "right"), ("gateway.token", token)):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(word * 8)
    monkeypatch.setenv("LIBEVRPC_CLIENT_TOKEN_FILE", str(tmp_path / "gateway.token"))
    rules = {"token_file": str(tmp_path / "server.token"), "allow": {}}
    post = gateway(rpc_serve(load("orders").Orders(), **rules).address)
    assert post("bolt") == (502, FAILED)
    assert logged.pop().startswith(refusal)


def test_the_gateway_answers_503_without_a_server(gateway):
    assert gateway(closed_address(0))("bolt") == (503, FAILED)


def test_the_gateway_passes_invalid_fields_on(load, rpc_serve, gateway):
    problem = "Input should be greater than 0"
    post = gateway(rpc_serve(load("orders").Orders()).address)
    detail = [{"loc": ["body", "count"], "msg": problem, "type": "value_error"}]
    assert post("bolt", 0) == (422, {"detail": detail})


# -- the outbox -------------------------------------------------------------------------------


def wait_for_outbox(database, methods):
    wait_until(lambda: database.run("SELECT method FROM outbox") == methods, what="the deliveries")


def test_no_event_is_lost_or_applied_twice_when_relay_or_consumer_crash(
    database, load, start, spawn
):
    database.run("INSERT INTO stock VALUES ('bolt', 1000)")
    orders, address = start(load("orders").server()), f"{HOST}:{free_ports(1, HOST)[0]}"
    for count in (1, 2, 4):
        orders.call("Orders.place", "bolt", count)

    relay = spawn("relay.py", LIBEVRPC_TARGET=address)
    wait_until(lambda: "UNAVAILABLE" in relay.log.read_text(), what=relay.log_tail)
    with database.holding("LOCK TABLE stock"):
        consumer = spawn_warehouse(spawn, address)
        database.wait_for_blocked(1)
        consumer.kill()  # within its transaction
        address_of(consumer.start())
    wait_for_outbox(database, [])
    assert database.run("SELECT count FROM stock") == [993]

    # This lock lets the relay select an event, but not delete it.
    relay.kill()
    orders.call("Orders.place", "bolt", 8)
    with database.holding("LOCK TABLE outbox IN SHARE MODE"):
        relay.start()
        database.wait_for_blocked(1)
        assert database.run("SELECT count FROM stock") == [985]
        relay.kill()
    database.wait_for_no_transaction()
    assert database.run("SELECT count(*) FROM outbox") == [1]
    relay.start()
    wait_for_outbox(database, [])
    assert database.run("SELECT count FROM stock") == [985]


def test_two_relays_share_an_outbox_and_pass_an_event_that_always_fails(
    database, load, start, stack, spawn
):
    database.run("INSERT INTO stock VALUES ('bolt', 1000)")
    database.run(
        "INSERT INTO outbox SELECT n, 'Warehouse.gone', '{}', 0 FROM generate_series(1, 2) n"
    )
    orders = start(load("orders").server())
    consumer = address_of(spawn_warehouse(spawn))
    for _ in range(30):
        orders.call("Orders.place", "bolt", 1)
    with database.holding("LOCK TABLE stock"):
        relays = [spawn("relay.py", LIBEVRPC_TARGET=consumer) for _ in range(2)]
        wait_until(lambda: database.connections("query ~ '^UPDATE stock'") >= 2)
    wait_for_outbox(database, ["Warehouse.gone"] * 2)
    assert database.run("SELECT count FROM stock") == [970]
    assert all(each.alive for each in relays)
