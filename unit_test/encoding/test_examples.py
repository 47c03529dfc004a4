"""The example request of a method has what is declared, and the method accepts it."""

import enum
import ipaddress
import json
import math
import re
from collections import deque
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Generic, Literal, TypeVar
from uuid import UUID

import msgspec
import numpy as np
import pydantic
import pytest
from msgspec import Meta
from pydantic import BaseModel, ConfigDict, Field, SecretStr, create_model
from typing_extensions import TypeAliasType, TypedDict

import libevrpc
from libevrpc.call.contract import contract_of
from libevrpc.encoding.typed.codec import JSON
from libevrpc.encoding.typed.declared import limits_of
from libevrpc.encoding.typed.examples import example_request
from libevrpc.encoding.typed.pattern_texts import text_matching
from libevrpc.server.services.typed_services import offer_of_class

Text = TypeVar("Text", bound=str)


def offered(hint, *default):
    """Return the example of a parameter, once its method has accepted that."""

    def take(self, value): ...

    take.__annotations__, take.__defaults__ = {"value": hint, "return": None}, default
    kind = libevrpc.service(type("Shop", (), {"take": take}))
    contract = contract_of(kind)
    [method] = offer_of_class(kind, contract).description.methods
    contract.methods["take"].arguments.decode(method.example.encode(), JSON)
    return json.loads(method.example, parse_constant=pytest.fail)["value"]


def in_model(hint, default=...):
    return create_model("Holder", one=(hint, default))


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


class Level(int, enum.Enum):
    HIGH = 7


@dataclass(frozen=True)
class Point:
    x: int = 0


LIMITS = [
    (int, {"gt": 0}),
    (int, {"lt": 0}),
    (int, {"ge": 11, "multiple_of": 5}),
    (int, {"gt": -20, "lt": -10, "multiple_of": 7}),
    (float, {"gt": 0, "lt": 1}),
    (float, {"gt": 0.1, "le": 0.2}),
    (float, {"gt": 0, "multiple_of": 0.25}),
    (str, {"min_length": 3, "max_length": 3}),
    (bytes, {"min_length": 32, "max_length": 32}),
    (list[int], {"max_length": 0}),
    (list[float], {"min_length": 1536}),
    (tuple[str, ...], {"min_length": 2}),
    (set[str], {"min_length": 12}),
    (frozenset[Point], {"min_length": 1}),
    (dict[str, Point], {"min_length": 2}),
    (dict[int, str], {"min_length": 2}),
    (str, {"pattern": r"^[A-Z]{3}-\d+$"}),
    (str, {"pattern": r"^[a-z]+(-[a-z0-9]+)*$", "min_length": 5}),
    (str, {"pattern": r"^(\d+)?$", "min_length": 3}),
    (str, {"pattern": r"^(?:GET|PUT) /[^\s/]+\.\w{2,}$"}),
    (str, {"pattern": r"^[\u4e00-\u9fff]{2}$"}),
    (str, {"pattern": "^ab", "min_length": 4}),
]


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "limits"), LIMITS, ids=str)
def test_it_meets_the_limits_of_each_library(kind, limits):
    offered(Annotated[kind, Meta(**limits)])
    offered(Annotated[kind, Field(**limits)])
    offered(in_model(kind | None, Field(**limits)))


class Sum(BaseModel):
    kind: Literal["sum"]
    left: Sum | Product | Number = Field(discriminator="kind")
    right: Sum | Product | Number


class Product(BaseModel):
    kind: Literal["product"]
    factors: list[Sum | Product | Number] = Field(min_length=2)


class Number(BaseModel):
    kind: Literal["number"]
    folded_from: Sum | None = None


class Page(BaseModel, Generic[Text]):
    cursor: Text


@dataclass
class Renamed:
    first: Annotated[int, Field(alias="First", gt=2)]
    second: int = Field(gt=4)


def nested(depth):
    return in_model(nested(depth - 1)) if depth else int


