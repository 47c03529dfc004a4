from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CentersRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CentersResponse(_message.Message):
    __slots__ = ("not_ready", "centers", "cluster_id", "xds")
    NOT_READY_FIELD_NUMBER: _ClassVar[int]
    CENTERS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    XDS_FIELD_NUMBER: _ClassVar[int]
    not_ready: bool
    centers: _containers.RepeatedScalarFieldContainer[str]
    cluster_id: str
    xds: bool
    def __init__(self, not_ready: _Optional[bool] = ..., centers: _Optional[_Iterable[str]] = ..., cluster_id: _Optional[str] = ..., xds: _Optional[bool] = ...) -> None: ...

class PlacesRequest(_message.Message):
    __slots__ = ("address",)
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    address: str
    def __init__(self, address: _Optional[str] = ...) -> None: ...

class PlacesResponse(_message.Message):
    __slots__ = ("not_ready", "centers", "places")
    NOT_READY_FIELD_NUMBER: _ClassVar[int]
    CENTERS_FIELD_NUMBER: _ClassVar[int]
    PLACES_FIELD_NUMBER: _ClassVar[int]
    not_ready: bool
    centers: _containers.RepeatedScalarFieldContainer[str]
    places: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, not_ready: _Optional[bool] = ..., centers: _Optional[_Iterable[str]] = ..., places: _Optional[_Iterable[str]] = ...) -> None: ...

class ReportRequest(_message.Message):
    __slots__ = ("address", "services", "load", "weight", "tags", "draining", "session", "cpu", "memory_bytes", "in_flight", "qps", "connections", "cluster_id", "epoch", "version", "host_load", "service_rates", "span_s", "successes", "errors", "faults", "waiting", "recent_calls", "unfinished", "digest", "slot_loads", "key_figures")
    class SlotLoadsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    class KeyFiguresEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: KeyFigures
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[KeyFigures, _Mapping]] = ...) -> None: ...
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    LOAD_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    TAGS_FIELD_NUMBER: _ClassVar[int]
    DRAINING_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    CPU_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    IN_FLIGHT_FIELD_NUMBER: _ClassVar[int]
    QPS_FIELD_NUMBER: _ClassVar[int]
    CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    HOST_LOAD_FIELD_NUMBER: _ClassVar[int]
    SERVICE_RATES_FIELD_NUMBER: _ClassVar[int]
    SPAN_S_FIELD_NUMBER: _ClassVar[int]
    SUCCESSES_FIELD_NUMBER: _ClassVar[int]
    ERRORS_FIELD_NUMBER: _ClassVar[int]
    FAULTS_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    RECENT_CALLS_FIELD_NUMBER: _ClassVar[int]
    UNFINISHED_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    SLOT_LOADS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIGURES_FIELD_NUMBER: _ClassVar[int]
    address: str
    services: _containers.RepeatedScalarFieldContainer[str]
    load: float
    weight: float
    tags: _containers.RepeatedScalarFieldContainer[str]
    draining: bool
    session: str
    cpu: float
    memory_bytes: int
    in_flight: int
    qps: float
    connections: int
    cluster_id: str
    epoch: int
    version: int
    host_load: float
    service_rates: _containers.RepeatedScalarFieldContainer[float]
    span_s: float
    successes: int
    errors: int
    faults: int
    waiting: int
    recent_calls: _containers.RepeatedScalarFieldContainer[int]
    unfinished: int
    digest: bytes
    slot_loads: _containers.ScalarMap[str, bytes]
    key_figures: _containers.MessageMap[str, KeyFigures]
    def __init__(self, address: _Optional[str] = ..., services: _Optional[_Iterable[str]] = ..., load: _Optional[float] = ..., weight: _Optional[float] = ..., tags: _Optional[_Iterable[str]] = ..., draining: _Optional[bool] = ..., session: _Optional[str] = ..., cpu: _Optional[float] = ..., memory_bytes: _Optional[int] = ..., in_flight: _Optional[int] = ..., qps: _Optional[float] = ..., connections: _Optional[int] = ..., cluster_id: _Optional[str] = ..., epoch: _Optional[int] = ..., version: _Optional[int] = ..., host_load: _Optional[float] = ..., service_rates: _Optional[_Iterable[float]] = ..., span_s: _Optional[float] = ..., successes: _Optional[int] = ..., errors: _Optional[int] = ..., faults: _Optional[int] = ..., waiting: _Optional[int] = ..., recent_calls: _Optional[_Iterable[int]] = ..., unfinished: _Optional[int] = ..., digest: _Optional[bytes] = ..., slot_loads: _Optional[_Mapping[str, bytes]] = ..., key_figures: _Optional[_Mapping[str, KeyFigures]] = ...) -> None: ...

