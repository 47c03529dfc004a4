"""Unions without tags are compared member by member, and options of the schema do not count."""

from typing import Any

import pytest

from libevrpc import RpcClient, RpcError, testing
from libevrpc.call.interface.findings import Verdict
from unit_test.call.interface.test_rules import findings_of, interface_of
from unit_test.support.versions import modules_of

ALIASED = "<<unitPrice ~ unit_price>>: int = Field(0<< ~ , alias='unitPrice'>>)"
BY_NAME = "; model_config = {'populate_by_name': True}"
OPEN = "; model_config = {'extra': 'allow'}"
CLOSED = "; model_config = {'extra': 'forbid'}"
TAKE = "def take(self, value: U) -> str: return type(value).__name__"
GIVE = "def give(self) -> U: ..."


def shop(union: str, method: str, **members: str) -> str:
    classes = "".join(f"class {name}(BaseModel): {body}\n" for name, body in members.items())
    return f"{classes}U = {union}\n@service\nclass Shop:\n    {method}"


def passes(source: str) -> bool:
    return not {each.verdict for each in findings_of(source)} & {
        Verdict.BREAKS,
        Verdict.CANNOT_TELL,
    }


@pytest.mark.slow
@pytest.mark.parametrize("method", [TAKE, GIVE])
@pytest.mark.parametrize(
    ("union", "a", "b"),
    [
        ("A | B", f"x: int; {ALIASED}", "y: int"),
        ("A | B", f"x: int; {ALIASED}{BY_NAME}", f"x: int; y: int = 0; {ALIASED}{BY_NAME}"),
        ("A | B | dict[str, int]", f"x: int; {ALIASED}", "y: int"),
        ("list[A] | list[B]", f"x: int; {ALIASED}", "y: int"),
        ("<<A | B ~ B | A>>", "x: int", "y: int"),
        ("A | B", f"x: int{OPEN}; {ALIASED}", f"y: int{OPEN}"),
        ("<<A | B ~ B | A>>", f"x: int; y: int = 0{CLOSED}", f"z: int; y: int = 0{CLOSED}"),
        ("<<A | B ~ B | A>>", "x: Literal[1]; y: Literal[1] = 1", "x: Literal[2]; y: Literal[1]"),
    ],
)
def test_a_change_that_leaves_the_choice_passes(union: str, a: str, b: str, method: str) -> None:
    assert passes(shop(union, method, A=a, B=b))


def test_a_member_that_refuses_the_old_values_may_be_added_to_a_request() -> None:
    for b in ("y: int", f"y: int = 0{CLOSED}", "x: Literal['b']; y: Literal['b']"):
        members = {"A": "x: Literal['a']", "B": b}
        findings = findings_of(shop("<< ~ B | >>A", TAKE, **members))
        assert {each.verdict for each in findings} == {Verdict.SERVERS_FIRST}
        assert not passes(shop("<< ~ B | >>A", GIVE, **members))


ENUMS = "import enum\nclass A(str, enum.Enum): X = 'x'\nclass B(str, enum.Enum): Y = 'y'\n"
MISSING = "\n    Z = 'z'\n    @classmethod\n    def _missing_(cls, value): return cls.Z"


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize(
    ("union", "c", "chosen"),
    [
        ("<< ~ C | >>A | B", "Z = 'z'", "A"),
        ("<< ~ Literal['z'] | >>A | B", "Z = 'z'", "A"),
        ("<<A | B ~ B | A>>", "Z = 'z'", "A"),
        ("<< ~ C | >>A | B", "Z = 'x'", "C"),
        ("<< ~ C | >>A | B", MISSING, None),
        ("<<A ~ C>> | B", "Z = 'z'", "INVALID_ARGUMENT"),
    ],
)
def test_enums_are_told_apart_by_their_values(union: str, c: str, chosen: str | None) -> None:
    method = "def take(self, order: Order) -> str: return type(order.value).__name__"
    source = f"{ENUMS}class C(str, enum.Enum): {c}\n" + shop("int", method, Order=f"value: {union}")
    old, new = modules_of(source)
    with testing.serve(new["Shop"]()) as served:
        try:
            outcome = served.client.proxy(old["Shop"]).take(old["Order"](value=old["A"].X))
        except RpcError as error:
            outcome = error.code.name
    assert chosen in (outcome, None)  # With `_missing_`, it depends on the release of Pydantic.
    assert passes(source) == (chosen == "A")


