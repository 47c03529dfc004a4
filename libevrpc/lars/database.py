"""The tables of Lars in SQLite, MariaDB or MySQL, and every statement on them.

Six tables have the names and columns of Lars (base/sql/lars_dns.sql there), so that its database
and its scripts can be used. RouteAudit and ServerCallHistory are additions, and may be missing.
"""

import contextlib
import logging
import os
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from libevrpc.clock import unix_s
from libevrpc.errors import ConfigError, Errno, RpcError, StatusCode, UsageError
from libevrpc.observe.oneline import one_line
from libevrpc.protocols.lars import codec
from libevrpc.protocols.lars.codec import CallCounts, Module, Route
from libevrpc.registry.state_file import state_folder

_INSTALL = "the database needs {}, which is not installed: pip install 'libevrpc[sql]'"
try:
    import sqlalchemy as sa
    from sqlalchemy.dialects import mysql, sqlite
except ImportError:
    raise ConfigError(_INSTALL.format("SQLAlchemy")) from None

log = logging.getLogger(__name__)

CONNECT_S = 2
STATEMENT_S = 30
NAME_CHARS_MAX = 255
CHANGED_MAX = 100
PRUNED_S = 600
_SAMPLE_ROWS = 20
"""Rows that show whether a batch was added. One might not, because its counts may be full."""
_LIST_CHARS_MAX = 1_000_000
"""Of the hosts of one module as text: over 60,000 hosts. MySQL's group_concat_max_len is 1024."""

Row = dict[str, Any]

_UNSIGNED = sa.Integer().with_variant(mysql.INTEGER(unsigned=True), "mysql")
_NAME = sa.CHAR(NAME_CHARS_MAX)
_TABLES = sa.MetaData()


def _table(name: str, key: str, /, **columns: Any) -> sa.Table:
    made = (sa.Column(each, kind, nullable=False) for each, kind in columns.items())
    primary = sa.PrimaryKeyConstraint(*key.split())
    return sa.Table(name, _TABLES, *made, primary, mysql_engine="InnoDB", mysql_charset="utf8mb4")


_MODULE = {"id": _UNSIGNED, "modid": _UNSIGNED, "cmdid": _UNSIGNED}
_COUNTS = {
    **dict.fromkeys(("modid", "cmdid"), sa.Integer),
    **dict.fromkeys(("ip", "port", "caller"), _UNSIGNED),
    **dict.fromkeys(("succ_cnt", "err_cnt", "ts"), sa.BigInteger),
    "overload": sa.CHAR(1),
}
ROUTES = _table("RouteData", "id", **_MODULE, serverip=_UNSIGNED, serverport=_UNSIGNED)
VERSION = _table("RouteVersion", "id", id=_UNSIGNED, version=_UNSIGNED)
CHANGES = _table("RouteChange", "id", **_MODULE, version=sa.BigInteger)
NAMES = {
    "modid": _table("ModIDConfig", "id", id=_UNSIGNED, modid=_UNSIGNED, content=_NAME),
    "cmdid": _table("CmdIDConfig", "id", id=_UNSIGNED, cmdid=_UNSIGNED, content=_NAME),
}
STATUS = _table("ServerCallStatus", "modid cmdid ip port caller", **_COUNTS)
AUDIT = _table(
    "RouteAudit",
    "id",
    **_MODULE,
    version=sa.BigInteger,
    ts=sa.BigInteger,
    author=_NAME,
    action=sa.Text,
)
HISTORY = _table("ServerCallHistory", "batch line", batch=sa.CHAR(32), line=sa.Integer, **_COUNTS)
sa.Index("RouteData_module", ROUTES.c.modid, ROUTES.c.cmdid, ROUTES.c.serverip, ROUTES.c.serverport)
sa.Index("ServerCallHistory_ts", HISTORY.c.ts)

