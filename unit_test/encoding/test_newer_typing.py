"""Python 3.15's typing works in real calls, in arguments and results, with and without Pydantic.

`Decimal` and `date` travel as text, so a value shows whether its annotation was followed.
"""

import builtins
import dataclasses
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Annotated, NamedTuple, NotRequired

import msgspec
import pydantic
import pytest
from pydantic import BaseModel

import libevrpc
from libevrpc import RpcError, ServerController, testing
from unit_test.support.codecs import BOTH, one
from unit_test.support.typed import echo_service

if sys.version_info >= (3, 15):
    from typing import TypedDict
else:
    from typing_extensions import TypedDict

pytestmark = [pytest.mark.live, pytest.mark.each_python]
PRICE, DAY = Decimal("1.10"), date(2030, 1, 2)


class Money(BaseModel):
    amount: Decimal
    currency: str = "EUR"


MONEY = Money(amount=PRICE)


def in_class(make):
    def around(hint):
        kind = make(hint)
        return kind, lambda value: kind(x=value)

    return around


PLACES = {
    "alone": lambda hint: (hint, lambda value: value),
    "list": lambda hint: (list[hint], lambda value: [value]),
    "dataclass": in_class(lambda hint: dataclasses.make_dataclass("Box", [("x", hint)])),
    "model": in_class(one),
    "beside a model": lambda hint: (tuple[Money, hint], lambda value: (MONEY, value)),
}


def check_round_trips(hint, value, places=tuple(PLACES)):
    """Require that a value reaches a handler and comes back, in each place and both formats."""
    made = {f"place{n}": PLACES[each](hint) for n, each in enumerate(places)}
    service = echo_service({name: each[0] for name, each in made.items()}, seen=(seen := []))
    with testing.serve(service()) as served:
        for kind in libevrpc.ContentType.MSGPACK, libevrpc.ContentType.JSON:
            proxy = served.client.proxy(service, content_type=kind)
            for label, (name, (_, around)) in zip(places, made.items(), strict=True):
                result = getattr(proxy, name)(sent := around(value))
                assert repr(seen.pop()) == repr(result) == repr(sent), (label, kind)


# -- extra_items and closed (PEP 728) -----------------------------------------------------------


class Prices(TypedDict, extra_items=Decimal):
    day: date


class DatedPrices(Prices):
    base: Decimal


class Wallets(TypedDict, extra_items=Money):
    day: NotRequired[date]


class Extras[T](TypedDict, extra_items=T):
    count: int


class Closed(TypedDict, closed=True):
    price: Decimal
    day: NotRequired[date]


class ClosedMoney(TypedDict, closed=True):
    price: Money


DICTS = {
    "extra items": (Prices, {"day": DAY, "tea": PRICE}),
    "no extra items": (Prices, {"day": DAY}),
    "inherited extra items": (DatedPrices, {"day": DAY, "base": PRICE, "tea": PRICE}),
    "extra models": (Wallets, {"day": DAY, "ada": MONEY}),
    "generic extra items": (Extras[date], {"count": 1, "due": DAY}),
    "closed": (Closed, {"price": PRICE, "day": DAY}),
    "closed without a key": (Closed, {"price": PRICE}),
    "closed with a model": (ClosedMoney, {"price": MONEY}),
}


@pytest.mark.parametrize(("hint", "value"), DICTS.values(), ids=DICTS)
def test_a_typed_dict_keeps_its_items(hint, value):
    check_round_trips(hint, value)


@BOTH
@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Prices, {"day": DAY, "other": [1]}),
        (Wallets, {"other": 1}),
        (Closed, {"price": PRICE, "other": 1}),
        (ClosedMoney, {"price": MONEY, "other": 1}),
    ],
)
def test_an_item_that_a_typed_dict_does_not_allow_fails_the_call(hint, value, kind):
    @libevrpc.service
    class Strict:
        def take(self, it: hint) -> None: ...

        def give(self) -> hint:
            return value

    with testing.serve(Strict()) as served:
        proxy = served.client.proxy(Strict, content_type=kind)
        with pytest.raises(RpcError, match=r"INVALID_ARGUMENT.*\bit\b.*other"):
            proxy.take(value)
        with pytest.raises(RpcError, match=r"INTERNAL.*result.*other"):
            proxy.give()


# -- defaults of type parameters (PEP 696) ------------------------------------------------------


@dataclass
class Pair[A, B = date]:
    first: A
    second: B


@dataclass
class Range[A = Decimal, B = A]:
    low: A
    high: B


@dataclass
class Narrow(Range):
    pass


@dataclass
class Held[T = Money]:
    it: T


class Packed[T = Decimal](msgspec.Struct):
    it: T


class Row[T = Decimal](NamedTuple):
    it: T


class Entry[T = Decimal](TypedDict):
    it: T


class Page[T = Decimal](BaseModel):
    items: list[T]


type Many[T = Decimal] = list[T]
type Table[K, V = date] = dict[K, V]

GENERICS = {
    "dataclass": (Range, Range(PRICE, PRICE)),
    "one of two": (Pair[Decimal], Pair(PRICE, DAY)),
    "inherited": (Narrow, Narrow(PRICE, PRICE)),
    "replaced": (Held[date], Held(DAY)),
    "a model as the default": (Held, Held(MONEY)),
    "NamedTuple": (Row, Row(PRICE)),
    "TypedDict": (Entry, {"it": PRICE}),
    "model": (Page, Page(items=[PRICE])),
    "alias": (Many, [PRICE]),
    "one of an alias's two": (Table[int], {1: DAY}),
}


