"""The tables of stored values open in each of their formats."""

import sqlite3
from contextlib import closing
from pathlib import Path

from libevrpc.server.keys.database import open_database


def test_format_1_opens(tmp_path):
    dump = (Path(__file__).parent / "stored_values" / "format_1.sql").read_text("utf-8")
    with closing(sqlite3.connect(tmp_path / "carts.db")) as file:
        file.executescript(dump)
    values = {
        ("", b"ann"): '{"items":["thé"],"coupon":null}'.encode(),
        ("visits", b"\0\xff"): b"3",
    }
    with closing(open_database(str(tmp_path / "carts.db"), "shop.Carts", list)) as database:
        assert f"(1,'{database.id}')" in dump
        assert database.highest_fence() == 7
        assert database.load({1: 6, 2: 8}, list(values)) == ({1}, values)
        assert database.commit({2: 8}, [(2, "visits", b"\0\xff", b"4")]) == (set(), {})
