"""`Schema`: Pydantic's validators and serializers of one hint, from rewritten core schemas.

Each is built when it is first needed.
"""

import enum
from collections.abc import Callable
from functools import cache, cached_property, partial
from operator import is_none
from typing import Any, cast

import pydantic
from pydantic.json_schema import GenerateJsonSchema
from pydantic_core import PydanticCustomError, SchemaSerializer, SchemaValidator

from libevrpc.encoding.hints import Hint
from libevrpc.encoding.typed.models.nodes import (
    CLASSES,
    VALIDATORS,
    Change,
    Node,
    Tree,
    body_of,
    children,
    fields_in,
    read_path,
)
from libevrpc.encoding.typed.models.secrets import is_secret_writer, masked, revealed
from libevrpc.encoding.typed.other_types import Plain, Value
from libevrpc.encoding.typed.problems import RefusedError, path_of
from libevrpc.encoding.typed.records import kept_by_hint, literals_of, record_of, records_among
from libevrpc.encoding.typed.untyped import write_untyped
from libevrpc.encoding.typed.writing import Writing, Written

type _Select = Callable[[type, set[str], list[type]], set[tuple[str, Value]]]
_CONFIG: Any = {"ser_json_inf_nan": "constants"}
"""By default, Pydantic would turn infinity under `Any` into None."""
_ERRORS_READ_MAX = 1000
"""Pydantic makes a dict of each of its errors if the first one is asked for."""
_ERROR_BYTES = 2000
"""What an error takes, with its share of the copies of a short input."""
_DEPTH_MAX = 200
"""The limit of its parser, jiter."""
_LISTS = {
    *("list", "tuple", "set", "frozenset", "deque"),
    *("dict", "frozendict", "ordered-dict", "counter"),
}
"""The nodes with the option `fail_fast`."""


class Way(enum.Enum):
    """One way to dump a value. An argument has the keys that its class reads, and its secrets."""

    RESULT = "as FastAPI sends it"
    FOR_PROXY = "without the computed fields and the defaults that its own class would refuse"
    ROUND_TRIP = "also without the other computed fields, and with `Json` fields as text"
    AS_DICT = "an argument under `Any`: as it writes itself, but with its secrets"
    PAIRED = "an argument with only those serializers of the program that have a validator"
    BARE = "an argument with none of them"
    WHOLE = "an argument with all of them"

    @property
    def is_result(self) -> bool:
        """Whether it masks secrets."""
        return self in (Way.RESULT, Way.FOR_PROXY, Way.ROUND_TRIP)


