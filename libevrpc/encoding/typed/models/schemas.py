"""`Schema`: Pydantic's validator and serializer of one hint, with errors that name the field."""

import contextlib
import json
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cached_property, lru_cache
from itertools import chain
from typing import Any

import pydantic
import pydantic_core
from pydantic_core import SchemaSerializer, SchemaValidator, core_schema, to_jsonable_python

from libevrpc.encoding.hints import Hint
from libevrpc.encoding.typed.models.unset import MARK
from libevrpc.encoding.typed.other_types import Plain, Value, pydantic_fields
from libevrpc.encoding.typed.places import hints_in, place_of, records_in
from libevrpc.encoding.typed.problems import UnfitError, path_of, unsendable
from libevrpc.encoding.typed.records import KEPT_MAX, Record, record_of, records_among

Node = dict[str, Any]
"""One part of a core schema, by which Pydantic describes a type to its compiled code."""

_WRONG_TYPE = ("Pydantic serializer warnings", "Unable to serialize unknown type")
"""The texts with which its serializer reports a value of another type; they have no class."""
_ERRORS_READ_MAX = 1000
"""Pydantic makes a dict of each of its errors if the first one is asked for."""
_PLAIN_NODES = {
    *("none", "bool", "int", "float", "decimal", "str", "uuid", "literal", "enum", "any"),
    *("date", "datetime", "timedelta", "list", "tuple", "dict", "default", "nullable"),
    *("model", "model-fields", "model-field", "computed-field", "definitions", "definition-ref"),
}
_CHANGING_KEYS = (
    *("serialization", "serialization_exclude", "serialization_exclude_if"),
    *("post_init", "custom_init", "root_model", "to_lower", "to_upper", "strip_whitespace"),
)
_HARMLESS_OPTIONS = {
    *("title", "strict", "from_attributes", "extra_fields_behavior"),
    *("validate_by_alias", "validate_by_name", "serialize_by_alias"),
}
_ALIKE_NODES = (_PLAIN_NODES - {"decimal", "timedelta"}) | {"set"}
_UNLIKE_OPTIONS = ("strict", "on_error", "coerce_numbers_to_str", "validate_default", "missing")
"""The names in these five constants are those of `pydantic_core.core_schema`."""
_NO_SCHEMAS = ("metadata", "default")
"""The keys of a node that hold the program's own values, which may look like nodes."""
BINARY_BYTES = (
    "Pydantic writes bytes as UTF-8 text; for binary data, give the model ser_json_bytes='base64'"
    " and val_json_bytes='base64'"
)
to_json = json.JSONEncoder(check_circular=False, separators=(",", ":")).encode
"""Keeps NaN and infinity, and refuses bytes. msgspec's and Pydantic's encoders change them."""


def quick_json(data: Plain) -> str | bytes:
    """Do `to_json` in a quarter of the time. It would turn bytes into text, so pass it none."""
    return pydantic_core.to_json(data, inf_nan_mode="constants")


class InvalidError(UnfitError):
    """Pydantic refuses a value.

    Attributes:
        errors: the details, as its `ValidationError` has them; empty if there are too many.
    """

    def __init__(self, error: pydantic.ValidationError) -> None:
        count = error.error_count()
        self.errors: list[pydantic_core.ErrorDetails] = []
        if count > _ERRORS_READ_MAX:
            super().__init__(f"{count} values in it are wrong or missing")
            self.is_cut = True
            return
        self.errors = error.errors(include_url=False, include_context=False, include_input=False)
        problem = self.errors[0]["msg"]
        if count > 1:
            problem += f" (and {count - 1} more)"
        super().__init__(problem)
        self.within(*self.errors[0]["loc"])
        self.listed = [(path_of(each["loc"]), each["msg"]) for each in self.errors]


class WrongTypeError(ValueError):
    """A field was assigned a value of another type, or its model was made without validation."""