class KeyFigures(_message.Message):
    __slots__ = ("open_streams", "pending_timers", "late_timers", "failed_saves", "save_trouble", "timer_trouble")
    OPEN_STREAMS_FIELD_NUMBER: _ClassVar[int]
    PENDING_TIMERS_FIELD_NUMBER: _ClassVar[int]
    LATE_TIMERS_FIELD_NUMBER: _ClassVar[int]
    FAILED_SAVES_FIELD_NUMBER: _ClassVar[int]
    SAVE_TROUBLE_FIELD_NUMBER: _ClassVar[int]
    TIMER_TROUBLE_FIELD_NUMBER: _ClassVar[int]
    open_streams: int
    pending_timers: int
    late_timers: int
    failed_saves: int
    save_trouble: str
    timer_trouble: str
    def __init__(self, open_streams: _Optional[int] = ..., pending_timers: _Optional[int] = ..., late_timers: _Optional[int] = ..., failed_saves: _Optional[int] = ..., save_trouble: _Optional[str] = ..., timer_trouble: _Optional[str] = ...) -> None: ...

class Digest(_message.Message):
    __slots__ = ("span_s", "faults", "dependencies", "findings", "slow", "quick", "minor", "uptime_s", "change", "change_age_s", "program", "left_out", "hides_stacks", "admins", "age_s")
    class FaultsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    SPAN_S_FIELD_NUMBER: _ClassVar[int]
    FAULTS_FIELD_NUMBER: _ClassVar[int]
    DEPENDENCIES_FIELD_NUMBER: _ClassVar[int]
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    SLOW_FIELD_NUMBER: _ClassVar[int]
    QUICK_FIELD_NUMBER: _ClassVar[int]
    MINOR_FIELD_NUMBER: _ClassVar[int]
    UPTIME_S_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    CHANGE_AGE_S_FIELD_NUMBER: _ClassVar[int]
    PROGRAM_FIELD_NUMBER: _ClassVar[int]
    LEFT_OUT_FIELD_NUMBER: _ClassVar[int]
    HIDES_STACKS_FIELD_NUMBER: _ClassVar[int]
    ADMINS_FIELD_NUMBER: _ClassVar[int]
    AGE_S_FIELD_NUMBER: _ClassVar[int]
    span_s: float
    faults: _containers.ScalarMap[str, int]
    dependencies: _containers.RepeatedCompositeFieldContainer[DependencyFigures]
    findings: _containers.RepeatedCompositeFieldContainer[Finding]
    slow: _containers.RepeatedCompositeFieldContainer[MethodSpeed]
    quick: _containers.RepeatedCompositeFieldContainer[MethodSpeed]
    minor: _containers.RepeatedCompositeFieldContainer[Finding]
    uptime_s: float
    change: str
    change_age_s: float
    program: str
    left_out: int
    hides_stacks: bool
    admins: _containers.RepeatedScalarFieldContainer[str]
    age_s: float
    def __init__(self, span_s: _Optional[float] = ..., faults: _Optional[_Mapping[str, int]] = ..., dependencies: _Optional[_Iterable[_Union[DependencyFigures, _Mapping]]] = ..., findings: _Optional[_Iterable[_Union[Finding, _Mapping]]] = ..., slow: _Optional[_Iterable[_Union[MethodSpeed, _Mapping]]] = ..., quick: _Optional[_Iterable[_Union[MethodSpeed, _Mapping]]] = ..., minor: _Optional[_Iterable[_Union[Finding, _Mapping]]] = ..., uptime_s: _Optional[float] = ..., change: _Optional[str] = ..., change_age_s: _Optional[float] = ..., program: _Optional[str] = ..., left_out: _Optional[int] = ..., hides_stacks: _Optional[bool] = ..., admins: _Optional[_Iterable[str]] = ..., age_s: _Optional[float] = ...) -> None: ...

