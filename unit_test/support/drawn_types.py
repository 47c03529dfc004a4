"""Draws annotations and hard values as source text, so that a failure prints its own program."""

import contextlib
import re
import sys
import warnings
from collections import defaultdict
from random import Random
from types import ModuleType

PRELUDE = """
from typing import *; from collections import *; from datetime import *; from pydantic import *
import dataclasses, enum, ipaddress, msgspec, pathlib, pydantic, re, types, zoneinfo
from decimal import Decimal; from fractions import Fraction; from math import inf, nan
from uuid import UUID; from pydantic_core import core_schema as cs
from typing_extensions import TypedDict; A, F, ticks = Annotated, Field, []
Color = enum.Enum('Color', {'RED': 'red', 'ONE': '1'}); Level = enum.IntEnum('Level', 'LOW HIGH')
Word = enum.StrEnum('Word', 'RED NULL'); Bits = enum.Flag('Bits', 'R W')
Odd = enum.Enum('Odd', {'NONE': None, 'PAIR': (1, 2), 'HALF': 0.5, 'ONE': 1, 'TEXT': '1'})
def core(schema): return A[object, GetPydanticSchema(lambda *_: dict(schema))]
def having(hint, **keys): return A[hint, GetPydanticSchema(lambda t, make: make(t) | keys)]
def zone(seconds): return timezone(timedelta(seconds=seconds))
same, twice, through = lambda v: v, lambda v: v * 2, lambda v, handler: handler(v)
def tick(): ticks.append(0); return len(ticks)
def edited(owner, name, item): getattr(owner, name).append(item); return owner
class Inner(BaseModel): n: int = 1
class Child(Inner): more: int = 2
class Own(BaseModel, extra='allow'): __pydantic_extra__: dict[A[str, F(max_length=9)], date]
class Box[T](BaseModel): item: T
@dataclasses.dataclass
class Pair[T]: item: T
@pydantic.dataclasses.dataclass
class Seeded: start: dataclasses.InitVar[int] = 0
class Tree(BaseModel): n: float = 0.0; below: list['Tree'] = []
class Cat(BaseModel): tag: Literal['cat'] = 'cat'; n: int = 0
class Dog(BaseModel): tag: Literal['dog'] = 'dog'; n: int = 0
"""
# A row has annotations of the same values, those values, and the differences that it permits.
_PLAIN = r"""
int ; A[int, F(gt=-2**99, lt=2**99)] => 0 ; 1 ; -1 ; 2**53 + 1 ; 2**63 - 1
float => 0.0 ; -0.0 ; 1.0 ; 0.1 + 0.2 ; 1e22 ; 5e-324 ; 1.7976931348623157e308
str => '' ; '1' ; '1.10' ; 'null' ; 'NaN' ; '2024-01-02' ; 'red' ; ' Zoë 😀 ' ; '\0"\\\u2028'
bool => True ; False
int | None => None ; 0
date => date(2024, 1, 2) ; date.min ; date.max ; date(1970, 1, 1)
datetime => datetime(2024, 1, 2) ; datetime.max ; datetime(1969, 1, 2, 3, 4, 5, 6, UTC)
Decimal => Decimal('1.10') ; Decimal('-0') ; Decimal('1E+30') ; Decimal('0.' + '3' * 40)
UUID => UUID(int=0) ; UUID(int=2**128 - 1)
Color => Color.RED ; Color.ONE
Level => Level.LOW ; Level.HIGH
Literal['1', 'a'] => '1' ; 'a'
Inner => Inner() ; Inner(n=1) ; Inner(n=2)
"""
_HARD = r"""
int => 2**63 ; 2**64 ; -2**63 - 1 ; 10**40 ; 7
float ; A[float, F(allow_inf_nan=True)] => nan ; inf ; -inf ; -0.0 ; 2.0**64
A[float, F(gt=-9, lt=9, ge=-8, le=8, multiple_of=0.5)] => -0.0 ; 1.5
A[int, F(ge=0, le=2**70, multiple_of=2)] ; StrictInt => 0 ; 90 ; 2**66
Decimal => Decimal('NaN') ; Decimal('-Infinity') ; Decimal('1E-30') ; Decimal(1)
condecimal(gt=0, lt=9, ge=1, le=8, multiple_of=1, max_digits=5, decimal_places=2) => Decimal('2.0')
Fraction => Fraction(1, 3) ; Fraction(2) ; Fraction(-10**30, 7)
complex => 1j ; complex(-1.0, -0.0) ; complex(nan, inf) ; complex(1e22, 0.1)
str ; StrictStr ; A[str, F(coerce_numbers_to_str=True)] => 'PT1S' ; 'İß' ; '**unset' ; '\ud800'
having(str, pattern='.', regex_engine='python-re', min_length=1, max_length=9) => 'a' ; ' 1'
bytes => b'' ; b'abcd' ; b'\xff\0' ; 'é'.encode() ; b'1'
time => time(0) ; time(1, 2, 3, 4) ; time(1, tzinfo=zone(-5400)) ; time(1, tzinfo=zone(61))
datetime ; AwareDatetime => datetime(2024, 1, 2, tzinfo=zone(3601)) ; datetime(1, 2, 3, tzinfo=UTC)
datetime => datetime(1, 1, 1, tzinfo=zone(20700)) ; datetime(1970, 1, 1, 0, 0, 1) ; datetime.min
datetime => datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=zoneinfo.ZoneInfo('Europe/Berlin'))
PastDatetime ; having(datetime, now_utc_offset=0) => datetime(2001, 2, 3, 4, 5, 6, 7)
PastDate ; having(date, now_utc_offset=0) ; A[date, F(gt=date.min, le=date.max)] => date(2001, 2, 3)
timedelta => timedelta(0) ; timedelta(seconds=90) ; -timedelta.resolution ; timedelta(400, 0, 1)
timedelta => timedelta.max ; timedelta.min ; timedelta(99999, 1, 1)
UUID4 => UUID(int=5, version=4)
Literal[1, True, '1', None] => 1 ; True ; '1' ; None
Literal[Color.RED, b'a', 1.0, Level.HIGH] => Color.RED ; b'a' ; 1.0 ; Level.HIGH
Word => Word.RED ; Word.NULL
Bits => Bits.R ; Bits.R | Bits.W ; Bits(0)
Odd => Odd.NONE ; Odd.PAIR ; Odd.HALF ; Odd.ONE ; Odd.TEXT
int | MISSING => MISSING ; 1
None => None
types.EllipsisType => ...
type[int] => int ; bool
Callable[[], int] ; ImportString => int
InstanceOf[Inner] ; SerializeAsAny[Inner] ; SkipValidation[Inner] => Inner() ; Inner(n=3)
AnyUrl ; HttpUrl => {hint}('http://example.com') ; {hint}('https://u:p@ü.example:443/a b?c#d')
PostgresDsn => PostgresDsn('postgres://u:p@a.example:1,b.example:2/c')
pathlib.Path => pathlib.Path('a/../é') ; pathlib.Path('')
ipaddress.IPv6Address => ipaddress.IPv6Address('::1') ; ipaddress.IPv6Address('fe80::1%a')
re.Pattern => re.compile('a+') ; re.compile('a', re.I) ; re.compile(b'a')
Counter[str] => Counter() ; Counter({{'1': 0, 'é': -2}})
SecretStr => SecretStr('é') ; SecretStr('') ; SecretStr('**********') => secret
SecretBytes => SecretBytes(b'a') ; SecretBytes(b'\xff') => secret
Any ; JsonValue => None ; 1.0 ; -0.0 ; nan ; 2**70 ; '1' ; [True, {{'é': []}}] => any
Any => (1, 2) ; date.min ; Decimal('1.10') ; b'a' ; {{1: 2}} ; {{None: 1}} ; {{1: 2, '1': 3}} => any
Inner => Child() ; Child(n=2, more=3) => subclass
Own => Own() ; Own(day=date.min)
Box[float] ; Pair[float] => {hint}(item=-0.0) ; {hint}(item=inf)
Seeded => Seeded(1)
Tree => Tree() ; Tree(below=[Tree(n=nan), Tree(below=[])]) ; edited(Tree(), 'below', Tree())
Cat | Dog ; A[Cat | Dog, F(discriminator='tag')] => Cat() ; Dog() ; Dog(n=0)
A[A[int, Tag('int')] | A[str, Tag('str')], Discriminator(lambda v: type(v).__name__)] => 1 ; '1'
A[float, PlainSerializer(lambda v: round(v, 1))] => 0.25 ; 1.0 ; nan => serializer
A[str, PlainSerializer(str.upper, when_used='json')] => 'é' ; 'A' => serializer
A[str, PlainSerializer(twice)] ; A[str, WrapSerializer(lambda v, f: f(v) * 2)] => '1.10' ; ''
A[int, PlainSerializer(str)] ; having(int, serialization=cs.to_string_ser_schema()) => 1 ; 2**70
having(float, serialization=cs.format_ser_schema('.1f')) => 0.25 ; 1.0 => serializer
core(cs.custom_error_schema(cs.int_schema(), 'int_type')) => 1
having(Color, missing=lambda _: Color.RED) => Color.ONE
having(Inner, revalidate_instances='always') => Inner() ; Inner(n=2)
core(cs.typed_dict_schema({}, total=False, cls_name='Empty')) => dict()
having(int | str, auto_collapse=False, custom_error_type='int_type', custom_error_context={}) => 1
"""
# These take input and hold something else, so only a class that validates its fields has them.
_HELD = r"""
A[int, AfterValidator(twice)] ; A[int, BeforeValidator(twice)] => 0 ; 1
A[str, PlainValidator(twice)] ; A[str, WrapValidator(lambda v, f: f(v) * 2)] => '' ; '1.10'
constr(to_lower=True) ; constr(to_upper=True) ; constr(strip_whitespace=True) => ' İß ' ; 'a'
A[str, StringConstraints(ascii_only=True)] => 'a'
Json[list[int]] ; Json[Any] ; Json => '[1]' ; '[]'
Json[str] => '"1"' ; '"\\"a\\""'
Base64Bytes ; Base64Str => 'WVdKag==' ; ''
A[float | int | str, F(union_mode='left_to_right')] => 1 ; '1' ; 'a'
list[OnErrorOmit[int]] => [1, 'a'] ; []
core(cs.call_schema(cs.arguments_schema([], var_args_schema=cs.any_schema()), twice)) => [[1]]
"""
_WRAPPERS = """AfterValidator(same) ; BeforeValidator(same) ; WrapValidator(through) ; Strict()
 ; PlainValidator(same) ; PlainSerializer(same) ; WrapSerializer(through) ; SkipValidation"""
