"""Names the members of a result's unions whose JSON a proxy would read as another member.

The names travel beside the value, each with its path. The proxy gives each named part a subclass of
its own type, such as `dict`, and its unions then choose by the name that this part carries.
"""

import contextlib
from collections import Counter
from collections.abc import Sequence
from functools import cached_property
from typing import Any

import pydantic
from pydantic_core import SchemaValidator, core_schema

from libevrpc.encoding.typed.comparison import NOWHERE, Comparison
from libevrpc.encoding.typed.models.nodes import Node
from libevrpc.encoding.typed.models.schemas import Schema, Way
from libevrpc.encoding.typed.other_types import Plain, Value
from libevrpc.encoding.typed.writing import Name, Writing, Written

_PLACEHOLDER = f"\0{hash(__name__):x}\0"
"""Begins a text that no value has. Python salts the hash anew in each process."""
_AS_RESULT = Comparison(Writing(True, is_result=True))


class _Named:
    """A part of a message that knows its member.

    Attributes:
        reference: of that member's schema, if the part is to be read alone.
    """

    member = reference = ""
    is_used = False


_NAMED: dict[type, Any] = {
    kind: type(kind.__name__, (_Named, kind), {}) for kind in (dict, list, str, int, float)
}


def _named(plain: Plain, member: str, reference: str = "") -> Plain:
    """Return a part with its member's name. None and the booleans need none."""
    plain = _bare(plain)
    if type(plain) not in _NAMED:
        return plain
    named = _NAMED[type(plain)](plain)
    named.member, named.reference = member, reference
    return named


def _bare(part: Plain) -> Plain:
    return type(part).__bases__[1](part) if isinstance(part, _Named) else part


def with_names(data: Plain, names: Sequence[Name]) -> Plain:
    """Put each name on the part at its path, in which a list of one key stands for that key.

    Raises:
        ValueError: a path leads nowhere.
    """
    box = [data]
    keys: dict[int, tuple[dict[Plain, Plain], dict[Plain, str]]] = {}
    try:
        for path, member in sorted(names, key=lambda name: len(name[0])):
            holder: Plain = box
            *steps, last = 0, *path
            for step in steps:
                holder = holder[_key_in(holder, step)]
            if type(last) is list:
                keys.setdefault(id(holder), (holder, {}))[1][last[0]] = member
            else:
                last = _key_in(holder, last)
                holder[last] = _named(holder[last], member)
    except LookupError, TypeError:
        raise ValueError("the names of its unions' members do not fit it") from None
    for holder, members in keys.values():
        pairs = [(_named(k, members[k]) if k in members else k, e) for k, e in holder.items()]
        holder.clear()
        holder.update(pairs)
    return box[0]


def _key_in(holder: Plain, step: Plain) -> Plain:
    return str(step) if isinstance(holder, dict) and step not in holder else step  # as in JSON


def _split(part: Plain, path: list[Plain], found: list[tuple[list[Plain], _Named]]) -> Plain:
    """Return a value without its named parts, and add these to a list with their paths."""
    if isinstance(part, _Named):
        found.append((path, part))
    if isinstance(part, dict):
        keys = [_split(key, [*path, [_bare(key)]], found) for key in part]
        return {key: _split(part[key], [*path, key], found) for key in keys}
    if isinstance(part, list):
        return [_split(each, [*path, index], found) for index, each in enumerate(part)]
    return _bare(part)


