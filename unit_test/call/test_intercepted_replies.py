"""When a server encodes a reply, and what its interceptors see and may change of it."""

import contextlib
import functools
import queue
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from decimal import Decimal
from http.client import HTTPConnection
from types import SimpleNamespace

import msgspec
import numpy as np
import pydantic
import pytest
import sqlalchemy
from sqlalchemy import orm

import libevrpc
from libevrpc import ClientController, RpcClient, RpcError, StatusCode
from libevrpc.call.interception import Chain
from libevrpc.interceptors import Tracing, log_call
from libevrpc.server.guesses.check_points import CheckPoints
from libevrpc.server.guesses.snapshot import Snapshot
from unit_test.support.rpc import WAIT_S
from unit_test.support.streams import KINDS, Kinds, message

pytestmark = pytest.mark.live


class Outcomes(queue.SimpleQueue):
    def __call__(self, call):
        try:
            yield
        except RpcError as error:
            self.put(error.text)
            raise
        self.put(call.response)

    def take(self):
        return self.get(timeout=WAIT_S)


def after(action):
    def interceptor(call):
        with contextlib.nullcontext():  # as in a transaction, so the reply is checked first
            yield
        action(call)

    return interceptor


def typed(hint, make):
    @libevrpc.service
    class Source:
        def get(self, number: int = 0) -> hint:
            return make()

        async def wait(self) -> hint:
            return make()

        async def later(self) -> hint:
            libevrpc.current_controller().defer().reply(make())

        def each(self) -> Iterator[hint]:
            yield make()

    return Source()


def long_metadata():
    libevrpc.current_controller().response_fields["a"] = "x" * 100_000
    return ""


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["prpc", "grpc"])
@pytest.mark.parametrize("make", [lambda: None, lambda: "x" * 300_000, long_metadata])
def test_interceptors_and_the_log_get_the_callers_error(rpc_serve, caplog, wire, make):
    for interceptors in ([], [seen := Outcomes(), log_call]):
        served = rpc_serve(
            source := typed(str, make), interceptors=interceptors, body_bytes_max=200_000
        )
        with RpcClient(served.address, wire=wire) as client:
            for method in ("get", "wait", "later", "each"):
                caplog.clear()
                with pytest.raises(RpcError) as caught:
                    list(getattr(client.proxy(type(source)), method)())
                if interceptors:
                    assert seen.take()[:15] == caught.value.text[:15]  # sizes include the status
                    assert caplog.messages[-1].endswith(caught.value.code.name)
                assert caplog.text.count(f"reply cannot be sent method=Source.{method}") == 1


def test_initial_metadata_that_is_too_long_is_no_success(rpc_serve, caplog):
    def make():
        libevrpc.current_controller().send_initial_metadata([("a", "x" * 100_000)])

    served = rpc_serve(typed(None, make), interceptors=[seen := Outcomes()])
    with RpcClient(served.address, wire="grpc") as client, pytest.raises(RpcError, match="limit"):
        client.call("Source.get")
    assert seen.take() is not None
    assert "reply cannot be sent" in caplog.text


def test_the_result_of_a_one_way_call_fails_nothing(rpc_serve):
    served = rpc_serve(typed(int, lambda: "unread"), interceptors=[seen := Outcomes()])
    for method in ("get", "later"):
        served.client.oneway(f"Source.{method}")
        assert seen.take() == "unread"


@pytest.mark.slow
@pytest.mark.parametrize("method", ["get", "wait"])
@pytest.mark.parametrize(
    "spoil",
    [
        lambda call: call.response.append("text"),
        lambda call: setattr(call, "response", None),
        lambda call: long_metadata(),
        lambda call: call.controller.set_failed("refused", StatusCode.ABORTED),
    ],
)
def test_an_outer_interceptor_sees_what_an_inner_one_has_spoilt(rpc_serve, spoil, method):
    served = rpc_serve(typed(list[int], list), interceptors=[seen := Outcomes(), after(spoil)])
    assert served.client.future(f"Source.{method}").exception().text == seen.take()


def test_the_error_stands_until_an_interceptor_sets_a_response(rpc_serve):
    def repair(call):
        try:
            yield
        except RpcError:
            call.response = int(call.response)

    inner = [seen := Outcomes(), lambda call: contextlib.suppress(RpcError)]
    served = rpc_serve(typed(int, lambda: "7"), interceptors=[repair, *inner])
    assert served.client.call("Source.get") == 7
    assert "Expected `int`" in seen.take()
    assert CheckPoints(Chain([repair])).indexes == {0}


