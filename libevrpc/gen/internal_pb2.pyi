from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class PingRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PingResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CancelRequest(_message.Message):
    __slots__ = ("correlation_id", "expired")
    CORRELATION_ID_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_FIELD_NUMBER: _ClassVar[int]
    correlation_id: int
    expired: bool
    def __init__(self, correlation_id: _Optional[int] = ..., expired: _Optional[bool] = ...) -> None: ...

class CancelResponse(_message.Message):
    __slots__ = ("found",)
    FOUND_FIELD_NUMBER: _ClassVar[int]
    found: bool
    def __init__(self, found: _Optional[bool] = ...) -> None: ...

class DescribeRequest(_message.Message):
    __slots__ = ("service", "with_interfaces")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    WITH_INTERFACES_FIELD_NUMBER: _ClassVar[int]
    service: str
    with_interfaces: bool
    def __init__(self, service: _Optional[str] = ..., with_interfaces: _Optional[bool] = ...) -> None: ...

class DescribeResponse(_message.Message):
    __slots__ = ("services", "files", "not_ready")
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    NOT_READY_FIELD_NUMBER: _ClassVar[int]
    services: _containers.RepeatedCompositeFieldContainer[ServiceDescription]
    files: _containers.RepeatedScalarFieldContainer[bytes]
    not_ready: str
    def __init__(self, services: _Optional[_Iterable[_Union[ServiceDescription, _Mapping]]] = ..., files: _Optional[_Iterable[bytes]] = ..., not_ready: _Optional[str] = ...) -> None: ...

class SteerRequest(_message.Message):
    __slots__ = ("command", "value", "force", "reset")
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    RESET_FIELD_NUMBER: _ClassVar[int]
    command: str
    value: float
    force: bool
    reset: bool
    def __init__(self, command: _Optional[str] = ..., value: _Optional[float] = ..., force: _Optional[bool] = ..., reset: _Optional[bool] = ...) -> None: ...

class SteerResponse(_message.Message):
    __slots__ = ("drained", "weight", "share_percent", "weight_adapts", "stored", "in_flight", "calls", "processes", "application_ready", "unfinished")
    DRAINED_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    SHARE_PERCENT_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_ADAPTS_FIELD_NUMBER: _ClassVar[int]
    STORED_FIELD_NUMBER: _ClassVar[int]
    IN_FLIGHT_FIELD_NUMBER: _ClassVar[int]
    CALLS_FIELD_NUMBER: _ClassVar[int]
    PROCESSES_FIELD_NUMBER: _ClassVar[int]
    APPLICATION_READY_FIELD_NUMBER: _ClassVar[int]
    UNFINISHED_FIELD_NUMBER: _ClassVar[int]
    drained: bool
    weight: float
    share_percent: float
    weight_adapts: bool
    stored: bool
    in_flight: int
    calls: int
    processes: int
    application_ready: bool
    unfinished: int
    def __init__(self, drained: _Optional[bool] = ..., weight: _Optional[float] = ..., share_percent: _Optional[float] = ..., weight_adapts: _Optional[bool] = ..., stored: _Optional[bool] = ..., in_flight: _Optional[int] = ..., calls: _Optional[int] = ..., processes: _Optional[int] = ..., application_ready: _Optional[bool] = ..., unfinished: _Optional[int] = ...) -> None: ...

class ServiceDescription(_message.Message):
    __slots__ = ("name", "methods", "plain", "typed", "doc", "types", "interface", "key", "spill")
    NAME_FIELD_NUMBER: _ClassVar[int]
    METHODS_FIELD_NUMBER: _ClassVar[int]
    PLAIN_FIELD_NUMBER: _ClassVar[int]
    TYPED_FIELD_NUMBER: _ClassVar[int]
    DOC_FIELD_NUMBER: _ClassVar[int]
    TYPES_FIELD_NUMBER: _ClassVar[int]
    INTERFACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    SPILL_FIELD_NUMBER: _ClassVar[int]
    name: str
    methods: _containers.RepeatedCompositeFieldContainer[MethodDescription]
    plain: bool
    typed: bool
    doc: str
    types: _containers.RepeatedCompositeFieldContainer[TypeDescription]
    interface: str
    key: str
    spill: bool
    def __init__(self, name: _Optional[str] = ..., methods: _Optional[_Iterable[_Union[MethodDescription, _Mapping]]] = ..., plain: _Optional[bool] = ..., typed: _Optional[bool] = ..., doc: _Optional[str] = ..., types: _Optional[_Iterable[_Union[TypeDescription, _Mapping]]] = ..., interface: _Optional[str] = ..., key: _Optional[str] = ..., spill: _Optional[bool] = ...) -> None: ...

class TypeDescription(_message.Message):
    __slots__ = ("name", "definition")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DEFINITION_FIELD_NUMBER: _ClassVar[int]
    name: str
    definition: str
    def __init__(self, name: _Optional[str] = ..., definition: _Optional[str] = ...) -> None: ...

class MethodDescription(_message.Message):
    __slots__ = ("name", "input_type", "output_type", "signature", "takes_base64", "streams_requests", "streams_responses", "doc", "example", "types")
    NAME_FIELD_NUMBER: _ClassVar[int]
    INPUT_TYPE_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_TYPE_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    TAKES_BASE64_FIELD_NUMBER: _ClassVar[int]
    STREAMS_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    STREAMS_RESPONSES_FIELD_NUMBER: _ClassVar[int]
    DOC_FIELD_NUMBER: _ClassVar[int]
    EXAMPLE_FIELD_NUMBER: _ClassVar[int]
    TYPES_FIELD_NUMBER: _ClassVar[int]
    name: str
    input_type: str
    output_type: str
    signature: str
    takes_base64: bool
    streams_requests: bool
    streams_responses: bool
    doc: str
    example: str
    types: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, name: _Optional[str] = ..., input_type: _Optional[str] = ..., output_type: _Optional[str] = ..., signature: _Optional[str] = ..., takes_base64: _Optional[bool] = ..., streams_requests: _Optional[bool] = ..., streams_responses: _Optional[bool] = ..., doc: _Optional[str] = ..., example: _Optional[str] = ..., types: _Optional[_Iterable[int]] = ...) -> None: ...

class RecallRequest(_message.Message):
    __slots__ = ("correlation_ids",)
    CORRELATION_IDS_FIELD_NUMBER: _ClassVar[int]
    correlation_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, correlation_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class RecallResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MoveRequest(_message.Message):
    __slots__ = ("correlation_id", "number")
    CORRELATION_ID_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    correlation_id: int
    number: int
    def __init__(self, correlation_id: _Optional[int] = ..., number: _Optional[int] = ...) -> None: ...

class MoveResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ProcessesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ProcessesResponse(_message.Message):
    __slots__ = ("server_id", "number", "processes")
    SERVER_ID_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PROCESSES_FIELD_NUMBER: _ClassVar[int]
    server_id: int
    number: int
    processes: _containers.RepeatedCompositeFieldContainer[ProcessAddress]
    def __init__(self, server_id: _Optional[int] = ..., number: _Optional[int] = ..., processes: _Optional[_Iterable[_Union[ProcessAddress, _Mapping]]] = ...) -> None: ...

class ProcessAddress(_message.Message):
    __slots__ = ("number", "port_offset")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PORT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    number: int
    port_offset: int
    def __init__(self, number: _Optional[int] = ..., port_offset: _Optional[int] = ...) -> None: ...
