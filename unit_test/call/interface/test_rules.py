"""The verdict on each kind of change that neither the real calls nor the drawn types reach."""

import json
from typing import Any

import pytest
from msgspec.structs import replace

from libevrpc.call.contract import contract_of
from libevrpc.call.interface.changes import compare
from libevrpc.call.interface.defaults import are_equal, constant
from libevrpc.call.interface.format import Class, Service, read_interface
from libevrpc.server.services.typed_services import offer_of_class
from unit_test.support.versions import modules_of

LETTERS = {"breaks": "B", "cannot tell": "?", "upgrade servers first": "S", "note": "n"}
ARRAYS = "import numpy\nfrom numpy.typing import NDArray\nfrom numpy import float32, floating"
PETS = """
class Cat(BaseModel): kind: Literal['cat'] = 'cat'
class Dog(BaseModel): kind: Literal['dog'] = 'dog'<< ~ ; age: int = 0>>
class Hen(BaseModel): kind: Literal['hen'] = 'hen'
"""
TREE = "from typing_extensions import TypeAliasType\nT = TypeAliasType('T', '{} | list[T]')"
VERSION = """
class Version:
    def __init__(self, text): self.text = text
    def __repr__(self): return f'Version({self.text})'
libevrpc.register_type(Version, sent_as=str, encode=lambda each: each.text, decode=Version)
"""
KEYS = "from typing_extensions import TypedDict as Keys\n"
AROUND = "\nclass M(BaseModel): inner: T"
TO_OTHER = "_missing_ = classmethod(lambda cls, _: cls.OTHER)"


def interface_of(kind: type) -> Service:
    offer = offer_of_class(kind, contract_of(kind))
    [service] = read_interface(json.loads(offer.interface(reveals=True)))
    return service


def findings_of(source: str) -> list[Any]:
    old, new = (interface_of(each["Shop"]) for each in modules_of(source))
    assert compare([old], [old]) == compare([new], [new]) == []
    return compare([old], [new])


def model(body: str, options: str = "") -> str:
    return f"class T(BaseModel{options}):\n    {body}"


def enum(body: str, base: str = "Enum") -> str:
    return f"class T(enum.{base}):\n    {body}"


