"""`Additions`: adds to Pydantic's dump the fields that were not set, but that the receiver needs.

Those are the defaults that can be sent (defaults.py), the values of factories such as `uuid4`, and
the tags by which a union finds its member. A mark names them (unset.py).

All objects of a class at one place are handled together, which leaves most of the work to loops in
C. Those that lack only constants share their mark. The constants follow it directly, so that the
receiver can remove both without decoding them (prefixes.py).
"""

from collections import defaultdict
from collections.abc import Mapping
from functools import cached_property, lru_cache
from itertools import chain
from operator import attrgetter, methodcaller
from types import GenericAlias
from typing import Any, NamedTuple

from libevrpc.encoding.typed.contents import COLLECTIONS, holds
from libevrpc.encoding.typed.models.defaults import Policy
from libevrpc.encoding.typed.models.instances import with_changed_defaults
from libevrpc.encoding.typed.models.schemas import Schema, schema_of, schema_of_field
from libevrpc.encoding.typed.models.unset import mark_for
from libevrpc.encoding.typed.other_types import SCALARS, Plain, Value, is_model
from libevrpc.encoding.typed.places import holds_records
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, record_of

Map = dict[str, Plain]
_Shape = tuple[Any, ...]
"""The keys of a model's dump, and then its unset fields that differ from their defaults."""
_SHAPES_KEPT = 1024
"""For each class, the prefixes of so many combinations of set fields are kept."""
_fields_set_of = attrgetter("__pydantic_fields_set__")


class Column(NamedTuple):
    """One field of several models of a class, with the dumps of those models."""

    record: Record
    field: Field
    models: list[Value]
    plains: list[Map]


class _Prefix(NamedTuple):
    """The constant defaults that a dump lacks: alone, and preceded by the mark of the dump."""

    constants: Map
    marked: Map


def parts_of(field: Field, models: list[Value], plains: list[Map]) -> tuple[list[Value], Plain]:
    """Return the values and the dumps of a field, from the models whose dumps have it."""
    values = []
    written = []
    for model, plain in zip(models, plains, strict=True):
        if field.key in plain:
            values.append(model.__dict__[field.name])
            written.append(plain[field.key])
    return values, written


class Additions:
    """Finds the additions to one dump, at any depth. `mark` completes the dump.

    Args:
        bases: the annotated class as which each subclass in the value is sent.

    Attributes:
        doubtful: the fields that are not known to arrive unchanged.
        needs_whole_reading: reading those fields back would not show that the value does.

    Raises:
        ValueError: this way cannot write them.
    """

    def __init__(
        self, value: Value, plain: Plain, schema: Schema, policy: Policy, bases: dict[type, Record]
    ) -> None:
        self.doubtful: list[Column] = []
        self.needs_whole_reading = not schema.has_independent_fields
        self._runs_code = not schema.is_reversible
        self._bases = bases
        self._policy = policy
        self._prefixed: list[tuple[list[Map], _Prefix]] = []
        self._left = [([value], [plain])] if "model" in schema.node_types else []
        self._whole_lists: set[int] = set()  # the ids of the groups that are lists of the dump
        self._completed: set[tuple[int, str]] = set()
        for values, plains in self._left:  # the list grows
            if len(values) > 1 and len({*map(type, values)}) + len({*map(type, plains)}) > 2:
                kinds = list(zip(map(type, values), map(type, plains), strict=True))
                self._left += _grouped(values, plains, kinds).values()
            elif values:
                self._visit(values, plains)

    def add_constants(self) -> None:
        """Put the constants into the dump without their marks, which would confuse its reading."""
        for plains, (constants, _) in self._prefixed:
            for plain in plains:
                plain |= constants

    def mark(self) -> None:
        """Put the marks and the constants at the start of their maps."""
        for plains, (_, marked) in self._prefixed:
            if id(plains) in self._whole_lists:  # new maps take half the time
                plains[:] = [marked | plain for plain in plains]
                continue
            for plain in plains:
                own = plain.copy()
                plain.clear()
                plain |= marked
                plain |= own

    def _visit(self, values: list[Value], plains: list[Plain]) -> None:
        """Handle values of one class, whose dumps have one type."""
        kind: type = type(values[0])
        form = type(plains[0])
        if form is dict and (record := self._bases.get(kind) or record_of(kind)):
            self._visit_models(values, plains, _fields_of_record(record, self._policy))
        elif form is dict and issubclass(kind, Mapping):
            entries = methodcaller("values")
            self._visit_items(list(map(entries, values)), list(map(entries, plains)))
        elif form is list and issubclass(kind, COLLECTIONS):
            self._visit_items(values, plains)
        elif kind not in SCALARS and holds(values, lambda each: is_model(type(each))):
            raise ValueError("the models are written as text")

    def _visit_items(self, values: list[Value], plains: list[Plain]) -> None:
        if list(map(len, values)) != list(map(len, plains)):
            raise ValueError("a serializer has changed the number of items")
        is_one_list = len(plains) == 1 and type(plains[0]) is list
        items = plains[0] if is_one_list else list(chain.from_iterable(plains))
        if is_one_list:
            self._whole_lists.add(id(items))
        self._left.append((list(chain.from_iterable(values)), items))

    def _visit_models(self, models: list[Value], plains: list[Map], fields: _Fields) -> None:
        for field in fields.leading:
            self._left.append(parts_of(field, models, plains))
        for field in fields.doubtful if self._runs_code and not self.needs_whole_reading else ():
            self.doubtful.append(Column(fields.record, field, models, plains))
        if all(map(fields.names.issubset, map(_fields_set_of, models))):
            return
        changed = with_changed_defaults(models, fields.fixed)
        shapes: list[_Shape] = list(map(tuple, plains))
        for index, each in changed.items():
            shapes[index] += each
            # An immutable value is left out, since the receiver's validation may make it too.
            self.needs_whole_reading |= not all(field.is_mutable for field in each)
        for shape, (alike, dumps) in _grouped(models, plains, shapes).items():
            added, prefix = fields.additions_to(shape)
            for field in added:
                self._add(Column(fields.record, field, alike, dumps))
            if prefix:
                self._prefixed.append((dumps, prefix))

    def _add(self, column: Column) -> None:
        """Add an unset field that is no constant to the dumps of some models."""
        record, field, models, plains = column
        self.doubtful.append(column)
        parts = [each.__dict__[field.name] for each in models]
        if holds_records(field) and not SCALARS.issuperset(map(type, parts)):
            schema = schema_of_field(record, field.name)
            if schema is None or field.is_excluded:
                raise ValueError("all fields of the models within it would count as set")
            # The dump has left this field out, so Pydantic has not looked for a circle through it.
            owners = {(id(each), field.name) for each in models}
            if not self._completed.isdisjoint(owners):
                raise ValueError("the models may contain themselves")
            self._completed |= owners
            written = [schema.dump_strictly(each, exclude_unset=True) for each in parts]
            self._left.append((parts, written))
        else:
            dumps = _list_of(record).dump_strictly(models, include={"__all__": {field.name}})
            # The check would miss that the model excludes it, since a factory may give the same
            # value again in this process.
            written = [each[field.key] for each in dumps]
        for plain, each in zip(plains, written, strict=True):
            plain[field.key] = each


