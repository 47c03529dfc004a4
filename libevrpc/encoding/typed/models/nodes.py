"""The allow-list: those parts of Pydantic's core schemas that are known to keep every value.

A hint with any other node, option or key of the configuration is read back by its sender. The names
are those of `pydantic_core.core_schema`.
"""

import re
from collections.abc import Callable, Iterator
from typing import Any

type Node = dict[str, Any]
"""One part of a core schema, by which Pydantic describes a type to its compiled code."""
type Change = Callable[[Node, Node], Node]
"""Takes the copy of a node, which it may edit, and the original; returns the node to use."""

_BOUNDS = "gt ge lt le multiple_of"
_SIZES = "min_length max_length fail_fast"
_FIELD = "schema validation_alias serialization_alias serialization_exclude frozen"
_ERROR = "custom_error_type custom_error_message custom_error_context"
_CLASS = "cls generic_origin cls_name config frozen"
_OPTIONS = {
    **dict.fromkeys(("none", "bool", "any"), ""),
    "int": _BOUNDS,
    "float": f"{_BOUNDS} allow_inf_nan",
    "decimal": f"{_BOUNDS} allow_inf_nan max_digits decimal_places",
    "str": f"{_SIZES} pattern regex_engine ascii_only",
    "uuid": "version",
    "date": _BOUNDS,
    "datetime": f"{_BOUNDS} tz_constraint microseconds_precision",
    "literal": "expected",
    "enum": "cls members sub_type missing",
    **dict.fromkeys(("list", "set", "frozenset"), f"items_schema {_SIZES}"),
    "tuple": f"items_schema variadic_item_index {_SIZES}",
    "dict": f"keys_schema values_schema {_SIZES}",
    "nullable": "schema",
    "default": "schema default default_factory default_factory_takes_data",
    "union": f"choices {_ERROR}",
    "tagged-union": f"choices discriminator from_attributes {_ERROR}",
    "model": f"{_CLASS} schema root_model",
    "model-fields": "fields model_name computed_fields extras_schema",
    "model-field": _FIELD,
    "computed-field": "property_name return_schema alias",
    "dataclass": f"{_CLASS} schema fields slots",
    "dataclass-args": "fields dataclass_name computed_fields",
    "dataclass-field": f"{_FIELD} name kw_only init",
    "typed-dict": f"{_CLASS} fields computed_fields total extra_behavior extras_schema",
    "typed-dict-field": f"{_FIELD} required",
    "definitions": "schema definitions",
    "definition-ref": "schema_ref",
}
SAFE_NODES = {
    kind: {"type", "ref", "metadata", "strict", *_OPTIONS[kind].split()} for kind in _OPTIONS
}
"""The options that each kind of node may have switched on."""
SAFE_CONFIG = frozenset(
    {
        *("title", "strict", "extra_fields_behavior", "from_attributes", "loc_by_alias"),
        *("validate_by_alias", "validate_by_name", "serialize_by_alias", "hide_input_in_errors"),
        *("str_max_length", "str_min_length", "allow_inf_nan", "regex_engine", "cache_strings"),
    }
)
CLASSES = ("model", "dataclass", "typed-dict")
VALIDATORS = ("function-after", "function-before", "function-wrap", "function-plain")
_NOT_SCHEMAS = {"metadata", "default", "config", "expected", "members", "function", "cls"}
"""The keys of a node that hold the program's own values, which may look like nodes."""
_ATOMS = ("none", "bool", "int", "float", "str")


