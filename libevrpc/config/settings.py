"""All settings: name, default, purpose and range of each.

Settings are checked when the object is made, and never change afterwards. Units are part of the
names: `_s` seconds, `_bytes` bytes, `_percent` percent. `loading.py` finds the values;
tools/generate/settings.py writes config/*.ini and docs/reference/configuration.md from this file.
"""

from __future__ import annotations

import contextlib
import dataclasses
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import ClassVar

from libevrpc.config import rules
from libevrpc.config.rules import BODY_BYTES_LEAST, KIB, MIB, Rule, require
from libevrpc.errors import ConfigError

WORKERS_MAX = 4096

VOTE_RETRY_MIN_S = 0.1
"""Shortest time until a center sends its vote again."""

WIRE_NAMES = (
    "prpc",
    "mprpc",
    "mprpc-be",
    "tinyrpc",
    "tinyrpc-http",
    "geerpc",
    "geerpc-http",
    "grpc",
)
"""The protocols of the client."""

CODEC_NAMES = ("gob", "json", "msgpack")
"""How bodies are written in the protocols of TinyRPC and gee-rpc."""

JSON_NAMES = ("auto", "proto", "camel")
"""Spellings of the field names of protobuf messages in JSON."""

BALANCER_NAMES = ("p2c", "round_robin", "random", "weighted", "vnode", "lars")
"""The built-in balancers; a program may pass a class of its own instead."""


class _FromFile:
    """Holds ``file:line`` of each value from an ini file.

    It is no field of the dataclass, so settings from different files can be equal.
    """

    __slots__ = ("_places",)

    _places: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Settings(_FromFile):
    """Base of all kinds of settings: checks every value when an object is made."""

    SECTION: ClassVar[str]

    @contextlib.contextmanager
    def located(self, usual: str = "") -> Iterator[None]:
        """Add ``file:line`` to a ConfigError that the body raises about a value of an ini file.

        For errors that appear after the file was read: a missing secret, a port in use.

        Args:
            usual: the setting that caused the error if its text does not begin with ``name = ``.
        """
        try:
            yield
        except ConfigError as exc:
            named = str(exc).partition(" = ")[0]
            place = self.places().get(named if named in rules_of(type(self)) else usual)
            if place is None:
                raise
            raise ConfigError(f"{place}: {exc}") from exc

    def places(self) -> Mapping[str, str]:
        """Return ``file:line`` of each setting whose value is from an ini file."""
        return getattr(self, "_places", {})

    def __post_init__(self) -> None:
        for name, rule in rules_of(type(self)).items():
            value = getattr(self, name)
            complaint = rule.complaint(value)
            require(complaint is None, f"{name} = {value}: {complaint}", name)
        self._check_together()

    def _check_together(self) -> None:
        """Raise ConfigError if values that are valid alone contradict each other."""


