"""Check that pages and docstrings name only files, settings, flags and links that exist.

Each metric also needs its row in the reference.

python tools/checks/docs.py     exit 1 and one line for each name that is wrong
"""

import ast
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from libevrpc.config.base import rules_of
from libevrpc.config.kinds import KINDS

ROOT = Path(__file__).resolve().parents[2]
SHIPPED = ("libevrpc", "center")
SOURCES = (*SHIPPED, "samples", "tools", "unit_test")

LINK = re.compile(r"\]\(([^()\s]+)\)")
FILE = re.compile(
    r"(?<![\w./@$>~-])(?:(?:\.ci|config|docs|samples|tools|unit_test|libevrpc|center)/[\w./*-]*"
    r"|[\w-]+(?:/[\w-]+)*\.md\b)"
)
VARIABLE = re.compile(r"LIBEVRPC_(SERVER|CLIENT|CENTER)_([A-Z][A-Z_]*[A-Z])")
FLAG = re.compile(r"(?<![\w-])--[a-z][\w-]*")
TARGET = re.compile(r"(?:`|^)make ([a-z][\w-]*)", re.MULTILINE)
SPAN = re.compile(r"`([^`\n]+)`")
SETTING = re.compile(r"([a-z]\w*) = [^(]*$")
NAME = re.compile(r"[a-z]+(?:_[a-z]+)+")
MODULE = re.compile(r"[\w/]+\.py")
INI = re.compile(r"```ini\n(.*?)```", re.DOTALL)
EXAMPLE = re.compile(r"```(?:python|console)\n(.*?)```", re.DOTALL)
HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)
FENCE = re.compile(r"^```.*?^```", re.DOTALL | re.MULTILINE)

ADDING = {"add_argument", "addoption"}
"""Methods that give a program an option."""
FOREIGN_FLAGS = {
    *("--help", "--version"),  # of every program
    *("--python_out", "--pyi_out", "--grpc_python_out"),  # protoc
    *("--prefix", "--network", "--now"),  # etcdctl, docker, systemctl
    *("--storage", "--web"),  # prometheus
    *("--fail", "--cacert", "--cert", "--key", "--resolve", "--noproxy"),  # curl
    *("--set", "--reuse-values", "--for"),  # helm, kubectl
    *("--autogenerate", "--rev-id", "--host", "--port", "--no-access-log"),  # alembic, uvicorn
}
FOREIGN_VARIABLES = {"SERVICE_HOST"}
"""Set by Kubernetes beside a service that is called libevrpc-server."""
EXAMPLES = {"get_count", "long_name"}
"""Names that pages make up outside their examples."""
MONITORS = (
    "center/monitoring/monitor.py",
    "libevrpc/server/monitoring/monitor.py",
    "libevrpc/server/monitoring/statistics.py",
    "libevrpc/server/keys/monitoring.py",
    "libevrpc/server/keys/slots.py",
    "libevrpc/net/expiry.py",
)
"""The files that name the metrics, without their prefix."""
COMPOSED_METRICS = (
    *(f"center_service_{x}_per_second" for x in ("calls", "errors", "faults")),
    "center_service_clients",
)
"""The metrics whose names those files put together from parts."""
METRICS_PAGE = "docs/reference/metrics.md"


@dataclass(frozen=True, slots=True)
class Text:
    """A page, or a docstring or comment of a source file, and the line that it begins in."""

    path: Path
    line: int
    text: str

    def place(self, offset: int) -> str:
        """Return ``file:line`` of a character of the text."""
        line = self.line + self.text.count("\n", 0, offset)
        return f"{self.path.relative_to(ROOT)}:{line}"


def pages() -> Iterator[Text]:
    """Yield the hand-written pages."""
    below = (path for folder in ("docs", *SOURCES) for path in (ROOT / folder).rglob("*.md"))
    for path in (*ROOT.glob("*.md"), *(path for path in below if path.parent.name[0] != ".")):
        yield Text(path, 1, path.read_text())


def sources() -> Iterator[tuple[Path, str]]:
    """Yield each Python file with its text."""
    for folder in SOURCES:
        yield from ((path, path.read_text()) for path in (ROOT / folder).rglob("*.py"))


def notes() -> Iterator[Text]:
    """Yield the docstrings and comments of the source."""
    for path, text in sources():
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
                yield Text(path, node.lineno, str(node.value.value))
        for number, line in enumerate(text.splitlines(), start=1):
            if line.lstrip().startswith("#"):
                yield Text(path, number, line)


@cache
def flags() -> set[str]:
    """Return the options of all our programs, and of our tests."""
    found = set(FOREIGN_FLAGS)
    # `libevrpc serve` makes a flag of each setting.
    found |= {f"--{name.replace('_', '-')}" for name in rules_of(KINDS["server"])}
    programs = (text for _, text in sources() if any(method in text for method in ADDING))
    for node in (node for text in programs for node in ast.walk(ast.parse(text))):
        if isinstance(node, ast.Constant) and FLAG.fullmatch(str(node.value)):
            found.add(str(node.value))
    return found


@cache
def names() -> set[str]:
    """Return every word of the shipped source, and of the tests that contributors' pages name."""
    files = [path for folder in SHIPPED for path in (ROOT / folder).rglob("*.p[yr]*")]
    files += [*ROOT.glob("libevrpc/native/*.c"), ROOT / "unit_test/test_internals.py"]
    files += ROOT.glob("unit_test/support/**/*.py")
    return {word for path in files for word in re.findall(r"\w+", path.read_text(errors="ignore"))}


