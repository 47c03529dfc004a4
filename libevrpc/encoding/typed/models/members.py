"""Carries the class of a union's member in a result, where a proxy would make another one of it.

`Celsius | Fahrenheit` reads `{"degrees": 90}` as Celsius. So the server reads such a result back.
If any member changes its class, all members of similar unions are named in marks (unset.py):

    {"degrees": {"**unset": ["**members", "Fahrenheit"]}, "degrees": 90}

A value that is no map with keys is named in the nearest map around it, with its path from there:
`date@["days", 0]`. A path that ends with `null` names a key of that map.

A proxy builds the named members first, and then validates the objects around them, as the handler
has. Clients of 0.4.0 and calls by name keep the last value of a key, and so skip the marks.

The server tries that too. If it gives another value, the reply gets an entry that begins with `!`,
for which a proxy fails the call. The server does not fail it, since other callers can read it.
"""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any, get_args

import msgpack

from libevrpc.encoding.hints import Hint, origin_of, union_of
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
from libevrpc.encoding.typed.other_types import Plain, Value
from libevrpc.encoding.typed.places import Place, hints_in, place_of
from libevrpc.encoding.typed.problems import UnfitError
from libevrpc.encoding.typed.records import KEPT_MAX, record_of
from libevrpc.encoding.typed.similar import (
    classes_in,
    has_similar,
    leading_fields,
    may_hold_similar,
    member_for,
)

_REFUSAL = "!"
_Path = tuple[Any, ...]

# -- the server -------------------------------------------------------------------------------


def with_names(value: Value, plain: Plain, schema: Schema) -> Plain:
    """Return the JSON of a result with the marks that a proxy needs.

    Raises:
        UnfitError: a member would change its class, and the JSON has no map for a mark.
    """
    classes = classes_in(value, schema.place)
    if not classes:
        return plain
    text = quick_json(plain)
    unnamed = None
    with contextlib.suppress(Exception):  # A validator may refuse the wrong class in any way.
        unnamed = _read_unnamed(text, schema)
        if classes_in(unnamed, schema.place) == classes:
            return plain
    with contextlib.suppress(Exception):  # A serializer may have moved a member from its path.
        named = _named(json.loads(text), value, schema)
        read = schema.read_with_objects(load_named(to_json(named).encode(), schema, is_json=True))
        # The dumps ignore masks and excluded fields, and the comparison the order of sets.
        is_alike = quick_json(schema.dump(read)) == quick_json(schema.dump(value))
        if is_alike and classes_in(read, schema.place) == classes:
            return named
        if not Comparison().difference(value, read, schema.place):
            return named
    if unnamed is None:  # The proxy reports its own error.
        return plain
    error = Comparison(validated=False).difference(value, unnamed, schema.place)
    if error is None:  # The members arrive as equal values, as a StrEnum does as its text.
        return plain
    parts = [plain]
    for each in parts:
        if _can_carry_mark(each):
            _mark(each, [f"{_REFUSAL}{error.path}: {error.problem}"])
            return plain
        parts += each if type(each) is list else ()
    raise error


def _read_unnamed(text: str | bytes, schema: Schema) -> Value:
    if not schema.reads_its_keys:
        text = quick_json(_readable(json.loads(text), schema))
    return schema.read(text)


def _members_in(value: Value, place: Place, path: _Path) -> Iterator[tuple[_Path, type]]:
    """Yield the path in JSON and the class of each member to name, after the members within it."""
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
            if place.keys.has_alternatives and (member := member_for(key.__class__, place.keys)):
                yield (*path, text, None), member
    else:
        for name, steps, inner in leading_fields(kind, place):
            yield from _members_in(held(value, name, None), inner, path + steps)
    if has_similar(place) and (member := member_for(kind, place)):
        yield path, member


def _named(data: Plain, value: Value, schema: Schema) -> Plain:
    """Put a mark with the class of each member into the JSON of a result, and return that JSON."""
    hints = _hints_by_name(schema)
    entries: dict[_Path, list[str]] = {}
    for path, kind in _members_in(value, schema.place, ()):
        is_key = path[-1:] == (None,)
        if not is_key and found_at(data, path, None) is None:  # Its model has left it out.
            continue
        depth = len(path) - (2 if is_key else 0)
        while depth >= 0 and not _can_carry_mark(found_at(data, path[:depth], None)):
            depth -= 1
        if depth >= 0:
            name = next(filter(hints.__contains__, _names_of(kind)))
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
        return _with_members(dict(pairs), entries, schema)

    if is_json:
        data = json.loads(message, object_pairs_hook=map_of)
    else:
        data = msgpack.unpackb(message, object_pairs_hook=map_of, strict_map_key=False)
    return _readable(data, schema) if has_marks else None


def _with_members(data: dict[Plain, Plain], entries: list[str], schema: Schema) -> Value:
    """Make the members that the mark of a map names. The last one may be that map itself."""
    box = [data]
    keys = {}
    for entry in entries:
        if entry.startswith(_REFUSAL):
            where, _, problem = entry.removeprefix(_REFUSAL).partition(": ")
            raise UnfitError(problem, where)
        name, _, text = entry.partition("@")
        path = json.loads(text) if text else []
        if path[-1:] == [None]:
            keys[path[0]] = _made(name, path[0], schema)
            continue
        path.insert(0, 0)
        around = found_at(box, tuple(path[:-1]), None)
        around[path[-1]] = _made(name, around[path[-1]], schema)
    if keys:
        return {keys.get(key, key): each for key, each in data.items()}
    return box[0]


def _made(name: str, part: Value, schema: Schema) -> Value:
    own = _schema_named(name, schema)
    return part if own is None else own.read_with_objects(_readable(part, own))


def _readable(data: Value, schema: Schema) -> Value:
    if not schema.reads_its_keys:
        move_keys(data, schema.place)
    return data


# -- the names of classes ---------------------------------------------------------------------


def _names_of(kind: type) -> tuple[str, str]:
    """Return the usual name of a class, and the one for a hint in which another class has that."""
    return kind.__name__, f"{kind.__module__}.{kind.__qualname__}"


@lru_cache(maxsize=KEPT_MAX)
def _schema_named(name: str, schema: Schema) -> Schema | None:
    """Return the schema of a named member; None if the member's JSON has its class already."""
    hint = _hints_by_name(schema).get(name)
    if hint is None:
        raise UnfitError(f"the server has sent the class {name[:100]}, which no union here has")
    return None if hint in (list, dict) else schema_of(hint)


@lru_cache(maxsize=KEPT_MAX)
def _hints_by_name(schema: Schema) -> dict[str, Hint]:
    """Return the classes within a hint. No other class is ever made of a received name."""
    variants: dict[type, list[Hint]] = {dict: [], list: []}
    for hint in hints_in(schema.hint):
        for kind in place_of(hint).classes:
            variants.setdefault(kind, [])
        # The items of other containers are validated later, but those of a set need a hash now.
        if get_args(hint) and (origin_of(hint) in (set, frozenset) or record_of(hint)):
            variants.setdefault(origin_of(hint), []).append(hint)
    counts = Counter(kind.__name__ for kind in variants)
    found = {}
    for kind, hints in variants.items():
        short, long = _names_of(kind)
        found[long] = union_of(hints) if hints else kind
        if counts[short] == 1:
            found[short] = found[long]
    return found
