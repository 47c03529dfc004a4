"""Which changes of a result a server can notice, and which interceptors it expects to make one."""

import functools
from collections import deque
from decimal import Decimal
from ipaddress import ip_network
from types import SimpleNamespace

import pytest

from libevrpc.call.interception import Chain
from libevrpc.interceptors import log_call
from libevrpc.server.guesses.check_points import CheckPoints
from libevrpc.server.guesses.snapshot import Snapshot, snapshot_of
from unit_test.support.rpc import request


class Plain:
    pass


class Slotted:
    __slots__ = ("value",)


class Query:
    def __iter__(self):
        return iter(())


class Page(Query):
    def __len__(self):
        return 0


class Buffer(bytearray):
    pass


@pytest.mark.parametrize(
    ("values", "hidden", "iterator"),
    [
        ([None, "text", Decimal(1), range(3), Plain, Page(), SimpleNamespace(_id=1)], False, False),
        ([object(), memoryview(b""), Buffer(), request("text")], True, False),
        ([iter(()), Query(), SimpleNamespace(_rows=Query())], False, True),
    ],
)
def test_a_snapshot_knows_what_it_cannot_look_into(values, hidden, iterator):
    for value in values:
        snapshot = Snapshot([1, {"key": value}])
        assert (snapshot.has_hidden_state, snapshot.has_iterator) == (hidden, iterator), value
        assert not snapshot.has_rows()


def test_an_iterable_value_is_no_iterator():
    assert not Snapshot(ip_network("127.0.0.0/30")).has_iterator


@pytest.mark.parametrize("kind", [Plain, Slotted])
def test_a_new_or_replaced_attribute_is_a_change(kind):
    record = kind()
    for value in (None, 1):
        snapshot = Snapshot(record)
        assert (snapshot.has_changed(), snapshot.has_hidden_state) == (False, False)
        record.value = value
        assert snapshot.has_changed()


@pytest.mark.parametrize("persistent", [True, False])
def test_an_expired_row_is_no_change_and_can_be_reloaded_only_in_its_session(persistent):
    state = SimpleNamespace(expired_attributes=set(), persistent=persistent)
    row = SimpleNamespace(_sa_instance_state=state, price=1)
    snapshot = Snapshot(row)
    assert (snapshot.has_rows(), snapshot.has_reloadable_row()) == (True, False)
    del row.price
    state.expired_attributes.add("price")
    assert (snapshot.has_changed(), snapshot.has_reloadable_row()) == (False, persistent)
    row.price = 2
    assert snapshot.has_changed()


def ignores(call):
    yield
    call.metadata = other = {}
    repr(other)


def reads(call):
    yield
    repr(call.response)


def reads_in_a_closure(call):
    yield lambda: call
    repr(call.response)


def reads_in_a_transaction(call, transaction):
    with transaction:
        yield
        repr(call.response)


def assigns_after_delegating(call):
    yield from ()
    call.response = 1


def assigns_in_a_branch(call):
    yield
    if call.method:
        return
    call.response.id = 1


@pytest.mark.parametrize(
    ("outer", "checked"),
    [
        (ignores, {0, 1}),
        (repr, {0, 1}),
        (reads_in_a_transaction, {0, 1}),
        (reads, {1}),
        (reads_in_a_closure, {1}),
        (assigns_after_delegating, set()),
        (assigns_in_a_branch, set()),
    ],
)
def test_a_reply_is_not_checked_before_an_interceptor_that_may_repair_it(outer, checked):
    assert CheckPoints(Chain([outer, ignores])).indexes == checked


def test_a_wrapper_of_a_built_in_interceptor_may_change_the_result():
    assert (
        CheckPoints(Chain([log_call, functools.wraps(log_call)(lambda call: None)])).observers == 1
    )


@pytest.mark.parametrize("kind", [list, set, dict, deque])
def test_a_change_of_a_subclass_of_a_collection_is_noticed(kind):
    value = type("Own", (kind,), {})({"key": 1})
    snapshot = snapshot_of(value)
    assert not snapshot.has_changed()
    assert not snapshot.has_hidden_state
    value.clear()
    assert snapshot.has_changed()


def test_messages_share_a_snapshot_that_cannot_see_their_changes():
    snapshot = snapshot_of(request("one"))
    assert snapshot is snapshot_of(request("other"))
    assert snapshot.has_hidden_state
    assert not snapshot.has_changed()
    assert not snapshot.has_iterator
