"""The server setting `database`, and the file that the testing helpers supply."""

import os

import pytest

from libevrpc import testing
from libevrpc.config.database_url import parse_database
from libevrpc.config.loading import load_settings
from libevrpc.errors import ConfigError
from libevrpc.server.keys.database import open_database
from libevrpc.settings import ServerSettings


@pytest.mark.parametrize(
    ("text", "system", "address"),
    [
        *((each, "sqlite", each) for each in ("a.db", "/x/k=v/a:b", r"C:\me@home\a.db", "C:/a.db")),
        ("~/a.db", "sqlite", os.path.expanduser("~/a.db")),
        ("sqlite:///a.db", "sqlite", "a.db"),
        ("sqlite+aiosqlite:////x/a.db", "sqlite", "/x/a.db"),
        ("postgres:///shop?host=/run", "postgresql", "postgresql:///shop?host=/run"),
        ("postgresql+psycopg://u:p@a:1,[::1]:2/s", "postgresql", "postgresql://u:p@a:1,[::1]:2/s"),
        ("MariaDB://u@a/shop", "mysql", "mysql://u@a/shop"),
        ("mysql+pymysql://u:%40@a/shop", "mysql", "mysql://u:%40@a/shop"),
    ],
)
def test_spellings(text, system, address):
    settings = load_settings(ServerSettings, environ={"LIBEVRPC_SERVER_DATABASE": text})
    assert parse_database(settings.database) == (system, address)


@pytest.mark.parametrize(
    "text",
    [
        *(":memory:", "sqlite://", "sqlite:///", "sqlite:///:memory:", "sqlite://a.db"),
        *("sqlite:///a.db?mode=memory", "file:a.db", "redis://a", "postgresql:/a", "dbname=shop"),
    ],
)
def test_what_is_no_file_and_no_known_url_is_refused_with_its_place(text, tmp_path):
    (ini := tmp_path / "a.ini").write_text(f"[server]\ndatabase = {text}\n")
    with pytest.raises(ConfigError, match=r"a\.ini \[server\]: database: must be the path"):
        load_settings(ServerSettings, config=ini)


class Plain:
    def ping(self):
        pass


@pytest.mark.live
def test_each_server_under_test_has_a_file_of_its_own_until_its_end(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setenv("LIBEVRPC_SERVER_DATABASE", "postgresql://production/shop")
    with testing.serve(Plain()) as first, testing.serve(Plain()) as second:
        assert os.listdir(tmp_path) == []
        for each in (first, second):
            open_database(each.server.settings.database, "Plain", list).close()
        assert len(os.listdir(tmp_path)) == 2
    assert os.listdir(tmp_path) == []
    with testing.serve(Plain(), database=tmp_path / "own.db") as served:
        open_database(served.server.settings.database, "Plain", list).close()
    assert os.listdir(tmp_path) == ["own.db"]
