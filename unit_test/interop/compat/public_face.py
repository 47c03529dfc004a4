"""Print what a checkout offers to programs: names, arguments, settings, flags, answers.

python unit_test/interop/compat/public_face.py [FOLDER]

One line of JSON for each thing. Names are those that users import, wherever the code behind them
lives. `promised.json` was made so of commit 6495a93, and each `promised_COMMIT.json` of its commit;
what they name keeps working. Releases lack later modules and commands, so use the version of this
script that came with the file.
"""

from __future__ import annotations

import argparse
import configparser
import contextlib
import dataclasses
import enum
import importlib
import inspect
import json
import os
import re
import runpy
import sys
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_type_hints
from unittest import mock

from google.protobuf import descriptor_pool
from public_answers import answers
from public_answers import program as program_named_libevrpc

Entry = dict[str, Any]

# Not imported: the package `tools` must come from the checkout that is examined.
API_CHECK = runpy.run_path(str(Path(__file__).resolve().parents[3] / "tools/checks/api.py"))
MODULES = API_CHECK["MODULES"]

REACHED = {
    "center.embed.CenterNode.status": "return",
    "libevrpc.Balancer.refreshed": "endpoints",
    "libevrpc.HttpRequest": "head",
    "libevrpc.RpcServer.pages": "return",
}
"""Where users meet objects whose class has no public name, and the annotation that names it."""

MADE_BY_US = {
    "libevrpc": "CallFuture Deferred EndpointState ServerController ServerStatistics Stub"
    " StubMethod BidiStreamingMethod ClientStreamingMethod ServerStreamingMethod Call"
    " MethodStatistics Stream StreamCall",
    "libevrpc.aio": "BidiStreamingMethod ClientStreamingMethod ServerStreamingMethod StreamCall"
    " Stub StubMethod",
    "libevrpc.grpc": "CallCredentials ChannelCredentials Server ServerCertificateConfiguration"
    " ServerCredentials ServicerContext",
    "libevrpc.grpc.aio": "Server ServicerContext",
    "libevrpc.lars": "Connection Peer",
    "libevrpc.core.gob": "EncodedValue RawValue Schema",
    "libevrpc.logqueue": "LogSink",
    "libevrpc.mprpc": "MprpcApplication",
    "libevrpc.settings": "CenterSettings ClientSettings ServerSettings",
    "libevrpc.testing": "Faults Served",
}
"""Classes that programs receive but never construct: their constructors may change."""

SERVICES = ("evrpc.Center", "evrpc.Internal")
"""The services that libevrpc's processes call on each other."""

PROGRAMS = ("libevrpc", "-m center", "-m center.sim", "tools/demo.py")
"""Programs that the pages name, beside those of `samples/`."""

EVEN_EMPTY = ("arguments", "at_least", "exit_status", "value")
"""Keys that are recorded even if their value is empty or 0."""

OPERATORS = ("__await__", "__call__", "__enter__", "__exit__")
ADDRESS = re.compile(r" at 0x[0-9a-f]+")


def python_names() -> Iterator[tuple[str, Entry]]:
    """Yield every public name of the modules, and the members of the classes."""
    found = {}
    for module_name, names in MODULES.items():
        module = importlib.import_module(module_name)
        for name in names or module.__all__:
            found[f"{module_name}.{name}"] = getattr(module, name)
    public = {value: path for path, value in found.items() if isinstance(value, type)}
    for path, value in found.items():
        module_name, _, name = path.rpartition(".")
        if not isinstance(value, type):
            yield path, used(value)
            continue
        is_made_by_us = name in MADE_BY_US.get(module_name, "").split()
        bases = (public.get(base) or foreign_name(base) for base in value.__mro__[1:])
        entry = {} if is_made_by_us or issubclass(value, enum.Enum) else used(value)
        yield path, {**entry, "is": sorted(filter(None, bases))}
        if module_name != "libevrpc.settings":  # see settings()
            yield from members(path, value)
            yield from reached(path, value)


def members(path: str, kind: type) -> Iterator[tuple[str, Entry]]:
    """Yield what users find in objects of a class, and in those that it leads them to."""
    for name in names_in(kind):
        member = member_of(kind, name)
        yield f"{path}.{name}", used(member)
        yield from reached(f"{path}.{name}", getattr(member, "fget", member))


