"""`/openapi.json`."""

import json
import math
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, make_dataclass
from datetime import date, datetime, time, timedelta
from typing import Annotated, Literal, NamedTuple, TypedDict

import jsonschema
import msgspec
import numpy as np
import pydantic
import pytest
from openapi_spec_validator import validate

import libevrpc
from libevrpc import StatusCode, testing
from libevrpc.encoding.typed.client_generators import keep_fields_optional, schemas_within
from libevrpc.encoding.typed.codec import JSON, Codec, encode
from unit_test.support.pages import get
from unit_test.support.typed import TYPES, Line, Part, echo_service

pytestmark = pytest.mark.live
OtherLine = make_dataclass("Line", [("width", int)])


class Endless(pydantic.BaseModel):
    limits: list[float] = pydantic.Field([math.inf])
    limit: float = pydantic.Field(le=math.inf)
    hook: Callable | None = pydantic.Field(None, exclude=True)


@dataclass(frozen=True)
class Odd:
    limit: float = math.inf
    anything: object = None
    part: Part | None = None
    endless: Endless | None = None
    array: np.ndarray = field(default_factory=lambda: np.zeros(1))


@dataclass
class Marked:
    marker: object = object()


@dataclass
class GoneError(Exception):
    """The item is sold out."""

    line: Line


@libevrpc.service(name="läden.Bestellungen", errors={GoneError: StatusCode.NOT_FOUND})
class Orders:
    """Takes orders."""

    def place(self, lines: list[Line], other: OtherLine, odd: Odd | None = None) -> None:
        """Place an order.

        All lines or none.
        """

    def größe(self, one: int) -> int: ...

    def grüße(self, two: str) -> int: ...

    def marked(self) -> Marked: ...

    def follow(self) -> Iterator[Line]: ...


class Plain:
    def hidden(self):
        """Not for callers."""


def document_of(*services, headers=None, **settings):
    with testing.serve(*services, **settings) as served:
        status, text = get(served.address, "/openapi.json", **headers or {})
    assert status == 200
    validate(document := json.loads(text, parse_constant=pytest.fail))
    return document


def schema_in(document, body):
    return body["content"]["application/json"]["schema"] | {"components": document["components"]}


@pytest.mark.slow
def test_the_schemas_accept_what_is_sent():
    document = document_of(echo_service({key: hint for key, (hint, _) in TYPES.items()})())
    rng = random.Random(28)
    for name, (hint, make) in TYPES.items():
        operation = document["paths"][f"/Echoes/{name}"]["post"]
        value = json.loads(encode(make(rng), JSON))
        result = json.loads(Codec(hint, errno=2002).encode_checked(make(rng), JSON))
        jsonschema.validate(result, schema_in(document, operation["responses"]["200"]))
        request = schema_in(document, operation["requestBody"])
        jsonschema.validate({"value": value}, request)
        if name != "any":
            with pytest.raises(jsonschema.ValidationError):
                jsonschema.validate({"value": [[[0.5]]]}, request)


@pytest.mark.slow
def test_it_has_no_form_that_the_generators_of_clients_misread():
    hints = {key: hint for key, (hint, _) in TYPES.items()} | {"bare": list, "other": OtherLine}
    schemas = document_of(echo_service(hints)())["components"]["schemas"]
    for each in schemas_within([schemas[name] for name in schemas if name != "libevrpc.Error"]):
        assert each.get("items") is not False
        assert each.get("type") != "array" or each.keys() & {"items", "prefixItems"}
        assert "enum" not in each or "type" in each
        assert "discriminator" not in each or "oneOf" in each
    assert "type" not in schemas["Echoes.none"]["properties"]["value"]
    assert len({each.get("title") for each in schemas.values()}) == len(schemas)
    assert "version" in schemas["pydantic.Card-Output"]["required"]
    assert "version" not in schemas["pydantic.Card"]["properties"]


@pytest.mark.slow
def test_it_has_docstrings_fields_and_exceptions():
    document = document_of(Orders(), Plain(), monitor_pages=False)
    paths = {path.rpartition("/")[2]: each["post"] for path, each in document["paths"].items()}
    assert list(paths) == ["place", "gr%C3%B6%C3%9Fe", "gr%C3%BC%C3%9Fe", "marked", "follow"]
    events = paths.pop("follow")["responses"]["200"]["content"]["text/event-stream"]
    assert events["x-data-schema"]["$ref"].endswith("Line")
    place, *alike, _ = paths.values()
    assert (place["summary"], document["tags"][0]["description"]) == (
        "Place an order.",
        "Takes orders.",
    )
    assert "All lines or none." in place["description"]
    assert "The item is sold out." in place["responses"]["404"]["description"]
    assert "So many of an item." in json.dumps(document)
    for operation, body in zip(
        (place, *alike),
        ({"lines": [{"item": ""}], "other": {"width": 1}}, {"one": 1}, {"two": ""}),
        strict=True,
    ):
        jsonschema.validate(body, schema_in(document, operation["requestBody"]))