def replace(call):
    yield
    call.response = {"price": str(call.response["price"])}


class Amend:
    def __call__(self, call):
        with contextlib.nullcontext():
            yield
        for key in call.response:
            call.response[key] = str(call.response[key])


@pytest.mark.parametrize(
    "convert", [replace, Amend(), functools.partial(contextlib.contextmanager(replace))]
)
def test_an_interceptor_may_convert_a_result_that_cannot_be_sent(rpc_serve, caplog, convert):
    class Prices:
        def get(self):
            return {"price": Decimal("1.5")}

    served = rpc_serve(Prices(), interceptors=[seen := Outcomes(), convert, log_call])
    assert served.client.call("Prices.get") == seen.take() == {"price": "1.5"}
    assert "cannot be sent" not in caplog.text


def test_a_cache_is_not_taken_for_a_conversion():
    async def cached(call, cache):
        if await cache.has(call.method):
            call.response = cache[call.method]
            return
        yield
        cache[call.method] = call.response

    assert 1 in CheckPoints(Chain([cached, log_call])).indexes


def test_a_change_in_place_is_sent(rpc_serve):
    served = rpc_serve(
        typed(list[int], list), interceptors=[after(lambda call: call.response.append(1))] * 2
    )
    assert served.client.call("Source.get") == [1, 1]
    served = rpc_serve(Kinds(), interceptors=[after(lambda call: call.response.Clear())])
    assert served.client.stub(KINDS).One(message(b"private")).value == b""


class Page(pydantic.BaseModel):
    title: str = ""
    items: Iterable[int]


@pytest.mark.parametrize("wire", ["prpc", "grpc", "tinyrpc"])
def test_reading_a_response_and_adding_metadata_do_not_serialise_it_again(rpc_serve, wire):
    stamps = [
        after(lambda call, key=key: call.controller.response_fields.update({key: "1"}))
        for key in "ab"
    ]
    served = rpc_serve(
        typed(Page, lambda: Page(items=iter([1, 2]))), interceptors=[Outcomes(), *stamps]
    )
    with RpcClient(served.address, wire=wire, codec="json") as client:
        assert client.call("Source.get", 1, controller=(own := ClientController()))["items"] == [
            1,
            2,
        ]
    assert wire == "tinyrpc" or own.response_metadata == {"a": "1", "b": "1"}


def test_an_exhausted_iterator_is_not_sent_as_empty(rpc_serve):
    rename = after(lambda call: setattr(call.response, "title", "new"))
    served = rpc_serve(typed(Page, lambda: Page(items=iter([1]))), interceptors=[rename, log_call])
    assert "already consumed" in served.client.future("Source.get").exception().text


@pytest.mark.parametrize("closes", [True, False])
def test_a_row_arrives_with_the_last_values_that_its_session_had(rpc_serve, closes):
    class Base(orm.MappedAsDataclass, orm.DeclarativeBase): ...

    class Row(Base):
        __tablename__ = "rows"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True, init=False)

    class Shown(pydantic.BaseModel, from_attributes=True):
        id: int | None

    engine = sqlalchemy.create_engine(
        "sqlite://", poolclass=sqlalchemy.StaticPool, connect_args={"check_same_thread": False}
    )
    session = orm.Session(engine)

    def transaction(call):
        with session if closes else contextlib.nullcontext(), session.begin():
            yield
            assert call.response

    def add():
        Base.metadata.create_all(session.connection())
        session.add(row := Row())
        if closes:
            session.flush()
        return [row]

    served = rpc_serve(typed(list[Shown], add), interceptors=[Outcomes(), transaction, Outcomes()])
    assert served.client.call("Source.get") == [{"id": 1}]
    session.close()
    engine.dispose()


@dataclass(slots=True)
class Slotted:
    value: object


class Packed(msgspec.Struct):
    value: object


class Open(pydantic.BaseModel, extra="allow"): ...


