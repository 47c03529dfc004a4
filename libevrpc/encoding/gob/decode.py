"""Reads gob values as Python values.

For each pair of a type of the stream and a schema, a reading function is made once per stream.
Without a schema, structs and maps become dicts, slices and arrays become lists.
"""

from collections.abc import Callable
from typing import Any

from libevrpc.encoding.gob.primitives import DEPTH_MAX, WIRE_TYPE, Cursor, GobError
from libevrpc.encoding.gob.schema import ANYTHING, SELF_ENCODED, Kind, Schema
from libevrpc.encoding.gob.stream_types import StreamType, TypeTable
from libevrpc.errors import with_article

_Read = Callable[[Cursor], Any]

_SKIPPED = Schema(Kind.INTERFACE, "nothing", 0)
"""The schema for a value that is skipped."""
_ALIKE = (frozenset({Kind.INT, Kind.UINT}), frozenset({Kind.BYTES, *SELF_ENCODED}))
"""Kinds that are accepted for each other."""
_LISTS = frozenset({Kind.SLICE, Kind.ARRAY})


def read_value(table: TypeTable, type_id: int, cursor: Cursor, want: Schema = ANYTHING) -> Any:
    """Read the value of a message behind its type id. Thread-safe.

    Raises:
        GobError: it does not fit its type or `want`, or exceeds a limit.
    """
    value = _read_top(table, type_id, cursor, want)
    left = len(cursor.data) - cursor.pos
    if left:
        raise GobError(f"{left} bytes behind the value of a message")
    return value


def read_definition(table: TypeTable, type_id: int, cursor: Cursor) -> None:
    """Add the type that the rest of a message defines as `type_id`.

    Raises:
        GobError: it is no definition, or there are too many.
    """
    table.admit(len(cursor.data))
    table.define(type_id, read_value(table, WIRE_TYPE, cursor))


def _read_top(table: TypeTable, type_id: int, cursor: Cursor, want: Schema) -> Any:
    read = _Readers(table).reader(type_id, want)
    if table.get(type_id).kind is not Kind.STRUCT:
        mark = cursor.uint()
        if mark:
            raise GobError(f"a value that is no struct begins with {mark}, not 0")
    return read(cursor)


