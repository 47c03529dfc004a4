"""Which classes are typed services, what implements them, and their exceptions."""

import abc
import asyncio
import copy
import dataclasses
import errno
import inspect
import subprocess
import types
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any, ClassVar, Generic, Protocol, TypedDict, TypeVar
from unittest import mock

import pydantic
import pytest

import libevrpc
from libevrpc import (
    ClientController,
    RpcClient,
    RpcError,
    RpcServer,
    StatusCode,
    UsageError,
    aio,
    testing,
)
from libevrpc.balancing.balancers import Balancer
from libevrpc.balancing.outliers import FAILED
from libevrpc.call.declared_errors import DeclaredErrors
from libevrpc.interceptors import status_of
from unit_test.support.typed import Colour, Line, echo_service

pytestmark = pytest.mark.live


@libevrpc.service(name="shop.Stock")
class Stock(Protocol):
    def count(self, item: str, /, key: str = "main", *, timeout_s: int = 1) -> str:
        """Count an item."""

    def clear(self) -> None: ...

    def version(self) -> int:
        return 3


class Shelf(Stock):
    def count(self, name, /, key="own", *, timeout_s=2, controller=None):
        assert controller is libevrpc.current_controller()
        return f"{name} {key} {timeout_s} {controller.metadata}"

    def drop_tables(self):
        raise AssertionError


def test_an_implementation_is_served_under_the_name_of_its_contract(caplog):
    with testing.serve(Shelf()) as served:
        stock = served.client.proxy(Stock)
        assert stock.count("bolt") == "bolt own 2 {}"  # its own defaults, as in a local call
        assert stock.count("bolt", "back", timeout_s=0) == "bolt back 0 {}"
        assert served.client.proxy(Shelf).version() == served.client.call("Stock.version") == 3
        for call in (stock.clear, lambda: served.client.call("shop.Stock.drop_tables")):
            with pytest.raises(RpcError, match="UNIMPLEMENTED"):
                call()
    assert "Shelf lacks clear" in caplog.text


def test_a_fake_need_not_inherit():
    fake = mock.create_autospec(Stock, instance=True)
    fake.count.return_value = "many"
    with testing.serve((fake, Stock)) as served:
        assert served.client.proxy(Stock).count("bolt", key="k") == "many"
    fake.count.assert_called_once_with("bolt", key="k")


def test_one_object_implements_several_services():
    @libevrpc.service
    class Clock(abc.ABC):
        @abc.abstractmethod
        def hour(self) -> int: ...

        @staticmethod
        def zone(name: str) -> str:
            return name

    class Both(Shelf, Clock):
        @libevrpc.inline
        def hour(self):
            return 7

    with testing.serve(Both()) as served:
        clock = served.client.proxy(Clock)
        assert (clock.hour(), clock.zone("a"), served.client.proxy(Stock).version()) == (7, "a", 3)
        assert {each.name for each in served.server.statistics().methods if each.inline} == {
            "Clock/hour"
        }
        with pytest.raises(UsageError, match="pass Stock or Clock"):
            served.client.proxy(Both)
        with pytest.raises(UsageError, match="cannot be the name of"):
            served.server.add_object(Both(), "Other")
        served.server.add_object(Shelf(), "Other")
        assert served.client.proxy(Stock, name="Other").version() == 3


def test_the_options_are_those_of_the_proxy():
    with testing.serve(Shelf()) as served:
        client, controller = served.client, ClientController()
        stock = client.proxy(Stock, metadata={"a": "b"}, controller=controller, key="k")
        assert stock.count("x") == "x own 2 {'a': 'b'}"
        assert controller.peer == served.address
        served.faults.drop(times=1)
        assert client.proxy(Stock, idempotent=True).version() == 3
        served.faults.delay(30)
        with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
            client.proxy(Stock, timeout_s=0.05).version()


def test_mistakes_with_a_proxy_are_named_before_anything_is_sent():
    with RpcClient("127.0.0.1:1") as client:
        stock = client.proxy(Stock)
        for error, words, mistake in (
            (AttributeError, "did you mean 'count'", lambda: stock.cuont),
            (TypeError, "missing a required", lambda: stock.count()),
            (TypeError, "too many", lambda: stock.count("a", "b", 1)),
            (TypeError, "multiple values", lambda: stock.count("a", "b", key="c")),
            (TypeError, r"pass timeout_s to client\.proxy", lambda: stock.clear(timeout_s=1)),
            (TypeError, "did you mean 'timeout_s'", lambda: client.proxy(Stock, timeout=1)),
            (UsageError, "@libevrpc.service", lambda: client.proxy(Line)),
            (UsageError, "pass the class", lambda: client.proxy(Shelf())),
            (UsageError, "aio", lambda: aio.as_async(stock.clear)),
            (UsageError, "proxy", lambda: libevrpc.as_blocking(Shelf().clear)),
            (UsageError, "for a handler", libevrpc.current_controller),
        ):
            with pytest.raises(error, match=words):
                mistake()
        assert libevrpc.as_blocking(stock.clear) is stock.clear
        assert dir(stock) == ["clear", "count", "version"]
        signature = inspect.signature(stock.count)  # noqa: TID251 - as a user reads it
        assert list(signature.parameters) == ["item", "key", "timeout_s"]
        assert (stock.count.__doc__, repr(copy.copy(stock))) == (
            "Count an item.",
            "<proxy of shop.Stock>",
        )


