"""Which fields a model in an argument sends: no unset and no excluded ones."""

import contextlib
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

import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer, SecretStr, create_model

import libevrpc
from libevrpc import RpcClient, RpcError, testing
from libevrpc.call import defaults
from libevrpc.call.defaults import Defaults
from libevrpc.encoding import objects
from libevrpc.encoding.typed.codec import JSON, MSGPACK, Codec
from libevrpc.encoding.typed.problems import UnfitError
from unit_test.support.codecs import BOTH, crossed, failing, one, passed, returned
from unit_test.support.models import in_dataclass, model_kind, state_of, within, without_excluded
from unit_test.support.typed import Card, Cash, Colour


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


@dataclasses.dataclass
class Wrapper[T]:
    x: T


def differing(name="currency"):
    text = f"{name}: this field is not set, and the server's default differs.*; set the field"
    return pytest.raises(RpcError, match=text)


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
    "iterable": lambda it: (m := one(Iterable[it]), lambda it: m(x=[it]), lambda it: it.x[0]),
    "tuple": lambda it: (
        tuple[Card, it],
        lambda it: (Card(token=UUID(int=1)), it),
        lambda it: it[1],
    ),
    "generic": lambda it: (Wrapper[it], Wrapper, lambda it: it.x),
    "dataclass": in_class(dataclasses.dataclass),
    "dataclass of Pydantic": in_class(pydantic.dataclasses.dataclass),
    "default instance": lambda it: as_default(it, lambda value: value),
}


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize("base", [BaseModel, Forbidding, Frozen])
@pytest.mark.parametrize("place", PLACES)
def test_an_unset_field_stays_unset_or_fails_if_the_defaults_differ(place, base, kind):
    yen = money("JPY", base)
    hint, around, inner = PLACES[place](yen)
    found = inner(passed(hint, around(yen(amount=500)), kind))
    assert state_of(found) == state_of(yen(amount=500))
    servers_hint, _, inner = PLACES[place](money("USD", base))
    with differing():
        crossed(hint, servers_hint, around(yen(amount=500)), kind)
    if place != "default instance":
        found = inner(crossed(hint, servers_hint, around(yen(amount=5, currency="JPY")), kind))
        assert (found.currency, found.model_fields_set) == ("JPY", {"amount", "currency"})


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES)
def test_a_field_that_only_one_side_has_fails_no_call(place):
    older, newer = money("JPY"), money("JPY", note=(str, "a"))
    newer = create_model("Renamed", __base__=newer)
    for own, servers in (older, newer), (newer, older):
        (hint, around, _), (servers_hint, _, inner) = PLACES[place](own), PLACES[place](servers)
        assert inner(crossed(hint, servers_hint, around(own(amount=500)))) == servers(amount=500)


def test_an_unset_field_is_not_sent():
    yen = money("JPY", tags=(list[str], Field(default_factory=list)))
    assert message(yen, yen(amount=5)) == b'{"amount":5}'


def test_a_key_that_a_dict_lacks_is_an_unset_field():
    with differing():
        crossed(money("JPY"), money("USD"), {"amount": 500})


def asks_for_amount(value, info):
    return value if info.data["amount"] else None


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(
    ("hint", "default", "other"),
    [
        (int | None, None, 1),
        (Colour, Colour.RED, Colour.BLUE),
        (date, date.min, date.max),
        (Decimal, Decimal("1.50"), Decimal(2)),
        (list[str], ["a"], ["b"]),
        (list[str], Field(default_factory=list), ["b"]),
        (SecretStr, SecretStr(""), SecretStr("b")),
        (pydantic.Base64Bytes, b"\xff", b""),
        (Annotated[str, PlainSerializer(lambda _: "***")], "a", "b"),
        (Annotated[str, AfterValidator(str.upper)], "A", "B"),
        (Annotated[str, AfterValidator(asks_for_amount)], "a", "b"),
        (int, Field(1, validation_alias="y"), Field(2, validation_alias="y")),
    ],
)
def test_each_kind_of_default_is_compared(hint, default, other, kind):
    own = money("JPY", x=(hint, default))
    value = own(amount=500)
    assert state_of(passed(own, value, kind)) == state_of(value)
    with differing("it.x"):
        crossed(own, money("JPY", x=(hint, other)), value, kind)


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
@pytest.mark.parametrize("name", UNFIT)
def test_a_default_that_could_not_travel_stays_unset(name, kind):
    own = money("JPY", ByValue, x=UNFIT[name])
    value = own(amount=500)
    assert state_of(passed(own, value, kind)) == state_of(value)
    assert state_of(crossed(own, money("JPY", ByValue, x=UNFIT[name]), value, kind).x) == state_of(
        value.x
    )