# SQLite stores any value in any column. Text and blobs are greater than all numbers there
# (sqlite.org/datatype3.html, 4.1), so the ranges exclude them; the cast excludes fractions.
_VALID = sa.and_(
    *(
        sa.and_(column.between(low, high), column == sa.cast(column, sa.Integer))
        for column, low, high in (
            (ROUTES.c.modid, 0, codec.ID_MAX),
            (ROUTES.c.cmdid, 0, codec.ID_MAX),
            (ROUTES.c.serverip, codec.IP_MIN, codec.IP_MAX),
            (ROUTES.c.serverport, 1, codec.PORT_MAX),
        )
    )
)
_HOST = sa.case((_VALID, sa.cast(ROUTES.c.serverip * 65536 + ROUTES.c.serverport, sa.Integer)))
"""The host of a row; NULL if the row is invalid."""


class DatabaseError(RpcError):
    """The database cannot be reached (UNAVAILABLE), or refuses the data (INVALID_ARGUMENT)."""


class Database:
    """Connects when needed, and again after an error. Thread-safe; methods raise `DatabaseError`.

    Args:
        location: a URL, or the path of an SQLite file; empty: lars.db in the user's state folder.
        create: an SQLite file that is missing is no error.

    Attributes:
        name: the location without its password.

    Raises:
        ConfigError: the location is wrong.
    """

    def __init__(self, location: str, *, create: bool = True) -> None:
        url = _parse_location(location, create)
        self._is_sqlite = url.get_backend_name() == "sqlite"
        options: dict[str, object] = {"timeout": STATEMENT_S}
        # A connection that is kept would go on reading a file that has been replaced.
        pool: dict[str, Any] = {"poolclass": sa.NullPool}
        self.name = str(url.database)
        if not self._is_sqlite:
            self.name = url.set(drivername="mysql", query={}).render_as_string(hide_password=True)
            options = {
                "connect_timeout": CONNECT_S,
                "read_timeout": STATEMENT_S,
                "write_timeout": STATEMENT_S,
                "init_command": f"SET SESSION group_concat_max_len = {_LIST_CHARS_MAX}",
            }
            pool = {"pool_pre_ping": True, "max_overflow": -1}
        try:
            self._engine = sa.create_engine(url, connect_args=options, **pool)
        except (sa.exc.ArgumentError, ValueError) as exc:
            raise ConfigError(f"database = {self.name}: {exc}") from None
        except ImportError as exc:
            raise ConfigError(_INSTALL.format(exc.name)) from None
        self._lock = threading.Lock()
        self._prepared = False
        self._missing: set[str] = set()
        # By batch id, at most one for each writer: a sample of the counts before and after it.
        self._unconfirmed: dict[str, tuple[object, object]] = {}

    def close(self) -> None:
        """Close the connections."""
        self._engine.dispose()

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[sa.Connection]:
        try:
            with self._connect() as connection:
                with self._lock:
                    if not self._prepared:
                        _create_tables(connection)
                yield connection
                connection.commit()
        except sa.exc.SQLAlchemyError as exc:
            text = one_line(f"database {self.name}: {getattr(exc, 'orig', exc)}")
            if isinstance(exc, sa.exc.DataError):
                raise DatabaseError(StatusCode.INVALID_ARGUMENT, text) from None
            raise DatabaseError(StatusCode.UNAVAILABLE, text, errno=Errno.FAILED_SOCKET) from None
        # Never again: a table that is dropped for a restore must not come back empty.
        with self._lock:  # waits for another thread that is still creating tables
            self._prepared = True

    def _connect(self) -> sa.Connection:
        try:
            connection = self._engine.connect()
        except sa.exc.SQLAlchemyError:
            raise
        except Exception as exc:  # noqa: BLE001 - the driver checks few options of a URL
            raise sa.exc.ArgumentError(f"{exc}; check the URL and its options") from None
        if self._is_sqlite:  # by default one value that is not UTF-8 fails the whole statement
            driver: Any = connection.connection.driver_connection
            driver.text_factory = lambda data: data.decode(errors="replace")
        return connection

    def _has(self, connection: sa.Connection, table: sa.Table) -> bool:
        """Return whether one of the additional tables exists; log its absence once."""
        present = table in _present_tables(connection)
        if not present and table.name not in self._missing:
            self._missing.add(table.name)
            log.warning("database %s has no table %s; going on without it", self.name, table.name)
        return present

    def _rows(self, query: sa.Select[Any], table: sa.Table, ids: Sequence[int]) -> list[Row]:
        with self._transaction() as connection:
            if table in (HISTORY, AUDIT) and table not in _present_tables(connection):
                text = f"database {self.name} keeps no such history: it has no table {table.name}"
                raise DatabaseError(StatusCode.FAILED_PRECONDITION, text)
            return [
                dict(row) for row in connection.execute(query.where(*_of(table, ids))).mappings()
            ]

    # -- the route service --------------------------------------------------------------

    def stamp(self) -> tuple[object, int]:
        """Return the version and the last id of RouteChange: each announced change raises one."""
        with self._transaction() as connection:
            version = connection.scalar(sa.select(sa.func.max(VERSION.c.version)))
            return version, connection.scalar(sa.select(sa.func.max(CHANGES.c.id))) or 0

    def changed_modules(self, after_id: int) -> list[Module]:
        """Return the modules that RouteChange has after an id, up to `CHANGED_MAX`."""
        query = sa.select(CHANGES.c.modid, CHANGES.c.cmdid).where(CHANGES.c.id > after_id)
        with self._transaction() as connection:
            return [(modid, cmdid) for modid, cmdid in connection.execute(query.limit(CHANGED_MAX))]

    def load_routes(self, only: Sequence[Module] = ()) -> tuple[dict[Module, Route], int]:
        """Return all routes, or `only` some, and the number of rows that are left out.

        The database joins the hosts of each module: that is faster than a row for each host, and
        leaves the interpreter to the loops.
        """
        module = ROUTES.c.modid, ROUTES.c.cmdid
        query = sa.select(*module, sa.func.count(), sa.func.group_concat(_HOST)).group_by(*module)
        if only:
            query = query.where(sa.or_(*(sa.and_(*_of(ROUTES, each)) for each in only)))
        routes, left_out = {}, 0
        with self._transaction() as connection:
            for modid, cmdid, count, text in connection.execute(query):
                hosts = text.split(",") if text else []
                if hosts and len(text) >= _LIST_CHARS_MAX:
                    hosts.pop()  # it may be cut
                left_out += count - len(hosts)
                if hosts:
                    routes[int(modid), int(cmdid)] = tuple(sorted(map(int, hosts)))
        return routes, left_out

    def delete_status(self, hosts: Sequence[tuple[Module, int]]) -> None:
        """Delete the rows of hosts in the status, for all callers."""
        names = "modid", "cmdid", "ip", "port"
        statement = STATUS.delete().filter_by(**{name: sa.bindparam(name) for name in names})
        # Sorted, since reporters lock the rows in that order.
        keys = [(*module, *divmod(host, 65536)) for module, host in sorted(hosts)]
        if keys:
            with self._transaction() as connection:
                connection.execute(statement, [dict(zip(names, key, strict=True)) for key in keys])

    # -- the reporter -------------------------------------------------------------------

    def store_counts(self, batch_id: str, batch: Sequence[CallCounts]) -> None:
        """Add rows to the status and the history; do nothing if this batch is stored already.

        After a commit whose answer was lost, only the id shows whether the rows were added. If that
        commit is still under way, the history's primary key fails this transaction. Without a
        history, the counts themselves show it, unless another program has changed them since.

        The id is known only while the history keeps it, so a batch is stored exactly once only if
        the outage is shorter than `history_s`.
        """
        with self._transaction() as connection:
            is_repeated = batch_id in self._unconfirmed
            if not (is_repeated and self._was_added(connection, batch_id, batch)):
                self._add_counts(connection, batch_id, batch)
        self._unconfirmed.pop(batch_id, None)

    def _was_added(
        self, connection: sa.Connection, batch_id: str, batch: Sequence[CallCounts]
    ) -> bool:
        """Return whether an unconfirmed commit took effect; refuse the batch if that is unknown."""
        before, after = self._unconfirmed[batch_id]
        # The lock waits for a commit that is still under way.
        found = connection.execute(_sample_of(batch).with_for_update()).all()
        if found not in (before, after):
            del self._unconfirmed[batch_id]
            text = f"database {self.name}: a commit was not confirmed, and without the table"
            text += f" {HISTORY.name} repeating it could count its calls twice"
            raise DatabaseError(StatusCode.INVALID_ARGUMENT, text)
        return found != before

    def _add_counts(
        self, connection: sa.Connection, batch_id: str, batch: Sequence[CallCounts]
    ) -> None:
        has_history = self._has(connection, HISTORY)
        stored = HISTORY.select().filter_by(batch=batch_id, line=0)
        if has_history and connection.execute(stored).first():
            return
        most = self._widest_count(connection)  # each time: a restore may replace the table
        history, now_s = [], unix_s()
        status: dict[bool, list[Row]] = {}
        for line, each in enumerate(batch):
            row = each._asdict() | {"overload": str(int(each.overload))}
            del row["incremental"]
            history.append(row | {"batch": batch_id, "line": line, "ts": now_s})
            row |= {"succ_cnt": min(each.succ_cnt, most), "err_cnt": min(each.err_cnt, most)}
            status.setdefault(each.incremental, []).append(row)
        if has_history:
            connection.execute(HISTORY.insert(), history)
        needs_sample = not has_history and True in status  # totals can be repeated safely
        before = connection.execute(_sample_of(batch)).all() if needs_sample else None
        for incremental, rows in status.items():
            connection.execute(self._upsert(incremental, most), rows)
        if needs_sample:
            self._unconfirmed[batch_id] = before, connection.execute(_sample_of(batch)).all()

    def _widest_count(self, connection: sa.Connection) -> int:
        """Return where counts stop: a table that Lars has made has 32 bits for them."""
        if self._is_sqlite:
            return 2**62
        columns = sa.inspect(connection).get_columns(STATUS.name)
        kinds = [each["type"] for each in columns if each["name"].endswith("_cnt")]
        return 2**62 if all(isinstance(each, sa.BigInteger) for each in kinds) else 2**31 - 1

    def _upsert(self, incremental: bool, count_max: int) -> sa.Insert:
        insert = sqlite.insert(STATUS) if self._is_sqlite else mysql.insert(STATUS)
        new = insert.excluded if isinstance(insert, sqlite.Insert) else insert.inserted
        values: Row = {name: new[name] for name in ("succ_cnt", "err_cnt", "ts", "overload")}
        if incremental:
            # No parameter: PyMySQL's executemany does not fill in those after VALUES.
            most = sa.literal_column(str(count_max), sa.BigInteger)
            for name in ("succ_cnt", "err_cnt"):
                total = STATUS.c[name] + new[name]
                values[name] = sa.case((total > most, most), else_=total)
        if isinstance(insert, sqlite.Insert):
            return insert.on_conflict_do_update(list(STATUS.primary_key), set_=values)
        return insert.on_duplicate_key_update(values)

    def prune_history(self, before_s: int) -> None:
        """Delete the history of calls up to a time; of a backlog, only its oldest PRUNED_S."""
        with self._transaction() as connection:
            if not self._has(connection, HISTORY):
                return
            oldest_s = connection.scalar(sa.select(sa.func.min(HISTORY.c.ts)))
            if isinstance(oldest_s, int):
                end_s = min(before_s, oldest_s + PRUNED_S)
                connection.execute(HISTORY.delete().where(HISTORY.c.ts < end_s))

    # -- operators: `ids` is empty, a modid, or a modid and a cmdid -----------------------

    def routes(self, ids: Sequence[int] = ()) -> list[Row]:
        """Return the rows of RouteData with `host` (None: invalid), `mod_name` and `cmd_name`."""
        query = sa.select(ROUTES, _HOST.label("host")).order_by(*list(ROUTES.c)[1:])
        rows = self._rows(query, ROUTES, ids)
        for column, table in NAMES.items():
            names = {row[column]: row["content"] for row in self._rows(table.select(), table, ())}
            for row in rows:
                row[f"{column[:3]}_name"] = names.get(row[column], "")
        return rows

    def status(self, ids: Sequence[int] = ()) -> list[Row]:
        """Return the counts of each module, host and caller."""
        return self._rows(STATUS.select().order_by(*STATUS.primary_key), STATUS, ids)

    def call_history(self, ids: Sequence[int], limit: int) -> list[Row]:
        """Return the newest rows of the history of calls, the oldest first."""
        return self._rows(
            HISTORY.select().order_by(HISTORY.c.ts.desc()).limit(limit), HISTORY, ids
        )[::-1]

    def audit_trail(self, ids: Sequence[int], limit: int) -> list[Row]:
        """Return the newest changes, the oldest first."""
        return self._rows(AUDIT.select().order_by(AUDIT.c.id.desc()).limit(limit), AUDIT, ids)[::-1]

    def change(
        self,
        module: Module,
        author: str,
        *,
        delete: Sequence[int] | None = (),
        add: Sequence[int] = (),
        names: tuple[str | None, str | None] = (None, None),
    ) -> int:
        """Change a module, its version and the audit trail together; return the version.

        Deleted hosts then leave the status.

        Args:
            module, author: for the audit row.
            delete: hosts; None: all rows of the module, invalid ones too.
            add: hosts.
            names: of modid and cmdid; None: as before.

        Raises:
            RpcError: NOT_FOUND, ALREADY_EXISTS or RESOURCE_EXHAUSTED; nothing has changed.
            UsageError: a name is too long or not printable.
        """
        for text in filter(None, (author, *names)):
            if len(text) > NAME_CHARS_MAX or not text.isprintable():
                raise UsageError(
                    f"{text!r}: a name has at most {NAME_CHARS_MAX} printable characters"
                )
        ids = dict(zip(NAMES, module, strict=True))
        with self._transaction() as connection:
            version = _next_version(connection)
            actions, deleted = _change_hosts(connection, module, delete, add)
            for (column, table), name in zip(NAMES.items(), names, strict=True):
                if name is not None:
                    connection.execute(table.delete().where(table.c[column] == ids[column]))
                    connection.execute(table.insert(), {column: ids[column], "content": name})
                    actions.append(f"name {column} {name}")
            connection.execute(CHANGES.insert(), {**ids, "version": version})
            audit = {**ids, "version": version, "ts": unix_s(), "author": author}
            if self._has(connection, AUDIT):
                connection.execute(AUDIT.insert(), [audit | {"action": each} for each in actions])
        try:
            self.delete_status([(module, host) for host in deleted])
        except DatabaseError as exc:  # the account may have rights for the routes only
            log.warning("%s; the deleted hosts stay in the status", exc.text)
        return version


