"""Empty databases for stored values, in SQLite, PostgreSQL and MariaDB.

`database_url` runs a test once for each system. `database_server` is the server behind that URL,
with `freeze`, `thaw`, `kill` and `start`; a test that takes it leaves out SQLite. The servers are
kept for the session, and each test gets them running.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import Any
from urllib.parse import urlsplit

import pytest
from launch.lars import MariaDb
from launch.postgres import POSTGRES, Postgres

from unit_test.support.services import require

SERVERS = ["postgresql", "mariadb"]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run a test for each system, unless it parametrizes `database_system` itself."""
    marks = metafunc.definition.iter_markers("parametrize")
    has_chosen = any("database_system" in mark.args[0] for mark in marks)
    if "database_system" in metafunc.fixturenames and not has_chosen:
        files = [] if "database_server" in metafunc.fixturenames else ["sqlite"]
        metafunc.parametrize("database_system", files + SERVERS)


@pytest.fixture(scope="session")
def postgresql_kept(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Postgres]:
    """Give one server for the session."""
    require("" if POSTGRES else "postgres")
    with Postgres(tmp_path_factory.mktemp("postgresql") / "postgres.log") as server:
        yield server


@pytest.fixture
def postgresql(postgresql_kept: Postgres) -> Postgres:
    """Give a PostgreSQL server that answers."""
    return postgresql_kept if postgresql_kept.alive else postgresql_kept.start()


@pytest.fixture
def database_server(
    request: pytest.FixtureRequest, database_system: str
) -> Iterator[Postgres | MariaDb]:
    """Give the server of `database_url`."""
    pytest.importorskip("psycopg" if database_system == "postgresql" else "pymysql")
    server = request.getfixturevalue(database_system)
    yield server
    if server.frozen:
        server.thaw()


@pytest.fixture
def database_url(
    request: pytest.FixtureRequest, database_system: str, tmp_path_factory: pytest.TempPathFactory
) -> str:
    """Give the setting `database` for an empty database."""
    if database_system == "sqlite":
        return str(tmp_path_factory.mktemp("sqlite") / "values.db")
    return str(request.getfixturevalue("database_server").new_database())


def connect_as_operator(url: str) -> Any:
    """Return a connection of the system's driver, on which each statement commits by itself."""
    if url.startswith("postgresql:"):
        import psycopg

        return psycopg.connect(url, autocommit=True)
    if url.startswith("mysql:"):
        import pymysql

        parts = urlsplit(url)
        place = {"host": parts.hostname, "port": parts.port, "database": parts.path[1:]}
        return pymysql.connect(user=parts.username, autocommit=True, **place)
    return sqlite3.connect(url, timeout=20, autocommit=True, check_same_thread=False)


def run_sql(url: str, *statements: str) -> list[tuple[Any, ...]]:
    """Run statements as an operator would, and return the rows of the last one."""
    with closing(connect_as_operator(url)) as connection, closing(connection.cursor()) as cursor:
        for statement in statements:
            cursor.execute(statement)
        return list(cursor.fetchall()) if cursor.description else []