class DependencyFigures(_message.Message):
    __slots__ = ("service", "target", "calls", "errors", "timed", "sum_s")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    CALLS_FIELD_NUMBER: _ClassVar[int]
    ERRORS_FIELD_NUMBER: _ClassVar[int]
    TIMED_FIELD_NUMBER: _ClassVar[int]
    SUM_S_FIELD_NUMBER: _ClassVar[int]
    service: str
    target: str
    calls: int
    errors: int
    timed: int
    sum_s: float
    def __init__(self, service: _Optional[str] = ..., target: _Optional[str] = ..., calls: _Optional[int] = ..., errors: _Optional[int] = ..., timed: _Optional[int] = ..., sum_s: _Optional[float] = ...) -> None: ...

class Finding(_message.Message):
    __slots__ = ("kind", "service", "text", "share", "target", "addresses", "deeper", "cause", "count", "calls", "since_s", "quiet_s", "methods", "status", "detail", "caller", "timeout_s", "over_s", "place", "rate", "rate_before", "mean_s", "mean_before_s", "rate_has_risen", "usual_s", "blocked_s")
    KIND_FIELD_NUMBER: _ClassVar[int]
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    SHARE_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    DEEPER_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    CALLS_FIELD_NUMBER: _ClassVar[int]
    SINCE_S_FIELD_NUMBER: _ClassVar[int]
    QUIET_S_FIELD_NUMBER: _ClassVar[int]
    METHODS_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_S_FIELD_NUMBER: _ClassVar[int]
    OVER_S_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    RATE_BEFORE_FIELD_NUMBER: _ClassVar[int]
    MEAN_S_FIELD_NUMBER: _ClassVar[int]
    MEAN_BEFORE_S_FIELD_NUMBER: _ClassVar[int]
    RATE_HAS_RISEN_FIELD_NUMBER: _ClassVar[int]
    USUAL_S_FIELD_NUMBER: _ClassVar[int]
    BLOCKED_S_FIELD_NUMBER: _ClassVar[int]
    kind: str
    service: str
    text: str
    share: float
    target: str
    addresses: _containers.RepeatedScalarFieldContainer[str]
    deeper: str
    cause: str
    count: int
    calls: int
    since_s: float
    quiet_s: float
    methods: _containers.RepeatedScalarFieldContainer[str]
    status: str
    detail: str
    caller: str
    timeout_s: float
    over_s: float
    place: str
    rate: float
    rate_before: float
    mean_s: float
    mean_before_s: float
    rate_has_risen: bool
    usual_s: float
    blocked_s: float
    def __init__(self, kind: _Optional[str] = ..., service: _Optional[str] = ..., text: _Optional[str] = ..., share: _Optional[float] = ..., target: _Optional[str] = ..., addresses: _Optional[_Iterable[str]] = ..., deeper: _Optional[str] = ..., cause: _Optional[str] = ..., count: _Optional[int] = ..., calls: _Optional[int] = ..., since_s: _Optional[float] = ..., quiet_s: _Optional[float] = ..., methods: _Optional[_Iterable[str]] = ..., status: _Optional[str] = ..., detail: _Optional[str] = ..., caller: _Optional[str] = ..., timeout_s: _Optional[float] = ..., over_s: _Optional[float] = ..., place: _Optional[str] = ..., rate: _Optional[float] = ..., rate_before: _Optional[float] = ..., mean_s: _Optional[float] = ..., mean_before_s: _Optional[float] = ..., rate_has_risen: _Optional[bool] = ..., usual_s: _Optional[float] = ..., blocked_s: _Optional[float] = ...) -> None: ...