@dataclass
class Wrapping:
    note: str | None = None
    count: int = 3


class Parcel(msgspec.Struct):
    wrapping: Wrapping
    note: str | None = None
    count: Annotated[int, msgspec.Meta(description="How many.")] = 3
    default: str = "ä"


class Cat(pydantic.BaseModel):
    kind: Literal["cat", "kitten"] = "cat"
    note: str | None = None
    count: int = 3
    friend: Cat | None = None


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"
    version: Literal[2] = 2


class Home(pydantic.BaseModel):
    pet: Cat | Dog = pydantic.Field(discriminator="kind")


@dataclass
class Bill:
    note: str | None = None
    count: int = 3


def test_a_field_that_callers_may_omit_has_no_default():
    """With that keyword, openapi-typescript would make it required."""

    @libevrpc.service
    class Post:
        def send(
            self, parcel: Parcel, home: Home, note: str | None = None, count: int = 3
        ) -> Bill: ...

    schemas = document_of(Post())["components"]["schemas"]
    defaults = {
        (name.removeprefix("pydantic."), key): each["default"]
        for name, schema in schemas.items()
        for key, each in schema.get("properties", {}).items()
        if "default" in each
    }
    tags = {("Cat", "kind"): "cat", ("Dog", "kind"): "dog", ("Dog", "version"): 2}
    assert defaults == {**tags, ("Bill", "count"): 3}
    parcel = schemas["Parcel"]
    assert parcel["required"] == ["wrapping"]
    assert parcel["properties"]["count"]["description"] == "How many.\n\nDefault: `3`"
    assert parcel["properties"]["default"]["description"] == 'Default: `"ä"`'


def test_a_choice_in_a_request_keeps_its_default_only_if_it_has_one_value():
    fields = {
        "fixed": {"const": "a", "default": "a"},
        "single": {"enum": ["a"], "default": "a"},
        "choice": {"enum": ["a", "b"], "default": "a"},
    }
    keep_fields_optional([{"properties": fields}], {})
    assert [name for name, each in fields.items() if "default" in each] == ["fixed", "single"]
    assert fields["choice"] == {"enum": ["a", "b"], "description": 'Default: `"a"`'}


class Shift(NamedTuple):
    name: str
    start: time


class Stamp(msgspec.Struct, tag=True, array_like=True):
    at: datetime
    name: str


class Log(TypedDict):
    last: dict[str, datetime]


@dataclass
class Visit:
    name: str
    at: datetime | None
    day: date
    length: timedelta
    local: Annotated[datetime, msgspec.Meta(tz=False)]
    shifts: list[Shift]
    stamp: Stamp
    log: Log
    span: tuple[str, datetime]
    mixed: list[str] | dict[str, datetime]
    before: Visit | None = None


def test_times_outside_models_have_their_formats():
    @libevrpc.service
    class Diary:
        def add(self, visit: Visit, until: datetime, names: list[str] | time) -> set[datetime]: ...

        def echo(self, at: datetime, hour: time, day: date, length: timedelta) -> None: ...

    def formats(schema):
        found = schemas_within([schema])
        return [each.get("format") for each in found if each.get("type") == "string"]

    document = document_of(Diary())
    schemas = document["components"]["schemas"]
    fields = schemas["Visit"]["properties"] | schemas["Diary.add"]["properties"]
    assert {key: formats(each) for key, each in fields.items() if formats(each)} == {
        "name": [None],
        "at": ["date-time"],
        "day": ["date"],
        "length": ["duration"],
        "local": [None],
        "span": [None, "date-time"],
        "mixed": [None, "date-time"],
        "until": ["date-time"],
        "names": ["time", None],
    }
    assert formats(schemas["Shift"]) == [None, "time"]
    assert formats(schemas["Stamp"]) == [None, "date-time", None]
    assert formats(schemas["Log"]) == ["date-time"]
    result = document["paths"]["/Diary/add"]["post"]["responses"]["200"]
    assert formats(schema_in(document, result)) == ["date-time"]
    sent = {"at": "2031-02-03t04:05:06.7z", "hour": "04:05:06+02:00", "day": "2031-02-03"}
    with testing.serve(Diary()) as served:
        for length, status in (("P1DT2H3M4S", 200), ("P1M", 400)):
            body = json.dumps(sent | {"length": length})
            assert get(served.address, "/Diary/echo", body)[0] == status


def test_it_needs_the_token_and_names_it(tmp_path):
    (path := tmp_path / "token").touch(0o600)
    path.write_text(token := "t" * 32)
    with testing.serve(Plain(), token_file=str(path)) as served:
        assert get(served.address, "/openapi.json")[0] == 401
    headers = {"Authorization": f"Bearer {token}"}
    document = document_of(Plain(), headers=headers, token_file=str(path))
    assert (document["paths"], document["security"]) == ({}, [{"token": []}])
