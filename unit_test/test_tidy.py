"""House rules that no other tool checks: each failure names the place and what to do instead."""

import ast
import importlib.util
import re
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from unit_test.support.private_names import Module, foreign_uses

# The first test parses every file, which takes five seconds on an idle machine.
pytestmark = [pytest.mark.slow, pytest.mark.untraced]

ROOT = Path(__file__).resolve().parent.parent
SHIPPED = ("libevrpc", "center")
FOLDERS = (*SHIPPED, "samples", "tools", "unit_test")
GENERATED = re.compile(r"libevrpc/gen/|_pb2\.pyi?$")

FILE_LINES_MAX = 900
FUNCTION_LINES_MAX = 60
CLASS_METHODS_MAX = 40

BANNED_CALLS = {
    "time.sleep": "arm a timer, wait on an Event with a deadline, or advance the fake clock",
    "time.time": "libevrpc.clock.monotonic_s() or boottime_s(): the wall clock is never an input",
    "datetime.datetime.now": "libevrpc.clock: the wall clock is never an input",
    "socket.setdefaulttimeout": "a deadline of the one socket: this changes every other user's",
    "os.system": "subprocess.run with a list of words",
}
BANNED_CALLS_ALLOWED_IN = ("tools/",)
"""Tools may sleep and read the wall clock."""

BANNED_MODULES = {
    "pickle": "msgpack or protobuf: unpickling runs what a peer sends",
    "marshal": "msgpack or protobuf",
    "imp": "importlib",
}
BANNED_MODULES_ALLOWED = {
    ("pickle", "unit_test/client/test_copies.py"),  # programs may pickle what they get from us
    ("pickle", "unit_test/client/test_under_test.py"),
    ("pickle", "unit_test/interop/test_instrumentation.py"),
}

STRUCT_USERS: dict[str, str] = {
    "libevrpc/balancing/": "slot tables travel as columns",
    "libevrpc/cluster/": "the map travels as columns",
    "libevrpc/encoding/": "gob has floats",
    "libevrpc/protocols/": "wire formats live here",
    "libevrpc/server/keys/database/postgresql.py": "arrays travel in its binary format",
    "libevrpc/system/": "socket options are structures of C",
    "center/core/": "wire formats live here",
    "center/record_format.py": "the record's envelope on disk",
}

SHAPELESS = re.compile(r"(?i)(util|helper|manager|misc|common)s?(?=_|$|[A-Z])")
LEFT_OVERS = re.compile(r"\b(TO" r"DO|FIX" r"ME|XX" r"X|HA" r"CK)\b")
MACHINE_PATHS = re.compile(r"/(?<![\w.:/]/)(home|root|Users|work|srv|mnt)/\w")
HOSTS = re.compile(r"https?://([\w-]+(?:\.[\w-]+)*\.[a-z]{2,})\b")
KNOWN_HOSTS = re.compile(
    r"(.*\.)?(apache\.org|example\.(com|net|org))|docs\.kernel\.org|keepachangelog\.com|semver\.org|www\.w3\.org"
    r"|server\.libevrpc\.internal"
)
TEXT_SUFFIXES = {".py", ".pyi", ".md", ".ini", ".cfg", ".toml", ".proto", ".sh", ".txt", ".example"}
TEXT_NAMES = {"Makefile", "run"}

FOREIGN = {
    "google": "protobuf",
    "zmq": "pyzmq",
    "msgpack": "msgpack",
    "msgspec": "msgspec",
    "numpy": "used where an annotation names it",
    "attr": "used where an annotation names it",
    "pydantic_core": "comes with pydantic",
    "pydantic": "used where an annotation names it",
    "watchfiles": "extra cli",
    "psutil": "psutil",
    "uhashring": "uhashring",
    "rich": "rich",
    "grpc": "extra grpcio",
    "httptools": "httptools",
    "cryptography": "extra keygen",
    "prometheus_client": "extra metrics",
    "opentelemetry": "extra otel",
    "uvloop": "used where installed",
    "pytest": "it loads the plugin",
    "kazoo": "extra zk",
    "sqlalchemy": "extra sql",
    "psycopg": "extra postgresql",
    "pymysql": "extra mysql",
    "google_crc32c": "extra crc",
    "cramjam": "extra snappy",
}
"""What shipped code may import beside the standard library, and which requirement brings it."""

