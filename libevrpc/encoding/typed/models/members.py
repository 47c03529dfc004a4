"""Carries the class of a union's member in a result, where a proxy would make another one of it.

`Celsius | Fahrenheit` reads `{"degrees": 90}` as Celsius. So the server reads such a result back.
If any member changes its class, all members of similar unions are named in marks (unset.py):

    {"degrees": {"**unset": ["**members", "Fahrenheit"]}, "degrees": 90}

A value that is no map with keys is named in the nearest map around it, with its path from there:
`date@["days", 0]`. A path that ends with `null` names a key of that map.

A proxy builds the named members first, and then validates the objects around them, as the handler
has. Calls by name keep the last value of a key, and so skip the marks.

The server tries that too. If it gives another value, the reply gets an entry that begins with `!`,
for which only a proxy fails the call. A reply without any map cannot say that, and is not sent.
"""

import contextlib
import json
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import lru_cache
from itertools import chain
from typing import Any, NamedTuple, get_args

import msgpack

from libevrpc.encoding.hints import Hint, marks_of, origin_of, union_of
from libevrpc.encoding.typed.comparison import Comparison
from libevrpc.encoding.typed.contents import COLLECTIONS, found_at, held
from libevrpc.encoding.typed.models.mark import MEMBERS_ENTRY, names_in_mark
from libevrpc.encoding.typed.models.moved_keys import move_keys
from libevrpc.encoding.typed.models.schemas import (
    Schema,
    dump_scalar,
    quick_json,
    schema_of,
    to_json,
)
from libevrpc.encoding.typed.models.unset import marked
from libevrpc.encoding.typed.other_types import JSON_SCALARS, SCALARS, Plain, Value
from libevrpc.encoding.typed.places import Place, hints_in, place_of, records_in
from libevrpc.encoding.typed.problems import UnfitError, at
from libevrpc.encoding.typed.records import KEPT_MAX, is_serializer, records_among
from libevrpc.encoding.typed.similar import (
    Classes,
    classes_in,
    has_similar,
    leading_fields,
    may_hold_similar,
    member_for,
)
from libevrpc.errors import with_article

_REFUSAL = "!"
_NOT_REBUILT = (
    "{} would arrive as {}, because both are sent alike and the reply cannot be read with the right"
    " class; use a union of classes that each have a Literal tag"
)
_Path = tuple[Any, ...]

# -- the server -------------------------------------------------------------------------------


def with_names(value: Value, plain: Plain, schema: Schema) -> Plain:
    """Return the JSON of a result with the marks that a proxy needs.

    Raises:
        UnfitError: a member would change its class, and the JSON has no map for a mark.
    """
    try:
        return _with_names(value, plain, schema)
    except UnfitError as error:
        parts = [plain]
        for each in parts:
            if _can_carry_mark(each):
                _mark(each, [f"{_REFUSAL}{error.path}: {error.problem}"])
                return plain
            parts += each if type(each) is list else ()
        raise


def _with_names(value: Value, plain: Plain, schema: Schema) -> Plain:
    """Do `with_names`, but raise UnfitError for every member that would change its class."""
    sent = classes_in(value, schema.place)
    if not any(map(any, sent.values())):
        return plain
    text = quick_json(plain)
    unnamed: Classes = {}
    with contextlib.suppress(Exception):  # A validator may refuse the wrong class in any way.
        unnamed = classes_in(_read_unnamed(text, schema), schema.place)
    if unnamed == sent:
        return plain
    with contextlib.suppress(Exception):  # A serializer may have moved a member from its path.
        named = _named(json.loads(text), value, schema)
        read = schema.read_with_objects(load_named(to_json(named).encode(), schema, is_json=True))
        if not _change(sent, classes_in(read, schema.place)) and _has_values(read, value, schema):
            return named
    if error := _change(sent, unnamed):
        raise error
    return plain  # The members arrive as equal values, or the proxy reports its own error.


