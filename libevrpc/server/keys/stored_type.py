"""`StoredType`: turns a stored value into the JSON of its row and back.

A row is read as an argument of a typed service is. It is written here, because a message may omit
defaults, and may change a class, as from a tuple to a list. Each write is read back and compared,
unless `exact_types.py` shows that this is needless.

An *unknown field* is one that a row has and its class lacks, usually because newer code has added
it. It belongs to the object that was read from that part of the row, wherever that object moves.
"""

import re
from collections import Counter, deque
from collections.abc import (
    Callable,
    Mapping,
    MutableMapping,
    MutableSequence,
    MutableSet,
    Set,
)
from contextlib import suppress
from functools import cached_property, lru_cache
from types import GenericAlias
from typing import Any, get_args

import msgspec
from msgspec import UNSET

from libevrpc.encoding.hints import origin_of, shown
from libevrpc.encoding.typed import codec  # noqa: F401 - it teaches `write_untyped` more classes
from libevrpc.encoding.typed.builder import check_hint, form_of
from libevrpc.encoding.typed.comparison import NOWHERE, Comparison
from libevrpc.encoding.typed.contents import held, put
from libevrpc.encoding.typed.forms import forms_in
from libevrpc.encoding.typed.other_types import JSON_SCALARS, Plain, Value
from libevrpc.encoding.typed.own_types import REGISTERED
from libevrpc.encoding.typed.places import hints_in, records_in
from libevrpc.encoding.typed.problems import MISSING, UnfitError, at, unfit_for, unsendable
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, record_of
from libevrpc.encoding.typed.untyped import write_untyped
from libevrpc.encoding.typed.writing import Reading, Writing, pack, to_bytes
from libevrpc.errors import UsageError, with_article
from libevrpc.server.keys.exact_types import exact_check

type _Owners = dict[int, tuple[Value, dict[str, Plain]]]
"""Each object that was written as a dict, with that dict, by the id of the dict."""
_encode, _parse = msgspec.json.Encoder().encode, msgspec.json.Decoder().decode
_AS_JSON = Writing(True)
_LEAVES = Comparison(_AS_JSON, allows_rounding=False)
_SEQUENCES = (list, tuple, deque)
_CONTAINERS = (dict, *_SEQUENCES, Set, Mapping)
_record_of: Callable[[type], Record | None] = lru_cache(maxsize=KEPT_MAX)(record_of)
"""It skips the look at a hint's spelling, which a class does not need."""
_DEPTH_MAX = 100
"""Whether a much deeper value can be read would depend on the stack of its reader."""
_WITHOUT_DATA = re.compile(
    rf"{MISSING}|Field required|Expected `[\w |]+`(, got `\w+`| [<>]=? [-\d.]+)"
    r"|Input should be a valid \w+|Object contains unknown field|Extra inputs are not permitted"
)
"""The starts of the libraries' errors that quote no value. Any other error may quote one."""
_CHANGED = "it would be read back changed; check its annotation, validators and serializers"
_NO_PLACE = "the row has data that the class cannot keep; deploy newer code, or use `upgrade`"
_HAVE_UNKNOWN: set[int] = set()
"""The ids of all objects with unknown fields, which shows one that has moved to another value."""


class StoredValueError(Exception):
    """A value cannot be stored or read. The text names its class and field, and quotes no data."""


class _RefusedError(UnfitError):
    """A problem whose text quotes no data."""


class _Unknown:
    """The unknown fields of one value. It keeps their objects alive, so that no id is reused."""

    def __init__(self, fields: dict[int, tuple[Value, dict[str, Plain]]], owners: _Owners) -> None:
        self.fields = fields
        self.objects = {id(each): each for each, _ in owners.values()}  # as of the last write
        _HAVE_UNKNOWN.update(fields)

    def __del__(self, forget: Callable[..., None] = _HAVE_UNKNOWN.difference_update) -> None:
        forget(self.fields)  # At exit, the module's names may be gone.

    def put_back(self, owners: _Owners) -> dict[int, Value]:
        """Add the fields to the dicts of their objects, and return the next `objects`."""
        before, now = self.objects, {id(each): each for each, _ in owners.values()}
        added = {type(now[each]) for each in now.keys() - before.keys() - self.fields.keys()}
        for each in (self.fields.keys() & before.keys()) - now.keys():
            # Nothing tells an unrelated new object from a changed copy, not even its position.
            if (kind := type(before[each])) in added:
                raise _RefusedError(
                    f"replacing {with_article(kind.__name__)} would drop fields that only its row"
                    " has; change it in place, or remove it and add an unrelated one in two holds"
                )
        for each, plain in owners.values():
            if id(each) in self.fields:
                plain |= self.fields[id(each)][1]
        return now


