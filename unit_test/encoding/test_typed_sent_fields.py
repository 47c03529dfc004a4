"""Which fields a model in an argument sends: its defaults, but no excluded ones."""

import dataclasses
import enum
import json
import math
import random
from collections.abc import Iterable, Iterator, Sequence
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import numpy as np
import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer, SecretStr, create_model

import libevrpc
from libevrpc import RpcClient, RpcError, testing
from libevrpc.encoding import objects
from libevrpc.encoding.typed.codec import JSON, MSGPACK, Codec
from libevrpc.encoding.typed.models import fields
from unit_test.support.codecs import BOTH, failing, never_dump, one, passed
from unit_test.support.models import in_dataclass, model_kind, state_of, within, without_excluded
from unit_test.support.typed import Card, Cash, Colour


@pytest.fixture(params=["dumped", "by fields"])
def both_ways(request, monkeypatch):
    """Run a test with Pydantic's dump, and with the writing of each field."""
    if request.param == "by fields":
        never_dump(monkeypatch)


def crossed(own_hint, servers_hint, value, kind=MSGPACK):
    """Return what the handler of a server with other classes gets."""
    return Codec(servers_hint).decode(Codec(own_hint).encode(value, kind), kind)


def message(hint, value):
    return Codec(hint).encode(value, JSON)


def money(currency, base=BaseModel, **more):
    return create_model("Money", __base__=base, amount=(int, ...), currency=(str, currency), **more)


# -- fields that were not set -----------------------------------------------------------------


class Forbidding(BaseModel, extra="forbid", alias_generator=str.upper, populate_by_name=True):
    pass


class Frozen(BaseModel, frozen=True):
    pass


def in_model(hint, default=..., **config):
    return (model := one(hint, default, **config)), lambda it: model(x=it), lambda it: it.x


def in_class(decorator):
    def around(hint):
        kind = decorator(type("Box", (), {"__annotations__": {"x": hint}}))
        return kind, kind, lambda it: it.x

    return around


def as_default(hint, make_field):
    model = one(hint, make_field(hint(amount=500)))
    return model, lambda _: model(), lambda it: it.x


PLACES = {
    "alone": lambda it: (it, lambda it: it, lambda it: it),
    "list": lambda it: (list[it], lambda it: [it, it], lambda it: it[1]),
    "dict": lambda it: (dict[int, it], lambda it: {1: it}, lambda it: it[1]),
    "model": in_model,
    "optional": lambda it: in_model(it | None, None),
    "union": lambda it: (Card | it, lambda it: it, lambda it: it),
    "union with bytes": lambda it: (list[it | bytes], lambda it: [it], lambda it: it[0]),
    "union in a model": lambda it: in_model(Cash | it | int),
    "root model": lambda it: (pydantic.RootModel[it], pydantic.RootModel[it], lambda it: it.root),
    "dataclass": in_class(dataclasses.dataclass),
    "dataclass of Pydantic": in_class(pydantic.dataclasses.dataclass),
    "default instance": lambda it: as_default(it, lambda value: value),
    "factory": lambda it: as_default(it, lambda value: Field(default_factory=lambda: value)),
}


@pytest.mark.slow
@BOTH
@pytest.mark.usefixtures("both_ways")
@pytest.mark.parametrize("base", [BaseModel, Forbidding, Frozen])
@pytest.mark.parametrize("place", PLACES)
def test_the_callers_default_arrives_and_is_set_only_if_it_differs(place, base, kind):
    yen = money("JPY", base)
    hint, around, _ = PLACES[place](yen)
    value = around(yen(amount=500))
    assert state_of(passed(hint, value, kind)) == state_of(value)
    servers_hint, _, inner = PLACES[place](money("USD", base))
    found = inner(crossed(hint, servers_hint, value, kind))
    assert (found.currency, found.model_fields_set) == ("JPY", {"amount", "currency"})


def test_a_dict_leaves_the_default_to_the_server():
    yen, dollars = money("JPY"), money("USD")
    assert crossed(yen, dollars, {"amount": 500}).currency == "USD"


def asks_for_amount(value, info):
    return value if info.data["amount"] else None