@pytest.mark.parametrize("kind", [Slotted, Packed, Open, SimpleNamespace, dict])
def test_a_snapshot_finds_each_change(kind):
    value = [kind(value=(inner := {"a": [1], "b": []}))]
    value.append(value)
    for change in (
        lambda: inner["b"].append(inner["a"].pop()),
        lambda: inner.update(c=inner.pop("b")),
        lambda: inner["c"].__setitem__(0, True),
        value.reverse,
    ):
        snapshot = Snapshot(value)
        assert not snapshot.has_changed()
        assert not snapshot.has_hidden_state
        change()
        assert snapshot.has_changed()
    for hidden in (np.zeros(1), bytearray(1), {}.values(), SimpleNamespace(_items=[])):
        value = kind(value=hidden)
        assert Snapshot(value).has_hidden_state


def test_metadata_of_an_interceptor_reaches_an_http_caller(rpc_serve):
    stamp = after(lambda call: call.controller.response_fields.update({"app.version": "2"}))
    served = rpc_serve(typed(Page, lambda: Page(items=iter([1]))), interceptors=[stamp])
    with contextlib.closing(HTTPConnection(served.address, timeout=WAIT_S)) as link:
        link.request("POST", "/Source/get", "{}", {"content-type": "application/json"})
        answer = link.getresponse()
        assert (answer.headers["x-meta-app.version"], b"[1]" in answer.read()) == ("2", True)


@dataclass
class Order:
    id: int


class OrderModel(pydantic.BaseModel):
    id: int


@pytest.mark.slow
@pytest.mark.parametrize("method", ["get", "wait"])
@pytest.mark.parametrize("kind", [Order, OrderModel, dict])
def test_an_id_that_a_commit_assigns_is_sent(rpc_serve, kind, method):
    order = kind(id=0)
    commit = after(lambda _: getattr(order, "__dict__", order).update(id=7))
    served = rpc_serve(typed(list[kind], lambda: [order]), interceptors=[log_call, commit])
    assert served.client.call(f"Source.{method}") == [{"id": 7}]


def test_a_commit_may_change_a_protobuf_message(rpc_serve):
    reply = message(b"pending")
    service = Kinds()
    service.One = lambda request: reply
    served = rpc_serve(service, interceptors=[after(lambda _: setattr(reply, "value", b"stored"))])
    assert served.client.stub(KINDS).One(message(b"")).value == b"stored"


@pytest.mark.parametrize("release", ["", "0.1", "0.2"])
def test_a_result_that_only_a_commit_makes_valid_needs_the_switch(rpc_serve, monkeypatch, release):
    monkeypatch.setenv("LIBEVRPC_COMPAT", release)
    order = Order(None)
    commit = after(lambda _: setattr(order, "id", 7))
    served = rpc_serve(typed(Order, lambda: order), interceptors=[commit])
    succeeded = served.client.future("Source.get").exception() is None
    assert (succeeded, order.id) == ((True, 7) if release else (False, None))


def test_an_interceptor_may_repair_a_result_through_a_helper(rpc_serve):
    def fill(call):
        call.response = Order(7)

    def by_call(call):
        yield
        fill(call)

    def in_place(call):
        yield
        vars(call.response).update(id=7)

    for repair in (by_call, in_place):
        interceptors = [Outcomes(), repair, lambda call: None]
        served = rpc_serve(typed(Order, lambda: Order(None)), interceptors=interceptors)
        assert served.client.call("Source.get") == {"id": 7}


def test_an_interceptor_that_ignores_the_response_gets_the_error():
    def count(call, counts):
        yield
        counts.append(call.method)

    assert CheckPoints(Chain([functools.partial(count, counts=[])])).indexes == {0}


def test_built_in_interceptors_need_no_snapshot():
    assert CheckPoints(Chain([log_call, Tracing(), Outcomes(), log_call])).observers == 2


def test_interceptors_add_no_run_of_a_serializer(rpc_serve):
    runs = []

    class Price(pydantic.BaseModel):
        amount: Decimal

        @pydantic.field_serializer("amount")
        def _write(self, amount):
            runs[-1] += 1
            return str(amount)

    for interceptors in ([], [Outcomes(), log_call, Outcomes()]):
        runs.append(0)
        source = typed(list[Price], lambda: [Price(amount=1)])
        rpc_serve(source, interceptors=interceptors).client.call("Source.get")
    assert runs[0] == runs[1]


def test_a_response_without_visible_parts_fails_if_an_interceptor_makes_it_unreadable(rpc_serve):
    class Files:
        def read(self):
            return memoryview(b"content")

    def interceptor(call):
        try:
            yield
        finally:
            call.response.release()

    with pytest.raises(RpcError, match="released"):
        rpc_serve(Files(), interceptors=[interceptor]).client.call("Files.read")