_COLLECTIONS = """list[{}] => [{}] ; tuple[{}, ...] => tuple([{}]) ; deque[{}] => deque([{}])
 ; A[list[{}], F(min_length=0, max_length=9, fail_fast=True)] => [{}] ; Iterable[{}] => [{}]
 ; Sequence[{}] => tuple([{}]) ; set[{}] => set([{}]) ; frozenset[{}] => frozenset([{}])"""
MAPS = ["dict"] * 4 + ["OrderedDict", "Mapping"] + ["frozendict"] * (sys.version_info >= (3, 15))
CONFIGS = """title='T' ; model_title_generator=repr ; field_title_generator=lambda n, _: n
 ; str_to_lower=True ; str_to_upper=True ; str_strip_whitespace=True ; str_min_length=1
 ; str_max_length=9 ; extra='allow' ; extra='forbid' ; frozen=True ; populate_by_name=True
 ; use_enum_values=True ; validate_assignment=True ; arbitrary_types_allowed=True
 ; from_attributes=True ; loc_by_alias=False ; alias_generator=str.upper ; ignored_types=(range,)
 ; alias_generator=AliasGenerator(serialization_alias=str.upper) ; allow_inf_nan=False
 ; json_schema_extra={'a': 1} ; json_encoders={Decimal: str, int: twice} ; strict=True
 ; revalidate_instances='always' ; revalidate_instances='subclass-instances'
 ; ser_json_timedelta='float' ; ser_json_temporal='seconds' ; ser_json_temporal='milliseconds'
 ; val_temporal_unit='milliseconds' ; ser_json_bytes='base64' ; val_json_bytes='hex'
 ; ser_json_bytes='base64', val_json_bytes='base64' ; ser_json_inf_nan='strings'
 ; ser_json_inf_nan='null' ; ser_json_inf_nan='constants' ; validate_default=True
 ; validate_return=True ; protected_namespaces=() ; hide_input_in_errors=True ; defer_build=True
 ; plugin_settings={} ; schema_generator=None ; json_schema_serialization_defaults_required=True
 ; json_schema_mode_override='serialization' ; coerce_numbers_to_str=True ; regex_engine='python-re'
 ; validation_error_cause=True ; use_attribute_docstrings=True ; cache_strings='none'
 ; validate_by_alias=False, validate_by_name=True ; serialize_by_alias=True
 ; url_preserve_empty_path=True ; polymorphic_serialization=True"""
