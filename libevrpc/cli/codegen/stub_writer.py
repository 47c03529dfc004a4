"""The text of NAME_evrpc.py: two clients and two base classes for each service."""

import re
import textwrap
from collections.abc import Callable, Collection, Iterable, Iterator
from keyword import iskeyword
from typing import TYPE_CHECKING

from libevrpc.errors import UsageError
from libevrpc.observe.oneline import visible

if TYPE_CHECKING:
    from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto

# Every import has an underscore, so that no service or method can hide it.
_MODULE = '''\
"""Written by libevrpc from {name}; do not edit."""


import builtins as _builtins
import typing as _typing

import libevrpc as _rpc
{imports}

if _typing.TYPE_CHECKING:
    from libevrpc import aio as _aio
'''
_CLIENT = """

class {prefix}{service}Client{suffix}:
{doc}

    def __init__(self, client: {module}.RpcClient) -> None:
        self._stub: _typing.Any = client.stub({descriptor})
"""
_CLIENT_METHOD = """
    @_builtins.property
    def {method}(self) -> {module}.{kind}Method[{request}, {response}]:
{doc}
        method: {module}.{kind}Method[{request}, {response}] = self._stub.{method}
        return method
"""
_BASE = """

class {prefix}{service}Base{suffix}:
{doc}

    DESCRIPTOR = {descriptor}
"""
_BASE_METHOD = """
    {define} {handler}(self, {parameter}, controller: _rpc.ServerController, /) -> {result}:
{doc}
{body}        raise _rpc.RpcError(_rpc.StatusCode.UNIMPLEMENTED, "{label} is not implemented here")
"""
_NO_MESSAGES = """\
        for response in _builtins.list[{response}]():  # makes it a generator
            yield response
"""
_UNTYPED = "  # type: ignore[import-untyped, attr-defined, unused-ignore]"
"""Google's packages have no py.typed. mypy reports `attr-defined` if we wrote into their folder."""
_NO_HANDLERS = ("DESCRIPTOR", "False", "None", "True")
"""No method of a base class can have these names; a server looks for them in lower case too."""
_KINDS = ("Stub", "ServerStreaming", "ClientStreaming", "BidiStreaming")
_SERVICE_FIELD, _METHOD_FIELD = 6, 2
"""Their numbers in descriptor.proto, by which comments are located."""


def stem_of(proto: str) -> str:
    """Return the path of a file's modules without `_pb2.py`, as protoc's Python generator does."""
    return proto.removesuffix(".proto").replace("-", "_").replace(".", "/")


def importable(path: str) -> str:
    """Return a module's path with an identifier for each part: `in/0` becomes `in_/_0`."""
    parts = (re.sub(r"^(?=\d)|\W", "_", each) for each in path.split("/"))
    return "/".join(each + "_" * iskeyword(each) for each in parts)


def import_line(module: str, alias: str, own: str, local: Collection[str]) -> str:
    """Return how the module at the path `own` imports another one; a `local` one relatively."""
    *folders, name = module.split("/")
    package = "." * (own.count("/") + 1) * (module in local) + ".".join(folders)
    return f"from {package} " * bool(package) + f"import {name} as {alias}"