class MethodSpeed(_message.Message):
    __slots__ = ("service", "method", "calls", "most_above_s", "most_below_s", "earlier_below_s")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    METHOD_FIELD_NUMBER: _ClassVar[int]
    CALLS_FIELD_NUMBER: _ClassVar[int]
    MOST_ABOVE_S_FIELD_NUMBER: _ClassVar[int]
    MOST_BELOW_S_FIELD_NUMBER: _ClassVar[int]
    EARLIER_BELOW_S_FIELD_NUMBER: _ClassVar[int]
    service: str
    method: str
    calls: int
    most_above_s: float
    most_below_s: float
    earlier_below_s: float
    def __init__(self, service: _Optional[str] = ..., method: _Optional[str] = ..., calls: _Optional[int] = ..., most_above_s: _Optional[float] = ..., most_below_s: _Optional[float] = ..., earlier_below_s: _Optional[float] = ...) -> None: ...

class ReportResponse(_message.Message):
    __slots__ = ("not_ready", "centers", "places", "epoch", "in_map", "cluster_id", "version", "outdated", "expiry_s")
    NOT_READY_FIELD_NUMBER: _ClassVar[int]
    CENTERS_FIELD_NUMBER: _ClassVar[int]
    PLACES_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    IN_MAP_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    OUTDATED_FIELD_NUMBER: _ClassVar[int]
    EXPIRY_S_FIELD_NUMBER: _ClassVar[int]
    not_ready: bool
    centers: _containers.RepeatedScalarFieldContainer[str]
    places: _containers.RepeatedScalarFieldContainer[str]
    epoch: int
    in_map: bool
    cluster_id: str
    version: int
    outdated: bool
    expiry_s: float
    def __init__(self, not_ready: _Optional[bool] = ..., centers: _Optional[_Iterable[str]] = ..., places: _Optional[_Iterable[str]] = ..., epoch: _Optional[int] = ..., in_map: _Optional[bool] = ..., cluster_id: _Optional[str] = ..., version: _Optional[int] = ..., outdated: _Optional[bool] = ..., expiry_s: _Optional[float] = ...) -> None: ...

class GoodbyeRequest(_message.Message):
    __slots__ = ("address", "session")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    address: str
    session: str
    def __init__(self, address: _Optional[str] = ..., session: _Optional[str] = ...) -> None: ...

class GoodbyeResponse(_message.Message):
    __slots__ = ("not_ready", "centers")
    NOT_READY_FIELD_NUMBER: _ClassVar[int]
    CENTERS_FIELD_NUMBER: _ClassVar[int]
    not_ready: bool
    centers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, not_ready: _Optional[bool] = ..., centers: _Optional[_Iterable[str]] = ...) -> None: ...

class PullRequest(_message.Message):
    __slots__ = ("client_id", "service", "cluster_id", "epoch", "version", "wait_ms", "revision", "is_owner", "digest")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    IS_OWNER_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    service: str
    cluster_id: str
    epoch: int
    version: int
    wait_ms: int
    revision: int
    is_owner: bool
    digest: bytes
    def __init__(self, client_id: _Optional[str] = ..., service: _Optional[str] = ..., cluster_id: _Optional[str] = ..., epoch: _Optional[int] = ..., version: _Optional[int] = ..., wait_ms: _Optional[int] = ..., revision: _Optional[int] = ..., is_owner: _Optional[bool] = ..., digest: _Optional[bytes] = ...) -> None: ...

