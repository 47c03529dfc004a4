"""Repairs of NAME_pb2.py and NAME_pb2.pyi, which protoc writes for the top level and easy names."""

import re
from collections.abc import Collection
from keyword import kwlist

from libevrpc.cli.codegen.stub_writer import import_line, importable

_IMPORT = re.compile(r"(?m)^(?:from (.+) )?import (.+_pb2) as (.+)$")
_KEYWORD_IMPORT = re.compile(r"(?m)^(.+) = importlib\.import_module\('(.+_pb2)'\)$")
_PUBLIC_IMPORT = re.compile(r"(?m)^from (.+_pb2) import ")
_OWN_NAME = re.compile(r"(?m)^(_builder\.BuildTopDescriptorsAndMessages\(DESCRIPTOR, )'.+'")
"""It becomes the `__module__` of the messages, by which pickle finds them."""
_KEYWORD = f"(?:{'|'.join(kwlist)})"
_KEYWORD_DEFINITION = re.compile(
    rf"(?m)^( *)(?:{_KEYWORD}: |class {_KEYWORD}\(|from \S+ import {_KEYWORD} as ).*\n(?:\1 .*\n)*"
)
_SCALARS = ("bool", "bytes", "float", "int", "str")
_FOR_MYPY = "# mypy: ignore-errors\n"
"""protoc omits type arguments and annotations, and imports packages that have no py.typed."""


def repaired_module(text: str, own: str, local: Collection[str]) -> str:
    """Return a module with imports that work at the path `own`; see `import_line`."""

    def plain(found: re.Match[str]) -> str:
        module = ".".join(filter(None, found.group(1, 2))).replace(".", "/")
        return import_line(importable(module), found[3], own, local)

    def public(found: re.Match[str]) -> str:
        module = importable(found[1].replace(".", "/"))
        dots = "." * (own.count("/") + 1) * (module in local)
        return f"from {dots}{module.replace('/', '.')} import "

    text = _KEYWORD_IMPORT.sub(r"import \2 as \1", _OWN_NAME.sub(r"\1__name__", text))
    for *_, alias in _IMPORT.findall(text):  # made of the file's name, even with a space
        text = text.replace(f" as {alias}\n", f" as {importable(alias)}\n")
        text = text.replace(f"{alias}.", f"{importable(alias)}.")
    return _PUBLIC_IMPORT.sub(public, _IMPORT.sub(plain, text))


def repaired_types(text: str) -> str:
    """Return a .pyi that Python can parse, and in which no member hides the name of a type."""
    text = _KEYWORD_DEFINITION.sub("", text)
    text = re.sub(r"\(self(?=(, .*)?, self: )", "(self_", text)  # grpcio-tools 1.66 repeats it
    members = set(re.findall(r"(?m)^ +(?:class )?(\w+)[:(]", text))
    for name in sorted(members & {*_SCALARS, *re.findall(r"(?m)^class (\w+)", text)}):
        text = re.sub(rf"(: |\[|, ){name}\b(?!:| as )", rf"\1_outer_{name}", text)
        text += f"_outer_{name} = {name}\n"
    return _FOR_MYPY + text