class StubWriter:
    """Writes the modules for some of `files`, which include their imports.

    `import_line` explains `local`. `spell` turns protoc's path of a module into the one it has.
    """

    def __init__(
        self,
        files: Iterable[FileDescriptorProto],
        local: Collection[str],
        spell: Callable[[str], str] = str,
    ) -> None:
        self._files = {each.name: each for each in files}
        self._local = local
        self._spell = spell
        self._messages = {
            f".{file.package}.{name}".replace("..", "."): (file.name, name)
            for file in self._files.values()
            for name in _names(file.message_type)
        }
        self._aliases: dict[str, str] = {}
        self._comments: dict[tuple[int, ...], str] = {}

    def modules(self, names: Iterable[str]) -> Iterator[tuple[str, str]]:
        """Yield path and text for each file with services.

        Raises:
            UsageError: a file has a name that Python cannot import.
        """
        for file in (self._files[each] for each in names if self._files[each].service):
            own, self._aliases = self._spell(f"{stem_of(file.name)}_evrpc") + ".py", {}
            self._comments = {
                tuple(each.path): each.leading_comments or each.trailing_comments
                for each in file.source_code_info.location
            }
            numbers = range(len(file.service))
            text = "".join(
                self._classes(file, each, kind) for each in numbers for kind in ("", "Async")
            )
            lines = (
                import_line(module, alias, own, self._local)
                + _UNTYPED * bool(re.match("google/(?!protobuf/)", module))
                for module, alias in self._aliases.items()
            )
            yield own, _MODULE.format(name=file.name, imports="\n".join(lines)) + text

    def _classes(self, file: FileDescriptorProto, number: int, prefix: str) -> str:
        service, place = file.service[number], (_SERVICE_FIELD, number)
        label = f"{file.package}.{service.name}".lstrip(".")
        words = {
            "prefix": prefix,
            "service": service.name,
            # The services Shop and AsyncShop would both have an AsyncShopClient.
            "suffix": "_"
            * any(each.name == f"Async{service.name}" for each in file.service if prefix),
            "module": "_aio" if prefix else "_rpc",
            "define": "async def" if prefix else "def",
            "descriptor": f'{self._alias(file.name)}.DESCRIPTOR.services_by_name["{service.name}"]',
            "doc": self._docstring(place, label, 4),
        }
        client, base = _CLIENT.format_map(words), _BASE.format_map(words)
        for index, method in enumerate(service.method):
            request, response = self._type(method.input_type), self._type(method.output_type)
            many = f"_typing.{prefix}Iterator"
            handler = method.name.lower() if method.name in _NO_HANDLERS else method.name
            words |= {
                "method": method.name + "_" * iskeyword(method.name),
                "handler": handler + "_" * iskeyword(handler),
                "label": f"{label}.{method.name}",
                "kind": _KINDS[2 * method.client_streaming + method.server_streaming],
                "request": request,
                "response": response,
                "parameter": f"requests: {many}[{request}]"
                if method.client_streaming
                else f"request: {request}",
                "result": f"{many}[{response}]" if method.server_streaming else response,
                "body": _NO_MESSAGES.format(response=response)
                * bool(prefix and method.server_streaming),
                "doc": self._docstring((*place, _METHOD_FIELD, index), f"{label}.{method.name}", 8),
            }
            client += _CLIENT_METHOD.format_map(words)
            base += _BASE_METHOD.format_map(words)
        return client + base

    def _alias(self, proto: str) -> str:
        module = self._spell(f"{stem_of(proto)}_pb2")
        if module != importable(module):
            raise UsageError(
                f"{proto}: Python cannot import {module}; rename it, or use libevrpc gen"
            )
        alias = "_" + module.rpartition("/")[2].lstrip("_")
        if alias in self._aliases.values():  # of a file of the same name in another folder
            alias += f"_{len(self._aliases)}"
        return self._aliases.setdefault(module, alias)

    def _type(self, full_name: str) -> str:
        proto, name = self._messages[full_name]
        return (
            "_typing.Any"
            if any(map(iskeyword, name.split(".")))
            else f"{self._alias(proto)}.{name}"
        )

    def _docstring(self, place: tuple[int, ...], otherwise: str, indent: int) -> str:
        comment: str | bytes = self._comments.get(place, "")  # bytes if it is not UTF-8
        text = comment.decode(errors="replace") if isinstance(comment, bytes) else comment
        text = (
            textwrap.dedent("\n".join(text.expandtabs().splitlines())).lstrip("*").strip()
            or otherwise
        )
        lines = [
            visible(each.replace("\\", "\\\\").replace('"', '\\"')) for each in text.split("\n")
        ]
        return textwrap.indent(
            '"""' + "\n".join(lines) + "\n" * (len(lines) > 1) + '"""', " " * indent
        )


def _names(messages: Iterable[DescriptorProto]) -> Iterator[str]:
    for message in messages:
        yield message.name
        yield from (f"{message.name}.{each}" for each in _names(message.nested_type))