@dataclass(frozen=True, slots=True)
class ServerSettings(Settings):
    """Settings of one `RpcServer`: section `[server]`, variables `LIBEVRPC_SERVER_*`."""

    SECTION: ClassVar[str] = "server"

    listen: tuple[str, ...] = rules.setting(
        ("127.0.0.1:9998",), "addresses to listen on: host:port, [v6]:port, unix:///path"
    )
    advertise: str = rules.setting(
        "", "address that clients connect to; empty: the first one of listen"
    )
    threads: int = rules.count(2, "loop threads, which share the connections", at_most=64)
    workers: int = rules.count(32, "worker threads, which run the handlers", at_most=WORKERS_MAX)
    queue_max: int = rules.count(1024, "calls that wait for a worker; further ones fail with 2004")
    concurrency_max: tuple[str, ...] = rules.setting(
        (),
        "calls that each method may have at once, a number or auto; further ones fail with 2004."
        " For all and for some: auto, Stock.count=8, Health=0; 0: any number",
    )
    processes: int = rules.count(
        1,
        "processes that serve, each on one core; with several, each also has a port of its own"
        " (the first port of listen + 1, + 2, ...), under which it registers",
        at_most=256,
    )
    wires: tuple[str, ...] = rules.setting(
        ("all",),
        "protocols besides PRPC on the same port, by name. all: every installed one except geerpc"
        " and mprpc-be, which must be named. empty: none",
    )
    json_names: str = rules.setting(
        "auto",
        "names of fields in replies that are JSON of protobuf messages; proto: as in the"
        " .proto; camel: lowerCamelCase; auto: proto for brpc's clients (content type 1, and"
        " over HTTP a User-Agent of brpc), else camel",
        choices=JSON_NAMES,
    )
    json_unknown: str = rules.setting(
        "ignore",
        "what happens to a field in JSON that the protobuf message does not have",
        choices=("ignore", "refuse"),
    )
    client_timeout_s: float = rules.span(
        30.0,
        "a client that sends heartbeats and is then silent for this long counts as gone",
        0.1,
    )
    call_timeout_max_s: float = rules.span(
        3600.0, "longest duration of a call, whatever deadline its caller sets; 0: no limit", 0.0
    )
    body_bytes_max: int = rules.size(64 * MIB, "longest body of a message", BODY_BYTES_LEAST)
    header_bytes_max: int = rules.size(64 * KIB, "longest header of a message")
    inflated_bytes_max: int = rules.size(64 * MIB, "longest body after decompression")
    keep_freed_bytes: int = rules.keep_freed()
    calls_per_connection_max: int = rules.count(
        1024, "calls in flight on one connection; further ones fail with 2004"
    )
    unsent_bytes_max: int = rules.size(
        64 * MIB,
        "replies that the peer has not read; further ones are dropped, and their callers get 4008",
    )
    unsent_pause_bytes: int = rules.size(
        4 * MIB, "while more than this is waiting to be sent, no further requests are read"
    )
    connections_max: int = rules.count(20_000, "open connections; further ones are closed at once")
    idle_timeout_s: float = rules.span(
        0.0, "a connection without calls is closed after this time; 0: never", 0.0
    )
    connection_age_max_s: float = rules.span(
        0.0, "a connection is replaced after this time, give or take a tenth; 0: never", 0.0
    )
    handshake_timeout_s: float = rules.span(
        30.0, "a new connection must send its first message within this time; 0: no limit", 0.0
    )
    half_request_timeout_s: float = rules.span(
        30.0, "a request must be complete within this time after its first byte"
    )
    stalled_write_timeout_s: float = rules.span(
        30.0, "a connection is closed if its peer reads nothing of its replies for this long"
    )
    drain_s: float = rules.span(10.0, "how long a stopping server waits for running calls", 0.0)
    inline_warn_s: float = rules.span(0.005, "an inline handler that runs longer is logged")
    slow_call_s: float = rules.span(0.1, "a call that takes longer is shown at /rpcz")
    monitor_pages: bool = rules.setting(True, "serve /status, /connections, /rpcz and /metrics")
    log_calls: bool = rules.setting(
        False, "log a line for each request and each reply (logger libevrpc.calls.server)"
    )
    switch_interval_s: float = rules.span(
        0.0005,
        "interval at which Python switches threads, set at the start, so that busy handlers"
        " do not delay the loops; 0: leave it",
        0.0,
    )
    registry: str = rules.setting("", "registries to register at, separated by blanks; empty: none")
    report_s: float = rules.span(1.0, "how often the load is reported to the registry", 0.1)
    weight: float = rules.setting(1.0, "share of the calls, relative to other servers", 0.01, 65.0)
    tags: tuple[str, ...] = rules.setting(
        (), "labels by which clients can prefer the server, such as zone=a"
    )
    limit: int = rules.count(
        0, "calls that one client may have in flight at this server; 0: any number", 0
    )
    state_dir: str = rules.setting(
        "", "folder for data that survives a restart; empty: the user's state folder"
    )
    token_file: str = rules.token_file("sent to centers and required from callers")
    tls: str = rules.tls()
    tls_cert_file: str = rules.tls_cert_file()
    tls_key_file: str = rules.tls_key_file()
    tls_ca_file: str = rules.setting(
        "", "issuers of the certificates of clients and centers, as PEM"
    )
    tls_client_cert: str = rules.tls_client_cert()
    registry_tls: str = rules.registry_tls()
    allow: tuple[str, ...] = rules.setting(
        (),
        "the identities that may call a method or a service: Stock.count=billing shop, Stock=*,"
        " *=admin; with any rule, all else is denied",
    )
    security: str = rules.security(
        "loopback: refuse to listen without a token or client certificates on addresses that"
        " other machines can reach; none: listen anywhere, unprotected"
    )
    stream_buffer_bytes_max: int = rules.stream_buffer()
    share_percent: float = rules.setting(
        0.0,
        "share of its services' calls without a key that the server gets, whatever the load;"
        " 0: as its weight says",
        0.0,
        100.0,
    )
    adapt_weight: bool = rules.setting(
        True, "centers adjust the weight to the load; false: it stays, and so do the server's keys"
    )
    admins: tuple[str, ...] = rules.setting(
        (),
        "names of the tokens or client certificates that may run libevrpc drain, resume, weight and"
        " share; if it is empty, the server refuses these commands",
    )
    ready_check_s: float = rules.span(1.0, "how often the function ready_check is called", 0.01)
    reuse_port: bool = rules.setting(
        False, "other programs of the same user may listen on the ports too (SO_REUSEPORT)"
    )
    process_timeout_s: float = rules.span(
        10.0,
        "one of several processes is killed and replaced if it is frozen for this long, or for six"
        " times as long while it computes without releasing the GIL; 0: never",
        0.0,
    )

    def _check_together(self) -> None:
        require(bool(self.listen), "listen: at least one address", "listen")
        require(
            not 0.0 < self.process_timeout_s < 3.0,  # a process reports once a second
            f"process_timeout_s = {self.process_timeout_s:g}: must be 0, or at least 3",
            "process_timeout_s",
        )
        require(
            (self.tls, self.tls_client_cert) != ("off", "required"),
            "tls_client_cert = required: no client has a certificate with tls = off; change one",
            "tls_client_cert",
            "tls",
        )
        require(
            self.unsent_pause_bytes <= self.unsent_bytes_max,
            f"unsent_pause_bytes = {self.unsent_pause_bytes}: must be at most unsent_bytes_max"
            f" ({self.unsent_bytes_max})",
            "unsent_pause_bytes",
            "unsent_bytes_max",
        )
        require(
            self.body_bytes_max <= self.unsent_bytes_max,
            f"body_bytes_max = {self.body_bytes_max}: must be at most unsent_bytes_max"
            f" ({self.unsent_bytes_max}), or the longest reply could not be sent",
            "body_bytes_max",
            "unsent_bytes_max",
        )