class Schema:
    """Validates and serialises the values of one hint. Immutable, any thread.

    Raises:
        Exception: Pydantic does not know the hint; its errors have no common base.
    """

    def __init__(self, hint: Hint) -> None:
        self.hint = hint
        self.place = place_of(hint)
        self.adapter: pydantic.TypeAdapter[Any] = pydantic.TypeAdapter(hint)
        self.adapter.rebuild()  # a model may defer its schema

    def read(self, text: str | bytes) -> Value:
        """Validate by the rules for JSON: a strict model takes a date as text only there."""
        try:
            return self.adapter.validate_json(text)
        except pydantic.ValidationError as exc:
            raise InvalidError(exc) from None

    def read_data(self, data: Plain) -> Value:
        """Do `read` for a shallow value in JSON's types, if possible without writing its JSON."""
        if self._reads_objects_alike:
            # A refusal is worded by the rules for JSON below, as for every other protocol.
            with contextlib.suppress(pydantic.ValidationError):
                return self.adapter.validate_python(data)
        return self.read(quick_json(data))

    def read_written(self, plain: Plain) -> Value:
        """Do `read` for a value that is about to be sent, as its receiver will."""
        text = to_json(plain)
        # A receiver removes the marks first.
        if MARK.decode() in text:
            text = to_json(json.loads(text))
        return self.read(text)

    def validate(self, value: Value) -> Value:
        """Validate a Python object, such as a row of an ORM, whose attributes have no aliases."""
        try:
            return self._validator.validate_python(value, from_attributes=True, by_name=True)
        except pydantic.ValidationError as exc:
            error = InvalidError(exc)
            if error.errors and exc.errors(include_url=False)[0]["input"] is None:
                error.problem += "; it is None"
        raise error

    def read_with_objects(self, data: Value) -> Value:
        """Do `read` for decoded JSON in which some parts have their classes already."""
        try:
            # Only lax rules take JSON's forms among Python's objects, such as a date as text.
            return self._validator.validate_python(data, strict=False)
        except pydantic.ValidationError as exc:
            raise InvalidError(exc) from None

    def dump(self, value: Value, **options: Any) -> Plain:
        """Return a value in JSON's types, by default in the form that `read` is meant to read."""
        options = {"round_trip": True, "warnings": False} | options
        return self._serializer.to_python(value, mode="json", by_alias=True, **options)

    def dump_strictly(self, value: Value, **options: Any) -> Plain:
        """Do `dump`, but raise WrongTypeError if a part may lack the type of its field."""
        try:
            return self.dump(value, warnings="error", **options)
        except ValueError as exc:
            if str(exc).startswith(_WRONG_TYPE):
                raise WrongTypeError from None
            raise

    def of_field(self, name: str) -> tuple[Node, Node]:
        """Return the core schema of one field of this model, and the model's configuration.

        It has the field's validators and constraints, but not the validators of the whole model.

        Raises:
            LookupError: the model makes its schema itself.
        """
        fields, config = self._fields_and_config()
        lists = (each["definitions"] for each in self.nodes if each["type"] == "definitions")
        field = {"type": "definitions", "schema": fields[name]["schema"]}
        return field | {"definitions": list(chain.from_iterable(lists))}, config

    def fields_with_code(self) -> list[str]:
        """Return the fields of this model that `read` may change. Raises as `of_field`."""
        return [name for name, node in self._fields_and_config()[0].items() if _runs_code(node)]

    def _fields_and_config(self) -> tuple[dict[str, Node], Node]:
        model = [each for each in self.nodes if each.get("cls") is self.hint][0]  # noqa: RUF015
        inner = model
        while inner["type"] != "model-fields":
            inner = inner["schema"]
        return inner["fields"], model.get("config", {})

    @cached_property
    def nodes(self) -> list[Node]:
        """All parts of Pydantic's core schema."""
        return list(nodes_in(self.adapter.core_schema))

    @cached_property
    def has_models_as_text(self) -> bool:
        """Whether a part of it is a model within `Json`."""
        inner = nodes_in([each for each in self.nodes if each["type"] == "json"])
        return any(each["type"] in ("model", "definition-ref") for each in inner)

    @cached_property
    def is_reversible(self) -> bool:
        """Whether `read` certainly undoes `dump`, since no code of the program takes part."""
        return all(map(_is_plain, self.nodes)) and self.reads_its_keys

    @cached_property
    def has_independent_fields(self) -> bool:
        """Whether it is reversible except for `fields_with_code`, which see no other field."""
        others = nodes_in(self.adapter.core_schema, skips=_runs_code)
        return all(map(_is_plain, others)) and not any(map(takes_info, self.nodes))

    @cached_property
    def has_validators(self) -> bool:
        """Whether validation runs a function, which may have effects or look at the set fields."""
        has_hooks = any(each.get("post_init") or each.get("custom_init") for each in self.nodes)
        return has_hooks or any(each.startswith("function-") for each in self.node_types)

    @cached_property
    def reads_its_keys(self) -> bool:
        """Whether each of its classes reads its fields from the keys under which it writes them."""
        return all(each.reads_its_keys for each in records_in(self.hint))

    @cached_property
    def node_types(self) -> frozenset[str]:
        """The kinds of its nodes, such as "any" or "function-after"."""
        return frozenset(each["type"] for each in self.nodes)

    @cached_property
    def has_serializers(self) -> bool:
        """Whether a function of the program or of a type writes a part of the value."""
        return any("serialization" in each for each in self.nodes)

    @cached_property
    def has_outer_serializers(self) -> bool:
        """Whether such a function writes a part that lies outside of all models."""
        return any("serialization" in each for each in _outside_models(self.adapter.core_schema))

    @cached_property
    def union_members(self) -> frozenset[type]:
        """The classes that are members of a union with alternatives, at any depth."""
        places = map(place_of, hints_in(self.hint))
        return frozenset().union(*(each.classes for each in places if each.has_alternatives))

    @property
    def is_read_once(self) -> bool:
        """Whether a value may hold an iterator, which a dump uses up."""
        return "generator" in self.node_types

    @cached_property
    def may_hold_secrets(self) -> bool:
        """Whether a valid value may have a part that is written as asterisks."""
        return not self.is_reversible or "any" in self.node_types

    @cached_property
    def is_ambiguous(self) -> bool:
        """Whether a union outside of all models may be read as another member than was written."""
        return any(place_of(each).is_ambiguous for each in hints_in(self.hint, in_models=False))

    @cached_property
    def _reads_objects_alike(self) -> bool:
        """Whether a value that Pydantic takes as Python's objects is read as its JSON would be."""
        for node in self.nodes:
            options = node | node.get("config", {})
            if node["type"] not in _ALIKE_NODES or any(map(options.get, _UNLIKE_OPTIONS)):
                return False
        return not self.has_validators  # a refusal would run them twice

    @cached_property
    def _validator(self) -> Any:
        """A validator that runs no model's "after" and "wrap" validators on an instance."""
        if not any(map(_class_validated_by, self.nodes)):
            return self.adapter.validator
        schema = _passing_instances(self.adapter.core_schema)
        try:
            # Only this private argument keeps Pydantic from using the validator that a class has.
            return SchemaValidator(schema, _use_prebuilt=False)
        except TypeError:  # instances in the fields of a model are then validated, as by FastAPI
            return SchemaValidator(schema)

    @cached_property
    def _serializer(self) -> SchemaSerializer:
        # Values under `Any` follow the outermost configuration, which a list of models lacks. Its
        # default would turn infinity into None.
        config: Any = {"ser_json_inf_nan": "constants"}
        for record in records_among(hints_in(self.hint, in_records=False)):
            config |= {k: v for k, v in record.config.items() if k.startswith("ser_json_")}
        return SchemaSerializer(self.adapter.core_schema, config)


