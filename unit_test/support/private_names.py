"""Find where a module uses the private names of another one, from the source alone."""

import ast
import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

PRIVATE = re.compile(r"_[A-Za-z]\w*(?<!_)")
"""Names that also end with an underscore belong to protocols, such as those of `enum`."""
DOCUMENTED = {"_asdict", "_exit", "_field_defaults", "_fields", "_make", "_replace"}
"""Public in spite of their spelling: `os._exit` and the members of named tuples."""
BY_NAME = re.compile(r"\b_*((get|set|has|del)attr|attrgetter|methodcaller|vars\(|__dict__)")
"""Expressions in which a string is the name of an attribute."""
NAMING_NODES = {ast.Attribute, ast.alias, ast.ImportFrom, ast.Call, ast.Subscript, ast.Compare}


class Member(NamedTuple):
    line: int
    name: str
    is_definition: bool = True


class Module:
    """The classes, imports and private names of one module."""

    def __init__(self, name: str, nodes: tuple[ast.AST, ...]) -> None:
        self.name = name
        self.nodes = nodes
        self.classes = [node for node in nodes if isinstance(node, ast.ClassDef)]
        self.imported: dict[str, str] = {}  # the full name of each local one
        for node in nodes:
            if isinstance(node, ast.ImportFrom):
                for each in node.names:
                    self.imported[each.asname or each.name] = f"{node.module}.{each.name}"
            elif isinstance(node, ast.Import):
                for each in node.names:
                    self.imported[each.asname or each.name] = each.name

    def full_name(self, dotted: str) -> str:
        """Return a name of this module with the module that it comes from."""
        first, dot, rest = dotted.partition(".")
        return self.imported.get(first, f"{self.name}.{first}") + dot + rest


FindModule = Callable[[str], Module | None]


def foreign_uses(module: Module, find: FindModule) -> set[tuple[int, str]]:
    """Return the line and the name of each use of another module's private name.

    Types are not inferred. `other._name` passes if a class of this module defines `_name` too.
    """
    members = {each: list(_members(each)) for each in module.classes}
    own = {each.name for found in members.values() for each in found if each.is_definition}
    naming = (node for node in module.nodes if type(node) in NAMING_NODES)
    uses = {(line, name) for node in naming for line, name in _names_in(node) if name not in own}
    for owner, found in members.items():
        if not any(_is_private(each.name) for each in found):
            continue
        for home, ancestor in _ancestors(module, owner, find):
            if home.name != module.name:
                inherited = {each.name for each in _members(ancestor)}
                uses.update((each.line, each.name) for each in found if each.name in inherited)
    return {(line, name) for line, name in uses if _is_private(name)}


def _is_private(name: str) -> bool:
    return name not in DOCUMENTED and PRIVATE.fullmatch(name) is not None


def _names_in(node: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield the attributes that a node names, and each part of the names that it imports."""
    if isinstance(node, ast.Attribute):
        yield node.lineno, node.attr
    elif isinstance(node, ast.alias):
        yield from ((node.lineno, part) for part in node.name.split("."))
    elif isinstance(node, ast.ImportFrom):
        yield from ((node.lineno, part) for part in (node.module or "").split("."))
    else:
        for each in ast.iter_child_nodes(node):
            is_name = isinstance(each, ast.Constant) and _is_private(str(each.value))
            if is_name and BY_NAME.search(ast.unparse(node)):
                yield each.lineno, each.value


def _members(owner: ast.ClassDef) -> Iterator[Member]:
    """Yield the names in a class's body, and the attributes that it uses of its own instance."""
    for statement in owner.body:
        if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield Member(statement.lineno, statement.name)
        elif isinstance(statement, ast.AnnAssign):
            yield Member(statement.lineno, ast.unparse(statement.target))
        elif isinstance(statement, ast.Assign):
            yield from (Member(statement.lineno, ast.unparse(each)) for each in statement.targets)
    for node in ast.walk(owner):
        match node:
            case ast.Attribute(ast.Name("self" | "cls") | ast.Call(ast.Name("super"))):
                yield Member(node.lineno, node.attr, isinstance(node.ctx, ast.Store))


def _ancestors(
    module: Module, child: ast.ClassDef, find: FindModule
) -> Iterator[tuple[Module, ast.ClassDef]]:
    for base in child.bases:
        without_arguments = ast.unparse(base).partition("[")[0]
        if found := _find_class(module.full_name(without_arguments), find):
            yield found
            yield from _ancestors(*found, find)


def _find_class(full_name: str, find: FindModule) -> tuple[Module, ast.ClassDef] | None:
    """Return the definition of a class, or None if it has no source in Python."""
    module_name, _, name = full_name.rpartition(".")
    module = find(module_name)
    if module is None:
        return None
    for each in module.classes:
        if each.name == name:
            return module, each
    return _find_class(module.imported[name], find) if name in module.imported else None