def unannotated(self, value) -> int: ...
def no_result(self, value: int): ...
def starred(self, *values: int) -> int: ...
def uncarried(self, value: int) -> list[RpcClient]: ...
def unreadable(self, value: Missing) -> int: ...  # noqa: F821
def two_streams(self, one: Iterator[int], two: Iterator[int]) -> int: ...
def default_stream(self, items: Iterator[int] = ()) -> int: ...
def default_field(self, size: int = pydantic.Field(5)) -> int: ...
def own_controller(self, controller: str) -> int: ...
def yields(self) -> int:
    yield 1


@pytest.mark.parametrize(
    ("function", "words"),
    [
        (unannotated, "parameter value: it has no annotation"),
        (no_result, "the result: it has no annotation"),
        (starred, "parameter values: . and .. cannot be carried"),
        (uncarried, "the result: .*RpcClient.? cannot be carried"),
        (unreadable, "parameter value: name 'Missing' is not defined"),
        (two_streams, "one and two are both streams"),
        (default_stream, "parameter items: a stream has no default"),
        (default_field, "parameter size: Pydantic's Field"),
        (own_controller, "parameter controller: this name is for the ServerController"),
        (yields, r"it is a generator: annotate its result as Iterator\[int\]"),
    ],
)
def test_a_contract_that_cannot_be_kept_is_refused_when_it_is_added(function, words):
    kind = libevrpc.service(type("Odd", (), {"run": function}))
    with pytest.raises(UsageError, match=f"Odd.run: {words}"):
        RpcServer().add_object(kind())


@pytest.mark.parametrize(
    "members",
    [
        {"clear": lambda self, needed: None},
        {"clear": yields},
        {"count": lambda self, item, /, other="", *, timeout_s=1: ""},
        {"count": lambda self, item, /, key, *, timeout_s=1: ""},
        {"count": lambda self, item, key, /, *, timeout_s=1: ""},
    ],
)
def test_an_implementation_that_does_not_fit_is_refused(members):
    with pytest.raises(UsageError, match=r"Odd\.c\w+ does not fit shop\.Stock\.c"):
        RpcServer().add_object(type("Odd", (Stock,), members)())


def test_other_mistakes_of_a_server_are_named():
    server = RpcServer()
    for words, mistake in (
        ("serve an object of it", lambda: server.add_object(Shelf)),
        ("implements no method", lambda: server.add_object(object(), Stock)),
        ("is typed", lambda: server.add_object(Shelf(), methods=["drop_tables"])),
        ("no method 'drop_tables'", lambda: server.add_object(Shelf(), inline=["drop_tables"])),
        ("no public method", lambda: server.add_object(libevrpc.service(type("Empty", (), {}))())),
        ("is for a class", lambda: libevrpc.service("Stock")),
        ("without a slash", lambda: libevrpc.service(name="a/b")),
        ("write a list", lambda: libevrpc.service(errors=KeyError)),
    ):
        with pytest.raises(UsageError, match=words):
            mistake()


def test_the_type_variables_of_a_contract_are_filled_in():
    key, item = TypeVar("key"), TypeVar("item")

    @libevrpc.service
    class Store(Protocol[key, item]):
        def put(self, name: key, values: list[item]) -> item:
            return values[0]

    class Named(Store[str, key], Protocol[key]): ...

    @libevrpc.service
    class Lines(Named[Line]): ...

    with testing.serve(Lines()) as served:
        assert served.client.proxy(Lines).put("a", [{"item": "bolt"}]) == Line("bolt")
        with pytest.raises(RpcError, match="name: Expected `str`"):
            served.client.proxy(Lines).put(1, [])
        with pytest.raises(UsageError, match="key of the class cannot be validated"):
            served.client.proxy(Store)

    class Page(pydantic.BaseModel, Generic[item]):
        items: list[item]

    class Pages(Protocol[item]):
        def first(self) -> list[Page[item]]: ...

    with pytest.raises(UsageError, match="Page would not be validated"):
        RpcServer().add_object(libevrpc.service(types.new_class("Odd", (Pages[Line],)))())