class Schema:
    """The core schema of one hint, and what is made of it. Immutable, any thread.

    Attributes:
        kinds: the types of its nodes.
        validator, dumper: return what `_validator` and `_dumper` build, and keep it.

    Raises:
        Exception: Pydantic does not know the hint; its errors have no common base.
    """

    def __init__(self, hint: Hint) -> None:
        self.adapter: pydantic.TypeAdapter[Any] = pydantic.TypeAdapter(hint)
        self.adapter.rebuild()  # a model may defer its schema
        self.tree = tree = Tree(self.adapter.core_schema)
        self.kinds = {each["type"] for each in tree.nodes}
        self.has_classes = not self.kinds.isdisjoint(("model", "dataclass"))
        self.validator, self.dumper = cache(self._validator), cache(self._dumper)

    # -- what the schema says -----------------------------------------------------------

    @cached_property
    def unsafe(self) -> list[Node]:
        """The nodes that are not on the allow-list."""
        return [each for each in self.tree.nodes if not self.tree.is_safe(each)]

    @cached_property
    def has_serializers(self) -> bool:
        """Whether a function of the program or of a type writes a part of the value."""
        return any("serialization" in each for each in self.unsafe)

    @cached_property
    def similar(self) -> set[int]:
        """The ids of the unions whose values may be read as another member."""
        tree, unsafe = self.tree, set(map(id, self.unsafe))
        # Those with an error of their own are inner parts of Pydantic's types, such as `Path`.
        unions = (e for e in tree.nodes if e["type"] == "union" and "custom_error_type" not in e)
        tops = ((e, [e, *map(tree.resolved, tree.members(e))]) for e in unions)
        unsafe.update(id(e["keys_schema"]) for e in self.unsafe if "keys_schema" in e)  # all texts
        return {id(each) for each, nodes in tops if not unsafe.isdisjoint(map(id, nodes))}

    @cached_property
    def reads_objects(self) -> bool:
        """Whether Pydantic reads JSON's types as Python's objects just as it reads their JSON."""
        nodes = self.tree.nodes
        is_strict = any(
            each.get("strict") or each.get("config", {}).get("strict") for each in nodes
        )
        return not is_strict and all(map(_is_simple_validator, self.unsafe))

    @cached_property
    def has_only_validators(self) -> bool:
        """Whether it is lossless but for validators that take the usual forms of values."""
        kinds = ("function-after", "function-before", "function-wrap")
        return not self.has_serializers and all(each["type"] in kinds for each in self.unsafe)

    @cached_property
    def tags(self) -> dict[type, set[str]]:
        """The fields by which a union may choose each of its classes."""
        return self._distinct_fields(_tag_fields)

    @cached_property
    def loose_tags(self) -> dict[type, set[str]]:
        """The fields in whose defaults the classes of a union differ, and which may act as tags."""
        return self._distinct_fields(_shared_fields)

    def _distinct_fields(self, select: _Select) -> dict[type, set[str]]:
        found: dict[type, set[str]] = {}
        for union in (each for each in self.tree.nodes if "choices" in each):
            classes = [each for member in self.tree.members(union) for each in self._outer(member)]
            named: Any = union.get("discriminator")
            names = {path[0] for path in named} if type(named) is list else {named}
            fields = {kind: select(kind, names, classes) for kind in classes}
            common = set.intersection(*fields.values()) if len(fields) > 1 else set()
            for kind, own in fields.items() if len(fields) > 1 or named else ():
                found.setdefault(kind, set()).update(name for name, _ in own - common)
        return found

    def _outer(self, node: Node, seen: tuple[int, ...] = ()) -> list[Any]:
        """Return the classes that a value of a node may be, or hold in its containers."""
        node = self.tree.resolved(node)
        if node["type"] in (*CLASSES, "dict", "any") and not node.get("root_model"):
            inner = [node["values_schema"]] if "values_schema" in node else []
            found = [node.get("cls", dict)]
        else:
            inner, found = list(children(node)), []
        inner = [] if id(node) in seen else inner
        return found + [kind for each in inner for kind in self._outer(each, (*seen, id(node)))]

    @cached_property
    def skipped(self) -> dict[type, set[str]]:
        """The fields of each model that a check need not read back. The empty name is for extras.

        They are lossless, and no code of the program sees them.
        """
        tree = self.tree
        if any(_sees_other_fields(each) for each in tree.nodes):
            return {}
        seen = {id(each) for each in tree.below(*self.unsafe)}
        unions = (each for each in tree.nodes if "choices" in each)
        seen |= {id(tree.resolved(member)) for each in unions for member in tree.members(each)}
        models = [each for each in tree.nodes if each["type"] == "model"]
        closed = {
            each["cls"] for each in models if id(each) in seen or "extras_schema" in body_of(each)
        }
        unsafe = set(map(id, self.unsafe))
        return {
            each["cls"]: {""}
            | {n for n, f in fields_in(each).items() if unsafe.isdisjoint(map(id, tree.below(f)))}
            for each in models
            if each["cls"] not in closed
        }

    def may_list_errors(self, size: int, bytes_max: int) -> bool:
        """Return True if a message may have all its errors, each with its path and its input."""
        return size * self._errors_per_byte * (size + _ERROR_BYTES) <= bytes_max

    @cached_property
    def _errors_per_byte(self) -> float:
        """How many errors each byte of an invalid message can cause at most."""
        known: dict[int, float] = {}

        def readings(node: Node) -> float:
            """Return how often one part of a value may be validated."""
            if id(node) not in known:
                known[id(node)] = 1
                parts = (self.tree.resolved(node), *children(node))
                inner = [readings(each) for each in parts if each is not node]
                known[id(node)] = (sum if node["type"] == "union" else max)([1, *inner])
            return known[id(node)]

        unions = (each for each in self.tree.nodes if each["type"] == "union")
        if any(any(e is n for e in self.tree.below(*children(n))) for n in unions):
            return float("inf")  # Each level of a value multiplies them.
        return readings(self.tree.root) * self._widest

    @cached_property
    def copies(self) -> int:
        """How many errors may hold a copy of one map, even with `stopping_early`."""
        return self._widest + _DEPTH_MAX * bool(self.tree.definitions)

    @cached_property
    def _widest(self) -> int:
        return max(1, *(len(fields_in(each)) for each in self.tree.nodes))

    # -- validators ---------------------------------------------------------------------

    def _validator(self, is_result: bool, *changes: Change) -> SchemaValidator:
        """Return the validator of messages, with these changes to each node."""
        has_other_keys = is_result and any(map(_writes_other_keys, self.tree.nodes))
        if not (changes or has_other_keys or "generator" in self.kinds):
            return cast(SchemaValidator, self.adapter.validator)
        # Only this private argument keeps Pydantic from using what each class has built.
        return SchemaValidator(self.for_reading(is_result, *changes), _use_prebuilt=False)

    def for_reading(self, is_result: bool, *changes: Change) -> Any:
        """Return the core schema of `validator`."""
        keys = [self._read_written_keys] if is_result else []
        return self.tree.rewritten(_without_generators, *keys, *changes)

    def _read_written_keys(self, node: Node, original: Node) -> Node:
        """Let a class read the keys that it writes, since a result has those of FastAPI."""
        if _writes_other_keys(node) and node.get("custom_init"):  # It validates by itself.
            fields = fields_in(node).items()
            keys = {e.get("serialization_alias", n): read_path(n, e, node)[0] for n, e in fields}
            return wrapping(lambda data, read: read(_with_keys(data, keys)), node)
        if _writes_other_keys(node):
            for name, field in fields_in(node).items():
                key, path = field.get("serialization_alias", name), read_path(name, field, node)
                field["validation_alias"] = [[key], path]
            node["config"] = node.get("config", {}) | {"validate_by_alias": True}
        if type(tag := node.get("discriminator")) in (str, list):
            paths: Any = [[tag]] if type(tag) is str else tag
            member = self.tree.resolved(self.tree.members(original)[0])
            if key := fields_in(member).get(paths[0][0], {}).get("serialization_alias"):
                node["discriminator"] = [[key], *paths]
        return node

    def without_skipped(self, node: Node, original: Node) -> Node:
        """Remove the `skipped` fields of a model; a change for `validator`."""
        if node["type"] == "model" and (names := self.skipped.get(node["cls"])) and body_of(node):
            body = body_of(node)
            body["fields"] = {name: e for name, e in body["fields"].items() if name not in names}
            node["config"] = node.get("config", {}) | {"extra_fields_behavior": "ignore"}
        return node

    def naming_first(self, node: Node, original: Node) -> Node:
        """Do `stopping_early` more slowly, but keep the path and the text of the first error."""
        if node["type"] == "union":  # A path would otherwise show the wrappers of its members.
            labels = map(self.tree.label, self.tree.members(original))
            node["choices"] = list(zip(self.tree.members(node), labels, strict=True))
        return node if stopping_early(node, original) is node else wrapping(_first_error, node)

    # -- serializers --------------------------------------------------------------------

    def _dumper(self, way: Way, *changes: Change) -> Callable[..., Plain]:
        """Return what writes a value in JSON's types, and raises for a part of another type."""
        schema = self.tree.rewritten(_without_generators, partial(self._for_writing, way), *changes)
        return partial(
            SchemaSerializer(schema, _CONFIG, _use_prebuilt=False).to_python,
            mode="json",
            by_alias=True,
            exclude_unset=not (way.is_result or way is Way.AS_DICT),
            round_trip=way not in (Way.RESULT, Way.FOR_PROXY),
            warnings="error",
            fallback=content_of,
        )

    def exact_serializer(self, way: Way) -> SchemaSerializer:
        """Return what writes a model as `dumper` does, or None if a part has another type.

        A union notices that without the option `warnings`, which costs a sixth of a small call.
        """
        schema = self.tree.rewritten(partial(self._for_writing, way))
        otherwise = {"type": "any", "serialization": _writing_with(lambda value: None)}
        schema["schema"] = {"type": "union", "choices": [schema["schema"], otherwise]}
        return SchemaSerializer(schema, _CONFIG, _use_prebuilt=False)

    def _for_writing(self, way: Way, node: Node, original: Node) -> Node:
        untyped = _writing_with(partial(write_untyped, how=Writing(True, way.is_result)))
        function = node.get("serialization", {}).get("function")
        if is_secret_writer(function):
            node["serialization"] = _writing_with(masked if way.is_result else revealed)
        elif function and not str(getattr(function, "__module__", "")).startswith("pydantic"):
            if way is Way.BARE or (way is Way.PAIRED and not _has_validator(node)):
                del node["serialization"]
        elif function and node["type"] != "any" and not (way.is_result or way is Way.AS_DICT):
            written_as = node["serialization"].get("schema", {})
            if written_as.get("type") == "any":  # `SerializeAsAny` would send the unset fields too.
                del node["serialization"]
        if node["type"] == "any":
            node.setdefault("serialization", untyped)
        elif node["type"] in CLASSES:
            node["config"] = _CONFIG | node.get("config", {})
            self._choose_fields(node, way, {"type": "any", "serialization": untyped})
        return node

    def _choose_fields(self, owner: Node, way: Way, untyped: Node) -> None:
        """Decide which fields a class writes, and under which keys."""
        body, record = body_of(owner), record_of(owner.get("cls"))
        extra = owner.get("extra_behavior") or owner["config"].get("extra_fields_behavior")
        if extra == "allow" and body.get("type") in ("model-fields", "typed-dict"):
            body.setdefault("extras_schema", untyped)
        if way is Way.FOR_PROXY and extra in ("allow", "forbid"):
            body.pop("computed_fields", None)
        for name, field in fields_in(owner).items():
            inner = field["schema"]
            is_unfit = inner.get("default", 0) is None and not self._takes_none(inner["schema"])
            if is_unfit and way not in (Way.RESULT, Way.AS_DICT):  # as in `size: int = None`
                field.setdefault("serialization_exclude_if", is_none)
            if way.is_result or way is Way.AS_DICT:
                continue
            field["serialization_alias"] = read_path(name, field, owner)[0]
            if field.get("serialization_exclude_if") is not is_none:
                field.pop("serialization_exclude_if", None)
            if inner["type"] != "default" or (record and record.fields[name].is_tag):
                field.pop("serialization_exclude", None)

    def _takes_none(self, node: Node) -> bool:
        """Return False if a node is known to refuse None."""
        while (node := self.tree.resolved(node))["type"] == "function-after":
            node = node["schema"]
        refusing = ("bool", "int", "float", "decimal", "str", "bytes", "uuid", "date", "datetime")
        return node["type"] not in (*refusing, "enum", "list", "set", "dict", "tuple", *CLASSES)


