"""Over every protocol and with every kind of handler, a reply leaves only after its commit."""

import json
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing

import pytest

import libevrpc
from libevrpc import StatusCode
from unit_test.contract.ways import MESSAGES, Site, Way, over, response
from unit_test.support.databases import connect_as_operator, run_sql
from unit_test.support.rpc import wait_until

pytestmark = pytest.mark.live
KINDS = ("Worker", "Async", "Deferred", "Stream", "AsyncStream")
REFUSAL = "BEFORE INSERT ON libevrpc_values BEGIN SELECT RAISE(ABORT, 'no'); END"


class Counter:
    """Each handler adds an item to the list of its key, and answers with the length."""

    def __init__(self):
        self._lists = libevrpc.PerKey.stored(list[int])
        self.runs = 0

    def _counted(self, items):
        items.append(0)
        self.runs += 1
        return str(len(items))

    def add(self, key):
        with self._lists.hold(key) as items:
            return self._counted(items)

    async def add_async(self, key, timer):
        """For a key that begins with "later", wait until a timer has added the first item."""
        if is_later := key.startswith("later"):
            async with self._lists.hold(key):
                self._lists.call_later(key, 0.001, timer)
        async with self._lists.hold(key, until=len if is_later else None) as items:
            return self._counted(items)


class Messages(Counter):
    def Worker(self, message):  # noqa: N802 - as in the protobuf service
        return response(self.add(message.request))

    async def Async(self, message):  # noqa: N802
        return response(await self.add_async(message.request, self.add))

    def Deferred(self, message, controller):  # noqa: N802
        controller.defer().reply(self.Worker(message))

    def Stream(self, message):  # noqa: N802
        yield self.Worker(message)

    async def AsyncStream(self, message):  # noqa: N802
        yield await self.Async(message)

    BareInline = BareWorker = Inline = Upload = Worker
    AsyncUpload = Async


@libevrpc.service(key="value")
class Values:
    def __init__(self):
        self.counter = Counter()
        self._lists = self.counter._lists  # noqa: SLF001

    def Worker(self, value: str) -> str:  # noqa: N802
        return self.counter.add(value)

    async def Async(self, value: str) -> str:  # noqa: N802
        return await self.counter.add_async(value, self.Worker)

    def Deferred(self, value: str, controller) -> str:  # noqa: N802
        controller.defer().reply(self.counter.add(value))


class StoredSite(Site):
    def add_services(self):
        self.messages, self.values = Messages(), Values()
        self.server.add_service(self.messages, MESSAGES, key="request")
        self.server.add_object(self.values)

    def count_runs(self):
        return self.messages.runs + self.values.counter.runs


@pytest.fixture(scope="module")
def database(setup_name, tmp_path_factory):
    return str(tmp_path_factory.mktemp(setup_name) / "values.db")


@pytest.fixture(scope="module")
def shared_site(setup_name, certificates, database):
    with StoredSite(setup_name, certificates, database=database) as made:
        yield made


@over(handlers=KINDS)
def test_a_reply_waits_for_its_commit(way: Way, database):
    key = f"{way.protocol} {way.handler}"
    assert way.call(key) == "1"
    with closing(connect_as_operator(database)) as operator, ThreadPoolExecutor(1) as pool:
        operator.execute("BEGIN IMMEDIATE")
        runs = way.site.count_runs()
        call = pool.submit(way.call, key)
        wait_until(lambda: way.site.count_runs() > runs)
        assert not wait([call], 0.03).done
        operator.execute("ROLLBACK")
        assert call.result() == "2"
        select = "SELECT value FROM libevrpc_values WHERE key = ?"
        assert json.loads(operator.execute(select, [key.encode()]).fetchone()[0]) == [0, 0]


@over(handlers=("Async", "AsyncStream"))
def test_a_call_can_wait_for_the_change_of_a_timer(way: Way):
    assert way.call(f"later {way.protocol} {way.handler}") == "2"


@over(handlers=KINDS)
def test_a_call_fails_with_its_commit_and_is_not_repeated(way: Way, database):
    key, runs = f"refused {way.protocol} {way.handler}", way.site.count_runs()
    run_sql(database, f"CREATE TRIGGER refusal {REFUSAL}")
    try:
        way.fails(StatusCode.FAILED_PRECONDITION, "the database has refused", text=key)
    finally:
        run_sql(database, "DROP TRIGGER refusal")
    assert way.site.count_runs() == runs + 1
    assert way.call(key) == "1"
