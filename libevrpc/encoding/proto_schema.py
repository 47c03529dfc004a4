"""Writes protobuf descriptors as .proto text and as example requests."""

from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Any

from google.protobuf.descriptor import FileDescriptor
from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    MethodDescriptorProto,
    ServiceDescriptorProto,
)
from google.protobuf.text_encoding import CEscape

_GOOGLE = "google.protobuf."
_EXAMPLES: dict[str, Any] = {
    "string": "",
    "bytes": "",
    "bool": False,
    f"{_GOOGLE}Timestamp": "1970-01-01T00:00:00Z",
    f"{_GOOGLE}Duration": "0s",
    f"{_GOOGLE}FieldMask": "",
    f"{_GOOGLE}Any": {},
    f"{_GOOGLE}Struct": {},
    f"{_GOOGLE}Value": "",
    f"{_GOOGLE}ListValue": [],
}
_DEPTH_MAX = 3
"""Deeper messages of an example have only required fields: each level multiplies its size."""


class ProtoSchema:
    """Indexes valid files: `parts` has their services, methods, messages and enums by full name."""

    def __init__(self, files: Iterable[FileDescriptorProto]) -> None:
        self.parts: dict[str, Any] = {}
        self._files: dict[str, FileDescriptorProto] = {}
        self._written: dict[str, tuple[tuple[str, ...], list[str]]] = {}
        for file in files:
            self._add(file, file.package, [*file.service, *file.message_type, *file.enum_type])

    def _add(self, file: FileDescriptorProto, scope: str, parts: Iterable[Any]) -> None:
        for part in parts:
            name = f"{scope}.{part.name}".lstrip(".")
            self.parts[name], self._files[name] = part, file
            for inner in ("method", "nested_type", "enum_type"):
                self._add(file, name, getattr(part, inner, ()))

    def blocks(self, name: str) -> Iterator[tuple[str, ...]]:
        """Yield the lines of a definition, then those of each type that it uses."""
        used, seen = [name], set[str]()
        for each in used:  # grows while the definitions are written
            while (outer := each.rpartition(".")[0]) in self.parts:
                each = outer
            if each in seen or (seen and each.startswith(_GOOGLE)):
                continue
            seen.add(each)
            part = self.parts[each]
            if isinstance(part, ServiceDescriptorProto) and each != name:
                part = ServiceDescriptorProto(name=part.name, method=[self.parts[name]])
                lines, uses = self._write(each, part)
            elif each in self._written:  # Many methods use the same types.
                lines, uses = self._written[each]
            else:
                lines, uses = self._written[each] = self._write(each, part)
            used += uses
            yield lines

    def _write(self, name: str, part: Any) -> tuple[tuple[str, ...], list[str]]:
        """Return the lines of one definition, and the names of the types that it uses."""
        file, uses = self._files[name], list[str]()
        return (f"// {name}, in {file.name}", *self._lines(part, file, uses)), uses

    def _lines(self, part: Any, file: FileDescriptorProto, used: list[str]) -> list[str]:
        def use(name: str) -> str:
            if name in self.parts:
                used.append(name)
            return name.removeprefix(f"{file.package}.")

        def method(each: MethodDescriptorProto) -> str:
            request = "stream " * each.client_streaming + use(each.input_type.lstrip("."))
            response = "stream " * each.server_streaming + use(each.output_type.lstrip("."))
            return f"rpc {each.name}({request}) returns ({response});"

        def field(each: FieldDescriptorProto) -> str:
            pair = ", ".join(map(use, self._map_types(each)))
            kind = f"map<{pair}>" if pair else _label(each, file) + use(_type(each))
            return f"{kind} {each.name} = {each.number}{_options(each)};"

        if isinstance(part, ServiceDescriptorProto):
            return _block(f"service {part.name}", map(method, part.method))
        if isinstance(part, EnumDescriptorProto):
            values = [f"{each.name} = {each.number};" for each in part.value]
            return _block(f"enum {part.name}", values)
        body: list[str] = []
        for inner in (*part.enum_type, *part.nested_type):
            if not getattr(inner.options, "map_entry", False):
                body += self._lines(inner, file, used)
        for oneof, fields in groupby(part.field, lambda each: _oneof(part, each)):
            lines = map(field, fields)
            body += _block(f"oneof {oneof}", lines) if oneof else lines
        return _block(f"message {part.name}", body)

    def _map_types(self, field: FieldDescriptorProto) -> list[str]:
        """Return the types of key and value; nothing if the field is no map."""
        entry = self.parts.get(_type(field))
        if isinstance(entry, DescriptorProto) and entry.options.map_entry:
            return [_type(each) for each in entry.field]
        return []

    def example(self, name: str, within: tuple[str, ...] = ()) -> Any:
        """Return a value of a type in JSON's form; `within` are the messages around it."""
        if name in _EXAMPLES or name not in self.parts:
            return _EXAMPLES.get(name, 0)
        part = self.parts[name]
        if isinstance(part, EnumDescriptorProto):
            return part.value[0].name
        if self._files[name].name == "google/protobuf/wrappers.proto":
            return self.example(_type(part.field[0]))
        if within.count(name) > 1:  # required fields may form a circle
            return {}
        brief = name in within or len(within) >= _DEPTH_MAX
        values: dict[str, Any] = {}
        for _, (field, *_) in groupby(part.field, lambda each: _oneof(part, each) or each.name):
            if brief and field.label != field.LABEL_REQUIRED:
                continue
            key, kind = self._map_types(field) or ["", _type(field)]
            value = self.example(kind, (*within, name))
            if key:
                values[field.name] = {{"string": "key", "bool": "false"}.get(key, "0"): value}
            else:
                values[field.name] = [value] if field.label == field.LABEL_REPEATED else value
        return values


def files_of(roots: Iterable[FileDescriptor]) -> Iterator[FileDescriptorProto]:
    """Yield these files and all that they import, each once."""
    found = list(dict.fromkeys(roots))
    for file in found:  # grows by the imports
        found += [each for each in file.dependencies if each not in found]
        proto = FileDescriptorProto()
        file.CopyToProto(proto)
        yield proto


def _block(head: str, body: Iterable[str]) -> list[str]:
    lines = [f"  {each}" for each in body]
    return [f"{head} {{", *lines, "}"] if lines else [f"{head} {{}}"]


def _type(field: FieldDescriptorProto) -> str:
    return field.type_name.lstrip(".") or field.Type.Name(field.type).removeprefix("TYPE_").lower()


def _oneof(message: DescriptorProto, field: FieldDescriptorProto) -> str:
    written = field.HasField("oneof_index") and not field.proto3_optional
    return message.oneof_decl[field.oneof_index].name if written else ""


def _label(field: FieldDescriptorProto, file: FileDescriptorProto) -> str:
    if field.label != field.LABEL_OPTIONAL:
        return "repeated " if field.label == field.LABEL_REPEATED else "required "
    of_proto2 = file.syntax in ("", "proto2") and not field.HasField("oneof_index")
    return "optional " * (of_proto2 or field.proto3_optional)


def _options(field: FieldDescriptorProto) -> str:
    value = field.default_value  # escaped already for bytes, but not for a string
    escaped = CEscape(value.encode(), as_utf8=False)
    value = {"string": f'"{escaped}"', "bytes": f'"{value}"'}.get(_type(field), value)
    options = [f"default = {value}"] * field.HasField("default_value")
    options += ["deprecated = true"] * field.options.deprecated
    return f" [{', '.join(options)}]" if options else ""