def test_type_parameters_are_found_in_annotations_that_are_texts():
    exec("class Store[T]:\n def get(self) -> 'T': return {'item': 'a'}", names := {})
    kind = libevrpc.service(types.new_class("Lines", (names["Store"][Line],)))
    with testing.serve(kind()) as served:
        assert served.client.proxy(kind).get() == Line("a")


def test_the_kind_of_the_implementation_decides_its_iterators():
    @libevrpc.service
    class Sums(Protocol):
        async def up(self, values: AsyncIterator[int]) -> int: ...
        def down(self) -> AsyncIterator[int]: ...

    class Plain(Sums):
        def up(self, values):
            return sum(values)

        def down(self):
            return iter([1, 2])

    class Mistaken(Plain):
        async def up(self, values: Iterator[int]): ...

    async def main():
        sums = served.async_client.proxy(Sums)
        with pytest.raises(TypeError, match="async for"):
            list(responses := sums.down())
        await responses.aclose()
        return await sums.up(await aio.as_async(sums.down)())

    with testing.serve(Plain()) as served:
        assert asyncio.run(main()) == 3
    with pytest.raises(UsageError, match="values gets an AsyncIterator"):
        RpcServer().add_object(Mistaken())


def test_old_and_new_peers_understand_each_other():
    old = dataclasses.make_dataclass("Order", [("item", str)])
    new = dataclasses.make_dataclass("Order", [("item", str), ("colour", Colour, Colour.RED)])
    old_service, new_service = (echo_service({"place": each}) for each in (old, new))
    with testing.serve(old_service()) as served:
        assert served.client.proxy(new_service).place(new("a", Colour.BLUE)) == new("a")
    with testing.serve(new_service()) as served:
        assert served.client.proxy(old_service).place(old("a")) == old("a")

    class Echoes:  # from before it was marked
        def place(self, value: old):
            return value

    with testing.serve(Echoes()) as served:
        assert served.client.proxy(new_service).place(new("a")) == new("a")
        with pytest.raises(RpcError, match=r"\(2002\): result: Expected `int`"):
            served.client.proxy(echo_service({"place": int})).place({"item": "a"})


# -- declared exceptions ----------------------------------------------------------------------


class ShortError(Exception):
    retries: ClassVar[int] = 1

    def __init__(self, line: Line, left, connection=None):
        super().__init__(f"only {left} {line.item}")
        self.line, self._left, self.missing = line, left, line.count - left

    @property
    def left(self):
        return self._left


class WordedError(Exception):
    colour: Colour

    def __init__(self, reason):
        super().__init__(f"because {reason}")
        self.colour = Colour.BLUE


@dataclass(frozen=True)
class FrozenError(Exception):
    value: Any


class VeryShortError(ShortError):
    pass


def carried(exception, *declared):
    errors = DeclaredErrors([declared or [type(exception)]])
    try:
        errors.reraise(sent := errors.sent(exception))
    except Exception as exc:  # noqa: BLE001
        return exc
    return sent


@pytest.mark.parametrize(
    "exception",
    [
        ShortError(Line("bolt", 5), 2),
        WordedError("so"),
        FrozenError([1]),
        KeyError("bolt"),
        ValueError("bolt", 1.5),
        TimeoutError(),
        FileNotFoundError(errno.ENOENT, "gone"),
    ],
    ids=lambda each: type(each).__name__,
)
def test_an_exception_keeps_its_class_text_and_fields(exception):
    found = carried(exception)
    assert (type(found), str(found), vars(found)) == (
        type(exception),
        str(exception),
        vars(exception),
    )
    assert getattr(found, "errno", None) == getattr(exception, "errno", None)


def test_a_subclass_arrives_as_the_declared_class():
    assert type(carried(VeryShortError(Line("a"), 0), ShortError, LookupError)) is ShortError
    found = carried(KeyError(Path("a")), LookupError)
    assert (type(found), found.args) == (LookupError, (Path("a"),))
    assert DeclaredErrors([[KeyError]]).sent(other := ValueError()) is other


@pytest.mark.parametrize("value", [object(), "x" * 40_000], ids=["no value", "too long"])
def test_fields_that_cannot_be_sent_fail_the_call(value, caplog):
    assert "FrozenError cannot be sent" in carried(FrozenError(value)).text
    assert "declared exception cannot be sent" in caplog.text


def test_the_fields_of_a_subclass_stay_private():
    secret = dataclasses.make_dataclass("Secret", ["password"], bases=(FrozenError,), frozen=True)
    sent = DeclaredErrors([[FrozenError]]).sent(secret("bob", "hunter2"))
    assert (sent.text, sent.details["error-fields"]) == (
        "FrozenError: value='bob'",
        '{"value":"bob"}',
    )

    class LeakyError(WordedError):
        def __init__(self, reason, password):
            self.colour = Colour.RED

    for declared, made in (
        (WordedError, LeakyError),
        (LookupError, dataclasses.make_dataclass("Secret", "ab", bases=(LookupError,))),
    ):
        sent = DeclaredErrors([[declared]]).sent(made("bob", "hunter2"))
        assert (sent.details["error-type"], "hunter2" in f"{sent} {sent.details}") == (
            declared.__name__,
            False,
        )


