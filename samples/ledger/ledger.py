"""Two services that keep accounts in memory: `libevrpc serve ledger:Usage ledger:Wallet`."""

import math
from typing import Annotated

from msgspec import Meta
from store import Row, Store

import libevrpc

Account = Annotated[str, Meta(min_length=1, max_length=60)]
Amount = Annotated[int, Meta(ge=-1_000_000, le=1_000_000)]


@libevrpc.service(name="ledger.Usage", key="account")
class Usage:
    """Counts requests, and writes at `save`. A crash loses the counts since the last save."""

    def __init__(self) -> None:
        self._store = Store("usage_counts")
        self._rows = libevrpc.PerKey(self._store.load, self._store.write, save_within_s=math.inf)

    @libevrpc.on_start
    def open(self) -> None:
        self._store.open()

    @libevrpc.on_stop
    def close(self) -> None:
        self._store.close()

    def count(self, account: Account) -> int:
        """Count one request, and return the account's total."""
        with self._rows.hold(account) as row:
            row.value += 1
            return row.value


@libevrpc.service(name="ledger.Wallet", key="account")
class Wallet:
    """Keeps balances, and writes in each call. A crash loses no call that has returned."""

    def __init__(self) -> None:
        self._store = Store("balances")
        self._rows = libevrpc.PerKey(self._store.load)

    @libevrpc.on_start
    def open(self) -> None:
        self._store.open()

    @libevrpc.on_stop
    def close(self) -> None:
        self._store.close()

    def add(self, account: Account, cents: Amount) -> int:
        """Pay in, or pay out a negative amount; return the balance."""
        with self._rows.hold(account) as row:
            balance = row.value + cents
            if balance < 0:
                text = f"{account} has only {row.value} cents"
                raise libevrpc.RpcError(libevrpc.StatusCode.FAILED_PRECONDITION, text)
            self._store.write(account, Row(balance, row.fence))
            row.value = balance  # after the write, which may fail
            return balance