_FIELDS = """alias='{n}é' ; serialization_alias='{n}s' ; validation_alias='{n}v' ; frozen=True
 ; validation_alias=AliasPath('{n}p', 'q') ; validation_alias=AliasPath('{n}p', 0) ; alias='{o}'
 ; validation_alias=AliasChoices('{n}c', '{o}') ; serialization_alias='{o}' ; exclude=True
 ; exclude_if=lambda v: not v ; validate_default=True"""
_BODIES = """_private: int = 1 ; @computed_field(alias='Sum')|def total(self) -> int: return 1
 ; def model_post_init(self, _): pass ; def __init__(self, **given): super().__init__(**given)
 ; @model_validator(mode='before')|@classmethod|def check(cls, v): return v
 ; @model_validator(mode='wrap')|@classmethod|def check(cls, v, f): return f(v)
 ; @model_validator(mode='after')|def check(self): return self
 ; @model_serializer(mode='wrap')|def write(self, f): return f(self)
 ; @field_serializer('a', mode='wrap')|def write(self, v, f): return f(v)
 ; @computed_field(exclude_if=bool)|def total(self) -> int: return 1"""
STRUCTS = """array_like=True ; frozen=True, cache_hash=True ; dict=True ; eq=False ; gc=False
 ; forbid_unknown_fields=True ; omit_defaults=True ; order=True ; repr_omit_defaults=True
 ; tag=True ; tag_field='kind' ; weakref=True ; rename='upper'"""
