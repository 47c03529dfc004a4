"""Two services with stored values: `libevrpc serve ledger:Wallet ledger:Usage --database FILE`."""

from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

import libevrpc

Account = Annotated[str, Meta(min_length=1, max_length=60)]
Amount = Annotated[int, Meta(ge=-1_000_000, le=1_000_000)]


@dataclass
class Balance:
    cents: int = 0


@dataclass
class OverdraftError(Exception):
    """The account has too little for a payment."""

    missing_cents: int


@libevrpc.service(name="ledger.Wallet", key="account", errors=[OverdraftError])
class Wallet:
    """Keeps balances. A call is answered after its commit, so a crash loses no answered payment."""

    def __init__(self) -> None:
        self._balances = libevrpc.PerKey.stored(Balance)

    def add(self, account: Account, cents: Amount) -> int:
        """Pay in, or pay out a negative amount; return the balance."""
        with self._balances.hold(account) as balance:
            balance.cents += cents
            if balance.cents < 0:
                raise OverdraftError(-balance.cents)  # An exception undoes the hold's change.
            return balance.cents

    def balance(self, account: Account) -> int:
        """Return the balance."""
        with self._balances.hold(account, shared=True) as balance:
            return balance.cents


@dataclass
class Requests:
    count: int = 0


@libevrpc.service(name="ledger.Usage", key="account")
class Usage:
    """Counts requests, and answers at once. A crash may lose the counts of the last second."""

    def __init__(self) -> None:
        self._requests = libevrpc.PerKey.stored(Requests, save_within_s=1)

    def count(self, account: Account) -> int:
        """Count one request, and return the account's total."""
        with self._requests.hold(account) as requests:
            requests.count += 1
            return requests.count