@cache
def metrics() -> set[str]:
    """Return the full names of the metrics of servers and centers."""
    source = "".join((ROOT / path).read_text() for path in MONITORS)
    found = re.findall(r'"((?:server|center)_\w+)"', source)
    return {f"libevrpc_{name}" for name in (*found, *COMPOSED_METRICS)}


@cache
def module_paths() -> set[str]:
    """Return every ending of each Python file's path: `node.py`, `core/node.py` and so on."""
    paths = [path.relative_to(ROOT).parts for path, _ in sources()]
    return {"/".join(parts[start:]) for parts in paths for start in range(len(parts))}


@cache
def example_words() -> set[str]:
    """Return the words and file names in the examples of all pages, which the tests run."""
    code = "".join(block for page in pages() for block in EXAMPLE.findall(page.text))
    return {*re.findall(r"\w+", code), *MODULE.findall(code), *EXAMPLES}


@cache
def settings() -> set[str]:
    """Return the settings of all roles, and the keys of setup.cfg."""
    keys = re.findall(r"^(\w+) =", (ROOT / "setup.cfg").read_text(), re.MULTILINE)
    return {name for kind in KINDS.values() for name in rules_of(kind)} | set(keys)


@cache
def anchors(path: Path) -> set[str]:
    """Return the anchors of a page's headings, as GitHub makes them."""
    headings = HEADING.findall(FENCE.sub("", path.read_text()))
    return {re.sub(r"[^\w\- ]", "", each.lower()).replace(" ", "-") for each in headings}


def wrong_names(text: Text) -> Iterator[str]:
    """Yield what is wrong in any text: files, environment variables, flags, targets of make."""
    makefile = (ROOT / "Makefile").read_text()
    for found in FILE.finditer(text.text):
        name = found[0].rstrip("./")
        if not any(any(folder.glob(name)) for folder in (ROOT, text.path.parent)):
            yield f"{text.place(found.start())}: no file {name}"
    for found in VARIABLE.finditer(text.text):
        rules = rules_of(KINDS[found[1].lower()])
        if found[2].lower() not in rules and found[2] not in FOREIGN_VARIABLES:
            yield f"{text.place(found.start())}: no setting {found[0]}"
    for found in FLAG.finditer(text.text):
        if found[0] not in flags():
            yield f"{text.place(found.start())}: no program of ours has {found[0]}"
    for found in TARGET.finditer(text.text):
        if not re.search(rf"^{found[1]}:", makefile, re.MULTILINE):
            yield f"{text.place(found.start())}: no target `make {found[1]}`"


def wrong_links(page: Text) -> Iterator[str]:
    """Yield the links of a page that lead to no file or heading."""
    for found in LINK.finditer(page.text):
        name, _, anchor = found[1].partition("#")
        target = (page.path.parent / name).resolve() if name else page.path
        if "://" in found[1]:
            continue
        if not target.exists():
            yield f"{page.place(found.start())}: broken link {found[1]}"
        elif anchor and anchor not in anchors(target):
            yield f"{page.place(found.start())}: no heading for the link {found[1]}"


def wrong_in_page(page: Text) -> Iterator[str]:
    """Yield what is wrong in the marked parts of a page: links, settings, names of the source."""
    yield from wrong_links(page)
    for found in SPAN.finditer(page.text):
        if (given := SETTING.match(found[1])) and given[1] not in settings():
            yield f"{page.place(found.start())}: no setting {given[1]}"
        if found[1] in example_words():
            continue
        if MODULE.fullmatch(found[1]) and found[1] not in module_paths():
            yield f"{page.place(found.start())}: no file {found[1]}"
        if NAME.fullmatch(found[1]) and found[1] not in names() and found[1] not in metrics():
            yield f"{page.place(found.start())}: nothing in the source is called {found[1]}"
    for block in INI.finditer(page.text):
        for given in re.finditer(r"^(\w+) =", block[1], re.MULTILINE):
            if given[1] not in settings():
                yield f"{page.place(block.start(1) + given.start())}: no setting {given[1]}"


def wrong_in_opening(note: Text) -> Iterator[str]:
    """Yield the files that the opening text of a package names, and that do not exist."""
    for found in MODULE.finditer(note.text):
        if found[0] not in module_paths():
            yield f"{note.place(found.start())}: no file {found[0]}"


def missing_rows(page: str) -> Iterator[str]:
    """Yield a line for each metric that has no row in the text of its page."""
    for name in sorted(metrics()):
        if f"| `{name}` |" not in page:
            yield f"{METRICS_PAGE}: add a row for the metric {name}"


def main() -> int:
    """Print each wrong name; return the exit status."""
    faults: list[str] = []
    for page in pages():
        if page.path.name == "CHANGELOG.md":  # It must name what no longer exists.
            faults += wrong_links(page)
        else:
            faults += [*wrong_names(page), *wrong_in_page(page)]
    for note in notes():
        faults += wrong_names(note)
        if note.path.name == "__init__.py" and note.line == 1:
            faults += wrong_in_opening(note)
    faults += missing_rows((ROOT / METRICS_PAGE).read_text())
    print("\n".join(faults), end="\n" if faults else "")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