@pytest.mark.parametrize(("hint", "value"), GENERICS.values(), ids=GENERICS)
def test_a_type_parameter_that_is_left_out_has_its_default(hint, value):
    check_round_trips(hint, value)


@pytest.mark.parametrize(
    ("hint", "value"),
    [(Packed, Packed(PRICE)), (Range[date], Range(DAY, DAY))],
    ids=["Struct", "another parameter"],
)
def test_a_default_that_pydantic_cannot_follow_holds_outside_of_models(hint, value):
    check_round_trips(hint, value, [each for each in PLACES if each != "model"])


# -- frozendict (PEP 814) -----------------------------------------------------------------------


@pytest.mark.skipif(sys.version_info < (3, 15), reason="frozendict is new in Python 3.15")
@pytest.mark.parametrize(
    ("key", "value"),
    [("a", PRICE), (1, DAY), (DAY, 1), ("a", MONEY)],
    ids=lambda it: type(it).__name__,
)
def test_a_frozendict_arrives_as_one(key, value):
    frozen = builtins.frozendict
    check_round_trips(frozen[type(key), type(value)], frozen({key: value}))
    check_round_trips(frozen[type(key), type(value)] | None, frozen())


# -- type aliases (PEP 695) ---------------------------------------------------------------------

type Price = Decimal
type Cost = Price
type Day = date
type Cash = Money
type Either = Cash | list[Day] | None
type Tree = list[Tree] | Price
type Both[T] = tuple[T, Day]
type Positive = Annotated[int, pydantic.Field(gt=0)]


class Celsius(BaseModel):
    degrees: float


class Fahrenheit(BaseModel):
    degrees: float


type Hot = Fahrenheit
type Temperature = Celsius | Hot

ALIASES = {
    "scalar": (Price, PRICE),
    "alias of an alias": (Cost, PRICE),
    "model": (Cash, MONEY),
    "dict key": (dict[Day, Price], {DAY: PRICE}),
    "dict key beside a model": (dict[Day, Cash], {DAY: MONEY}),
    "union member": (Price | None, PRICE),
    "model as a union member": (Cash | int, MONEY),
    "union": (Either, [DAY]),
    "recursive": (Tree, [PRICE, [[PRICE], []]]),
    "generic": (Both[Price], (PRICE, DAY)),
    "generic with a model": (Both[Cash], (MONEY, DAY)),
    "type argument": (Held[Day], Held(DAY)),
}


@pytest.mark.parametrize(("hint", "value"), ALIASES.values(), ids=ALIASES)
def test_an_alias_means_its_value(hint, value):
    check_round_trips(hint, value)


type Items[T] = Iterator[T]
type AsyncItems[T] = AsyncIterator[T]
type Controller = ServerController
type MaybeController = Controller | None


@BOTH
@pytest.mark.parametrize(("hint", "value"), [(Price, PRICE), (Cash, MONEY)], ids=["plain", "model"])
def test_an_alias_works_in_each_kind_of_method(hint, value, kind):
    type Batch = list[hint]

    @dataclass
    class RefusedError(Exception):
        reason: hint

    @libevrpc.service(errors=[RefusedError])
    class Forms:
        def items(self, items: Iterator[hint]) -> Iterator[hint]:
            yield from items

        def streams(self, items: Items[hint]) -> Items[hint]:
            yield from items

        async def async_streams(self, items: AsyncItems[hint]) -> AsyncItems[hint]:
            async for each in items:
                yield each

        @libevrpc.batched()
        def batch_items(self, it: list[hint]) -> list[hint]:
            return it

        @libevrpc.batched()
        def batch(self, it: Batch) -> Batch:
            return it

        def refuse(self, it: hint) -> None:
            raise RefusedError(it)

        def controlled(self, it: hint, controller: Controller) -> hint:
            return controller.metadata["known"] and it

        def maybe_controlled(self, it: hint, controller: MaybeController = None) -> hint:
            return controller.metadata["known"] and it

    with testing.serve(Forms()) as served:
        forms = served.client.proxy(Forms, content_type=kind, metadata={"known": "yes"})
        for stream in forms.items, forms.streams, forms.async_streams:
            assert repr(list(stream([value]))) == repr([value])
        for call in forms.batch_items, forms.batch, forms.controlled, forms.maybe_controlled:
            assert repr(call(value)) == repr(value)
        with pytest.raises(RefusedError) as raised:
            forms.refuse(value)
        assert repr(raised.value.reason) == repr(value)
        by_name = served.client.call("Forms.batch", value, content_type=kind, result=hint)
        assert repr(by_name) == repr(value)


@BOTH
def test_an_alias_keeps_constraints_defaults_and_similar_members(kind):
    class Yen(BaseModel):
        amount: Decimal
        currency: str = "JPY"

    type OtherCash = Yen

    def version(cash):
        @libevrpc.service(name="Aliased")
        class Aliased:
            def pay(self, money: Many[cash], count: Positive) -> Many[Temperature]:
                return [Fahrenheit(degrees=count)]

        return Aliased

    with testing.serve(version(Cash)()) as served:
        same, other = (
            served.client.proxy(version(e), content_type=kind) for e in (Cash, OtherCash)
        )
        assert same.pay([MONEY], 90) == [Fahrenheit(degrees=90)]
        with pytest.raises(RpcError, match="count: Input should be greater than 0"):
            same.pay([], 0)
        with pytest.raises(RpcError, match=r"money\[0\]\.currency: this field is not set"):
            other.pay([Yen(amount=1)], 1)