@pytest.mark.slow
@BOTH
@pytest.mark.usefixtures("both_ways")
@pytest.mark.parametrize(
    ("hint", "default", "other"),
    [
        (int | None, None, 1),
        (Colour, Colour.RED, Colour.BLUE),
        (date, date.min, date.max),
        (Decimal, Decimal("1.50"), Decimal(2)),
        (list[str], ["a"], ["b"]),
        (list[str], Field(default_factory=list), ["b"]),
        (SecretStr, SecretStr("a"), SecretStr("b")),
        (pydantic.Base64Bytes, b"\xff", b""),
        (Annotated[str, PlainSerializer(lambda _: "***")], "a", "b"),
        (Annotated[str, AfterValidator(str.upper)], "A", "B"),
        (Annotated[str, AfterValidator(asks_for_amount)], "a", "b"),
        (int, Field(1, validation_alias="y"), Field(2, validation_alias="y")),
    ],
)
def test_each_kind_of_default_arrives(hint, default, other, kind):
    own = money("JPY", x=(hint, default))
    value = own(amount=500)
    assert state_of(passed(own, value, kind)) == state_of(value)
    assert crossed(own, money("USD", x=(hint, other)), value, kind).x == value.x


class Shade(enum.StrEnum):
    DARK = "dark"


class ByValue(BaseModel, use_enum_values=True, arbitrary_types_allowed=True):
    pass


class Store(BaseModel):
    size: int = None


class LocalStore(Store):
    path: str = "a"


class Limit(BaseModel):
    most: float = Field(1.0, gt=0)


class Session(Frozen):
    key: UUID = Field(default_factory=uuid4, exclude=True)


UNFIT = {
    "excluded value in an instance": (Session, Session()),
    "None": (int, None),
    "constraint": (str, Field("", min_length=1)),
    "int for float": (float, 0),
    "text for path": (Path, "a"),
    "tuple for list": (Sequence[int], ()),
    "validated": (float, Field(0, validate_default=True)),
    "member by value": (Shade, Shade.DARK),
    "sentinel": (Any, enum.Enum("Missing", "IT").IT),
    "function": (Any, abs),
    "tuple under Any": (Any, (1, 2)),
    "model under Any": (Any, Store()),
    "subclass": (Store, LocalStore()),
    "within an instance": (Store, Store()),
    "binary": (bytes, b"\xff"),
    "infinity": (float, math.inf),
    "infinity in an instance": (Limit, Limit(most=math.inf)),
    "invalid instance": (Limit, Limit.model_construct(most=-1.0)),
    "long integer": (int, 2**70),
    "changed": (Annotated[int, AfterValidator(lambda x: x + 1)], 1),
    "crash": (Annotated[str | None, AfterValidator(lambda text: text.lower())], None),
    "crash with info": (Annotated[str | None, AfterValidator(lambda x, info: x.lower())], None),
    "int with info": (Annotated[float, AfterValidator(asks_for_amount)], 0),
    "member with info": (Annotated[Shade, AfterValidator(asks_for_amount)], Shade.DARK),
}


@pytest.mark.slow
@BOTH
@pytest.mark.usefixtures("both_ways")
@pytest.mark.parametrize("name", UNFIT)
def test_a_default_that_cannot_travel_keeps_no_other_from_it(name, kind):
    own = money("JPY", ByValue, x=UNFIT[name])
    value = own(amount=500)
    assert state_of(passed(own, value, kind)) == state_of(value)
    assert crossed(own, money("USD", ByValue, x=UNFIT[name]), value, kind).currency == "JPY"


@pytest.mark.slow
@BOTH
@pytest.mark.usefixtures("both_ways")
@pytest.mark.parametrize(
    ("hint", "own", "same", "other"),
    [
        (float, 0, 0.0, 0.2),
        (Decimal, 1, Decimal(1), 2),
        (int, None, None, 9),
        (Path, "a", "a", "b"),
        (list[str], ("a",), ("a",), ["b"]),
        (dict[str, Any], {"a": (1, 2)}, {"a": (1, 2)}, {"a": [2, 1]}),
        (list[int], {0, 8}, {8, 0}, [1]),  # the two sets have different orders
        (bytes, b"\xff", b"\xff", b"a"),
        (Store, LocalStore(), LocalStore(), Store(size=1)),
        (Store, LocalStore(), LocalStore(), create_model("Cache", __base__=LocalStore)()),
        (Any, abs, abs, 1),
    ],
)
def test_a_default_that_cannot_travel_must_be_the_servers(hint, own, same, other, kind):
    def arrived(servers_default, **given):
        callers, servers = (
            create_model("Loan", amount=(int, ...), rate=(hint, default))
            for default in (own, servers_default)
        )
        return crossed(list[callers], list[servers], [callers(amount=5, **given)], kind)[0]

    assert (arrived(same).rate, arrived(same).model_fields_set) == (own, {"amount"})
    with pytest.raises(RpcError, match=r"Loan\.rate was not set.* set the field"):
        arrived(other)
    assert arrived(other, rate=other).model_fields_set == {"amount", "rate"}