# The letters are the gravest verdicts in requests and in results; "-" is no finding.
TYPES = [
    ("--", "T", model("x: int<< ~ ; _cache: int = 0>>")),
    ("??", "T", model("x: int\n    << ~ def model_post_init(self, _): pass>>")),
    ("?B", "T", enum("<<LOW = 1; HIGH = 2 ~ MINOR = 1; MEDIUM = 2; MAJOR = 3>>")),
    ("B?", "T", enum(f"PAID = <<'paid' ~ 'PAID'>>; OTHER = ''\n    {TO_OTHER}")),
    ("--", "<<A ~ B>>", "@dataclass\nclass <<A ~ B>>: next: Optional[Self]"),
    ("BB", "T", "@dataclass\nclass T: next: list[Self]; size: <<int ~ str>>"),
    ("BB", "<<A ~ B>>", "class <<A ~ B>>(Struct, tag=True): x: int"),
    ("--", "T", "class T(Struct<< ~ , tag=True>>): x: int"),
    ("BB", "T", "class T(Struct<< ~ , rename='camel'>>): dry_run: bool = False"),
    ("BB", "T", "class T(Struct<< ~ , array_like=True>>): x: int"),
    ("SB", "T", "class T(Struct, forbid_unknown_fields=True): x: int<< ~ ; y: int = 0>>"),
    ("S-", "T", "class T(Struct, array_like=True): x: int<< ~ ; y: int = 0>>"),
    ("SB", "T", "class T(NamedTuple): x: int<< ~ ; y: int = 0>>"),
    ("BB", "T", "class T(NamedTuple): <<x: int; y: int ~ y: int; x: int>>"),
    ("--", "<<tuple[int, str] ~ T>>", "class T(NamedTuple): x: int; y: str"),
    ("S?", "<<tuple[int, int] ~ list[int]>>", ""),
    ("SB", "T", "class T(TypedDict): x: <<int ~ NotRequired[int]>>"),
    ("BB", "T", "class T(TypedDict): <<force ~ forced>>: NotRequired[Literal[True]]"),
    ("??", "<<T ~ dict[str, int]>>", "class T(TypedDict): x: int"),
    ("SB", "T", f"{KEYS}class T(Keys, closed=True): x: int<< ~ ; y: NotRequired[int]>>"),
    ("SB", "M", f"{KEYS}class T(Keys, closed=True): x: int<< ~ ; y: NotRequired[int]>>{AROUND}"),
    ("??", "T", f"{KEYS}class T(Keys, extra_items=<<int ~ str>>): x: int"),
    ("??", "M", f"{KEYS}class T(Keys, extra_items=<<int ~ str>>): x: int{AROUND}"),
    ("BB", "T", "@dataclass\nclass T[V = <<int ~ str>>]: x: V"),
    ("BB", "M", f"type T[V = <<int ~ str>>] = list[V]{AROUND}"),
    ("?-", "T", "@dataclass\nclass T: x: int = field(default=0<< ~ , init=False>>)"),
    ("?-", "T", "@dataclass\nclass T: x: int<< = 0 ~ >>"),
    ("BS", "T", "@dataclass\nclass T: x: int = <<None ~ 1>>"),
    ("??", "T", "@dataclass\nclass T:\n    x: int\n    << ~ def __post_init__(self): pass>>"),
    (
        "--",
        "T[int]",
        "V = TypeVar('V')\n<<@dataclass ~ >>\nclass T(<< ~ BaseModel, >>Generic[V]): x: V",
    ),
    ("SB", "T", model("<<x ~ y>>: int = Field(0<< ~ , validation_alias=AliasChoices('y', 'x')>>)")),
    ("BB", "T", model("a: int = Field(alias='<<x ~ y>>'); b: int = Field(alias='<<y ~ x>>')")),
    ("??", "T", model("x: int = Field(validation_alias=pydantic.AliasPath('a', <<0 ~ 1>>))")),
    ("-?", "T", model("x: int = Field(0<< ~ , exclude=True>>)")),
    ("S-", "T", model("x: int = Field(exclude=True)<< ~ ; y: int = 0>>")),
    ("?-", "T", model("x: list[int] = <<[] ~ Field(default_factory=lambda: [1])>>")),
    ("S-", "T", model("x: UUID = <<Field(default_factory=uuid4) ~ UUID(int=0)>>")),
    ("?-", "T", model("x: int", "<<, extra='allow' ~ >>")),
    ("??", "T", model("__pydantic_extra__: dict[str, <<int ~ str>>]", ", extra='allow'")),
    ("??", "T", model("x: bytes", "<< ~ , ser_json_bytes='hex', val_json_bytes='hex'>>")),
    ("--", "T", model("x: int", "<< ~ , frozen=True, str_to_lower=True>>")),
    ("?S", "T", model("x: int", "<< ~ , strict=True>>")),
    ("-?", "T", model("<<@pydantic.computed_field ~ >>\n    def x(self) -> int: return 1")),
    ("-B", "T", model("@pydantic.computed_field\n    def x(self) -> <<int ~ str>>: return 1")),
    (
        "??",
        "T",
        model("x: int\n    << ~ @pydantic.field_validator('x')>>\n    def _v(cls, x): return x"),
    ),
    ("??", "T", model("x: int\n    def <<_a ~ __init__>>(self, **given): pass")),
    (
        "??",
        "T",
        model("x: int<< ~ ; y: int = 0>>\n    @pydantic.model_serializer\n    def _s(self): pass"),
    ),
    (
        "??",
        "T",
        model(
            "x: <<int ~ float>>\n    @classmethod\n"
            "    def __get_pydantic_core_schema__(cls, kind, make): return make(kind)"
        ),
    ),
    ("??", "T", "@dataclass\nclass T: x: int = Field(alias='<<x ~ y>>')"),
    ("??", "Annotated[<<int ~ float>>, pydantic.PlainSerializer(str)]", ""),
    ("SB", "Annotated[<<int ~ float>>, pydantic.AfterValidator(abs), 'a remark']", ""),
    ("??", "Annotated[str, pydantic.StringConstraints(to_lower=<<None ~ True>>)]", ""),
    ("??", "Annotated[<< ~ int | >>str | bool, Field(union_mode='left_to_right')]", ""),
    ("S?", "Annotated[int | None, Field(<<gt=0 ~ ge=0>>)]", ""),
    ("S?", "Annotated[str, Meta(max_length=<<5 ~ 9>>)]", ""),
    ("--", "Annotated[int, <<Meta(gt=0) ~ Field(gt=0, description='size')>>]", ""),
    ("??", "Annotated[str, Meta(pattern='<<a ~ b>>')]", ""),
    ("??", "pydantic.<<SecretStr ~ AnyUrl>>", ""),
    ("S?", "pydantic.SecretStr<< ~  | None>>", ""),
    ("??", "collections.deque[<<int ~ str>>]", "import collections"),
    ("--", "<<list[int] ~ pydantic.RootModel[list[int]]>>", ""),
    ("BB", "T", TREE.format("<<int ~ str>>")),
    ("SB", "T", TREE.format("int<< ~  | None>>")),
    ("--", "pydantic.JsonValue", ""),
    ("?S", "T", model("x: Annotated[int, <<Meta ~ Field>>(gt=0)]")),
    ("??", "<<str ~ Version>>", VERSION),
    ("S-", "Cat | Dog", PETS),
    ("SB", "Cat | Dog<< ~  | Hen>>", PETS),
    ("S-", "A | B", "class A(BaseModel): x: int\nclass B(BaseModel): y: int<< ~ ; z: int = 0>>"),
    ("-?", "A | <<B ~ C>>", "class A(BaseModel): x: int\nclass <<B ~ C>>(BaseModel): x: int"),
    ("SB", "A | B<< ~  | None>>", "class A(BaseModel): x: int\nclass B(BaseModel): y: int"),
    (
        "SB",
        "list[A | B]<< ~  | None>>",
        "@dataclass\nclass A: x: bytes\n@dataclass\nclass B: y: int",
    ),
    ("BS", "<<list ~ set>>[int]", ""),
    ("S?", "<<int ~ Any>>", ""),
    ("??", "<<list[int] ~ Any>>", ""),
    ("??", "dict[<<int ~ str>>, int]", ""),
    ("S?", "<<UUID ~ str>>", ""),
    ("BB", "<<str ~ bytes>>", ""),
    ("?B", "<<int ~ decimal.Decimal>>", "import decimal"),
    ("--", "<<Literal['a', 'b'] ~ T>>", enum("A = 'a'; B = 'b'")),
    ("--", "T", enum("<<A ~ B>> = 1")),
    ("BB", "T", enum("<<A = enum.auto(); B = enum.auto() ~ B = enum.auto(); A = enum.auto()>>")),
    ("BB", "Literal[T.A, T.B]", enum("A = <<1 ~ 2>>; B = <<2 ~ 1>>")),
    (
        "BS",
        "T",
        enum("A = 1<<; B = 2 ~ >>\n    @classmethod\n    def _missing_(cls, value): return cls.A"),
    ),
    (
        "S?",
        "T",
        enum("A = 'a'<< ~ ; B = 'b'>>\n    @classmethod\n    def _missing_(cls, value): pass"),
    ),
    ("S?", "T", enum("A = 1<< ~ ; B = 2>>", "Flag")),
    ("BS", "T", enum("A = 1; B = 2", "<<Flag ~ Enum>>")),
    ("??", "T", enum("A = <<0.5 ~ 1.5>>")),
    ("BB", "NDArray[numpy.float<<32 ~ 64>>]", ARRAYS),
    ("SB", "NDArray[<<float32 ~ floating>>]", ARRAYS),
    ("?S", "<<numpy.ndarray ~ NDArray[float32]>>", ARRAYS),
    ("??", "numpy.ndarray[tuple[int<< ~ , int>>], numpy.dtype[float32]]", ARRAYS),
    ("?B", "<<list[float] ~ numpy.ndarray>>", ARRAYS),
]