OTHERS = [
    *(pydantic.AnyUrl, pydantic.HttpUrl, pydantic.FileUrl, pydantic.PostgresDsn, pydantic.RedisDsn),
    Annotated[pydantic.AnyUrl, pydantic.UrlConstraints(allowed_schemes=["s3"])],
    *(pydantic.UUID1, pydantic.UUID4, pydantic.ByteSize, pydantic.NegativeFloat),
    *(
        ipaddress.IPv4Interface,
        ipaddress.IPv4Network,
        ipaddress.IPv6Address,
        pydantic.IPvAnyAddress,
    ),
    *(pydantic.AwareDatetime, pydantic.NaiveDatetime, pydantic.PastDatetime),
    *(pydantic.FutureDatetime, pydantic.PastDate, pydantic.FutureDate),
    Annotated[datetime, Meta(tz=False)],
    Annotated[time, Meta(tz=True)],
    Annotated[int, Field(ge=Level.HIGH)],
    Annotated[float, Field(gt=3, lt=math.inf)],
    Annotated[Decimal, Field(gt=Decimal("0.5"), lt=1, decimal_places=2)],
    Annotated[SecretStr, Field(min_length=8)],
    Annotated[deque[int], Field(min_length=2)],
    Annotated[str, Field(pattern=re.compile(r"^\d$"))],
    Annotated[str, Field(pattern=r"^\p{L}+$")],
    Annotated[str, Meta(pattern=r"^(?=.*[A-Z])(?=.*\d).{8,}$")],
    pydantic.conset(pydantic.conint(gt=0), min_length=3),
    *(Sum, Product, Page, Renamed, nested(9)),
]


@pytest.mark.slow
@pytest.mark.parametrize("hint", OTHERS, ids=str)
def test_it_suits_formats_recursions_and_aliases(hint):
    assert len(json.dumps(offered(hint))) < 2000


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        (tuple[int, float, str, bool, bytes, Path], [0, 0.0, "", False, "", ""]),
        (tuple[date, time, timedelta, Decimal], ["2000-01-01", "00:00:00", "PT0S", "0"]),
        (tuple[Literal["b", "a"], Size, list[int], dict[str, int], list], ["b", "s", [0], {}, []]),
        (Annotated[int, Meta(ge=-5, le=5)], 0),
        (in_model(int, 3), {}),
    ],
    ids=str,
)
def test_it_is_plain_where_nothing_else_is_needed(hint, expected):
    assert json.dumps(offered(hint)) == json.dumps(expected)


@pytest.mark.parametrize(
    ("kind", "limits", "expected"),
    [
        (int, {"gt": 0}, 1),
        (int, {"lt": 0}, -1),
        (int, {"ge": 7}, 7),
        (int, {"gt": 7}, 8),
        (int, {"lt": -7}, -8),
        (int, {"ge": 11, "multiple_of": 5}, 15),
        (int, {"le": -11, "multiple_of": 5}, -15),
        (float, {"gt": 2.25, "lt": 2.75}, 2.5),
        (float, {"gt": 0.6, "multiple_of": 0.25}, 0.75),
        (Decimal, {"gt": 0.1, "lt": 0.2}, "0.15"),
        (str, {"min_length": 3, "max_length": 9}, "aaa"),
        (str, {"min_length": 10_000}, "a" * 10_000),
        (str, {"min_length": 10_001}, ""),
        (bytes, {"min_length": 3}, "YWFh"),
        (list[int], {"min_length": 3}, [0, 0, 0]),
        (list[pydantic.constr(min_length=3333)], {"min_length": 3}, ["a" * 3333] * 3),
        (list[pydantic.constr(min_length=3334)], {"min_length": 3}, [""] * 3),
        (list[pydantic.constr(min_length=10_000)], {}, ["a" * 10_000]),
        (set[pydantic.conint(ge=5)], {"min_length": 4}, [5, 6, 7, 8]),
        (dict[str, bool], {"min_length": 2}, {"": False, "1": False}),
        (pydantic.UUID4, {}, "00000000-0000-4000-8000-000000000000"),
        (UUID, {}, "00000000-0000-0000-0000-000000000000"),
        (datetime, {}, "2000-01-01T00:00:00Z"),
        (pydantic.PostgresDsn, {}, "postgres://example.com/"),
        (pydantic.AnyUrl, {}, "https://example.com/"),
        (np.ndarray, {}, {"dtype": "<f4", "shape": [0], "data": ""}),
        (TypeVar("Either", int, str), {}, 0),
        (int | str, {}, 0),
    ],
    ids=lambda each: str(each)[:30],
)
def test_it_is_the_plainest_value_that_its_limits_allow(kind, limits, expected):
    hints = {"value": Annotated[kind, Field(**limits)]}
    assert example_request(hints, {"value": None}) == {"value": expected}