def test_a_stated_default_shows_nothing_and_ignores_what_varies():
    def model():
        more = {"key": (UUID, Field(default_factory=uuid4)), "password": (str, "private")}
        return money("JPY", x=(Store, create_model("Remote", __base__=Store, **more)()))

    own = model()
    assert b"private" not in message(own, own(amount=5))
    assert crossed(own, model(), own(amount=5)).model_fields_set == {"amount"}


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize("extra", ["ignore", "allow", "forbid"])
@pytest.mark.parametrize("hint", [float, Decimal])
def test_a_model_with_nothing_else_to_send_sends_its_whole_numbers(hint, extra, kind):
    own = one(hint, 30, extra=extra)
    assert state_of(passed(own, own(), kind)) == state_of(own())
    assert crossed(own, one(hint, 5), own(), kind).x == 30
    found = passed(holder := one(money("JPY") | own), holder(x=own()), kind).x
    assert (type(found), found.x, found.model_fields_set) == (own, 30, set())


def test_a_model_with_nothing_to_send_leaves_only_none_to_the_server():
    patch, options = one(int, None), one(Path, "a")
    assert message(patch, patch()) == b"{}"
    assert message(patch, create_model("Longer", __base__=patch, y=(int, 1))()) == b"{}"
    with pytest.raises(RpcError, match=r"\.x is not set.* set the field"):
        message(options, options())
    (cart := money("JPY", x=(list[options], []))(amount=1)).x.append(options())
    with pytest.raises(RpcError, match=r"x\[0\]: .* is not set"):
        message(type(cart), cart)
    holder = money("JPY", x=(options, options()))
    assert passed(holder, holder(amount=1)) == holder(amount=1)


class Lowering(BaseModel):
    @pydantic.model_validator(mode="before")
    @classmethod
    def _lower(cls, data):
        return data | {"currency": data["currency"].lower()} if "currency" in data else data


@BOTH
@pytest.mark.parametrize(
    ("base", "hint", "own", "other"),
    [(Lowering, str, "JPY", "USD"), (ByValue, Colour, Colour.RED, Colour.BLUE)],
)
def test_a_default_that_the_model_would_change_is_not_replaced(base, hint, own, other, kind):
    callers, servers = (
        create_model("Money", __base__=base, amount=(int, ...), currency=(hint, default))
        for default in (own, other)
    )
    assert crossed(callers, callers, callers(amount=5), kind).model_fields_set == {"amount"}
    with pytest.raises(RpcError, match="currency was not set"):
        crossed(callers, servers, callers(amount=5), kind)


class Noting(BaseModel):
    _given: set[str] = pydantic.PrivateAttr(default_factory=set)

    @pydantic.model_validator(mode="after")
    def _note(self):
        self._given = set(self.model_fields_set)
        return self


@pytest.mark.slow
@BOTH
@pytest.mark.usefixtures("both_ways")
@pytest.mark.parametrize(
    "place", sorted(PLACES.keys() - {"union", "union in a model", "union with bytes"})
)
def test_the_servers_validators_do_not_see_a_default_that_both_sides_have(place, kind):
    more = {"tags": (list[str], []), "colour": (Colour, Colour.RED)}
    own = money("JPY", email=(str | None, None), limit=(int, 0), **more)
    lower = Annotated[str | None, AfterValidator(lambda text: text.lower())]
    servers = money("JPY", Noting, email=(lower, None), limit=(int, Field(0, gt=0)), **more)
    hint, around, _ = PLACES[place](own)
    servers_hint, _, inner = PLACES[place](servers)
    found = inner(crossed(hint, servers_hint, around(own(amount=500)), kind))
    assert found._given == found.model_fields_set == {"amount"}  # noqa: SLF001