schema_of: Callable[[Hint], Schema] = kept_by_hint(Schema)


class QuietSchemas(GenerateJsonSchema):
    """Makes JSON Schemas without warnings about what they leave out."""

    def emit_warning(self, kind: object, detail: str) -> None:
        """Ignore a warning."""


def stopping_early(node: Node, original: Node) -> Node:
    """Let a node keep only one error, without its path; a change for `Schema.validator`."""
    if node["type"] in _LISTS:
        node["fail_fast"] = True
    if node["type"] == "json-or-python":  # It may get parsed JSON, which errors need not copy.
        node["python_schema"] = node["json_schema"]
    if node["type"] not in CLASSES and "ref" not in original:
        return node
    options = {"custom_error_type": "invalid", "custom_error_message": "it is invalid"}
    return {"type": "custom-error", "schema": node, **options}


def wrapping(function: Callable[[Value, Any], Value], node: Node) -> Node:
    """Return a node that passes each value and the validator of another node to a function."""
    return {
        "type": "function-wrap",
        "function": {"type": "no-info", "function": function},
        "schema": node,
    }


def as_error(problem: str, path: str) -> PydanticCustomError:
    """Return an error that a validator may raise, whose path `refusal` continues."""
    return PydanticCustomError("within", "{text}", {"text": problem, "path": path})


