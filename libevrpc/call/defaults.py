"""Fails a call whose server would give an unset field another default than its caller has.

A caller does not send the unset fields of Pydantic's models. So its requests carry a *table* with a
digest of each such default, and the server compares the fields that both sides have. Classes are
paired by the fields that lead to them, since their names may change.

The table lists classes, separated by ";". The first one stands for the parameters. Each has the
digest of its name and then its fields, separated by ",". A field has the digest of its key, that of
its default if it may be left out, and the index of each class within it after a ".".
"""

import base64
import enum
import hashlib
import math
import re
from collections.abc import Iterable, Iterator, Mapping, Set
from decimal import Decimal
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

from libevrpc.encoding.hints import Hint
from libevrpc.encoding.typed.contents import COLLECTIONS, held
from libevrpc.encoding.typed.definitions import is_secret
from libevrpc.encoding.typed.other_types import JSON_SCALARS, Value, is_model
from libevrpc.encoding.typed.places import hints_in, records_in
from libevrpc.encoding.typed.problems import UnfitError, at
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, record_of, records_among

TABLE_CHARACTERS_MAX = 24_000
"""For about 2,500 defaults. One digest stands for a longer table, and then all must agree."""
_STEPS_MAX = 200_000
"""Of fields and pairs of classes that one comparison visits. The table comes from the caller."""
_DIGITS = 4
_NONE, _WHOLE, _BY_NAME = "-", "#", "by name"
_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")
_DIFFERS = (
    "this field is not set, and the server's default differs from the caller's; set the field,"
    " or give both sides a default_factory if the value varies"
)
_NOT_A_MODEL = "the server takes no model here, so unset fields would be lost; pass model_dump()"

type _Suspects = dict[type, dict[str, set[str]]]
"""The caller's digests of those defaults that the server may not make, by class and field."""


class _Entry(NamedTuple):
    """A field or a parameter: its keys, the usual one first, and the classes directly within it."""

    name: str
    keys: list[str]
    classes: list[Record]


class _Line(NamedTuple):
    """A class of the caller: the digest of its name, and each field's default and inner lines."""

    name: str
    fields: dict[str, tuple[str, list[int]]]


