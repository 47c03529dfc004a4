"""Drawn values arrive equal and of their classes, or their calls fail."""

import dataclasses
import os
import re
from collections import Counter, deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, time
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import get_args, get_type_hints

import msgspec
import pydantic
import pytest
from pydantic_core import core_schema, to_jsonable_python

from libevrpc import RpcError, UsageError
from libevrpc.encoding.typed.builder import check_hint
from libevrpc.encoding.typed.codec import JSON, MSGPACK
from libevrpc.encoding.typed.models.nodes import SAFE_CONFIG, SAFE_NODES
from unit_test.support.codecs import passed, returned
from unit_test.support.drawn_types import CONFIGS, MAPS, STRUCTS, Draw

pytestmark = pytest.mark.untraced
SEEDS = range(100 + 25 * int(os.environ.get("LIBEVRPC_TEST_SEEDS", "30")))
KINDS, ARRAYS = {MSGPACK: "MSGPACK", JSON: "JSON"}, (list, tuple, deque, Iterator)
SECRETS = (pydantic.SecretStr, pydantic.SecretBytes)

# What is known beside the allow-list, and makes the sender read a value back.
READ_BACK = """bytes time timedelta fraction complex missing-sentinel ellipsis is-instance
 is-subclass callable deque generator frozendict ordered-dict counter function-after
 function-before function-wrap function-plain chain lax-or-strict json-or-python named-tuple
 named-tuple-field call arguments arguments-v3 custom-error json url multi-host-url invalid
 option:serialization option:serialization_exclude_if option:extra_behavior option:post_init
 option:revalidate_instances option:coerce_numbers_to_str option:strip_whitespace option:to_lower
 option:to_upper option:now_op option:now_utc_offset option:on_error option:validate_default
 option:auto_collapse option:mode option:extras_keys_schema option:from_attributes
 option:custom_init option:init_only option:collect_init_only
 core:typed_dict_total core:revalidate_instances core:validate_default core:str_strip_whitespace
 core:str_to_lower core:str_to_upper core:ser_json_timedelta core:ser_json_temporal
 core:ser_json_bytes core:ser_json_inf_nan core:val_json_bytes core:validation_error_cause
 core:coerce_numbers_to_str core:polymorphic_serialization core:url_preserve_empty_path"""
# No annotation yields these: an error's placeholder, and parts of `validate_call` or of the core.
UNDRAWN = {"invalid", "arguments-v3", "core:typed_dict_total"} | ({"frozendict"} - {*MAPS})


def state(value):
    """Return the class and the exact value of a scalar. A zone counts by its offset."""
    if isinstance(value, datetime | time):
        return type(value), value.replace(tzinfo=None, fold=0), value.utcoffset()
    value = (type(value), value.get_secret_value()) if isinstance(value, SECRETS) else value
    return type(value), value if isinstance(value, Enum | type) else repr(value)


def fields_of(value):
    if isinstance(value, pydantic.BaseModel):
        return vars(value) | {"(extra)": value.model_extra or {}}
    names = getattr(value, "__struct_fields__", None) or getattr(value, "_fields", None)
    if dataclasses.is_dataclass(value):
        names = [each.name for each in dataclasses.fields(value)]
    return None if names is None else {name: getattr(value, name, "(absent)") for name in names}


def is_excluded(value, permits):
    return "exclude" in permits or ("exclude_if" in permits and not value)


@dataclasses.dataclass
class Judge:
    """Lists the differences between two values that no rule of the manual permits."""

    draw: Draw
    is_result: bool

    def changes(self, sent, got, permits, path="it"):
        if self.is_permitted(sent, got, permits):
            return []
        is_base = "subclass" in permits and type(got) is type(sent).__base__
        is_list = isinstance(sent, ARRAYS) and isinstance(got, list | Iterator)
        if not (type(sent) is type(got) or is_base or (is_list and permits & {"abstract", "any"})):
            return [f"{path}: {sent!r} arrives as {got!r}, another class"]
        if fields_of(got) is not None:
            return self.in_fields(sent, got, path)
        if not isinstance(sent, (*ARRAYS, Mapping, set, frozenset)):
            return [f"{path}: {sent!r} arrives as {got!r}"] * (state(sent) != state(got))
        if isinstance(sent, ARRAYS):
            sent, got = dict(enumerate(sent)), dict(enumerate(got))
        elif not isinstance(sent, Mapping):
            sent, got = dict.fromkeys(sent), dict.fromkeys(got)
        found, left = [], dict(got)
        for key in sent:
            twins = [each for each in left if not self.changes(key, each, permits | {"key"})][:1]
            if twins:
                found += self.changes(sent[key], left.pop(twins[0]), permits, f"{path}[{key!r}]")
            elif not is_excluded(sent[key], permits):
                found.append(f"{path}: {key!r} is not among {list(got)}")
        return found or [f"{path}: gains {left}"] * bool(left)

    def in_fields(self, sent, got, path):
        found, before = [], fields_of(sent)
        for name, value in fields_of(got).items():
            permits = self.draw.permits[type(got).__name__, name]
            if is_excluded(before.get(name), permits):
                continue
            found += self.changes(before.get(name, "(absent)"), value, permits, f"{path}.{name}")
            if isinstance(got, pydantic.BaseModel) and not self.is_result:
                was_set, is_set = (name in each.model_fields_set for each in (sent, got))
                if was_set != is_set and not (is_set and "set" in permits):
                    found.append(f"{path}.{name}: set is {was_set}, and arrives as {is_set}")
        return found

    def is_permitted(self, sent, got, permits):
        if "any" in permits and type(got) in {str, int, float, list, dict, NoneType} - {type(sent)}:
            if fields_of(sent) is not None:
                return type(got) in (dict, list)
            if type(sent) in (int, float, bool, NoneType):
                return "key" in permits and got == ("null" if sent is None else str(sent).lower())
            if not isinstance(sent, (*ARRAYS, Mapping)):
                own = msgspec.to_builtins(sent, enc_hook=to_jsonable_python)
                return got in (own, str(sent)) or got == to_jsonable_python(sent)
        if isinstance(sent, Enum) and "use_enum_values" in "".join(self.draw.classes):
            return state(got) in (state(sent), state(sent.value))  # an unvalidated default
        if type(sent) is type(got) is datetime and sent.tzinfo and got.tzinfo:
            return sent.utcoffset().seconds % 60 and sent.astimezone(UTC) == got
        if type(sent) is type(got) is Decimal and sent.is_zero():  # Its sign may go.
            return got.is_zero()
        if not self.is_result:
            return "union" in permits and isinstance(sent, Enum) and sent == got
        if isinstance(sent, SECRETS) and isinstance(got, type(sent)):
            try:
                got.get_secret_value()
            except UsageError:
                return True
        if "serializer" in permits and type(sent) is type(got):
            written = {float: lambda v: round(v, 1), str: str.upper}.get(type(sent))
            return written and state(written(sent)) == state(got)
        return False


