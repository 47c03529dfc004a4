"""A typed service keeps its contract over each protocol, with an interceptor and with TLS."""

import asyncio
import copy
import itertools
import json
import random
from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Annotated
from uuid import UUID, uuid4

import pydantic
import pytest

import libevrpc
from libevrpc import RpcError, StatusCode
from libevrpc.encoding.typed.codec import JSON, MSGPACK, Codec, encode
from unit_test.support.models import state_of
from unit_test.support.rpc import wait_until
from unit_test.support.typed import TYPES, Line, Link, Upload, echo_service, exactly

pytestmark = pytest.mark.live
DUE = datetime.fromisoformat("2030-01-31T12:00:00-09:30")
WIRES = [(wire, kind) for wire in ("prpc", "grpc") for kind in (MSGPACK, JSON)]
seen = []
Echoes = echo_service({name: hint for name, (hint, _) in TYPES.items()}, seen=seen)


@dataclass
class OutOfStockError(Exception):
    line: Line
    until: datetime


@libevrpc.service(errors=[OutOfStockError])
class Orders:
    def place(self, lines: list[Line], due: datetime = DUE) -> int:
        seen.append(lines)
        return sum(map(self._count, lines))

    def total(self, start: int, lines: Iterable[Line]) -> int:
        seen.append(start)
        return start + sum(map(self._count, lines))

    def running(self, lines: Iterator[Line], start: int = 0) -> Iterator[int]:
        return itertools.accumulate(map(self._count, lines), initial=start)

    def each(self, lines: list[Line]) -> Iterator[datetime]:
        for line in lines:
            yield DUE if self._count(line) else "soon"

    def _count(self, line):
        if line.item.startswith("gold"):
            raise OutOfStockError(line, DUE)
        return line.count


@libevrpc.service
class AsyncOrders(Orders):
    async def place(self, lines: list[Line], due: datetime = DUE) -> int:
        return super().place(lines)

    async def total(self, start: int, lines: AsyncIterator[Line]) -> int:
        seen.append(start)
        return start + sum([self._count(each) async for each in lines])

    async def running(self, lines: AsyncIterator[Line], start: int = 0) -> AsyncIterator[int]:
        yield start
        async for each in lines:
            yield (start := start + self._count(each))

    def each(self, lines: list[Line]) -> AsyncIterator[datetime]:
        async def items():
            for item in Orders.each(self, lines):
                yield item

        return items()


class Login(pydantic.BaseModel, extra="forbid"):
    password: pydantic.SecretStr
    fee: Annotated[float, pydantic.PlainSerializer(lambda it: round(it, -1))] = 0
    roles: list[str] = pydantic.Field(default_factory=list)
    token: UUID = pydantic.Field(default_factory=uuid4)


@dataclass
class Visit:
    login: Login


@dataclass
class Doubled:
    item: str
    count: int

    def __post_init__(self):
        self.count *= 2


@libevrpc.service
class Accounts:
    def check(self, first: Login, others: Iterable[Login]) -> Iterator[Login]:
        seen.extend([first, *others])
        yield from seen

    def visit(self, visit: Visit) -> Visit:
        seen.append(visit)
        return visit

    def double(self, line: Doubled) -> Doubled:
        return line


class Celsius(pydantic.BaseModel):
    degrees: float


class Fahrenheit(pydantic.BaseModel):
    degrees: float


class Reading(pydantic.BaseModel, extra="forbid"):
    values: list[Celsius | Fahrenheit]


READING = Reading(values=[Fahrenheit(degrees=90), Celsius(degrees=90)])


@dataclass
class AlarmError(Exception):
    reading: Reading


@libevrpc.service(errors=[AlarmError])
class Sensor:
    def read(self) -> Reading:
        return READING

    async def watch(self) -> AsyncIterator[Reading]:
        yield READING
        raise AlarmError(READING)

    @libevrpc.batched(size_max=4)
    def read_each(self, numbers: list[int]) -> list[Reading]:
        return [READING] * len(numbers)


@pytest.fixture(scope="module", autouse=True)
def _services(shared_site):
    for kind in (Echoes, Orders, AsyncOrders, Accounts, Sensor):
        shared_site.server.add_object(kind())


