"""Reduce a copy of a release's tests to those that use only its public names.

A statement at the top level of a file is removed if it

* imports, reads or patches a name of `libevrpc` or `center` that is not public,
* uses an attribute with a leading underscore that its file does not define, or
* uses a function, class, constant, fixture or program of the tests that was removed.

The imports are removed too, so the remaining tests run even if those internals have moved.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from itertools import accumulate, chain
from pathlib import Path

PACKAGES = ("libevrpc", "center")
DOTTED_NAME = re.compile(r"\w+(?:\.\w+){2,}")
"""A name to patch, a module or its logger. Texts with one dot are mostly the names of files."""
IMPORT_IN_TEXT = re.compile(r"\bfrom ([\w.]+) import (\w+(?:, \w+)*)|\bimport (\w+\.[\w.]+)")
TAKE_A_NAME = ("getattr", "setattr", "delattr", "object")
"""Functions that take an object and the name of an attribute; the last is `mock.patch.object`."""

Function = ast.FunctionDef | ast.AsyncFunctionDef
Import = ast.Import | ast.ImportFrom


class PublicNames:
    """The names that programs may use, their members, and the modules that contain them."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = set(names)
        self._modules = {prefix for name in self._names for prefix in prefixes(name)}

    def is_internal(self, name: str) -> bool:
        """Return whether a dotted name belongs to the product and is not public."""
        name = re.sub(r"\.__(?!main__).*", "", name)  # every module has `__file__` and the like
        is_public = name in self._modules or not self._names.isdisjoint(prefixes(name))
        return name.partition(".")[0] in PACKAGES and not is_public


@dataclass
class Part:
    """A statement at the top level of a file, or one name of an import there.

    Attributes:
        node: the statement or the imported name.
        file_name: the name of its file, by which tests start that as a program.
        defines: the full names by which other parts use it.
        uses: the full names that it uses, and the names of the files that it may start.
        attributes: the attributes that it uses and that its file does not define.
    """

    node: ast.stmt | ast.alias
    file_name: str
    defines: set[str]
    uses: set[str]
    attributes: set[str]


class Source:
    """A Python file of the tests."""

    def __init__(self, path: Path, root: Path) -> None:
        self.path = path
        self.module = ".".join(path.relative_to(root).with_suffix("").parts)
        self._text = path.read_text()
        self._tree = ast.parse(self._text)
        self._nodes = {each: list(ast.walk(each)) for each in self._tree.body}
        nodes = list(chain.from_iterable(self._nodes.values()))
        self._imported = dict(pair for each in nodes for pair in imported_by(each))
        self._own_attributes = {name for each in nodes for name in attributes_defined_by(each)}
        self._own_names = {name for each in self._tree.body for name in names_defined_by(each)}

    def plugins(self) -> list[str]:
        """Return the modules that this file loads as plugins of pytest."""
        return re.findall(r'"(unit_test\.[\w.]+)"', self._text)

    def parts(self, plugins: Collection[str]) -> Iterator[Part]:
        """Yield the parts of the file. Its fixtures may come from the given modules."""
        providers = [*plugins, *(f"{package}.conftest" for package in prefixes(self.module))]
        for statement, nodes in self._nodes.items():
            if isinstance(statement, Import):
                for alias in statement.names:
                    defines = {f"{self.module}.{alias.asname or alias.name}"}
                    yield Part(alias, self.path.name, defines, {full_name(statement, alias)}, set())
                continue
            uses = {name for each in nodes for name in self._names_used_by(each)}
            for fixture in fixtures_in(nodes):
                is_own = fixture in self._own_names or fixture in self._imported
                uses |= {f"{each}.{fixture}" for each in ([self.module] if is_own else providers)}
            attributes = {name for each in nodes for name in attributes_used_by(each)}
            attributes -= self._own_attributes
            yield Part(statement, self.path.name, self._defines(statement), uses, attributes)

    def count_tests(self, removed: Collection[ast.AST] = ()) -> int:
        """Return how many test functions remain without the removed statements."""
        kept = (each for each in self._tree.body if each not in removed)
        nodes = (node for each in kept for node in (each, *ast.iter_child_nodes(each)))
        return sum(isinstance(each, Function) and each.name.startswith("test_") for each in nodes)

    def write_without(self, removed: Collection[ast.AST]) -> None:
        """Rewrite the file. The remaining lines keep their numbers, for the reports of failures."""
        lines = self._text.split("\n")
        for statement in self._tree.body:
            rest = ""
            if isinstance(statement, Import):
                statement.names = [each for each in statement.names if each not in removed]
                rest = ast.unparse(statement) if statement.names else ""
            elif statement not in removed:
                continue
            decorators = getattr(statement, "decorator_list", ())
            first = min(each.lineno for each in (statement, *decorators)) - 1
            count = (statement.end_lineno or 0) - first
            lines[first : first + count] = [rest] + [""] * (count - 1)
        self.path.write_text("\n".join(lines))

    def _defines(self, statement: ast.stmt) -> set[str]:
        names = set(names_defined_by(statement))
        if not names or "pytestmark" in names:  # the whole file depends on such a statement
            return {self.module}
        return {f"{self.module}.{name}" for name in names}

    def _names_used_by(self, node: ast.AST) -> Iterator[str]:
        match node:
            case ast.Name() | ast.Attribute():
                yield self._resolve(node)
            case ast.Import() | ast.ImportFrom():
                yield from (full_name(node, alias) for alias in node.names)
            case ast.Call() if found := named_attribute(node):
                yield self._resolve(found)
            case ast.Constant(str(text)):
                yield from names_in_text(text)

    def _resolve(self, node: ast.expr) -> str:
        """Return the full dotted name of an expression; an empty one if it has none."""
        match node:
            case ast.Name(name):
                return self._imported.get(name, f"{self.module}.{name}")
            case ast.Attribute(value, attribute) if owner := self._resolve(value):
                return f"{owner}.{attribute}"
        return ""