class StoredType:
    """Reads and writes the values of one class. Immutable, any thread.

    Args:
        kind: a class with fields, or a container's hint, such as `list[Line]`.
        upgrade: gets the parsed JSON of each row from the database, and returns the JSON to read.

    Raises:
        UsageError: `kind()` fails, cannot be changed in place, or cannot be stored.
    """

    def __init__(self, kind: Any, upgrade: Callable[[Any], Any] | None = None) -> None:
        if not (upgrade is None or callable(upgrade)):
            raise UsageError("upgrade must be a function that takes and returns parsed JSON")
        self._kind, self._upgrade, self._name = kind, upgrade, shown(kind)
        try:
            first = kind()
        except Exception as exc:
            raise UsageError(f"a new key starts as {self._name}(), which fails: {exc}") from exc
        if not _is_mutable(first):
            advice = "use a dataclass or a model that is not frozen, or a list, dict or set"
            raise UsageError(f"{self._name} cannot be changed in place and stored: {advice}")
        self._is_counter = origin_of(kind) is Counter  # Otherwise it would need Pydantic.
        hint = GenericAlias(dict, (*(get_args(kind) or [str]), int)) if self._is_counter else kind
        check_hint(hint)
        records = records_in(hint)
        fields = [each for record in records for each in record.fields.values()]
        self._field_names = {name for e in fields for name in (e.name, *e.read_path)}
        # Only the form of a result reads the fields with `init=False`.
        self._how = Reading(True, is_result=not all(each.is_in_init for each in fields))
        self._form = form = form_of(hint, self._how.is_result)
        # msgspec alone leaves sets unsorted, and omits such defaults and private fields of attrs.
        self._is_direct = form.is_native and not (
            any(issubclass(e, Set) for each in forms_in(form) for e in each.classes)
            or any(each.omits_defaults for each in records)
            or any(each.name.startswith("_") for each in fields)
        )
        self._is_exact = exact_check(kind) if self._is_direct else None
        try:
            self.write(first, None)
        except StoredValueError as exc:
            raise UsageError(str(exc)) from None

    def read(self, row: bytes | None, is_old: bool) -> tuple[Any, object]:
        """Return the value of a row, and its unknown fields for `write` or None.

        Args:
            row: None for a new key.
            is_old: the row comes from the database, and not from `write`, so `upgrade` gets it.

        Raises:
            StoredValueError: the row does not fit the class, or has data that cannot be kept.
        """
        if row is None:
            return self._kind(), None
        try:
            if is_old and self._upgrade:
                row = to_bytes(self._upgrade(_parse(row)), True)
        except Exception as exc:
            text = f"{self._name} cannot be read: its upgrade fails with {type(exc).__name__}"
            raise StoredValueError(text) from exc
        if is_old and self._upgrade and row == b"null":
            raise StoredValueError(f"{self._name} cannot be read: its upgrade has returned None")
        try:
            value = self._decode(row)
            with suppress(TypeError):  # The encoder lacks arrays of numpy.
                if self._is_direct and _encode(value) == row:
                    return value, None
            return value, _rewritten(value, row)[1]
        except Exception as exc:  # noqa: BLE001 - a validator may raise anything
            raise self._error("read", exc) from None

    def write(self, value: Any, unknown: object) -> bytes:
        """Return the row of a value. Reading that row and writing it again gives the same bytes.

        Raises:
            StoredValueError: the value would come back different, or lose unknown fields.
        """
        try:
            is_direct = self._is_direct and unknown is None
            if is_direct and self._is_exact and not _HAVE_UNKNOWN and self._is_exact(value):
                pack(value)  # as below
                return _encode(value)
            if is_direct and (self._is_counter or self._form.are_ready([value])):
                pack(value)  # msgpack refuses an int beyond 64 bits
                _compare(value, got := self._decode(_encode(value)))
                return _encode(got)
        except Exception:  # noqa: BLE001 - the careful way names the field
            return self._write_carefully(value, unknown)
        return self._write_carefully(value, unknown)

    def _write_carefully(self, value: Any, unknown: object) -> bytes:
        try:
            owners: _Owners = {}
            plain = _plain(value, owners)
            objects = unknown.put_back(owners) if isinstance(unknown, _Unknown) else {}
            to_bytes(plain, False)  # as `pack` above
            got = self._decode(row := to_bytes(plain, True))
            plain, _kept_alive = _rewritten(got, row)
            _compare(value, got)
        except Exception as exc:  # noqa: BLE001 - a validator may raise anything
            raise self._error("stored", exc) from None
        if isinstance(unknown, _Unknown):
            unknown.objects = objects
        return _encode(plain)

    def _decode(self, row: bytes) -> Value:
        value = self._form.decode(row, self._how)
        return Counter(value) if self._is_counter else value

    def _error(self, verb: str, error: Exception) -> StoredValueError:
        """Word an error without values, and without the keys of dicts, which are data too."""
        found = unfit_for(error)
        if isinstance(found, _RefusedError):
            problem = found.problem
        elif isinstance(error, RecursionError):
            problem = "it is nested too deeply"
        elif found.problem.startswith(unsendable("").problem):
            problem = "it has no form in JSON, like NaN, an int beyond 64 bits or a lone surrogate"
        elif start := _WITHOUT_DATA.match(found.problem):
            problem = start[0]
        else:
            problem = "it does not fit its annotation, or a validator or __post_init__ refuses it"
        steps = [each for each in re.split(r"[.\[\]]", found.path) if each in self._field_names]
        return StoredValueError(f"{'.'.join([self._name, *steps])} cannot be {verb}: {problem}")


