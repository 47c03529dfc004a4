"""The sample `ledger` keeps its promises with each database, through restarts and faults."""

import importlib
import json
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
from launch.process import ROOT, WAIT_S, Process, free_ports, wait_until

from libevrpc import RpcClient, RpcError, testing
from unit_test.support.databases import run_sql

pytestmark = [pytest.mark.live, pytest.mark.slow]

SAMPLE = ROOT / "samples" / "ledger"
ACCOUNTS = [f"account {each}" for each in range(40)]
CALLERS = 4


@pytest.fixture
def ledger(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.syspath_prepend(SAMPLE)
    yield importlib.import_module("ledger")
    del sys.modules["ledger"]


def stored(database_url: str, service: str) -> dict[str, int]:
    """Return the number in the row of each account."""
    select = f"SELECT v.key, v.value FROM libevrpc_values v WHERE service = 'ledger.{service}'"
    field = "cents" if service == "Wallet" else "count"
    return {
        bytes(key).decode(): (value if type(value) is dict else json.loads(value))[field]
        for key, value in run_sql(database_url, select)
    }


def test_an_overdraft_changes_nothing(ledger: Any, tmp_path: Path) -> None:
    database = str(tmp_path / "ledger.db")
    with testing.serve(ledger.Wallet(), database=database) as served:
        wallet = served.client.proxy(ledger.Wallet, timeout_s=WAIT_S)
        assert (wallet.add("ada", 10), wallet.balance("bob")) == (10, 0)
        with pytest.raises(ledger.OverdraftError) as refused:
            wallet.add("ada", -11)
        assert refused.value.missing_cents == 1
        assert wallet.balance("ada") == 10
        assert stored(database, "Wallet") == {"ada": 10}
        assert wallet.add("ada", -10) == 0


class Site(ExitStack):
    """Three centers, three servers of the sample, and calls that add 1 to each account in turn.

    Attributes:
        counts, balances: what the calls of each account have returned.
        failures: of the calls, with their accounts.
    """

    def __init__(self, folder: Path, ledger: Any, database_url: str) -> None:
        super().__init__()
        self.counts: dict[str, list[int]] = {each: [] for each in ACCOUNTS}
        self.balances: dict[str, list[int]] = {each: [] for each in ACCOUNTS}
        self.failures: list[tuple[str, RpcError]] = []
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
        self.servers: dict[str, Process] = {}
        self.cluster = CenterCluster(folder, settings="slow_start_s = 0")
        self._ledger, self._database_url = ledger, database_url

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
            words = "-m", "libevrpc", "serve", *services, *flags, "--database", self._database_url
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
def site(tmp_path: Path, ledger: Any, database_url: str) -> Iterator[Site]:
    with Site(tmp_path, ledger, database_url) as made:
        made.begin()
        yield made


@pytest.mark.thinned
def test_a_rolling_restart_loses_nothing(site: Site, database_url: str) -> None:
    with site.traffic() as await_answers:
        for address in site.addresses:
            site.stop(address)
            await_answers()
            site.start(address)
            await_answers()
    site.stop(*site.addresses)
    assert site.failures == []
    for service, answers in (("Usage", site.counts), ("Wallet", site.balances)):
        assert answers == {each: [*range(1, len(answers[each]) + 1)] for each in ACCOUNTS}
        assert stored(database_url, service) == {each: len(answers[each]) for each in ACCOUNTS}


def freeze(server: Process, database: str) -> None:
    """Freeze a server at any moment, except while it has locked SQLite's file."""
    with ExitStack() as stack:
        if "://" not in database:
            holder = stack.enter_context(closing(sqlite3.connect(database, timeout=WAIT_S)))
            holder.execute("BEGIN EXCLUSIVE")
        server.freeze()
        os.waitpid(server.pid, os.WUNTRACED)


@pytest.mark.thinned
def test_a_frozen_and_a_killed_server_lose_no_payment(site: Site, database_url: str) -> None:
    frozen, killed, last = site.addresses
    direct = site.connect(frozen)
    for account in ACCOUNTS:
        site.add(account, direct)
    with site.traffic() as await_answers, ThreadPoolExecutor(len(ACCOUNTS)) as pool:
        freeze(site.servers[frozen], database_url)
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

    assert stored(database_url, "Usage") == last_counts
    balances = stored(database_url, "Wallet")
    for account, paid in site.balances.items():
        uncertain = sum(each == account for each, _ in site.failures)
        assert len(set(paid)) == len(paid), account
        assert len(paid) <= max(paid) == balances[account] <= len(paid) + uncertain, account
