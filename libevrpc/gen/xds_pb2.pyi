from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Any(_message.Message):
    __slots__ = ("type_url", "value")
    TYPE_URL_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    type_url: str
    value: bytes
    def __init__(self, type_url: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...

class UInt32Value(_message.Message):
    __slots__ = ("value",)
    VALUE_FIELD_NUMBER: _ClassVar[int]
    value: int
    def __init__(self, value: _Optional[int] = ...) -> None: ...

class DiscoveryRequest(_message.Message):
    __slots__ = ("version_info", "resource_names", "type_url", "response_nonce", "error_detail")
    class Status(_message.Message):
        __slots__ = ("message",)
        MESSAGE_FIELD_NUMBER: _ClassVar[int]
        message: str
        def __init__(self, message: _Optional[str] = ...) -> None: ...
    VERSION_INFO_FIELD_NUMBER: _ClassVar[int]
    RESOURCE_NAMES_FIELD_NUMBER: _ClassVar[int]
    TYPE_URL_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_NONCE_FIELD_NUMBER: _ClassVar[int]
    ERROR_DETAIL_FIELD_NUMBER: _ClassVar[int]
    version_info: str
    resource_names: _containers.RepeatedScalarFieldContainer[str]
    type_url: str
    response_nonce: str
    error_detail: DiscoveryRequest.Status
    def __init__(self, version_info: _Optional[str] = ..., resource_names: _Optional[_Iterable[str]] = ..., type_url: _Optional[str] = ..., response_nonce: _Optional[str] = ..., error_detail: _Optional[_Union[DiscoveryRequest.Status, _Mapping]] = ...) -> None: ...

class DiscoveryResponse(_message.Message):
    __slots__ = ("version_info", "resources", "type_url", "nonce")
    VERSION_INFO_FIELD_NUMBER: _ClassVar[int]
    RESOURCES_FIELD_NUMBER: _ClassVar[int]
    TYPE_URL_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    version_info: str
    resources: _containers.RepeatedCompositeFieldContainer[Any]
    type_url: str
    nonce: str
    def __init__(self, version_info: _Optional[str] = ..., resources: _Optional[_Iterable[_Union[Any, _Mapping]]] = ..., type_url: _Optional[str] = ..., nonce: _Optional[str] = ...) -> None: ...

class Listener(_message.Message):
    __slots__ = ("name", "api_listener")
    class ApiListener(_message.Message):
        __slots__ = ("api_listener",)
        API_LISTENER_FIELD_NUMBER: _ClassVar[int]
        api_listener: Any
        def __init__(self, api_listener: _Optional[_Union[Any, _Mapping]] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    API_LISTENER_FIELD_NUMBER: _ClassVar[int]
    name: str
    api_listener: Listener.ApiListener
    def __init__(self, name: _Optional[str] = ..., api_listener: _Optional[_Union[Listener.ApiListener, _Mapping]] = ...) -> None: ...

class HttpConnectionManager(_message.Message):
    __slots__ = ("route_config", "http_filters")
    class RouteMatch(_message.Message):
        __slots__ = ("prefix",)
        PREFIX_FIELD_NUMBER: _ClassVar[int]
        prefix: str
        def __init__(self, prefix: _Optional[str] = ...) -> None: ...
    class RouteAction(_message.Message):
        __slots__ = ("cluster",)
        CLUSTER_FIELD_NUMBER: _ClassVar[int]
        cluster: str
        def __init__(self, cluster: _Optional[str] = ...) -> None: ...
    class Route(_message.Message):
        __slots__ = ("match", "route")
        MATCH_FIELD_NUMBER: _ClassVar[int]
        ROUTE_FIELD_NUMBER: _ClassVar[int]
        match: HttpConnectionManager.RouteMatch
        route: HttpConnectionManager.RouteAction
        def __init__(self, match: _Optional[_Union[HttpConnectionManager.RouteMatch, _Mapping]] = ..., route: _Optional[_Union[HttpConnectionManager.RouteAction, _Mapping]] = ...) -> None: ...
    class VirtualHost(_message.Message):
        __slots__ = ("domains", "routes")
        DOMAINS_FIELD_NUMBER: _ClassVar[int]
        ROUTES_FIELD_NUMBER: _ClassVar[int]
        domains: _containers.RepeatedScalarFieldContainer[str]
        routes: _containers.RepeatedCompositeFieldContainer[HttpConnectionManager.Route]
        def __init__(self, domains: _Optional[_Iterable[str]] = ..., routes: _Optional[_Iterable[_Union[HttpConnectionManager.Route, _Mapping]]] = ...) -> None: ...
    class RouteConfiguration(_message.Message):
        __slots__ = ("virtual_hosts",)
        VIRTUAL_HOSTS_FIELD_NUMBER: _ClassVar[int]
        virtual_hosts: _containers.RepeatedCompositeFieldContainer[HttpConnectionManager.VirtualHost]
        def __init__(self, virtual_hosts: _Optional[_Iterable[_Union[HttpConnectionManager.VirtualHost, _Mapping]]] = ...) -> None: ...
    class HttpFilter(_message.Message):
        __slots__ = ("name", "typed_config")
        NAME_FIELD_NUMBER: _ClassVar[int]
        TYPED_CONFIG_FIELD_NUMBER: _ClassVar[int]
        name: str
        typed_config: Any
        def __init__(self, name: _Optional[str] = ..., typed_config: _Optional[_Union[Any, _Mapping]] = ...) -> None: ...
    ROUTE_CONFIG_FIELD_NUMBER: _ClassVar[int]
    HTTP_FILTERS_FIELD_NUMBER: _ClassVar[int]
    route_config: HttpConnectionManager.RouteConfiguration
    http_filters: _containers.RepeatedCompositeFieldContainer[HttpConnectionManager.HttpFilter]
    def __init__(self, route_config: _Optional[_Union[HttpConnectionManager.RouteConfiguration, _Mapping]] = ..., http_filters: _Optional[_Iterable[_Union[HttpConnectionManager.HttpFilter, _Mapping]]] = ...) -> None: ...

class Cluster(_message.Message):
    __slots__ = ("name", "type", "eds_cluster_config", "circuit_breakers")
    class DiscoveryType(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        STATIC: _ClassVar[Cluster.DiscoveryType]
        EDS: _ClassVar[Cluster.DiscoveryType]
    STATIC: Cluster.DiscoveryType
    EDS: Cluster.DiscoveryType
    class AggregatedConfigSource(_message.Message):
        __slots__ = ()
        def __init__(self) -> None: ...
    class ConfigSource(_message.Message):
        __slots__ = ("ads",)
        ADS_FIELD_NUMBER: _ClassVar[int]
        ads: Cluster.AggregatedConfigSource
        def __init__(self, ads: _Optional[_Union[Cluster.AggregatedConfigSource, _Mapping]] = ...) -> None: ...
    class EdsClusterConfig(_message.Message):
        __slots__ = ("eds_config",)
        EDS_CONFIG_FIELD_NUMBER: _ClassVar[int]
        eds_config: Cluster.ConfigSource
        def __init__(self, eds_config: _Optional[_Union[Cluster.ConfigSource, _Mapping]] = ...) -> None: ...
    class Thresholds(_message.Message):
        __slots__ = ("max_requests",)
        MAX_REQUESTS_FIELD_NUMBER: _ClassVar[int]
        max_requests: UInt32Value
        def __init__(self, max_requests: _Optional[_Union[UInt32Value, _Mapping]] = ...) -> None: ...
    class CircuitBreakers(_message.Message):
        __slots__ = ("thresholds",)
        THRESHOLDS_FIELD_NUMBER: _ClassVar[int]
        thresholds: _containers.RepeatedCompositeFieldContainer[Cluster.Thresholds]
        def __init__(self, thresholds: _Optional[_Iterable[_Union[Cluster.Thresholds, _Mapping]]] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    EDS_CLUSTER_CONFIG_FIELD_NUMBER: _ClassVar[int]
    CIRCUIT_BREAKERS_FIELD_NUMBER: _ClassVar[int]
    name: str
    type: Cluster.DiscoveryType
    eds_cluster_config: Cluster.EdsClusterConfig
    circuit_breakers: Cluster.CircuitBreakers
    def __init__(self, name: _Optional[str] = ..., type: _Optional[_Union[Cluster.DiscoveryType, str]] = ..., eds_cluster_config: _Optional[_Union[Cluster.EdsClusterConfig, _Mapping]] = ..., circuit_breakers: _Optional[_Union[Cluster.CircuitBreakers, _Mapping]] = ...) -> None: ...

class ClusterLoadAssignment(_message.Message):
    __slots__ = ("cluster_name", "endpoints")
    class Locality(_message.Message):
        __slots__ = ("sub_zone",)
        SUB_ZONE_FIELD_NUMBER: _ClassVar[int]
        sub_zone: str
        def __init__(self, sub_zone: _Optional[str] = ...) -> None: ...
    class SocketAddress(_message.Message):
        __slots__ = ("address", "port_value")
        ADDRESS_FIELD_NUMBER: _ClassVar[int]
        PORT_VALUE_FIELD_NUMBER: _ClassVar[int]
        address: str
        port_value: int
        def __init__(self, address: _Optional[str] = ..., port_value: _Optional[int] = ...) -> None: ...
    class Address(_message.Message):
        __slots__ = ("socket_address",)
        SOCKET_ADDRESS_FIELD_NUMBER: _ClassVar[int]
        socket_address: ClusterLoadAssignment.SocketAddress
        def __init__(self, socket_address: _Optional[_Union[ClusterLoadAssignment.SocketAddress, _Mapping]] = ...) -> None: ...
    class Endpoint(_message.Message):
        __slots__ = ("address",)
        ADDRESS_FIELD_NUMBER: _ClassVar[int]
        address: ClusterLoadAssignment.Address
        def __init__(self, address: _Optional[_Union[ClusterLoadAssignment.Address, _Mapping]] = ...) -> None: ...
    class LbEndpoint(_message.Message):
        __slots__ = ("endpoint",)
        ENDPOINT_FIELD_NUMBER: _ClassVar[int]
        endpoint: ClusterLoadAssignment.Endpoint
        def __init__(self, endpoint: _Optional[_Union[ClusterLoadAssignment.Endpoint, _Mapping]] = ...) -> None: ...
    class LocalityLbEndpoints(_message.Message):
        __slots__ = ("locality", "lb_endpoints", "load_balancing_weight")
        LOCALITY_FIELD_NUMBER: _ClassVar[int]
        LB_ENDPOINTS_FIELD_NUMBER: _ClassVar[int]
        LOAD_BALANCING_WEIGHT_FIELD_NUMBER: _ClassVar[int]
        locality: ClusterLoadAssignment.Locality
        lb_endpoints: _containers.RepeatedCompositeFieldContainer[ClusterLoadAssignment.LbEndpoint]
        load_balancing_weight: UInt32Value
        def __init__(self, locality: _Optional[_Union[ClusterLoadAssignment.Locality, _Mapping]] = ..., lb_endpoints: _Optional[_Iterable[_Union[ClusterLoadAssignment.LbEndpoint, _Mapping]]] = ..., load_balancing_weight: _Optional[_Union[UInt32Value, _Mapping]] = ...) -> None: ...
    CLUSTER_NAME_FIELD_NUMBER: _ClassVar[int]
    ENDPOINTS_FIELD_NUMBER: _ClassVar[int]
    cluster_name: str
    endpoints: _containers.RepeatedCompositeFieldContainer[ClusterLoadAssignment.LocalityLbEndpoints]
    def __init__(self, cluster_name: _Optional[str] = ..., endpoints: _Optional[_Iterable[_Union[ClusterLoadAssignment.LocalityLbEndpoints, _Mapping]]] = ...) -> None: ...