def _is_mutable(value: Value) -> bool:
    """Return True for a container that can change, and for an object with a field that can."""
    for name in record.fields if (record := record_of(type(value))) else ():
        with suppress(AttributeError, ValueError):  # Pydantic raises the latter.
            setattr(value, name, held(value, name, None))
            return True
    return isinstance(value, MutableMapping | MutableSequence | MutableSet)


def _plain(value: Value, owners: _Owners) -> Plain:
    """Return a value in the types of JSON, with all its fields, and with its sets sorted."""
    if type(value) in JSON_SCALARS:
        return value
    if type(value) is list and JSON_SCALARS.issuperset(map(type, value)):
        return value
    record = _record_of(type(value))
    if type(value) in REGISTERED or not (record or isinstance(value, _CONTAINERS)):
        return _parse(to_bytes(write_untyped(value, _AS_JSON), True))
    if record:
        plain = record.tag_map()
        for field in record.fields.values():
            if (part := held(value, field.name, UNSET)) is not UNSET:
                part = at(field.name, _plain_field, value, record, field, owners)
                if record.is_root_model:
                    return part
                put(plain, field.read_path, part)
        if record.is_array:
            return list(plain.values())
        for key, part in (getattr(value, "__pydantic_extra__", None) or {}).items():
            plain[key] = _plain(part, owners)
    elif isinstance(value, Mapping):
        keys = (_plain(key, owners) for key in value)
        texts = (key if type(key) is str else _encode(key).decode() for key in keys)
        plain = dict(zip(texts, [_plain(each, owners) for each in value.values()], strict=True))
    else:
        items = [_plain(each, owners) for each in value]
        return sorted(items, key=_encode) if isinstance(value, Set) else items
    owners[id(plain)] = value, plain
    return plain


def _plain_field(value: Value, record: Record, field: Field, owners: _Owners) -> Plain:
    """Do `_plain` for a field. Pydantic spells its own, with the serializers that it can undo."""
    if dump := _dumper_of(record, field):
        try:
            dumped = dump(value, include={field.name}, exclude_unset=False, warnings=False)
        except ValueError as exc:
            raise unsendable(exc) from None
        for part in dumped.values():  # There is none if the model excludes the field.
            return part
    return _plain(held(value, field.name, UNSET), owners)


@lru_cache(maxsize=KEPT_MAX)
def _dumper_of(record: Record, field: Field) -> Callable[..., Plain] | None:
    """Return Pydantic's serializer, unless the field has objects or sets, which `_plain` needs."""
    if not record.is_pydantic or record.is_root_model or record.has_model_serializer:
        return None
    kinds = [each for each in hints_in(field.hint) if isinstance(each, type)]
    if any(record_of(each) or issubclass(each, Set) for each in kinds):
        return None
    from libevrpc.encoding.typed.models.schemas import Way, schema_of

    return schema_of(record.kind).dumper(Way.PAIRED)


