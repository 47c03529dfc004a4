"""The types of the settings that have fixed choices. Their rules read the choices from here."""

from typing import Literal

BalancerName = Literal["p2c", "round_robin", "random", "weighted", "vnode", "lars"]
"""The built-in balancers; a program may pass a class of its own instead."""
ClientCert = Literal["auto", "required", "optional", "off"]
ClientTls = Literal["auto", "off", "required"]
Codec = Literal["gob", "json", "msgpack"]
Compression = Literal["none", "gzip", "zlib", "snappy"]
DnsIdentity = Literal["name", "address"]
IpOrder = Literal["host", "network"]
JsonNames = Literal["auto", "proto", "camel"]
JsonUnknown = Literal["ignore", "refuse"]
LogLevel = Literal["debug", "info", "warning", "error"]
PortTls = Literal["auto", "off", "optional", "required"]
ReportCounts = Literal["increments", "totals"]
Security = Literal["loopback", "none"]
Wire = Literal[
    "prpc", "mprpc", "mprpc-be", "tinyrpc", "tinyrpc-http", "geerpc", "geerpc-http", "grpc"
]
