from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RpcMeta(_message.Message):
    __slots__ = ("request", "response", "compress_type", "correlation_id", "attachment_size", "chunk_info", "authentication_data", "stream_settings", "user_fields", "content_type", "checksum_type", "checksum_value", "checksum_with_attachment")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    COMPRESS_TYPE_FIELD_NUMBER: _ClassVar[int]
    CORRELATION_ID_FIELD_NUMBER: _ClassVar[int]
    ATTACHMENT_SIZE_FIELD_NUMBER: _ClassVar[int]
    CHUNK_INFO_FIELD_NUMBER: _ClassVar[int]
    AUTHENTICATION_DATA_FIELD_NUMBER: _ClassVar[int]
    STREAM_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELDS_FIELD_NUMBER: _ClassVar[int]
    CONTENT_TYPE_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_TYPE_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_VALUE_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_WITH_ATTACHMENT_FIELD_NUMBER: _ClassVar[int]
    request: RpcRequestMeta
    response: RpcResponseMeta
    compress_type: int
    correlation_id: int
    attachment_size: int
    chunk_info: ChunkInfo
    authentication_data: bytes
    stream_settings: StreamSettings
    user_fields: _containers.RepeatedCompositeFieldContainer[UserField]
    content_type: int
    checksum_type: int
    checksum_value: bytes
    checksum_with_attachment: bool
    def __init__(self, request: _Optional[_Union[RpcRequestMeta, _Mapping]] = ..., response: _Optional[_Union[RpcResponseMeta, _Mapping]] = ..., compress_type: _Optional[int] = ..., correlation_id: _Optional[int] = ..., attachment_size: _Optional[int] = ..., chunk_info: _Optional[_Union[ChunkInfo, _Mapping]] = ..., authentication_data: _Optional[bytes] = ..., stream_settings: _Optional[_Union[StreamSettings, _Mapping]] = ..., user_fields: _Optional[_Iterable[_Union[UserField, _Mapping]]] = ..., content_type: _Optional[int] = ..., checksum_type: _Optional[int] = ..., checksum_value: _Optional[bytes] = ..., checksum_with_attachment: _Optional[bool] = ...) -> None: ...

class UserField(_message.Message):
    __slots__ = ("key", "value")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ...) -> None: ...

class RpcRequestMeta(_message.Message):
    __slots__ = ("service_name", "method_name", "log_id", "trace_id", "span_id", "parent_span_id", "timeout_ms")
    SERVICE_NAME_FIELD_NUMBER: _ClassVar[int]
    METHOD_NAME_FIELD_NUMBER: _ClassVar[int]
    LOG_ID_FIELD_NUMBER: _ClassVar[int]
    TRACE_ID_FIELD_NUMBER: _ClassVar[int]
    SPAN_ID_FIELD_NUMBER: _ClassVar[int]
    PARENT_SPAN_ID_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    service_name: bytes
    method_name: bytes
    log_id: int
    trace_id: int
    span_id: int
    parent_span_id: int
    timeout_ms: int
    def __init__(self, service_name: _Optional[bytes] = ..., method_name: _Optional[bytes] = ..., log_id: _Optional[int] = ..., trace_id: _Optional[int] = ..., span_id: _Optional[int] = ..., parent_span_id: _Optional[int] = ..., timeout_ms: _Optional[int] = ...) -> None: ...

class RpcResponseMeta(_message.Message):
    __slots__ = ("error_code", "error_text")
    ERROR_CODE_FIELD_NUMBER: _ClassVar[int]
    ERROR_TEXT_FIELD_NUMBER: _ClassVar[int]
    error_code: int
    error_text: bytes
    def __init__(self, error_code: _Optional[int] = ..., error_text: _Optional[bytes] = ...) -> None: ...

class ChunkInfo(_message.Message):
    __slots__ = ("stream_id", "chunk_id")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    CHUNK_ID_FIELD_NUMBER: _ClassVar[int]
    stream_id: int
    chunk_id: int
    def __init__(self, stream_id: _Optional[int] = ..., chunk_id: _Optional[int] = ...) -> None: ...

class StreamSettings(_message.Message):
    __slots__ = ("stream_id", "need_feedback", "writable", "extra_stream_ids", "streams_requests", "streams_responses", "sends_early", "window_bytes")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    NEED_FEEDBACK_FIELD_NUMBER: _ClassVar[int]
    WRITABLE_FIELD_NUMBER: _ClassVar[int]
    EXTRA_STREAM_IDS_FIELD_NUMBER: _ClassVar[int]
    STREAMS_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    STREAMS_RESPONSES_FIELD_NUMBER: _ClassVar[int]
    SENDS_EARLY_FIELD_NUMBER: _ClassVar[int]
    WINDOW_BYTES_FIELD_NUMBER: _ClassVar[int]
    stream_id: int
    need_feedback: bool
    writable: bool
    extra_stream_ids: _containers.RepeatedScalarFieldContainer[int]
    streams_requests: bool
    streams_responses: bool
    sends_early: bool
    window_bytes: int
    def __init__(self, stream_id: _Optional[int] = ..., need_feedback: _Optional[bool] = ..., writable: _Optional[bool] = ..., extra_stream_ids: _Optional[_Iterable[int]] = ..., streams_requests: _Optional[bool] = ..., streams_responses: _Optional[bool] = ..., sends_early: _Optional[bool] = ..., window_bytes: _Optional[int] = ...) -> None: ...

class StreamFrameMeta(_message.Message):
    __slots__ = ("stream_id", "source_stream_id", "frame_type", "has_continuation", "feedback", "half_close", "has_reply", "initial_fields", "window_bytes", "probe", "probe_answer")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    FRAME_TYPE_FIELD_NUMBER: _ClassVar[int]
    HAS_CONTINUATION_FIELD_NUMBER: _ClassVar[int]
    FEEDBACK_FIELD_NUMBER: _ClassVar[int]
    HALF_CLOSE_FIELD_NUMBER: _ClassVar[int]
    HAS_REPLY_FIELD_NUMBER: _ClassVar[int]
    INITIAL_FIELDS_FIELD_NUMBER: _ClassVar[int]
    WINDOW_BYTES_FIELD_NUMBER: _ClassVar[int]
    PROBE_FIELD_NUMBER: _ClassVar[int]
    PROBE_ANSWER_FIELD_NUMBER: _ClassVar[int]
    stream_id: int
    source_stream_id: int
    frame_type: int
    has_continuation: bool
    feedback: Feedback
    half_close: bool
    has_reply: bool
    initial_fields: _containers.RepeatedCompositeFieldContainer[UserField]
    window_bytes: int
    probe: float
    probe_answer: float
    def __init__(self, stream_id: _Optional[int] = ..., source_stream_id: _Optional[int] = ..., frame_type: _Optional[int] = ..., has_continuation: _Optional[bool] = ..., feedback: _Optional[_Union[Feedback, _Mapping]] = ..., half_close: _Optional[bool] = ..., has_reply: _Optional[bool] = ..., initial_fields: _Optional[_Iterable[_Union[UserField, _Mapping]]] = ..., window_bytes: _Optional[int] = ..., probe: _Optional[float] = ..., probe_answer: _Optional[float] = ...) -> None: ...

class Feedback(_message.Message):
    __slots__ = ("consumed_size",)
    CONSUMED_SIZE_FIELD_NUMBER: _ClassVar[int]
    consumed_size: int
    def __init__(self, consumed_size: _Optional[int] = ...) -> None: ...
