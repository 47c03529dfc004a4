"""Change the code that decides in small ways, and print the changes that no test notices.

python tools/checks/mutants.py [--seed 1] [--count 300] [--area NAME] [MUTANT ...]

Cosmic Ray makes the mutants, and `mutants.toml` lists the areas with their tests. Each mutant is
tried in a copy of the work tree, without the data plane, against the tests that reach its line.
A MUTANT is the name of a survivor as printed, or FILE:LINE for all mutants of that line.
"""

import argparse
import ast
import difflib
import hashlib
import importlib.util
import itertools
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.plugins import get_operator, operator_names
from forked_tests import Test, first_failure, record

ROOT = Path(__file__).resolve().parents[2]
AREAS = tomllib.loads(Path(__file__).with_name("mutants.toml").read_text())
RECORDS = Path(sys.prefix, "mutants")
"""Keeps which tests reach which lines, until a test file or a source of its area changes."""


@dataclass(frozen=True)
class Mutant:
    """The `occurrence`-th change that an operator of Cosmic Ray can make in a file."""

    name: str
    path: str
    line: int
    operator: str
    occurrence: int

    def apply(self, source: str) -> str | None:
        """Return the changed source, or None if that is not valid Python."""
        changed: str = mutate_code(source, get_operator(self.operator)(), self.occurrence)
        with suppress(SyntaxError):
            ast.parse(changed)
            return changed
        return None


def files_of(area: str, kind: str) -> list[str]:
    """Return the `sources` or the `tests` of an area, in the order of the table."""
    found = (str(path) for each in AREAS[area][kind] for path in sorted(Path().glob(each)))
    return list(dict.fromkeys(found))


def mutants_of(path: str) -> Iterator[Mutant]:
    """Yield all mutants of a file, except those of annotations."""
    source = Path(path).read_text()
    annotations = [
        ((each.lineno, each.col_offset), (each.end_lineno, each.end_col_offset))
        for node in ast.walk(ast.parse(source))
        if (each := getattr(node, "annotation", None) or getattr(node, "returns", None))
    ]
    nodes = list(ast_nodes(get_ast(source)))
    for name in sorted(operator_names()):
        if get_operator(name).arguments():  # these need the names of variables
            continue
        find = get_operator(name)().mutation_positions
        places = ((index, start) for node in nodes for index, (start, _) in enumerate(find(node)))
        for occurrence, (index, start) in enumerate(places):
            if not any(first <= start < last for first, last in annotations):
                kind = name.rpartition("Operator_")[2].removeprefix("core/")
                label = f"{path}:{start[0]}:{start[1]}:{kind}:{index}"
                yield Mutant(label, path, start[0], name, occurrence)


def valid(mutants: Iterable[Mutant]) -> Iterator[Mutant]:
    return (each for each in mutants if each.apply(Path(each.path).read_text()))


def draw(area: str, seed: int, count: int) -> list[Mutant]:
    """Return a sample of an area's mutants, which does not depend on the other areas."""
    population = [each for path in files_of(area, "sources") for each in mutants_of(path)]
    print(f"{area}: drawing {count} of {len(population)} mutants", flush=True)
    random.Random(f"{seed} {area}").shuffle(population)
    return list(itertools.islice(valid(population), count))


def find_named(area: str, names: Sequence[str]) -> list[Mutant]:
    """Return the mutants of an area that have these names, or are in these places."""
    starts = tuple(f"{name}:" for name in names)
    paths = [path for path in files_of(area, "sources") if any(path in each for each in names)]
    mutants = (each for path in paths for each in mutants_of(path))
    return list(valid(each for each in mutants if f"{each.name}:".startswith(starts)))


def recorded_tests(area: str) -> list[Test]:
    """Return the tests of an area with the lines that they reach; exit if one of them fails."""
    sources = files_of(area, "sources")
    tests: list[Test] = []
    RECORDS.mkdir(exist_ok=True)
    for path in files_of(area, "tests"):
        content = b"".join(Path(each).read_bytes() for each in (path, *sources))
        kept = RECORDS / f"{hashlib.sha256(content).hexdigest()}.json"
        if not kept.exists():
            print(f"{area}: recording {path}", file=sys.stderr, flush=True)
            kept.write_text(json.dumps(record(path, sources)))
        found = [Test(*each) for each in json.loads(kept.read_text())]
        tests += sorted(found, key=lambda each: each.cpu_s)
    return tests