def test_each_member_of_a_tagged_union_drops_only_its_own_defaults():
    def union(*currencies):
        tags = ({"tag": (Literal[tag], tag)} for tag in "ab")
        kinds = [money(each, Noting, **tag) for each, tag in zip(currencies, tags, strict=True)]
        return kinds, list[Annotated[kinds[0] | kinds[1], Field(discriminator="tag")]]

    (kinds, own), (_, servers) = union("JPY", "JPY"), union("JPY", "USD")
    found = crossed(own, servers, [each(amount=5) for each in kinds])
    assert [each.currency for each in found] == ["JPY", "JPY"]
    assert ["currency" in each._given for each in found] == [False, True]  # noqa: SLF001


def test_a_default_is_kept_for_a_map_or_a_sender_that_needs_it():
    yen = money("JPY")
    whole = {"amount": 500, "currency": "JPY"}
    assert crossed(one(yen), one(Any), one(yen)(x=yen(amount=500))).x == whole
    text = b'{"amount": {"**unset": ["currency"]}, "amount": 500, "currency": "JPY"}'
    assert Codec(money("JPY", Noting)).decode(text, JSON)._given == whole.keys()  # noqa: SLF001


@pytest.mark.parametrize("entry", ["x=", "x=[[[[", "x=" + "[" * 100_000, "x=NaN"], ids=len)
def test_a_damaged_default_in_a_mark_is_refused(entry):
    mark = json.dumps({"**unset": ["unknown=1", entry]})
    text = f'{{"amount": {mark}, "amount": 5}}'
    with pytest.raises(RpcError, match="was not set") as caught:
        Codec(money("JPY", x=(float, 0))).decode(text.encode(), JSON)
    assert len(caught.value.text) < 1000


def test_an_invalid_default_instance_is_found_without_any_validator():
    model = money("JPY", x=UNFIT["invalid instance"])
    assert passed(model, model(amount=1)) == model(amount=1)


def test_a_default_that_only_json_lacks_travels_in_msgpack():
    own = one(float, math.inf)
    assert crossed(own, one(float, 1.0), own()).x == math.inf


def test_a_default_that_is_an_iterator_is_not_used_up():
    model = money("JPY", x=(Iterable[int], iter([1])))
    passed(model, model(amount=1, x=[2]))
    assert list(model(amount=1).x) == [1]


class Exclusive(BaseModel):
    """Its validator refuses a field that is given, even with its default."""

    key: pydantic.Base64Bytes = b""
    by_id: int | None = None
    by_name: str | None = None

    @pydantic.model_validator(mode="after")
    def check(self):
        assert not {"by_id", "by_name"} <= self.model_fields_set
        return self


class Wrapped(BaseModel):
    @pydantic.model_serializer(mode="wrap")
    def wrap(self, write):
        return {"data": write(self)}

    @pydantic.model_validator(mode="before")
    @classmethod
    def unwrap(cls, given):
        return given["data"]


@BOTH
@pytest.mark.parametrize(
    ("base", "given"),
    [(Exclusive, {"amount": 5, "by_id": 1, "key": "/w=="}), (Wrapped, {"data": {"amount": 5}})],
)
def test_code_of_the_whole_model_keeps_no_default_from_travelling(base, given, kind):
    value = (own := money("JPY", base))(**given)
    assert state_of(passed(own, value, kind)) == state_of(value)
    assert crossed(own, money("USD", base), value, kind).currency == "JPY"


def test_defaults_travel_beside_a_field_that_is_cleaned_up():
    stripped = Annotated[str, AfterValidator(str.strip)]
    own = money("JPY", x=(stripped, ""))
    (value := own(amount=500)).x = " a "
    found = crossed(own, money("USD", x=(stripped, "")), value)
    assert (found.currency, found.x) == ("JPY", "a")