def prefixes(name: str) -> Iterator[str]:
    """Yield `a`, `a.b` and `a.b.c` for `a.b.c`."""
    return accumulate(name.split("."), "{}.{}".format)


def full_name(statement: Import, alias: ast.alias) -> str:
    return alias.name if isinstance(statement, ast.Import) else f"{statement.module}.{alias.name}"


def imported_by(node: ast.AST) -> Iterator[tuple[str, str]]:
    """Yield the local and the full name of all that a node imports."""
    if isinstance(node, Import):
        for alias in node.names:
            if alias.asname or isinstance(node, ast.ImportFrom):
                yield alias.asname or alias.name, full_name(node, alias)
            else:
                package = alias.name.partition(".")[0]
                yield package, package


def names_defined_by(statement: ast.stmt) -> Iterator[str]:
    if isinstance(statement, Function | ast.ClassDef):
        yield statement.name
    elif isinstance(statement, ast.Assign | ast.AnnAssign):
        names = (each for each in ast.walk(statement) if isinstance(each, ast.Name))
        yield from (each.id for each in names if isinstance(each.ctx, ast.Store))


def attributes_defined_by(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.ClassDef():
            yield from (name for each in node.body for name in names_defined_by(each))
        case ast.Attribute(ast.Name("self"), name, ast.Store()):
            yield name


def attributes_used_by(node: ast.AST) -> Iterator[str]:
    match named_attribute(node) or node:
        case ast.Attribute(ast.Name("os"), "_exit"):
            pass  # Python documents it, and programs that fork need it
        case ast.Attribute(attr=name):
            yield name


def named_attribute(node: ast.AST) -> ast.Attribute | None:
    """Return `thing.name` for `vars(thing)["name"]`, `setattr(thing, "name", 1)` and the like."""
    match node:
        case ast.Call(
            ast.Name(called) | ast.Attribute(attr=called), [owner, ast.Constant(str(name)), *_]
        ) if called in TAKE_A_NAME:
            return ast.Attribute(owner, name, ast.Load())
        case ast.Subscript(ast.Call(ast.Name("vars"), [owner]), ast.Constant(str(name))):
            return ast.Attribute(owner, name, ast.Load())
    return None


def fixtures_in(nodes: Iterable[ast.AST]) -> Iterator[str]:
    """Yield the names that the nodes may request as fixtures."""
    for node in nodes:
        match node:
            case ast.Call(ast.Attribute(attr="usefixtures" | "getfixturevalue"), names):
                yield from (str(each.value) for each in names if isinstance(each, ast.Constant))
            case ast.FunctionDef(name, arguments, decorator_list=decorators):
                if name.startswith("test_") or any("fixture" in ast.dump(d) for d in decorators):
                    yield from (each.arg for each in arguments.args)


def names_in_text(text: str) -> Iterator[str]:
    """Yield the file that a text names, its dotted name, or what it imports as a program."""
    if text.endswith(".py"):
        yield text.rpartition("/")[2]
    found = [text] if DOTTED_NAME.fullmatch(text) else []
    for module, names, alone in IMPORT_IN_TEXT.findall(text):
        found += [alone] if alone else [f"{module}.{name}" for name in names.split(", ")]
    yield from found
    # How another process uses a module of the tests is unknown, so it needs the whole file.
    yield from (f"{name.rpartition('.')[2]}.py" for name in found if name.startswith("unit_test."))


def keep_public_tests(
    root: Path, paths: Iterable[Path], public: PublicNames, internal: Collection[str]
) -> tuple[int, int]:
    """Rewrite the files; return how many of their test functions remain, and how many they had.

    Args:
        root: the copy of the release.
        paths: the files to reduce. These may use anything from the other files of the tests.
        public: what they may use of the product.
        internal: the attributes and full names by which other files hand out internals.
    """
    sources = [Source(path, root) for path in paths]
    plugins = Source(root / "unit_test/conftest.py", root).plugins()
    parts = [part for source in sources for part in source.parts(plugins)]
    seeds = [part for part in parts if looks_inside(part, public, internal)]
    removed = with_their_users(seeds, parts)
    for source in sources:
        source.write_without(removed)
    return sum(each.count_tests(removed) for each in sources), sum(map(Source.count_tests, sources))


def looks_inside(part: Part, public: PublicNames, internal: Collection[str]) -> bool:
    """Return whether a part itself uses an internal name of the product."""
    return (
        any(map(public.is_internal, part.uses))
        or any(re.match("_[^_]", name) for name in part.attributes)
        or any(name in internal for name in part.attributes)
        or any(prefix in internal for name in part.uses for prefix in prefixes(name))
    )


def with_their_users(seeds: Iterable[Part], parts: Iterable[Part]) -> set[ast.AST]:
    """Return the nodes of the seeds, and of all parts that depend on one through any others."""
    users: dict[str, list[Part]] = {}
    for part in parts:
        # A part also depends on its own module, which is a prefix of the names that it defines.
        for name in {prefix for each in part.uses | part.defines for prefix in prefixes(each)}:
            users.setdefault(name, []).append(part)
    removed: set[ast.AST] = set()
    waiting = list(seeds)
    while waiting:
        part = waiting.pop()
        removed.add(part.node)
        for name in (part.file_name, *part.defines):
            waiting += users.pop(name, ())
    return removed
