"""`libevrpc gen` and `protoc-gen-libevrpc`: write typed stubs for .proto files."""

from __future__ import annotations

import argparse
import re
import sys
from pathlib import Path

from libevrpc.cli.descriptions import run_protoc
from libevrpc.cli.output import ExitStatus, print_json, print_line
from libevrpc.cli.stub_writer import StubWriter, import_line, stem_of
from libevrpc.errors import UsageError

_IMPORT = re.compile(r"^(?:from ([\w.]+) )?import (\w+_pb2) as (\w+)$", re.MULTILINE)
_PUBLIC_IMPORT = re.compile(r"^from ([\w.]+_pb2) import ", re.MULTILINE)
_FOR_MYPY = '# mypy: disable-error-code="type-arg"\n'
"""protoc writes `Mapping` without its arguments, which strict mypy reports."""
_FIRST_EDITION, _LAST_EDITION = 998, 9998
"""From proto2 on (descriptor.proto). Editions change how fields behave; stubs use only names."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("files", metavar="FILE.proto", nargs="+", type=Path)
    parser.add_argument(
        "-I",
        "--include",
        metavar="DIR",
        action="append",
        type=Path,
        help="root of the files and their imports, as for protoc (default: this folder)",
    )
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
    words = [*(f"-I{each}" for each in roots), f"--python_out={out}", f"--pyi_out={out}"]
    if len(set(names)) < len({each.resolve() for each in given.files}):
        raise UsageError(
            "two files have one name below their roots: pass their common folder as -I"
        )
    # Their imports too, except Google's, which come with packages.
    needed = run_protoc("gen", *(f"-I{each}" for each in roots), *names).file
    names = [
        each.name for each in needed if each.name in names or not each.name.startswith("google/")
    ]
    written = [out / f"{stem_of(name)}_pb2.{end}" for name in names for end in ("py", "pyi")]
    try:
        out.mkdir(parents=True, exist_ok=True)
        files = run_protoc("gen", *words, "--include_source_info", *names).file
        stems = (f"{stem_of(each.name)}_pb2" for each in files)
        local = {each for each in stems if relative and (out / f"{each}.py").exists()}
        for path in written:
            text = _relative(path.read_text("utf-8"), path.relative_to(out).as_posix(), local)
            path.write_text(_FOR_MYPY * (path.suffix == ".pyi") + text, "utf-8")
        for name, text in StubWriter(files, local).modules(names):
            written.append(out / name)
            written[-1].write_text(text, "utf-8")
    except OSError as exc:
        raise UsageError(f"{exc.filename}: {exc.strerror}") from None
    if given.json:
        print_json({"written": list(map(str, written))})
    else:
        print_line("written: " + " ".join(map(str, written)))
    return ExitStatus.OK


def _name_of(path: Path, roots: list[Path]) -> str:
    """Return the name by which a file is imported."""
    for candidate in (path, *(root / path for root in roots)):
        for root in roots:
            if candidate.is_file() and candidate.resolve().is_relative_to(root.resolve()):
                return candidate.resolve().relative_to(root.resolve()).as_posix()
    raise UsageError(f"{path}: " + (f"add -I {path.parent}" if path.is_file() else "no such file"))


def _relative(text: str, own: str, local: set[str]) -> str:
    """Rewrite protoc's imports of `local` modules, which work only at the top level."""

    def plain(found: re.Match[str]) -> str:
        module = ".".join(filter(None, found.group(1, 2))).replace(".", "/")
        return import_line(module, found[3], own, local)

    def public(found: re.Match[str]) -> str:
        dots = "." * (own.count("/") + 1) * (found[1].replace(".", "/") in local)
        return f"from {dots}{found[1]} import "

    return _PUBLIC_IMPORT.sub(public, _IMPORT.sub(plain, text))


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