def _change(sent: Classes, read: Classes) -> UnfitError | None:
    """Return the error for the first member of another class, unless that is an equal scalar."""
    for path, own in sent.items():
        others = read.get(path, [])
        if len(own) != len(others):  # A model has left out some values, so they form no pairs.
            own, others = list(Counter(own) - Counter(others)), list(Counter(others) - Counter(own))
        for one, other in zip(own, others, strict=False):
            is_equal = one is other or (other in JSON_SCALARS and one and issubclass(one, other))
            if one and other and not is_equal:
                names = with_article(one.__name__), with_article(other.__name__)
                return UnfitError(_NOT_REBUILT.format(*names), path)
    return None


def _has_values(read: Value, value: Value, schema: Schema) -> bool:
    """Return False if a serializer has moved a member, or written it otherwise than its class."""
    if not _has_own_writing(schema):
        return True
    # The dumps ignore masks and excluded fields, and the comparison the order of sets.
    is_alike = quick_json(schema.dump(read)) == quick_json(schema.dump(value))
    return is_alike or not Comparison().difference(value, read, schema.place)


@lru_cache(maxsize=KEPT_MAX)
def _has_own_writing(schema: Schema) -> bool:
    """Return True if a member may be written otherwise than its class alone would write it."""
    records = records_in(schema.hint)
    options = {key for each in records for key in each.config}
    passes_aliases = "alias_generator" in options and not all(each.is_pydantic for each in records)
    if passes_aliases or any(each.startswith("ser_json_") for each in options):
        return True
    if any(each.has_model_serializer for each in records):
        return True
    marks = chain.from_iterable(map(marks_of, hints_in(schema.hint)))
    fields = chain.from_iterable(each.fields.values() for each in records)
    return any(map(is_serializer, marks)) or any(each.serializers for each in fields)


def _read_unnamed(text: str | bytes, schema: Schema) -> Value:
    if not schema.reads_its_keys:
        text = quick_json(_readable(json.loads(text), schema))
    return schema.read(text)


def _members_in(value: Value, place: Place, path: _Path) -> Iterator[tuple[_Path, str]]:
    """Yield the path in JSON and the name of each member, after the members within it."""
    if value is None or not may_hold_similar(place):
        return
    kind: type = type(value)
    if isinstance(value, COLLECTIONS):
        for index, item in enumerate(value):
            yield from _members_in(item, place.item(index), (*path, index))
    elif isinstance(value, Mapping):
        for key, entry in value.items():
            [text] = dump_scalar({key: None})
            yield from _members_in(entry, place.entry(key), (*path, text))
            if place.keys.has_alternatives and (name := _name_for(key.__class__, place.keys)):
                yield (*path, text, None), name
    for name, steps, inner in leading_fields(kind, place):
        yield from _members_in(held(value, name, None), inner, path + steps)
    if has_similar(place) and (name := _name_for(kind, place)):
        yield path, name


@lru_cache(maxsize=KEPT_MAX)
def _name_for(kind: type, place: Place) -> str:
    """Return the name of the member for the objects of a class; empty if the union has none."""
    if (member := member_for(kind, place)) is None:
        return ""
    short, long = _names_of(member)
    return long if any(each.__name__ == short for each in place.classes - {member}) else short


def _names_of(kind: type) -> tuple[str, str]:
    return kind.__name__, f"{kind.__module__}.{kind.__qualname__}"


def _named(data: Plain, value: Value, schema: Schema) -> Plain:
    """Put a mark with the class of each member into the JSON of a result, and return that JSON."""
    entries: dict[_Path, list[str]] = {}
    for path, name in _members_in(value, schema.place, ()):
        is_key = path[-1:] == (None,)
        if not is_key and found_at(data, path, None) is None:  # Its model has left it out.
            continue
        depth = len(path) - (2 if is_key else 0)
        while depth >= 0 and not _can_carry_mark(found_at(data, path[:depth], None)):
            depth -= 1
        if depth >= 0:
            rest = f"@{to_json(path[depth:])}" if path[depth:] else ""
            entries.setdefault(path[:depth], []).append(name + rest)
    for path, own in entries.items():
        _mark(found_at(data, path, None), own)
    return data


def _can_carry_mark(part: Plain) -> bool:
    return type(part) is dict and bool(part)


