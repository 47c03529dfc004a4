"""`libevrpc breaking` agrees with real calls between two versions, or says that it cannot tell.

In each case, `use(shop)` makes calls and returns what its caller sees. A direction works if that is
the same as with a server of the caller's own version.
"""

from typing import Any, NamedTuple

import pytest

from libevrpc import ContentType, RpcClient, RpcError, testing
from unit_test.support.versions import modules_of

pytestmark = pytest.mark.live

BREAKS, UNKNOWN, SERVERS_FIRST, FINE = (
    "breaks",
    "cannot tell",
    "upgrade servers first",
    "compatible",
)
TO_MODEL = "<< ~ BaseModel>>"
DECORATORS = {"": "@dataclass", TO_MODEL: "<<@dataclass ~ >>"}


class Case(NamedTuple):
    """A change, the verdict with the field that it names, and what happens in both directions."""

    verdict: str
    field: str | None
    old_client: str
    new_client: str
    source: str


def order(base: str, fields: str, read: str, given: str = "", make: str = "Order") -> str:
    """Return a service that is given an `Order`, and answers with what it has `read` in it."""
    return f"""
{DECORATORS.get(base, "")}
class Order({base}):
    {fields}
@service
class Shop:
    def place(self, order: Order) -> str: return repr({read})
def use(shop): return shop.place({make}({given}))
"""


def receipt(base: str, fields: str, made: str, read: str) -> str:
    """Return a service that returns a `Receipt`, and a caller that reads it."""
    return f"""
{DECORATORS.get(base, "")}
class Receipt({base}):
    {fields}
@service
class Shop:
    def place(self) -> Receipt: return Receipt({made})
def use(shop): return shop.place().{read}
"""


def method(signature: str, result: str, arguments: str = "", before: str = "") -> str:
    return f"""{before}
@service
class Shop:
    def place{signature}: return {result}
def use(shop): return shop.place({arguments})
"""


def failing(classes: str, errors: str, raised: str, seen: str) -> str:
    return f"""{classes}
@service(errors={errors})
class Shop:
    def place(self) -> None: raise {raised}
def use(shop):
    try: shop.place()
    except Refused as error: return {seen}
"""


COLOUR = (
    "class Colour(enum.Enum):\n    RED = 'red'\n    OTHER = 'other'\n    << ~ BLUE = 'blue'>>\n"
)
MISSING = "    @classmethod\n    def _missing_(cls, value): return cls.OTHER\n"
RENAME = "<<dry_run ~ simulate>>"
COMPUTED = """<<total: int = 0 ~ amount: int
    @pydantic.computed_field
    def total(self) -> int: return self.amount>>"""
