"""Makes the example request of a method: from declared examples, else from defaults and limits.

It calls no validator of the program, since any reader of a description makes it run.
"""

import base64
import enum
import operator
from collections.abc import Collection, Iterable, Mapping, Set
from decimal import Decimal
from fractions import Fraction
from types import NoneType
from typing import Any, NamedTuple, TypeVar, get_args
from uuid import UUID

from libevrpc.encoding.hints import UNIONS, Hint, bare, is_alias, one_layer_less, origin_of
from libevrpc.encoding.typed.contents import put
from libevrpc.encoding.typed.declared import Declared, examples_in, facts_around, facts_in, facts_of
from libevrpc.encoding.typed.definitions import hidden_fields
from libevrpc.encoding.typed.other_types import BYTES, JSON_SCALARS, Plain, is_array, is_model
from libevrpc.encoding.typed.own_types import conversion_of
from libevrpc.encoding.typed.pattern_texts import text_matching
from libevrpc.encoding.typed.records import Record, literals_of, record_of

_DEPTH_MAX = 3
"""Deeper classes of an example have only required fields: each level multiplies its size."""
_LENGTH_MAX = 10_000
"""An example ignores a longer least length. The lengths of nested values multiply."""
_BOUNDS = {"gt": operator.gt, "ge": operator.ge, "lt": operator.lt, "le": operator.le}
_TEXTS = {  # These are names of classes, since Pydantic may not be installed.
    **dict.fromkeys(("datetime", "AwareDatetime", "PastDatetime"), "2000-01-01T00:00:00Z"),
    "NaiveDatetime": "2000-01-01T00:00:00",
    "FutureDatetime": "2100-01-01T00:00:00Z",
    **dict.fromkeys(("date", "PastDate"), "2000-01-01"),
    "FutureDate": "2100-01-01",
    "time": "00:00:00",
    "timedelta": "PT0S",
    **dict.fromkeys(("EmailStr", "NameEmail"), "user@example.com"),
    **dict.fromkeys(("IPv4Address", "IPv4Network"), "192.0.2.1"),  # RFC 5737
    **dict.fromkeys(("IPvAnyAddress", "IPvAnyInterface", "IPvAnyNetwork"), "192.0.2.1"),
    **dict.fromkeys(("IPv6Address", "IPv6Network"), "2001:db8::1"),  # RFC 3849
    **dict.fromkeys(("ByteSize", "Fraction", "Json", "complex"), "0"),
}


class _Spot(NamedTuple):
    """Where in a request a value stands."""

    within: tuple[Hint, ...] = ()  # the classes and aliases around it
    length_max: int = _LENGTH_MAX  # the most items or characters that it may have


def example_request(hints: Mapping[str, Hint], defaults: Mapping[str, object]) -> Plain:
    """Return arguments for the parameters of a method, in JSON's types."""
    return {name: _example(hint, {}, _Spot(), defaults[name]) for name, hint in hints.items()}


def _example(hint: Hint, outer: Declared, spot: _Spot, default: object = None) -> Plain:
    """Return a value of a type. `outer` is what was declared further out."""
    facts = facts_around(hint) | outer
    if examples := facts.get("examples"):
        return examples[0]
    if _is_usable(default, facts):
        return default
    kind = origin_of(hint)
    if len(spot.within) >= _DEPTH_MAX * (2 if kind in spot.within else 4):
        return None  # Required fields may form a circle.
    if (inner := one_layer_less(hint)) is not hint:
        return _example(inner, facts, spot._replace(within=spot.within + (kind,) * is_alias(hint)))
    if kind in UNIONS:
        return _example(_member(get_args(hint), spot), facts, spot)
    if isinstance(hint, TypeVar):
        return _example(hint.__bound__ or (*hint.__constraints__, Any)[0], facts, spot)
    if not isinstance(kind, type) or issubclass(kind, enum.Enum):
        given = [each.value for each in hint] if isinstance(kind, type) else literals_of(hint)
        return next((each for each in given if type(each) in JSON_SCALARS), None)
    if conversion := conversion_of(kind):
        return _example(conversion.sent_as, facts, spot)
    if record := record_of(hint):
        return _object(record, spot._replace(within=(*spot.within, kind)))
    if is_array(kind):
        return {"dtype": "<f4", "shape": [0], "data": ""}
    is_container = issubclass(kind, Collection) or (issubclass(kind, Iterable) and get_args(hint))
    if is_container and not issubclass(kind, (str, *BYTES)):
        return _container(kind, get_args(hint), facts, spot)
    if kind in (int, float, Decimal):
        return _number(kind, facts)
    if kind is bool:
        return False
    return None if kind in (NoneType, Any, object) else _text(kind, facts, spot)


def _is_usable(default: Any, facts: Declared) -> bool:
    """Return True for a plain default that may be sent. An unsent one is never validated."""
    if type(default) is str:
        return bool(default) or not facts.keys() & {"pattern", "min_length"}
    number = _exact(default) if type(default) in (bool, int, float) else None
    return number is not None and _fits(number, facts)


