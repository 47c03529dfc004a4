"""A program's annotations may be strings, and may name what only a type checker has."""

import sys
import types

import pytest

from libevrpc import RpcError, UsageError
from libevrpc.call.contract import contract_of
from libevrpc.server.services.typed_services import offer_of_class

pytestmark = pytest.mark.live

PROGRAM = """
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, ClassVar, NamedTuple, NotRequired, TypedDict
import msgspec, pydantic, libevrpc
from libevrpc import ServerController

if TYPE_CHECKING:
    import libevrpc as only_checked

class Part(pydantic.BaseModel):
    weight: <float>
    tags: <list[str]> = []

class Note(TypedDict):
    text: <str>
    page: <NotRequired[int]>

class Place(NamedTuple):
    row: <int>

class Box(msgspec.Struct):
    place: <Place>

@dataclass
class Order:
    limit: <ClassVar[int]> = 9
    user: <str>
    count: <Annotated[int, msgspec.Meta(gt=0)]>
    parts: <list[Part]> = field(default_factory=list)
    note: <Note | None> = None
    box: <Box | None> = None
    next: <Order | None> = None

class SoldOutError(Exception):
    def __init__(self, part: <Part>):
        self.part = part

@libevrpc.service(errors=[SoldOutError])
class Shop:
    def place(self, order: <Order>, controller: <ServerController>) -> <Order>:
        assert isinstance(controller, ServerController)
        return order

    async def refuse(self, part: <Part>, controller: <only_checked.ServerController>) -> <None>:
        raise SoldOutError(part)

    def weights(self, parts: <Iterator[Part]>) -> <Iterator[float]>:
        return (each.weight for each in parts)

    @libevrpc.batched()
    def double(self, numbers: <list[int]>) -> <list[int]>:
        return [2 * each for each in numbers]

@libevrpc.service(key="order.user")
class Quota:
    def take(self, order: <Order>) -> <str>:
        return order.user

@dataclass
class Query:
    data: <bytes>

class Plain:
    def find(self, query: <Query>, controller: <only_checked.ServerController>) -> <Query>:
        return Query(query.data + b"!")

    def show(self, data: <bytes>, other: <only_checked.Missing>) -> <str>:
        return repr(data)

class Unreadable:
    def get(self, value: <only_checked.Missing>) -> <int>: ...
"""
SPELLINGS = {
    "lazy": ("", ""),
    "quoted": ("", '"'),
    "postponed": ("from __future__ import annotations", ""),
}


def loaded(spelling, monkeypatch):
    head, quote = SPELLINGS[spelling]
    module = types.ModuleType("shop")
    monkeypatch.setitem(sys.modules, "shop", module)
    source = PROGRAM.replace("->", "@@").replace("<", quote).replace(">", quote)
    exec(head + source.replace("@@", "->"), vars(module))
    return module


@pytest.fixture(params=SPELLINGS)
def shop(request, monkeypatch):
    return loaded(request.param, monkeypatch)


def test_a_typed_service_gets_its_types_and_its_controller(shop, rpc_serve):
    client = rpc_serve(shop.Shop(), shop.Quota()).client
    proxy, part = client.proxy(shop.Shop), shop.Part(weight=2)
    order = shop.Order("ada", 1, [part], {"text": "a"}, shop.Box(shop.Place(3)), shop.Order("", 2))
    assert proxy.place(order) == order
    assert type(proxy.place(order).box.place) is shop.Place
    assert (list(proxy.weights(iter([part]))), proxy.double(2)) == ([2.0], 4)
    assert client.proxy(shop.Quota).take(order) == "ada"
    with pytest.raises(RpcError, match=r"order\.count"):
        proxy.place(shop.Order("ada", 0))
    with pytest.raises(shop.SoldOutError) as caught:
        proxy.refuse(part)
    assert caught.value.part == part


def test_a_plain_object_uses_the_annotations_that_can_be_read(shop, rpc_serve):
    client = rpc_serve(shop.Plain()).client
    assert client.call("Plain.find", data=b"a", result=shop.Query) == shop.Query(b"a!")
    assert client.call("Plain.show", "YWJj", 1, content_type=1) == "b'abc'"


def test_a_typed_service_refuses_an_annotation_that_cannot_be_read(shop):
    with pytest.raises(UsageError, match="only_checked"):
        contract_of(shop.libevrpc.service(shop.Unreadable))


def test_the_interface_does_not_depend_on_the_spelling(monkeypatch):
    interfaces = set()
    for spelling in SPELLINGS:
        kind = loaded(spelling, monkeypatch).Shop
        interfaces.add(offer_of_class(kind, contract_of(kind)).interface(reveals=True))
    assert len(interfaces) == 1