def test_only_none_is_left_to_the_server_where_no_mark_arrives():
    lazy = one(Iterable[money("JPY", note=(str | None, None))])
    whole = {"amount": 1, "currency": "JPY"}
    [found] = passed(lazy, lazy(x=[whole])).x
    assert found.model_fields_set == whole.keys()
    with pytest.raises(RpcError, match=r"Money\.currency is not set.* annotate a list"):
        message(lazy, lazy(x=[{"amount": 1}]))
    with pytest.raises(RpcError, match=r"Money\.rate is not set.* pass a dict"):
        message(own := money("JPY", Wrapped, rate=(float, 0)), own(data={"amount": 1}))


def test_a_model_within_json_is_sent_whole():
    own, servers = (one(pydantic.Json[money(each)]) for each in ("JPY", "USD"))
    assert crossed(own, servers, own(x='{"amount": 1}')).x.currency == "JPY"


def test_a_default_is_dropped_only_for_its_own_type_and_a_certain_class():
    own = money("JPY", x=(Any, False))
    assert crossed(own, money("JPY", x=(Any, 0)), own(amount=1)).x is False
    either = one(own | dict[str, Any])
    found = crossed(
        either, one(money("JPY", y=(int, ...)) | dict[str, Any]), either(x=own(amount=1))
    )
    assert found.x == {"amount": 1, "currency": "JPY", "x": False}


@pytest.mark.usefixtures("both_ways")
def test_a_default_that_was_changed_in_place_arrives():
    model = create_model("Both", tags=(list[str], []), price=(yen := money("JPY"), yen(amount=1)))
    (value := model()).price.currency = "JPY"
    assert state_of(passed(model, value)) == state_of(value)
    value.tags.append("a")
    assert state_of(passed(model, value)) == state_of(value)


@pytest.mark.parametrize("name", ["None", "int for float", "crash", "within an instance"])
def test_usual_defaults_are_left_to_pydantic(name, monkeypatch):
    monkeypatch.delattr(fields.FieldWriter, "write")
    model = money("JPY", x=UNFIT[name], card=(Card, Field(default_factory=Card)))
    assert b"JPY" in message(list[model], [model(amount=1)])


@pytest.mark.slow
@pytest.mark.usefixtures("both_ways")
@pytest.mark.parametrize("seeds", [range(n, n + 40) for n in (0, 40)])
def test_seeded_models_arrive_with_their_values_and_set_fields(seeds):
    refusals = []
    for rng in map(random.Random, seeds):
        kind = model_kind(rng, 2)
        hint, make = rng.choice([kind, within(rng, kind), in_dataclass(kind)])
        try:
            found = passed(hint, value := make(rng), rng.choice([MSGPACK, JSON]))
        except RpcError as error:  # a model has no field to send
            refusals.append(error.text)
        else:
            assert without_excluded(state_of(found)) == without_excluded(state_of(value))
    assert len(refusals) <= 1
    assert all("the server might give it another default" in each for each in refusals)


# -- excluded fields --------------------------------------------------------------------------


class Login(BaseModel):
    user: str = Field(exclude=True)
    password: str = Field("", exclude=True)
    session: UUID = Field(default_factory=uuid4, exclude=True)


@pydantic.dataclasses.dataclass
class Account:
    password: str = Field("", exclude=True)


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(
    "place", [each for each in PLACES if each not in ("default instance", "factory")]
)
def test_an_excluded_field_with_a_default_stays_with_the_caller(place, kind):
    hint, around, inner = PLACES[place](Login)
    login = Login(user="ada", password="private")
    found = inner(passed(hint, around(login), kind))
    assert (found.user, found.password, found.model_fields_set) == ("ada", "", {"user"})
    assert found.session != login.session


def test_an_excluded_field_stays_whichever_class_excludes_it():
    public = one(str, "")
    private = create_model("Private", __base__=public, x=(str, Field("", exclude=True)))
    holder = dataclasses.make_dataclass("Holder", [("it", private)])
    for hint, value in (
        (public, private(x="private")),
        (Account, it := Account("private")),
        (Any, it),
    ):
        assert b"private" not in message(hint, value)
    for value in it, private(x="private"), holder(private(x="private")):
        for kind in MSGPACK, JSON:
            assert b"private" not in objects.encode_arguments((value,), {}, kind)
    assert crossed(private, public, private()).model_fields_set == set()
    required = one(str)
    hidden = create_model("Hidden", __base__=required, x=(str, Field("", exclude=True)))
    assert passed(required, hidden(x="a")).x == "a"