@pytest.mark.slow
@pytest.mark.parametrize(("letters", "hint", "classes"), TYPES)
def test_a_type_in_requests_and_in_results(letters: str, hint: str, classes: str) -> None:
    findings = findings_of(f"""{classes}
@service
class Shop:
    def take(self, value: {hint}) -> None: ...
    def give(self) -> {hint}: ...
""")
    found = ""
    for method in ("take", "give"):
        found += next((LETTERS[e.verdict.value] for e in findings if e.method == method), "-")
    assert found == letters, findings


SERVICES = [
    ("B", "def <<a ~ b>>(self) -> None: ...", ""),
    ("B", "def a(self) -> <<int ~ Iterator[int]>>: ...", ""),
    ("B", "def a(self, items: Iterator[<<int ~ str>>]) -> None: ...", ""),
    ("-", "def a(self, <<items ~ numbers>>: Iterator[int]) -> Iterator[int]: ...", ""),
    ("?", "def a(self, size: int = <<... ~ 1>>) -> None: ...", ""),
    ("?", "def a(self) -> None: ...", "errors=[<<KeyError ~ IndexError>>]"),
    ("n", "def a(self) -> None: ...", "errors=[<< ~ KeyError>>]"),
    ("B", "def a(self) -> None: ...", "name='<<shop ~ store>>.Shop'"),
]