@pytest.mark.slow
@BOTH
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
        (
            Store,
            LocalStore(),
            LocalStore(),
            create_model("Cache", __base__=Store, path=(str, "b"))(),
        ),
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
    with differing(r"it\[0\]\.rate"):
        arrived(other)
    assert arrived(other, rate=other).model_fields_set == {"amount", "rate"}


def test_the_table_shows_no_default():
    table = Defaults({"it": money("private")}).table
    assert (len(table) < 30, "private" in table) == (True, False)


@pytest.mark.parametrize("table", ["x", ";", "a,b.7", "a,b.-", ",.1;,.0" * 3])
def test_a_table_of_another_form_fails_at_most_its_call(table):
    key = Defaults({"it": money("JPY")}).table.split(",")[1][:4]
    with contextlib.suppress(UnfitError):
        Defaults({"it": (yen := money("JPY"))}).check(
            table.replace("b", key), {"it": yen(amount=1)}
        )
    with pytest.raises(UnfitError, match="table of the caller's defaults is damaged"):
        Defaults({"it": yen}).check(f"a,{key}.7", {})


def test_one_digest_stands_for_a_table_that_is_too_long(monkeypatch):
    monkeypatch.setattr(defaults, "TABLE_CHARACTERS_MAX", 10)
    yen = money("JPY")
    assert crossed(yen, money("JPY"), yen(amount=1)).currency == "JPY"
    with differing():
        crossed(yen, money("JPY", note=(str, "")), yen(amount=1))


def test_a_value_that_the_receiver_could_not_make_again_is_sent_and_counts_as_set():
    tenant = ["client"]
    model = one(str, Field(default_factory=lambda: tenant[0]))
    sent = message(model, model())
    tenant[0] = "server"
    found = Codec(model).decode(sent, JSON)
    assert (found.x, found.model_fields_set) == ("client", {"x"})


@BOTH
def test_a_field_that_a_subclass_excludes_stays_unset(kind):
    base = one(str, "")
    private = pydantic.create_model("Private", __base__=base, x=(str, Field("", exclude=True)))
    found = passed(base, private(x="a"), kind)
    assert (found.x, found.model_fields_set) == ("", set())


@BOTH
def test_an_empty_container_from_any_factory_stays_unset(kind):
    own, other = (one(list[str], Field(default_factory=e.copy)) for e in ([], ["a"]))
    assert not passed(own, own(), kind).model_fields_set
    assert crossed(other, own, other(), kind).x == ["a"]
    with differing("it.x"):
        crossed(own, other, own(), kind)


def test_a_masked_secret_cannot_be_sent_back():
    login = one(SecretStr)
    with failing("it.x: value cannot be sent: a secret from a result has only its mask"):
        passed(login, returned(login, login(x="a")))


def test_settings_send_their_defaults_since_the_server_has_another_environment():
    class Settings(BaseModel):
        region: str = "eu"

        @classmethod
        def settings_customise_sources(cls): ...  # as in pydantic-settings

    assert passed(Settings, Settings()).model_fields_set == {"region"}


@BOTH
def test_a_tag_that_is_no_single_literal_is_sent_where_the_union_needs_it(kind):
    human, bot = (
        create_model(name, role=(Literal[name, name.lower()], name), text=(str, ""))
        for name in ("Human", "Bot")
    )
    assert state_of(passed(human | bot, bot(), kind)) == state_of(bot(role="Bot"))
    tagged = Annotated[human, pydantic.Tag("Human")] | Annotated[bot, pydantic.Tag("Bot")]
    chosen = Annotated[tagged, pydantic.Discriminator(lambda it: dict(it).get("role"))]
    assert passed(chosen, bot(), kind) == bot()


@BOTH
def test_enums_within_a_default_arrive_as_their_values_where_the_model_says_so(kind):
    colour = next(iter(Colour))
    model = one(list[Colour], Field(default_factory=lambda: [colour]), use_enum_values=True)
    assert passed(model, model(), kind).x == returned(model, model(), kind).x == [colour.value]


def test_the_server_checks_the_containers_that_a_default_model_has_made():
    tenants = ["client"]
    inner = one(list[str], Field(default_factory=tenants.copy))
    outer = one(inner, Field(default_factory=inner))
    value = outer()
    assert not passed(outer, value).model_fields_set
    tenants[0] = "server"
    with differing("it.x"):
        passed(outer, value)


def test_a_default_model_is_sent_if_a_factory_fills_it():
    made = iter(range(9))
    inner = one(int, Field(default_factory=lambda: next(made)))
    outer = one(inner, Field(default_factory=inner))
    found = passed(outer, outer())
    assert (found.x.x, found.model_fields_set, next(made)) == (0, {"x"}, 1)


@BOTH
@pytest.mark.parametrize("extra", ["ignore", "allow", "forbid"])
def test_a_model_may_have_nothing_to_send(extra, kind):
    own = one(float, 30, extra=extra)
    assert state_of(passed(own, own(), kind)) == state_of(own())
    found = passed(holder := one(money("JPY") | own), holder(x=own()), kind).x
    assert (type(found), found.x, found.model_fields_set) == (own, 30, set())