def test_the_dump_of_a_base_class_is_no_last_resort():
    public = money("JPY", x=(Annotated[str, AfterValidator(str.strip)], ""))
    private = create_model("Private", __base__=public, currency=(str, Field("", exclude=True)))
    (value := private(amount=1, currency="private")).x = " a "
    assert b"private" not in message(public, value)


def test_an_excluded_tag_still_chooses_its_class():
    cheque = create_model("Cheque", kind=(Literal["cheque"], Field("cheque", exclude=True)))
    hint = Annotated[Cash | cheque, Field(discriminator="kind")]
    assert passed(hint, cheque()) == cheque()


def test_a_result_follows_no_rule_for_arguments():
    model = one(date, strict=True)
    login = create_model(
        "Visit", __base__=model, key=(SecretStr, ...), y=(int, Field(0, exclude=True))
    )
    value = login.model_construct(x="0001-01-01", key=SecretStr("a"), y=1)
    sent = Codec(login, "it", 2002).encode_checked(value, JSON)
    assert json.loads(sent) == {"x": "0001-01-01", "key": "**********"}
    assert b"private" in Codec(Any, "", 2002).encode_checked(Account("private"), JSON)


# -- changes and arrays -----------------------------------------------------------------------


@dataclasses.dataclass
class Halved:
    total: int

    def __post_init__(self):
        self.total //= 2


Counted = one(Annotated[int, AfterValidator(lambda x: x + 1)])


@pytest.mark.parametrize(
    ("hint", "value"),
    [(Counted, Counted(x=0)), (Halved, Halved(8)), (bytes | str | Path, Path("é"))],
)
def test_an_argument_that_would_arrive_changed_is_refused(hint, value):
    with failing("it"):
        passed(hint, value, JSON)


def test_defaults_travel_in_an_argument_with_borrowed_arrays():
    yen = money("JPY")
    codec = Codec(tuple[np.ndarray, yen])
    assert b"JPY" in bytes(codec.lend((np.ones(100_000), yen(amount=1))))


# -- clients and servers ----------------------------------------------------------------------


Yen = money("JPY", note=(str, Field("", exclude=True)))
Dollars = money("USD", note=(str, Field("", exclude=True)))
Open = one(int, extra="allow")
Longer = create_model("Longer", __base__=Open, y=(int, 5))


class RefusedError(Exception):
    def __init__(self, reason: Open):
        self.reason = reason


@libevrpc.service(errors=[RefusedError])
class Bank:
    def refuse(self) -> None:
        raise RefusedError(Longer(x=1))

    def pay(self, it: Dollars) -> str:
        return f"{it.currency} {it.note}"

    def pay_all(self, items: Iterator[Dollars]) -> list[str]:
        return list(map(self.pay, items))

    def halved(self, it: Halved) -> int:
        return it.total

    def extra(self, it: Open) -> dict[str, int]:
        return it.model_extra

    def longer(self) -> Open:
        return Longer(x=1)


@libevrpc.service(name="Bank")
class OldBank:
    def pay(self, it: Yen) -> str: ...

    def pay_all(self, items: Iterator[Yen]) -> list[str]: ...


@pytest.mark.live
@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_proxies_streams_and_calls_by_name_follow_the_same_rules(wire):
    value = Yen(amount=500, note="a")
    with testing.serve(Bank()) as served, RpcClient(served.address, wire=wire) as client:
        assert client.proxy(OldBank).pay(value) == client.call("Bank.pay", value) == "JPY "
        assert client.proxy(OldBank).pay_all(iter([value])) == ["JPY "]
        assert client.proxy(Bank).extra(Longer(x=1)) == {}
        with pytest.raises(RpcError, match="would arrive changed"):
            client.call("Bank.halved", Halved(8))


@pytest.mark.live
def test_no_result_or_exception_has_the_fields_of_a_subclass():
    with testing.serve(Bank()) as served:
        assert served.client.call("Bank.longer") == {"x": 1}
        with pytest.raises(RefusedError) as caught:
            served.client.proxy(Bank).refuse()
    assert caught.value.reason.model_extra == {}