def _fits(number: Fraction, facts: Declared) -> bool:
    bounds = ((test, _exact(facts.get(name))) for name, test in _BOUNDS.items())
    return all(bound is None or test(number, bound) for test, bound in bounds)


def _exact(number: Any) -> Fraction | None:
    """Return a finite number as it is written, so that 0.1 is one tenth; else None."""
    if isinstance(number, float):
        number = Decimal(repr(float(number)))
    is_finite = isinstance(number, int | Decimal) and Decimal(number).is_finite()
    return Fraction(number) if is_finite else None


def _length(facts: Declared, spot: _Spot, usual: int = 0) -> int:
    """Return the length nearest to the usual one that the limits allow."""
    least: int = facts.get("min_length", 0)
    return min(
        max(usual, least if least <= spot.length_max else 0), int(facts.get("max_length", 1e9))
    )


def _member(members: tuple[Hint, ...], spot: _Spot) -> Hint:
    """Return the first member of a union; in a deep place, one that ends a recursion."""
    if len(spot.within) < _DEPTH_MAX:
        return members[0]
    if NoneType in members:
        return NoneType
    return min(members, key=lambda each: origin_of(bare(each)) in spot.within)


def _object(record: Record, spot: _Spot) -> Plain:
    if examples := list(examples_in(record.config.get("json_schema_extra"))):
        return examples[0]
    values, hidden = record.tag_map(), hidden_fields(record)
    for each in record.fields.values():
        facts = facts_of(record, each)
        is_wanted = len(spot.within) <= _DEPTH_MAX and (
            not record.is_pydantic or "examples" in facts
        )
        if each.required or is_wanted or literals_of(each.hint) or record.is_root_model:
            # Pydantic's `Field` may also give an alias to a field of a dataclass or a TypedDict.
            alias = None if record.is_pydantic else facts.get("validation_alias")
            value = _example(each.hint, facts, spot, None if each.name in hidden else each.default)
            put(values, (alias,) if isinstance(alias, str) else each.read_path, value)
    if record.is_root_model:
        return values["root"]
    return list(values.values()) if record.is_array else values


def _container(kind: type, arguments: tuple[Hint, ...], facts: Declared, spot: _Spot) -> Plain:
    if kind is tuple and ... not in arguments:
        return [_example(each, {}, spot) for each in arguments]
    is_map = issubclass(kind, Mapping)
    count = _length(
        facts, spot, int(not is_map and any(arguments) and len(spot.within) < _DEPTH_MAX)
    )
    first, second, *_ = *arguments, str, int
    spot = spot._replace(length_max=spot.length_max // (count or 1))
    items = [_example(first, {}, spot)] * count if count else []
    if issubclass(kind, Mapping | Set):  # Keys must differ, and JSON has only plain ones.
        items = [_nth_key(each, index) for index, each in enumerate(items)]
    if is_map:
        return {key: _example(second, {}, spot) for key in items if type(key) in JSON_SCALARS}
    return items


def _nth_key(first: Any, index: int) -> Plain:
    return first + type(first)(index) if index and type(first) in (str, int, float) else first


def _number(kind: type, facts: Declared) -> Plain:
    """Return zero if that is allowed, and else a number near a bound or between the bounds."""
    bounds = [each for name in _BOUNDS if (each := _exact(facts.get(name))) is not None]
    step = _exact(facts.get("multiple_of")) or Fraction(1)
    near = [
        (each // step + offset) * step for each in (Fraction(), *bounds) for offset in (0, 1, -1)
    ]
    middle = Fraction(sum(bounds), len(bounds) or 1)
    number = next((each for each in near if _fits(each, facts)), middle)
    return str(Decimal(number.numerator) / number.denominator) if kind is Decimal else kind(number)


def _text(kind: type, facts: Declared, spot: _Spot) -> str:
    """Return a value that is sent as text, as are most types that only Pydantic knows."""
    if kind is UUID:
        version = facts.get("uuid_version", 0)
        return f"00000000-0000-{version}000-{8 if version else 0}000-000000000000"
    for base in kind.__mro__:
        if known := _TEXTS.get(base.__name__):
            return known.removesuffix("Z" * ("tz" in facts)) + "Z" * bool(facts.get("tz"))
        if base.__name__.endswith("Url") and base.__module__.startswith("pydantic"):
            facts = facts_in([getattr(kind, "_constraints", None)]) | facts
            return f"{facts.get('allowed_schemes', ['https'])[0]}://example.com/"
    length = _length(facts, spot)
    text = text_matching(facts.get("pattern", ""), length, spot.length_max).ljust(length, "a")
    is_base64 = kind in BYTES and not any(map(is_model, spot.within))
    return base64.b64encode(text.encode()).decode() if is_base64 else text