def _of(table: sa.Table, ids: Sequence[int]) -> list[sa.ColumnElement[bool]]:
    return [table.c[name] == value for name, value in zip(NAMES, ids, strict=False)]


def _sample_of(batch: Sequence[CallCounts]) -> sa.Select[Any]:
    """Return the query for the stored counts of some rows to which a batch adds calls."""
    keys = [each.key for each in batch if each.incremental and each.succ_cnt + each.err_cnt]
    chosen = sa.tuple_(*STATUS.primary_key).in_(keys[:_SAMPLE_ROWS])
    return STATUS.select().where(chosen).order_by(*STATUS.primary_key)


def _next_version(connection: sa.Connection) -> int:
    """Raise the version to the time, or by one. The lock of its row puts changes in a sequence."""
    now_s, old = unix_s(), VERSION.c.version
    raised = sa.case((old.between(now_s, 2**32 - 2), old + 1), else_=now_s)
    if not connection.execute(VERSION.update().values(version=raised)).rowcount:
        connection.execute(VERSION.insert(), {"id": 1, "version": now_s})
    return int(connection.execute(sa.select(sa.func.max(old))).scalar_one())


def _change_hosts(
    connection: sa.Connection, module: Module, delete: Sequence[int] | None, add: Sequence[int]
) -> tuple[list[str], set[int]]:
    """Delete and add hosts; return the actions for the audit trail, and the hosts that are gone."""
    name, rows = f"module {module[0]}.{module[1]}", _of(ROUTES, module)
    hosts = set(connection.scalars(sa.select(_HOST).where(*rows)))
    if not hosts and not add:
        raise RpcError(StatusCode.NOT_FOUND, f"{name} has no host in the database")
    actions, before = [], set(filter(None, hosts))
    for host in sorted(hosts, key=lambda each: each or 0) if delete is None else delete:
        text = "invalid rows" if host is None else codec.format_host(host)
        if host not in hosts:
            raise RpcError(StatusCode.NOT_FOUND, f"{name} has no host {text} in the database")
        hosts.remove(host)
        actions.append(f"delete {text}")
    connection.execute(
        ROUTES.delete().where(*rows, sa.true() if delete is None else _HOST.in_(delete))
    )
    for host in add:
        if host in hosts:
            raise RpcError(
                StatusCode.ALREADY_EXISTS, f"{name} has {codec.format_host(host)} already"
            )
        if len(hosts) >= codec.HOSTS_MAX:
            raise RpcError(
                StatusCode.RESOURCE_EXHAUSTED, f"{name}: at most {codec.HOSTS_MAX} hosts"
            )
        hosts.add(host)
        ip, port = divmod(host, 65536)
        row = {"modid": module[0], "cmdid": module[1], "serverip": ip, "serverport": port}
        connection.execute(ROUTES.insert(), row)
        actions.append(f"add {codec.format_host(host)}")
    return actions, before - hosts