@pytest.fixture(autouse=True)
def _nothing_seen():
    seen.clear()


class Awaiting:
    """Makes the calls of a proxy for asyncio like those of a blocking one."""

    def __init__(self, proxy, runner):
        self._proxy, self._runner = proxy, runner

    def __getattr__(self, name):
        async def begin(*positional, **keywords):
            started = getattr(self._proxy, name)(*positional, **keywords)
            return self._items(started) if hasattr(started, "__anext__") else await started

        return lambda *positional, **keywords: self._runner.run(begin(*positional, **keywords))

    def _items(self, responses):
        async def step():
            return await anext(responses, None)

        return iter(lambda: self._runner.run(step()), None)


@pytest.fixture(
    params=itertools.product(("prpc", "grpc"), (Orders, AsyncOrders), ("blocking", "asyncio")),
    ids=lambda each: f"{each[0]}-{each[1].__name__}-{each[2]}",
)
def orders(request, site):
    wire, kind, caller = request.param
    if caller == "blocking":
        yield site.client(wire).proxy(kind)
        return
    with asyncio.Runner() as runner:
        client = site.async_client(wire)
        yield Awaiting(client.proxy(kind), runner)
        runner.run(client.close())


@pytest.mark.parametrize(("wire", "content_type"), WIRES)
def test_values_of_every_type_come_back_equal(site, wire, content_type):
    echoes, rng = site.client(wire).proxy(Echoes, content_type=content_type), random.Random(25)
    for name, (_, make) in TYPES.items():
        for value in (make(rng) for _ in range(8)):
            assert exactly(getattr(echoes, name)(value)) == exactly(value), name
            assert exactly(seen.pop()) == exactly(value), name


@pytest.mark.slow
@pytest.mark.parametrize(("wire", "content_type"), WIRES)
def test_values_of_every_type_work_in_calls_by_name(site, wire, content_type):
    client, rng = site.client(wire), random.Random(43)
    for name, (hint, make) in TYPES.items():
        value, method = make(rng), f"Echoes.{name}"
        options = {"content_type": content_type, "result": hint}
        assert exactly(client.future(method, value, **options).result()) == exactly(value), name
        [reply] = client.broadcast(method, value=value, **options).values()
        client.oneway(method, value, **options)
        wait_until(lambda: len(seen) == 3)
        assert exactly([*seen, reply]) == exactly([value] * 4), name
        seen.clear()


@pytest.mark.parametrize(("wire", "content_type"), WIRES)
def test_a_model_keeps_its_secrets_and_unset_fields_in_streams(site, wire, content_type):
    accounts = site.client(wire).proxy(Accounts, content_type=content_type)
    logins = [Login(password="one", fee=1999), Login(password="two", roles=[])]
    replies = list(accounts.check(logins[0], logins[1:]))
    for each in logins:  # The server could not make it again, so it counts as set.
        each.model_fields_set.add("token")
    assert state_of(seen) == state_of(logins)
    assert [each.fee for each in replies] == [2000, 0]
    assert '"password":"**********"' in replies[0].model_dump_json()
    for each in replies[0], copy.deepcopy(replies[0]):
        with pytest.raises(libevrpc.UsageError, match="only its mask"):
            each.password.get_secret_value()


@pytest.mark.parametrize(("wire", "content_type"), WIRES)
def test_similar_members_of_a_union_keep_their_classes(site, wire, content_type):
    client = site.client(wire)
    sensor = client.proxy(Sensor, content_type=content_type)
    assert sensor.read() == sensor.read_each(1) == READING
    readings = sensor.watch()
    assert next(readings) == READING
    with pytest.raises(AlarmError) as raised:
        next(readings)
    assert raised.value.reading == READING
    plain = '{"values":[{"degrees":90.0},{"degrees":90.0}]}'
    assert raised.value.__cause__.details["error-fields"].startswith(f'{{"reading":{plain}')
    assert client.call("Sensor.read", content_type=content_type) == json.loads(plain)
    assert (
        client.future("Sensor.read", content_type=content_type, result=Reading).result() == READING
    )