def test_a_model_that_only_its_unset_fields_would_identify_is_refused():
    short, long = one(int), create_model("Long", x=(int, ...), y=(int, 0))
    with failing("it: a Long would arrive as an One"):
        passed(short | long, long(x=1))
    assert passed(short | long, long(x=1, y=0)) == long(x=1)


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
    with differing():
        crossed(callers, servers, callers(amount=5), kind)


class Noting(BaseModel):
    _given: set[str] = pydantic.PrivateAttr(default_factory=set)

    @pydantic.model_validator(mode="after")
    def _note(self):
        self._given = set(self.model_fields_set)
        return self


@pytest.mark.slow
@BOTH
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


def test_each_member_of_a_tagged_union_has_its_own_defaults():
    def union(*currencies):
        tags = ({"tag": (Literal[tag], tag)} for tag in "ab")
        kinds = [money(each, **tag) for each, tag in zip(currencies, tags, strict=True)]
        kinds = [create_model(name, __base__=e) for name, e in zip("AB", kinds, strict=True)]
        return kinds, list[Annotated[kinds[0] | kinds[1], Field(discriminator="tag")]]

    (kinds, own), (_, servers) = union("JPY", "JPY"), union("JPY", "USD")
    assert crossed(own, servers, [kinds[0](amount=5)])[0].model_fields_set == {"amount", "tag"}
    with differing(r"it\[1\]\.currency"):
        crossed(own, servers, [each(amount=5) for each in kinds])


def test_a_model_under_any_has_all_its_fields():
    whole = {"amount": 500, "currency": "JPY"}
    model = one(Any)
    assert passed(model, model(x=money("JPY")(amount=500))).x == whole


def test_a_dataclass_in_place_of_the_model_has_its_defaults_compared_too():
    def plain(currency):
        return dataclasses.make_dataclass("Money", [("amount", int), ("currency", str, currency)])

    yen = money("JPY")
    assert crossed(yen, plain("JPY"), yen(amount=1)).currency == "JPY"
    with differing():
        crossed(yen, plain("USD"), yen(amount=1))


def test_an_invalid_default_instance_is_found_without_any_validator():
    model = money("JPY", x=UNFIT["invalid instance"])
    assert passed(model, model(amount=1)) == model(amount=1)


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
def test_code_of_the_whole_model_sees_no_unset_field(base, given, kind):
    value = (own := money("JPY", base))(**given)
    assert state_of(passed(own, value, kind)) == state_of(value)
    with differing():
        crossed(own, money("USD", base), value, kind)


def test_a_model_within_json_has_its_defaults_compared():
    own, servers = (one(pydantic.Json[money(each)]) for each in ("JPY", "USD"))
    with differing():
        crossed(own, servers, own(x='{"amount": 1}'))


def test_a_default_is_compared_with_its_type():
    own = money("JPY", x=(Any, False))
    with differing("it.x"):
        crossed(own, money("JPY", x=(Any, 0)), own(amount=1))


def test_a_default_that_was_changed_in_place_arrives():
    model = create_model("Both", tags=(list[str], []), price=(yen := money("JPY"), yen(amount=1)))
    (value := model()).price.currency = "JPY"
    found = passed(model, value)
    assert (found, found.model_fields_set) == (value, {"price"})
    assert found.price.model_fields_set == {"amount", "currency"}
    value.tags.append("a")
    assert passed(model, value).tags == ["a"]


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(n, n + 40) for n in (0, 40)])
def test_seeded_models_arrive_with_their_values_and_set_fields(seeds):
    for rng in map(random.Random, seeds):
        kind = model_kind(rng, 2)
        hint, make = rng.choice([kind, within(rng, kind), in_dataclass(kind)])
        found = passed(hint, value := make(rng), rng.choice([MSGPACK, JSON]))
        assert without_excluded(state_of(found)) == without_excluded(state_of(value))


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
@pytest.mark.parametrize("place", [each for each in PLACES if each != "default instance"])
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
    with failing("x: the value would arrive changed"):
        message(public, value)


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
    assert b"private" not in Codec(Any, "", 2002).encode_checked(Account("private"), JSON)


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
        old = client.proxy(OldBank)
        compressed = libevrpc.ClientController()
        compressed.compress_type = libevrpc.CompressType.GZIP
        for call in (
            old.pay,
            lambda it: old.pay_all(iter([it]))[0],
            lambda it: client.future(old.pay, it).result(),
            lambda it: client.call("Bank.pay", it),
            lambda it: client.call("Bank.pay", it=it, controller=compressed),
        ):
            with differing():
                call(value)
            assert call(Yen(amount=500, currency="JPY", note="a")) == "JPY "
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