@dataclass(frozen=True, slots=True)
class ClientSettings(Settings):
    """Settings of one `RpcClient`: section `[client]`, variables `LIBEVRPC_CLIENT_*`."""

    SECTION: ClassVar[str] = "client"

    wire: str = rules.setting("prpc", "protocol of the servers", choices=WIRE_NAMES)
    timeout_s: float = rules.span(5.0, "deadline of calls that set none, retries included")
    stream_timeout_s: float = rules.span(3600.0, "the same for calls of streaming methods")
    pass_deadline: bool = rules.setting(
        True, "a call made by a handler ends by the deadline of the call that it serves"
    )
    pass_metadata: tuple[str, ...] = rules.setting(
        (), "names of that call's metadata that such a call sends on"
    )
    connect_timeout_s: float = rules.span(1.0, "time to connect, shared by a name's addresses")
    resolve_timeout_s: float = rules.span(2.0, "longest time for resolving a host name")
    retries_max: int = rules.count(
        3, "retries of one call, on other servers if there are any", 0, 100
    )
    retry_budget_percent: float = rules.setting(
        20.0,
        "retries in relation to calls, besides ten a second; calls that no server has run are"
        " retried without this limit; 0: only those are",
        0.0,
        100.0,
    )
    hedge_after_s: float = rules.span(
        0.0, "an idempotent call that takes this long goes to a second server too; 0: never", 0.0
    )
    hedge_percent: float = rules.setting(
        10.0, "most hedged calls, of those that could be", 0.0, 100.0
    )
    eject_outliers: bool = rules.setting(
        True, "a server that fails or is slow, unlike the others, gets only probes"
    )
    balancer: str = rules.setting("p2c", "how a server is chosen", choices=BALANCER_NAMES)
    prefer_tags: tuple[str, ...] = rules.setting(
        (),
        "call the servers with these tags first, others only while none of those is usable;"
        " the first tag counts most: zone=a, region=eu",
    )
    set_aside_min_s: float = rules.span(0.1, "first pause in which a failing server is not called")
    set_aside_max_s: float = rules.span(
        30.0, "longest pause in which a failing server is not called"
    )
    pull_min_s: float = rules.span(30.0, "shortest time between two requests for the centers' map")
    pull_max_s: float = rules.span(60.0, "longest time between two requests for the centers' map")
    long_poll: bool = rules.setting(
        True, "learn of a change of the service at once, besides these requests"
    )
    body_bytes_max: int = rules.size(64 * MIB, "longest body of a message", BODY_BYTES_LEAST)
    header_bytes_max: int = rules.size(64 * KIB, "longest header of a message")
    inflated_bytes_max: int = rules.size(64 * MIB, "longest body after decompression")
    keep_freed_bytes: int = rules.keep_freed()
    calls_per_connection_max: int = rules.count(
        1024, "calls in flight on one connection; further ones fail with 2004"
    )
    unsent_bytes_max: int = rules.size(
        64 * MIB, "requests that the server has not read; further ones fail with 1011"
    )
    compress: str = rules.setting(
        "none", "how requests are compressed", choices=("none", "gzip", "zlib", "snappy")
    )
    checksum: bool = rules.setting(False, "send a CRC-32C with each request")
    log_calls: bool = rules.setting(
        False, "log a line for each request and each reply (logger libevrpc.calls.client)"
    )
    codec: str = rules.setting(
        "gob", "encoding of messages in the protocols of TinyRPC and gee-rpc", choices=CODEC_NAMES
    )
    handle_timeout_s: float = rules.span(
        0.0,
        "with these protocols: how long the server may work on a call; sent with each"
        " connection; 0: any time",
        0.0,
    )
    state_dir: str = rules.setting(
        "", "folder for data that survives a restart; empty: the user's state folder"
    )
    token_file: str = rules.token_file("sent to every server and center that is called")
    tls: str = rules.setting(
        "auto",
        "auto: required once another tls_ setting is set",
        choices=("auto", "off", "required"),
    )
    tls_ca_file: str = rules.setting(
        "", "issuers of the servers' certificates, as PEM; empty: those of the system"
    )
    tls_cert_file: str = rules.tls_cert_file()
    tls_key_file: str = rules.tls_key_file()
    tls_server_name: str = rules.setting(
        "", "name in the servers' certificates; empty: the host that is dialled"
    )
    registry_tls: str = rules.registry_tls()
    stream_buffer_bytes_max: int = rules.stream_buffer()
    tls_dns_identity: str = rules.setting(
        "name",
        "what the certificates of a dns:// target must have; name: the name in the target;"
        " address: the address that DNS has returned, which lets DNS choose the identity",
        choices=("name", "address"),
    )

    def _check_together(self) -> None:
        for low, high in (
            ("set_aside_min_s", "set_aside_max_s"),
            ("pull_min_s", "pull_max_s"),
        ):
            require(
                getattr(self, low) <= getattr(self, high),
                f"{low} = {getattr(self, low)}: must be at most {high} ({getattr(self, high)})",
                low,
                high,
            )
        for tag in self.prefer_tags:
            right = spelled_tags(tag)
            text = f"prefer_tags: {tag!r} is not one tag; write {right or 'zone=a'}"
            require(bool(tag) and tag == right, text, "prefer_tags")
        plain = self.compress == "none" and not self.checksum
        text = f"wire = {self.wire}: only prpc has room for compress and checksum"
        if self.wire == "grpc":
            plain = self.compress != "snappy" and not self.checksum
            text = "wire = grpc: has neither snappy nor a checksum"
        require(plain or self.wire == "prpc", text, "wire", "compress", "checksum")