class _Readers:
    """Makes reading functions; types may be recursive, so the table gets them at the end."""

    __slots__ = ("_depth", "_new", "_table")

    def __init__(self, table: TypeTable) -> None:
        self._table = table
        self._new: dict[tuple[int, Schema], _Read] = {}
        self._depth = 0

    def reader(self, type_id: int, want: Schema) -> _Read:
        """Return the function that reads values of `type_id` for `want`."""
        while want._kind_ is Kind.POINTER:
            assert want._elem_ is not None
            want = want._elem_
        key = (type_id, want)
        readers = self._table.readers
        known = readers.get(key) or self._new.get(key)
        if known is not None:
            return known
        self._new[key] = lambda cursor: readers[key](cursor)
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise GobError(f"types are nested more than {DEPTH_MAX} deep")
        made = self._new[key] = self._made(self._table.get(type_id), want)
        self._depth -= 1
        if not self._depth:
            readers.update(self._new)
            self._new = {}
        return made

    def _made(self, sent: StreamType, want: Schema) -> _Read:
        kind = sent.kind
        loose = want._kind_ is Kind.INTERFACE
        if kind is Kind.INTERFACE:
            return _interface(self._table, want)
        basic = _BASIC.get(kind)
        fits = loose or want._kind_ is kind or any({want._kind_, kind} <= each for each in _ALIKE)
        if basic is not None and fits:
            unsigned = want._kind_ is Kind.UINT and kind is Kind.INT
            return _read_natural if unsigned else basic[want is _SKIPPED]
        if kind in _LISTS and (loose or want._kind_ in _LISTS):
            return self._list(sent, want)
        if kind is Kind.MAP and (loose or want._kind_ is Kind.MAP):
            return self._map(sent, want)
        if kind is Kind.STRUCT and (loose or want._kind_ is Kind.STRUCT):
            return self._record(sent, want) if loose else self._struct(sent, want)
        raise GobError(f"received {with_article(sent.shown)}, expected {want._shown_}")

    def _list(self, sent: StreamType, want: Schema) -> _Read:
        read = self.reader(sent.elem, _part(want, want._elem_))
        fixed = sent.length if sent.kind is Kind.ARRAY else None
        wanted = want._length_ if want._kind_ is Kind.ARRAY else None
        make = want._make_ or list

        def read_list(cursor: Cursor) -> Any:
            count = cursor.count()
            if fixed is not None and count != fixed:
                raise GobError(f"{count} elements in an array of {fixed}")
            if wanted is not None and count != wanted:
                raise GobError(f"{count} elements, {wanted} are expected")
            cursor.enter()
            items = [read(cursor) for _ in range(count)]
            cursor.depth += 1
            return items if make is list else make(items)

        def skip_list(cursor: Cursor) -> None:
            cursor.enter()
            for _ in range(cursor.count()):
                read(cursor)
            cursor.depth += 1

        return skip_list if want is _SKIPPED else read_list

    def _map(self, sent: StreamType, want: Schema) -> _Read:
        read_key = self.reader(sent.key, _part(want, want._key_))
        read_item = self.reader(sent.elem, _part(want, want._elem_))

        def read_map(cursor: Cursor) -> dict[Any, Any]:
            cursor.enter()
            found = {}
            for _ in range(cursor.count(2)):
                key = read_key(cursor)
                try:
                    found[key] = read_item(cursor)
                except TypeError:
                    kind = type(key).__name__
                    raise GobError(f"{with_article(kind)} cannot be the key of a dict") from None
            cursor.depth += 1
            return found

        def skip_map(cursor: Cursor) -> None:
            cursor.enter()
            for _ in range(cursor.count(2)):
                read_key(cursor)
                read_item(cursor)
            cursor.depth += 1

        return skip_map if want is _SKIPPED else read_map

    def _record(self, sent: StreamType, want: Schema) -> _Read:
        """Return the function that reads a struct as a dict, or skips it."""
        parts = []
        blank = {}
        for name, type_id in sent.fields:
            parts.append((name, self.reader(type_id, want)))
            blank[name] = _ZEROS.get(self._table.get(type_id).kind)
        keep = want is not _SKIPPED

        def read_record(cursor: Cursor) -> dict[str, Any] | None:
            cursor.take(1 + len(blank))  # a small dict is as large as that many values
            found = _fields(cursor, sent, parts)
            if not keep:
                return None
            filled = {name: make() if make else None for name, make in blank.items()}
            filled.update(found)
            return filled

        return read_record

    def _struct(self, sent: StreamType, want: Schema) -> _Read:
        """Return the function that reads a struct as the schema's dataclass."""
        wanted = {field.name: field for field in want._fields_}
        parts = []
        known = set()
        for name, type_id in sent.fields:
            field = wanted.get(name)
            if field is None:
                parts.append(("", self.reader(type_id, _SKIPPED)))
            else:
                known.add(name)
                parts.append((field.attribute, self._field(sent, name, type_id, field.schema)))
        blanks = [
            (
                field.attribute,
                field.schema._weight_,
                (None if field.name in known else field.make_default) or field.schema._zero_,
            )
            for field in want._fields_
        ]
        make = want._make_
        assert make is not None
        self._table.sources[want] = sent

        def read_struct(cursor: Cursor) -> Any:
            cursor.take(1 + len(blanks))
            found = _fields(cursor, sent, parts)
            found.pop("", None)
            for attribute, weight, blank in blanks:
                if attribute not in found:
                    cursor.take(weight - 1)
                    found[attribute] = blank()
            try:
                return make(**found)
            except (TypeError, ValueError) as exc:
                raise GobError(f"{want._name_} refuses this: {exc}") from None

        return read_struct

    def _field(self, sent: StreamType, name: str, type_id: int, want: Schema) -> _Read:
        try:
            return self.reader(type_id, want)
        except GobError as exc:
            raise GobError(f"{sent.name:.60}.{name:.60}: {exc}") from None