@pytest.mark.parametrize(
    ("pattern", "length", "expected"),
    [
        ("(GET|PUT) /[0-9]+", 0, "GET /0"),
        ("x*y{2,3}", 0, "yy"),
        ("x*y{2,3}", 7, "xxxxyyy"),
        ("(ab){5}", 0, "ab" * 5),
        ("(ab){6}", 0, ""),
        ("(ab)+", 20, "ab" * 5),
        ("(?=[A-Z])()+.", 0, "Aa"),
    ],
)
def test_a_pattern_gets_its_shortest_match_of_the_least_length(pattern, length, expected):
    assert text_matching(pattern, length, length_max=10) == expected


@dataclass
class Tree:
    left: Tree | None
    rest: list[Tree]
    size: int = 1


@dataclass
class Circle:
    next: Circle


@pytest.mark.parametrize(
    ("hint", "counts"),
    [
        (Tree, {"left": 7, "size": 7}),
        (in_model(Tree), {"left": 3, "size": 3}),
        (in_model(in_model(in_model(Tree))), {"left": 1, "size": 0}),
        (Circle, {"next": 6}),
        (nested(13), {"one": 12}),
    ],
    ids=["tree", "deeper", "deepest", "circle", "chain"],
)
def test_it_has_optional_parts_for_three_levels_and_required_ones_for_more(hint, counts):
    text = json.dumps(example_request({"value": hint}, {"value": None}))
    assert {name: text.count(f'"{name}"') for name in counts} == counts


class Address(BaseModel):
    model_config = ConfigDict(json_schema_extra={"examples": [{"town": "Ulm"}]})
    town: str


class Slip(TypedDict):
    day: Annotated[date, Field(examples=[date(2031, 2, 3)])]


class Box(msgspec.Struct, rename="camel"):
    seal_code: Annotated[bytes, Meta(examples=[b"\xff"])]
    size: Annotated[Size, Meta(extra_json_schema={"examples": ["l"]})] = Size.SMALL


class Order(BaseModel):
    count: int = Field(1, examples=[math.nan, 12], alias="n")
    note: Annotated[str, Field(examples=["fragile"])] | None = None
    price: Decimal = Field(json_schema_extra={"examples": ["9.50"]})
    code: str = Field(json_schema_extra={"example": "X1"})
    to: list[Address]
    other: Point = Field(examples=[Point(5)])
    silent: int = 4


def test_keys_that_json_lacks_do_not_fail_the_start():
    hint = Annotated[dict[tuple[int, int], int], Field(min_length=1)]
    assert example_request({"cells": hint}, {"cells": None}) == {"cells": {}}


def test_it_has_the_declared_examples():
    assert offered(Order) == {
        "n": 12,
        "note": "fragile",
        "price": "9.50",
        "code": "X1",
        "to": [{"town": "Ulm"}],
        "other": {"x": 5},
    }
    assert offered(Slip) == {"day": "2031-02-03"}
    assert offered(Box) == {"sealCode": "/w==", "size": "l"}
    assert offered(Annotated[int, Field(examples=[8])], 3) == 8


def test_a_default_that_would_be_refused_is_not_sent():
    assert offered(Annotated[int, Meta(gt=0)], 5) == 5
    assert offered(Annotated[int, Meta(gt=0)], -1) == 1
    assert offered(Annotated[str, Meta(min_length=1)], "") == "a"


@dataclass
class Login:
    key: str = field(default="sesame", repr=False)


def test_an_example_shows_no_hidden_value():
    assert offered(Annotated[Login, Field(examples=[Login()])]) == {"key": ""}
    assert offered(in_model(SecretStr, Field(examples=[SecretStr("sesame")]))) == {"one": ""}


@pytest.mark.parametrize(
    "hint",
    [
        Annotated[str, Meta(min_length=10**9)],
        Annotated[set[int], Meta(min_length=10**9)],
        Annotated[str, Meta(pattern="((a{999}){999}){999}")],
        pydantic.conlist(
            pydantic.conlist(pydantic.constr(min_length=99), min_length=999), min_length=999
        ),
    ],
    ids=str,
)
def test_huge_limits_give_a_short_example(hint):
    assert len(json.dumps(example_request({"value": hint}, {"value": None}))) < 10_000


def test_an_alias_keeps_its_limits():
    tree = TypeAliasType("Tree", Annotated[list[int], Field(max_length=2)])
    assert list(limits_of(list[tree], {})) == ["items: length ≤ 2"]
    assert offered(tree) == [0]
