"""An HTTP registry's table of servers: heartbeats, expiry, limits and the stored form."""

import math
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from libevrpc.errors import ConfigError, Errno, RpcError
from libevrpc.registry.backends.http import table as http_table
from libevrpc.registry.backends.http.table import ADDRESS_BYTES_MAX, ServerTable


def addresses(table: ServerTable) -> list[str]:
    return [each.address for each in table.servers()]


def test_servers_are_sorted_and_expire_one_by_one() -> None:
    table = ServerTable(10.0, 100)
    assert table.heartbeat("tcp@b:1", "", 0.0, 0.0) == 10.0
    assert table.heartbeat("tcp@a:1", "", 0.0, 5.0) == 10.0
    assert addresses(table) == ["tcp@a:1", "tcp@b:1"]
    assert table.expire(9.9) == []
    assert table.due_s == 10.0
    assert table.expire(10.0) == ["tcp@b:1"]
    assert table.due_s == 15.0
    assert table.expire(15.0) == ["tcp@a:1"]
    assert math.isinf(table.due_s)
    assert addresses(table) == []


def test_a_heartbeat_renews_and_only_a_change_raises_the_version() -> None:
    table = ServerTable(10.0, 100)
    table.heartbeat("a", "1", 0.0, 0.0)
    version = table.version
    table.heartbeat("a", "1", 0.0, 8.0)
    assert table.version == version
    assert table.expire(10.0) == []
    table.heartbeat("a", "2", 0.0, 9.0)
    assert table.version == version + 1
    assert [each.record for each in table.servers()] == ["2"]
    assert table.remove("a")
    assert not table.remove("a")
    assert table.version == version + 2


@pytest.mark.parametrize(
    ("own_s", "asked_s", "got_s"),
    [(10.0, 0.0, 10.0), (10.0, 3.0, 3.0), (10.0, 99.0, 10.0), (0.0, 0.0, 0.0), (0.0, 3.0, 3.0)],
)
def test_a_server_can_ask_for_a_shorter_expiry(own_s: float, asked_s: float, got_s: float) -> None:
    table = ServerTable(own_s, 100)
    assert table.heartbeat("a", "", asked_s, 0.0) == got_s
    assert table.expire(1e12) == (["a"] if got_s else [])


@pytest.mark.parametrize(
    "address", ["", "a,b", "a b", "a\n", "\xe9", "a" * (ADDRESS_BYTES_MAX + 1)]
)
def test_an_invalid_address_is_refused(address: str) -> None:
    table = ServerTable(10.0, 100)
    with pytest.raises(RpcError, match="no address") as caught:
        table.heartbeat(address, "", 0.0, 0.0)
    assert caught.value.errno == Errno.BAD_REQUEST


def test_a_full_table_refuses_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    table = ServerTable(10.0, 2)
    table.heartbeat("a", "", 0.0, 0.0)
    table.heartbeat("b", "", 0.0, 0.0)
    with pytest.raises(RpcError, match="full: 2 servers") as caught:
        table.heartbeat("c", "", 0.0, 0.0)
    assert caught.value.errno == Errno.LIMIT
    table.heartbeat("a", "still", 0.0, 0.0)
    monkeypatch.setattr(http_table, "TABLE_BYTES_MAX", 40)
    table.heartbeat("a", "x" * 24, 0.0, 0.0)
    with pytest.raises(RpcError, match="full: 40 bytes"):
        table.heartbeat("b", "xx", 0.0, 0.0)
    table.remove("b")
    table.heartbeat("a", "x" * 32, 0.0, 0.0)
    table.remove("a")
    table.heartbeat("b", "x" * 32, 0.0, 0.0)


def test_restored_servers_get_their_whole_expiry_again() -> None:
    table = ServerTable(10.0, 100)
    table.heartbeat("tcp@a:1", '{"weight":2}', 3.0, 0.0)
    table.heartbeat("tcp@b:1", "\u20ac", 0.0, 0.0)
    later = ServerTable(10.0, 100)
    assert later.restore(table.encode(), 100.0) == 2
    assert [(each.address, each.record) for each in later.servers()] == [
        ("tcp@a:1", '{"weight":2}'),
        ("tcp@b:1", "\u20ac"),
    ]
    assert later.expire(103.0) == ["tcp@a:1"]
    assert later.expire(110.0) == ["tcp@b:1"]


def test_restored_servers_can_have_no_expiry() -> None:
    table = ServerTable(0.0, 100)
    table.heartbeat("a", "", 0.0, 0.0)
    later = ServerTable(0.0, 100)
    later.restore(table.encode(), 100.0)
    assert later.expire(1e12) == []


@given(st.integers(0, 200), st.integers(0, 7), st.booleans())
def test_a_damaged_table_is_refused(place: int, bit: int, cut: bool) -> None:
    table = ServerTable(10.0, 100)
    table.heartbeat("tcp@a:1", '{"weight":2}', 3.0, 0.0)
    kept = table.encode()
    place %= len(kept) - 1
    damaged = bytearray(kept)
    damaged[place] ^= 1 << bit
    later = ServerTable(10.0, 100)
    with pytest.raises(ConfigError, match="damaged"):
        later.restore(kept[:place] if cut else bytes(damaged), 0.0)
    assert addresses(later) == []


def test_a_later_version_and_too_many_servers_are_refused() -> None:
    body = b'{"v":2,"servers":[]}'
    with pytest.raises(ConfigError, match="version 2"):
        ServerTable(10.0, 100).restore(
            b"%s%08x\n%s\n" % (http_table.STATE_MAGIC, zlib.crc32(body), body), 0.0
        )
    table = ServerTable(10.0, 100)
    table.heartbeat("a", "", 0.0, 0.0)
    table.heartbeat("b", "", 0.0, 0.0)
    small = ServerTable(10.0, 1)
    with pytest.raises(ConfigError, match="full"):
        small.restore(table.encode(), 0.0)
    assert addresses(small) == []  # all or none
    small.heartbeat("c", "x" * 100, 0.0, 0.0)