def tests_for(mutant: Mutant, source: str, tests: Sequence[Test]) -> list[Test]:
    """Return the tests that reach the mutant's statement, or its file if an import runs it."""
    around = [
        node
        for node in ast.walk(ast.parse(source))  # outer ones come first
        if isinstance(node, ast.stmt) and node.lineno <= mutant.line <= (node.end_lineno or 0)
    ]
    functions = (
        each for each in around if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)
    )
    if all(mutant.line < each.body[0].lineno for each in functions):
        return sorted(tests, key=lambda each: mutant.path not in each.lines)
    last = mutant.line if hasattr(around[-1], "body") else around[-1].end_lineno or 0
    lines = set(range(around[-1].lineno, last + 1))
    return [each for each in tests if not lines.isdisjoint(each.lines.get(mutant.path, ()))]


def write(path: str, source: str) -> None:
    """Replace a module. Its compiled file could look current, with the same size and second."""
    Path(path).write_text(source)
    Path(importlib.util.cache_from_source(os.path.abspath(path))).unlink(missing_ok=True)


def is_killed(mutant: Mutant, tests: Sequence[Test]) -> bool:
    """Return True if a test fails twice with the mutant, and then passes without it."""
    source = Path(mutant.path).read_text()
    left = tests_for(mutant, source, tests)
    while left:
        write(mutant.path, mutant.apply(source) or source)
        failed = first_failure(left)
        fails_again = failed is not None and first_failure([failed]) is not None
        write(mutant.path, source)
        if failed is None:
            break
        if fails_again and first_failure([failed]) is None:
            return True
        print(f"unreliable, and not counted: {failed.name}", file=sys.stderr, flush=True)
        left = left[left.index(failed) + 1 :]
    return False


def show(mutant: Mutant) -> None:
    source = Path(mutant.path).read_text()
    changed = mutant.apply(source) or source
    diff = list(difflib.unified_diff(source.splitlines(), changed.splitlines(), n=0))[3:]
    print(mutant.name, *(f"  {line[0]} {line[1:].strip()}" for line in diff), sep="\n", flush=True)


@contextmanager
def inside_a_copy() -> Iterator[None]:
    """Have this process and its children work in a temporary copy of the work tree."""
    words = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(words, cwd=ROOT, text=True).split("\0")
    with tempfile.TemporaryDirectory(prefix="libevrpc-mutants-") as folder:
        for name in filter(lambda each: (ROOT / each).is_file(), names):
            Path(folder, name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, Path(folder, name))
        sys.pycache_prefix, sys.dont_write_bytecode = f"{sys.prefix}/pycache", False
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        os.environ.update(
            LIBEVRPC_PURE="1", PYTHONPATH=folder, PYTHONPYCACHEPREFIX=sys.pycache_prefix
        )
        sys.path.insert(0, folder)
        os.chdir(folder)
        try:
            yield
        finally:
            os.chdir(ROOT)
            shutil.rmtree(sys.pycache_prefix + folder, ignore_errors=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=300, help="shared equally by all areas")
    parser.add_argument("--area", action="append", choices=AREAS, help="try only its share")
    parser.add_argument("mutants", nargs="*", metavar="MUTANT", help="try these, and no sample")
    options = parser.parse_args()
    tried = survived = 0
    with inside_a_copy():
        for number, area in enumerate(AREAS):
            if options.area and area not in options.area:
                continue
            if options.mutants:
                mutants = find_named(area, options.mutants)
            else:
                mutants = draw(area, options.seed, len(range(number, options.count, len(AREAS))))
            if not mutants:
                continue
            tests = recorded_tests(area)
            survivors = 0
            for mutant in mutants:
                if not is_killed(mutant, tests):
                    survivors += 1
                    show(mutant)
            print(f"{area}: {survivors} of {len(mutants)} survived\n", flush=True)
            tried, survived = tried + len(mutants), survived + survivors
    print(f"{survived} of {tried} mutants survived")


if __name__ == "__main__":
    main()
