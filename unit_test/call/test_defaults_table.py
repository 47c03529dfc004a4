"""The table of a caller's defaults: long and damaged ones, and those of calls by name."""

import dataclasses
import enum
from decimal import Decimal
from typing import Annotated, Any

import pydantic
import pytest
from pydantic import BaseModel, Field, SecretStr, create_model

import libevrpc
from libevrpc import RpcClient, RpcError, testing
from libevrpc.call.contract import contract_of
from libevrpc.call.defaults import TABLE_CHARACTERS_MAX, Defaults
from libevrpc.protocols.engine import head_with_types
from libevrpc.protocols.events import Head
from unit_test.support.codecs import BOTH, crossed, one

pytestmark = pytest.mark.live
WIRES = pytest.mark.parametrize("wire", ["prpc", "grpc"])
DAMAGED = "INVALID_ARGUMENT.*the table of the caller's defaults is damaged"


def differing(path):
    return pytest.raises(RpcError, match=rf"\): {path}: this field is not set.*; set the field")


def service_for(hint, name="Tables"):
    @libevrpc.service(name=name)
    class Tables:
        def take(self, it: hint) -> str:
            return repr(it)

    return Tables


# -- long and damaged tables ------------------------------------------------------------------


class Chain(BaseModel):
    size: int = 1
    next: Chain | None = None


@pytest.fixture
def chains():
    with testing.serve(service_for(Chain)()) as served:
        yield served


def call_with(table, served, wire):
    """Make a call whose table is not the one that its proxy would send."""
    kind = service_for(Chain)
    contract_of(kind).methods["take"].defaults.table = table
    with RpcClient(served.address, wire=wire) as client:
        return client.proxy(kind).take(Chain())


PARAMETERS, CHAIN = Defaults({"it": Chain}).table.split(";")


@WIRES
@pytest.mark.parametrize(
    "table",
    [PARAMETERS, f"{PARAMETERS}x;{CHAIN}", f"{PARAMETERS};{CHAIN}.9", f"{PARAMETERS}.;{CHAIN}"],
    ids=["no class", "no number", "no such class", "no index"],
)
def test_a_damaged_table_fails_only_its_call(chains, wire, table):
    with pytest.raises(RpcError, match=DAMAGED):
        call_with(table, chains, wire)
    assert call_with(f"{PARAMETERS};{CHAIN}", chains, wire) == repr(Chain())


@WIRES
def test_a_table_with_too_many_pairs_of_classes_is_refused(chains, wire, monkeypatch):
    monkeypatch.setattr("libevrpc.call.defaults._STEPS_MAX", 20)
    links = [f"{CHAIN.removesuffix('.1')}.{min(n + 2, 30)}" for n in range(30)]
    with pytest.raises(RpcError, match=DAMAGED):
        call_with(";".join([PARAMETERS, *links]), chains, wire)


def test_a_table_that_no_caller_would_send_is_refused_for_its_length():
    with pytest.raises(ValueError, match="is damaged"):
        Defaults({"it": Chain}).check(f"{PARAMETERS};{CHAIN}" + ".1" * TABLE_CHARACTERS_MAX, {})


@WIRES
def test_a_table_beyond_the_limit_of_metadata_is_refused(chains, wire):
    with pytest.raises(RpcError, match=r"metadata of \d+ bytes, .*limit 65536"):
        call_with(f"{PARAMETERS};{CHAIN}" + ";abcd" * 20_000, chains, wire)


def wide(count, last=0, **more):
    fields = {f"f{n}": (int, 0) for n in range(count)}
    return create_model("Wide", **fields, last=(int, last), **more)


@pytest.mark.slow
@WIRES
def test_the_longest_table_fits_in_the_metadata(wire):
    count = TABLE_CHARACTERS_MAX // 9 - 5
    own, servers = wide(count), wide(count, added=(int, 1))
    assert TABLE_CHARACTERS_MAX - 50 < len(Defaults({"it": own}).table) <= TABLE_CHARACTERS_MAX
    with testing.serve(service_for(servers)()) as served, RpcClient(served.address, wire=wire) as c:
        assert c.proxy(service_for(own)).take(own()).endswith("last=0, added=1)")