def _first_error(value: Plain, validate: Callable[[Plain], Value]) -> Value:
    try:
        return validate(value)
    except pydantic.ValidationError as exc:
        path, problem = refusal(exc).all_problems()[0]
    raise as_error(problem, path)


def refusal(error: pydantic.ValidationError) -> RefusedError:
    """Return an error of Pydantic with the path of each problem."""
    count = error.error_count()
    if count > _ERRORS_READ_MAX:
        found = RefusedError(f"{count} values in it are wrong or missing")
        found.is_cut = True
        return found
    listed = [
        (path_of(e["loc"]) + (e["ctx"]["path"] if e["type"] == "within" else ""), e["msg"])
        for e in error.errors(include_url=False, include_input=False)
    ]
    found = RefusedError(listed[0][1] + f" (and {count - 1} more)" * (count > 1), listed[0][0])
    found.listed = listed
    return found


def content_of(part: Value) -> Plain:
    """Return the content of a `Written`; Pydantic's `fallback` for the types that it lacks."""
    if type(part) is not Written:
        raise ValueError(f"Unable to serialize unknown type: {type(part)}")
    return part.plain


def _without_generators(node: Node, original: Node) -> Node:
    """Let a list stand for a generator, which would be validated only as it is used, and once."""
    return node | {"type": "list"} if node["type"] == "generator" else node