SAMPLE_IMPORTS = re.compile(r"(libevrpc(\.(errors|lars|mprpc|tinyrpc))?|center\.embed)$")


@pytest.fixture(autouse=True, scope="module")
def _free_syntax_trees() -> Iterator[None]:
    """Free the cached trees afterwards: they would slow down each later garbage collection."""
    yield
    tree_of.cache_clear()
    statements_of.cache_clear()
    find_module.cache_clear()


def sources(*folders: str) -> list[Path]:
    """Return the hand-written Python files below the folders."""
    found = (path for folder in folders for path in sorted((ROOT / folder).rglob("*.py")))
    return [path for path in found if not GENERATED.search(named(path))]


def texts() -> Iterator[Path]:
    """Yield every hand-written text file of the project."""
    for path in sorted(ROOT.iterdir()):
        if path.is_file():
            yield path
    for folder in (*FOLDERS, "config", "docs", ".ci"):
        yield from sorted(path for path in (ROOT / folder).rglob("*") if path.is_file())


def named(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@cache
def tree_of(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"), filename=str(path))


@cache
def statements_of(path: Path) -> tuple[ast.AST, ...]:
    """Return all statements and their clauses, without the far more numerous expressions."""
    found: list[ast.AST] = [tree_of(path)]
    for node in found:
        for block in ("body", "orelse", "finalbody", "handlers", "cases"):
            found += getattr(node, block, ())
    return tuple(found)


@cache
def imports_of(path: Path) -> tuple[tuple[int, str, str], ...]:
    """Return (line, module, local name or "") of each import, each imported name on its own."""
    found = []
    for node in statements_of(path):
        if isinstance(node, ast.Import):
            found += [(node.lineno, each.name, each.asname or each.name) for each in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module:
            found.append((node.lineno, node.module, ""))
            found += [
                (node.lineno, f"{node.module}.{each.name}", each.asname or each.name)
                for each in node.names
            ]
    return tuple(found)


@cache
def calls_of(path: Path) -> tuple[tuple[int, str], ...]:
    """Return (line, full dotted name) of each call by name, whatever the import calls it here."""
    full_names = {local: module for _, module, local in imports_of(path) if local}
    found = []
    for node in ast.walk(tree_of(path)):
        if isinstance(node, ast.Call) and (words := words_of(node.func)):
            words[0] = full_names.get(words[0], words[0])
            found.append((node.lineno, ".".join(words)))
    return tuple(found)


def words_of(node: ast.expr) -> list[str]:
    """Return the words of a dotted name; none if it is something else, as the result of a call."""
    words: list[str] = []
    while isinstance(node, ast.Attribute):
        words.append(node.attr)
        node = node.value
    return [node.id, *reversed(words)] if isinstance(node, ast.Name) else []


def require_none(faults: list[str]) -> None:
    assert not faults, "\n" + "\n".join(faults)


def test_no_banned_call() -> None:
    modules = {call.partition(".")[0] for call in BANNED_CALLS}
    require_none(
        [
            f"{named(path)}:{line}: {call}: instead, {BANNED_CALLS[call]}"
            for path in sources(*FOLDERS)
            if not named(path).startswith(BANNED_CALLS_ALLOWED_IN)
            if any(module.partition(".")[0] in modules for _, module, _ in imports_of(path))
            for line, call in calls_of(path)
            if call in BANNED_CALLS
        ]
    )


def test_no_banned_module() -> None:
    require_none(
        [
            f"{named(path)}:{line}: import {module}: instead, {BANNED_MODULES[module]}"
            for path in sources(*FOLDERS)
            for line, module, _ in imports_of(path)
            if module in BANNED_MODULES and (module, named(path)) not in BANNED_MODULES_ALLOWED
        ]
    )


def test_files_stay_short() -> None:
    lengths = {path: len(path.read_text().splitlines()) for path in sources(*FOLDERS)}
    require_none(
        [
            f"{named(path)}: {lines} lines, at most {FILE_LINES_MAX}: move one idea to a new file"
            for path, lines in lengths.items()
            if lines > FILE_LINES_MAX
        ]
    )


def test_functions_stay_short() -> None:
    require_none(
        [
            f"{named(path)}:{node.lineno}: {node.name}: {lines} lines, at most {FUNCTION_LINES_MAX}"
            for path in sources(*FOLDERS)
            for node in statements_of(path)
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
            and (lines := (node.end_lineno or 0) - node.lineno + 1) > FUNCTION_LINES_MAX
        ]
    )


def test_classes_stay_small() -> None:
    functions = ast.FunctionDef | ast.AsyncFunctionDef
    require_none(
        [
            f"{named(path)}: {node.name}: {count} methods, at most {CLASS_METHODS_MAX}: split it"
            for path in sources(*SHIPPED)
            for node in statements_of(path)
            if isinstance(node, ast.ClassDef)
            and (count := sum(isinstance(each, functions) for each in node.body))
            > CLASS_METHODS_MAX
        ]
    )


@cache
def find_module(name: str) -> Module | None:
    """Return a module of the project, of Python or of a library; None if it has no source."""
    path = ROOT / f"{name.replace('.', '/')}.py"
    if not path.exists():
        try:
            path = Path(importlib.util.find_spec(name).origin)
        except ImportError, AttributeError:
            return None
    return Module(name, tuple(ast.walk(tree_of(path)))) if path.suffix == ".py" else None


def listed_internals() -> list[tuple[list[str], ...]]:
    """Return the names, the files and the tests in each row of the table of internals."""
    lines = (ROOT / "docs/internals.md").read_text().splitlines()
    rows = [line.split("|")[1:-1] for line in lines if line.startswith("|")][2:]
    return [
        tuple(re.findall(r"`([^`]+)`", cell) for cell in (names, files, tests))
        for names, files, _, tests in rows
    ]


def test_private_names_stay_in_their_module() -> None:
    listed = {
        (file, name.rpartition(".")[2])
        for names, files, _ in listed_internals()
        for file in files
        for name in names
    }
    faults = []
    for path in sources(*SHIPPED):
        module = find_module(named(path).removesuffix(".py").replace("/", "."))
        faults += [
            f"{named(path)}:{line}: {name} is private to another module: give it a public name"
            for line, name in sorted(foreign_uses(module, find_module))
            if (named(path), name) not in listed
        ]
    require_none(faults)


def test_each_listed_internal_is_used_and_tested() -> None:
    for names, files, tests in listed_internals():
        source = "".join((ROOT / file).read_text() for file in files)
        assert [name for name in names if name.rpartition(".")[2] not in source] == []
        (test,) = tests
        assert f"def {test}(" in (ROOT / "unit_test/test_internals.py").read_text()


@pytest.mark.parametrize(
    ("source", "is_fault"),
    [
        ("import other\nother.thing._init", True),
        ("from other import _init", True),
        ("from other._init import thing", True),
        ("getattr(thing, '_init', None)", True),
        ("vars(thing)['_init']", True),
        ("thing.__dict__.get('_init')", True),
        ("import queue\nclass Own(queue.Queue[int]):\n def _init(self): ...", True),
        ("from queue import Queue as Q\nclass Own(Q):\n def f(self): self._init = 1", True),
        ("import queue\nclass A(queue.Queue): ...\nclass B(A):\n _init = 1", True),
        ("class A:\n _init = 1\nclass B(A):\n _init = 2\nA()._init", False),
        ("name.endswith('_init'), row._replace()", False),
    ],
)
def test_the_search_for_private_names(source: str, is_fault: bool) -> None:
    module = Module("sample", tuple(ast.walk(ast.parse(source))))
    uses = foreign_uses(module, lambda name: module if name == "sample" else find_module(name))
    assert [name for _, name in uses] == ["_init"] * is_fault


def test_names_are_nouns_of_the_domain() -> None:
    faults = []
    for path in sources(*SHIPPED):
        classes = [node.name for node in statements_of(path) if isinstance(node, ast.ClassDef)]
        faults += [
            f"{named(path)}: {name}: say what it is, not that it helps"
            for name in (path.stem, *classes)
            if SHAPELESS.search(name)
        ]
    require_none(faults)


def test_errors_are_not_swallowed() -> None:
    faults = []
    for path in sources(*FOLDERS):
        for node in statements_of(path):
            if not isinstance(node, ast.ExceptHandler):
                continue
            everything = node.type is None or ast.unparse(node.type) in {
                "Exception",
                "BaseException",
            }
            if everything and all(isinstance(each, ast.Pass) for each in node.body):
                faults.append(f"{named(path)}:{node.lineno}: log it, or catch what you expect")
    require_none(faults)


def test_bytes_are_packed_in_wire_modules_alone() -> None:
    require_none(
        [
            f"{named(path)}:{line}: struct: the wire formats are cut in {', '.join(STRUCT_USERS)}"
            for path in sources(*SHIPPED)
            if not named(path).startswith(tuple(STRUCT_USERS))
            for line, module, _ in imports_of(path)
            if module == "struct"
        ]
    )


def test_logged_tracebacks_are_escaped() -> None:
    require_none(
        [
            f"{named(path)}: log = get_logger(__name__): exceptions may hold a peer's text"
            for path in sources(*SHIPPED)
            if re.search(r"log\.exception|exc_info=|log_failure\(", text := path.read_text())
            and "log = get_logger(" not in text
            and "def log_failure(" not in text  # it is given the logger of its caller
        ]
    )


def test_foreign_libraries_are_declared() -> None:
    allowed = {*sys.stdlib_module_names, *SHIPPED, *FOREIGN}
    require_none(
        [
            f"{named(path)}:{line}: {module} is no requirement of setup.cfg"
            for path in sources(*SHIPPED)
            for line, module, _ in imports_of(path)
            if module.partition(".")[0] not in allowed
        ]
    )


def test_tools_do_not_import_tests() -> None:
    require_none(
        [
            f"{named(path)}:{line}: {module}: tests import tools; move what both need there"
            for path in sources("tools")
            for line, module, _ in imports_of(path)
            if module.partition(".")[0] == "unit_test"
        ]
    )


def test_samples_use_public_names() -> None:
    require_none(
        [
            f"{named(path)}:{node.lineno}: {module}: samples use what users may use"
            for path in sources("samples")
            for node in statements_of(path)
            for module in modules_of(node)
            if module.partition(".")[0] in SHIPPED and not SAMPLE_IMPORTS.match(module)
        ]
    )


def modules_of(node: ast.AST) -> list[str]:
    if isinstance(node, ast.ImportFrom):
        return [node.module or ""]
    return [each.name for each in node.names] if isinstance(node, ast.Import) else []


@pytest.mark.parametrize(
    ("pattern", "remedy"),
    [
        (LEFT_OVERS, "finish it, or leave it out"),
        (MACHINE_PATHS, "a path of one machine: make it relative, or ask the environment"),
    ],
)
def test_no_text_has(pattern: re.Pattern[str], remedy: str) -> None:
    require_none(
        [
            f"{named(path)}:{number}: {found.group()!r}: {remedy}"
            for path, number, line in lines_of_texts()
            if (found := pattern.search(line))
        ]
    )


def test_the_centers_list_that_users_copy_is_not_committed() -> None:
    assert "cp centers_list.example centers_list" in (ROOT / "docs/tutorial/cluster.md").read_text()
    assert "/centers_list" in (ROOT / ".gitignore").read_text().splitlines()


def test_links_lead_to_known_places() -> None:
    require_none(
        [
            f"{named(path)}:{number}: {host}: not one of KNOWN_HOSTS"
            for path, number, line in lines_of_texts()
            for host in HOSTS.findall(line)
            if not KNOWN_HOSTS.fullmatch(host)
        ]
    )


def lines_of_texts() -> Iterator[tuple[Path, int, str]]:
    for path in texts():
        if path.suffix in TEXT_SUFFIXES or path.name in TEXT_NAMES:
            lines = path.read_text(encoding="utf-8").splitlines()
            yield from ((path, number, line) for number, line in enumerate(lines, start=1))


def test_no_further_file_reads_bytecode() -> None:
    readers = {
        named(path)
        for path in sources(*SHIPPED)
        for _, module, _ in imports_of(path)
        if module in ("dis", "opcode")
    }
    allowed = {"libevrpc/server/services/handlers.py"}
    assert readers == allowed, "let the program declare what it means, or fail with a remedy"