def _grouped(
    values: list[Value], plains: list[Plain], keys: list[Any]
) -> dict[Any, tuple[list[Value], list[Plain]]]:
    """Split values and their dumps into the groups that have equal keys."""
    if keys.count(keys[0]) == len(keys):
        return {keys[0]: (values, plains)}
    groups: defaultdict[Any, tuple[list[Value], list[Plain]]] = defaultdict(lambda: ([], []))
    for value, plain, key in zip(values, plains, keys, strict=True):
        group = groups[key]
        group[0].append(value)
        group[1].append(plain)
    return groups


@lru_cache(maxsize=KEPT_MAX)
def _list_of(record: Record) -> Schema:
    return Schema(GenericAlias(list, record.kind))


class _Fields:
    """What the fields of one model need. Immutable, any thread.

    Attributes:
        varying: those that are sent even if they are not set, and that have no constant form.
        fixed: the others.
        leading: those that may hold further models.
    """

    def __init__(self, record: Record, policy: Policy) -> None:
        self.record = record
        self._policy = policy
        self._defaults = defaults = policy.of(record)
        self.varying: list[Field] = []
        self.fixed: list[Field] = []
        for name, field in record.fields.items():
            is_needed = field.may_vary or (field.is_tag and not field.required)
            if (is_needed or name in defaults.sent) and field not in defaults.constants:
                self.varying.append(field)
            else:
                self.fixed.append(field)
        self.leading = list(filter(holds_records, record.fields.values()))
        self.names = frozenset(record.fields)
        self.additions_to = lru_cache(maxsize=_SHAPES_KEPT)(self._additions_to)

    @cached_property
    def doubtful(self) -> list[Field]:
        """The fields that validation may change or refuse, even if they have their defaults."""
        names = {*schema_of(self.record.kind).fields_with_code(), *self._defaults.stated}
        return [each for each in self.record.fields.values() if each.name in names]

    def _additions_to(self, shape: _Shape) -> tuple[list[Field], _Prefix | None]:
        """Return the unset fields that are written from each model of a shape, and its prefix."""
        defaults = self._defaults
        added = [each for each in self.varying if each.key not in shape]
        added += (each for each in shape if type(each) is Field and each.is_mutable)
        absent = [each for each in self.fixed if each.key not in shape and each not in added]
        sent = [each for each in absent if each in defaults.constants and each not in shape]
        constants = {each.key: defaults.constants[each] for each in sent}
        # The field with the repeated key comes last, which prefixes.py relies on.
        names = [each.name for each in (*added, *reversed(sent))]
        stated = [each for each in absent if each.name in defaults.stated]
        entries = self._policy.entries(names, stated)
        written = [each for each in shape if type(each) is not Field]
        keys = [*constants, *written, *(each.key for each in added)]
        if entries and not keys and any(each.default is not None for each in absent):
            raise ValueError("it has no key that the mark could repeat")
        if not (entries and keys):
            return added, None
        return added, _Prefix(constants, mark_for(keys[0], entries) | constants)


_fields_of_record = lru_cache(maxsize=KEPT_MAX)(_Fields)