class PullResponse(_message.Message):
    __slots__ = ("not_ready", "centers", "map", "stale", "services", "places", "retry_after_ms", "spread_ms", "revision", "patch")
    NOT_READY_FIELD_NUMBER: _ClassVar[int]
    CENTERS_FIELD_NUMBER: _ClassVar[int]
    MAP_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    PLACES_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    SPREAD_MS_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    PATCH_FIELD_NUMBER: _ClassVar[int]
    not_ready: bool
    centers: _containers.RepeatedScalarFieldContainer[str]
    map: bytes
    stale: bool
    services: _containers.RepeatedScalarFieldContainer[str]
    places: _containers.RepeatedScalarFieldContainer[str]
    retry_after_ms: int
    spread_ms: int
    revision: int
    patch: bytes
    def __init__(self, not_ready: _Optional[bool] = ..., centers: _Optional[_Iterable[str]] = ..., map: _Optional[bytes] = ..., stale: _Optional[bool] = ..., services: _Optional[_Iterable[str]] = ..., places: _Optional[_Iterable[str]] = ..., retry_after_ms: _Optional[int] = ..., spread_ms: _Optional[int] = ..., revision: _Optional[int] = ..., patch: _Optional[bytes] = ...) -> None: ...

class StatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StatusResponse(_message.Message):
    __slots__ = ("id", "state", "leader", "epoch", "version", "uptime_s", "cluster_id", "centers", "servers", "leads", "map_epoch", "waiting")
    ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    UPTIME_S_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    CENTERS_FIELD_NUMBER: _ClassVar[int]
    SERVERS_FIELD_NUMBER: _ClassVar[int]
    LEADS_FIELD_NUMBER: _ClassVar[int]
    MAP_EPOCH_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    id: int
    state: str
    leader: int
    epoch: int
    version: int
    uptime_s: float
    cluster_id: str
    centers: _containers.RepeatedCompositeFieldContainer[CenterView]
    servers: _containers.RepeatedCompositeFieldContainer[ServerView]
    leads: bool
    map_epoch: int
    waiting: str
    def __init__(self, id: _Optional[int] = ..., state: _Optional[str] = ..., leader: _Optional[int] = ..., epoch: _Optional[int] = ..., version: _Optional[int] = ..., uptime_s: _Optional[float] = ..., cluster_id: _Optional[str] = ..., centers: _Optional[_Iterable[_Union[CenterView, _Mapping]]] = ..., servers: _Optional[_Iterable[_Union[ServerView, _Mapping]]] = ..., leads: _Optional[bool] = ..., map_epoch: _Optional[int] = ..., waiting: _Optional[str] = ...) -> None: ...

class TroubleRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class TroubleResponse(_message.Message):
    __slots__ = ("rows", "stuck", "lost", "count")
    ROWS_FIELD_NUMBER: _ClassVar[int]
    STUCK_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    rows: _containers.RepeatedCompositeFieldContainer[TroubleView]
    stuck: _containers.RepeatedScalarFieldContainer[str]
    lost: _containers.RepeatedCompositeFieldContainer[DepartedServer]
    count: int
    def __init__(self, rows: _Optional[_Iterable[_Union[TroubleView, _Mapping]]] = ..., stuck: _Optional[_Iterable[str]] = ..., lost: _Optional[_Iterable[_Union[DepartedServer, _Mapping]]] = ..., count: _Optional[int] = ...) -> None: ...

class TroubleView(_message.Message):
    __slots__ = ("service", "server", "kind", "text", "page", "facts")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    SERVER_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    PAGE_FIELD_NUMBER: _ClassVar[int]
    FACTS_FIELD_NUMBER: _ClassVar[int]
    service: str
    server: str
    kind: str
    text: str
    page: str
    facts: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, service: _Optional[str] = ..., server: _Optional[str] = ..., kind: _Optional[str] = ..., text: _Optional[str] = ..., page: _Optional[str] = ..., facts: _Optional[_Iterable[str]] = ...) -> None: ...