@dataclass(frozen=True, slots=True)
class CenterSettings(Settings):
    """Settings of one center: section `[center]`, variables `LIBEVRPC_CENTER_*`."""

    SECTION: ClassVar[str] = "center"

    peer_bind: str = rules.setting(
        "", "host to listen on for other centers; empty: as in the centers list"
    )
    client_bind: str = rules.setting(
        "", "host to listen on for servers and clients; empty: as in the centers list"
    )
    data_dir: str = rules.setting("", "folder for durable state; empty: the user's state folder")
    heartbeat_s: float = rules.center_span(
        0.1, "how often the leader sends heartbeats to its followers"
    )
    lease_s: float = rules.center_span(
        0.3, "a leader that gets no answers from a quorum for this long steps down"
    )
    patience_s: float = rules.center_span(
        0.5, "a follower that gets no heartbeat for this long starts an election"
    )
    finalize_wait_s: float = rules.center_span(
        0.05, "how long an election with a winner waits for a better candidate", 0.0
    )
    vote_retry_max_s: float = rules.center_span(
        1.6, "longest time until a vote is sent again", VOTE_RETRY_MIN_S
    )
    publish_batch_s: float = rules.center_span(
        0.02, "registrations within this time share one map", 0.0
    )
    report_s: float = rules.center_span(1.0, "how often servers report", 0.1)
    expiry_s: float = rules.center_span(
        3.0, "a server that does not report for this long is removed"
    )
    slow_start_s: float = rules.center_span(
        30.0, "a new server's weight grows to its full value over this time", 0.0
    )
    suspect_percent: float = rules.setting(
        30.0,
        "if more of the servers than this fall silent at once, keep them as suspects, since"
        " the fault may be the center's; 100: never",
        1.0,
        100.0,
    )
    suspect_max_s: float = rules.center_span(
        60.0, "longest time that silent servers are kept as suspects"
    )
    assignment: str = rules.setting(
        "slots", "how virtual nodes are assigned to servers", choices=("slots", "ring")
    )
    key_file: str = rules.setting(
        "", "secret key of this center, if the centers list has public keys; empty: none"
    )
    token_file: str = rules.token_file("required from servers and clients")
    tls: str = rules.tls()
    tls_cert_file: str = rules.tls_cert_file()
    tls_key_file: str = rules.tls_key_file()
    tls_ca_file: str = rules.setting(
        "", "issuers of the certificates of clients and centers, as PEM"
    )
    tls_client_cert: str = rules.tls_client_cert()
    list_generation: int = rules.count(1, "raise it by one with each change of the centers list")
    threads: int = rules.count(2, "loop threads that serve clients", at_most=64)
    security: str = rules.security(
        "loopback: refuse centers on other machines without keys and a token; none: accept"
        " them unprotected"
    )
    log_level: str = rules.log_level()
    clients_max: int = rules.count(
        20_000,
        "clients that may wait here for a change; further ones ask again every 5 s. As many xDS"
        " streams may be open besides",
        at_most=400_000,
    )
    xds: bool = rules.setting(
        False, "answer gRPC's own clients by xDS, on the port for servers and clients"
    )

    def _check_together(self) -> None:
        require(
            2 * self.heartbeat_s <= self.lease_s,
            f"heartbeat_s = {self.heartbeat_s}: must be at most half of lease_s"
            f" ({self.lease_s}), or the lease ends between two heartbeats",
            "heartbeat_s",
            "lease_s",
        )
        for low, high, why in (
            ("lease_s", "patience_s", "or two leaders could overlap"),
            ("report_s", "expiry_s", "or servers expire between two reports"),
            ("expiry_s", "suspect_max_s", "or no server is ever a suspect"),
        ):
            first, second = getattr(self, low), getattr(self, high)
            text = f"{low} = {first}: must be below {high} ({second}), {why}"
            require(first < second, text, low, high)


