"""`libevrpc gen` and `protoc-gen-libevrpc`: write typed stubs for .proto files."""

import argparse
import os
import sys
import tempfile
from collections.abc import Collection
from pathlib import Path

from libevrpc.cli.arguments import add_include
from libevrpc.cli.codegen.compiler import is_installed, run_protoc
from libevrpc.cli.codegen.repairs import repaired_module, repaired_types
from libevrpc.cli.codegen.stub_writer import StubWriter, importable, stem_of
from libevrpc.cli.output import ExitStatus, print_json, print_line
from libevrpc.errors import UsageError

_FIRST_EDITION, _LAST_EDITION = 998, 9998
"""From proto2 on (descriptor.proto). Editions change how fields behave; stubs use only names."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("files", metavar="FILE.proto", nargs="+", type=Path)
    add_include(parser, "root of the files and their imports, as for protoc (default: this folder)")
    parser.add_argument(
        "-o",
        "--out",
        metavar="DIR",
        type=Path,
        default=Path(),
        help="where to write (default: this folder)",
    )
    parser.add_argument(
        "--relative",
        action="store_true",
        help="the modules import each other relatively (default: if DIR has an __init__.py)",
    )
    parser.add_argument("--json", action="store_true", help="print result or error as JSON")


def run(given: argparse.Namespace) -> ExitStatus:
    """Write NAME_pb2.py, NAME_pb2.pyi and, for a file with services, NAME_evrpc.py.

    Raises:
        UsageError: a file does not compile, or cannot be written.
    """
    roots, out = given.include or [Path()], given.out
    names = [_name_of(each, roots) for each in given.files]
    relative = given.relative or (out / "__init__.py").exists()
    if len(set(names)) < len({each.resolve() for each in given.files}):
        raise UsageError(
            "two files have one name below their roots: pass their common folder as -I"
        )
    texts = _modules(roots, names, relative)
    written = [out / each for each in texts]
    try:
        out.mkdir(parents=True, exist_ok=True)
        for path, text in zip(written, texts.values(), strict=True):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, "utf-8")
    except OSError as exc:
        raise UsageError(f"{exc.filename}: {exc.strerror}") from None
    if not relative and (hidden := _hidden_folder(out, texts)):
        note = f"libevrpc: Python's module {hidden} hides {out / hidden}: write into a package"
        print_line(note, sys.stderr)
    if given.json:
        print_json({"written": list(map(str, written))})
    else:
        print_line("written: " + " ".join(map(str, written)))
    return ExitStatus.OK


def _name_of(path: Path, roots: list[Path]) -> str:
    """Return the name by which a file is imported."""
    for full in (os.path.realpath, os.path.abspath):  # a link may lead out of its root
        for candidate in (path, *(root / path for root in roots)):
            for root in roots:
                if candidate.is_file() and Path(full(candidate)).is_relative_to(full(root)):
                    return Path(full(candidate)).relative_to(full(root)).as_posix()
    raise UsageError(f"{path}: " + (f"add -I {path.parent}" if path.is_file() else "no such file"))


def _modules(roots: list[Path], names: list[str], relative: bool) -> dict[str, str]:
    """Return the texts of the modules for the files `names` and their imports, by their paths."""
    files = run_protoc("gen", roots, "--include_source_info", *names).file
    # protobuf refuses a second, different definition of a file, so an installed one stays alone.
    stems = {
        each.name: f"{stem_of(each.name)}_pb2" for each in files if not is_installed(each.name)
    }
    owners: dict[str, str] = {}
    for name, stem in stems.items():
        if (other := owners.setdefault(importable(stem), name)) != name:
            raise UsageError(f"{other} and {name} would have the same module: rename one")
    local = set(owners if relative else ())
    texts: dict[str, str] = {}
    with tempfile.TemporaryDirectory(prefix="libevrpc-") as folder:
        if stems:
            run_protoc("gen", roots, f"--python_out={folder}", f"--pyi_out={folder}", *stems)
        for stem in stems.values():
            code, types = (
                repaired_module(Path(folder, f"{stem}.{end}").read_text("utf-8"), stem, local)
                for end in ("py", "pyi")
            )
            for each in (importable(stem), stem):  # importlib can load it from protoc's path
                texts |= {f"{each}.py": code, f"{each}.pyi": repaired_types(types)}
    # A program may import a file that it has named from its own package.
    for stem in (f"{stem_of(each)}_pb2" for each in names if relative and each not in stems):
        forward = f"from {stem.replace('/', '.')} import *\n"
        texts |= {f"{stem}.py": forward, f"{stem}.pyi": repaired_types(forward)}
    return texts | dict(
        StubWriter(files, local, importable).modules(dict.fromkeys([*stems, *names]))
    )


def _hidden_folder(out: Path, paths: Collection[str]) -> str:
    """Return a written folder that loses to a module of its name, wherever that is on the path."""
    folders = {str(each) for path in paths for each in Path(path).parents[:-1]}
    for folder in sorted(each for each in folders if not (out / each / "__init__.py").exists()):
        rivals = (Path(each, folder + end) for each in sys.path for end in (".py", "/__init__.py"))
        if folder in sys.stdlib_module_names or any(map(Path.exists, rivals)):
            return folder
    return ""


def plugin_main() -> None:
    """Answer protoc or buf. The option `relative` is for imports among the files of a run."""
    from google.protobuf.compiler.plugin_pb2 import CodeGeneratorRequest, CodeGeneratorResponse

    if sys.stdin.isatty():
        sys.exit("this is a plugin: run protoc --libevrpc_out=DIR, or libevrpc gen")
    request = CodeGeneratorRequest.FromString(sys.stdin.buffer.read())
    response = CodeGeneratorResponse(minimum_edition=_FIRST_EDITION, maximum_edition=_LAST_EDITION)
    response.supported_features = (
        response.FEATURE_PROTO3_OPTIONAL | response.FEATURE_SUPPORTS_EDITIONS
    )
    local = {f"{stem_of(each)}_pb2" for each in request.file_to_generate if request.parameter}
    try:
        if request.parameter not in ("", "relative"):
            raise UsageError(f"option {request.parameter!r}: there is only `relative`")
        for name, text in StubWriter(request.proto_file, local).modules(request.file_to_generate):
            response.file.add(name=name, content=text)
    except UsageError as exc:
        response.error = str(exc)
    sys.stdout.buffer.write(response.SerializeToString())