@pytest.mark.slow
def test_all_defaults_must_agree_beyond_the_longest_table():
    count = TABLE_CHARACTERS_MAX // 9 + 5
    same, other = wide(count), wide(count, last=1)
    assert len(Defaults({"it": same}).table) < 100
    with testing.serve(service_for(wide(count))()) as served:
        assert served.client.proxy(service_for(same)).take(same()).endswith("last=0)")
        proxy = served.client.proxy(service_for(other))
        with differing(r"it\.\w+"):
            proxy.take(other())
        assert proxy.take(other(**other().model_dump())).endswith("last=1)")


def test_one_digest_lets_equal_versions_pass(monkeypatch):
    monkeypatch.setattr("libevrpc.call.defaults.TABLE_CHARACTERS_MAX", 10)
    own = wide(1)
    assert not crossed(own, wide(1), own()).model_fields_set
    with differing(r"it\.last"):
        crossed(own, wide(1, last=1), own(f0=0))


# -- which defaults are equal -----------------------------------------------------------------


class Size(enum.Enum):
    SMALL = "small"
    LARGE = "large"


@dataclasses.dataclass(frozen=True)
class Point:
    x: int


@pytest.mark.parametrize(
    ("hint", "own", "same", "other"),
    [
        (Size, Size.SMALL, "small", Size.LARGE),
        (float, 1, 1.0, 1.5),
        (Decimal, Decimal("2.0"), Decimal(2), Decimal("2.5")),
        (dict[str, int], {"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": 2, "b": 1}),
        (list[int], [1, 2], (1, 2), [2, 1]),
        (Point, Point(1), Point(1), Point(2)),
    ],
)
def test_defaults_are_compared_by_their_values(hint, own, same, other):
    model = one(hint, own)
    assert not crossed(model, one(hint, same), model()).model_fields_set
    with differing(r"it\.x"):
        crossed(model, one(hint, other), model())


@pytest.mark.parametrize("in_model", [False, True])
def test_a_secret_default_is_sent_and_has_no_digest(in_model):
    def version(text):
        secret, inner = SecretStr(text), one(SecretStr)
        return one(inner, inner(x=secret)) if in_model else one(SecretStr, secret)

    own, other = version("a"), version("b")
    assert Defaults({"it": own}).table == ""
    assert crossed(own, other, own()).model_dump() == own().model_dump()


def test_classes_of_one_name_are_paired_in_their_order():
    first, second = one(int, 1), one(int, 2)
    assert crossed(*[tuple[first, second]] * 2, (first(), second())) == (first(), second())
    with differing(r"it\[1\]\.x"):
        crossed(tuple[first, second], tuple[first, one(int, 3)], (first(), second()))


def test_the_bound_of_a_type_variable_has_its_defaults_compared():
    def version(default):
        item = one(int, default)

        class Page[T: item](BaseModel):
            items: list[T]

        return Page

    own = version(5)
    with differing(r"it\.items\[0\]\.x"):
        crossed(own, version(10), own(items=[{}]))


def test_extra_fields_do_not_hide_an_unset_field_from_a_call_by_name():
    @libevrpc.service
    class Open:
        def take(self, it: one(int, 10, extra="allow")) -> int:
            return it.x

    with testing.serve(Open()) as served, differing(r"it\.x"):
        served.client.call("Open.take", one(int, 5, extra="allow")(note="a"))


def test_a_dataclass_within_a_default_is_compared_as_a_whole():
    longer = dataclasses.make_dataclass("Point", [("x", int), ("y", int, 0)], frozen=True)
    own = one(Point, Point(1))
    with pytest.raises(RpcError, match="default differs"):
        crossed(own, one(longer, longer(1)), own())


def test_a_field_that_is_renamed_within_a_default_but_keeps_its_key_fails_no_call():
    old, new = (create_model("Limit", **{name: (int, Field(1, alias="n"))}) for name in "ab")
    own = one(old, old(n=3))
    assert crossed(own, one(new, new(n=3)), own()).x.b == 3


def test_the_text_names_the_path_through_classes_and_containers():
    def version(default):
        inner = one(int, default)
        return inner, one(dict[str, list[inner | int]])

    (inner, outer), (_, servers) = version(1), version(2)
    with differing(r"it\.x\.a\[2\]\.x"):
        crossed(outer, servers, outer(x={"a": [5, inner(x=1), inner()]}))
    assert crossed(outer, servers, outer(x={"a": [5, inner(x=1)]})).x["a"][1].x == 1


