"""The database of stored values keeps the same rules in SQLite, PostgreSQL and MariaDB."""

import pytest

from libevrpc.server.keys.database import KEY_BYTES_MAX, VALUE_BYTES_MAX, open_database
from unit_test.support.databases import run_sql

pytestmark = pytest.mark.live

SLOTS = 4096
ANN = "", b"ann"


@pytest.fixture
def owner(database_url):
    """Give a function that opens the database for a server with one fence in the given slots."""
    opened = []

    def open_as(fence, slots=range(4), service="Carts", url=database_url):
        served = [fence if slot in slots else 0 for slot in range(SLOTS)]
        opened.append(open_database(url, service, lambda: served))
        return opened[-1]

    yield open_as
    for each in opened:
        each.close()


def test_a_committed_value_is_loaded_by_the_next_owner(owner):
    first = owner(1)
    assert first.highest_fence() == 0
    assert first.load({0: 1}, [ANN]) == (set(), {})
    for value in b"1", b'{"b": 1,  "a": 2}':
        assert first.commit({0: 1}, [(0, *ANN, value)]) == (set(), {})
    second = owner(2**62)
    assert (second.id, len(bytes.fromhex(first.id)), second.highest_fence()) == (first.id, 16, 1)
    assert second.load({0: 2**62}, [("", b"bob"), ANN]) == (set(), {ANN: b'{"b": 1,  "a": 2}'})
    assert first.highest_fence() == 2**62


def test_a_former_owner_loses_only_the_slots_that_have_moved(owner):
    old, new = owner(1), owner(2, slots=[0, 1])
    old.commit({0: 1}, [(0, *ANN, b"1")])
    new.load({0: 2}, [])
    fences = dict.fromkeys(range(4), 1)
    for _ in range(2):  # the second time after an attempt to raise the lost fences
        assert old.commit(fences, [(2, "", b"bob", b"3"), (0, *ANN, b"2")]) == ({0, 1}, {})
        assert old.commit(fences, []) == ({0, 1}, {})
        assert old.load(fences, [ANN])[0] == {0, 1}
    assert new.load({0: 2}, [ANN, ("", b"bob")]) == (set(), {ANN: b"1", ("", b"bob"): b"3"})


def test_keys_names_and_services_are_compared_as_bytes(owner):
    keys = [b"", b"a", b"A", b"a ", b"a\0", b"a\0b", b"\xff'\\%s", "á".encode(), b"1", b"01"]
    pairs = [(name, key) for name in ("", "n", "N", "n ", "ñ'{}", "1", "01") for key in keys]
    services = "Carts", "carts", "Carts ", "Cärts'{}"
    stored = {
        service: {
            pair: f'["{service}😀\\u0000\\\\", {at}]'.encode() for at, pair in enumerate(pairs)
        }
        for service in services
    }
    for fence, (service, values) in enumerate(stored.items()):
        rows = [(0, *pair, value) for pair, value in values.items()]
        assert owner(9 - fence, service=service).commit({0: 9 - fence}, rows) == (set(), {})
    for service, values in stored.items():
        assert owner(10, service=service).load({0: 10}, pairs) == (set(), values)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, SLOTS])
def test_the_largest_commit_fits(owner, count):
    database, fences = owner(1, range(SLOTS)), dict.fromkeys(range(count), 1)
    value = b'"' + b"'" * (VALUE_BYTES_MAX // count - 2) + b'"'
    keys = [("n" * 255, (slot * 3**5000).to_bytes(KEY_BYTES_MAX)) for slot in fences]
    rows = [(slot, *key, value) for slot, key in enumerate(keys)]
    assert database.commit(fences, rows) == (set(), {})
    assert database.load(fences, [ANN, *keys]) == (set(), dict.fromkeys(keys, value))


def test_an_operator_can_query_the_json(owner, database_url, database_system):
    owner(1).commit({0: 1}, [(0, *ANN, '{"item": "thé"}'.encode())])
    item = "json_value(value, '$.item')" if database_system == "mariadb" else "value ->> 'item'"
    select = f"SELECT {item} FROM libevrpc_values WHERE service = 'Carts' AND name = ''"
    assert run_sql(database_url, select) == [("thé",)]