def _is_plain(node: Node) -> bool:
    """Return True if a node is known to read exactly what it writes. An unknown one is not."""
    if node["type"] not in _PLAIN_NODES or any(map(node.get, _CHANGING_KEYS)):
        return False
    config: Node = node.get("config", {})
    return config.keys() <= _HARMLESS_OPTIONS and config.get("extra_fields_behavior") != "allow"


def takes_info(node: dict[str, Any]) -> bool:
    """Return True for the node of a validator that has a parameter for `ValidationInfo`."""
    function = node.get("function")
    return isinstance(function, dict) and function.get("type") == "with-info"


def _runs_code(node: Node) -> bool:
    """Return True for the node of a field that is not plain, apart from the models within it."""
    return node["type"] == "model-field" and not all(map(_is_plain, _outside_models(node)))


def _outside_models(schema: object) -> Iterator[Node]:
    return nodes_in(schema, skips=lambda node: node["type"] == "model")


def _class_validated_by(node: Node) -> type | None:
    """Return the class of which a node is the outermost `model_validator`; else None."""
    inner = node
    # A serializer's node has the type "function-wrap" too, but need not have a schema.
    while inner.get("type") in ("function-after", "function-wrap") and "schema" in inner:
        inner = inner["schema"]
    if inner is node or "ref" not in node or inner["type"] not in ("model", "dataclass"):
        return None
    if inner.get("config", {}).get("revalidate_instances", "never") != "never":
        return None
    kind: type = inner["cls"]
    return kind