class CenterView(_message.Message):
    __slots__ = ("id", "state", "address", "leader", "last_heard_s", "heard_by_leader", "trouble")
    ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    LAST_HEARD_S_FIELD_NUMBER: _ClassVar[int]
    HEARD_BY_LEADER_FIELD_NUMBER: _ClassVar[int]
    TROUBLE_FIELD_NUMBER: _ClassVar[int]
    id: int
    state: str
    address: str
    leader: int
    last_heard_s: float
    heard_by_leader: bool
    trouble: str
    def __init__(self, id: _Optional[int] = ..., state: _Optional[str] = ..., address: _Optional[str] = ..., leader: _Optional[int] = ..., last_heard_s: _Optional[float] = ..., heard_by_leader: _Optional[bool] = ..., trouble: _Optional[str] = ...) -> None: ...

class ServerView(_message.Message):
    __slots__ = ("address", "services", "weight", "state", "age_s", "load", "figures", "tags")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    AGE_S_FIELD_NUMBER: _ClassVar[int]
    LOAD_FIELD_NUMBER: _ClassVar[int]
    FIGURES_FIELD_NUMBER: _ClassVar[int]
    TAGS_FIELD_NUMBER: _ClassVar[int]
    address: str
    services: _containers.RepeatedScalarFieldContainer[str]
    weight: float
    state: str
    age_s: float
    load: float
    figures: ServerFigures
    tags: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, address: _Optional[str] = ..., services: _Optional[_Iterable[str]] = ..., weight: _Optional[float] = ..., state: _Optional[str] = ..., age_s: _Optional[float] = ..., load: _Optional[float] = ..., figures: _Optional[_Union[ServerFigures, _Mapping]] = ..., tags: _Optional[_Iterable[str]] = ...) -> None: ...

class ServerFigures(_message.Message):
    __slots__ = ("cpu", "memory_bytes", "in_flight", "qps", "connections", "host_load", "load", "unfinished")
    CPU_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    IN_FLIGHT_FIELD_NUMBER: _ClassVar[int]
    QPS_FIELD_NUMBER: _ClassVar[int]
    CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    HOST_LOAD_FIELD_NUMBER: _ClassVar[int]
    LOAD_FIELD_NUMBER: _ClassVar[int]
    UNFINISHED_FIELD_NUMBER: _ClassVar[int]
    cpu: float
    memory_bytes: int
    in_flight: int
    qps: float
    connections: int
    host_load: float
    load: float
    unfinished: int
    def __init__(self, cpu: _Optional[float] = ..., memory_bytes: _Optional[int] = ..., in_flight: _Optional[int] = ..., qps: _Optional[float] = ..., connections: _Optional[int] = ..., host_load: _Optional[float] = ..., load: _Optional[float] = ..., unfinished: _Optional[int] = ...) -> None: ...

class FiguresRequest(_message.Message):
    __slots__ = ("departed_within_s", "with_clients")
    DEPARTED_WITHIN_S_FIELD_NUMBER: _ClassVar[int]
    WITH_CLIENTS_FIELD_NUMBER: _ClassVar[int]
    departed_within_s: float
    with_clients: bool
    def __init__(self, departed_within_s: _Optional[float] = ..., with_clients: _Optional[bool] = ...) -> None: ...

class FiguresResponse(_message.Message):
    __slots__ = ("addresses", "ages_s", "reports", "departed", "reasons", "sums", "moves", "clients", "refusals")
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    AGES_S_FIELD_NUMBER: _ClassVar[int]
    REPORTS_FIELD_NUMBER: _ClassVar[int]
    DEPARTED_FIELD_NUMBER: _ClassVar[int]
    REASONS_FIELD_NUMBER: _ClassVar[int]
    SUMS_FIELD_NUMBER: _ClassVar[int]
    MOVES_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    REFUSALS_FIELD_NUMBER: _ClassVar[int]
    addresses: _containers.RepeatedScalarFieldContainer[str]
    ages_s: _containers.RepeatedScalarFieldContainer[float]
    reports: _containers.RepeatedScalarFieldContainer[bytes]
    departed: _containers.RepeatedCompositeFieldContainer[DepartedServer]
    reasons: WeightReasons
    sums: ServiceSums
    moves: _containers.RepeatedCompositeFieldContainer[SlotMove]
    clients: ClientDigests
    refusals: bytes
    def __init__(self, addresses: _Optional[_Iterable[str]] = ..., ages_s: _Optional[_Iterable[float]] = ..., reports: _Optional[_Iterable[bytes]] = ..., departed: _Optional[_Iterable[_Union[DepartedServer, _Mapping]]] = ..., reasons: _Optional[_Union[WeightReasons, _Mapping]] = ..., sums: _Optional[_Union[ServiceSums, _Mapping]] = ..., moves: _Optional[_Iterable[_Union[SlotMove, _Mapping]]] = ..., clients: _Optional[_Union[ClientDigests, _Mapping]] = ..., refusals: _Optional[bytes] = ...) -> None: ...