_LARS_SECURITY = (
    "loopback: refuse addresses that other machines can reach, since Lars has no"
    " authentication; none: listen anywhere"
)
_DATABASE = (
    "path of an SQLite file, or mysql://USER:PASSWORD@HOST:PORT/DATABASE; empty: lars.db in the"
    " user's state folder"
)


@dataclass(frozen=True, slots=True)
class AgentSettings(Settings):
    """Settings of a Lars agent: section `[agent]`, variables `LIBEVRPC_AGENT_*`."""

    SECTION: ClassVar[str] = "agent"

    listen: str = rules.setting("127.0.0.1:8888", "host:port of the first of three UDP ports")
    routes: tuple[str, ...] = rules.setting(
        ("127.0.0.1:7778",), "host:port of the route services, with commas; one is used at a time"
    )
    reporter: tuple[str, ...] = rules.setting(
        ("127.0.0.1:7779",), "host:port of the reporters, with commas; empty: none"
    )
    ip_order: str = rules.setting(
        "host",
        "byte order of addresses between agent and callers; network: for clients that copy the"
        " number into an in_addr without htonl",
        choices=("host", "network"),
    )
    caller: str = rules.setting(
        "", "IPv4 address of this host in reports; empty: that of its connection to the reporter"
    )
    probe_num: int = rules.count(10, "requests between two probes of overloaded hosts")
    init_succ_cnt: int = rules.count(180, "successes with which an idle host starts a window", 0)
    init_err_cnt: int = rules.count(5, "errors with which an overloaded host starts", 0)
    err_rate: float = rules.setting(0.1, "an idle host above this error rate is overloaded", 0, 1)
    succ_rate: float = rules.setting(
        0.92, "an overloaded host above this success rate is idle", 0, 1
    )
    contin_err_limit: int = rules.count(10, "errors in a row that make a host overloaded")
    contin_succ_limit: int = rules.count(10, "successes in a row that make a host idle")
    window_err_rate: float = rules.setting(
        0.7,
        "error rate of a whole window, without init_succ_cnt, that makes a host overloaded",
        0.01,
        1,
    )
    idle_timeout_s: float = rules.span(15.0, "length of an idle host's window")
    overload_timeout_s: float = rules.span(15.0, "an overloaded host is idle again after this time")
    update_timeout_s: float = rules.span(
        15.0, "a route in use is asked for again after this time, besides the pushes", 0.01
    )
    route_wait_s: float = rules.span(
        0.5, "how long the first requests for a module wait for its route", 0.0
    )
    routes_timeout_s: float = rules.span(
        3.0, "a route service that is silent for this long is left for the next one", 0.1
    )
    report_s: float = rules.span(2.0, "how long results are collected for one report", 0.01)
    modules_max: int = rules.count(50_000, "modules; requests for further ones get return code 2")
    security: str = rules.security(_LARS_SECURITY)
    report_counts: str = rules.setting(
        "increments",
        "increments: a report has the calls since the last one, for libevrpc's reporter; totals:"
        " it has running totals, for the original reporter",
        choices=("increments", "totals"),
    )