def _tag_fields(kind: type, names: set[str], members: list[type]) -> set[tuple[str, Value]]:
    """Return the name and the value of each tag of a class."""
    fields = record.fields.values() if (record := record_of(kind)) else ()
    return {
        (e.name, literals_of(e.hint) if e.is_tag else kind)
        for e in fields
        if e.is_tag or e.name in names
    }


def _shared_fields(kind: type, names: set[str], members: list[type]) -> set[tuple[str, Value]]:
    """Return the name and the default of each field that another member of a union has too."""
    others = {name for each in records_among(set(members) - {kind}) for name in each.fields}
    fields = record.fields.values() if (record := record_of(kind)) else ()
    return {(each.name, repr(each.default)) for each in fields if each.name in others}


def _writing_with(function: Callable[[Value], Value]) -> Node:
    return {"type": "function-plain", "function": function}


def _with_keys(data: Plain, keys: dict[str, str]) -> Plain:
    return {keys.get(key, key): each for key, each in data.items()} if type(data) is dict else data


def _writes_other_keys(node: Node) -> bool:
    fields = fields_in(node).items() if node["type"] in CLASSES else ()
    return any([e.get("serialization_alias", n)] != read_path(n, e, node) for n, e in fields)


def _has_validator(node: Node) -> bool:
    while node["type"] not in VALIDATORS and "schema" in node and "fields" not in node:
        node = node["schema"]
    return node["type"] in VALIDATORS


def _sees_other_fields(node: Node) -> bool:
    function = node.get("function")
    has_info = isinstance(function, dict) and function["type"] == "with-info"
    return has_info or bool(node.get("default_factory_takes_data"))


def _is_simple_validator(node: Node) -> bool:
    is_plain = node["type"] == "function-after" and "serialization" not in node
    return is_plain and not _sees_other_fields(node)