def outcomes_of(draw):
    """Yield the verdict of each call, with the call and what has happened to it."""
    with draw.running() as evaluate:
        for text in draw.values if evaluate else ():
            try:
                evaluate(text)
            except Exception:  # noqa: BLE001 - the drawn class refuses the drawn value
                continue
            for send, kind in [(e, kind) for e in (passed, returned) for kind in KINDS]:
                call = f"{send.__name__}({draw.hint}, {text}, {KINDS[kind]})"
                expected = evaluate(text)
                try:
                    got = send(evaluate("hint"), evaluate(text), kind)
                    found = Judge(draw, send is returned).changes(expected, got, draw.permits[None])
                except (RpcError, UsageError) as error:
                    yield "refused", call, str(error)
                except Exception as error:  # noqa: BLE001
                    yield "wrong", call, f"raises {error!r}"
                else:
                    yield "wrong" if found else "arrived", call, "; ".join(found)


def check(seeds, is_plain=False):
    counts, faults = Counter(), {}
    for seed in seeds:
        for verdict, call, text in outcomes_of(draw := Draw(seed, is_plain)):
            counts[verdict] += 1
            if verdict == "wrong" or (is_plain and verdict == "refused"):
                faults[seed] = "\n".join([f"# seed {seed}: {text}", *draw.classes, call])
    assert not faults, "\n\n".join(sorted(faults.values(), key=len)[:10])
    assert counts["arrived"] > max(0.7 * counts.total(), 5 * len(seeds))


def test_everyday_types_always_arrive():
    check(range(100), is_plain=True)


@pytest.mark.parametrize("seeds", [SEEDS[:100], pytest.param(SEEDS[100:], marks=pytest.mark.slow)])
@pytest.mark.thinned
def test_no_drawn_value_changes(seeds):
    check(seeds)


def installed_parts():
    """Return the node types, the options of the safe ones, and the keys of a core configuration."""
    parts = {*get_args(core_schema.CoreSchemaType), *get_args(core_schema.CoreSchemaFieldType)}
    for name, each in vars(core_schema).items():
        if hasattr(each, "__total__") and "Ser" not in name and "type" in each.__annotations__:
            kind = get_args(get_type_hints(each)["type"])[0]
            parts |= {f"{kind}:{key}" for key in each.__annotations__ if kind in SAFE_NODES}
    return parts | {f"core:{key}" for key in core_schema.CoreConfig.__annotations__}


def parts_in(schema):
    if type(schema) is dict and type(kind := schema.get("type")) is str:
        yield from (kind, *(f"{kind}:{key}" for key in schema))
        yield from (f"core:{key}" for key in schema.get("config", ()))
    if type(schema) in (dict, list, tuple):
        for each in schema.values() if type(schema) is dict else schema:
            yield from parts_in(each)


def without_node(part):
    return re.sub("^(?!core:).*:", "option:", part)


def test_each_node_type_and_key_of_pydantic_is_on_one_list():
    safe = {f"{kind}:{key}" for kind, keys in SAFE_NODES.items() for key in keys}
    safe |= {*SAFE_NODES, *(f"core:{key}" for key in SAFE_CONFIG)}
    assert not {e for e in installed_parts() - safe if without_node(e) not in READ_BACK.split()}
    assert safe.isdisjoint(READ_BACK.split())
    struct = msgspec.defstruct("Empty", []).__struct_config__
    assert {key for key in dir(struct) if key[0] != "_"} <= set(re.findall(r"(\w+)=", STRUCTS))
    assert set(pydantic.ConfigDict.__annotations__) <= set(re.findall(r"(\w+)=", CONFIGS))


@pytest.mark.slow
def test_the_drawn_types_reach_each_node_type_and_key():
    reached, sources = set(), ""
    for draw in map(Draw, range(1700)):
        with draw.running() as evaluate, suppress(pydantic.PydanticUserError, UsageError):
            if evaluate:
                check_hint(evaluate("hint"))
                sources += " ".join(draw.classes)
                reached.update(parts_in(pydantic.TypeAdapter(evaluate("hint")).core_schema))
    assert not set(map(without_node, installed_parts())) - set(map(without_node, reached)) - UNDRAWN
    assert all(key in sources for key in re.findall(r"\w+=", f"{CONFIGS} {STRUCTS}"))