@pytest.mark.parametrize(("letter", "method", "options"), SERVICES)
def test_a_change_of_a_service(letter: str, method: str, options: str) -> None:
    findings = findings_of(f"@service({options})\nclass Shop:\n    {method}")
    assert next((LETTERS[each.verdict.value] for each in findings), "-") == letter


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        ("def a(self, size: int = <<2 ~ 3>>) -> None: ...", "their default 2, so new servers"),
        ("<<def a(self, size: int = 1) -> None: ... ~ >>", "new servers lack the method"),
        ("<<pass ~ def a(self, size: int = 1) -> None: ...>>", "old servers lack the method"),
    ],
)
def test_the_implementation_of_a_declaration_counts(body: str, problem: str) -> None:
    [finding] = findings_of(f"""
        @service(name="Shop")
        class Declared(Protocol):
            def a(self, size: int = 1) -> None: ...
            def b(self) -> None: ...
        class Shop(Declared):
            def b(self) -> None: return None
            {body}
    """)
    assert problem in finding.problem


def test_a_changed_default_of_a_model_in_an_argument_breaks() -> None:
    [finding] = findings_of("""
        class Money(BaseModel): currency: str = <<'JPY' ~ 'USD'>>
        @service
        class Shop:
            def pay(self, money: Money) -> None: ...
    """)
    assert finding.verdict.value == "breaks"
    assert (finding.field, finding.problem[-17:]) == ("Money.currency", "s call then fails")
    assert finding.remedy.startswith("first let all clients set the field")


def test_a_description_of_0_5_0_equals_one_that_leaves_out_the_value_of_a_factory() -> None:
    module, _ = modules_of("""
        class Options(BaseModel): size: int = Field(default_factory=int)
        @service
        class Shop:
            def take(self, options: Options) -> None: ...
    """)
    new = interface_of(module["Shop"])
    [field] = new.classes["Options"].fields
    assert field.left_out_of == ("requests",)
    old = replace(new, classes={"Options": Class((replace(field, left_out_of=()),))})
    assert compare([old], [new]) == []