def _passing_instances(schema: Any) -> Any:
    """Return a copy of a core schema in which instances bypass the validators of their model."""
    if type(schema) in (list, tuple):
        return type(schema)(map(_passing_instances, schema))
    if type(schema) is not dict:
        return schema
    is_node = isinstance(schema.get("type"), str)
    made: Any = dict(schema)
    for key, part in schema.items():
        if not (is_node and key in _NO_SCHEMAS):
            made[key] = _passing_instances(part)
    if not (is_node and (kind := _class_validated_by(schema))):
        return made

    def validate_unless_instance(value: Value, validate: Callable[[Value], Value]) -> Value:
        if isinstance(value, kind):
            return value
        return validate(value)

    ref = made.pop("ref")  # other nodes must refer to the wrapper now
    return core_schema.no_info_wrap_validator_function(validate_unless_instance, made, ref=ref)


def nodes_in(schema: object, skips: Callable[[Node], bool] = lambda node: False) -> Iterator[Node]:
    """Yield a core schema and all its parts, each once, except the skipped ones and their parts."""
    left = [schema]
    seen = set()
    for each in left:
        if not isinstance(each, dict | list | tuple) or id(each) in seen:
            continue
        seen.add(id(each))
        if isinstance(each, dict) and isinstance(each.get("type"), str):
            if not skips(each):
                yield each
                left += (part for key, part in each.items() if key not in _NO_SCHEMAS)
        elif isinstance(each, dict):  # such as the fields of a model, by their names
            left += each.values()
        else:
            left += each


def schema_of(hint: Hint) -> Schema:
    """Return the schema of a hint, which is kept if the hint has a hash."""
    if isinstance(hint, type):
        return _kept_schema(hint, "")
    try:
        hash(hint)
    except TypeError:
        return Schema(hint)
    return _kept_schema(hint, repr(hint))


@lru_cache(maxsize=KEPT_MAX)
def _kept_schema(hint: Hint, spelling: str) -> Schema:
    """Make a schema. `A | B` equals `B | A` but is read otherwise, so the spelling counts too."""
    return Schema(hint)


@lru_cache(maxsize=KEPT_MAX)
def schema_of_field(record: Record, name: str) -> Schema | None:
    """Return the schema of a field's annotation; None if it has none outside of its model."""
    try:
        return Schema(pydantic_fields(record.kind)[name].rebuild_annotation())
    except TypeError, NameError, pydantic.PydanticUserError:
        return None  # it needs the configuration of its model


@lru_cache(maxsize=KEPT_MAX)
def column_reader(record: Record, name: str) -> Callable[[str | bytes], list[Value]]:
    """Return what validates a JSON array of values of one field. Raises as `Schema.of_field`."""
    field: Any
    config: Any
    field, config = schema_of(record.kind).of_field(name)
    column = field | {"schema": core_schema.list_schema(field["schema"])}
    return SchemaValidator(column, config).validate_json


def failed_field(value: Value, error: Exception) -> UnfitError:
    """Return an error of Pydantic's serializer with its path, which Pydantic does not report."""
    if "Circular reference" in str(error):  # the search for the path would not end
        return unsendable(error)
    reason = BINARY_BYTES if isinstance(error, UnicodeDecodeError) else error
    return unsendable(reason).within(*_failing_path(value))


def _failing_path(value: Value) -> list[object]:
    """Return the path to the first field that cannot be dumped, by dumping each field alone."""
    if (record := record_of(type(value))) and record.is_pydantic:
        for name in (*record.fields, *record.computed_fields):
            try:
                schema_of(record.kind).dump(value, include={name}, round_trip=False)
            except Exception:  # noqa: BLE001 - a computed field may raise anything
                return [name, *_failing_path(getattr(value, "__dict__", {}).get(name))]
    elif isinstance(value, Mapping | list | tuple):
        for key, each in value.items() if isinstance(value, Mapping) else enumerate(value):
            if path := _failing_path(each):
                return [key, *path]
    return []


def dump_scalar(value: Value, bytes_mode: Any = "utf8") -> Plain:
    """Return a value such as a date or a URL in JSON's types; raise ValueError if it is unknown."""
    try:
        return to_jsonable_python(value, bytes_mode=bytes_mode)
    except ValueError as unknown:
        # Pydantic knows some classes only as annotations.
        if isinstance(value, Collection) and not hasattr(value, "__get_pydantic_core_schema__"):
            raise
        try:
            return schema_of(type(value)).dump(value)
        except TypeError, NameError, pydantic.PydanticUserError:
            raise unknown from None