class Defaults:
    """The defaults within the arguments of one method. Immutable, any thread.

    Args:
        hints: of the parameters, by their names or positions.
        positional: the names of those that a call by name may pass by position.
        by_name: the hints are only the classes of the arguments.
    """

    def __init__(
        self, hints: Mapping[str, Hint], positional: Iterable[str] = (), by_name: bool = False
    ) -> None:
        self._hints, self._by_name = hints, by_name
        self._places = {name: str(index) for index, name in enumerate(positional)}
        self._suspects = lru_cache(maxsize=64)(self._compared)
        self.may_differ = lru_cache(maxsize=64)(self._may_differ)

    @cached_property
    def _parameters(self) -> list[_Entry]:
        return [
            _Entry(name, [_digest(name), _digest(self._places.get(name, name))], _classes_in(hint))
            for name, hint in self._hints.items()
        ]

    @cached_property
    def _indexes(self) -> dict[Record, int]:
        """The line of each class that has defaults, or leads to such a class."""
        every = dict.fromkeys(records_among(hints_in(*self._hints.values())))
        needed = _leading_to({each for each in every if _digests_of(each)}, every)
        return {each: n for n, each in enumerate((e for e in every if e in needed), 1)}

    @cached_property
    def table(self) -> str:
        """What a caller sends; empty if it leaves out no field."""
        indexes = self._indexes

        def line(name: str, entries: list[_Entry], digests: Mapping[str, str]) -> str:
            fields = []
            for each in entries:
                inner = "".join(f".{indexes[kind]}" for kind in each.classes if kind in indexes)
                if inner or each.name in digests:
                    fields.append(each.keys[0] + digests.get(each.name, "") + inner)
            return ",".join([_digest(name), *fields])

        lines = [line(e.kind.__name__, _entries_of(e), _digests_of(e)) for e in indexes]
        text = ";".join([line(_BY_NAME * self._by_name, self._parameters, {}), *lines])
        if len(text) > TABLE_CHARACTERS_MAX:
            return _WHOLE + hashlib.sha256(text.encode()).hexdigest()
        return text if lines else ""

    def _may_differ(self, table: str) -> bool:
        """Return False if no request with this table needs a `check`."""
        try:
            return bool(table and self._suspects(table)[0])
        except UnfitError:
            return True

    def check(self, table: str, arguments: Mapping[str, Value]) -> None:
        """Raise UnfitError if an unset field has got another default than its caller's."""
        suspects, leading = self._suspects(table)
        if suspects:
            for name, value in arguments.items():
                at(name, _check, value, suspects, leading)

    def _compared(self, table: str) -> tuple[_Suspects, Set[Record]]:
        """Return the suspects, and the classes whose objects may hold one."""
        every = records_among(hints_in(*self._hints.values()))
        suspects: _Suspects = {}
        if table.startswith(_WHOLE):
            for record in every if table != self.table else ():
                suspects[record.kind] = {name: {_WHOLE} for name in _digests_of(record)}
        else:
            try:
                for record, name, digest in self._pairs(table):
                    if digest != _digests_of(record, certain_only=True).get(name):
                        suspects.setdefault(record.kind, {}).setdefault(name, set()).add(digest)
            except UnfitError:
                raise
            except LookupError, ValueError:
                raise UnfitError("the table of the caller's defaults is damaged") from None
        return suspects, _leading_to({each for each in every if each.kind in suspects}, every)

    def _pairs(self, table: str) -> Iterator[tuple[Record, str, str]]:
        """Yield each field that both sides have, with the digest of the caller's default."""
        if len(table) > TABLE_CHARACTERS_MAX:
            raise ValueError
        lines = list(map(_parsed, table.split(";")))
        left: list[tuple[Record | None, int]] = [(None, 0)]
        seen, steps = set(left), 0
        for record, index in left:
            theirs = lines[index].fields
            for entry in _entries_of(record) if record else self._parameters:
                digest, inner = next((theirs[key] for key in entry.keys if key in theirs), ("", []))
                if record and digest:
                    yield record, entry.name, digest
                if inner and not (record or entry.classes) and lines[0].name == _digest(_BY_NAME):
                    raise UnfitError(_NOT_A_MODEL).within(entry.name)
                steps += 1 + len(inner) * len(entry.classes)
                if steps > _STEPS_MAX:
                    raise ValueError
                new = set(self._paired(entry.classes, {n: lines[n].name for n in inner})) - seen
                left += new
                seen |= new

    def _paired(self, own: list[Record], theirs: dict[int, str]) -> Iterator[tuple[Record, int]]:
        """Pair the classes of one field with the caller's lines, which have these names."""
        names = {each: _digest(each.kind.__name__) for each in own} if theirs else {}
        renamed = [index for index, name in theirs.items() if name not in names.values()]
        for record, name in names.items():
            same = [index for index in theirs if theirs[index] == name]
            twins = [each for each in own if names[each] == name and each in self._indexes]
            if same and len(same) == len(twins):  # as in `v1.Config | v2.Config`
                yield from (pair for pair in zip(twins, same, strict=True) if pair[0] is record)
            else:
                yield from ((record, index) for index in same or renamed)


def _parsed(line: str) -> _Line:
    name, *fields = line.split(",")
    parts = ((each[:_DIGITS], *each[_DIGITS:].split(".")) for each in fields)
    return _Line(name, {key: (digest, list(map(int, inner))) for key, digest, *inner in parts})


def _classes_in(hint: Hint) -> list[Record]:
    return list(dict.fromkeys(records_among(hints_in(hint, in_records=False))))