def test_a_default_that_a_validator_makes_is_compared_in_each_request():
    offset = [0]
    shifted = Annotated[int, pydantic.AfterValidator(lambda it: it + offset[0])]
    model = one(shifted, Field(1, validate_default=True))
    own = one(int, 1)
    assert crossed(own, model, own()).x == 1
    offset[0] = 1
    with differing(r"it\.x"):
        crossed(own, model, own())


def test_a_field_that_could_hold_a_model_may_hold_none():
    own, servers = (one(one(int, default) | None) for default in (1, 2))
    assert crossed(own, servers, own(x=None)).x is None


# -- calls by name ----------------------------------------------------------------------------


class Money(BaseModel):
    amount: int
    currency: str = "USD"


class Yen(BaseModel):
    amount: int
    currency: str = "JPY"


class Stored(Money):
    salt: str = "private"


@dataclasses.dataclass
class Purse:
    money: Yen


@dataclasses.dataclass
class ServersPurse:
    money: Money


@dataclasses.dataclass
class Doubled:
    count: int

    def __post_init__(self):
        self.count *= 2


@libevrpc.service
class Cashier:
    def pay(self, it: Money) -> str:
        return repr(it)

    def pay_all(self, it: dict[str, list[Money | int]]) -> int:
        return len(it)

    def empty(self, it: ServersPurse) -> str:
        return repr(it.money)

    def note(self, it: dict[str, Any]) -> dict[str, Any]:
        return it

    def marked(self, it: Annotated[Money, {"a mark": "without a hash"}]) -> str:
        return repr(it)

    def point(self, it: Point) -> Point:
        return it

    def double(self, it: Doubled) -> int:
        return it.count

    def nothing(self) -> dict[str, int]:
        return {}

    def money(self) -> Money:
        return Money(amount=1)


@libevrpc.service(name="Cashier")
class UnfitCashier:
    def pay(self, it) -> str: ...


@pytest.fixture
def call():
    served = testing.serve(Cashier())
    served.server.add_object(Cashier(), "UnimportedCashier")
    with served:
        yield served.client.call


@BOTH
def test_an_imported_class_keeps_the_fields_of_a_subclass_back(call, kind):
    for method in "Cashier.pay", "Cashier.marked":
        assert call(method, Stored(amount=1), content_type=kind) == repr(Money(amount=1))


@pytest.mark.parametrize("service", ["Cashier", "UnimportedCashier"])
def test_models_within_other_values_have_their_defaults_compared(call, service):
    with differing(r"it\.a\[1\]\.currency"):
        call(f"{service}.pay_all", {"a": [1, Yen(amount=1)]})
    with differing(r"it\.money\.currency"):
        call(f"{service}.empty", Purse(Yen(amount=1)))
    assert call(f"{service}.empty", Purse(Yen(amount=1, currency="JPY"))).endswith("'JPY')")


def test_no_unset_field_is_lost_where_the_server_takes_no_model(call):
    assert call("Cashier.note", Yen(amount=1)) == {"amount": 1, "currency": "JPY"}
    with pytest.raises(RpcError, match=r"it: the server takes no model here.*pass model_dump\(\)"):
        call("UnimportedCashier.note", Yen(amount=1))


@pytest.mark.parametrize("service", ["Cashier", "UnimportedCashier"])
def test_a_dataclass_needs_no_table(call, service):
    assert call(f"{service}.point", Point(1), result=Point) == Point(1)
    assert call(f"{service}.note", {"a": Point(1)}) == {"a": {"x": 1}}


def test_an_argument_that_would_change_is_named_by_its_position_or_keyword(call):
    with pytest.raises(RpcError, match=r"arguments\[0\]\.count: the value would arrive changed"):
        call("Cashier.double", Doubled(1))
    with pytest.raises(RpcError, match=r"\): it\.count: the value would arrive changed"):
        call("Cashier.double", it=Doubled(1))


def test_a_result_may_have_a_type_that_no_proxy_could_read(call):
    assert call("Cashier.nothing", result=dict[tuple[int, int], int]) == {}


@BOTH
def test_a_result_without_similar_members_is_read_as_its_class(call, kind):
    assert call("Cashier.money", content_type=kind, result=Money) == Money(amount=1)


def test_a_shared_head_gets_the_types_without_being_changed():
    head = Head("Shop", "order", 1001)
    typed = head_with_types(head, "names:table")
    assert (typed.name, typed.content_type) == (head.name, 1001)
    assert (typed.content_type.wishes, typed.content_type.defaults) == ("names", "table")
    assert type(head.content_type) is int