@pytest.mark.parametrize("codec", ["json", "msgpack"])
def test_tinyrpc_gets_no_names_of_members(site, codec):
    settings = site._settings | {"wire": "tinyrpc", "codec": codec}  # noqa: SLF001
    with libevrpc.RpcClient(site.server.address, **settings) as client:
        assert client.call("Sensor.read_each", 1) == READING.model_dump()


@pytest.mark.parametrize("codec", ["gob", "json", "msgpack"])
def test_tinyrpc_applies_serializers_and_post_init_once(site, codec):
    settings = site._settings | {"wire": "tinyrpc", "codec": codec}  # noqa: SLF001
    with libevrpc.RpcClient(site.server.address, **settings) as client:
        assert client.call("Accounts.double", Line("bolt", 1), result=Line) == Line("bolt", 2)
        if codec != "gob":  # which has no type for a model
            visit = Visit(Login(password="one", fee=1999))
            assert client.call("Accounts.visit", visit)["login"]["fee"] == 2000
            assert vars(seen.pop().login) == vars(visit.login)


@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_a_call_by_name_gets_the_bytes_in_a_union(site, wire):
    uploads = [Upload(b"abcd"), Upload(b"<svg/>"), Upload(b"\xff")]
    call = site.client(wire).call
    assert call("Echoes.source", uploads, result=list[Upload]) == uploads
    assert [each["data"] for each in call("Echoes.source", uploads)] == [u.data for u in uploads]


@pytest.mark.parametrize("codec", ["json", "msgpack"])
def test_tinyrpc_carries_the_bytes_in_a_union(site, codec):
    settings = site._settings | {"wire": "tinyrpc", "codec": codec}  # noqa: SLF001
    uploads = [Upload(b"abcd"), Upload(b"\xff")]
    with libevrpc.RpcClient(site.server.address, **settings) as client:
        assert client.call("Echoes.source", uploads, result=list[Upload | Link]) == uploads
    assert seen == [uploads]


@pytest.mark.parametrize("protocol", ["http", "http2"])
def test_values_of_every_type_come_back_equal_over_http(site, protocol):
    rng = random.Random(26)
    for name, (hint, make) in TYPES.items():
        for body in ([make(rng)], {"value": make(rng)}):
            [value] = body.values() if isinstance(body, dict) else body
            if name == "mapping" and isinstance(body, list):
                body = [value, {"**": {}}]  # as the format prescribes for such a last argument
            reply = site.exchange(protocol, f"/Echoes/{name}", encode(body, JSON))
            assert exactly(Codec(hint).decode(reply, JSON)) == exactly(value), name
            assert exactly(seen.pop()) == exactly(value), name


def test_json_is_as_other_languages_write_it(site):
    for name, text in {
        "bytes": '"AP8="',
        "datetime": '"2030-01-31T12:00:00-09:30"',
        "timedelta": '"P1DT3S"',
        "decimal": '"1.10"',
        "enum": '"red"',
        "tagged": '{"type":"Dog","goodBoy":true}',
        "array": '{"dtype":"<i2","shape":[1],"data":"AQA="}',
    }.items():
        assert site.exchange("http", f"/Echoes/{name}", f"[{text}]".encode()).decode() == text


def test_a_wrong_value_is_refused_with_its_path(site, orders):
    with site.counting(calls=1, failed=1), pytest.raises(RpcError) as caught:
        orders.place([Line("bolt"), Line("nut", "2")])
    assert caught.value.code is StatusCode.INVALID_ARGUMENT
    assert caught.value.text == "lines[1].count: Expected `int`, got `str`"
    assert not seen


@pytest.mark.parametrize("protocol", ["http", "http2"])
def test_http_gets_the_same_errors(site, protocol):
    def error(body):
        return json.loads(site.exchange(protocol, "/Orders/place", body))["error"]

    wrong = error(b'{"lines": [{"item": "bolt", "count": -1}]}')
    assert (wrong["code"], wrong["text"][:15]) == ("INVALID_ARGUMENT", "lines[0].count:")
    assert not seen
    assert (
        "only PRPC and gRPC carry streams"
        in site.exchange(protocol, "/Orders/each", b"[]").decode()
    )
    declared = error(b'[[{"item": "gold"}]]')
    assert declared["code"] == "FAILED_PRECONDITION"
    assert declared["details"]["error-type"] == "OutOfStockError"
    assert json.loads(declared["details"]["error-fields"])["until"] == DUE.isoformat()


