"""Types for typed services, and seeded values of them."""

import dataclasses
import enum
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, NewType, NotRequired, TypedDict
from uuid import UUID, uuid4

import msgspec
import numpy as np
import pydantic
from numpy.typing import NDArray

import libevrpc


class Colour(enum.Enum):
    """A colour."""

    RED = "red"
    BLUE = "blue"


class Rights(enum.Flag):
    READ, WRITE = 1, 2


@dataclass(frozen=True)
class Line:
    """So many of an item."""

    item: str
    count: Annotated[int, msgspec.Meta(ge=0)] = 1


@dataclass
class Tree:
    colour: Colour
    due: datetime | None = None
    children: list[Tree] = field(default_factory=list)


class Address(TypedDict):
    street: str
    since: NotRequired[date]


class Point(NamedTuple):
    x: float
    y: float


class Cat(msgspec.Struct, tag=True):
    lives: int


class Dog(msgspec.Struct, tag=True, rename="camel"):
    good_boy: bool = True


class Part(pydantic.BaseModel):
    weight: int = pydantic.Field(ge=0)


class Model(pydantic.BaseModel, strict=True, ser_json_bytes="base64", val_json_bytes="base64"):
    """A model of Pydantic."""

    made_at: datetime = pydantic.Field(alias="madeAt")
    parts: list[Part]
    raw: bytes = b""


@dataclass
class Folder:
    entries: list[Folder | File]
    kind: Literal["folder"] = "folder"


@dataclass
class File:
    path: Path
    größe: int
    kind: Literal["file", "link"] = "file"


@dataclass
class Upload:
    data: bytes
    kept_for: timedelta = timedelta(0)


@dataclass
class Link:
    url: str


@dataclass(frozen=True)
class Money:
    cents: int


libevrpc.register_type(
    Money,
    sent_as=Decimal,
    encode=lambda it: Decimal(it.cents) / 100,
    decode=lambda it: Money(int(it * 100)),
)


class Card(pydantic.BaseModel):
    kind: Literal["card"] = "card"
    token: UUID = pydantic.Field(default_factory=uuid4)

    @pydantic.computed_field
    def version(self) -> int:
        return self.token.version


class Cash(pydantic.BaseModel, extra="forbid"):
    kind: Literal["cash"] = "cash"


@pydantic.dataclasses.dataclass
class Host:
    port: pydantic.PositiveInt = 80
    address: IPv4Address | None = None


UserId = NewType("UserId", int)


def text(rng):
    return "".join(rng.choices('a*"\\\0\x7f é語😀', k=rng.randrange(6)))


def number(rng):
    return rng.choice([rng.randrange(-(2**63), 2**64), rng.randrange(-200, 200)])


def real(rng):
    value = struct.unpack("d", rng.randbytes(8))[0]
    return value if np.isfinite(value) else -0.0


def moment(rng):
    zone = rng.choice([None, timezone(timedelta(minutes=rng.randrange(-1439, 1440)))])
    return (datetime.min + (datetime.max - datetime.min) * rng.random()).replace(tzinfo=zone)


def some(make):
    return lambda rng: [make(rng) for _ in range(rng.randrange(4))]


def line(rng):
    return Line(text(rng), rng.randrange(9))


def tree(rng):
    children = [tree(rng) for _ in range(rng.choice([0, 0, 0, 2]))]
    return Tree(rng.choice([*Colour]), rng.choice([None, moment(rng)]), children)


def model(rng):
    parts = [Part(weight=rng.randrange(9)) for _ in range(rng.randrange(3))]
    return Model(madeAt=moment(rng), parts=parts, raw=rng.randbytes(5))


def file(rng):
    return File(Path(text(rng)), number(rng), rng.choice(["file", "link"]))


def uploads(rng):
    """Return binary data, text that looks like base64, and no data."""
    return [Upload(b"\xff" + rng.randbytes(3), timedelta(400)), Upload(b"abcd"), Upload(b"")]


def array(rng, dtypes="? u1 >i2 i8 f2 f4 >f8 c16 M8[ms] m8[s] S3 U2"):
    shape = [rng.randrange(4) for _ in range(rng.randrange(4))]
    made = np.array([rng.randrange(99) for _ in range(int(np.prod(shape)))], "i8")
    made = made.astype(rng.choice(dtypes.split())).reshape(shape)
    return rng.choice([made, made.T, made[::-2] if shape else made])