@lru_cache(maxsize=KEPT_MAX)
def _entries_of(record: Record) -> list[_Entry]:
    entries = [_Entry("__pydantic_extra__", [_digest("*")], _classes_in(record.extra))]
    for field in record.fields.values():
        keys = [".".join(map(str, each)) for each in (field.read_path, *field.read_paths)]
        entries.append(_Entry(field.name, list(map(_digest, keys)), _classes_in(field.hint)))
    return entries


def _leading_to(goals: set[Record], every: Iterable[Record]) -> set[Record]:
    """Return some classes, and all that contain one of them."""
    holders: dict[Record, list[Record]] = {}
    for record in every:
        for inner in (kind for each in _entries_of(record) for kind in each.classes):
            holders.setdefault(inner, []).append(record)
    left = list(goals)
    for each in left:
        left += (new := set(holders.get(each, ())) - goals)
        goals |= new
    return goals


def _remade(record: Record) -> dict[str, Any]:
    """Return each default that a caller leaves out, by the name of its field."""
    if not is_model(record.kind):
        return {}
    from libevrpc.encoding.typed.models.remade import defaults_of

    return {name: each for name, each in defaults_of(record).items() if each}


@lru_cache(maxsize=KEPT_MAX)
def _digests_of(record: Record, certain_only: bool = False) -> dict[str, str]:
    found = ((n, e) for n, e in _remade(record).items() if e.is_certain or not certain_only)
    return {name: _digest_of(each.value, record.fields[name]) for name, each in found}


def _check(value: Value, suspects: _Suspects, leading: Set[Record]) -> None:
    if record := record_of(type(value)):
        given = getattr(value, "model_fields_set", None)
        for name, digests in suspects.get(record.kind, {}).items():
            part, field = held(value, name, None), record.fields[name]
            is_unset = part is field.default if given is None else name not in given
            if is_unset and digests != {_digest_of(part, field)}:
                raise UnfitError(_DIFFERS).within(name)
        is_generic = getattr(record.kind, "__parameters__", ())
        for each in _entries_of(record):
            if is_generic or not leading.isdisjoint(each.classes):
                at(each.name, _check, held(value, each.name, None), suspects, leading)
    elif isinstance(value, (Mapping, *COLLECTIONS)):
        for key, each in value.items() if isinstance(value, Mapping) else enumerate(value):
            if type(each) not in JSON_SCALARS:
                at(key, _check, each, suspects, leading)


def _digest_of(default: Value, field: Field) -> str:
    """Return the same digest in every process, whatever the classes of a default are named."""
    listed = records_in(field.hint)

    def spelled(value: Value) -> str:
        if isinstance(value, enum.Enum):
            return spelled(value.value)
        if record := record_of(type(value)):
            # The table has the unset fields of an annotated model, so that one may be added.
            given = getattr(value, "model_fields_set", ())
            skipped = _remade(record).keys() - given if record in listed else set()
            names = (n for n, e in record.fields.items() if not (e.stays_local or n in skipped))
            return spelled({record.fields[n].read_path: held(value, n, None) for n in names})
        if isinstance(value, (Mapping, *COLLECTIONS)):
            parts = map(spelled, value.items() if isinstance(value, Mapping) else value)
            return str(sorted(parts) if isinstance(value, Mapping | Set) else list(parts))
        if type(value) in (float, Decimal) and math.isfinite(value) and value == int(value):
            return str(int(value))
        kind: Any = type(value)
        is_plain = kind in JSON_SCALARS or kind.__str__ is object.__str__
        return _ADDRESS.sub("", repr(value if is_plain else str(value)))

    if is_secret(field.hint) and default:  # A caller sends it, and must not be able to guess ours.
        return _digest("secret")
    return _NONE if default is None else _digest(spelled(default))


@lru_cache(maxsize=KEPT_MAX)
def _digest(text: str) -> str:
    data = hashlib.sha256(text.encode(errors="backslashreplace")).digest()
    return base64.urlsafe_b64encode(data).decode()[:_DIGITS]