def _mark(data: dict[str, Plain], entries: list[str]) -> None:
    with_mark = marked(data, [MEMBERS_ENTRY, *entries])
    data.clear()
    data.update(with_mark)


# -- the client -------------------------------------------------------------------------------


def load_named(message: bytes, schema: Schema, is_json: bool) -> Value:
    """Decode a result for `Schema.read_with_objects`; return None if it has no such mark.

    Raises:
        UnfitError: a named member cannot be made, or the server has found that it would change.
    """
    has_marks = False

    def map_of(pairs: list[tuple[Plain, Plain]]) -> Value:
        nonlocal has_marks
        first, *entries = names_in_mark(pairs) or [""]
        if first != MEMBERS_ENTRY:
            return dict(pairs)
        has_marks = True
        return _with_named_parts(dict(pairs), entries)

    if is_json:
        data = json.loads(message, object_pairs_hook=map_of)
    else:
        data = msgpack.unpackb(message, object_pairs_hook=map_of, strict_map_key=False)
    return _readable(_built(data, schema.place), schema) if has_marks else None


class _Named(NamedTuple):
    """A received part, and the name of its class."""

    name: str
    part: Plain


def _with_named_parts(data: dict[Plain, Plain], entries: list[str]) -> Plain:
    """Wrap the parts that the mark of a map names. The last one may be that map itself."""
    box = [data]
    keys: dict[Plain, _Named] = {}
    for entry in entries:
        if entry.startswith(_REFUSAL):
            where, _, problem = entry.removeprefix(_REFUSAL).partition(": ")
            raise UnfitError(problem, where)
        name, _, text = entry.partition("@")
        path: _Path = (0, *json.loads(text or "[]"))
        if path[-1] is None:
            keys[path[1]] = _Named(name, path[1])
        else:
            around = found_at(box, path[:-1], None)
            around[path[-1]] = _Named(name, around[path[-1]])
    return {keys.get(key, key): each for key, each in data.items()} if keys else box[0]


def _built(data: Plain, place: Place) -> Value:
    """Replace each `_Named` by its member, where the client's own annotation has such a union."""
    if type(data) in JSON_SCALARS:
        return data
    place, fields = _with_roots(place)
    if type(data) is list:
        return [at(index, _built, each, place.item(index)) for index, each in enumerate(data)]
    if type(data) is dict:
        return {
            _built(key, place.keys): at(key, _built, each, fields.get(key, place.entries))
            for key, each in data.items()
        }
    if type(data) is not _Named:
        return data
    part = _built(data.part, place)
    schema = _schema_named(data.name, place)
    return part if schema is None else schema.read_with_objects(_readable(part, schema))


@lru_cache(maxsize=KEPT_MAX)
def _with_roots(place: Place) -> tuple[Place, dict[str, Place]]:
    """Return a place with the roots of its `RootModel`s, and the places of all fields by key."""
    hints = list(place.hints)
    for each in hints:
        roots = [r.fields["root"].hint for r in place_of(each).records.values() if r.is_root_model]
        hints += (root for root in roots if root not in hints)
    place = place_of(*hints)
    fields: dict[str, list[Hint]] = {}
    for record in records_among(place.members):
        for field in record.fields.values():
            fields.setdefault(field.key, list(place.entry(field.key).hints)).append(field.hint)
    return place, {key: place_of(*each) for key, each in fields.items()}


@lru_cache(maxsize=KEPT_MAX)
def _schema_named(name: str, place: Place) -> Schema | None:
    """Return the schema of a named member; None if the part stays as it has been received."""
    if not place.has_alternatives or name in ("list", "dict"):
        return None
    # No other class is ever made of a received name.
    kinds = [each for each in {*place.classes, *SCALARS, *COLLECTIONS} if name in _names_of(each)]
    if not kinds:
        raise UnfitError(f"the server has sent the class {name[:100]}, which this union lacks")
    # The items of a tuple are validated with the object around it.
    generic = [each for each in place.members if origin_of(each) in kinds and get_args(each)]
    return schema_of(union_of(generic if generic and kinds != [tuple] else kinds))


def _readable(data: Value, schema: Schema) -> Value:
    if not schema.reads_its_keys:
        move_keys(data, schema.place)
    return data