def _rewritten(value: Value, row: bytes) -> tuple[Plain, _Unknown | None]:
    """Return the JSON of a value that was read from a row, and what only that row has."""
    owners: _Owners = {}
    fields: dict[int, tuple[Value, dict[str, Plain]]] = {}

    def merge(stored: Plain, plain: Plain) -> bool:
        """Add the unknown fields to `plain`; return False if reading has changed a known one."""
        if stored == plain or type(stored) not in (dict, list):
            return bool(stored == plain)
        if type(stored) is not type(plain) or (type(plain) is list and len(stored) > len(plain)):
            raise _RefusedError(_NO_PLACE)
        if type(plain) is list:
            return all(list(map(merge, stored, plain, strict=False))) and len(stored) == len(plain)
        owner, _ = owners.get(id(plain), (None, None))
        known = record.fields.values() if (record := record_of(type(owner))) else ()
        aliases = {p[0]: e.read_path[0] for e in known for p in e.read_paths if len(p) == 1}
        is_same = True
        for key, part in stored.items():
            if (own := key if key in plain else aliases.get(key)) in plain:
                is_same &= at(key, merge, part, plain[own])
            elif owner is None:
                raise _RefusedError(_NO_PLACE)
            else:
                plain[key] = fields.setdefault(id(owner), (owner, {}))[1][key] = part
        return is_same

    is_same = merge(_parse(row), plain := _plain(value, owners))
    if not is_same and fields.keys() - {id(value)}:  # A validator may have moved inner objects.
        raise _RefusedError(_NO_PLACE)
    return plain, _Unknown(fields, owners) if fields else None


def _compare(one: Value, other: Value, depth: int = 0) -> None:
    """Raise UnfitError unless a value has come back equal, and with the class of each part."""
    kind = type(one)
    if kind is not type(other):
        if kind is int and type(other) is float and one == other:  # as in `total: float = 0`
            return
        classes = (with_article(type(each).__name__) for each in (one, other))
        raise _RefusedError("{} would be read back as {}".format(*classes))
    if depth >= _DEPTH_MAX:
        raise RecursionError
    if id(one) in _HAVE_UNKNOWN and id(other) not in _HAVE_UNKNOWN:
        raise _RefusedError("an object from another stored value would lose its unknown fields")
    if kind is not list:
        if (record := _record_of(kind)) and kind not in REGISTERED:
            _compare_objects(one, other, record, depth + 1)
            return
        if kind in REGISTERED or not isinstance(one, _CONTAINERS):
            if _LEAVES.are_equal(one, other, NOWHERE):
                return
            raise _RefusedError(_CHANGED)
        one, other = _contents(one, one), _contents(other, one)
    if len(one) != len(other):
        raise _RefusedError(_CHANGED)
    kinds = list(map(type, one))
    if not (JSON_SCALARS.issuperset(kinds) and one == other and kinds == list(map(type, other))):
        for part, twin in zip(one, other, strict=True):
            _compare(part, twin, depth + 1)


def _contents(container: Value, model: Value) -> list[Value]:
    """Return all state of a container. A set or a mapping takes the order of its `model`."""
    factory = getattr(container, "default_factory", None)
    state = [len(container), getattr(container, "maxlen", None), id(factory)]
    if isinstance(container, _SEQUENCES):
        return [*state, *container]
    keys = list(container)
    if container is not model and keys != list(model):
        keys = list(map({each: each for each in keys}.get, model))
    return [*state, *keys, *(map(container.get, keys) if isinstance(container, Mapping) else ())]


def _compare_objects(one: Value, other: Value, record: Record, depth: int) -> None:
    """Compare the fields of two objects, and their further attributes except caches."""
    get: Callable[[Value, str, object], Value] = held if record.is_pydantic else getattr
    names = record.fields | getattr(one, "__dict__", {})
    if record.is_pydantic:
        names |= dict.fromkeys(["__pydantic_extra__", *getattr(one, "__private_attributes__", ())])
    for name in names:
        part, twin = get(one, name, UNSET), get(other, name, UNSET)
        if part is twin or (type(part) is type(twin) in JSON_SCALARS and part == twin):
            continue
        try:
            _compare(part, twin, depth)
        except UnfitError as error:
            if name in record.fields or name == "__pydantic_extra__":
                raise error.within(name) from None
            is_cache = isinstance(getattr(type(one), name, None), cached_property)
            if not (is_cache or name == "__orig_class__"):  # `Box[int]()` sets the latter.
                problem = f"its attribute {name} is no field, and would be lost"
                raise _RefusedError(problem) from None