def test_a_type_that_only_pydantic_finds_never_passes() -> None:
    module, _ = modules_of("""
        def make():
            Size = int
            @dataclass
            class Inner: sizes: list['Size']
            class Outer(BaseModel): inner: Inner
            return Outer
        @service
        class Shop:
            def take(self, value: make()) -> None: ...
    """)
    service = interface_of(module["Shop"])
    assert compare([service], [service])[0].verdict.value == "cannot tell"


def test_a_long_chain_of_classes_is_followed_to_its_end() -> None:
    links = [f"class C{n}(Struct): next: list[C{n - 1}]\n" for n in range(1, 30)]
    [finding] = findings_of(
        f"class C0(Struct): size: <<int ~ str>>\n{''.join(links)}"
        "@service\nclass Shop:\n    def take(self, value: C29) -> None: ..."
    )
    assert finding.field == "C0.size"


def test_classes_of_one_name_stay_apart() -> None:
    [finding] = findings_of("""
        class T(Struct): x: int
        First = T
        class T(Struct): x: <<int ~ str>>
        @service
        class Shop:
            def take(self, first: First, second: T) -> None: ...
    """)
    assert finding.field == "T (2).x"


@pytest.mark.parametrize(
    ("is_equal", "value"),
    [
        (True, "{'b': {2, 1, 'x'}, 'a': (<<0 ~ 0.0>>, float('nan'), '\\ud800')}"),
        (True, "object()"),
        (True, "pydantic.SecretStr('<<a ~ b>>')"),
        (True, "Options()"),
        (False, "Options(<<1 ~ 2>>)"),
        (False, "[<<0 ~ False>>]"),
        (False, "{'<<a ~ b>>': 1}"),
        (False, "Version('<<1 ~ 2>>')"),
        (False, "numpy.array([<<1 ~ 2>>])"),
        (False, "pydantic.AnyUrl('http://<<a ~ b>>.example.com')"),
    ],
)
def test_defaults_are_compared_by_value(is_equal: bool, value: str) -> None:
    options = "@dataclass\nclass Options: size: int = 1<< ~ ; added: int = 2>>"
    old, new = modules_of(f"{ARRAYS}{VERSION}{options}\nvalue = {value}")
    texts = [json.dumps(constant(each["value"]), allow_nan=False) for each in (old, new)]
    assert are_equal(*map(json.loads, texts)) == is_equal
    assert "example" not in texts[0]


def test_a_default_may_contain_itself() -> None:
    items: list[Any] = []
    items.append(items)
    assert json.dumps(constant(items)).strip("[]") == '"<...>"'


def test_a_default_that_only_the_implementation_has_is_compared_but_not_shown() -> None:
    def version(declared: str, own: str) -> Service:
        source = f"""
@libevrpc.service
class Api:
    def get(self, key: str = {declared}) -> None: ...
class Shop(Api):
    def get(self, key={own}): return key
"""
        return interface_of(modules_of(source)[0]["Shop"])

    private = version("...", "'hunter2'")
    assert "hunter2" not in repr(private)
    assert compare([version("'hunter2'", "'hunter2'")], [private]) == []
    assert compare([private], [version("...", "'other'")])[0].verdict.value == "breaks"


def test_a_new_field_does_not_change_a_default_that_only_the_implementation_has() -> None:
    def version(key: str, more: str = "") -> Service:
        source = f"""
@dataclasses.dataclass
class Options:
    key: str
    {more}
@libevrpc.service
class Api:
    def get(self, options: Options = ...) -> None: ...
class Shop(Api):
    def get(self, options=Options({key!r})): pass
"""
        return interface_of(modules_of(f"import dataclasses{source}")[0]["Shop"])

    def verdicts(new: Service) -> set[str]:
        return {each.verdict.value for each in compare([version("hunter2")], [new])}

    assert "hunter2" not in repr(version("hunter2"))
    assert "breaks" not in verdicts(version("hunter2", "fast: bool = False"))
    assert "breaks" in verdicts(version("other", "fast: bool = False"))