@dataclass(frozen=True, slots=True)
class RoutesSettings(Settings):
    """Settings of a Lars route service: section `[routes]`, variables `LIBEVRPC_ROUTES_*`."""

    SECTION: ClassVar[str] = "routes"

    listen: str = rules.setting("127.0.0.1:7778", "host:port to listen on")
    database: str = rules.setting("", _DATABASE, secret=True)
    registry: str = rules.setting(
        "", "registries whose servers join modules by the tag lars=MODID.CMDID, separated by blanks"
    )
    token_file: str = rules.token_file("sent to the registries")
    threads: int = rules.count(1, "loop threads, which share the connections", at_most=64)
    poll_s: float = rules.span(
        1.0,
        "how often the database is asked for its version, and a registry for new services",
        0.01,
    )
    reload_s: float = rules.span(
        10.0, "all routes are loaded this often, whatever the version", 0.01
    )
    start_wait_s: float = rules.span(
        5.0, "how long the start waits for the database and the registries", 0.0
    )
    subscriptions_max: int = rules.count(
        100_000, "modules that one connection may ask for; at one more it is closed"
    )
    security: str = rules.security(_LARS_SECURITY)


@dataclass(frozen=True, slots=True)
class ReporterSettings(Settings):
    """Settings of a Lars reporter: section `[reporter]`, variables `LIBEVRPC_REPORTER_*`."""

    SECTION: ClassVar[str] = "reporter"

    listen: str = rules.setting("127.0.0.1:7779", "host:port to listen on")
    database: str = rules.setting("", _DATABASE, secret=True)
    writers: int = rules.count(3, "threads that write to the database", at_most=64)
    flush_s: float = rules.span(1.0, "how often each of them writes", 0.01)
    queue_max: int = rules.count(
        100_000,
        "rows (module, host, caller) that wait for one writer; reports for further rows are dropped"
        " and counted",
    )
    history_s: float = rules.setting(
        86400.0, "how long the history of calls is kept", 3600.0, 366 * 86400.0
    )
    alert_window_s: float = rules.span(
        10.0, "reports of this time are compared with the thresholds", 0.01
    )
    alert_calls_min: int = rules.count(10, "calls that a window needs for its error rate to count")
    alert_err_rate: float = rules.setting(
        0.1, "a module above this error rate is logged; 1: never", 0, 1
    )
    alert_overloaded: int = rules.count(
        1, "a module with so many overloaded hosts at one agent is logged; 0: never", 0
    )
    alert_modules: tuple[str, ...] = rules.setting(
        (), "these two thresholds for single modules: 1.1:0.05:2, 7.3:1:0"
    )
    security: str = rules.security(_LARS_SECURITY)


KINDS: Mapping[str, type[Settings]] = {
    kind.SECTION: kind
    for kind in (
        ServerSettings,
        ClientSettings,
        CenterSettings,
        AgentSettings,
        RoutesSettings,
        ReporterSettings,
    )
}


def tls_mode(settings: ServerSettings | ClientSettings | CenterSettings) -> str:
    """Return the setting `tls`, with `auto` decided."""
    if settings.tls != "auto":
        return settings.tls
    asks = getattr(settings, "tls_client_cert", "") in ("required", "optional")
    files = settings.tls_cert_file, settings.tls_key_file, settings.tls_ca_file
    return "required" if any((*files, getattr(settings, "tls_server_name", ""), asks)) else "off"


def spelled_tags(text: str) -> str:
    """Return tags in their normal spelling: "zone = a region=eu" becomes "zone=a, region=eu"."""
    return ", ".join(re.sub(r"\s*=\s*", "=", text).replace(",", " ").split())


def rules_of(kind: type[Settings]) -> dict[str, Rule]:
    """Return the rule of each setting, in the order of the fields."""
    return {each.name: each.metadata["rule"] for each in dataclasses.fields(kind)}