def test_only_declared_names_are_raised():
    errors = DeclaredErrors([[ShortError]])
    errors.reraise(RpcError(9, "", details={"error-type": "builtins.SystemExit"}))
    details = {"error-type": "ShortError", "error-fields": '{"line": 5, "__class__": "x"}'}
    with pytest.raises(RpcError, match=r"\(2002\): ShortError\.line: Expected `object`"):
        errors.reraise(RpcError(9, "", details=details))


@pytest.mark.parametrize(
    ("errors", "words"),
    [
        ([int], "no class of exceptions"),
        ([Exception], "meaning of its own"),
        ([RpcError], "meaning of its own"),
        ({KeyError: StatusCode.INTERNAL}, "must be one of FAILED_PRECONDITION"),
        ([KeyError, type("KeyError", (Exception,), {})], "same name"),
        (
            [type("Odd", (Exception,), {"__annotations__": {"at": RpcClient}})],
            "Odd: RpcClient cannot",
        ),
        ([type("Odd", (Exception,), {"__annotations__": {"at": "Gone"}})], "Odd: name 'Gone'"),
    ],
)
def test_errors_that_cannot_be_declared_are_refused(errors, words):
    kind = libevrpc.service(errors=errors)(type("Odd", (Shelf,), {}))
    with pytest.raises(UsageError, match=words):
        RpcServer().add_object(kind())


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["prpc", "grpc"])
@pytest.mark.parametrize(("error", "faulty"), [(KeyError, False), (ValueError, True)])
def test_only_undeclared_exceptions_count_against_a_server(
    error, faulty, wire, caplog, monkeypatch
):
    @libevrpc.service(errors={KeyError: StatusCode.NOT_FOUND})
    class Finder:
        def find(self) -> None:
            raise error("bolt" * 7000)

    def note(call):
        try:
            yield
        except Exception as exc:
            statuses.append(status_of(exc))
            raise

    statuses, samples = [], []
    monkeypatch.setattr(Balancer, "_compare_", lambda *given: samples.append(given[-1]))
    with (
        testing.serve(Finder(), interceptors=[note]) as one,
        testing.serve(Finder(), interceptors=[note]) as two,
        RpcClient(f"list://{one.address},{two.address}", wire=wire) as client,
        pytest.raises(RpcError if faulty else KeyError, match="bolt" * (9 if faulty else 7000)),
    ):
        client.proxy(Finder).find()
    assert statuses == [StatusCode.UNKNOWN if faulty else StatusCode.NOT_FOUND]
    assert [each == FAILED for each in samples] == [faulty]
    assert ("handler failed" in caplog.text) is faulty


class Account(pydantic.BaseModel):
    item: str = "ada"
    password: str = pydantic.Field("", exclude=True)


@pytest.mark.parametrize("hint", [Account, Line, TypedDict("Named", {"item": str})])
def test_an_exception_shows_no_field_of_a_model_that_is_not_sent(hint):
    class TakenError(Exception):
        def __init__(self, account: hint):
            super().__init__(account)
            self.account = account

    error = DeclaredErrors([[TakenError]]).sent(TakenError(Account(password="secret")))
    assert "ada" in error.text
    assert "secret" not in error.text + str(error.details)


def test_a_result_with_an_iterable_value_may_change_after_its_check():
    subnet = dataclasses.make_dataclass("Subnet", [("id", int), ("network", IPv4Network)])

    def commit(call):
        yield
        call.response.id = 7

    kind = echo_service({"add": subnet})
    with testing.serve(kind(), interceptors=[commit]) as served:
        assert served.client.proxy(kind).add(subnet(0, IPv4Network("127.0.0.0/8"))).id == 7


def test_a_missing_field_of_a_converted_result_is_refused():
    with (
        testing.serve(echo_service({"any": Any})()) as served,
        pytest.raises(RpcError, match="missing"),
    ):
        served.client.call("Echoes.any", {}, result=Line)


def test_a_field_without_an_annotation_keeps_its_type():
    assert carried(subprocess.CalledProcessError(1, ("a",), b"out")).output == b"out"


def test_a_dump_in_a_message_shows_no_field_of_a_subclass():
    class TakenError(Exception):
        def __init__(self, account: Account):
            super().__init__(account.model_dump_json())
            self.account = account

    stored = pydantic.create_model("Stored", __base__=Account, salt=(str, "secret"))
    assert str(carried(TakenError(stored()))) == '{"item":"ada"}'
