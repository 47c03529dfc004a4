"""The arguments and results of the calls that workloads.py measures."""

import dataclasses
import enum
import os
from collections.abc import Callable
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID, uuid4

from pydantic import BaseModel, Field, field_validator

LINES = 200


class Line(BaseModel):
    sku: str
    price: float
    count: int = Field(default=1, gt=0)
    tags: list[str] = Field(default_factory=list)


class Order(BaseModel):
    email: str
    lines: list[Line]
    note: str | None = None


class CheckedOrder(Order):
    id: UUID = Field(default_factory=uuid4)

    @field_validator("email")
    @classmethod
    def fold_case(cls, email: str) -> str:
        return email.lower()


@dataclasses.dataclass
class PlainLine:
    sku: str
    price: float
    count: int = 1
    tags: list[str] = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class PlainOrder:
    email: str
    lines: list[PlainLine]
    note: str | None = None


class State(enum.Enum):
    OPEN = "open"


class Record(BaseModel):
    id: UUID
    at: datetime
    price: Decimal
    state: State
    by: str


class Embeddings(BaseModel):
    vectors: list[list[float]]


@dataclasses.dataclass
class Item:
    sku: str
    count: int


class Call(NamedTuple):
    """The annotations of a method, the argument that its client sends, and its handler."""

    argument_type: Any
    result_type: Any
    argument: object
    handler: Callable[[Any], object]


def new_order(order_type: Any, line_type: Any, sets_all: bool = True) -> object:
    """Return an order. Unless it `sets_all`, each line leaves two fields at their defaults."""
    optional = {"count": 2, "tags": ["gift"]} if sets_all else {}
    lines = [line_type(sku=f"sku-{number}", price=9.5, **optional) for number in range(LINES)]
    return order_type(email="ada@example.org", lines=lines, note="ring twice")


def new_records() -> list[dict[str, object]]:
    """Return dicts with the fields of `Record`, as a database driver would."""
    record = Record(
        id=uuid4(), at=datetime.now(UTC), price=Decimal("9.5"), state=State.OPEN, by="ada"
    )
    return [dict(record) for _ in range(LINES)]


def new_embeddings() -> Embeddings:
    """Return four vectors of a model that computes in float32."""
    import numpy as np

    vectors = np.random.default_rng(1).standard_normal((4, 1536), np.float32)
    return Embeddings(vectors=vectors.tolist())


def sending(value: object, annotation: Any = None) -> Call:
    """Return a call with this argument and a short result."""
    return Call(annotation or type(value), int, value, lambda _: LINES)


def fetching(value: object, annotation: Any = None) -> Call:
    """Return a call with a short argument and this result."""
    return Call(int, annotation or type(value), 7, lambda _: value)


def echoing(value: object) -> Call:
    """Return a call whose result is its argument."""
    return Call(type(value), type(value), value, lambda argument: argument)


CALLS: dict[str, Callable[[], Call]] = {
    "model": lambda: sending(new_order(Order, Line)),
    "model-unset": lambda: sending(new_order(Order, Line, sets_all=False)),
    "model-validator": lambda: sending(new_order(CheckedOrder, Line, sets_all=False)),
    "model-dicts": lambda: sending(new_records(), list[Record]),
    "model-floats": lambda: sending(new_embeddings()),
    "model-reply": lambda: fetching(new_order(Order, Line)),
    "model-reply-dicts": lambda: fetching(new_records(), list[Record]),
    "dataclass": lambda: sending(new_order(PlainOrder, PlainLine)),
    "dataclass-reply": lambda: fetching(new_order(PlainOrder, PlainLine)),
    "small-model": lambda: echoing(Line(sku="bolt", price=9.5)),
    "small-dataclass": lambda: echoing(PlainLine("bolt", 9.5)),
    "bytes": lambda: echoing(os.urandom(2**20)),
    "bytes-tls": lambda: echoing(os.urandom(2**20)),
    "idle": lambda: echoing(Item("bolt", 3)),
}
"""By the names of the rows."""