def _part(want: Schema, inner: Schema | None) -> Schema:
    """Return the schema for the parts of a list or a map."""
    return want if inner is None else inner


def _fields(cursor: Cursor, sent: StreamType, parts: list[tuple[str, _Read]]) -> dict[str, Any]:
    """Read a struct's fields: before each one its distance from the last, at the end 0."""
    cursor.enter()
    found = {}
    place = -1
    while step := cursor.uint():
        place += step
        if place >= len(parts):
            raise GobError(f"field {place} of {sent.shown}, which has {len(parts)}")
        name, read = parts[place]
        try:
            found[name] = read(cursor)
        except GobError as exc:
            raise GobError(f"{sent.name:.60}.{sent.fields[place][0]:.60}: {exc}") from None
    cursor.depth += 1
    return found


def _interface(table: TypeTable, want: Schema) -> _Read:
    """Return the function that reads interface values: name of the type, id, length, value.

    If the type is new to the stream, its definition comes before the id.
    """

    def read_interface(cursor: Cursor) -> Any:
        size = cursor.uint()
        if not size:
            return None
        cursor.pos += size  # `Walk` has checked its length
        while (type_id := cursor.signed()) < 0:
            _inner_definition(table, cursor)
        cursor.uint()  # its length, which is wrong where it defines a type in turn
        cursor.enter()
        value = _read_top(table, type_id, cursor, want)
        cursor.depth += 1
        return value

    return read_interface


def _inner_definition(table: TypeTable, cursor: Cursor) -> None:
    """Skip a definition, which `Walk` has added, and the length of the message behind it."""
    _Readers(table).reader(WIRE_TYPE, _SKIPPED)(cursor)
    cursor.uint()


def _read_bool(cursor: Cursor) -> bool:
    return cursor.uint() != 0


def _read_string(cursor: Cursor) -> str:
    try:
        return cursor.raw().decode()
    except UnicodeDecodeError as exc:
        raise GobError(f"string is not UTF-8: {exc.reason}") from None


def _read_complex(cursor: Cursor) -> complex:
    return complex(cursor.double(), cursor.double())


def _read_natural(cursor: Cursor) -> int:
    value = cursor.signed()
    if value < 0:
        raise GobError(f"{value}, but the number must not be below 0")
    return value


_BASIC: dict[Kind, tuple[_Read, _Read]] = {
    Kind.BOOL: (_read_bool, Cursor.uint),
    Kind.INT: (Cursor.signed, Cursor.uint),
    Kind.UINT: (Cursor.uint, Cursor.uint),
    Kind.FLOAT: (Cursor.double, Cursor.uint),
    Kind.COMPLEX: (_read_complex, _read_complex),
    Kind.STRING: (_read_string, Cursor.raw),
    Kind.BYTES: (Cursor.raw, Cursor.raw),
    **dict.fromkeys(SELF_ENCODED, (Cursor.raw, Cursor.raw)),
}
"""How to read gob's own types, and how to skip them."""
_ZEROS: dict[Kind, Callable[[], Any]] = {
    Kind.BOOL: bool,
    Kind.INT: int,
    Kind.UINT: int,
    Kind.FLOAT: float,
    Kind.COMPLEX: complex,
    Kind.STRING: str,
    Kind.BYTES: bytes,
    Kind.SLICE: list,
    Kind.MAP: dict,
}
"""Values of fields that are left out because they are zero. A struct or an array is left out only
where it is a nil pointer."""