class ClientDigests(_message.Message):
    __slots__ = ("client_ids", "identities", "ages_s", "digests", "dropped")
    CLIENT_IDS_FIELD_NUMBER: _ClassVar[int]
    IDENTITIES_FIELD_NUMBER: _ClassVar[int]
    AGES_S_FIELD_NUMBER: _ClassVar[int]
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    DROPPED_FIELD_NUMBER: _ClassVar[int]
    client_ids: _containers.RepeatedScalarFieldContainer[str]
    identities: _containers.RepeatedScalarFieldContainer[str]
    ages_s: _containers.RepeatedScalarFieldContainer[float]
    digests: _containers.RepeatedScalarFieldContainer[bytes]
    dropped: int
    def __init__(self, client_ids: _Optional[_Iterable[str]] = ..., identities: _Optional[_Iterable[str]] = ..., ages_s: _Optional[_Iterable[float]] = ..., digests: _Optional[_Iterable[bytes]] = ..., dropped: _Optional[int] = ...) -> None: ...

class SlotMove(_message.Message):
    __slots__ = ("service", "reason", "age_s", "slots", "givers", "takers")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    AGE_S_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    GIVERS_FIELD_NUMBER: _ClassVar[int]
    TAKERS_FIELD_NUMBER: _ClassVar[int]
    service: str
    reason: str
    age_s: float
    slots: int
    givers: _containers.RepeatedScalarFieldContainer[str]
    takers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, service: _Optional[str] = ..., reason: _Optional[str] = ..., age_s: _Optional[float] = ..., slots: _Optional[int] = ..., givers: _Optional[_Iterable[str]] = ..., takers: _Optional[_Iterable[str]] = ...) -> None: ...

class ServiceSums(_message.Message):
    __slots__ = ("services", "servers", "calls_per_s", "errors_per_s")
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    SERVERS_FIELD_NUMBER: _ClassVar[int]
    CALLS_PER_S_FIELD_NUMBER: _ClassVar[int]
    ERRORS_PER_S_FIELD_NUMBER: _ClassVar[int]
    services: _containers.RepeatedScalarFieldContainer[str]
    servers: _containers.RepeatedScalarFieldContainer[int]
    calls_per_s: _containers.RepeatedScalarFieldContainer[float]
    errors_per_s: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, services: _Optional[_Iterable[str]] = ..., servers: _Optional[_Iterable[int]] = ..., calls_per_s: _Optional[_Iterable[float]] = ..., errors_per_s: _Optional[_Iterable[float]] = ...) -> None: ...

class WeightReasons(_message.Message):
    __slots__ = ("addresses", "texts")
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    TEXTS_FIELD_NUMBER: _ClassVar[int]
    addresses: _containers.RepeatedScalarFieldContainer[str]
    texts: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, addresses: _Optional[_Iterable[str]] = ..., texts: _Optional[_Iterable[str]] = ...) -> None: ...

class DepartedServer(_message.Message):
    __slots__ = ("address", "service", "stopped", "age_s")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    STOPPED_FIELD_NUMBER: _ClassVar[int]
    AGE_S_FIELD_NUMBER: _ClassVar[int]
    address: str
    service: str
    stopped: bool
    age_s: float
    def __init__(self, address: _Optional[str] = ..., service: _Optional[str] = ..., stopped: _Optional[bool] = ..., age_s: _Optional[float] = ...) -> None: ...