def reached(path: str, owner: Any) -> Iterator[tuple[str, Entry]]:
    """Yield the members of a class without a public name, where users meet its objects."""
    if path in REACHED:
        hint = REACHED[path]
        kind = get_type_hints(owner)[hint]
        prefix = path if hint == "return" else f"{path}.{hint}"
        if hasattr(kind, "DESCRIPTOR"):
            yield from ((name, {}) for name, _ in fields(prefix, kind.DESCRIPTOR, "name"))
        else:
            yield from members(prefix, kind)


def messages() -> Iterator[tuple[str, Entry]]:
    """Yield what travels between our processes, by number: old and new ones run side by side."""
    for service in SERVICES:
        for method in descriptor_pool.Default().FindServiceByName(service).methods:
            path = f"{service}/{method.name}"
            yield from fields(f"{path} request", method.input_type, "number")
            yield from fields(f"{path} response", method.output_type, "number")


def fields(path: str, descriptor: Any, key: str) -> Iterator[tuple[str, Entry]]:
    """Yield the fields of a protobuf message, and of those within, by name or number."""
    for field in descriptor.fields:
        within = f"{path}.{getattr(field, key)}"
        yield within, {"type": field.type, "repeated": is_repeated(field)}
        if field.message_type is not None:
            yield from fields(within, field.message_type, key)


def is_repeated(field: Any) -> bool:
    """Decide by the default value, which every release of protobuf provides."""
    return isinstance(field.default_value, list)


def foreign_name(base: type) -> str:
    """Return the name of a base class that is neither ours nor for type checkers alone."""
    hidden = base is object or is_ours(base) or base.__module__ in ("abc", "typing")
    return "" if hidden else f"{base.__module__}.{base.__qualname__}"


def is_ours(kind: type) -> bool:
    return kind.__module__.partition(".")[0] in ("center", "libevrpc")


def names_in(kind: type) -> list[str]:
    """Return the public members that our classes give `kind`, those set on `self` included."""
    names: set[str] = set()
    for base in filter(is_ours, kind.__mro__):
        names.update(vars(base), vars(base).get("__annotations__", ()))
        with contextlib.suppress(OSError, TypeError):  # it has no source
            source = inspect.getsource(base)
            names.update(re.findall(r"^\s+self\.(\w+)(?:: [^=\n]+)? = ", source, re.MULTILINE))
    return sorted(name for name in names if not name.startswith("_") or name in OPERATORS)


def member_of(kind: type, name: str) -> Any:
    """Return a member as the class has it; None: only objects have it."""
    if issubclass(kind, enum.Enum) and name in kind.__members__:
        return kind[name]
    return inspect.getattr_static(kind, name, None)


def used(value: Any) -> Entry:
    """Describe how a value is used: called with arguments, compared, or only read."""
    if isinstance(value, enum.Enum):
        return {"value": value.value}
    bound = isinstance(value, classmethod)
    if isinstance(value, classmethod | staticmethod):
        value = value.__func__
    elif inspect.isfunction(inspect.unwrap(value) if callable(value) else value):
        bound = "." in value.__qualname__.rpartition("<locals>.")[2]
    if not inspect.isroutine(value) and not isinstance(value, type):
        return {}
    try:
        parameters = list(inspect.signature(value).parameters.values())[bound:]  # noqa: TID251
    except ValueError:  # a class that takes what its built-in base takes
        return {}
    by_position, by_name = [], []
    for each in parameters:
        default = "" if each.default is each.empty else f"={ADDRESS.sub('', repr(each.default))}"
        match each.kind:
            case each.POSITIONAL_ONLY:
                by_position.append(f"/{each.name}{default}")
            case each.POSITIONAL_OR_KEYWORD:
                by_position.append(f"{each.name}{default}")
            case each.VAR_POSITIONAL:
                by_position.append(f"*{each.name}")
            case each.KEYWORD_ONLY:
                by_name.append(f"{each.name}{default}")
            case each.VAR_KEYWORD:
                by_name.append(f"**{each.name}")
    return {"arguments": by_position, "by_name": sorted(by_name)}


