"""The sample `ledger` keeps its promises with SQLite and MariaDB, through restarts and faults."""

import importlib
import os
import sqlite3
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from launch.centers import CenterCluster
from launch.lars import run_sql
from launch.process import ROOT, WAIT_S, Process, free_ports, wait_until

from libevrpc import RpcClient, RpcError, StatusCode, testing

pytestmark = [pytest.mark.live, pytest.mark.slow]

SAMPLE = ROOT / "samples" / "ledger"
ACCOUNTS = [f"account {each}" for each in range(40)]
CALLERS = 4


@pytest.fixture(params=["sqlite", "mariadb"])
def database(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> str:
    """Give an empty database as `run_sql` takes it, and let the sample use it."""
    if request.param == "sqlite":
        monkeypatch.setenv("LEDGER_DATABASE", f"sqlite:///{tmp_path}/ledger.db?timeout=30")
        return f"{tmp_path}/ledger.db"
    url: str = request.getfixturevalue("mariadb").new_database()
    monkeypatch.setenv("LEDGER_DATABASE", url.replace("mysql:", "mysql+pymysql:"))
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)  # PyMySQL parses it for each connection.
    return url


@pytest.fixture
def ledger(database: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.syspath_prepend(SAMPLE)
    yield importlib.import_module("ledger")
    del sys.modules["ledger"], sys.modules["store"]


def stored(database: str, table: str) -> dict[str, int]:
    rows = run_sql(database, f"SELECT account, value FROM {table}")
    return {account.decode(): value for account, value in rows}


def test_the_store_accepts_an_equal_fence_and_refuses_a_smaller_one(
    ledger: Any, database: str
) -> None:
    fence = 2**63 - 2
    with closing(ledger.Store("numbers")) as store:
        store.open()
        assert store.load("ada", fence) == ledger.Row(0, fence)
        for _ in range(2):  # The second write changes nothing in its row.
            store.write("ada", ledger.Row(5, fence))
        assert store.load("ada", fence).value == 5
        assert store.load("ada", fence + 1).value == 5
        with pytest.raises(RpcError, match="another server owns ada"):
            store.write("ada", ledger.Row(6, fence))
        with pytest.raises(RpcError, match="another server owns ada"):
            store.load("ada", fence)
        for other in ("Ada", "ada ", "😀" * 60):
            store.load(other, 1)
    assert stored(database, "numbers") == {"ada": 5, "Ada": 0, "ada ": 0, "😀" * 60: 0}


def test_a_former_owner_can_neither_write_nor_save(
    ledger: Any, database: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Servers without a registry each own all keys, and the later one has the larger fence."""
    with testing.serve(ledger.Usage(), ledger.Wallet()) as former:
        usage, wallet = former.client.proxy(ledger.Usage), former.client.proxy(ledger.Wallet)
        assert (usage.count("ada"), usage.count("ada"), wallet.add("ada", 10)) == (1, 2, 10)
        assert stored(database, "usage_counts") == {"ada": 0}
        with testing.serve(ledger.Usage(), ledger.Wallet()) as later:
            assert later.client.proxy(ledger.Usage).count("ada") == 1
            with pytest.raises(RpcError, match="only 10 cents"):  # It loads, and does not write.
                later.client.proxy(ledger.Wallet).add("ada", -11)
        with pytest.raises(RpcError) as refused:
            wallet.add("ada", 1)
        assert refused.value.code is StatusCode.ABORTED
    assert "save failed" in caplog.text
    assert stored(database, "usage_counts") == {"ada": 1}
    assert stored(database, "balances") == {"ada": 10}


class Site(ExitStack):
    """Three centers, three servers of the sample, and calls that add 1 to each account in turn.

    Attributes:
        counts, balances: what the calls of each account have returned.
        failures: of the calls, with their accounts.
    """

    def __init__(self, folder: Path, ledger: Any) -> None:
        super().__init__()
        self.counts: dict[str, list[int]] = {each: [] for each in ACCOUNTS}
        self.balances: dict[str, list[int]] = {each: [] for each in ACCOUNTS}
        self.failures: list[tuple[str, RpcError]] = []
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
        self.servers: dict[str, Process] = {}
        self.cluster = CenterCluster(folder, settings="slow_start_s = 0")
        self._ledger = ledger

    def begin(self) -> None:
        self.enter_context(self.cluster)
        self.start(*self.addresses)
        self._client = self.connect(self.cluster.target())

    def connect(self, target: str) -> RpcClient:
        state_dir = str(self.cluster.folder / "client")
        client = RpcClient(target, timeout_s=WAIT_S, state_dir=state_dir)
        return self.enter_context(client)

    def start(self, *addresses: str) -> None:
        services = [f"{SAMPLE}/ledger.py:{name}" for name in ("Usage", "Wallet")]
        for address in addresses:
            flags = "--listen", address, "--registry", self.cluster.target()
            words = "-m", "libevrpc", "serve", *services, *flags
            self.servers[address] = self.cluster.run_python(*words)
        for address in addresses:
            self.servers[address].first_line()
        self.cluster.await_servers(*self.servers)

    def stop(self, *addresses: str) -> None:
        for address in addresses:
            self.servers[address].ask_to_end()
        assert [self.servers.pop(each).wait() for each in addresses] == [0] * len(addresses)

    def add(self, account: str, client: RpcClient | None = None) -> None:
        client = client or self._client
        try:
            self.balances[account].append(client.proxy(self._ledger.Wallet).add(account, 1))
            self.counts[account].append(client.proxy(self._ledger.Usage).count(account))
        except RpcError as error:
            self.failures.append((account, error))

    @contextmanager
    def traffic(self) -> Iterator[Callable[[], None]]:
        """Keep calling; give a function that waits until each account has had new answers."""
        ended = threading.Event()

        def call(first: int) -> None:
            while not ended.is_set():
                for account in ACCOUNTS[first::CALLERS]:
                    self.add(account)
                    ended.wait(0.005)

        def await_answers() -> None:
            before = {account: len(counts) for account, counts in self.counts.items()}
            wait_until(
                lambda: all(len(self.counts[each]) > before[each] + 1 for each in ACCOUNTS),
                3 * WAIT_S,
                lambda: f"answers for all accounts: {self.failures[-3:]}\n{self.cluster.logs()}",
            )

        with ThreadPoolExecutor(CALLERS) as pool:
            callers = [pool.submit(call, each) for each in range(CALLERS)]
            try:
                await_answers()
                yield await_answers
            finally:
                ended.set()
        for caller in callers:
            caller.result()


@pytest.fixture
def site(tmp_path: Path, ledger: Any) -> Iterator[Site]:
    with Site(tmp_path, ledger) as made:
        made.begin()
        yield made


@pytest.mark.timeout(180)
def test_a_rolling_restart_loses_nothing(site: Site, database: str) -> None:
    with site.traffic() as await_answers:
        for address in site.addresses:
            site.stop(address)
            await_answers()
            site.start(address)
            await_answers()
    site.stop(*site.addresses)
    assert site.failures == []
    for table, answers in (("usage_counts", site.counts), ("balances", site.balances)):
        assert answers == {each: [*range(1, len(answers[each]) + 1)] for each in ACCOUNTS}
        assert stored(database, table) == {each: len(answers[each]) for each in ACCOUNTS}


def freeze(server: Process, database: str) -> None:
    """Freeze a server at any moment, except while it has locked SQLite's file."""
    with ExitStack() as stack:
        if "://" not in database:
            holder = stack.enter_context(closing(sqlite3.connect(database, timeout=WAIT_S)))
            holder.execute("BEGIN EXCLUSIVE")
        server.freeze()
        os.waitpid(server.pid, os.WUNTRACED)


@pytest.mark.timeout(180)
def test_a_frozen_and_a_killed_server_lose_no_payment(site: Site, database: str) -> None:
    frozen, killed, last = site.addresses
    direct = site.connect(frozen)
    for account in ACCOUNTS:
        site.add(account, direct)
    with site.traffic() as await_answers, ThreadPoolExecutor(len(ACCOUNTS)) as pool:
        freeze(site.servers[frozen], database)
        site.cluster.await_servers(killed, last)
        await_answers()
        # These wait in the socket of the former owner, which reads them as soon as it wakes.
        late = pool.map(lambda account: site.add(account, direct), ACCOUNTS)
        site.servers[frozen].thaw()
        assert len(list(late)) == len(ACCOUNTS)
        site.cluster.await_servers(*site.addresses)
        await_answers()
        site.servers.pop(killed).kill()
        await_answers()
    last_counts = {}
    for account in ACCOUNTS:
        site.add(account)
        last_counts[account] = site.counts[account][-1]
    site.stop(frozen, last)

    assert stored(database, "usage_counts") == last_counts
    assert any(last_counts[each] < len(site.counts[each]) for each in ACCOUNTS)  # the stated price
    for account, balance in stored(database, "balances").items():
        paid = site.balances[account]
        errors = [error for each, error in site.failures if each == account]
        uncertain = sum(error.code is not StatusCode.ABORTED for error in errors)
        assert len(set(paid)) == len(paid), account
        assert len(paid) <= max(paid) == balance <= len(paid) + uncertain, account