def test_a_break_within_a_member_is_named() -> None:
    finding = findings_of(shop("A | B", TAKE, A="x: int", B="y: int; <<z ~ w>>: int = 0"))[0]
    assert (finding.verdict, finding.field) == (Verdict.BREAKS, "B.z")
    finding = findings_of(shop("A | B", TAKE, A="x: int", B="y: int<< ~ ; z: int>>"))[0]
    assert (finding.verdict, finding.field) == (Verdict.BREAKS, "B.z")


FILLS = "\n    y: int\n    << ~ @pydantic.model_validator(mode='before')>>\n    @classmethod"
FILLS += "\n    def _fill(cls, data): return {'y': 0} | data"


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize(
    ("union", "a", "b", "value"),
    [
        ("B | A", "x: int", "x: int; y: int<< ~  = 0>>", "A(x=1)"),
        ("<< ~ B | >>A", "x: int", "x: int = 0", "A(x=1)"),
        ("<<A | B ~ B | A>>", "x: int", "x: int; y: int = 0", "A(x=1)"),
        ("B | A", "x: int", "x: <<str ~ str | int>>", "A(x=1)"),
        ("B | A", "x: int; z: int", "x: int<< ~ ; z: int = 0>>", "A(x=1, z=2)"),
        ("B | A", "unit_price: int", f"{ALIASED}{BY_NAME}", "A(unit_price=1)"),
        ("<<A | B ~ B>>", "x: int", "x: int | str", "A(x=1)"),
        ("<< ~ B | >>A", f"x: int{OPEN}", "x: int; y: int; z: int", "A(x=1, y=2, z=3)"),
        ("<<A | B ~ B | A>>", f"x: int{OPEN}", "y: int", "A(x=1, y=2)"),
        ("<< ~ B | >>A", "x: int", f"\n    x: int{FILLS}", "A(x=1)"),
        (
            "<<A ~ Annotated[A | B, Field(discriminator='kind')]>>",
            "kind: Literal['a'] = 'a'",
            "kind: Literal['b'] = 'b'; y: int",
            "{}",
        ),
    ],
)
def test_a_change_that_moves_the_choice_fails(union: str, a: str, b: str, value: str) -> None:
    source = shop(union, TAKE, A=a, B=b)
    old, new = modules_of(source)

    def outcome(server: dict[str, Any]) -> str:
        with testing.serve(server["Shop"]()) as served, RpcClient(served.address) as client:
            try:
                return client.proxy(old["Shop"]).take(eval(value, old))
            except RpcError as error:
                return error.code.name

    assert outcome(old) == "A" != outcome(new)
    assert not passes(source)


@pytest.mark.slow
@pytest.mark.parametrize(
    "option",
    [
        "json_schema_serialization_defaults_required=True",
        "json_schema_mode_override='validation'",
        "model_title_generator=lambda kind: 'Title'",
        "field_title_generator=lambda name, _: name",
    ],
)
@pytest.mark.parametrize("hint", ["A", "A | B", "list[A] | list[B]", "R"])
def test_an_option_of_the_schema_is_described_but_not_compared(option: str, hint: str) -> None:
    config = f"<< ~ ; model_config = dict({option})>>"
    source = f"class R(pydantic.RootModel): root: int{config}\n"
    source += shop(hint, "def echo(self, value: U) -> U: ...", A=f"x: int{config}", B="x: int")
    assert findings_of(source) == []
    # Servers of earlier releases describe it, and would otherwise seem to have another version.
    assert option.partition("=")[0] in repr(interface_of(modules_of(source)[1]["Shop"]))


def test_a_finding_names_the_keys_of_an_aliased_field() -> None:
    source = shop("A", TAKE, A="user_id: int = Field(0<< ~ , alias='userId'>>)")
    assert "ignore user_id, and user_id (key userId) gets" in findings_of(source)[0].problem
