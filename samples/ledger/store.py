"""A table with a number for each account, which only the account's newest owner can change."""

import os
from contextlib import suppress
from dataclasses import dataclass

import sqlalchemy as sa

from libevrpc import RpcError, StatusCode

# MariaDB compares text without its case, so "Ada" and "ada" would be two keys with one row.
ACCOUNT = sa.LargeBinary().with_variant(sa.VARBINARY(255), "mysql", "mariadb")


@dataclass
class Row:
    """The number of an account in memory, and the fence with which it was loaded."""

    value: int
    fence: int


class Store:
    """One table of the database that LEDGER_DATABASE names. Thread-safe."""

    def __init__(self, name: str) -> None:
        url = os.environ.get("LEDGER_DATABASE", "sqlite:///ledger.db?timeout=30")
        # A server that froze within a transaction would keep its rows locked for the next owner.
        self._engine = sa.create_engine(url, isolation_level="AUTOCOMMIT", pool_pre_ping=True)
        self._table = sa.Table(
            name,
            sa.MetaData(),
            sa.Column("account", ACCOUNT, primary_key=True),
            sa.Column("value", sa.BigInteger, nullable=False),
            sa.Column("fence", sa.BigInteger, nullable=False),
        )

    def open(self) -> None:
        with self._engine.connect() as database:
            database.execute(sa.schema.CreateTable(self._table, if_not_exists=True))

    def close(self) -> None:
        self._engine.dispose()

    def load(self, account: str, fence: int) -> Row:
        """Raise the stored fence, and only then read: no former owner can write after the read."""
        table, key = self._table, account.encode()
        with self._engine.connect() as database, suppress(sa.exc.IntegrityError):
            database.execute(table.insert().values(account=key, value=0, fence=fence))
        self._update(account, fence)
        with self._engine.connect() as database:
            read = sa.select(table.c.value).where(table.c.account == key)
            return Row(database.execute(read).scalar_one(), fence)

    def write(self, account: str, row: Row) -> None:
        """Store a number, unless a later owner has loaded the account."""
        self._update(account, row.fence, value=row.value)

    def _update(self, account: str, fence: int, **values: int) -> None:
        table = self._table
        # An equal fence must pass: the owner writes with it, and loads an evicted key with it.
        is_ours = (table.c.account == account.encode()) & (table.c.fence <= fence)
        update = table.update().where(is_ours).values(fence=fence, **values)
        with self._engine.connect() as database:
            if not database.execute(
                update
            ).rowcount:  # It counts matched rows, even unchanged ones.
                raise RpcError(StatusCode.ABORTED, f"another server owns {account} now")