class Members:
    """Writes and reads the results of one hint with the names of members. Any thread."""

    def __init__(self, schema: Schema) -> None:
        self._schema = schema

    def write(self, value: Value, way: Way) -> Written:
        """Return a result with the name of each of its similar members."""
        parts: list[Plain] = []
        dumped = self._schema.dumper(way, self._naming)(value, context=parts)
        found: list[tuple[list[Plain], _Named]] = []
        plain = _split(_filled(dumped, parts), [], found)
        return Written(plain, [(path, each.member) for path, each in found])

    def read(self, data: Plain) -> Value:
        """Validate a result that has named parts."""
        found: list[tuple[list[Plain], _Named]] = []
        plain = _split(data, [], found)
        with contextlib.suppress(pydantic.ValidationError):
            value = self._validate(data)
            if all(each.is_used for _, each in found):
                return value
        # The server may have a union where this version has none.
        return self._validate(with_names(plain, [(p, e.member) for p, e in found if e.is_used]))

    def _validate(self, data: Plain) -> Value:
        # Only lax rules take JSON's forms among Python's objects, such as a date as text.
        return self._validator.validate_python(data, strict=False)

    def _choices(self, union: Node) -> list[tuple[str, str, Node]]:
        """Return the name, a reference and the node of each member."""
        tree = self._schema.tree
        members = list(map(tree.resolved, tree.members(union)))
        counts = Counter(map(tree.label, members))
        names = [tree.label(each, is_long=counts[tree.label(each)] > 1) for each in members]
        return [(names[n], f"{id(union)} {n}", each) for n, each in enumerate(members)]

    def _naming(self, node: Node, original: Node) -> Node:
        """Let a similar union write a placeholder, since Pydantic would drop a part's class."""
        if id(original) not in self._schema.similar or "serialization" in node:
            return node
        choices = self._choices(original)

        def write(value: Value, dump: Any, info: Any) -> str:
            plain = _filled(dump(value), info.context)
            alike = [each for each in choices if each[2].get("cls") is type(value)]
            for name, reference, _ in alike or choices:
                if len(alike) == 1 or self._arrives(value, _named(plain, name, reference)):
                    plain = _named(plain, name)
                    break
            info.context.append(plain)
            return f"{_PLACEHOLDER}{len(info.context) - 1}"

        hook = {"type": "function-wrap", "function": write, "info_arg": True}
        return node | {"serialization": hook}

    def _arrives(self, value: Value, named: Plain) -> bool:
        if not isinstance(named, _Named):
            return False
        try:
            return _AS_RESULT.are_equal(value, self._validate(named), NOWHERE)
        except Exception:  # noqa: BLE001 - a validator may raise anything for another member
            return False

    @cached_property
    def _validator(self) -> SchemaValidator:
        members: dict[str, Any] = {}

        def choosing(node: Node, original: Node) -> Node:
            if id(original) not in self._schema.similar:
                return node
            named = {}
            pairs = zip(self._choices(original), self._schema.tree.members(node), strict=True)
            for (name, reference, _), member in pairs:
                reader = core_schema.no_info_before_validator_function(_bare, member)
                members[reference] = {**reader, "ref": reference}
                named[name] = core_schema.definition_reference_schema(reference)
            node["choices"] = list(named.values())
            text = "the server has sent a class that this union lacks; upgrade the client"
            return {
                "type": "tagged-union",
                "choices": named | {"": node},
                "discriminator": _member_of,
                "custom_error_type": "member",
                "custom_error_message": text,
            }

        schema = self._schema.for_reading(True, choosing)
        alone = {each: core_schema.definition_reference_schema(each) for each in members}
        schema["definitions"] += members.values()
        schema["schema"] = core_schema.tagged_union_schema(
            alone | {"": schema["schema"]}, lambda part: getattr(part, "reference", "")
        )
        return SchemaValidator(schema, _use_prebuilt=False)


def _member_of(part: Plain) -> str:
    if isinstance(part, _Named):
        part.is_used = True
    return getattr(part, "member", "")


def _filled(plain: Plain, parts: list[Plain]) -> Plain:
    """Return a dump with the named parts in place of their placeholders."""
    if type(plain) is dict:
        return {_as_key(_filled(key, parts)): _filled(each, parts) for key, each in plain.items()}
    if type(plain) is list:
        return [_filled(each, parts) for each in plain]
    if type(plain) is str and plain.startswith(_PLACEHOLDER):
        return parts[int(plain.removeprefix(_PLACEHOLDER))]
    return plain


def _as_key(key: Plain) -> Plain:
    return key if isinstance(key, str) else _named(str(key), getattr(key, "member", ""))