def _present_tables(connection: sa.Connection) -> set[sa.Table]:
    """Return the tables that exist; with lower_case_table_names=1 their names are in lower case."""
    names = {name.lower() for name in sa.inspect(connection).get_table_names()}
    return {table for name, table in _TABLES.tables.items() if name.lower() in names}


def _create_tables(connection: sa.Connection) -> None:
    """Create what is missing.

    Errors are left to the statements that need a table: another process may be creating it, or this
    user may only read.
    """

    def attempt(step: Callable[[], object]) -> None:
        try:
            step()
            connection.commit()
        except sa.exc.DBAPIError as exc:
            if exc.connection_invalidated:
                raise
            connection.rollback()

    present = _present_tables(connection)
    if VERSION in present:  # created after RouteData, so that is missing only for a restore
        present.add(ROUTES)
    for table in _TABLES.sorted_tables:
        if table not in present:
            attempt(partial(table.create, connection))
    if VERSION not in present:
        attempt(partial(connection.execute, VERSION.insert(), {"id": 1, "version": 0}))
    connection.commit()


def _parse_location(location: str, create: bool) -> sa.URL:
    """Return the URL with its driver. Errors do not repeat a URL: it may hold a password."""
    right = "write the path of an SQLite file, or mysql://USER:PASSWORD@HOST:PORT/DATABASE"
    if "://" in location or re.match(r"[^/]*:.*@", location):
        try:
            url = sa.make_url(location)
        except sa.exc.ArgumentError, ValueError:
            raise ConfigError(f"database = ...: not a URL; {right}") from None
        kind = url.get_backend_name().lower()
        if "@" in (url.host or ""):
            raise ConfigError("database = ...: write an @ in the password as %40")
        if kind not in ("sqlite", "mysql", "mariadb") or not url.database:
            raise ConfigError(f"database = {kind}://...: {right}")
        if kind != "sqlite":
            return url.set(drivername="mysql+pymysql")
        location = url.database
    if not location and (folder := state_folder("")) is not None:
        with contextlib.suppress(OSError):
            folder.mkdir(0o700, parents=True, exist_ok=True)
        location = str(folder / "lars.db")
    path = os.path.abspath(os.path.expanduser(location))
    if location == ":memory:" or os.path.isdir(path) or not os.path.isdir(os.path.dirname(path)):
        raise ConfigError(f"database = {location}: not a file in an existing folder; {right}")
    if not create and not os.path.exists(path):
        raise ConfigError(f"database = {location}: no such file; `libevrpc routes add` makes it")
    return sa.URL.create("sqlite", database=path)