class Tree:
    """The core schema of one hint. Immutable, any thread.

    Attributes:
        definitions: the nodes to which others refer, by their references.
        nodes: all nodes, each once.
    """

    def __init__(self, schema: Any) -> None:
        has_list = schema["type"] == "definitions"
        self.root: Node = schema["schema"] if has_list else schema
        self.definitions: dict[str, Node] = {e["ref"]: e for e in schema.get("definitions", ())}
        self.nodes = self.below(self.root)

    def resolved(self, node: Node) -> Node:
        """Return the node that a reference stands for, and any other node itself."""
        while node["type"] == "definition-ref":
            node = self.definitions[node["schema_ref"]]
        return node

    def below(self, *roots: Node) -> list[Node]:
        """Return these nodes and all within them."""
        found: dict[int, Node] = {}
        left = list(roots)
        while left:
            if id(node := left.pop()) not in found:
                found[id(node)] = node
                left += (self.resolved(node), *children(node))
        return list(found.values())

    def members(self, union: Node) -> list[Node]:
        """Return the members of a union with or without tags."""
        choices = union["choices"]
        choices = choices.values() if isinstance(choices, dict) else choices
        return [e[0] if type(e) is tuple else e for e in choices if type(e) is not str]

    def label(self, node: Node, is_long: bool = False) -> str:
        """Return a name for a member that stays the same if it gets a constraint or a validator."""
        if "cls" in node or "schema_ref" in node:
            # A reference has a module, a name and an address.
            full = node.get("schema_ref") or node.get("ref") or node["cls"].__name__
            return re.sub(r":\d+" if is_long else r":\d+|[^\[\],]*\.", "", str(full))
        parts = (each for each in children(node) if each is not node.get("serialization"))
        inner = [self.label(each, is_long) for each in parts]
        if node["type"] in VALIDATORS and inner:
            return inner[0]
        return f"{node['type']}[{', '.join(inner)}]" if inner else str(node["type"])

    def rewritten(self, *changes: Change) -> Any:
        """Return a copy of the schema in which each node has passed through these changes."""

        def copied(part: Any) -> Any:
            if type(part) in (list, tuple):
                return type(part)(map(copied, part))
            if not _is_node(part):
                return {k: copied(e) for k, e in part.items()} if type(part) is dict else part
            node = {k: e if k in _NOT_SCHEMAS else copied(e) for k, e in part.items()}
            reference = {"ref": node.pop("ref")} if "ref" in node else {}
            for change in changes:
                node = change(node, part)
            return node | reference  # Other nodes then refer to a new wrapper.

        definitions = copied(list(self.definitions.values()))
        return {"type": "definitions", "schema": copied(self.root), "definitions": definitions}

    def is_safe(self, node: Node) -> bool:
        """Return True if a node keeps all values, not counting the nodes within it."""
        options = {key for key, each in node.items() if each is not False}
        if not options <= SAFE_NODES.get(node["type"], set()) or node.get("init") is False:
            return False
        match node["type"]:
            case "literal":
                return all(type(each) in (str, int, bool, type(None)) for each in node["expected"])
            case "enum":
                return all(type(each.value) in (str, int) for each in node["members"])
            case "dict":
                keys = self.resolved(node.get("keys_schema", {"type": "any"}))
                return keys["type"] in ("str", "int", "uuid", "date")
            case "union":
                return self._are_distinct(list(map(self.resolved, self.members(node))))
            case "tagged-union":
                return not callable(node["discriminator"])
            case "model" | "dataclass" | "typed-dict":
                return node.get("config", {}).keys() <= SAFE_CONFIG and _has_clear_keys(node)
        return True

    def _are_distinct(self, members: list[Node]) -> bool:
        """Return True if the members of a union differ in their JSON type, or in a tag."""
        classes = [each for each in members if each["type"] == "model" and not each["root_model"]]
        others = [each["type"] for each in members if not any(each is e for e in classes)]
        if len(set(others)) < len(others) or not {*_ATOMS, "list"}.issuperset(others):
            return False
        tags = [tags_of(each) for each in classes]
        return len(classes) < 2 or any(
            len({each.get(key) for each in tags} - {None}) == len(tags) for key in tags[0]
        )


def tags_of(owner: Node) -> dict[str, tuple[Any]]:
    """Return the only value of each `Literal` field that has no alias, by the field's name."""
    tags = {}
    for name, field in fields_in(owner).items():
        inner = field["schema"].get("schema") if "default" in field["schema"] else field["schema"]
        is_plain = field.get("serialization_alias") == field.get("validation_alias")
        is_single = inner["type"] == "literal" and len(inner["expected"]) == 1
        if is_plain and is_single and not field.get("serialization_exclude"):
            tags[f"{name} {read_path(name, field, owner)}"] = tuple(inner["expected"])
    return tags


def _has_clear_keys(owner: Node) -> bool:
    """Return True if no key of a class can be taken for that of another field."""
    fields = fields_in(owner)
    read = [read_path(name, each, owner)[0] for name, each in fields.items()]
    written = [each.get("serialization_alias", name) for name, each in fields.items()]
    keys = [key for triple in zip(fields, read, written, strict=True) for key in set(triple)]
    has_extras = owner.get("config", {}).get("extra_fields_behavior") == "allow"
    return (
        all(type(each.get("validation_alias", "")) is str for each in fields.values())
        and len(set(keys)) == len(keys)
        and not (has_extras and read != written)
    )


def read_path(name: str, field: Node, owner: Node) -> list[Any]:
    """Return where a receiver looks for a field, preferring a simple key."""
    config = owner.get("config", {})
    alias = field.get("validation_alias", name) if config.get("validate_by_alias", True) else name
    paths: Any = [[alias]] if type(alias) is str else alias if type(alias[0]) is list else [alias]
    shortest: list[Any] = min(paths + [[name]] * bool(config.get("validate_by_name")), key=len)
    return shortest


def body_of(owner: Node) -> Node:
    """Return the node that has the fields of a class; an empty dict if there is none."""
    while "fields" not in owner or owner["type"] == "dataclass":
        if owner.get("root_model") or "schema" not in owner:
            return {}
        owner = owner["schema"]
    return owner


def fields_in(owner: Node) -> dict[str, Node]:
    """Return the fields of a class by their names."""
    fields = body_of(owner).get("fields", {})
    return fields if type(fields) is dict else {each["name"]: each for each in fields}


def children(part: Any) -> Iterator[Node]:
    """Yield the nodes directly within a node, under whichever keys a later Pydantic has."""
    skipped = _NOT_SCHEMAS if _is_node(part) else ()
    for key, each in part.items() if type(part) is dict else enumerate(part):
        if _is_node(each) and key not in skipped:
            yield each
        elif type(each) in (dict, list, tuple) and key not in skipped:
            yield from children(each)


def _is_node(part: Any) -> bool:
    return type(part) is dict and type(part.get("type")) is str
