"""Everyday calls work with the oldest supported Pydantic, which `make test-pydantic` installs.

So this file uses only what that release has, and none of the shared models of the tests.
"""

import json
import random
import threading
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import pydantic
import pytest
from pydantic import BaseModel, Field, SecretStr, computed_field, field_validator

import libevrpc
from libevrpc import RpcError, testing
from unit_test.protocols.http.http_peer import JSON, HttpPeer

pytestmark = pytest.mark.live
seen = []


class Line(BaseModel):
    sku: str = Field(alias="SKU")
    count: int = Field(1, gt=0)
    price: Decimal = Decimal(0)
    tags: list[str] = Field(default_factory=list)


class Card(BaseModel):
    kind: Literal["card"] = "card"


class Invoice(BaseModel, extra="forbid"):
    kind: Literal["invoice"] = "invoice"


class Order(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    created: datetime = Field(default_factory=lambda: datetime(2030, 1, 1, tzinfo=UTC))
    email: str
    lines: list[Line] = []
    payment: Annotated[Card | Invoice, Field(discriminator="kind")]
    extra: dict[str, Any] = {}

    @field_validator("email")
    @classmethod
    def lower(cls, text):
        return text.lower()

    @computed_field
    def size(self) -> int:
        return len(self.lines)


class StoredLine(Line):
    cost: int = 7


class Login(BaseModel):
    password: SecretStr
    note: str = Field("", exclude=True)
    lock: Any = Field(None, exclude=True)


class Scaled(BaseModel):
    weights: list[float]
    level: int | None = None

    @field_validator("weights")
    @classmethod
    def scale(cls, weights):
        return [each / sum(weights) for each in weights]

    @field_validator("level")
    @classmethod
    def raise_level(cls, level):
        return level + 1


@dataclass
class Upload:
    data: bytes


@dataclass
class Link:
    url: str


@libevrpc.service
class Shop:
    def order(self, order: Order) -> Order:
        seen.append(order)
        return order

    def log_in(self, login: Login) -> Login:
        seen.append(login)
        return login

    def total(self, scaled: Scaled) -> float:
        return sum(scaled.weights)

    def source(self, source: Upload | Link | Line) -> Upload | Link | Line:
        return source

    def lines(self, size: pydantic.PositiveInt) -> list[Line]:
        return [StoredLine(SKU="a"), {"SKU": "a"}, SimpleNamespace(SKU="a")] * size


@pytest.fixture(scope="module")
def served():
    with testing.serve(Shop()) as made:
        yield made


@pytest.fixture(scope="module", autouse=True)
def no_leak():
    """Replace the search for threads after each test, since the tests share a server."""


@pytest.fixture(params=[1, 1001], ids=["json", "msgpack"])
def shop(served, request):
    return served.client.proxy(Shop, content_type=request.param)


def test_a_model_arrives_with_its_set_fields(shop, served):
    lines = [Line(SKU="a", price="1.50"), Line(SKU="b", count=2)]
    order = Order(email="A", lines=lines, payment=Invoice(), extra={"a": [1.5, None]})
    assert shop.order(order) == order
    assert served.client.call("Shop.order", order)["size"] == 2
    for found in seen.pop(), seen.pop():
        assert found == order
        assert found.model_fields_set == order.model_fields_set | {"id", "created"}  # of factories
        assert [e.model_fields_set for e in found.lines] == [e.model_fields_set for e in lines]


def test_secrets_travel_only_in_arguments_and_excluded_fields_never(shop):
    reply = shop.log_in(Login(password="a", note="b", lock=threading.Lock()))
    assert seen.pop() == Login(password="a")
    assert reply == Login(password="**********")


def test_a_change_is_refused_and_rounding_is_not(shop):
    rng = random.Random(1)
    for _ in range(20):
        assert shop.total(Scaled(weights=[rng.random() for _ in range(8)])) == pytest.approx(1)
    with pytest.raises(RpcError, match=r"scaled\.level: the value would arrive changed"):
        shop.total(Scaled(weights=[1], level=1))


def test_the_members_of_a_union_arrive(shop):
    for source in Upload(b"\xff"), Upload(b"abcd"), Link("a"), Line(SKU="a"):
        assert shop.source(source) == source


def test_results_and_arguments_are_validated(shop):
    assert shop.lines(1) == [Line(SKU="a")] * 3
    with pytest.raises(RpcError, match="size: Input should be greater than 0"):
        shop.lines(0)
    with pytest.raises(RpcError, match=r"order\.lines\[0\]\.count: Input should be greater"):
        shop.order({"email": "", "payment": {"kind": "card"}, "lines": [{"SKU": "", "count": 0}]})


def test_http_has_the_json_of_the_models_and_their_schemas(served):
    peer = HttpPeer(served.address)
    lines = json.loads(peer.ask("/Shop/lines", '{"size": 1}', JSON).body)
    described = json.loads(peer.get("/openapi.json").body)
    peer.close()
    assert lines == [{"SKU": "a", "count": 1, "price": "0", "tags": []}] * 3
    assert "size" in described["components"]["schemas"]["pydantic.Order-Output"]["properties"]
