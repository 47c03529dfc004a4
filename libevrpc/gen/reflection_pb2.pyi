from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Query(_message.Message):
    __slots__ = ("host", "file", "symbol", "extension", "extensions_of", "services")
    class Extension(_message.Message):
        __slots__ = ("type", "number")
        TYPE_FIELD_NUMBER: _ClassVar[int]
        NUMBER_FIELD_NUMBER: _ClassVar[int]
        type: str
        number: int
        def __init__(self, type: _Optional[str] = ..., number: _Optional[int] = ...) -> None: ...
    HOST_FIELD_NUMBER: _ClassVar[int]
    FILE_FIELD_NUMBER: _ClassVar[int]
    SYMBOL_FIELD_NUMBER: _ClassVar[int]
    EXTENSION_FIELD_NUMBER: _ClassVar[int]
    EXTENSIONS_OF_FIELD_NUMBER: _ClassVar[int]
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    host: str
    file: str
    symbol: str
    extension: Query.Extension
    extensions_of: str
    services: str
    def __init__(self, host: _Optional[str] = ..., file: _Optional[str] = ..., symbol: _Optional[str] = ..., extension: _Optional[_Union[Query.Extension, _Mapping]] = ..., extensions_of: _Optional[str] = ..., services: _Optional[str] = ...) -> None: ...

class Answer(_message.Message):
    __slots__ = ("host", "query", "files", "extensions", "services", "error")
    class Files(_message.Message):
        __slots__ = ("protos",)
        PROTOS_FIELD_NUMBER: _ClassVar[int]
        protos: _containers.RepeatedScalarFieldContainer[bytes]
        def __init__(self, protos: _Optional[_Iterable[bytes]] = ...) -> None: ...
    class Extensions(_message.Message):
        __slots__ = ("type", "numbers")
        TYPE_FIELD_NUMBER: _ClassVar[int]
        NUMBERS_FIELD_NUMBER: _ClassVar[int]
        type: str
        numbers: _containers.RepeatedScalarFieldContainer[int]
        def __init__(self, type: _Optional[str] = ..., numbers: _Optional[_Iterable[int]] = ...) -> None: ...
    class Service(_message.Message):
        __slots__ = ("name",)
        NAME_FIELD_NUMBER: _ClassVar[int]
        name: str
        def __init__(self, name: _Optional[str] = ...) -> None: ...
    class Services(_message.Message):
        __slots__ = ("each",)
        EACH_FIELD_NUMBER: _ClassVar[int]
        each: _containers.RepeatedCompositeFieldContainer[Answer.Service]
        def __init__(self, each: _Optional[_Iterable[_Union[Answer.Service, _Mapping]]] = ...) -> None: ...
    class Error(_message.Message):
        __slots__ = ("code", "text")
        CODE_FIELD_NUMBER: _ClassVar[int]
        TEXT_FIELD_NUMBER: _ClassVar[int]
        code: int
        text: str
        def __init__(self, code: _Optional[int] = ..., text: _Optional[str] = ...) -> None: ...
    HOST_FIELD_NUMBER: _ClassVar[int]
    QUERY_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    EXTENSIONS_FIELD_NUMBER: _ClassVar[int]
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    host: str
    query: Query
    files: Answer.Files
    extensions: Answer.Extensions
    services: Answer.Services
    error: Answer.Error
    def __init__(self, host: _Optional[str] = ..., query: _Optional[_Union[Query, _Mapping]] = ..., files: _Optional[_Union[Answer.Files, _Mapping]] = ..., extensions: _Optional[_Union[Answer.Extensions, _Mapping]] = ..., services: _Optional[_Union[Answer.Services, _Mapping]] = ..., error: _Optional[_Union[Answer.Error, _Mapping]] = ...) -> None: ...