_HEADS = {
    "model": "class {}(BaseModel):",
    "checked": "@pydantic.dataclasses.dataclass(kw_only=True, config=dict({1}))\nclass {0}:",
    "dataclass": "@dataclasses.dataclass(kw_only=True, slots={2})\nclass {0}:",
    "dict": "@(with_config(dict({1})) if dict({1}) else same)\nclass {0}(TypedDict):",
    "tuple": "class {}(NamedTuple):",
    "struct": "class {0}(msgspec.Struct, kw_only=True, {3}):",
}


def _split(text):
    return text.replace("\n", "").split(" ; ")


def _rows(text):
    rows = (line.split(" => ") for line in text.strip().splitlines())
    each = [(hint, values, rest) for hints, values, *rest in rows for hint in _split(hints)]
    return [(hint, _split(values.format(hint=hint)), set(rest)) for hint, values, rest in each]


PLAIN, HARD, HELD = _rows(_PLAIN), _rows(_HARD), _rows(_HELD)
_shared = sys.modules["drawn_prelude"] = ModuleType("drawn_prelude")
exec(PRELUDE, vars(_shared))


class Draw:
    """The program of a seed. Its methods return a hint, texts of values, and permitted changes."""

    def __init__(self, seed, is_plain=False):
        self.random, self.is_plain = Random(seed), is_plain
        self.pick = self.random.choice
        self.classes, self.permits = [], defaultdict(set)  # by the names of a class and its field
        self.permits |= {e: {"set"} for e in (("Cat", "tag"), ("Dog", "tag"), ("Tree", "below"))}
        self.hint, values, self.permits[None] = self.any_type(self.pick((1, 1, 2, 2, 3)), False)
        self.values = list(dict.fromkeys(values))[:3]

    @contextlib.contextmanager
    def running(self):
        """Yield what evaluates a text among the classes; None if Pydantic refuses them."""
        sys.modules["drawn"] = ModuleType("drawn")
        names = vars(sys.modules["drawn"])
        names |= {key: each for key, each in vars(_shared).items() if key[:2] != "__"}

        def evaluate(text):
            _shared.ticks.clear()
            return eval(text, names)

        with warnings.catch_warnings(action="ignore"):
            try:
                exec("\n".join([*self.classes, f"hint = {self.hint}"]), names)
            except Exception:  # noqa: BLE001 - Pydantic's errors have no common base
                names.pop("hint", None)
            yield evaluate if "hint" in names else None
        del sys.modules["drawn"]

    def happens(self, share):
        return not self.is_plain and self.random.random() < share

    def some(self, values):
        return ", ".join(self.pick(values) for _ in range(self.pick((0, 1, 1, 2))))

    def leaf(self, is_held):
        hint, values, permits = self.pick(HARD + HELD * is_held if self.happens(0.45) else PLAIN)
        return hint, self.random.sample(values, len(values)), permits

    def any_type(self, depth, is_held):
        shapes = [self.record] * 6 + [self.collection] * 2 + [self.mapping]
        shapes += [self.union, self.union, self.wrapped] * (not self.is_plain)
        return self.pick(shapes)(depth - 1, is_held) if depth > 0 else self.leaf(is_held)

    def collection(self, depth, is_held):
        outer, make = self.pick(_split(_COLLECTIONS)[: 2 if self.is_plain else None]).split(" => ")
        hint, values, permits = self.any_type(0 if "set" in outer else depth, is_held)
        permits = permits | ({"abstract"} if outer.startswith(("Iter", "Seq")) else set())
        return outer.format(hint), [make.format(self.some(values)) for _ in range(3)], permits

    def mapping(self, depth, is_held):
        outer = "dict" if self.is_plain else self.pick(MAPS)
        key, keys, of_keys = self.leaf(is_held) if self.happens(0.6) else PLAIN[3]
        hint, values, permits = self.any_type(depth, is_held)
        pairs = [f"{each}: {self.pick(values)}" for each in keys]
        made = [f"{outer.replace('Mapping', 'dict')}({{{self.some(pairs)}}})" for _ in range(3)]
        return f"{outer}[{key}, {hint}]", made, permits | of_keys

    def union(self, depth, is_held):
        members = [self.any_type(depth, is_held), self.any_type(self.pick((0, depth)), is_held)]
        if (first := members[0][0]) in self.permits and self.happens(0.6):  # a class and its twin
            twin = first + "Twin"
            self.classes.append(self.classes[int(first[1:-1])].replace(first, twin))
            self.permits |= {(twin, name): self.permits[first, name] for name in "abc"}
            members[1] = twin, [each.replace(first, twin) for each in members[0][1]], members[0][2]
        hints, values, permits = zip(*members, strict=True)
        values = [self.pick(values[number % 2]) for number in range(4)]
        return f"Union[{', '.join(hints)}]", values, {"union"}.union(*permits)

    def wrapped(self, depth, is_held):
        hint, values, permits = self.any_type(depth, is_held)
        name, shape = f"C{len(self.classes)}_", self.random.randrange(6)
        if shape == 0:
            self.classes.append(f"class {name}(RootModel[{hint}]): pass")
            self.permits[name, "root"] = permits
            return name, [f"{name}({each})" for each in values], set()
        if shape == 1:
            self.classes.append(f"type {name} = {hint}")
            return name, values, permits
        if shape == 2:
            return f"tuple[{hint}, str]", [f"({each}, '1')" for each in values], permits
        return f"A[{hint}, {self.pick(_split(_WRAPPERS))}]", values, permits

    def record(self, depth, is_held):
        kind = self.pick(["model"] * 5 + ["dataclass", *_HEADS][: 6 if self.is_plain else 7])
        is_held = kind in ("model", "checked")
        config = ", ".join(self.random.sample(_split(CONFIGS), self.pick((1, 2, 3))))
        config *= self.happens(0.6) and not (kind == "dict" and "str_" in config)
        lines, calls, permits, edits = [], [[], [], []], {}, ["{}"] * 3
        for name, other in list(zip("abc", "bca", strict=True))[: self.pick((1, 1, 2, 3))]:
            hint, values, permits[name] = self.any_type(self.pick((0, depth, depth)), is_held)
            option = self.pick(_split(_FIELDS)).format(n=name, o=other)
            if kind != "struct" and self.happens(0.3 if is_held else 0.06):
                hint = f"A[{hint}, F({option})]"
                permits[name] = permits[name] | set(re.findall(r"exclude\w*", option))
            default = ""
            if kind not in ("tuple", "dict") and self.random.random() < 0.4:
                maker = {"dataclass": "dataclasses.field", "struct": "msgspec.field"}.get(kind, "F")
                default = f" = {maker}(default_factory=lambda: {self.pick(values)})"
                if kind == "model" and self.random.random() < 0.6:
                    default = f" = {self.pick(values)}"
                default *= not any(row[0] in hint for row in HELD)
                # A default instance may hold a secret or the value of a factory, which are sent.
                may_vary = re.search("factory|Secret", default) or (
                    re.search(r"C\d+_", default) and re.search("factory|Secret", str(self.classes))
                )
                permits[name] = permits[name] | ({"set"} if may_vary else set())
            if kind == "dict" and self.happens(0.3):
                hint = f"NotRequired[{hint}]"
            lines.append(f"{name}: {hint}{default}")
            for call in calls:
                if not (default or hint.startswith("NotR")) or self.random.random() < 0.5:
                    call.append(f"{name!r}: {self.pick(values)}")
        if kind == "model":
            lines += [f"model_config = dict({config})"] * bool(config)
            lines += self.pick(_split(_BODIES)).split("|") * self.happens(0.3)
            calls[0] += [self.pick(("'é': 1", "'A': None", "'as': 1"))] * ("'allow'" in config)
            if self.happens(0.2):
                made = self.pick(("tick", "lambda data: len(data)"))
                lines += ["bare: list[int] = F(default_factory=list); unedited: list[int] = []"]
                lines += ["inner: Inner = F(default_factory=Inner)"]
                lines += ["log: list[int] = []", f"made: int = F(default_factory={made})"]
                permits["log"], permits["made"], edits[0] = {"set"}, {"set"}, "edited({}, 'log', 1)"
        elif kind in ("checked", "dataclass") and self.happens(0.2):
            local = "d: int = dataclasses.field(init=False, default=1)"
            lines.append(self.pick(("def __post_init__(self): pass", local)))
        name = f"C{len(self.classes)}_"
        head = _HEADS[kind].format(name, config, self.happens(0.2), self.pick(_split(STRUCTS)))
        self.classes.append("\n    ".join([head, *lines]))
        self.permits |= {name: set()} | {(name, key): each for key, each in permits.items()}
        texts = [f"{{{', '.join(each)}}}" for each in calls]
        if kind == "dict":  # Its values do not know their class.
            return name, texts, set().union(*permits.values())
        make = f"{name}(**{{}})"
        if is_held and "alias" in config + "".join(lines):
            make = f"TypeAdapter({name}).validate_python({{}}, by_name=True, by_alias=False)"
        values = [edit.format(make.format(each)) for edit, each in zip(edits, texts, strict=True)]
        return name, values, set()