@pytest.mark.parametrize("codec", ["gob", "json", "msgpack"])
def test_tinyrpc_does_not_pass_the_validation_by(site, codec):
    settings = site._settings | {"wire": "tinyrpc", "codec": codec}  # noqa: SLF001
    with libevrpc.RpcClient(site.server.address, **settings) as client:
        assert client.call("Echoes.dataclass", Line("a", 2), result=Line) == Line("a", 2)
        assert client.call("Echoes.datetime", DUE.isoformat()) == DUE.isoformat()
        assert client.call("Echoes.bytes", b"\xff", result=bytes) == b"\xff"
        assert seen == [Line("a", 2), DUE, b"\xff"]
        with pytest.raises(RpcError, match=r"value\.count: Expected `int` >= 0"):
            client.call("Echoes.dataclass", Line("a", -1))
        if codec != "gob":  # which leaves zeros out
            with pytest.raises(RpcError, match=r"value\.item: this required field is missing"):
                client.call("Echoes.dataclass", {"count": 1})
        with pytest.raises(libevrpc.UsageError, match="wire = prpc or grpc"):
            client.proxy(Echoes).int(1)


def test_iterators_stream_both_ways(orders):
    lines = [Line("bolt", 2), Line("nut", 3)]
    assert orders.total(10, lines) == orders.total(lines=iter(lines), start=10) == 15
    assert orders.total(10, []) == 10
    assert list(orders.running(iter(lines), start=1)) == [1, 3, 6]
    assert exactly(list(orders.each(lines))) == exactly([DUE, DUE])


def test_streamed_items_are_validated(orders):
    with pytest.raises(RpcError, match=r"INVALID_ARGUMENT .*: start: Expected `int`"):
        orders.total("10", [Line("bolt")])
    assert not seen
    with pytest.raises(RpcError, match=r"INVALID_ARGUMENT .*: lines\.item: Expected `str`"):
        orders.total(10, [Line("bolt"), Line(None)])
    responses = orders.each([Line("bolt"), Line("nut", 0)])
    assert next(responses) == DUE
    with pytest.raises(RpcError, match=r"INTERNAL \(2002\): result: Invalid RFC3339"):
        next(responses)


def test_a_declared_exception_arrives_as_itself(orders, caplog):
    lines = [Line("bolt"), Line("gold é\x7f\n%41 ", 2)]
    for call in (
        lambda: orders.place(lines),
        lambda: orders.total(0, lines),
        lambda: list(orders.running(iter(lines))),
        lambda: list(orders.each(lines)),
    ):
        with pytest.raises(OutOfStockError) as caught:
            call()
        assert exactly(caught.value) == exactly(OutOfStockError(lines[1], DUE))
        assert caught.value.__cause__.code is StatusCode.FAILED_PRECONDITION
    assert "handler failed" not in caplog.text


@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_a_stream_that_is_closed_ends_at_the_server(site, wire):
    responses = site.client(wire).proxy(Orders).running(itertools.repeat(Line("bolt")))
    assert [next(responses), next(responses)] == [0, 1]
    responses.close()
    wait_until(lambda: not site.server.statistics().in_flight)


@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_a_caller_without_the_class_is_served(site, wire):
    client, lines = site.client(wire), [{"item": "bolt", "count": 2}]
    due = DUE.isoformat()
    assert client.call("Orders.place", lines) == client.call("Orders.place", lines, due=due) == 2
    assert list(client.stream("Orders.each", lines=lines)) == [due]
    for words, positional, keywords in (
        ("too many arguments", [lines, due, 1], {}),
        ("given twice", [lines], {"lines": lines}),
        ("lines: this required field is missing", [], {}),
        (r"place\(lines: .*unknown field `when`", [lines], {"when": due}),
    ):
        with pytest.raises(RpcError, match=f"INVALID_ARGUMENT.*{words}"):
            client.call("Orders.place", *positional, **keywords)