FILES = "@dataclass\nclass Upload: data: bytes\n@dataclass\nclass Link: url: str"
CASES = {
    "add a field with a default to a request": Case(
        *(SERVERS_FIRST, "Order.gift", "works", "differs"),
        order(
            "", "count: int<< ~ ; gift: bool = False>>", "<<False ~ order.gift>>", "1<< ~ , True>>"
        ),
    ),
    "add a field with a default to a result": Case(
        *(FINE, None, "works", "works"),
        receipt("BaseModel", "total: int<< ~ ; tax: int = 0>>", "total=3", "total"),
    ),
    "remove a field with a default that is not used": Case(
        *(UNKNOWN, "Order.gift", "works", "works"),
        order("", "count: int<<; gift: bool = False ~ >>", "order.count", "1"),
    ),
    "remove a field with a default that is used": Case(
        *(UNKNOWN, "Receipt.tax", "differs", "works"),
        receipt("", "total: int<<; tax: int = 0 ~ >>", "3<<, 1 ~ >>", "<<tax ~ total>>"),
    ),
    "change the default of a dataclass": Case(
        *(FINE, "Order.count", "works", "works"),
        order("", "count: int = <<1 ~ 2>>", "order.count"),
    ),
    "change the default of a Struct": Case(
        *(FINE, "Order.count", "works", "works"),
        order("Struct", "count: int = <<1 ~ 2>>", "order.count"),
    ),
    "change the default of a Struct that omits it": Case(
        *(BREAKS, "Order.count", "differs", "differs"),
        order("Struct, omit_defaults=True", "count: int = <<1 ~ 2>>", "order.count"),
    ),
    "change the default of a model": Case(
        *(BREAKS, "Order.count", "fails", "fails"),
        order("BaseModel", "count: int = <<1 ~ 2>>", "order.count"),
    ),
    "change the default of a model's excluded field": Case(
        *(BREAKS, "Order.count", "differs", "differs"),
        order("BaseModel", "count: int = Field(<<1 ~ 2>>, exclude=True)", "order.count"),
    ),
    "replace a factory that the server repeats with a default": Case(
        *(UNKNOWN, "Order.count", "fails", "fails"),
        order("BaseModel", "count: int = <<Field(default_factory=int) ~ 2>>", "order.count"),
    ),
    "replace a factory that the server repeats with another": Case(
        *(UNKNOWN, "Order.count", "fails", "works"),
        order(
            "BaseModel", "count: int = Field(default_factory=<<int ~ lambda: 2>>)", "order.count"
        ),
    ),
    "change a factory whose values are sent": Case(
        *(FINE, None, "works", "works"),
        order("BaseModel", "count: int = Field(default_factory=lambda: <<1 ~ 2>>)", "order.count"),
    ),
    "add a field with a default to a model": Case(
        *(SERVERS_FIRST, "Order.gift", "works", "differs"),
        order(
            "BaseModel",
            "count: int = 1<< ~ ; gift: bool = False>>",
            "order.model_dump(exclude_unset=True)",
            "<< ~ gift=True>>",
        ),
    ),
    "take a field out of the constructor": Case(
        *(UNKNOWN, "Order.count", "differs", "works"),
        order("", "count: int = field(default=0<< ~ , init=False>>)", "order.count", "<<1 ~ >>"),
    ),
    "change the default of a model that is passed as a dict": Case(
        *(BREAKS, "Order.count", "fails", "fails"),
        order("BaseModel", "count: int = <<1 ~ 2>>", "order.count", make="dict"),
    ),
    "give a field of a dataclass a default": Case(
        *(FINE, None, "works", "works"),
        order("", "count: int<< ~  = 2>>", "order.count", "<<1 ~ >>"),
    ),
    "give a field of a model a default": Case(
        *(SERVERS_FIRST, "Order.count", "works", "fails"),
        order("BaseModel", "count: int<< ~  = 2>>", "order.count", "<<count=1 ~ >>", "dict"),
    ),
    "rename a field with a default": Case(
        *(BREAKS, "Order.dry_run", "differs", "differs"),
        order("", f"{RENAME}: bool = False", f"order.{RENAME}", "True"),
    ),
    "rename a field of a model with an alias": Case(
        *(FINE, None, "works", "works"),
        order(
            "BaseModel",
            f"{RENAME}: bool = Field(False<< ~ , alias='dry_run'>>)",
            f"order.{RENAME}",
            "dry_run=True",
        ),
    ),
    "rename a field of a Struct with an alias": Case(
        *(FINE, None, "works", "works"),
        order(
            "Struct",
            f"{RENAME}: bool<< ~  = msgspec.field(name='dry_run')>>",
            f"order.{RENAME}",
            "True",
        ),
    ),
    "keep an old name as a computed field": Case(
        *(SERVERS_FIRST, "Receipt.amount", "works", "fails"),
        receipt(
            "BaseModel",
            COMPUTED,
            "<<total ~ amount>>=3",
            "<<total ~ amount>>",
        ),
    ),
    "keep an old name as a computed field of a model that forbids others": Case(
        *(BREAKS, "Receipt.total", "differs", "fails"),
        receipt(
            "BaseModel<< ~ , extra='forbid'>>",
            COMPUTED,
            "<<total ~ amount>>=3",
            "<<total ~ amount>>",
        ),
    ),
    "add a parameter": Case(
        *(SERVERS_FIRST, "count", "works", "fails"),
        method("(self<< ~ , count: int = 1>>) -> int", "1", "<< ~ 1>>"),
    ),
    "remove a parameter": Case(
        *(BREAKS, "count", "fails", "works"),
        method("(self<<, count: int = 1 ~ >>) -> int", "1", "<<1 ~ >>"),
    ),
    "rename a parameter": Case(
        *(BREAKS, "dry_run", "fails", "fails"),
        method(f"(self, {RENAME}: bool = False) -> int", "1", "False"),
    ),
    "change the default of a parameter": Case(
        *(BREAKS, "count", "differs", "differs"),
        method("(self, count: int = <<1 ~ 2>>) -> int", "count"),
    ),
    "reorder parameters": Case(
        *(FINE, "a", "works", "works"),
        method("(self, <<a: int, b: int ~ b: int, a: int>>) -> int", "a - b", "<<3, 1 ~ 1, 3>>"),
    ),
    "str to UUID": Case(
        *(UNKNOWN, "key", "works", "works"),
        method("(self, key: <<str ~ UUID>>) -> str", "str(key)", "<<str ~ >>(UUID(int=1))"),
    ),
    "str to datetime, with another text": Case(
        *(UNKNOWN, "at", "fails", "works"),
        method(
            "(self, at: <<str ~ datetime>>) -> None", "None", "<<'noon' ~ datetime(2030, 1, 2)>>"
        ),
    ),
    "add a constraint": Case(
        *(UNKNOWN, "count", "works", "works"),
        method("(self, count: <<int ~ Annotated[int, Meta(gt=0)]>>) -> int", "count", "1"),
    ),
    "int to float in a request": Case(
        *(SERVERS_FIRST, "Order.total", "works", "fails"),
        order("", "total: <<int ~ float>>", "float(order.total)", "<<1 ~ 1.5>>"),
    ),
    "int to float in a result": Case(
        *(BREAKS, "Receipt.total", "fails", "works"),
        receipt("", "total: <<int ~ float>>", "<<1 ~ 1.0>>", "total"),
    ),
    "int to float in a model's result": Case(
        *(BREAKS, "Receipt.total", "fails", "works"),
        receipt("BaseModel", "total: <<int ~ float>>", "total=<<1 ~ 1.5>>", "total > 0"),
    ),
    "a result in place of None": Case(
        *(BREAKS, "result", "fails", "fails"),
        method("(self) -> <<None ~ int>>", "<<None ~ 1>>"),
    ),
    "add an enum member to a request": Case(
        *(SERVERS_FIRST, "colour", "works", "fails"),
        method("(self, colour: Colour) -> None", "None", "Colour.<<RED ~ BLUE>>", COLOUR),
    ),
    "add an enum member to a result": Case(
        *(BREAKS, "result", "fails", "works"),
        method(
            "(self, new: bool) -> Colour",
            "Colour('<<red ~ blue>>' if new else 'red')",
            "<<True ~ False>>",
            COLOUR,
        ),
    ),
    "add an enum member with _missing_": Case(
        *(FINE, "result", "works", "works"),
        method(
            "(self, new: bool) -> Colour",
            "Colour('blue' if new else 'red')",
            "<<True ~ False>>",
            COLOUR + MISSING,
        ),
    ),
    "add an enum member with _missing_ to a model": Case(
        *(FINE, "Receipt.colour", "works", "works"),
        COLOUR
        + MISSING
        + receipt("BaseModel", "colour: Colour", "colour='blue'", "colour.name > 'A'"),
    ),
    "a class with bytes to an untagged union": Case(
        *(UNKNOWN, "file", "works", "works"),
        method(
            "(self, file: Upload<< ~  | Link>>) -> bytes", "file.data", "Upload(b'abcd')", FILES
        ),
    ),
    "a class with bytes to an untagged union in a result": Case(
        *(UNKNOWN, "result", "works", "works"),
        method("(self) -> Upload<< ~  | Link>>", "Upload(b'abcd')", "", FILES),
    ),
    "a dataclass with bytes to a model": Case(
        *(BREAKS, "Order.data", "differs fails", "differs fails"),
        order(TO_MODEL, "data: bytes", "order.data", "data=b'abcd'"),
    ),
    "a dataclass with integer keys to a model": Case(
        *(BREAKS, "Receipt.counts", "fails works", "works"),
        receipt(TO_MODEL, "counts: dict[int, int]", "counts={1: 2}", "counts"),
    ),
    "a dataclass with a timedelta to a model": Case(
        *(BREAKS, "Receipt.term", "fails", "works"),
        receipt(TO_MODEL, "term: timedelta", "term=timedelta(400)", "term"),
    ),
    "a model to a union with tags, which a dict may lack": Case(
        *(UNKNOWN, "pet", "fails", "works"),
        method(
            "(self, pet: <<Cat ~ Annotated[Cat | Dog, Field(discriminator='kind')]>>) -> None",
            "None",
            "<<{} ~ Cat()>>",
            "class Cat(BaseModel): kind: Literal['cat'] = 'cat'\n"
            "class Dog(BaseModel): kind: Literal['dog'] = 'dog'",
        ),
    ),
    "add a field with a default to an exception": Case(
        *(FINE, None, "works", "works"),
        failing(
            "@dataclass\nclass Refused(Exception): item: str<< ~ ; left: int = 0>>",
            "[Refused]",
            "Refused('a')",
            "error.<<item ~ left>>",
        ),
    ),
    "add a required field to an exception": Case(
        *(SERVERS_FIRST, "Refused.left", "works", "differs"),
        failing(
            "@dataclass\nclass Refused(Exception): item: str<< ~ ; left: int>>",
            "[Refused]",
            "Refused('a'<< ~ , 2>>)",
            "hasattr(error, '<<item ~ left>>')",
        ),
    ),
    "declare a subclass of an exception": Case(
        *(FINE, "Sold", "works", "works"),
        failing(
            "class Refused(Exception): ...\nclass Sold(Refused): ...",
            "[Refused<< ~ , Sold>>]",
            "Sold()",
            "1",
        ),
    ),
    "change the status of an exception": Case(
        *(BREAKS, "Refused", "differs", "differs"),
        failing(
            "class Refused(Exception): ...",
            "{Refused: StatusCode.<<ABORTED ~ NOT_FOUND>>}",
            "Refused()",
            "error.__cause__.code",
        ),
    ),
    "add a method": Case(
        *(SERVERS_FIRST, "", "works", "fails"),
        """
        @service
        class Shop:
            def place(self) -> None: return None
            << ~ def cancel(self) -> None: return None>>
        def use(shop): return shop.<<place ~ cancel>>()
        """,
    ),
    "make a method batched": Case(
        *(BREAKS, "text", "fails", "fails"),
        """
        @service
        class Shop:
            << ~ @libevrpc.batched()>>
            def place(self, <<text: str) -> str ~ texts: list[str]) -> list[str]>>:
                return <<text ~ texts>>
        def use(shop): return shop.place('a')
        """,
    ),
    "make a method batched, and keep the name of its parameter": Case(
        *(FINE, None, "works", "works"),
        """
        @service
        class Shop:
            << ~ @libevrpc.batched()>>
            def place(self, text: <<str) -> str ~ list[str]) -> list[str]>>: return text
        def use(shop): return shop.place('a')
        """,
    ),
}