TYPES = {
    "none": (None, lambda rng: None),
    "bool": (bool, lambda rng: rng.random() < 0.5),
    "int": (int, number),
    "float": (float, real),
    "str": (str, text),
    "bytes": (bytes, lambda rng: rng.randbytes(rng.randrange(40))),
    "new_type": (UserId, number),
    "dataclass": (Line, line),
    "recursive": (Tree, tree),
    "typed_dict": (Address, lambda rng: {"street": text(rng), "since": moment(rng).date()}),
    "named_tuple": (Point, lambda rng: Point(real(rng), real(rng))),
    "enum": (Colour, lambda rng: rng.choice([*Colour])),
    "flag": (Rights, lambda rng: Rights(rng.randrange(4))),
    "literal": (Literal["a", 2, None], lambda rng: rng.choice(["a", 2, None])),
    "union": (
        int | datetime | Line | list[str] | None,
        lambda rng: rng.choice([number, moment, line, some(text), lambda _: None])(rng),
    ),
    "tagged": (Cat | Dog, lambda rng: rng.choice([Cat(number(rng)), Dog(False)])),
    "tuple": (tuple[int, Line, bytes], lambda rng: (number(rng), line(rng), rng.randbytes(3))),
    "long_tuple": (tuple[str, ...], lambda rng: tuple(some(text)(rng))),
    "set": (set[Line], lambda rng: set(some(line)(rng))),
    "frozenset": (frozenset[int], lambda rng: frozenset(some(number)(rng))),
    "sequence": (Sequence[datetime], some(moment)),
    "dict": (dict[int, bytes], lambda rng: dict.fromkeys(some(number)(rng), b"\xff")),
    "mapping": (Mapping[str, Line], lambda rng: {"**": line(rng)}),
    "dated": (dict[datetime, Colour], lambda rng: {moment(rng): Colour.RED}),
    "datetime": (datetime, moment),
    "date": (date, lambda rng: moment(rng).date()),
    "time": (time, lambda rng: moment(rng).timetz()),
    "timedelta": (timedelta, lambda rng: timedelta.max * (rng.random() - 0.5)),
    "decimal": (
        Decimal,
        lambda rng: Decimal(f"{number(rng)}{number(rng) % 99}E{rng.randrange(-40, 9)}"),
    ),
    "uuid": (UUID, lambda rng: UUID(int=rng.getrandbits(128))),
    "any": (Any, lambda rng: {text(rng): [number(rng), real(rng), None]}),
    "model": (Model, model),
    "models": (list[Model | None], lambda rng: [model(rng), None]),
    "paths": (dict[Path, Path | int], lambda rng: {Path("a"): Path(text(rng)), Path(): 1}),
    "entry": (Folder | File, lambda rng: rng.choice([file(rng), Folder([Folder([]), file(rng)])])),
    "registered": (list[Money | None], lambda rng: [Money(rng.randrange(9999)), None]),
    "payment": (
        Annotated[Card | Cash, pydantic.Field(discriminator="kind")],
        lambda rng: rng.choice([Card, Cash])(),
    ),
    "either": (Part | str | list[Cash], lambda rng: rng.choice([Part(weight=1), "a", [Cash()]])),
    "source": (list[Upload | Link | Part], lambda rng: [*uploads(rng), Link("a"), Part(weight=1)]),
    "host": (Host, lambda rng: Host(address=IPv4Address(f"127.0.0.{rng.randrange(256)}"))),
    "constrained": (Annotated[int, pydantic.Field(gt=0)], lambda rng: rng.randrange(1, 9)),
    "array": (np.ndarray, array),
    "floats": (dict[str, NDArray[np.float32]], lambda rng: {"a": array(rng, "f4")}),
}
"""A hint, and what makes a value of it from a `random.Random`, by the name of its method."""


def exactly(value):
    """Return what is equal only for values of the same types, offsets and digits."""
    kind = type(value)
    if isinstance(value, np.ndarray):
        return kind, value.dtype, value.shape, value.tobytes()
    if dataclasses.is_dataclass(value) or isinstance(value, pydantic.BaseModel):
        return kind, exactly(dict(sorted(vars(value).items())))
    if isinstance(value, dict | list | tuple):
        return kind, [*map(exactly, value.items() if isinstance(value, dict) else value)]
    if isinstance(value, datetime | time):
        return kind, value.isoformat()
    return kind, value if isinstance(value, set | frozenset) else repr(value)


def echo_service(hints, name="Echoes", seen=None):
    """Return a service with a method for each hint; it adds its argument to `seen`."""

    def method(hint):
        def echo(self, value):
            if seen is not None:
                seen.append(value)
            return value

        echo.__annotations__ = {"value": hint, "return": hint}
        return echo

    return libevrpc.service(type(name, (), {key: method(each) for key, each in hints.items()}))