def settings() -> Iterator[tuple[str, Entry]]:
    """Yield every setting of each role: default, variable, and which values it takes."""
    module = importlib.import_module("libevrpc.settings")
    refusal = importlib.import_module("libevrpc").ConfigError
    for kind in importlib.import_module("libevrpc.config.kinds").KINDS.values():
        for field in dataclasses.fields(kind):
            rule = field.metadata["rule"]
            variable = f"LIBEVRPC_{kind.SECTION}_{field.name}".upper()
            try:
                found = module.load_settings(kind, environ={variable: "?"})
                is_read = getattr(found, field.name) != field.default
            except refusal:
                is_read = True
            yield (
                f"[{kind.SECTION}] {field.name}",
                {
                    "default": repr(field.default),
                    "variables": [variable] * is_read,
                    "at_least": rule.at_least,
                    "at_most": rule.at_most,
                    "choices": rule.choices,
                },
            )


class ParserFoundError(Exception):
    """Ends a program when it reads its command line."""


def flags() -> Iterator[tuple[str, Entry]]:
    """Yield what the command lines of all programs take."""
    samples = (each for each in sorted(Path("samples").glob("*/*.py")))
    with_flags = (str(each) for each in samples if "parse_args(" in each.read_text())
    for program in (*PROGRAMS, *with_flags):
        yield from flags_of(program, parser_of(program))


def parser_of(program: str, *words: str) -> argparse.ArgumentParser:
    """Run a program with these arguments until it reads its command line."""

    def stop(parser: argparse.ArgumentParser, *_: object) -> None:
        raise ParserFoundError(parser)

    with (
        mock.patch.object(argparse.ArgumentParser, "parse_args", stop),
        mock.patch.object(sys, "argv", [program, *words]),
    ):
        try:
            run_program(program)
        except ParserFoundError as found:
            parser: argparse.ArgumentParser = found.args[0]
            return parser
    raise AssertionError(f"{program} does not read its command line by argparse")


def run_program(program: str) -> None:
    if program == "libevrpc":
        program_named_libevrpc()()
    elif program.startswith("-m "):
        runpy.run_module(program.removeprefix("-m "), run_name="__main__", alter_sys=True)
    else:
        with mock.patch.object(sys, "path", [str(Path(program).parent), *sys.path]):
            runpy.run_path(program, run_name="__main__")


def _commands_of(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    actions = parser._actions  # noqa: SLF001 - nothing public lists them
    kind = argparse._SubParsersAction  # noqa: SLF001
    return next(each.choices for each in actions if isinstance(each, kind))


def flags_of(program: str, parser: argparse.ArgumentParser) -> Iterator[tuple[str, Entry]]:
    """Yield a parser's options by name, its other arguments by their order."""
    order = 0
    for action in parser._actions:  # noqa: SLF001 - nothing public lists them
        if isinstance(action, argparse._SubParsersAction):  # noqa: SLF001
            for name, each in action.choices.items():
                # This program adds only the arguments of the command that it is given.
                is_added_late = program == "libevrpc" and name != "center"
                own = _commands_of(parser_of(program, name))[name] if is_added_late else each
                yield from flags_of(f"{program} {name}", own)
        # `--help` is everywhere, and the reloader's flag is not for users.
        elif action.default is not argparse.SUPPRESS and action.dest != "reloader_fd":
            order += not action.option_strings
            for name in action.option_strings or [f"argument {order}"]:
                yield (
                    f"{program} {name}",
                    {
                        "values": repr(action.nargs),
                        "default": repr(action.default),
                        "choices": [str(each) for each in action.choices or ()],
                        "required": action.required,
                    },
                )


def extras() -> Iterator[tuple[str, Entry]]:
    """Yield what can be installed beside the package itself."""
    setup = configparser.ConfigParser()
    setup.read("setup.cfg")
    yield from ((f"libevrpc[{name}]", {}) for name in setup["options.extras_require"])


def main() -> None:
    parser = argparse.ArgumentParser(description="print what a checkout offers to programs")
    parser.add_argument("folder", nargs="?", default=".", help="the checkout; this one")
    root = Path(parser.parse_args().folder).resolve()
    os.chdir(root)
    sys.path.insert(0, str(root))
    warnings.simplefilter("ignore", RuntimeWarning)  # of runpy: a module was imported before
    found: dict[str, Entry] = {}
    for part in (python_names, messages, settings, flags, extras, answers):
        found.update(part())
    lines = []
    for name, entry in sorted(found.items()):
        kept = {key: value for key, value in entry.items() if value or key in EVEN_EMPTY}
        lines.append(f"{json.dumps(name)}: {json.dumps(kept)}")
    sys.stdout.write("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main()