def seen_by(module: dict[str, Any], proxy: Any) -> Any:
    try:
        return module["use"](proxy)
    except RpcError:
        return RpcError


def outcome_of(module: dict[str, Any], own: testing.Served, other: testing.Served) -> str:
    """Return what a client of one version meets at the other, over PRPC and over gRPC with JSON."""
    expected = seen_by(module, own.client.proxy(module["Shop"]))
    assert expected is not RpcError
    with RpcClient(other.address, wire="grpc") as grpc:
        proxies = (
            other.client.proxy(module["Shop"]),
            grpc.proxy(module["Shop"], content_type=ContentType.JSON),
        )
        seen = [seen_by(module, each) for each in proxies]
    words = {"works" if e == expected else "fails" if e is RpcError else "differs" for e in seen}
    return " ".join(sorted(words))


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_the_verdict_fits_the_calls(run: Any, case: Case) -> None:
    old, new = modules_of(case.source)
    with testing.serve(old["Shop"]()) as before, testing.serve(new["Shop"]()) as after:
        outcomes = outcome_of(old, before, after), outcome_of(new, after, before)
        answer = run("breaking", after.address, "--against", before.address, "--json")
    assert outcomes == (case.old_client, case.new_client)
    first = next(iter(answer.json["findings"]), {})
    assert (answer.json["verdict"], first.get("field")) == (case.verdict, case.field)
    assert answer.status == (case.verdict in (BREAKS, UNKNOWN)) == bool(first.get("remedy"))
    allowed = {BREAKS, UNKNOWN}
    if outcomes[0] == "works":
        allowed = {UNKNOWN, FINE if outcomes[1] == "works" else SERVERS_FIRST}
    assert case.verdict in allowed


def test_the_remedy_for_a_changed_default_of_a_model_works(run: Any) -> None:
    old, new = modules_of(order("BaseModel", "count: int = <<1 ~ 2>>", "order.count", "count=1"))
    with testing.serve(old["Shop"]()) as before, testing.serve(new["Shop"]()) as after:
        assert outcome_of(old, before, after) == outcome_of(new, after, before) == "works"
        answer = run("breaking", after.address, "--against", before.address)
    assert "first let all clients set the field" in answer.out


def test_an_old_client_that_writes_an_object_back_resets_a_new_field(run: Any) -> None:
    old, new = modules_of("""
        @dataclass
        class Item: name: str<< ~ ; count: int = 0>>
        @service
        class Shop:
            def get(self) -> Item: return Item('bolt'<< ~ , 5>>)
            def put(self, item: Item) -> int: return <<5 ~ item.count>>
    """)
    with testing.serve(old["Shop"]()) as before, testing.serve(new["Shop"]()) as after:
        shop = after.client.proxy(old["Shop"])
        assert shop.put(shop.get()) == 0
        answer = run("breaking", after.address, "--against", before.address)
    assert answer.status == 0
    assert "note: Shop.put, Item.count: an old client that sends back" in answer.out
